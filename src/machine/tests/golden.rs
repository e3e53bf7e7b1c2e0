//! Golden tests of the machine: the scripts in `tests/scripts/`, one scenario per file.
//!
//! After an intended change, `UPDATE_GOLDENFILES=1 scripts/test.sh -p tallykeep-machine golden` writes the new output
//! into the scripts. Review the diff before you commit it.
//!
//! | command | |
//! |---|---|
//! | `open node=1` | opens a session |
//! | `check ID LIMIT… [object=NAME] [cost=COST]` | `LIMIT` like `3/1s`, `COST` like `2` or `"a=2,b=1"`; default object: named like ID |
//! | `check ID policy=TYPE [object=NAME] [cost=n]` | uses the stored policy of the type |
//! | `reset ID [object=NAME] [policy=TYPE] [limit=NAME]` | |
//! | `grant ID [amount=n] [expires=ms] [limit=NAME]` | for `u`, the type `api` and the limit `calls` |
//! | `grant ID [keep=n]` | without `amount`: revokes the grant, or lowers its amount to n |
//! | `charge ID LIMIT… [object=NAME] [cost=COST] [time=ms]` | like `check`, but always counted |
//! | `refund ID amount=COST [policy=TYPE] [billed=TYPE [time=ms]] [object=NAME]` | |
//! | `append NAME [type=…] [action=…] [user=…] [ip=…] [body=…]` | `nameless=true`: id only; `today`: today's shard |
//! | … `[key=NAME] [by=CLIENT] [request=NAME] [ttl=ms]` | for `check`, `charge`, `reset`, `refund`, `append`: once per key |
//! | `import NAME MS/ID[/TEXT]… [day=n] [keep=true] [pad=n]` | entries with these times and ids, and n more bytes |
//! | `atomic ID LIMIT… [also=ID[:COST]] [cost=COST]` | checks both identifiers: both are counted or neither |
//! | `reserve ID LIMIT… [also=ID[:COST]] [cost=COST] [for=ms] [expiry=charge]` | the same, for a reservation of 60 s |
//! | `hit TYPE[:COST]… [mode=StatedCost] [mode=Report]` | a gateway's request, by these policies |
//! | `domain NAME [TYPE[:LIMIT]…] [repeat=n] [confirm=true]` | replaces the policies whose types begin with `NAME/` |
//! | `archived NAME shard=N [from=N] size=N [generation=n]` | notes that a file has these entries; NAME may be `ledger` |
//! | `expire NAME shard=N alarm=ms until=N [generation=n]` | removes archived entries |
//! | `erased N [rewinds=n]`, `rewind N` | moves the archive's cursor over the ledger's redactions |
//! | `redact NAME INDEX[/ID]…` | removes the texts of entries; the default id is the right one |
//! | `erase` | requests the erasure that removes all redacted texts |
//! | `head NAME`, `heads MS` | the ledger gets the head of this log, or of all that have changed until then |
//! | `hold NAME [from=ms to=ms]` | without times, the hold ends |
//! | `commit N [cost=COST]`, `release N`, `extend N for=ms` | N is 1 for the script's first reservation |
//! | `policy TYPE [LIMIT…] [space=NAME] [revision=n] [confirm=true]` | stores the policy; removes it if no limit is given |
//! | `plan NAME [CHANGE…] [type=TYPE] [delete=true] [repeat=n]` | `CHANGE` like `"calls=5,soft"`; default type: `api` |
//! | `terms ID [CHANGE…] [block=true] [until=ms] [type=TYPE]` | sets overrides and a block, which expire at `until` |
//! | … `[plan=NAME] [pending=NAME [from=ms]]` | `pending=none` is for no plan; without `from`, at the period's end |
//! | … `[anchor=ms] [zone=NAME] [confirm=true]` | sets the billing period |
//! | … `[remove=TERM] [restore=LIMIT]` | removes a term, such as `pendingPlan`, or an override |
//! | `configure [retention=ms] [usage=ms] [keep=ms] [responses=n] [locked=BOOL] [archive=URL] [revision=n]` | others stay; the URL `none` removes it |
//! | `seed node=n [of=n] [cluster=n] [space=NAME] [objects=n] [TYPE:LIMIT…]` | a file, also with the settings of `configure`; `of` nodes vote |
//! | `token NAME id=n [scopes=bits] [expires=ms] [binding=NAME] [prefix=TEXT] [rate=n]` | its secret is NAME; with the scope 128, a join token |
//! | `use ID day=n` | a node reports a use of the token |
//! | `claim ID by=n known=n [node=n]` | a machine uses a join token |
//! | `revoke ID` | |
//! | `quotas [bytes=n] [objects=n] [exempt=NAME]` | without arguments: no quotas |
//! | `tick` | |
//! | `start DATE [cluster=n]`, `set DATE`, `confirm DATE` | moves or confirms the clock; `at=` is steady time |
//! | `groups N` | N groups without commands |
//! | `begin`, `apply` | the commands between them are one batch |
//! | `dump [TABLE…]` | the rows of these tables; default: all but `register` and `outcome` |
//! | `usage` | the new entries of the usage logs |
//! | `count` | the number of rows per table |
//! | `alarm` | when the next tick is due |
//! | `raw` | all rows in hexadecimal digits, as they are on disk |
//!
//! Arguments of all commands that change state: `at=` is the time in ms (default: the last one), `s=` the session
//! (default: the newest; 0 for `open`, `tick`, `seed`, `configure` and `quotas`), `q=` the group's sequence number (default:
//! the next one), `below=n` confirms the groups below n, and `repeat=n` puts n commands into one group. Repeated
//! commands have numbered identifiers or, with `spread=true`, numbered objects. In a batch, `at=` belongs to `begin`.
//! The tag `[with]` adds a command to the previous group, and `[effects]` shows the writes. With `key=` or
//! `together=true`, the repeated operations are equal and in one command. With `apart=true`, each has its own numbered
//! key. `author=NAME` names the token of a `grant`, `terms`, `charge`, `refund` or `commit`.
//!
//! After every batch the tables must be sound ([`assert_sound`]).

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::fmt::Write as _;
use std::sync::Arc;

use bytes::Bytes;
use goldenscript::{ArgumentConsumer, Context};
use sha2::{Digest, Sha256};

use tallykeep_primitives::calendar::BillingPeriod;
use tallykeep_primitives::cost::Cost;
use tallykeep_primitives::limit::{Limit, Limits, OnExpiry};
use tallykeep_primitives::scopes::Scopes;
use tallykeep_primitives::terms::{Block, LimitChange, LimitChanges, NewPendingPlan, TermsChange};
use tallykeep_primitives::usage::{Action, Grant, Payment, UsageEntry};

use super::invariants::assert_sound;
use super::memory::Memory;
use crate::audit::EntryRecord;
use crate::audit::archive::{ArchiveRecord, ArchiveReport, ArchiveStep};
use crate::audit::ledger;
use crate::cluster::idempotency::{KeyRecord, KeyTotals, KeyUsage};
use crate::cluster::session::SessionRecord;
use crate::cluster::token::{JoinScope, TokenClaim, TokenRecord, TokenTotals};
use crate::limits::billing::{Account, BillingRecord, FinishedGrant, MeteredClaim, PeriodUsage};
use crate::limits::limiter::{
    Cell, Concurrency, Counter, Counters, LimitClaim, LimitCounter, SlidingWindow, TokenBucket,
    Window,
};
use crate::limits::plan::PlanRecord;
use crate::limits::policy::{PolicyRecord, PolicyTotals};
use crate::limits::reservation::{ReservationRecord, ReservationsRecord, ReservedCounts};
use crate::limits::schedule::Task;
use crate::limits::terms::TermsRecord;
use crate::*;

#[test]
fn scripts() {
    run_scripts().for_each(drop);
}

/// Runs each script, and returns its path and the batches that it has applied.
pub(super) fn run_scripts() -> impl Iterator<Item = (String, Vec<Batch>)> {
    let list = |dir| std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let mut paths: Vec<_> =
        list(std::path::PathBuf::from("tests/scripts")).flat_map(list).collect();
    paths.sort();
    assert!(!paths.is_empty());
    paths.into_iter().map(|path| {
        println!("{}", path.display());
        let mut runner = Runner::new();
        goldenscript::run(&mut runner, &path).unwrap();
        (path.display().to_string(), runner.applied)
    })
}

type Result<T> = std::result::Result<T, Box<dyn Error>>;

