//! Builds a status report from the nodes' responses. This module does no I/O and reads no clock.
//!
//! The nodes report their own findings. This module merges them, and adds only what can be seen from outside: nodes and
//! links that are down, endpoints that reject the command, and differences between nodes.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use tallykeep_api_types::Severity::{self, Critical, Warning};
use tallykeep_api_types::{Cluster, ClusterStatus, Disk, FindingKind, Member, Node, Role};
use tallykeep_primitives::duration::format_ms;
use tallykeep_tls::TlsRejection;

use super::probe::{self, Failure, Probe};
use super::report::{Finding, Report, Row, format_nodes};
use crate::cluster::site_loss::SiteLoss;

/// Maximum tolerated offset between this machine's clock and the nodes' clocks, in ms, including response latency.
const OWN_CLOCK_OFFSET_MS_MAX: u64 = 60 * 1000;

/// Inputs of the diagnosis other than the nodes' responses.
#[derive(Clone, Copy, Debug)]
pub(super) struct Context {
    /// This machine's time, in ms since the Unix epoch.
    pub(super) now_ms: u64,
    /// Whether the requests included an API token.
    pub(super) has_token: bool,
    /// Whether the command runs with `--wait-ready`, which checks only readiness and needs no token.
    pub(super) is_waiting: bool,
}

/// Builds the status report, including all health findings, from the nodes' responses to the status requests.
pub(super) fn diagnose(probes: &[Probe], context: Context) -> Report {
    let listed = probe::newest_status(probes).map_or(&[][..], |(_, status)| &status.nodes);
    let members: Vec<_> =
        listed.iter().map(|node| MemberState::from_probes(&node.member, probes)).collect();
    let is_stranger =
        |probe: &&Probe| !members.iter().any(|known| probe.is_for_member(known.member));
    let strangers: Vec<_> = probes.iter().filter(is_stranger).collect();

    let mut findings = Findings::default();
    let (can_lose_node, summary) = check_quorum(&mut findings, &members);
    for known in &members {
        check_availability(&mut findings, known, &members, context);
    }
    let is_complete = !members.is_empty() && members.iter().all(|known| known.cluster().is_some());
    for probe in &strangers {
        check_non_member(&mut findings, probe, is_complete, context);
    }
    add_member_findings(&mut findings, &members);
    check_local_clock(&mut findings, probes, context.now_ms);
    // A member that has not responded may be the one that schedules backups.
    if is_complete && members.iter().filter_map(MemberState::cluster).all(|it| it.backups.is_none())
    {
        let message = "no backups are scheduled: add [backups] to the nodes' files \
            (docs/operations/backup.md#scheduled-backups)";
        findings.add(Warning, "no_backups", Subject::Cluster, message);
    }
    check_versions(&mut findings, &members);

    let Findings(mut findings) = findings;
    findings.sort_by_key(|finding| Reverse(finding.severity));
    let rows =
        members.iter().map(MemberState::to_row).chain(strangers.into_iter().map(non_member_row));
    // Only a leader measures a standby's lag. Without one, the line would overlook the standby.
    let has_leader =
        members.iter().any(|known| known.status.is_some_and(|node| node.role == Role::Leader));
    let site_loss = has_leader.then(|| assess_site_loss(&members, context.now_ms).to_string());
    Report { nodes: rows.collect(), findings, can_lose_node, summary, site_loss }
}

/// Returns what the loss of all voters would lose, given the newest copy that is known to be on another machine.
fn assess_site_loss(members: &[MemberState<'_>], now_ms: u64) -> SiteLoss {
    let standbys = members.iter().filter_map(|state| {
        let lag_ms = state.lag_ms?;
        Some((lag_ms, SiteLoss::StandbyLag { node: state.member.id, lag_ms }))
    });
    let backups = members.iter().filter_map(|state| {
        let backups = state.cluster()?.backups.as_ref().filter(|backups| backups.remote)?;
        let age_ms = now_ms.saturating_sub(backups.newest_time?);
        Some((age_ms, SiteLoss::SinceBackup { url: backups.url.clone(), age_ms }))
    });
    let newest = standbys.chain(backups).min_by_key(|(lost_ms, _)| *lost_ms);
    newest.map_or(SiteLoss::Everything, |(_, loss)| loss)
}

/// The available information about one cluster member.
struct MemberState<'a> {
    member: &'a Member,
    /// The member's responses to the status requests, or `None` if the member was not queried.
    probe: Option<&'a Probe>,
    /// The member's status, as reported by itself or else by a peer. `None` if the member is unreachable.
    status: Option<&'a Node>,
    /// For a standby, the greatest lag that any node has reported, in ms.
    lag_ms: Option<u64>,
    /// The member's release, as reported by itself or else by a peer.
    release: Option<&'a str>,
}

