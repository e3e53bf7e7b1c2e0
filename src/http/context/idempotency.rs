//! `Idempotency-Key`, as defined by draft-ietf-httpapi-idempotency-key-header-07.
//!
//! A key is scoped to its token and to its destination: the object in the path or, for a root route, the endpoint and
//! its binding. The key is stored with a fingerprint of the whole request. [`tallykeep_machine::cluster::idempotency`]
//! deduplicates the requests.

use std::sync::Arc;

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use axum::http::{HeaderName, HeaderValue};
use axum::response::Response;
use sha2::{Digest, Sha256};

use tallykeep_machine::{IdempotencyKey, NamespaceId, ObjectRef};
use tallykeep_primitives::bounds::IDEMPOTENCY_KEY_BYTES_MAX;
use tallykeep_primitives::error::{Code, Error, Result};

use super::api::Api;
use crate::base::budget::Client;
use crate::base::client_budget::ClientBudget;
use crate::base::error::Problem;
use crate::bindings::Class;
use crate::bounds::IDEMPOTENCY_TTL_S_MAX;
use crate::routing::target::Target;

const KEY: HeaderName = HeaderName::from_static("idempotency-key");
/// `Idempotency-Replayed: true`: the request was applied earlier, and the response is its stored result.
const REPLAYED: HeaderName = HeaderName::from_static("idempotency-replayed");
/// The end of a cancellation's path. The rest is the path of its checks, whose key it shares.
const CANCEL_SUFFIX: &str = "/cancel";

/// What the keys of a request depend on, if its route supports them. Only a batch can have keys without the header.
pub(crate) struct KeyHeader(Option<Box<KeyedRequest>>);

struct KeyedRequest {
    key: Option<Key>,
    /// The client that owns the request's token. `None` if tokens are disabled, because a retry may come from another
    /// address.
    owner: Option<Client>,
    /// The client that is charged for storing this key. Each client may use only a share of the storage for keys.
    client: [u8; 16],
    /// The path and the query.
    target: String,
}

/// The parsed value of the header.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Key {
    /// The key itself.
    pub name: String,
    /// How long the client may retry with this key, in seconds, if specified.
    pub ttl_s: Option<u64>,
}

/// The destination of a request, within which an idempotency key is unique.
pub(crate) enum Scope<'a> {
    /// An endpoint without an object in its path, such as `/check`, and the namespace that it operates on.
    Root(NamespaceId, &'static str),
    /// A single object.
    Object(&'a ObjectRef),
}

impl FromRequestParts<Arc<Api>> for KeyHeader {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, api: &Arc<Api>) -> Result<Self, Problem> {
        let route = parts.extensions.get().and_then(Target::route);
        let Some(route) = route.filter(|route| route.is_idempotent) else { return Ok(Self(None)) };
        let mut values = parts.headers.get_all(KEY).iter();
        let key = match (values.next(), values.next()) {
            (None, _) if !route.path.contains("/batch") => return Ok(Self(None)),
            (value, None) => value.map(|value| parse_key_header(value.as_bytes())).transpose()?,
            _ => return Err(Problem(invalid_key("must appear only once"))),
        };
        let target = find_keyed_target(parts);
        let ClientBudget { client, .. } = ClientBudget::from_request_parts(parts, api).await?;
        let owner = api.guard.needs_tokens().then_some(client);
        let mut client = client.to_bytes();
        // Audit entries use a separate share, so that a client's flood of checks cannot block its logging.
        if route.class == Some(Class::AuditLogger) {
            client = client.map(|byte| !byte);
        }
        Ok(Self(Some(Box::new(KeyedRequest { key, owner, client, target }))))
    }
}

/// Returns the path and the query of the request that a key belongs to. For a cancellation, they are those of its checks.
fn find_keyed_target(parts: &Parts) -> String {
    let Some(path) = parts.uri.path().strip_suffix(CANCEL_SUFFIX) else {
        return parts.uri.path_and_query().map_or("", |target| target.as_str()).to_owned();
    };
    let pairs = parts.uri.query().into_iter().flat_map(|query| query.split('&'));
    let pairs = Vec::from_iter(pairs.filter(|pair| !pair.starts_with("items=")));
    // The removal of `binding` leaves a question mark behind.
    let had_binding = parts.extensions.get().is_some_and(Target::has_binding_param);
    match pairs.is_empty() && !had_binding {
        true => path.to_owned(),
        false => format!("{path}?{}", pairs.join("&")),
    }
}

