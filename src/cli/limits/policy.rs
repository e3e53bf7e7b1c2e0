//! `tallykeep policy`: manages the stored limits that apply to checks that specify none.

use std::path::PathBuf;
use std::process::ExitCode;

use serde::de::DeserializeOwned;

use tallykeep_api_types::bounds::POLICIES_MAX;
use tallykeep_api_types::{
    DeleteResponse, NewPolicy, Policies, Policy, PolicyChanges, StoreResponse, TypeWithoutPolicy,
};
use tallykeep_client::Request;
use tallykeep_primitives::bounds::CHECK_LIMITS_MAX;
use tallykeep_primitives::limit::{Limit, Limits};
use tallykeep_primitives::shell::format_command;

use super::envoy::{EnvoyImport, format_change};
use crate::bounds::COMMAND_TIMEOUT;
use crate::target::parse_segment;
use crate::terminal::{Output, format_table, print_value, sanitize, to_json};
use crate::{Endpoints, Error, exit};
use crate::{errln, outln, read_file};

/// Arguments of `tallykeep policy`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    command: Command,
    #[command(flatten)]
    common: CommonArgs,
}

/// The options that `policy`, `plans` and `terms` share.
#[derive(Clone, Debug, clap::Args)]
pub(super) struct CommonArgs {
    /// The binding whose limiters the policy applies to.
    ///
    /// By default, it is the binding that /check uses.
    #[arg(long, global = true, value_name = "BINDING")]
    binding: Option<String>,
    #[command(flatten)]
    output: Output,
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
    /// On every node, it applies at once to checks that do not specify a limit. The policy keeps its plans and terms.
    Put {
        /// The policy's type, such as `login`.
        #[arg(value_parser = parse_segment)]
        r#type: String,
        /// The limits, such as `100/60s day=1000/24h`.
        ///
        /// A limit is [NAME=]REQUESTS/WINDOW[,ALGORITHM][,burst=N]. WINDOW is a duration, `s`, `minute` or `hour`. It can also
        /// be the calendar period `day`, `week`, `month` or `year`, with
        /// `,timezone=ZONE` and `,anchor=DAY|TIME`. `10,concurrency` allows 10 requests at the same time. A check is counted
        /// in all limits, or in none.
        ///
        /// `,soft` makes a limit count without denying. `,metered` bills a named limit. A metered limit can log an alert when
        /// usage reaches a share of its allowance (`,alert=80%`), or when allowance plus credits fall to an amount
        /// (`,alert-remaining=N`). `,overage=N` caps the overage of a soft metered limit in each period.
        #[arg(value_name = "LIMIT", required = true, num_args = 1..=CHECK_LIMITS_MAX)]
        limits: Vec<Limit>,
        /// Change the policy only if it has this revision. Use 0 to require that it does not exist yet.
        #[arg(long, value_name = "REVISION")]
        revision: Option<u64>,
        #[command(flatten)]
        flags: ChangeFlags,
    },
    /// Replace the policies of Envoy's domains with those in configuration files of envoyproxy/ratelimit.
    ///
    /// All policies change atomically. Policies of these domains that are not in the files are removed. If the files
    /// use features that policies cannot express, these are listed, nothing is changed, and the exit code is 1.
    Import {
        /// The YAML files. They may contain several documents, including ConfigMaps.
        #[arg(value_name = "FILE", required = true)]
        files: Vec<PathBuf>,
        /// Import even if the files use features that policies cannot express.
        #[arg(long = "allow-unsupported")]
        force: bool,
        #[command(flatten)]
        flags: ChangeFlags,
    },
    /// Delete the policy of a type, with its plans and terms.
    Delete {
        /// The policy's type, such as `login`.
        #[arg(value_parser = parse_segment)]
        r#type: String,
        /// Confirm the deletion of a policy that has customers' terms, open billing periods or credits.
        #[arg(long)]
        yes: bool,
    },
}

