//! Tests a standby at another site: its effect on the voters, replication over a slow link, and a takeover.

use std::time::Duration;

use bytes::Bytes;
use rand::RngExt;
use tokio::time::{Instant, sleep};

use tallykeep_api_types::{Change, Node, Role};
use tallykeep_machine::Operation;
use tallykeep_primitives::error::Code;
use tallykeep_raft::NodeAddress;

use crate::auditors::{self, AuditRequest, send_audit_request};
use crate::clients::read_count;
use crate::environment::host::{Host, NODES, STANDBY};
use crate::environment::world::lock;
use crate::faults::planted::Planted;
use crate::invariants::erased;
use crate::scenarios::health::{Cluster, first_violation, ready, run_scenario};
use crate::workload;

const SECOND: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// 2 Mbit/s.
const SLOW_BYTES_PER_S: u64 = 250_000;
const SLOW_ROUND_TRIP: Duration = Duration::from_millis(150);
/// A seed whose run enables the signing and erasure of audit logs.
const EVIDENCE_SEED: u64 = 6;

/// Waits until `condition` is true, and panics after `timeout`.
async fn wait_until(description: &str, timeout: Duration, condition: impl AsyncFn() -> bool) {
    let deadline = Instant::now() + timeout;
    while !condition().await {
        assert!(Instant::now() < deadline, "not within {timeout:?}: {description}");
        sleep(POLL_INTERVAL).await;
    }
}

impl Cluster {
    /// Starts a standby at the distance `round_trip`, and adds it to the cluster without waiting until it has caught up.
    async fn add_standby(&self, round_trip: Duration) -> Host {
        (1..=NODES).for_each(|voter| self.network.set_round_trip(voter, STANDBY, round_trip));
        let standby = Host::new(STANDBY, self.world.clone(), self.network.clone());
        standby.enlist();
        standby.start().await;
        let add = Change::Add {
            id: STANDBY,
            http: Host::http(STANDBY),
            peer: standby.peer(),
            standby: true,
        };
        self.change(add).await.expect("the standby is added");
        standby
    }

    async fn change(&self, change: Change) -> Result<(), Code> {
        let leader = self.leader().process().expect("the node is running");
        leader.node.change_membership(change).await.map(drop).map_err(|error| error.code)
    }

    fn limit_link_to_standby(&self, bytes_per_s: u64) {
        (1..=NODES).for_each(|voter| self.network.limit_bandwidth(voter, STANDBY, bytes_per_s));
    }

    /// Returns the standby's status, as a follower reports it.
    async fn standby_status(&self) -> Node {
        let follower = self.followers().next().and_then(Host::process).expect("a follower runs");
        follower.node.cluster_status().await.nodes.pop().expect("the standby has the highest id")
    }

    /// Waits until the standby lacks nothing, and asserts that it responds all the while.
    async fn wait_for_standby(&self, timeout: Duration) {
        // The first requests also have to open the connections.
        sleep(2 * SECOND).await;
        wait_until("the standby has caught up", timeout, async || {
            let status = self.standby_status().await;
            assert_ne!(status.role, Role::Unreachable);
            status.role == Role::Standby && status.lag_ms == Some(0)
        })
        .await;
    }

    /// Sends a check to the leader, and returns how long it took.
    async fn count(&self) -> Duration {
        let began = Instant::now();
        let leader = self.leader().process().expect("the node is running");
        leader
            .proposer
            .execute(None, Operation::Check(workload::count_check(0)))
            .await
            .expect("the check is decided");
        began.elapsed()
    }

