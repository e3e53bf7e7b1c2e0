//! `GET /ui`: the web interface, and its files.
//!
//! The files are embedded in the binary, identical for all users, and contain no secrets. The page gets its data from
//! the other routes, like any client, with its user's token. The headers let a browser load and run only these files,
//! and send requests only to this node, whatever an audit entry contains (docs/decisions/0021).

use std::sync::LazyLock;

use axum::extract::State;
use axum::http::header::{ACCEPT, CONTENT_SECURITY_POLICY, LOCATION, REFERRER_POLICY};
use axum::http::{HeaderMap, HeaderName, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use serde_json::json;

use crate::base::error;
use crate::base::response::json_response;
use crate::base::tagged::StaticBody;
use crate::bindings::Class;
use crate::context::api::ApiState;

/// The file that `/ui` itself returns.
const PAGE: &str = "index.html";

/// Embeds files from the `ui` directory, as pairs of name and content.
macro_rules! files {
    ($($name:literal,)*) => {
        &[$(($name, include_bytes!(concat!("../../../ui/", $name)).as_slice())),*]
    };
}

const FILES: &[(&str, &[u8])] = files! {
    "index.html",
    "icon.svg",
    "style.css",
    "api.js",
    "app.js",
    "change.js",
    "chart.js",
    "clock.js",
    "dom.js",
    "download.js",
    "events.js",
    "exact.js",
    "format.js",
    "input.js",
    "lifetime.js",
    "limits.js",
    "list.js",
    "load.js",
    "metrics.js",
    "poll.js",
    "problem.js",
    "proof.js",
    "recorder.js",
    "router.js",
    "sign-out.js",
    "table.js",
    "token.js",
    "watch.js",
    "views/audit.js",
    "views/audit-entry.js",
    "views/audit-fields.js",
    "views/audit-filter.js",
    "views/audit-histogram.js",
    "views/blocks.js",
    "views/cluster.js",
    "views/customer.js",
    "views/customer-card.js",
    "views/customer-history.js",
    "views/customer-refresh.js",
    "views/customer-reservations.js",
    "views/limit-editor.js",
    "views/limiter-change.js",
    "views/overview.js",
    "views/plan-change.js",
    "views/policies.js",
    "views/policy.js",
    "views/policy-change.js",
    "views/policy-history.js",
    "views/tail.js",
    "views/usage.js",
    "vendor/uPlot.iife.min.js",
    "vendor/uPlot.min.css",
    "vendor/uPlot.LICENSE.txt",
};

/// The content security policy: no inline scripts or styles, no other hosts, no embedding in frames. In browsers that
/// support Trusted Types, text cannot become markup at all.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
    connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
    require-trusted-types-for 'script'; trusted-types 'none'";

const HEADERS: [(HeaderName, &str); 3] = [
    (CONTENT_SECURITY_POLICY, POLICY),
    (REFERRER_POLICY, "no-referrer"),
    (HeaderName::from_static("cross-origin-resource-policy"), "same-origin"),
];

static SERVED: LazyLock<Vec<(&str, StaticBody)>> = LazyLock::new(|| {
    let serve = |(name, bytes): &(&'static str, &'static [u8])| {
        (*name, StaticBody::new(*bytes, content_type(name)))
    };
    FILES.iter().map(serve).collect()
});

/// `GET /ui`: serves the HTML page of the web interface.
pub(crate) async fn serve_index(headers: HeaderMap) -> Response {
    file_response(PAGE, &headers).expect("the page is a file")
}

/// `GET /`: redirects a browser to `/ui`. Other clients get a 404, so that a load balancer does not mistake this for a
/// health check.
pub(crate) async fn redirect_browser(headers: HeaderMap, uri: Uri) -> Response {
    let accepted = headers.get(ACCEPT).and_then(|value| value.to_str().ok());
    match accepted.is_some_and(|types| types.contains("text/html")) {
        true => (StatusCode::TEMPORARY_REDIRECT, [(LOCATION, "ui")]).into_response(),
        false => error::no_route_error(&uri).into_response(),
    }
}

/// `GET /ui/`: redirects to `/ui`. The page's links are relative to `/ui`, so that it works behind a proxy's prefix.
pub(crate) async fn redirect_trailing_slash() -> Response {
    (StatusCode::PERMANENT_REDIRECT, [(LOCATION, "../ui")]).into_response()
}

/// `GET /ui/…`: serves a static file of the web interface.
pub(crate) async fn serve_file(headers: HeaderMap, uri: Uri) -> Response {
    let name = uri.path().strip_prefix("/ui/").unwrap_or_default();
    file_response(name, &headers).unwrap_or_else(|| error::no_route_error(&uri).into_response())
}

/// `GET /ui/access`: tells the page whether it must ask for a token, and whether its token is restricted to a tenant or
/// to audit logs. If the page found that out by trying, the admin audit log would record its users as refused.
/// The response also has the cluster's time.
pub(crate) async fn describe_access(State(api): ApiState, headers: HeaderMap) -> Response {
    let token = api.guard.token(&headers);
    let needs_token = token.is_none() && api.guard.needs_tokens();
    let token = token.unwrap_or_default();
    let is_log = |name: &&String| api.bindings.resolve(Class::AuditLogger, Some(name)).is_ok();
    let logs: Vec<_> = token.bindings.iter().filter(is_log).collect();
    let has_only_logs = !logs.is_empty() && logs.len() == token.bindings.len();
    let access = json!({
        "needsToken": needs_token,
        "isAuditOnly": has_only_logs || token.tenant().is_some(),
        "tenant": token.tenant(),
        "logs": logs,
        "now": api.cluster.now_ms(),
    });
    (HEADERS, json_response(&access)).into_response()
}

fn file_response(name: &str, headers: &HeaderMap) -> Option<Response> {
    let (_, file) = SERVED.iter().find(|(served, _)| *served == name)?;
    Some((HEADERS, file.respond(headers)).into_response())
}

fn content_type(name: &str) -> &'static str {
    match name.rsplit_once('.').map(|(_, extension)| extension) {
        Some("html") => "text/html; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("js") => "text/javascript; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "text/plain; charset=utf-8",
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::fs;
    use std::path::Path;

    use axum::body::to_bytes;
    use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE, ETAG, IF_NONE_MATCH};

    use super::*;

    fn names(directory: &Path, prefix: &str) -> BTreeSet<String> {
        let entries = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap());
        let each = entries.flat_map(|entry| {
            let name = format!("{prefix}{}", entry.file_name().to_str().unwrap());
            match entry.path().is_dir() {
                true => names(&entry.path(), &format!("{name}/")),
                false => BTreeSet::from([name]),
            }
        });
        each.collect()
    }

    #[tokio::test]
    async fn every_ui_file_is_served_unchanged() {
        let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../ui");
        let served: BTreeSet<String> = FILES.iter().map(|(name, _)| (*name).to_owned()).collect();
        assert_eq!(served, names(&directory, ""));
        for name in served {
            let response = file_response(&name, &HeaderMap::new()).unwrap();
            assert_eq!(response.headers()[CONTENT_TYPE], content_type(&name));
            let body = to_bytes(response.into_body(), usize::MAX).await.unwrap();
            assert_eq!(body, fs::read(directory.join(&name)).unwrap(), "{name}");
        }
    }

    #[tokio::test]
    async fn ui_responses_carry_strict_security_headers() {
        let first = file_response(PAGE, &HeaderMap::new()).unwrap();
        let etag = first.headers()[ETAG].clone();
        let second = file_response(PAGE, &HeaderMap::from_iter([(IF_NONE_MATCH, etag)])).unwrap();
        assert_eq!((first.status(), second.status()), (StatusCode::OK, StatusCode::NOT_MODIFIED));
        for response in [first, second] {
            let policy = response.headers()[CONTENT_SECURITY_POLICY].to_str().unwrap();
            assert!(policy.starts_with("default-src 'none'; "), "{policy}");
            for forbidden in ["unsafe", "data:", "*", "http", "\n", "  "] {
                assert!(!policy.contains(forbidden), "{forbidden} in {policy}");
            }
            assert_eq!(response.headers()[REFERRER_POLICY], "no-referrer");
            assert_eq!(response.headers()[CACHE_CONTROL], "no-cache");
        }
    }

    /// The UI must not insert text as HTML, because that would allow script injection. The UI must
    /// also load nothing from other hosts.
    #[test]
    fn ui_files_use_no_html_injection_sinks_or_external_urls() {
        let own = FILES.iter().filter(|(name, _)| !name.starts_with("vendor/"));
        for (name, bytes) in own {
            let text = std::str::from_utf8(bytes).unwrap();
            for word in
                ["innerHTML", "outerHTML", "insertAdjacentHTML", "document.write", "eval(", "://"]
            {
                let found = text.lines().find(|line| line.contains(word));
                // Allow XML namespace URLs, because browsers never fetch them.
                let found = found.filter(|line| !line.contains("http://www.w3.org/2000/svg"));
                assert_eq!(found, None, "{word} in {name}");
            }
        }
    }

    #[tokio::test]
    async fn an_unknown_ui_path_is_not_found() {
        for name in ["", "nothing.js", "../mod.rs", "page/index.html", "views", "vendor/"] {
            assert!(file_response(name, &HeaderMap::new()).is_none(), "{name}");
        }
    }
}
