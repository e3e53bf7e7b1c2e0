//! `tallykeep join`: sets up this machine as a new node of a running cluster.

use std::net::SocketAddr;
use std::process::ExitCode;
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::time::timeout;

use tallykeep_api_types::{JoinRequest, JoinResponse, JoinToken, Member, NodeAssignment};
use tallykeep_cli::bounds::CLIENT_TIMEOUT;
use tallykeep_cli::cluster::join::SetupClient;
use tallykeep_cli::{Error, errln, out};
use tallykeep_peer::check_address;
use tallykeep_tls::fetch_pinned_ca;

use super::machine::Machine;
use super::{ListenAddresses, Options, service};
use crate::config::Node;

/// Arguments of `tallykeep join`.
#[derive(Clone, clap::Args)]
pub struct Join {
    /// The address at which clients reach a node of the cluster.
    #[arg(value_name = "HOST:PORT", value_parser = |text: &str| check_address(text).map(|()| text.to_owned()))]
    cluster: String,
    /// The join token, from `tallykeep init` or `tallykeep members join-token`.
    ///
    /// Other users of this machine can see arguments, and could use the token before you. On a shared machine, use the
    /// environment variable.
    #[arg(env = "TALLYKEEP_JOIN_TOKEN", hide_env_values = true)]
    token: String,
    /// Join as a standby, which replicates everything and never votes. See docs/operations/disasters.md.
    #[arg(long)]
    standby: bool,
    /// How long to wait until the node has caught up.
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = tallykeep_cli::parse_duration)]
    timeout: Duration,
    #[command(flatten)]
    options: Options,
}

/// Makes this machine a node of a running cluster.
///
/// # Errors
/// If the cluster rejects the request or is unreachable, or the node does not start. The command can then be repeated.
pub async fn join(args: Join) -> Result<ExitCode, Error> {
    let token: JoinToken =
        args.token.parse().map_err(|why: &str| Error::Setting(why.to_owned()))?;
    let mut machine = Machine::inspect(&args.options, "join")?;
    machine.check_no_ca()?;
    let (ca, towards) = download_ca(&args.cluster, &token).await?;
    let earlier = machine.load_settings()?;
    let mut own = args.options.to_node(0, towards)?;
    let listen = match &earlier {
        None => args.options.choose_listen_addresses(&own)?,
        Some(earlier)
            if (&earlier.own_node().http, &earlier.own_node().peer) == (&own.http, &own.peer)
                && args.options.listen.agrees_with(earlier) =>
        {
            ListenAddresses::default()
        }
        Some(earlier) => {
            return Err(Error::Setting(format!(
                "an unfinished join has set this node up at {}: repeat it with the same options, or stop the node, \
                 and remove {} and its data",
                earlier.own_node().http,
                machine.config.display()
            )));
        }
    };

    let cluster = SetupClient::new(&[&args.cluster], &ca, &token.secret)?;
    let resumed = earlier.as_ref().zip(machine.read_resume_note()?);
    let assignment = resumed.map(|(own, incarnation)| NodeAssignment { id: own.id, incarnation });
    let secret = machine.create_marker()?;
    let request = JoinRequest {
        secret,
        assignment,
        http: own.http.clone(),
        peer: own.peer.clone(),
        standby: args.standby,
    };
    let JoinResponse { assignment, members, settings, files } =
        match cluster.request_admission(&request).await {
            Err(error @ Error::Rejected(_)) => {
                machine.remove_marker();
                return Err(error);
            }
            admitted => admitted?,
        };
    let id = assignment.id;
    own.id = id;
    let settings = match earlier {
        Some(earlier) => earlier,
        None => {
            machine.set_resume_note(&assignment.incarnation)?;
            machine.write_files(&files)?;
            let node = |Member { id, http, peer, .. }: Member| Node { id, http, peer };
            let nodes: Vec<_> = members.iter().cloned().map(node).chain([own]).collect();
            let (text, settings) = machine.build_config(id, listen, &nodes, &settings)?;
            machine.write_config(&text)?;
            settings
        }
    };

    service::start(&machine, &settings, "healthz", &token.secret).await?;
    errln!("Node {id} runs. Waiting until it has caught up.");
    let others = members.iter().map(|member| &*member.http).filter(|http| *http != args.cluster);
    let addresses: Vec<_> = [&*args.cluster].into_iter().chain(others).collect();
    let cluster = SetupClient::new(&addresses, &ca, &token.secret)?;
    let table = cluster.promote(&request, args.timeout).await.inspect_err(|_| {
        errln!("The join is not finished. You can run this command again, with this token or a new one.");
    })?;
    machine.finish()?;
    let role = if args.standby { ", as a standby" } else { "" };
    out!("This machine is node {id} of the cluster {}{role}.\n\n{table}", settings.cluster);
    if let Ok(Some(backups)) = settings.backup_scheduler() {
        errln!("Its backups go to {}.", backups.status_report().url);
    }
    Ok(ExitCode::SUCCESS)
}

/// Fetches the CA certificate that the token pins. Returns it as PEM, with the socket address of the node. The token's
/// secret is not sent.
async fn download_ca(address: &str, token: &JoinToken) -> Result<(String, SocketAddr), Error> {
    let fetch = async {
        let stream = TcpStream::connect(address).await?;
        let towards = stream.peer_addr()?;
        std::io::Result::Ok((fetch_pinned_ca(stream, token.ca_sha256).await?, towards))
    };
    match timeout(CLIENT_TIMEOUT, fetch).await.unwrap_or_else(|elapsed| Err(elapsed.into())) {
        Ok((Some(ca), towards)) => Ok((ca, towards)),
        Ok((None, _)) => Err(Error::Rejected(format!(
            "{address} does not have the CA that the token names: the token is for another cluster or an earlier CA, or \
             the connection is being intercepted. Nothing was sent or changed"
        ))),
        Err(error) => Err(Error::Cluster(format!(
            "cannot connect to {address}: {error}. Nothing was changed"
        ))),
    }
}
