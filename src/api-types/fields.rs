//! Finds the field names of a request's type, for the error about an unknown field.
//!
//! serde reveals a struct's fields only to a deserializer. So the type is deserialized from a pretended document that contains
//! nothing but the path to the struct.

use std::cell::Cell;
use std::iter::once;

use serde::de::value::{Error, MapDeserializer, SeqDeserializer};
use serde::de::{Deserialize, Deserializer, Error as _, IntoDeserializer, Visitor};

type Fields = &'static [&'static str];

/// Returns the fields of the struct at `path` in `T`, such as `overrides.tokens`. Returns none if there is no such struct.
pub(crate) fn list_fields<'de, T: Deserialize<'de>>(path: &str) -> Fields {
    let found = Cell::default();
    drop(T::deserialize(Probe { path, found: &found }));
    found.get()
}

#[derive(Clone, Copy)]
struct Probe<'a> {
    path: &'a str,
    found: &'a Cell<Fields>,
}

impl<'de> Deserializer<'de> for Probe<'_> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let (key, path) = self.path.split_once('.').unwrap_or((self.path, ""));
        let child = Self { path, ..self };
        match key {
            "" => Err(Error::custom("the path has ended")),
            _ if key.parse::<usize>().is_ok() => {
                visitor.visit_seq(SeqDeserializer::new(once(child)))
            }
            _ => visitor.visit_map(MapDeserializer::new(once((key, child)))),
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_some(self)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        fields: Fields,
        visitor: V,
    ) -> Result<V::Value, Error> {
        if self.path.is_empty() {
            self.found.set(fields);
        }
        self.deserialize_any(visitor)
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf unit unit_struct newtype_struct seq
        tuple tuple_struct map enum identifier ignored_any
    }
}

impl IntoDeserializer<'_> for Probe<'_> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}