impl<'a> MemberState<'a> {
    fn from_probes(member: &'a Member, probes: &'a [Probe]) -> Self {
        let own = probes.iter().filter(|probe| probe.is_for_member(member));
        let probe = own.min_by_key(|probe| probe.cluster.is_err());
        let clusters = probe.into_iter().chain(probes).filter_map(Probe::cluster_status);
        let mut statuses = clusters.filter_map(|status| find_node(status, member.id));
        let lag_ms = statuses.clone().filter_map(|node| node.lag_ms).max();
        let release = statuses.clone().find_map(|node| node.release.as_deref());
        let status = statuses.find(|node| node.role != Role::Unreachable);
        Self { member, probe, status, lag_ms, release }
    }

    fn cluster(&self) -> Option<&'a Cluster> {
        self.probe?.cluster.as_ref().ok()
    }

    fn is_ready(&self) -> bool {
        match self.probe.map(|probe| &probe.ready) {
            Some(Ok(())) => true,
            Some(Err(Failure::Unavailable(_))) => false,
            _ => self.status.is_some_and(|status| status.ready),
        }
    }

    /// Returns true if the member can be part of a majority that serves requests. If `needs_reserve` is set, it must
    /// also have the disk space for all kinds of writes.
    fn is_healthy(&self, needs_reserve: bool) -> bool {
        let has_reserve =
            self.status.and_then(|status| status.disk).is_some_and(Disk::has_enough_space);
        let disk_hangs = self.status.is_some_and(|status| status.disk_hangs == Some(true));
        self.is_ready() && (has_reserve || !needs_reserve) && !disk_hangs
    }

    /// Returns true if this member reports, directly or through a peer, that it cannot reach `other`.
    fn cannot_reach(&self, other: &Self) -> bool {
        let id = other.member.id;
        if let Some(cluster) = self.cluster() {
            return find_node(&cluster.status, id)
                .is_some_and(|node| node.role == Role::Unreachable);
        }
        // `reaches` never lists non-voters, so their absence means nothing.
        let is_expected = id != self.member.id && other.member.voter && other.is_ready();
        let reaches = self.status.and_then(|status| status.reaches.as_ref());
        is_expected && reaches.is_some_and(|reaches| !reaches.contains(&id))
    }

    fn to_row(&self) -> Row {
        Row {
            endpoint: self.probe.map_or(&self.member.http, |probe| &probe.endpoint).clone(),
            id: Some(self.member.id),
            role: Some(self.status.map_or(Role::Unreachable, |status| status.role)),
            term: self.cluster().map(|cluster| cluster.status.term),
            applied: self.status.and_then(|status| status.applied),
            disk: self.status.and_then(|status| status.disk),
            ready: Some(self.is_ready()),
            release: self.release.map(str::to_owned),
            lag_ms: self.lag_ms,
        }
    }
}

fn find_node(status: &ClusterStatus, id: u64) -> Option<&Node> {
    status.nodes.iter().find(|node| node.member.id == id)
}

fn non_member_row(probe: &Probe) -> Row {
    Row {
        endpoint: probe.endpoint.clone(),
        id: probe.cluster_status().map(|status| status.id),
        role: matches!(probe.cluster, Err(Failure::NoResponse(_))).then_some(Role::Unreachable),
        term: probe.cluster_status().map(|status| status.term),
        applied: probe.cluster_status().map(|status| status.state_hash.applied),
        disk: None,
        release: probe.release().map(str::to_owned),
        lag_ms: None,
        ready: match probe.ready {
            Ok(()) => Some(true),
            Err(Failure::NoResponse(_) | Failure::Unavailable(_)) => Some(false),
            Err(_) => None,
        },
    }
}

/// What a finding is about.
#[derive(Clone, Copy)]
enum Subject<'a> {
    Cluster,
    Node(u64),
    Endpoint(&'a str),
}

