//! `tallykeep init`: sets up the first node of a new cluster.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use tallykeep_api_types::NewJoinToken;
use tallykeep_api_types::cluster::backup::BackupManifest;
use tallykeep_archive::Location;
use tallykeep_cli::cluster::recovery_file::RecoveryFile;
use tallykeep_cli::cluster::site_loss::SiteLoss;
use tallykeep_cli::{Error, errln, out, outln, read_file};
use tallykeep_primitives::shell::{format_command, shell_quote};
use tallykeep_primitives::terminal::sanitize;
use tallykeep_raft::bounds::NODES_MAX;
use tallykeep_storage::LogStorage;
use tallykeep_tls::check_cluster_name;

use super::machine::Machine;
use super::recovery_file::{self, storage_notice};
use super::{Options, parse_host, service, setting_error, write_error};
use crate::config::{
    CA_CERTIFICATE, CA_KEY, OPERATOR_TOKEN, RECOVERY_FILE, Settings, wrangler_file_name,
};
use crate::recovery::authenticity::{SignatureCheck, SignatureOptions};
use crate::recovery::restore::{self, Purpose};
use crate::server::open_stores;

/// An address that is reserved for documentation (RFC 5737). It is used to find the local address of this machine's
/// default route.
const DEFAULT_ROUTE_PROBE: (Ipv4Addr, u16) = (Ipv4Addr::new(203, 0, 113, 1), 1);

/// The settings that a drill omits, because they refer to the original cluster's surroundings. Connection strings
/// contain `allowed_hosts`. `ledger` has the witnesses and the recovery key, whose endorsement would make auditors trust
/// the drill.
const NOT_IN_DRILL: [&str; 5] = ["allowed_hosts", "archive", "backups", "ledger", "telemetry"];

const TWO_NODES_WARNING: &str = "Warning: two voters survive no failure. The cluster stops when either machine fails, because \
    a majority of two is two. Use three machines, or add --standby to that command: the first machine then works without the \
    second, which can take over (docs/operations/install.md#two-machines).";

/// Arguments of `tallykeep init`.
#[derive(Clone, Debug, clap::Args)]
#[command(mut_group("purpose", |group| group.requires("restore")))]
pub struct Init {
    /// The cluster's name, which is part of the names of its audit logs. The default is `tallykeep`, or the name in the
    /// restored backup.
    #[arg(long, value_name = "NAME")]
    #[arg(value_parser = |text: &str| check_cluster_name(text).map(|()| text.to_owned()))]
    cluster: Option<String>,
    /// A DNS name by which applications reach the cluster; repeat the option for several names.
    ///
    /// Every node's certificate and every connection string contain these names, so applications need no change when
    /// you point a name to a new machine.
    #[arg(long = "dns-name", value_name = "NAME", value_parser = parse_host)]
    dns_names: Vec<String>,
    /// The planned number of nodes. The command prints a join token for each additional node.
    #[arg(long, value_name = "N", default_value_t = 3)]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=NODES_MAX as u64))]
    nodes: u64,
    /// Where all nodes keep their scheduled backups: `file:///directory` or `s3://bucket/prefix`.
    ///
    /// By default, each node uses the directory `backups` beside its own data.
    #[arg(long, value_name = "URL", value_parser = |url: &str| Location::parse(url).map(|_| url.to_owned()))]
    #[arg(conflicts_with = "drill")]
    backups: Option<String>,
    /// Start with the state of a backup: a file, or the newest backup in a directory or at a URL.
    ///
    /// If there are backups of several incarnations, the command lists the newest of each, and you name one.
    #[arg(long, value_name = "BACKUP", requires = "purpose")]
    restore: Option<PathBuf>,
    #[command(flatten)]
    purpose: Purpose,
    /// The recovery file, with the CA, the operator's token, the recovery key and the settings; by default
    /// `recovery.toml` beside the configuration.
    ///
    /// The command writes this file. With `--restore`, it reads the file instead, and other options override the
    /// settings in it.
    #[arg(long, value_name = "FILE")]
    recovery_file: Option<PathBuf>,
    /// Accept a recovery file whose key is not the one that the backup records, such as a key that was replaced since.
    #[arg(long, requires = "restore", conflicts_with = "new_keys")]
    any_recovery_key: bool,
    /// The certificate of the CA that must verify the backup's signature; by default the CA in the recovery file.
    ///
    /// Use it with `--new-keys`, or for a backup from before the CA was replaced. It does not become the new cluster's CA.
    #[arg(long, value_name = "FILE", requires = "restore")]
    ca: Option<PathBuf>,
    /// Accept a backup whose signature is missing or cannot be verified.
    #[arg(long, requires = "restore")]
    accept_unverified: bool,
    /// Restore without the old recovery file. A successor writes a new one.
    ///
    /// Applications then need the new CA, and auditors a new trust policy.
    #[arg(long, requires = "restore")]
    new_keys: bool,
    /// Serve the bindings in this wrangler.toml or wrangler.jsonc, which is copied.
    #[arg(long, value_name = "FILE")]
    wrangler: Option<PathBuf>,
    /// Serve the bindings of this environment of the wrangler file, such as `production`.
    #[arg(long = "env", value_name = "NAME", requires = "wrangler")]
    environment: Option<String>,
    #[command(flatten)]
    options: Options,
}

