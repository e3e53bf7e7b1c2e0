//! The scopes of API tokens.

use std::borrow::Cow;

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::de::{Deserialize, Deserializer, Error};
use serde::ser::{Serialize, Serializer};

/// A set of token scopes (permissions), with one bit for each. In JSON, it is a list of names.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, JsonSchema)]
#[schemars(inline, description = "", schema_with = "scopes_schema")]
pub struct Scopes(pub u16);

impl Scopes {
    /// Allows checks and resets.
    pub const CHECK: Self = Self(1);
    /// Allows appending entries to audit logs.
    pub const LOG: Self = Self(2);
    /// Allows queries, exports, metrics, and the read-only routes under `/admin`, except tokens and backups.
    pub const READ: Self = Self(4);
    /// Allows every route under `/admin`.
    pub const ADMIN: Self = Self(8);
    /// Allows reading the hashes and signatures of audit logs, but not their entries.
    pub const VERIFY: Self = Self(16);
    /// Allows reading metrics only.
    pub const METRICS: Self = Self(32);
    /// Allows downloading backups, which contain all data.
    pub const BACKUP: Self = Self(64);
    /// Allows one machine to join the cluster. Only join tokens have this scope.
    pub const JOIN: Self = Self(128);
    /// Allows changing bills and balances: refunds of metered limits, grants, revocations, and an identifier's plan and
    /// billing period, and under a policy with a metered limit its overrides and block. Also allows reading them, and the
    /// usage logs.
    pub const BILLING: Self = Self(256);
    /// All scopes.
    pub const ALL: Self = Self(511);

    /// The names of the scopes, in the order of their bits.
    pub const NAMES: &'static [&'static str] =
        &["check", "log", "read", "admin", "verify", "metrics", "backup", "join", "billing"];

    /// Returns the union of the two sets.
    #[must_use]
    pub const fn union(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    /// Whether the two sets have a common scope.
    pub fn intersects(self, others: Self) -> bool {
        self.0 & others.0 != 0
    }

    /// Returns the names of the scopes in the set.
    pub fn names(self) -> impl Iterator<Item = &'static str> {
        let named = Self::NAMES.iter().enumerate();
        named.filter(move |(bit, _)| self.0 & (1 << bit) != 0).map(|(_, name)| *name)
    }

    /// Returns the scope with this name, if any.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::NAMES.iter().position(|known| *known == name).map(|bit| Self(1 << bit))
    }
}

impl Serialize for Scopes {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match serializer.is_human_readable() {
            true => serializer.collect_seq(self.names()),
            false => serializer.serialize_u16(self.0),
        }
    }
}

impl<'de> Deserialize<'de> for Scopes {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        if !deserializer.is_human_readable() {
            return u16::deserialize(deserializer).map(Self);
        }
        let names = Vec::<Cow<'_, str>>::deserialize(deserializer)?;
        names.iter().try_fold(Self::default(), |scopes, name| {
            let scope = Self::from_name(name);
            scope
                .map(|scope| scopes.union(scope))
                .ok_or_else(|| Error::unknown_variant(name, Self::NAMES))
        })
    }
}

fn scopes_schema(_: &mut SchemaGenerator) -> Schema {
    json_schema!({
        "type": "array", "minItems": 1,
        "items": {"type": "string", "enum": Scopes::NAMES},
    })
}
