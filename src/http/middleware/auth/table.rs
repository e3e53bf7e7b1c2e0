//! The tokens in memory, against which requests are checked.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32};

use axum::http::HeaderMap;
use axum::http::header::AUTHORIZATION;
use parking_lot::{Mutex, RwLock};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use tallykeep_api_types::bounds::TOKEN_BYTES_MAX;
use tallykeep_api_types::cluster::secret;
use tallykeep_machine::{StoredToken, Token, TokenId};
use tallykeep_primitives::scopes::Scopes;

use super::pace::TokenLimiter;
use crate::base::budget::Client;

/// A valid token in memory, with its rate limiter and revocation signal.
#[derive(Debug)]
pub(crate) struct Bearer {
    /// The token's id, or [`secret::OPERATOR`].
    pub(super) id: String,
    pub(super) token: Token,
    /// The client to which this token's use of shared resources is charged.
    pub(crate) client: Client,
    pace: Option<TokenLimiter>,
    /// Cancelled when the token is revoked.
    pub(super) revoked: CancellationToken,
    /// Whether a request has used the token since the last [`TokenTable::collect_uses`].
    is_used: AtomicBool,
    /// The day of the last use on this node, and the last day that is known to be stored, in days since the Unix
    /// epoch. They differ while a write is due.
    used_day: AtomicU32,
    recorded_day: AtomicU32,
}

/// The id of a known token, and its name if the node has it.
pub(super) type TokenLabel = (String, Option<String>);

impl Bearer {
    pub(super) fn new(id: String, token: Token, last_used_day: Option<u32>) -> Self {
        let pace = token.requests_per_second.map(TokenLimiter::new);
        let client = Client::from_token(*token.sha256.first_chunk().expect("32 bytes"));
        let (revoked, is_used) = Default::default();
        let [used_day, recorded_day] = [last_used_day.unwrap_or(0); 2].map(AtomicU32::new);
        Self { id, token, client, pace, revoked, is_used, used_day, recorded_day }
    }

    /// Returns true for an operator's token from this node's configuration, and false for a stored token.
    pub(super) fn is_operator(&self) -> bool {
        self.id == secret::OPERATOR
    }

    /// Notes that a request has used the token.
    pub(super) fn mark_used(&self) {
        // Most requests only read the flag, so that the cores can share its cache line.
        if !self.is_used.load(Relaxed) {
            self.is_used.store(true, Relaxed);
        }
    }

    /// Counts a request towards the token's rate limit.
    ///
    /// # Errors
    /// Returns the token's limit in requests per second, if the request exceeds it.
    pub(super) fn check_rate(&self) -> Result<(), u32> {
        match (&self.pace, self.token.requests_per_second) {
            (Some(pace), Some(max)) if !pace.try_acquire(Instant::now()) => Err(max),
            _ => Ok(()),
        }
    }
}

/// Why a request has no valid token. The client gets the same error in each case.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AuthFailure {
    /// The request has no `Authorization` header.
    Missing,
    /// The token is malformed or unknown, or was revoked.
    Invalid,
    /// The token has expired.
    Expired,
}

/// All valid tokens: those in the configuration, and those in this node's copy of the replicated state.
pub(super) struct TokenTable {
    operators: Vec<Arc<Bearer>>,
    stored: RwLock<HashMap<TokenId, Arc<Bearer>>>,
    /// The ids of former tokens.
    pub(super) removed: RwLock<Vec<TokenId>>,
    /// Held while the tokens are reloaded, so that an older list never replaces a newer one.
    replacing: Mutex<()>,
}

impl TokenTable {
    /// Creates a table with the operators' tokens, given by their hashes, and no stored tokens.
    pub(super) fn new(operators: &[[u8; 32]]) -> Self {
        let bearer = |sha256: &[u8; 32]| {
            let token = Token {
                // The beginning of the hash in the configuration, to tell several operators' tokens apart.
                name: format!("{}-{}", secret::OPERATOR, hex::encode(&sha256[..4])),
                scopes: Scopes::ALL,
                sha256: *sha256,
                ..Token::default()
            };
            Arc::new(Bearer::new(secret::OPERATOR.to_owned(), token, None))
        };
        Self {
            operators: operators.iter().map(bearer).collect(),
            stored: RwLock::default(),
            removed: RwLock::default(),
            replacing: Mutex::default(),
        }
    }

