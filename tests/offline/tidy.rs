//! The project's rules that no compiler checks.
//!
//! It reads the sources as text, and skips comments and unit tests.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Text that must not be in the sources.
const BANNED: &[&str] = &["todo!(", "unimplemented!(", "dbg!(", "FIXME", "XXX"];

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).to_owned()
}

fn sources(dir: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            files.extend(sources(&path));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            files.push(path);
        }
    }
    files.sort();
    files
}

/// The lines of a file that are neither comments nor unit tests, with their numbers.
fn code(path: &Path) -> Vec<(usize, String)> {
    let text = fs::read_to_string(path).unwrap();
    let mut lines: Vec<(usize, String)> = Vec::new();
    let mut test_only = false;
    for (number, line) in text.lines().enumerate() {
        let line = line.trim_start();
        // A test module stands last in its file, or is a file of its own.
        if test_only && (line.starts_with("mod ") && line.ends_with('{')) {
            break;
        }
        test_only = line == "#[cfg(test)]" || (test_only && line.starts_with("#["));
        if !line.starts_with("//") {
            lines.push((number + 1, line.to_owned()));
        }
    }
    lines
}

/// Returns the name of the crate or module at `path`, such as `tlog` for `audit/tlog`.
fn name_of(path: &str) -> &str {
    path.rsplit('/').next().unwrap()
}

/// Returns those of `names` that the crate or module at `path` uses.
fn imports<'a>(path: &str, names: &[&'a str]) -> BTreeSet<&'a str> {
    let path = root().join("src").join(path);
    let names = names.iter().copied().filter(|name| !path.ends_with(name));
    if let Ok(manifest) = fs::read_to_string(path.join("Cargo.toml")) {
        let manifest: toml::Table = manifest.parse().unwrap();
        let dependencies = manifest["dependencies"].as_table().unwrap();
        return names
            .filter(|name| dependencies.contains_key(&format!("tallykeep-{name}")))
            .collect();
    }
    let mut files = if path.exists() { sources(&path) } else { Vec::new() };
    files.extend(Some(path.with_extension("rs")).filter(|file| file.exists()));
    let lines: Vec<_> = files.iter().flat_map(|file| code(file)).collect();
    let is_used = |name: &&str| {
        let pattern = format!(r"\b(crate::|tallykeep::|tallykeep_){}\b", name.replace('-', "_"));
        let pattern = regex_lite::Regex::new(&pattern).unwrap();
        lines.iter().any(|(_, line)| pattern.is_match(line))
    };
    names.filter(is_used).collect()
}

#[test]
fn crates_and_modules_use_each_other_as_the_architecture_says() {
    let page = fs::read_to_string(root().join("docs/architecture.md")).unwrap();
    let rows = page.lines().filter_map(|line| line.strip_prefix("| `src/")?.split_once('`'));
    let rows: Vec<_> = rows.map(|(path, row)| (path.trim_end_matches(".rs"), row)).collect();
    let names: Vec<_> = rows.iter().map(|(path, _)| name_of(path)).collect();

    let entries = ["src", "src/audit"].map(|dir| fs::read_dir(root().join(dir)).unwrap());
    let stems = entries.into_iter().flatten().map(|entry| entry.unwrap().path().with_extension(""));
    let stems = stems.map(|path| name_of(path.to_str().unwrap()).to_owned());
    let existing: BTreeSet<_> = stems.collect();
    let listed = names.iter().chain(&["lib", "bounds", "audit"]).map(ToString::to_string);
    assert_eq!(listed.collect::<BTreeSet<_>>(), existing, "docs/architecture.md and src/");

    for (position, (path, row)) in rows.iter().enumerate() {
        let allowed = row.split('|').nth(2).expect("three columns");
        let allowed: BTreeSet<_> = allowed.split('`').skip(1).step_by(2).collect();
        let mut used = imports(path, &names);
        used.remove("primitives");
        assert_eq!(used, allowed, "what src/{path} uses, and may use by docs/architecture.md");
        let below = &names[position + 1..];
        assert!(used.iter().all(|name| below.contains(name)), "{path} uses one above it: {used:?}");
    }
}

#[test]
fn each_layer_of_http_uses_only_those_below_it() {
    let page = fs::read_to_string(root().join("docs/architecture.md")).unwrap();
    let rows = page.lines().filter_map(|line| line.strip_prefix("| `http/")?.split_once('`'));
    let layers: Vec<&str> = rows.map(|(path, _)| path.trim_end_matches(".rs")).collect();
    let http = root().join("src/http");
    for file in sources(&http) {
        let path = file.strip_prefix(&http).unwrap().with_extension("");
        let parts: Vec<_> = path.iter().map(|part| part.to_str().unwrap()).collect();
        if parts.contains(&"tests") || ["lib", "fuzzing"].contains(&parts[0]) {
            continue;
        }
        let position = layers.iter().position(|layer| *layer == parts[0]);
        let allowed = &layers[position.expect("a layer of docs/architecture.md")..];
        let depth = parts.iter().filter(|part| **part != "mod").count();
        for (number, line) in code(&file) {
            let line = line.replace(&"super::".repeat(depth), "crate::");
            for rest in line.split("crate::").skip(1) {
                let used = rest.split([':', ';']).next().unwrap();
                assert!(allowed.contains(&used), "{}:{number} uses {used}", file.display());
            }
        }
    }
}

