//! `tallykeep certs`: creates a private CA for one cluster, and issues and shows the certificates of its nodes.
//!
//! These commands are optional, and never contact a node. Operators with their own CA can instead issue certificates
//! for the names that [`node_dns_name`] returns.

mod directory;
mod show;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use tallykeep_cli::{Error, out};
use tallykeep_primitives::duration::DAY_MS;
use tallykeep_runtime::clock::{Clock, SystemClock};
use tallykeep_tls::bounds::CA_DAYS;
use tallykeep_tls::{self, Authority, check_cluster_name, check_host, node_dns_name};

use crate::bounds::CERTIFICATE_DAYS_DEFAULT;
use directory::{PairFiles, certificate_names, create_files, load_ca, node_ids, replace_files};

/// The subcommands of `tallykeep certs`.
#[derive(Clone, Debug, clap::Subcommand)]
pub enum Command {
    /// Create a CA, and a certificate for each node that is named.
    ///
    /// The command writes ca.crt and ca.key to DIR, and `node<ID>.crt` and `node<ID>.key` for each node. A node
    /// needs ca.crt and its own two files, or else ca.crt and ca.key in `[tls.ca]`. See docs/operations/tls.md.
    Init {
        /// The directory for the files, which is created if it does not exist.
        ///
        /// Existing files are not overwritten.
        #[arg(value_name = "DIR")]
        dir: PathBuf,
        /// The cluster's name, as in the nodes' configurations.
        #[arg(long, value_name = "NAME")]
        cluster: String,
        /// The nodes to issue certificates for.
        #[command(flatten)]
        nodes: Nodes,
    },
    /// Create certificates for more nodes, with the CA in DIR.
    #[command(mut_arg("nodes", |nodes| nodes.required(true)))]
    Issue {
        /// The directory that `init` created.
        #[arg(value_name = "DIR")]
        dir: PathBuf,
        /// The nodes to issue certificates for.
        #[command(flatten)]
        nodes: Nodes,
    },
    /// Renew certificates of nodes, with new keys and the same names.
    Renew {
        /// The directory that `init` created.
        #[arg(value_name = "DIR")]
        dir: PathBuf,
        /// The id of a node whose certificate is renewed. The default is all nodes in the directory.
        #[arg(long = "id", value_name = "ID")]
        nodes: Vec<u64>,
        /// How many days the new certificates are valid.
        #[arg(long, value_name = "DAYS", default_value_t = CERTIFICATE_DAYS_DEFAULT, value_parser = days_parser())]
        days: u32,
    },
    /// Show the subject, the names and the expiry date of certificates.
    Show {
        /// A PEM file, or a directory with files that end in .crt.
        path: PathBuf,
    },
}

/// The nodes to issue certificates for, and the certificates' lifetime.
#[derive(Clone, Debug, clap::Args)]
pub struct Nodes {
    /// A node's id, and the host names and IP addresses at which clients reach it.
    ///
    /// Repeat the option for each node.
    #[arg(long = "node", value_name = "ID=HOST,…", value_parser = parse_node)]
    nodes: Vec<Node>,
    /// How many days the certificates are valid.
    #[arg(long, value_name = "DAYS", default_value_t = CERTIFICATE_DAYS_DEFAULT, value_parser = days_parser())]
    days: u32,
}

/// A node's id, and the host names for its certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Node {
    id: u64,
    hosts: Vec<String>,
}

fn days_parser() -> clap::builder::RangedI64ValueParser<u32> {
    clap::value_parser!(u32).range(1..=i64::from(CA_DAYS))
}

/// Parses a node argument such as `1=one.example,10.0.0.1`.
fn parse_node(text: &str) -> Result<Node, String> {
    let example = "expected ID=HOSTS, such as 1=one.example,10.0.0.1";
    let (id, hosts) = text.split_once('=').ok_or(example)?;
    let id = id.parse().ok().filter(|id| *id > 0).ok_or(example)?;
    let hosts: Vec<String> = hosts.split(',').map(|host| host.trim().to_owned()).collect();
    for host in &hosts {
        check_host(host).map_err(|why| format!("{why}; {example}"))?;
    }
    Ok(Node { id, hosts })
}

