use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::membership::peers::tests::status;

const PATIENCE: u32 = 5;

/// The supervisor of node 1, and what it observes.
struct Scenario {
    supervisor: Supervisor,
    observed: Observation,
}

impl Scenario {
    /// Creates a scenario in which node 1 leads a healthy cluster of three, in term 1.
    fn new() -> Self {
        let nodes: BTreeMap<_, _> = (1..=3).map(|id| (id, NodeAddress::default())).collect();
        let peer =
            |id| Status { reaches: [1, 5 - id].into(), members: nodes.clone(), ..status(id, 0) };
        let observed = Observation {
            id: 1,
            leader_term: Some(1),
            is_new: false,
            has_joined: true,
            is_removed: false,
            is_trusted: true,
            disk: Disk::Ample,
            has_lease: true,
            appended: 0,
            synced: 0,
            applied: 0,
            members: Members::all_voters(&nodes),
            is_membership_committed: true,
            moved: None,
            peers: [(2, peer(2)), (3, peer(3))].into(),
            lost: [].into(),
            is_cut_off: false,
            callers: [2, 3].into(),
            differing: [].into(),
        };
        let supervisor =
            Supervisor { patience: PATIENCE, stored_members: nodes, ..Default::default() };
        Self { supervisor, observed }
    }

    fn peer(&mut self, id: u64) -> &mut Status {
        self.observed.peers.get_mut(&id).unwrap()
    }

    fn verdict_after(&mut self, ticks: u32) -> Verdict {
        (0..ticks).fold(Verdict::default(), |_, _| self.supervisor.step(&self.observed).0)
    }

    fn actions_during(&mut self, ticks: u32) -> Vec<Action> {
        (0..ticks).flat_map(|_| self.supervisor.step(&self.observed).1).collect()
    }
}

const HEALTHY: Verdict = Verdict {
    may_campaign: true,
    lacks_space: false,
    lacks_space_for_checks: false,
    is_stalled: false,
    silent_term: None,
};
const STALLED: Verdict = Verdict { is_stalled: true, ..HEALTHY };

#[test]
fn a_leader_pauses_heartbeats_when_stalled_but_not_when_merely_slow() {
    let mut node = Scenario::new();
    node.observed.appended = 9;
    node.observed.synced = 9;
    for applied in 1..9 {
        node.observed.applied = applied;
        assert_eq!(node.verdict_after(PATIENCE), HEALTHY);
    }
    assert_eq!(node.verdict_after(1), Verdict { silent_term: Some(1), ..STALLED });
    assert_eq!(node.verdict_after(2 * PATIENCE - 2).silent_term, Some(1));
    assert_eq!(node.verdict_after(1), STALLED, "the peers have not elected a leader");
    node.peer(2).reaches.clear();
    node.peer(3).reaches.clear();
    assert_eq!(node.verdict_after(PATIENCE), STALLED, "the peers cannot elect a leader");
    node.observed.leader_term = Some(2);
    assert_eq!(node.verdict_after(1), HEALTHY, "each term starts afresh");
}

#[test]
fn a_leader_that_no_peer_can_call_stops_sending_heartbeats_until_it_is_replaced() {
    let mut node = Scenario::new();
    node.observed.callers.clear();
    assert_eq!(node.verdict_after(PATIENCE), Verdict { silent_term: Some(1), ..HEALTHY });
    node.observed.is_cut_off = true;
    assert_eq!(node.verdict_after(2 * PATIENCE).silent_term, Some(1), "the timer is paused");
    node.peer(2).role = Role::Leader;
    node.peer(2).term = 2;
    assert_eq!(node.verdict_after(1), HEALTHY);
}

#[test]
fn a_leader_with_low_disk_space_or_untrusted_data_transfers_leadership() {
    let mut node = Scenario::new();
    node.observed.disk = Disk::Low;
    node.peer(3).disk = Disk::Low;
    assert_eq!(node.actions_during(1), [Action::TransferLeadership(2)]);
    assert_eq!(node.actions_during(TRANSFER_TICKS), [Action::TransferLeadership(2)]);
    assert!(!node.verdict_after(1).may_campaign);
    node.peer(2).ready = false;
    assert_eq!(node.actions_during(TRANSFER_TICKS), []);
    assert!(node.verdict_after(1).may_campaign, "no better candidate is available");
    node.observed.is_trusted = false;
    assert_eq!(node.actions_during(1), [Action::TransferLeadership(3)]);
}

