//! Where settings come from: options override environment variables, which override the file.
//!
//! Variables and options are written into the parsed file before it is deserialized. So one set of rules applies to all
//! three, and errors in the file keep their line numbers.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::{env, fs};

use toml::Spanned;
use toml::de::{DeTable, DeValue, Deserializer};

use tallykeep_primitives::error::reword_serde_error;

use super::schema::{Kind, Schema};
use super::{Settings, SettingsError};

/// Prefix of the environment variables that override settings. An unknown variable with this prefix is an error. The
/// double underscore keeps other variables from matching, such as `TALLYKEEP_TOKEN`, `TALLYKEEP_DATA`, and the
/// `TALLYKEEP_PORT` that Kubernetes sets.
const PREFIX: &str = "TALLYKEEP__";

/// The source span of values that do not come from the file.
const NO_SPAN: Range<usize> = usize::MAX..usize::MAX;

/// The options of all commands that read a node's settings.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct Overrides {
    /// The node's id, instead of the one in the configuration.
    #[arg(long, value_name = "ID")]
    pub id: Option<u64>,
    /// The node's data directory, instead of the one in the configuration.
    #[arg(long, value_name = "DIR")]
    pub data: Option<PathBuf>,
}

/// A setting from an environment variable or a command-line option. It does not implement `Debug`, because the value
/// may contain a secret by mistake.
pub(super) struct Override {
    /// The name of the environment variable or option.
    origin: String,
    /// The dotted name of the setting, such as `tls.peers.ca`.
    name: String,
    kind: Kind,
    /// The value: unquoted for a string or a duration, and in TOML syntax for any other type.
    value: String,
}

impl Settings {
    /// Reads a node's file, and applies the environment and `overrides`.
    ///
    /// # Errors
    /// If the file cannot be read, if a setting is unknown, missing or out of bounds, or if settings contradict each
    /// other.
    pub fn load(path: &Path, overrides: Overrides) -> Result<Self, SettingsError> {
        let text = fs::read_to_string(path)
            .map_err(|error| SettingsError::in_file(path, error.to_string()))?;
        let environment = env::vars_os().collect();
        let mut given = read_env_overrides(&environment)?;
        let id = overrides.id.map(|id| ("id", Kind::Number, id.to_string()));
        let data =
            overrides.data.as_ref().map(|to| ("data", Kind::String, to.display().to_string()));
        for (name, kind, value) in id.into_iter().chain(data) {
            given.retain(|other| other.name != name);
            let origin = format!("--{name}");
            given.push(Override { origin, name: name.to_owned(), kind, value });
        }
        log_variables(&environment, &given);
        let settings = Self::parse(path, &text, &given)?;
        let recovery_file = Some(path.with_file_name(super::RECOVERY_FILE));
        // Like any argument, `--data` is relative to the working directory.
        Ok(Self { data: overrides.data.unwrap_or(settings.data), recovery_file, ..settings })
    }

    /// Parses `text` as if it were the file at `path`, and applies the environment.
    pub(crate) fn from_text(path: &Path, text: &str) -> Result<Self, SettingsError> {
        Self::parse(path, text, &read_env_overrides(&env::vars_os().collect())?)
    }

    /// Parses `text`, the contents of the file at `path`, applies `overrides`, and validates the result.
    pub(super) fn parse(
        path: &Path,
        text: &str,
        overrides: &[Override],
    ) -> Result<Self, SettingsError> {
        let in_file = |mut error: toml::de::Error| {
            error.set_input(Some(text));
            SettingsError::in_file(path, reword_serde_error(&error.to_string()))
        };
        let mut file = DeTable::parse(text).map_err(in_file)?;
        for one in overrides {
            one.apply_to(file.get_mut())?;
        }
        let parsed = serde_path_to_error::deserialize(Deserializer::from(file));
        let mut settings: Self = parsed.map_err(|error| {
            let at = error.path().to_string();
            let error = error.into_inner();
            // A table that was created only by overrides may lack a required setting.
            let is_made = error.span() == Some(NO_SPAN);
            let is_cause = |one: &&Override| {
                is_nested_setting(&at, &one.name) || (is_made && is_nested_setting(&one.name, &at))
            };
            match overrides.iter().find(is_cause) {
                Some(one) => one.error(format!(
                    "{at}: {}",
                    strip_quoted_value(&reword_serde_error(error.message()))
                )),
                None => in_file(error),
            }
        })?;
        settings.validate().map_err(|message| {
            let mut origins = vec![path.display().to_string()];
            origins.extend(overrides.iter().map(|one| one.origin.clone()));
            SettingsError { origin: origins.join(", "), message }
        })?;
        settings.resolve_paths(path.parent().unwrap_or(Path::new("")));
        Ok(settings)
    }
}

