//! Writes and reads the entries of the record of denials ([`tallykeep_machine::audit::denials`]).
//!
//! Each node stores its sums once a minute. An entry's `action` is `denied`, `would_deny`, or `left_out` for the denials that
//! exceeded the budget.

use std::io;
use std::sync::LazyLock;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};

use tallykeep_machine::audit::denials::{NAME, NAMESPACE};
use tallykeep_machine::format::DENIAL_RETENTION_MS_DEFAULT;
use tallykeep_machine::limits::policy;
use tallykeep_machine::{
    Field, Namespace, NewEntry, ObjectRef, Operation, SINCE_0_7, Settings, ShardRef, Snapshot, View,
};
use tallykeep_primitives::denial::DenialReason;
use tallykeep_primitives::error::{Code, Error, Result};
use tallykeep_propose::bounds::DENIALS_LISTED_MAX;
use tallykeep_propose::{DenialSum, Denials, LeftOut, Proposer};
use tallykeep_query::{Comparison, Cursor, DetailsPath, Filter, Grouping, Scope};
use tallykeep_raft::Node;
use tallykeep_runtime::deadline;

use crate::bindings::Bindings;

/// The disk space for the whole record, in bytes. It is spread evenly over the retention and the nodes.
const RECORD_BYTES_MAX: u64 = 1 << 30;
const MINUTE_MS: u64 = 60_000;
/// When the sums are stored, in ms after the start of each minute. An entry is then dated in the minute that it describes.
const WRITE_AT_MS: u64 = 59_800;
/// Maximum number of entries in one command, for which checks wait.
const COMMAND_ENTRIES_MAX: usize = 256;
/// Maximum number of entries that are read for one identifier: a day of uninterrupted denials on three nodes.
const READ_ENTRIES_MAX: usize = 50 * DENIALS_LISTED_MAX;
const LEFT_OUT: &str = "left_out";