/// A machine, and the defaults of omitted arguments.
struct Runner {
    machine: Machine,
    rows: Memory,
    namespace: Namespace,
    at_ms: u64,
    session: u64,
    /// The last sequence number of each session.
    sequences: BTreeMap<u64, u64>,
    applied: Vec<Batch>,
    /// The batch that `begin` has started.
    batch: Option<Batch>,
    /// The texts behind the hashes in keys, so that people can read a dump.
    names: BTreeMap<[u8; 16], String>,
    /// The ids of the reservations, in the order in which they were made.
    reservations: Vec<[u8; 16]>,
    /// The keys of the entries that `usage` has shown.
    shown_usage: BTreeSet<Vec<u8>>,
}

impl goldenscript::Runner for Runner {
    type Command = goldenscript::Command;

    fn run(&mut self, command: &goldenscript::Command, context: &Context) -> Result<String> {
        let mut args = command.consume_args();
        let at_ms = number(&mut args, "at")?.unwrap_or(self.at_ms);
        self.at_ms = self.at_ms.max(at_ms);
        let output = match command.name.as_str() {
            "usage" => self.usage()?,
            "begin" => {
                self.batch = Some(batch(at_ms, Vec::new()));
                String::new()
            }
            "apply" => {
                let batch = self.batch.take().ok_or("nothing was begun")?;
                self.apply(batch, context)?
            }
            "dump" => self.dump(&mut args)?,
            "count" => self.count(),
            "groups" => {
                let groups = args.next_pos().ok_or("how many?")?.parse()?;
                self.empty_groups(at_ms, groups, context)?
            }
            "raw" => self.raw(),
            "alarm" => {
                // Ids have 48 bits for the time.
                let next = next_tick_ms(&self.rows, (1 << 48) - 2)?;
                next.map_or("none".to_owned(), |at_ms| at_ms.to_string())
            }
            name => {
                let commands = self.commands(name, &mut args)?;
                let outside =
                    matches!(name, "open" | "start" | "tick" | "seed" | "configure" | "quotas");
                self.group(commands, outside, &mut args, at_ms, context)?
            }
        };
        args.reject_next()?;
        Ok(output)
    }
}

impl Runner {
    fn new() -> Self {
        let rows = Memory::default();
        Self {
            machine: Machine::load(&rows).unwrap(),
            rows,
            namespace: Namespace::new("test-Object"),
            at_ms: 0,
            session: 0,
            sequences: BTreeMap::new(),
            applied: Vec::new(),
            batch: None,
            names: BTreeMap::from([([0; 16], "ledger".to_owned())]),
            reservations: Vec::new(),
            shown_usage: BTreeSet::new(),
        }
    }

    /// Parses the commands of a line.
    fn commands(&mut self, name: &str, args: &mut ArgumentConsumer) -> Result<Vec<Command>> {
        if name == "open" {
            let node = number(args, "node")?.ok_or("whose session?")?;
            return Ok(vec![Command::OpenSession { node }]);
        }
        if name == "tick" {
            return Ok(vec![Command::Tick]);
        }
        if name == "raise" {
            let version = number(args, "to")?.ok_or("to which version?")?;
            return Ok(vec![Command::Raise { version: u8::try_from(version)? }]);
        }
        if name == "configure" {
            return self.configure(args);
        }
        if name == "seed" {
            return self.seed(args);
        }
        if name == "erase" {
            return Ok(vec![Command::One(Operation::Erase)]);
        }
        if name == "quotas" {
            return self.quotas(args);
        }
        let subject = args.next_pos().ok_or("of whom?")?;
        if let "start" | "set" | "confirm" = name {
            let at_ms = subject.parse()?;
            return Ok(vec![match name {
                "start" => Command::StartClock {
                    at_ms,
                    incarnation: number(args, "cluster")?.map(u128::from),
                },
                "set" => Command::One(Operation::SetClock { to_ms: at_ms }),
                _ => Command::One(Operation::ConfirmClock { at_ms }),
            }]);
        }
        if name == "head" {
            return Ok(vec![Command::One(Operation::RecordHead(self.object(subject)))]);
        }
        if name == "heads" {
            return Ok(vec![Command::One(Operation::RecordHeads { until_ms: subject.parse()? })]);
        }
        if name == "import" {
            return self.import(subject, args);
        }
        if name == "policy" {
            return self.policy(subject, args);
        }
        if name == "grant" {
            return self.grant(subject, args);
        }
        if name == "hit" {
            return self.hit(subject, args);
        }
        if name == "domain" {
            return self.domain(subject, args);
        }
        if name == "plan" {
            return self.plan(subject, args);
        }
        if name == "terms" {
            return self.terms(subject, args);
        }
        if let "commit" | "release" | "extend" = name {
            return self.settle(name, subject.parse()?, args);
        }
        if name == "token" {
            return Ok(vec![Command::One(new_token(subject, args)?)]);
        }
        if ["archived", "expire", "erased", "rewind"].contains(&name) {
            let object =
                if subject == "ledger" { ledger::object_ref() } else { self.object(subject) };
            let generation = number(args, "generation")?.unwrap_or(1);
            let mut given = |key| number(args, key).map(Option::unwrap_or_default);
            let step = match name {
                "archived" => ArchiveStep::Written {
                    object,
                    shard: given("shard")?,
                    from: given("from")?,
                    size: given("size")?,
                },
                "expire" => ArchiveStep::Expire {
                    object,
                    shard: given("shard")?,
                    alarm_ms: given("alarm")?,
                    until: given("until")?,
                },
                "erased" => {
                    ArchiveStep::Erased { until: subject.parse()?, rewinds: given("rewinds")? }
                }
                _ => ArchiveStep::Rewind { to: subject.parse()? },
            };
            return Ok(vec![Command::One(Operation::Archive(ArchiveReport { generation, step }))]);
        }
        if name == "redact" {
            let object = self.object(subject);
            let shard = match audit::find_object(&self.rows, &object)?.map(|record| record.state) {
                Some(ObjectState::Shard(shard)) => shard.number,
                _ => u64::MAX,
            };
            let mut entries = Vec::new();
            while let Some(argument) = args.next_pos() {
                let (index, id) = argument.split_once('/').unwrap_or((argument, ""));
                let index = index.parse()?;
                let id = match self.rows.entries().remove(&keys::entry(shard, index)) {
                    Some(row) if id.is_empty() => {
                        entry_id(EntryRecord::decode(&row)?.body).to_vec()
                    }
                    _ => id.into(),
                };
                entries.push(tallykeep_tlog::RedactedEntry { index, id: String::from_utf8(id)? });
            }
            return Ok(vec![Command::One(Operation::Redact(Redact { object, entries }))]);
        }
        if name == "hold" {
            let (start_ms, end_ms) = (number(args, "from")?, number(args, "to")?);
            let hold = start_ms.zip(end_ms).map(|(start_ms, end_ms)| {
                let reason = "a case".to_owned();
                LegalHold { start_ms, end_ms, reason }
            });
            let set = SetLegalHold { name: subject.to_owned(), hold };
            return Ok(vec![Command::One(Operation::SetLegalHold(set))]);
        }
        if name == "claim" {
            let by = u8::try_from(number(args, "by")?.ok_or("by which machine?")?)?;
            let (node, known_max) = (number(args, "node")?, number(args, "known")?.unwrap_or(0));
            let claim =
                TokenClaim { token: token_id(subject.parse()?), sha256: [by; 32], node, known_max };
            return Ok(vec![Command::One(Operation::ClaimToken(claim))]);
        }
        if name == "use" {
            let day = u32::try_from(number(args, "day")?.ok_or("on which day?")?)?;
            let uses = vec![(token_id(subject.parse()?), day)];
            return Ok(vec![Command::One(Operation::RecordTokenUses(uses))]);
        }
        if name == "revoke" {
            return Ok(vec![Command::One(Operation::RevokeToken(token_id(subject.parse()?)))]);
        }
        let repeat = number(args, "repeat")?;
        let spread = args.take_key("spread").is_some();
        let apart = args.take_key("apart").is_some();
        let together = args.take_key("together").is_some();
        let key = take_key(args)?;
        let is_one = !apart && (together || key.is_some());
        let options: BTreeMap<&str, &str> = [
            "object", "policy", "cost", "amount", "charged", "body", "nameless", "also", "for",
            "expiry", "billed", "limit", "time", "author",
        ]
        .into_iter()
        .chain(FIELDS)
        .filter_map(|key| Some((key, args.take_key(key)?)))
        .collect();
        let limits = take_limits(args)?;
        let repeated = repeat.filter(|_| !is_one);
        let numbered = |i: u64| repeated.map_or(subject.to_owned(), |_| format!("{subject}-{i}"));
        let operations: Result<Vec<_>> = (0..repeat.unwrap_or(1))
            .map(|i| match name {
                "check" | "charge" | "reset" | "refund" => {
                    let object = options.get("object").map_or(subject, |name| *name);
                    let object = self.object(object);
                    count_operation(name, object, numbered(i), &limits, &options)
                }
                "atomic" | "reserve" => {
                    self.check_all(name == "reserve", &numbered(i), &limits, &options)
                }
                "append" => {
                    let name = if spread { numbered(i) } else { subject.to_owned() };
                    self.append(&name, &options)
                }
                _ => Err(format!("there is no command {name}").into()),
            })
            .collect();
        let operations = operations?;
        if is_one {
            return Ok(vec![Command::Several { key, operations }]);
        }
        if !apart {
            return Ok(operations.into_iter().map(Command::One).collect());
        }
        let key = key.ok_or("apart from what?")?;
        let numbered = operations.into_iter().enumerate().map(|(i, operation)| {
            let id = padded(&format!("{}-{i}", text(&key.id)));
            let key = Some(IdempotencyKey { id, ..key });
            Command::Several { key, operations: vec![operation] }
        });
        Ok(numbered.collect())
    }

