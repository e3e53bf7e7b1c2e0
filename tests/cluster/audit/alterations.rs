//! An attacker who can write to one node's disk cannot alter the audit log undetected.

use std::path::Path;

use serde_json::json;
use sha2::{Digest, Sha256};

use tallykeep_machine::audit::{EntryReader, EntryRecord, store};
use tallykeep_machine::keys::{self, Alarm};
use tallykeep_machine::{
    Effects, Namespace, ObjectId, ObjectRecord, ObjectRef, ObjectState, Overlay, Shard, Table,
    View, Write, entry_id,
};
use tallykeep_memory::Memory;
use tallykeep_primitives::codec;
use tallykeep_storage::{LogStorage, LogStore, Meta, StateOptions, StateStorage, StateStore};
use tallykeep_tlog::{
    Frontier, NO_SALT, Origin, SignedCheckpoint, leaf_hash, payload_hash, redacted_text,
};

use crate::resilience::corruption::wait_rebuilt;
use crate::support::{Api, CLUSTER, Load, Setup, TestCluster, wait_until};

/// How an alteration is expected to be detected.
#[derive(Clone, Copy)]
enum Detection {
    /// The altered node logs this error when it verifies its audit logs at startup.
    AtStartup(&'static str),
    /// The next write to the audit log has a different result on the altered node. The nodes notice
    /// the difference when they compare their history hashes.
    HistoryComparison,
}

/// One way to tamper with an audit log. Each alteration is applied to its own log, called `name`.
struct Alteration {
    name: &'static str,
    alter: fn(&mut Log) -> Vec<Write>,
    detection: Detection,
}

const ENTRY_CHANGED: Detection =
    Detection::AtStartup("an audit entry was changed after it was logged");
const TREE_MISMATCH: Detection = Detection::AtStartup("do not match its tree");
const CHANGED_SINCE_SIGNING: Detection =
    Detection::AtStartup("the audit log has changed since this node signed it");
const MAJORITY_DIFFERS: Detection =
    Detection::AtStartup("a majority of the nodes has different entries");

const ALTERATIONS: &[Alteration] = &[
    Alteration {
        name: "a-packed-text",
        alter: |log| log.flip_bit(Table::Text, 0),
        detection: ENTRY_CHANGED,
    },
    Alteration {
        name: "a-summary",
        alter: |log| log.flip_bit(Table::Summary, 0),
        detection: ENTRY_CHANGED,
    },
    Alteration {
        name: "a-value-filter",
        alter: |log| log.flip_bit(Table::Filter, 0),
        detection: Detection::AtStartup("a value filter was changed"),
    },
    Alteration {
        name: "an-unpacked-entry",
        alter: |log| log.flip_bit(Table::Entry, 270),
        detection: ENTRY_CHANGED,
    },
    Alteration {
        name: "an-entry-with-its-checksum",
        alter: |log| {
            log.rewrite(17);
            log.store()
        },
        detection: TREE_MISMATCH,
    },
    Alteration {
        name: "two-entries-swapped",
        alter: |log| {
            log.entries.swap(17, 18);
            log.store()
        },
        detection: TREE_MISMATCH,
    },
    Alteration {
        name: "a-block-dropped",
        alter: |log| vec![delete(Table::Text, &log.key(0))],
        detection: Detection::AtStartup("missing"),
    },
    Alteration {
        name: "an-entry-hidden-from-queries",
        alter: |log| {
            log.entries[17] = EntryRecord { indexed: [None; 6], ..log.entry(17) }.encode();
            log.store()
        },
        detection: Detection::AtStartup("indexed under other values"),
    },
    Alteration {
        name: "an-entry-hidden-as-redacted",
        alter: |log| {
            let entry = log.entry(17);
            let (id, at_ms) = (String::from_utf8_lossy(entry_id(entry.body)), entry.at_ms);
            let body = redacted_text(&id, at_ms, 0, &payload_hash(&entry.salt, entry.body));
            log.entries[17] =
                EntryRecord::new(at_ms, entry.indexed, NO_SALT, body.as_bytes()).encode();
            log.store()
        },
        detection: Detection::AtStartup("the ledger has no event for it"),
    },
    Alteration {
        name: "entries-hidden-as-expired",
        alter: |log| {
            log.shard_mut().first_sequence = 17;
            let key = |at| keys::tree_node_key(log.shard().number, 0, at as u64);
            let leaves = (0..17).map(|at| put(Table::Tree, key(at), log.entry(at).leaf()));
            leaves.chain([log.record()]).collect()
        },
        detection: Detection::AtStartup("entries are marked as expired"),
    },
    Alteration {
        name: "entries-hidden-without-their-hashes",
        alter: |log| {
            log.shard_mut().first_sequence = 17;
            vec![log.record()]
        },
        detection: Detection::AtStartup("missing"),
    },
    Alteration {
        // This alteration removes the log from the index of daily logs. Only logs named after a
        // date are in that index.
        name: "2026-01-15",
        alter: |log| {
            let day = log.shard().day.expect("a day");
            vec![delete(Table::Day, &keys::day_key(log.object.namespace, day))]
        },
        detection: Detection::AtStartup("so queries miss it"),
    },
    Alteration {
        name: "2026-01-16",
        alter: |log| {
            let day = log.shard_mut().day.take().expect("a day");
            vec![log.record(), delete(Table::Day, &keys::day_key(log.object.namespace, day))]
        },
        detection: Detection::AtStartup("so queries miss it"),
    },
    Alteration {
        name: "entries-hidden-from-later-times",
        alter: |log| {
            log.shard_mut().last_ms = 0;
            vec![log.record()]
        },
        detection: Detection::AtStartup("so queries miss some"),
    },
    Alteration {
        name: "a-log-in-another-place",
        alter: |log| {
            let removed = log.remove();
            log.object.id = ObjectId([9; 16]);
            let object = keys::object(&log.object);
            let alarm = keys::alarm(Alarm::Shard, log.shard().first_ms, &object);
            [removed, vec![log.record(), put(Table::Alarm, alarm, Vec::new())]].concat()
        },
        detection: Detection::AtStartup("the ledger has no record of this log"),
    },
    Alteration {
        name: "a-hash-of-the-tree",
        alter: |log| {
            vec![put(Table::Tree, keys::tree_node_key(log.shard().number, 1, 0), vec![7; 32])]
        },
        detection: CHANGED_SINCE_SIGNING,
    },
    Alteration {
        name: "the-last-entry-and-all-hashes",
        alter: |log| {
            log.entries.pop();
            [log.rebuild(), vec![delete(Table::Entry, &log.key(299))]].concat()
        },
        detection: CHANGED_SINCE_SIGNING,
    },
    Alteration {
        name: "an-entry-and-all-hashes",
        alter: |log| {
            log.rewrite(17);
            log.rebuild()
        },
        detection: CHANGED_SINCE_SIGNING,
    },
    Alteration {
        name: "an-entry-all-hashes-and-what-was-signed",
        alter: |log| {
            log.rewrite(17);
            log.forges_signed_head = true;
            log.rebuild()
        },
        detection: MAJORITY_DIFFERS,
    },
    Alteration {
        name: "the-last-entry-all-hashes-and-what-was-signed",
        alter: |log| {
            log.entries.pop();
            log.forges_signed_head = true;
            [log.rebuild(), vec![delete(Table::Entry, &log.key(299))]].concat()
        },
        detection: Detection::HistoryComparison,
    },
    Alteration {
        name: "an-entry-added-with-all-hashes",
        alter: |log| {
            log.entries.push(log.entries[299].clone());
            log.rebuild()
        },
        detection: MAJORITY_DIFFERS,
    },
    Alteration {
        name: "the-whole-log",
        alter: |log| {
            let (from, to) = keys::entry_range(log.shard().number);
            let mut removed = log.remove();
            removed.push(Write::DeleteRange { table: Table::Entry, from, to });
            removed
        },
        detection: Detection::AtStartup("which are missing on this node"),
    },
];

fn put(table: Table, key: Vec<u8>, value: Vec<u8>) -> Write {
    Write::Put { table, key, value }
}

fn delete(table: Table, key: &[u8]) -> Write {
    Write::Delete { table, key: key.to_vec() }
}

/// An audit log on a node's disk.
struct Log {
    object: ObjectRef,
    record: ObjectRecord,
    /// The encoded record of each entry.
    entries: Vec<Vec<u8>>,
    /// Whether the attacker also forges the node's record of the last Merkle tree that it signed.
    forges_signed_head: bool,
}

impl Log {
    fn read(state: &StateStore, name: &str) -> Self {
        let object = Namespace::new(&format!("{CLUSTER}-AuditLogger")).object(name);
        let record = state.get(Table::Object, &keys::object(&object)).unwrap().expect("the log");
        let record: ObjectRecord = codec::decode(&record).unwrap();
        let mut log = Self { object, record, entries: Vec::new(), forges_signed_head: false };
        let mut reader = EntryReader::new(log.shard().number);
        log.entries =
            log.shard().sequences().map(|at| reader.get(state, at).unwrap().encode()).collect();
        log
    }

