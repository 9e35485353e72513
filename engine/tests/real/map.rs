//! ARCHITECTURE.md is true: each file of the source is in a room of the map, and no room uses what
//! its row says it knows nothing of.
//!
//! The rules are read from the map itself. A section there whose heading names a folder of sources, "## Rooms of … (`folder/`)", has:
//! - a table. Its first column names rooms (`` `shard/` ``, `` `root.rs` ``), its last what they know nothing of: rooms, modules or items
//!   (`` `wal/` ``, `` `runtime::Clock` ``). Words that are not marked as code are for readers.
//! - if rooms stand in an order, a line ``Order: `a/` -> `b/` -> `c/` ``: each uses only what stands left of it.
//! - if a room alone may use something, a line ``Only `a/` names `std::fs`, `glommio`. ``

use std::collections::BTreeSet;
use std::path::Path;

/// A path of modules, from the root of the crate.
type Modules = Vec<String>;

/// A source file without its comments and tests.
struct Source {
    path: String,
    module: Modules,
    text: String,
}

/// What one section of the map says.
#[derive(Default)]
struct Section {
    folder: String,
    /// Rooms, with what each knows nothing of.
    rooms: Vec<(Modules, Vec<Modules>)>,
    /// A room, and words that no other may have.
    reserved: Vec<(Modules, Vec<String>)>,
}

/// Every word that is marked as code.
fn marked(text: &str) -> impl Iterator<Item = &str> {
    text.split('`').skip(1).step_by(2)
}

/// The module of `a/b/`, `a/b.rs`, `a/mod.rs` or `a::b`; none of the crate's own file.
fn module_of(name: &str) -> Modules {
    let name = name.trim_end_matches(".rs").replace("::", "/");
    let parts: Modules = name.split('/').filter(|part| !part.is_empty()).map(str::to_owned).collect();
    match parts.split_last() {
        Some((last, above)) if ["mod", "lib", "main"].contains(&last.as_str()) => above.to_vec(),
        _ => parts,
    }
}

fn sections(map: &str) -> Vec<Section> {
    let mut sections: Vec<Section> = Vec::new();
    let mut is_open = false;
    for line in map.lines() {
        if line.starts_with('#') {
            let folder = marked(line).find(|name| name.ends_with('/')).filter(|_| line.starts_with("## Rooms"));
            is_open = folder.is_some();
            sections.extend(folder.map(|folder| Section { folder: folder.to_owned(), ..Section::default() }));
        }
        let Some(section) = sections.last_mut().filter(|_| is_open) else { continue };
        let columns: Vec<&str> = line.trim_matches('|').split('|').collect();
        if let (true, [rooms, .., unknown]) = (line.starts_with('|'), &columns[..]) {
            let unknown: Vec<Modules> = marked(unknown).map(module_of).collect();
            section.rooms.extend(marked(rooms).map(|room| (module_of(room), unknown.clone())));
        } else if let Some(order) = line.strip_prefix("Order: ") {
            let order: Vec<Modules> = marked(order).map(module_of).collect();
            section.rooms.extend(order.iter().enumerate().map(|(at, room)| (room.clone(), order[at + 1..].to_vec())));
        } else if let Some((room, words)) = line.strip_prefix("Only ").and_then(|only| only.split_once(" names ")) {
            let room = marked(room).map(module_of).next().expect("a room");
            section.reserved.push((room, marked(words).map(str::to_owned).collect()));
        }
    }
    sections
}

