//! Tests that the manual's links work both in the repository and in mdBook's output, and that the files it mentions exist.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Component, Path, PathBuf};

use pulldown_cmark::{Event, Options, Parser, Tag, TagEnd};
use regex_lite::Regex;

const ROOT: &str = env!("CARGO_MANIFEST_DIR");

/// Returns the paths of the repository's files relative to its root, excluding generated files.
fn list_files() -> Vec<PathBuf> {
    const GENERATED: [&str; 6] = ["target", "node_modules", "dist", "build", "data", "corpus"];
    let (mut files, mut directories) = (Vec::new(), vec![PathBuf::new(), PathBuf::from(".ci")]);
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(Path::new(ROOT).join(&directory)).unwrap() {
            let entry = entry.unwrap();
            let name = entry.file_name().into_string().unwrap();
            if entry.file_type().unwrap().is_file() {
                files.push(directory.join(name));
            } else if entry.path().is_dir()
                && !name.starts_with('.')
                && (!GENERATED.contains(&&*name)
                    || directory.join(&name) == Path::new("tests/data"))
            {
                directories.push(directory.join(name));
            }
        }
    }
    files
}

fn has_extension(file: &Path, extensions: &[&str]) -> bool {
    extensions.iter().any(|extension| file.extension() == Some(extension.as_ref()))
}

fn read(file: &Path) -> String {
    fs::read_to_string(Path::new(ROOT).join(file)).unwrap()
}

#[derive(Default)]
struct Page {
    anchors: BTreeSet<String>,
    /// The target of each local link or image, as (path from the repository root, anchor). The anchor may be empty.
    links: Vec<(PathBuf, String)>,
    code_spans: Vec<String>,
}

impl Page {
    fn read(file: &Path) -> Self {
        let (mut page, mut heading) = (Self::default(), String::new());
        for event in Parser::new_ext(&read(file), Options::ENABLE_TABLES) {
            match event {
                Event::Start(Tag::Heading { .. }) => heading.clear(),
                Event::End(TagEnd::Heading(_)) => _ = page.anchors.insert(anchor(&heading)),
                Event::Text(text) => heading.push_str(&text),
                Event::Code(code) => {
                    heading.push_str(&code);
                    page.code_spans.push(code.into_string());
                }
                Event::Start(
                    Tag::Link { dest_url: url, .. } | Tag::Image { dest_url: url, .. },
                ) if !url.contains("://") => {
                    let (path, anchor) = url.split_once('#').unwrap_or((&url, ""));
                    page.links.push((resolve(file, path), anchor.to_owned()));
                }
                _ => {}
            }
        }
        page
    }
}

/// Converts a heading to its anchor in the same way as GitHub and mdBook.
fn anchor(heading: &str) -> String {
    let kept = heading.replace(|c: char| !c.is_alphanumeric() && !" -_".contains(c), "");
    kept.to_lowercase().replace(' ', "-")
}

fn resolve(page: &Path, link: &str) -> PathBuf {
    let mut target = page.to_owned();
    if !link.is_empty() {
        target.pop();
    }
    for component in Path::new(link).components() {
        if component != Component::ParentDir || !target.pop() {
            target.push(component);
        }
    }
    target
}

/// Returns whether `target` exists. If `anchor` is given, `target` must also have a matching heading.
fn exists(target: &Path, anchor: &str) -> bool {
    Path::new(ROOT).join(target).exists()
        && (anchor.is_empty() || Page::read(target).anchors.contains(anchor))
}

fn pages() -> impl Iterator<Item = PathBuf> {
    list_files().into_iter().filter(|file| has_extension(file, &["md"]))
}

#[test]
fn markdown_links_point_to_existing_files_and_headings() {
    let mut broken = Vec::new();
    for file in pages() {
        for (target, anchor) in Page::read(&file).links {
            let (file_name, target_name) = (file.display(), target.display());
            let is_in_book = target.starts_with("docs") && target.extension().is_some();
            if !exists(&target, &anchor) {
                broken.push(format!("{file_name}: there is no {target_name}#{anchor}"));
            } else if file.starts_with("docs") && !is_in_book {
                broken.push(format!(
                    "{file_name}: the book cannot link to `{target_name}`; use a code span"
                ));
            }
        }
    }
    assert!(broken.is_empty(), "{broken:#?}");
}

#[test]
fn table_of_contents_lists_every_manual_page() {
    let summary = Path::new("docs/SUMMARY.md");
    let listed: BTreeSet<_> = Page::read(summary).links.into_iter().map(|link| link.0).collect();
    let existing = pages().filter(|page| page.starts_with("docs") && page != summary).collect();
    let differing: Vec<_> = listed.symmetric_difference(&existing).collect();
    assert!(!listed.is_empty() && differing.is_empty(), "{differing:?}");
}

/// Paths are matched by suffix, because a page may omit leading directories, as in
/// `storage/log/mod.rs`.
#[test]
fn source_files_mentioned_in_the_manual_exist() {
    let path =
        r"^((src|tests|scripts|tools|clients|examples|\.ci)/[\w./+-]*|[\w./-]+\.(rs|sh))($|[ :])";
    let (path, files) = (Regex::new(path).unwrap(), list_files());
    let mut missing = Vec::new();
    // Skip `comparison.md`, which cites source files of other projects.
    for page in pages().filter(|page| page.starts_with("docs") && !page.ends_with("comparison.md"))
    {
        for span in Page::read(&page).code_spans {
            let Some(mention) = path.captures(&span) else { continue };
            if !files.iter().any(|file| file.ancestors().any(|part| part.ends_with(&mention[1]))) {
                missing.push(format!("{}: {}", page.display(), &mention[1]));
            }
        }
    }
    assert!(missing.is_empty(), "{missing:#?}");
}

#[test]
fn manual_pages_mentioned_in_source_files_exist() {
    let reference = Regex::new(r"[^/\w](docs/[\w/-]+\.md)(?:#([\w-]+))?").unwrap();
    let sources = ["rs", "py", "js", "ts", "sh", "toml", "yml", "yaml", "json"];
    let mut missing = Vec::new();
    for file in list_files().into_iter().filter(|file| has_extension(file, &sources)) {
        let text = read(&file);
        for line in text.lines().filter(|line| line.contains("docs/")) {
            for mention in reference.captures_iter(line) {
                if !exists(
                    Path::new(&mention[1]),
                    mention.get(2).map_or("", |anchor| anchor.as_str()),
                ) {
                    missing.push(format!("{}: {}", file.display(), &mention[0]));
                }
            }
        }
    }
    assert!(missing.is_empty(), "{missing:#?}");
}
