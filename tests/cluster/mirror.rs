//! `tallykeep mirror` extends its copy only with a log that continues it.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::json;

use tallykeep_tlog::{Policy, SignedCheckpoint, read_tiles};

use crate::support::{Setup, TestCluster, run};
use crate::witnesses::{Mode, TestWitness, wait_witnessed};

const LOG: [&str; 4] = ["--binding", "AUDIT_LOGGER", "--object", "a"];

async fn log(cluster: &TestCluster, count: usize) {
    let entries = json!({"entries": vec![json!({"type": "t", "action": "a"}); count]});
    let answer = cluster.api().post(1, "/do/AUDIT_LOGGER/name/a/log/batch", entries.to_string());
    assert_eq!(answer.await.status, 200);
}

/// Runs the command, which must end with this code and say this.
async fn mirror(cluster: &TestCluster, folder: &Path, options: &[&str], (code, said): (i32, &str)) {
    let command = ["mirror", folder.to_str().unwrap(), "--endpoint", cluster.api().url(1)];
    let (ended, _, err) = run(&[&command, options].concat()).output().await;
    assert!(ended == Some(code) && err.contains(said), "{ended:?}: {err}");
}

/// The checkpoint of a folder, which must have all its tiles.
fn checkpoint(folder: &Path) -> SignedCheckpoint {
    let signed = SignedCheckpoint::parse(&fs::read_to_string(folder.join("checkpoint")).unwrap());
    let signed = signed.unwrap();
    read_tiles(&signed.checkpoint, |name| fs::read(folder.join(name))).unwrap();
    signed
}

fn is_fork(path: &Path) -> bool {
    path.file_name().unwrap().to_string_lossy().starts_with("fork-")
}

fn children(folder: &Path) -> impl Iterator<Item = PathBuf> {
    fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path())
}

/// All files below a folder, except for those of forks.
fn files(folder: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let of = |path: PathBuf| match path.is_dir() {
        true => files(&path),
        false => BTreeMap::from([(path.clone(), fs::read(path).unwrap())]),
    };
    children(folder).filter(|path| !is_fork(path)).flat_map(of).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_log_that_does_not_continue_the_copy_is_kept_beside_it() {
    let one_node = || Setup { nodes: 1, ..Setup::default() };
    let mut cluster = TestCluster::start_as(one_node()).await;
    let (folder, earlier) = (cluster.dir().join("mirror"), cluster.dir().join("earlier"));
    log(&cluster, 1).await;
    mirror(&cluster, &folder, &LOG, (0, "1 entries")).await;
    cluster.kill(1);
    let copied = Command::new("cp").arg("-a").arg(cluster.data(1)).arg(&earlier).status();
    assert!(copied.unwrap().success());
    cluster.restart(1);
    cluster.wait_ready().await;

    // What interrupted runs have left, of whichever log, is not believed.
    log(&cluster, 299).await;
    for name in ["tile/0/000", "incoming.partial/tile/entries/000"] {
        fs::create_dir_all(folder.join(name).parent().unwrap()).unwrap();
        fs::write(folder.join(name), [7; 256 * 32]).unwrap();
    }
    mirror(&cluster, &folder, &LOG, (0, "300 entries")).await;
    let before = files(&folder);
    // A damaged copy is no fork.
    fs::write(folder.join("tile/entries/000"), "").unwrap();
    mirror(&cluster, &folder, &LOG, (0, "300 entries")).await;
    assert_eq!(checkpoint(&folder).checkpoint.size, 300);

    cluster.kill(1);
    cluster.wipe(1);
    fs::rename(earlier, cluster.data(1)).unwrap();
    cluster.restart(1);
    cluster.wait_ready().await;
    mirror(&cluster, &folder, &LOG, (1, "has shrunk from 300 entries to 1")).await;
    for more in [299, 1, 0] {
        if more > 0 {
            log(&cluster, more).await;
        }
        mirror(&cluster, &folder, &LOG, (1, "has forked")).await;
    }
    let other = TestCluster::start_as(one_node()).await;
    log(&other, 2).await;
    mirror(&other, &folder, &LOG, (1, "no log of the policy has signed")).await;
    // Trusting its keys does not make it the same log.
    let policy = other.dir().join("policy");
    fs::write(&policy, other.api().get(1, "/ledger/tlog/policy").await.body).unwrap();
    let trusting = [&LOG[..], &["--policy", policy.to_str().unwrap()]].concat();
    mirror(&other, &folder, &trusting, (1, "the copy is of the log")).await;

    assert!(files(&folder) == before, "the copy was changed");
    let forks = children(&folder).filter(|path| is_fork(path));
    let mut sizes: Vec<_> = forks.map(|fork| checkpoint(&fork).checkpoint.size).collect();
    sizes.sort_unstable();
    assert_eq!(sizes, [1, 2, 300, 301]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copy_of_the_ledger_ends_where_it_is_witnessed() {
    let witness = TestWitness::start(1).await;
    let cluster = TestCluster::start_as(Setup { nodes: 1, ..Setup::with(&witness.settings) }).await;
    let [ledger, day, kept] = ["ledger", "day", "policy"].map(|name| cluster.dir().join(name));
    let text = cluster.api().get(1, "/ledger/tlog/policy").await.text();
    let policy = Policy::parse(&text).unwrap();
    wait_witnessed(cluster.api(), 1, &policy).await;
    witness.set(Mode::Silent);
    log(&cluster, 1).await;
    mirror(&cluster, &ledger, &[], (0, "are not witnessed yet")).await;
    policy.check(&checkpoint(&ledger)).unwrap();

    // Witnesses do not cosign other logs. The kept policy has the keys of the nodes too.
    fs::write(&kept, &text).unwrap();
    let with_policy = ["--policy", kept.to_str().unwrap()];
    mirror(&cluster, &day, &[&LOG[..], &with_policy].concat(), (0, "1 entries")).await;
    let served = cluster.api().get(1, "/do/AUDIT_LOGGER/name/a/tlog/policy").await.text();
    assert_eq!(fs::read_to_string(day.join("policy")).unwrap(), served);

    let before = files(&ledger);
    let key = |witness: &TestWitness| witness.settings.rsplit('"').nth(1).unwrap().to_owned();
    fs::write(&kept, text.replace(&key(&witness), &key(&TestWitness::start(2).await))).unwrap();
    mirror(&cluster, &ledger, &with_policy, (1, "is not witnessed")).await;
    assert!(files(&ledger) == before && !children(&ledger).any(|path| is_fork(&path)));
}
