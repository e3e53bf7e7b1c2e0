//! Outsiders cannot keep an entry out of the log by a text that they choose.

use serde_json::{Value, json};

use crate::support::TestCluster;
use crate::vectors;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_log_stores_what_the_vectors_say() {
    let cluster = TestCluster::start_single().await;
    let api = cluster.api();
    let stored = async |sent: &Value| {
        api.log(1, vectors::json(sent)).await;
        let mut entry = api.query(1, &json!({"limit": 1})).await["entries"][0].take();
        let members = entry.as_object_mut().expect("an entry");
        members.retain(|name, _| name != "id" && name != "timestamp");
        entry
    };
    for case in vectors::cases("stored_entries") {
        assert_eq!(Some(stored(&case["sent"]).await), vectors::value(&case["stored"]), "{case}");
    }
    for case in vectors::cases("names") {
        let name = vectors::value(&case["identifier"]).expect("a text");
        api.check(1, name.as_str().expect("a text"), 1, 1).await.assert_allowed(1, 0);
        if case["text"] != "" {
            let entry = json!({"type": "t", "action": "a", "userId": case["text"]});
            assert_eq!(stored(&entry).await["userId"], name, "{case}");
        }
    }
    // What a client has shortened is accepted.
    for case in vectors::cases("shortened_entries") {
        stored(&case["sent"]).await;
    }
}