    /// Logs random text, as one Raft entry of a megabyte at a time.
    async fn log_megabytes(&self, megabytes: usize) {
        let mut rng = self.world.fork_rng();
        let mut entry = || {
            let Operation::Log(mut entry) = workload::log(1) else {
                unreachable!("it is an entry")
            };
            let text: String =
                (0..40_000).map(|_| rng.sample(rand::distr::Alphanumeric) as char).collect();
            entry.fields = Bytes::from(format!(r#""type":"bulk","details":{{"x":"{text}"}}"#));
            Operation::Log(entry)
        };
        for _ in 0..megabytes {
            let entries = (0..25).map(|_| entry()).collect();
            let leader = self.leader().process().expect("the node is running");
            leader.proposer.execute_all(None, entries).await.expect("the entries are logged");
        }
    }

    /// Runs `recover` on the standby, and starts it.
    async fn take_over(&self, standby: &Host) {
        self.world.record_fault("recovery", format_args!("of the standby"));
        // The successor continues from an earlier point of the history.
        self.world.tolerate("replicas are equal at equal index");
        self.world.tolerate("no two leaders in a term");
        standby.kill_and_hold(false);
        let address = NodeAddress { http: Host::http(STANDBY), peer: standby.peer() };
        standby.survivor().unwrap().force_new_cluster(STANDBY, address).await.unwrap();
        standby.disk.crash();
        standby.release().await;
        wait_until("the standby serves", 10 * SECOND, async || ready(standby).is_ok()).await;
    }
}

#[test]
fn a_distant_frozen_or_absent_standby_delays_no_write() {
    run_scenario(async |cluster: Cluster| {
        let slowest_of_200 = async || {
            let mut slowest = Duration::ZERO;
            for _ in 0..200 {
                slowest = slowest.max(cluster.count().await);
                sleep(POLL_INTERVAL).await;
            }
            slowest
        };
        let standby = cluster.add_standby(SLOW_ROUND_TRIP).await;
        cluster.wait_for_standby(10 * SECOND).await;
        let round_trip = cluster.leader().process().unwrap().node.round_trip();
        assert!(
            round_trip < SLOW_ROUND_TRIP / 4,
            "batches are paced for the standby: {round_trip:?}"
        );
        assert!(slowest_of_200().await < SLOW_ROUND_TRIP / 3);

        standby.disk.stall(60 * SECOND);
        assert!(slowest_of_200().await < SLOW_ROUND_TRIP / 3);
        standby.kill(true);
        assert!(slowest_of_200().await < SLOW_ROUND_TRIP / 3);
        let lag_ms = cluster.standby_status().await.lag_ms.expect("the last position is known");
        assert!((20_000..30_000).contains(&lag_ms), "it has lacked writes for {lag_ms} ms");
    });
}

#[test]
fn a_standby_is_never_promoted_and_stays_one_after_a_rebuild_and_a_move() {
    run_scenario(async |cluster: Cluster| {
        let standby = cluster.add_standby(SLOW_ROUND_TRIP).await;
        cluster.wait_for_standby(10 * SECOND).await;
        standby.kill(false);
        standby.wipe().unwrap();
        cluster.network.relocate(STANDBY);
        standby.start().await;
        sleep(5 * SECOND).await;
        cluster.wait_for_standby(10 * SECOND).await;
        assert_eq!(cluster.standby_status().await.member.peer, standby.peer());

        let promote = Change::Promote { id: STANDBY, instead_of: None, force: true };
        assert_eq!(cluster.change(promote).await, Err(Code::StandbyMismatch));
    });
}

#[test]
fn a_backlog_of_large_entries_is_replicated_over_a_slow_link() {
    run_scenario(async |cluster: Cluster| {
        let standby = cluster.add_standby(SLOW_ROUND_TRIP).await;
        cluster.limit_link_to_standby(SLOW_BYTES_PER_S);
        cluster.wait_for_standby(10 * SECOND).await;
        standby.kill(false);
        cluster.log_megabytes(6).await;
        standby.start().await;
        // The link needs 24 s.
        cluster.wait_for_standby(32 * SECOND).await;
    });
}

#[test]
fn a_snapshot_is_replicated_over_a_slow_link_while_writes_continue() {
    run_scenario(async |cluster: Cluster| {
        cluster.log_megabytes(6).await;
        for _ in 0..3_000 {
            cluster.count().await;
        }
        let purged =
            || lock(&cluster.leader().disk.log).durable.purged.as_ref().map(|(index, _)| *index);
        wait_until("the log is purged", 10 * SECOND, async || purged() > Some(100)).await;

        let _standby = cluster.add_standby(SLOW_ROUND_TRIP).await;
        cluster.limit_link_to_standby(SLOW_BYTES_PER_S);
        let writes = async {
            for _ in 0..1_000 {
                cluster.count().await;
                sleep(POLL_INTERVAL / 2).await;
            }
        };
        tokio::join!(writes, cluster.wait_for_standby(45 * SECOND));
    });
}

#[test]
fn voters_erase_redacted_text_after_a_bounded_wait_for_a_slow_standby() {
    let scenario = async |cluster: Cluster| {
        let standby = cluster.add_standby(SLOW_ROUND_TRIP).await;
        cluster.wait_for_standby(10 * SECOND).await;
        // The transfer of this backlog makes progress, but would take five minutes.
        cluster.limit_link_to_standby(SLOW_BYTES_PER_S / 10);
        cluster.log_megabytes(7).await;

        let Cluster { world, hosts, .. } = &cluster;
        assert!(
            send_audit_request(
                world,
                hosts,
                cluster.leader(),
                AuditRequest::Log { is_named: true }
            )
            .await
        );
        let secret = auditors::last_secret(world);
        send_audit_request(world, hosts, cluster.leader(), AuditRequest::Redact(secret)).await;
        let custodian = cluster.leader().process().unwrap().custodian.clone().unwrap();
        let pending = async || Vec::from_iter(custodian.nodes_pending_erasure(1).await);
        wait_until("the voters have erased", 70 * SECOND, async || pending().await == [STANDBY])
            .await;
        let texts = [secret.text()];
        hosts.iter().for_each(|voter| erased::check(voter, &texts).unwrap());
        assert_eq!(custodian.standbys_pending_erasure().unwrap(), [STANDBY].into());

        cluster.limit_link_to_standby(100 * SLOW_BYTES_PER_S);
        wait_until("the standby has erased", 60 * SECOND, async || pending().await.is_empty())
            .await;
        erased::check(&standby, &texts).unwrap();
        sleep(2 * SECOND).await;
        standby.kill(true);
        assert_eq!(custodian.standbys_pending_erasure().unwrap(), [].into());
    };
    let violation = first_violation(EVIDENCE_SEED, Planted::default(), |_| (), scenario);
    assert!(violation.is_none(), "{violation:?}");
}

#[test]
fn a_takeover_loses_only_the_lag_and_the_old_site_never_serves_again() {
    run_scenario(async |cluster: Cluster| {
        let standby = cluster.add_standby(SLOW_ROUND_TRIP).await;
        cluster.wait_for_standby(10 * SECOND).await;
        let mut acknowledged_at = Vec::new();
        for _ in 0..500 {
            cluster.count().await;
            acknowledged_at.push(Instant::now());
        }
        // What is still in transit is lost too.
        (1..=NODES).for_each(|voter| cluster.network.cut(voter, STANDBY));
        cluster.hosts.iter().for_each(|voter| voter.kill_and_hold(true));
        let lost_at = Instant::now();
        cluster.take_over(&standby).await;
        let snapshot = standby.process().unwrap().node.reads().snapshot().await.unwrap();
        // The scenario's first checks precede those in `acknowledged_at`.
        let kept = (read_count(&*snapshot, 0).unwrap() - NODES) as usize;
        assert!(lost_at - acknowledged_at[kept - 1] <= SLOW_ROUND_TRIP, "{kept} checks are left");

        (1..=NODES).for_each(|voter| cluster.network.heal(voter, STANDBY));
        for voter in &*cluster.hosts {
            voter.release().await;
        }
        for _ in 0..200 {
            sleep(POLL_INTERVAL).await;
            assert!(cluster.hosts.iter().all(|voter| !voter.process().unwrap().node.has_joined()));
        }
        assert!(cluster.hosts.iter().all(Host::is_superseded));
    });
}

#[test]
fn a_successor_that_was_rebuilt_still_stops_the_old_site() {
    run_scenario(async |cluster: Cluster| {
        let standby = cluster.add_standby(Duration::ZERO).await;
        cluster.wait_for_standby(10 * SECOND).await;
        cluster.hosts.iter().for_each(|voter| voter.kill_and_hold(true));
        cluster.take_over(&standby).await;
        let successor = standby.process().unwrap();
        let mut spares = Vec::new();
        for id in NODES + 1..STANDBY {
            let spare = Host::new(id, cluster.world.clone(), cluster.network.clone());
            spare.enlist();
            spare.start().await;
            let add = Change::Add { id, http: Host::http(id), peer: spare.peer(), standby: false };
            successor.node.change_membership(add).await.unwrap();
            let promote = || Change::Promote { id, instead_of: None, force: true };
            let is_promoted = async || successor.node.change_membership(promote()).await.is_ok();
            wait_until("the new node votes", 10 * SECOND, is_promoted).await;
            spares.push(spare);
        }
        drop(successor);
        standby.kill(false);
        standby.wipe().unwrap();
        standby.start().await;
        wait_until("the node is rebuilt", 20 * SECOND, async || ready(&standby).is_ok()).await;

        for voter in &*cluster.hosts {
            voter.release().await;
        }
        let have_stopped = async || cluster.hosts.iter().all(Host::is_superseded);
        wait_until("the voters have stopped", 4 * SECOND, have_stopped).await;
    });
}

#[test]
fn voters_that_outlive_a_takeover_stop_once_their_own_calls_reach_the_successor() {
    run_scenario(async |cluster: Cluster| {
        let standby = cluster.add_standby(SLOW_ROUND_TRIP).await;
        cluster.wait_for_standby(10 * SECOND).await;
        cluster.network.drop_inbound(STANDBY);
        // A second `recover`, as after an interruption, must not forget the first incarnation.
        cluster.take_over(&standby).await;
        cluster.take_over(&standby).await;
        cluster.count().await;
        assert!(!cluster.hosts.iter().any(Host::is_superseded), "incoming calls stop no node");

        cluster.network.accept(STANDBY);
        let have_stopped = async || cluster.hosts.iter().all(Host::is_superseded);
        wait_until("the voters have stopped", 4 * SECOND, have_stopped).await;
    });
}

#[test]
fn recover_on_a_removed_node_does_not_stop_a_voter_that_missed_the_removal() {
    run_scenario(async |cluster: Cluster| {
        let standby = cluster.add_standby(Duration::ZERO).await;
        cluster.wait_for_standby(10 * SECOND).await;
        let absent = cluster.followers().next().unwrap();
        let leader = cluster.leader().process().unwrap();
        absent.kill(false);
        leader.node.change_membership(Change::Remove { id: STANDBY, force: false }).await.unwrap();
        cluster.take_over(&standby).await;
        absent.start().await;
        wait_until("the voter serves", 10 * SECOND, async || ready(absent).is_ok()).await;
        sleep(5 * SECOND).await;
        assert!(!cluster.hosts.iter().any(Host::is_superseded));
    });
}
