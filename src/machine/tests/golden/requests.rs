//! The script commands that can be repeated or sent with an idempotency key.

use tallykeep_primitives::cost::Cost;
use tallykeep_primitives::limit::{Limit, Limits, OnExpiry};
use tallykeep_primitives::terms::{LimitChange, LimitChanges};

use super::{Result, Runner, pad, take_argument, unpad};
use crate::*;

/// The default policy type of the script commands `plan` and `terms`. The `grant` command always uses this type.
pub(super) const DEFAULT_TYPE: &str = "api";

/// A client's request. A limit looks like `3/1s`, and a cost like `2` or `"a=2,b=1"`. `policy` is the type of a stored
/// policy, and `object` defaults to the identifier. Every request also accepts these arguments:
///
/// - `policy=TYPE` together with limits only states the type. With `policy="TYPE!"`, a metered policy rejects them.
/// - `key=NAME` sends the request with an idempotency key. `by=` sets the key's client, `request=` its fingerprint, and
///   `ttl=` its lifetime.
/// - With `key=`, `cancel="0,2"` cancels these operations instead of sending them.
/// - `repeat=N` puts N commands into one group, and appends a number to the identifier or name of each.
/// - With `together=true` or `key=`, `repeat=N` instead sends one command with N identical operations.
/// - With `apart=true` and `key=`, `repeat=N` sends N separate commands, each with its own numbered idempotency key.
#[derive(Clone, goldenscript::Command)]
#[rustfmt::skip] // Keeps each attribute on the line of its field.
pub(super) enum Request {
    /// Checks the limits of an identifier, and counts the cost if the request is allowed.
    Check {
        identifier: String,
        #[arg(optional)] limits: Vec<Limit>,
        #[arg(key)] policy: Option<String>,
        #[arg(key, optional)] cost: Cost,
        #[arg(key)] object: Option<String>,
        #[arg(key, optional)] strict: bool,
    },
    /// Counts a cost, even beyond the limits. `time` backdates the usage.
    Charge {
        identifier: String,
        #[arg(optional)] limits: Vec<Limit>,
        #[arg(key)] policy: Option<String>,
        #[arg(key, optional)] cost: Cost,
        #[arg(key)] object: Option<String>,
        #[arg(key)] time: Option<u64>,
        #[arg(key)] author: Option<String>,
    },
    /// Checks two identifiers, and counts the costs only if both checks pass. `also` gives the second check as
    /// `IDENTIFIER[:COST]`.
    Atomic {
        identifier: String,
        #[arg(optional)] limits: Vec<Limit>,
        #[arg(key)] policy: Option<String>,
        #[arg(key, optional)] cost: Cost,
        #[arg(key)] also: Option<String>,
    },
    /// Reserves a cost for one or two identifiers atomically. `for=` sets the time to live, which defaults to one
    /// minute. `expiry=` sets the action on expiry: `release` or `charge`.
    Reserve {
        identifier: String,
        #[arg(optional)] limits: Vec<Limit>,
        #[arg(key)] policy: Option<String>,
        #[arg(key, optional)] cost: Cost,
        #[arg(key)] also: Option<String>,
        #[arg(key = "for")] ttl_ms: Option<u64>,
        #[arg(key)] expiry: Option<String>,
    },
    /// Clears the counts of an identifier. If `limit` is given, clears only that limit's count.
    Reset {
        identifier: String,
        #[arg(key)] policy: Option<String>,
        #[arg(key)] limit: Option<String>,
        #[arg(key)] object: Option<String>,
    },
    /// Refunds an amount. Pass the policy type as `policy=` for [`RefundScope::All`], as `charged=` for
    /// [`RefundScope::Charged`], or as `billed=` for [`RefundScope::Billed`].
    Refund {
        identifier: String,
        #[arg(key)] amount: Cost,
        #[arg(key)] policy: Option<String>,
        #[arg(key)] charged: Option<String>,
        #[arg(key)] billed: Option<String>,
        #[arg(key)] object: Option<String>,
        #[arg(key)] time: Option<u64>,
        #[arg(key)] author: Option<String>,
    },
    /// Appends an entry to a log. The name `today` selects the shard of the current day.
    Append {
        log: String,
        #[arg(key = "type")] type_: Option<String>,
        #[arg(key)] action: Option<String>,
        #[arg(key)] user: Option<String>,
        #[arg(key)] ip: Option<String>,
        #[arg(key, optional)] body: String,
        /// Whether the command contains only the id of the log, and not its name.
        #[arg(key, optional)] nameless: bool,
        /// Whether each repetition appends to its own numbered log.
        #[arg(key, optional)] spread: bool,
    },
    /// Stores a policy, or removes it if no limit is given.
    Policy {
        type_: String,
        #[arg(optional)] limits: Vec<Limit>,
        #[arg(key = "space")] namespace: Option<String>,
        #[arg(key)] revision: Option<u64>,
        #[arg(key, optional)] confirm: bool,
        #[arg(key)] author: Option<String>,
    },
    /// Stores or deletes a plan. A change looks like `"calls=5,soft"`.
    Plan {
        name: String,
        #[arg(optional)] changes: Vec<String>,
        #[arg(key = "type")] type_: Option<String>,
        #[arg(key, optional)] delete: bool,
        #[arg(key)] author: Option<String>,
    },
}

