//! The JSON Schema of [`Settings`], which schemars derives from the fields' types, attributes and doc comments.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use schemars::JsonSchema;
use schemars::generate::SchemaSettings;
use serde::{Deserialize, Serialize};
use toml::Value;

use tallykeep_primitives::duration;

use super::{Settings, ensure};

/// A duration in ms. Its `range` bounds are also in ms. In a configuration file it is a string, such as `"30d"` or
/// `"1h 30m"`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(try_from = "String", into = "String")]
#[schemars(!try_from, !into, extend("format" = "duration"))]
pub struct Millis(pub u64);

impl TryFrom<String> for Millis {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        duration::parse_ms(&text).map(Self)
    }
}

impl From<Millis> for String {
    fn from(Millis(ms): Millis) -> Self {
        duration::format_ms(ms)
    }
}

/// The JSON Schema of a setting or a table.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Schema {
    /// The field's doc comment.
    pub description: String,
    pub default: serde_json::Value,
    /// The inclusive lower bound of a number, of a string's length in bytes, or of a list's length. `maximum` is
    /// inclusive too.
    #[serde(alias = "minLength", alias = "minItems")]
    minimum: Option<f64>,
    #[serde(alias = "maxLength", alias = "maxItems")]
    pub maximum: Option<f64>,
    /// The keys that a table must have, in the order of its fields.
    pub required: Vec<String>,
    /// The JSON type name or, for an `Option`, a list of that name and `null`.
    r#type: serde_json::Value,
    format: String,
    properties: BTreeMap<String, Schema>,
    items: Option<Box<Schema>>,
}

/// The type of a setting's value in the configuration file.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Boolean,
    Number,
    Duration,
    String,
    Strings,
    Table,
    Tables,
}

/// Checks each setting against its bounds. The error names the first setting that is out of bounds.
pub(super) fn check_bounds(settings: &Settings) -> Result<(), String> {
    let value = Value::try_from(settings).map_err(|error| error.to_string())?;
    Schema::root().check_value("", &value)
}

impl Schema {
    pub fn root() -> &'static Self {
        static SCHEMA: LazyLock<Schema> = LazyLock::new(|| {
            let options = SchemaSettings::default().with(|all| all.inline_subschemas = true);
            let schema = options.into_generator().into_root_schema_for::<Settings>();
            serde_json::from_value(schema.to_value()).expect("a test reads it")
        });
        &SCHEMA
    }

    pub fn kind(&self) -> Kind {
        match self.r#type.get(0).unwrap_or(&self.r#type).as_str() {
            _ if self.format == "duration" => Kind::Duration,
            Some("boolean") => Kind::Boolean,
            Some("integer" | "number") => Kind::Number,
            Some("object") => Kind::Table,
            Some("array") if self.item_schema().properties.is_empty() => Kind::Strings,
            Some("array") => Kind::Tables,
            _ => Kind::String,
        }
    }

    /// Returns the item schema if this is a list, and otherwise this schema.
    pub fn item_schema(&self) -> &Self {
        self.items.as_deref().unwrap_or(self)
    }

    /// Returns the settings and subtables of this table: first the required ones, then the others sorted by name.
    pub fn fields(&self) -> impl Iterator<Item = (&String, &Self)> {
        let required = self.required.iter().filter_map(|key| self.properties.get_key_value(key));
        required.chain(self.properties.iter().filter(|(key, _)| !self.required.contains(key)))
    }

    /// Returns all settings and tables nested in the table `name`, with dotted names such as `tls.peers.ca`. With
    /// `within_lists`, the fields of list items are included.
    pub fn descendants(&self, name: &str, within_lists: bool) -> Vec<(String, &Self)> {
        let mut all = Vec::new();
        for (key, field) in if within_lists { self.item_schema() } else { self }.fields() {
            all.push((dotted_name(name, key), field));
            all.extend(field.descendants(&dotted_name(name, key), within_lists));
        }
        all
    }

    /// Returns the lower bound, unless it is the implicit 0 of an unsigned integer.
    pub fn explicit_minimum(&self) -> Option<f64> {
        self.minimum.filter(|min| *min > 0.0)
    }

    /// Describes the bounds in words, such as `from 1s to 5m` or `at most 8 items`.
    pub fn describe_bounds(&self) -> Option<String> {
        let show = |bound: f64| match self.kind() {
            Kind::Duration => duration::format_ms(bound as u64),
            _ => bound.to_string(),
        };
        let (range, last) = match (self.minimum, self.maximum) {
            (Some(min), Some(max)) => (format!("from {} to {}", show(min), show(max)), max),
            (None, Some(max)) => (format!("at most {}", show(max)), max),
            (_, None) => {
                self.explicit_minimum().map(|min| (format!("at least {}", show(min)), min))?
            }
        };
        let plural = if last == 1.0 { "" } else { "s" };
        Some(match self.kind() {
            Kind::String => format!("{range} byte{plural}"),
            Kind::Strings | Kind::Tables => format!("{range} item{plural}"),
            _ => range,
        })
    }

    fn check_value(&self, name: &str, value: &Value) -> Result<(), String> {
        let (verb, size) = match value {
            Value::Integer(number) => ("be", *number as f64),
            Value::Float(number) => ("be", *number),
            Value::String(text) if self.kind() == Kind::Duration => {
                ("be", duration::parse_ms(text)? as f64)
            }
            Value::String(text) => ("have", text.len() as f64),
            Value::Array(items) => {
                if let Some(schema) = &self.items {
                    for (index, item) in items.iter().enumerate() {
                        schema.check_value(&format!("{name}[{index}]"), item)?;
                    }
                }
                ("have", items.len() as f64)
            }
            Value::Table(table) => {
                return (table.iter()).try_for_each(|(key, value)| {
                    self.properties[key].check_value(&dotted_name(name, key), value)
                });
            }
            Value::Boolean(_) | Value::Datetime(_) => return Ok(()),
        };
        // NaN fails both comparisons, and so is rejected.
        let is_within = self.minimum.is_none_or(|min| size >= min)
            && self.maximum.is_none_or(|max| size <= max);
        ensure(is_within, || {
            format!("{name} must {verb} {}", self.describe_bounds().unwrap_or_default())
        })
    }
}

fn dotted_name(table: &str, key: &str) -> String {
    if table.is_empty() { key.to_owned() } else { format!("{table}.{key}") }
}
