//! Rejects cross-site browser requests.
//!
//! A browser that can reach the node sends requests for any page that is open in it. The page cannot read the response,
//! but the node would have executed the request. A page whose own host name resolves to the node (DNS rebinding) could
//! read the response too. Headers that no page can forge reveal both attacks: after DNS rebinding, `Host` is the page's
//! own name, and `Origin` and `Sec-Fetch-Site` identify the page that sent the request. Only browsers send these two
//! headers.
//!
//! No browser adds an API token by itself, but a proxy may. So a node with tokens rejects only the cross-site writes that
//! a browser sends without first asking the server (a CORS preflight).

use std::net::{Ipv4Addr, Ipv6Addr};

use axum::http::header::{HOST, ORIGIN};
use axum::http::uri::Authority;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Uri};

use tallykeep_primitives::error::{Code, Error, Result};

use crate::base::body::is_json;

/// The header in which a browser reports whether the requesting page belongs to the same site (W3C Fetch Metadata).
const SEC_FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");

/// Maximum number of characters of a client's header that an error message quotes.
const QUOTED_CHARS_MAX: usize = 256;

/// The host names by which clients reach this node, without ports.
#[derive(Clone, Debug, Default)]
pub struct HostNames {
    /// The names of the cluster's nodes.
    pub nodes: Vec<String>,
    /// The names of proxies in front of the nodes: `allowed_hosts` of the configuration.
    pub allowed: Vec<String>,
}

impl HostNames {
    /// Rejects requests to an unknown host name, and cross-site browser requests.
    ///
    /// # Errors
    /// [`Code::HostNotAllowed`] or [`Code::CrossOrigin`]. The message says what to configure.
    pub(super) fn check(&self, uri: &Uri, headers: &HeaderMap) -> Result<()> {
        // HTTP/2 sends `:authority`, which is in the URI, and may also send `Host`.
        let hosts = || {
            let header = headers.get_all(HOST).iter().map(header_str);
            uri.authority().map(Authority::as_str).into_iter().chain(header)
        };
        if let Some(foreign) = hosts().find(|host| !self.is_allowed_host(split_port(host).0)) {
            return Err(host_error(foreign));
        }
        let origin = headers.get(ORIGIN).map(header_str);
        let is_foreign = headers.get_all(SEC_FETCH_SITE).iter().any(|site| !is_own_page(site))
            || origin.is_some_and(|origin| !self.is_same_origin(origin, hosts().next()));
        if is_foreign { Err(cross_origin_error(origin)) } else { Ok(()) }
    }

    /// Rejects a cross-site `POST` that is not declared as JSON, such as that of a form.
    ///
    /// # Errors
    /// [`Code::CrossOrigin`].
    pub(super) fn check_form<B>(&self, request: &Request<B>) -> Result<()> {
        let headers = request.headers();
        let origin = headers.get(ORIGIN).map(header_str);
        let host = || {
            headers.get(HOST).map(header_str).or(request.uri().authority().map(Authority::as_str))
        };
        // The browser's own verdict comes first, because a proxy may have replaced `Host`.
        let is_foreign = match headers.get(SEC_FETCH_SITE) {
            Some(site) => !is_own_page(site),
            None => origin.is_some_and(|origin| !self.is_same_origin(origin, host())),
        };
        let is_rejected = is_foreign && request.method() == Method::POST && !is_json(headers);
        if is_rejected { Err(cross_origin_error(origin)) } else { Ok(()) }
    }

