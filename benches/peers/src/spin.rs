//! Busy-looping processes that occupy all processors, for the "busy" and "real-time" conditions.

use std::process::{Child, Command, Stdio};

use crate::store::Outcome;

/// A `chrt` command that runs its arguments at real-time or normal priority.
pub fn at_priority(real_time: bool) -> Command {
    let mut command = Command::new("chrt");
    command.args(if real_time { ["--rr", "1"] } else { ["--other", "0"] });
    command
}

/// One spinning process per processor. They are killed on drop.
pub struct Spinners {
    children: Vec<Child>,
}

impl Spinners {
    pub fn start() -> Outcome<Spinners> {
        let program = std::env::current_exe().map_err(|error| error.to_string())?;
        let mut spinners = Spinners { children: Vec::new() };
        for _ in 0..std::thread::available_parallelism().map_or(1, |n| n.get()) {
            // Always at normal priority, even if this process is real-time.
            let child = at_priority(false)
                .arg(&program)
                .args(["spin", &std::process::id().to_string()])
                .stdin(Stdio::null())
                .stdout(Stdio::null())
                .spawn()
                .map_err(|error| error.to_string())?;
            spinners.children.push(child);
        }
        Ok(spinners)
    }
}

impl Drop for Spinners {
    fn drop(&mut self) {
        for child in &mut self.children {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// Spins until `parent` is no longer this process's parent.
pub fn spin(parent: u32) {
    while std::os::unix::process::parent_id() == parent {
        for _ in 0..10_000_000 {
            std::hint::spin_loop();
        }
    }
}
