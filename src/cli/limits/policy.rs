//! `tallykeep policy`: manages the stored limits that apply to checks that specify none.

use std::path::PathBuf;
use std::process::ExitCode;

use serde::de::DeserializeOwned;

use tallykeep_api_types::{
    Clock, DeleteResponse, ExceptedIdentifier, Exception, Exceptions, NewPolicy, Policies, Policy,
    PolicyChanges, Rule, StoreResponse,
};
use tallykeep_client::Request;
use tallykeep_primitives::bounded::TimeMs;
use tallykeep_primitives::bounds::CHECK_LIMITS_MAX;
use tallykeep_primitives::calendar::{BillingPeriod, TimeZone};
use tallykeep_primitives::duration;
use tallykeep_primitives::limit::{Limit, Limits};

use super::envoy::{EnvoyImport, format_change};
use crate::bounds::COMMAND_TIMEOUT;
use crate::cluster::clock;
use crate::target::parse_segment;
use crate::terminal::{format_table, print_value, sanitize, to_json};
use crate::{Endpoints, Error, exit, time};
use crate::{errln, outln, read_file};

/// Arguments of `tallykeep policy`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    command: Command,
    /// The binding whose limiters the policy applies to.
    ///
    /// By default, it is the binding that /check uses.
    #[arg(long, global = true, value_name = "BINDING")]
    binding: Option<String>,
    /// Print the result as JSON.
    #[arg(long, global = true)]
    json: bool,
    /// The nodes to send requests to.
    #[command(flatten)]
    endpoints: Endpoints,
}

#[derive(Clone, Debug, clap::Subcommand)]
enum Command {
    /// List all policies, or only those of `--binding`.
    List,
    /// Show the policy of a type.
    Get {
        /// The policy's type, such as `login`.
        #[arg(value_parser = parse_segment)]
        r#type: String,
    },
    /// Create or change the policy of a type.
    ///
    /// On every node, it applies at once to checks that do not specify a limit.
    Put {
        /// The policy's type, such as `login`.
        #[arg(value_parser = parse_segment)]
        r#type: String,
        /// The limits, such as `100/60s day=1000/24h`.
        ///
        /// A limit is [NAME=]REQUESTS/WINDOW[,ALGORITHM][,burst=N]. WINDOW can also be `day`, `week`, `month` or `year`, with
        /// `,timezone=ZONE` and `,anchor=DAY|TIME`. `,metered` bills a named limit.
        /// `10,concurrency` allows 10 requests at the same time. A check is counted in all limits, or
        /// in none.
        #[arg(value_name = "LIMIT", required = true, num_args = 1..=CHECK_LIMITS_MAX)]
        limits: Vec<Limit>,
        /// Allow all checks, and only report which ones the limits would deny.
        #[arg(long)]
        shadow: bool,
        /// Change the policy only if it has this revision. Use 0 to require that it does not exist yet.
        #[arg(long, value_name = "REVISION")]
        revision: Option<u64>,
        #[command(flatten)]
        flags: ChangeFlags,
    },
    /// Create or delete an identifier's exception to the policy of its type.
    ///
    /// An identifier can have one permanent exception and one timed exception (`--expires-in`). A new exception replaces
    /// the existing one of the same kind, but keeps the billing period that `--anchor` and `--timezone` set.
    Except {
        #[command(flatten)]
        which: IdentifierArgs,
        /// Limits that replace the policy's limits of the same names. All others stay in force.
        #[arg(value_name = "LIMIT", num_args = 0..=CHECK_LIMITS_MAX, group = "rule")]
        limits: Vec<Limit>,
        /// Do not limit the identifier.
        #[arg(long, group = "rule")]
        unlimited: bool,
        /// Deny all checks of the identifier; requires `--expires-in`.
        #[arg(long, group = "rule", requires = "ttl")]
        blocked: bool,
        /// A time at which one of the identifier's calendar periods begins, such as 2027-01-15T10:30:00Z.
        #[arg(long, value_name = "TIME", value_parser = time::parse_instant)]
        anchor: Option<u64>,
        /// The time zone of the identifier's calendar periods, such as Europe/Berlin.
        #[arg(long = "timezone", value_name = "ZONE")]
        zone: Option<TimeZone>,
        /// Delete the first of these that exists: the timed exception, the permanent exception, the billing period.
        #[arg(long, group = "rule", conflicts_with_all = ["ttl", "dry_run", "anchor", "zone"])]
        delete: bool,
        /// How long the exception applies, such as `24h`. By default, it applies until it is deleted.
        #[arg(long = "expires-in", value_name = "DURATION", value_parser = duration::parse_ms)]
        ttl: Option<u64>,
        #[command(flatten)]
        flags: ChangeFlags,
    },
    /// List the identifiers that have exceptions.
    Exceptions {
        /// The policy's type, such as `login`.
        #[arg(value_parser = parse_segment)]
        r#type: String,
    },
    /// Show which limits apply to an identifier, and why.
    Explain(IdentifierArgs),
    /// Replace the policies of Envoy's domains with those in configuration files of envoyproxy/ratelimit.
    ///
    /// All policies change atomically. Policies of these domains that are not in the files are removed. If the files
    /// use features that policies cannot express, these are listed, nothing is changed, and the exit code is 1.
    Import {
        /// The YAML files. They may contain several documents, including ConfigMaps.
        #[arg(value_name = "FILE", required = true)]
        files: Vec<PathBuf>,
        /// Only show the difference.
        #[arg(long)]
        dry_run: bool,
        /// Import even if the files use features that policies cannot express.
        #[arg(long = "allow-unsupported")]
        force: bool,
    },
    /// Delete the policy of a type.
    Delete {
        /// The policy's type, such as `login`.
        #[arg(value_parser = parse_segment)]
        r#type: String,
    },
}