/// A list of findings, in which findings with the same message are merged.
#[derive(Default)]
struct Findings(Vec<Finding>);

impl Findings {
    fn add(&mut self, severity: Severity, kind: &str, subject: Subject<'_>, text: impl ToString) {
        let message = text.to_string();
        let at = self.0.iter().position(|known| known.message == message).unwrap_or_else(|| {
            let kind = kind.to_owned();
            self.0.push(Finding { severity, kind, nodes: vec![], endpoints: vec![], message });
            self.0.len() - 1
        });
        let finding = &mut self.0[at];
        finding.severity = severity.max(finding.severity);
        match subject {
            Subject::Node(id) if !finding.nodes.contains(&id) => finding.nodes.push(id),
            Subject::Endpoint(url) if !finding.endpoints.iter().any(|it| it == url) => {
                finding.endpoints.push(url.to_owned());
            }
            _ => {}
        }
    }

    /// Adds a health finding of a predefined `kind`, with the severity and advice that nodes use for that kind.
    fn add_of_kind(&mut self, kind: FindingKind, subject: Subject<'_>, message: String) {
        self.add_from_node(subject, &kind.to_finding(None, message));
    }

    fn add_from_node(&mut self, subject: Subject<'_>, finding: &tallykeep_api_types::Finding) {
        let message = format!("{}: {}", finding.message, finding.advice);
        self.add(finding.severity, &finding.kind, subject, message);
    }
}