    fn key(&self, sequence: u64) -> Vec<u8> {
        keys::entry(self.shard().number, sequence)
    }

    fn entry(&self, at: usize) -> EntryRecord<'_> {
        EntryRecord::decode(&self.entries[at]).unwrap()
    }

    fn shard(&self) -> &Shard {
        match &self.record.state {
            ObjectState::Shard(shard) => shard,
            ObjectState::Limiter(_) => panic!("a limiter"),
        }
    }

    fn shard_mut(&mut self) -> &mut Shard {
        match &mut self.record.state {
            ObjectState::Shard(shard) => shard,
            ObjectState::Limiter(_) => panic!("a limiter"),
        }
    }

    /// Returns the write that stores the log's object record.
    fn record(&self) -> Write {
        put(Table::Object, keys::object(&self.object), codec::encode(&self.record))
    }

    /// Returns the writes that delete the log's object record and its expiry timer (alarm).
    fn remove(&self) -> Vec<Write> {
        let object = keys::object(&self.object);
        let alarm = keys::alarm(Alarm::Shard, self.shard().first_ms, &object);
        vec![delete(Table::Alarm, &alarm), delete(Table::Object, &object)]
    }

    /// Returns the rows that store the entries, with valid checksums.
    fn store(&self) -> Vec<Write> {
        let empty = Memory::default();
        let mut rows = Overlay::new(&empty, 0);
        let mut shard = Shard { number: self.shard().number, ..Shard::default() };
        for at in 0..self.entries.len() {
            store::push(&mut rows, &mut shard, self.entry(at)).unwrap();
        }
        rows.into_writes()
    }

