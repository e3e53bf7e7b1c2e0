//! What `tallykeep status` prints, as text or as JSON.

use std::fmt::{self, Display};

use serde::Serialize;

use tallykeep_api_types::{Disk, FindingKind, Role, Severity};

use crate::cluster::site_loss::format_lag;
use crate::terminal::{format_optional, format_table, sanitize};

/// The state of a cluster.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Report {
    /// The members, sorted by id, followed by the other endpoints.
    pub(super) nodes: Vec<Row>,
    /// The findings, critical ones first.
    pub(super) findings: Vec<Finding>,
    /// Whether the cluster keeps serving if any one node fails now. `None` if no node has returned the member list.
    pub(super) can_lose_node: Option<bool>,
    /// A sentence that states whether the cluster can lose a node, and why.
    pub(super) summary: String,
    /// A sentence that states what the loss of all voters would lose. `None` if no node has returned the member list.
    pub(super) site_loss: Option<String>,
}

/// One node's row in the status table. `None` means unknown.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Row {
    pub(super) endpoint: String,
    pub(super) id: Option<u64>,
    pub(super) role: Option<Role>,
    pub(super) term: Option<u64>,
    pub(super) applied: Option<u64>,
    pub(super) disk: Option<Disk>,
    pub(super) ready: Option<bool>,
    pub(super) release: Option<String>,
    /// For a standby, the age of the oldest write that it lacks, in ms.
    pub(super) lag_ms: Option<u64>,
}

/// Something that an operator should act on.
#[derive(Debug, Serialize)]
pub(super) struct Finding {
    pub(super) severity: Severity,
    /// A machine-readable code, defined by the nodes or by this command. docs/operations/inspect.md lists all codes.
    pub(super) kind: String,
    /// The ids of the affected nodes. Empty if the finding concerns the whole cluster, or only endpoints whose nodes
    /// are unknown.
    pub(super) nodes: Vec<u64>,
    /// The affected endpoints, if their nodes are unknown.
    pub(super) endpoints: Vec<String>,
    /// One sentence: what is wrong, and what to do.
    pub(super) message: String,
}

impl Report {
    /// Whether any finding is of this kind.
    pub(super) fn contains(&self, kind: FindingKind) -> bool {
        self.findings.iter().any(|finding| finding.kind == kind.code())
    }
}

impl Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let heading = ["ENDPOINT", "NODE", "ROLE", "TERM", "APPLIED", "DISK", "READY", "RELEASE"];
        let rows = self.nodes.iter().map(|row| {
            [
                row.endpoint.clone(),
                format_optional(row.id),
                match (row.role, row.lag_ms) {
                    (Some(role), Some(lag_ms)) => {
                        format!("{}, lag {}", role.name(), format_lag(lag_ms))
                    }
                    (role, _) => format_optional(role.map(Role::name)),
                },
                format_optional(row.term),
                format_optional(row.applied),
                format_optional(row.disk.map(Disk::name)),
                format_optional(row.ready.map(|ready| if ready { "yes" } else { "no" })),
                format_optional(row.release.as_deref()),
            ]
        });
        writeln!(f, "{}", format_table(heading, rows))?;
        for finding in &self.findings {
            writeln!(f, "{}", sanitize(&finding.to_string()))?;
        }
        if let Some(site_loss) = &self.site_loss {
            writeln!(f, "{}", sanitize(site_loss))?;
        }
        writeln!(f, "{}", self.summary)
    }
}

impl Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self.severity {
            Severity::Warning => "warning: ",
            Severity::Critical => "critical: ",
        })?;
        let nodes = (!self.nodes.is_empty()).then(|| format_nodes(&self.nodes));
        let subjects: Vec<_> = nodes.into_iter().chain(self.endpoints.iter().cloned()).collect();
        if !subjects.is_empty() {
            write!(f, "{}: ", subjects.join(", "))?;
        }
        f.write_str(&self.message)
    }
}

/// Formats node ids as `node 1` or `nodes 1, 2`.
pub(super) fn format_nodes(ids: &[u64]) -> String {
    let listed: Vec<_> = ids.iter().map(u64::to_string).collect();
    format!("{} {}", if ids.len() == 1 { "node" } else { "nodes" }, listed.join(", "))
}
