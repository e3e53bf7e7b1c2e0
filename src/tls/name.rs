//! A node's name in its certificate.

use rustls::pki_types::ServerName;

/// The DNS name that the certificate of node `id` of `cluster` must have among its subject alternative names, such as
/// `node-1.local.tallykeep.internal`. It is never resolved: the top-level domain `internal` is reserved for private
/// use.
///
/// It is a DNS name and not a URI, because every CA can issue it, and every TLS library verifies it as a server's name.
pub fn node_dns_name(cluster: &str, id: u64) -> String {
    format!("node-{id}.{cluster}.tallykeep.internal")
}

/// Checks that a cluster's name can be part of a DNS name: letters, digits, `-` and `_`, with dots between them. Case
/// does not matter.
///
/// # Errors
/// If the name is invalid. The message quotes it.
pub fn check_cluster_name(cluster: &str) -> Result<(), String> {
    server_name(cluster, u64::MAX).map(|_| ()).map_err(|_| {
        format!(
            "the cluster name {cluster:?} must be valid in a DNS name, for the nodes' certificates: letters, \
             digits, - and _, at most 63 between dots"
        )
    })
}

/// Checks that `host` is a DNS name or an IP address, so that a certificate can be issued for it.
///
/// # Errors
/// If the host is invalid. The message quotes it.
pub fn check_host(host: &str) -> Result<(), String> {
    ServerName::try_from(host)
        .map(|_| ())
        .map_err(|_| format!("{host:?} is neither a DNS name nor an IP address"))
}

pub(super) fn server_name(cluster: &str, id: u64) -> Result<ServerName<'static>, &'static str> {
    match ServerName::try_from(node_dns_name(cluster, id)) {
        Ok(name @ ServerName::DnsName(_)) => Ok(name),
        _ => Err("the cluster name is not a valid DNS name"),
    }
}
