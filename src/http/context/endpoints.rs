//! The URLs that a node announces to clients, in connection strings and in responses.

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
        let own = members.iter().find(|member| member.id == self.cluster.id());
        let port = own.and_then(|member| member.http.rsplit(':').next());
        let to_url = |name| Some(format!("{}://{name}:{}", self.scheme(), port?));
        let named = self.guard.hosts.allowed.iter().filter_map(to_url);
        // Clients reject duplicates, and a name may also be the address of a member.
        let urls = named.chain(members.iter().map(|member| self.url_of(member)));
        urls.map(|url| url.to_lowercase()).collect::<IndexSet<_>>().into_iter().collect()
    }

    /// Returns [`MEMBERS`] and [`STANDBYS`] for the response to a request with these headers, if it gets them.
    pub(crate) fn discovery_headers(&self, request: &HeaderMap) -> Option<HeaderMap> {
        // Without TLS, a tunnel may be what protects the client's token, and the members' addresses would bypass it.
        let exposes_token = || self.guard.needs_tokens() && self.scheme() == "http";
        if !request.contains_key(DISCOVER) || exposes_token() {
            return None;
        }
        let members = self.members_in_preferred_order();
        let standbys = &members[members.partition_point(|member| !member.standby)..];
        let mut headers = HeaderMap::new();
        for (name, listed) in [(MEMBERS, &members[..]), (STANDBYS, standbys)] {
            if !listed.is_empty() {
                let urls: Vec<_> = listed.iter().map(|member| self.url_of(member)).collect();
                headers.insert(name, urls.join(",").try_into().ok()?);
            }
        }
        Some(headers)
    }

    /// Returns the members with the standbys last, because clients try endpoints in order.
    fn members_in_preferred_order(&self) -> Vec<Member> {
        let mut members = self.cluster.describe_members();
        members.sort_by_key(|member| member.standby);
        members
    }

    fn url_of(&self, member: &Member) -> String {
        format!("{}://{}", self.scheme(), member.http)
    }

    fn scheme(&self) -> &'static str {
        let mut listeners = self.monitored.certificates.iter().map(|one| one.listener_name());
        if listeners.any(|name| name == "clients") { "https" } else { "http" }
    }
}
