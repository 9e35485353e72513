//! Wrong directories on the command line: the tools exit with status 1, name the cause, and change
//! nothing.

use super::TestDir;
use crate::backup::{expect_failure, expect_success, text};
use crate::common::corering;

/// Creates a directory with the closed database "data" and its backup "image".
fn home_with_backup() -> TestDir {
    let home = TestDir::new();
    let mut server = home.serve("data", &[]);
    server.client().ok("SET a 1");
    assert!(server.stop().success());
    expect_success(&home.run("backup", &["data", "image"], &[]));
    home
}

#[test]
fn a_wrong_directory_is_a_usage_error() {
    let home = home_with_backup();
    std::fs::create_dir(home.path("empty")).unwrap();
    std::fs::write(home.path("file"), "").unwrap();
    for (output, cause) in [
        (home.run("restore", &["image", "new"], &["--log", text(&home.path("missing"))]), "the --log directory"),
        (home.run("restore", &["missing", "new"], &[]), "missing does not exist"),
        (home.run("restore", &["file", "new"], &[]), "file is not a directory"),
        (home.run("backup", &["image", "data"], &[]), "specify the database first"),
        (home.run("backup", &["missing", "data"], &[]), "specify the database first"),
        (home.run("backup", &["missing", "new"], &[]), "missing does not exist"),
        (home.run("backup", &["image", "new"], &[]), "is a backup, not a database"),
        (home.run("backup", &["empty", "new"], &[]), "empty holds no database: specify the server's `dir`"),
        (home.run("salvage", &["missing", "new"], &[]), "missing does not exist"),
        (home.run("check", &["missing"], &[]), "missing does not exist"),
        (home.run("stat", &["missing"], &[]), "missing does not exist"),
        (home.run("stat", &["image"], &[]), "is a backup, not a database"),
        (corering(&["serve", "--check", "--dir", text(&home.path("image"))]), "is a backup, not a database"),
    ] {
        let (status, stderr) = expect_failure(&output);
        assert!(status == 1 && stderr.contains(cause), "{cause}: {status}: {stderr}");
    }
    assert!(!home.path("new").exists());
    // A first backup that is interrupted leaves tables without an image.
    std::fs::remove_file(home.path("image/image")).unwrap();
    let refusal = corering_engine::Engine::open(home.path("image"), Default::default()).err().unwrap().to_string();
    assert!(refusal.contains("is an unfinished backup"), "{refusal}");
    let (status, refusal) = expect_failure(&corering(&["serve", "--check", "--dir", text(&home.path("image"))]));
    assert!(status == 1 && refusal.contains("is an unfinished backup"), "{refusal}");
    // Corruption has its own exit status.
    std::fs::remove_file(home.path("data/superblock")).unwrap();
    assert_eq!(expect_failure(&home.run("backup", &["data", "new"], &[])).0, 2);
}

#[test]
fn nothing_is_created_inside_a_backup() {
    let home = home_with_backup();
    std::os::unix::fs::symlink(home.path("image"), home.path("link")).unwrap();
    for (tool, from) in [("restore", "image"), ("salvage", "image"), ("backup", "data")] {
        for new in ["image/x", "image/tables/x/y", "link/x"] {
            let (status, stderr) = expect_failure(&home.run(tool, &[from, new], &[]));
            assert!(status == 1 && stderr.contains("is inside the backup"), "{tool} {new}: {stderr}");
        }
    }
    expect_success(&home.run("backup", &["data", "image"], &[]));
    expect_success(&home.run("restore", &["image", "image/../beside"], &[]));
}

#[test]
fn a_backup_inside_its_database_harms_neither() {
    let home = home_with_backup();
    for _ in 0..2 {
        expect_success(&home.run("backup", &["data", "data/sub"], &[]));
        assert!(home.serve("data", &[]).stop().success());
    }
    expect_success(&home.run("check", &["data"], &[]));
    expect_success(&home.run("restore", &["data/sub", "new"], &[]));
    assert_eq!(home.serve("new", &[]).client().text("GET a"), "1");
}

#[test]
fn a_restore_into_a_running_salvage_finds_the_directory_in_use() {
    let home = home_with_backup();
    std::fs::create_dir(home.path("new")).unwrap();
    std::fs::write(home.path("new").join(corering_engine::layout::SALVAGING_FILE), "").unwrap();
    let _running = corering_engine::runtime::host::InUse::mark(&home.path("new")).unwrap();
    assert_eq!(expect_failure(&home.run("restore", &["image", "new"], &[])).0, 5);
}

#[test]
fn a_conversion_into_the_original_draws_a_warning() {
    let (home, warning) = (home_with_backup(), "also deletes the copy");
    let key = home.path("key");
    std::fs::write(&key, "ab".repeat(32)).unwrap();
    for (new, warns) in [("beside", false), ("data/inside", true)] {
        let (dir, new) = (home.path("data"), home.path(new));
        let output = corering(&["encryption", "convert", text(&dir), text(&new), "--new-key-file", text(&key)]);
        expect_success(&output);
        assert_eq!(String::from_utf8_lossy(&output.stderr).contains(warning), warns, "{output:?}");
    }
}