    /// Flips a bit in a row, without updating its checksum.
    fn flip_bit(&self, table: Table, sequence: u64) -> Vec<Write> {
        let mut rows = Memory::default();
        rows.apply(&Effects { writes: self.store(), events: Vec::new() });
        let mut value = rows.get(table, &self.key(sequence)).unwrap().unwrap();
        let middle = value.len() / 2;
        value[middle] ^= 1;
        vec![put(table, self.key(sequence), value)]
    }

    /// Changes the `amount` field of an entry from 100 to 900, and recomputes the entry's checksum.
    fn rewrite(&mut self, at: usize) {
        let entry = self.entry(at);
        let body = std::str::from_utf8(entry.body).unwrap().replace("100", "900");
        let new =
            EntryRecord::new(entry.at_ms, entry.indexed, entry.salt, body.as_bytes()).encode();
        self.entries[at] = new;
    }

    /// Recomputes the Merkle tree from the altered entries, and returns the rows of a self-consistent log.
    fn rebuild(&mut self) -> Vec<Write> {
        let (number, mut tree) = (self.shard().number, Frontier::default());
        let mut writes = self.store();
        for (index, value) in (0..).zip(&self.entries) {
            let entry = EntryRecord::decode(value).unwrap();
            tree.push(index, leaf_hash(&entry.leaf()), |level, index, root| {
                writes.push(put(
                    Table::Tree,
                    keys::tree_node_key(number, level, index),
                    root.to_vec(),
                ));
            });
        }
        let size = self.entries.len() as u64;
        let shard = self.shard_mut();
        (shard.next_sequence, shard.tree) = (size, tree);
        writes.push(self.record());
        writes
    }
}

