//! The script commands that change the state, and their conversion into commands of the state machine.

use std::collections::BTreeSet;

use sha2::{Digest, Sha256};

use tallykeep_primitives::bounded::{Name, TimeMs};
use tallykeep_primitives::calendar::{BillingPeriod, TimeZone};
use tallykeep_primitives::cost::Cost;
use tallykeep_primitives::limit::{Limit, Limits};
use tallykeep_primitives::scopes::Scopes;
use tallykeep_primitives::terms::{Block, NewPendingPlan, TermsChange};
use tallykeep_tlog::RedactedEntry;

use super::requests::{DEFAULT_TYPE, parse_changes};
use super::{Result, Runner};
use crate::audit::archive::{ArchiveReport, ArchiveStep};
use crate::audit::{EntryRecord, ledger};
use crate::cluster::token::{JoinScope, TokenClaim};
use crate::*;

/// A script command for the state machine. The `author` arguments name the access token of the caller.
#[derive(goldenscript::Command)]
#[rustfmt::skip] // Keeps each attribute on the line of its field.
pub(super) enum MachineCommand {
    /// Opens a session for a node.
    Open { #[arg(key)] node: u64 },
    /// Runs the expiries and tasks that are due.
    Tick,
    /// Raises the cluster's version.
    Raise { #[arg(key)] to: u8 },
    /// Starts the cluster's clock at the given Unix time. `cluster` is the cluster's incarnation id, which changes with
    /// each disaster recovery.
    Start { at_ms: u64, #[arg(key)] cluster: Option<u128> },
    /// Sets the clock to the given Unix time.
    Set(u64),
    /// Confirms, as an operator would after a clock jump, that the given Unix time is correct.
    Confirm(u64),
    /// Changes the given settings and keeps the others. `archive=none` removes the archive.
    Configure {
        #[arg(key = "retention")] retention_ms: Option<u64>,
        #[arg(key = "usage")] usage_retention_ms: Option<u64>,
        #[arg(key = "keep")] key_retention_ms: Option<u64>,
        #[arg(key)] responses: Option<u64>,
        #[arg(key)] locked: Option<bool>,
        #[arg(key)] archive: Option<String>,
        #[arg(key)] revision: Option<u64>,
        #[arg(key)] overrule: Option<String>,
    },
    /// Reports all members, each as `ID:DEMAND`, as `ID:` without a demand, or as `ID` if it does not respond. A demand is a
    /// retention or the URL of an archive.
    Demands { members: Vec<String>, #[arg(key)] awaited: Option<bool> },
    /// Submits settings as if `node` had read them from its configuration file. Each policy has the form `TYPE:LIMIT`.
    Seed {
        #[arg(optional)] policies: Vec<String>,
        #[arg(key)] node: u64,
        #[arg(key = "of")] voters: Option<u64>,
        #[arg(key = "cluster")] incarnation: Option<u128>,
        #[arg(key = "space")] namespace: Option<String>,
        #[arg(key = "objects")] objects_max: Option<u64>,
        #[arg(key = "retention")] retention_ms: Option<u64>,
        #[arg(key = "keep")] key_retention_ms: Option<u64>,
        #[arg(key)] responses: Option<u64>,
        #[arg(key)] locked: Option<bool>,
        #[arg(key)] archive: Option<String>,
    },
    /// Replaces the quotas, or removes them if there are no arguments.
    Quotas {
        #[arg(key)] bytes: Option<u64>,
        #[arg(key)] objects: Option<u64>,
        #[arg(key)] exempt: Option<String>,
    },

    /// Creates a token, and uses `name` as its secret too. `scopes` is a bit set. With `scopes=128`, the token lets a
    /// node join the cluster.
    Token {
        name: String,
        #[arg(key)] id: u64,
        #[arg(key)] scopes: Option<u16>,
        #[arg(key = "expires")] expires_ms: Option<u64>,
        #[arg(key)] binding: Option<String>,
        #[arg(key)] prefix: Option<String>,
        #[arg(key)] rate: Option<u32>,
    },
    /// Records that a token was used on a day.
    Use { token: u64, #[arg(key)] day: u32 },
    /// Claims a join token for a host. `known` is the highest node id that the sender has seen.
    Claim {
        token: u64,
        #[arg(key = "by")] host: u8,
        #[arg(key, optional)] known: u64,
        #[arg(key)] node: Option<u64>,
    },
    /// Revokes a token.
    Revoke(u64),

    /// Simulates a request from a gateway such as Envoy. Each check has the form `TYPE[:COST]`, and uses the identifier
    /// `u`.
    Hit { checks: Vec<String>, #[arg(key)] mode: Option<String> },
    /// Commits a reservation. The reservations of a script are numbered from 1.
    Commit {
        reservation: usize,
        #[arg(key)] cost: Option<Cost>,
        #[arg(key = "failed", optional)] is_failed: bool,
        #[arg(key)] object: Option<String>,
        #[arg(key)] author: Option<String>,
    },
    /// Releases a reservation.
    Release(usize),
    /// Renews a reservation, or admits an expired one again.
    ConfirmHold(usize),
    /// Releases a reservation as support.
    Cancel(usize),
    /// Extends a reservation, or renews its original ttl.
    Extend { reservation: usize, #[arg(key = "for")] ttl_ms: Option<u64> },
    /// Grants `amount` credits to the identifier `u`. If `amount` is omitted, reduces the existing grant to `keep`
    /// credits instead.
    Grant {
        id: String,
        #[arg(key)] amount: Option<u64>,
        #[arg(key, optional)] keep: u64,
        #[arg(key = "expires")] expires_ms: Option<u64>,
        #[arg(key)] limit: Option<String>,
        #[arg(key)] author: Option<String>,
    },
    /// Replaces all policies whose types begin with `NAME/`. Each new policy has the form `TYPE[:LIMIT]`.
    Domain {
        name: String,
        #[arg(optional)] policies: Vec<String>,
        /// Generates this many extra policies, with numbered types and no limits.
        #[arg(key, optional)] repeat: u64,
        #[arg(key, optional)] confirm: bool,
    },
    /// Changes the customer terms (plan, overrides and so on) of an identifier. An override looks like
    /// `"calls=5,soft"`.
    Terms {
        identifier: Name,
        #[arg(optional)] overrides: Vec<String>,
        #[arg(key = "type")] type_: Option<String>,
        #[arg(key, optional)] block: bool,
        /// The time at which the overrides expire and the identifier is unblocked.
        #[arg(key)] until: Option<u64>,
        #[arg(key)] plan: Option<Name>,
        /// The plan to switch to later, or `none`. The switch happens at the time `from`, which defaults to the end of
        /// the billing period.
        #[arg(key)] pending: Option<String>,
        #[arg(key)] from: Option<u64>,
        #[arg(key)] anchor: Option<u64>,
        #[arg(key)] zone: Option<TimeZone>,
        #[arg(key, optional)] confirm: bool,
        /// The field of the customer terms to remove, such as `pendingPlan`.
        #[arg(key)] remove: Option<String>,
        /// Removes the override of the limit with this name.
        #[arg(key)] restore: Option<Name>,
        /// Removes the cap of the limit with this name.
        #[arg(key)] uncap: Option<Name>,
        /// Changes the terms of this many identifiers, and appends a number to each.
        #[arg(key)] repeat: Option<usize>,
        #[arg(key)] author: Option<String>,
    },

    /// Imports entries of the form `TIME/ID[/TEXT]`, each padded with `pad` spaces.
    Import {
        log: String,
        entries: Vec<String>,
        #[arg(key)] day: Option<u32>,
        #[arg(key = "keep", optional)] keep_expired: bool,
        #[arg(key, optional)] pad: usize,
    },
    /// Redacts entries, given as `INDEX[/ID]`. The id defaults to that of the stored entry.
    Redact { log: String, entries: Vec<String> },
    /// Requests an erasure, which removes all redacted text.
    Erase,
    /// Records the Merkle tree head of an audit log in the audit ledger.
    Head(String),
    /// Records the Merkle tree heads of all audit logs that had changed by the given time.
    Heads(u64),
    /// Places a legal hold on a time range, or releases the hold if no range is given.
    Hold { name: String, #[arg(key)] from: Option<u64>, #[arg(key)] to: Option<u64> },
    /// Marks the entries `from..size` of an audit log as archived. The name `ledger` selects the audit ledger.
    Archived {
        log: String,
        #[arg(key, optional)] shard: u64,
        #[arg(key, optional)] from: u64,
        #[arg(key)] size: u64,
        #[arg(key)] generation: Option<u64>,
    },
    /// Deletes the entries of an audit log that have expired and are already in the archive. Only entries with an index
    /// below `until` are deleted.
    Expire {
        log: String,
        #[arg(key)] shard: u64,
        #[arg(key = "alarm")] alarm_ms: u64,
        #[arg(key)] until: u64,
        #[arg(key)] generation: Option<u64>,
    },
    /// Records that the redactions up to position `until` have been applied to the archive.
    Erased { until: u64, #[arg(key, optional)] rewinds: u64 },
    /// Marks the redactions after this position as not yet applied to the archive. This undoes the `erased` command.
    Rewind(u64),

    /// Any other command is a [`super::requests::Request`].
    #[command(other)]
    Request(goldenscript::Command),
}

impl MachineCommand {
    /// Returns true if the command is sent outside a session by default.
    pub(super) fn is_outside_session(&self) -> bool {
        matches!(
            self,
            Self::Open { .. }
                | Self::Tick
                | Self::Start { .. }
                | Self::Configure { .. }
                | Self::Demands { .. }
                | Self::Seed { .. }
                | Self::Quotas { .. }
        )
    }
}

impl Runner {
    /// Converts one script command into a group of state machine commands.
    pub(super) fn build_commands(&mut self, command: MachineCommand) -> Result<Vec<Command>> {
        let namespace = self.namespace.id();
        let command = match command {
            MachineCommand::Request(line) => return self.build_requests(line),
            MachineCommand::Open { node } => Command::OpenSession { node },
            MachineCommand::Tick => Command::Tick,
            MachineCommand::Raise { to } => Command::Raise { version: to },
            MachineCommand::Start { at_ms, cluster } => {
                Command::StartClock { at_ms, incarnation: cluster }
            }
            MachineCommand::Set(to_ms) => Command::One(Operation::SetClock { to_ms }),
            MachineCommand::Confirm(at_ms) => Command::One(Operation::ConfirmClock { at_ms }),
            MachineCommand::Configure {
                retention_ms,
                usage_retention_ms,
                key_retention_ms,
                responses,
                locked,
                archive,
                revision,
                overrule,
            } => {
                let mut settings = Settings::load(&self.rows)?;
                for (value, setting) in [
                    (retention_ms, &mut settings.retention_ms),
                    (usage_retention_ms, &mut settings.usage_retention_ms),
                    (key_retention_ms, &mut settings.idempotency.retention_ms),
                    (responses, &mut settings.idempotency.responses_max),
                ] {
                    *setting = value.unwrap_or(*setting);
                }
                settings.retention_locked = locked.unwrap_or(settings.retention_locked);
                if let Some(url) = archive {
                    settings.archive = (url != "none").then_some(url);
                }
                match overrule.as_deref().map(parse_demands) {
                    Some(overruled) => {
                        Command::ConfigureAndOverrule { settings, revision, overruled }
                    }
                    None => Command::Configure { settings, revision },
                }
            }
            MachineCommand::Demands { members, awaited } => {
                let parse = |text: &String| match text.split_once(':') {
                    Some((id, demand)) => Ok((id.parse()?, Some(parse_demands(demand)))),
                    None => Ok((text.parse()?, None)),
                };
                let members = members.iter().map(parse).collect::<Result<_>>()?;
                Command::ReportDemands(DemandReport {
                    members,
                    is_member_awaited: awaited == Some(true),
                })
            }
            MachineCommand::Seed {
                policies,
                node,
                voters,
                incarnation,
                namespace,
                objects_max,
                retention_ms,
                key_retention_ms,
                responses,
                locked,
                archive,
            } => {
                let namespace = self.namespace_id(namespace);
                let quota = ExplicitQuota { object_max_bytes: None, objects_max };
                let default_quota = Quota { object_max_bytes: Some(1000), ..Quota::default() };
                let policies = policies.iter().map(|text| self.parse_seed_policy(text));
                let file = FileSettings {
                    stated: ExplicitSettings {
                        retention_ms,
                        retention_locked: locked,
                        archive,
                        key_retention_ms,
                        responses_max: responses,
                        quotas: [(namespace, quota)].into(),
                    },
                    default_quotas: [(namespace, default_quota)].into(),
                    policies: policies.collect::<Result<_>>()?,
                    ..FileSettings::default()
                };
                let incarnation = incarnation.unwrap_or(1);
                let voters = (1..=voters.unwrap_or(3)).collect();
                Command::Seed(Box::new(Seed { node, incarnation, voters, file }))
            }
            MachineCommand::Quotas { bytes, objects, exempt } => {
                let mut settings = Settings::load(&self.rows)?;
                settings.quotas.clear();
                if bytes.is_some() || objects.is_some() {
                    let exempt = exempt.map(|name| self.object(&name).id);
                    let quota = Quota {
                        object_max_bytes: bytes,
                        objects_max: objects,
                        exempt,
                        retention_ms: None,
                    };
                    settings.quotas.insert(namespace, quota);
                }
                Command::Configure { settings, revision: None }
            }

            MachineCommand::Token { name, id, scopes, expires_ms, binding, prefix, rate } => {
                let scopes = Scopes(scopes.unwrap_or(1));
                let purpose = match scopes {
                    Scopes::JOIN => TokenPurpose::Join(Box::new(JoinScope {
                        incarnation: 0,
                        ca_sha256: [0; 32],
                        replaces: None,
                        holder: None,
                    })),
                    _ => TokenPurpose::General,
                };
                let token = Token {
                    sha256: Sha256::digest(name.as_bytes()).into(),
                    name,
                    scopes,
                    purpose,
                    bindings: binding.into_iter().collect(),
                    name_prefixes: prefix.into_iter().collect(),
                    expires_ms,
                    requests_per_second: rate,
                };
                Command::One(Operation::CreateToken(NewToken { id: token_id(id), token }))
            }
            MachineCommand::Use { token, day } => {
                Command::One(Operation::RecordTokenUses(vec![(token_id(token), day)]))
            }
            MachineCommand::Claim { token, host, known, node } => {
                let token = token_id(token);
                let claim = TokenClaim { token, sha256: [host; 32], node, known_max: known };
                Command::One(Operation::ClaimToken(claim))
            }
            MachineCommand::Revoke(token) => Command::One(Operation::RevokeToken(token_id(token))),

            MachineCommand::Hit { checks, mode } => {
                let checks = checks.iter().map(|text| self.parse_gateway_check(text));
                let checks = checks.collect::<Result<_>>()?;
                let mode = serde_json::from_value(mode.as_deref().unwrap_or("Check").into())?;
                Command::One(Operation::Hit(GatewayChecks { checks, mode }))
            }
            MachineCommand::Commit { reservation, cost, is_failed, object, author } => {
                let object = object.map(|name| self.namespace.object(&name).id);
                let settle = self.build_settle(reservation, Settlement::Commit { cost, is_failed });
                Command::One(Operation::Settle(Settle { object, author, ..settle }))
            }
            MachineCommand::Release(reservation) => {
                Command::One(Operation::Settle(self.build_settle(reservation, Settlement::Release)))
            }
            MachineCommand::ConfirmHold(reservation) => {
                Command::One(Operation::Settle(self.build_settle(reservation, Settlement::Confirm)))
            }
            MachineCommand::Cancel(reservation) => {
                let settle = self.build_settle(reservation, Settlement::Cancel);
                Command::One(Operation::Settle(Settle { author: Some("support".into()), ..settle }))
            }
            MachineCommand::Extend { reservation, ttl_ms } => {
                let settle = self.build_settle(reservation, Settlement::Extend { ttl_ms });
                Command::One(Operation::Settle(settle))
            }
            MachineCommand::Grant { id, amount, keep, expires_ms, limit, author } => {
                let limit = limit.unwrap_or("calls".into());
                let action = match amount {
                    Some(amount) => GrantAction::Create(NewGrant { limit, amount, expires_ms }),
                    None => GrantAction::Revoke { amount: keep },
                };
                let type_ = DEFAULT_TYPE.into();
                let change =
                    ChangeGrant { namespace, type_, identifier: "u".into(), id, author, action };
                Command::One(Operation::ChangeGrant(change))
            }
            MachineCommand::Domain { name, policies, repeat, confirm } => {
                let texts = (0..repeat).map(|number| number.to_string()).chain(policies);
                let mut policies = Vec::new();
                for (position, text) in (0..).zip(texts) {
                    let (key, limits) = match text.split_once(':') {
                        Some((key, limit)) => (key, limit.parse::<Limit>()?.into()),
                        None => (&text[..], Limits::NONE),
                    };
                    let type_ = format!("{name}/{key}");
                    policies.push(DomainPolicy { type_, limits, position });
                }
                let prefixes = vec![format!("{name}/")];
                let set = SetDomains { namespace, prefixes, policies, confirm };
                Command::One(Operation::SetDomains(set))
            }
            MachineCommand::Terms {
                identifier,
                overrides,
                type_,
                block,
                until,
                plan,
                pending,
                from,
                anchor,
                zone,
                confirm,
                remove,
                restore,
                uncap,
                repeat,
                author,
            } => {
                let type_ = type_.as_deref().unwrap_or(DEFAULT_TYPE).parse()?;
                let mut change = TermsChange::new(type_, identifier);
                change.overrides = parse_changes(&overrides)?;
                change.overrides.values_mut().for_each(|limit| limit.expires_time = until);
                change.block = block.then_some(Block { expires_time: until });
                change.plan = plan;
                if let Some(name) = pending {
                    let plan = (name != "none").then(|| name.parse()).transpose()?;
                    let time = from.map(TimeMs::new).transpose()?;
                    change.pending_plan = Some(NewPendingPlan { plan, time });
                }
                let period = BillingPeriod { anchor_time: anchor, time_zone: zone };
                change.billing_period = (period != BillingPeriod::default()).then_some(period);
                change.confirm = confirm;
                if let Some(term) = remove {
                    change.remove.push(serde_json::from_value(term.into())?);
                }
                change.remove_overrides.extend(restore);
                change.remove_caps = uncap.map(|name| vec![name]);
                let build = |identifier| {
                    let change = TermsChange { identifier, ..change.clone() };
                    let set = SetTerms { namespace, change, author: author.clone() };
                    Command::One(Operation::SetTerms(set.into()))
                };
                let Some(count) = repeat else { return Ok(vec![build(change.identifier.clone())]) };
                let names = (0..count).map(|number| format!("{}{number}", &*change.identifier));
                return names.map(|name| Ok(build(name.parse()?))).collect();
            }

            MachineCommand::Import { log, entries: texts, day, keep_expired, pad } => {
                let padding = " ".repeat(pad);
                let mut entries = Vec::new();
                for text in texts {
                    let (at_ms, id) = text.split_once('/').ok_or("expected TIME/ID[/TEXT]")?;
                    let id = id.replacen('/', "\",\"text\":\"", 1);
                    entries.push(ImportedEntry {
                        object: self.object(&log),
                        day: day.unwrap_or(7),
                        at_ms: at_ms.parse()?,
                        indexed: [Some("imported".into()), None, None, None, None, None],
                        body: format!(r#"{{"id":"{id}"{padding}}}"#).into(),
                    });
                }
                Command::One(Operation::Import(Import { keep_expired, entries }))
            }
            MachineCommand::Redact { log, entries } => {
                Command::One(Operation::Redact(self.build_redact(&log, &entries)?))
            }
            MachineCommand::Erase => Command::One(Operation::Erase),
            MachineCommand::Head(log) => Command::One(Operation::RecordHead(self.object(&log))),
            MachineCommand::Heads(until_ms) => {
                Command::One(Operation::RecordHeads { until_ms: SteadyMs::new(until_ms) })
            }
            MachineCommand::Hold { name, from, to } => {
                let reason = "a case".to_owned();
                let hold =
                    from.zip(to).map(|(start_ms, end_ms)| LegalHold { start_ms, end_ms, reason });
                Command::One(Operation::SetLegalHold(SetLegalHold { name, hold, namespace: None }))
            }
            MachineCommand::Archived { log, shard, from, size, generation } => {
                let object = self.log_or_ledger(&log);
                archive_report(generation, ArchiveStep::Written { object, shard, from, size })
            }
            MachineCommand::Expire { log, shard, alarm_ms, until, generation } => {
                let object = self.log_or_ledger(&log);
                archive_report(generation, ArchiveStep::Expire { object, shard, alarm_ms, until })
            }
            MachineCommand::Erased { until, rewinds } => {
                archive_report(None, ArchiveStep::Erased { until, rewinds })
            }
            MachineCommand::Rewind(to) => archive_report(None, ArchiveStep::Rewind { to }),
        };
        Ok(vec![command])
    }

    /// Returns the id of the namespace `name`. `None` selects the script's default namespace.
    pub(super) fn namespace_id(&self, name: Option<String>) -> NamespaceId {
        name.map_or(self.namespace.id(), |name| Namespace::new(&name).id())
    }

    fn log_or_ledger(&mut self, name: &str) -> ObjectRef {
        if name == "ledger" { ledger::object_ref() } else { self.object(name) }
    }

    fn parse_seed_policy(&self, text: &str) -> Result<SetPolicy> {
        let (type_, limit) = text.split_once(':').ok_or("expected TYPE:LIMIT")?;
        let limits = Some(limit.parse::<Limit>()?.into());
        let namespace = self.namespace.id();
        Ok(SetPolicy {
            namespace,
            type_: type_.into(),
            limits,
            revision: None,
            confirm: false,
            author: None,
        })
    }

    /// Parses `TYPE[:COST]` into a check. `TYPE` names both the policy and the limiter object.
    fn parse_gateway_check(&mut self, text: &str) -> Result<Check> {
        let (type_, cost) = text.split_once(':').unwrap_or((text, "1"));
        let object = self.object(type_);
        let limits = CheckLimits::Policy(type_.into());
        Ok(Check { object, identifier: "u".into(), cost: cost.parse()?, limits, entry: None })
    }

    fn build_settle(&self, reservation: usize, settlement: Settlement) -> Settle {
        let id = self.reservations.get(reservation - 1).copied().unwrap_or_default();
        Settle {
            namespace: self.namespace.id(),
            object: None,
            id,
            settlement,
            author: None,
            entry: None,
        }
    }

    fn build_redact(&mut self, log: &str, texts: &[String]) -> Result<Redact> {
        let object = self.object(log);
        let shard = match audit::find_object(&self.rows, &object)?.map(|record| record.state) {
            Some(ObjectState::Shard(shard)) => shard.number,
            _ => u64::MAX,
        };
        let mut entries = Vec::new();
        for text in texts {
            let (index, id) = text.split_once('/').unwrap_or((text, ""));
            let index = index.parse()?;
            let id = match self.rows.entries().remove(&keys::entry(shard, index)) {
                Some(row) if id.is_empty() => entry_id(EntryRecord::decode(&row)?.body).to_vec(),
                _ => id.into(),
            };
            entries.push(RedactedEntry { index, id: String::from_utf8(id)? });
        }
        Ok(Redact { object, entries })
    }
}

fn token_id(number: u64) -> TokenId {
    TokenId(number.to_be_bytes())
}

fn archive_report(generation: Option<u64>, step: ArchiveStep) -> Command {
    Command::One(Operation::Archive(ArchiveReport { generation: generation.unwrap_or(1), step }))
}

fn parse_demands(text: &str) -> BTreeSet<Demand> {
    let demand = text.parse().map_or_else(|_| Demand::Archive(text.to_owned()), Demand::Retention);
    (!text.is_empty()).then_some(demand).into_iter().collect()
}
