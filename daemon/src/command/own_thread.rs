//! Blocking work that must not occupy the shard's pool of blocking threads, which the engine needs.

use std::io;

/// Runs work that waits for the engine, or for a file outside the data directory, whose disk may hang.
pub async fn on_own_thread<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
    let (sender, receiver) = futures_channel::oneshot::channel();
    std::thread::Builder::new().spawn(move || drop(sender.send(work())))?;
    receiver.await.map_err(io::Error::other)
}