/// Returns the cluster's incarnation id, which distinguishes it from other clusters with the same
/// name. The id is read from the first line of a signed checkpoint.
async fn incarnation(cluster: &TestCluster) -> String {
    let checkpoint = cluster.api().get(1, "/ledger/tlog/checkpoint").await.text();
    let origin = checkpoint.lines().next().and_then(Origin::parse);
    origin.expect("a checkpoint").incarnation.to_owned()
}

/// Opens the stores of a stopped node.
fn open_stores(data: &Path) -> (StateStore, LogStore) {
    let options = StateOptions {
        block_cache_bytes: 8 << 20,
        write_buffer_bytes: 8 << 20,
        limiter_cache_bytes: 1 << 20,
    };
    let state = StateStore::open(&data.join("state"), options).unwrap();
    let log_store = LogStore::open(&data.join("log"), state.flushed(), 1 << 20).unwrap();
    (state, log_store)
}

/// Returns the metadata key under which a node records the last Merkle tree that it signed for `shard`.
fn signed_meta(incarnation: &str, name: &str, shard: &Shard) -> Meta {
    let title = Origin::encode_title(name);
    let origin = Origin { cluster: CLUSTER, incarnation, title: &title, shard: shard.number };
    Meta::Signed(Sha256::digest(origin.to_string()).into())
}

