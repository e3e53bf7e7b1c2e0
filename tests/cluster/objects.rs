//! Tests the endpoints and commands with which operators inspect limiters and audit logs.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use crate::support::{Api, TestCluster, check_body, run};

const WINDOW_MS: u64 = 3_600_000;

/// Returns the body of a check with an inline limit.
fn typed_check_body(identifier: &str, type_: Option<&str>, requests: u64) -> String {
    let config = json!({"requests": requests, "windowMs": WINDOW_MS});
    json!({"identifier": identifier, "type": type_, "config": config}).to_string()
}

/// Percent-encodes every byte of `text`.
fn percent_encode(text: &str) -> String {
    text.bytes().map(|byte| format!("%{byte:02X}")).collect()
}

/// Returns all objects that match `query`, following the cursor through every page.
async fn list_objects(api: &Api, query: &str) -> Vec<Value> {
    let (mut all, mut cursor) = (Vec::new(), None::<String>);
    loop {
        let from = cursor.map(|cursor| format!("&cursor={cursor}")).unwrap_or_default();
        let page = api.get_json(1, &format!("/admin/objects?{query}{from}")).await;
        all.extend(page["objects"].as_array().expect("objects").iter().cloned());
        cursor = page["cursor"].as_str().map(str::to_owned);
        if cursor.is_none() {
            return all;
        }
    }
}

fn names(objects: &[Value]) -> BTreeSet<String> {
    objects.iter().filter_map(|object| object["name"].as_str()).map(str::to_owned).collect()
}

#[tokio::test]
async fn objects_are_listed_by_prefix_page_by_page() {
    let cluster = TestCluster::start_single().await;
    let api = cluster.api().clone();
    let unusual_names = ["100%", "a/b c", "ü:日本", "::1", "wix", "wix:", "é?&#+"];
    let mut expected: BTreeSet<String> =
        unusual_names.iter().map(|name| (*name).to_owned()).collect();
    for name in unusual_names {
        let path = format!("/do/RATE_LIMITER/name/{}/check", percent_encode(name));
        api.post(1, &path, check_body(name, 5, WINDOW_MS)).await.assert_allowed(5, 4);
    }
    for number in 0..40_u64 {
        let identifier = format!("10.0.0.{number}");
        let body = typed_check_body(&identifier, Some("wix"), 5);
        api.post(1, "/check", body).await.assert_allowed(5, 4);
        expected.insert(format!("wix:{identifier}"));
    }
    let all = list_objects(&api, "binding=RATE_LIMITER&limit=7").await;
    let ids: Vec<_> = all.iter().map(|object| object["id"].as_str().expect("an id")).collect();
    assert!(ids.is_sorted() && ids.iter().collect::<BTreeSet<_>>().len() == ids.len());
    assert!(names(&all).is_superset(&expected), "{:?}", names(&all));
    for object in &all {
        assert_eq!(
            (&object["binding"], &object["class"]),
            (&json!("RATE_LIMITER"), &json!("RateLimiter"))
        );
        assert_eq!(object["keys"], 1);
        assert!(object["bytes"].as_u64().expect("bytes") > 30, "{object}");
        assert!(
            object["alarmTime"].as_u64().expect("a time") > crate::support::now_ms(),
            "{object}"
        );
    }

    for prefix in ["wix:", "wix", "100%", "a/", "ü:", ":", "é?&#+", "nobody"] {
        let query = format!("binding=RATE_LIMITER&limit=9&prefix={}", percent_encode(prefix));
        let found = names(&list_objects(&api, &query).await);
        let wanted = expected.iter().filter(|name| name.starts_with(prefix)).cloned();
        assert_eq!(found, wanted.collect(), "{prefix}");
    }

    for (query, code) in [
        ("", "invalid_parameter"),
        ("binding=RATE_LIMITER&limit=0", "invalid_parameter"),
        ("binding=RATE_LIMITER&limit=1001", "invalid_parameter"),
        ("binding=RATE_LIMITER&limt=1", "invalid_parameter"),
        ("binding=RATE_LIMITER&cursor=00", "bad_cursor"),
        ("binding=RATE_LIMITER&prefix=%zz", "invalid_parameter"),
    ] {
        api.get(1, &format!("/admin/objects?{query}")).await.problem(400, code);
    }
    api.get(1, "/admin/objects?binding=NONE").await.problem(404, "not_found");
}

