//! The requests of `tallykeep init`, `join` and `members join-token`.

use std::net::SocketAddr;
use std::time::Duration;

use serde::Serialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use tokio::time::{Instant, sleep};

use tallykeep_api_types::{
    JoinRequest, JoinResponse, JoinTokenResponse, MembersResponse, NewJoinToken, Settings,
};
use tallykeep_client::{Client, ConnectionString, Request};
use tallykeep_primitives::duration::format_ms;
use tallykeep_primitives::error::Code;
use tallykeep_primitives::shell::format_command;

use super::members::{fetch_members, format_members};
use crate::Error;
use crate::bounds::COMMAND_TIMEOUT;
use crate::error::format_error;
use crate::nodes::build_client;
use crate::terminal::to_json;

/// Stands for the new machine's host name in a printed `join` command. Only the operator knows that name.
pub const HOST_PLACEHOLDER: &str = "HOST_NAME";

/// Interval at which a joining node requests promotion to voter. The admin audit log records each request.
const PROMOTE_INTERVAL: Duration = Duration::from_secs(1);

/// A client for setting up nodes, which trusts only the cluster's own CA.
pub struct SetupClient(pub(crate) Client);

impl SetupClient {
    /// Creates a client for the nodes at `addresses` (`host:port`) that trusts only the PEM certificate `ca`.
    ///
    /// # Errors
    /// If an address, the CA or the token is malformed.
    pub fn new(addresses: &[&str], ca: &str, token: &str) -> Result<Self, Error> {
        let endpoints = addresses.iter().map(|address| format!("https://{address}")).collect();
        let token = Some(token.to_owned());
        let ca_pem = Some(ca.to_owned());
        build_client(ConnectionString { endpoints, token, ca_pem }, COMMAND_TIMEOUT).map(Self)
    }

    /// Returns true if a node responds to `GET /{probe}` with success before the timeout.
    pub async fn passes_health_check(&self, probe: &str) -> bool {
        let response = self.0.call(&Request::get([probe])).await;
        response.and_then(|response| response.json::<IgnoredAny>()).is_ok()
    }

    /// Describes how long the cluster keeps entries. A restored cluster has the retention of its backup.
    ///
    /// # Errors
    /// If the cluster rejects the request, or does not respond.
    pub async fn describe_retention(&self) -> Result<String, Error> {
        let settings: Settings = self.0.call(&Request::get(["admin", "settings"])).await?.json()?;
        let afterwards = match settings.archive_url {
            Some(_) => "Older ones remain in the archive.",
            None => {
                "Older ones are deleted. To keep them, run `tallykeep settings set --retention DURATION` or \
                 `tallykeep settings set --archive URL`."
            }
        };
        Ok(format!(
            "The retention is {} for audit entries, and {} for usage statements. {afterwards}",
            format_ms(settings.retention_ms),
            format_ms(settings.usage_retention_ms)
        ))
    }

    /// Creates a join token, and returns the `tallykeep join` command line that uses it, and its expiry in ms since
    /// the Unix epoch. If a member has a host name, the command asks for that of the new machine.
    ///
    /// # Errors
    /// If the cluster rejects the request, or does not respond.
    pub async fn create_join_command(
        &self,
        request: &NewJoinToken,
    ) -> Result<(String, u64), Error> {
        let nodes = fetch_members(&self.0).await?;
        let has_names = nodes.iter().any(|node| node.member.http.parse::<SocketAddr>().is_err());
        let created = self.post(&["admin", "join-tokens"], request).await;
        let JoinTokenResponse { address, token, expires_time } = created
            .map_err(|error| Error::from_client_error(&error, "no node created a token in time"))?;
        let mut command = format_command("join", &[], &[&address, &token]);
        if has_names {
            command += &format!(" --address {HOST_PLACEHOLDER}");
        }
        Ok((command, expires_time))
    }

    /// Redeems the join token to add the machine to the cluster.
    ///
    /// # Errors
    /// [`Error::Rejected`] if the token was not consumed. After any other error, it may have been consumed.
    pub async fn request_admission(&self, join: &JoinRequest) -> Result<JoinResponse, Error> {
        self.post(&["admin", "join"], join).await.map_err(|error| to_join_error(&error))
    }

    /// Waits up to `timeout` until the new node is a voter, or a standby that has caught up. Returns a table of the
    /// members.
    ///
    /// # Errors
    /// If the cluster rejects the request, or does not respond.
    pub async fn promote(&self, join: &JoinRequest, timeout: Duration) -> Result<String, Error> {
        let began = Instant::now();
        let mut last_reached = began;
        loop {
            let error = match self.post(&["admin", "join", "promote"], join).await {
                Ok(MembersResponse { members }) => return Ok(format_members(&members)),
                Err(error) => error,
            };
            let has_time = began.elapsed() < timeout;
            match error.code().and_then(Code::parse) {
                Some(Code::NotCaughtUp) if has_time => last_reached = Instant::now(),
                Some(Code::NodeUnreachable)
                    if has_time && last_reached.elapsed() < COMMAND_TIMEOUT => {}
                Some(Code::NodeUnreachable) => {
                    let error = format_error(&error);
                    return Err(Error::Cluster(format!(
                        "{error}: check the firewalls and --address"
                    )));
                }
                _ => return Err(to_join_error(&error)),
            }
            sleep(PROMOTE_INTERVAL).await;
        }
    }

    async fn post<T: DeserializeOwned>(
        &self,
        path: &[&str],
        body: &impl Serialize,
    ) -> tallykeep_client::Result<T> {
        self.0.call(&Request::post(path, to_json(body)).repeatable()).await?.json()
    }
}

fn to_join_error(error: &tallykeep_client::Error) -> Error {
    match error.code().and_then(Code::parse) {
        Some(Code::Unauthenticated) => Error::Rejected(
            "the join token is wrong, has expired or was revoked: get a new one from `tallykeep members join-token` on a \
             machine of the cluster"
                .to_owned(),
        ),
        _ => Error::from_client_error(error, "the cluster did not respond in time"),
    }
}