/// Alters logs on the disk of a stopped node.
fn alter_disk(data: &Path, incarnation: &str, alterations: &[&Alteration]) {
    let (state, log_store) = open_stores(data);
    let mut writes = Vec::new();
    for Alteration { name, alter, .. } in alterations {
        let mut log = Log::read(&state, name);
        writes.extend(alter(&mut log));
        if log.forges_signed_head {
            let shard = log.shard();
            let meta = signed_meta(incarnation, name, shard);
            assert!(log_store.get_meta(meta).unwrap().is_some(), "the node has signed the log");
            let signed = (shard.next_sequence, shard.tree.root().to_vec());
            log_store.put_meta(meta, &codec::encode_versioned(1, &signed)).unwrap();
        }
    }
    let position = state.position();
    let (index, applied) = position.index.zip(position.applied).expect("a state with entries");
    state.commit(Effects { writes, events: Vec::new() }, index, applied, None).unwrap();
    log_store.close().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_kind_of_audit_log_tampering_on_disk_is_detected() {
    let mut cluster = TestCluster::start().await;
    cluster.expect("an audit log on this node's disk was altered");
    cluster.expect("this node's data is corrupt");
    cluster.expect("a node's audit log differs from that of the others");
    cluster.expect("a different history");
    let (api, incarnation) = (cluster.api().clone(), incarnation(&cluster).await);
    let path = |name: &str, rest: &str| format!("/do/AUDIT_LOGGER/name/{name}/{rest}");
    let log = async |name: &str, entries: usize| {
        let entry = json!({"type": "t", "action": "a", "details": {"amount": 100}});
        let body = json!({"entries": vec![entry; entries]}).to_string();
        assert_eq!(api.post(1, &path(name, "log/batch"), body).await.status, 200);
    };
    let log_and_sign = async |name: &str| {
        log(name, 300).await;
        wait_until(&format!("all nodes have signed {name}"), async || {
            let signed = api.get(1, &path(name, "tlog/checkpoint")).await.text();
            let signatures = SignedCheckpoint::parse(&signed).expect("a checkpoint").signatures;
            if signatures.len() == 4 {
                return Ok(());
            }
            // A slow node may have missed this checkpoint. Log another entry, so that there is a
            // new checkpoint to sign.
            log(name, 1).await;
            Err(format!("{} signatures", signatures.len()))
        })
        .await;
    };

    let altered = cluster.follower().await;
    // Test each kind of `Detection` in its own round, because the altered node stops once it
    // detects tampering.
    let (by_histories, at_startup): (Vec<_>, Vec<_>) = ALTERATIONS
        .iter()
        .partition(|alteration| matches!(alteration.detection, Detection::HistoryComparison));
    for (alterations, reason) in [(by_histories, "DIVERGED"), (at_startup, "CORRUPT")] {
        for Alteration { name, .. } in &alterations {
            log_and_sign(name).await;
        }
        cluster.terminate(altered).await;
        alter_disk(&cluster.data(altered), &incarnation, &alterations);
        cluster.restart(altered);
        cluster.wait_ready_one(altered).await;

        for Alteration { name, detection, .. } in alterations {
            let (log_name, error) = match detection {
                Detection::AtStartup("which are missing on this node") => {
                    ("ledger", "which are missing on this node")
                }
                Detection::AtStartup(error) => (*name, *error),
                Detection::HistoryComparison => {
                    log(name, 1).await;
                    ("", "has diverged from the cluster's")
                }
            };
            wait_until(&format!("node {altered} reports {name}"), async || {
                let log = cluster.log(altered);
                let is_found = |line: &str| line.contains(log_name) && line.contains(error);
                // The node's startup verification may detect the alteration before the history comparison does.
                let is_self_detected =
                    |line: &str| line.contains(name) && line.contains("was changed");
                let is_self_detected = matches!(detection, Detection::HistoryComparison)
                    && log.lines().any(is_self_detected);
                let is_reported = is_self_detected || log.lines().any(is_found);
                if is_reported { Ok(()) } else { Err("not found yet".to_owned()) }
            })
            .await;
        }
        let copy = cluster.data(altered).join("quarantine/1");
        wait_until(&format!("node {altered} has quarantined its data"), async || {
            let is_quarantined = [reason, "CORRUPT"].iter().any(|file| copy.join(file).exists());
            if is_quarantined { Ok(()) } else { Err(cluster.log(altered)) }
        })
        .await;
        cluster.wait_ready().await;
        std::fs::remove_dir_all(copy).expect("the test directory is writable");
    }
    cluster.assert_equal_state().await;
}

/// The altered log is self-consistent, so only the automatic comparison between nodes can expose it. The altered node
/// must rebuild itself instead of blaming its peers.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn audit_log_tampering_is_detected_without_a_client_request() {
    let alterations: Vec<_> = ALTERATIONS
        .iter()
        .filter(|alteration| alteration.name == "an-entry-and-all-hashes")
        .collect();
    let name = alterations[0].name;
    let mut cluster = TestCluster::start().await;
    cluster.expect("an audit log on this node's disk was altered");
    cluster.expect("this node's data is corrupt");
    // Another node may notice the difference before the altered node does, and then logs this
    // error.
    cluster.expect("a node's audit log differs");
    let (api, incarnation) = (cluster.api().clone(), incarnation(&cluster).await);
    let entry = json!({"type": "t", "action": "a", "details": {"amount": 100}});
    let body = json!({"entries": vec![entry; 300]}).to_string();
    let path = format!("/do/AUDIT_LOGGER/name/{name}/log/batch");
    assert_eq!(api.post(1, &path, body).await.status, 200);

    let altered = cluster.follower().await;
    cluster.terminate(altered).await;
    alter_disk(&cluster.data(altered), &incarnation, &alterations);
    cluster.restart(altered);
    wait_until("the node reports the alteration", async || {
        let log = cluster.log(altered);
        let is_found = |line: &str| line.contains(name) && line.contains("was altered");
        if log.lines().any(is_found) { Ok(()) } else { Err("not found yet".to_owned()) }
    })
    .await;

    wait_rebuilt(&mut cluster, altered).await;
    cluster.assert_equal_state().await;
    for node in cluster.ids() {
        let log = cluster.log(node);
        let mut reports = log.lines().filter(|line| line.contains("a node's audit log differs"));
        assert!(reports.all(|line| line.contains(&format!("node={altered} "))), "{log}");
        assert_eq!(log.contains("was altered"), node == altered, "{log}");
    }
}

/// A node cannot verify a record with an unknown format version. It must report an error without
/// treating its data as corrupt.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stored_record_in_a_newer_format_is_not_treated_as_corruption() {
    let (name, failure) = ("payments", "cannot verify an audit log");
    let mut cluster = TestCluster::start_as(Setup { nodes: 1, ..Setup::default() }).await;
    cluster.expect(failure);
    let (api, incarnation) = (cluster.api().clone(), incarnation(&cluster).await);
    let entry = json!({"type": "t", "action": "a"}).to_string();
    let path = format!("/do/AUDIT_LOGGER/name/{name}/log");
    api.log_at(1, &path, entry.clone()).await;
    cluster.terminate(1).await;
    {
        let (state, log_store) = open_stores(&cluster.data(1));
        let meta = signed_meta(&incarnation, name, Log::read(&state, name).shard());
        log_store.put_meta(meta, &codec::encode_versioned(u8::MAX, &())).unwrap();
        log_store.close().unwrap();
    }
    cluster.restart(1);
    cluster.wait_ready().await;
    wait_until("the node fails to verify the log", async || {
        let log = cluster.log(1);
        if log.contains(failure) { Ok(()) } else { Err(log) }
    })
    .await;
    api.log_at(1, &path, entry).await;
    cluster.terminate(1).await;
    assert!(!cluster.log(1).contains("was altered") && !cluster.data(1).join("CORRUPT").exists());
}

