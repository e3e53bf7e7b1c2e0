//! Reads the bindings of an unmodified `wrangler.toml`, `wrangler.json` or `wrangler.jsonc`.
//!
//! wrangler's own rules apply: an environment's bindings replace the top level's, it inherits the migrations and
//! the exports unless it has its own, and its script is `{name}-{environment}` unless it has a name. Everything else in the file
//! is ignored.

use std::collections::BTreeMap;

use jsonc_parser::{ParseOptions, parse_to_serde_value};
use serde::Deserialize;
use serde::de::IgnoredAny;

use tallykeep_http::bindings::{Binding, Bindings, Class};
use tallykeep_primitives::bounds::NAME_BYTES_MAX;

/// Parses the bindings of a wrangler file, for one of its environments or for its top level. Bindings of unsupported
/// classes are omitted. A script with a rate limit binding, or without any supported binding, gets the default binding
/// of each class that it lacks.
///
/// # Errors
/// If the text is not a valid wrangler file in TOML or JSON, the environment does not exist or omits the top level's
/// bindings, a binding appears twice, or a binding names a class that its script deletes.
pub(super) fn parse(text: &str, environment: Option<&str>) -> Result<Bindings, String> {
    let script = WranglerFile::parse(text)?.into_script(environment)?;
    let deleted = script.list_deleted_classes();
    let table = match environment {
        Some(name) => format!("env.{name}.durable_objects.bindings"),
        None => "durable_objects.bindings".to_owned(),
    };
    let mut list: Vec<Binding> = Vec::new();
    let mut left_out = Vec::new();
    for one in &script.durable_objects.bindings {
        let name = one.name.clone();
        let Some(class) = Class::from_name(&one.class_name) else {
            left_out.push(format!("{name} of the class {}", one.class_name));
            continue;
        };
        if name.is_empty() || name.len() > NAME_BYTES_MAX {
            return Err(format!("{table}: a name must have 1 to {NAME_BYTES_MAX} bytes"));
        }
        if list.iter().any(|other| other.name == name) {
            return Err(format!("{table}: the binding {name} appears twice"));
        }
        if one.environment.is_some() {
            return Err(format!(
                "{table}: the binding {name} has an environment; name the script that it is \
                 deployed as instead: script_name = \"SCRIPT-ENVIRONMENT\""
            ));
        }
        // If the file has no name, any script name could refer to its own script.
        let may_be_own =
            one.script_name.is_none() || script.name.is_none() || one.script_name == script.name;
        if may_be_own && let Some(step) = deleted.get(class.name()) {
            let class = class.name();
            return Err(format!(
                "{table}: the binding {name} is of the class {class}, which {step} deletes"
            ));
        }
        let script_name = one.script_name.as_ref().or(script.name.as_ref()).ok_or_else(|| {
            format!("{table}: the binding {name} has no script_name, and the file has no name")
        })?;
        list.push(Binding::new(name, class, script_name));
    }
    if list.is_empty() || script.has_rate_limits() {
        // Cloudflare's `ratelimit` bindings count in a `RateLimiter`, and operators need the admin audit log.
        for default in Bindings::default_for(script.name.as_deref().unwrap_or_default()).iter() {
            if list.iter().all(|one| one.class != default.class && one.name != default.name) {
                script.name.as_ref().ok_or("the file has no name")?;
                list.push(default.clone());
            }
        }
    }
    Ok(Bindings::new(list, left_out))
}

/// The fields of a wrangler file that tallykeep reads.
#[derive(Deserialize)]
struct WranglerFile {
    #[serde(flatten)]
    top: WranglerScript,
    #[serde(default)]
    env: BTreeMap<String, WranglerScript>,
}

/// The top level of a wrangler file, or one of its environments.
#[derive(Deserialize)]
struct WranglerScript {
    name: Option<String>,
    #[serde(default)]
    durable_objects: DurableObjects,
    #[serde(default)]
    ratelimits: Vec<IgnoredAny>,
    #[serde(default)]
    r#unsafe: UnsafeSection,
    migrations: Option<Vec<Migration>>,
    /// The exports, keyed by name. Newer files declare their classes here instead of in `migrations`.
    exports: Option<BTreeMap<String, Export>>,
}

#[derive(Default, Deserialize)]
struct DurableObjects {
    #[serde(default)]
    bindings: Vec<WranglerBinding>,
}

