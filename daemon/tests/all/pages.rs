//! Checks the manual for broken links: links between pages, including anchors, and page names in
//! source comments.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap()
}

/// Collects the project's files with these endings, skipping built, downloaded and hidden ones.
fn collect_files(below: &Path, endings: &[&str], found: &mut Vec<PathBuf>) {
    for entry in std::fs::read_dir(below).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_name().unwrap().to_string_lossy().into_owned();
        if name.starts_with('.') || ["target", "node_modules"].contains(&name.as_str()) {
            continue;
        }
        if path.is_dir() {
            collect_files(&path, endings, found);
        } else if endings.iter().any(|ending| name.ends_with(ending)) {
            found.push(path);
        }
    }
}

/// Returns the anchors of a page's headings: lower case, `-` for spaces, and no other punctuation
/// but `-` and `_`.
fn headings(page: &str) -> BTreeSet<String> {
    let lines = page.lines().filter(|line| line.starts_with('#'));
    let kept = |letter: char| match letter {
        ' ' => Some('-'),
        letter if letter.is_alphanumeric() || "-_".contains(letter) => Some(letter.to_ascii_lowercase()),
        _ => None,
    };
    lines.map(|line| line.trim_start_matches('#').trim().chars().filter_map(kept).collect()).collect()
}

/// Returns an error message if `link` in `page` is broken.
fn link_error(page: &Path, link: &str) -> Option<String> {
    let (target, heading) = link.split_once('#').unwrap_or((link, ""));
    let path = if target.is_empty() { page.to_path_buf() } else { page.parent().unwrap().join(target) };
    let location = page.strip_prefix(root()).unwrap_or(page).display();
    if !path.exists() {
        return Some(format!("{location}: {link}: there is no such file"));
    }
    let exists = heading.is_empty() || headings(&std::fs::read_to_string(&path).unwrap()).contains(heading);
    (!exists).then(|| format!("{location}: {link}: that page has no such heading"))
}

/// Returns the targets of `[text](target)` links outside code blocks.
fn links(text: &str) -> Vec<&str> {
    let mut is_code = false;
    let prose = text.lines().filter(|line| {
        is_code ^= line.trim_start().starts_with("```");
        !is_code
    });
    let targets = prose.flat_map(|line| line.split("](").skip(1)).filter_map(|rest| rest.split_once(')'));
    targets.map(|(target, _)| target).filter(|target| !target.contains("://")).collect()
}

#[test]
fn links_between_pages_resolve() {
    let mut pages = Vec::new();
    collect_files(root(), &[".md"], &mut pages);
    assert!(pages.len() > 15);
    let of_page = |page: &PathBuf| {
        let text = std::fs::read_to_string(page).unwrap();
        links(&text).into_iter().filter_map(|link| link_error(page, link)).collect::<Vec<_>>()
    };
    let errors: Vec<String> = pages.iter().flat_map(of_page).collect();
    assert!(errors.is_empty(), "{}", errors.join("\n"));
}

/// Checks references such as `docs/a.md` and `docs/b/c.md#heading` in comments, scripts and
/// configuration.
#[test]
fn pages_named_in_sources_exist() {
    let mut sources = Vec::new();
    let endings =
        [".rs", ".py", ".pyi", ".sh", ".toml", ".h", ".hpp", ".c", ".cpp", ".mk", ".service", "Makefile", ".md"];
    collect_files(root(), &endings, &mut sources);
    let mut errors = Vec::new();
    let mut named = 0;
    for source in sources.iter().filter(|source| !source.ends_with("tests/all/pages.rs")) {
        let Ok(text) = std::fs::read_to_string(source) else { continue };
        for (at, _) in text.match_indices("docs/").filter(|(at, _)| !text[..*at].ends_with(['/', '"', '.'])) {
            let rest = &text[at..];
            let end = rest.find(|c: char| !(c.is_ascii_alphanumeric() || "/-_.#".contains(c))).unwrap_or(rest.len());
            let name = rest[..end].trim_end_matches('.');
            if name.contains(".md") {
                named += 1;
                errors.extend(
                    link_error(&root().join("README.md"), name).map(|why| format!("{}: {why}", source.display())),
                );
            }
        }
    }
    assert!(named > 30);
    assert!(errors.is_empty(), "{}", errors.join("\n"));
}

#[test]
fn a_broken_link_is_detected() {
    let page = root().join("README.md");
    assert_eq!(link_error(&page, "LICENSE-MIT"), None);
    assert!(link_error(&page, "docs/nothing.md").is_some() && link_error(&page, "#no-such-heading").is_some());
    assert_eq!(links("[a](b.md) `x` [c](d#e)\n```\n[f](g)\n```\n[h](https://i)"), ["b.md", "d#e"]);
    assert!(headings("# What is *this*, `then`?\n").contains("what-is-this-then"));
}
