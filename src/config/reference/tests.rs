use std::ffi::OsString;
use std::fs;
use std::path::Path;

use toml::Value;

use super::*;
use crate::config::Settings;
use crate::config::sources::{env_var_name, read_env_overrides};
use crate::config::tests::parse;

/// A configuration file that contains every setting.
const FULL: &str = r#"
    cluster = "full"
    id = 1
    data = "/data"
    http_listen = "0.0.0.0:7001"
    peer_listen = "0.0.0.0:7101"
    wrangler = "/etc/wrangler.toml"
    environment = "production"
    retention = "36h"
    retention_locked = true
    snapshot_log_bytes = 1000000
    version_max = 5
    connections_per_address_max = 7
    drain_timeout = "5s"
    allowed_hosts = ["tally.example"]
    standard_headers = "draft-12"
    insecure = true
    bootstrap = false
    policies = [{ binding = "LIMITS", type = "wix", limits = ["1/1500ms"] }]
    quotas = [{ binding = "LIMITS", object_max_bytes = 70000, objects_max = 8 }]
    nodes = [
        { id = 1, http = "one.example:7001", peer = "one.example:7101" },
        { id = 2, http = "two.example:7001", peer = "two.example:7101" },
    ]
    raft = { heartbeat_ms = 80, election_min_ms = 400, election_max_ms = 900 }
    idempotency = { retention = "7d", responses_max = 5 }
    storage = { block_cache_bytes = 2000000, write_buffer_bytes = 3000000, limiter_cache_bytes = 2500000, disk_reserve_bytes = 4 }
    tls.ca = { certificate = "/c", key = "/k", lifetime = "1h" }
    tls.peers = { ca = "/c", certificate = "/p", key = "/k" }
    tls.clients = { certificate = "/p", key = "/k" }
    archive.url = "file:///archive"
    backups = { url = "file:///backups", interval = "1h", keep = 3 }
    ledger.interval = "7s"
    ledger.recovery_key = "prod/recovery+01234567+BA"
    ledger.witnesses = [{ url = "https://witness.example", key = "witness.example+01234567+BA" }]
    auth = { operator_sha256 = ["00112233445566778899aabbccddeeff00112233445566778899aabbccddeeff"], operator_token_file = "/t", record_reads = true }
    telemetry = { endpoint = "http://collector:4318", ca = "/c", sampling_ratio = 0.5, slow_request = "5s" }
"#;

/// Returns the value of the named setting in a file. For a list of tables, uses the first table.
fn value<'a>(file: &'a mut Value, name: &str) -> &'a mut Value {
    name.split('.').fold(file, |table, key| {
        let table = if table.is_array() { &mut table[0] } else { table };
        table.get_mut(key).unwrap_or_else(|| panic!("add {name} to FULL"))
    })
}

#[test]
fn a_setting_outside_its_documented_bounds_is_rejected() {
    let mut checked = 0;
    for (name, setting) in Schema::root().descendants("", true) {
        let of_size: fn(u64) -> Value = match setting.kind() {
            Kind::Number => |number| Value::Integer(number.try_into().unwrap()),
            Kind::Duration => |ms| format!("{ms}ms").into(),
            Kind::String => |bytes| "x".repeat(bytes.try_into().unwrap()).into(),
            _ => continue,
        };
        let is_rejected = |size: f64| {
            let mut file: Value = toml::from_str(FULL).unwrap();
            *value(&mut file, &name) = of_size(size as u64);
            // Match only the out-of-bounds error. Parsing can also fail because the value conflicts
            // with another setting.
            parse(&toml::to_string(&file).unwrap()).is_err_and(|error| {
                error.replace("[0]", "").starts_with(&format!("{name} must"))
                    && error.ends_with(&setting.describe_bounds().unwrap())
            })
        };
        for (bound, beyond) in [(setting.explicit_minimum(), -1.0), (setting.maximum, 1.0)] {
            let Some(bound) = bound else { continue };
            assert!(!is_rejected(bound) && is_rejected(bound + beyond), "{name}: {bound}");
            checked += 1;
        }
    }
    assert!(checked > 20, "only {checked} bounds");
}

#[test]
fn every_setting_can_be_given_by_the_environment() {
    let mut file: Value = toml::from_str(FULL).unwrap();
    let settings = Schema::root().descendants("", false).into_iter();
    let settings = settings.filter(|(_, setting)| setting.kind() != Kind::Table);
    let environment = settings.map(|(name, _)| {
        let text = match value(&mut file, &name) {
            Value::String(text) => text.clone(),
            other => other.to_string(),
        };
        (OsString::from(env_var_name(&name)), OsString::from(text))
    });
    let given = read_env_overrides(&environment.collect()).unwrap();
    assert_eq!(Settings::parse(Path::new("node.toml"), "", &given), Ok(parse(FULL).unwrap()));
}

#[test]
fn effective_settings_round_trip_through_toml() {
    let dev = Settings::for_development("/data".into(), "127.0.0.1:7001".parse().unwrap());
    let dev = Settings { peer_listen: None, ..dev };
    for settings in [dev, parse(FULL).unwrap()] {
        let file = settings.to_toml().unwrap();
        let again = parse(&file).unwrap_or_else(|error| panic!("{error}\n{file}"));
        assert_eq!(again.to_toml().unwrap(), file);
        // Ignore the listen addresses in the comparison. The original file may omit them, but
        // `to_toml` always writes them.
        let expected = Settings {
            http_listen: again.http_listen.clone(),
            peer_listen: again.peer_listen.clone(),
            ..settings
        };
        assert_eq!(again, expected);
    }
}

#[test]
fn the_settings_reference_matches_the_schema() {
    const BEGIN: &str = "<!-- from here it is what `tallykeep config settings` prints -->\n\n";
    const END: &str = "\n<!-- to here -->";
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/reference/settings.md");
    let text = fs::read_to_string(&path).unwrap();
    let (before, rest) = text.split_once(BEGIN).unwrap();
    let (documented, after) = rest.split_once(END).unwrap();
    // With `UPDATE_GOLDENFILES` set, regenerate the reference page.
    if std::env::var("UPDATE_GOLDENFILES").as_deref() == Ok("1") {
        fs::write(&path, format!("{before}{BEGIN}{}{END}{after}", render_reference())).unwrap();
        return;
    }
    assert_eq!(
        documented,
        render_reference(),
        "UPDATE_GOLDENFILES=1 writes docs/reference/settings.md"
    );
}

#[test]
fn byte_sizes_are_formatted_in_the_largest_fitting_unit() {
    assert_eq!(format_size(1 << 26).as_deref(), Some("64 MiB"));
    assert_eq!(format_size(1000), None);
}
