//! Tests what reaches a terminal, which `script` of util-linux provides.

use crate::support::{Setup, TestCluster, run_in_shell};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn terminal_gets_whole_rows_without_hidden_characters_and_a_pipe_gets_exact_bytes() {
    let cluster = TestCluster::start_single().await;
    let text = "a\u{9b}b\u{202e}c";
    cluster
        .api()
        .log(1, format!(r#"{{"type":"t","action":"a","details":{{"x":"{text}"}}}}"#))
        .await;
    let environment =
        [("TALLYKEEP_ENDPOINT", cluster.api().url(1).as_ref()), ("TERM", "xterm".as_ref())];
    for command in ["export", "export --format csv", "query --json"] {
        let script = format!("script --quiet --return --command 'tallykeep {command}' /dev/null");
        let shown = run_in_shell(&script, &environment).succeeds().await;
        // A progress bar would erase its line with an escape sequence.
        assert!(shown.contains(r"a\u009bb\u202ec") && !shown.contains('\u{1b}'), "{shown:?}");
        assert!(cluster.command_ok(command).await.contains(text), "{command}");
    }
}

#[tokio::test]
async fn log_of_a_node_has_no_hidden_characters() {
    let dir = tempfile::tempdir().unwrap();
    let wrangler = dir.path().join("wrangler.toml");
    // The node logs the name of the binding that it does not serve.
    let bindings = r#"
        name = "shop"
        migrations = [{ tag = "v1", new_classes = ["RateLimiter", "Other"] }]
        durable_objects.bindings = [
          { name = "RATE_LIMITER", class_name = "RateLimiter" },
          { name = "OTHER", class_name = "Other\u202e" },
        ]
    "#;
    std::fs::write(&wrangler, bindings).unwrap();
    let cluster = TestCluster::start_as(Setup::single(&format!("wrangler = {wrangler:?}"))).await;
    cluster.wait_logged(1, r"Other\u202e").await;
}
