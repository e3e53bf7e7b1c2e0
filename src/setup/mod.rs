//! `tallykeep init` and `tallykeep join`: make this machine a node of a cluster with TLS, tokens and backups.
//!
//! Both commands write an ordinary configuration and start an ordinary node. A marker file exists until they finish, so
//! that an interrupted command resumes when it is run again. Decision 0023 gives the reasons.

pub mod certs;
pub mod check_config;
mod init;
mod join;
mod machine;
mod recovery_file;
mod service;

use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs, UdpSocket};
use std::path::{Path, PathBuf};

use serde::Serialize;

use tallykeep_cli::cluster::join::HOST_PLACEHOLDER;
use tallykeep_cli::{Error, LocalNode, errln, write_error};
use tallykeep_tls::check_host;

use crate::config::{Node, Overrides, Settings};

pub use init::{Init, init};
pub use join::{Join, join};

/// The path at which the package's systemd unit expects the configuration.
pub const CONFIG: &str = "/etc/tallykeep/node.toml";

/// The options that `init` and `join` share.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// The host name or IP address at which clients and other nodes reach this machine.
    ///
    /// By default, it is the address from which this machine reaches the cluster, or that of its default route.
    /// Behind NAT or in a container, specify the external address.
    #[arg(long, value_name = "HOST", value_parser = parse_host)]
    // A script may append its own to a printed command.
    #[arg(overrides_with = "address")]
    address: Option<String>,
    /// The port for clients.
    #[arg(long, value_name = "PORT", default_value_t = 7001, value_parser = port_parser())]
    http_port: u16,
    /// The port for other nodes.
    #[arg(long, value_name = "PORT", default_value_t = 7101, value_parser = port_parser())]
    peer_port: u16,
    #[command(flatten)]
    listen: ListenAddresses,
    /// The configuration file to write. The CA and the operator's token are written beside it.
    #[arg(long, value_name = "FILE", default_value = CONFIG)]
    config: PathBuf,
    /// The node's data directory. The node runs as the owner of its parent directory, and by default keeps its
    /// backups there.
    #[arg(long, value_name = "DIR", default_value = "/var/lib/tallykeep/data")]
    data: PathBuf,
}

/// The addresses at which the node listens, where they differ from those at which others reach it.
#[derive(Clone, Copy, Debug, Default, clap::Args, Serialize)]
struct ListenAddresses {
    /// Where the node listens for clients.
    ///
    /// By default, it listens at `--address`, or at all addresses if that is not an address of this machine.
    #[arg(long, value_name = "IP:PORT")]
    http_listen: Option<SocketAddr>,
    /// Where the node listens for other nodes. The default is as for `--http-listen`.
    #[arg(long, value_name = "IP:PORT")]
    peer_listen: Option<SocketAddr>,
}

impl ListenAddresses {
    /// Returns true if a node with these settings listens at each address that is given.
    fn agrees_with(self, settings: &Settings) -> bool {
        let pairs = [
            (self.http_listen, settings.http_address()),
            (self.peer_listen, settings.peer_address()),
        ];
        pairs.iter().all(|(given, set)| given.is_none_or(|given| given.to_string() == *set))
    }
}

impl Options {
    /// Returns the addresses of this machine as node `id`. Without `--address`, uses the local address of the route to
    /// `destination`.
    fn to_node(&self, id: u64, destination: SocketAddr) -> Result<Node, Error> {
        let unknown = |error| {
            Error::Setting(format!("cannot find this machine's address ({error}): give --address"))
        };
        let host = match &self.address {
            Some(host) if host == HOST_PLACEHOLDER => {
                return Err(Error::Setting(format!(
                    "replace {HOST_PLACEHOLDER} with the name at which clients and other nodes reach this machine"
                )));
            }
            Some(host) => host.clone(),
            None => source_address(destination).map_err(unknown)?.to_string(),
        };
        let at = |port| match host.parse() {
            Ok(ip) => SocketAddr::new(ip, port).to_string(),
            Err(_) => format!("{host}:{port}"),
        };
        Ok(Node { id, http: at(self.http_port), peer: at(self.peer_port) })
    }

    /// Chooses the addresses at which `node` listens, and checks that they are free.
    fn choose_listen_addresses(&self, node: &Node) -> Result<ListenAddresses, Error> {
        let ListenAddresses { http_listen: mut http, peer_listen: mut peer } = self.listen;
        if let Some(host) = &self.address
            && (http.is_none() || peer.is_none())
            && let Some(wildcard) = wildcard_for(host)?
        {
            http.get_or_insert((wildcard, self.http_port).into());
            peer.get_or_insert((wildcard, self.peer_port).into());
        }
        machine::check_ports_free(
            &http.map_or(node.http.clone(), |address| address.to_string()),
            &peer.map_or(node.peer.clone(), |address| address.to_string()),
        )?;
        Ok(ListenAddresses { http_listen: http, peer_listen: peer })
    }
}

/// Returns the wildcard address to listen at, if others could not reach a node that listens at `host`. Warns if they
/// may be unable to use `host` at all, which only another machine can verify.
fn wildcard_for(host: &str) -> Result<Option<IpAddr>, Error> {
    if host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback()) {
        errln!(
            "Warning: other machines cannot connect to {host}. If they must, give another --address."
        );
        return Ok(None);
    }
    let resolved = (host, 0).to_socket_addrs();
    let resolved =
        resolved.map_err(|error| Error::Setting(format!("--address {host}: {error}")))?;
    let resolved = resolved.as_slice();
    // Debian maps the machine's own name to 127.0.1.1.
    let problem = if resolved.iter().any(|address| address.ip().is_loopback()) {
        "is a loopback address on this machine. Other machines must resolve it to a real one"
    } else if UdpSocket::bind(resolved).is_err() {
        "is not an address of this machine. Its ports must be forwarded to this machine"
    } else {
        return Ok(None);
    };
    errln!("Warning: {host} {problem}. The node listens at all addresses.");
    let has_ipv4 = resolved.iter().any(SocketAddr::is_ipv4);
    Ok(Some(if has_ipv4 { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() }))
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

/// Returns the node that the file at `config` describes, or why that file cannot be used. Returns `None` only if there
/// is no such file.
pub fn local_node(config: &Path) -> Option<Result<LocalNode, String>> {
    if config.symlink_metadata().is_err_and(|error| error.kind() == ErrorKind::NotFound) {
        return None;
    }
    let settings = Settings::load(config, Overrides::default()).map_err(|error| error.to_string());
    Some(settings.map(|settings| {
        let scheme = if settings.client_files().is_some() { "https" } else { "http" };
        let url = format!("{scheme}://{}", local_address(&settings));
        let ca = settings.tls.ca.map(|ca| ca.certificate);
        let external_certificate = ca.as_ref().and(settings.tls.clients).map(|it| it.certificate);
        let token_file = settings.auth.and_then(|auth| auth.operator_token_file);
        LocalNode { url, ca, external_certificate, token_file }
    }))
}

/// Returns the `host:port` at which this machine reaches its own node. Behind NAT, the node's address in `nodes` may
/// work only from outside.
fn local_address(settings: &Settings) -> String {
    match settings.http_address().parse::<SocketAddr>() {
        // The user may trust only the certificate in `[tls.clients]`, which is not known to be valid for the other two.
        _ if settings.tls.clients.is_some() => settings.own_node().http.clone(),
        Ok(address) if address.ip().is_unspecified() => format!("localhost:{}", address.port()),
        _ => settings.http_address().to_owned(),
    }
}

fn setting_error(error: impl std::fmt::Display) -> Error {
    Error::Setting(error.to_string())
}
