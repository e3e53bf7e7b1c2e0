//! Parses the access log of a web server, one line at a time.
//!
//! It accepts the combined log format of Apache and nginx:
//! `address ident user [time] "request" status bytes "referrer" "agent"`. The common log format is
//! the beginning of it, and is accepted too. Many servers add fields: a virtual host, or the addresses of
//! `X-Forwarded-For`, before the address, and others after the agent. Quoted fields keep their escapes, such as `\"` and
//! `\xe4`: an escaped byte may be invalid UTF-8, and would be lost without its escape.
//!
//! Servers cut long lines short, so a last quoted field may lack its closing quote.
//!
//! It also accepts the JSON lines of Caddy and Traefik, and those of nginx whose members have the names of its variables.

use std::net::IpAddr;

use chrono::{DateTime, SecondsFormat};
use serde::Serialize;
use serde_json::Value;

/// One request, as a web server logged it. A field that was logged as `-` is absent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Request {
    /// The client's address: IPv4, IPv6 or a host name.
    pub(super) address: String,
    /// The authenticated user.
    pub(super) user: Option<String>,
    /// The rest, which goes into an audit entry's `details`.
    pub(super) details: Details,
}

/// The other fields of a request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(super) struct Details {
    /// The first word of the request line, if it has several.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) method: Option<String>,
    /// The target; the whole request line if it is not HTTP.
    pub(super) path: String,
    /// Such as `HTTP/1.1`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) protocol: Option<String>,
    /// The status of the response.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) status: Option<u16>,
    /// Bytes of the response's body.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) bytes: Option<u64>,
    /// The `Referer` header.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) referrer: Option<String>,
    /// The `User-Agent` header.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) agent: Option<String>,
    /// When the request was received: RFC 3339, with the log's own offset.
    pub(super) time: String,
    /// Further fields at the end of the line, as they are written there.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) more: Option<String>,
}

/// Parses one line, without its line end.
///
/// # Errors
/// What is wrong with it, in a few words.
pub(super) fn parse(line: &str) -> Result<Request, &'static str> {
    if line.starts_with('{') {
        return json(&serde_json::from_str(line).map_err(|_| "it is not valid JSON")?);
    }
    // A user's name may contain spaces, so it ends only where the time begins.
    let (before, rest) = line.split_once(" [").ok_or("no time")?;
    let (address, user) = client(before).ok_or("no address")?;
    let (time, rest) = rest.split_once(']').ok_or("the time has no closing bracket")?;
    let time = DateTime::parse_from_str(time, "%d/%b/%Y:%H:%M:%S %z")
        .map_err(|_| "the time must look like 17/May/2015:10:05:03 +0000")?
        .to_rfc3339_opts(SecondsFormat::Secs, true);
    let (request, rest) = quoted(rest).ok_or("the request is not in quotes")?;
    let rest = rest.strip_prefix(' ').ok_or("no status")?;
    let (status, rest) = rest.split_once(' ').ok_or("nothing after the status")?;
    let status = number(status, "the status is not a number")?;
    let (bytes, rest) = rest.split_at(rest.find(' ').unwrap_or(rest.len()));
    let bytes = number(bytes, "the size is not a number")?;
    let (referrer, rest) = quoted(rest).unwrap_or(("-", rest));
    let (agent, rest) = quoted(rest).unwrap_or(("-", rest));
    let more = rest.trim_ascii();
    let (method, path, protocol) = request_line(request);
    Ok(Request {
        address: address.into(),
        user: present(&user),
        details: Details {
            method: method.map(Into::into),
            path: path.into(),
            protocol: protocol.map(Into::into),
            status,
            bytes,
            referrer: present(referrer),
            agent: present(agent),
            time,
            more: (!more.is_empty()).then(|| more.into()),
        },
    })
}

/// The address and the user of the fields before the time. The address is the first field that is one: before it, there
/// may be a virtual host, and after it, the addresses of proxies. A host name can only be the first field.
fn client(fields: &str) -> Option<(&str, String)> {
    let is_address = |field: &&str| bare(field).parse::<IpAddr>().is_ok();
    let fields: Vec<&str> = fields.split(' ').collect();
    let first = fields.iter().position(is_address).unwrap_or(0);
    let proxies = fields[first + 1..].iter().take_while(|field| is_address(field)).count();
    let ident_and_user = fields.get(first + 1 + proxies..)?;
    let address = bare(fields[first]);
    (!address.is_empty() && ident_and_user.len() > 1)
        .then(|| (address, ident_and_user[1..].join(" ")))
}

/// An address of a list, without the list's quotes and commas.
fn bare(field: &str) -> &str {
    field.trim_matches(['"', ','])
}