#[derive(Deserialize)]
struct WranglerBinding {
    name: String,
    class_name: String,
    script_name: Option<String>,
    environment: Option<String>,
}

/// The section in which wrangler takes bindings that have no section of their own yet.
#[derive(Default, Deserialize)]
struct UnsafeSection {
    #[serde(default)]
    bindings: Vec<UnsafeBinding>,
}

#[derive(Deserialize)]
struct UnsafeBinding {
    r#type: Option<String>,
}

/// One step in the history of a script's classes.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Migration {
    tag: Option<String>,
    new_classes: Vec<String>,
    new_sqlite_classes: Vec<String>,
    renamed_classes: Vec<RenamedClass>,
    transferred_classes: Vec<TransferredClass>,
    deleted_classes: Vec<String>,
}

#[derive(Deserialize)]
struct RenamedClass {
    from: String,
    to: String,
}

#[derive(Deserialize)]
struct TransferredClass {
    to: String,
}

/// The lifecycle state of an exported class.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Export {
    /// `created`, which is the default, `expecting-transfer`, `deleted`, `renamed` or `transferred`.
    state: Option<String>,
}

impl WranglerFile {
    fn parse(text: &str) -> Result<Self, String> {
        let text = text.trim_start_matches('\u{feff}');
        // TOML begins with neither a brace nor a slash.
        if text.trim_start().starts_with(['{', '/']) {
            parse_to_serde_value(text, &ParseOptions::default()).map_err(|error| error.to_string())
        } else {
            toml::from_str(text).map_err(|error| error.to_string())
        }
    }

    /// Returns the top level, or an environment with the settings that it inherits.
    fn into_script(mut self, environment: Option<&str>) -> Result<WranglerScript, String> {
        let Some(environment) = environment else { return Ok(self.top) };
        let mut own = self.env.remove(environment).ok_or_else(|| {
            let known: Vec<_> = self.env.keys().map(String::as_str).collect();
            let known = if known.is_empty() { "none".into() } else { known.join(", ") };
            format!("there is no env.{environment}; there are: {known}")
        })?;
        if self.top.has_supported_binding() && !own.has_supported_binding() {
            return Err(format!(
                "env.{environment} has no binding that tallykeep serves: an environment does not inherit the top level's"
            ));
        }
        own.exports = own.exports.or(self.top.exports);
        own.migrations = own.migrations.or(self.top.migrations);
        own.name = own.name.or_else(|| Some(format!("{}-{environment}", self.top.name?)));
        Ok(own)
    }
}

/// The classes that a script has deleted or renamed, each with the responsible migration or export.
type DeletedClasses<'a> = BTreeMap<&'a str, String>;

