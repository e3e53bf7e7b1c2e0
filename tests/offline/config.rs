//! `tallykeep config`: shows what a configuration means, or what is wrong with it, without a node.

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

fn check(path: &Path, more: &[&str]) -> Output {
    check_with(path, more, &[])
}

fn check_with(path: &Path, more: &[&str], variables: Variables) -> Output {
    tallykeep(&[&["config", "check", path.to_str().unwrap()], more].concat(), variables)
}

/// The settings in force, and the log.
fn in_force(path: &Path, more: &[&str], variables: Variables) -> (serde_json::Value, String) {
    let output = check_with(path, &[&["--json"], more].concat(), variables);
    let log = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(0), "{log}");
    (serde_json::from_slice(&output.stdout).unwrap(), log)
}

/// The error for an invalid file. Nothing may be printed on standard output.
fn config_error(path: &Path, text: &str) -> String {
    fs::write(path, text).unwrap();
    let output = check(path, &[]);
    assert_eq!(output.status.code(), Some(1), "{text}");
    assert!(output.stdout.is_empty(), "{text}");
    String::from_utf8(output.stderr).unwrap()
}

#[test]
fn what_is_in_force_is_printed_as_a_file_that_means_the_same() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("node.toml");
    fs::write(&path, FILE).unwrap();
    let output = check(&path, &[]);
    assert_eq!(output.status.code(), Some(0));
    let text = String::from_utf8(output.stdout).unwrap();
    for line in
        ["cluster = \"test\"", "disk_reserve_bytes = 1073741824", "[raft]", "election_max_ms = 450"]
    {
        assert!(text.lines().any(|told| told == line), "no {line} in\n{text}");
    }
    let again = folder.path().join("again.toml");
    fs::write(&again, &text).unwrap();
    assert_eq!(in_force(&path, &[], &[]).0, in_force(&again, &[], &[]).0);

    let (json, _) = in_force(&path, &["--data", "/elsewhere"], &[]);
    assert_eq!(json["data"], "/elsewhere");
    assert_eq!(json["nodes"][0]["peer"], "127.0.0.1:7101");
    assert!(!folder.path().join("data").exists(), "no data is touched");
}

#[test]
fn invalid_settings_are_reported_with_their_location() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("node.toml");
    for (text, told) in [
        (FILE.replace("id = 1\ndata", "id = \"one\"\ndata"), "line 2"),
        (FILE.replace("data =", "dat ="), "line 3"),
        (format!("retention = \"1ms\"\n{FILE}"), "retention must be from"),
        (format!("wrangler = \"none.toml\"\n{FILE}"), "none.toml"),
        (format!("http_listen = \"0.0.0.0:7001\"\n{FILE}"), "0.0.0.0:7001"),
        (format!("{FILE}\n[tls.clients]\ncertificate = \"none.crt\"\nkey = \"none.key\""), "none."),
    ] {
        let said = config_error(&path, &text);
        assert!(said.contains(told) && said.contains("node.toml"), "{text}\n{said}");
    }
    fs::write(&path, format!("http_listen = \"0.0.0.0:7001\"\n{FILE}")).unwrap();
    assert_eq!(check(&path, &["--insecure"]).status.code(), Some(0));
    fs::remove_file(&path).unwrap();
    assert_eq!(check(&path, &[]).status.code(), Some(1));
    assert_eq!(tallykeep(&["config", "check"], &[]).status.code(), Some(2));
}

#[test]
fn the_environment_overrides_the_file_and_options_override_both() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("node.toml");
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
    let (json, log) = in_force(&path, &[], &variables);
    assert_eq!(json["http_listen"], "[::1]:1");
    assert_eq!(json["cluster"], "007");
    assert_eq!(json["data"], folder.path().join("there").to_str().unwrap());
    assert_eq!(json["raft"]["heartbeat_ms"], 20);
    assert_eq!(json["raft"]["election_max_ms"], 900);
    assert_eq!(json["ledger"]["interval"], "90s");
    assert!(log.contains("data is set by TALLYKEEP__DATA") && !log.contains("there"), "{log}");

    let (json, _) = in_force(&path, &["--id", "3", "--data", "here"], &variables);
    assert_eq!(json["http_listen"], "[::1]:3");
    assert_eq!(json["data"], "here");
}

