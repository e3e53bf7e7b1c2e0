//! `tallykeep init`: sets up the first node of a new cluster.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::process::ExitCode;

use toml::{Table, toml};
use url::Url;

use tallykeep_api_types::NewJoinToken;
use tallykeep_api_types::cluster::secret::{self, OPERATOR, Secret};
use tallykeep_archive::Location;
use tallykeep_backup_scheduler::find;
use tallykeep_cli::{Error, read_file};
use tallykeep_raft::bounds::NODES_MAX;
use tallykeep_runtime::clock::{Clock, SystemClock};
use tallykeep_storage::LogStorage;
use tallykeep_tls::{Authority, check_cluster_name};

use super::machine::{Machine, check_ports_free};
use super::{Options, parse_host, service, setting_error, write_error};
use crate::config::{CA_CERTIFICATE, CA_KEY, OPERATOR_TOKEN, Settings, wrangler_file_name};
use crate::recovery::restore;
use crate::server::open_stores;

/// An address that is reserved for documentation (RFC 5737). It is used to find the local address of this machine's
/// default route.
const DEFAULT_ROUTE_PROBE: (Ipv4Addr, u16) = (Ipv4Addr::new(203, 0, 113, 1), 1);

/// Arguments of `tallykeep init`.
#[derive(Clone, Debug, clap::Args)]
pub struct Init {
    /// The cluster's name, which is part of the names of its audit logs; by default `tallykeep`, or the name in the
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
    #[arg(long, value_name = "COUNT", default_value_t = 3)]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=NODES_MAX as u64))]
    nodes: u64,
    /// Where all nodes keep their scheduled backups: `file:///folder` or `s3://bucket/prefix`.
    ///
    /// By default, it is the directory `backups` beside this node's data, and the same path on each other machine.
    #[arg(long, value_name = "URL", value_parser = |url: &str| Location::parse(url).map(|_| url.to_owned()))]
    backups: Option<String>,
    /// Start with the state of a backup: a file, or the newest backup in a directory or at a URL.
    #[arg(long, value_name = "BACKUP")]
    restore: Option<PathBuf>,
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
        self.restore
            .as_ref()
            .map_or("no backup".to_owned(), |source| format!("the backup {source:?}"))
    }
}

/// Makes this machine the first node of a new cluster.
///
/// # Errors
/// If the machine already has a node, or the new one does not start. The command can then be repeated.
pub async fn init(args: Init) -> Result<ExitCode, Error> {
    let mut machine = Machine::inspect(&args.options, "init")?;
    if args.restore.is_none() {
        machine.check_no_ca()?;
    }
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
            eprintln!("Resuming with the settings of an unfinished init, in {config}.");
            earlier
        }
        None => prepare_node(&mut machine, &args).await?,
    };
    let token = machine.read_file(OPERATOR_TOKEN)?;
    let cluster = service::start(&machine, &settings, "readyz", token.trim()).await?;
    let mut commands = String::new();
    for _ in 1..args.nodes {
        let command =
            cluster.create_join_command(&NewJoinToken { replaces: None, ttl_ms: None }).await?;
        commands += &format!("  {command}\n\n");
    }
    machine.finish()?;
    let (name, address) = (&settings.cluster, &settings.own_node().http);
    println!("This machine is node 1 of the cluster {name}, at https://{address}.\n");
    if !commands.is_empty() {
        print!(
            "Within an hour, run one of these commands on each other machine, as root:\n\n{commands}"
        );
    }
    println!("To connect an application, see `tallykeep tokens create --help`.");
    if args.restore.is_some() {
        println!("{}", restore::RESTORE_NOTICE);
    }
    Ok(ExitCode::SUCCESS)
}

/// Writes the secrets, the data directory and the configuration.
async fn prepare_node(machine: &mut Machine, args: &Init) -> Result<Settings, Error> {
    let node = args.options.to_node(1, SocketAddr::from(DEFAULT_ROUTE_PROBE))?;
    check_ports_free(&node)?;
    let (backup, cluster) = match &args.restore {
        None => (None, args.cluster.as_deref().unwrap_or("tallykeep").to_owned()),
        Some(source) => {
            let file = find(source, args.cluster.as_deref()).await.map_err(setting_error)?;
            let cluster = restore::read_cluster_name(&file).await.map_err(setting_error)?;
            (Some(file), args.cluster.clone().unwrap_or(cluster))
        }
    };
    machine.create_marker()?;
    let hash = write_secrets(machine, &cluster)?;
    let default_url = || Url::from_file_path(machine.home_dir().join("backups")).map(String::from);
    let backups = args.backups.clone().or_else(|| default_url().ok()).unwrap_or_default();
    let dns_names = args.dns_names.clone();
    let mut shared: Table = toml! {
        cluster = cluster
        allowed_hosts = dns_names
        bootstrap = false
        [tls.ca]
        certificate = CA_CERTIFICATE
        key = CA_KEY
        [auth]
        operator_sha256 = [hash]
        operator_token_file = OPERATOR_TOKEN
        [backups]
        url = backups
    };
    if let Some(path) = &args.wrangler {
        machine.write_file(&wrangler_file_name(path), &read_file(path)?)?;
        shared.insert("wrangler".to_owned(), wrangler_file_name(path).into());
    }
    shared.extend(args.environment.clone().map(|name| ("environment".to_owned(), name.into())));
    let (text, settings) = machine.build_config(node.id, &[node], &shared.to_string())?;
    match backup {
        _ if machine.read_resume_note()?.is_some() => {}
        None => bootstrap(&settings).await.map_err(write_error(&machine.data))?,
        Some(file) => {
            restore::restore(&settings, &file, false).await.map_err(setting_error)?;
            eprintln!("Restored {file}.");
        }
    }
    machine.set_resume_note(&args.describe_initial_state())?;
    machine.chown_data().map_err(write_error(&machine.data))?;
    machine.write_config(&text)?;
    Ok(settings)
}

/// Writes the CA and the operator's token, and returns the token's hash. An existing CA and token are kept, so that the
/// clients of a restored cluster need no new ones.
fn write_secrets(machine: &Machine, cluster: &str) -> Result<String, Error> {
    if !machine.file_path(CA_KEY).exists() {
        let created = Authority::create(cluster, SystemClock::new().wall_ms());
        let (_, ca) = created.map_err(Error::Setting)?;
        machine.write_file(CA_CERTIFICATE, &ca.certificate)?;
        machine.write_file(CA_KEY, &ca.key)?;
    }
    if !machine.file_path(OPERATOR_TOKEN).exists() {
        let token =
            Secret::generate(OPERATOR).map_err(write_error(&machine.file_path(OPERATOR_TOKEN)))?;
        machine.write_file(OPERATOR_TOKEN, &format!("{}\n", token.text()))?;
    }
    // Rewrite the files, because existing ones may not be readable by the node's user.
    for name in [CA_CERTIFICATE, CA_KEY, OPERATOR_TOKEN] {
        machine.write_file(name, &machine.read_file(name)?)?;
    }
    Ok(hex::encode(secret::sha256(machine.read_file(OPERATOR_TOKEN)?.trim())))
}

/// Initializes the data directory of the cluster's first node. With `bootstrap = false`, the node would not do so
/// itself.
async fn bootstrap(settings: &Settings) -> io::Result<()> {
    let stores = open_stores(settings).await?;
    tallykeep_raft::initialize_founder(&stores, &settings.cluster, settings.id).await?;
    let closed = tokio::task::spawn_blocking(move || stores.0.close()).await;
    closed.map_err(io::Error::other)?
}