impl Init {
    /// Describes the source of the cluster's initial state in one line.
    fn describe_initial_state(&self) -> String {
        let purpose = if self.purpose.drill { "--drill" } else { "--successor" };
        let describe = |source| format!("the backup {source:?} and {purpose}");
        self.restore.as_ref().map_or("no backup".to_owned(), describe)
    }

    /// Returns true if the new cluster takes over the secrets of an earlier one.
    fn restores_keys(&self) -> bool {
        self.restore.is_some() && !self.new_keys
    }

    /// Adds the settings that the options specify to those of the recovery file, and omits those that a drill must not
    /// have.
    fn apply_to(&self, recovery: &mut RecoveryFile) -> Result<(), Error> {
        let RecoveryFile { settings, files, .. } = recovery;
        let backups = settings.entry("backups").or_insert(toml::Table::new().into());
        if let Some((backups, url)) = backups.as_table_mut().zip(self.backups.clone()) {
            backups.insert("url".to_owned(), url.into());
        }
        if self.purpose.drill {
            settings.retain(|name, _| !NOT_IN_DRILL.contains(&name));
        }
        if !self.dns_names.is_empty() {
            settings.insert("allowed_hosts".to_owned(), self.dns_names.clone().into());
        }
        if let Some(path) = &self.wrangler {
            files.insert(wrangler_file_name(path), read_file(path)?);
            settings.insert("wrangler".to_owned(), wrangler_file_name(path).into());
        }
        settings
            .extend(self.environment.clone().map(|name| ("environment".to_owned(), name.into())));
        Ok(())
    }

    /// Checks that `--ca` does not name the file that the new cluster's CA certificate will overwrite.
    fn check_ca_is_kept(&self, machine: &Machine) -> Result<(), Error> {
        let given = self.ca.as_ref().and_then(|path| path.canonicalize().ok());
        match machine.file_path(CA_CERTIFICATE).canonicalize() {
            Ok(path) if Some(&path) == given.as_ref() => Err(Error::Setting(format!(
                "init would overwrite {}: move it to another directory, and give that path with --ca",
                path.display()
            ))),
            _ => Ok(()),
        }
    }

    /// Checks that a recovery file has the key that a backup of its cluster records, unless the operator insists.
    fn check_recovery_key(
        &self,
        file: &RecoveryFile,
        backup: &BackupManifest,
    ) -> Result<(), Error> {
        let own = RecoveryFile::derive_public_key(&file.recovery_key, &backup.cluster).to_text();
        let recorded = sanitize(restore::recovery_key(backup));
        if !self.restores_keys() || self.any_recovery_key || own == recorded {
            return Ok(());
        }
        Err(Error::Setting(format!(
            "the recovery file has the key {own}, but the backup records {recorded}. They may belong to different \
             clusters, or the file may be outdated. If the cluster got this key after the backup, give --any-recovery-key"
        )))
    }
}

