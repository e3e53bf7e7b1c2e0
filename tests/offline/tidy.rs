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

/// What a module of the program uses: those of the `rooms`, which are crates and modules, whose paths are in its code.
fn imports(module: &str, rooms: &[(String, BTreeSet<String>)]) -> BTreeSet<String> {
    let src = root().join("src");
    let mut files = vec![src.join(format!("{module}.rs"))];
    files.retain(|file| file.exists());
    if src.join(module).exists() {
        files.extend(sources(&src.join(module)));
    }
    let mut used = BTreeSet::new();
    for file in files {
        let code = code(&file);
        for (name, _) in rooms.iter().filter(|(name, _)| name != module) {
            // A file's own submodule hides the crate of its name.
            let hides = code.iter().any(|(_, line)| *line == format!("mod {name};"));
            let names = |line: &str| {
                line.match_indices(&format!("{name}::")).any(|(at, _)| {
                    let before = &line[..at];
                    let is_inside = |byte: char| byte.is_alphanumeric() || "_:".contains(byte);
                    before.ends_with("crate::")
                        || before.ends_with("tallykeep::")
                        || !before.ends_with(is_inside)
                })
            };
            if !hides && code.iter().any(|(_, line)| names(line)) {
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
    let rooms: Vec<(String, BTreeSet<String>)> = rows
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
    let listed = rooms.iter().map(|(name, _)| name.clone());
    // lib.rs only re-exports.
    let there: BTreeSet<_> = there.filter(|name| name != "lib").collect();
    assert_eq!(listed.collect::<BTreeSet<_>>(), there, "docs/architecture.md and src/");

    for (position, (name, allowed)) in rooms.iter().enumerate() {
        let mut used = match fs::read_to_string(root().join("src").join(name).join("Cargo.toml")) {
            Ok(manifest) => {
                let manifest: toml::Table = manifest.parse().unwrap();
                let dependencies = manifest["dependencies"].as_table().unwrap();
                dependencies.keys().filter(|name| there.contains(*name)).cloned().collect()
            }
            Err(_) => imports(name, &rooms),
        };
        used.remove("common");
        assert_eq!(used, *allowed, "what src/{name} uses, and may use by docs/architecture.md");
        let below: BTreeSet<_> = rooms[position + 1..].iter().map(|(name, _)| name).collect();
        assert!(used.iter().all(|one| below.contains(one)), "{name} uses one above it: {used:?}");
    }
}

#[test]
fn the_wall_clock_is_read_in_one_file() {
    let src = root().join("src");
    let readers: Vec<PathBuf> = sources(&src)
        .into_iter()
        .filter(|path| code(path).iter().any(|(_, line)| line.contains("SystemTime::now(")))
        .collect();
    assert_eq!(readers, [src.join("common/clock.rs")]);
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

/// All packages that are compiled for the tests of some packages, each with its version and features.
fn compiled(selection: &[&str]) -> BTreeSet<String> {
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let output = Command::new(cargo)
        .current_dir(root())
        .args(["tree", "--locked", "--prefix=none", "--no-dedupe", "--format={p} [{f}]"])
        .args(selection)
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap().lines().map(str::to_owned).collect()
}

/// Otherwise `scripts/test.sh -p PACKAGE` would compile dependencies again, RocksDB among them.
#[test]
fn one_package_is_built_from_what_all_are_built_from() {
    let all = compiled(&["--workspace"]);
    for folder in fs::read_dir(root().join("src")).unwrap() {
        let Ok(manifest) = fs::read_to_string(folder.unwrap().path().join("Cargo.toml")) else {
            continue;
        };
        let manifest: toml::Table = manifest.parse().unwrap();
        let name = manifest["package"]["name"].as_str().unwrap();
        let alone = compiled(&["-p", name]);
        let others: Vec<_> = alone.difference(&all).collect();
        assert!(others.is_empty(), "only for {name}, with other features: {others:#?}");
    }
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
