//! Formats the rows of the tables, and the writes to them, for the output of scripts.

use std::fmt::Write as _;

use tallykeep_primitives::usage::{Action, UsageEntry};

use super::format::*;
use super::{Result, Runner, unpad};
use crate::audit::EntryRecord;
use crate::audit::archive::ArchiveRecord;
use crate::cluster::idempotency::{KeyRecord, KeyTotals, KeyUsage};
use crate::cluster::session::SessionRecord;
use crate::cluster::token::TokenTotals;
use crate::limits::billing::{
    Account, BillingRecord, Changes, FinishedGrant, GrantHistory, MonthsRecord, TypeTotals,
};
use crate::limits::caps::CapsRecord;
use crate::limits::limiter::Cell;
use crate::limits::plan::PlanRecord;
use crate::limits::policy::{PolicyRecord, PolicyTotals};
use crate::limits::reservation::ReservationsRecord;
use crate::limits::schedule::Task;
use crate::limits::terms::TermsRecord;
use crate::*;

impl Runner {
    /// Returns the rows of a table, except for the command version, which changes with each release.
    fn list_rows(&self, table: Table) -> impl Iterator<Item = (&[u8], &[u8])> {
        let rows = self.rows.table(table);
        rows.filter(move |(key, _)| (table, *key) != (Table::Register, keys::VERSION))
    }

    pub(super) fn format_effects(&self, output: &mut String, effects: &Effects) -> Result<()> {
        // Omit the write to the state machine's registers, because it would appear in every batch.
        let is_shown = |write: &&Write| !matches!(write, Write::Put { table: Table::Register, key, .. } if key == keys::MACHINE);
        let writes = effects.writes.iter().filter(is_shown);
        let before = output.len();
        for write in writes {
            match write {
                Write::Put { table, key, value } | Write::Insert { table, key, value } => {
                    writeln!(output, "  put {}", self.format_row(*table, key, value)?)?;
                }
                Write::Delete { table, key } => {
                    writeln!(output, "  delete {} {}", table.name(), self.format_key(*table, key))?;
                }
                Write::DeleteRange { table, from, to } => {
                    let from = hex::encode(from);
                    let to = hex::encode(to);
                    writeln!(output, "  delete {} {from}..{to}", table.name())?;
                }
            }
        }
        if output.len() == before {
            writeln!(output, "  no writes")?;
        }
        for event in &effects.events {
            if let Event::NearQuota(NearQuota { object, used, max, is_rejected, .. }) = event {
                let subject = object.map_or("objects", |object| self.names[&object.0].as_str());
                let suffix = if *is_rejected { ", and more was refused" } else { "" };
                writeln!(output, "  near its quota: {subject}, {used} of {max}{suffix}")?;
            }
        }
        Ok(())
    }

    pub(super) fn format_tables(&self, names: &[String]) -> Result<String> {
        let mut tables = Vec::new();
        for name in names {
            let table = Table::ALL.into_iter().find(|table| table.name() == name);
            tables.push(table.ok_or("there is no such table")?);
        }
        if tables.is_empty() {
            tables.extend(Table::ALL);
            tables.retain(|table| !matches!(table, Table::Register | Table::Outcome));
        }
        let mut output = String::new();
        for table in tables {
            for (key, value) in self.list_rows(table) {
                writeln!(output, "{}", self.format_row(table, key, value)?)?;
            }
        }
        if output.is_empty() {
            output.push_str("no rows");
        }
        Ok(output)
    }

    pub(super) fn format_row_counts(&self) -> String {
        let counts =
            Table::ALL.map(|table| format!("{}={}", table.name(), self.list_rows(table).count()));
        counts.join(" ")
    }

    pub(super) fn format_raw_rows(&self) -> String {
        let rows = Table::ALL.into_iter().flat_map(|table| {
            self.list_rows(table).map(move |(key, value)| {
                let value = if value.is_empty() { "-".to_owned() } else { hex::encode(value) };
                format!("{} {} {value}\n", table.name(), hex::encode(key))
            })
        });
        rows.collect()
    }

