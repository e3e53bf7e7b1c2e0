//! Tests the join state machine in three cases that the model checker in `model.rs` omits: a
//! restore from a backup, mismatched member lists, and two processes with the same node id.

use super::*;
use crate::types::NodeAddress;

fn members(ids: &[u64]) -> Members {
    Members::all_voters(&ids.iter().map(|id| (*id, NodeAddress::default())).collect())
}

/// Returns the join state of node 1 just after startup.
fn node(state: JoinState, restored: Option<&str>) -> Join {
    let restored = restored.map(str::to_owned);
    let record =
        JoinRecord { folder: 1, restored, state, starts: 4, claimed: 4, ..JoinRecord::default() };
    Join::new(1, record, DurableWatermark { starts: 4, term: 2, committed: 9 })
}

fn peer(id: u64, state: JoinState, restored: Option<&str>) -> (u64, PeerReply) {
    let restored = restored.map(str::to_owned);
    let report = JoinReport { folder: 1 << id, restored, state, founders: Founders::new() };
    (id, PeerReply { report, has_same_members: true, ..PeerReply::default() })
}

/// Simulates polling the peers `rounds` times, with the same replies each time. Returns the final
/// join state, and the `Notice` that the last poll produced.
fn run_rounds(join: &Join, rounds: usize, replies: &[(u64, PeerReply)]) -> (Join, Option<Notice>) {
    let members = &members(&[1, 2, 3]);
    let replies = &replies.iter().cloned().collect();
    let round = Event::Replied(Round { members, listed: members, replies });
    (0..rounds).fold((join.clone(), None), |(join, _), _| join.step(round))
}

fn member() -> Join {
    let (join, _) =
        run_rounds(&node(JoinState::Member, None), 4, &[peer(2, JoinState::Member, None)]);
    assert!(join.may_vote());
    join
}

#[test]
fn a_restored_cluster_forms_only_if_all_nodes_share_the_backup_and_member_list() {
    let own = node(JoinState::New, Some("a"));
    let same = |id| peer(id, JoinState::New, Some("a"));
    assert_eq!(run_rounds(&own, 2, &[same(2), same(3)]).1, Some(Notice::Founded));
    assert_eq!(run_rounds(&own, 9, &[same(2)]), (own.clone(), Some(Notice::WaitsForAll)));
    let other_list = (3, PeerReply { has_same_members: false, ..same(3).1 });
    for (third, why) in [
        (peer(3, JoinState::New, None), Mismatch::NotRestored),
        (peer(3, JoinState::New, Some("b")), Mismatch::OtherBackup),
        (peer(3, JoinState::Rejoining, Some("a")), Mismatch::HasLostData),
        (other_list, Mismatch::OtherMembers),
    ] {
        let waits = Some(Notice::WaitsForPeer { peer: 3, why });
        assert_eq!(run_rounds(&own, 9, &[same(2), third]), (own.clone(), waits));
    }
    let waits = Some(Notice::WaitsForPeer { peer: 2, why: Mismatch::Restored });
    assert_eq!(run_rounds(&node(JoinState::New, None), 9, &[same(2), same(3)]).1, waits);
}

#[test]
fn a_restored_node_joins_only_a_cluster_restored_from_the_same_backup() {
    let own = node(JoinState::New, Some("a"));
    let begun = peer(2, JoinState::Member, Some("a"));
    let (late, _) = run_rounds(&own, 1, std::slice::from_ref(&begun));
    assert_eq!(late.record.state, JoinState::Rejoining);
    for backup in [None, Some("b")] {
        let (join, _) = run_rounds(&own, 1, &[begun.clone(), peer(3, JoinState::Member, backup)]);
        assert_eq!(join.next_action(), Action::Exit(ExitReason::OtherCluster { peer: 3 }));
        assert_eq!(join.record, own.record);
    }
}

#[test]
fn a_sole_voter_with_unreachable_configured_peers_may_vote_only_once_they_are_removed() {
    let members = &Members { voters: vec![[1].into()], ..members(&[1, 2, 3]) };
    let listed = &Members::all_voters(&members.nodes);
    let replies = &BTreeMap::new();
    let round = Event::Replied(Round { members, listed, replies });
    let run = |join: Join| (0..9).fold(join, |join, _| join.step(round).0);
    let own = node(JoinState::Member, None);
    assert!(!run(own.clone()).may_vote());
    assert!(run(own.step(Event::LeftAlone).0).may_vote());
}

#[test]
fn a_starting_node_does_not_count_a_peer_with_a_diverged_log_towards_its_quorum() {
    let watermark = DurableWatermark { starts: 7, term: 9, committed: 99 };
    let memory = PeerRecord { watermark, start: 7, ..PeerRecord::default() };
    let other = (3, PeerReply { memory, differs: true, ..peer(3, JoinState::Member, None).1 });
    let own = node(JoinState::Member, None);
    assert_eq!(run_rounds(&own, 9, std::slice::from_ref(&other)).1, Some(Notice::WaitsForMajority));
    let (join, _) = run_rounds(&own, 9, &[peer(2, JoinState::Member, None), other]);
    assert!(join.may_vote());
    assert_eq!(join.start, Some(8), "that peer would reject a lower start count");
}

#[test]
fn a_node_does_not_vote_while_an_older_process_with_its_id_may_be_running() {
    let with = |memory| [(2, PeerReply { memory, ..peer(2, JoinState::Member, None).1 })];
    let own = node(JoinState::Member, None);
    let unsure = with(PeerRecord { may_run_twice: true, ..PeerRecord::default() });
    assert_eq!(run_rounds(&own, 9, &unsure).0, own);
    let (join, _) =
        run_rounds(&own, 1, &with(PeerRecord { displaced: Some(4), ..PeerRecord::default() }));
    assert_eq!(join.record.state, JoinState::Rejoining);
    assert!(
        run_rounds(&own, 9, &with(PeerRecord { displaced: Some(3), ..PeerRecord::default() }))
            .0
            .may_vote()
    );
}

#[test]
fn a_process_exits_as_superseded_only_if_a_newer_process_with_its_node_id_is_running() {
    let rejected = |join: &Join, is_running, has_majority| {
        join.step(Event::Rejected { start: 8, is_running, has_majority }).0
    };
    let superseded = rejected(&member(), true, true);
    assert_eq!(superseded.next_action(), Action::Exit(ExitReason::Superseded));
    assert_eq!(superseded.record.state, JoinState::Rejoining);
    assert_eq!(superseded.step(Event::CaughtUp).0, superseded, "the exit is final");

    let outdated = rejected(&member(), false, false);
    assert_eq!(outdated.next_action(), Action::Exit(ExitReason::Outdated));
    assert_eq!(outdated.record.state, JoinState::Rejoining);

    let current = rejected(&member(), false, true);
    assert!(current.may_vote());
    assert_eq!((current.start, current.record.starts), (Some(9), 9));

    let (claimed, _) =
        run_rounds(&node(JoinState::Member, None), 3, &[peer(2, JoinState::Member, None)]);
    let old = rejected(&claimed, false, false);
    assert_eq!((old.record.state, old.start), (JoinState::Rejoining, Some(9)));
    assert_eq!(old.next_action(), Action::QueryPeers);
}