/// Adds the findings that the members have reported.
fn add_member_findings(findings: &mut Findings, members: &[MemberState<'_>]) {
    let clusters: Vec<_> = members.iter().filter_map(MemberState::cluster).collect();
    // `check_availability` reports these kinds more precisely: it uses /readyz, and distinguishes a down node from a
    // broken link. `check_versions` reports an upgrade once for the whole cluster.
    let replaced =
        [FindingKind::NotReady, FindingKind::PeerUnreachable, FindingKind::UpgradeUnfinished];
    let replaced = replaced.map(FindingKind::code);
    for cluster in &clusters {
        // A peer's finding about a node counts only if that node has not responded itself.
        let counts = |id| id == cluster.status.id || clusters.iter().all(|it| it.status.id != id);
        for finding in &cluster.findings {
            if finding.node.is_none_or(counts) && !replaced.contains(&finding.kind.as_str()) {
                let about = finding.node.map_or(Subject::Cluster, Subject::Node);
                findings.add_from_node(about, finding);
            }
        }
    }
}

/// Determines whether the cluster can tolerate the loss of any one node. Returns the result and a summary sentence.
fn check_quorum(findings: &mut Findings, members: &[MemberState<'_>]) -> (Option<bool>, String) {
    let voters: Vec<_> = members.iter().filter(|known| known.member.voter).collect();
    if voters.is_empty() {
        return (None, "It is not known whether the cluster can lose a node.".to_owned());
    }
    // Some node must be able to lead: it is connected to a healthy majority, in both directions.
    let serves_without = |lost: Option<u64>, needs_reserve| {
        let healthy = || voters.iter().filter(|it| it.is_healthy(needs_reserve));
        let left = || healthy().filter(|it| Some(it.member.id) != lost);
        left().any(|leader| {
            let followers =
                left().filter(|it| !it.cannot_reach(leader) && !leader.cannot_reach(it));
            followers.count() > voters.len() / 2
        })
    };
    let ids = voters.iter().map(|known| known.member.id);
    let needed: Vec<_> = ids.filter(|id| !serves_without(Some(*id), true)).collect();
    let slow = voters.iter().filter(|known| known.status.is_some_and(Node::has_slow_disk));
    let slow = Vec::from_iter(slow.map(|known| known.member.id));
    let can_lose_node = needed.is_empty() && slow.is_empty();
    let summary = if can_lose_node {
        "The cluster can lose a node.".to_owned()
    } else if needed.is_empty() {
        format!(
            "Losing a node now could interrupt service, because of slow disks on {}.",
            format_nodes(&slow)
        )
    } else if !serves_without(None, true) {
        let message = if serves_without(None, false) {
            "no majority of the voters has enough disk space, so audit entries and redactions are rejected, and \
             checks too if the disks are full: make room (docs/operations/alerts.md#disk_reserve_reached)"
        } else {
            "no majority of the voters is ready and connected, so requests fail: repair the nodes, and do not \
             empty any data directory (docs/operations/alerts.md#tallykeepquorumlost)"
        };
        findings.add(Critical, "quorum", Subject::Cluster, message);
        "The cluster cannot lose a node: it has no healthy majority.".to_owned()
    } else if voters.len() < 3 {
        format!("The cluster cannot lose a node: that takes 3 voters, and it has {}.", voters.len())
    } else {
        format!("The cluster cannot lose a node now: it needs {}.", format_nodes(&needed))
    };
    (Some(can_lose_node), summary)
}

/// Adds findings if a member is down, not ready, or unreachable from this command or its peers.
fn check_availability(
    findings: &mut Findings,
    state: &MemberState<'_>,
    members: &[MemberState<'_>],
    context: Context,
) {
    let Member { id, peer, .. } = state.member;
    let node = Subject::Node(*id);
    let failure = state.probe.and_then(Probe::failure);
    if state.member.standby {
        // No request depends on a standby, and the nodes report it if it is absent or lags.
        if let Some(failure) = failure.filter(|it| state.status.is_some() || !it.is_unreachable()) {
            add_probe_failure(findings, Warning, node, failure, context);
        }
        return;
    }
    if state.status.is_none()
        && matches!(failure, None | Some(Failure::NoResponse(_) | Failure::Withheld))
    {
        let message = "down, or cut off from the other nodes: start it and read its log, or replace it \
            (docs/operations/alerts.md#tallykeepnodedown)";
        return findings.add(Critical, "down", node, message);
    }
    if let Some(probe) = state.probe
        && let Some(failure) = failure
    {
        // The members' addresses may be unreachable from this machine by design, for example if it is behind a proxy.
        let is_optional = probe.discovered.is_some()
            && !matches!(failure, Failure::Tls(TlsRejection::Expired, _));
        let severity = if is_optional { Warning } else { Critical };
        add_probe_failure(findings, severity, node, failure, context);
    }
    match state.probe.map(|probe| &probe.ready) {
        Some(Err(Failure::Unavailable(why))) => report_not_ready(findings, node, why),
        _ if state.status.is_some() && !state.is_ready() => {
            report_not_ready(findings, node, "its /readyz gives the reason");
        }
        _ => {}
    }
    // A node with corrupt data does not listen for peers, and was already reported as not ready above.
    if state.status.is_some() || !matches!(failure, Some(Failure::Unavailable(_))) {
        for caller in members.iter().filter(|caller| caller.cannot_reach(state)) {
            let is_one_way = state.cluster().is_some() && !state.cannot_reach(caller);
            let way = if is_one_way { ", though the other direction works" } else { "" };
            let message = format!("cannot reach node {id} at {peer}{way}");
            let caller = Subject::Node(caller.member.id);
            findings.add_of_kind(FindingKind::PeerUnreachable, caller, message);
        }
    }
}

/// Adds health findings for an endpoint that belongs to no known member. `all_responded` is true if all members have
/// responded at other endpoints.
fn check_non_member(findings: &mut Findings, probe: &Probe, all_responded: bool, context: Context) {
    let endpoint = Subject::Endpoint(&probe.endpoint);
    match &probe.cluster {
        Ok(_) => {
            // It may have been removed or belong to another incarnation, even if it does not know that itself.
            let message = "this node is not a member: unless it is joining, stop it and remove it \
                from the endpoints (docs/operations/members.md)";
            findings.add(Warning, "membership", endpoint, message);
        }
        Err(Failure::NoResponse(why)) if all_responded => {
            let message = format!(
                "no response ({why}), but all members respond elsewhere: correct --endpoint or \
                 TALLYKEEP_ENDPOINT"
            );
            findings.add(Warning, "endpoint", endpoint, message);
        }
        Err(failure) => {
            add_probe_failure(findings, Critical, endpoint, failure, context);
            if let Err(Failure::Unavailable(why)) = &probe.ready {
                report_not_ready(findings, endpoint, why);
            }
        }
    }
}

fn report_not_ready(findings: &mut Findings, subject: Subject<'_>, reason: &str) {
    findings.add_of_kind(FindingKind::NotReady, subject, format!("not ready ({reason})"));
}

/// Adds a finding that explains why a node's view of the cluster could not be fetched.
fn add_probe_failure(
    findings: &mut Findings,
    severity: Severity,
    subject: Subject<'_>,
    failure: &Failure,
    context: Context,
) {
    let message: &str = match failure {
        Failure::Unavailable(why) => return report_not_ready(findings, subject, why),
        Failure::NoResponse(why) if matches!(subject, Subject::Node(_)) => &format!(
            "other nodes reach it, but this command does not ({why}): check the firewall, or give another \
             address with --endpoint"
        ),
        Failure::NoResponse(why) => &format!(
            "no node responds ({why}): start it, or correct --endpoint or TALLYKEEP_ENDPOINT"
        ),
        Failure::Withheld => {
            "not queried, because the token would be sent without TLS: name it with --endpoint to allow that"
        }
        Failure::NeedsTls => "the node speaks TLS: use https:// in the endpoint",
        Failure::Tls(rejection, why) => &describe_tls_error(*rejection, why),
        Failure::Unauthenticated if context.has_token => {
            "the token is unknown, expired or revoked: use another one (docs/operations/tokens.md)"
        }
        Failure::Unauthenticated if context.is_waiting => return,
        Failure::Unauthenticated => {
            "a token is required: give one with --token-file or TALLYKEEP_TOKEN_FILE"
        }
        Failure::Rejected(why) => &format!(
            "the request is rejected ({why}): see docs/operations/security.md#who-can-access-what"
        ),
    };
    let kind = match failure {
        Failure::NeedsTls | Failure::Tls(..) => "tls",
        Failure::Unauthenticated | Failure::Rejected(_) => "token",
        _ => "endpoint",
    };
    findings.add(severity, kind, subject, message);
}

fn describe_tls_error(rejection: TlsRejection, reason: &str) -> String {
    match rejection {
        TlsRejection::UnknownCa => "the certificate is signed by a CA that this command does not trust: give \
            the cluster's ca.crt with --ca or TALLYKEEP_CA"
            .to_owned(),
        TlsRejection::WrongName => format!(
            "the certificate is for another name ({reason}): use that name in the endpoint, or add this \
             one to the certificate (docs/operations/tls.md)"
        ),
        TlsRejection::Expired => "the certificate has expired: check this machine's clock, and renew it \
            (docs/operations/alerts.md#certificate_expires)"
            .to_owned(),
        TlsRejection::NotYetValid => {
            "the certificate is not valid yet: correct the clock of this machine, or of the one that \
             has issued it"
                .to_owned()
        }
        TlsRejection::NoTls => "the node does not speak TLS: use http:// in the endpoint".to_owned(),
    }
}

/// Adds a warning if this machine's clock differs from the nodes' clocks.
fn check_local_clock(findings: &mut Findings, probes: &[Probe], now_ms: u64) {
    let clocks = probes.iter().filter(|probe| probe.is_ready()).filter_map(|probe| probe.clock);
    let offset_ms = clocks.filter_map(|clock| Some(clock.majority_time?.abs_diff(now_ms))).min();
    if let Some(offset_ms) = offset_ms.filter(|ms| *ms > OWN_CLOCK_OFFSET_MS_MAX) {
        let message = format!(
            "this machine's clock differs from the nodes' by {}: correct the wrong one \
             (docs/operations/clock.md)",
            format_ms(offset_ms / 60_000 * 60_000)
        );
        findings.add(Warning, "clock", Subject::Cluster, message);
    }
}

/// Adds at most one finding about an upgrade: that the members run different releases, or else what delays their new
/// command version.
fn check_versions(findings: &mut Findings, members: &[MemberState<'_>]) {
    let mut ids = BTreeMap::<&str, Vec<u64>>::new();
    for state in members {
        if let Some(release) = state.release {
            ids.entry(release).or_default().push(state.member.id);
        }
    }
    let each: Vec<_> =
        ids.iter().map(|(it, ids)| format!("{it} on {}", format_nodes(ids))).collect();
    if each.len() > 1 {
        let message = format!("the nodes run different versions ({})", each.join("; "));
        return findings.add_of_kind(FindingKind::UpgradeUnfinished, Subject::Cluster, message);
    }
    let mut reported = members.iter().filter_map(MemberState::cluster).flat_map(|it| &it.findings);
    if let Some(finding) = reported.find(|it| it.kind == FindingKind::UpgradeUnfinished.code()) {
        findings.add_from_node(Subject::Cluster, finding);
    }
}