#[derive(Clone, Copy, Debug, clap::Args)]
pub(super) struct ChangeFlags {
    /// Only show the effects of the change. The exit code is 4 if it needs `--yes`, and that is missing.
    #[arg(long)]
    pub(super) dry_run: bool,
    /// Confirm a change by which customers lose a count, a cap, terms, credits or some of their allowance, or by which
    /// a plan's hard limit becomes soft, or a concurrency limit is enforced.
    #[arg(long)]
    pub(super) yes: bool,
}

/// Runs the command and prints the affected policies.
///
/// # Errors
/// If the cluster rejects the request, or no node responds in time.
pub async fn run(args: Args) -> Result<ExitCode, Error> {
    let context = args.common.connect()?;
    let path = |type_: &str| ["admin", "policies", type_].map(str::to_owned);
    let get = async |type_: &str| context.call::<Policy>(Request::get(path(type_))).await;
    match &args.command {
        Command::List => {
            let all: Policies = context.call(Request::get(["admin", "policies"])).await?;
            print_value(&all, context.as_json, &format_policies(&all.policies));
            for TypeWithoutPolicy { binding, r#type, blocks } in &all.types_without_policy {
                let option = binding.as_deref().map(|binding| ("binding", binding));
                let command = format_command("terms list", option.as_slice(), &[r#type]);
                errln!(
                    "note: the type {type:?} has no policy, but has blocks ({blocks}), which `{command}` shows"
                );
            }
        }
        Command::Get { r#type } => print_policy(&get(r#type).await?, context.as_json),
        Command::Put { r#type, limits, revision, flags } => {
            let limits = Limits::new(limits.clone()).map_err(Error::Rejected)?;
            let body = to_json(&NewPolicy { limits });
            let put = Request::put(path(r#type), body);
            let put = match revision {
                Some(revision) => put.if_revision(*revision),
                None => put,
            };
            if context.put_policy(put, *flags).await? {
                print_policy(&get(r#type).await?, context.as_json);
            }
        }
        Command::Import { files, force, flags } => {
            return context.import(files, *force, *flags).await;
        }
        Command::Delete { r#type, yes } => {
            let delete = Request::delete(path(r#type)).parameter("confirm", yes);
            let deleted: DeleteResponse = context.call(delete).await?;
            match (context.as_json, deleted.existed) {
                (true, _) => outln!("{}", to_json(&deleted)),
                (false, true) => outln!("the policy of {type:?} is removed"),
                (false, false) => outln!("there is no policy for {type:?}"),
            }
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// The client, the binding of the policies, and the output format.
pub(super) struct Context {
    pub(super) client: tallykeep_client::Client,
    pub(super) binding: Option<String>,
    pub(super) as_json: bool,
}

impl CommonArgs {
    pub(super) fn connect(self) -> Result<Context, Error> {
        let client = self.endpoints.client(COMMAND_TIMEOUT)?;
        Ok(Context { client, binding: self.binding, as_json: self.output.json })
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
            (true, false, false) => outln!("would count from zero: {from_zero}"),
            (_, _, true) => {}
            (false, _, false) => errln!("Note: each of these limits counts from zero: {from_zero}"),
        }
        if flags.dry_run {
            self.finish_dry_run(tried.confirmation_reasons, flags.yes)?;
        } else {
            self.call::<StoreResponse>(with("confirm", flags.yes)).await?;
        }
        Ok(!flags.dry_run)
    }

    /// Replaces the policies of the domains in `files`, and prints the changes.
    async fn import(
        &self,
        files: &[PathBuf],
        force: bool,
        ChangeFlags { dry_run, yes }: ChangeFlags,
    ) -> Result<ExitCode, Error> {
        let mut imported = EnvoyImport::default();
        for file in files {
            let unreadable = |why| Error::Setting(format!("{}: {why}", file.display()));
            imported.add_file(&read_file(file)?).map_err(unreadable)?;
        }
        let EnvoyImport { mut domains, unsupported, .. } = imported;
        // A node would report only that the request's body is too large.
        if domains.policies.len() as u64 > POLICIES_MAX {
            return Err(Error::Rejected(format!(
                "the files define {} policies, but a cluster can have at most {POLICIES_MAX} [policies_full]",
                domains.policies.len()
            )));
        }
        let may_change = unsupported.is_empty() || force;
        domains.dry_run = dry_run || !may_change;
        let post = Request::post(["admin", "policies"], to_json(&domains)).repeatable();
        let response: PolicyChanges = self.call(post.parameter("confirm", yes)).await?;
        match (self.as_json, &response.changes[..]) {
            (true, _) => outln!("{}", to_json(&response)),
            (false, []) => outln!("no difference"),
            (false, changes) => changes.iter().for_each(|one| outln!("{}", format_change(one))),
        }
        for line in &unsupported {
            errln!("differs from the file: {line}");
        }
        if !may_change {
            self.print_reasons(&response.confirmation_reasons.unwrap_or_default());
            errln!(
                "nothing was changed; --allow-unsupported imports the policies as they are shown"
            );
        } else if dry_run {
            self.finish_dry_run(response.confirmation_reasons, yes)?;
        }
        Ok(exit::from_success(may_change))
    }

    /// Prints why a change needs a confirmation, and fails if it has none, as the change itself would.
    pub(super) fn finish_dry_run(
        &self,
        reasons: Option<Vec<String>>,
        is_confirmed: bool,
    ) -> Result<(), Error> {
        let incomplete = "the response has no confirmationReasons: upgrade the cluster";
        let reasons = reasons.ok_or_else(|| Error::Cluster(incomplete.to_owned()))?;
        self.print_reasons(&reasons);
        errln!("dry run: nothing was changed");
        if !reasons.is_empty() && !is_confirmed {
            return Err(Error::Rejected("the change would be rejected without --yes".to_owned()));
        }
        Ok(())
    }

    fn print_reasons(&self, reasons: &[String]) {
        if !self.as_json {
            for reason in reasons {
                outln!("needs confirmation: {}", sanitize(reason));
            }
        }
    }

    /// Sends `request` for the binding, and parses the response.
    pub(super) async fn call<T: DeserializeOwned>(&self, request: Request) -> Result<T, Error> {
        let request = request.parameters([("binding", self.binding.clone())]);
        Ok(self.client.call(&request).await?.json()?)
    }
}

fn print_policy(policy: &Policy, as_json: bool) {
    print_value(policy, as_json, &format_policies(std::slice::from_ref(policy)));
}

fn format_policies(policies: &[Policy]) -> String {
    let rows = policies.iter().map(|policy| {
        let binding = policy.binding.clone().unwrap_or("-".to_owned());
        [binding, policy.r#type.clone(), policy.revision.to_string(), policy.limits.to_string()]
    });
    format_table(["BINDING", "TYPE", "REVISION", "LIMITS"], rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn policy_limits_are_printed_in_command_line_syntax() {
        let policy = |binding: Option<&str>, type_: &str, limits: &[&str]| Policy {
            binding: binding.map(str::to_owned),
            r#type: type_.to_owned(),
            limits: Limits::new(limits.iter().map(|limit| limit.parse().unwrap()).collect())
                .unwrap(),
            plans: Vec::new(),
            identifiers: 0,
            revision: 7,
            updated_time: 1,
        };
        let policies = [
            policy(Some("RATE_LIMITER"), "wix", &["100/60s", "day=1000/24h"]),
            policy(None, "old", &["5/1ms,soft"]),
        ];
        assert_eq!(
            format_policies(&policies),
            "BINDING       TYPE  REVISION  LIMITS\n\
             RATE_LIMITER  wix   7         100/1m day=1000/1day\n\
             -             old   7         5/1ms,soft\n"
        );
    }
}