impl KeyHeader {
    /// Hashes the key, its scope and the request into the form that the state machine stores. Returns `None` if the
    /// request has no key.
    pub(crate) fn to_key<'a>(
        &self,
        scope: impl FnOnce() -> Scope<'a>,
        body: &[u8],
    ) -> Option<IdempotencyKey> {
        let request = self.0.as_deref()?;
        Some(request.hash(request.key.as_ref()?, scope(), body))
    }

    /// Like [`Self::to_key`], as if the request had this `body`, and the header had `text` in quotes.
    ///
    /// # Errors
    /// `invalid_idempotency_key`.
    pub(crate) fn to_item_key(
        &self,
        text: &str,
        scope: Scope<'_>,
        body: &[u8],
    ) -> Result<IdempotencyKey> {
        let is_printable = text.bytes().all(|byte| matches!(byte, b' '..=b'~'));
        let request = self.0.as_deref().filter(|_| is_printable).ok_or_else(malformed_key)?;
        Ok(request.hash(&build_key(text.to_owned(), Vec::new())?, scope, body))
    }
}

impl KeyedRequest {
    fn hash(&self, Key { name, ttl_s }: &Key, scope: Scope<'_>, body: &[u8]) -> IdempotencyKey {
        let Self { owner, client, target, .. } = self;
        let mut id = Sha256::new();
        id.update(owner.map(Client::to_bytes).unwrap_or_default());
        match scope {
            Scope::Root(namespace, endpoint) => {
                id.update([0]);
                id.update(namespace.0);
                hash_part(&mut id, endpoint.trim_end_matches(CANCEL_SUFFIX).as_bytes());
            }
            Scope::Object(object) => {
                id.update([1]);
                id.update(object.namespace.0);
                id.update(object.id.0);
            }
        }
        hash_part(&mut id, name.as_bytes());
        let mut fingerprint = Sha256::new();
        hash_part(&mut fingerprint, b"POST");
        hash_part(&mut fingerprint, target.as_bytes());
        hash_part(&mut fingerprint, body);
        IdempotencyKey {
            id: truncated_digest(id),
            client: *client,
            fingerprint: truncated_digest(fingerprint),
            ttl_ms: ttl_s.map(|ttl_s| ttl_s * 1000),
        }
    }
}

/// Hashes `bytes` with a length prefix, so that different sequences of parts have different hashes.
fn hash_part(hash: &mut Sha256, bytes: &[u8]) {
    hash.update((bytes.len() as u64).to_be_bytes());
    hash.update(bytes);
}

fn truncated_digest(hash: Sha256) -> [u8; 16] {
    *hash.finalize().first_chunk().expect("32 bytes")
}

/// Parses a header's value: a String of RFC 9651 (section 4.2.5), `"8e03978e-40d5"`; or the same without quotes, as
/// most clients send it.
///
/// One parameter may follow, `"8e03978e-40d5";ttl=60`: the client only retries within this many seconds. A stored key takes
/// disk space, and a short `ttl` frees it earlier. The parameter may also be inside the quotes, because client libraries
/// quote the whole key that their caller passes.
///
/// # Errors
/// `invalid_idempotency_key`. The message states the limit.
pub fn parse_key_header(value: &[u8]) -> Result<Key> {
    let (name, parameters) = match value.strip_prefix(b"\"") {
        Some(rest) => parse_quoted(rest).map(|(name, behind)| (name, behind.to_vec()))?,
        None => {
            let end = value.iter().position(|byte| *byte == b';').unwrap_or(value.len());
            (parse_unquoted(&value[..end])?, value[end..].to_vec())
        }
    };
    build_key(name, parameters)
}

/// Validates the name of a key. Its `parameters` may be at its end instead.
fn build_key(mut name: String, mut parameters: Vec<u8>) -> Result<Key> {
    if parameters.is_empty()
        && let Some(start) = name.rfind(";ttl=")
    {
        parameters = name.split_off(start).into_bytes();
    }
    let ttl_s = if parameters.is_empty() { None } else { Some(parse_ttl_s(&parameters)?) };
    let key = Key { name, ttl_s };
    if !(1..=IDEMPOTENCY_KEY_BYTES_MAX).contains(&key.name.len()) {
        return Err(malformed_key());
    }
    Ok(key)
}

