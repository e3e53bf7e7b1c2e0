//! `tallykeep restore`: initializes new nodes with the state in a backup file.

use std::fmt::Display;
use std::fs::OpenOptions;
use std::io::{self, ErrorKind, Read, Write};
use std::path::Path;

use indicatif::HumanBytes;
use tokio::task::spawn_blocking;

use tallykeep_api_types::cluster::backup::{BackupManifest, CorruptBackup, Digests, File, Reader};
use tallykeep_backup_scheduler::{BackupFile, find, with_context};
use tallykeep_cli::{errln, outln, transfer_progress_bar};
use tallykeep_machine::{SettingsRecord, check_version};
use tallykeep_primitives::duration::format_ms;
use tallykeep_primitives::shell::{format_command, shell_quote};
use tallykeep_primitives::terminal::sanitize;
use tallykeep_primitives::time;
use tallykeep_raft::{Stores, initialize_restored};
use tallykeep_runtime::background::blocking;
use tallykeep_storage::{
    Crc32c, FileEntry, LogStorage, Manifest, RestoreGuard, StateStorage, disk_space,
};

use super::authenticity::{SignatureCheck, SignatureOptions};
use crate::config::{RECOVERY_KEY, Settings};
use crate::os;
use crate::server::{configured_members, open_stores_unchecked};

const SUCCESSOR_NOTICE: &str = "Every change after this backup is undone. Before clients return, repeat the later \
    revocations of tokens, the grants, revocations and refunds of credits, and the changes to legal holds and settings. \
    Run `tallykeep redact --from-ledger FILE --reason restore` with the newest copy of the old cluster's /ledger, because \
    redacted texts are back. See docs/operations/disasters.md#recover-lost-changes.";
const DRILL_NOTICE: &str = "This is a drill. Give it no archive, scheduled backups or witnesses, even if `tallykeep \
    status` asks for them. Check its data, and then erase it. See docs/operations/backup.md#drill.";
const OUTDATED_NOTICE: &str = "If it comes from an outdated recovery file or configuration, a secret that you had \
    replaced is valid again: replace it before clients return.";
/// The safeguards that identify a secret, each with the secret's name.
const SECRETS: [(&str, &str); 2] = [("auth.operator_sha256", "operator's token"), ("tls.ca", "CA")];

/// What a restored cluster is for. A restore requires exactly one of the two options.
#[derive(Clone, Copy, Debug, clap::Args)]
#[group(id = "purpose", multiple = false)]
pub struct Purpose {
    /// Only test the backup: the new cluster has no archive, scheduled backups or witnesses.
    #[arg(long)]
    pub drill: bool,
    /// Replace the old cluster, which must never run again: the new one takes over its archive.
    #[arg(long)]
    pub successor: bool,
}

impl Purpose {
    /// Returns what the operator must do after the restore.
    pub(crate) fn notice(self) -> &'static str {
        if self.drill { DRILL_NOTICE } else { SUCCESSOR_NOTICE }
    }

    /// Checks that a drill's settings name nothing that it could share with the original cluster.
    pub(crate) fn check(self, settings: &Settings) -> io::Result<()> {
        let Settings { archive, backups, ledger, .. } = settings;
        if self.drill && (archive.is_some() || backups.is_some() || !ledger.witnesses.is_empty()) {
            let message = "for a drill, remove [archive], [backups] and [[ledger.witnesses]] from the configuration \
                and the environment";
            return Err(io::Error::new(ErrorKind::InvalidInput, message));
        }
        Ok(())
    }
}