    fn object(&mut self, name: &str) -> ObjectRef {
        let object = self.namespace.object(name);
        self.names.insert(object.id.0, name.to_owned());
        object
    }

    fn check_all(
        &mut self,
        is_reserved: bool,
        subject: &str,
        limits: &Option<Limits>,
        options: &BTreeMap<&str, &str>,
    ) -> Result<Operation> {
        let checks = [subject].into_iter().chain(options.get("also").copied()).map(|text| {
            let (identifier, cost) =
                text.split_once(':').map_or((text, None), |(id, cost)| (id, Some(cost)));
            let object = self.object(identifier);
            let mut options = options.clone();
            options.extend(cost.map(|cost| ("cost", cost)));
            match count_operation("check", object, identifier.to_owned(), limits, &options)? {
                Operation::Check(check) => Ok(check),
                _ => unreachable!("a check"),
            }
        });
        let checks = checks.collect::<Result<_>>()?;
        let on_expiry = match options.get("expiry") {
            Some(text) => serde_json::from_value((*text).into())?,
            None => OnExpiry::default(),
        };
        let ttl_ms = options.get("for").map_or(Ok(60_000), |ms| ms.parse())?;
        let reserve = Reserve { client: padded("client"), ttl_ms, on_expiry };
        Ok(Operation::CheckAll(CheckAll { checks, reserve: is_reserved.then_some(reserve) }))
    }

    fn settle(
        &self,
        name: &str,
        number: usize,
        args: &mut ArgumentConsumer,
    ) -> Result<Vec<Command>> {
        let ttl_ms = self::number(args, "for")?;
        let cost = args.take_key("cost").map(str::parse).transpose()?;
        let settlement = match name {
            "commit" => Settlement::Commit { cost },
            "release" => Settlement::Release,
            _ => Settlement::Extend { ttl_ms: ttl_ms.ok_or("for how long?")? },
        };
        let id = self.reservations.get(number - 1).copied().unwrap_or_default();
        let object = args.take_key("object").map(|name| self.namespace.object(name).id);
        let (namespace, author) = (self.namespace.id(), take_author(args));
        let settle = Settle { namespace, object, id, settlement, author };
        Ok(vec![Command::One(Operation::Settle(settle))])
    }

    fn grant(&self, id: &str, args: &mut ArgumentConsumer) -> Result<Vec<Command>> {
        let (limit, expires_ms) =
            (args.take_key("limit").unwrap_or("calls").into(), number(args, "expires")?);
        let action = match number(args, "amount")? {
            Some(amount) => GrantAction::Create(NewGrant { limit, amount, expires_ms }),
            None => GrantAction::Revoke { amount: number(args, "keep")?.unwrap_or(0) },
        };
        let (namespace, type_, identifier) = (self.namespace.id(), "api".into(), "u".into());
        let (id, author) = (id.into(), take_author(args));
        let change = ChangeGrant { namespace, type_, identifier, id, author, action };
        Ok(vec![Command::One(Operation::ChangeGrant(change))])
    }

    /// Sets one plan, or `repeat` numbered plans.
    fn plan(&self, name: &str, args: &mut ArgumentConsumer) -> Result<Vec<Command>> {
        let (namespace, type_) = (self.namespace.id(), args.take_key("type").unwrap_or("api"));
        let limits = Some(take_changes(args)?).filter(|_| args.take_key("delete").is_none());
        let set = |name| {
            let (type_, limits) = (type_.to_owned(), limits.clone());
            Command::One(Operation::SetPlan(SetPlan { namespace, type_, name, limits }))
        };
        Ok(match number(args, "repeat")? {
            None => vec![set(name.to_owned())],
            Some(most) => (0..most).map(|i| set(format!("{name}-{i}"))).collect(),
        })
    }

    fn terms(&self, identifier: &str, args: &mut ArgumentConsumer) -> Result<Vec<Command>> {
        let type_ = args.take_key("type").unwrap_or("api");
        let mut change = TermsChange::new(type_.parse()?, identifier.parse()?);
        let expires_time = number(args, "until")?;
        change.overrides = take_changes(args)?;
        change.overrides.values_mut().for_each(|one| one.expires_time = expires_time);
        change.block = args.take_key("block").map(|_| Block { expires_time });
        change.plan = args.take_key("plan").map(str::parse).transpose()?;
        if let Some(name) = args.take_key("pending") {
            let plan = (name != "none").then(|| name.parse()).transpose()?;
            let time = args.take_key("from").map(str::parse).transpose()?;
            change.pending_plan = Some(NewPendingPlan { plan, time });
        }
        let time_zone = args.take_key("zone").map(str::parse).transpose()?;
        let period = BillingPeriod { anchor_time: number(args, "anchor")?, time_zone };
        change.billing_period = (period != BillingPeriod::default()).then_some(period);
        change.confirm = args.take_key("confirm").is_some();
        if let Some(term) = args.take_key("remove") {
            change.remove.push(serde_json::from_value(term.into())?);
        }
        if let Some(limit) = args.take_key("restore") {
            change.remove_overrides.push(limit.parse()?);
        }
        let set = SetTerms { namespace: self.namespace.id(), change, author: take_author(args) };
        Ok(vec![Command::One(Operation::SetTerms(set.into()))])
    }

    fn append(&mut self, name: &str, options: &BTreeMap<&str, &str>) -> Result<Operation> {
        let terms = FIELDS.map(|field| options.get(field).map(|value| (*value).into()));
        let key = *self.namespace.key();
        let shard = if name == "today" {
            let (today, _) = daily_shard(&self.namespace, self.at_ms);
            self.names.insert(today.id.0, today.name.unwrap_or_default());
            ShardRef::Day { key }
        } else {
            let mut object = self.object(name);
            // With `nameless=true`, the command contains only the object's id.
            object.name.take_if(|_| options.contains_key("nameless"));
            ShardRef::Object { object, key }
        };
        let members = Bytes::copy_from_slice(options.get("body").unwrap_or(&"").as_bytes());
        Ok(Operation::Log(NewEntry { shard, terms, fields: members }))
    }

    /// Sets the policy of one type, or of `repeat` numbered types.
    fn policy(&self, type_: &str, args: &mut ArgumentConsumer) -> Result<Vec<Command>> {
        let repeat = number(args, "repeat")?;
        let revision = number(args, "revision")?;
        let confirm = args.take_key("confirm").is_some();
        let limits = take_limits(args)?;
        let namespace = match args.take_key("space") {
            Some(name) => Namespace::new(name).id(),
            None => self.namespace.id(),
        };
        let set = |type_| {
            let limits = limits.clone();
            let set = SetPolicy { namespace, type_, limits, revision, confirm };
            Command::One(Operation::SetPolicy(set))
        };
        Ok(match repeat {
            None => vec![set(type_.to_owned())],
            Some(most) => (0..most).map(|i| set(format!("{type_}-{i}"))).collect(),
        })
    }

