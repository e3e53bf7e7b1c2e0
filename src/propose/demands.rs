//! Keeps the replicated [`Demands`] up to date. Each node publishes the demands of its file in its status, and the leader
//! reports changes before it proposes anything that deletes entries.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use tallykeep_machine::{
    Command, Demand, DemandReport, Demands, Group, GroupOutcome, SINCE_0_7, SettingsRecord,
};
use tallykeep_primitives::duration::format_ms;
use tallykeep_primitives::shell::shell_quote;
use tallykeep_raft::{Leadership, Node};

use super::leader::LeaderQueue;

/// How long expiry waits for a member that does not respond, because it may be restarting with another file. Without a bound,
/// one lost node would fill the disks of the others.
const RESTART_TIME_MAX: Duration = Duration::from_secs(60);

/// Reports the demands of the members' files while this node leads.
pub(super) struct DemandReporter {
    node: Node,
    leader: LeaderQueue,
    /// Since when each member has not responded, by term and id. Each term waits anew, because nodes that restart together
    /// elect a leader before all of them run.
    silent_since: Mutex<BTreeMap<(u64, u64), Instant>>,
}

impl DemandReporter {
    pub(super) fn new(node: Node, leader: LeaderQueue) -> Self {
        Self { node, leader, silent_since: Mutex::default() }
    }

    /// Reports the demands if they have changed. Returns true if ticks and expiries may now be proposed, because the state
    /// machine knows which entries to keep.
    pub(super) async fn report(&self) -> bool {
        let Leadership::Local { term } = self.node.leadership() else { return false };
        let progress = *self.node.progress().borrow();
        // An earlier leader's report may not be applied here yet.
        if progress.term < term {
            return false;
        }
        // If the state cannot be read, apply stops the node.
        let Ok(record) = SettingsRecord::load(self.node.state()) else { return false };
        let mut report = collect_report(&self.node);
        report.is_member_awaited = self.track_silent_members(term, &report);
        let before = record.demands.unwrap_or_default();
        let after = before.with_report(&report);
        if progress.version < SINCE_0_7 {
            // Ticks also end reservations and billing periods, so they wait only for a switch that may be imminent.
            let may_switch =
                report.is_member_awaited || self.node.common_version_max() >= Some(SINCE_0_7);
            return !(may_switch && after.has_dispute(&record.settings));
        }
        if after == before {
            return true;
        }
        let group = Group::outside_session(vec![Command::ReportDemands(report)]);
        matches!(self.leader.submit(group).await, Ok(GroupOutcome::Done(_)))
    }

    /// Records which members do not respond. Returns true if one of them may still be restarting.
    fn track_silent_members(&self, term: u64, report: &DemandReport) -> bool {
        let mut silent_since = self.silent_since.lock();
        let silent = report.members.iter().filter(|(_, demands)| demands.is_none());
        *silent_since = silent
            .map(|(id, _)| (term, *id))
            .map(|key| (key, silent_since.get(&key).copied().unwrap_or_else(Instant::now)))
            .collect();
        silent_since.values().any(|since| since.elapsed() < RESTART_TIME_MAX)
    }
}

/// Collects the demands in the members' latest statuses.
fn collect_report(node: &Node) -> DemandReport {
    DemandReport { members: node.list_demands(), is_member_awaited: false }
}

/// Returns the demands in `record`, with the changes that the leader has yet to report.
pub(super) fn find_current(node: &Node, record: &SettingsRecord) -> Demands {
    record.demands.clone().unwrap_or_default().with_report(&collect_report(node))
}

/// Describes each disputed demand, with the commands that settle it.
pub(super) fn describe_disputes(node: &Node) -> io::Result<Vec<String>> {
    let record = SettingsRecord::load(node.state())?;
    // The files still determine the settings.
    if record.is_initializing() {
        return Ok(Vec::new());
    }
    let is_paused = node.progress().borrow().version >= SINCE_0_7;
    let demands = find_current(node, &record);
    let disputes = demands.list_disputes(&record.settings).map(|(demand, ids)| {
        let (setting, stated, in_force) = match demand {
            Demand::Retention(ms) => {
                ("retention", format_ms(*ms), format_ms(record.settings.retention_ms))
            }
            Demand::Archive(url) => ("archive", shell_quote(url), "none".to_owned()),
        };
        let command = format!("tallykeep settings set --{setting}");
        let (effect, alternative) = match is_paused {
            true => ("no entry expires", format!("`{command} {in_force}` to overrule the files")),
            false => ("entries expire until the upgrade is finished", "edit the files".to_owned()),
        };
        format!(
            "the {setting} is {stated} in the files of the nodes {:?}, but the cluster has {in_force}, so {effect}. Run \
             `{command} {stated}` to agree, or {alternative}",
            Vec::from_iter(ids)
        )
    });
    Ok(disputes.collect())
}
