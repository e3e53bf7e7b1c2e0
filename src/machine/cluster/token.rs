//! API tokens, which authorize requests on the nodes' client ports.
//!
//! The machine stores the permissions of a token and the SHA-256 of its secret. The node that receives the request for
//! a token creates the secret, which never reaches the machine. The HTTP API decides whether a request is allowed.
//!
//! Invariants:
//! - [`TokenTotals::tokens`] is the number of rows.
//! - [`TokenTotals::changes`] grows with every change of a row, except its last use. So a reader can check whether
//!   cached tokens are still valid.
//! - No two unexpired tokens have the same name.
//! - A join token is claimed by at most one host, and no two hosts are assigned the same new node id.

use std::io;

use serde::{Deserialize, Serialize};

use tallykeep_primitives::codec;
use tallykeep_primitives::scopes::Scopes;

use super::clock::ClockCorrection;
use crate::error::ApplyResult;
use crate::format::{TOKEN_USE_AHEAD_MS_MAX, TOKENS_MAX};
use crate::outcome::{Outcome, Rejection};
use crate::table::{Row, Table, View, corrupt};
use crate::{Transaction, keys, table, utc_day};

/// The public identifier of a token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct TokenId(#[serde(with = "serde_bytes")] pub [u8; 8]);

/// The properties of a token.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Token {
    /// The token's human-readable name.
    pub name: String,
    /// What the token may be used for.
    pub scopes: Scopes,
    /// The bindings that the token may use; empty for all.
    pub bindings: Vec<String>,
    /// The token may use objects whose names begin with one of these prefixes; empty for all objects.
    pub name_prefixes: Vec<String>,
    /// When the token expires, in ms since the Unix epoch; `None` for never.
    pub expires_ms: Option<u64>,
    /// The number of requests that each node accepts per second, at least 1; `None` for no limit.
    pub requests_per_second: Option<u32>,
    /// The SHA-256 of the secret in the form in which clients send it.
    #[serde(with = "serde_bytes")]
    pub sha256: [u8; 32],
    /// The kind of client that the token is for.
    pub purpose: TokenPurpose,
}

/// The kind of client that a token is for.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum TokenPurpose {
    /// Any client.
    #[default]
    General,
    /// A host that will join the cluster as a node. Boxed, because it would otherwise enlarge every command.
    Join(Box<JoinScope>),
    /// The named tenant, which can only write and read its own audit entries.
    Tenant(Box<str>),
}

/// The scope of a join token, and the host that has claimed it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinScope {
    /// The cluster incarnation that the token is valid for. A backup may contain the token in its unused state.
    pub incarnation: u128,
    /// The SHA-256 of the certificate of the CA that the token is valid for. Replacing the CA ends the token.
    pub ca_sha256: [u8; 32],
    /// The id of the node that the new one replaces.
    pub replaces: Option<u64>,
    /// The host that has claimed the token; `None` while the token is unused.
    pub holder: Option<Claimant>,
}

/// The host that has claimed a join token. No other host may use the token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claimant {
    /// The SHA-256 of the host's secret.
    #[serde(with = "serde_bytes")]
    pub sha256: [u8; 32],
    /// The node id assigned to the host.
    pub node: u64,
}

/// A host's request to claim a join token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenClaim {
    /// The token's id.
    pub token: TokenId,
    /// The SHA-256 of the host's secret.
    #[serde(with = "serde_bytes")]
    pub sha256: [u8; 32],
    /// The node id that the host was assigned through another token, if any.
    pub node: Option<u64>,
    /// The highest node id known to the sender.
    pub known_max: u64,
}

impl Token {
    /// Returns the tenant that the token is bound to, if any.
    pub fn tenant(&self) -> Option<&str> {
        match &self.purpose {
            TokenPurpose::Tenant(tenant) => Some(tenant),
            TokenPurpose::General | TokenPurpose::Join(_) => None,
        }
    }

    /// Whether the token has expired at `now_ms`.
    pub fn is_expired(&self, now_ms: u64) -> bool {
        self.expires_ms.is_some_and(|expires_ms| expires_ms <= now_ms)
    }
}