    /// The identifier is `u`, and each type has an object of its name.
    fn hit(&mut self, first: &str, args: &mut ArgumentConsumer) -> Result<Vec<Command>> {
        let (mut checks, mut next) = (Vec::new(), Some(first));
        while let Some(text) = next {
            let (type_, cost) = text.split_once(':').unwrap_or((text, "1"));
            let (object, limits) = (self.object(type_), CheckLimits::Policy(type_.to_owned()));
            checks.push(Check { object, identifier: "u".to_owned(), cost: cost.parse()?, limits });
            next = args.next_pos();
        }
        let mode = serde_json::from_value(args.take_key("mode").unwrap_or("Check").into())?;
        Ok(vec![Command::One(Operation::Hit(GatewayChecks { checks, mode }))])
    }

    fn domain(&self, name: &str, args: &mut ArgumentConsumer) -> Result<Vec<Command>> {
        let numbered = (0..number(args, "repeat")?.unwrap_or(0)).map(|i| i.to_string());
        let mut texts: Vec<_> = numbered.collect();
        while let Some(text) = args.next_pos() {
            texts.push(text.to_owned());
        }
        let policies = (0..).zip(&texts).map(|(position, text)| {
            let (key, limits) = match text.split_once(':') {
                Some((key, limit)) => (key, limit.parse::<Limit>()?.into()),
                None => (&text[..], Limits::NONE),
            };
            Ok(DomainPolicy { type_: format!("{name}/{key}"), limits, position })
        });
        let (namespace, prefixes) = (self.namespace.id(), vec![format!("{name}/")]);
        let (policies, confirm) =
            (policies.collect::<Result<_>>()?, args.take_key("confirm").is_some());
        let set = SetDomains { namespace, prefixes, policies, confirm };
        Ok(vec![Command::One(Operation::SetDomains(set))])
    }

    fn seed(&mut self, args: &mut ArgumentConsumer) -> Result<Vec<Command>> {
        let mut policies = Vec::new();
        while let Some(policy) = args.next_pos() {
            let (type_, limit) = policy.split_once(':').ok_or("a policy is TYPE:LIMIT")?;
            let limits = Some(limit.parse::<Limit>()?.into());
            let (namespace, type_) = (self.namespace.id(), type_.to_owned());
            policies.push(SetPolicy { namespace, type_, limits, revision: None, confirm: false });
        }
        let namespace =
            args.take_key("space").map_or(self.namespace.id(), |name| Namespace::new(name).id());
        let objects_max = number(args, "objects")?;
        let stated = ExplicitSettings {
            retention_ms: number(args, "retention")?,
            retention_locked: args.take_key("locked").map(str::parse).transpose()?,
            archive: args.take_key("archive").map(str::to_owned),
            key_retention_ms: number(args, "keep")?,
            responses_max: number(args, "responses")?,
            quotas: [(namespace, ExplicitQuota { object_max_bytes: None, objects_max })].into(),
        };
        let default = Quota { object_max_bytes: Some(1000), ..Quota::default() };
        Ok(vec![Command::Seed(Box::new(Seed {
            node: number(args, "node")?.ok_or("whose file?")?,
            incarnation: number(args, "cluster")?.unwrap_or(1).into(),
            voters: (1..=number(args, "of")?.unwrap_or(3)).collect(),
            file: FileSettings {
                stated,
                default_quotas: [(namespace, default)].into(),
                policies,
                ..FileSettings::default()
            },
        }))])
    }

    fn configure(&mut self, args: &mut ArgumentConsumer) -> Result<Vec<Command>> {
        let mut settings = Settings::load(&self.rows)?;
        for (key, setting) in [
            ("retention", &mut settings.retention_ms),
            ("usage", &mut settings.usage_retention_ms),
            ("keep", &mut settings.idempotency.retention_ms),
            ("responses", &mut settings.idempotency.responses_max),
        ] {
            *setting = number(args, key)?.unwrap_or(*setting);
        }
        if let Some(locked) = args.take_key("locked") {
            settings.retention_locked = locked.parse()?;
        }
        if let Some(url) = args.take_key("archive") {
            settings.archive = (url != "none").then(|| url.to_owned());
        }
        Ok(vec![Command::Configure { settings, revision: number(args, "revision")? }])
    }

    fn quotas(&mut self, args: &mut ArgumentConsumer) -> Result<Vec<Command>> {
        let exempt = args.take_key("exempt").map(|name| self.object(name).id);
        let (object_max_bytes, objects_max) = (number(args, "bytes")?, number(args, "objects")?);
        let quota = Quota { object_max_bytes, objects_max, exempt };
        let is_given = object_max_bytes.is_some() || objects_max.is_some();
        let quotas = is_given.then_some((self.namespace.id(), quota)).into_iter().collect();
        let settings = Settings { quotas, ..Settings::load(&self.rows)? };
        Ok(vec![Command::Configure { settings, revision: None }])
    }

