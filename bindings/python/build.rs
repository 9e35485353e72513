//! Builds the C side of the Python extension module: what cffi generates from include/corering.h,
//! and the compiled methods in src/. Both are linked with the crate corering-ffi into one shared
//! object. Does nothing without the feature `extension`.

use std::path::{Path, PathBuf};
use std::process::Command;

const HAND_WRITTEN: [&str; 6] = ["calls.c", "interrupt.c", "method.c", "module.c", "pinned.c", "target.c"];

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    if std::env::var_os("CARGO_FEATURE_EXTENSION").is_none() {
        return;
    }
    let here = PathBuf::from(std::env::var_os("CARGO_MANIFEST_DIR").expect("cargo sets it"));
    let out = PathBuf::from(std::env::var_os("OUT_DIR").expect("cargo sets it"));
    // Holds a symlink to the header at the root, which becomes a copy in a source distribution.
    let include = here.join("include");
    let python = std::env::var("PYO3_PYTHON").unwrap_or_else(|_| "python3".to_owned());
    for input in [here.join("emit.py"), here.join("src"), include.join("corering.h")] {
        println!("cargo:rerun-if-changed={}", input.display());
    }
    println!("cargo:rerun-if-env-changed=PYO3_PYTHON");

    let source = out.join("_native.c");
    run(Command::new(&python).arg(here.join("emit.py")).arg(&include).arg(here.join("src")).arg(&source));
    let python_include =
        run(Command::new(&python).args(["-c", "import sysconfig; print(sysconfig.get_path('include'))"]));
    let python_include = Path::new(python_include.trim());
    assert!(
        python_include.join("Python.h").exists(),
        "{} has no Python.h: install Python's headers (Debian: apt-get install python3-dev)",
        python_include.display()
    );
    cc::Build::new()
        .file(&source)
        .files(HAND_WRITTEN.map(|name| here.join("src").join(name)))
        .include(python_include)
        .include(&include)
        .include(here.join("src"))
        // A shared object built by rustc exposes only Rust's exports, so src/lib.rs exports the
        // module's entry point and calls this.
        .define("PyInit__native", "corering_python_init")
        .warnings(false)
        .compile("corering_python");
}

fn run(command: &mut Command) -> String {
    let output = command.output().unwrap_or_else(|error| panic!("{command:?}: {error}"));
    assert!(
        output.status.success(),
        "{command:?} failed; if it lacks cffi, install that for this Python:\n{}",
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8(output.stdout).expect("text")
}
