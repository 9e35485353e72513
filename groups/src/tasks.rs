//! Concurrency within one task, so that dropping it cancels everything.

use std::cell::RefCell;
use std::task::Poll;
use std::time::Duration;

use corering_engine::runtime::{Executor, LocalFuture};
use futures_lite::future::{or, poll_fn};
pub use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, StreamExt as _};

pub async fn timeout<T>(executor: &dyn Executor, time: Duration, future: impl Future<Output = T>) -> Option<T> {
    let expired = async {
        executor.sleep(time).await;
        None
    };
    or(async { Some(future.await) }, expired).await
}

/// Runs each future that `next` returns, all at once and for ever.
pub async fn run_each<'a, T>(next: impl AsyncFn() -> LocalFuture<'a, ()>) -> T {
    let running = RefCell::new(FuturesUnordered::new());
    let accept = async {
        loop {
            let future = next().await;
            running.borrow_mut().push(future);
        }
    };
    let run = poll_fn(|context| {
        while let Poll::Ready(Some(())) = running.borrow_mut().poll_next_unpin(context) {}
        Poll::Pending
    });
    or(accept, run).await
}
