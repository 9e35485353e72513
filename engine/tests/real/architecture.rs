//! Checks ARCHITECTURE.md against the sources: the dependencies of each crate, what each module must
//! not use, and that only the runtime does I/O.
//!
//! The rules are read from the page. Under a heading "## Modules of … (`folder/`)", a table names
//! modules in its first column, and in its last the modules, crates or items that they must not use.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// A path of modules, from the crate's root.
type ModulePath = Vec<String>;

/// A source file without its comments and tests.
struct Source {
    path: String,
    module: ModulePath,
    text: String,
}

/// A table of modules, each with the paths that it must not use.
struct Section {
    folder: String,
    rules: Vec<(ModulePath, Vec<ModulePath>)>,
}

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap()
}

fn read(path: &str) -> String {
    std::fs::read_to_string(root().join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

fn code_spans(text: &str) -> impl Iterator<Item = &str> {
    text.split('`').skip(1).step_by(2)
}

/// The first and last cell of each table row whose first cell has code.
fn table_rows(section: &str) -> impl Iterator<Item = (&str, &str)> {
    section.lines().filter(|line| line.starts_with("| `")).map(|line| {
        let cells: Vec<&str> = line.trim_matches('|').split('|').collect();
        (cells[0], cells[cells.len() - 1])
    })
}

/// The module of `a/b/`, `a/b.rs`, `a/mod.rs` or `a::b`; empty for the crate's root.
fn module_of(name: &str) -> ModulePath {
    let name = name.trim_end_matches(".rs").replace("::", "/");
    let parts: ModulePath = name.split('/').filter(|part| !part.is_empty()).map(str::to_owned).collect();
    match parts.split_last() {
        Some((last, above)) if ["mod", "lib", "main"].contains(&last.as_str()) => above.to_vec(),
        _ => parts,
    }
}

fn sections(page: &str) -> Vec<Section> {
    let section = |text: &str| Section {
        folder: code_spans(text).next().expect("a folder").to_owned(),
        rules: table_rows(text)
            .flat_map(|(modules, forbidden)| {
                code_spans(modules).map(|module| (module_of(module), code_spans(forbidden).map(module_of).collect()))
            })
            .collect(),
    };
    page.split("## ").filter(|text| text.starts_with("Modules of")).map(section).collect()
}

/// Parses `a::b` or `a::{b, c::d}` at the start of `text`, and returns the rest.
fn read_paths<'a>(text: &'a str, above: &[String], found: &mut Vec<ModulePath>) -> &'a str {
    let text = text.trim_start();
    if let Some(mut rest) = text.strip_prefix('{') {
        while !rest.trim_start().starts_with('}') && !rest.trim_start().is_empty() {
            rest = read_paths(rest, above, found);
            // Skip `as name`.
            rest = rest.find([',', '}']).map_or("", |end| rest[end..].trim_start_matches(','));
        }
        return rest.trim_start().strip_prefix('}').unwrap_or_default();
    }
    let (name, rest) = text.split_at(text.find(|c: char| !c.is_alphanumeric() && c != '_').unwrap_or(text.len()));
    let path = [above, &[name.to_owned()]].concat();
    match rest.strip_prefix("::") {
        Some(more) if more.starts_with(|c: char| c.is_alphabetic() || c == '_' || c == '{') => {
            read_paths(more, &path, found)
        }
        _ => {
            found.push(path);
            rest
        }
    }
}

/// The text after each whole-word occurrence of `word`.
fn after<'a>(text: &'a str, word: &'a str) -> impl Iterator<Item = &'a str> {
    let is_name = |c: char| c.is_alphanumeric() || c == '_';
    text.match_indices(word).filter_map(move |(at, _)| {
        let rest = &text[at + word.len()..];
        let is_whole = !text[..at].ends_with(is_name) && (word.ends_with([':', '_']) || !rest.starts_with(is_name));
        is_whole.then_some(rest)
    })
}