    fn import(&mut self, name: &str, args: &mut ArgumentConsumer) -> Result<Vec<Command>> {
        let keep_expired = args.take_key("keep").is_some();
        let day = number(args, "day")?.unwrap_or(7);
        let padding = " ".repeat(usize::try_from(number(args, "pad")?.unwrap_or(0))?);
        let object = self.object(name);
        let mut entries = Vec::new();
        while let Some(entry) = args.next_pos() {
            let (at_ms, id) = entry.split_once('/').ok_or("of which id?")?;
            let id = id.replacen('/', "\",\"text\":\"", 1);
            entries.push(ImportedEntry {
                object: object.clone(),
                day: u32::try_from(day)?,
                at_ms: at_ms.parse()?,
                terms: [Some("imported".into()), None, None, None, None, None],
                body: format!(r#"{{"id":"{id}"{padding}}}"#).into(),
            });
        }
        Ok(vec![Command::One(Operation::Import(Import { keep_expired, entries }))])
    }

    /// Applies a group, or adds it to the batch that `begin` has started.
    fn group(
        &mut self,
        commands: Vec<Command>,
        outside: bool,
        args: &mut ArgumentConsumer,
        at_ms: u64,
        context: &Context,
    ) -> Result<String> {
        if context.tags.contains("with") {
            let batch = self.batch.as_mut().ok_or("a group stands in a batch")?;
            let group = batch.groups.last_mut().ok_or("there is no group yet")?;
            Arc::make_mut(&mut group.commands).extend(commands);
            return Ok(String::new());
        }
        let session = if outside { 0 } else { self.session };
        let session = number(args, "s")?.unwrap_or(session);
        let last = self.sequences.entry(session).or_default();
        let sequence = number(args, "q")?.unwrap_or(*last + 1);
        *last = sequence.max(*last);
        let acked_below = number(args, "below")?.unwrap_or(0);
        let group = Group { session, sequence, acked_below, commands: Arc::new(commands) };
        match &mut self.batch {
            Some(batch) => {
                batch.groups.push(group);
                Ok(String::new())
            }
            None => self.apply(batch(at_ms, vec![group]), context),
        }
    }

    /// Applies groups without commands, one by one.
    fn empty_groups(&mut self, at_ms: u64, groups: u64, context: &Context) -> Result<String> {
        let session = self.session;
        let mut output = String::new();
        for _ in 0..groups {
            let sequence = self.sequences.entry(session).or_default();
            *sequence += 1;
            let group = Group {
                session,
                sequence: *sequence,
                acked_below: 0,
                commands: Arc::new(Vec::new()),
            };
            output += &self.apply(batch(at_ms, vec![group]), context)?;
        }
        Ok(output)
    }

    fn apply(&mut self, batch: Batch, context: &Context) -> Result<String> {
        let (outcomes, effects) = self.machine.apply(&self.rows, &batch)?;
        self.rows.apply(&effects);
        self.applied.push(batch.clone());
        assert_sound(&self.machine, &self.rows);
        let mut output = String::new();
        for outcome in &outcomes {
            self.show_group(&mut output, outcome)?;
        }
        if context.tags.contains("effects") {
            self.show_effects(&mut output, &effects)?;
        }
        Ok(output)
    }

    fn show_group(&mut self, output: &mut String, outcome: &GroupOutcome) -> Result<()> {
        let GroupOutcome::Done(outcomes) = outcome else {
            return Ok(writeln!(output, "{outcome:?}")?);
        };
        if outcomes.is_empty() {
            writeln!(output, "no commands")?;
        }
        for outcome in outcomes {
            if let Outcome::SessionOpened { session } = outcome {
                self.session = *session;
            }
            let first = match outcome {
                Outcome::Several(results) => results.first().map(|one| &one.outcome),
                _ => None,
            };
            if let Outcome::CheckedAll { reservation: Some(NewReservation { id, .. }), .. } =
                first.unwrap_or(outcome)
                && !self.reservations.contains(id)
            {
                self.reservations.push(*id);
            }
            writeln!(output, "{}", show_outcome(outcome))?;
        }
        Ok(())
    }

    fn show_effects(&self, output: &mut String, effects: &Effects) -> Result<()> {
        // The machine's registers are written with every batch that is applied.
        let is_shown = |write: &&Write| !matches!(write, Write::Put { table: Table::Register, key, .. } if key == keys::MACHINE);
        let writes = effects.writes.iter().filter(is_shown);
        let before = output.len();
        for write in writes {
            match write {
                Write::Put { table, key, value } => {
                    writeln!(output, "  put {}", self.row(*table, key, value)?)?;
                }
                Write::Delete { table, key } => {
                    writeln!(output, "  delete {} {}", table.name(), self.key(*table, key))?;
                }
                Write::DeleteRange { table, from, to } => {
                    let (from, to) = (hex::encode(from), hex::encode(to));
                    writeln!(output, "  delete {} {from}..{to}", table.name())?;
                }
            }
        }
        if output.len() == before {
            writeln!(output, "  no writes")?;
        }
        for event in &effects.events {
            if let Event::NearQuota(NearQuota { object, used, max, is_rejected, .. }) = event {
                let what = object.map_or("objects", |object| self.names[&object.0].as_str());
                let suffix = if *is_rejected { ", and more was refused" } else { "" };
                writeln!(output, "  near its quota: {what}, {used} of {max}{suffix}")?;
            }
        }
        Ok(())
    }

    fn dump(&self, args: &mut ArgumentConsumer) -> Result<String> {
        let mut tables = Vec::new();
        while let Some(name) = args.next_pos() {
            let table = Table::ALL.into_iter().find(|table| table.name() == name);
            tables.push(table.ok_or("there is no such table")?);
        }
        if tables.is_empty() {
            tables.extend(Table::ALL);
            tables.retain(|table| !matches!(table, Table::Register | Table::Outcome));
        }
        let mut output = String::new();
        for table in tables {
            for (key, value) in self.rows.table(table) {
                writeln!(output, "{}", self.row(table, key, value)?)?;
            }
        }
        if output.is_empty() {
            output.push_str("no rows");
        }
        Ok(output)
    }

    fn count(&self) -> String {
        let counts =
            Table::ALL.map(|table| format!("{}={}", table.name(), self.rows.table(table).count()));
        counts.join(" ")
    }

    fn raw(&self) -> String {
        let rows = Table::ALL.into_iter().flat_map(|table| {
            self.rows.table(table).map(move |(key, value)| {
                let value = if value.is_empty() { "-".to_owned() } else { hex::encode(value) };
                format!("{} {} {value}\n", table.name(), hex::encode(key))
            })
        });
        rows.collect()
    }

    fn row(&self, table: Table, bytes: &[u8], value: &[u8]) -> Result<String> {
        let key = self.key(table, bytes);
        let value = match table {
            Table::Register if key == "keys" => {
                let KeyTotals { alarms, from_ms, used, .. } = codec::decode(value)?;
                format!("alarms={alarms} from={from_ms} {used:?}")
            }
            Table::Register if key.starts_with("keys of ") => {
                format!("{:?}", codec::decode::<KeyUsage>(value)?)
            }
            Table::Register if key == "schedule" => {
                format!("from={}", keys::split_alarm(value).unwrap().0)
            }
            Table::Register if key == "billing" => {
                let BillingRecord { accounts, lost_ms } = codec::decode(value)?;
                format!("accounts={} lost={lost_ms:?}", accounts.values().sum::<u64>())
            }
            Table::Register if key == "policies" => {
                let PolicyTotals { policies, identifiers, changes } = codec::decode(value)?;
                format!(
                    "policies={policies}{} changes={changes}",
                    show_count("identifiers", identifiers)
                )
            }
            Table::Register if key.starts_with("policy ") => {
                let PolicyRecord { limits, updated_ms, revision, identifiers, .. } =
                    codec::decode(value)?;
                let identifiers = show_count("identifiers", identifiers);
                format!("{limits} updated={updated_ms} revision={revision}{identifiers}")
            }
            Table::Register if key.starts_with("plan ") => {
                let PlanRecord { limits, updated_ms, identifiers } = codec::decode(value)?;
                let identifiers = show_count("identifiers", identifiers);
                format!("{} updated={updated_ms}{identifiers}", show_changes(&limits).join(" "))
            }
            Table::Register if key.starts_with("terms ") => {
                let TermsRecord { terms, updated_ms } = codec::decode(value)?;
                format!("{} updated={updated_ms}", show_terms(&terms))
            }
            Table::Register if key == "periods" => {
                crate::records::OPEN_PERIODS.decode(value)?.to_string()
            }
            Table::Register if key == "reservations" => {
                let ReservationsRecord { reservations, .. } = codec::decode(value)?;
                format!("reservations={reservations}")
            }
            Table::Register if key.starts_with("reservations of ") => {
                crate::records::OPEN_RESERVATIONS.decode(value)?.to_string()
            }
            Table::Register if key == "tokens" => {
                let TokenTotals { tokens, changes, removed, .. } = codec::decode(value)?;
                let removed = removed.iter().map(|id| format!(" removed={}", id.0[7]));
                format!("tokens={tokens} changes={changes}{}", removed.collect::<String>())
            }
            Table::Register if key == "holds" => {
                let holds = crate::records::LEGAL_HOLDS.decode(value)?;
                let shown = holds
                    .iter()
                    .map(|(name, hold)| format!("{name}:{}..={}", hold.start_ms, hold.end_ms));
                shown.collect::<Vec<_>>().join(" ")
            }
            Table::Register if key == "version" => {
                crate::records::VERSION.decode(value)?.to_string()
            }
            Table::Register if key == "usage" => show_usage(&crate::records::USAGE.decode(value)?),
            Table::Register if key == "settings" => show_settings(&codec::decode(value)?),
            Table::Register if key.starts_with("token ") => show_token(&codec::decode(value)?),
            Table::Register if key == "archive" => {
                let ArchiveRecord { generation, erased, .. } = codec::decode(value)?;
                format!("generation={generation} erased={erased}")
            }
            Table::Register => {
                let registers: Registers = codec::decode(value)?;
                let (now_ms, Registers { sessions, shards, .. }) = (registers.now_ms(), registers);
                format!("now={now_ms} sessions={sessions} shards={shards}")
            }
            Table::Key => {
                let record: KeyRecord = codec::decode(value)?;
                let KeyRecord { fingerprint, expires_ms, removed_ms, operations, outcomes, .. } =
                    record;
                let show =
                    |position| outcomes.get(&position).map_or("nothing".to_owned(), show_outcome);
                let outcomes: Vec<_> = (0..operations).map(show).collect();
                let fingerprint = text(&fingerprint);
                format!(
                    "of={fingerprint} expires={expires_ms} removed={removed_ms} {}",
                    outcomes.join("; ")
                )
            }
            Table::Reservation => show_reservation(&codec::decode(value)?),
            Table::Object => show_object(&codec::decode(value)?),
            Table::Cell if key.starts_with("account ") => {
                let Account { type_, meters } = codec::decode(value)?;
                let shown = meters.iter().flat_map(|one| {
                    let sums =
                        show_count("returned", one.returned) + &show_count("holds", one.holds);
                    let sums = sums.strip_prefix(' ').map(str::to_owned);
                    one.periods
                        .iter()
                        .map(show_period)
                        .chain(one.grants.iter().map(show_grant))
                        .chain(sums)
                });
                format!("{type_} {}", shown.collect::<Vec<_>>().join("; "))
            }
            Table::Billing if key == "period" => show_period(&codec::decode(value)?),
            Table::Billing => show_grant(&codec::decode::<FinishedGrant>(value)?.grant),
            Table::Alarm if key.starts_with("task ") => String::new(),
            Table::Cell => {
                let cell: Cell = codec::decode(value)?;
                format!("{} alarm={}", show_counters(&cell.counters), cell.alarm_ms)
            }
            Table::Entry => {
                let entry = EntryRecord::decode(value)?;
                format!("at={} {}", entry.at_ms, show_body(entry.body))
            }
            Table::Day => self.names[value].clone(),
            Table::Session => {
                let SessionRecord { node, used_ms, acked_below } = codec::decode(value)?;
                format!("node={node} used={used_ms} below={acked_below}")
            }
            Table::Outcome => {
                let outcomes = crate::records::OUTCOMES.decode(value)?;
                outcomes.iter().map(show_outcome).collect::<Vec<_>>().join("; ")
            }
            Table::Tree if key.contains("/255/") => {
                format!("event={}", codec::decode::<crate::audit::head::RecordedHead>(value)?.event)
            }
            Table::Tree => hex::encode(value),
            Table::Alarm => value.chunks(16).map(text).collect::<Vec<_>>().join(" "),
            Table::Index if key == "expiries" => {
                format!("count={}", codec::decode::<crate::audit::feed::Expiries>(value)?.count())
            }
            Table::Index if key == "tip" || key.starts_with("extent ") => {
                show_extent(&codec::decode(value)?)
            }
            Table::Index | Table::Summary | Table::Text | Table::Filter | Table::OverflowFilter => {
                String::new()
            }
        };
        Ok(format!("{} {key} {value}", table.name()).trim_end().to_owned())
    }

    /// Formats the entries of the usage logs that were added since the last call.
    fn usage(&mut self) -> Result<String> {
        let mut shown = String::new();
        for (key, value) in &self.rows.entries() {
            let entry = UsageEntry::parse(EntryRecord::decode(value)?.body);
            if let Some(entry) = entry.filter(|_| self.shown_usage.insert(key.to_vec())) {
                let mut text = entry.json_fields().replace('"', "");
                if let Action::Terms { before, after, .. } = &entry.action {
                    for (field, terms) in [("before", before), ("after", after)] {
                        let json = serde_json::to_string(terms)?.replace('"', "");
                        let short = format!("{field}:({})", show_terms(terms));
                        text = text.replace(&format!("{field}:{json}"), &short);
                    }
                }
                // Usual values are omitted, to keep the lines short.
                let namespace = format!(",namespace:{}", entry.namespace);
                for usual in [
                    &namespace,
                    ",timeZone:UTC",
                    ",incomplete:false",
                    ",refunded:0",
                    ",overage:0",
                    ",returned:0",
                    ",removed:0",
                    ",author:null",
                ] {
                    text = text.replace(usual, "");
                }
                writeln!(shown, "{text}")?;
            }
        }
        Ok(shown)
    }

    /// Formats a key in human-readable form.
    fn key(&self, table: Table, key: &[u8]) -> String {
        let number = |at: usize| u64::from_be_bytes(*key[at..].first_chunk().unwrap());
        match table {
            Table::Register if key.starts_with(b"periods/") => "periods".to_owned(),
            Table::Register => match (keys::split_policy(key), keys::parse_token_key(key)) {
                (Some((namespace, type_)), _) if namespace == self.namespace.id() => {
                    format!("policy {type_}")
                }
                (Some((_, type_)), _) => format!("policy elsewhere/{type_}"),
                (None, Some(id)) => format!("token {}", u64::from_be_bytes(id.0)),
                (None, None) => {
                    match (
                        keys::parse_client_usage_key(key),
                        keys::split_plan(key),
                        keys::split_terms(key),
                    ) {
                        (Some(client), ..) => format!("keys of {}", text(&client)),
                        (_, Some((_, name)), _) => format!("plan {name}"),
                        (.., Some((_, identifier))) => format!("terms of {identifier}"),
                        _ => match key.strip_prefix(b"reservation/") {
                            Some(client) => format!("reservations of {}", text(client)),
                            None => String::from_utf8_lossy(key).into_owned(),
                        },
                    }
                }
            },
            Table::Object | Table::Cell => self.subject(key),
            Table::Alarm => {
                let kind = ["window", "shard", "usage", "reservation", "head", "task", "key"]
                    [usize::from(key[0])];
                let (at_ms, subject) = keys::split_alarm(key).unwrap();
                let subject = match kind {
                    "key" => format!("of {}", text(&subject[8..])),
                    "task" => format!("{:?}", Task::parse(key).unwrap().0),
                    "reservation" => self.reservation(subject),
                    _ => self.subject(subject),
                };
                format!("{kind} {at_ms} {subject}")
            }
            Table::Key => text(key),
            Table::Billing => ["period", "grant"][usize::from(key[0])].to_owned(),
            Table::Reservation => self.reservation(key),
            Table::Entry
            | Table::Summary
            | Table::Text
            | Table::Filter
            | Table::OverflowFilter
            | Table::Outcome => {
                format!("{}/{}", number(0), number(8))
            }
            Table::Index if number(0) == u64::MAX => match key[16] {
                0 => "tip".to_owned(),
                1 => "expiries".to_owned(),
                _ => format!("extent before {}", number(17)),
            },
            Table::Index if key[8] == u8::MAX => {
                format!("extent before {}/{}", number(0), number(9))
            }
            Table::Index => {
                format!("{}/{}/{}", number(0), key[9], number(10))
            }
            Table::Tree => format!("{}/{}/{}", number(0), key[8], number(9)),
            Table::Day => u32::from_be_bytes(*key[8..].first_chunk().unwrap()).to_string(),
            Table::Session => number(0).to_string(),
        }
    }

    /// The number of a reservation that the script has seen.
    fn reservation(&self, id: &[u8]) -> String {
        let number = self.reservations.iter().position(|known| known == id);
        number.map_or("new".to_owned(), |number| (number + 1).to_string())
    }

    /// An object's name, and the identifier in it if there is one.
    fn subject(&self, key: &[u8]) -> String {
        let (object, identifier) = key.split_at(keys::OBJECT_BYTES);
        if let Some((.., identifier)) = keys::split_account(key) {
            return format!("account of {identifier}");
        }
        if key.starts_with(&limits::usage_log::NAMESPACE.0) {
            return "usage".to_owned();
        }
        let name = &self.names[&object[8..]];
        match identifier {
            [] => name.clone(),
            identifier => format!("{name}/{}", String::from_utf8_lossy(identifier)),
        }
    }
}

/// The indexed fields, in the order of [`Field::ALL`].
const FIELDS: [&str; 6] = ["type", "action", "user", "ip", "tenant", "writer"];

fn batch(at_ms: u64, groups: Vec<Group>) -> Batch {
    Batch { at_ms, random: [0; RANDOM_BYTES], groups }
}

/// The remaining arguments, if there are any.
fn take_limits(args: &mut ArgumentConsumer) -> Result<Option<Limits>> {
    let mut limits = Vec::new();
    while let Some(limit) = args.next_pos() {
        limits.push(limit.parse()?);
    }
    Ok(if limits.is_empty() { None } else { Some(Limits::new(limits)?) })
}

/// The remaining arguments, as changes of limits.
fn take_changes(args: &mut ArgumentConsumer) -> Result<LimitChanges> {
    std::iter::from_fn(|| args.next_pos()).map(|text| Ok(LimitChange::parse(text)?)).collect()
}

fn take_author(args: &mut ArgumentConsumer) -> Option<String> {
    args.take_key("author").map(str::to_owned)
}

fn count_operation(
    name: &str,
    object: ObjectRef,
    identifier: String,
    limits: &Option<Limits>,
    options: &BTreeMap<&str, &str>,
) -> Result<Operation> {
    let option = |key| options.get(key).map(|text| (*text).to_owned());
    if name == "reset" {
        return Ok(Operation::Reset(Reset {
            object,
            identifier,
            type_: option("policy"),
            limit: option("limit"),
        }));
    }
    let (at_ms, author) = (options.get("time").map(|ms| ms.parse()).transpose()?, option("author"));
    if name == "refund" {
        let amount: Cost = options.get("amount").ok_or("how many?")?.parse()?;
        let amount = amount.zero_unnamed_limits();
        let charged = option("charged").map(CheckLimits::Policy).map(RefundScope::Charged);
        let billed = option("billed").map(|type_| RefundScope::Billed { type_, at_ms, author });
        let scope = charged.or(billed).unwrap_or(RefundScope::All(option("policy")));
        return Ok(Operation::Refund(Refund { scope, object, identifier, amount }));
    }
    let cost = options.get("cost").map_or(Ok(Cost::default()), |cost| cost.parse())?;
    let limits = match options.get("policy") {
        Some(type_) => CheckLimits::Policy((*type_).to_owned()),
        None => CheckLimits::Own(limits.clone().ok_or("which limit?")?),
    };
    let check = Check { object, identifier, cost, limits };
    Ok(if name == "charge" {
        Operation::Charge(Charge { check, at_ms, author })
    } else {
        Operation::Check(check)
    })
}

fn number(args: &mut ArgumentConsumer, key: &str) -> Result<Option<u64>> {
    Ok(args.take_key(key).map(str::parse).transpose()?)
}

fn token_id(number: u64) -> TokenId {
    TokenId(number.to_be_bytes())
}

fn new_token(name: &str, args: &mut ArgumentConsumer) -> Result<Operation> {
    let some = |text: Option<&str>| text.map(str::to_owned).into_iter().collect();
    let scopes = Scopes(u16::try_from(number(args, "scopes")?.unwrap_or(1))?);
    let token = Token {
        name: name.to_owned(),
        scopes,
        purpose: match scopes {
            Scopes::JOIN => TokenPurpose::Join(Box::new(JoinScope {
                incarnation: 0,
                ca_sha256: [0; 32],
                replaces: None,
                holder: None,
            })),
            _ => TokenPurpose::General,
        },
        bindings: some(args.take_key("binding")),
        name_prefixes: some(args.take_key("prefix")),
        expires_ms: number(args, "expires")?,
        sha256: Sha256::digest(name.as_bytes()).into(),
        requests_per_second: number(args, "rate")?.map(u32::try_from).transpose()?,
    };
    let id = token_id(number(args, "id")?.ok_or("of which id?")?);
    Ok(Operation::CreateToken(NewToken { id, token }))
}

fn show_token(record: &TokenRecord) -> String {
    let TokenRecord { token, created_ms, last_used_day } = record;
    let Token { name, scopes, bindings, name_prefixes, expires_ms, requests_per_second, .. } =
        token;
    let scopes = scopes.names().collect::<Vec<_>>().join("+");
    let expires = expires_ms.map_or("never".to_owned(), |ms| ms.to_string());
    let places = [bindings.join("+"), name_prefixes.join("+")].join("/");
    let rate = requests_per_second.map_or(String::new(), |rate| format!(" rate={rate}"));
    let used = last_used_day.map_or(String::new(), |day| format!(" used={day}"));
    format!(
        "name={name} may={scopes} of={places} created={created_ms} expires={expires}{rate}{used}"
    )
}

fn show_usage(usage: &BTreeMap<NamespaceId, NamespaceSize>) -> String {
    let show = |NamespaceSize { objects, bytes }: &NamespaceSize| {
        format!("objects={objects} bytes={bytes}")
    };
    usage.values().map(show).collect::<Vec<_>>().join("; ")
}

fn show_settings(record: &SettingsRecord) -> String {
    let SettingsRecord { settings, awaited, .. } = record;
    let Settings { retention_ms, retention_locked, archive, idempotency, quotas, .. } = settings;
    let show = |max: Option<u64>| max.map_or("any".to_owned(), |max| max.to_string());
    let quotas = quotas.values().map(|quota| {
        let (bytes, objects) = (show(quota.object_max_bytes), show(quota.objects_max));
        let exempt = if quota.exempt.is_some() { " but one" } else { "" };
        format!(" quota={bytes}/{objects}{exempt}")
    });
    let KeySettings { retention_ms: keep_ms, responses_max } = idempotency;
    let retention = show(Some(*retention_ms).filter(|ms| *ms < u64::MAX));
    let locked = if *retention_locked { " locked" } else { "" };
    let archive = archive.as_ref().map_or_else(String::new, |url| format!(" archive={url}"));
    let awaited = if awaited.is_empty() { String::new() } else { format!(" awaited={awaited:?}") };
    let quotas: String = quotas.collect();
    format!(
        "retention={retention}{locked}{archive} keep={keep_ms} responses={responses_max}{quotas}{awaited}"
    )
}

/// An entry's JSON without its id and time.
fn show_body(body: &[u8]) -> String {
    let body = String::from_utf8_lossy(body);
    match body.split_once("\"timestamp\":").and_then(|(_, rest)| rest.split_once(',')) {
        Some((_, members)) => format!("{{{members}"),
        None => body.into_owned(),
    }
}

/// Parses the idempotency key, if any. Its parts are padded names instead of hashes.
fn take_key(args: &mut ArgumentConsumer) -> Result<Option<IdempotencyKey>> {
    let Some(name) = args.take_key("key") else { return Ok(None) };
    let fingerprint = padded(args.take_key("request").unwrap_or("request"));
    let client = padded(args.take_key("by").unwrap_or("client"));
    Ok(Some(IdempotencyKey { id: padded(name), client, fingerprint, ttl_ms: number(args, "ttl")? }))
}

fn padded(name: &str) -> [u8; 16] {
    let mut bytes = [0; 16];
    bytes[..name.len()].copy_from_slice(name.as_bytes());
    bytes
}

/// The name in [`padded`] bytes.
fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).trim_end_matches('\0').to_owned()
}

