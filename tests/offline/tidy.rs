//! Enforces the rules for layers and dependencies that the compiler cannot check.
//!
//! These tests read the sources as text, and skip comments and unit tests.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).to_owned()
}

fn list_sources(dir: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            files.extend(list_sources(&path));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            files.push(path);
        }
    }
    files.sort();
    files
}

/// Returns `(line number, text)` for each line of a file, skipping comments and unit tests.
fn read_code_lines(path: &Path) -> Vec<(usize, String)> {
    let text = fs::read_to_string(path).unwrap();
    let mut lines: Vec<(usize, String)> = Vec::new();
    let mut test_only = false;
    for (number, line) in text.lines().enumerate() {
        let line = line.trim_start();
        // An inline test module is always the last item in its file, so the rest can be skipped.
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

/// Returns the name of the crate or module at `path`, such as `tlog` for `tlog`.
fn name_of(path: &str) -> &str {
    path.rsplit('/').next().unwrap()
}

/// Returns the subset of `names` that is imported by the crate or module at `path`.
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
    let mut files = if path.exists() { list_sources(&path) } else { Vec::new() };
    files.extend(Some(path.with_extension("rs")).filter(|file| file.exists()));
    let lines: Vec<_> = files.iter().flat_map(|file| read_code_lines(file)).collect();
    let is_used = |name: &&str| {
        let pattern = format!(r"\b(crate::|tallykeep::|tallykeep_){}\b", name.replace('-', "_"));
        let pattern = regex_lite::Regex::new(&pattern).unwrap();
        lines.iter().any(|(_, line)| pattern.is_match(line))
    };
    names.filter(is_used).collect()
}

#[test]
fn crate_and_module_dependencies_match_the_documented_architecture() {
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
        assert_eq!(
            used, allowed,
            "the dependencies of src/{path} differ from docs/architecture.md"
        );
        let below = &names[position + 1..];
        assert!(
            used.iter().all(|name| below.contains(name)),
            "{path} uses a higher layer: {used:?}"
        );
    }
}

#[test]
fn http_layers_depend_only_on_lower_layers() {
    let page = fs::read_to_string(root().join("docs/architecture.md")).unwrap();
    let rows = page.lines().filter_map(|line| line.strip_prefix("| `http/")?.split_once('`'));
    let layers: Vec<&str> = rows.map(|(path, _)| path.trim_end_matches(".rs")).collect();
    let http = root().join("src/http");
    for file in list_sources(&http) {
        let path = file.strip_prefix(&http).unwrap().with_extension("");
        let parts: Vec<_> = path.iter().map(|part| part.to_str().unwrap()).collect();
        if parts.contains(&"tests") || ["lib", "fuzzing"].contains(&parts[0]) {
            continue;
        }
        let position = layers.iter().position(|layer| *layer == parts[0]);
        let allowed = &layers[position.expect("a layer of docs/architecture.md")..];
        let depth = parts.iter().filter(|part| **part != "mod").count();
        for (number, line) in read_code_lines(&file) {
            let line = line.replace(&"super::".repeat(depth), "crate::");
            for rest in line.split("crate::").skip(1) {
                let used = rest.split([':', ';']).next().unwrap();
                assert!(allowed.contains(&used), "{}:{number} uses {used}", file.display());
            }
        }
    }
}

#[test]
fn only_the_clock_module_and_the_verifier_read_the_system_time() {
    let src = root().join("src");
    let readers: Vec<PathBuf> = list_sources(&src)
        .into_iter()
        .filter(|path| {
            read_code_lines(path).iter().any(|(_, line)| line.contains("SystemTime::now("))
        })
        .collect();
    assert_eq!(readers, [src.join("audit/verify/lib.rs"), src.join("runtime/clock.rs")]);
}

/// Code must recognize corruption and expected failures by their dedicated error types, not by a
/// generic `io::ErrorKind` (design decision 0007). `src/peer` is exempt, because rustls reports an
/// invalid certificate only as `InvalidData`.
#[test]
fn production_code_does_not_match_on_the_io_error_kinds_invalid_data_and_would_block() {
    let is_branch = |line: &str| {
        let kinds = ["ErrorKind::InvalidData", "ErrorKind::WouldBlock"];
        !line.starts_with("assert")
            && kinds.iter().any(|kind| line.contains(kind))
            && (line.contains(".kind()")
                || line.starts_with("io::ErrorKind") && line.contains("=>"))
    };
    let mut files = list_sources(&root().join("src"));
    files.retain(|path| !path.starts_with(root().join("src/peer")) && !path.ends_with("tests.rs"));
    files.retain(|path| read_code_lines(path).iter().any(|(_, line)| is_branch(line)));
    assert!(files.is_empty(), "{files:?}");
}

/// Returns a package's transitive dependencies with their versions and features, excluding build and dev dependencies.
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

/// Auditors build the verifier themselves. A dependency on RocksDB would force them to install
/// libclang and a C++ compiler.
#[test]
fn io_free_crates_and_verifier_do_not_depend_on_an_async_runtime_or_database() {
    for name in ["primitives", "tlog", "machine", "query", "verify"] {
        let all = dependencies(&format!("tallykeep-{name}"));
        let is_impure = |line: &&String| {
            ["tokio ", "rand ", "prometheus ", "tallykeep-runtime ", "librocksdb-sys "]
                .iter()
                .any(|one| line.starts_with(one))
        };
        assert_eq!(all.iter().find(is_impure), None, "a dependency of {name}");
    }
}

#[test]
fn release_build_has_no_test_only_features() {
    let all = dependencies("tallykeep");
    let tokio = all.iter().find(|line| line.starts_with("tokio ")).expect("tokio");
    assert!(!tokio.contains("test-util"), "{tokio}");
}
