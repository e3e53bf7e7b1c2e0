//! Outsiders cannot keep an entry out of the log by a text that they choose.

use serde_json::{Value, json};

use crate::support::{Api, TestCluster};
use crate::vectors;

/// Bodies with parts that an outsider chose, and the changes to them that the log lists. Those that no client
/// sends, and one for each kind of filter: the others are in `tests/vectors.json`.
fn chosen() -> Vec<(Vec<u8>, Value)> {
    let with = |rest: &str| format!(r#"{{"type":"login","action":"failed",{rest}}}"#).into_bytes();
    let change = |path: &str, how: &str| json!([{"path": path, "how": how}]);
    let cut = |path: &str, bytes: usize, sha256: &str| json!([{"path": path, "how": "cut", "bytes": bytes, "sha256": sha256}]);
    let m600 = "b8cbf3e197a5c4d4b02af5eb94ba90a90230a486a692876a2753380043660c75";
    let deep = format!("{}{}", "[".repeat(10_000), "]".repeat(10_000));
    let latin1 =
        [&br#"{"type":"login","action":"failed","ip":"M"#[..], b"\xfc", b"ller\"}"].concat();
    vec![
        (with(r#""userId":"mallory\n""#), change("/userId", "escaped")),
        (with(r#""userId":"mallory\ud83d""#), change("/userId", "escaped")),
        (with(&format!(r#""userId":"{}""#, "m".repeat(600))), cut("/userId", 600, m600)),
        (with(r#""userId":7"#), change("/userId", "quoted")),
        (with(r#""ip":{"a":[1e999]}"#), change("/ip", "quoted")),
        (latin1, change("/ip", "latin1")),
        (with(r#""part":"cart","part":"till""#), change("/part#2", "renamed")),
        (with(r#""details":{"a":{"b":1,"\u0062":2}}"#), change("/details/a/b#2", "renamed")),
        (with(r#""userId":"u","userId":"v""#), change("/userId#2", "renamed")),
        (
            with(&format!(r#""more":{deep}"#)),
            change(&format!("/more{}", "/0".repeat(63)), "quoted"),
        ),
        (with(r#""id":"mine","timestamp":1e300,"":{"\u0000":"\u0000"}"#), Value::Null),
        (with(r#""err":{"stack":"TypeError: x\n    at handler (app.js:1:1)"}"#), Value::Null),
        (br#"{"type":"login\n","action":"failed"}"#.to_vec(), change("/type", "escaped")),
        (
            format!(r#"{{"type":"login","action":"{}"}}"#, "m".repeat(600)).into_bytes(),
            cut("/action", 600, m600),
        ),
    ]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nobody_can_stay_out_of_the_log() {
    let cluster = TestCluster::start().await;
    let api = cluster.api();
    let chosen = chosen();
    let mut ids = Vec::new();
    for (number, (body, altered)) in (0..).zip(&chosen) {
        let id = api.log(number % 3 + 1, body.clone()).await;
        let found = api.query((number + 1) % 3 + 1, &json!({"limit": 1})).await;
        let entry = &found["entries"][0];
        assert_eq!(entry["id"], id, "{entry}");
        assert_eq!(entry["altered"], *altered, "{entry}");
        ids.push(id);
    }
    the_original_finds_the_entry(api, &chosen, &ids).await;

    // In a batch they are logged in the same way as one by one.
    let bodies = chosen.iter().map(|(body, _)| &body[..]).collect::<Vec<_>>().join(&b',');
    let batch = [&br#"{"entries":["#[..], &bodies, b"]}"].concat();
    let answer = api.post(2, "/log/batch", batch).await;
    let results = answer.json()["results"].as_array().expect("results").clone();
    assert!(results.iter().all(|result| result["status"] == 200), "{}", answer.text());
    let all = api.query(3, &json!({"limit": 1000, "order": "asc"})).await;
    let entries = all["entries"].as_array().expect("entries");
    assert_eq!(entries.len(), 2 * chosen.len());
    let members = |entry: &Value| {
        let mut entry = entry.as_object().expect("an object").clone();
        entry.retain(|name, _| name != "id" && name != "timestamp");
        entry
    };
    for (one, other) in entries.iter().zip(&entries[chosen.len()..]) {
        assert_eq!(members(one), members(other));
    }
    cluster.equal_state().await;
}

/// Asserts that filters of queries and exports find each entry by its altered text, both as sent and as stored.
async fn the_original_finds_the_entry(api: &Api, chosen: &[(Vec<u8>, Value)], ids: &[String]) {
    for ((body, altered), id) in chosen.iter().zip(ids) {
        let Some(name) = ["type", "action", "userId", "ip"]
            .into_iter()
            .find(|name| altered[0]["path"] == format!("/{name}"))
        else {
            continue;
        };
        // The member's bytes in the body, which other JSON parsers may reject.
        let start = format!("\"{name}\":").into_bytes();
        let at = body.windows(start.len()).position(|part| part == start).expect("the member");
        let end = if name == "type" { body.len() - 19 } else { body.len() - 1 };
        let mut query = [b"{", &body[at..end], b"}"].concat();
        // A filter takes an object only as its text.
        if body[at + start.len()] == b'{' {
            let text = String::from_utf8_lossy(&body[at + start.len()..end]);
            query = json!({name: text}).to_string().into();
        }
        let found = api.post(1, "/query", query).await;
        assert_eq!(found.status, 200, "{}", found.text());
        let found = found.json();
        assert!(found["entries"].to_string().contains(id), "{name}: {found}");

        let kept = found["entries"][0][name].as_str().expect("a text");
        assert_eq!(api.query(2, &json!({name: kept})).await, found);
        let kept: String = kept.bytes().map(|byte| format!("%{byte:02x}")).collect();
        let export = api.get(3, &format!("/export?{name}={kept}")).await;
        assert_eq!(export.json()["entries"], found["entries"]);
    }
    for query in ["userId=mallory%0A", "ip=M%FCller", &format!("userId={}", "m".repeat(600))] {
        assert_eq!(api.get(1, &format!("/export?{query}")).await.json()["count"], 1, "{query}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_log_stores_what_the_vectors_say() {
    let cluster = TestCluster::start().await;
    let api = cluster.api();
    let stored = async |sent: &Value| {
        api.log(1, vectors::json(sent)).await;
        let mut entry = api.query(2, &json!({"limit": 1})).await["entries"][0].take();
        let members = entry.as_object_mut().expect("an entry");
        members.retain(|name, _| name != "id" && name != "timestamp");
        entry
    };
    for case in vectors::cases("stored_entries") {
        assert_eq!(Some(stored(&case["sent"]).await), vectors::value(&case["stored"]), "{case}");
    }
    for case in vectors::cases("names") {
        let name = vectors::value(&case["identifier"]).expect("a text");
        api.check(3, name.as_str().expect("a text"), 1, 1).await.admitted(1, 0);
        if case["text"] != "" {
            let entry = json!({"type": "t", "action": "a", "userId": case["text"]});
            assert_eq!(stored(&entry).await["userId"], name, "{case}");
        }
    }
    // What a client has shortened is accepted.
    for case in vectors::cases("shortened_entries") {
        stored(&case["sent"]).await;
    }
    cluster.equal_state().await;
}
