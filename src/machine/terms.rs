//! The indexed fields of an audit entry, and the encoding of their hashes in commands.

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// The hash of each [`Field`]'s value, in the order of [`Field`]; see [`super::audit::term`].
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
    /// `tenant`, since log version 3. An earlier entry may have a member of that name, but belongs to no tenant.
    Tenant = 4,
}

impl Field {
    /// All fields, in the order of [`Terms`].
    pub const ALL: [Field; 5] =
        [Field::Type, Field::Action, Field::UserId, Field::Ip, Field::Tenant];

    /// The name of the member in an entry, and of the filter.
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

/// The terms of `type` and `tenant`. The first two variants are encoded like an `Option`. So terms without a tenant are
/// four `Option`s, as they are before log version 3.
#[derive(Serialize, Deserialize)]
enum First {
    None,
    Some(u64),
    WithTenant { type_: Option<u64>, tenant: u64 },
}

pub(super) fn serialize<S: Serializer>(terms: &Terms, serializer: S) -> Result<S::Ok, S::Error> {
    let [type_, action, user_id, ip, tenant] = *terms;
    let first = match tenant {
        Some(tenant) => First::WithTenant { type_, tenant },
        None => type_.map_or(First::None, First::Some),
    };
    (first, action, user_id, ip).serialize(serializer)
}

pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Terms, D::Error> {
    let (first, action, user_id, ip) = Deserialize::deserialize(deserializer)?;
    let (type_, tenant) = match first {
        First::None => (None, None),
        First::Some(type_) => (Some(type_), None),
        First::WithTenant { type_, tenant } => (type_, Some(tenant)),
    };
    Ok([type_, action, user_id, ip, tenant])
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use tallykeep_types::codec::{decode_as, encode_as};

    use super::*;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Encoded(#[serde(with = "super")] Terms);

    proptest! {
        #[test]
        fn an_old_node_reads_terms_unless_they_have_a_tenant(terms: Terms) {
            let bytes = encode_as(1, &Encoded(terms));
            prop_assert_eq!(decode_as::<Encoded>(1, &bytes).unwrap(), Encoded(terms));
            let [old @ .., tenant] = terms;
            let read = decode_as::<[Option<u64>; 4]>(1, &bytes).ok();
            prop_assert_eq!(read, tenant.is_none().then_some(old));
        }
    }
}