#[test]
fn the_wall_clock_is_read_in_one_file_of_each_program() {
    let src = root().join("src");
    let readers: Vec<PathBuf> = sources(&src)
        .into_iter()
        .filter(|path| code(path).iter().any(|(_, line)| line.contains("SystemTime::now(")))
        .collect();
    assert_eq!(readers, [src.join("audit/verify/lib.rs"), src.join("runtime/clock.rs")]);
}

/// Expected conditions and corruption have types (decision 0007). Only `peer` tests for one of these kinds, which rustls
/// returns for an invalid certificate.
#[test]
fn no_control_flow_depends_on_an_error_kind_of_our_own() {
    let is_branch = |line: &str| {
        let kinds = ["ErrorKind::InvalidData", "ErrorKind::WouldBlock"];
        !line.starts_with("assert")
            && kinds.iter().any(|kind| line.contains(kind))
            && (line.contains(".kind()")
                || line.starts_with("io::ErrorKind") && line.contains("=>"))
    };
    let mut files = sources(&root().join("src"));
    files.retain(|path| !path.starts_with(root().join("src/peer")) && !path.ends_with("tests.rs"));
    files.retain(|path| code(path).iter().any(|(_, line)| is_branch(line)));
    assert!(files.is_empty(), "{files:?}");
}

#[test]
fn nothing_is_left_unfinished() {
    let mut wrong = Vec::new();
    for path in sources(&root().join("src")) {
        for (number, line) in code(&path) {
            for word in BANNED.iter().filter(|word| line.contains(**word)) {
                wrong.push(format!("{}:{number}: {word}", path.display()));
            }
        }
    }
    assert!(wrong.is_empty(), "unfinished:\n{}", wrong.join("\n"));
}

#[test]
fn every_dependency_has_its_reason() {
    let manifest: toml::Table =
        fs::read_to_string(root().join("Cargo.toml")).unwrap().parse().unwrap();
    let all = manifest["workspace"]["dependencies"].as_table().unwrap();
    let wanted =
        all.iter().filter(|(_, how)| how.get("path").is_none()).map(|(name, _)| name.clone());
    let text = fs::read_to_string(root().join("docs/internals/dependencies.md")).unwrap();
    let rows = text.lines().filter(|line| line.starts_with("| ")).skip(1);
    let told: Vec<_> = rows.map(|row| row.split('|').nth(1).unwrap().trim().to_owned()).collect();
    assert_eq!(told, wanted.collect::<Vec<_>>(), "docs/internals/dependencies.md and Cargo.toml");
}

/// What a package is built from, without its tests: each dependency with its version and features.
fn dependencies(package: &str) -> BTreeSet<String> {
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let output = Command::new(cargo)
        .current_dir(root())
        .args(["tree", "--locked", "--prefix=none", "--no-dedupe", "--format={p} [{f}]"])
        .args(["--edges=normal", "--package", package])
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap().lines().map(str::to_owned).collect()
}

/// Auditors build the verifier, and should need neither libclang nor a C++ compiler.
#[test]
fn the_pure_crates_and_the_verifier_depend_on_no_runtime_and_no_database() {
    for name in ["primitives", "tlog", "machine", "query", "verify"] {
        let all = dependencies(&format!("tallykeep-{name}"));
        let is_impure = |line: &&String| {
            ["tokio ", "rand ", "prometheus ", "tallykeep-runtime ", "librocksdb-sys "]
                .iter()
                .any(|one| line.starts_with(one))
        };
        assert_eq!(all.iter().find(is_impure), None, "below {name}");
    }
}

#[test]
fn the_program_has_no_features_for_tests() {
    let all = dependencies("tallykeep");
    let tokio = all.iter().find(|line| line.starts_with("tokio ")).expect("tokio");
    assert!(!tokio.contains("test-util"), "{tokio}");
}

#[test]
fn every_decision_is_numbered_and_listed() {
    let dir = root().join("docs/decisions");
    let mut names: Vec<String> = fs::read_dir(&dir)
        .unwrap()
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .filter(|name| name != "README.md")
        .collect();
    names.sort();
    let index = fs::read_to_string(dir.join("README.md")).unwrap();
    for (number, name) in (1..).zip(&names) {
        assert!(name.starts_with(&format!("{number:04}-")), "{name} is not record {number}");
        assert!(index.contains(name.as_str()), "docs/decisions/README.md does not list {name}");
    }
    assert!(!names.is_empty());
}