/// Runs a `tallykeep certs` command, and prints the created files or the requested certificates.
///
/// # Errors
/// If the arguments are invalid, or a file cannot be read or written. Only `renew` overwrites existing files.
pub fn run(command: Command) -> Result<(), Error> {
    let now_ms = SystemClock::new().wall_ms();
    match command {
        Command::Init { dir, cluster, nodes } => init(&dir, &cluster, &nodes, now_ms),
        Command::Issue { dir, nodes } => issue(&dir, &nodes, now_ms),
        Command::Renew { dir, nodes, days } => renew(&dir, nodes, days, now_ms),
        Command::Show { path } => {
            out!("{}", show::describe_all(&path, now_ms)?);
            Ok(())
        }
    }
}

fn init(dir: &Path, cluster: &str, nodes: &Nodes, now_ms: u64) -> Result<(), Error> {
    check_cluster_name(cluster).map_err(Error::Setting)?;
    let (authority, pair) = Authority::create(cluster, now_ms).map_err(Error::Setting)?;
    let mut files = vec![PairFiles::new(dir, "ca", pair)];
    files.extend(nodes.issue_certificates(dir, &authority, now_ms)?);
    create_files(dir, &files)
}

fn issue(dir: &Path, nodes: &Nodes, now_ms: u64) -> Result<(), Error> {
    create_files(dir, &nodes.issue_certificates(dir, &load_ca(dir, now_ms)?, now_ms)?)
}

fn renew(dir: &Path, ids: Vec<u64>, days: u32, now_ms: u64) -> Result<(), Error> {
    let authority = load_ca(dir, now_ms)?;
    let ids = if ids.is_empty() { node_ids(dir)? } else { ids };
    if ids.is_empty() {
        return Err(Error::Setting(format!("{} has no node certificates", dir.display())));
    }
    let mut files = Vec::new();
    for id in ids {
        let hosts = certificate_names(dir, id, &node_dns_name(authority.cluster(), id))?;
        let one = Nodes { nodes: vec![Node { id, hosts }], days };
        files.extend(one.issue_certificates(dir, &authority, now_ms)?);
    }
    replace_files(&files)
}