impl WranglerScript {
    /// Returns true if the script binds Cloudflare's rate limiter, in the current form or the earlier one.
    fn has_rate_limits(&self) -> bool {
        let mut earlier = self.r#unsafe.bindings.iter();
        !self.ratelimits.is_empty() || earlier.any(|one| one.r#type.as_deref() == Some("ratelimit"))
    }

    /// Returns true if the script declares a binding that tallykeep serves.
    fn has_supported_binding(&self) -> bool {
        let mut objects = self.durable_objects.bindings.iter();
        self.has_rate_limits() || objects.any(|one| Class::from_name(&one.class_name).is_some())
    }

    fn list_deleted_classes(&self) -> DeletedClasses<'_> {
        let mut classes = DeletedClasses::new();
        for (number, migration) in self.migrations.iter().flatten().enumerate() {
            let which = match &migration.tag {
                Some(tag) => format!("the migration {tag:?}"),
                None => format!("migration {}", number + 1),
            };
            let renamed = &migration.renamed_classes;
            let deleted = renamed.iter().map(|step| &step.from).chain(&migration.deleted_classes);
            classes.extend(deleted.map(|name| (name.as_str(), which.clone())));
            let created = (renamed.iter().map(|step| &step.to))
                .chain(migration.transferred_classes.iter().map(|step| &step.to))
                .chain(&migration.new_classes)
                .chain(&migration.new_sqlite_classes);
            for name in created {
                classes.remove(name.as_str());
            }
        }
        for (name, Export { state }) in self.exports.iter().flatten() {
            match state.as_deref() {
                None | Some("created" | "expecting-transfer") => classes.remove(name.as_str()),
                Some(_) => classes.insert(name, format!("exports.{name}")),
            };
        }
        classes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A typical wrangler.toml, with top-level bindings and a production environment.
    const EXAMPLE: &str = r#"
        # Durable Objects bindings
        [[durable_objects.bindings]]
        name = "RATE_LIMITER"
        class_name = "RateLimiter"
        script_name = "wix-gamma-integration"

        [[durable_objects.bindings]]
        name = "AUDIT_LOGGER"
        class_name = "AuditLogger"
        script_name = "wix-gamma-integration"

        # Migrations
        [[migrations]]
        tag = "v1"
        new_classes = ["RateLimiter", "AuditLogger"]

        [env.production]
        # ...

        [[env.production.durable_objects.bindings]]
        name = "RATE_LIMITER"
        class_name = "RateLimiter"
        script_name = "wix-gamma-integration-prod"

        [[env.production.durable_objects.bindings]]
        name = "AUDIT_LOGGER"
        class_name = "AuditLogger"
        script_name = "wix-gamma-integration-prod"
    "#;

    /// Returns a wrangler file with bindings for `RateLimiter` and `AuditLogger`, followed by
    /// `rest`.
    fn own(rest: &str) -> String {
        format!(
            r#"
            name = "gate"
            main = "src/index.ts"
            compatibility_date = "2024-01-01"
            kv_namespaces = [{{ binding = "KV", id = "1" }}]
            durable_objects.bindings = [
                {{ name = "LIMITS", class_name = "RateLimiter" }},
                {{ name = "LOG", class_name = "AuditLogger" }},
            ]
            {rest}
            "#
        )
    }

    const MIGRATIONS: &str = r#"
        [[migrations]]
        tag = "v1"
        new_classes = ["RateLimiter"]
        new_sqlite_classes = ["AuditLogger"]
    "#;

    fn keys(text: &str, environment: Option<&str>) -> Vec<(String, String)> {
        let bindings = parse(text, environment).unwrap();
        bindings.iter().map(|one| (one.name.clone(), one.unique_key.clone())).collect()
    }

    fn rejection(text: &str, environment: Option<&str>) -> String {
        parse(text, environment).unwrap_err()
    }

    fn pairs(list: [(&str, &str); 2]) -> Vec<(String, String)> {
        list.map(|(name, key)| (name.to_owned(), key.to_owned())).into()
    }

    #[test]
    fn selecting_a_wrangler_environment_returns_its_bindings_instead_of_the_top_level_ones() {
        let top = pairs([
            ("RATE_LIMITER", "wix-gamma-integration-RateLimiter"),
            ("AUDIT_LOGGER", "wix-gamma-integration-AuditLogger"),
        ]);
        assert_eq!(keys(EXAMPLE, None), top);
        let production = pairs([
            ("RATE_LIMITER", "wix-gamma-integration-prod-RateLimiter"),
            ("AUDIT_LOGGER", "wix-gamma-integration-prod-AuditLogger"),
        ]);
        assert_eq!(keys(EXAMPLE, Some("production")), production);
        let bindings = parse(EXAMPLE, None).unwrap();
        let default = Bindings::default_for("wix-gamma-integration");
        for (one, other) in bindings.iter().zip(default.iter()) {
            assert_eq!(one.namespace.id(), other.namespace.id());
            assert_eq!((&one.name, one.class), (&other.name, other.class));
        }
    }

    #[test]
    fn a_binding_without_a_script_name_uses_the_name_of_the_worker() {
        let text = own(MIGRATIONS);
        let top = pairs([("LIMITS", "gate-RateLimiter"), ("LOG", "gate-AuditLogger")]);
        assert_eq!(keys(&text, None), top);
    }

    #[test]
    fn each_wrangler_environment_has_its_own_script_name() {
        let staging = r#"
            [env.staging]
            durable_objects.bindings = [{ name = "LIMITS", class_name = "RateLimiter" }]
            [env.named]
            name = "other"
            durable_objects.bindings = [{ name = "LIMITS", class_name = "RateLimiter" }]
            [env.empty]
        "#;
        let text = own(&format!("{MIGRATIONS}{staging}"));
        let key = |environment| keys(&text, Some(environment))[0].1.clone();
        assert_eq!(key("staging"), "gate-staging-RateLimiter");
        assert_eq!(key("named"), "other-RateLimiter");
        // As in wrangler, an environment does not inherit the top-level bindings, so an empty
        // environment is rejected.
        let empty = rejection(&text, Some("empty"));
        assert!(empty.contains("env.empty has no binding"), "{empty}");
        let unknown = rejection(&text, Some("prod"));
        assert!(unknown.contains("env.prod") && unknown.contains("staging"), "{unknown}");
    }

    #[test]
    fn the_binding_named_rate_limiter_is_the_default_even_if_it_is_not_listed_first() {
        let text = r#"
            name = "gate"
            [durable_objects]
            bindings = [
                { name = "RATE_LIMITER_PROD", class_name = "RateLimiter", script_name = "prod" },
                { name = "RATE_LIMITER", class_name = "RateLimiter", script_name = "dev" },
            ]
        "#;
        let bindings = parse(text, None).unwrap();
        assert_eq!(
            bindings.default_binding(Class::RateLimiter).unwrap().unique_key,
            "dev-RateLimiter"
        );
        assert!(bindings.default_binding(Class::AuditLogger).is_none());
        let own = parse(&own(MIGRATIONS), None).unwrap();
        assert_eq!(own.default_binding(Class::RateLimiter).unwrap().name, "LIMITS");
        assert_eq!(own.default_binding(Class::AuditLogger).unwrap().name, "LOG");
    }

    #[test]
    fn a_binding_is_rejected_if_the_migrations_delete_its_class() {
        let deleted = own(&format!(
            "{MIGRATIONS}[[migrations]]\ntag = \"v2\"\ndeleted_classes = [\"AuditLogger\"]"
        ));
        let deleted = rejection(&deleted, None);
        assert!(deleted.contains("LOG is of the class AuditLogger"), "{deleted}");
        assert!(deleted.contains("which the migration \"v2\" deletes"), "{deleted}");
        let away = r#"renamed_classes = [{ from = "RateLimiter", to = "Old" }]"#;
        let renamed = own(&format!("{MIGRATIONS}[[migrations]]\ntag = \"v2\"\n{away}"));
        assert!(rejection(&renamed, None).contains("\"v2\" deletes"));
        let back = own(r#"
            [[migrations]]
            tag = "v1"
            new_classes = ["Limiter", "AuditLogger"]
            [[migrations]]
            tag = "v2"
            renamed_classes = [{ from = "Limiter", to = "RateLimiter" }]
            "#);
        assert_eq!(keys(&back, None).len(), 2);
        let example = format!("{EXAMPLE}\n[[migrations]]\ndeleted_classes = [\"AuditLogger\"]");
        assert!(rejection(&example, None).contains("migration 2 deletes"));
    }

    #[test]
    fn wrangler_jsonc_is_parsed_and_unsupported_classes_are_skipped() {
        let text = r#"// wrangler.jsonc
            {
              "name": "gate", /* deployed */
              "durable_objects": { "bindings": [
                { "name": "LIMITS", "class_name": "RateLimiter" },
                { "name": "LOG", "class_name": "AuditLogger" },
                { "name": "KEYS", "class_name": "KeyStore" },
              ] },
              "exports": {
                "RateLimiter": { "type": "durable-object", "storage": "sqlite" },
                "AuditLogger": { "type": "durable-object", "state": "created" },
              },
            }"#;
        let both = pairs([("LIMITS", "gate-RateLimiter"), ("LOG", "gate-AuditLogger")]);
        assert_eq!(keys(text, None), both);
        let bindings = parse(text, None).unwrap();
        assert_eq!(bindings.unsupported(), ["KEYS of the class KeyStore"]);
        let deleted = rejection(&text.replace("created", "deleted"), None);
        assert!(deleted.contains("which exports.AuditLogger deletes"), "{deleted}");
    }

    const RATELIMITS: &str = r#"
        [[ratelimits]]
        name = "API"
        namespace_id = "1001"
        simple = { limit = 100, period = 60 }
    "#;

    #[test]
    fn a_wrangler_file_with_only_a_ratelimits_section_gets_the_default_bindings() {
        let defaults = |script: &str| {
            let limiter = format!("{script}-RateLimiter");
            let log = format!("{script}-AuditLogger");
            pairs([("RATE_LIMITER", limiter.as_str()), ("AUDIT_LOGGER", log.as_str())])
        };
        let staging = RATELIMITS.replace("[[", "[[env.staging.");
        let text = format!("name = \"gate\"{RATELIMITS}{staging}[env.empty]");
        assert_eq!(keys(&text, None), defaults("gate"));
        assert_eq!(keys(&text, Some("staging")), defaults("gate-staging"));
        // As in wrangler, an environment does not inherit `ratelimits`.
        assert!(rejection(&text, Some("empty")).contains("does not inherit"));
        let jsonc = r#"// wrangler.jsonc
            { "name": "gate", "ratelimits": [
              { "name": "API", "namespace_id": "1001", "simple": { "limit": 100, "period": 60 } },
            ] }"#;
        assert_eq!(keys(jsonc, None), defaults("gate"));
        assert_eq!(rejection(RATELIMITS, None), "the file has no name");
    }

    #[test]
    fn a_wrangler_file_is_not_rejected_for_a_part_that_the_node_does_not_use() {
        let earlier =
            RATELIMITS.replace("[[ratelimits]]", "[[unsafe.bindings]]\ntype = \"ratelimit\"");
        let other = "[[durable_objects.bindings]]\nname = \"\"\nclass_name = \"Room\"\n";
        let log =
            "[[durable_objects.bindings]]\nname = \"AUDIT_LOGGER\"\nclass_name = \"AuditLogger\"\n";
        for (rest, environment, script) in [
            (String::new(), None, "gate"),
            (earlier.clone(), None, "gate"),
            (format!("{earlier}{log}"), None, "gate"),
            (other.to_owned(), None, "gate"),
            (format!("{other}[env.test]"), Some("test"), "gate-test"),
            (format!("{log}{}", earlier.replace("[[", "[[env.test.")), Some("test"), "gate-test"),
        ] {
            let mut keys = keys(&format!("name = \"gate\"\n{rest}"), environment);
            keys.sort();
            let (log, limiter) = (format!("{script}-AuditLogger"), format!("{script}-RateLimiter"));
            assert_eq!(keys, pairs([("AUDIT_LOGGER", &log), ("RATE_LIMITER", &limiter)]), "{rest}");
        }
        let export = "[exports.Cached]\ntype = \"worker\"\n";
        for rest in [String::new(), export.to_owned(), format!("{MIGRATIONS}{export}")] {
            assert_eq!(keys(&own(&rest), None), keys(&own(MIGRATIONS), None));
        }
    }

    #[test]
    fn an_environment_with_exports_inherits_the_migrations() {
        let text = own(r#"
            migrations = [{ tag = "v2", deleted_classes = ["RateLimiter"] }]
            [env.test]
            exports.Cached.type = "worker"
            durable_objects.bindings = [{ name = "LIMITS", class_name = "RateLimiter" }]
        "#);
        assert!(rejection(&text, Some("test")).contains("\"v2\" deletes"));
    }

    #[test]
    fn a_wrangler_ratelimits_section_adds_the_default_rate_limiter_binding_only_if_none_exists() {
        // Both files already bind `RateLimiter` and `AuditLogger`, so adding `RATELIMITS` must not
        // change their bindings.
        for text in [own(MIGRATIONS), EXAMPLE.to_owned()] {
            assert_eq!(keys(&format!("{text}{RATELIMITS}"), None), keys(&text, None));
        }
        let text = own(&format!("{MIGRATIONS}{RATELIMITS}")).replace("RateLimiter", "Counter");
        let both = pairs([("LOG", "gate-AuditLogger"), ("RATE_LIMITER", "gate-RateLimiter")]);
        assert_eq!(keys(&text, None), both);
        assert_eq!(parse(&text, None).unwrap().unsupported(), ["LIMITS of the class Counter"]);
    }

    #[test]
    fn invalid_wrangler_files_are_rejected() {
        assert!(rejection("name = ", None).contains("TOML"));
        let one = r#"[[durable_objects.bindings]]
            name = "A"
            class_name = "RateLimiter"
            script_name = "gate"
            "#;
        let twice = rejection(&one.repeat(2), None);
        assert_eq!(twice, "durable_objects.bindings: the binding A appears twice");
        let elsewhere = format!("{one}environment = \"production\"");
        assert!(rejection(&elsewhere, None).contains("script_name = "));
        assert!(rejection("{\"name\": }", None).contains("line 1"));
        let nameless = one.replace("script_name = \"gate\"", "");
        let nameless = format!("{nameless}[[migrations]]\nnew_classes = [\"RateLimiter\"]");
        assert!(rejection(&nameless, None).contains("no script_name"));
    }
}