/// Verifies the newest backup of each incarnation at `source`, and prints a summary of each. `source` is a file, a
/// directory or a URL: see [`find`].
///
/// # Errors
/// If one of these backups is incomplete, corrupt or unreadable, lacks a required signature, or could not be restored
/// with `settings`. The others are still verified.
pub async fn verify_backups(
    settings: Option<&Settings>,
    source: &Path,
    any_cluster: bool,
    options: &SignatureOptions,
) -> io::Result<()> {
    let check = SignatureCheck::load(options, settings, false).map_err(io::Error::other)?;
    let mut failures = Vec::new();
    for (file, _) in find(source).await?.iter().map(|series| &series[0]) {
        let verified = verify_backup(file).await.and_then(|(contents, digests)| {
            settings.map_or(Ok(()), |it| check_compatible(it, &contents, any_cluster))?;
            let signed_ms = check.verify(file, &contents, &digests)?;
            print_backup(file, &contents, &digests.id, signed_ms);
            outln!("The backup is intact.\n");
            Ok(())
        });
        failures.extend(verified.err().map(|error| format!("{file}: {error}")));
    }
    if failures.is_empty() { Ok(()) } else { Err(io::Error::other(failures.join("\n"))) }
}

/// Returns the backup to restore from `source`: the newest one that is not corrupt. The oldest is not read, because the
/// restore itself verifies it. Signatures play no part, so that removing one cannot select an older backup.
///
/// # Errors
/// `InvalidInput` if there are several incarnations, because only the operator knows which one is meant. Also fails if a
/// backup cannot be read or has another format, because an older backup is no substitute in that case.
pub(crate) async fn choose_backup(source: &Path) -> io::Result<BackupFile> {
    let all = find(source).await?;
    let [series] = &all[..] else {
        let command = format_command("restore --check", &[], &[&source.to_string_lossy()]);
        let mut message = format!(
            "there are backups of several incarnations, which `{command}` describes. Repeat the command with one of \
             these, the newest of each:"
        );
        for (file, time_ms) in all.iter().map(|series| &series[0]) {
            let file = shell_quote(&file.to_string());
            message += &format!("\n  {}  {file}", time::format_millis(*time_ms));
        }
        return Err(io::Error::new(ErrorKind::InvalidInput, message));
    };
    let ((oldest, _), newer) = series.split_last().expect("a series is not empty");
    for (file, _) in newer {
        match verify_backup(file).await {
            Ok(_) => return Ok(file.clone()),
            Err(error) if CorruptBackup::is_cause_of(&error) => {
                errln!("Warning: skipping the corrupt backup {file} for an older one: {error}");
            }
            Err(error) => return Err(with_context(file, &error)),
        }
    }
    Ok(oldest.clone())
}

/// Restores a backup into the data directory of a new node. The new cluster consists of all nodes that the settings
/// list. `source` is a file, a directory or a URL: see [`find`].
///
/// # Errors
/// If the settings do not fit the purpose, the data directory is not empty, the backup is ambiguous, incomplete or
/// corrupt, lacks a required signature, or is from another cluster (unless `any_cluster` is set), or a write fails. The
/// data directory is then left unchanged.
pub async fn run(
    settings: Settings,
    source: &Path,
    purpose: Purpose,
    any_cluster: bool,
    options: &SignatureOptions,
) -> io::Result<()> {
    purpose.check(&settings)?;
    let check = SignatureCheck::load(options, Some(&settings), purpose.drill);
    let check = check.map_err(io::Error::other)?;
    let file = choose_backup(source).await?;
    os::check_owner(&settings.data)?;
    restore(&settings, &file, purpose, any_cluster, check, false).await?;
    let ids: Vec<String> = configured_members(&settings).keys().map(u64::to_string).collect();
    outln!(
        "The nodes of the new cluster are {}. None of them takes part before all have been restored from \
         this backup and started.",
        ids.join(", ")
    );
    outln!("{}", purpose.notice());
    Ok(())
}