    /// Replaces the stored tokens by those that `read` returns. An unchanged token keeps the state of its rate limit;
    /// changed and removed ones are revoked.
    pub(super) fn replace<E>(
        &self,
        read: impl FnOnce() -> Result<Vec<StoredToken>, E>,
    ) -> Result<(), E> {
        let _one_at_a_time = self.replacing.lock();
        let before = self.stored.read().clone();
        let bearers = read()?.into_iter().map(|StoredToken { id, record }| {
            let same = before.get(&id).filter(|known| known.token == record.token).cloned();
            let new =
                || Arc::new(Bearer::new(hex::encode(id.0), record.token, record.last_used_day));
            (id, same.unwrap_or_else(new))
        });
        let bearers: HashMap<_, _> = bearers.collect();
        *self.stored.write() = bearers.clone();
        for (id, bearer) in before {
            if !bearers.get(&id).is_some_and(|kept| Arc::ptr_eq(kept, &bearer)) {
                bearer.revoked.cancel();
            }
        }
        Ok(())
    }

    /// Returns the stored tokens whose last use is not recorded yet, each with its day. The uses since the last call
    /// count for `today`, in days since the Unix epoch.
    pub(super) fn collect_uses(&self, today: u32) -> Vec<(TokenId, u32)> {
        let collect = |(id, bearer): (&TokenId, &Arc<Bearer>)| {
            if bearer.is_used.swap(false, Relaxed) {
                bearer.used_day.store(today, Relaxed);
            }
            let day = bearer.used_day.load(Relaxed);
            (day != bearer.recorded_day.load(Relaxed)).then_some((*id, day))
        };
        self.stored.read().iter().filter_map(collect).collect()
    }

    /// Notes that the cluster has stored `uses`, from [`Self::collect_uses`].
    pub(super) fn mark_recorded(&self, uses: &[(TokenId, u32)]) {
        for (id, day) in uses {
            self.stored.read().get(id).inspect(|it| it.recorded_day.store(*day, Relaxed));
        }
    }

    /// Returns the token that a request names, if its id is or was that of a token. The secret is not checked.
    pub(super) fn find_label(&self, headers: &HeaderMap) -> Option<TokenLabel> {
        let text = secret::parse_token_id(parse_bearer(headers).ok()?)?;
        if text == secret::OPERATOR {
            return Some((text.to_owned(), None));
        }
        let id = TokenId(hex::FromHex::from_hex(text).ok()?);
        let name = self.stored.read().get(&id).map(|bearer| bearer.token.name.clone());
        (name.is_some() || self.removed.read().contains(&id)).then(|| (hex::encode(id.0), name))
    }

    /// Looks up the token in a request's headers. `now_ms` is only called for a token that can expire.
    pub(super) fn find(
        &self,
        headers: &HeaderMap,
        now_ms: impl FnOnce() -> u64,
    ) -> Result<Arc<Bearer>, AuthFailure> {
        let text = parse_bearer(headers)?;
        // Hashed before any lookup, so that every token takes the same time.
        let sha256 = secret::sha256(text);
        let id = secret::parse_token_id(text).ok_or(AuthFailure::Invalid)?;
        let has_hash = |it: &&Arc<Bearer>| secret::hashes_equal(&it.token.sha256, &sha256);
        if id == secret::OPERATOR {
            return self.operators.iter().find(has_hash).cloned().ok_or(AuthFailure::Invalid);
        }
        let id = TokenId(hex::FromHex::from_hex(id).map_err(|_| AuthFailure::Invalid)?);
        let bearer = self.stored.read().get(&id).filter(has_hash).cloned();
        let bearer = bearer.ok_or(AuthFailure::Invalid)?;
        if bearer.token.expires_ms.is_some() && bearer.token.is_expired(now_ms()) {
            return Err(AuthFailure::Expired);
        }
        Ok(bearer)
    }
}