impl Nodes {
    /// Issues a certificate for each node, and names its files in `dir`.
    fn issue_certificates(
        &self,
        dir: &Path,
        authority: &Authority,
        now_ms: u64,
    ) -> Result<Vec<PairFiles>, Error> {
        let mut ids = BTreeSet::new();
        let not_after_ms = now_ms + u64::from(self.days) * DAY_MS;
        let issue = |Node { id, hosts }: &Node| {
            if !ids.insert(*id) {
                return Err(Error::Setting(format!("node {id} appears twice")));
            }
            let pair = authority.issue((authority.cluster(), *id), hosts, not_after_ms);
            Ok(PairFiles::new(dir, &format!("node{id}"), pair.map_err(Error::Setting)?))
        };
        self.nodes.iter().map(issue).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt;

    use tallykeep_tls::Certificate;

    use super::*;

    fn nodes(texts: &[&str]) -> Nodes {
        Nodes { nodes: texts.iter().map(|text| parse_node(text).unwrap()).collect(), days: 30 }
    }

    fn mode(path: &Path) -> u32 {
        fs::metadata(path).unwrap().permissions().mode() & 0o777
    }

    #[test]
    fn a_node_argument_is_parsed_into_an_id_and_hosts() {
        let one = Node { id: 1, hosts: vec!["one.example".into(), "::1".into()] };
        assert_eq!(parse_node("1=one.example, ::1"), Ok(one));
        for wrong in ["1", "=a", "0=a", "x=a", "1=", "1=a,,b", "1=a b", "1=10.0.0.1:7001"] {
            assert!(parse_node(wrong).unwrap_err().contains("1=one.example"), "{wrong}");
        }
    }

    #[test]
    fn certificates_are_issued_once_and_replaced_only_by_renewal() {
        let dir = tempfile::tempdir().unwrap();
        let certs = dir.path().join("certs");
        let now_ms = SystemClock::new().wall_ms() / 1000 * 1000;
        init(&certs, "local", &nodes(&["1=127.0.0.1", "2=two.example"]), now_ms).unwrap();
        assert_eq!(mode(&certs), 0o700);
        for name in ["ca.key", "node1.key", "node2.key"] {
            assert_eq!(mode(&certs.join(name)), 0o600, "{name}");
        }
        let load = |name: &str| Certificate::load(&certs.join(name)).unwrap().remove(0);
        let ca = load("ca.crt");
        assert!(ca.is_ca && ca.names.is_empty());
        assert_eq!(ca.organization.as_deref(), Some("local"));
        let node = load("node2.crt");
        assert_eq!(
            node.names,
            ["node-2.local.tallykeep.internal", "two.example", "tallykeep.internal"]
        );
        assert_eq!(node.issuer, ca.subject);
        assert!(!node.is_ca);
        assert_eq!(node.not_after_ms, now_ms + 30 * DAY_MS);

        let before = fs::read(certs.join("node1.key")).unwrap();
        let again = init(&certs, "local", &nodes(&["1=127.0.0.1"]), now_ms);
        assert!(again.unwrap_err().to_string().ends_with("already exists; nothing was changed"));
        let again = issue(&certs, &nodes(&["3=three.example", "1=127.0.0.1"]), now_ms);
        assert!(again.unwrap_err().to_string().ends_with("already exists; nothing was changed"));
        assert!(!certs.join("node3.crt").exists());
        assert_eq!(fs::read(certs.join("node1.key")).unwrap(), before);

        issue(&certs, &nodes(&["3=three.example"]), now_ms).unwrap();
        renew(&certs, vec![1], 60, now_ms).unwrap();
        assert_ne!(fs::read(certs.join("node1.key")).unwrap(), before);
        let renewed = load("node1.crt");
        assert_eq!(
            renewed.names,
            ["node-1.local.tallykeep.internal", "127.0.0.1", "tallykeep.internal"]
        );
        assert_eq!(renewed.not_after_ms, now_ms + 60 * DAY_MS);
        assert_eq!(load("node2.crt"), node);
        assert_eq!(mode(&certs.join("node1.key")), 0o600);
        renew(&certs, Vec::new(), 60, now_ms).unwrap();
        assert_ne!(load("node3.crt").serial, load("node2.crt").serial);
        assert_eq!(load("node2.crt").names, node.names);
        let shown = show::describe_all(&certs, now_ms).unwrap();
        assert!(shown.contains("node-3.local.tallykeep.internal, three.example"), "{shown}");
        assert!(shown.contains("60 days left"), "{shown}");
        let unknown = renew(&certs, vec![9], 60, now_ms);
        assert!(unknown.unwrap_err().to_string().contains("node9.crt"));
    }

    #[test]
    fn a_certificate_does_not_outlive_its_ca() {
        let dir = tempfile::tempdir().unwrap();
        let certs = dir.path().join("certs");
        let now_ms = SystemClock::new().wall_ms();
        let long_ago_ms = now_ms - u64::from(CA_DAYS - 10) * DAY_MS;
        init(&certs, "local", &nodes(&["1=127.0.0.1"]), long_ago_ms).unwrap();
        renew(&certs, Vec::new(), 365, now_ms).unwrap();
        let load = |name: &str| Certificate::load(&certs.join(name)).unwrap().remove(0);
        assert_eq!(load("node1.crt").not_after_ms, load("ca.crt").not_after_ms);
        let late = renew(&certs, Vec::new(), 365, now_ms + 11 * DAY_MS);
        assert!(late.unwrap_err().to_string().contains("expired"));
        assert!(init(&dir.path().join("b"), "my cluster", &nodes(&["1=a"]), now_ms).is_err());
        assert!(init(&dir.path().join("b"), "b", &nodes(&["1=a", "1=b"]), now_ms).is_err());
        assert!(!dir.path().join("b").exists());
    }
}