static KEY: LazyLock<[u8; 32]> = LazyLock::new(|| *Namespace::new(NAME).key());

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Entry<D> {
    r#type: String,
    action: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    user_id: Option<String>,
    details: D,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct SumDetails {
    #[serde(skip_serializing_if = "Option::is_none")]
    limit: Option<String>,
    reason: DenialReason,
    count: u64,
    first_time: u64,
    last_time: u64,
    cost: u64,
    remaining: u64,
    binding: String,
    /// The limiter's name, unless that is `type:identifier`.
    #[serde(skip_serializing_if = "Option::is_none")]
    limiter: Option<String>,
    /// The limiter's id, if its name is unknown.
    #[serde(skip_serializing_if = "Option::is_none")]
    limiter_id: Option<String>,
}

/// Stores the sums of this node's denials.
pub struct DenialWriter {
    node: Node,
    proposer: Proposer,
    bindings: Bindings,
    /// The entries whose write has failed, and when the budget was last raised.
    state: Mutex<(Vec<NewEntry>, Instant)>,
}

impl DenialWriter {
    /// Creates a writer, which does nothing until it is [run](Self::run).
    pub fn new(node: Node, proposer: Proposer, bindings: Bindings) -> Self {
        Self { node, proposer, bindings, state: Mutex::new((Vec::new(), Instant::now())) }
    }

    /// Stores the sums once a minute. Runs until dropped.
    pub async fn run(&self) {
        loop {
            let since_write_ms = (self.node.now_ms() + MINUTE_MS - WRITE_AT_MS) % MINUTE_MS;
            sleep(Duration::from_millis(MINUTE_MS - since_write_ms)).await;
            if let Err(error) = self.flush().await {
                tracing::warn!(%error, "cannot store the denials yet");
            }
        }
    }

    /// Stores the sums now.
    ///
    /// # Errors
    /// If the cluster does not accept the entries. The next call tries again.
    pub async fn flush(&self) -> Result<()> {
        let (unwritten, raised_at) = &mut *self.state.lock().await;
        self.write(unwritten).await?;
        let settings = Settings::load(self.node.state()).map_err(Error::read_failed)?;
        let retention_ms = settings.retention_for_ms(NAMESPACE);
        let elapsed = std::mem::replace(raised_at, Instant::now()).elapsed();
        let spread_ms =
            retention_ms.max(DENIAL_RETENTION_MS_DEFAULT) as f64 * self.node.members().len() as f64;
        let budget_bytes = RECORD_BYTES_MAX as f64 * elapsed.as_secs_f64() * 1000.0 / spread_ms;
        let is_recording = retention_ms > 0 && self.node.progress().borrow().version >= SINCE_0_7;
        let must_wait = is_recording && !self.node.have_ample_disks();
        let (sums, left_out) = {
            let mut all = self.proposer.lock_denials();
            if must_wait || !is_recording {
                all.leave_out_all();
            }
            let taken = if must_wait { Default::default() } else { all.take() };
            all.add_budget(budget_bytes as usize);
            taken
        };
        if is_recording {
            unwritten.extend(left_out.into_iter().map(build_left_out_entry));
            unwritten.extend(sums.into_iter().filter_map(|sum| self.build_sum_entry(sum)));
        }
        self.write(unwritten).await
    }

    /// Appends `entries`, and removes those that may have been stored.
    async fn write(&self, entries: &mut Vec<NewEntry>) -> Result<()> {
        while !entries.is_empty() {
            // They are removed first, because the command may be applied even if this future is dropped.
            let sent = Vec::from_iter(entries.drain(..entries.len().min(COMMAND_ENTRIES_MAX)));
            let operations = sent.iter().cloned().map(Operation::Log).collect();
            if let Err(error) = deadline::scope(self.proposer.execute_all(None, operations)).await
                && error.code != Code::UnknownOutcome
            {
                entries.extend(sent);
                return Err(error);
            }
        }
        Ok(())
    }

    fn build_sum_entry(&self, sum: DenialSum) -> Option<NewEntry> {
        let DenialSum { object, type_, identifier, denials, .. } = sum;
        let Denials { limit, reason, would_deny, count, first_ms, last_ms, cost, remaining } =
            denials;
        let binding = self.bindings.iter().find(|it| it.namespace.id() == object.namespace)?;
        let details = SumDetails {
            limit,
            reason,
            count,
            first_time: first_ms,
            last_time: last_ms,
            cost,
            remaining,
            binding: binding.name.clone(),
            limiter_id: object.name.is_none().then(|| binding.namespace.format_id(object.id)),
            limiter: object.name.filter(|name| *name != format!("{type_}:{identifier}")),
        };
        let action = if would_deny { "would_deny" } else { "denied" }.to_owned();
        Some(Entry { r#type: type_, action, user_id: Some(identifier), details }.into_command())
    }
}

fn build_left_out_entry(LeftOut { type_, count, first_ms, last_ms }: LeftOut) -> NewEntry {
    let details = serde_json::json!({"count": count, "firstTime": first_ms, "lastTime": last_ms});
    Entry { r#type: type_, action: LEFT_OUT.to_owned(), user_id: None, details }.into_command()
}

impl<D: Serialize> Entry<D> {
    fn into_command(self) -> NewEntry {
        let json = serde_json::to_vec(&self).expect("an entry has only strings and numbers");
        let indexed = [Some(self.r#type), Some(self.action), self.user_id, None, None, None];
        NewEntry {
            shard: ShardRef::Day { key: *KEY },
            indexed: indexed.map(|text| text.map(Into::into)),
            fields: json[1..json.len() - 1].to_vec().into(),
        }
    }
}

/// Returns the latest stored sums of an identifier, with their limiters. Skips those of bindings that were removed.
pub(crate) fn read_sums(
    snapshot: &dyn Snapshot,
    bindings: &Bindings,
    identifier: &str,
) -> io::Result<Vec<(ObjectRef, Denials)>> {
    let filter = Filter::default().with(Field::UserId, identifier);
    let scope = Scope::Namespace(NAMESPACE);
    let page =
        tallykeep_query::page(snapshot, &scope, &filter, READ_ENTRIES_MAX, None, &mut |_| true)?;
    let parse = |text: &[u8]| {
        let Entry { r#type, action, details, .. } = serde_json::from_slice(text).ok()?;
        let SumDetails { limit, reason, count, first_time, last_time, cost, remaining, .. } =
            details;
        let namespace = &bindings.get(&details.binding)?.namespace;
        let object = match (details.limiter_id, details.limiter) {
            (Some(id), _) => namespace.object_from_hex(&id)?,
            (None, Some(name)) => namespace.object_from_string(name),
            (None, None) => namespace.object_from_string(format!("{type}:{identifier}")),
        };
        let (would_deny, first_ms, last_ms) = (action == "would_deny", first_time, last_time);
        Some((
            object,
            Denials { limit, reason, would_deny, count, first_ms, last_ms, cost, remaining },
        ))
    };
    Ok(page.entries.iter().filter_map(|text| parse(text)).collect())
}

/// Returns how many denials are missing from a search with `filter`, as far as its times and types tell. Returns `None` if there
/// are none, or if `scope` is not in the record of denials. `registers` supplies the policies.
pub(crate) fn count_left_out(
    (snapshot, registers): (&dyn Snapshot, &dyn View),
    bindings: &Bindings,
    scope: &Scope,
    filter: &Filter,
) -> io::Result<Option<u64>> {
    let (Scope::Namespace(NAMESPACE) | Scope::Object(ObjectRef { namespace: NAMESPACE, .. })) =
        scope
    else {
        return Ok(None);
    };
    let Filter { start_ms, end_ms, .. } = *filter;
    let mut markers =
        Filter { start_ms, end_ms, ..Filter::default() }.with(Field::Action, LEFT_OUT);
    for type_ in filter.texts.get(&Field::Type).into_iter().flatten() {
        let mut has_policy = false;
        for binding in bindings.iter() {
            has_policy |= policy::find(registers, binding.namespace.id(), type_)?.is_some();
        }
        markers.insert(Comparison::Equal, Field::Type, type_.clone());
        if !has_policy {
            markers.insert(Comparison::Equal, Field::Type, String::new());
        }
    }
    let grouping = Grouping { sum: DetailsPath::parse("count").ok(), ..Grouping::default() };
    let (mut total, mut cursor) = (0, None);
    loop {
        let page = tallykeep_query::count(snapshot, scope, &markers, &grouping, cursor.as_ref())?;
        total += page.sums.values().map(|sum| sum.total).sum::<i128>();
        let Some(text) = page.cursor else { return Ok(total.try_into().ok().filter(|it| *it > 0)) };
        cursor =
            Some(Cursor::parse(&text, scope, &markers, Some(&grouping)).map_err(io::Error::other)?);
    }
}
