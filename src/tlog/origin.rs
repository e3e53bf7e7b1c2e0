//! The names of tallykeep's logs, which checkpoints call origins.

use std::fmt;

use super::event::LEDGER;
use super::number;

/// The name of a log, such as `prod/5f1c…/2026-12-21/7`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Origin<'a> {
    /// The cluster's name.
    pub cluster: &'a str,
    /// The cluster's incarnation. A cluster that was restored from a backup has a new one, so that its logs are not
    /// mistaken for those of the old one.
    pub incarnation: &'a str,
    /// The log's day, name or id, escaped like a part of a URL.
    pub title: &'a str,
    /// The log's number; 0 for the ledger.
    pub shard: u64,
}

impl<'a> Origin<'a> {
    /// Parses an origin. No other log can have the ledger's title or number.
    pub fn parse(text: &'a str) -> Option<Self> {
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"._-%/".contains(&byte);
        let [cluster, incarnation, title, shard] = text.split('/').collect::<Vec<_>>()[..] else {
            return None;
        };
        let origin = Self { cluster, incarnation, title, shard: number(shard)? };
        (text.bytes().all(is_plain) && (title == LEDGER) == origin.is_ledger()).then_some(origin)
    }

    /// Whether this is a ledger.
    pub fn is_ledger(&self) -> bool {
        self.shard == 0
    }

    /// The ledger that records this log.
    #[must_use]
    pub fn ledger(&self) -> Self {
        Self { title: LEDGER, shard: 0, ..*self }
    }

    /// The name under which a node of a cluster cosigns.
    pub fn node(cluster: &str, id: u64) -> String {
        format!("{cluster}/node{id}")
    }

    /// Whether the cosigner with this name is a node of this cluster, and not an outside witness.
    pub fn is_node(&self, name: &str) -> bool {
        let id = name.strip_prefix(self.cluster).and_then(|name| name.strip_prefix("/node"));
        id.and_then(number).is_some()
    }
}

impl fmt::Display for Origin<'_> {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(to, "{}/{}/{}/{}", self.cluster, self.incarnation, self.title, self.shard)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_ledger_has_its_name() {
        let day = Origin::parse("prod/5f1c/2026-12-21/7").unwrap();
        assert_eq!(day.ledger().to_string(), "prod/5f1c/ledger/0");
        assert!(day.is_node(&Origin::node("prod", 3)) && !day.is_node("prod/nodes.example"));
        for other in ["c/i/ledger/2", "c/i/a/0", "c/i/a/01", "c/a/1", "c/i/a/b/1", "c/i/\u{202e}/1"]
        {
            assert_eq!(Origin::parse(other), None, "{other}");
        }
    }
}
