//! Compiles and runs programs against the shared library of this build.

#![allow(dead_code)] // each test file uses a part

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::sync::{Arc, Mutex, OnceLock};

/// The workspace's root.
pub fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the crate is in the workspace").to_path_buf()
}

/// The shared library of this build. `cargo test` leaves it in `build/PACKAGE/HASH/out`, and tells no test the hash.
pub fn library() -> PathBuf {
    let program = std::env::current_exe().expect("the test has a path");
    let builds = std::fs::read_dir(program.ancestors().nth(3).expect("the package's directory")).expect("its builds");
    let libraries = builds.flatten().map(|build| build.path().join("out/libcorering.so"));
    let newest = libraries.filter_map(|library| Some((library.metadata().ok()?.modified().ok()?, library))).max();
    newest.expect("cargo builds the cdylib for a test of the crate").1
}

/// A directory for this test's files.
pub fn test_dir(name: &str) -> tempfile::TempDir {
    tempfile::Builder::new().prefix(name).tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a place for files")
}

/// A directory that holds the library under the names that programs look for.
fn link_dir() -> &'static Path {
    static DIR: OnceLock<tempfile::TempDir> = OnceLock::new();
    DIR.get_or_init(|| {
        let dir = test_dir("lib");
        for name in ["libcorering.so", "libcorering.so.0"] {
            std::os::unix::fs::symlink(library(), dir.path().join(name)).expect("a link can be made");
        }
        dir
    })
    .path()
}

/// A C or C++ program to compile. The source's extension selects the language.
pub struct Program<'a> {
    pub source: &'a Path,
    pub flags: &'a [&'a str],
    /// The path of the executable.
    pub output: PathBuf,
}

impl Program<'_> {
    pub fn compile(&self) -> PathBuf {
        let cpp = self.source.extension().is_some_and(|extension| extension == "cpp");
        // Optimising C++ takes longer than running the programs.
        let (compiler, standard, level) = if cpp { ("c++", "-std=c++17", "-O0") } else { ("cc", "-std=c11", "-O1") };
        let output = Command::new(compiler)
            .args([standard, "-D_GNU_SOURCE", "-Wall", "-Wextra", "-Wpedantic", "-Werror", "-g1", level, "-pthread"])
            .args(self.flags)
            .arg("-I")
            .arg(root().join("include"))
            .arg(self.source)
            .arg("-o")
            .arg(&self.output)
            .arg("-L")
            .arg(link_dir())
            .arg(format!("-Wl,-rpath,{}", link_dir().display()))
            .arg("-lcorering")
            .output()
            .expect("a compiler is installed");
        assert!(output.status.success(), "{}:\n{}", self.source.display(), String::from_utf8_lossy(&output.stderr));
        self.output.clone()
    }
}

/// Compiles a source of the bindings, such as "c/tests/basic.c". Tests that use the same flags
/// share one compilation.
pub fn compile(source: &str, flags: &[&str], dir: &Path) -> PathBuf {
    static COMPILED: Mutex<BTreeMap<String, Arc<OnceLock<PathBuf>>>> = Mutex::new(BTreeMap::new());
    let name = [source, &flags.concat()].concat().replace('/', "-");
    let once = Arc::clone(COMPILED.lock().unwrap().entry(name.clone()).or_default());
    let source = root().join("bindings").join(source);
    let compiled = once.get_or_init(|| Program { source: &source, flags, output: link_dir().join(name) }.compile());
    let program = dir.join(source.with_extension("program").file_name().expect("a source has a name"));
    std::fs::hard_link(compiled, &program).expect("the hard link can be created");
    program
}

/// Asserts success, and prints the program's output on failure.
pub fn expect_success(what: &str, output: &Output) {
    assert!(
        output.status.success(),
        "{what}: {}\n--- stdout\n{}\n--- stderr\n{}",
        output.status,
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    );
}

/// The command that runs a C source of the bindings in `dir` under AddressSanitizer (with leaks)
/// and UndefinedBehaviorSanitizer.
pub fn address_sanitizer(source: &str, dir: &Path) -> Command {
    let flags = ["-fsanitize=address,undefined", "-fno-sanitize-recover=all", "-fno-omit-frame-pointer"];
    let mut command = Command::new(compile(source, &flags, dir));
    // The C library leaks destructors that are registered at the very end of a thread, where one
    // test makes calls.
    let suppressions = dir.join("suppressions");
    std::fs::write(&suppressions, "leak:__cxa_thread_atexit_impl\n").expect("the file can be written");
    command
        .arg(dir)
        .env("ASAN_OPTIONS", "detect_leaks=1")
        .env("LSAN_OPTIONS", format!("suppressions={}:print_suppressions=0", suppressions.display()));
    command
}

/// The command that runs a program of the bindings in `dir` under valgrind, which checks every
/// memory access. Leak checks are off, because a forked child exits with the memory of threads that
/// it does not have. AddressSanitizer checks for leaks.
pub fn valgrind(program: &Path, dir: &Path) -> Command {
    let mut command = Command::new("valgrind");
    // Without fair scheduling, a spinning thread may starve all others.
    command.args(["-q", "--fair-sched=yes", "--error-exitcode=9", "--leak-check=no"]).arg(program).arg(dir);
    command
}
