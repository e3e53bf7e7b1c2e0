use serde_json::json;

use tallykeep_api_types::{Clock, Cluster, Disk, Node, Role};
use tallykeep_tls::TlsRejection;

use super::*;

const DAY_MS: u64 = 86_400_000;
/// The current time in these tests: 2027-01-01T00:00:00Z.
const NOW_MS: u64 = 1_798_761_600_000;
const CONTEXT: Context = Context { now_ms: NOW_MS, has_token: false, is_waiting: false };

/// Returns the responses that the `status` command would collect from a healthy cluster of `count`
/// nodes. Node 1 is the leader.
fn healthy(count: u64) -> Vec<Probe> {
    let node = |id: u64| {
        json!({"id": id, "voter": true, "http": format!("n{id}:7001"), "peer": format!("n{id}:7101"),
            "role": if id == 1 { "leader" } else { "follower" }, "applied": 40, "ready": true,
            "disk": "ample", "release": "0.1.0", "versionMax": 2})
    };
    let probe = |id: u64| {
        let cluster = json!({"id": id, "leader": 1, "term": 3, "version": 2, "removed": false,
            "membership": {"term": 1, "index": 1, "committed": true},
            "nodes": (1..=count).map(node).collect::<Vec<_>>(), "stateHash": {"applied": 40, "hash": "00"},
            "backups": {"url": "b", "newestTime": NOW_MS - 2 * DAY_MS, "intervalMs": DAY_MS},
            "release": "0.1.0", "certificates": [], "findings": []});
        let time = NOW_MS;
        let majority_time = Some(NOW_MS);
        Probe {
            endpoint: format!("https://n{id}:7001"),
            discovered: None,
            ready: Ok(()),
            cluster: Ok(serde_json::from_value(cluster).unwrap()),
            clock: Some(Clock {
                node: id,
                time,
                wall_time: time,
                majority_time,
                unconfirmed_ms: 0,
            }),
        }
    };
    (1..=count).map(probe).collect()
}

fn cluster(probes: &mut [Probe], id: usize) -> &mut Cluster {
    probes[id - 1].cluster.as_mut().unwrap()
}

/// Returns the status of node `id` in the view of node `observer`.
fn node_seen_by(probes: &mut [Probe], id: usize, observer: usize) -> &mut Node {
    &mut cluster(probes, observer).status.nodes[id - 1]
}

fn fail(probe: &mut Probe, failure: Failure) {
    probe.ready = Err(failure.clone());
    probe.cluster = Err(failure);
    probe.clock = None;
}

/// Makes node `observer` report a health problem that concerns `node`.
fn report(
    probes: &mut [Probe],
    observer: usize,
    kind: FindingKind,
    node: Option<u64>,
    message: &str,
) {
    cluster(probes, observer).findings.push(kind.to_finding(node, message.to_owned()));
}

fn refused() -> Failure {
    Failure::NoResponse("refused".into())
}

/// Simulates a stopped node: the status request to node `id` fails with `failure`, and the other
/// nodes report it as unreachable.
fn stop(probes: &mut [Probe], id: usize, failure: Failure) {
    fail(&mut probes[id - 1], failure);
    for cluster in probes.iter_mut().filter_map(|probe| probe.cluster.as_mut().ok()) {
        cluster.status.nodes[id - 1].role = Role::Unreachable;
    }
}

/// Asserts that `status` exits with `code`. Below the table of nodes, it must print one line for
/// each of `prefixes`, starting with that prefix, besides the line on the loss of all voters.
#[track_caller]
fn assert_report(probes: &[Probe], code: u8, prefixes: &[&str]) {
    let report = diagnose(probes, CONTEXT);
    let text = report.to_string();
    let lines = text.split_once("\n\n").unwrap().1.lines();
    let lines: Vec<_> = lines.filter(|line| Some(*line) != report.site_loss.as_deref()).collect();
    assert_eq!(lines.len(), prefixes.len(), "{text}");
    assert!(lines.iter().zip(prefixes).all(|(line, it)| line.starts_with(it)), "{text}");
    assert_eq!(exit_code(probes, &report, false), code, "{text}");
}

const CAN_LOSE_A_NODE: &str = "The cluster can lose a node.";
const UNKNOWN: &str = "It is not known";

