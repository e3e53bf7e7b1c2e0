//! Adds fields to the binary encoding of a released struct, without changing the bytes of values that do not use them.
//!
//! bincode writes neither names nor lengths, so a struct cannot simply grow. But it writes an `Option` like an enum with
//! two variants, and a third variant can contain a new field.

use serde::{Deserialize, Serialize};

/// Implements `Serialize` and `Deserialize` for a struct that derives them with `#[serde(remote = "Self")]`.
///
/// JSON uses the derived implementations, so it can omit fields. The binary encoding consists of the listed fields, in
/// order. `old + new` adds the optional field `new` to the released, [`Extensible`] field `old`. An earlier release reads such a
/// value if `new` is `None`, and otherwise fails to decode it. `field as ByteArray<N>` stands for `#[serde(with = "serde_bytes")]`.
#[macro_export]
macro_rules! binary_layout {
    ($name:ident { $($field:ident $(+ $added:ident)? $(as $wrapper:ty)?),+ $(,)? }) => {
        impl serde::Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                if serializer.is_human_readable() {
                    return Self::serialize(self, serializer);
                }
                let Self { $($field, $($added,)?)+ } = self;
                $($(let $field = $crate::layout::Extensible::join($field, $added.as_ref());)?)+
                $($(let $field = <$wrapper>::from(*$field);)?)+
                serde::Serialize::serialize(&($($field,)+), serializer)
            }
        }

        impl<'de> serde::Deserialize<'de> for $name {
            fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                if deserializer.is_human_readable() {
                    return Self::deserialize(deserializer);
                }
                let ($($field,)+) = serde::Deserialize::deserialize(deserializer)?;
                $($(let ($field, $added) = $crate::layout::Extensible::split($field);)?)+
                $($(let $field = <$wrapper>::into_array($field);)?)+
                Ok(Self { $($field, $($added,)?)+ })
            }
        }
    };
}

/// A released type whose binary encoding ends in an `Option`, and so has room for an added field.
pub trait Extensible: Sized {
    /// The encoding of this type together with a `New`.
    type Joined<New>;

    /// Combines both fields.
    fn join<'a, New: Serialize>(&'a self, new: Option<&'a New>) -> impl Serialize;

    /// Returns the released field and the added field.
    fn split<New>(joined: Self::Joined<New>) -> (Self, Option<New>);
}

/// The binary encoding of a released `Option<Old>` together with an added `Option<New>`.
#[derive(Serialize, Deserialize)]
pub enum Extended<Old, New> {
    /// Neither field is set. The bytes are those of `Option::None`.
    None,
    /// Only the released field is set. The bytes are those of `Option::Some`.
    Some(Old),
    /// The added field is set.
    Added(Option<Old>, New),
}

impl<Old: Serialize> Extensible for Option<Old> {
    type Joined<New> = Extended<Old, New>;

    fn join<'a, New: Serialize>(&'a self, new: Option<&'a New>) -> impl Serialize {
        match new {
            Some(new) => Extended::Added(self.as_ref(), new),
            None => self.as_ref().map_or(Extended::None, Extended::Some),
        }
    }

    fn split<New>(joined: Extended<Old, New>) -> (Self, Option<New>) {
        match joined {
            Extended::None => (None, None),
            Extended::Some(old) => (Some(old), None),
            Extended::Added(old, new) => (old, Some(new)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::Format;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Released {
        first: Option<u64>,
        last: u64,
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    #[serde(remote = "Self")]
    struct Current {
        first: Option<u64>,
        last: u64,
        added: Option<u64>,
    }

    binary_layout!(Current { first + added, last });

    const RELEASED: Format<Released> = Format::new("a released value");
    const CURRENT: Format<Current> = Format::new("a current value");

    #[test]
    fn an_added_field_changes_no_byte_while_it_is_not_set() {
        for first in [None, Some(300)] {
            let bytes = RELEASED.encode(&Released { first, last: 2 });
            let value = Current { first, last: 2, added: None };
            assert_eq!(CURRENT.encode(&value), bytes);
            assert_eq!(CURRENT.decode(&bytes).unwrap(), value);
        }
    }

    #[test]
    fn an_earlier_release_rejects_a_value_with_an_added_field_instead_of_misreading_it() {
        for first in [None, Some(300)] {
            let value = Current { first, last: 2, added: Some(0) };
            let bytes = CURRENT.encode(&value);
            assert_eq!(CURRENT.decode(&bytes).unwrap(), value);
            assert!(RELEASED.decode(&bytes).is_err());
        }
    }
}
