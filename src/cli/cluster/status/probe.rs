//! Asks nodes for their state.

use std::net::IpAddr;

use futures_util::future::join_all;
use reqwest::Url;
use serde::de::{DeserializeOwned, IgnoredAny};

use tallykeep_api_types::{Clock, Cluster, Member, Role, View};
use tallykeep_client::{Client, ErrorKind, Request};
use tallykeep_primitives::error::Code;
use tallykeep_tls::Refusal;

use crate::bounds::STATUS_TIMEOUT;
use crate::cluster::clock;
use crate::{Endpoints, Error};

/// What one endpoint has answered.
#[derive(Debug)]
pub(super) struct Probe {
    /// A URL without a trailing slash.
    pub(super) endpoint: String,
    /// The member whose address this is, if the user has not named the endpoint.
    pub(super) discovered: Option<u64>,
    /// `/readyz`
    pub(super) ready: Result<(), Failure>,
    /// `/admin/cluster`
    pub(super) cluster: Result<Cluster, Failure>,
    /// `/admin/clock`
    pub(super) clock: Option<Clock>,
}

/// Why a request has failed. Each text is the reason that the system or the node has given.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Failure {
    /// No connection, no answer in time, or an answer that is not tallykeep's.
    NoAnswer(String),
    /// This command has refused the server.
    Tls(Refusal, String),
    /// The endpoint is `http://`, and the node speaks TLS.
    NeedsTls,
    /// The request was not sent, because it would carry the token to another machine without TLS.
    Withheld,
    /// 401
    Unauthenticated,
    /// Another 4xx.
    Rejected(String),
    /// 5xx
    Unavailable(String),
}

impl Probe {
    pub(super) fn is_ready(&self) -> bool {
        self.ready.is_ok()
    }

    /// Why the node's view of the cluster is not known.
    pub(super) fn failure(&self) -> Option<&Failure> {
        self.cluster.as_ref().err()
    }

    pub(super) fn view(&self) -> Option<&View> {
        self.cluster.as_ref().ok().map(|cluster| &cluster.view)
    }

    /// Whether `member` has answered here or, without an answer, should have.
    pub(super) fn is_of(&self, member: &Member) -> bool {
        let address = self.endpoint.split_once("://").map(|(_, address)| address);
        match self.view().map(|view| view.id).or(self.discovered) {
            Some(id) => id == member.id,
            None => address == Some(&member.http),
        }
    }
}

impl Failure {
    fn of(error: &tallykeep_client::Error) -> Self {
        let mut cause: &dyn std::error::Error = error;
        while let Some(source) = cause.source() {
            cause = source;
        }
        let reason = error.detail().map_or_else(|| cause.to_string(), str::to_owned);
        if let Some(refusal) = Refusal::of(error) {
            return Self::Tls(refusal, reason);
        }
        match (error.kind(), error.code()) {
            (_, Some(code)) if code == Code::NotTls.as_str() => Self::NeedsTls,
            (_, Some(code)) if code == Code::Unauthenticated.as_str() => Self::Unauthenticated,
            (ErrorKind::Request, Some(_)) => Self::Rejected(reason),
            (ErrorKind::Server, Some(_)) => Self::Unavailable(reason),
            _ if error.status().is_some() => {
                Self::NoAnswer(format!("another program answers: {reason}"))
            }
            _ => Self::NoAnswer(reason),
        }
    }

    /// Whether no node has read the request.
    pub(super) fn is_silence(&self) -> bool {
        matches!(self, Self::NoAnswer(_) | Self::Tls(..) | Self::NeedsTls | Self::Withheld)
    }

    pub(super) fn is_rejection(&self) -> bool {
        matches!(self, Self::Unauthenticated | Self::Rejected(_))
    }
}

/// Asks all endpoints of `client` at the same time.
pub(super) async fn all(client: &Client) -> Vec<Probe> {
    join_all(client.nodes().map(|(endpoint, node)| one(endpoint, node))).await
}

async fn one(endpoint: &str, node: Client) -> Probe {
    async fn get<T: DeserializeOwned>(node: &Client, path: &[&str]) -> Result<T, Failure> {
        let answer = node.call(&Request::get(path)).await;
        answer.and_then(|answer| answer.json()).map_err(|error| Failure::of(&error))
    }
    let (ready, cluster, clock) = tokio::join!(
        get::<IgnoredAny>(&node, &["readyz"]),
        get(&node, &["admin", "cluster"]),
        get(&node, &clock::PATH),
    );
    let (endpoint, ready, clock) = (endpoint.to_owned(), ready.map(drop), clock.ok());
    Probe { endpoint, discovered: None, ready, cluster, clock }
}

/// The probe with the newest list of members, and of those the leader's.
pub(super) fn newest(probes: &[Probe]) -> Option<(&Probe, &View)> {
    let views = probes.iter().filter_map(|probe| Some((probe, probe.view()?)));
    views.max_by_key(|(_, view)| {
        let leads = view.nodes.iter().any(|it| it.member.id == view.id && it.role == Role::Leader);
        (view.membership.term, view.membership.index, view.term, leads)
    })
}

/// Asks the members that `probes` list but do not cover, at their addresses for clients.
///
/// # Errors
/// As [`Endpoints::client`].
pub(super) async fn other_members(
    named: &Endpoints,
    probes: &[Probe],
) -> Result<Vec<Probe>, Error> {
    let Some((source, view)) = newest(probes) else { return Ok(Vec::new()) };
    let scheme = if source.endpoint.starts_with("https:") { "https" } else { "http" };
    // The endpoint may be the near end of a tunnel, which the members' addresses would bypass.
    let exposes_token = scheme == "http" && named.token()?.is_some();
    let ask = async |member: &Member| {
        let endpoint = format!("{scheme}://{}", member.http);
        let failure = match Url::parse(&endpoint) {
            Ok(url) if exposes_token && !is_loopback(&url) => Failure::Withheld,
            Ok(url) => {
                let client = named.of_member(url).client(STATUS_TIMEOUT)?;
                let probe = one(&endpoint, client).await;
                match probe.view().filter(|view| view.id != member.id) {
                    Some(other) => Failure::NoAnswer(format!("node {} answers there", other.id)),
                    None => return Ok(Probe { discovered: Some(member.id), ..probe }),
                }
            }
            Err(error) => Failure::NoAnswer(error.to_string()),
        };
        let (ready, cluster) = (Err(failure.clone()), Err(failure));
        Ok(Probe { endpoint, discovered: Some(member.id), ready, cluster, clock: None })
    };
    let members = view.nodes.iter().map(|node| &node.member);
    let others = members.filter(|member| !probes.iter().any(|probe| probe.is_of(member)));
    join_all(others.map(ask)).await.into_iter().collect()
}

fn is_loopback(url: &Url) -> bool {
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
}