#[test]
fn variables_of_commands_scripts_and_kubernetes_change_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("node.toml");
    fs::write(&path, FILE).unwrap();
    let names = "ENDPOINT TOKEN BIN DATA ID PORT PORT_7001_TCP SERVICE_HOST PEERS_SERVICE_PORT";
    let names: Vec<_> = names.split(' ').map(|name| format!("TALLYKEEP_{name}")).collect();
    let variables: Vec<_> = names.iter().map(|name| (name.as_str(), "2")).collect();
    let (json, log) = in_force(&path, &["--data", "here"], &variables);
    assert_eq!(json, in_force(&path, &["--data", "here"], &[]).0);
    assert!(log.contains("TALLYKEEP_ID is ignored; to set id, use TALLYKEEP__ID"), "{log}");
    assert_eq!(log.lines().count(), 1, "{log}");
}

#[test]
fn an_error_names_its_variable_and_shows_no_secret() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("node.toml");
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
        ("AUTH__OPERATOR_SHA256", r#""secret""#, "expected a sequence"),
        ("AUTH__OPERATOR_SHA256", r#"["secret"]"#, "64 hexadecimal digits"),
        ("TELEMETRY__ENDPOINT", "https://u:secret@collector", "password"),
        ("ARCHIVE__URL", "s3://u:secret@bucket", "without credentials"),
    ] {
        let variable = format!("TALLYKEEP__{name}");
        let output = check_with(&path, &[], &[(&variable, value)]);
        let said = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(1), "{variable}: {said}");
        assert!(said.contains(&variable) && said.contains(expected), "{variable}: {said}");
        assert!(!said.contains("secret"), "{said}");
    }
    // An error in the file keeps its line.
    fs::write(&path, format!("{FILE}[raft]\nhearbeat_ms = 10\n")).unwrap();
    let output = check_with(&path, &[], &[("TALLYKEEP__RAFT__HEARTBEAT_MS", "20")]);
    assert!(String::from_utf8(output.stderr).unwrap().contains("line 10"));
}

#[test]
fn all_commands_with_a_configuration_see_the_same_settings() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("node.toml");
    // Without the variable this is an error too, so that no node starts if a command ignores it.
    fs::write(&path, FILE.replace("cluster = \"test\"", "")).unwrap();
    for command in
        ["serve --config", "recover --config", "restore none.tar --drill --config", "config check"]
    {
        let arguments = command.split(' ').chain([path.to_str().unwrap(), "--id", "9"]);
        let variables = [("TALLYKEEP__CLUSTER", "test")];
        let output = tallykeep(&arguments.collect::<Vec<_>>(), &variables);
        let said = String::from_utf8(output.stderr).unwrap();
        assert!(
            said.contains("TALLYKEEP__CLUSTER, --id: id 9 is not listed in [[nodes]]"),
            "{said}"
        );
    }
}

#[test]
fn the_reference_is_the_page() {
    let output = tallykeep(&["config", "settings"], &[]);
    assert_eq!(output.status.code(), Some(0));
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/reference/settings.md");
    let reference = String::from_utf8(output.stdout).unwrap();
    assert!(fs::read_to_string(page).unwrap().contains(&reference));
}

/// The example configurations in `cluster/`.
#[test]
fn every_example_is_good() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("cluster");
    for path in ["node1", "node2", "node3", "debian/node"] {
        in_force(&root.join(format!("{path}.toml")), &[], &[]);
    }
    let compose = fs::read_to_string(root.join("docker/compose.yaml")).unwrap();
    for id in ["1", "2", "3"] {
        assert!(compose.contains(&format!("TALLYKEEP__ID: \"{id}\"")));
        in_force(&root.join("docker/node.toml"), &[], &[("TALLYKEEP__ID", id)]);
    }
}
