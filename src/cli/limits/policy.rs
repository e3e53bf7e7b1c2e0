//! `tallykeep policy`: the stored limits for checks without a limit of their own.

use std::fs;
use std::path::PathBuf;
use std::process::ExitCode;

use serde::de::DeserializeOwned;

use tallykeep_api_types::{
    Clock, Deleted, ExceptedIdentifier, Exception, Exceptions, NewPolicy, Policies, Policy,
    PolicyChanges, Rule, Stored,
};
use tallykeep_client::Request;
use tallykeep_primitives::bounded::TimeMs;
use tallykeep_primitives::bounds::CHECK_LIMITS_MAX;
use tallykeep_primitives::duration;
use tallykeep_primitives::limit::{Limit, Limits};

use super::envoy::Imported;
use crate::bounds::COMMAND_TIMEOUT;
use crate::cluster::clock;
use crate::limits::envoy;
use crate::target::segment;
use crate::terminal::{columns, plain, print_value, to_json};
use crate::{Endpoints, Error, exit, time};

/// Arguments of `tallykeep policy`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    command: Command,
    /// The binding whose limiters the policy applies to.
    ///
    /// By default, it is the binding that /check uses.
    #[arg(long, global = true, value_name = "NAME")]
    binding: Option<String>,
    /// Print the result as JSON.
    #[arg(long, global = true)]
    json: bool,
    /// The nodes.
    #[command(flatten)]
    endpoints: Endpoints,
}

#[derive(Clone, Debug, clap::Subcommand)]
enum Command {
    /// List all policies; with `--binding`, those of one binding.
    List,
    /// Show the policy of a type.
    Get {
        /// The type, as in /check.
        #[arg(value_parser = segment)]
        r#type: String,
    },
    /// Create or change the policy of a type.
    ///
    /// On every node, it applies at once to checks that do not specify a limit.
    Put {
        /// The type, as in /check.
        #[arg(value_parser = segment)]
        r#type: String,
        /// The limits, such as `100/60s day=1000/24h`.
        ///
        /// A limit is [NAME=]REQUESTS/WINDOW[,ALGORITHM][,burst=N]. WINDOW can also be `day` or `month`, with
        /// `,timezone=ZONE`. `10,concurrency` admits 10 requests at the same time. A check is counted in all limits, or
        /// in none.
        #[arg(value_name = "LIMIT", required = true, num_args = 1..=CHECK_LIMITS_MAX)]
        limits: Vec<Limit>,
        /// Refuse nobody, and only report which checks the limits would refuse.
        #[arg(long)]
        shadow: bool,
        /// Change the policy only if it has this revision; 0 if there must be none.
        #[arg(long, value_name = "N")]
        revision: Option<u64>,
        #[command(flatten)]
        caution: ChangeFlags,
    },
    /// Except an identifier from the policy of its type.
    ///
    /// An exception with `--for` lies over what the identifier has now, which applies again afterwards.
    Except {
        #[command(flatten)]
        which: Which,
        /// Its own limits, instead of those of the policy.
        #[arg(value_name = "LIMIT", num_args = 0..=CHECK_LIMITS_MAX, group = "rule")]
        limits: Vec<Limit>,
        /// Do not limit it.
        #[arg(long, group = "rule")]
        unlimited: bool,
        /// Refuse all of its checks; needs `--for`.
        #[arg(long, group = "rule", requires = "ttl")]
        blocked: bool,
        /// Delete the exception that applies now.
        #[arg(long, group = "rule", conflicts_with_all = ["ttl", "dry_run"])]
        delete: bool,
        /// How long the exception applies, such as `24h`; by default until it is deleted.
        #[arg(long = "for", id = "ttl", value_name = "TIME", value_parser = duration::parse_ms)]
        ttl: Option<u64>,
        #[command(flatten)]
        caution: ChangeFlags,
    },
    /// List the identifiers that have exceptions.
    Exceptions {
        /// The type, as in /check.
        #[arg(value_parser = segment)]
        r#type: String,
    },
    /// Show what applies to an identifier, and why.
    Explain(Which),
    /// Make the policies of Envoy's domains equal to configuration files of envoyproxy/ratelimit.
    ///
    /// All of them change in one step. Policies of these domains that are not in the files are removed. If policies cannot
    /// say what the files say, that is named, nothing is changed, and the exit code is 1.
    Import {
        /// The YAML files. They may have several documents, also ConfigMaps.
        #[arg(value_name = "FILE", required = true)]
        files: Vec<PathBuf>,
        /// Only show the difference.
        #[arg(long)]
        dry_run: bool,
        /// Go on although policies cannot say all that the files say.
        #[arg(long)]
        force: bool,
    },
    /// Delete the policy of a type.
    Delete {
        /// The type, as in /check.
        #[arg(value_parser = segment)]
        r#type: String,
    },
}