#[test]
fn status_of_a_healthy_cluster_prints_a_table_and_a_summary() {
    assert_eq!(
        diagnose(&healthy(3), CONTEXT).to_string(),
        "ENDPOINT         NODE  ROLE      TERM  APPLIED  DISK   READY  RELEASE\n\
         https://n1:7001  1     leader    3     40       ample  yes    0.1.0\n\
         https://n2:7001  2     follower  3     40       ample  yes    0.1.0\n\
         https://n3:7001  3     follower  3     40       ample  yes    0.1.0\n\
         \n\
         Losing the voters' machines would lose everything: no standby or remote backup is known to have a copy \
         (docs/operations/disasters.md).\n\
         The cluster can lose a node.\n"
    );
    assert_report(
        &healthy(1),
        0,
        &["The cluster cannot lose a node: that takes 3 voters, and it has 1."],
    );
}

#[test]
fn status_reports_reduced_redundancy_as_nodes_go_down() {
    let mut five = healthy(5);
    stop(&mut five, 5, refused());
    report(&mut five, 1, FindingKind::PeerUnreachable, Some(1), "cannot reach node 5");
    assert_report(&five, 1, &["critical: node 5: down", CAN_LOSE_A_NODE]);
    stop(&mut five, 4, refused());
    let needs = "The cluster cannot lose a node now: it needs nodes 1, 2, 3.";
    assert_report(&five, 1, &["critical: nodes 4, 5: down", needs]);
    stop(&mut five, 3, Failure::Unavailable("damaged".into()));
    let lines = [
        "critical: no majority",
        "critical: node 3: not ready (damaged)",
        "critical: nodes 4, 5: down",
        "The cluster cannot lose a node: it has no healthy majority.",
    ];
    assert_report(&five, 1, &lines);
}

#[test]
fn status_says_what_the_loss_of_the_voters_would_lose_given_the_newest_remote_copy() {
    let loss = |probes: &[Probe]| {
        let sentence = diagnose(probes, CONTEXT).site_loss.unwrap();
        sentence.split_once("would lose ").unwrap().1.to_owned()
    };
    let set_lag = |probes: &mut [Probe], lag_ms| {
        (1..=3).for_each(|observer| node_seen_by(probes, 4, observer).lag_ms = lag_ms);
    };
    let mut probes = healthy(4);
    for observer in 1..=4 {
        let member = &mut node_seen_by(&mut probes, 4, observer).member;
        member.voter = false;
        member.standby = true;
    }
    assert!(loss(&probes).starts_with("everything"), "the standby has no copy yet");
    cluster(&mut probes, 2).backups.as_mut().unwrap().remote = true;
    assert_eq!(loss(&probes), "2880 minutes: the time since the last backup in b.");
    set_lag(&mut probes, Some(0));
    assert_eq!(loss(&probes), "nothing: the standby, node 4, is up to date.");
    set_lag(&mut probes, Some(81));
    assert_eq!(loss(&probes), "0.1 s: the lag of the standby, node 4.");

    let mut lost = healthy(4);
    (1..=3).for_each(|voter| stop(&mut lost, voter, refused()));
    assert_eq!(diagnose(&lost, CONTEXT).site_loss, None, "only a leader knows a standby's lag");

    // An absent standby is no critical finding, and a newer backup takes its place.
    stop(&mut probes, 4, refused());
    assert_report(&probes, 0, &[CAN_LOSE_A_NODE]);
    set_lag(&mut probes, Some(3 * DAY_MS));
    assert!(loss(&probes).starts_with("2880 minutes"));
}

#[test]
fn status_does_not_promise_that_a_cluster_with_a_slow_disk_can_lose_a_node() {
    let mut probes = healthy(3);
    node_seen_by(&mut probes, 3, 3).sync_wait_ms = Some(600);
    let summary = "Losing a node now could interrupt service, because of slow disks on node 3.";
    assert_report(&probes, 0, &[summary]);
    assert_eq!(diagnose(&probes, CONTEXT).can_lose_node, Some(false));
}

