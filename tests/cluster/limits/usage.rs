//! Tests usage statements through the public API.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};

use futures_util::future::join_all;
use reqwest::Method;
use serde_json::{Value, json};

use crate::support::{Api, Response, Setup, TestCluster, run, wait_until};

const USAGE_BINDING: &str = "binding=tallykeep.usage";

/// Stores a policy named `api` whose only limit is `limit`.
async fn put_policy(api: &Api, limit: Value) {
    api.put(1, "/admin/policies/api", &json!({"limits": [limit]})).await;
}

fn metered_limit(window_ms: u64) -> Value {
    json!({"name": "calls", "requests": 100, "windowMs": window_ms, "metered": true})
}

async fn charge(api: &Api, identifier: &str, cost: u64) {
    let body = json!({"type": "api", "identifier": identifier, "cost": cost}).to_string();
    assert_eq!(api.post(1, "/charge", body).await.status, 200);
}

/// Returns all billing periods that match `query`. It fetches two per page, to exercise the cursor.
pub(super) async fn periods(api: &Api, node: u64, query: &str) -> Vec<Value> {
    let (mut all, mut cursor) = (Vec::new(), String::new());
    loop {
        let response = api.get(node, &format!("/usage?limit=2&{query}{cursor}")).await;
        assert_eq!(response.status, 200, "{}", response.text());
        let page = response.json();
        all.extend(page["periods"].as_array().unwrap().iter().cloned());
        let Some(next) = page["cursor"].as_str() else { return all };
        cursor = format!("&cursor={next}");
    }
}

async fn wait_until_periods_close(api: &Api, node: u64) -> Vec<Value> {
    wait_until("all periods are closed", async || {
        match &periods(api, node, "status=open").await[..] {
            [] => Ok(()),
            open => Err(format!("{open:?}")),
        }
    })
    .await;
    periods(api, node, "").await
}

