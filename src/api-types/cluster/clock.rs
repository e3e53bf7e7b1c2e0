//! Request and response bodies of `/admin/clock`.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use tallykeep_primitives::bounded::TimeMs;
use tallykeep_primitives::bounds::CLOCK_SKEW_MS_MAX;

/// The cluster's clock and the machines' wall clocks, as seen by the responding node.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(example = json!({"node": 1, "time": 1_795_442_144_218_u64, "wallTime": 1_795_442_144_219_u64,
    "majorityTime": 1_795_442_144_219_u64, "unconfirmedMs": 0}))]
pub struct Clock {
    /// The id of the responding node.
    pub node: u64,
    /// The cluster's clock, in ms since the Unix epoch.
    pub time: u64,
    /// The wall clock of the node's machine, in ms since the Unix epoch.
    pub wall_time: u64,
    /// The wall clock on which a majority of the nodes agrees, in ms since the Unix epoch; null if there is none.
    pub majority_time: Option<u64>,
    /// How far the cluster's clock has jumped forward without an operator's confirmation, in ms. Usage statements
    /// and the deletion of expired data are delayed by this amount.
    pub unconfirmed_ms: u64,
}

impl Clock {
    /// Returns the clock warnings for an operator, one sentence each.
    pub fn warnings(&self) -> Vec<&'static str> {
        self.skew_warning().into_iter().chain(self.deletion_warning()).collect()
    }

    /// Returns a warning if the wall clocks disagree with each other or with the cluster's clock.
    pub fn skew_warning(&self) -> Option<&'static str> {
        let differs = |ms: u64| ms.abs_diff(self.time) > CLOCK_SKEW_MS_MAX;
        match self.majority_time {
            None => Some(
                "no majority of the nodes' wall clocks is known to agree: synchronise them with NTP",
            ),
            Some(ms) if differs(ms) => Some(
                "the cluster's clock differs from the wall clocks: correct them, or run `tallykeep clock \
                 set` if they are right",
            ),
            Some(_) if differs(self.wall_time) => Some(
                "this node's wall clock differs from the others, and is ignored: synchronise it with NTP",
            ),
            Some(_) => None,
        }
    }

    /// Returns a warning if usage statements and the deletion of expired data wait until an operator confirms a clock jump.
    pub fn deletion_warning(&self) -> Option<&'static str> {
        (self.unconfirmed_ms > 0).then_some(
            "usage statements and deletion are delayed because the cluster's clock jumped forward: if the time \
             that `tallykeep clock show` prints is right by an independent clock, run `tallykeep clock confirm now`",
        )
    }
}

/// An operator's confirmation that a forward jump of the cluster's clock is correct.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, JsonSchema)]
#[schemars(deny_unknown_fields, example = json!({"time": 1_795_442_144_218_u64}))]
pub struct ConfirmClock {
    /// The time now, in ms since the Unix epoch, from a source other than the nodes. It must be within 15 minutes of the
    /// cluster's clock.
    pub time: TimeMs,
}
