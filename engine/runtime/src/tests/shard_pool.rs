//! Engines that share their shard threads.

use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use corering_base::event::Event;
use corering_base::ids::ShardId;

use super::{machine, on_shard};
use crate::{Host, ShardMain, TaskClass, off_core};

#[test]
fn the_end_or_panic_of_a_shard_ends_its_own_tasks_and_jobs_and_no_others() {
    let (dir, pool) = (tempfile::tempdir().unwrap(), Arc::default());
    let [one, other] = [(); 2].map(|()| machine(dir.path()).with_shard_pool(Arc::clone(&pool)));
    let (go_on, (sender, survived)) = (Arc::<Event>::default(), mpsc::channel());
    let waits = Arc::clone(&go_on);
    let bystander: ShardMain = Box::new(|executor| {
        Box::pin(async move {
            waits.wait().await;
            off_core(&*executor, || ()).await;
            sender.send(std::thread::current().id()).unwrap();
        })
    });
    other.start_shard(ShardId(0), None, bystander).unwrap();
    for panics in [false, true] {
        let count = Arc::new(AtomicUsize::new(0));
        let [waiting, late, job] = [(); 3].map(|()| Arc::clone(&count));
        let main: ShardMain = Box::new(move |executor| {
            Box::pin(async move {
                let wait = async move { _ = waiting.fetch_add(std::future::pending().await, SeqCst) };
                executor.spawn(TaskClass::Foreground, Box::pin(wait));
                executor.yield_now().await;
                executor.spawn(TaskClass::Background, Box::pin(async move { _ = late.fetch_add(100, SeqCst) }));
                drop(executor.off_core(Box::new(move || {
                    std::thread::sleep(Duration::from_millis(20));
                    job.fetch_add(1, SeqCst);
                })));
                assert!(!panics);
            })
        });
        one.start_shard(ShardId(0), None, main).unwrap().join();
        assert_eq!((count.load(SeqCst), Arc::strong_count(&count)), (1, 1));
    }
    go_on.set();
    let thread = on_shard(&one, |_| Box::pin(async { std::thread::current().id() }));
    assert_eq!(survived.recv_timeout(Duration::from_secs(60)), Ok(thread));
}