fn show_extent(extent: &crate::audit::feed::Extent) -> String {
    let crate::audit::feed::Extent { offset, entries, shard, sequence, .. } = extent;
    format!("offset={offset} entries={entries} from={shard}/{sequence}")
}

fn show_outcome(outcome: &Outcome) -> String {
    match outcome {
        Outcome::SessionOpened { session } => format!("session {session}"),
        Outcome::Checked(decision) => show_decision(decision),
        Outcome::CheckedAll { decisions, reservation } => {
            let decisions = decisions.iter().map(show_decision).collect::<Vec<_>>().join("\n");
            let expires = reservation.map(|new| format!("\nreserved until {}", new.expires_ms));
            format!("{decisions}{}", expires.unwrap_or_default())
        }
        Outcome::Hit { decisions, rejection, uncounted } => {
            let lines = decisions.iter().map(|decision| {
                let LimitDecision { allowed, remaining, retry_ms, .. } = decision.limit_decision;
                let verdict = if allowed { "fits" } else { "over" };
                format!("{verdict}, {remaining} left, {}", show_retry("from", retry_ms))
            });
            let lost =
                uncounted.iter().map(|(at, why)| format!("check {at} is not counted: {why:?}"));
            lines
                .chain(rejection.map(|why| format!("{why:?}")))
                .chain(lost)
                .collect::<Vec<_>>()
                .join("\n")
        }
        Outcome::Settled(Reservation { state, expires_ms }) => {
            format!("{}, would expire at {expires_ms}", show_state(state))
        }
        Outcome::Reset { existed: true } => "reset".to_owned(),
        Outcome::Reset { existed: false } => "nothing to reset".to_owned(),
        Outcome::Refunded { requests, unmatched, metered } => {
            let unmatched = unmatched.iter().map(|name| format!(", no count of {name}"));
            let metered =
                metered.iter().map(|(name, paid)| format!("\n  {name}: {}", show_payment(*paid)));
            format!("{requests} given back{}", unmatched.chain(metered).collect::<String>())
        }
        Outcome::Logged { id } => {
            // Its time, and its number among the entries of this time.
            let bits = u128::from_be_bytes(*id);
            let number = (bits >> 64 & 0xfff) << 14 | bits >> 48 & 0x3fff;
            format!("logged {}/{number}", bits >> 80)
        }
        Outcome::Ticked(TickStats { windows, reservations, entries, shards, more }) => {
            let more = if *more { ", more is due" } else { "" };
            let reservations = match reservations {
                0 => String::new(),
                _ => format!(", {reservations} reservations"),
            };
            format!(
                "ticked: {windows} windows, {entries} entries, {shards} shards{reservations}{more}"
            )
        }
        Outcome::Rejected(rejection) => format!("rejected: {rejection:?}"),
        Outcome::CheckRejected { position, rejection } => {
            format!("rejected: {rejection:?}, check {position}")
        }
        Outcome::Raised { version } => format!("raised to {version}"),
        Outcome::LegalHoldSet { existed } => {
            format!("set, {}", if *existed { "in place of one" } else { "where there was none" })
        }
        Outcome::Grant { grant, is_replay } => {
            format!("{}{}", if *is_replay { "replayed: " } else { "" }, show_grant(grant))
        }
        Outcome::PolicySet { removed: Some(removed), .. } | Outcome::DomainsSet { removed }
            if *removed != PolicyUse::default() =>
        {
            format!("removed: {removed:?}")
        }
        Outcome::DomainsSet { .. } => "done".to_owned(),
        Outcome::PolicySet { before: None, .. } | Outcome::PlanSet { before: None } => {
            "set, where there was none".to_owned()
        }
        Outcome::PolicySet { .. } | Outcome::PlanSet { .. } => "set, in place of one".to_owned(),
        Outcome::Recorded { shard, head } => {
            format!("shard {shard} had {} entries, see ledger {}", head.size, head.event)
        }
        Outcome::Expired { alarm_ms: None } => "no more to expire".to_owned(),
        Outcome::Expired { alarm_ms: Some(at_ms) } => format!("more to expire, alarm={at_ms}"),
        Outcome::Redacted(results) => {
            let result = |result: &RedactStatus| match result {
                RedactStatus::Now { ledger } => format!("redacted, see ledger {ledger}"),
                RedactStatus::Earlier { ledger } => {
                    format!("redacted earlier, see ledger {ledger}")
                }
                RedactStatus::Rejected(rejection) => format!("rejected: {rejection:?}"),
            };
            results.iter().map(result).collect::<Vec<_>>().join("; ")
        }
        Outcome::Erasing { erasure } => format!("erasure {erasure}"),
        Outcome::TokenCreated { created_ms } => format!("{created_ms}: created"),
        Outcome::TokenClaimed { node } => format!("node {node}"),
        Outcome::TokenRevoked { existed } => {
            format!("revoked, {}", if *existed { "one" } else { "where there was none" })
        }
        Outcome::Done => "done".to_owned(),
        Outcome::Configured { .. } => "configured".to_owned(),
        Outcome::Imported(placed) => {
            placed.iter().map(show_import_status).collect::<Vec<_>>().join("; ")
        }
        Outcome::Several(results) => {
            let show = |OperationResult { outcome, replayed }: &OperationResult| {
                let replayed = if *replayed { "replayed: " } else { "" };
                format!("{replayed}{}", show_outcome(outcome))
            };
            results.iter().map(show).collect::<Vec<_>>().join("; ")
        }
    }
}

