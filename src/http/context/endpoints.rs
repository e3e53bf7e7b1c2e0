//! The URLs that a node announces to clients, in connection strings and in responses.

use axum::http::{HeaderMap, HeaderName, HeaderValue};
use indexmap::IndexSet;

use super::api::Api;

/// A request header that asks for [`MEMBERS`]. Other requests do not get the list, because a proxy might pass it on.
const DISCOVER: HeaderName = HeaderName::from_static("tallykeep-discover");
/// A response header with the URLs of all members, separated by commas.
pub(crate) const MEMBERS: HeaderName = HeaderName::from_static("tallykeep-members");

impl Api {
    /// Returns the URLs for a connection string: the cluster's DNS names with this node's port, then the members.
    pub(crate) fn cluster_urls(&self) -> Vec<String> {
        let own = self.cluster.client_addresses().find(|(id, _)| *id == self.cluster.id());
        let port = own.as_ref().and_then(|(_, address)| address.rsplit(':').next());
        let to_url = |name| Some(format!("{}://{name}:{}", self.scheme(), port?));
        let named = self.guard.hosts.allowed.iter().filter_map(to_url);
        // Clients reject duplicates, and a name may also be the address of a member.
        let urls = named.chain(self.member_urls()).map(|url| url.to_lowercase());
        urls.collect::<IndexSet<_>>().into_iter().collect()
    }

    /// Returns the value of [`MEMBERS`] for the response to a request with these headers, if it gets one.
    pub(crate) fn members_header(&self, request: &HeaderMap) -> Option<HeaderValue> {
        // Without TLS, a tunnel may be what protects the client's token, and the members' addresses would bypass it.
        let exposes_token = || self.guard.needs_tokens() && self.scheme() == "http";
        if !request.contains_key(DISCOVER) || exposes_token() {
            return None;
        }
        self.member_urls().collect::<Vec<_>>().join(",").try_into().ok()
    }

    fn member_urls(&self) -> impl Iterator<Item = String> {
        self.cluster.client_addresses().map(|(_, address)| format!("{}://{address}", self.scheme()))
    }

    fn scheme(&self) -> &'static str {
        let mut listeners = self.monitored.certificates.iter().map(|one| one.listener_name());
        if listeners.any(|name| name == "clients") { "https" } else { "http" }
    }
}