/// The paths that a file uses: of its own crate, and of other workspace crates.
fn used(source: &Source) -> Vec<ModulePath> {
    let mut found = Vec::new();
    for rest in after(&source.text, "crate::") {
        read_paths(rest, &[], &mut found);
    }
    for rest in after(&source.text, "corering_") {
        read_paths(&format!("corering_{rest}"), &[], &mut found);
    }
    for mut rest in after(&source.text, "super::") {
        let mut above = source.module.len().saturating_sub(1);
        while let Some(more) = rest.strip_prefix("super::") {
            (above, rest) = (above.saturating_sub(1), more);
        }
        read_paths(rest, &source.module[..above], &mut found);
    }
    found
}

fn violations(section: &Section, sources: &[Source]) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    // Resolve the root's re-exports to the modules that define them.
    let mut exported = Vec::new();
    for root in sources.iter().filter(|source| source.module.is_empty()) {
        after(&root.text, "pub use").for_each(|rest| _ = read_paths(rest, &[], &mut exported));
    }
    let exists = |name: &String| sources.iter().any(|source| source.module.first() == Some(name));
    for (module, forbidden) in &section.rules {
        let names = std::iter::once(module).chain(forbidden).map(|path| &path[0]);
        let missing = names.filter(|name| !name.starts_with("corering_") && !exists(name));
        found.extend(missing.map(|name| format!("the table names {name}, which does not exist")));
    }
    for source in sources.iter().filter(|source| !source.module.is_empty()) {
        let Some((_, forbidden)) = section.rules.iter().find(|(module, _)| source.module.starts_with(module)) else {
            found.insert(format!("{} is not in the table", source.path));
            continue;
        };
        for path in used(source) {
            let is_reexport = |full: &&ModulePath| path.len() == 1 && full.last() == path.last() && !exists(&path[0]);
            let path = exported.iter().find(is_reexport).unwrap_or(&path);
            if forbidden.iter().any(|forbidden| path.starts_with(forbidden)) {
                found.insert(format!("{} must not use {}", source.path, path.join("::")));
            }
        }
    }
    found
}

/// Strips comments and the trailing test module. Adds the test-only modules to `tests`.
fn source(path: &str, text: &str, tests: &mut Vec<ModulePath>) -> Source {
    const TEST: &str = "#[cfg(test)]";
    let module = module_of(path);
    let lines: Vec<&str> = text.lines().map(|line| line.split("//").next().unwrap_or_default().trim()).collect();
    let mut kept = String::new();
    for (at, line) in lines.iter().enumerate() {
        if let Some((_, name)) = line.split_once("mod ").filter(|_| at > 0 && lines[at - 1] == TEST) {
            match name.strip_suffix(';') {
                Some(name) => tests.push([module.clone(), vec![name.to_owned()]].concat()),
                None => break,
            }
        }
        kept.extend([line, "\n"]);
    }
    Source { path: path.to_owned(), module, text: kept }
}

fn sources(files: &[(String, String)]) -> Vec<Source> {
    let mut tests = Vec::new();
    let all: Vec<Source> = files.iter().map(|(path, text)| source(path, text, &mut tests)).collect();
    all.into_iter().filter(|source| !tests.iter().any(|test| source.module.starts_with(test))).collect()
}

fn read_folder(root: &Path, below: &str, files: &mut Vec<(String, String)>) {
    for entry in std::fs::read_dir(root.join(below)).unwrap_or_else(|e| panic!("{below}: {e}")) {
        let name = entry.unwrap().file_name().into_string().unwrap();
        let path = if below.is_empty() { name } else { format!("{below}/{name}") };
        if root.join(&path).is_dir() {
            read_folder(root, &path, files);
        } else if path.ends_with(".rs") {
            let text = std::fs::read_to_string(root.join(&path)).unwrap();
            files.push((path, text));
        }
    }
}

fn sources_in(folder: &str) -> Vec<Source> {
    let mut files = Vec::new();
    read_folder(&root().join(folder), "", &mut files);
    sources(&files)
}

/// The folders of the product's crates.
fn crates() -> Vec<String> {
    let manifest = read("Cargo.toml");
    let members = manifest.split_once("members = [").unwrap().1.split_once(']').unwrap().0;
    let is_product = |folder: &&str| {
        ["engine", "groups", "connect", "daemon", "ffi", "bindings"].iter().any(|top| folder.starts_with(top))
    };
    members.split('"').skip(1).step_by(2).filter(is_product).map(str::to_owned).collect()
}

