//! One page of `/grants`: the grants that have credits left.

use std::io;

use tallykeep_machine::View;
use tallykeep_primitives::usage::Grant;

use super::accounts::AccountFilter;

/// A grant, and the account that has it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AccountGrant {
    /// The policy's type.
    pub type_: String,
    /// The identifier.
    pub identifier: String,
    /// The grant.
    pub grant: Grant,
}

/// Returns about `limit` grants that have credits at `now_ms`, and the position of the next page if there may be more.
/// `from` is such a position, or empty for the first page. An account is never split across pages.
///
/// # Errors
/// If the state cannot be read or is corrupt.
pub fn page(
    view: &dyn View,
    now_ms: u64,
    filter: &AccountFilter,
    limit: usize,
    from: Vec<u8>,
) -> io::Result<(Vec<AccountGrant>, Option<Vec<u8>>)> {
    let mut grants = Vec::new();
    let next = filter.scan(view, from, |identifier, account| {
        for grant in account.meters.into_iter().flat_map(|meter| meter.grants) {
            // No tick may have removed an expired balance yet.
            if grant.balance_at(now_ms) > 0 {
                let type_ = account.type_.clone();
                grants.push(AccountGrant { type_, identifier: identifier.to_owned(), grant });
            }
        }
        Ok(grants.len() >= limit)
    })?;
    Ok((grants, next))
}
