//! Parses objects that have only known fields, without the cost of tracking paths for an error message.
//!
//! The errors here are never shown: the caller parses such a body again, with [`parse_strict`](crate::parse_strict).

use std::fmt;
use std::marker::PhantomData;

use serde::de::value::BorrowedStrDeserializer;
use serde::de::{Deserialize, DeserializeSeed, Deserializer, Error, MapAccess, Visitor};

/// Parses a JSON object that has no unknown field at its top level. Returns `None` for anything else.
pub fn parse_exact<'de, T: Deserialize<'de>>(body: &'de [u8]) -> Option<T> {
    // serde_json would otherwise validate each string by itself.
    let Exact(value) = serde_json::from_str(str::from_utf8(body).ok()?).ok()?;
    Some(value)
}

/// A struct that is parsed from a JSON object without unknown fields.
#[derive(Debug)]
pub(crate) struct Exact<T>(pub(crate) T);

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Exact<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(ExactVisitor(PhantomData))
    }
}

struct ExactVisitor<T>(PhantomData<T>);

impl<'de, T: Deserialize<'de>> Visitor<'de> for ExactVisitor<T> {
    type Value = Exact<T>;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a JSON object")
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Self::Value, A::Error> {
        T::deserialize(KnownFields::new(None, map)).map(Exact)
    }
}

/// Deserializes a struct from the fields of an object, and fails at one that the struct does not have.
pub(crate) struct KnownFields<'de, A> {
    /// The name of the first field, if it has been read from `map` already.
    first: Option<&'de str>,
    map: A,
    known: &'static [&'static str],
}

impl<'de, A> KnownFields<'de, A> {
    pub(crate) fn new(first: Option<&'de str>, map: A) -> Self {
        Self { first, map, known: &[] }
    }
}

impl<'de, A: MapAccess<'de>> Deserializer<'de> for KnownFields<'de, A> {
    type Error = A::Error;

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, A::Error> {
        Err(A::Error::custom("expected a struct"))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        known: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, A::Error> {
        visitor.visit_map(Self { known, ..self })
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf option unit unit_struct newtype_struct
        seq tuple tuple_struct map enum identifier ignored_any
    }
}

impl<'de, A: MapAccess<'de>> MapAccess<'de> for KnownFields<'de, A> {
    type Error = A::Error;

    #[inline]
    fn next_key_seed<K: DeserializeSeed<'de>>(
        &mut self,
        seed: K,
    ) -> Result<Option<K::Value>, A::Error> {
        let name = if self.first.is_some() { self.first.take() } else { self.map.next_key()? };
        match name {
            None => Ok(None),
            Some(name) if self.known.contains(&name) => {
                seed.deserialize(BorrowedStrDeserializer::new(name)).map(Some)
            }
            Some(name) => Err(A::Error::unknown_field(name, self.known)),
        }
    }

    #[inline]
    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, A::Error> {
        self.map.next_value_seed(seed)
    }
}