/// A token to store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewToken {
    /// The token's id.
    pub id: TokenId,
    /// The token's properties.
    pub token: Token,
}

/// The stored record of a token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenRecord {
    /// The token's properties.
    pub token: Token,
    /// When the token was stored, in ms since the Unix epoch.
    pub created_ms: u64,
    /// The UTC day of the token's last use, in days since the Unix epoch; `None` if it was never used.
    pub last_used_day: Option<u32>,
}

/// The stored totals of all tokens.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenTotals {
    /// The number of tokens, including expired ones.
    pub tokens: u64,
    /// The number of times that a token was stored or revoked.
    pub changes: u64,
    /// The highest node id assigned through a join token.
    pub node_max: u64,
    /// The ids of the last [`TOKENS_MAX`] tokens that were revoked, or removed after their expiry, oldest first. They
    /// tell a former client from one that invents ids.
    pub removed: Vec<TokenId>,
}

/// A stored token with its id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredToken {
    /// The token's id.
    pub id: TokenId,
    /// The token's record.
    pub record: TokenRecord,
}

impl TokenTotals {
    /// Reads the totals.
    ///
    /// # Errors
    /// If the view cannot be read or is corrupt.
    pub fn load(view: &dyn View) -> io::Result<Self> {
        Ok(table::read(view, Table::Register, keys::TOKENS)?.unwrap_or_default())
    }
}

/// Stores a token, and removes expired tokens to free their names and capacity. A token that has expired only because
/// of a clock jump that no operator has confirmed is kept, unless the new token replaces it.
pub(crate) fn create(tx: &mut Transaction, new: &NewToken) -> ApplyResult<Outcome> {
    let now_ms = tx.now_ms();
    let confirmed_ms = tx.confirmed_ms();
    let is_taken = |stored_token: &StoredToken| {
        stored_token.id == new.id || stored_token.record.token.name == new.token.name
    };
    let (expired, live): (Vec<_>, Vec<_>) = list(&tx.rows)?.into_iter().partition(|stored_token| {
        let at_ms = if is_taken(stored_token) { now_ms } else { confirmed_ms };
        stored_token.record.token.is_expired(at_ms)
    });
    if live.iter().any(is_taken) {
        return Err(Rejection::TokenExists.into());
    }
    if live.len() as u64 >= TOKENS_MAX {
        return Err(Rejection::TokensFull.into());
    }
    for stored in expired {
        remove(tx, stored.id);
    }
    let record = TokenRecord { token: new.token.clone(), created_ms: now_ms, last_used_day: None };
    tx.rows.write(Table::Register, keys::token_key(new.id), &record);
    update_totals(tx, live.len() as u64 + 1);
    Ok(Outcome::TokenCreated { created_ms: now_ms })
}

/// After the clock was set back, shifts back the times of the tokens whose creation time is now in the future, so that
/// they keep their original lifetimes. A last use that is now in the future becomes today.
pub(crate) fn correct_times(tx: &mut Transaction, correction: ClockCorrection) -> io::Result<()> {
    for StoredToken { id, mut record } in list(&tx.rows)? {
        let by_ms = correction.shift_for_ms(record.created_ms);
        let today = Some(utc_day(tx.now_ms()));
        if by_ms > 0 || record.last_used_day > today {
            record.last_used_day = record.last_used_day.min(today);
            record.created_ms -= by_ms;
            record.token.expires_ms = record.token.expires_ms.map(|ms| ms.saturating_sub(by_ms));
            tx.rows.write(Table::Register, keys::token_key(id), &record);
            update_totals(tx, tx.tokens.tokens);
        }
    }
    Ok(())
}