#[derive(Clone, Copy, Debug, clap::Args)]
struct ChangeFlags {
    /// Only say which limits would start counting from zero.
    #[arg(long)]
    dry_run: bool,
    /// Go on even if a limit starts from zero in place of a similar one.
    #[arg(long)]
    confirm: bool,
}

#[derive(Clone, Debug, clap::Args)]
struct Which {
    /// The type, as in /check.
    #[arg(value_parser = segment)]
    r#type: String,
    /// The identifier, as in /check.
    #[arg(value_parser = segment)]
    identifier: String,
}

/// Runs the command, and prints the policies concerned.
///
/// # Errors
/// If it was refused, or no node answered in time.
pub async fn run(args: Args) -> Result<ExitCode, Error> {
    let client = args.endpoints.client(COMMAND_TIMEOUT)?;
    let asking = Context { client, binding: args.binding, as_json: args.json };
    let path = |type_: &str| ["admin", "policies", type_].map(str::to_owned);
    let get = async |type_: &str| asking.ask::<Policy>(Request::get(path(type_))).await;
    match &args.command {
        Command::List => {
            let all: Policies = asking.ask(Request::get(["admin", "policies"])).await?;
            print_value(&all, args.json, &table(&all.policies));
        }
        Command::Get { r#type } => print(&get(r#type).await?, args.json),
        Command::Put { r#type, limits, shadow, revision, caution } => {
            let limits = Limits::new(limits.clone()).map_err(Error::Rejected)?;
            let body = to_json(&NewPolicy { limits, shadow: *shadow });
            let put = Request::put(path(r#type), body);
            let put = match revision {
                Some(revision) => put.if_revision(*revision),
                None => put,
            };
            if asking.store(put, *caution).await? {
                print(&get(r#type).await?, args.json);
            }
        }
        Command::Except { which, delete: true, .. } => {
            // Without the revision, a retry would delete the exception beneath it too.
            let Rule { revision, .. } = asking.ask(Request::get(which.path())).await?;
            asking.ask::<Deleted>(Request::delete(which.path()).if_revision(revision)).await?;
            asking.explain(which).await?;
        }
        Command::Except { which, limits, unlimited, blocked, ttl, caution, .. } => {
            let limits = match limits.is_empty() {
                true => None,
                false => Some(Limits::new(limits.clone()).map_err(Error::Rejected)?),
            };
            let until = match ttl {
                Some(ttl_ms) => Some(asking.cluster_time_after(*ttl_ms).await?),
                None => None,
            };
            let exception = Exception { limits, unlimited: *unlimited, blocked: *blocked, until };
            let put = Request::put(which.path(), to_json(&exception));
            if asking.store(put, *caution).await? {
                asking.explain(which).await?;
            }
        }
        Command::Exceptions { r#type } => {
            let path = ["admin", "policies", r#type, "identifiers"];
            let page = |cursor| Request::get(path).parameters([("cursor", cursor)]);
            let mut all: Exceptions = asking.ask(page(None)).await?;
            while let Some(cursor) = all.cursor.take() {
                let next: Exceptions = asking.ask(page(Some(cursor))).await?;
                all.exceptions.extend(next.exceptions);
                all.cursor = next.cursor;
            }
            print_value(&all, args.json, &exceptions(&all.exceptions));
        }
        Command::Explain(which) => asking.explain(which).await?,
        Command::Import { files, dry_run, force } => {
            return asking.import(files, *dry_run, *force).await;
        }
        Command::Delete { r#type } => {
            let deleted: Deleted = asking.ask(Request::delete(path(r#type))).await?;
            match (args.json, deleted.existed) {
                (true, _) => println!("{}", to_json(&deleted)),
                (false, true) => println!("the policy of {type:?} is removed"),
                (false, false) => println!("there is no policy for {type:?}"),
            }
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// The client, the binding of the policies, and the output format.
struct Context {
    client: tallykeep_client::Client,
    binding: Option<String>,
    as_json: bool,
}

impl Which {
    fn path(&self) -> [String; 5] {
        let Self { r#type, identifier } = self;
        ["admin", "policies", r#type, "identifiers", identifier].map(str::to_owned)
    }
}

impl Context {
    /// Says which limits `put` starts from zero, and sends it. Returns false after a dry run.
    async fn store(&self, put: Request, caution: ChangeFlags) -> Result<bool, Error> {
        let with = |name, is_set: bool| {
            put.clone().parameters([(name, is_set.then(|| "true".to_owned()))])
        };
        let tried: Stored = self.ask(with("dryRun", true)).await?;
        let from_zero = tried.from_zero.join(" ");
        match (caution.dry_run, self.as_json, from_zero.is_empty()) {
            (true, true, _) => println!("{}", to_json(&tried)),
            (true, false, true) => println!("no count of this policy would start from zero"),
            (true, false, false) => println!("would count from zero: {from_zero}"),
            (false, _, true) => {}
            (false, _, false) => eprintln!("counts from zero: {from_zero}"),
        }
        if !caution.dry_run {
            self.ask::<Stored>(with("confirm", caution.confirm)).await?;
        }
        Ok(!caution.dry_run)
    }

    /// Returns the time `ttl_ms` from now by the cluster's clock, which may differ from this machine's.
    async fn cluster_time_after(&self, ttl_ms: u64) -> Result<TimeMs, Error> {
        let clock: Clock = self.client.call(&Request::get(clock::PATH)).await?.json()?;
        TimeMs::new(clock.time.saturating_add(ttl_ms)).map_err(Error::Rejected)
    }

    async fn explain(&self, which: &Which) -> Result<(), Error> {
        let rule: Rule = self.ask(Request::get(which.path())).await?;
        print_value(&rule, self.as_json, &format!("{}\n", rule.explanation));
        Ok(())
    }

    /// Replaces the domains that the files have, and shows the difference.
    async fn import(
        &self,
        files: &[PathBuf],
        dry_run: bool,
        force: bool,
    ) -> Result<ExitCode, Error> {
        let mut imported = Imported::default();
        for file in files {
            let text = fs::read_to_string(file)
                .map_err(|source| Error::File { path: file.clone(), source })?;
            let unreadable = |why| Error::Setting(format!("{}: {why}", file.display()));
            imported.read(&text).map_err(unreadable)?;
        }
        let Imported { mut domains, lost, .. } = imported;
        let may_change = lost.is_empty() || force;
        domains.dry_run = dry_run || !may_change;
        let body = to_json(&domains);
        let answer: PolicyChanges =
            self.ask(Request::post(["admin", "policies"], body).repeatable()).await?;
        match (self.as_json, &answer.changes[..]) {
            (true, _) => println!("{}", to_json(&answer)),
            (false, []) => println!("no difference"),
            (false, changes) => changes.iter().for_each(|one| println!("{}", envoy::line(one))),
        }
        for line in &lost {
            eprintln!("differs from the file: {line}");
        }
        if !may_change {
            eprintln!("nothing was changed; --force imports the policies as they are shown");
        } else if dry_run {
            eprintln!("dry run: nothing was changed");
        }
        Ok(exit::of(may_change))
    }

    async fn ask<T: DeserializeOwned>(&self, request: Request) -> Result<T, Error> {
        let request = request.parameters([("binding", self.binding.clone())]);
        Ok(self.client.call(&request).await?.json()?)
    }
}

fn print(policy: &Policy, as_json: bool) {
    print_value(policy, as_json, &table(std::slice::from_ref(policy)));
}

fn table(policies: &[Policy]) -> String {
    let mut rows = vec![["BINDING", "TYPE", "REVISION", "LIMITS"].map(String::from)];
    rows.extend(policies.iter().map(|policy| {
        let binding = policy.binding.clone().unwrap_or("-".to_owned());
        let limits = policy.limits.to_string();
        let shadow = if policy.shadow { " (shadow)" } else { "" };
        let revision = policy.revision.to_string();
        [binding, policy.r#type.clone(), revision, format!("{limits}{shadow}")]
    }));
    columns(&rows)
}

fn exceptions(exceptions: &[ExceptedIdentifier]) -> String {
    let mut rows = vec![["IDENTIFIER", "LIMITS", "UNTIL"].map(String::from)];
    rows.extend(exceptions.iter().map(|ExceptedIdentifier { identifier, exception, .. }| {
        let limits = match &exception.limits {
            Some(limits) => limits.to_string(),
            None if exception.blocked => "blocked".to_owned(),
            None => "unlimited".to_owned(),
        };
        let until = exception.until.map(|until| time::show(until.get()));
        [plain(identifier).into_owned(), limits, until.unwrap_or_else(|| "-".to_owned())]
    }));
    columns(&rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_are_shown_as_they_are_given() {
        let policy = |binding: Option<&str>, type_: &str, limits: &[&str]| Policy {
            binding: binding.map(str::to_owned),
            r#type: type_.to_owned(),
            limits: Limits::new(limits.iter().map(|limit| limit.parse().unwrap()).collect())
                .unwrap(),
            shadow: binding.is_none(),
            exceptions: 0,
            revision: 7,
            updated_time: 1,
        };
        let policies = [
            policy(Some("RATE_LIMITER"), "wix", &["100/60s", "day=1000/24h"]),
            policy(None, "old", &["5/1ms"]),
        ];
        assert_eq!(
            table(&policies),
            "BINDING       TYPE  REVISION  LIMITS\n\
             RATE_LIMITER  wix   7         100/1m day=1000/1day\n\
             -             old   7         5/1ms (shadow)\n"
        );
    }
}