/// Extracts the token from `Authorization: Bearer …` (RFC 6750, section 2.1).
fn parse_bearer(headers: &HeaderMap) -> Result<&str, AuthFailure> {
    let mut values = headers.get_all(AUTHORIZATION).iter();
    let value = values.next().ok_or(AuthFailure::Missing)?;
    if values.next().is_some() {
        return Err(AuthFailure::Invalid);
    }
    let text = value.to_str().map_err(|_| AuthFailure::Invalid)?;
    let (scheme, token) = text.split_once(' ').ok_or(AuthFailure::Invalid)?;
    let token = token.trim_matches(' ');
    if !scheme.eq_ignore_ascii_case("bearer") || token.len() > TOKEN_BYTES_MAX {
        return Err(AuthFailure::Invalid);
    }
    Ok(token)
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use futures_util::FutureExt;

    use tallykeep_api_types::cluster::secret::Secret;
    use tallykeep_machine::TokenPurpose;
    use tallykeep_machine::cluster::token::TokenRecord;

    use super::*;

    fn stored(id: [u8; 8], secret: &Secret, expires_ms: Option<u64>) -> StoredToken {
        let token = Token {
            purpose: TokenPurpose::General,
            name: "n".to_owned(),
            scopes: Scopes::CHECK,
            bindings: Vec::new(),
            name_prefixes: Vec::new(),
            expires_ms,
            requests_per_second: None,
            sha256: secret.sha256(),
        };
        let record = TokenRecord { token, created_ms: 1, last_used_day: Some(7) };
        StoredToken { id: TokenId(id), record }
    }

    fn headers(values: &[&str]) -> HeaderMap {
        let mut headers = HeaderMap::new();
        for value in values {
            headers.append(AUTHORIZATION, value.parse().unwrap());
        }
        headers
    }

    fn id(found: Result<Arc<Bearer>, AuthFailure>) -> Result<String, AuthFailure> {
        found.map(|bearer| bearer.id.clone())
    }

    #[test]
    fn a_token_authenticates_until_it_expires_or_is_revoked() {
        let operator = Secret::generate(secret::OPERATOR).unwrap();
        let table = TokenTable::new(&[[0; 32], operator.sha256()]);
        let secret = Secret::generate(&hex::encode([1; 8])).unwrap();
        let find =
            |text: &str, now_ms| id(table.find(&headers(&[&format!("Bearer {text}")]), || now_ms));
        assert_eq!(find(operator.text(), 0).unwrap(), "operator");
        assert_eq!(find(secret.text(), 0), Err(AuthFailure::Invalid));
        let replace = |all: Vec<StoredToken>| table.replace(|| Ok::<_, Infallible>(all)).unwrap();
        replace(vec![stored([1; 8], &secret, Some(100)), stored([2; 8], &operator, None)]);
        assert_eq!(find(secret.text(), 99).unwrap(), "0101010101010101");
        assert_eq!(find(secret.text(), 100), Err(AuthFailure::Expired));
        // A wrong secret with the right id is rejected, and so is the right secret with a wrong id.
        let other = Secret::generate(&hex::encode([1; 8])).unwrap();
        assert_eq!(find(other.text(), 0), Err(AuthFailure::Invalid));
        let digits = secret.text().rsplit_once('_').unwrap().1;
        for wrong in [
            format!("tk_{}_{digits}", hex::encode([2; 8])),
            format!("tk_operator_{digits}"),
            format!("tk__{digits}"),
            format!("tk_01_{digits}"),
            secret.text().to_uppercase(),
            format!("{}0", secret.text()),
        ] {
            assert_eq!(find(&wrong, 0), Err(AuthFailure::Invalid), "{wrong}");
        }
        let header = headers(&[&format!("Bearer {}", secret.text())]);
        let found = table.find(&header, || 0).unwrap();
        replace(vec![stored([1; 8], &secret, Some(100))]);
        assert!(
            found.revoked.cancelled().now_or_never().is_none(),
            "only another token was revoked"
        );
        replace(Vec::new());
        assert!(found.revoked.cancelled().now_or_never().is_some());
        assert_eq!(find(secret.text(), 0), Err(AuthFailure::Invalid));
        assert_eq!(find(operator.text(), 0).unwrap(), "operator");
    }

    #[test]
    fn adding_an_api_token_does_not_reset_the_rate_limiter_of_an_existing_token() {
        let table = TokenTable::new(&[]);
        let secret = Secret::generate(&hex::encode([1; 8])).unwrap();
        let header = headers(&[&format!("Bearer {}", secret.text())]);
        let replace = |all: Vec<StoredToken>| table.replace(|| Ok::<_, Infallible>(all)).unwrap();
        let limited = |rate| {
            let mut stored = stored([1; 8], &secret, None);
            stored.record.token.requests_per_second = rate;
            stored
        };
        let take = || table.find(&header, || 0).unwrap().check_rate();
        replace(vec![limited(Some(1))]);
        assert_eq!(take(), Ok(()));
        let other = Secret::generate(&hex::encode([2; 8])).unwrap();
        replace(vec![limited(Some(1)), stored([2; 8], &other, None)]);
        assert_eq!(take(), Err(1), "an unchanged token keeps its limiter");
        replace(vec![limited(Some(2))]);
        assert_eq!(
            (take(), take(), take()),
            (Ok(()), Ok(()), Err(2)),
            "a new rate resets the limiter"
        );
        replace(vec![limited(None)]);
        for _ in 0..100 {
            assert_eq!(take(), Ok(()));
        }
    }

    #[test]
    fn the_last_use_of_a_token_is_recorded_once_a_day_with_retries_on_failure() {
        let table = TokenTable::new(&[]);
        let id = TokenId([1; 8]);
        let secret = Secret::generate(&hex::encode(id.0)).unwrap();
        let all = vec![stored(id.0, &secret, None), stored([2; 8], &secret, None)];
        table.replace(|| Ok::<_, Infallible>(all)).unwrap();
        let bearer = table.stored.read()[&id].clone();
        bearer.mark_used();
        assert_eq!(table.collect_uses(7), [], "it was recorded before this node started");
        assert_eq!(table.collect_uses(8), [], "it was not used");
        bearer.mark_used();
        assert_eq!(table.collect_uses(8), [(id, 8)]);
        assert_eq!(table.collect_uses(9), [(id, 8)], "the write has failed");
        table.mark_recorded(&[(id, 8)]);
        assert_eq!(table.collect_uses(9), []);
        bearer.mark_used();
        table.mark_recorded(&table.collect_uses(9));
        bearer.mark_used();
        assert_eq!(table.collect_uses(9), []);
    }

    #[test]
    fn a_failed_login_is_attributed_only_to_a_token_id_that_exists_or_once_existed() {
        let table = TokenTable::new(&[]);
        let secret = Secret::generate(&hex::encode([0xaa; 8])).unwrap();
        table.replace(|| Ok::<_, Infallible>(vec![stored([0xaa; 8], &secret, None)])).unwrap();
        table.removed.write().push(TokenId([2; 8]));
        let find = |id: &str| table.find_label(&headers(&[&format!("Bearer tk_{id}_00")]));
        assert_eq!(find(&"A".repeat(16)), Some(("a".repeat(16), Some("n".to_owned()))));
        assert_eq!(find(&"02".repeat(8)), Some(("02".repeat(8), None)));
        assert_eq!(find("operator"), Some(("operator".to_owned(), None)));
        for invented in [&"03".repeat(8), secret.text(), ""] {
            assert_eq!(find(invented), None);
        }
    }

    #[test]
    fn authentication_requires_exactly_one_well_formed_bearer_header() {
        let operator = Secret::generate(secret::OPERATOR).unwrap();
        let table = TokenTable::new(&[operator.sha256()]);
        let find = |values: &[&str]| id(table.find(&headers(values), || 0));
        let text = operator.text();
        for good in ["Bearer", "bearer", "BEARER "] {
            assert!(find(&[&format!("{good} {text}")]).is_ok(), "{good}");
        }
        assert_eq!(find(&[]), Err(AuthFailure::Missing));
        let right = format!("Bearer {text}");
        let long = format!("Bearer {}", "a".repeat(TOKEN_BYTES_MAX + 1));
        for wrong in [
            &[text][..],
            &["Bearer"],
            &["Bearer "],
            &[&format!("Basic {text}")],
            &[&format!("Bearer {text},")],
            &[&right, &right],
            &[&long],
        ] {
            assert_eq!(find(wrong), Err(AuthFailure::Invalid), "{wrong:?}");
        }
    }
}
