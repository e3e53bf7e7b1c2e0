//! API tokens: who may do what on the nodes' client ports.
//!
//! The machine stores the permissions of a token and the SHA-256 of its secret. The node that receives the request for
//! a token creates the secret, which never reaches the machine. The HTTP API decides whether a request is allowed.
//!
//! Invariants:
//! - [`TokensRecord::tokens`] is the number of rows.
//! - [`TokensRecord::changes`] grows with every change of a row. So a reader can check whether cached rows are still
//!   valid.
//! - No two unexpired tokens have the same name.
//! - A join token has one holder, and no two get the same new id.

use std::io;

use serde::{Deserialize, Serialize};

use tallykeep_primitives::codec;
use tallykeep_primitives::scopes::Scopes;

use super::clock::Correction;
use crate::format::TOKENS_MAX;
use crate::outcome::{Outcome, Refusal};
use crate::table::{Row, Table, View, damaged};
use crate::{Transaction, keys, table};

/// Identifies a token. It is no secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct TokenId(#[serde(with = "serde_bytes")] pub [u8; 8]);

/// The properties of a token.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Token {
    /// The token's name, for people.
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
    /// Whom the token is for.
    pub purpose: Purpose,
}

/// Whom a token is for.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Purpose {
    /// Any client.
    #[default]
    General,
    /// A machine that is to become a node. Boxed, because every command is as large as the largest.
    Join(Box<Join>),
    /// This tenant, who can only write and read its own audit entries.
    Tenant(Box<str>),
}

/// What a join token is for, and who has used it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Join {
    /// The incarnation of the cluster. A backup may have the token from before it was used.
    pub incarnation: u128,
    /// The id of the node that the new one replaces.
    pub replaces: Option<u64>,
    /// `None` until a machine has used the token.
    pub holder: Option<Holder>,
}

/// The only machine that may use a join token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holder {
    /// The SHA-256 of a secret of the machine.
    #[serde(with = "serde_bytes")]
    pub sha256: [u8; 32],
    /// The id of its node.
    pub node: u64,
}

/// A machine uses a join token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    /// The token's id.
    pub token: TokenId,
    /// The SHA-256 of a secret of the machine.
    #[serde(with = "serde_bytes")]
    pub sha256: [u8; 32],
    /// The node's id, if the machine has one from another token.
    pub node: Option<u64>,
    /// The greatest id of a node that the sender knows.
    pub known_max: u64,
}

impl Token {
    /// The tenant that the token is bound to, if any.
    pub fn tenant(&self) -> Option<&str> {
        match &self.purpose {
            Purpose::Tenant(tenant) => Some(tenant),
            Purpose::General | Purpose::Join(_) => None,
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
}

/// The stored totals of all tokens.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokensRecord {
    /// The number of tokens, including expired ones.
    pub tokens: u64,
    /// The number of times that a token was stored or revoked.
    pub changes: u64,
    /// The greatest id that a join token has given to a node.
    pub node_max: u64,
}

/// A stored token with its id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredToken {
    /// The token's id.
    pub id: TokenId,
    /// The token's record.
    pub record: TokenRecord,
}

impl TokensRecord {
    pub(crate) fn load(view: &dyn View) -> io::Result<Self> {
        Ok(table::read(view, Table::Register, keys::TOKENS)?.unwrap_or_default())
    }
}

/// Stores a token. Expired tokens are removed, so that their names and their places are free again. One that has expired
/// only by a date that is not confirmed stays, unless the new token replaces it.
pub(crate) fn create(tx: &mut Transaction, new: &NewToken) -> io::Result<Outcome> {
    let (now_ms, confirmed_ms) = (tx.now_ms(), tx.confirmed_ms());
    let is_taken = |one: &StoredToken| one.id == new.id || one.record.token.name == new.token.name;
    let (expired, live): (Vec<_>, Vec<_>) = list(&tx.rows)?.into_iter().partition(|one| {
        one.record.token.is_expired(if is_taken(one) { now_ms } else { confirmed_ms })
    });
    if live.iter().any(is_taken) {
        return Ok(Outcome::Refused(Refusal::TokenExists));
    }
    if live.len() as u64 >= TOKENS_MAX {
        return Ok(Outcome::Refused(Refusal::TokensFull));
    }
    for stored in expired {
        tx.rows.delete(Table::Register, keys::token(stored.id));
    }
    let record = TokenRecord { token: new.token.clone(), created_ms: now_ms };
    tx.rows.write(Table::Register, keys::token(new.id), &record);
    changed(tx, live.len() as u64 + 1);
    Ok(Outcome::TokenCreated { created_ms: now_ms })
}