/// Binds a join token to the first host that claims it, and assigns that host a node id. The same host gets the same id
/// again.
pub(crate) fn claim_join_token(tx: &mut Transaction, claim: &TokenClaim) -> ApplyResult<Outcome> {
    let key = keys::token_key(claim.token);
    let record: Option<TokenRecord> = table::read(&tx.rows, Table::Register, &key)?;
    let Some(mut record) = record.filter(|record| !record.token.is_expired(tx.now_ms())) else {
        return Err(Rejection::TokenUsed.into());
    };
    let TokenPurpose::Join(join) = &mut record.token.purpose else {
        return Err(Rejection::TokenUsed.into());
    };
    let node = match &mut join.holder {
        Some(holder) if holder.sha256 == claim.sha256 => holder.node,
        unused @ None => {
            let new = tx.tokens.node_max.max(claim.known_max).saturating_add(1);
            let node = claim.node.filter(|node| *node <= tx.tokens.node_max).unwrap_or(new);
            *unused = Some(Claimant { sha256: claim.sha256, node });
            tx.tokens.node_max = tx.tokens.node_max.max(node);
            tx.rows.write(Table::Register, key, &record);
            update_totals(tx, tx.tokens.tokens);
            node
        }
        Some(_) => return Err(Rejection::TokenUsed.into()),
    };
    Ok(Outcome::TokenClaimed { node })
}

/// Records the day of each token's last use, unless a later one is recorded. Skips tokens that no longer exist.
pub(crate) fn record_uses(tx: &mut Transaction, uses: &[(TokenId, u32)]) -> ApplyResult<Outcome> {
    // The clock may have been set back since a use.
    let today = utc_day(tx.now_ms().saturating_add(TOKEN_USE_AHEAD_MS_MAX));
    for &(id, day) in uses {
        let key = keys::token_key(id);
        let day = Some(day.min(today));
        let record: Option<TokenRecord> = table::read(&tx.rows, Table::Register, &key)?;
        if let Some(record) = record.filter(|record| record.last_used_day < day) {
            tx.rows.write(Table::Register, key, &TokenRecord { last_used_day: day, ..record });
        }
    }
    Ok(Outcome::Done)
}

/// Removes a token.
pub(crate) fn revoke(tx: &mut Transaction, id: TokenId) -> ApplyResult<Outcome> {
    let existed = tx.rows.get(Table::Register, &keys::token_key(id))?.is_some();
    if existed {
        remove(tx, id);
        update_totals(tx, tx.tokens.tokens - 1);
    }
    Ok(Outcome::TokenRevoked { existed })
}

/// Deletes a token's row, and remembers its id. The caller must update the totals.
fn remove(tx: &mut Transaction, id: TokenId) {
    tx.rows.delete(Table::Register, keys::token_key(id));
    if tx.tokens.removed.len() as u64 >= TOKENS_MAX {
        tx.tokens.removed.remove(0);
    }
    tx.tokens.removed.push(id);
}

fn update_totals(tx: &mut Transaction, tokens: u64) {
    tx.tokens.tokens = tokens;
    tx.tokens.changes += 1;
    tx.rows.write(Table::Register, keys::TOKENS.to_vec(), tx.tokens);
}

/// Lists all tokens by id, including expired ones.
///
/// # Errors
/// If the view cannot be read or is corrupt.
pub fn list(view: &dyn View) -> io::Result<Vec<StoredToken>> {
    let (from, to) = keys::token_range();
    let stored = view.scan(Table::Register, &from, &to, usize::MAX)?;
    let stored = stored.into_iter().map(|(key, value): Row| {
        let id = keys::parse_token_key(&key).ok_or_else(|| corrupt("invalid token key"))?;
        Ok(StoredToken { id, record: codec::decode_stored(&value)? })
    });
    stored.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_sets_of_token_scopes_intersect_only_if_they_share_a_scope() {
        assert_eq!(Scopes::ALL.names().collect::<Vec<_>>(), Scopes::NAMES);
        let some = Scopes::CHECK.union(Scopes::ADMIN);
        assert_eq!(some.names().collect::<Vec<_>>(), ["check", "admin"]);
        assert!(some.intersects(Scopes::ADMIN.union(Scopes::READ)));
        assert!(!some.intersects(Scopes::LOG.union(Scopes::READ)));
    }
}
