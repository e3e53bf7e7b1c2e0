//! The data directory and the backup of 0.1.0 are rejected untouched, and its receipts still verify. See
//! `tests/formats/README.md`.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::SystemTime;

use crate::support::{Ports, Setup, TestCluster, run};

const SAMPLES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/formats/0.1.0");

/// Returns the modification time and the contents of `path` and of everything below it. The time of a directory also
/// reveals a file that was created and removed again.
fn read_tree(path: &Path) -> BTreeMap<PathBuf, (SystemTime, Vec<u8>)> {
    let modified = path.metadata().unwrap().modified().unwrap();
    let bytes = if path.is_dir() { Vec::new() } else { fs::read(path).unwrap() };
    let entries = fs::read_dir(path).into_iter().flatten();
    let below = entries.flat_map(|entry| read_tree(&entry.unwrap().path()));
    below.chain([(path.to_owned(), (modified, bytes))]).collect()
}

/// Runs a command that must fail, name the way to migrate, and change nothing in `dir`.
async fn assert_rejected(dir: &Path, arguments: &[&str]) {
    let before = read_tree(dir);
    let (code, _, error) = run(arguments).output().await;
    assert!(code.is_some_and(|code| code != 0), "{arguments:?}: {error}");
    let advice = "`tallykeep export` with the old program, then `tallykeep import`";
    assert!(error.contains(advice), "{arguments:?}: {error}");
    assert!(read_tree(dir) == before, "{arguments:?} has changed a file");
}

#[tokio::test]
async fn a_data_directory_of_0_1_0_is_rejected_untouched() {
    let mut cluster = TestCluster::prepare(Setup { nodes: 1, ..Setup::default() });
    let archive = format!("{SAMPLES}/data.tar.gz");
    let mut tar = Command::new("tar");
    tar.current_dir(cluster.dir()).args(["-xzf", &archive, "--no-same-owner"]);
    assert!(tar.status().unwrap().success());
    let (data, config) = (cluster.data(1), cluster.config(1).display().to_string());
    let serve = ["serve", "--config", &config];
    assert_rejected(&data, &serve).await;
    assert_rejected(&data, &["recover", "--config", &config, "--unsafe-forget-others"]).await;
    let url = cluster.api().url(1);
    assert_rejected(&data, &["salvage", data.to_str().unwrap(), "out", "--endpoint", url]).await;
    // A directory that 0.1.0 has marked as corrupt is not quarantined either.
    fs::write(data.join("DAMAGED"), "").unwrap();
    assert_rejected(&data, &serve).await;
}

#[tokio::test]
async fn a_backup_of_0_1_0_is_rejected_untouched() {
    let mut cluster = TestCluster::prepare(Setup { nodes: 1, ..Setup::default() });
    let (dir, config) = (cluster.dir().to_owned(), cluster.config(1).display().to_string());
    let path = |name: &str| dir.join(name).display().to_string();
    // A backup is named directly, or found in a directory of scheduled backups.
    let folder = path("backups");
    let file = format!("{folder}/black-box_20261226T193730.267Z_{:032x}_56_node1.tar", 1);
    fs::create_dir(&folder).unwrap();
    fs::copy(format!("{SAMPLES}/backup.tar"), &file).unwrap();
    let ports = Ports::reserve(2);
    let init = [
        "init".to_owned(),
        "--address=127.0.0.1".to_owned(),
        format!("--http-port={}", ports.numbers()[0]),
        format!("--peer-port={}", ports.numbers()[1]),
        format!("--config={}", path("etc/node.toml")),
        format!("--data={}", path("lib/data")),
    ];
    let init = init.each_ref().map(String::as_str);
    for backup in [file.as_str(), &folder] {
        assert_rejected(&dir, &["restore", backup, "--check"]).await;
        assert_rejected(&dir, &["restore", backup, "--config", &config]).await;
        assert_rejected(&dir, &[&init[..], &["--restore", backup, "--new-keys"]].concat()).await;
    }
}

#[tokio::test]
async fn the_receipt_and_the_bundles_of_0_1_0_still_verify() {
    for files in [&["receipt"][..], &["log.bundle", "ledger.bundle"]] {
        let mut arguments = vec!["verify".to_owned(), format!("--policy={SAMPLES}/policy")];
        arguments.extend(files.iter().map(|file| format!("{SAMPLES}/{file}")));
        let (code, output, error) = run(&arguments).output().await;
        assert_eq!(code, Some(0), "{files:?}: {output}{error}");
    }
}