    /// Returns true if `host` is a name of this node, or cannot be used in a DNS rebinding attack. The latter holds for
    /// IP addresses, names without a dot (which are not in the public DNS), and `localhost` (which browsers resolve
    /// themselves).
    fn is_allowed_host(&self, host: &str) -> bool {
        let host = host.strip_suffix('.').unwrap_or(host);
        let is_address = || match host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
            Some(host) => host.parse::<Ipv6Addr>().is_ok(),
            None => host.parse::<Ipv4Addr>().is_ok(),
        };
        if !host.contains('.') || is_address() {
            return true;
        }
        let is_localhost = || {
            let last = host.rsplit_once('.').map(|(_, last)| last);
            last.is_some_and(|last| last.eq_ignore_ascii_case("localhost"))
        };
        is_localhost() || contains_host(&self.nodes, host) || contains_host(&self.allowed, host)
    }

    /// Whether a page of `origin` was loaded from `host`, or through a proxy whose name is allowed here.
    fn is_same_origin(&self, origin: &str, host: Option<&str>) -> bool {
        let Some((scheme, authority)) = origin.split_once("://") else { return false };
        let (name, port) = split_port(authority);
        if contains_host(&self.allowed, name) {
            return true;
        }
        let default = if scheme == "https" { "443" } else { "80" };
        host.map(split_port).is_some_and(|(host, asked)| {
            name.eq_ignore_ascii_case(host) && port.unwrap_or(default) == asked.unwrap_or(default)
        })
    }
}

fn is_own_page(site: &HeaderValue) -> bool {
    matches!(site.as_bytes(), b"same-origin" | b"none")
}

fn contains_host(names: &[String], host: &str) -> bool {
    names.iter().any(|name| name.eq_ignore_ascii_case(host))
}

/// Returns a header's value or, if it is not ASCII, a placeholder that matches no host name.
fn header_str(value: &HeaderValue) -> &str {
    value.to_str().unwrap_or("not.ascii")
}

