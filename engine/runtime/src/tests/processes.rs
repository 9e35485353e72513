//! Tests with two processes on one directory. The child process is this test binary, with its role
//! set by an environment variable.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use super::{machine, on_shard, seccomp};
use crate::{AlignedBuf, BLOCK, Fs, Host, IoBuf, IoOp, LockError, OpenMode};

const ROLE_VAR: &str = "CORERING_TEST_PLAYS";
const DIR_VAR: &str = "CORERING_TEST_DIR";
const BACKEND_VAR: &str = "CORERING_TEST_IO";

/// The entry point of the child process. Does nothing in a normal test run.
#[test]
fn the_other_process() {
    let (Ok(role), Ok(dir)) = (std::env::var(ROLE_VAR), std::env::var(DIR_VAR)) else { return };
    let host = machine(Path::new(&dir));
    let fs = host.fs();
    let guard: Box<dyn std::any::Any> = match role.as_str() {
        "holder" => fs.lock(Path::new("LOCK")).unwrap(),
        "storer" => {
            let region = fs.shared_region(Path::new("region"), 8 * BLOCK).unwrap();
            let mut slots = region.take_slots(4);
            for (i, slot) in slots.iter_mut().enumerate() {
                slot.fill(i as u8 + 1);
            }
            Box::new(slots)
        }
        "blocked" => {
            seccomp::block_io_uring();
            println!("{}", describe_io_backend(&host));
            return;
        }
        "short of locked memory" => {
            println!("{}", describe_io_backend(&host));
            return;
        }
        other => panic!("unknown role: {other}"),
    };
    println!("ready");
    // Block until this process or the test is killed.
    let _ = std::io::stdin().lines().next();
    drop(guard);
}

/// Performs a write, and describes the I/O backend that it used and the reason.
fn describe_io_backend(host: &dyn Host) -> String {
    let file = host.fs().open(Path::new("written"), OpenMode::CreateNewDirect).unwrap();
    let written = on_shard(host, move |executor| {
        Box::pin(async move {
            let buf = IoBuf::heap(AlignedBuf::zeroed(BLOCK), BLOCK);
            executor.io(&file, IoOp::WriteDurable { offset: 0, buf }).await.result
        })
    });
    let used = host.ring_use();
    format!("wrote {} bytes by {used}: {}", written.unwrap(), used.why_without.as_deref().unwrap_or_default())
}

#[test]
fn a_shard_starts_without_io_uring_and_reports_why() {
    let me = std::env::current_exe().unwrap();
    let cases = [
        ("blocked", "exec \"$0\" \"$@\"", "seccomp"),
        ("short of locked memory", "ulimit -l 64; exec \"$0\" \"$@\"", ""),
    ];
    for (role, script, text) in cases {
        let dir = tempfile::tempdir().unwrap();
        let mut command = Command::new("sh");
        command.args(["-c", script]).arg(&me);
        let output = child_command(command, role, dir.path()).stdin(Stdio::null()).output().unwrap();
        let stdout = String::from_utf8_lossy(&output.stdout);
        assert!(stdout.contains("wrote 4096 bytes by ") && stdout.contains(text), "{role}: {stdout}");
        assert!(output.stderr.is_empty(), "{role}: {}", String::from_utf8_lossy(&output.stderr));
    }
}

/// Reruns the runtime tests on the backends that this machine does not select by default.
#[test]
fn the_runtime_keeps_its_promises_without_glommio_and_without_io_uring() {
    if std::env::var_os(BACKEND_VAR).is_some() {
        return;
    }
    for backend in ["calls", "turns"] {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args(["tests::", "--skip", "tests::processes"]).env(BACKEND_VAR, backend).stdin(Stdio::null());
        // These tests check timings, which concurrent tests would distort.
        command.args(["--skip", "is_seen_soon", "--skip", "soon_interrupts"]);
        let output = command.output().unwrap();
        let stdout = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success() && stdout.contains("test tests::net::"), "{backend}: {stdout}");
    }
}

fn child_command(mut command: Command, role: &str, dir: &Path) -> Command {
    command
        .args(["--exact", "tests::processes::the_other_process", "--nocapture"])
        .env(ROLE_VAR, role)
        .env(DIR_VAR, dir);
    command
}

fn start(role: &str, dir: &Path) -> Child {
    let mut child = child_command(Command::new(std::env::current_exe().unwrap()), role, dir)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let stdout = BufReader::new(child.stdout.take().unwrap()).lines();
    let ready = stdout.map_while(Result::ok).any(|line| line.contains("ready"));
    assert!(ready, "the child process is ready");
    child
}

fn lock(fs: &dyn Fs) -> Result<Box<dyn std::any::Any + Send + Sync>, LockError> {
    fs.lock(Path::new("LOCK"))
}

#[test]
fn a_directory_is_locked_by_one_process_until_it_dies() {
    let dir = tempfile::tempdir().unwrap();
    let fs = machine(dir.path()).fs();
    let mut holder = start("holder", dir.path());
    match lock(&*fs) {
        Err(LockError::Held { pid }) => assert_eq!(pid, Some(holder.id())),
        other => panic!("locked twice: {:?}", other.map(drop)),
    }
    holder.kill().unwrap();
    holder.wait().unwrap();
    drop(lock(&*fs).unwrap());
}

#[test]
fn a_directory_is_locked_by_one_handle_of_a_process() {
    let dir = tempfile::tempdir().unwrap();
    let (one, two) = (machine(dir.path()).fs(), machine(dir.path()).fs());
    let held = lock(&*one).unwrap();
    for fs in [&one, &two] {
        match lock(&**fs) {
            Err(LockError::Held { pid }) => assert_eq!(pid, Some(std::process::id())),
            other => panic!("locked twice: {:?}", other.map(drop)),
        }
    }
    drop(held);
    drop(lock(&*two).unwrap());
}

#[test]
fn a_shared_region_survives_a_process_kill() {
    for base_dir in [None, Some("/dev/shm")] {
        let dir = match base_dir {
            None => tempfile::tempdir().unwrap(),
            Some(base_dir) => tempfile::tempdir_in(base_dir).unwrap(),
        };
        let mut storer = start("storer", dir.path());
        storer.kill().unwrap();
        storer.wait().unwrap();
        let region = machine(dir.path()).fs().shared_region(Path::new("region"), 8 * BLOCK).unwrap();
        for (i, slot) in region.take_slots(4).iter().enumerate() {
            assert!(slot.len() == 2 * BLOCK && slot.iter().all(|b| *b == i as u8 + 1), "slot {i}");
        }
    }
}

#[test]
fn a_shared_region_has_all_its_blocks() {
    use std::os::unix::fs::MetadataExt;
    let dir = tempfile::tempdir().unwrap();
    let fs = machine(dir.path()).fs();
    // A short, sparse file, as a copy tool may leave it.
    std::fs::File::create(dir.path().join("region")).unwrap().set_len(3 * BLOCK as u64).unwrap();
    let region = fs.shared_region(Path::new("region"), 64 * BLOCK).unwrap();
    assert_eq!(region.len(), 64 * BLOCK);
    let meta = std::fs::metadata(dir.path().join("region")).unwrap();
    assert_eq!(meta.len(), 64 * BLOCK as u64);
    assert!(meta.blocks() * 512 >= meta.len(), "{} blocks of 512 bytes", meta.blocks());
    for len in [0, 100, BLOCK + 1] {
        assert!(fs.shared_region(Path::new("odd"), len).is_err());
    }
}
