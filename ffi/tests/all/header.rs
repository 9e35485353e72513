//! Checks that include/corering.h matches what cbindgen generates, and compiles as C11 and C++17
//! without warnings.

use std::path::Path;
use std::process::Command;

use crate::support::root;

/// The source files, in the order of the header.
const FILES: &[&str] = &[
    "version",
    "../../connect/src/status",
    "error",
    "options",
    "db",
    "connect",
    "backup",
    "value",
    "op",
    "kv",
    "key_type",
    "batch",
    "load",
    "execute",
    "snapshot",
    "iterator",
    "count",
    "queue",
    "session",
    "lock",
    "transaction",
    "transaction_keys",
    "prepared",
    "update",
    "update_buffered",
    "range_delete",
    "keyspace",
    "../../connect/src/stats",
    "stats",
    "watch",
    "pinned",
    "messages",
    "maintenance",
    "encryption",
    "tuple",
    "mq_types",
    "saga_types",
    "cache_types",
    "reply",
    "mq",
    "saga",
    "barrier",
    "cache",
];

fn generated() -> String {
    let manifest = Path::new(env!("CARGO_MANIFEST_DIR"));
    let config = cbindgen::Config::from_file(manifest.join("cbindgen.toml")).expect("cbindgen.toml is understood");
    let builder = FILES.iter().fold(cbindgen::Builder::new().with_config(config), |builder, file| {
        builder.with_src(manifest.join(format!("src/{file}.rs")))
    });
    let mut header = Vec::new();
    builder.generate().expect("the crate can be read").write(&mut header);
    String::from_utf8(header).expect("the header is text")
}

#[test]
fn the_committed_header_is_the_crates() {
    let (path, new) = (root().join("include/corering.h"), generated());
    if std::env::var_os("CORERING_BLESS").is_some() {
        std::fs::write(&path, &new).expect("the header can be written");
    }
    let old = std::fs::read_to_string(&path).unwrap_or_default();
    assert!(
        old == new,
        "{} is out of date; regenerate it with CORERING_BLESS=1 cargo test -p corering-ffi --test all header",
        path.display()
    );
}

/// Every file with exported functions contributes to the header.
#[test]
fn no_exporting_file_is_left_out_of_the_header() {
    let sources = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    for entry in std::fs::read_dir(sources).expect("the crate has sources") {
        let path = entry.expect("readable").path();
        let text = std::fs::read_to_string(&path).expect("readable");
        let name = path.file_stem().expect("a file has a name").to_string_lossy().into_owned();
        assert!(
            FILES.contains(&name.as_str()) || !text.contains("#[unsafe(no_mangle)]"),
            "{name}.rs exports functions and is not in FILES"
        );
    }
}

/// Checks the syntax of `file`. Skips clang if it is not installed.
fn compile(compiler: &str, args: &[&str], file: &Path) {
    let mut command = Command::new(compiler);
    command.args(args).args(["-Wall", "-Wextra", "-Wpedantic", "-Wshadow", "-Werror", "-fsyntax-only", "-I"]);
    match command.arg(root().join("include")).arg(file).output() {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound && compiler.starts_with("clang") => {
            eprintln!("{compiler} is not installed: not tried");
        }
        Err(error) => panic!("{compiler}: {error}"),
        Ok(output) => {
            assert!(output.status.success(), "{compiler} {args:?}:\n{}", String::from_utf8_lossy(&output.stderr));
        }
    }
}

#[test]
fn the_headers_are_c11_and_cpp17_without_a_warning() {
    let dir = tempfile::tempdir().expect("a place for a file");
    let c = dir.path().join("only_the_header.c");
    std::fs::write(&c, "#include <corering.h>\n#include <corering.h>\nint main(void) { return (int)CORERING_OK; }\n")
        .unwrap();
    let cpp = dir.path().join("only_the_header.cpp");
    let text = "#include <corering.h>\n#include <corering.hpp>\n#include <corering/services.hpp>\nint main() { return CORERING_OK; }\n";
    std::fs::write(&cpp, text).unwrap();
    for compiler in ["cc", "clang"] {
        compile(compiler, &["-std=c11"], &c);
    }
    for compiler in ["c++", "clang++"] {
        compile(compiler, &["-std=c++17"], &cpp);
        compile(compiler, &["-std=c++17", "-fno-exceptions"], &cpp);
        compile(compiler, &["-std=c++20"], &cpp);
    }
}

/// One line states the problem, instead of a page of errors from inside the header.
#[test]
fn cpp14_gets_one_clear_error() {
    let dir = tempfile::tempdir().expect("a place for a file");
    let cpp = dir.path().join("old.cpp");
    std::fs::write(&cpp, "#include <corering.hpp>\nint main() {}\n").unwrap();
    let output = Command::new("c++")
        .args(["-std=c++14", "-fsyntax-only", "-I"])
        .arg(root().join("include"))
        .arg(&cpp)
        .output()
        .expect("a compiler is installed");
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(
        !output.status.success() && stderr.contains("needs C++17") && stderr.matches("error:").count() == 1,
        "{stderr}"
    );
}
