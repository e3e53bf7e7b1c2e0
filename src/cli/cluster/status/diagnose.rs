//! Turns the nodes' answers into a report. Pure: no I/O, and no clock.
//!
//! The nodes report their own findings. This module merges them, and adds only what can be seen from outside: nodes and
//! links that are down, endpoints that reject the command, and differences between nodes.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use tallykeep_api_types::Severity::{self, Problem, Warning};
use tallykeep_api_types::{Cluster, Disk, FindingKind, Member, Node, Role, View};
use tallykeep_primitives::duration::format_ms;
use tallykeep_tls::Refusal;

use super::probe::{self, Failure, Probe};
use super::report::{Finding, Report, Row, nodes};

/// How far this machine's clock may be from the nodes'. That includes the time which their answers take.
const OWN_CLOCK_OFFSET_MS_MAX: u64 = 60 * 1000;

/// What the diagnosis needs besides the answers.
#[derive(Clone, Copy, Debug)]
pub(super) struct Context {
    /// This machine's time, in ms since the Unix epoch.
    pub(super) now_ms: u64,
    /// Whether the requests had a token.
    pub(super) has_token: bool,
    /// Whether the user only waits until nodes are ready, which needs no token.
    pub(super) is_waiting: bool,
}

/// Says what is wrong with the cluster that has given these answers.
pub(super) fn diagnose(probes: &[Probe], context: Context) -> Report {
    let listed = probe::newest(probes).map_or(&[][..], |(_, view)| &view.nodes);
    let members: Vec<_> = listed.iter().map(|node| Known::of(&node.member, probes)).collect();
    let is_stranger = |probe: &&Probe| !members.iter().any(|known| probe.is_of(known.member));
    let strangers: Vec<_> = probes.iter().filter(is_stranger).collect();

    let mut findings = Findings::default();
    let (can_lose_node, summary) = quorum(&mut findings, &members);
    for known in &members {
        availability(&mut findings, known, &members, context);
    }
    let is_complete = !members.is_empty() && members.iter().all(|known| known.cluster().is_some());
    for probe in &strangers {
        stranger(&mut findings, probe, is_complete, context);
    }
    merge_reported(&mut findings, &members);
    own_clock(&mut findings, probes, context.now_ms);
    // A member that has not answered may be the one with a schedule.
    if is_complete && members.iter().filter_map(Known::cluster).all(|it| it.backups.is_none()) {
        let message = "no backups are scheduled: add [backups] to the nodes' files \
            (docs/operations/backup.md#scheduled-backups)";
        findings.add(Warning, "no_backups", Subject::Cluster, message);
    }
    versions(&mut findings, &members);

    let Findings(mut findings) = findings;
    findings.sort_by_key(|finding| Reverse(finding.severity));
    let rows = members.iter().map(Known::row).chain(strangers.into_iter().map(stranger_row));
    Report { nodes: rows.collect(), findings, can_lose_node, summary }
}

/// What is known of a member.
struct Known<'a> {
    member: &'a Member,
    /// `None` if it was not asked.
    probe: Option<&'a Probe>,
    /// Its status, from itself or else from a peer. `None` if nobody reaches it.
    status: Option<&'a Node>,
}