/// Restores `file` into the data directory, and prints what was restored and which settings have changed.
/// `has_new_keys` is true if the secrets in `settings` were just generated, and so cannot be outdated.
pub(crate) async fn restore(
    settings: &Settings,
    file: &BackupFile,
    purpose: Purpose,
    any_cluster: bool,
    check: SignatureCheck,
    has_new_keys: bool,
) -> io::Result<()> {
    let reader = open_backup(file).await?;
    let contents = reader.manifest().clone();
    check_compatible(settings, &contents, any_cluster)?;
    let restoring = RestoreGuard::begin(&settings.data)?;
    let free = disk_space(&settings.data)?.free;
    let needed = contents.state_size();
    if free < needed {
        let message = format!(
            "not enough disk space: the state needs {}, and {} has {} free",
            HumanBytes(needed),
            settings.data.display(),
            HumanBytes(free)
        );
        return Err(io::Error::new(ErrorKind::StorageFull, message));
    }
    let stores = open_stores_unchecked(settings).await?;
    let from = file.clone();
    let unpacked =
        spawn_blocking(move || unpack(&from, reader, &check, &stores).map(|it| (it, stores)));
    let unpacked = unpacked.await?;
    let ((id, signed_ms), stores) = unpacked.map_err(|error| with_context(file, &error))?;
    let node = settings.id;
    let nodes = configured_members(settings);
    let whose = (settings.cluster.as_str(), node);
    let stored = SettingsRecord::load(&stores.1)?;
    initialize_restored(&stores, id.clone(), &contents, whose, nodes, purpose.drill).await?;
    let closed = spawn_blocking(move || {
        let (log, state, _) = stores;
        // Hashing reads every row, and so detects corruption.
        let (_, hash) = state.content_hash(&|| true)?;
        log.close().map(|()| hash)
    });
    let hash = closed.await??;
    restoring.finish()?;
    outln!("Restored this backup as node {node}:");
    print_backup(file, &contents, &id, signed_ms);
    print_field("hash", hex::encode(hash));
    print_settings(&stored, purpose);
    for (name, new) in settings.list_safeguards() {
        if let Some(old) = contents.safeguards.get(&name).filter(|old| **old != new) {
            let [old, new] =
                [old, &new].map(|it| if it.is_null() { "none".into() } else { it.to_string() });
            print_field("changed", format!("{name}: from {old} to {new}"));
            match SECRETS.iter().find(|it| it.0 == name) {
                Some((_, secret)) if !has_new_keys => outln!(
                    "Warning: this is not the {secret} that the backup records. {OUTDATED_NOTICE}"
                ),
                Some((_, secret)) if purpose.successor => {
                    outln!(
                        "This is not the {secret} that the backup records, so give the new one to its users."
                    );
                }
                _ => {}
            }
        }
    }
    Ok(())
}

/// Prints one line of a backup's description. The value is escaped, because the backup may be forged.
fn print_field(name: &str, value: impl Display) {
    outln!("{name:12}{}", sanitize(&value.to_string()));
}

fn print_backup(file: &BackupFile, contents: &BackupManifest, id: &str, signed_ms: Option<u64>) {
    print_field("file", file);
    print_field("cluster", &contents.cluster);
    print_field("recovery", recovery_key(contents));
    print_field("entry", format!("{} of term {}", contents.applied, contents.term));
    print_field("clock", time::format_millis(contents.clock_ms));
    print_field("signed", signed_ms.map_or("not verified".to_owned(), time::format_millis));
    print_field("state hash", &contents.state_hash);
    print_field("state", HumanBytes(contents.state_size()));
    print_field("created by", format!("node {}, tallykeep {}", contents.node, contents.tallykeep));
    print_field("id", id);
}

/// Prints the cluster settings in a backup. The old cluster may have changed them since, which only the operator knows.
fn print_settings(stored: &SettingsRecord, purpose: Purpose) {
    let all = &stored.settings;
    if stored.revision == 0 {
        return print_field("settings", "from the configuration, because the backup has none");
    }
    let logs = format_ms(all.retention_ms);
    let usage = format_ms(all.usage_retention_ms);
    let lock = if all.retention_locked { "locked" } else { "not locked" };
    print_field("retention", format!("{logs}, and {usage} for usage; {lock}"));
    match &all.archive {
        Some(url) if purpose.drill => {
            print_field("changed", format!("archive: from {url:?} to none"))
        }
        url => print_field("archive", url.as_deref().unwrap_or("none")),
    }
}