#[test]
fn rate_limit_checks_continue_while_a_majority_has_low_but_not_critical_disk_space() {
    let mut node = Scenario::new();
    node.peer(2).disk = Disk::Low;
    node.peer(3).disk = Disk::Low;
    node.observed.disk = Disk::Critical;
    assert!(matches!(node.actions_during(1)[..], [Action::TransferLeadership(_)]));
    assert!(!node.verdict_after(1).lacks_space_for_checks);
    node.peer(2).disk = Disk::Critical;
    assert!(node.verdict_after(1).lacks_space_for_checks);
}

#[test]
fn writes_need_a_majority_with_free_disk_space() {
    let lacks_space = |low: &[u64], lost: &[u64]| {
        let mut node = Scenario::new();
        low.iter().for_each(|id| node.peer(*id).disk = Disk::Low);
        node.observed.lost.extend(lost);
        node.verdict_after(1).lacks_space
    };
    assert!(lacks_space(&[2, 3], &[]) && lacks_space(&[3], &[2]));
    assert!(!lacks_space(&[3], &[]));
    assert!(!lacks_space(&[], &[2, 3]), "there is no quorum, but not for lack of space");
}

#[test]
fn divergence_is_reported_only_if_a_majority_has_a_different_history() {
    let mut node = Scenario::new();
    node.observed.differing = [2].into();
    assert_eq!(node.actions_during(1), []);
    node.observed.differing = [2, 3].into();
    assert_eq!(node.actions_during(1), [Action::ReportDivergence(0)]);
    // Divergence must be detected even if node 1's own log still lists it as the only voter.
    node.observed.members.voters = vec![[1].into()];
    node.observed.has_joined = false;
    assert_eq!(node.actions_during(1), [Action::ReportDivergence(0)]);
    node.observed.is_new = true;
    assert_eq!(node.actions_during(1), []);
}

#[test]
fn the_leader_finishes_a_pending_membership_change_before_it_updates_a_peer_address() {
    let mut node = Scenario::new();
    let check = MEMBERSHIP_TICKS as u32;
    node.observed.members.voters.push([1, 2].into());
    node.observed.moved = Some((2, NodeAddress::default()));
    assert_eq!(node.actions_during(check), [], "the change may be in progress");
    assert_eq!(node.actions_during(check), [Action::FinishMembershipChange]);
    node.observed.members.voters.remove(0);
    assert_eq!(node.actions_during(check), [Action::UpdateAddress(2, NodeAddress::default())]);
    node.observed.members.nodes.remove(&3);
    node.observed.moved = None;
    let stored = Action::StoreMembers(node.observed.members.nodes.clone());
    assert_eq!(node.actions_during(3 * check), [stored]);
}

/// `Supervisor::step` asserts the invariants itself, so this test only supplies random input.
#[test]
fn only_trusted_members_campaign_and_only_leaders_change_membership_in_random_cluster_states() {
    let mut node = Scenario::new();
    let mut rng = StdRng::seed_from_u64(1);
    let mut silences = 0;
    let mut actions = 0;
    for _ in 0..50_000 {
        let id = rng.random_range(2..=3);
        let term = rng.random_range(1..=2);
        let flag = rng.random();
        let disk = if flag { Disk::Ample } else { Disk::Full };
        let nodes: BTreeSet<u64> = (2..=3).filter(|_| rng.random()).collect();
        match rng.random_range(0..16) {
            0 => node.observed.leader_term = flag.then_some(term),
            1 => node.observed.has_joined = flag,
            2 => node.observed.is_trusted = flag,
            3 => node.observed.has_lease = flag,
            4 => node.observed.is_membership_committed = flag,
            5 => node.observed.moved = flag.then(|| (id, NodeAddress::default())),
            6 => node.observed.members.voters.resize(term as usize, [1, id].into()),
            7 => {
                node.observed.appended = 2;
                node.observed.synced = term;
                node.observed.applied = id - 1;
            }
            8 => node.observed.disk = disk,
            9 => {
                node.observed.is_cut_off = nodes.len() == 2;
                node.observed.lost = nodes;
            }
            10 => node.observed.callers = nodes,
            11 => node.peer(id).reaches = nodes,
            12 => node.peer(id).disk = disk,
            13 => node.peer(id).ready = flag,
            14 => node.peer(id).term = term,
            _ => node.peer(id).role = if flag { Role::Follower } else { Role::Leader },
        }
        let (verdict, taken) = node.supervisor.step(&node.observed);
        silences += usize::from(verdict.silent_term.is_some());
        actions += taken.len();
    }
    assert!(silences > 100 && actions > 100, "{silences} silences, {actions} actions");
}