/// Splits `host:port`. An IPv6 address is in brackets.
fn split_port(authority: &str) -> (&str, Option<&str>) {
    match authority.rsplit_once(':') {
        Some((host, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => {
            (host, Some(port).filter(|port| !port.is_empty()))
        }
        _ => (authority, None),
    }
}

fn truncate(text: &str) -> String {
    text.chars().take(QUOTED_CHARS_MAX).collect()
}

fn host_error(host: &str) -> Error {
    let message = format!(
        "unknown host {:?}: add the name to allowed_hosts in the node's configuration, or use API tokens ([auth])",
        truncate(host)
    );
    Error::new(Code::HostNotAllowed, message)
}

fn cross_origin_error(origin: Option<&str>) -> Error {
    let message = format!(
        "requests from web pages of other sites ({}) need API tokens ([auth]) and Content-Type: \
         application/json. If the page is this node's behind a proxy, add the proxy's name to allowed_hosts",
        origin.map_or_else(|| "unnamed".to_owned(), truncate)
    );
    Error::new(Code::CrossOrigin, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the error code if a request with these headers is rejected.
    fn rejection(uri: &str, headers: &[(&str, &str)]) -> Option<&'static str> {
        let known = HostNames {
            nodes: vec!["One.Example".to_owned()],
            allowed: vec!["tally.example".to_owned()],
        };
        let mut map = HeaderMap::new();
        for (name, value) in headers {
            map.append(
                HeaderName::try_from(*name).unwrap(),
                HeaderValue::try_from(*value).unwrap(),
            );
        }
        known.check(&uri.parse().unwrap(), &map).err().map(|error| error.code.as_str())
    }

    #[test]
    fn requests_for_a_foreign_host_are_rejected() {
        for own in [
            "127.0.0.1:7001",
            "10.1.2.3",
            "[::1]:7001",
            "[2001:db8::1]",
            "localhost:7001",
            "LOCALHOST.",
            "app.localhost:7001",
            "tallykeep",
            "node1:7001",
            "one.example:7001",
            "ONE.example.:80",
            "tally.example",
            "",
        ] {
            assert_eq!(rejection("/check", &[("host", own)]), None, "{own}");
        }
        for foreign in [
            "evil.example",
            "evil.example:7001",
            "one.example.evil.example",
            "127.0.0.1.evil.example:7001",
            "localhost.evil.example",
            "evillocalhost.example",
            "[::1].evil.example",
            "1.2.3.4.5",
        ] {
            let rejected = Some("host_not_allowed");
            assert_eq!(rejection("/check", &[("host", foreign)]), rejected, "{foreign}");
            // HTTP/2 has the host in the URI. A foreign host there is rejected regardless of the `Host` header.
            let uri = format!("http://{foreign}/check");
            if !foreign.starts_with('[') {
                assert_eq!(rejection(&uri, &[("host", "localhost")]), rejected, "{foreign}");
            }
        }
        assert_eq!(rejection("/check", &[]), None, "HTTP/1.0 needs no host");
        assert_eq!(rejection("https://[::1]:7001/check", &[]), None);
        let twice = [("host", "localhost"), ("host", "evil.example")];
        assert_eq!(rejection("/check", &twice), Some("host_not_allowed"));
    }

    #[test]
    fn the_csrf_check_rejects_cross_origin_form_posts_but_accepts_json_posts() {
        let evil = ("origin", "https://evil.example");
        let cross = ("sec-fetch-site", "cross-site");
        let plain = ("content-type", "text/plain");
        let json = ("content-type", "application/json");
        let cases: [(_, &[_], _); 9] = [
            ("POST", &[evil, cross, plain], false),
            ("POST", &[evil, ("content-type", "text/plain;application/json")], false),
            ("POST", &[("origin", "null")], false),
            ("POST", &[("sec-fetch-site", "same-site")], false),
            ("POST", &[evil, cross, json], true),
            ("GET", &[evil, cross], true),
            ("POST", &[plain], true),
            ("POST", &[("origin", "http://node:7001"), plain], true),
            // `Origin` differs from `Host` because a proxy has rewritten `Host`. The request is
            // still same-origin, so it is accepted.
            (
                "POST",
                &[("origin", "https://proxy.example"), ("sec-fetch-site", "same-origin")],
                true,
            ),
        ];
        for (method, headers, passes) in cases {
            let request = Request::builder().method(method).header(HOST, "node:7001");
            let request =
                headers.iter().fold(request, |it, (name, value)| it.header(*name, *value));
            let checked = HostNames::default().check_form(&request.body(()).unwrap());
            assert_eq!(checked.is_ok(), passes, "{method} {headers:?}");
        }
    }

    #[test]
    fn cross_origin_browser_requests_are_rejected() {
        let host = ("host", "127.0.0.1:7001");
        let cases: [(&[(&str, &str)], bool); 14] = [
            (&[("origin", "http://127.0.0.1:7001"), ("sec-fetch-site", "same-origin")], true),
            (&[("origin", "http://127.0.0.1:7001")], true),
            // The user typed the URL into the address bar.
            (&[("sec-fetch-site", "none")], true),
            // `Origin` differs from `Host` because a proxy has rewritten `Host`. The request is
            // still same-origin, so it is accepted.
            (&[("origin", "https://tally.example"), ("sec-fetch-site", "same-origin")], true),
            (&[("origin", "https://evil.example"), ("sec-fetch-site", "cross-site")], false),
            (&[("origin", "https://evil.example")], false),
            // The browser reports a same-origin request, but the host name in `Origin` is not an
            // allowed host.
            (&[("origin", "http://evil.example"), ("sec-fetch-site", "same-origin")], false),
            (&[("origin", "null")], false),
            (&[("origin", "http://127.0.0.1:3000")], false),
            (&[("origin", "http://127.0.0.1")], false),
            (&[("origin", "http://10.0.0.1:7001")], false),
            // A different port makes this a different origin, even though the host name belongs to
            // a node.
            (&[("origin", "http://one.example:3000")], false),
            // Browsers omit `Origin` from some cross-origin requests, such as those for images.
            (&[("sec-fetch-site", "cross-site")], false),
            (&[("sec-fetch-site", "same-site")], false),
        ];
        for (headers, passes) in cases {
            let rejected = rejection("/check", &[&[host], headers].concat());
            assert_eq!(rejected, (!passes).then_some("cross_origin"), "{headers:?}");
        }
        // An origin may omit the default port of its scheme.
        for origin in ["http://10.0.0.1", "https://10.0.0.1"] {
            assert_eq!(rejection("/check", &[("host", "10.0.0.1"), ("origin", origin)]), None);
        }
        let tls = [("host", "10.0.0.1:443"), ("origin", "https://10.0.0.1")];
        assert_eq!(rejection("/check", &tls), None);
        assert_eq!(
            rejection("https://[::1]:7001/check", &[("origin", "https://[::1]:7001")]),
            None
        );
    }
}
