//! The URLs that a node announces to clients, in connection strings and in responses.

use std::net::IpAddr;

use axum::http::{HeaderMap, HeaderName};
use indexmap::IndexSet;

use tallykeep_api_types::Member;

use super::api::Api;

/// A request header that asks for [`MEMBERS`]. Other requests do not get the list, because a proxy might pass it on.
const DISCOVER: HeaderName = HeaderName::from_static("tallykeep-discover");
/// A response header with the URLs of all members, separated by commas.
const MEMBERS: HeaderName = HeaderName::from_static("tallykeep-members");
/// A response header with those URLs in [`MEMBERS`] that belong to standbys, if there are any.
const STANDBYS: HeaderName = HeaderName::from_static("tallykeep-standbys");

impl Api {
    /// Returns the URLs for a connection string: the cluster's DNS names with this node's port, then the members.
    pub(crate) fn cluster_urls(&self) -> Vec<String> {
        let members = self.members_in_preferred_order();
        let urls = self.list_urls(&members, &self.guard.hosts.allowed);
        // A connection string needs an endpoint. The command warns that it cannot connect.
        if urls.is_empty() { members.iter().map(|it| self.url_of(it)).collect() } else { urls }
    }

    /// Returns [`MEMBERS`] and [`STANDBYS`] for the response to a request with these headers, if it gets them.
    pub(crate) fn discovery_headers(&self, request: &HeaderMap) -> Option<HeaderMap> {
        // Without TLS, a tunnel may be what protects the client's token, and the members' addresses would bypass it.
        let exposes_token = || self.guard.needs_tokens() && self.scheme() == "http";
        if !request.contains_key(DISCOVER) || exposes_token() {
            return None;
        }
        let members = self.members_in_preferred_order();
        let standbys = members.iter().filter(|it| it.standby && self.is_certified(it));
        let standbys = standbys.map(|member| self.url_of(member)).collect();
        let mut headers = HeaderMap::new();
        for (name, urls) in [(MEMBERS, self.list_urls(&members, &[])), (STANDBYS, standbys)] {
            if !urls.is_empty() {
                headers.insert(name, urls.join(",").try_into().ok()?);
            }
        }
        Some(headers)
    }

    /// Returns the URLs of the DNS names `names`, and of those `members` whose addresses clients can use. If that omits
    /// a member, the cluster's DNS names take the place of `names`, because one of them should point to it.
    fn list_urls(&self, members: &[Member], names: &[String]) -> Vec<String> {
        let certified = Vec::from_iter(members.iter().filter(|member| self.is_certified(member)));
        let names = if certified.len() < members.len() { &self.list_names() } else { names };
        let own = members.iter().find(|member| member.id == self.cluster.id());
        let named = own.into_iter().flat_map(|own| {
            let (_, port) = split_address(own);
            names
                .iter()
                .map(move |name| format!("{}://{name}:{port}", self.scheme()).to_lowercase())
        });
        // Clients reject duplicates, and a name may also be the address of a member.
        let listed = IndexSet::<_>::from_iter(certified.iter().map(|member| self.url_of(member)));
        let mut urls = IndexSet::<_>::from_iter(named.filter(|url| !listed.contains(url)));
        urls.extend(listed);
        urls.into_iter().collect()
    }

    /// Returns the cluster's DNS names: those in `allowed_hosts`, or else those in the external certificate.
    fn list_names(&self) -> Vec<String> {
        let allowed = &self.guard.hosts.allowed;
        let certified = self.monitored.client_tls.as_ref().and_then(|tls| tls.external_names());
        let Some(certified) = certified.filter(|_| allowed.is_empty()) else {
            return allowed.clone();
        };
        let is_name = |name: &&String| name.parse::<IpAddr>().is_err() && !name.contains('*');
        certified.iter().filter(is_name).cloned().collect()
    }

    /// Returns false if the node has an external certificate that lacks the member's host. A name in `allowed_hosts`
    /// counts as certified, because each machine may have a certificate for only its own name.
    fn is_certified(&self, member: &Member) -> bool {
        let (host, _) = split_address(member);
        let is_listed = |name: &String| name.eq_ignore_ascii_case(host);
        !self.monitored.client_tls.as_ref().is_some_and(|tls| tls.external_certificate_lacks(host))
            || (host.parse::<IpAddr>().is_err() && self.guard.hosts.allowed.iter().any(is_listed))
    }

    /// Returns the members with the standbys last, because clients try endpoints in order.
    fn members_in_preferred_order(&self) -> Vec<Member> {
        let mut members = self.cluster.describe_members();
        members.sort_by_key(|member| member.standby);
        members
    }

    fn url_of(&self, member: &Member) -> String {
        format!("{}://{}", self.scheme(), member.http.to_lowercase())
    }

    fn scheme(&self) -> &'static str {
        if self.monitored.client_tls.is_some() { "https" } else { "http" }
    }
}

/// Returns the host and the port at which clients reach `member`.
fn split_address(member: &Member) -> (&str, &str) {
    let (host, port) = member.http.rsplit_once(':').unwrap_or_default();
    (host.trim_matches(['[', ']']), port)
}