/// Paths that begin here: `a::b`, or the several of `a::{b, c::d}`. Gives what follows them.
fn read_paths<'a>(text: &'a str, above: &[String], found: &mut Vec<Modules>) -> &'a str {
    let text = text.trim_start();
    if let Some(mut rest) = text.strip_prefix('{') {
        while !rest.trim_start().starts_with('}') && !rest.trim_start().is_empty() {
            rest = read_paths(rest, above, found);
            // Over `as name`.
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

/// Where `word` stands by itself, the text behind it.
fn behind<'a>(text: &'a str, word: &'a str) -> impl Iterator<Item = &'a str> {
    let is_name = |c: char| c.is_alphanumeric() || c == '_';
    text.match_indices(word).filter_map(move |(at, _)| {
        let rest = &text[at + word.len()..];
        let is_whole = !text[..at].ends_with(is_name) && (word.ends_with(':') || !rest.starts_with(is_name));
        is_whole.then_some(rest)
    })
}

/// What a file uses of its crate, by `crate::` and `super::`, in `use` lines and elsewhere.
fn used(source: &Source) -> Vec<Modules> {
    let mut found = Vec::new();
    for rest in behind(&source.text, "crate::") {
        read_paths(rest, &[], &mut found);
    }
    for mut rest in behind(&source.text, "super::") {
        let mut above = source.module.len().saturating_sub(1);
        while let Some(more) = rest.strip_prefix("super::") {
            (above, rest) = (above.saturating_sub(1), more);
        }
        read_paths(rest, &source.module[..above], &mut found);
    }
    found
}

/// All that the sources do against the section.
fn faults(section: &Section, sources: &[Source]) -> BTreeSet<String> {
    let mut faults = BTreeSet::new();
    // Items that the crate's own file gives out are of the rooms where they are made.
    let mut given = Vec::new();
    for root in sources.iter().filter(|source| source.module.is_empty()) {
        behind(&root.text, "pub use").for_each(|rest| _ = read_paths(rest, &[], &mut given));
    }
    let is_there = |name: &Modules| sources.iter().any(|source| source.module.starts_with(name));
    for (room, unknown) in &section.rooms {
        for name in std::iter::once(room).chain(unknown).filter(|name| !is_there(&name[..1].to_vec())) {
            faults.insert(format!("the map names {}, which is not there", name.join("/")));
        }
    }
    for source in sources.iter().filter(|source| !source.module.is_empty()) {
        let path = &source.path;
        let rooms: Vec<_> = section.rooms.iter().filter(|(room, _)| source.module.starts_with(room)).collect();
        if rooms.is_empty() {
            faults.insert(format!("{path} is in no room of the map"));
        }
        for mut name in used(source) {
            if let ([item], Some(whole)) = (&name[..], given.iter().find(|whole| whole.last() == name.last())) {
                name = if is_there(&vec![item.clone()]) { name } else { whole.clone() };
            }
            for (room, unknown) in &rooms {
                if unknown.iter().any(|unknown| name.starts_with(unknown)) {
                    let (room, name) = (room.join("/"), name.join("::"));
                    faults.insert(format!("{path} uses {name}, of which {room} knows nothing"));
                }
            }
        }
        for (room, words) in section.reserved.iter().filter(|(room, _)| !source.module.starts_with(room)) {
            for word in words.iter().filter(|word| behind(&source.text, word).next().is_some()) {
                faults.insert(format!("{path} names {word}, which only {} may", room.join("/")));
            }
        }
    }
    faults
}

/// Without comments, and without the tests at its end. Adds the modules that are only for tests to
/// `tests`.
fn source(path: &str, text: &str, tests: &mut Vec<Modules>) -> Source {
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
    for entry in std::fs::read_dir(root.join(below)).unwrap_or_else(|e| panic!("{below} of the map: {e}")) {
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

#[test]
fn no_room_uses_what_the_map_says_it_knows_nothing_of() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let map = std::fs::read_to_string(root.join("ARCHITECTURE.md")).unwrap();
    let sections = sections(&map);
    assert!(sections.iter().any(|section| section.folder == "engine/src/"), "the map has no rooms of the engine");
    for section in sections {
        let mut files = Vec::new();
        read_folder(&root.join(&section.folder), "", &mut files);
        let faults: Vec<String> = faults(&section, &sources(&files)).into_iter().collect();
        assert!(faults.is_empty(), "ARCHITECTURE.md and {} differ:\n{}", section.folder, faults.join("\n"));
    }
}

#[test]
fn what_is_against_a_map_is_found() {
    let map = "## Rooms of a house (`house/src/`)\n\n| room | guards | knows nothing of |\n|---|---|---|\n\
        | `low/` | bytes | the roof (`roof/`), time (`mid::Clock`) |\n| `mid.rs`, `roof/` | | |\n\n\
        Order: `low/` -> `mid.rs` -> `roof/`; each uses only what stands left of it.\nOnly `low/` names `std::fs`.\n\n\
        ## Decisions\n\n| `none` | | `low/` |\n";
    let file = |path: &str, text: &str| (path.to_owned(), text.to_owned());
    let whole = [
        file("lib.rs", "mod low;\nmod mid;\nmod roof;\npub use roof::{Tile, stone::Slate};"),
        file("low/mod.rs", "#[cfg(test)]\nmod tests;\n// use crate::roof::Tile;\nuse std::fs;"),
        file("low/tests.rs", "use crate::roof::Tile;"),
        file(
            "mid.rs",
            "use crate::low::{self, Brick as Stone};\n#[cfg(test)]\nmod tests {\n    use crate::roof::Tile;\n}",
        ),
        file("roof/mod.rs", "use crate::{low::Brick, mid};"),
    ];
    let [section] = &sections(map)[..] else { panic!("one section is about rooms") };
    assert_eq!(section.folder, "house/src/");
    assert_eq!(faults(section, &sources(&whole)), BTreeSet::new());
    for (path, text, fault) in [
        ("low/a.rs", "use crate::{mid::Time, roof};", "low/a.rs uses roof, of which low knows nothing"),
        (
            "low/b.rs",
            "fn f() { super::super::mid::Clock::now(); }",
            "low/b.rs uses mid::Clock::now, of which low knows nothing",
        ),
        ("low/c.rs", "use crate::Slate;", "low/c.rs uses roof::stone::Slate, of which low knows nothing"),
        ("mid/d.rs", "use std::{io};\nuse std::fs;", "mid/d.rs names std::fs, which only low may"),
        ("shed.rs", "", "shed.rs is in no room of the map"),
    ] {
        let files: Vec<_> = whole.iter().cloned().chain([file(path, text)]).collect();
        let found = faults(section, &sources(&files));
        assert!(found.contains(fault), "{fault}: {found:?}");
    }
}
