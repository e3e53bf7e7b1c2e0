//! Tests `tallykeep config`, which validates a configuration and prints the effective settings without starting a node.

use std::fs;
use std::path::Path;
use std::process::{Command, Output};

const FILE: &str = r#"cluster = "test"
id = 1
data = "data"

[[nodes]]
id = 1
http = "127.0.0.1:7001"
peer = "127.0.0.1:7101"
"#;

/// Environment variables, with their values.
type Variables<'a> = &'a [(&'a str, &'a str)];

fn tallykeep(arguments: &[&str], variables: Variables) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_tallykeep"));
    command.args(arguments).envs(variables.iter().copied()).output().expect("the program starts")
}

fn check(path: &Path, options: &[&str]) -> Output {
    check_with(path, options, &[])
}

fn check_with(path: &Path, options: &[&str], variables: Variables) -> Output {
    tallykeep(&[&["config", "check", path.to_str().unwrap()], options].concat(), variables)
}

/// Runs `config check`, which must succeed, and returns the effective settings and stderr.
fn read_effective_settings(
    path: &Path,
    options: &[&str],
    variables: Variables,
) -> (serde_json::Value, String) {
    let output = check_with(path, &[&["--json"], options].concat(), variables);
    let log = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(0), "{log}");
    (serde_json::from_slice(&output.stdout).unwrap(), log)
}

/// Writes an invalid configuration, asserts that `config check` fails with empty stdout, and returns stderr.
fn config_error(path: &Path, text: &str) -> String {
    fs::write(path, text).unwrap();
    let output = check(path, &[]);
    assert_eq!(output.status.code(), Some(1), "{text}");
    assert!(output.stdout.is_empty(), "{text}");
    String::from_utf8(output.stderr).unwrap()
}

#[test]
fn config_check_prints_effective_settings_as_a_reusable_configuration_file() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("node.toml");
    fs::write(&path, FILE).unwrap();
    let output = check(&path, &[]);
    assert_eq!(output.status.code(), Some(0));
    let text = String::from_utf8(output.stdout).unwrap();
    for line in
        ["cluster = \"test\"", "disk_reserve_bytes = 1073741824", "[raft]", "election_max_ms = 450"]
    {
        assert!(text.lines().any(|printed| printed == line), "no {line} in\n{text}");
    }
    let printed_path = directory.path().join("again.toml");
    fs::write(&printed_path, &text).unwrap();
    assert_eq!(
        read_effective_settings(&path, &[], &[]).0,
        read_effective_settings(&printed_path, &[], &[]).0
    );

    let (json, _) = read_effective_settings(&path, &["--data", "/elsewhere"], &[]);
    assert_eq!(json["data"], "/elsewhere");
    assert_eq!(json["nodes"][0]["peer"], "127.0.0.1:7101");
    assert!(!directory.path().join("data").exists(), "the data directory was created");
}

#[test]
fn invalid_settings_are_reported_with_their_location() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("node.toml");
    for (text, expected) in [
        (FILE.replace("id = 1\ndata", "id = \"one\"\ndata"), "line 2"),
        (FILE.replace("data =", "dat ="), "line 3"),
        (format!("retention = \"1ms\"\n{FILE}"), "retention must be from"),
        (format!("wrangler = \"none.toml\"\n{FILE}"), "none.toml"),
        (format!("http_listen = \"0.0.0.0:7001\"\n{FILE}"), "0.0.0.0:7001"),
        (format!("{FILE}\n[tls.clients]\ncertificate = \"none.crt\"\nkey = \"none.key\""), "none."),
    ] {
        let stderr = config_error(&path, &text);
        assert!(stderr.contains(expected) && stderr.contains("node.toml"), "{text}\n{stderr}");
    }
    fs::write(&path, format!("http_listen = \"0.0.0.0:7001\"\n{FILE}")).unwrap();
    assert_eq!(check(&path, &["--insecure"]).status.code(), Some(0));
    fs::remove_file(&path).unwrap();
    assert_eq!(check(&path, &[]).status.code(), Some(1));
    assert_eq!(tallykeep(&["config", "check"], &[]).status.code(), Some(2));
}

#[test]
fn command_line_options_override_environment_variables_which_override_the_config_file() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("node.toml");
    fs::write(&path, format!("{FILE}[raft]\nheartbeat_ms = 10\nelection_max_ms = 900\n")).unwrap();
    let nodes = r#"[{ id = 2, http = "[::1]:1", peer = "[::1]:2" }, { id = 3, http = "[::1]:3", peer = "[::1]:4" }]"#;
    let variables = [
        ("TALLYKEEP__ID", "2"),
        ("TALLYKEEP__NODES", nodes),
        ("TALLYKEEP__CLUSTER", "007"),
        ("TALLYKEEP__DATA", "there"),
        ("TALLYKEEP__RAFT__HEARTBEAT_MS", "20"),
        ("TALLYKEEP__LEDGER__INTERVAL", "1m 30s"),
    ];
    let (json, log) = read_effective_settings(&path, &[], &variables);
    assert_eq!(json["http_listen"], "[::1]:1");
    assert_eq!(json["cluster"], "007");
    assert_eq!(json["data"], directory.path().join("there").to_str().unwrap());
    assert_eq!(json["raft"]["heartbeat_ms"], 20);
    assert_eq!(json["raft"]["election_max_ms"], 900);
    assert_eq!(json["ledger"]["interval"], "90s");
    assert!(log.contains("data is set by TALLYKEEP__DATA") && !log.contains("there"), "{log}");

    let (json, _) = read_effective_settings(&path, &["--id", "3", "--data", "here"], &variables);
    assert_eq!(json["http_listen"], "[::1]:3");
    assert_eq!(json["data"], "here");
}

