//! Enforces the crate's own rules: where `unsafe` is allowed, and the comment headings of exported
//! functions.

use std::fs;
use std::path::{Path, PathBuf};

fn sources() -> Vec<(PathBuf, String)> {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let mut files: Vec<_> = fs::read_dir(dir)
        .expect("the crate has sources")
        .map(|entry| entry.expect("readable").path())
        .map(|path| (path.clone(), fs::read_to_string(path).expect("readable")))
        .collect();
    files.sort();
    files
}

/// The modules that may use `unsafe`: for C pointers, handle slots, and the one block in the guard macro.
const UNSAFE_MODULES: [&str; 3] = ["raw.rs", "registry.rs", "guard.rs"];

#[test]
fn unsafe_blocks_are_only_in_the_allowed_modules() {
    for (path, text) in sources() {
        if UNSAFE_MODULES.iter().any(|module| path.ends_with(module)) {
            continue;
        }
        for (number, line) in text.lines().enumerate() {
            let code = line.split("//").next().unwrap_or_default();
            let export =
                code.trim_start().starts_with("#[unsafe(no_mangle)]") || code.contains("pub unsafe extern \"C\" fn");
            assert!(
                !code.contains("unsafe") || export || code.contains("unsafe_code"),
                "{}:{}: `unsafe` outside of {UNSAFE_MODULES:?}: {line}",
                path.display(),
                number + 1
            );
        }
    }
}

#[test]
fn every_exported_function_has_the_five_headings_in_order() {
    let mut functions = 0;
    for (path, text) in sources() {
        let lines: Vec<&str> = text.lines().collect();
        for (number, line) in lines.iter().enumerate() {
            if line.trim() != "#[unsafe(no_mangle)]" {
                continue;
            }
            functions += 1;
            let location = format!("{}:{}", path.display(), number + 1);
            let comment: Vec<&str> =
                lines[..number].iter().rev().take_while(|line| line.starts_with("///")).copied().collect();
            let comment: String = comment.into_iter().rev().map(|line| line.trim_start_matches("///")).collect();
            let positions: Vec<Option<usize>> =
                ["Owns: ", "Writes: ", "Threads: ", "Status: ", "Safety: "].map(|heading| comment.find(heading)).into();
            assert!(positions.iter().all(Option::is_some), "{location}: a heading is missing");
            assert!(positions.is_sorted(), "{location}: the headings are out of order");
            assert!(
                lines[number + 1].contains("extern \"C\" fn corering_"),
                "{location}: the name lacks the corering_ prefix"
            );
        }
    }
    assert!(functions > 30, "only {functions} exported functions were found: is the search pattern out of date?");
}
