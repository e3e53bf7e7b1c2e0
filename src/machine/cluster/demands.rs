//! What the nodes' configuration files demand for audit entries. Files do not change the settings of a running cluster, but
//! no entry expires while a file demands more than the settings give, unless an operator has overruled that demand.
//!
//! Overruling concerns a value, not a node, so it also covers nodes that get the same file later. It ends when no file has
//! that value any more, and at a restore.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::settings::Settings;

/// A value in a configuration file that protects audit entries.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Demand {
    /// At least this [`Settings::retention_ms`].
    Retention(u64),
    /// An archive at this URL. An archive elsewhere meets the demand, because it loses no entry.
    Archive(String),
}

impl Demand {
    /// Returns true if `settings` keep every entry that the demand would keep.
    pub fn is_met_by(&self, settings: &Settings) -> bool {
        match self {
            Self::Retention(retention_ms) => *retention_ms <= settings.retention_ms,
            Self::Archive(_) => settings.archive.is_some(),
        }
    }
}

/// What the leader knows of the members' files. Applying it again changes nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DemandReport {
    /// The demands of each member, including standbys. `None` if it does not respond, so its earlier demands stay.
    pub members: BTreeMap<u64, Option<BTreeSet<Demand>>>,
    /// See [`Demands::is_member_awaited`].
    pub is_member_awaited: bool,
}

/// The stored demands of the members' files.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Demands {
    /// The ids of the members that make each demand.
    pub nodes: BTreeMap<Demand, BTreeSet<u64>>,
    /// The demands against which an operator has decided.
    pub overruled: BTreeSet<Demand>,
    /// Whether a member may be restarting, and so may have a new demand.
    pub is_member_awaited: bool,
}

impl Demands {
    /// Returns the demands that result from `report`.
    #[must_use]
    pub fn with_report(&self, report: &DemandReport) -> Self {
        let mut nodes = BTreeMap::<Demand, BTreeSet<u64>>::new();
        for (id, reported) in &report.members {
            for demand in reported.clone().unwrap_or_else(|| self.list_for_node(*id)) {
                nodes.entry(demand).or_default().insert(*id);
            }
        }
        let overruled =
            self.overruled.iter().filter(|it| nodes.contains_key(it)).cloned().collect();
        Self { nodes, overruled, is_member_awaited: report.is_member_awaited }
    }

    fn list_for_node(&self, id: u64) -> BTreeSet<Demand> {
        let made = self.nodes.iter().filter(|(_, ids)| ids.contains(&id));
        made.map(|(demand, _)| demand.clone()).collect()
    }

    /// Returns the demands that are neither met by `settings` nor overruled, each with the nodes that make it.
    pub fn list_disputes(
        &self,
        settings: &Settings,
    ) -> impl Iterator<Item = (&Demand, &BTreeSet<u64>)> {
        let is_settled = |it: &Demand| it.is_met_by(settings) || self.overruled.contains(it);
        self.nodes.iter().filter(move |(demand, _)| !is_settled(demand))
    }

    /// Returns true if a demand is neither met by `settings` nor overruled.
    pub fn has_dispute(&self, settings: &Settings) -> bool {
        self.list_disputes(settings).next().is_some()
    }
}