#[test]
fn unrelated_environment_variables_do_not_change_settings() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("node.toml");
    fs::write(&path, FILE).unwrap();
    let names = "ENDPOINT TOKEN BIN DATA ID PORT PORT_7001_TCP SERVICE_HOST PEERS_SERVICE_PORT";
    let names: Vec<_> = names.split(' ').map(|name| format!("TALLYKEEP_{name}")).collect();
    let variables: Vec<_> = names.iter().map(|name| (name.as_str(), "2")).collect();
    let (json, log) = read_effective_settings(&path, &["--data", "here"], &variables);
    assert_eq!(json, read_effective_settings(&path, &["--data", "here"], &[]).0);
    assert!(log.contains("TALLYKEEP_ID is ignored; to set id, use TALLYKEEP__ID"), "{log}");
    assert_eq!(log.lines().count(), 1, "{log}");
}

#[test]
fn config_error_names_the_environment_variable_and_hides_secrets() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("node.toml");
    fs::write(&path, FILE).unwrap();
    let witness = r#"[{ url = "http://u:secret@w", key = "k", name = "w" }]"#;
    for (name, value, expected) in [
        ("RAFT_HEARTBEAT_MS", "secret", "did you mean TALLYKEEP__RAFT__HEARTBEAT_MS?"),
        ("TOKEN", "secret", "unknown setting"),
        ("ID", "", "empty"),
        ("ID", "secret", "expected a number"),
        ("ID", "2", "id 2 is not listed in [[nodes]]"),
        ("INSECURE", "1", "expected a boolean"),
        ("RETENTION", "soon", "retention"),
        ("STORAGE__BLOCK_CACHE_BYTES", "1", "block_cache_bytes must be at least 1048576"),
        ("TLS__CLIENTS__KEY", "secret", "missing field `certificate`"),
        ("LEDGER__WITNESSES", witness, "ledger.witnesses[0].name"),
        ("AUTH__OPERATOR_SHA256", "secret", "expected a list"),
        ("AUTH__OPERATOR_SHA256", r#""secret""#, "expected an array"),
        ("AUTH__OPERATOR_SHA256", r#"["secret"]"#, "64 hexadecimal digits"),
        ("TELEMETRY__ENDPOINT", "https://u:secret@collector", "password"),
        ("ARCHIVE__URL", "s3://u:secret@bucket", "without credentials"),
    ] {
        let variable = format!("TALLYKEEP__{name}");
        let output = check_with(&path, &[], &[(&variable, value)]);
        let stderr = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(1), "{variable}: {stderr}");
        assert!(stderr.contains(&variable) && stderr.contains(expected), "{variable}: {stderr}");
        assert!(!stderr.contains("secret"), "{stderr}");
    }
    // An error in the file must still report its line number when an environment override is set.
    fs::write(&path, format!("{FILE}[raft]\nhearbeat_ms = 10\n")).unwrap();
    let output = check_with(&path, &[], &[("TALLYKEEP__RAFT__HEARTBEAT_MS", "20")]);
    assert!(String::from_utf8(output.stderr).unwrap().contains("line 10"));
}

#[test]
fn every_command_that_reads_the_config_file_applies_environment_and_command_line_overrides() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("node.toml");
    // Omit the required `cluster` setting, so that no command can start a real node from the file alone.
    fs::write(&path, FILE.replace("cluster = \"test\"", "")).unwrap();
    for command in
        ["serve --config", "recover --config", "restore none.tar --drill --config", "config check"]
    {
        let arguments = command.split(' ').chain([path.to_str().unwrap(), "--id", "9"]);
        let variables = [("TALLYKEEP__CLUSTER", "test")];
        let output = tallykeep(&arguments.collect::<Vec<_>>(), &variables);
        let stderr = String::from_utf8(output.stderr).unwrap();
        assert!(
            stderr.contains("TALLYKEEP__CLUSTER, --id: id 9 is not listed in [[nodes]]"),
            "{stderr}"
        );
    }
}

#[test]
fn settings_reference_page_matches_the_output_of_the_config_settings_command() {
    let output = tallykeep(&["config", "settings"], &[]);
    assert_eq!(output.status.code(), Some(0));
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/reference/settings.md");
    let reference = String::from_utf8(output.stdout).unwrap();
    assert!(fs::read_to_string(page).unwrap().contains(&reference));
}

#[test]
fn example_configurations_are_valid() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("cluster");
    for path in ["node1", "node2", "node3", "debian/node"] {
        read_effective_settings(&root.join(format!("{path}.toml")), &[], &[]);
    }
    let compose = fs::read_to_string(root.join("docker/compose.yaml")).unwrap();
    for id in ["1", "2", "3"] {
        assert!(compose.contains(&format!("TALLYKEEP__ID: \"{id}\"")));
        read_effective_settings(&root.join("docker/node.toml"), &[], &[("TALLYKEEP__ID", id)]);
    }
}
