//! Concurrency within one task, so that dropping it cancels everything.

use std::cell::RefCell;
use std::task::Poll;
use std::time::Duration;

use corering_engine::runtime::{Executor, LocalFuture};
use futures_lite::future::{or, poll_fn};

pub async fn timeout<T>(executor: &dyn Executor, time: Duration, future: impl Future<Output = T>) -> Option<T> {
    let expired = async {
        executor.sleep(time).await;
        None
    };
    or(async { Some(future.await) }, expired).await
}

pub async fn join_all<T>(futures: impl IntoIterator<Item = impl Future<Output = T>>) -> Vec<T> {
    let mut all: Vec<_> = futures.into_iter().map(|future| (Box::pin(future), None)).collect();
    poll_fn(|context| {
        for (future, result) in all.iter_mut().filter(|(_, result)| result.is_none()) {
            if let Poll::Ready(value) = future.as_mut().poll(context) {
                *result = Some(value);
            }
        }
        if all.iter().all(|(_, result)| result.is_some()) { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
    all.into_iter().filter_map(|(_, result)| result).collect()
}

/// Runs each future that `next` returns, all at once and for ever. A wake-up polls all of them.
pub async fn run_each<'a, T>(next: impl AsyncFn() -> LocalFuture<'a, ()>) -> T {
    let running = RefCell::new(Vec::new());
    let accept = async {
        loop {
            let future = next().await;
            running.borrow_mut().push(future);
        }
    };
    let run = poll_fn(|context| {
        running.borrow_mut().retain_mut(|future| future.as_mut().poll(context).is_pending());
        Poll::Pending
    });
    or(accept, run).await
}