/// Reads a JSON object of Caddy, Traefik or nginx.
fn json(line: &Value) -> Result<Request, &'static str> {
    let find = |names: &[&str]| names.iter().find_map(|name| line.pointer(name));
    let text =
        |names: &[&str]| Some(find(names)?.as_str().filter(|text| !text.is_empty())?.to_owned());
    // nginx writes numbers as it writes texts.
    let integer = |names: &[&str]| match find(names)? {
        Value::String(digits) => digits.parse().ok(),
        value => value.as_u64(),
    };
    let address = text(&["/request/client_ip", "/ClientHost", "/remote_addr"]);
    let time = match find(&["/ts", "/StartUTC", "/time_iso8601"]) {
        // Caddy's is in seconds.
        Some(Value::Number(seconds)) => seconds
            .as_f64()
            .and_then(|seconds| DateTime::from_timestamp_millis((seconds * 1000.0) as i64))
            .map(|time| time.to_rfc3339_opts(SecondsFormat::Millis, true)),
        other => other.and_then(Value::as_str).map(Into::into),
    };
    Ok(Request {
        address: address.ok_or("no address: it needs client_ip, ClientHost or remote_addr")?,
        user: text(&["/user_id", "/ClientUsername", "/remote_user"])
            .and_then(|user| present(&user)),
        details: Details {
            method: text(&["/request/method", "/RequestMethod", "/request_method"]),
            path: text(&["/request/uri", "/RequestPath", "/request_uri"]).ok_or("no path")?,
            protocol: text(&["/request/proto", "/RequestProtocol", "/server_protocol"]),
            status: integer(&["/status", "/DownstreamStatus"])
                .and_then(|status| status.try_into().ok()),
            bytes: integer(&["/size", "/DownstreamContentSize", "/body_bytes_sent"]),
            referrer: text(&["/request/headers/Referer/0", "/request_Referer", "/http_referer"]),
            agent: text(&[
                "/request/headers/User-Agent/0",
                "/request_User-Agent",
                "/http_user_agent",
            ]),
            time: time.ok_or("no time: it needs ts, StartUTC or time_iso8601")?,
            more: None,
        },
    })
}

/// The next field, without its quotes, and the rest of the line; `None` if the field is not quoted.
fn quoted(rest: &str) -> Option<(&str, &str)> {
    let field = rest.trim_ascii().strip_prefix('"')?;
    let mut escaped = false;
    for (at, byte) in field.bytes().enumerate() {
        match byte {
            _ if escaped => escaped = false,
            b'\\' => escaped = true,
            b'"' => return Some((&field[..at], &field[at + 1..])),
            _ => {}
        }
    }
    Some((field, ""))
}

/// Method, target and protocol of a request line. A line that is not HTTP is only a target.
fn request_line(line: &str) -> (Option<&str>, &str, Option<&str>) {
    let Some((method, rest)) = line.split_once(' ') else {
        return (None, line, None);
    };
    match rest.rsplit_once(' ') {
        Some((path, protocol)) if protocol.starts_with("HTTP/") => {
            (Some(method), path, Some(protocol))
        }
        _ => (Some(method), rest, None),
    }
}

/// Parses a number; `None` for `-`.
fn number<T: std::str::FromStr>(
    text: &str,
    wrong: &'static str,
) -> Result<Option<T>, &'static str> {
    if text == "-" { Ok(None) } else { text.parse().map(Some).map_err(|_| wrong) }
}