/// Makes this machine the first node of a new cluster.
///
/// # Errors
/// If the machine already has a node, or the new one does not start. The command can then be repeated.
pub async fn init(args: Init) -> Result<ExitCode, Error> {
    let mut machine = Machine::inspect(&args.options, "init")?;
    machine.check_no_ca()?;
    if args.purpose.drill {
        service::check_drill_environment(&machine)?;
    }
    let recovery_path = args.recovery_file.clone().unwrap_or(machine.file_path(RECOVERY_FILE));
    if let Some(origin) =
        machine.read_resume_note()?.filter(|noted| *noted != args.describe_initial_state())
    {
        return Err(Error::Setting(format!(
            "an unfinished init was started with {origin}: repeat that command, or stop the node, and move the directory of {} \
             and the data away",
            machine.config.display()
        )));
    }
    let settings = match machine.load_settings()? {
        Some(earlier) => {
            let config = machine.config.display();
            errln!("Resuming with the settings of an unfinished init, in {config}.");
            earlier
        }
        None => prepare_node(&mut machine, &args, &recovery_path).await?,
    };
    // The file of a drill passes this check, but the node also inherits the environment.
    args.purpose.check(&settings).map_err(setting_error)?;
    let token = machine.read_file(OPERATOR_TOKEN)?;
    let cluster = service::start(&machine, &settings, "readyz", token.trim()).await?;
    let mut commands = String::new();
    for _ in 1..args.nodes {
        let (command, _) =
            cluster.create_join_command(&NewJoinToken { replaces: None, ttl_ms: None }).await?;
        commands += &format!("  {command}\n\n");
    }
    let retention = cluster.describe_retention().await?;
    let variables_notice = describe_variables(&machine, &settings);
    machine.finish()?;
    let name = &settings.cluster;
    let address = &settings.own_node().http;
    outln!("This machine is node 1 of the cluster {name}, at https://{address}.\n");
    if !commands.is_empty() {
        out!(
            "Within an hour, run one of these commands on each other machine, as root:\n\n{commands}"
        );
    }
    if args.nodes == 2 {
        outln!("{TWO_NODES_WARNING}\n");
    }
    if args.restore.is_some() {
        outln!("{}\n", args.purpose.notice());
    }
    if let Some(notice) = variables_notice {
        outln!("{notice}\n");
    }
    if args.purpose.drill {
        return Ok(ExitCode::SUCCESS);
    }
    if args.restores_keys() {
        let option = ("recovery-file", &*recovery_path.to_string_lossy());
        outln!(
            "When all machines have joined, run `{}`, so that auditors can keep their trust policy. Then remove that \
             file from this machine.\n",
            format_command("members endorse", &[option], &[])
        );
    } else {
        outln!("{}\n", storage_notice(&recovery_path));
    }
    outln!("{retention}\n");
    outln!("{}\n", assess_site_loss(&settings).await?);
    outln!("To connect an application, see `tallykeep tokens create --help`.");
    Ok(ExitCode::SUCCESS)
}

/// Says which environment variables later commands need, unless they find this machine's node by themselves.
fn describe_variables(machine: &Machine, settings: &Settings) -> Option<String> {
    (machine.config != Path::new(super::CONFIG)).then(|| {
        format!(
            "To send commands to this node, first run:\n\n  \
             export TALLYKEEP_ENDPOINT={} TALLYKEEP_CA={} TALLYKEEP_TOKEN_FILE={}",
            shell_quote(&format!("https://{}", settings.own_node().http)),
            shell_quote(&machine.file_path(CA_CERTIFICATE).to_string_lossy()),
            shell_quote(&machine.file_path(OPERATOR_TOKEN).to_string_lossy())
        )
    })
}

/// Returns what the loss of the new cluster's machines would lose. It has no standby yet.
async fn assess_site_loss(settings: &Settings) -> Result<SiteLoss, Error> {
    Ok(match settings.backup_scheduler().map_err(setting_error)? {
        Some(backups) if backups.is_remote().await => {
            let report = backups.status_report();
            SiteLoss::BackupInterval { url: report.url, interval_ms: report.interval_ms }
        }
        _ => SiteLoss::Everything,
    })
}