impl Runner {
    /// Parses a [`Request`], and returns the commands for all its repetitions.
    pub(super) fn build_requests(
        &mut self,
        mut line: goldenscript::Command,
    ) -> Result<Vec<Command>> {
        let repeat: Option<usize> = take_argument(&mut line, "repeat")?;
        let together = take_argument(&mut line, "together")?.unwrap_or(false);
        let apart = take_argument(&mut line, "apart")?.unwrap_or(false);
        let key = take_idempotency_key(&mut line)?;
        let cancelled: Option<String> = take_argument(&mut line, "cancel")?;
        let request = Request::try_from(&line)?;

        if !apart && (together || key.is_some()) {
            let operations = vec![self.build_operation(request, "")?; repeat.unwrap_or(1)];
            let Some((key, cancelled)) = key.zip(cancelled) else {
                return Ok(vec![Command::Several { key, operations }]);
            };
            let positions =
                cancelled.split(',').map(|it| Ok(it.parse()?)).collect::<Result<_>>()?;
            let cancellation =
                Cancellation { key, operations, positions, author: Some("app".into()) };
            return Ok(vec![Command::Cancel(cancellation.into())]);
        }
        let mut commands = Vec::new();
        for number in 0..repeat.unwrap_or(1) {
            let suffix = if repeat.is_some() { format!("-{number}") } else { String::new() };
            let operation = self.build_operation(request.clone(), &suffix)?;
            if apart {
                let mut key = key.ok_or("`apart` requires `key`")?;
                key.id = pad(&(unpad(&key.id) + &suffix));
                commands.push(Command::Several { key: Some(key), operations: vec![operation] });
            } else {
                commands.push(Command::One(operation));
            }
        }
        Ok(commands)
    }

    /// Converts a request into an operation, and appends `suffix` to its identifier or name.
    fn build_operation(&mut self, request: Request, suffix: &str) -> Result<Operation> {
        Ok(match request {
            Request::Check { identifier, limits, policy, cost, object, strict } => {
                let object = self.object(object.as_ref().unwrap_or(&identifier));
                let limits = match strict {
                    true => CheckLimits::Strict(Limits::new(limits)?, policy),
                    false => select_limits(limits, policy)?,
                };
                Operation::Check(Check {
                    object,
                    identifier: identifier + suffix,
                    cost,
                    limits,
                    entry: None,
                })
            }
            Request::Charge { identifier, limits, policy, cost, object, time, author } => {
                let object = self.object(object.as_ref().unwrap_or(&identifier));
                let limits = select_limits(limits, policy)?;
                let check =
                    Check { object, identifier: identifier + suffix, cost, limits, entry: None };
                Operation::Charge(Charge { check, at_ms: time, author })
            }
            Request::Atomic { identifier, limits, policy, cost, also } => {
                let limits = select_limits(limits, policy)?;
                let checks = self.build_checks(identifier + suffix, also, &cost, &limits)?;
                Operation::CheckAll(CheckAll { checks, reserve: None })
            }
            Request::Reserve { identifier, limits, policy, cost, also, ttl_ms, expiry } => {
                let limits = select_limits(limits, policy)?;
                let checks = self.build_checks(identifier + suffix, also, &cost, &limits)?;
                let on_expiry = match expiry {
                    Some(text) => serde_json::from_value(text.into())?,
                    None => OnExpiry::default(),
                };
                let ttl_ms = ttl_ms.unwrap_or(60_000);
                let reserve = Some(Reserve { client: pad("client"), ttl_ms, on_expiry });
                Operation::CheckAll(CheckAll { checks, reserve })
            }
            Request::Reset { identifier, policy, limit, object } => {
                let object = self.object(object.as_ref().unwrap_or(&identifier));
                let identifier = identifier + suffix;
                Operation::Reset(Reset { object, identifier, type_: policy, limit })
            }
            Request::Refund {
                identifier,
                amount,
                policy,
                charged,
                billed,
                object,
                time,
                author,
            } => {
                let object = self.object(object.as_ref().unwrap_or(&identifier));
                let scope = match (charged, billed) {
                    (Some(type_), _) => RefundScope::Charged(CheckLimits::Policy(type_)),
                    (None, Some(type_)) => RefundScope::Billed { type_, at_ms: time, author },
                    (None, None) => RefundScope::All(policy),
                };
                let amount = amount.zero_unnamed_limits();
                Operation::Refund(Refund {
                    scope,
                    object,
                    identifier: identifier + suffix,
                    amount,
                    entry: None,
                })
            }
            Request::Append { log, type_, action, user, ip, body, nameless, spread } => {
                let log = if spread { log + suffix } else { log };
                let shard = self.build_shard_ref(&log, nameless);
                // The indexed fields are in the order of `Field::ALL`.
                let indexed =
                    [type_, action, user, ip, None, None].map(|field| field.map(Into::into));
                Operation::Log(NewEntry { shard, indexed, fields: body.into() })
            }
            Request::Policy { type_, limits, namespace, revision, confirm, author } => {
                let namespace = self.namespace_id(namespace);
                let type_ = type_ + suffix;
                let limits = if limits.is_empty() { None } else { Some(Limits::new(limits)?) };
                Operation::SetPolicy(SetPolicy {
                    namespace,
                    type_,
                    limits,
                    revision,
                    confirm,
                    author,
                })
            }
            Request::Plan { name, changes, type_, delete, author } => Operation::SetPlan(SetPlan {
                namespace: self.namespace.id(),
                type_: type_.unwrap_or(DEFAULT_TYPE.into()),
                name: name + suffix,
                limits: if delete { None } else { Some(parse_changes(&changes)?) },
                author,
            }),
        })
    }