/// Parses a quoted key, starting after the opening quote. Returns the key and the bytes after the closing quote.
fn parse_quoted(mut rest: &[u8]) -> Result<(String, &[u8])> {
    let mut key = String::with_capacity(rest.len());
    while let Some((&byte, behind)) = rest.split_first() {
        rest = behind;
        match byte {
            b'"' => return Ok((key, rest)),
            b'\\' => {
                let (&escaped, behind) = rest.split_first().ok_or_else(malformed_key)?;
                if !matches!(escaped, b'"' | b'\\') {
                    return Err(malformed_key());
                }
                key.push(char::from(escaped));
                rest = behind;
            }
            b' '..=b'~' => key.push(char::from(byte)),
            _ => return Err(malformed_key()),
        }
    }
    Err(malformed_key())
}

/// Parses `;ttl=SECONDS`, the only supported parameter. Its value is an Integer of RFC 9651 (section 3.3.1).
fn parse_ttl_s(parameters: &[u8]) -> Result<u64> {
    let text = str::from_utf8(parameters).map_err(|_| malformed_key())?;
    let digits = text.strip_prefix(';').map(|text| text.trim_start_matches(' '));
    let digits = digits.and_then(|text| text.strip_prefix("ttl=")).ok_or_else(malformed_key)?;
    let bound = IDEMPOTENCY_TTL_S_MAX;
    let is_integer =
        (1..=15).contains(&digits.len()) && digits.bytes().all(|byte| byte.is_ascii_digit());
    let ttl_s = digits.parse().ok().filter(|ttl_s| is_integer && (1..=bound).contains(ttl_s));
    ttl_s.ok_or_else(|| invalid_key(&format!("must have a ttl from 1 to {bound} seconds, or none")))
}

/// Parses an unquoted key, which must not contain header delimiters.
fn parse_unquoted(value: &[u8]) -> Result<String> {
    let is_plain =
        |byte: &u8| byte.is_ascii_graphic() && !matches!(byte, b'"' | b'\\' | b',' | b';');
    if !value.iter().all(is_plain) {
        return Err(malformed_key());
    }
    Ok(value.iter().map(|byte| char::from(*byte)).collect())
}

fn malformed_key() -> Error {
    let bound = IDEMPOTENCY_KEY_BYTES_MAX;
    invalid_key(&format!(
        "must be 1 to {bound} ASCII characters, either in double quotes or without spaces, commas and \
         semicolons, optionally followed by ;ttl=SECONDS"
    ))
}

fn invalid_key(rule: &str) -> Error {
    Error::new(Code::InvalidIdempotencyKey, format!("Idempotency-Key {rule}"))
}

/// Adds `Idempotency-Replayed: true` to the response if `replayed` is true.
pub(crate) fn mark_replayed(mut response: Response, replayed: bool) -> Response {
    if replayed {
        response.headers_mut().insert(REPLAYED, HeaderValue::from_static("true"));
    }
    response
}

#[cfg(test)]
mod tests {
    use tallykeep_machine::Namespace;

    use super::*;

