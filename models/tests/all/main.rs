//! Model checking of the engine's code and protocols with loom and stateright.

mod commit;
mod handoff;
mod lease;
mod shard;
mod two_phase;

use std::process::{Command, exit};

/// Whether a model fails, as seen by a copy of the calling test in a child process. loom may abort while it unwinds.
fn panics(model: impl FnOnce()) -> bool {
    const CHILD: &str = "CORERING_TEST_MODEL_CHILD";
    const PANICKED: i32 = 42;
    if std::env::var_os(CHILD).is_some() {
        std::panic::set_hook(Box::new(|_| exit(PANICKED)));
        model();
        exit(0);
    }
    let mut child = Command::new(std::env::current_exe().unwrap());
    child.args(["--exact", std::thread::current().name().unwrap()]).env(CHILD, "");
    child.output().unwrap().status.code() == Some(PANICKED)
}
