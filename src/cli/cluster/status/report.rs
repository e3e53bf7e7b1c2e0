//! What `tallykeep status` prints, as text or as JSON.

use std::fmt::{self, Display};

use serde::Serialize;

use tallykeep_api_types::{Disk, Role, Severity};

use crate::terminal::{columns, plain};

/// The state of a cluster.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Report {
    /// The members by id, then the other endpoints.
    pub(super) nodes: Vec<Row>,
    /// Problems first.
    pub(super) findings: Vec<Finding>,
    /// Whether the cluster goes on serving if any one node fails now. `None` if no node has shown the members.
    pub(super) can_lose_node: Option<bool>,
    /// The same as a sentence, with the reason.
    pub(super) summary: String,
}

/// A node. What is `None` is not known.
#[derive(Debug, Serialize)]
pub(super) struct Row {
    pub(super) endpoint: String,
    pub(super) id: Option<u64>,
    pub(super) role: Option<Role>,
    pub(super) term: Option<u64>,
    pub(super) applied: Option<u64>,
    pub(super) disk: Option<Disk>,
    pub(super) ready: Option<bool>,
}

/// Something that an operator should act on.
#[derive(Debug, Serialize)]
pub(super) struct Finding {
    pub(super) severity: Severity,
    /// A code for scripts: that of a node's finding, or one of this command's. docs/operations/inspect.md lists them.
    pub(super) kind: String,
    /// The nodes that it is about. Empty if it is about the cluster, or about `endpoints`.
    pub(super) nodes: Vec<u64>,
    /// The endpoints that it is about, if their nodes are not known.
    pub(super) endpoints: Vec<String>,
    /// One sentence: what is wrong, and what to do.
    pub(super) message: String,
}

impl Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fn cell(value: Option<impl ToString>) -> String {
            value.map_or("-".to_owned(), |value| plain(&value.to_string()).into_owned())
        }
        let heading = ["ENDPOINT", "NODE", "ROLE", "TERM", "APPLIED", "DISK", "READY"];
        let mut cells = vec![heading.map(String::from)];
        cells.extend(self.nodes.iter().map(|row| {
            [
                cell(Some(&row.endpoint)),
                cell(row.id),
                cell(row.role.map(Role::name)),
                cell(row.term),
                cell(row.applied),
                cell(row.disk.map(Disk::name)),
                cell(row.ready.map(|ready| if ready { "yes" } else { "no" })),
            ]
        }));
        writeln!(f, "{}", columns(&cells))?;
        for finding in &self.findings {
            writeln!(f, "{}", plain(&finding.to_string()))?;
        }
        writeln!(f, "{}", self.summary)
    }
}

impl Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self.severity {
            Severity::Warning => "warning: ",
            Severity::Problem => "problem: ",
        })?;
        let nodes = (!self.nodes.is_empty()).then(|| nodes(&self.nodes));
        let subjects: Vec<_> = nodes.into_iter().chain(self.endpoints.iter().cloned()).collect();
        if !subjects.is_empty() {
            write!(f, "{}: ", subjects.join(", "))?;
        }
        f.write_str(&self.message)
    }
}

/// `node 1`, or `nodes 1, 2`.
pub(super) fn nodes(ids: &[u64]) -> String {
    let listed: Vec<_> = ids.iter().map(u64::to_string).collect();
    format!("{} {}", if ids.len() == 1 { "node" } else { "nodes" }, listed.join(", "))
}