/// Inspects several kinds of limiters and an audit log, by name and by id, on every node.
#[tokio::test]
async fn object_inspection_returns_the_stored_contents() {
    let cluster = TestCluster::start().await;
    let api = cluster.api();
    api.post(1, "/check", typed_check_body("u", Some("wix"), 5)).await.assert_allowed(5, 4);
    let path = "/admin/objects/RATE_LIMITER/name/wix%3Au";
    let contents = api.get_json(2, path).await;
    let id = contents["id"].as_str().expect("an id").to_owned();
    assert_eq!((&contents["name"], &contents["keys"]), (&json!("wix:u"), &json!(1)));
    let start = contents["storage"][0]["value"]["windowStart"].as_u64().expect("a time");
    let row =
        |count| json!([{"key": "ratelimit:u", "value": {"count": count, "windowStart": start}}]);
    assert_eq!((&contents["storage"], &contents["cursor"]), (&row(1), &Value::Null));
    // Every admitted check must be visible immediately when any node inspects the limiter.
    for count in 2..=5 {
        api.post(count % 3 + 1, "/check", typed_check_body("u", Some("wix"), 5))
            .await
            .assert_allowed(5, 5 - count);
        for node in api.ids() {
            let contents =
                api.get_json(node, &format!("/admin/objects/RATE_LIMITER/id/{id}")).await;
            assert_eq!((&contents["storage"], &contents["name"]), (&row(count), &json!("wix:u")));
        }
    }

    // Write to the limiter `secret` by its id instead of its name. The cluster never stores the
    // name, so the limiter is listed with `name: null`.
    let contents = api.get_json(1, "/admin/limiters/RATE_LIMITER/name/secret").await;
    let secret = contents["id"].as_str().expect("an id").to_owned();
    let by_id = format!("/do/RATE_LIMITER/id/{secret}/check");
    for identifier in ["b", "a", "é"] {
        api.post(3, &by_id, check_body(identifier, 5, WINDOW_MS)).await.assert_allowed(5, 4);
    }
    let list = api.get_json(2, "/admin/objects?binding=RATE_LIMITER").await;
    let objects = list["objects"].as_array().expect("objects");
    let unnamed = objects.iter().find(|object| object["id"] == json!(secret)).expect("listed");
    assert_eq!((&unnamed["name"], &unnamed["keys"]), (&Value::Null, &json!(3)));
    // The size is 64 bytes per key plus the UTF-8 bytes of the identifiers.
    assert_eq!((&unnamed["bytes"], &unnamed["alarmTime"]), (&json!(3 * 64 + 4), &Value::Null));
    let (mut keys, mut cursor) = (Vec::new(), String::new());
    for node in api.ids() {
        let path = format!("/admin/objects/RATE_LIMITER/id/{secret}?limit=1{cursor}");
        let contents = api.get_json(node, &path).await;
        assert!(contents["bytes"].is_u64() && contents["alarmTime"].is_u64(), "{contents}");
        keys.push(contents["storage"][0]["key"].as_str().expect("a key").to_owned());
        cursor = match contents["cursor"].as_str() {
            Some(cursor) => format!("&cursor={cursor}"),
            None => String::new(),
        };
    }
    assert_eq!(
        (keys.join(" "), cursor),
        ("ratelimit:a ratelimit:b ratelimit:é".into(), String::new())
    );

    // Inspecting an audit log object returns its entries as they were logged.
    let entry = api.log_at(2, "/do/AUDIT_LOGGER/name/a/log", r#"{"type":"t","action":"a"}"#).await;
    let contents = api.get_json(3, "/admin/objects/AUDIT_LOGGER/name/a").await;
    let stored = &contents["storage"][0];
    assert_eq!(stored["key"], format!("log:{}:{entry}", stored["value"]["timestamp"]));

    api.get(1, "/admin/objects/RATE_LIMITER/name/nobody").await.problem(404, "not_found");
    api.get(1, "/admin/objects/NONE/name/u").await.problem(404, "not_found");
    api.get(1, "/admin/objects/RATE_LIMITER/id/00").await.problem(400, "invalid_parameter");
    api.get(1, &format!("/admin/objects/AUDIT_LOGGER/id/{id}")).await.problem(400, "foreign_id");
    let bindings = api.get_json(1, "/admin/bindings").await;
    assert_eq!(bindings["bindings"][0]["objects"], 2);
    assert!(bindings["bindings"][1]["bytes"].as_u64().expect("bytes") > 50);
}

/// Also checks that inspecting a limiter does not count as a request against its limit.
#[tokio::test]
async fn limiter_inspection_reports_the_same_remaining_count_and_reset_time_as_the_last_check() {
    let cluster = TestCluster::start().await;
    let api = cluster.api().clone();
    api.put(1, "/admin/policies/wix", &json!({"limits": {"requests": 3, "windowMs": WINDOW_MS}}))
        .await;
    let path = "/admin/limiters/RATE_LIMITER/name/wix%3A%3A%3A1";
    assert_eq!(api.get_json(3, path).await["limits"], json!([]));
    let body = json!({"identifier": "::1", "type": "wix"}).to_string();
    for remaining in (0..3_u64).rev() {
        let reset_ms =
            api.post(remaining % 3 + 1, "/check", body.clone()).await.assert_allowed(3, remaining);
        for node in api.ids() {
            for _ in 0..2 {
                let state = api.get_json(node, path).await;
                let counted = json!({"name": null, "algorithm": "fixed-window", "count": 3 - remaining,
                    "rule": "3/1h", "resetTime": reset_ms, "limit": 3, "remaining": remaining});
                assert_eq!(state["limits"], json!([counted]));
                assert_eq!((&state["identifier"], &state["type"]), (&json!("::1"), &json!("wix")));
            }
        }
    }
    // This check passes its limit in the request, and the cluster does not store such limits.
    // Inspecting the limiter therefore shows the count and the reset time, but `limit` is null.
    let reset_ms =
        api.post(1, "/check", typed_check_body("own", Some("gamma"), 9)).await.assert_allowed(9, 8);
    let state = api.get_json(2, "/admin/limiters/RATE_LIMITER/name/gamma%3Aown").await;
    let counted = &state["limits"][0];
    assert_eq!((&counted["count"], &counted["limit"]), (&json!(1), &Value::Null));
    assert_eq!(counted["resetTime"], reset_ms);
    let reset = json!({"identifier": "own", "type": "gamma"}).to_string();
    assert_eq!(api.post(3, "/reset", reset).await.status, 200);
    let state = api.get_json(2, "/admin/limiters/RATE_LIMITER/name/gamma%3Aown").await;
    assert_eq!(state["limits"], json!([]));
    api.get(1, "/admin/limiters/AUDIT_LOGGER/name/2024-01-15").await.problem(404, "not_found");
}

/// Each node counts only the checks that it denied itself, so `objects top` must include all nodes, even if it
/// knows only one.
#[tokio::test]
async fn top_command_sums_the_denial_counts_of_all_nodes() {
    let cluster = TestCluster::start().await;
    let api = cluster.api();
    for node in api.ids() {
        for number in 0..node * 2 {
            let response =
                api.post(node, "/check", typed_check_body("often", Some("wix"), 0)).await;
            assert_eq!(response.status, 429, "{number}");
        }
    }
    let item: Value = serde_json::from_str(&typed_check_body("batch", None, 0)).expect("JSON");
    let batch = json!({"checks": [item, item, item]}).to_string();
    assert_eq!(api.post(2, "/check/batch", batch).await.status, 200);
    api.post(2, "/check", typed_check_body("fine", None, 5)).await.assert_allowed(5, 4);
    let (code, stdout, stderr) = run(&["objects", "top", "--endpoint", api.url(1)]).output().await;
    assert_eq!((code, stderr.as_str()), (Some(0), ""));
    let lines: Vec<_> = stdout.lines().skip(1).collect();
    assert_eq!(
        lines,
        [
            "DENIALS  BINDING       NAME       IDENTIFIER",
            "12       RATE_LIMITER  wix:often  often",
            "3        RATE_LIMITER  batch      batch",
        ]
    );
}

/// A refund lowers the count of an exhausted limiter, so every node must admit the next check. The
/// reset time must not change.
#[tokio::test]
async fn refund_is_visible_to_the_next_check_on_every_node() {
    let cluster = TestCluster::start().await;
    let api = cluster.api().clone();
    let body =
        |amount: u64| json!({"identifier": "u", "type": "wix", "amount": amount}).to_string();
    let check =
        async |node: u64| api.post(node, "/check", typed_check_body("u", Some("wix"), 3)).await;
    let mut reset_ms = 0;
    for remaining in (0..3).rev() {
        reset_ms = check(1).await.assert_allowed(3, remaining);
    }
    for node in api.ids() {
        check(node).await.assert_denied(3);
        assert_eq!(api.post(node % 3 + 1, "/refund", body(1)).await.text(), r#"{"refunded":1}"#);
        assert_eq!(check(node).await.assert_allowed(3, 0), reset_ms, "the window is unchanged");
    }

    // A refund that is sent twice with the same idempotency key is applied once.
    let refund = |node, amount| api.post_with_key(node, "/refund", "refund-1", body(amount));
    let first = refund(1, 2).await;
    assert_eq!((first.status, first.header("idempotency-replayed")), (200, ""));
    check(2).await.assert_allowed(3, 1);
    for node in api.ids() {
        let retry = refund(node, 2).await;
        assert_eq!((retry.text(), retry.header("idempotency-replayed")), (first.text(), "true"));
    }
    refund(2, 1).await.problem(422, "idempotency_key_reused");
    check(3).await.assert_allowed(3, 0);

    // A refund cannot lower the count below zero. In contrast, a charge can raise the count above
    // the limit.
    assert_eq!(api.post(2, "/refund", body(100)).await.text(), r#"{"refunded":3}"#);
    assert_eq!(api.post(3, "/refund", body(1)).await.text(), r#"{"refunded":0}"#);
    let charge = json!({"identifier": "u", "type": "wix", "cost": 5,
        "config": {"requests": 3, "windowMs": WINDOW_MS}});
    assert_eq!(api.post(1, "/charge", charge.to_string()).await.assert_allowed(3, 0), reset_ms);
    check(2).await.assert_denied(3);
    assert_eq!(api.post(1, "/refund", body(3)).await.text(), r#"{"refunded":3}"#);
    check(3).await.assert_allowed(3, 0);
    let path = "/do/RATE_LIMITER/name/wix%3Au/refund";
    assert_eq!(api.post(1, path, body(1)).await.text(), r#"{"refunded":1}"#);
    let unknown = json!({"identifier": "nobody", "amount": 1}).to_string();
    assert_eq!(api.post(1, "/refund", unknown).await.text(), r#"{"refunded":0}"#);

    // Send a refund with a misspelt limit name. Without a policy, the response lists the name under
    // `unmatched`. Once a policy defines the valid names, the refund is rejected.
    let misspelt = json!({"identifier": "u", "type": "chat", "amount": {"tokns": 1}}).to_string();
    let response = api.post(1, "/refund", misspelt.clone()).await;
    assert_eq!(response.text(), r#"{"refunded":0,"unmatched":["tokns"]}"#);
    let policy = json!({"limits": {"name": "tokens", "requests": 3, "windowMs": WINDOW_MS}});
    api.put(1, "/admin/policies/chat", &policy).await;
    api.post(2, "/refund", misspelt).await.problem(400, "unknown_limit");

    // An invalid refund changes nothing.
    for (body, code) in [
        ("", "malformed_json"),
        (r#"{"amount":1}"#, "invalid_field"),
        (r#"{"identifier":"u"}"#, "invalid_field"),
        (r#"{"identifier":"u","type":"wix","amount":-1}"#, "invalid_field"),
    ] {
        api.post(1, "/refund", body).await.problem(400, code);
    }
    api.get(1, "/refund").await.problem(405, "method_not_allowed");
    api.post(1, "/do/AUDIT_LOGGER/name/2024-01-15/refund", body(1)).await.problem(404, "not_found");

    cluster.assert_equal_state().await;
}

#[tokio::test]
async fn objects_command_lists_objects_by_prefix_and_prints_the_stored_rows_of_one_object() {
    let cluster = TestCluster::start_single().await;
    let api = cluster.api();
    for number in 0..5 {
        api.post(1, "/check", typed_check_body(&format!("u{number}"), Some("wix"), 5))
            .await
            .assert_allowed(5, 4);
    }
    let list = "objects list --binding RATE_LIMITER --name-prefix wix:";
    let (code, stdout, stderr) = cluster.command(&format!("{list} --all")).await;
    assert_eq!((code, stdout.lines().count()), (Some(0), 6), "{stdout}{stderr}");
    assert!(stdout.lines().skip(1).all(|line| line.starts_with("wix:u")), "{stdout}");
    let (_, stdout, stderr) = cluster.command(&format!("{list} --max 2 --json")).await;
    let page: Value = serde_json::from_str(&stdout).expect("JSON");
    assert_eq!(page["objects"].as_array().expect("objects").len(), 2, "{stderr}");
    let cursor = page["cursor"].as_str().expect("a cursor");
    let (_, stdout, _) = cluster.command(&format!("{list} --cursor {cursor}")).await;
    assert_eq!(stdout.lines().count(), 4, "{stdout}");
    api.log(1, r#"{"type":"t","action":"a"}"#).await;
    let (code, stdout, stderr) = cluster.command("objects list").await;
    let (limiters, logs) = stdout.split_once("AUDIT_LOGGER:\n").expect("each binding");
    assert_eq!((code, limiters.matches("\nwix:u").count()), (Some(0), 5), "{stdout}{stderr}");
    assert!(logs.contains("\n20"), "{stdout}");
    let id = page["objects"][0]["id"].as_str().expect("an id");
    let (_, _, stderr) = cluster.command(&format!("objects get {id} --binding RATE_LIMITER")).await;
    assert!(stderr.contains("use --object-id"), "{stderr}");

    let stdout = cluster.command_ok("objects get wix:u1 --binding RATE_LIMITER").await;
    assert!(stdout.contains("ratelimit:u1  {\"count\":1,\"windowStart\":"), "{stdout}");
    let stdout = cluster.command_ok("objects limiter wix:u1 --binding RATE_LIMITER").await;
    assert!(stdout.contains("type        wix\n"), "{stdout}");
    assert!(
        stdout.contains("/1h") && stdout.contains("  1      -          -          2"),
        "{stdout}"
    );
    api.put(1, "/admin/policies/wix", &json!({"limits": {"requests": 100, "windowMs": WINDOW_MS}}))
        .await;
    let (_, stdout, _) = cluster.command("objects limiter wix:u1 --binding RATE_LIMITER").await;
    assert!(stdout.contains("\n100/1h  1      100        99         2"), "{stdout}");
    let (code, stdout, stderr) = cluster.command("refund u1 --type wix --amount 1").await;
    assert_eq!((code, stdout.as_str()), (Some(0), "refunded 1\n"), "{stderr}");
    let (code, _, stderr) = cluster.command("refund u1 --type wix --amount day=5").await;
    assert_eq!((code, stderr.contains("unknown_limit")), (Some(4), true), "{stderr}");
    let (code, stdout, _) = cluster.command("refund u1 --type other --amount day=5").await;
    let unmatched = "refunded 0; [\"day\"] have no usage in that period, or are metered and need --type, its policy and the scope billing\n";
    assert_eq!((code, stdout.as_str()), (Some(0), unmatched));
    let (code, _, stderr) = cluster.command("refund u1 --type wix --amount -1").await;
    assert_eq!(code, Some(2), "{stderr}");
    let (code, stdout, stderr) = cluster.command("charge u1 --type wix --cost 150").await;
    assert_eq!((code, stdout.contains("remaining      0\n")), (Some(0), true), "{stderr}");
    let stdout = cluster.command_ok("objects bindings").await;
    assert!(stdout.contains("RATE_LIMITER  RateLimiter  5"), "{stdout}");
    let (code, _, stderr) = cluster.command("objects get nobody --binding RATE_LIMITER").await;
    assert_eq!(code, Some(4), "{stderr}");
    assert!(stderr.contains("not_found"), "{stderr}");
}
