//! The indexed fields of an audit entry.

/// The hash of each [`Field`]'s value, in the order of [`Field`]; see [`super::index_hash`].
pub type Terms = [Option<u64>; Field::ALL.len()];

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
}

impl Field {
    /// All fields, in the order of [`Terms`].
    pub const ALL: [Field; 5] =
        [Field::Type, Field::Action, Field::UserId, Field::Ip, Field::Tenant];

    /// Returns the field's name in an entry's JSON and in query filters.
    pub const fn name(self) -> &'static str {
        match self {
            Field::Type => "type",
            Field::Action => "action",
            Field::UserId => "userId",
            Field::Ip => "ip",
            Field::Tenant => "tenant",
        }
    }
}