/// Returns the public recovery key that a backup records, or `none`.
pub(crate) fn recovery_key(contents: &BackupManifest) -> &str {
    contents.safeguards.get(RECOVERY_KEY).and_then(|key| key.as_str()).unwrap_or("none")
}

/// Reads a whole backup, and verifies its checksums.
async fn verify_backup(file: &BackupFile) -> io::Result<(BackupManifest, Digests)> {
    let file = file.clone();
    blocking(move || {
        let reader = Reader::open(file.open()?)?;
        Ok((reader.manifest().clone(), read_backup(&file, reader, |_, _, _| Ok(()))?))
    })
    .await
}

/// Checks that a backup's cluster name and version are compatible with the settings.
fn check_compatible(
    settings: &Settings,
    contents: &BackupManifest,
    any_cluster: bool,
) -> io::Result<()> {
    if settings.cluster != contents.cluster && !any_cluster {
        let message = format!(
            "this is a backup of cluster {:?}, but the configuration is for {:?}: use --any-cluster to \
             restore it anyway. Without a `wrangler` file, object names then refer to different objects",
            contents.cluster, settings.cluster
        );
        return Err(io::Error::new(ErrorKind::InvalidInput, message));
    }
    check_version(contents.version, settings.version_max)
}

/// Loads the backup into the empty state store of a new node, and returns the backup's id and signed time.
fn unpack(
    from: &BackupFile,
    reader: Reader<impl Read>,
    check: &SignatureCheck,
    (_, state, snapshots): &Stores,
) -> io::Result<(String, Option<u64>)> {
    let contents = reader.manifest().clone();
    let files = contents.state_files();
    let files =
        files.map(|file| FileEntry { name: file.name.clone(), bytes: file.bytes, crc32c: 0 });
    let manifest = Manifest { meta: Vec::new(), files: files.collect() };
    let mut incoming = snapshots.receive(manifest)?;
    let mut crc = Crc32c::default();
    let digests = read_backup(from, reader, |file, offset, piece| {
        incoming.write(&file.name, offset, piece)?;
        crc.update(piece);
        if offset + piece.len() as u64 == file.bytes {
            // The reader verifies the bytes that were read. This checksum verifies the bytes that were written.
            incoming.set_checksum(&file.name, std::mem::take(&mut crc).value());
        }
        Ok(())
    })?;
    // The source may change between two reads, so the check is on the bytes just written, before RocksDB parses them.
    let signed_ms = check.verify(from, &contents, &digests)?;
    let snapshot = incoming.finish()?;
    state.install(snapshot.path())?;
    Ok((digests.id, signed_ms))
}

/// Writes the database files of a backup into the empty directory `dir`.
pub(crate) async fn extract(file: &BackupFile, dir: &Path) -> io::Result<()> {
    let reader = open_backup(file).await?;
    let from = file.clone();
    let dir = dir.to_owned();
    let extracted = blocking(move || {
        for file in reader.manifest().state_files() {
            std::fs::File::create_new(dir.join(&file.name))?;
        }
        read_backup(&from, reader, |file, _, chunk| {
            OpenOptions::new().append(true).open(dir.join(&file.name))?.write_all(chunk)
        })
    });
    extracted.await.map(drop).map_err(|error| with_context(file, &error))
}

/// Opens a backup file, and reads its manifest.
pub(crate) async fn open_backup(file: &BackupFile) -> io::Result<Reader<Box<dyn Read + Send>>> {
    let opened = file.clone();
    let read = blocking(move || Reader::open(opened.open()?));
    read.await.map_err(|error| with_context(file, &error))
}

/// Like [`BackupFile::read_all`]. Progress goes to stderr.
fn read_backup(
    from: &BackupFile,
    reader: Reader<impl Read>,
    mut on_chunk: impl FnMut(&File, u64, &[u8]) -> io::Result<()>,
) -> io::Result<Digests> {
    let bar = transfer_progress_bar(reader.manifest().state_size());
    from.read_all(reader, |file, offset, chunk| {
        bar.inc(chunk.len() as u64);
        on_chunk(file, offset, chunk)
    })
}