/// Waits until a node has verified at least `entries` entries since it started.
async fn wait_verified(api: &Api, id: u64, entries: u64) {
    wait_until(&format!("node {id} has verified {entries} entries"), async || {
        let verified = api.metric(id, "tallykeep_audit_verified_entries_total").await;
        if verified >= Some(entries as f64) { Ok(()) } else { Err(format!("{verified:?}")) }
    })
    .await;
}

/// An attacker who controls one node can impersonate the leader and send a forged snapshot. The
/// test simulates this by altering nodes 1 and 2, one of which then sends a snapshot to node 3.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_detects_a_tampered_audit_log_in_a_received_snapshot() {
    let name = "payments";
    let alter = |log: &mut Log| {
        log.rewrite(17);
        let mut writes = log.rebuild();
        // Add a second log, named `decoy`, that shares the altered entries. Node 3 verifies and
        // signs the decoy first, and must still detect that the real log has changed.
        log.object.id = ObjectId([0; 16]);
        log.shard_mut().title = "decoy".to_owned();
        let alarm = keys::alarm(Alarm::Shard, log.shard().first_ms, &keys::object(&log.object));
        writes.extend([log.record(), put(Table::Alarm, alarm, Vec::new())]);
        writes
    };
    let alterations = [&Alteration { name, alter, detection: CHANGED_SINCE_SIGNING }];
    let mut cluster = TestCluster::start_as(Setup::with("snapshot_log_bytes = 65536")).await;
    cluster.expect("an audit log on this node's disk was altered");
    cluster.expect("this node's data is corrupt");
    cluster.expect("a node's audit log differs");
    let (api, incarnation) = (cluster.api().clone(), incarnation(&cluster).await);
    // Nodes verify and sign all audit logs at startup. Let them finish before creating the test's
    // log, so that it stays unsigned. The restart is needed because `wait_verified` counts verified
    // entries, and a new node has none.
    for id in cluster.ids() {
        cluster.terminate(id).await;
        cluster.restart(id);
        cluster.wait_ready().await;
        wait_verified(&api, id, 1).await;
    }
    let entry = json!({"type": "t", "action": "a", "details": {"amount": 100}});
    let body = json!({"entries": vec![entry; 300]}).to_string();
    let path = format!("/do/AUDIT_LOGGER/name/{name}/log/batch");
    assert_eq!(api.post(1, &path, body).await.status, 200);
    cluster.assert_equal_state().await;

    // Stop all nodes, and alter the log on nodes 1 and 2. Node 3 keeps the original entries.
    for id in [3, 2, 1] {
        cluster.terminate(id).await;
    }
    for id in [1, 2] {
        alter_disk(&cluster.data(id), &incarnation, &alterations);
        cluster.restart(id);
    }
    // Node 3 must verify the decoy first. Keep it down until nodes 1 and 2 have finished their
    // startup verification, so that they cannot ask it about the real log.
    for id in [1, 2] {
        cluster.wait_ready_one(id).await;
        wait_verified(&api, id, 600).await;
    }
    let load = Load::start(&api, &[1, 2], 4);
    for id in [1, 2] {
        cluster.wait_log_truncated(id).await;
    }
    load.stop().await;

    cluster.restart(3);
    wait_until("node 3 finds that the snapshot has changed the log", async || {
        let log = cluster.log(3);
        let is_found = |line: &str| line.contains(name) && line.contains("has changed since");
        let after = log.split_once("installed a snapshot").map(|(_, after)| after);
        if after.is_some_and(|after| after.lines().any(is_found)) { Ok(()) } else { Err(log) }
    })
    .await;
}
