//! Mutates bundles, receipts and trust policies, as an attacker without signing keys could. Each
//! mutated file must be rejected or have the same meaning as the original.

use serde_json::{Value, json};

use tallykeep_tlog::bundle::{Header, Line};
use tallykeep_tlog::{Event, Proof, ReceiptPayload, TrustPolicy};

use super::cluster::{Cluster, DAY_MS};
use super::{Period, assert_proven, assert_rejected, verdict};

/// Returns a cluster with an entry of each kind: expired, intact, redacted, imported, and redacted after import.
fn cluster(seed: u8) -> Cluster {
    let mut cluster = Cluster::new(seed);
    let log = cluster.open("day", "a");
    cluster.log(log, &["old"]);
    cluster.now_ms += 31 * DAY_MS;
    cluster.log(log, &["kept", "secret"]);
    for _ in 0..2 {
        cluster.add(log, cluster.now_ms, r#""type":"t""#, Some(cluster.now_ms));
    }
    cluster.head(log, Event::Imported);
    cluster.redact(log, 2);
    cluster.redact(log, 4);
    cluster.expire(log, 1);
    cluster
}

/// Returns variants of `text` that change, remove or duplicate a byte, insert white space, or truncate the file.
fn byte_mutations(text: &[u8]) -> impl Iterator<Item = Vec<u8>> {
    (0..text.len()).flat_map(|at| {
        let before = &text[..at];
        let byte = text[at];
        let after = &text[at + 1..];
        // Punctuation and white space get every mutation. To keep the test fast, each letter or
        // digit gets only one.
        let all: [&[u8]; 7] = [
            &[byte ^ 1],
            &[byte ^ 0x20],
            &[],
            &[byte, byte],
            &[b' ', byte],
            &[b'\n', byte],
            &[b'\r', byte],
        ];
        let all = all.map(|new| [before, new, after].concat()).into_iter().chain([before.to_vec()]);
        let is_plain = byte.is_ascii_alphanumeric();
        all.enumerate()
            .filter(move |(kind, _)| !is_plain || *kind == at % 8)
            .map(|(_, edited)| edited)
    })
}

/// Returns variants of `text` in which one line is removed, duplicated, or swapped with another.
fn line_mutations(text: &str) -> Vec<Vec<u8>> {
    let lines: Vec<_> = text.split_inclusive('\n').collect();
    let mut edited = Vec::new();
    for at in 0..lines.len() {
        edited.push([&lines[..at], &lines[at + 1..]].concat());
        edited.push([&lines[..=at], &lines[at..]].concat());
        edited.extend((0..at).map(|other| {
            let mut lines = lines.clone();
            lines.swap(at, other);
            lines
        }));
    }
    edited.iter().map(|lines| lines.concat().into()).collect()
}

/// Returns variants of a line that lenient JSON parsers might accept, or interpret differently.
fn json_mutations(line: &str) -> Vec<String> {
    let Value::Object(members) = serde_json::from_str(line).unwrap() else { panic!("{line}") };
    let inner = &line[1..line.len() - 1];
    let made_up = json!({"id": "x", "timestamp": 1, "action": "approved"});
    let mut edited = vec![
        json!(members.values().collect::<Vec<_>>()).to_string(),
        format!("[{line}]"),
        line.repeat(2),
    ];
    for name in [
        "entry",
        "Entry",
        "\\u0065ntry",
        "salt",
        "leaf",
        "ledger",
        "imported",
        "from",
        "hashes",
        "witnessed",
        "policy",
    ] {
        for value in [
            &made_up,
            &json!(null),
            &json!(0),
            &json!([]),
            members.get(name).unwrap_or(&json!("a")),
        ] {
            edited.extend([
                format!(r#"{{{inner},"{name}":{value}}}"#),
                format!(r#"{{"{name}":{value},{inner}}}"#),
            ]);
        }
    }
    edited.extend(
        [("\"t\"", "\"\\u0074\""), ("\\n", "\\u000a"), ("\"imported\":", "\"imported\":0")]
            .map(|(old, new)| line.replacen(old, new, 1)),
    );
    edited
}

/// Serializes a receipt without its signatures, so that tests can compare only the signed contents.
fn unsigned(mut proof: Proof) -> Vec<u8> {
    let mut extra = ReceiptPayload::parse(&proof.extra).unwrap();
    assert_eq!(extra.to_bytes(), proof.extra);
    proof.signed.signatures.clear();
    proof.extra =
        [extra.redaction.take().map(unsigned).unwrap_or_default(), extra.to_bytes()].concat();
    proof.to_text().into()
}

/// Returns the contents of a receipt or bundle without signatures, in a form that tests can
/// compare. Panics if the receipt or the bundle's header is not canonically encoded, apart
/// from blank space around a receipt and at the ends of its lines.
fn unsigned_contents(file: &[u8]) -> Vec<Vec<u8>> {
    let text = std::str::from_utf8(file).unwrap();
    let trimmed: String =
        text.trim().lines().map(|line| line.trim_end().to_owned() + "\n").collect();
    if let Some(proof) = Proof::parse(&trimmed) {
        assert_eq!(proof.to_text(), trimmed);
        return vec![unsigned(proof)];
    }
    let mut lines = text.strip_suffix('\n').unwrap().split('\n');
    let first = lines.next().unwrap().as_bytes();
    let mut header = Header::parse(first).unwrap();
    assert_eq!(header.to_bytes(), first);
    header.signed.signatures.clear();
    let mut entries = vec![header.to_bytes()];
    let mut events = Vec::new();
    for line in lines {
        match Line::parse(line.as_bytes()).unwrap() {
            Line::Event(proof) if Line::Event(proof.clone()).to_bytes() == line.as_bytes() => {
                events.push(unsigned(proof))
            }
            _ => entries.push(line.into()),
        }
    }
    events.sort();
    [entries, events].concat()
}

fn assert_rejected_or_same(policy: &str, file: &str, edited: impl Iterator<Item = Vec<u8>>) {
    let verify = |file: &[u8]| verdict(policy, &[file], false, Period::default());
    assert_proven(verify(file.as_bytes()), "Proven");
    let original = unsigned_contents(file.as_bytes());
    let mut rejected = 0;
    for edited in edited {
        match verify(&edited) {
            Ok(_) => {
                assert!(
                    unsigned_contents(&edited) == original,
                    "proven: {}",
                    String::from_utf8_lossy(&edited)
                )
            }
            Err(_) => rejected += 1,
        }
    }
    assert!(rejected > file.len() / 2, "{rejected}");
}

#[test]
fn verifier_rejects_every_mutation_that_changes_the_meaning_of_a_bundle() {
    let cluster = cluster(10);
    for bundle in [cluster.bundle(1, 0), Cluster::new(10).bundle(0, 0)] {
        let mut edited = line_mutations(&bundle);
        for line in bundle.lines() {
            let mut new = json_mutations(line);
            if let Some(Line::Entry(entry)) = Line::parse(line.as_bytes()) {
                let leaf = entry.leaf().unwrap();
                let mut others =
                    vec![Line::Entry(tallykeep_tlog::Entry { imported_ms: None, ..entry.clone() })];
                for event in 0..12 {
                    let text =
                        tallykeep_tlog::redacted_text(&leaf.id, leaf.at_ms, event, &leaf.payload)
                            .into();
                    others.push(Line::Entry(tallykeep_tlog::Entry {
                        salt: tallykeep_tlog::NO_SALT,
                        text,
                        ..entry.clone()
                    }));
                }
                others.push(Line::Expired(leaf));
                new.extend(others.iter().map(|other| String::from_utf8(other.to_bytes()).unwrap()));
            }
            edited.extend(new.iter().map(|new| bundle.replacen(line, new, 1).into()));
        }
        assert_rejected_or_same(
            &cluster.policy(false),
            &bundle,
            byte_mutations(bundle.as_bytes()).chain(edited),
        );
    }
}

#[test]
fn verifier_rejects_every_mutation_that_changes_the_meaning_of_a_receipt() {
    let cluster = cluster(10);
    for index in [1, 4] {
        let proof = cluster.receipt(1, index);
        let text = proof.to_text();
        let extra = String::from_utf8(proof.extra.clone()).unwrap();
        let extras = byte_mutations(&proof.extra).chain(line_mutations(&extra));
        let inside = extras.map(|extra| Proof { extra, ..proof.clone() }.to_text().into());
        assert_rejected_or_same(
            &cluster.policy(false),
            &text,
            byte_mutations(text.as_bytes()).chain(line_mutations(&text)).chain(inside),
        );
    }
}

#[test]
fn a_receipt_and_a_trust_policy_survive_mail_and_a_bundle_names_the_damage() {
    let cluster = cluster(10);
    let policy = cluster.policy(false);
    type Edit = fn(&str) -> String;
    let edits: [(Edit, &str); 5] = [
        (|text| text.replace('\n', "\r\n"), "CRLF"),
        (|text| text.replace('\n', " \t\n"), "blank space"),
        (|text| format!("{text}\n \r\n"), "empty line"),
        (|text| text.trim_end().to_owned(), "no final newline"),
        (|text| format!("\u{feff}{text}"), "byte order mark"),
    ];
    for (edit, cause) in edits {
        let verify = |file: String| verdict(&policy, &[file], false, Period::default());
        assert_proven(verify(edit(&cluster.receipt(1, 1).to_text())), "Proven");
        assert_rejected(verify(edit(&cluster.bundle(1, 0))), cause);
        let file = tempfile::NamedTempFile::new().unwrap();
        let receipt = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, edit(&policy)).unwrap();
        std::fs::write(&receipt, cluster.receipt(1, 1).to_text()).unwrap();
        let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_tallykeep-verify"));
        let output =
            command.arg("--trust-policy").args([file.path(), receipt.path()]).output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }
}

/// The parser must either reject a mutated trust policy, or find exactly the keys and rules that a
/// person would see in the file.
#[test]
fn parsing_a_mutated_trust_policy_yields_only_the_keys_and_rules_visible_in_its_text() {
    let policy = cluster(10).policy(true);
    let forger = cluster(20);
    let forged = forger.receipt(1, 1).to_text();
    let forgers = forger.policy(false);
    let mut edited: Vec<_> =
        byte_mutations(policy.as_bytes()).chain(line_mutations(&policy)).collect();
    for (line, own) in policy.lines().zip(forgers.lines()) {
        let key = own.rsplit(' ').next().unwrap();
        for new in [
            format!("{line} {key}"),
            format!("{line}\r{own}"),
            format!("# \r{own}\n{line}"),
            line.replacen(' ', &format!("++{key}+ "), 1),
        ] {
            edited.push(policy.replacen(line, &new, 1).into());
        }
    }
    let shown = |text: &str| -> Vec<String> {
        let lines = text.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
        let mut rules: Vec<_> = lines
            .filter_map(|words| match words[..] {
                ["log", key, ..] => Some(format!("log {key}")),
                ["witness", name, key, ..] => Some(format!("witness {name} {key}")),
                ["group", name, "all", ref members @ ..] => {
                    Some(format!("group {name} {} {}", members.len(), members.join(" ")))
                }
                [] => None,
                _ => Some(words.join(" ")),
            })
            .collect();
        rules.sort();
        rules
    };
    let mut accepted = 0;
    for text in edited.into_iter().filter_map(|edited| String::from_utf8(edited).ok()) {
        let Ok(parsed) = TrustPolicy::parse(&text) else { continue };
        assert_eq!(shown(&parsed.to_text()), shown(&text), "{text}");
        assert!(verdict(&text, &[&forged], false, Period::default()).is_err(), "{text}");
        accepted += 1;
    }
    assert!(accepted > 10, "{accepted}");
}