/// A field; `None` for `-`.
fn present(text: &str) -> Option<String> {
    (text != "-").then(|| text.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    const COMMON: &str = r#"10.0.0.1 - - [17/May/2015:10:05:03 +0000] "GET /a?b HTTP/1.1" 200 512"#;

    fn with(tail: &str) -> Request {
        parse(&format!("{COMMON}{tail}")).expect("the line is well-formed")
    }

    #[test]
    fn combined() {
        let request = with(r#" "http://example.com/" "curl/8""#);
        let details = serde_json::to_string(&request.details).expect("details are JSON");
        assert_eq!(request.address, "10.0.0.1");
        assert_eq!(request.user, None);
        assert_eq!(
            details,
            concat!(
                r#"{"method":"GET","path":"/a?b","protocol":"HTTP/1.1","status":200,"bytes":512,"#,
                r#""referrer":"http://example.com/","agent":"curl/8","time":"2015-05-17T10:05:03Z"}"#
            )
        );
    }

    #[test]
    fn absent_fields() {
        let details = with(r#" "-" "-""#).details;
        assert_eq!((details.referrer, details.agent), (None, None));
        let details = with("").details;
        assert_eq!((details.referrer, details.agent), (None, None));
        let request = parse(r#"h - - [17/May/2015:10:05:03 -0730] "-" 408 - "-" "-""#);
        let details = request.expect("a request that timed out").details;
        assert_eq!(details.method, None);
        assert_eq!(details.path, "-");
        assert_eq!((details.status, details.bytes), (Some(408), None));
        assert_eq!(details.time, "2015-05-17T10:05:03-07:30");
    }

    #[test]
    fn ipv6_and_a_user_with_spaces() {
        let line = r#"2001:db8::1 - Ada L. [01/Jan/2024:00:00:00 +0100] "PUT /x HTTP/2.0" 204 0"#;
        let request = parse(line).expect("the line is well-formed");
        assert_eq!(request.address, "2001:db8::1");
        assert_eq!(request.user.as_deref(), Some("Ada L."));
    }

    #[test]
    fn escapes_are_kept() {
        let details = with(r#" "http://\xe4/" "a \"quoted\" agent \\""#).details;
        assert_eq!(details.referrer.as_deref(), Some(r"http://\xe4/"));
        assert_eq!(details.agent.as_deref(), Some(r#"a \"quoted\" agent \\"#));
    }

    #[test]
    fn a_line_cut_short() {
        assert_eq!(
            with(r#" "-" "Mozilla/5.0 (comp"#).details.agent.as_deref(),
            Some("Mozilla/5.0 (comp")
        );
    }

    /// Virtual hosts, lists of `X-Forwarded-For`, and what Kubernetes' ingress adds.
    #[test]
    fn further_fields() {
        let rest = r#"- - [17/May/2015:10:05:03 +0000] "GET /a HTTP/1.1" 200 5"#;
        for (before, address) in [
            ("shop.example:443 203.0.113.9", "203.0.113.9"),
            ("203.0.113.9, 10.0.0.1, 10.0.0.2", "203.0.113.9"),
            ("\"203.0.113.9, 10.0.0.1\" 10.2.1.185", "203.0.113.9"),
            ("2001:db8::17", "2001:db8::17"),
            ("host.example", "host.example"),
        ] {
            let request = parse(&format!("{before} {rest}")).expect("the line is well-formed");
            assert_eq!((&*request.address, request.user), (address, None), "{before}");
        }
        let details = with(r#" "-" "curl/8" 79 0.002 [default-web-80] 10.0.0.5:80"#).details;
        assert_eq!(details.agent.as_deref(), Some("curl/8"));
        assert_eq!(details.more.as_deref(), Some("79 0.002 [default-web-80] 10.0.0.5:80"));
        assert_eq!(with(" 0.002").details.more.as_deref(), Some("0.002"));
    }

    #[test]
    fn json_lines() {
        let caddy = r#"{"ts":1770464931.5,"request":{"remote_ip":"10.0.0.1","client_ip":"2001:db8::17",
            "proto":"HTTP/2.0","method":"GET","uri":"/x","headers":{"User-Agent":["curl/8"]}},
            "user_id":"","size":13,"status":200}"#;
        let traefik = r#"{"ClientHost":"2001:db8::17","ClientUsername":"-","RequestMethod":"GET",
            "RequestPath":"/x","RequestProtocol":"HTTP/2.0","DownstreamStatus":200,
            "DownstreamContentSize":13,"request_User-Agent":"curl/8","StartUTC":"2026-02-07T11:48:51.500Z"}"#;
        let nginx = r#"{"remote_addr":"2001:db8::17","remote_user":"","request_method":"GET",
            "request_uri":"/x","server_protocol":"HTTP/2.0","status":"200","body_bytes_sent":"13",
            "http_user_agent":"curl/8","time_iso8601":"2026-02-07T11:48:51.500Z"}"#;
        let requests = [caddy, traefik, nginx].map(|line| parse(line).expect("a known form"));
        assert_eq!(requests[0], requests[1]);
        assert_eq!(requests[0], requests[2]);
        assert_eq!((&*requests[0].address, &requests[0].user), ("2001:db8::17", &None));
        assert_eq!(
            serde_json::to_string(&requests[0].details).expect("details are JSON"),
            r#"{"method":"GET","path":"/x","protocol":"HTTP/2.0","status":200,"bytes":13,"agent":"curl/8","time":"2026-02-07T11:48:51.500Z"}"#
        );
    }

    #[test]
    fn request_lines() {
        assert_eq!(request_line("GET /a b HTTP/1.1"), (Some("GET"), "/a b", Some("HTTP/1.1")));
        assert_eq!(request_line("GET /"), (Some("GET"), "/", None));
        assert_eq!(request_line(r"\x16\x03\x01"), (None, r"\x16\x03\x01", None));
    }

    #[test]
    fn malformed() {
        for (line, wrong) in [
            ("", "no time"),
            (r#"h - [17/May/2015:10:05:03 +0000] "GET /" 200 1"#, "no address"),
            (r#" - - [17/May/2015:10:05:03 +0000] "GET /" 200 1"#, "no address"),
            (
                r#"h - - [yesterday] "GET /" 200 1"#,
                "the time must look like 17/May/2015:10:05:03 +0000",
            ),
            (r#"h - - [17/May/2015:10:05:03 +0000] GET 200 1"#, "the request is not in quotes"),
            (r#"h - - [17/May/2015:10:05:03 +0000] "GET /" OK 1"#, "the status is not a number"),
            ("{", "it is not valid JSON"),
            (r#"{"status":200}"#, "no address: it needs client_ip, ClientHost or remote_addr"),
        ] {
            assert_eq!(parse(line), Err(wrong), "{line}");
        }
    }
}
