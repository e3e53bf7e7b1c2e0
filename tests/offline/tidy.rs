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

/// What a module of the program uses: those of the `parts`, which are crates and modules, whose paths are in its code.
fn imports(module: &str, parts: &[(String, BTreeSet<String>)]) -> BTreeSet<String> {
    let src = root().join("src");
    let mut files = vec![src.join(format!("{module}.rs"))];
    files.retain(|file| file.exists());
    if src.join(module).exists() {
        files.extend(sources(&src.join(module)));
    }
    let mut used = BTreeSet::new();
    for file in files {
        let code = code(&file);
        for (name, _) in parts.iter().filter(|(name, _)| name != module) {
            let paths = ["crate::", "tallykeep::", "tallykeep_"].map(|at| format!("{at}{name}"));
            let is_named = |line: &str| {
                let mut rests = paths.iter().flat_map(|path| line.split(path).skip(1));
                rests.any(|rest| !rest.starts_with(char::is_alphanumeric))
            };
            if code.iter().any(|(_, line)| is_named(line)) {
                used.insert(name.clone());
            }
        }
    }
    used
}

#[test]
fn crates_and_modules_use_each_other_as_the_architecture_says() {
    let page = fs::read_to_string(root().join("docs/architecture.md")).unwrap();
    let rows = page.lines().filter_map(|line| line.strip_prefix("| `src/")?.split_once('`'));
    let parts: Vec<(String, BTreeSet<String>)> = rows
        .map(|(path, row)| {
            let uses = row.split('|').nth(2).expect("three columns");
            let uses = uses.split('`').skip(1).step_by(2).map(str::to_owned);
            (path.trim_end_matches(".rs").to_owned(), uses.collect())
        })
        .collect();

    let there = fs::read_dir(root().join("src")).unwrap().map(|entry| {
        let name = entry.unwrap().file_name().into_string().unwrap();
        name.trim_end_matches(".rs").to_owned()
    });
    let listed = parts.iter().map(|(name, _)| name.clone());
    let there: BTreeSet<_> = there.filter(|name| name != "lib" && name != "bounds").collect();
    assert_eq!(listed.collect::<BTreeSet<_>>(), there, "docs/architecture.md and src/");

    for (position, (name, allowed)) in parts.iter().enumerate() {
        let mut used = match fs::read_to_string(root().join("src").join(name).join("Cargo.toml")) {
            Ok(manifest) => {
                let manifest: toml::Table = manifest.parse().unwrap();
                let dependencies = manifest["dependencies"].as_table().unwrap();
                let own = dependencies.keys().filter_map(|name| name.strip_prefix("tallykeep-"));
                own.filter(|name| there.contains(*name)).map(str::to_owned).collect()
            }
            Err(_) => imports(name, &parts),
        };
        used.remove("types");
        assert_eq!(used, *allowed, "what src/{name} uses, and may use by docs/architecture.md");
        let below: BTreeSet<_> = parts[position + 1..].iter().map(|(name, _)| name).collect();
        assert!(used.iter().all(|one| below.contains(one)), "{name} uses one above it: {used:?}");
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
    assert_eq!(readers, [src.join("runtime/clock.rs"), src.join("verify/lib.rs")]);
}

/// Expected conditions and corruption have types (decision 0060). Only `peer` tests for one of these kinds, which rustls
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
    files.retain(|path| !path.starts_with(root().join("src/peer")));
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
    for name in ["types", "tlog", "machine", "query", "verify"] {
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
    for (position, name) in names.iter().enumerate() {
        let number = format!("{:04}-", position + 1);
        assert!(name.starts_with(&number), "{name} should start with {number}");
        assert!(index.contains(name.as_str()), "docs/decisions/README.md does not list {name}");
    }
    assert!(!names.is_empty());
}