fn show_decision(Decision { limit_decision, limits, would_deny, now_ms }: &Decision) -> String {
    let named = limits.iter().map(|(name, limit_decision)| {
        let name = name.as_deref().unwrap_or("without a name");
        format!("\n  {name}: {}", show_limit_decision(limit_decision))
    });
    let trial = if *would_deny { ", but a soft limit would deny it" } else { "" };
    format!("{now_ms}: {}{trial}{}", show_limit_decision(limit_decision), named.collect::<String>())
}

fn show_state(state: &ReservationState) -> String {
    match state {
        ReservationState::Active => "held".to_owned(),
        ReservationState::Expired => "expired".to_owned(),
        ReservationState::Committed { cost: None } => "committed as reserved".to_owned(),
        ReservationState::Committed { cost: Some(cost) } => {
            format!("committed with {}", serde_json::to_string(cost).unwrap())
        }
        ReservationState::Released => "released".to_owned(),
    }
}

fn show_reservation(record: &ReservationRecord) -> String {
    let parts = record.open.iter().flat_map(|open| &open.parts);
    let parts = parts.map(|ReservedCounts { identifier, claims, .. }| {
        let metered = claims.metered.iter().map(|MeteredClaim { limit, reserved, held }| {
            format!(" {}:{held}/{reserved}", limit.key())
        });
        let unmetered =
            claims.unmetered.iter().map(|LimitClaim { limit, reserved, requests, .. }| {
                let name = limit.name.as_ref().map_or(String::new(), |name| format!("{name}:"));
                format!(" {name}{requests}/{reserved}")
            });
        format!(" {identifier}{}", unmetered.chain(metered).collect::<String>())
    });
    let (state, parts) = (show_state(&record.state), parts.collect::<String>());
    let alarm = record.alarm_ms.map_or(String::new(), |alarm_ms| format!(" alarm={alarm_ms}"));
    format!("{state} expires={}{alarm}{parts}", record.expires_ms)
}

