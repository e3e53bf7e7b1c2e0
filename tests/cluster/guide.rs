//! The examples of some pages: each has the answer that stands below it.
//!
//! After an intended change, `UPDATE_GOLDENFILES=1 scripts/test.sh --test cluster examples::` writes the new answers
//! into the pages.

use std::path::Path;
use std::process::Command;
use std::{env, fs};

use crate::support::{Setup, TestCluster};

const PAGES: [&str; 2] = ["docs/guide/limits.md", "docs/guide/sources.md"];
/// The node that the pages ask.
const ADDRESS: &str = "127.0.0.1:7001";
/// Those of `tallykeep dev` and `scripts/cluster.sh`. They use up the first revisions.
const POLICIES: &str = "policies = [{ type = \"wix\", limits = [\"100/60s\"] }, \
                        { type = \"gamma\", limits = [\"50/60s\"] }]";

#[tokio::test]
async fn every_example_has_the_answer_below_it() {
    for page in PAGES {
        every_example_of(&Path::new(env!("CARGO_MANIFEST_DIR")).join(page)).await;
    }
}

async fn every_example_of(path: &Path) {
    let setup = Setup { nodes: 1, ..Setup::with(POLICIES) };
    let cluster = TestCluster::start_as(setup).await;
    let url = cluster.api().url(1);
    let is_updated = env::var("UPDATE_GOLDENFILES").as_deref() == Ok("1");
    let page = fs::read_to_string(path).expect("the page");
    let mut updated = page.clone();
    // The ids on the page, and those of this run.
    let mut ids: Vec<(String, String)> = Vec::new();
    for block in page.split("```sh\n").skip(1) {
        let (example, below) = block.split_once("```\n").expect("the end of an example");
        let answer = below.strip_prefix("```text\n").and_then(|answer| answer.split_once("```\n"));
        let answer = answer.map_or("", |(answer, _)| answer.trim_end());
        assert!(!answer.is_empty(), "no answer below this example:\n{example}");

        let replace = |script: String, (old, new): &(String, String)| script.replace(old, new);
        let script = ids.iter().fold(example.to_owned(), replace);
        let (given, errors) = run(&script, url);
        let (wanted, wanted_ids) = comparable(answer);
        let (told, told_ids) = comparable(&given);
        ids.extend(wanted_ids.into_iter().zip(told_ids));
        if told != wanted && is_updated {
            let back = |text: String, (old, new): &(String, String)| text.replace(new, old);
            let given = ids.iter().fold(given, back);
            let below = |answer: &str| format!("{example}```\n```\n{answer}\n```\n");
            updated = updated.replace(&below(answer), &below(&given));
        } else {
            assert_eq!(told, wanted, "UPDATE_GOLDENFILES=1 writes it:\n{example}{errors}");
        }
    }
    assert!(!ids.is_empty(), "the page has examples");
    if updated != page {
        fs::write(path, updated).expect("the page can be written");
    }
}

/// Runs an example with the node at `url`. Returns its output without the end of the last line, and its errors.
fn run(example: &str, url: &str) -> (String, String) {
    let program = Path::new(env!("CARGO_BIN_EXE_tallykeep")).parent().expect("its folder");
    let path = format!("{}:{}", program.display(), env::var("PATH").expect("a path"));
    let output = Command::new("bash")
        .args(["-c", &example.replace(ADDRESS, url)])
        .env_clear()
        // For a program that was built with a shared RocksDB.
        .envs(env::vars().filter(|(name, _)| name == "LD_LIBRARY_PATH"))
        .envs([("PATH", path.as_str()), ("TALLYKEEP_ENDPOINT", url)])
        .output()
        .expect("bash starts");
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim_end().to_owned();
    (text(&output.stdout), text(&output.stderr))
}

/// An answer without what differs from run to run: times in ms, ids, and how long to wait. Also returns the ids of
/// reservations.
fn comparable(answer: &str) -> (String, Vec<String>) {
    let ends_word = |letter: char| !letter.is_ascii_alphanumeric() && letter != '-';
    let (mut text, mut ids, mut last) = (String::new(), Vec::new(), "");
    for piece in answer.split_inclusive(ends_word) {
        let word = piece.trim_end_matches(ends_word);
        let is_id = |byte: u8| byte.is_ascii_hexdigit() || byte == b'-';
        let is_long = word.len() >= 13 && word.bytes().all(is_id);
        let differs = is_long || (last == "retryAfter" && !word.is_empty());
        text.push_str(if differs { "…" } else { word });
        text.push_str(&piece[word.len()..]);
        if word.len() == 36 && is_long {
            ids.push(word.to_owned());
        }
        if !word.is_empty() {
            last = word;
        }
    }
    (text, ids)
}