/// Sends a request to each node in turn until one responds with a status below 500. Every attempt
/// uses the idempotency key `key`.
async fn retry_until_decided(api: &Api, path: &str, key: &str, body: Value) -> Response {
    let mut nodes = api.ids().cycle();
    wait_until(path, async || {
        let request =
            api.request(Method::POST, nodes.next().unwrap(), path).header("Idempotency-Key", key);
        match Response::fetch(request.body(body.to_string())).await {
            Ok(response) if response.status < 500 => Ok(response),
            Ok(response) => Err(response.text()),
            Err(error) => Err(error.to_string()),
        }
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn usage_statements_match_acknowledged_usage_across_leader_failures() {
    let mut cluster = TestCluster::start().await;
    let api = cluster.api().clone();
    put_policy(&api, metered_limit(1000)).await;
    let should_stop = AtomicBool::new(false);
    let client = async |number: u64| {
        let (identifier, mut acknowledged) = (format!("c{}", number % 3), 0);
        for round in (0_u64..).take_while(|_| !should_stop.load(Ordering::Relaxed)) {
            let (key, cost) = (format!("{number}-{round}"), 1 + round % 7);
            let body = json!({"type": "api", "identifier": identifier, "cost": cost});
            let path = ["/check", "/check", "/reserve", "/charge"][round as usize % 4];
            let response = retry_until_decided(&api, path, &key, body).await;
            assert!([200, 429].contains(&response.status), "{}", response.text());
            if let Some(id) = response.json()["reservation"].as_str() {
                let commit = format!("/reservations/{id}/commit");
                assert_eq!(
                    retry_until_decided(&api, &commit, &key, json!({"cost": 3})).await.status,
                    200
                );
                acknowledged += 3;
            } else if response.status == 200 {
                acknowledged += cost;
            }
        }
        (identifier, acknowledged)
    };
    let faults = async {
        for _ in 0..3 {
            let before = periods(&api, 1, "status=closed").await.len();
            wait_until("a period ends", async || {
                let has_grown = periods(&api, 1, "status=closed").await.len() > before;
                has_grown.then_some(()).ok_or(String::new())
            })
            .await;
            let leader = cluster.leader().await;
            cluster.kill(leader);
            cluster.leader().await;
            cluster.start_node(leader).await;
        }
        should_stop.store(true, Ordering::Relaxed);
    };
    let (clients, ()) = tokio::join!(join_all((0..6).map(client)), faults);
    let mut acknowledged = BTreeMap::<String, u64>::new();
    clients
        .into_iter()
        .for_each(|(identifier, cost)| *acknowledged.entry(identifier).or_default() += cost);
    for node in cluster.ids() {
        let (mut billed, mut seen) = (BTreeMap::<String, u64>::new(), BTreeSet::new());
        for period in wait_until_periods_close(&api, node).await {
            let identifier = period["identifier"].as_str().unwrap().to_owned();
            assert!(
                seen.insert((identifier.clone(), period["startTime"].as_u64())),
                "duplicate period: {period}"
            );
            *billed.entry(identifier).or_default() += period["total"].as_u64().unwrap();
        }
        assert_eq!(billed, acknowledged);
    }
    cluster.assert_equal_state().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn usage_can_be_filtered_by_identifier_and_by_percent_used() {
    let cluster = TestCluster::start_as(Setup { nodes: 1, tokens: true, ..Setup::default() }).await;
    let api = cluster.api();
    put_policy(api, metered_limit(3_600_000)).await;
    for (identifier, cost) in [("a", 79), ("b", 80), ("=c", 150), ("d", 1), ("e", 1)] {
        charge(api, identifier, cost).await;
    }
    let find_totals = async |query| -> Vec<_> {
        periods(api, 1, query)
            .await
            .iter()
            .map(|period| format!("{}:{}", period["identifier"].as_str().unwrap(), period["total"]))
            .collect()
    };
    assert_eq!(find_totals("").await, ["=c:150", "a:79", "b:80", "d:1", "e:1"]);
    assert_eq!(find_totals("minPercent=80").await, ["=c:150", "b:80"]);
    assert_eq!(find_totals("identifier=b").await, ["b:80"]);
    assert_eq!(find_totals("identifier=b&type=api").await, ["b:80"]);
    for query in ["identifier=c", "type=other", "status=closed", "endTime=5"] {
        assert_eq!(find_totals(query).await, [""; 0], "{query}");
    }
    let csv = api.get(1, "/usage?format=csv").await.text();
    assert!(csv.lines().count() == 6 && csv.contains("\r\napi,'=c,calls,"), "{csv}");
    for bad in [
        "status=all",
        "minPercent=x",
        "limit=0",
        "cursor=00",
        "format=csv&limit=5",
        "user=a",
        "endTime=253402300800000",
    ] {
        assert_eq!(api.get(1, &format!("/usage?{bad}")).await.status, 400, "{bad}");
    }

    let new = json!({"name": "b", "scopes": ["read"], "namePrefixes": ["api:b", "2"]});
    let created = api.post(1, "/admin/tokens", new.to_string()).await.json();
    let limited = api.with_token(created["token"].as_str());
    assert_eq!(periods(&limited, 1, "type=api&identifier=b").await.len(), 1);
    limited
        .post(1, "/do/tallykeep.usage/name/2027-01-01/query", "{}")
        .await
        .problem(403, "name_not_allowed");
    for other in ["", "type=api", "identifier=b", "type=api&identifier=a"] {
        limited.get(1, &format!("/usage?{other}")).await.problem(403, "name_not_allowed");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn identifier_prefix_selects_open_and_closed_periods_that_the_token_allows() {
    let cluster = TestCluster::start_as(Setup { nodes: 1, tokens: true, ..Setup::default() }).await;
    let api = cluster.api();
    // JSON escapes the quotation mark in a statement.
    let selected = ["acme/", "acme/\"é", "acme/a", "acme/b", "acme/c"];
    let others = ["acme", "acme2/a", "a/acme/", "z/acme/", "Acme/a"];
    let new = json!({"name": "acme", "scopes": ["read"], "namePrefixes": ["api:acme/"]});
    let created = api.post(1, "/admin/tokens", new.to_string()).await.json();
    let limited = api.with_token(created["token"].as_str());

    for (status, window_ms) in [("closed", 1000), ("open", 3_600_000)] {
        let policy = json!({"limits": [metered_limit(window_ms)]});
        api.put(1, "/admin/policies/api?confirm=true", &policy).await;
        for (identifier, other) in selected.into_iter().zip(others) {
            charge(api, identifier, 1).await;
            charge(api, other, 1).await;
        }
        if status == "closed" {
            wait_until_periods_close(api, 1).await;
        }
        for (reader, query, expected) in [
            (api, "identifierPrefix=acme/", &selected[..]),
            (api, "identifierPrefix=acme/x", &[]),
            (api, "identifierPrefix=acme/&identifier=z/acme/", &[]),
            (&limited, "type=api&identifierPrefix=acme/", &selected),
            (&limited, "type=api&identifierPrefix=acme/%22", &["acme/\"é"]),
            (&limited, "type=api&identifierPrefix=a&identifier=acme/a", &["acme/a"]),
        ] {
            let found = periods(reader, 1, &format!("status={status}&{query}")).await;
            let mut found: Vec<_> =
                found.iter().map(|period| period["identifier"].as_str().unwrap()).collect();
            found.sort_unstable();
            assert_eq!(found, expected, "{status}: {query}");
        }
    }
    assert_eq!(periods(api, 1, "identifierPrefix=acme/").await.len(), 2 * selected.len());

    for query in [
        "identifierPrefix=acme/",
        "type=api&identifierPrefix=acme",
        "type=web&identifierPrefix=acme/",
        "type=api&identifierPrefix=acme/&identifier=acme",
    ] {
        limited.get(1, &format!("/usage?{query}")).await.problem(403, "name_not_allowed");
    }
    api.get(1, "/usage?identifierPrefix=").await.problem(400, "invalid_parameter");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn usage_is_escaped_for_spreadsheets_only_in_csv_and_only_by_default() {
    let cluster = TestCluster::start_single().await;
    let api = cluster.api();
    put_policy(api, metered_limit(3_600_000)).await;
    charge(api, "+1555", 1).await;
    charge(api, "x;=1+1;", 1).await;

    let csv = api.get(1, "/usage?format=csv").await.text();
    assert!(csv.contains(",'+1555,") && csv.contains(",\"x;=1+1;\","), "{csv}");
    assert_eq!(cluster.command_ok("usage --format csv").await, csv);

    let unchanged = csv.replace("'+", "+");
    assert_eq!(api.get(1, "/usage?format=csv&csvEscape=none").await.text(), unchanged);
    assert_eq!(cluster.command_ok("usage --format csv --csv-escape none").await, unchanged);

    let table = cluster.command_ok("usage --by-day --identifier-prefix +1").await;
    assert!(table.contains(" +1555 ") && table.lines().count() == 2, "{table}");
}

/// A soft limit admits requests even after it is used up. Those requests must still be counted for
/// billing.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn usage_beyond_an_exhausted_soft_limit_is_metered() {
    let cluster = TestCluster::start_single().await;
    let api = cluster.api();
    put_policy(api, metered_limit(3_600_000)).await;
    let check = async |identifier: &str, cost: u64| {
        let body = json!({"type": "api", "identifier": identifier, "cost": cost});
        api.post(1, "/check", body.to_string()).await.status
    };
    let mut soft = metered_limit(3_600_000);
    soft["soft"] = json!(true);
    let terms = json!({"type": "api", "identifier": "a", "overrides": {"calls": {"soft": true}}});
    for (identifier, method, path, change) in [
        ("a", Method::POST, "/terms", terms),
        ("b", Method::PUT, "/admin/policies/api", json!({"limits": [soft]})),
    ] {
        assert_eq!([check(identifier, 100).await, check(identifier, 1).await], [200, 429]);
        assert_eq!(api.send(method, 1, path, change.to_string()).await.status, 200);
        for _ in 0..5 {
            assert_eq!(check(identifier, 1).await, 200);
        }
        let period = &periods(api, 1, &format!("identifier={identifier}")).await[0];
        assert_eq!([&period["total"], &period["overage"]], [105, 5]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn usage_is_recorded_for_a_metered_policy_defined_in_the_configuration_file() {
    let policy = "policies = [{ type = \"api\", limits = [\"calls=5/month,metered\"] }]";
    let cluster = TestCluster::start_as(Setup::single(policy)).await;
    charge(cluster.api(), "a", 1).await;
    assert_eq!(periods(cluster.api(), 1, "").await[0]["total"], 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_cannot_write_to_the_usage_log() {
    let cluster = TestCluster::start_single().await;
    let (api, entry) = (cluster.api(), json!({"type": "api", "action": "statement"}));
    for (path, body) in [("log", entry.clone()), ("log/batch", json!({"entries": [entry]}))] {
        for path in [
            format!("/{path}?{USAGE_BINDING}"),
            format!("/do/tallykeep.usage/name/2027-01-01/{path}"),
        ] {
            api.post(1, &path, body.to_string()).await.problem(403, "protected_object");
        }
    }
    let check = json!({"identifier": "a", "config": metered_limit(1000)}).to_string();
    api.post(1, "/check", check.clone()).await.problem(400, "invalid_field");
    assert_eq!(api.post(1, &format!("/check?{USAGE_BINDING}"), check).await.status, 404);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn usage_log_has_a_retention_setting_separate_from_audit_logs() {
    let cluster = TestCluster::start_as(Setup::single("retention = \"1s\"")).await;
    let api = cluster.api();
    let command = async |line: &str| {
        let mut arguments: Vec<_> = line.split(' ').collect();
        if arguments[0] != "verify" {
            arguments.extend(["--endpoint", api.url(1)]);
        }
        let (code, printed, stderr) = run(&arguments).output().await;
        (code, printed + &stderr)
    };
    let wait_until_empty = async |path: &str| {
        wait_until("the entries expire", async || {
            let page = api.post(1, path, "{}").await.json();
            if page["count"] == 0 { Ok(()) } else { Err(page.to_string()) }
        })
        .await;
    };
    put_policy(api, metered_limit(1000)).await;
    charge(api, "a", 5).await;
    assert_eq!(wait_until_periods_close(api, 1).await.len(), 1);
    api.log(1, json!({"type": "t", "action": "a"}).to_string()).await;
    wait_until_empty("/query").await;
    assert_eq!(
        wait_until_periods_close(api, 1).await.len(),
        1,
        "the statement outlives a newer audit entry"
    );

    let (code, printed) = command("settings set --usage-retention 2s").await;
    assert!(code != Some(0) && printed.contains("Usage statements will be deleted"), "{printed}");
    assert_eq!(command("settings set --usage-retention 2s --retention 1h --yes").await.0, Some(0));
    wait_until_empty(&format!("/query?{USAGE_BINDING}")).await;
    assert!(command("usage").await.1.contains("have expired"));
    assert!(!command("usage --since 2099-01-01").await.1.contains("have expired"));

    let dir = cluster.dir().display();
    std::fs::write(cluster.dir().join("policy"), api.get(1, "/ledger/tlog/policy").await.text())
        .unwrap();
    assert_eq!(command(&format!("export --bundle {dir}/ledger")).await.0, Some(0));
    let (code, printed) =
        command(&format!("verify --trust-policy {dir}/policy {dir}/ledger")).await;
    assert!(code == Some(0) && printed.contains("the usage retention was shortened"), "{printed}");

    assert_eq!(command("settings set --lock-retention --yes").await.0, Some(0));
    let (code, printed) = command("settings set --usage-retention 1s --yes").await;
    assert!(code != Some(0) && printed.contains("locked"), "{printed}");
    let (code, printed) =
        command("settings set --binding tallykeep.usage --objects-max 1 --yes").await;
    assert!(code != Some(0) && printed.contains("only the nodes write to it"), "{printed}");
}

#[tokio::test]
async fn recreated_policy_does_not_report_continuing_usage_as_starting_from_zero() {
    let cluster = TestCluster::start_single().await;
    let api = cluster.api();
    let put = "policy put api calls=100/300days,metered";
    let (_, _, notice) = cluster.command(put).await;
    assert_eq!(notice, "");
    charge(api, "heidi", 30).await;

    cluster.command_ok("policy delete api --yes").await;
    let (code, _, notice) = cluster.command(put).await;
    let check = json!({"type": "api", "identifier": "heidi"}).to_string();
    assert_eq!(api.post(1, "/check", check).await.json()["remaining"], 69);
    assert_eq!((code, notice.as_str()), (Some(0), ""));
}

#[tokio::test]
async fn open_periods_show_the_current_allowance_of_each_customer() {
    let cluster = TestCluster::start_single().await;
    let api = cluster.api();
    put_policy(api, metered_limit(400 * 24 * 3_600_000)).await;
    cluster.command_ok("plans put api pro calls=500").await;
    for (identifier, mut terms) in [
        ("a", json!({"plan": "pro"})),
        ("b", json!({"plan": "pro", "overrides": {"calls": {"requests": 7}}})),
        ("c", json!({"plan": "pro"})),
        ("d", json!({"overrides": {"calls": {"requests": 8}}})),
    ] {
        charge(api, identifier, 1).await;
        (terms["type"], terms["identifier"]) = ("api".into(), identifier.into());
        assert_eq!(api.post(1, "/terms", terms.to_string()).await.status, 200);
    }
    charge(api, "e", 1).await;
    let page = api.get_json(1, "/usage?status=open").await;
    let allowances = page["periods"].as_array().unwrap().iter().map(|period| &period["allowance"]);
    assert_eq!(Vec::from_iter(allowances), [500, 7, 500, 8, 100]);
}