    /// Builds the checks of one or two identifiers, each given as `IDENTIFIER[:COST]`.
    fn build_checks(
        &mut self,
        first: String,
        second: Option<String>,
        default_cost: &Cost,
        limits: &CheckLimits,
    ) -> Result<Vec<Check>> {
        let mut checks = Vec::new();
        for text in [first].into_iter().chain(second) {
            let (identifier, cost) = match text.split_once(':') {
                Some((identifier, cost)) => (identifier.to_owned(), cost.parse()?),
                None => (text, default_cost.clone()),
            };
            let object = self.object(&identifier);
            checks.push(Check { object, identifier, cost, limits: limits.clone(), entry: None });
        }
        Ok(checks)
    }

    fn build_shard_ref(&mut self, log: &str, is_nameless: bool) -> ShardRef {
        let key = *self.namespace.key();
        if log == "today" {
            let (today, _) = daily_shard(&self.namespace, self.at_ms);
            self.names.insert(today.id.0, today.name.unwrap_or_default());
            return ShardRef::Day { key };
        }
        let mut object = self.object(log);
        if is_nameless {
            object.name = None;
        }
        ShardRef::Object { object, key }
    }
}

fn select_limits(limits: Vec<Limit>, policy: Option<String>) -> Result<CheckLimits> {
    match policy {
        Some(type_) if limits.is_empty() => Ok(CheckLimits::Policy(type_)),
        Some(type_) => Ok(match type_.strip_suffix('!') {
            Some(type_) => CheckLimits::OwnUnlessMetered(Limits::new(limits)?, type_.to_owned()),
            None => CheckLimits::OwnWithType(Limits::new(limits)?, type_),
        }),
        None if limits.is_empty() => Err("expected a limit or `policy`".into()),
        None => Ok(CheckLimits::Own(Limits::new(limits)?)),
    }
}

pub(super) fn parse_changes(texts: &[String]) -> Result<LimitChanges> {
    texts.iter().map(|text| Ok(LimitChange::parse(text)?)).collect()
}

fn take_idempotency_key(line: &mut goldenscript::Command) -> Result<Option<IdempotencyKey>> {
    let Some(name) = take_argument::<String>(line, "key")? else { return Ok(None) };
    Ok(Some(IdempotencyKey {
        id: pad(&name),
        client: pad(&take_argument(line, "by")?.unwrap_or("client".to_owned())),
        fingerprint: pad(&take_argument(line, "request")?.unwrap_or("request".to_owned())),
        ttl_ms: take_argument(line, "ttl")?,
    }))
}