    fn format_row(&self, table: Table, bytes: &[u8], value: &[u8]) -> Result<String> {
        let key = self.format_key(table, bytes);
        let value = match table {
            Table::Register if key == "keys" => {
                let KeyTotals { alarms, cursor, used, .. } = codec::decode(value)?;
                let from_ms = keys::split_alarm(&cursor).map_or(0, |(at_ms, _)| at_ms);
                format!("alarms={alarms} from={from_ms} {used:?}")
            }
            Table::Register if key.starts_with("keys of ") => {
                format!("{:?}", codec::decode::<KeyUsage>(value)?)
            }
            Table::Register if key == "schedule" => {
                format!("from={}", keys::split_alarm(value).unwrap().0)
            }
            Table::Register if key == "months" => {
                format!("{:?}", codec::decode::<MonthsRecord>(value)?)
            }
            Table::Register if key == "billing" => {
                let BillingRecord { accounts, lost_ms } = codec::decode(value)?;
                format!("accounts={} lost={lost_ms:?}", accounts.values().sum::<u64>())
            }
            Table::Register if key == "policies" => {
                let PolicyTotals { policies, identifiers, changes } = codec::decode(value)?;
                format!(
                    "policies={policies}{} changes={changes}",
                    format_count("identifiers", identifiers)
                )
            }
            Table::Register if key.starts_with("policy ") => {
                let PolicyRecord { limits, updated_ms, revision, identifiers, blocks, .. } =
                    codec::decode(value)?;
                let identifiers = format_count("identifiers", identifiers);
                let blocks = format_count("blocks", blocks.unwrap_or_default());
                format!("{limits} updated={updated_ms} revision={revision}{identifiers}{blocks}")
            }
            Table::Register if key.starts_with("plan ") => {
                let PlanRecord { limits, updated_ms, identifiers } = codec::decode(value)?;
                let identifiers = format_count("identifiers", identifiers);
                format!("{} updated={updated_ms}{identifiers}", format_changes(&limits).join(" "))
            }
            Table::Register if key.starts_with("terms ") => {
                let TermsRecord { terms, updated_ms } = codec::decode(value)?;
                format!("{} updated={updated_ms}", format_terms(&terms))
            }
            Table::Register if key == "type" => {
                let TypeTotals { open_periods, balances } = codec::decode(value)?;
                format!("periods={open_periods} balances={balances:?}")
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
            Table::Register if key == "caps" => {
                format!("{:?}", codec::decode::<CapsRecord>(value)?)
            }
            Table::Register if key == "usage" => {
                format_usage(&crate::records::USAGE.decode(value)?)
            }
            Table::Register if key == "settings" => format_settings(&codec::decode(value)?),
            Table::Register if key.starts_with("token ") => format_token(&codec::decode(value)?),
            Table::Register if key == "archive" => {
                let ArchiveRecord { generation, erased, .. } = codec::decode(value)?;
                format!("generation={generation} erased={erased}")
            }
            Table::Register => {
                let registers: Registers = codec::decode(value)?;
                let now_ms = registers.now_ms();
                let Registers { sessions, shards, .. } = registers;
                format!("now={now_ms} sessions={sessions} shards={shards}")
            }
            Table::Key => {
                let record: KeyRecord = codec::decode(value)?;
                let KeyRecord { fingerprint, expires_ms, removed_ms, operations, outcomes, .. } =
                    record;
                let format =
                    |position| outcomes.get(&position).map_or("nothing".to_owned(), format_outcome);
                let outcomes: Vec<_> = (0..operations).map(format).collect();
                let fingerprint = unpad(&fingerprint);
                format!(
                    "of={fingerprint} expires={expires_ms} removed={removed_ms} {}",
                    outcomes.join("; ")
                )
            }
            Table::Reservation => format_reservation(&codec::decode(value)?),
            Table::Object => format_object(&codec::decode(value)?),
            Table::Cell if key.starts_with("account ") => {
                let Account { type_, meters } = codec::decode(value)?;
                let shown = meters.iter().flat_map(|meter| {
                    let sums = format_count("holds", meter.holds);
                    let sums = sums.strip_prefix(' ').map(str::to_owned);
                    meter
                        .periods
                        .iter()
                        .map(format_period)
                        .chain(meter.grants.iter().map(format_grant))
                        .chain(sums)
                });
                format!("{type_} {}", shown.collect::<Vec<_>>().join("; "))
            }
            Table::Billing if key == "period" => format_period(&codec::decode(value)?),
            Table::Billing if key == "history" => {
                let GrantHistory { grant, changes, .. } = codec::decode(value)?;
                let months = changes.0.iter().map(|(month, changes)| {
                    let Changes { returned, used, expired, revoked } = *changes;
                    let sums = [
                        ("returned", returned),
                        ("used", used),
                        ("expired", expired),
                        ("revoked", revoked),
                    ];
                    format!(" {month}{}", sums.map(|(name, sum)| format_count(name, sum)).concat())
                });
                format!("{}{}", grant.id, months.collect::<String>())
            }
            Table::Billing if key == "marker" => codec::decode::<Account>(value)?.type_,
            Table::Billing => format_grant(&codec::decode::<FinishedGrant>(value)?.grant),
            Table::Alarm if key.starts_with("task ") => String::new(),
            Table::Cell => {
                let cell: Cell = codec::decode(value)?;
                format!("{} alarm={}", format_counters(&cell.counters), cell.alarm_ms)
            }
            Table::Entry => {
                let entry = EntryRecord::decode(value)?;
                format!("at={} {}", entry.at_ms, format_body(entry.body))
            }
            Table::Day => self.names[value].clone(),
            Table::Session => {
                let SessionRecord { node, used_ms, acked_below } = codec::decode(value)?;
                format!("node={node} used={used_ms} below={acked_below}")
            }
            Table::Outcome => {
                let outcomes = crate::records::OUTCOMES.decode(value)?;
                outcomes.iter().map(format_outcome).collect::<Vec<_>>().join("; ")
            }
            Table::Tree if key.contains("/255/") => {
                format!("event={}", codec::decode::<crate::audit::head::RecordedHead>(value)?.event)
            }
            Table::Tree => hex::encode(value),
            Table::Alarm => value.chunks(16).map(unpad).collect::<Vec<_>>().join(" "),
            Table::Index if key == "expiries" => {
                format!("count={}", codec::decode::<crate::audit::feed::Expiries>(value)?.count())
            }
            Table::Index if key == "tip" || key.starts_with("extent ") => {
                format_extent(&codec::decode(value)?)
            }
            Table::Index | Table::Summary | Table::Text | Table::Filter | Table::OverflowFilter => {
                String::new()
            }
        };
        Ok(format!("{} {key} {value}", table.name()).trim_end().to_owned())
    }

    /// Formats the entries that were added to the usage logs since the last call.
    pub(super) fn format_new_usage(&mut self) -> Result<String> {
        let mut shown = String::new();
        for (key, value) in &self.rows.entries() {
            let entry = UsageEntry::parse(EntryRecord::decode(value)?.body);
            if let Some(entry) = entry
                && self.shown_usage.insert(key.to_vec())
            {
                let mut text = entry.json_fields().replace('"', "");
                if let Action::Terms { before, after, .. } = &entry.action {
                    for (field, terms) in [("before", before), ("after", after)] {
                        let json = serde_json::to_string(terms)?.replace('"', "");
                        let short = format!("{field}:({})", format_terms(terms));
                        text = text.replace(&format!("{field}:{json}"), &short);
                    }
                }
                if let Action::Policy { before, after, .. } = &entry.action {
                    for limit in before.iter().chain(after).flatten() {
                        let json = serde_json::to_string(limit)?.replace('"', "");
                        text = text.replace(&json, &limit.to_string());
                    }
                }
                // Default values are omitted, to keep the lines short.
                let namespace = format!(",namespace:{}", entry.namespace);
                for default in [
                    &namespace,
                    ",timeZone:UTC",
                    ",incomplete:false",
                    ",refunded:0",
                    ",overage:0",
                    ",plan:null",
                    ",paidByAllowance:0",
                    ",paidByCredits:0",
                    ",unrefunded:0",
                    ",returned:0",
                    ",removed:0",
                    ",author:null",
                ] {
                    text = text.replace(default, "");
                }
                writeln!(shown, "{text}")?;
            }
        }
        Ok(shown)
    }

    /// Formats a key in human-readable form.
    fn format_key(&self, table: Table, key: &[u8]) -> String {
        let number = |at: usize| u64::from_be_bytes(*key[at..].first_chunk().unwrap());
        match table {
            Table::Register if key.starts_with(b"type/") => "type".to_owned(),
            Table::Register if key.starts_with(b"caps/") => "caps".to_owned(),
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
                        (Some(client), ..) => format!("keys of {}", unpad(&client)),
                        (_, Some((_, name)), _) => format!("plan {name}"),
                        (.., Some((_, identifier))) => format!("terms of {identifier}"),
                        _ => match key.strip_prefix(b"reservation/") {
                            Some(client) => format!("reservations of {}", unpad(client)),
                            None => String::from_utf8_lossy(key).into_owned(),
                        },
                    }
                }
            },
            Table::Object | Table::Cell => self.format_subject(key),
            Table::Alarm => {
                let kind =
                    ["window", "shard", "usage", "reservation", "head", "task", "key", "deadline"]
                        [usize::from(key[0])];
                let (at_ms, subject) = keys::split_alarm(key).unwrap();
                let subject = match kind {
                    "key" => format!("of {}", unpad(&subject[8..])),
                    "task" => format!("{:?}", Task::parse(key).unwrap().0),
                    "reservation" | "deadline" => self.format_reservation_id(subject),
                    _ => self.format_subject(subject),
                };
                format!("{kind} {at_ms} {subject}")
            }
            Table::Key => unpad(key),
            Table::Billing => {
                ["period", "grant", "history", "marker"][usize::from(key[0]).min(3)].to_owned()
            }
            Table::Reservation => self.format_reservation_id(key),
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

    /// Formats a reservation's id as its number in the script.
    fn format_reservation_id(&self, id: &[u8]) -> String {
        let number = self.reservations.iter().position(|known| known == id);
        number.map_or("new".to_owned(), |number| (number + 1).to_string())
    }

    /// Formats the name of an object, followed by the identifier if the key contains one.
    fn format_subject(&self, key: &[u8]) -> String {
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
