//! Black-box tests of the production runtime, through its traits only.

mod executor;
mod files;
mod measure;
mod net;
mod processes;
mod seccomp;
mod shard_pool;

use std::path::Path;
use std::rc::Rc;
use std::sync::mpsc;
use std::time::Duration;

use corering_base::ids::ShardId;

use super::host::Machine;
use super::{Executor, Host, LocalFuture};

/// Runs `main` on its own shard thread, and waits for its result and for the thread to exit.
fn on_shard<T: Send + 'static>(
    host: &dyn Host,
    main: impl FnOnce(Rc<dyn Executor>) -> LocalFuture<'static, T> + Send + 'static,
) -> T {
    on_processor(host, None, main)
}

fn on_processor<T: Send + 'static>(
    host: &dyn Host,
    processor: Option<usize>,
    main: impl FnOnce(Rc<dyn Executor>) -> LocalFuture<'static, T> + Send + 'static,
) -> T {
    let (sender, result) = mpsc::channel();
    let body = Box::new(move |executor| {
        Box::pin(async move {
            let _ = sender.send(main(executor).await);
        }) as LocalFuture<'static, ()>
    });
    let thread = host.start_shard(ShardId(0), processor, body).expect("the shard starts");
    let result = result.recv_timeout(Duration::from_secs(60)).expect("the shard's main task returns a result");
    thread.join();
    result
}

fn machine(dir: &Path) -> Machine {
    Machine::new(dir, false).expect("the directory exists")
}
