//! The indexed fields of an audit entry.

/// The value of each [`Field`] that an entry has, in the order of [`Field`].
///
/// Commands and rows store this array without its length, and each block has a column for each field. Another [`Field`]
/// would therefore change stored bytes, and `binary_layout!` cannot extend an array. It needs new versions of those commands,
/// rows and blocks.
pub type IndexedFields<T = Box<str>> = [Option<T>; Field::ALL.len()];

/// Returns the indexed fields of an entry that the state machine writes itself.
pub(crate) fn system_fields<'a>(type_: &'a str, action: &'a str) -> IndexedFields<&'a str> {
    [Some(type_), Some(action), None, None, None, None]
}

tallykeep_primitives::named_enum! {
    /// The indexed fields of an entry, with their names in its JSON and in filters. Their order is stored on disk.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
    pub enum Field {
        /// `type`
        Type = "type",
        /// `action`
        Action = "action",
        /// `userId`
        UserId = "userId",
        /// `ip`
        Ip = "ip",
        /// `tenant`. An entry whose `tenant` was not a valid name keeps that JSON field, but belongs to no tenant.
        Tenant = "tenant",
        /// `writtenBy`: the id of the token that logged the entry. An imported entry keeps that JSON field, but has no writer.
        WrittenBy = "writtenBy",
    }
}