/// After the clock was set back: tokens that were created in the future keep their lifetimes, and no more.
pub(crate) fn correct(tx: &mut Transaction, correction: Correction) -> io::Result<()> {
    for StoredToken { id, mut record } in list(&tx.rows)? {
        let by_ms = correction.of(record.created_ms);
        if by_ms > 0 {
            record.created_ms -= by_ms;
            record.token.expires_ms = record.token.expires_ms.map(|ms| ms.saturating_sub(by_ms));
            tx.rows.write(Table::Register, keys::token(id), &record);
            changed(tx, tx.tokens.tokens);
        }
    }
    Ok(())
}

/// Binds a join token to the first machine that uses it, and gives that an id. The same machine gets the same id again.
pub(crate) fn claim(tx: &mut Transaction, claim: &Claim) -> io::Result<Outcome> {
    let key = keys::token(claim.token);
    let record: Option<TokenRecord> = table::read(&tx.rows, Table::Register, &key)?;
    let Some(mut record) = record.filter(|record| !record.token.is_expired(tx.now_ms())) else {
        return Ok(Outcome::Refused(Refusal::TokenUsed));
    };
    let Purpose::Join(join) = &mut record.token.purpose else {
        return Ok(Outcome::Refused(Refusal::TokenUsed));
    };
    let node = match &mut join.holder {
        Some(holder) if holder.sha256 == claim.sha256 => holder.node,
        unused @ None => {
            let new = tx.tokens.node_max.max(claim.known_max).saturating_add(1);
            let node = claim.node.filter(|node| *node <= tx.tokens.node_max).unwrap_or(new);
            *unused = Some(Holder { sha256: claim.sha256, node });
            tx.tokens.node_max = tx.tokens.node_max.max(node);
            tx.rows.write(Table::Register, key, &record);
            changed(tx, tx.tokens.tokens);
            node
        }
        Some(_) => return Ok(Outcome::Refused(Refusal::TokenUsed)),
    };
    Ok(Outcome::TokenClaimed { node })
}

/// Removes a token.
pub(crate) fn revoke(tx: &mut Transaction, id: TokenId) -> io::Result<Outcome> {
    let key = keys::token(id);
    let existed = tx.rows.get(Table::Register, &key)?.is_some();
    if existed {
        tx.rows.delete(Table::Register, key);
        let left = tx.tokens.tokens - 1;
        changed(tx, left);
    }
    Ok(Outcome::TokenRevoked { existed })
}

fn changed(tx: &mut Transaction, tokens: u64) {
    *tx.tokens = TokensRecord { tokens, changes: tx.tokens.changes + 1, ..*tx.tokens };
    tx.rows.write(Table::Register, keys::TOKENS.to_vec(), tx.tokens);
}

/// Lists all tokens by id, including expired ones.
///
/// # Errors
/// If the view cannot be read or is damaged.
pub fn list(view: &dyn View) -> io::Result<Vec<StoredToken>> {
    let (from, to) = keys::tokens();
    let stored = view.scan(Table::Register, &from, &to, usize::MAX)?;
    let stored = stored.into_iter().map(|(key, value): Row| {
        let id = keys::split_token(&key).ok_or_else(|| damaged("invalid token key"))?;
        Ok(StoredToken { id, record: codec::decode_stored(&value)? })
    });
    stored.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scopes_have_names() {
        assert_eq!(Scopes::ALL.names().collect::<Vec<_>>(), Scopes::NAMES);
        let some = Scopes::CHECK.and(Scopes::ADMIN);
        assert_eq!(some.names().collect::<Vec<_>>(), ["check", "admin"]);
        assert!(some.has_any_of(Scopes::ADMIN.and(Scopes::READ)));
        assert!(!some.has_any_of(Scopes::LOG.and(Scopes::READ)));
    }
}