#[test]
fn a_non_voter_does_not_count_towards_redundancy() {
    let mut probes = healthy(3);
    (1..=3).for_each(|observer| node_seen_by(&mut probes, 3, observer).member.voter = false);
    assert_report(&probes, 0, &["The cluster cannot lose a node: that"]);
}

#[test]
fn status_names_the_node_that_the_quorum_depends_on_when_a_peer_link_is_broken() {
    let mut probes = healthy(3);
    node_seen_by(&mut probes, 3, 2).role = Role::Unreachable;
    let needs = "The cluster cannot lose a node now: it needs node 1.";
    let one_way =
        "critical: node 2: cannot reach node 3 at n3:7101, though the other direction works";
    assert_report(&probes, 1, &[one_way, needs]);
    node_seen_by(&mut probes, 2, 3).role = Role::Unreachable;
    let lines = [
        "critical: node 3: cannot reach node 2 at n2:7101: check",
        "critical: node 2: cannot reach node 3 at n3:7101: check",
        needs,
    ];
    assert_report(&probes, 1, &lines);
}

#[test]
fn status_reports_a_broken_link_between_two_peers_of_the_only_queried_node() {
    let mut probes = healthy(3);
    probes.truncate(1);
    node_seen_by(&mut probes, 2, 1).reaches = Some(vec![1, 3]);
    node_seen_by(&mut probes, 3, 1).reaches = Some(vec![1, 2]);
    assert_report(&probes, 0, &[CAN_LOSE_A_NODE]);
    node_seen_by(&mut probes, 2, 1).reaches = Some(vec![1]);
    let needs = "The cluster cannot lose a node now: it needs node 1.";
    assert_report(&probes, 1, &["critical: node 2: cannot reach node 3", needs]);
}

#[test]
fn status_prints_a_warning_once_even_if_several_nodes_report_it() {
    let mut probes = healthy(3);
    for observer in 1..=3 {
        report(&mut probes, observer, FindingKind::QuotaNear, None, "near");
        report(&mut probes, observer, FindingKind::ClockSkew, Some(observer as u64), "off");
    }
    let warnings = ["warning: near: find the client", "warning: nodes 1, 2, 3: off: "];
    assert_report(&probes, 0, &[warnings[0], warnings[1], CAN_LOSE_A_NODE]);
    report(&mut probes, 1, FindingKind::ArchiveFails, Some(1), "fails");
    assert_report(
        &probes,
        1,
        &["critical: node 1: fails: check", warnings[0], warnings[1], CAN_LOSE_A_NODE],
    );
}

#[test]
fn status_shows_what_peers_report_about_a_node_only_if_that_node_did_not_respond() {
    let mut probes = healthy(3);
    report(&mut probes, 1, FindingKind::DiskFilling, Some(3), "filling");
    assert_report(&probes, 0, &[CAN_LOSE_A_NODE]);
    probes.truncate(2);
    assert_report(&probes, 0, &["warning: node 3: filling", CAN_LOSE_A_NODE]);
}

#[test]
fn status_does_not_show_a_node_as_down_if_its_peers_can_reach_it() {
    let mut probes = healthy(3);
    fail(&mut probes[2], refused());
    assert_report(&probes, 1, &["critical: node 3: other nodes reach it", CAN_LOSE_A_NODE]);
    probes[2].discovered = Some(3);
    assert_report(&probes, 0, &["warning: node 3: other nodes reach it", CAN_LOSE_A_NODE]);
    fail(&mut probes[2], Failure::Withheld);
    assert_report(&probes, 0, &["warning: node 3: not queried", CAN_LOSE_A_NODE]);
    fail(&mut probes[2], Failure::Tls(TlsRejection::Expired, String::new()));
    assert_report(&probes, 1, &["critical: node 3: the certificate has expired", CAN_LOSE_A_NODE]);
}

