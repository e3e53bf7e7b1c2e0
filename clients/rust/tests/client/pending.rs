//! Tests what a process leaves in its log if it is killed during an outage. The lines concern the whole process, so each
//! test runs a copy of itself as the application. That copy has no logger, and writes to standard error.

use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use serde_json::{Value, json};
use tallykeep_client::{Check, Client, Cost, Fallback, NewEntry, OnExpiry};
use tempfile::NamedTempFile;

use crate::fake::{FakeNode, ReceivedRequest, Reply, dead_endpoint, problem};
use crate::reservations::{LONG, accept};
use crate::wait::wait_for;

const ENDPOINTS_VARIABLE: &str = "PENDING_TEST_ENDPOINTS";

/// A copy of the current test. Dropping it kills it.
struct Application {
    process: Child,
    log: NamedTempFile,
}

impl Application {
    fn start(endpoints: &[&str]) -> Self {
        let log = NamedTempFile::new().unwrap();
        let process = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", std::thread::current().name().unwrap()])
            .env(ENDPOINTS_VARIABLE, endpoints.join(","))
            .stdout(Stdio::null())
            .stderr(log.reopen().unwrap())
            .spawn()
            .unwrap();
        Self { process, log }
    }

    fn read_lines(&self) -> Vec<String> {
        std::fs::read_to_string(self.log.path()).unwrap().lines().map(str::to_owned).collect()
    }

    fn list_pending(&self, kind: &str) -> Vec<Value> {
        let (lines, prefix) = (self.read_lines(), format!("tallykeep: pending {kind}: "));
        let found = lines.iter().filter_map(|line| line.strip_prefix(&prefix));
        found.map(|json| serde_json::from_str(json).unwrap()).collect()
    }

    async fn wait_for_exit(&mut self) {
        wait_for("the application exits", async || self.process.try_wait().unwrap().is_some())
            .await;
        assert!(self.process.wait().unwrap().success(), "{:?}", self.read_lines());
    }
}

