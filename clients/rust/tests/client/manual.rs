//! Tests that each code sample in the README and in the manual is identical to a file in `examples`, and prints the
//! documented output.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::nodes::{Cluster, find_profile_directory};

/// The names of the examples, in the order in which the pages show them.
const EXAMPLES: [&str; 4] = ["start", "start", "reservation", "audit_log"];

/// Returns the README and the manual's page. They are read at run time, because the published crate has no manual.
fn read_pages() -> String {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let read = |page| std::fs::read_to_string(root.join(page)).unwrap();
    read("README.md") + &read("../../docs/clients/rust.md")
}

/// Returns each Rust code block, with the expected output that follows it.
fn find_samples(pages: &str) -> Vec<(&str, &str)> {
    pages
        .split("```rust\n")
        .skip(1)
        .map(|rest| {
            let (code, rest) = rest.split_once("```\n").unwrap();
            let (output, _) = rest.strip_prefix("```text\n").unwrap().split_once("```\n").unwrap();
            (code, output)
        })
        .collect()
}

/// Returns the path of an example's binary.
fn program(example: &str) -> PathBuf {
    find_profile_directory().join("examples").join(example)
}

#[test]
fn code_samples_match_the_example_files() {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("examples");
    let pages = read_pages();
    let samples = find_samples(&pages);
    assert_eq!(samples.len(), EXAMPLES.len());
    for ((code, _), example) in samples.iter().zip(EXAMPLES) {
        let file = directory.join(format!("{example}.rs"));
        assert_eq!(*code, std::fs::read_to_string(&file).unwrap(), "{}", file.display());
    }
    // `start` is shown twice. `driver`, `flood` and `seller` belong to tests, so they are not shown.
    assert_eq!(std::fs::read_dir(directory).unwrap().count(), EXAMPLES.len() - 1 + 3);
    // Only blocks tagged `rust` are samples. Fail on an unexpected tag such as `rs`, which would hide one.
    for tag in pages.lines().filter_map(|line| line.strip_prefix("```")) {
        assert!(["", "rust", "text", "toml"].contains(&tag), "{tag}");
    }
}

#[tokio::test]
async fn code_samples_print_the_documented_output() {
    let cluster = Cluster::start(1).await;
    let pages = read_pages();
    let mut runs: Vec<_> = find_samples(&pages).into_iter().zip(EXAMPLES).collect();
    // A second run of the quick start would continue the count of the first.
    runs.dedup();
    for ((_, output), example) in runs {
        let result = Command::new(program(example))
            .env("TALLYKEEP_URL", &cluster.url)
            .stdin(Stdio::null())
            .output()
            .unwrap();
        let (stdout, stderr) =
            (String::from_utf8_lossy(&result.stdout), String::from_utf8_lossy(&result.stderr));
        assert!(result.status.success() && stderr.is_empty(), "{example}: {stderr}");
        assert_eq!(stdout, output, "{example}");
    }
}