#[test]
fn status_explains_why_an_endpoint_could_not_be_queried() {
    let tls = |rejection| Failure::Tls(rejection, "why".into());
    for (failure, code, message) in [
        (refused(), 3, "no node responds (refused)"),
        (tls(TlsRejection::UnknownCa), 3, "the certificate is signed by a CA"),
        (tls(TlsRejection::WrongName), 3, "the certificate is for another name (why)"),
        (tls(TlsRejection::NotYetValid), 3, "the certificate is not valid yet"),
        (Failure::Unauthenticated, 4, "a token is required"),
        (Failure::Rejected("no scope".into()), 4, "the request is rejected (no scope)"),
        (Failure::Unavailable("\u{1b}".into()), 1, r"not ready (\u{1b})"),
    ] {
        let mut probes = healthy(2);
        probes.iter_mut().for_each(|probe| fail(probe, failure.clone()));
        let line = format!("critical: https://n1:7001, https://n2:7001: {message}");
        assert_report(&probes, code, &[&line, UNKNOWN]);
    }
}

#[test]
fn status_uses_the_newest_member_list_when_nodes_report_different_lists() {
    let mut probes = healthy(5);
    for id in 1..=3 {
        let status = &mut cluster(&mut probes, id).status;
        status.nodes.truncate(3);
        status.membership.index = 9;
    }
    fail(&mut probes[4], refused());
    let lines = [
        "warning: https://n4:7001: this node is not a member: unless it is joining, stop it",
        "warning: https://n5:7001: no response (refused), but all members respond",
        CAN_LOSE_A_NODE,
    ];
    assert_report(&probes, 0, &lines);
}

#[test]
fn status_in_wait_mode_exits_with_0_once_all_queried_nodes_are_ready() {
    let waiting = Context { is_waiting: true, ..CONTEXT };
    let mut probes = healthy(3);
    stop(&mut probes, 3, refused());
    assert_eq!(exit_code(&probes, &diagnose(&probes, waiting), true), 1);
    probes.truncate(1);
    assert_eq!(exit_code(&probes, &diagnose(&probes, waiting), true), 0);
    probes[0].cluster = Err(Failure::Unauthenticated);
    let report = diagnose(&probes, waiting);
    assert_eq!((exit_code(&probes, &report, true), report.findings.len()), (0, 0));
    probes[0].ready = Err(Failure::Unavailable("no leader".to_owned()));
    assert_eq!(exit_code(&probes, &diagnose(&probes, waiting), true), 1);
}

#[test]
fn a_node_low_on_disk_space_does_not_count_towards_redundancy() {
    let mut probes = healthy(3);
    node_seen_by(&mut probes, 1, 1).disk = Some(Disk::Filling);
    assert_report(&probes, 0, &[CAN_LOSE_A_NODE]);
    node_seen_by(&mut probes, 2, 2).disk = Some(Disk::Low);
    assert_report(&probes, 0, &["The cluster cannot lose a node now: it needs nodes 1, 3."]);
    node_seen_by(&mut probes, 3, 3).disk = Some(Disk::Low);
    let low = "critical: no majority of the voters has enough disk space, so audit entries";
    assert_report(
        &probes,
        1,
        &[low, "The cluster cannot lose a node: it has no healthy majority."],
    );
}

#[test]
fn status_reports_skew_between_the_local_clock_and_the_nodes() {
    let report = diagnose(&healthy(3), Context { now_ms: NOW_MS - 7_201_000, ..CONTEXT });
    assert!(
        report.findings[0]
            .message
            .starts_with("this machine's clock differs from the nodes' by 2h:")
    );
}

#[test]
fn status_warns_about_backups_only_if_no_node_schedules_them() {
    let mut probes = healthy(3);
    (1..=2).for_each(|id| cluster(&mut probes, id).backups = None);
    assert_report(&probes, 0, &[CAN_LOSE_A_NODE]);
    cluster(&mut probes, 3).backups = None;
    assert_report(&probes, 0, &["warning: no backups are scheduled", CAN_LOSE_A_NODE]);
}

#[test]
fn status_warns_and_lists_the_nodes_by_version_if_they_run_different_versions() {
    let mut probes = healthy(3);
    cluster(&mut probes, 1).status.nodes[0].release = Some("0.2.0".into());
    for awaited in [2, 3] {
        let message = format!("the switch waits for node {awaited}");
        let finding = FindingKind::UpgradeUnfinished.to_finding(None, message);
        cluster(&mut probes, 1).findings.push(finding);
    }
    let line = "warning: the nodes run different versions (0.1.0 on nodes 2, 3; 0.2.0 on node 1)";
    assert_report(&probes, 0, &[line, CAN_LOSE_A_NODE]);
}