    #[test]
    fn an_idempotency_key_may_be_quoted_or_unquoted() {
        let long = "k".repeat(IDEMPOTENCY_KEY_BYTES_MAX);
        let quoted = format!("\"{long}\"");
        for (value, key) in [
            (r#""8e03978e-40d5""#, "8e03978e-40d5"),
            ("8e03978e-40d5", "8e03978e-40d5"),
            (r#""a b, c; d""#, "a b, c; d"),
            (r#""say \"so\" \\""#, r#"say "so" \"#),
            ("a+b/c==:@", "a+b/c==:@"),
            (&long, &long),
            (&quoted, &long),
        ] {
            let key = Key { name: key.to_owned(), ttl_s: None };
            assert_eq!(parse_key_header(value.as_bytes()).unwrap(), key, "{value}");
        }
        let longer = format!("{long}k");
        let quoted = format!("\"{longer}\"");
        for value in [
            "",
            "\"",
            "\"\"",
            "\"a",
            "a\"",
            "\"a\"b",
            "\"a\";p=1",
            "\"a\", \"b\"",
            "a, b",
            "a b",
            "a;p=1",
            r#""a\b""#,
            "\"a\\",
            "\"é\"",
            "é",
            "\"a\tb\"",
            "a\u{7f}",
            &longer,
            &quoted,
        ] {
            let error = parse_key_header(value.as_bytes()).unwrap_err();
            assert_eq!(error.code, Code::InvalidIdempotencyKey, "{value}");
            assert!(error.message.contains("255"), "{error}");
        }
    }

    #[test]
    fn an_idempotency_key_accepts_only_a_valid_ttl_parameter() {
        for (value, ttl_s) in [
            (r#""k";ttl=1"#, 1),
            (r#""k"; ttl=060"#, 60),
            (r#""k;ttl=60""#, 60),
            ("k;ttl=60", 60),
            (r#""k";ttl=2592000"#, IDEMPOTENCY_TTL_S_MAX),
        ] {
            let key = Key { name: "k".to_owned(), ttl_s: Some(ttl_s) };
            assert_eq!(parse_key_header(value.as_bytes()).unwrap(), key, "{value}");
        }
        for (value, bound) in [
            (r#""k";ttl=0"#, "2592000"),
            (r#""k";ttl=2592001"#, "2592000"),
            (r#""k";ttl=-1"#, "2592000"),
            (r#""k";ttl=1.5"#, "2592000"),
            (r#""k";ttl="#, "2592000"),
            (r#""k";ttl=0000000000000001"#, "2592000"),
            (r#""k";TTL=60"#, ";ttl=SECONDS"),
            (r#""k" ;ttl=60"#, ";ttl=SECONDS"),
            (r#""k";ttl=60;a"#, "2592000"),
            (r#""k";a;ttl=60"#, ";ttl=SECONDS"),
            (r#""k;ttl=0""#, "2592000"),
        ] {
            let error = parse_key_header(value.as_bytes()).unwrap_err();
            assert_eq!(error.code, Code::InvalidIdempotencyKey, "{value}");
            assert!(error.message.contains(bound), "{value}: {error}");
        }
    }

    fn key(key: &str, target: &str, scope: Scope, body: &'static str) -> IdempotencyKey {
        let client = [1; 16];
        let key = parse_key_header(key.as_bytes()).unwrap();
        let target = target.to_owned();
        let sent = KeyedRequest { key: Some(key), owner: None, client, target };
        let header = KeyHeader(Some(Box::new(sent)));
        header.to_key(|| scope, body.as_bytes()).unwrap()
    }

    #[test]
    fn reusing_an_idempotency_key_with_another_url_or_body_changes_the_request_fingerprint() {
        let one = Namespace::new("a-RateLimiter");
        let other = Namespace::new("b-RateLimiter");
        let root = |namespace: &Namespace, endpoint| Scope::Root(namespace.id(), endpoint);
        let first = key("k", "/check", root(&one, "/check"), "{}");
        assert_eq!(first, key("k", "/check", root(&one, "/check"), "{}"));
        let brief = key("\"k\";ttl=60", "/check", root(&one, "/check"), "{}");
        assert_eq!(brief, IdempotencyKey { ttl_ms: Some(60_000), ..first });
        for elsewhere in [
            key("l", "/check", root(&one, "/check"), "{}"),
            key("k", "/check", root(&one, "/reset"), "{}"),
            key("k", "/check", root(&other, "/check"), "{}"),
            key("k", "/check", Scope::Object(&one.object("x")), "{}"),
        ] {
            assert_ne!(elsewhere.id, first.id);
        }
        for changed in [
            key("k", "/check?x", root(&one, "/check"), "{}"),
            key("k", "/check", root(&one, "/check"), "{} "),
            key("k", "/chec", root(&one, "/check"), "k{}"),
        ] {
            assert_eq!(changed.id, first.id);
            assert_ne!(changed.fingerprint, first.fingerprint);
        }
        let objects = ["x", "y"].map(|name| one.object(name));
        let key_id = |object| key("k", "/", Scope::Object(object), "").id;
        assert_ne!(key_id(&objects[0]), key_id(&objects[1]));
    }

    #[test]
    fn a_request_without_the_header_has_no_idempotency_key() {
        let scope = || -> Scope<'static> { panic!("the scope must not be computed without a key") };
        assert_eq!(KeyHeader(None).to_key(scope, b"{}"), None);
    }
}
