//! Turns the nodes' answers into a report. Pure: no I/O, and no clock.
//!
//! Thresholds that have an alert are the same as in `cluster/prometheus/rules.yml`.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use tallykeep_api::{Backups, Cluster, Disk, Member, Node, Role, View, Witness, WitnessOutcome};
use tallykeep_tls::Refusal;

use super::probe::{self, Failure, Probe};
use super::report::Severity::{Problem, Warning};
use super::report::{Finding, Kind, Report, Row, Severity, nodes};
use crate::time;

const DAY_MS: u64 = 24 * 60 * 60 * 1000;
/// A certificate that expires within this time is a warning.
const EXPIRY_WARNING_MS: u64 = 30 * DAY_MS;
/// A certificate that expires within this time is a problem.
const EXPIRY_PROBLEM_MS: u64 = 7 * DAY_MS;
/// How long the ledger may wait for a witness.
const WITNESS_LAG_MS_MAX: u64 = 5 * 60 * 1000;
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
        disk(&mut findings, known);
    }
    let is_complete = !members.is_empty() && members.iter().all(|known| known.cluster().is_some());
    for probe in &strangers {
        stranger(&mut findings, probe, is_complete, context);
    }
    let clusters: Vec<_> = members.iter().filter_map(Known::cluster).collect();
    clocks(&mut findings, probes, context.now_ms);
    for cluster in &clusters {
        certificates(&mut findings, cluster, context.now_ms);
        settings(&mut findings, cluster);
    }
    backups(&mut findings, &members, context.now_ms);
    witnesses(&mut findings, &clusters);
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
        self.is_ready() && has_reserve && !self.disk_hangs()
    }

    fn disk_hangs(&self) -> bool {
        self.status.is_some_and(|status| status.disk_hangs == Some(true))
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
    fn add(
        &mut self,
        severity: Severity,
        kind: Kind,
        about: Subject<'_>,
        message: impl Into<String>,
    ) {
        let message = message.into();
        let at = self.0.iter().position(|known| known.message == message).unwrap_or_else(|| {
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
        findings.add(Problem, Kind::Quorum, Subject::Cluster, message);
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
    let Member { id, voter, peer, .. } = known.member;
    let node = Subject::Node(*id);
    let failure = known.probe.and_then(Probe::failure);
    if known.status.is_none()
        && matches!(failure, None | Some(Failure::NoAnswer(_) | Failure::Withheld))
    {
        let message = "down, or cut off from the other nodes: start it and read its log, or replace it \
            (docs/operations/alerts.md#tallykeepnodedown)";
        return findings.add(Problem, Kind::Down, node, message);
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
            let message = format!(
                "cannot reach node {id} at {peer}{way}: check the firewall, the address and the \
                 certificates (docs/operations/alerts.md#tallykeeppeerunreachable)"
            );
            findings.add(Problem, Kind::Peer, Subject::Node(caller.member.id), message);
        }
    }
    if !voter {
        let message = "a member without a vote: finish adding it, or remove it \
            (docs/operations/members.md)";
        findings.add(Warning, Kind::Membership, node, message);
    }
}

/// An endpoint that belongs to no known member. The cluster `is_complete` if all members have answered elsewhere.
fn stranger(findings: &mut Findings, probe: &Probe, is_complete: bool, context: Context) {
    let endpoint = Subject::Endpoint(&probe.endpoint);
    match &probe.cluster {
        Ok(_) => {
            let message = "this node is not a member: add it, or remove it from the endpoints \
                (docs/operations/members.md)";
            findings.add(Warning, Kind::Membership, endpoint, message);
        }
        Err(Failure::NoAnswer(why)) if is_complete => {
            let message = format!(
                "no answer ({why}), but all members answer elsewhere: correct --endpoint or \
                 TALLYKEEP_ENDPOINT"
            );
            findings.add(Warning, Kind::Endpoint, endpoint, message);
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
    let message = format!("not ready ({why}): see docs/operations/alerts.md#tallykeepnotready");
    findings.add(Problem, Kind::NotReady, about, message);
}

/// Why this command has not got a node's view of the cluster.
fn unanswered(
    findings: &mut Findings,
    severity: Severity,
    about: Subject<'_>,
    failure: &Failure,
    context: Context,
) {
    let (kind, message) = match failure {
        Failure::Unavailable(why) => return not_ready(findings, about, why),
        Failure::NoAnswer(why) if matches!(about, Subject::Node(_)) => (
            Kind::Endpoint,
            format!(
                "other nodes reach it, but this command does not ({why}): check the firewall, or \
                 give another address with --endpoint"
            ),
        ),
        Failure::NoAnswer(why) => (
            Kind::Endpoint,
            format!(
                "no node answers ({why}): start it, or correct --endpoint or TALLYKEEP_ENDPOINT"
            ),
        ),
        Failure::Withheld => (
            Kind::Endpoint,
            "not asked, because the token would be sent without TLS: name it with --endpoint to \
             allow that"
                .to_owned(),
        ),
        Failure::NeedsTls => {
            (Kind::Tls, "the node speaks TLS: use https:// in the endpoint".to_owned())
        }
        Failure::Tls(refusal, why) => (Kind::Tls, refused(*refusal, why)),
        Failure::Unauthenticated if context.has_token => (
            Kind::Token,
            "the token is unknown, expired or revoked: use another one (docs/operations/tokens.md)"
                .to_owned(),
        ),
        Failure::Unauthenticated if context.is_waiting => return,
        Failure::Unauthenticated => (
            Kind::Token,
            "a token is required: give one with --token-file or TALLYKEEP_TOKEN_FILE".to_owned(),
        ),
        Failure::Rejected(why) => (
            Kind::Token,
            format!(
                "the request is refused ({why}): see docs/operations/security.md#who-can-access-what"
            ),
        ),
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

fn disk(findings: &mut Findings, known: &Known<'_>) {
    if known.disk_hangs() {
        let message = "the disk hangs, so this node stores no writes: check the disk, or replace the \
            node (docs/operations/alerts.md#tallykeepsyncslow)";
        findings.add(Problem, Kind::Disk, Subject::Node(known.member.id), message);
    }
    let (severity, state) = match known.status.and_then(|status| status.disk) {
        None | Some(Disk::Ample) => return,
        Some(Disk::Filling) => (Warning, "is filling up"),
        Some(Disk::Low) => (Problem, "has less free space than its reserve"),
        Some(Disk::Full) => (Problem, "is full"),
    };
    let message = format!(
        "the disk {state}: enlarge it, or shorten the retention \
         (docs/operations/alerts.md#tallykeepdiskreservereached)"
    );
    findings.add(severity, Kind::Disk, Subject::Node(known.member.id), message);
}

fn clocks(findings: &mut Findings, probes: &[Probe], now_ms: u64) {
    // A node that is cut off knows no other clock, which says nothing new.
    let clocks = || probes.iter().filter(|probe| probe.is_ready()).filter_map(|probe| probe.clock);
    for clock in clocks() {
        for warning in clock.warnings() {
            findings.add(Warning, Kind::Clock, Subject::Node(clock.node), warning);
        }
    }
    let offset_ms = clocks().filter_map(|clock| Some(clock.majority_time?.abs_diff(now_ms))).min();
    if let Some(offset_ms) = offset_ms.filter(|ms| *ms > OWN_CLOCK_OFFSET_MS_MAX) {
        let message = format!(
            "this machine's clock differs from the nodes' by {}: correct the wrong one \
             (docs/operations/clock.md)",
            span(offset_ms)
        );
        findings.add(Warning, Kind::Clock, Subject::Cluster, message);
    }
}

fn certificates(findings: &mut Findings, cluster: &Cluster, now_ms: u64) {
    let mut check = |what: &str, not_after_ms: u64, advice: &str| {
        let severity = match not_after_ms.saturating_sub(now_ms) {
            ..EXPIRY_PROBLEM_MS => Problem,
            EXPIRY_PROBLEM_MS..EXPIRY_WARNING_MS => Warning,
            _ => return,
        };
        let expires = if not_after_ms < now_ms { "expired" } else { "expires" };
        let message = format!("{what} {expires} at {}: {advice}", time::show(not_after_ms));
        findings.add(severity, Kind::Certificate, Subject::Node(cluster.view.id), message);
    };
    for certificate in &cluster.certificates {
        let renew = "renew it (docs/operations/alerts.md#tallykeepcertificateexpires)";
        if !certificate.renews || certificate.not_after < now_ms {
            check("the certificate", certificate.not_after, renew);
        }
        if let Some(not_after_ms) = certificate.ca_not_after {
            check("the CA", not_after_ms, "replace it (docs/operations/tls.md#replace-the-ca)");
        }
    }
}

fn settings(findings: &mut Findings, cluster: &Cluster) {
    for warning in &cluster.settings_warnings {
        let message = format!("{warning}: see docs/operations/alerts.md#tallykeepsettingsdiffer");
        findings.add(Warning, Kind::Settings, Subject::Node(cluster.view.id), message);
    }
}

fn backups(findings: &mut Findings, members: &[Known<'_>], now_ms: u64) {
    // A member that has not answered may be the one with a schedule.
    let has_none = |known: &Known<'_>| known.cluster().is_some_and(|it| it.backups.is_none());
    if !members.is_empty() && members.iter().all(has_none) {
        let message = "no backups are scheduled: add [backups] to the nodes' files \
            (docs/operations/backup.md#scheduled-backups)";
        findings.add(Warning, Kind::Backup, Subject::Cluster, message);
    }
    for known in members {
        let Some(backups) = known.cluster().and_then(|it| it.backups.as_ref()) else { continue };
        let Backups { url, newest_time, interval_ms, error } = backups;
        // Backups are dated by the cluster's clock. One from the future would hide that no other is made.
        let now_ms = known.probe.and_then(|probe| probe.clock).map_or(now_ms, |clock| clock.time);
        let is_overdue = |ms: u64| now_ms.abs_diff(ms) > interval_ms.saturating_mul(2);
        let (severity, state) = match (*newest_time, error) {
            (Some(ms), _) if is_overdue(ms) => {
                (Problem, format!("the newest backup in {url} is overdue, from {}", time::show(ms)))
            }
            (Some(_), None) => continue,
            (Some(_), Some(_)) => (Warning, format!("the newest in {url} is not overdue yet")),
            (None, None) => (Warning, format!("there is no backup in {url} yet")),
            (None, Some(_)) => (Problem, format!("there is no backup in {url}")),
        };
        let advice = "see docs/operations/alerts.md#tallykeepbackupold";
        let message = match error {
            Some(error) => format!("the last backup has failed ({error}), and {state}: {advice}"),
            None if newest_time.is_none() => format!("{state}: wait a few minutes, then {advice}"),
            None => format!("{state}: {advice}"),
        };
        findings.add(severity, Kind::Backup, Subject::Node(known.member.id), message);
    }
}

fn witnesses(findings: &mut Findings, clusters: &[&Cluster]) {
    let mut by_name = BTreeMap::<&str, Vec<&Witness>>::new();
    for witness in clusters.iter().flat_map(|cluster| &cluster.witnesses) {
        by_name.entry(&witness.name).or_default().push(witness);
    }
    for (name, reports) in by_name {
        let failures = reports.iter().filter_map(|witness| witness.failure.as_ref());
        // It is enough that one node reaches a witness.
        let is_silent =
            reports.iter().all(|it| it.failure.is_some() || it.lag_ms > WITNESS_LAG_MS_MAX);
        let worst = failures.max_by_key(|failure| failure.outcome);
        let why = worst.map_or("it is not asked", |failure| &failure.reason);
        let (severity, message) = match worst.map(|failure| failure.outcome) {
            Some(WitnessOutcome::Conflict) => (
                Problem,
                format!(
                    "the ledger contradicts what the witness {name} has cosigned, so entries may have been \
                     removed: keep all data folders (docs/operations/alerts.md#tallykeepwitnessrefuses)"
                ),
            ),
            Some(WitnessOutcome::Refused) => (
                Warning,
                format!(
                    "the witness {name} refuses to cosign ({why}): see \
                     docs/operations/alerts.md#tallykeepwitnessrefuses"
                ),
            ),
            _ if is_silent => (
                Warning,
                format!(
                    "the witness {name} does not cosign ({why}): check that it runs, and that the nodes \
                     reach it (docs/operations/alerts.md#tallykeepwitnesssilent)"
                ),
            ),
            _ => continue,
        };
        findings.add(severity, Kind::Witness, Subject::Cluster, message);
    }
}

fn versions(findings: &mut Findings, members: &[Known<'_>]) {
    /// `A on node 1; B on nodes 2, 3`, if the members differ.
    fn mixed(members: &[Known<'_>], of: impl Fn(&Known<'_>) -> Option<String>) -> Option<String> {
        let mut ids = BTreeMap::<String, Vec<u64>>::new();
        for (version, known) in members.iter().filter_map(|known| Some((of(known)?, known))) {
            ids.entry(version).or_default().push(known.member.id);
        }
        let each: Vec<_> = ids.iter().map(|(it, ids)| format!("{it} on {}", nodes(ids))).collect();
        (each.len() > 1).then(|| each.join("; "))
    }
    let message = if let Some(each) = mixed(members, |it| Some(it.cluster()?.release.clone())) {
        format!("the nodes run different versions ({each}): finish the upgrade")
    } else if let Some(each) = mixed(members, |it| Some(it.status?.version_max?.to_string())) {
        format!(
            "the nodes support different command versions ({each}): finish the upgrade, and remove \
             version_max"
        )
    } else {
        return;
    };
    let message = format!("{message} (docs/operations/upgrade.md)");
    findings.add(Warning, Kind::Version, Subject::Cluster, message);
}

/// Such as `2h 5m`: in whole minutes, or in seconds below that.
fn span(ms: u64) -> String {
    let seconds = if ms < 60_000 { ms / 1000 } else { ms / 60_000 * 60 };
    humantime::format_duration(Duration::from_secs(seconds)).to_string()
}