impl Override {
    /// Sets the value in a parsed file, and creates any missing parent tables.
    fn apply_to<'a>(&'a self, mut table: &mut DeTable<'a>) -> Result<(), SettingsError> {
        let value = match self.kind {
            Kind::String | Kind::Duration => {
                Spanned::new(NO_SPAN, DeValue::String(self.value.as_str().into()))
            }
            _ => DeValue::parse(&self.value).map_err(|_| {
                let expected = match self.kind {
                    Kind::Boolean => "true or false",
                    Kind::Number => "a number",
                    Kind::Strings => r#"a list in TOML, such as ["a", "b"]"#,
                    _ => r#"a list of tables in TOML, such as [{ key = "value" }]"#,
                };
                self.error(format!("expected {expected}"))
            })?,
        };
        let mut keys = self.name.split('.').map(|key| Spanned::new(NO_SPAN, key.into()));
        let last = keys.next_back().expect("a split has a part");
        for key in keys {
            let empty = Spanned::new(NO_SPAN, DeValue::Table(DeTable::new()));
            match table.entry(key).or_insert(empty).get_mut() {
                DeValue::Table(inner) => table = inner,
                // The file has a value that is not a table here. The deserializer reports that error.
                _ => return Ok(()),
            }
        }
        table.insert(last, value);
        Ok(())
    }

    fn error(&self, message: String) -> SettingsError {
        SettingsError { origin: self.origin.clone(), message }
    }
}

/// Returns the environment variable for a setting, such as `TALLYKEEP__RAFT__HEARTBEAT_MS` for `raft.heartbeat_ms`.
pub(super) fn env_var_name(name: &str) -> String {
    format!("{PREFIX}{}", name.replace('.', "__").to_uppercase())
}

/// Maps each environment variable to the name and kind of its setting. A list of tables is one setting.
fn known_variables() -> BTreeMap<String, (String, Kind)> {
    let all = Schema::root().descendants("", false).into_iter();
    let settings = all.filter(|(_, setting)| setting.kind() != Kind::Table);
    settings.map(|(name, setting)| (env_var_name(&name), (name, setting.kind()))).collect()
}

/// Extracts the overrides from an environment. Fails if a variable with the prefix is unknown, empty or not UTF-8.
pub(super) fn read_env_overrides(
    environment: &BTreeMap<OsString, OsString>,
) -> Result<Vec<Override>, SettingsError> {
    let known = known_variables();
    let mut given = Vec::new();
    for (variable, value) in environment {
        let origin = variable.to_string_lossy().into_owned();
        if !origin.starts_with(PREFIX) {
            continue;
        }
        let Some((name, kind)) = known.get(&origin).cloned() else {
            let upper = origin.to_uppercase();
            let distances = known.keys().map(|known| (strsim::osa_distance(known, &upper), known));
            let message = match distances.min() {
                Some((..=3, similar)) => format!("unknown setting; did you mean {similar}?"),
                _ => "unknown setting; `tallykeep config settings` lists all".to_owned(),
            };
            return Err(SettingsError { origin, message });
        };
        let Some(value) = value.to_str().filter(|value| !value.is_empty()) else {
            let message =
                "the value is empty or not UTF-8; correct it, or unset the variable".into();
            return Err(SettingsError { origin, message });
        };
        given.push(Override { origin, name, kind, value: value.to_owned() });
    }
    Ok(given)
}

/// Logs the names of the environment variables that override settings. Warns about variables that name a setting but
/// start with `TALLYKEEP_` instead of `TALLYKEEP__`. Values are never logged.
fn log_variables(environment: &BTreeMap<OsString, OsString>, overrides: &[Override]) {
    for (variable, (name, _)) in known_variables() {
        let similar = variable.replacen("__", "_", 1);
        match overrides.iter().find(|one| one.name == name) {
            Some(one) if one.origin == variable => tracing::info!("{name} is set by {variable}"),
            None if environment.contains_key(OsStr::new(&similar)) => {
                tracing::warn!("{similar} is ignored; to set {name}, use {variable}");
            }
            _ => {}
        }
    }
}

/// Returns true if the setting `name` is `outer` or nested in it, as `nodes[0].id` is nested in `nodes`.
fn is_nested_setting(name: &str, outer: &str) -> bool {
    name.strip_prefix(outer).is_some_and(|rest| rest.is_empty() || rest.starts_with(['.', '[']))
}

/// Removes the value from a serde message such as `invalid type: string "…", expected an array`.
fn strip_quoted_value(message: &str) -> &str {
    message.rfind(", expected ").map_or(message, |at| &message[at + ", ".len()..])
}