impl Drop for Application {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Returns a client if this process is the application.
fn connect_as_application() -> Option<Client> {
    let endpoints = std::env::var(ENDPOINTS_VARIABLE).ok()?;
    let builder = Client::builder(endpoints.split(',')).timeout(LONG);
    Some(builder.fallback(Fallback::Allow).build().unwrap())
}

fn acknowledge(request: &ReceivedRequest) -> Reply {
    let body = match request.path.as_str() {
        "/log/batch" => {
            let results = vec![json!({"status": 200, "id": "1"}); request.items("entries").len()];
            json!({"results": results}).to_string()
        }
        _ => accept(request),
    };
    Reply::Complete(200, String::new(), body)
}

fn fail(code: &str) -> Reply {
    problem(503, code, "retry-after: 3600\r\n")
}

fn sum_costs(charges: &[Value]) -> u64 {
    charges.iter().map(|one| one["cost"].as_u64().unwrap()).sum()
}

#[tokio::test]
async fn work_of_an_outage_is_logged_once_as_pending_and_still_delivered() {
    if let Some(client) = connect_as_application() {
        client.log_in_background(&NewEntry::new("t", "buffered"));
        // The response is lost, so this usage must wait for the release of the cluster's copy.
        let reserved = client.reserve(Check::new("a", "api"), LONG, OnExpiry::Charge).await;
        reserved.unwrap().reservation.unwrap().commit(Cost::All(500)).await.unwrap();
        client.reservation("job").commit(Cost::All(7)).await.unwrap_err();
        for _ in 0..30 {
            assert!(client.check(Check::new("a", "api").cost(2)).await.unwrap().allowed);
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        client.log_in_background(&NewEntry::new("t", "added"));
        assert!(client.flush().await);
        client.log_in_background(&NewEntry::new("t", "afterwards")).await.unwrap().unwrap();
        return;
    }
    let is_up = Arc::new(AtomicBool::new(false));
    let node = FakeNode::start({
        let is_up = Arc::clone(&is_up);
        move |_, request| match request.path.as_str() {
            "/check/batch" => fail("no_leader"),
            _ if is_up.load(Ordering::SeqCst) => acknowledge(request),
            "/reserve/batch" => fail("unknown_outcome"),
            _ => fail("no_leader"),
        }
    })
    .await;
    let mut application = Application::start(&[&node.endpoint]);
    let is_logged = async || sum_costs(&application.list_pending("charge")) >= 560;
    wait_for("the usage is logged", is_logged).await;
    let failed = node.requests().len();
    is_up.store(true, Ordering::SeqCst);
    application.wait_for_exit().await;

    let delivered = |path: &str, name: &str| -> Vec<Value> {
        let requests = node.requests().into_iter().skip(failed).filter(|one| one.path == path);
        requests.flat_map(|one| one.items(name)).collect()
    };
    let entries = application.list_pending("entry");
    assert_eq!(Vec::from_iter(entries.iter().map(|one| &one["action"])), ["buffered", "added"]);
    assert!(entries.iter().all(|one| delivered("/log/batch", "entries").contains(one)));
    let charges = application.list_pending("charge");
    assert!(charges.len() < 30, "the charges are sums");
    assert_eq!([sum_costs(&charges), sum_costs(&delivered("/charge/batch", "charges"))], [560; 2]);
    let commit = json!({"reservation": "job", "action": "commit", "cost": 7});
    assert!(delivered("/settle/batch", "settlements").contains(&commit));
    assert_eq!(application.list_pending("commit"), [commit]);
    let lines = application.read_lines();
    for (singular, plural) in [("entry", "entries"), ("charge", "charges"), ("commit", "commits")] {
        let last = lines.iter().rfind(|line| line.contains(singular) || line.contains(plural));
        assert_eq!(last.unwrap(), &format!("tallykeep: no {plural} are pending"));
    }
}

#[tokio::test]
async fn entry_is_in_the_log_of_a_process_that_is_killed_before_any_task_runs() {
    if let Some(client) = connect_as_application() {
        client.log_in_background(&NewEntry::new("t", "first"));
        // The node accepts this entry only once the first one is resent, and so has failed.
        while client.log(&NewEntry::new("t", "direct")).await.is_err() {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        for _ in 0..200 {
            client.log_in_background(&NewEntry::new("t", "later"));
        }
        // This blocks the runtime's only thread.
        std::thread::sleep(LONG);
        return;
    }
    let rounds = AtomicUsize::new(0);
    let node = FakeNode::start(move |_, request| {
        let is_direct = request.body.contains("direct");
        match rounds.fetch_add(usize::from(!is_direct), Ordering::SeqCst) {
            2.. if is_direct => acknowledge(request),
            _ => fail("no_leader"),
        }
    })
    .await;
    let mut application = Application::start(&[&node.endpoint]);
    wait_for("all are logged", async || application.read_lines().len() >= 201).await;
    application.process.kill().unwrap();
    assert_eq!(application.list_pending("entry").len(), 201);
}

#[tokio::test]
async fn entry_that_is_given_up_gets_a_plain_line_after_its_pending_one() {
    if let Some(client) = connect_as_application() {
        assert_eq!(client.log_in_background(&NewEntry::new("t", "a")).await.unwrap(), None);
        return;
    }
    let reply = |index| if index == 0 { fail("no_leader") } else { problem(403, "forbidden", "") };
    let node = FakeNode::start(move |index, _| reply(index)).await;
    let mut application = Application::start(&[&node.endpoint]);
    application.wait_for_exit().await;
    let lines = application.read_lines();
    let entry = &lines[1];
    assert_eq!(
        serde_json::from_str::<Value>(entry).unwrap(),
        node.requests()[0].items("entries")[0]
    );
    let pending = format!("tallykeep: pending entry: {entry}");
    assert_eq!(lines, [&pending, entry, "tallykeep: no entries are pending"]);
}

#[tokio::test]
async fn failover_marks_nothing_as_pending() {
    if let Some(client) = connect_as_application() {
        client.log_in_background(&NewEntry::new("t", "a")).await.unwrap().unwrap();
        client.reservation("job").commit(None).await.unwrap();
        return;
    }
    let node = FakeNode::start(|_, request| acknowledge(request)).await;
    let mut application = Application::start(&[&dead_endpoint().await, &node.endpoint]);
    application.wait_for_exit().await;
    assert_eq!((application.read_lines().len(), node.requests().len()), (0, 2));
}