#[test]
fn each_crate_has_a_row_with_its_dependencies() {
    let page = read("ARCHITECTURE.md");
    let table = page.split("## ").find(|text| text.starts_with("Crates")).unwrap();
    let documented: BTreeMap<String, String> =
        table_rows(table).map(|(name, uses)| (name.trim().replace('`', ""), uses.trim().to_owned())).collect();
    let dependencies = |folder: &String| {
        let manifest = read(&format!("{folder}/Cargo.toml"));
        let table = manifest.split("\n[").find(|table| table.starts_with("dependencies]")).unwrap_or_default();
        let names = table.lines().filter_map(|line| line.strip_prefix("corering-")?.split(['.', ' ']).next());
        Vec::from_iter(names.collect::<BTreeSet<_>>()).join(", ")
    };
    assert_eq!(documented, crates().iter().map(|folder| (folder.clone(), dependencies(folder))).collect());
}

#[test]
fn only_the_runtime_does_io() {
    const RESERVED: [&str; 8] =
        ["std::fs", "std::net", "std::os", "time::Instant", "Instant::now", "SystemTime", "glommio", "io_uring"];
    for folder in crates().iter().filter(|folder| folder.starts_with("engine")) {
        let sources = sources_in(&format!("{folder}/src"));
        let uses = |source: &&Source| RESERVED.iter().any(|word| after(&source.text, word).next().is_some());
        let files: Vec<&str> = sources.iter().filter(uses).map(|source| &*source.path).collect();
        assert_eq!(files.is_empty(), folder != "engine/runtime", "{folder}: {files:?}");
    }
}

#[test]
fn no_module_uses_what_it_must_not() {
    let sections = sections(&read("ARCHITECTURE.md"));
    assert_eq!(Vec::from_iter(sections.iter().map(|section| &section.folder)), ["engine/src/", "daemon/src/"]);
    for section in sections {
        assert_eq!(violations(&section, &sources_in(&section.folder)), BTreeSet::new(), "in {}", section.folder);
    }
}

#[test]
fn violations_are_found() {
    let page = "## Modules of a house (`house/src/`)\n\n| module | job | must not use |\n|---|---|---|\n\
        | `low/` | bytes | `roof/`, `mid::Clock`, `corering_wal` |\n| `mid.rs`, `roof/` | | |\n\n\
        ## Decisions\n\n| `none` | | `low/` |\n";
    let file = |path: &str, text: &str| (path.to_owned(), text.to_owned());
    let valid = [
        file("lib.rs", "mod low;\nmod mid;\nmod roof;\npub use roof::{Tile, stone::Slate};"),
        file("low/mod.rs", "#[cfg(test)]\nmod tests;\n// use crate::roof::Tile;\nuse std::fs;"),
        file("low/tests.rs", "use crate::roof::Tile;"),
        file(
            "mid.rs",
            "use crate::low::{self, Brick as Stone};\n#[cfg(test)]\nmod tests {\n    use crate::roof::Tile;\n}",
        ),
        file("roof/mod.rs", "use crate::{low::Brick, mid};"),
    ];
    let [section] = &sections(page)[..] else { panic!("the page has one table of modules") };
    assert_eq!(violations(section, &sources(&valid)), BTreeSet::new());
    for (path, text, expected) in [
        ("low/a.rs", "use crate::{mid::Time, roof};", "low/a.rs must not use roof"),
        ("low/b.rs", "fn f() { super::super::mid::Clock::now(); }", "low/b.rs must not use mid::Clock::now"),
        ("low/c.rs", "use crate::Slate;", "low/c.rs must not use roof::stone::Slate"),
        ("low/d.rs", "use corering_wal::Log;", "low/d.rs must not use corering_wal::Log"),
        ("shed.rs", "", "shed.rs is not in the table"),
    ] {
        let files: Vec<_> = valid.iter().cloned().chain([file(path, text)]).collect();
        assert_eq!(violations(section, &sources(&files)), BTreeSet::from([expected.to_owned()]));
    }
}
