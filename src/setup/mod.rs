//! `tallykeep init` and `tallykeep join`: make this machine a node of a cluster with TLS, tokens and backups.
//!
//! Both commands write an ordinary configuration and start an ordinary node. A marker file exists until they finish, so
//! that an interrupted command resumes when it is run again. Decision 0066 gives the reasons.

pub mod certs;
pub mod check_config;
mod init;
mod join;
mod machine;
mod service;

use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};

use tallykeep_cli::{Error, LocalNode, write_error};
use tallykeep_tls::check_host;

use crate::config::{Node, Overrides, Settings};

pub use init::{Init, init};
pub use join::{Join, join};

/// The path at which the package's systemd unit expects the configuration.
const CONFIG: &str = "/etc/tallykeep/node.toml";

/// The options that `init` and `join` share.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// The host name or IP address at which clients and other nodes reach this machine.
    ///
    /// By default, it is the address from which this machine reaches the cluster, or that of its default route.
    #[arg(long, value_name = "HOST", value_parser = parse_host)]
    address: Option<String>,
    /// The port for clients.
    #[arg(long, value_name = "PORT", default_value_t = 7001, value_parser = port_parser())]
    http_port: u16,
    /// The port for other nodes.
    #[arg(long, value_name = "PORT", default_value_t = 7101, value_parser = port_parser())]
    peer_port: u16,
    /// The configuration file to write. The CA and the operator's token are written beside it.
    #[arg(long, value_name = "FILE", default_value = CONFIG)]
    config: PathBuf,
    /// The node's data directory. The node runs as the owner of its parent directory.
    #[arg(long, value_name = "DIR", default_value = "/var/lib/tallykeep/data")]
    data: PathBuf,
}

impl Options {
    /// Returns the addresses of this machine as node `id`. Without `--address`, uses the local address of the route to
    /// `destination`.
    fn to_node(&self, id: u64, destination: SocketAddr) -> Result<Node, Error> {
        let unknown = |error| {
            Error::Setting(format!("cannot find this machine's address ({error}): give --address"))
        };
        let host = match &self.address {
            Some(host) => host.clone(),
            None => source_address(destination).map_err(unknown)?.to_string(),
        };
        let at = |port| match host.parse() {
            Ok(ip) => SocketAddr::new(ip, port).to_string(),
            Err(_) => format!("{host}:{port}"),
        };
        Ok(Node { id, http: at(self.http_port), peer: at(self.peer_port) })
    }
}

/// Returns the local IP address of the route to `destination`. Sends no packets.
fn source_address(destination: SocketAddr) -> io::Result<IpAddr> {
    let socket = UdpSocket::bind(if destination.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" })?;
    socket.connect(destination)?;
    Ok(socket.local_addr()?.ip())
}

fn parse_host(text: &str) -> Result<String, String> {
    check_host(text)?;
    match text.parse().is_ok_and(|ip: IpAddr| ip.is_unspecified()) {
        true => Err("must be an address that other machines can connect to".to_owned()),
        false => Ok(text.to_owned()),
    }
}

fn port_parser() -> clap::builder::RangedI64ValueParser<u16> {
    clap::value_parser!(u16).range(1..)
}

/// Returns the node that `init` or `join` has set up on this machine, if any. Commands use this node by default.
pub fn local_node() -> Option<LocalNode> {
    let settings = Settings::load(Path::new(CONFIG), Overrides::default()).ok()?;
    let url = format!("https://{}", settings.own_node().http);
    let token_file = settings.auth?.operator_token_file?;
    let ca = settings.tls.clients.is_none().then_some(settings.tls.ca?.certificate);
    Some(LocalNode { url, ca, token_file })
}

fn setting_error(error: impl std::fmt::Display) -> Error {
    Error::Setting(error.to_string())
}
