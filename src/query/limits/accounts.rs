//! Scans the accounts of metered limits, for the pages of `/usage` and `/grants`.

use std::io;

use tallykeep_machine::limits::billing::Account;
use tallykeep_machine::{NamespaceId, Table, View, keys};
use tallykeep_primitives::codec;

use crate::bounds::{READ_OBJECTS, USAGE_ROWS_MAX};
use crate::{inconsistent, key_after};

/// Selects accounts.
#[derive(Clone, Debug)]
pub struct AccountFilter {
    /// The namespace of the limiters.
    pub namespace: NamespaceId,
    /// The policy's type.
    pub type_: Option<String>,
    /// The identifier.
    pub identifier: Option<String>,
    /// The text that the identifier must start with, which may be empty.
    pub identifier_prefix: String,
    /// Unless this is empty, `type:identifier` must start with one of these prefixes.
    pub name_prefixes: Vec<String>,
}

impl AccountFilter {
    /// Returns the key of the only account that can match, if both the type and the identifier are set.
    pub fn single_key(&self) -> Option<Vec<u8>> {
        let hash = keys::type_hash(self.type_.as_ref()?);
        Some(keys::account_key(self.namespace, hash, self.identifier.as_ref()?))
    }

    /// Calls `visit` with each matching identifier and its account, from the position `from` on. Stops when `visit` returns
    /// true because its page is full, or after about [`USAGE_ROWS_MAX`] rows.
    ///
    /// Returns the position of the next page, if there may be one. Clients can read a position, so it never contains the
    /// identifier of an account that does not match.
    pub(super) fn scan(
        &self,
        view: &dyn View,
        from: Vec<u8>,
        mut visit: impl FnMut(&str, Account) -> io::Result<bool>,
    ) -> io::Result<Option<Vec<u8>>> {
        let hash = self.type_.as_deref().map(keys::type_hash);
        // No byte of a text in UTF-8 is 0xff.
        let after_type = |hash| [keys::account_key(self.namespace, hash, ""), vec![0xff]].concat();
        let mut from = from.max(keys::account_key(self.namespace, hash.unwrap_or(0), ""));
        let to = after_type(hash.unwrap_or(u64::MAX));

        let mut rows_read = 0;
        let mut is_full = false;
        // Batches grow while accounts match, so that a seek discards few rows.
        let mut batch_rows = 1;
        while from < to {
            let rows = match self.single_key() {
                Some(key) if key < from => Vec::new(),
                Some(key) => Vec::from_iter(view.get(Table::Cell, &key)?.map(|row| (key, row))),
                None => view.scan(Table::Cell, &from, &to, batch_rows)?,
            };
            if rows.is_empty() {
                break;
            }
            rows_read += rows.len();
            batch_rows = READ_OBJECTS.min(2 * batch_rows);
            for (key, row) in rows {
                let (_, hash, identifier) =
                    keys::split_account(&key).ok_or_else(|| inconsistent("invalid account key"))?;
                let account: Account = codec::decode_stored(&row)?;
                let next = self.find_next_match(&account.type_, identifier);
                if next != Some(identifier) {
                    from = match next {
                        Some(next) => keys::account_key(self.namespace, hash, next),
                        None => after_type(hash),
                    };
                    batch_rows = 1;
                    break;
                }
                if is_full {
                    return Ok(Some(key));
                }
                is_full = visit(identifier, account)?;
                from = key_after(&key);
            }
            if rows_read >= USAGE_ROWS_MAX {
                return Ok(Some(from));
            }
        }
        Ok(None)
    }

    /// Returns the smallest identifier that matches under `type_` and is not less than `first`. It need not have an account.
    fn find_next_match<'a>(&'a self, type_: &str, first: &'a str) -> Option<&'a str> {
        let is_allowed = |identifier: &str| {
            let name = format!("{type_}:{identifier}");
            self.name_prefixes.is_empty()
                || self.name_prefixes.iter().any(|prefix| name.starts_with(prefix))
        };
        let first = first.max(self.identifier_prefix.as_str());
        let next = match self.identifier.as_deref() {
            Some(only) => (first <= only && is_allowed(only)).then_some(only),
            None if is_allowed(first) => Some(first),
            None => self
                .name_prefixes
                .iter()
                .filter_map(|prefix| prefix.strip_prefix(type_)?.strip_prefix(':'))
                .filter(|start| first < *start)
                .min(),
        };
        next.filter(|next| next.starts_with(&self.identifier_prefix))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scan_seeks_to_the_identifier_prefix_and_leaves_the_type_after_it() {
        let filter = AccountFilter {
            namespace: NamespaceId(Default::default()),
            type_: None,
            identifier: None,
            identifier_prefix: "acme/".to_owned(),
            name_prefixes: Vec::new(),
        };
        let next =
            ["acme", "acme/large", "acme2"].map(|first| filter.find_next_match("api", first));
        assert_eq!(next, [Some("acme/"), Some("acme/large"), None]);
    }
}
