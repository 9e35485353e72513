//! Startup checks for a shard thread, and error messages that name the remedy.

use std::io;
use std::sync::mpsc::channel;
use std::thread;

use corering_base::error::Error;
use corering_base::ids::ShardId;

use crate::host::sys;

/// glommio refuses to start below this `RLIMIT_MEMLOCK`, for any user.
const LOCKED_BYTES_MIN: u64 = 512 << 10;

pub fn has_enough_locked_memory() -> bool {
    !matches!(sys::locked_memory_limit(), Ok(Some(limit)) if limit < LOCKED_BYTES_MIN)
}

/// glommio spawns its own thread and panics if that fails, for example under a task limit. This
/// probes with two threads at once, because something else may spawn one before glommio does.
pub fn can_spawn_threads() -> bool {
    let (release, wait) = channel::<()>();
    let first = thread::Builder::new().spawn(move || wait.recv().is_ok());
    let second = thread::Builder::new().spawn(|| ());
    drop(release);
    let both = [first.map(|thread| thread.join().is_ok()), second.map(|thread| thread.join().is_ok())];
    both.iter().all(|started| matches!(started, Ok(true)))
}

/// The error for a shard thread that cannot be spawned.
pub fn thread_spawn_error(shard: ShardId, error: &io::Error) -> Error {
    let what = if error.raw_os_error() == Some(libc::EAGAIN) {
        format!(
            "no more threads may be started, but shard {shard} needs one ({error}): raise the task limit (`pids.max` of the \
             cgroup, `docker run --pids-limit`, TasksMax= in a systemd unit, `ulimit -u`), or use fewer shards"
        )
    } else {
        format!("cannot start a thread for shard {shard}: {error}")
    };
    Error::Unsupported { what }
}

/// The error for a failure to create a descriptor that the shard thread sleeps on.
pub fn descriptor_error(error: &io::Error) -> Error {
    let what = match error.raw_os_error() {
        Some(libc::EMFILE | libc::ENFILE) => {
            format!(
                "too many open files to start a shard ({error}); raise the limit with `ulimit -n` (LimitNOFILE= in a systemd unit)"
            )
        }
        _ => format!("cannot set up a shard's thread: {error}"),
    };
    Error::Unsupported { what }
}

/// Explains why io_uring is unavailable and names the remedy.
pub fn explain_uring_failure(error: &io::Error) -> String {
    match error.raw_os_error() {
        Some(libc::ENOSYS | libc::EPERM | libc::EACCES) => format!(
            "io_uring is blocked ({error}), as it is by the default seccomp profile of most container runtimes; to enable it, allow \
             io_uring_setup, io_uring_enter and io_uring_register in the profile; outside a container, check `sysctl kernel.io_uring_disabled`"
        ),
        Some(libc::ENOMEM) => {
            let limit = match sys::locked_memory_limit() {
                Ok(Some(limit)) => format!("of {} KiB", limit >> 10),
                _ => "of the user".to_owned(),
            };
            format!(
                "not enough memory for an io_uring instance ({error}) within the locked memory limit {limit}, which all processes of the \
                 user share; raise it with `ulimit -l`, LimitMEMLOCK= in a systemd unit, or `docker run --ulimit memlock=…`"
            )
        }
        _ => format!("cannot set up io_uring: {error}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_startup_error_names_the_limit_and_the_remedy() {
        let os_error = io::Error::from_raw_os_error;
        let blocked = explain_uring_failure(&os_error(libc::EPERM));
        assert!(blocked.contains("io_uring is blocked") && blocked.contains("seccomp"), "{blocked}");
        assert!(explain_uring_failure(&os_error(libc::ENOMEM)).contains("ulimit -l"));
        assert!(descriptor_error(&os_error(libc::EMFILE)).to_string().contains("ulimit -n"));
        assert!(thread_spawn_error(ShardId(3), &os_error(libc::EAGAIN)).to_string().contains("pids.max"));
    }
}
