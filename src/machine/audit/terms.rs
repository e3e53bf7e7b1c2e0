//! The indexed fields of an audit entry.

/// The value of each [`Field`] that an entry has, in the order of [`Field`].
pub type Terms<T = Box<str>> = [Option<T>; Field::ALL.len()];

/// Returns the terms of an entry that the state machine writes itself.
pub(crate) fn system_terms<'a>(type_: &'a str, action: &'a str) -> Terms<&'a str> {
    [Some(type_), Some(action), None, None, None, None]
}

/// The indexed fields of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Field {
    /// `type`
    Type = 0,
    /// `action`
    Action = 1,
    /// `userId`
    UserId = 2,
    /// `ip`
    Ip = 3,
    /// `tenant`. An entry whose `tenant` was not a valid name keeps that JSON field, but belongs to no tenant.
    Tenant = 4,
    /// `writtenBy`: the id of the token that logged the entry. An imported entry keeps that JSON field, but has no writer.
    WrittenBy = 5,
}

impl Field {
    /// All fields, in the order of [`Terms`].
    pub const ALL: [Field; 6] =
        [Field::Type, Field::Action, Field::UserId, Field::Ip, Field::Tenant, Field::WrittenBy];

    /// Returns the field's name in an entry's JSON and in query filters.
    pub const fn name(self) -> &'static str {
        match self {
            Field::Type => "type",
            Field::Action => "action",
            Field::UserId => "userId",
            Field::Ip => "ip",
            Field::Tenant => "tenant",
            Field::WrittenBy => "writtenBy",
        }
    }
}
