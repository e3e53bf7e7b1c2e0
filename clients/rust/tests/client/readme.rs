//! Tests that each code sample in the README is identical to a file in `examples`, and prints the documented output.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::fake::dead_endpoint;
use crate::nodes::Cluster;

const README: &str = include_str!("../../README.md");
/// The names of the examples, in the order in which the README shows them.
const EXAMPLES: [&str; 6] =
    ["start", "fallback", "several_limits", "reservation", "audit_log", "errors"];

/// Returns each Rust code block of the README, with the expected output that follows it.
fn samples() -> Vec<(&'static str, &'static str)> {
    README
        .split("```rust\n")
        .skip(1)
        .map(|rest| {
            let (code, rest) = rest.split_once("```\n").unwrap();
            let (output, _) = rest.strip_prefix("```text\n").unwrap().split_once("```\n").unwrap();
            (code, output)
        })
        .collect()
}

/// Returns the path of an example's binary. Cargo puts this test in `target/<profile>/deps`, and the examples in
/// `target/<profile>/examples`.
fn program(example: &str) -> PathBuf {
    let tests = std::env::current_exe().unwrap();
    tests.parent().unwrap().with_file_name("examples").join(example)
}

#[test]
fn readme_code_samples_match_the_example_files() {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("examples");
    let samples = samples();
    assert_eq!(samples.len(), EXAMPLES.len());
    for ((code, _), example) in samples.iter().zip(EXAMPLES) {
        let file = directory.join(format!("{example}.rs"));
        assert_eq!(*code, std::fs::read_to_string(&file).unwrap(), "{}", file.display());
    }
    // `flood` and `seller` belong to tests, so the README does not show them.
    assert_eq!(std::fs::read_dir(directory).unwrap().count(), EXAMPLES.len() + 2);
    // `samples` finds only blocks tagged `rust`. Fail on an unexpected tag such as `rs`, which would hide a sample.
    let fences: Vec<_> =
        README.lines().filter(|line| line.starts_with("```") && line.len() > 3).collect();
    assert_eq!(
        fences,
        [
            "```toml", "```rust", "```text", "```rust", "```text", "```rust", "```text", "```rust",
            "```text", "```rust", "```text", "```rust", "```text"
        ]
    );
}

#[tokio::test]
async fn readme_code_samples_print_the_documented_output() {
    let cluster = Cluster::start(1).await;
    for ((_, output), example) in samples().into_iter().zip(EXAMPLES) {
        let url = match example {
            "fallback" | "errors" => dead_endpoint().await.replace("http:", "tallykeep:"),
            _ => cluster.url.clone(),
        };
        let result = Command::new(program(example))
            .env("TALLYKEEP_URL", url)
            .stdin(Stdio::null())
            .output()
            .unwrap();
        let (stdout, stderr) =
            (String::from_utf8_lossy(&result.stdout), String::from_utf8_lossy(&result.stderr));
        assert!(result.status.success() && stderr.is_empty(), "{example}: {stderr}");
        assert_eq!(stdout, output, "{example}");
    }
}
