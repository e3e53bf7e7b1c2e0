//! Generates values from a type's `Deserialize` implementation, so that no variant or field can be forgotten.
//!
//! A `bool` or an `Option` is treated like an enum of two variants, as in bincode. So two builds generate the same bytes
//! for as long as their layouts agree. The samples depend on which values are generated.

use std::any::type_name;

use serde::de::value::Error;
use serde::de::{self, DeserializeOwned, DeserializeSeed, IntoDeserializer, Visitor};

/// The value of all integers but bytes.
const NUMBER: u8 = 100;
/// The value of all strings. It is valid both as a name and as a public key.
const TEXT: &str = "AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA=";

/// Returns a value for each variant of each enum, at every place in `T` where that enum occurs.
pub(super) fn generate<T: DeserializeOwned>() -> Vec<T> {
    let mut values = Vec::new();
    let mut pending = vec![Vec::new()];
    while let Some(choices) = pending.pop() {
        let mut generator = Generator { choices, ..Generator::default() };
        let value = T::deserialize(&mut generator);
        values.push(value.unwrap_or_else(|error| panic!("{}: {error}", type_name::<T>())));
        pending.extend(generator.alternatives.into_iter().rev());
    }
    values
}

#[derive(Default)]
struct Generator {
    /// The variants of the first enums. All later enums get their first variant.
    choices: Vec<usize>,
    /// The variants of the enums so far.
    chosen: Vec<usize>,
    /// The `choices` for further values. Only enums inside the last choice are varied, which avoids combinations.
    alternatives: Vec<Vec<usize>>,
    is_past_last_choice: bool,
    /// The enums that enclose the current value. An enum is not varied inside itself.
    enclosing: Vec<&'static str>,
}

impl Generator {
    fn choose<T>(&mut self, variants: usize, build: impl FnOnce(&mut Self, usize) -> T) -> T {
        let position = self.chosen.len();
        let choice = self.choices.get(position).copied();
        let is_recursive = self.enclosing.contains(&type_name::<T>());
        if choice.is_none() && !self.is_past_last_choice && !is_recursive {
            let others = (1..variants).map(|variant| [&self.chosen[..], &[variant]].concat());
            self.alternatives.extend(others);
        }
        let variant = choice.unwrap_or(0);
        self.chosen.push(variant);
        self.enclosing.push(type_name::<T>());
        let value = build(self, variant);
        self.enclosing.pop();
        self.is_past_last_choice |= position + 1 == self.choices.len();
        value
    }
}

/// Defines methods that end in a visitor, each as `name(other parameters) => result;`.
macro_rules! visit {
    ($self:ident, $visitor:ident: $($method:ident($($name:tt: $type:ty),*) => $result:expr;)*) => {$(
        fn $method<V: Visitor<'de>>($self, $($name: $type,)* $visitor: V) -> Result<V::Value, Error> {
            $result
        }
    )*};
}

type Names = &'static [&'static str];

impl<'de> de::Deserializer<'de> for &mut Generator {
    type Error = Error;

    serde::forward_to_deserialize_any! {
        i8 i16 i32 i64 i128 u16 u32 u64 u128 f32 f64 char unit_struct identifier ignored_any
    }

    visit! { self, visitor:
        deserialize_any() => visitor.visit_u8(NUMBER);
        deserialize_u8() => visitor.visit_u8(1);
        deserialize_unit() => visitor.visit_unit();
        deserialize_str() => visitor.visit_str(TEXT);
        deserialize_string() => visitor.visit_str(TEXT);
        // An array takes only as many bytes as it needs.
        deserialize_bytes() => visitor.visit_seq(Items(self, 32));
        deserialize_byte_buf() => visitor.visit_seq(Items(self, 32));
        deserialize_seq() => visitor.visit_seq(Items(self, 1));
        deserialize_map() => visitor.visit_map(Items(self, 1));
        deserialize_tuple(length: usize) => visitor.visit_seq(Items(self, length));
        deserialize_tuple_struct(_: &str, length: usize) => visitor.visit_seq(Items(self, length));
        deserialize_struct(_: &str, fields: Names) => visitor.visit_seq(Items(self, fields.len()));
        deserialize_newtype_struct(_: &str) => visitor.visit_newtype_struct(self);
        deserialize_bool() => self.choose(2, |_, variant| visitor.visit_bool(variant == 1));
        deserialize_option() => self.choose(2, |generator, variant| match variant {
            0 => visitor.visit_none(),
            _ => visitor.visit_some(generator),
        });
        deserialize_enum(_: &str, variants: Names) => {
            self.choose(variants.len(), |generator, _| visitor.visit_enum(generator))
        };
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}

impl<'de> de::EnumAccess<'de> for &mut Generator {
    type Error = Error;
    type Variant = Self;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self), Error> {
        let variant = *self.chosen.last().unwrap();
        seed.deserialize(variant.into_deserializer()).map(|variant| (variant, self))
    }
}

impl<'de> de::VariantAccess<'de> for &mut Generator {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        Ok(())
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, Error> {
        seed.deserialize(self)
    }

    visit! { self, visitor:
        tuple_variant(length: usize) => visitor.visit_seq(Items(self, length));
        struct_variant(fields: Names) => visitor.visit_seq(Items(self, fields.len()));
    }
}

/// A sequence or a map, with the number of its remaining items.
struct Items<'a>(&'a mut Generator, usize);

impl<'de> de::SeqAccess<'de> for Items<'_> {
    type Error = Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Error> {
        let Some(remaining) = self.1.checked_sub(1) else { return Ok(None) };
        self.1 = remaining;
        seed.deserialize(&mut *self.0).map(Some)
    }
}

impl<'de> de::MapAccess<'de> for Items<'_> {
    type Error = Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Error> {
        de::SeqAccess::next_element_seed(self, seed)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Error> {
        seed.deserialize(&mut *self.0)
    }
}