impl<'a> Known<'a> {
    fn of(member: &'a Member, probes: &'a [Probe]) -> Self {
        let own = probes.iter().filter(|probe| probe.is_of(member));
        let probe = own.min_by_key(|probe| probe.cluster.is_err());
        let views = probe.into_iter().chain(probes).filter_map(Probe::view);
        let mut statuses = views.filter_map(|view| entry(view, member.id));
        Self { member, probe, status: statuses.find(|node| node.role != Role::Unreachable) }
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

    /// Whether it can be part of a majority that stores clients' writes.
    fn is_healthy(&self) -> bool {
        let has_reserve = self.status.and_then(|status| status.disk).is_some_and(Disk::has_reserve);
        let disk_hangs = self.status.is_some_and(|status| status.disk_hangs == Some(true));
        self.is_ready() && has_reserve && !disk_hangs
    }

    /// Whether it says that it cannot reach `other`: to this command, or else to a peer.
    fn misses(&self, other: &Self) -> bool {
        let id = other.member.id;
        if let Some(cluster) = self.cluster() {
            return entry(&cluster.view, id).is_some_and(|node| node.role == Role::Unreachable);
        }
        // The list also lacks the nodes that cannot vote.
        let is_expected = id != self.member.id && other.member.voter && other.is_ready();
        let reaches = self.status.and_then(|status| status.reaches.as_ref());
        is_expected && reaches.is_some_and(|reaches| !reaches.contains(&id))
    }

    fn row(&self) -> Row {
        Row {
            endpoint: self.probe.map_or(&self.member.http, |probe| &probe.endpoint).clone(),
            id: Some(self.member.id),
            role: Some(self.status.map_or(Role::Unreachable, |status| status.role)),
            term: self.cluster().map(|cluster| cluster.view.term),
            applied: self.status.and_then(|status| status.applied),
            disk: self.status.and_then(|status| status.disk),
            ready: Some(self.is_ready()),
        }
    }
}

fn entry(view: &View, id: u64) -> Option<&Node> {
    view.nodes.iter().find(|node| node.member.id == id)
}

fn stranger_row(probe: &Probe) -> Row {
    Row {
        endpoint: probe.endpoint.clone(),
        id: probe.view().map(|view| view.id),
        role: matches!(probe.cluster, Err(Failure::NoAnswer(_))).then_some(Role::Unreachable),
        term: probe.view().map(|view| view.term),
        applied: probe.view().map(|view| view.state_hash.applied),
        disk: None,
        ready: match probe.ready {
            Ok(()) => Some(true),
            Err(Failure::NoAnswer(_) | Failure::Unavailable(_)) => Some(false),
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

/// Findings with the same message are merged into one.
#[derive(Default)]
struct Findings(Vec<Finding>);

impl Findings {
    fn add(&mut self, severity: Severity, kind: &str, about: Subject<'_>, text: impl ToString) {
        let message = text.to_string();
        let at = self.0.iter().position(|known| known.message == message).unwrap_or_else(|| {
            let kind = kind.to_owned();
            self.0.push(Finding { severity, kind, nodes: vec![], endpoints: vec![], message });
            self.0.len() - 1
        });
        let finding = &mut self.0[at];
        finding.severity = severity.max(finding.severity);
        match about {
            Subject::Node(id) if !finding.nodes.contains(&id) => finding.nodes.push(id),
            Subject::Endpoint(url) if !finding.endpoints.iter().any(|it| it == url) => {
                finding.endpoints.push(url.to_owned());
            }
            _ => {}
        }
    }

    /// Adds a finding of a kind that nodes report too, with their severity and advice.
    fn add_kind(&mut self, kind: FindingKind, about: Subject<'_>, message: String) {
        self.add_reported(about, &kind.to_finding(None, message));
    }

    fn add_reported(&mut self, about: Subject<'_>, finding: &tallykeep_api_types::Finding) {
        let message = format!("{}: {}", finding.message, finding.advice);
        self.add(finding.severity, &finding.kind, about, message);
    }
}

/// Adds the findings that the members have reported.
fn merge_reported(findings: &mut Findings, members: &[Known<'_>]) {
    let views: Vec<_> = members.iter().filter_map(Known::cluster).collect();
    // `availability` knows more about these: it asks /readyz, and tells a node that is down from a broken link.
    let replaced = [FindingKind::NotReady.code(), FindingKind::PeerUnreachable.code()];
    for cluster in &views {
        // A peer speaks for a node only if that node has not responded itself.
        let counts = |id| id == cluster.view.id || views.iter().all(|it| it.view.id != id);
        for finding in &cluster.findings {
            if finding.node.is_none_or(counts) && !replaced.contains(&finding.kind.as_str()) {
                let about = finding.node.map_or(Subject::Cluster, Subject::Node);
                findings.add_reported(about, finding);
            }
        }
    }
}

/// Whether the cluster can lose any one node, and a sentence that says so.
fn quorum(findings: &mut Findings, members: &[Known<'_>]) -> (Option<bool>, String) {
    let voters: Vec<_> = members.iter().filter(|known| known.member.voter).collect();
    if voters.is_empty() {
        return (None, "It is not known whether the cluster can lose a node.".to_owned());
    }
    // Some node must be able to lead: it is connected to a healthy majority, in both directions.
    let serves_without = |lost: Option<u64>| {
        let left = || voters.iter().filter(|it| it.is_healthy() && Some(it.member.id) != lost);
        left().any(|leader| {
            let followers = left().filter(|it| !it.misses(leader) && !leader.misses(it));
            followers.count() > voters.len() / 2
        })
    };
    let ids = voters.iter().map(|known| known.member.id);
    let needed: Vec<_> = ids.filter(|id| !serves_without(Some(*id))).collect();
    let summary = if needed.is_empty() {
        "The cluster can lose a node.".to_owned()
    } else if !serves_without(None) {
        let message = "no majority of the voters is ready, connected and has disk space, so requests \
            fail: repair the nodes, and empty no data folder (docs/operations/alerts.md#tallykeepquorumlost)";
        findings.add(Problem, "quorum", Subject::Cluster, message);
        "The cluster cannot lose a node: it has no healthy majority.".to_owned()
    } else if voters.len() < 3 {
        format!("The cluster cannot lose a node: that takes 3 voters, and it has {}.", voters.len())
    } else {
        format!("The cluster cannot lose a node now: it needs {}.", nodes(&needed))
    };
    (Some(needed.is_empty()), summary)
}

/// Whether a member runs, is ready, and can be reached by this command and by its peers.
fn availability(
    findings: &mut Findings,
    known: &Known<'_>,
    members: &[Known<'_>],
    context: Context,
) {
    let Member { id, peer, .. } = known.member;
    let node = Subject::Node(*id);
    let failure = known.probe.and_then(Probe::failure);
    if known.status.is_none()
        && matches!(failure, None | Some(Failure::NoAnswer(_) | Failure::Withheld))
    {
        let message = "down, or cut off from the other nodes: start it and read its log, or replace it \
            (docs/operations/alerts.md#tallykeepnodedown)";
        return findings.add(Problem, "down", node, message);
    }
    if let (Some(probe), Some(failure)) = (known.probe, failure) {
        // The members' addresses need not be meant for this machine: it may be outside, behind a proxy.
        let is_optional =
            probe.discovered.is_some() && !matches!(failure, Failure::Tls(Refusal::Expired, _));
        unanswered(findings, if is_optional { Warning } else { Problem }, node, failure, context);
    }
    match known.probe.map(|probe| &probe.ready) {
        Some(Err(Failure::Unavailable(why))) => not_ready(findings, node, why),
        _ if known.status.is_some() && !known.is_ready() => {
            not_ready(findings, node, "its /readyz says why");
        }
        _ => {}
    }
    // A node whose data is damaged does not listen for peers, and has said so above.
    if known.status.is_some() || !matches!(failure, Some(Failure::Unavailable(_))) {
        for caller in members.iter().filter(|caller| caller.misses(known)) {
            let is_one_way = known.cluster().is_some() && !known.misses(caller);
            let way = if is_one_way { ", though the other direction works" } else { "" };
            let message = format!("cannot reach node {id} at {peer}{way}");
            let caller = Subject::Node(caller.member.id);
            findings.add_kind(FindingKind::PeerUnreachable, caller, message);
        }
    }
}

/// An endpoint that belongs to no known member. The cluster `is_complete` if all members have answered elsewhere.
fn stranger(findings: &mut Findings, probe: &Probe, is_complete: bool, context: Context) {
    let endpoint = Subject::Endpoint(&probe.endpoint);
    match &probe.cluster {
        Ok(_) => {
            let message = "this node is not a member: add it, or remove it from the endpoints \
                (docs/operations/members.md)";
            findings.add(Warning, "membership", endpoint, message);
        }
        Err(Failure::NoAnswer(why)) if is_complete => {
            let message = format!(
                "no answer ({why}), but all members answer elsewhere: correct --endpoint or \
                 TALLYKEEP_ENDPOINT"
            );
            findings.add(Warning, "endpoint", endpoint, message);
        }
        Err(failure) => {
            unanswered(findings, Problem, endpoint, failure, context);
            if let Err(Failure::Unavailable(why)) = &probe.ready {
                not_ready(findings, endpoint, why);
            }
        }
    }
}

fn not_ready(findings: &mut Findings, about: Subject<'_>, why: &str) {
    findings.add_kind(FindingKind::NotReady, about, format!("not ready ({why})"));
}

/// Why this command has not got a node's view of the cluster.
fn unanswered(
    findings: &mut Findings,
    severity: Severity,
    about: Subject<'_>,
    failure: &Failure,
    context: Context,
) {
    let message: &str = match failure {
        Failure::Unavailable(why) => return not_ready(findings, about, why),
        Failure::NoAnswer(why) if matches!(about, Subject::Node(_)) => &format!(
            "other nodes reach it, but this command does not ({why}): check the firewall, or give another \
             address with --endpoint"
        ),
        Failure::NoAnswer(why) => &format!(
            "no node answers ({why}): start it, or correct --endpoint or TALLYKEEP_ENDPOINT"
        ),
        Failure::Withheld => {
            "not asked, because the token would be sent without TLS: name it with --endpoint to allow that"
        }
        Failure::NeedsTls => "the node speaks TLS: use https:// in the endpoint",
        Failure::Tls(refusal, why) => &refused(*refusal, why),
        Failure::Unauthenticated if context.has_token => {
            "the token is unknown, expired or revoked: use another one (docs/operations/tokens.md)"
        }
        Failure::Unauthenticated if context.is_waiting => return,
        Failure::Unauthenticated => {
            "a token is required: give one with --token-file or TALLYKEEP_TOKEN_FILE"
        }
        Failure::Rejected(why) => &format!(
            "the request is refused ({why}): see docs/operations/security.md#who-can-access-what"
        ),
    };
    let kind = match failure {
        Failure::NeedsTls | Failure::Tls(..) => "tls",
        Failure::Unauthenticated | Failure::Rejected(_) => "token",
        _ => "endpoint",
    };
    findings.add(severity, kind, about, message);
}

fn refused(refusal: Refusal, why: &str) -> String {
    match refusal {
        Refusal::UnknownCa => "the certificate is signed by a CA that this command does not trust: give \
            the cluster's ca.crt with --ca or TALLYKEEP_CA"
            .to_owned(),
        Refusal::WrongName => format!(
            "the certificate is for another name ({why}): use that name in the endpoint, or add this \
             one to the certificate (docs/operations/tls.md)"
        ),
        Refusal::Expired => "the certificate has expired: check this machine's clock, and renew it \
            (docs/operations/alerts.md#tallykeepcertificateexpires)"
            .to_owned(),
        Refusal::NotYetValid => {
            "the certificate is not valid yet: correct the clock of this machine, or of the one that \
             has issued it"
                .to_owned()
        }
        Refusal::NoTls => "the node does not speak TLS: use http:// in the endpoint".to_owned(),
    }
}

/// Compares this machine's clock with the nodes'.
fn own_clock(findings: &mut Findings, probes: &[Probe], now_ms: u64) {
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

/// Compares the releases of the members, which do not tell them to each other.
fn versions(findings: &mut Findings, members: &[Known<'_>]) {
    let mut ids = BTreeMap::<&str, Vec<u64>>::new();
    for cluster in members.iter().filter_map(Known::cluster) {
        ids.entry(&cluster.release).or_default().push(cluster.view.id);
    }
    let each: Vec<_> = ids.iter().map(|(it, ids)| format!("{it} on {}", nodes(ids))).collect();
    if each.len() > 1 {
        let message = format!("the nodes run different versions ({})", each.join("; "));
        findings.add_kind(FindingKind::UpgradeUnfinished, Subject::Cluster, message);
    }
}