fn show_limit_decision(limit_decision: &LimitDecision) -> String {
    let LimitDecision { allowed, is_soft, limit, remaining, reset_ms, retry_ms, balance } =
        limit_decision;
    let balance =
        balance.filter(|balance| *balance > 0).map_or(String::new(), |n| format!(", balance {n}"));
    let allowed = if *allowed { "admitted" } else { "refused" };
    let is_later = allowed == "refused" && retry_ms != reset_ms;
    let again = if is_later { format!(", {}", show_retry("at", *retry_ms)) } else { String::new() };
    let soft = if *is_soft { ", soft" } else { "" };
    format!("{allowed}, {remaining} of {limit} remain until {reset_ms}{again}{balance}{soft}")
}

fn show_retry(preposition: &str, retry_ms: u64) -> String {
    match retry_ms {
        LimitDecision::NEVER_MS => "never again".to_owned(),
        _ => format!("again {preposition} {retry_ms}"),
    }
}

/// Formats a field that is omitted if it is 0.
fn show_count(name: &str, count: impl Into<u128>) -> String {
    match count.into() {
        0 => String::new(),
        count => format!(" {name}={count}"),
    }
}

fn show_payment(Payment { allowance, credits, overage }: Payment) -> String {
    format!("allowance={allowance} credits={credits} overage={overage}")
}

fn show_period(PeriodUsage { start_ms, end_ms, paid, .. }: &PeriodUsage) -> String {
    format!("{start_ms}..{end_ms} paid by {}", show_payment(*paid))
}

fn show_grant(Grant { id, state, amount, balance, removed, .. }: &Grant) -> String {
    let removed = if *removed > 0 { format!(", {removed} removed") } else { String::new() };
    format!("{id} is {state:?}, {balance} of {amount} left{removed}")
}

fn show_expiry(expires_ms: Option<u64>) -> String {
    expires_ms.map_or(String::new(), |ms| format!(" until {ms}"))
}

fn show_changes(changes: &LimitChanges) -> Vec<String> {
    let show = |(key, change): (_, &LimitChange)| {
        format!("{key}={change}{}", show_expiry(change.expires_time))
    };
    changes.iter().map(show).collect()
}

fn show_terms(terms: &tallykeep_primitives::terms::Terms) -> String {
    let mut parts = Vec::from_iter(terms.plan.iter().map(|plan| format!("plan {plan}")));
    parts.extend(terms.pending_plan.iter().map(|pending| {
        format!("then {} from {}", pending.plan.as_deref().unwrap_or("none"), pending.time)
    }));
    parts.extend(show_changes(&terms.overrides));
    parts.extend(terms.block.map(|block| format!("blocked{}", show_expiry(block.expires_time))));
    if let Some(BillingPeriod { anchor_time, time_zone }) = &terms.billing_period {
        parts.extend(anchor_time.map(|ms| format!("anchor {ms}")));
        parts.extend(time_zone.iter().map(|zone| format!("zone {}", zone.name())));
    }
    if parts.is_empty() { "none".to_owned() } else { parts.join("; ") }
}

fn show_counters(counters: &Counters) -> String {
    let all = counters.0.iter().map(|LimitCounter { limit, counter, .. }| match &limit.name {
        Some(name) => format!("{name}:{}", show_counter(counter)),
        None => show_counter(counter),
    });
    all.collect::<Vec<_>>().join(" ")
}

fn show_counter(counter: &Counter) -> String {
    match counter {
        Counter::FixedWindow(Window { count, start_ms, ends_ms, .. }) => {
            format!("count={count} start={start_ms} ends={ends_ms}")
        }
        Counter::SlidingWindow(SlidingWindow { start_ms, previous, count, .. }) => {
            format!("previous={previous} count={count} start={start_ms}")
        }
        Counter::TokenBucket(TokenBucket { used, at_ms, window_ms, .. }) => {
            format!("used={used}/{window_ms} at={at_ms}")
        }
        Counter::Concurrency(Concurrency { until_ms, .. }) => {
            let show = |(until_ms, requests)| format!("{requests} until {until_ms}");
            until_ms.iter().map(show).collect::<Vec<_>>().join(", ")
        }
    }
}

fn show_import_status(placed: &ImportStatus) -> String {
    match placed {
        ImportStatus::Added => "added".to_owned(),
        ImportStatus::Present => "present".to_owned(),
        ImportStatus::Rejected(rejection) => format!("not taken: {rejection:?}"),
    }
}

fn show_object(record: &ObjectRecord) -> String {
    let name = record.name.as_deref().unwrap_or("-");
    let created_ms = record.created_ms;
    match &record.state {
        ObjectState::Limiter(LimiterSize { cells, bytes }) => {
            format!("name={name} created={created_ms} cells={cells} bytes={bytes}")
        }
        ObjectState::Shard(shard) => {
            let Shard { number, first_sequence, next_sequence, first_ms, last_ms, bytes, .. } =
                shard;
            let day = shard.day.map_or("-".to_owned(), |day| day.to_string());
            format!(
                "name={name} created={created_ms} shard={number} day={day} \
                 entries={first_sequence}..{next_sequence} from={first_ms} to={last_ms} \
                 bytes={bytes}"
            )
        }
    }
}
