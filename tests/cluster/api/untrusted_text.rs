//! An attacker who controls a string in an entry, such as a user name, cannot prevent the entry from being logged.

use serde_json::{Value, json};

use crate::support::TestCluster;
use crate::vectors;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn audit_entry_with_malformed_or_oversized_text_is_sanitized_instead_of_rejected() {
    let cluster = TestCluster::start_single().await;
    let api = cluster.api();
    let log_and_read_back = async |sent: &Value| {
        api.log(1, vectors::json(sent)).await;
        let mut entry = api.query(1, &json!({"limit": 1})).await["entries"][0].take();
        let fields = entry.as_object_mut().expect("an entry");
        fields.retain(|name, _| name != "id" && name != "timestamp");
        entry
    };
    for case in vectors::cases("stored_entries") {
        assert_eq!(
            Some(log_and_read_back(&case["sent"]).await),
            vectors::value(&case["stored"]),
            "{case}"
        );
    }
    for case in vectors::cases("names") {
        let name = vectors::value(&case["identifier"]).expect("a string");
        api.check(1, name.as_str().expect("a string"), 1, 1).await.assert_allowed(1, 0);
        if case["text"] != "" {
            let entry = json!({"type": "t", "action": "a", "userId": case["text"]});
            assert_eq!(log_and_read_back(&entry).await["userId"], name, "{case}");
        }
    }
    // Client libraries truncate oversized entries before sending them. The server must accept the
    // truncated entries.
    for case in vectors::cases("shortened_entries") {
        log_and_read_back(&case["sent"]).await;
    }
}