/// Writes the secrets, the data directory and the configuration.
async fn prepare_node(
    machine: &mut Machine,
    args: &Init,
    recovery_path: &Path,
) -> Result<Settings, Error> {
    let node = args.options.to_node(1, SocketAddr::from(DEFAULT_ROUTE_PROBE))?;
    let listen = args.options.choose_listen_addresses(&node)?;
    args.check_ca_is_kept(machine)?;
    let kept = read_recovery_file(machine, args, recovery_path)?;
    let name = args.cluster.as_deref().or(kept.as_ref().and_then(RecoveryFile::cluster));
    let (backup, cluster) = match &args.restore {
        None => (None, name.unwrap_or("tallykeep").to_owned()),
        Some(source) => {
            let file = restore::choose_backup(source).await.map_err(setting_error)?;
            let reader = restore::open_backup(&file).await.map_err(setting_error)?;
            kept.iter().try_for_each(|kept| args.check_recovery_key(kept, reader.manifest()))?;
            (Some(file), args.cluster.clone().unwrap_or(reader.manifest().cluster.clone()))
        }
    };
    // The name may come from a forged backup, and is printed from here on.
    check_cluster_name(&cluster).map_err(Error::Setting)?;
    let mut recovery = kept.map_or_else(|| recovery_file::generate(&cluster), Ok)?;
    if recovery.cluster() != Some(&cluster) {
        let path = recovery_path.display();
        return Err(Error::Setting(format!("{path} does not belong to the cluster {cluster}")));
    }
    args.apply_to(&mut recovery)?;
    machine.create_marker()?;
    // Not earlier: the node's user must be able to enter the configuration's directory.
    crate::os::make_new_files_private();
    machine.write_files(&recovery.files)?;
    let (text, settings) =
        machine.build_config(node.id, listen, &[node], &recovery.settings.to_string())?;
    if !args.restores_keys() && !args.purpose.drill {
        recovery_file::write(&recovery, recovery_path)?;
    }
    match backup {
        _ if machine.read_resume_note()?.is_some() => {}
        None => bootstrap(&settings).await.map_err(write_error(&machine.data))?,
        Some(file) => {
            let options = SignatureOptions {
                ca: args.ca.clone(),
                recovery_file: args.restores_keys().then(|| recovery_path.to_owned()),
                accept_unverified: args.accept_unverified,
            };
            // The CA in the settings is either that of the recovery file, or one that was just made.
            let check = SignatureCheck::load(&options, None, args.purpose.drill)?;
            restore::restore(&settings, &file, args.purpose, false, check, args.new_keys)
                .await
                .map_err(setting_error)?;
        }
    }
    machine.set_resume_note(&args.describe_initial_state())?;
    machine.chown_data().map_err(write_error(&machine.data))?;
    machine.write_config(&text)?;
    Ok(settings)
}

/// Returns the recovery file that the new cluster takes its secrets from, or `None` if it needs new ones.
fn read_recovery_file(
    machine: &Machine,
    args: &Init,
    path: &Path,
) -> Result<Option<RecoveryFile>, Error> {
    let has_secrets = |file: &RecoveryFile| {
        [CA_KEY, OPERATOR_TOKEN].iter().all(|it| file.files.contains_key(*it))
    };
    let is_from_interrupted_init = |file: &RecoveryFile| {
        machine.read_file(CA_KEY).is_ok_and(|key| file.files.get(CA_KEY) == Some(&key))
    };
    let problem = match (recovery_file::read_if_exists(path)?, args.restores_keys()) {
        (None, false) => return Ok(None),
        (Some(file), false) if is_from_interrupted_init(&file) => return Ok(Some(file)),
        (Some(file), true) if has_secrets(&file) => return Ok(Some(file)),
        (Some(_), false) => "already exists: move it away, or give another --recovery-file",
        (Some(_), true) => {
            "lacks the CA's key or the operator's token: see `tallykeep restore --help`"
        }
        (None, true) => {
            "does not exist: give the cluster's recovery file with --recovery-file. If it is lost, give --new-keys: \
             applications then need the new CA, and auditors a new trust policy"
        }
    };
    Err(Error::Setting(format!("{} {problem}", path.display())))
}

/// Initializes the data directory of the cluster's first node. With `bootstrap = false`, the node would not do so
/// itself.
async fn bootstrap(settings: &Settings) -> io::Result<()> {
    let stores = open_stores(settings).await?;
    tallykeep_raft::initialize_founder(&stores, &settings.cluster, settings.id).await?;
    tokio::task::spawn_blocking(move || stores.0.close()).await?
}