#[derive(Clone, Copy, Debug, clap::Args)]
struct ChangeFlags {
    /// Only show which limits would start counting from zero.
    #[arg(long)]
    dry_run: bool,
    /// Confirm a change that discards the existing count of a limit.
    #[arg(long)]
    yes: bool,
}

#[derive(Clone, Debug, clap::Args)]
struct IdentifierArgs {
    /// The policy's type, such as `login`.
    #[arg(value_parser = parse_segment)]
    r#type: String,
    /// The identifier, such as a user's id.
    #[arg(value_parser = parse_segment)]
    identifier: String,
}

/// Runs the command and prints the affected policies.
///
/// # Errors
/// If the cluster rejects the request, or no node responds in time.
pub async fn run(args: Args) -> Result<ExitCode, Error> {
    let client = args.endpoints.client(COMMAND_TIMEOUT)?;
    let context = Context { client, binding: args.binding, as_json: args.json };
    let path = |type_: &str| ["admin", "policies", type_].map(str::to_owned);
    let get = async |type_: &str| context.call::<Policy>(Request::get(path(type_))).await;
    match &args.command {
        Command::List => {
            let all: Policies = context.call(Request::get(["admin", "policies"])).await?;
            print_value(&all, args.json, &format_policies(&all.policies));
        }
        Command::Get { r#type } => print_policy(&get(r#type).await?, args.json),
        Command::Put { r#type, limits, shadow, revision, flags } => {
            let limits = Limits::new(limits.clone()).map_err(Error::Rejected)?;
            let body = to_json(&NewPolicy { limits, shadow: *shadow });
            let put = Request::put(path(r#type), body);
            let put = match revision {
                Some(revision) => put.if_revision(*revision),
                None => put,
            };
            if context.put_policy(put, *flags).await? {
                print_policy(&get(r#type).await?, args.json);
            }
        }
        Command::Except { which, delete: true, flags, .. } => {
            // Without the revision, a retry would also delete the exception that this one overrides.
            let Rule { revision, .. } = context.call(Request::get(which.path_segments())).await?;
            let delete = Request::delete(which.path_segments()).if_revision(revision);
            context.call::<DeleteResponse>(delete.parameter("confirm", flags.yes)).await?;
            context.print_explanation(which).await?;
        }
        Command::Except { which, limits, unlimited, blocked, anchor, zone, ttl, flags, .. } => {
            let limits = match limits.is_empty() {
                true => None,
                false => Some(Limits::new(limits.clone()).map_err(Error::Rejected)?),
            };
            let until = match ttl {
                Some(ttl_ms) => Some(context.cluster_time_after(*ttl_ms).await?),
                None => None,
            };
            let period = BillingPeriod { anchor_time: *anchor, time_zone: zone.clone() };
            let billing_period = (period != BillingPeriod::default()).then_some(period);
            let (unlimited, blocked) = (*unlimited, *blocked);
            let exception = Exception { limits, unlimited, blocked, until, billing_period };
            let put = Request::put(which.path_segments(), to_json(&exception));
            if context.put_policy(put, *flags).await? {
                context.print_explanation(which).await?;
            }
        }
        Command::Exceptions { r#type } => {
            let path = ["admin", "policies", r#type, "identifiers"];
            let page = |cursor| Request::get(path).parameters([("cursor", cursor)]);
            let mut all: Exceptions = context.call(page(None)).await?;
            while let Some(cursor) = all.cursor.take() {
                let next: Exceptions = context.call(page(Some(cursor))).await?;
                all.exceptions.extend(next.exceptions);
                all.cursor = next.cursor;
            }
            print_value(&all, args.json, &format_exceptions(&all.exceptions));
        }
        Command::Explain(which) => context.print_explanation(which).await?,
        Command::Import { files, dry_run, force } => {
            return context.import(files, *dry_run, *force).await;
        }
        Command::Delete { r#type } => {
            let deleted: DeleteResponse = context.call(Request::delete(path(r#type))).await?;
            match (args.json, deleted.existed) {
                (true, _) => outln!("{}", to_json(&deleted)),
                (false, true) => outln!("the policy of {type:?} is removed"),
                (false, false) => outln!("there is no policy for {type:?}"),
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

impl IdentifierArgs {
    fn path_segments(&self) -> [String; 5] {
        let Self { r#type, identifier } = self;
        ["admin", "policies", r#type, "identifiers", identifier].map(str::to_owned)
    }
}

impl Context {
    /// Sends the policy change `put`, after reporting which limits the change would reset to a count of zero. In a dry
    /// run, only reports them and returns false.
    async fn put_policy(&self, put: Request, flags: ChangeFlags) -> Result<bool, Error> {
        let with = |name, is_set: bool| {
            put.clone().parameters([(name, is_set.then(|| "true".to_owned()))])
        };
        let tried: StoreResponse = self.call(with("dryRun", true)).await?;
        let from_zero = tried.from_zero.join(" ");
        match (flags.dry_run, self.as_json, from_zero.is_empty()) {
            (true, true, _) => outln!("{}", to_json(&tried)),
            (true, false, true) => outln!("no count of this policy would start from zero"),
            (true, false, false) => outln!("would count from zero: {from_zero}"),
            (false, _, true) => {}
            (false, _, false) => errln!("counts from zero: {from_zero}"),
        }
        if !flags.dry_run {
            self.call::<StoreResponse>(with("confirm", flags.yes)).await?;
        }
        Ok(!flags.dry_run)
    }

    /// Returns the time `ttl_ms` from now by the cluster's clock, which may differ from this machine's.
    async fn cluster_time_after(&self, ttl_ms: u64) -> Result<TimeMs, Error> {
        let clock: Clock = self.client.call(&Request::get(clock::PATH)).await?.json()?;
        TimeMs::new(clock.time.saturating_add(ttl_ms)).map_err(Error::Rejected)
    }

    async fn print_explanation(&self, args: &IdentifierArgs) -> Result<(), Error> {
        let rule: Rule = self.call(Request::get(args.path_segments())).await?;
        print_value(&rule, self.as_json, &format!("{}\n", rule.explanation));
        Ok(())
    }

    /// Replaces the policies of the domains in `files`, and prints the changes.
    async fn import(
        &self,
        files: &[PathBuf],
        dry_run: bool,
        force: bool,
    ) -> Result<ExitCode, Error> {
        let mut imported = EnvoyImport::default();
        for file in files {
            let unreadable = |why| Error::Setting(format!("{}: {why}", file.display()));
            imported.add_file(&read_file(file)?).map_err(unreadable)?;
        }
        let EnvoyImport { mut domains, unsupported, .. } = imported;
        let may_change = unsupported.is_empty() || force;
        domains.dry_run = dry_run || !may_change;
        let body = to_json(&domains);
        let response: PolicyChanges =
            self.call(Request::post(["admin", "policies"], body).repeatable()).await?;
        match (self.as_json, &response.changes[..]) {
            (true, _) => outln!("{}", to_json(&response)),
            (false, []) => outln!("no difference"),
            (false, changes) => changes.iter().for_each(|one| outln!("{}", format_change(one))),
        }
        for line in &unsupported {
            errln!("differs from the file: {line}");
        }
        if !may_change {
            errln!(
                "nothing was changed; --allow-unsupported imports the policies as they are shown"
            );
        } else if dry_run {
            errln!("dry run: nothing was changed");
        }
        Ok(exit::from_success(may_change))
    }

    async fn call<T: DeserializeOwned>(&self, request: Request) -> Result<T, Error> {
        let request = request.parameters([("binding", self.binding.clone())]);
        Ok(self.client.call(&request).await?.json()?)
    }
}

fn print_policy(policy: &Policy, as_json: bool) {
    print_value(policy, as_json, &format_policies(std::slice::from_ref(policy)));
}

fn format_policies(policies: &[Policy]) -> String {
    let mut rows = vec![["BINDING", "TYPE", "REVISION", "LIMITS"].map(String::from)];
    rows.extend(policies.iter().map(|policy| {
        let binding = policy.binding.clone().unwrap_or("-".to_owned());
        let shadow = if policy.shadow { " (shadow)" } else { "" };
        let revision = policy.revision.to_string();
        [binding, policy.r#type.clone(), revision, format!("{}{shadow}", policy.limits)]
    }));
    format_table(&rows)
}

fn format_exceptions(exceptions: &[ExceptedIdentifier]) -> String {
    let mut rows = vec![["IDENTIFIER", "LIMITS", "UNTIL"].map(String::from)];
    rows.extend(exceptions.iter().map(|ExceptedIdentifier { identifier, exception, .. }| {
        let mut limits = match &exception.limits {
            Some(limits) => limits.to_string(),
            None if exception.blocked => "blocked".to_owned(),
            None if exception.unlimited => "unlimited".to_owned(),
            None => "as the policy".to_owned(),
        };
        let BillingPeriod { anchor_time, time_zone } =
            exception.billing_period.clone().unwrap_or_default();
        limits.extend(anchor_time.map(|at_ms| format!("; anchor {}", time::format_seconds(at_ms))));
        limits.extend(time_zone.map(|zone| format!("; time zone {zone}")));
        let until = exception.until.map(|until| time::format_millis(until.get()));
        [sanitize(identifier).into_owned(), limits, until.unwrap_or_else(|| "-".to_owned())]
    }));
    format_table(&rows)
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
            format_policies(&policies),
            "BINDING       TYPE  REVISION  LIMITS\n\
             RATE_LIMITER  wix   7         100/1m day=1000/1day\n\
             -             old   7         5/1ms (shadow)\n"
        );
    }
}
