//! Searches of the audit log: filters with several values, filters on `details`, and counts.

use serde_json::{Value, json};

use crate::support::{Api, TestCluster, now_ms};

const DAY_MS: u64 = 24 * 60 * 60 * 1000;

/// Starts a single-node cluster with five entries: `a` and `b` on one day, and `c` to `e` on the
/// next. Returns the cluster and the time at which the first day begins.
async fn start_with_entries() -> (TestCluster, u64) {
    let cluster = TestCluster::start_single().await;
    let day_ms = now_ms() / DAY_MS * DAY_MS - 3 * DAY_MS;
    let entries = [
        ("a", 0, "login", r#""userId":"7","details":{"http":{"status":200}}"#),
        ("b", DAY_MS - 1, "order", r#""userId":"bob","details":{"total":10.50,"paid":true}"#),
        ("c", DAY_MS, "login", r#""userId":"bob","details":{"http.status":404}"#),
        ("d", DAY_MS + 1, "login", r#""details":{"http":{"status":"404"}}"#),
        ("e", DAY_MS + 2, "other", r#""details":{"http":[404],"total":9007199254740993}"#),
    ];
    let entries = entries.map(|(id, ms, kind, rest)| {
        let at_ms = day_ms + ms;
        format!(r#"{{"id":"{id}","timestamp":{at_ms},"type":"{kind}","action":"a",{rest}}}"#)
    });
    let body = format!(r#"{{"entries":[{}]}}"#, entries.join(","));
    let response = cluster.api().post(1, "/admin/import", body).await;
    assert_eq!(response.json()["results"][4]["imported"], true, "{}", response.text());
    (cluster, day_ms)
}

fn ids(page: &Value) -> String {
    let entries = page["entries"].as_array().unwrap_or_else(|| panic!("{page}"));
    entries.iter().map(|entry| entry["id"].as_str().unwrap()).collect()
}

async fn post(api: &Api, path: &str, body: &Value) -> Value {
    api.post(1, path, body.to_string()).await.json()
}

/// Returns the body of a dry-run redaction, which counts the matching entries without erasing them.
fn dry_run(mut filter: Value) -> Value {
    filter["reason"] = json!("a test");
    filter["dryRun"] = json!(true);
    filter
}

/// Returns the path of an export request, with `filter` as its query string.
fn export_path(filter: &Value) -> String {
    let mut url = reqwest::Url::parse("http://any/export").unwrap();
    let mut fields = filter.as_object().unwrap().clone();
    if let Some(Value::Object(excluded)) = fields.remove("exclude") {
        fields
            .extend(excluded.into_iter().map(|(name, values)| (format!("exclude.{name}"), values)));
    }
    for (name, values) in &fields {
        for value in values.as_array().map_or(std::slice::from_ref(values), Vec::as_slice) {
            let text = value.as_str().map_or(value.to_string(), str::to_owned);
            url.query_pairs_mut().append_pair(name, &text);
        }
    }
    format!("/export?{}", url.query().unwrap())
}

/// Runs a command, and returns its output with one space between words.
async fn run_command(cluster: &TestCluster, line: &str) -> String {
    Vec::from_iter(cluster.command_ok(line).await.split_whitespace()).join(" ")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn query_export_count_and_redaction_select_the_same_entries() {
    let (cluster, _) = start_with_entries().await;
    let api = cluster.api();
    for (filter, expected) in [
        (json!({"type": ["order", "other", "order", "none"]}), "eb"),
        (json!({"type": ["login", "order"], "userId": [7, "bob"]}), "cba"),
        (json!({"details": {"http.status": 404}}), "dc"),
        (json!({"details": {"http.status": [200, "404"]}}), "dca"),
        (json!({"userId": "bob", "details": {"http.status": [200, 404]}}), "c"),
        (json!({"details": {"total": 10.5, "paid": true}}), "b"),
        (json!({"details": {"total": 10.5, "paid": false}}), ""),
        (json!({"details": {"total": 9_007_199_254_740_993_u64}}), "e"),
        (json!({"details": {"total": 9_007_199_254_740_992_u64}}), ""),
    ] {
        assert_eq!(ids(&post(api, "/query", &filter).await), expected, "{filter}");
        assert_eq!(ids(&api.get(1, &export_path(&filter)).await.json()), expected, "{filter}");
        assert_eq!(post(api, "/count", &filter).await["total"], expected.len(), "{filter}");
        let redactions = post(api, "/admin/redactions", &dry_run(filter.clone())).await;
        assert_eq!(redactions["redacted"], expected.len(), "{filter}");
    }

    let filter = "--type login --type other --detail http.status=404";
    let exported = run_command(&cluster, &format!("export {filter}")).await;
    assert_eq!(ids(&serde_json::from_str(&exported).unwrap()), "dc");
    assert_eq!(
        run_command(&cluster, &format!("query --json {filter}")).await.split(' ').count(),
        2
    );
    run_command(&cluster, &format!("redact --reason test --yes {filter}")).await;
    assert_eq!(ids(&post(api, "/query", &json!({"type": "redacted"})).await), "dc");
    assert_eq!(run_command(&cluster, "count --type login").await, "1");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn count_endpoint_groups_entries_by_time_interval_and_by_field_value() {
    let (cluster, day_ms) = start_with_entries().await;
    let (api, next_ms) = (cluster.api(), day_ms + DAY_MS);
    for (body, expected) in [
        (json!({}), json!([{"count": 5}])),
        (json!({"type": "none"}), json!([])),
        (json!({"startTime": next_ms - 1, "endTime": next_ms + 1}), json!([{"count": 3}])),
        (
            json!({"type": "login", "intervalMs": DAY_MS}),
            json!([{"time": day_ms, "count": 1}, {"time": next_ms, "count": 2}]),
        ),
        (
            json!({"by": "userId"}),
            json!([{"count": 2}, {"value": "7", "count": 1}, {"value": "bob", "count": 2}]),
        ),
        (
            json!({"userId": "bob", "by": "details.http.status", "intervalMs": DAY_MS}),
            json!([{"time": day_ms, "count": 1}, {"time": next_ms, "value": 404, "count": 1}]),
        ),
    ] {
        assert_eq!(post(api, "/count", &body).await["counts"], expected, "{body}");
    }
    assert_eq!(
        run_command(&cluster, "count --by type").await,
        "VALUE COUNT login 3 order 1 other 1"
    );

    // Log very long values, so that the response of `/count` needs two pages. The value `aaa…` is
    // counted once on each page, and the CLI must add the two counts.
    for letter in "abcdefghijkla".chars() {
        let details = json!({"text": letter.to_string().repeat(200_000)});
        api.log(1, json!({"type": "long", "action": "a", "details": details}).to_string()).await;
    }
    let mut body = json!({"type": "long", "by": "details.text"});
    body["cursor"] = post(api, "/count", &body).await["cursor"].take();
    assert_eq!(post(api, "/count", &body).await["total"], 2);
    body["by"] = json!("type");
    api.post(1, "/count", body.to_string()).await.problem(400, "bad_cursor");
    let all = run_command(&cluster, "count --type long --by details.text --json").await;
    let all: Value = serde_json::from_str(&all).unwrap();
    assert_eq!((&all["total"], &all["counts"][0]["count"]), (&json!(13), &json!(2)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_search_filter_is_rejected() {
    let (cluster, _) = start_with_entries().await;
    let api = cluster.api();
    let texts = Vec::from_iter((0..101).map(|number| number.to_string()));
    let paths = Value::from_iter(texts[..17].iter().map(|path| (path, 1)));
    let details = [
        json!(null),
        json!({}),
        json!("a=1"),
        json!({"a": null}),
        json!({"a": []}),
        json!({"a": [[1]]}),
        json!({"a": {"b": 1}}),
        json!({"a.": 1}),
        json!({"a": texts}),
        paths,
    ];
    let invalid_on_all_routes =
        details.map(|details| json!({"details": details})).into_iter().chain([
            json!({"type": texts}),
            json!({"type": ""}),
            json!({"type": ["login", ""]}),
            json!({"typ": "login"}),
            json!({"details.a": 1}),
            json!({"startTime": null}),
        ]);
    let invalid_on_all_routes = Vec::from_iter(invalid_on_all_routes);
    for filter in &invalid_on_all_routes {
        assert_eq!(api.get(1, &export_path(filter)).await.status, 400, "{filter}");
    }
    for mut filter in invalid_on_all_routes.into_iter().chain([
        json!({"type": null}),
        json!({"type": []}),
        json!({"type": ["login", 7]}),
        json!({"userId": {"$ne": "bob"}}),
        json!({"ip": true}),
        json!({"tenant": [null]}),
    ]) {
        filter["action"] = json!("a");
        let redaction = ("/admin/redactions", dry_run(filter.clone()));
        for (path, body) in [("/query", filter.clone()), ("/count", filter), redaction] {
            assert_eq!(api.post(1, path, body.to_string()).await.status, 400, "{path} {body}");
        }
    }
    for (path, body, code) in [
        ("/query?type=login", "{}", "invalid_parameter"),
        ("/count?type=login", "{}", "invalid_parameter"),
        ("/query", r#"{"details":{"a":1,"\u0061":2}}"#, "invalid_field"),
        ("/query", r#"{"action":""}"#, "invalid_field"),
        ("/count", r#"{"by":"user"}"#, "invalid_field"),
        ("/count", r#"{"by":"details."}"#, "invalid_field"),
        ("/count", r#"{"intervalMs":0}"#, "invalid_field"),
    ] {
        api.post(1, path, body).await.problem(400, code);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shipped_event_is_found_by_what_was_sent_with_the_api_and_the_command() {
    let cluster = TestCluster::start_single().await;
    let api = cluster.api();
    let event = json!({"id": "evt_1", "type": "invoice.paid", "org": 42, "user": 7, "order": 1717, "by": "Ada Lovelace"});
    // A full block has a value filter, which must not hide a renamed field.
    let events = [vec![event], vec![json!({"org": "other"}); 1000]].concat();
    let path = "/log/batch?type=stripe&action=/type&tenant=/org&userId=/user";
    assert_eq!(api.post(1, path, json!(events).to_string()).await.status, 200);

    for (filter, options) in [
        (
            json!({"type": "stripe", "action": "invoice.paid"}),
            "--type stripe --action invoice.paid",
        ),
        (json!({"tenant": 42, "userId": 7}), "--tenant 42 --user 7"),
        (json!({"tenant": "42"}), "--tenant 42 --binding AUDIT_LOGGER"),
        (json!({"details": {"id": "evt_1"}}), "--detail id=evt_1"),
        (json!({"details": {"clientId": "evt_1"}}), "--detail clientId=evt_1"),
        (json!({"details": {"type": "invoice.paid"}}), "--detail type=invoice.paid"),
        (json!({"details": {"order": "1717"}}), "--detail order=1717"),
        (json!({"contains": "LOVELACE", "ignoreCase": true}), "--contains LOVELACE --ignore-case"),
        (json!({"tenant": 42, "ignoreCase": true}), "--tenant 42 --ignore-case"),
    ] {
        assert_eq!(api.query(1, &filter).await["count"], 1, "{filter}");
        assert_eq!(cluster.command_ok(&format!("count {options}")).await, "1\n", "{options}");
        let exported = cluster.command_ok(&format!("export --format ndjson {options}")).await;
        assert_eq!(exported.lines().count(), 1, "{options}");
    }
    assert_eq!(api.query(1, &json!({"contains": "LOVELACE"})).await["count"], 0);
    assert!(
        cluster.command_ok("query --tenant 42 --wide").await.contains(r#""by":"Ada Lovelace""#)
    );
    assert_eq!(cluster.command_ok("count --binding tallykeep.usage").await, "0\n");

    for (filter, expected) in [
        (json!({"ip": "192.0.2.0/24"}), "not a network"),
        (json!({"ip": ["::1", "192.0.2.*"]}), "not a network"),
        (json!({"details": {"/org": 42}}), "joined by dots"),
        (json!({"details": {"status!": "paid"}}), "exclude.details"),
    ] {
        let detail = api.post(1, "/query", filter.to_string()).await.problem(400, "invalid_field");
        assert!(detail.contains(expected), "{filter}: {detail}");
    }
    let (code, _, stderr) =
        cluster.command("redact --user ADA --ignore-case --reason r --yes").await;
    assert!(code != Some(0) && stderr.contains("only with contains"), "{stderr}");
    assert_eq!(cluster.command("export --bundle --contains Ada").await.0, Some(2));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn prefixes_and_exclusions_apply_to_every_read_and_to_no_redaction() {
    let (cluster, _) = start_with_entries().await;
    let api = cluster.api();
    let unfiltered = post(api, "/query", &json!({"limit": 1})).await;
    for (filter, options, expected) in [
        (json!({"typePrefix": "o"}), "--type-prefix o", "eb"),
        (json!({"actionPrefix": "o"}), "--action-prefix o", ""),
        (json!({"type": "order", "typePrefix": ["ot"]}), "--type order --type-prefix ot", "eb"),
        (json!({"exclude": {"action": "a"}}), "--exclude-action a", ""),
        (json!({"exclude": {"userId": [7, "bob"]}}), "--exclude-user 7 --exclude-user bob", "ed"),
        (
            json!({"actionPrefix": "a", "exclude": {"type": "other", "userId": "bob"}}),
            "--action-prefix a --exclude-type other --exclude-user bob",
            "da",
        ),
        (
            json!({"exclude": {"details": {"http.status": 404, "paid": true}}}),
            "--exclude-detail http.status=404 --exclude-detail paid=true",
            "ea",
        ),
    ] {
        assert_eq!(ids(&post(api, "/query", &filter).await), expected, "{filter}");
        assert_eq!(ids(&api.get(1, &export_path(&filter)).await.json()), expected, "{filter}");
        assert_eq!(post(api, "/count", &filter).await["total"], expected.len(), "{filter}");
        let feed = post(api, "/feed", &filter).await;
        // The feed also contains the admin audit log.
        let items = feed["entries"].as_array().unwrap().iter();
        let count = items.filter(|item| item["entry"]["type"] != "admin").count();
        assert_eq!(count, expected.len(), "{filter}");
        let exported = cluster.command_ok(&format!("export --format json {options}")).await;
        assert_eq!(ids(&serde_json::from_str(&exported).unwrap()), expected, "{options}");

        let mut continued = filter.clone();
        continued["cursor"] = unfiltered["cursor"].clone();
        assert_eq!(post(api, "/query", &continued).await["code"], "bad_cursor", "{filter}");

        let refusal = api.post(1, "/admin/redactions", dry_run(filter).to_string()).await;
        assert!(refusal.status == 400 && refusal.text().contains("unknown field"), "{options}");
        let (_, _, error) = cluster.command(&format!("redact --reason r --yes {options}")).await;
        assert!(error.contains("unexpected argument"), "{error}");
    }

    for filter in [
        json!({"typePrefix": ""}),
        json!({"actionPrefix": vec!["a"; 101]}),
        json!({"exclude": {"user": "bob"}}),
        json!({"exclude": {"userId": vec!["a"; 101]}}),
        json!({"exclude": {"ip": "192.0.2.0/24"}}),
        json!({"exclude": {"details": {}}}),
    ] {
        assert_eq!(api.post(1, "/query", filter.to_string()).await.status, 400, "{filter}");
        assert_eq!(api.get(1, &export_path(&filter)).await.status, 400, "{filter}");
    }
    for exclude in [json!(null), json!(["login"]), json!({"userId": null}), json!({"ip": []})] {
        let refusal = post(api, "/query", &json!({"exclude": exclude})).await;
        assert_eq!(refusal["code"], "invalid_field", "{exclude}");
    }
    let (_, _, note) = cluster.command("query --action role.*").await;
    assert!(note.contains("--action-prefix"), "{note}");

    // A tombstone has no user, so an exclusion cannot reveal whose entry it was.
    let redaction = json!({"userId": "bob", "reason": "a test"});
    assert_eq!(post(api, "/admin/redactions", &redaction).await["redacted"], 2);
    for (exclude, expected) in [(json!({"userId": "bob"}), 5), (json!({"type": "redacted"}), 3)] {
        assert_eq!(post(api, "/count", &json!({"exclude": exclude})).await["total"], expected);
    }
}

#[tokio::test]
async fn repeated_search_sees_the_entries_that_were_added_or_redacted_since() {
    let (cluster, day_ms) = start_with_entries().await;
    let api = cluster.api();
    let search = async |filter| ids(&post(api, "/query", &filter).await);
    assert_eq!(search(json!({"userId": "carol"})).await, "");

    let entry =
        json!({"id": "f", "timestamp": day_ms + 5, "type": "t", "action": "a", "userId": "carol"});
    post(api, "/admin/import", &json!({"entries": [entry]})).await;
    assert_eq!(search(json!({"userId": "carol"})).await, "f");

    post(api, "/admin/redactions", &json!({"userId": "carol", "reason": "a test"})).await;
    assert_eq!(search(json!({"userId": "carol"})).await, "");
    assert_eq!(search(json!({"userId": "bob"})).await, "cb");
}
