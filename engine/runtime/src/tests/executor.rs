//! Tests of tasks on a shard thread: wakes, panics, fairness and shutdown.

use std::cell::{Cell, RefCell};
use std::future::{Future, pending, poll_fn};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::task::{Context, Poll, Waker};
use std::thread;
use std::time::{Duration, Instant};

use corering_base::ids::ShardId;

use super::{machine, on_shard};
use crate::host::Machine;
use crate::{AlignedBuf, BLOCK, Executor, Host, IoBuf, IoOp, LocalFuture, OpenMode, TaskClass, off_core};

const CLASSES: [TaskClass; 2] = [TaskClass::Foreground, TaskClass::Background];

fn temp_host() -> (tempfile::TempDir, Machine) {
    let dir = tempfile::tempdir().unwrap();
    let host = machine(dir.path());
    (dir, host)
}

#[test]
fn tasks_of_both_classes_run_sleep_and_yield() {
    let (_dir, host) = temp_host();
    let ran = on_shard(&host, |executor| {
        Box::pin(async move {
            let ran = Rc::new(Cell::new(0));
            for class in CLASSES {
                let (ran, executor2) = (Rc::clone(&ran), Rc::clone(&executor));
                let task = async move {
                    for _ in 0..100 {
                        executor2.yield_now().await;
                    }
                    executor2.sleep(Duration::from_millis(1)).await;
                    ran.set(ran.get() + 1);
                };
                executor.spawn(class, Box::pin(task));
            }
            while ran.get() < 2 {
                executor.sleep(Duration::from_millis(1)).await;
            }
            ran.get()
        })
    });
    assert_eq!(ran, 2);
}

#[test]
fn a_sleep_is_not_short_and_not_much_too_long() {
    let (_dir, host) = temp_host();
    on_shard(&host, |executor| {
        Box::pin(async move {
            let mut over_us = Vec::new();
            for ms in [0, 1, 2, 5, 20] {
                let time = Duration::from_millis(ms);
                let start = Instant::now();
                executor.sleep(time).await;
                let took = start.elapsed();
                assert!(took >= time, "slept {took:?} of {time:?}");
                over_us.push((took - time).as_micros());
            }
            over_us.sort_unstable();
            assert!(over_us[2] < 50_000, "slept too long by {over_us:?} us");
            // Many timers, and dropped timers, must work too.
            let many: Vec<_> = (0..2000).map(|i| executor.sleep(Duration::from_micros(i))).collect();
            drop(executor.sleep(Duration::from_secs(3600)));
            for sleep in many {
                sleep.await;
            }
        })
    });
}

/// A cell that one thread fills and a task on another waits for.
#[derive(Default)]
struct WakeCell {
    sent_ns: AtomicU64,
    waker: Mutex<Option<Waker>>,
}

impl WakeCell {
    fn send(&self, clock: &Instant) {
        self.sent_ns.store(clock.elapsed().as_nanos() as u64, Ordering::SeqCst);
        let waker = self.waker.lock().unwrap().take();
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Waits for the send and returns its timestamp.
    async fn receive(&self) -> u64 {
        poll_fn(|context: &mut Context<'_>| {
            *self.waker.lock().unwrap() = Some(context.waker().clone());
            match self.sent_ns.swap(0, Ordering::SeqCst) {
                0 => Poll::Pending,
                sent => Poll::Ready(sent),
            }
        })
        .await
    }
}

/// Measures the nanoseconds from a cross-thread wake until the task runs. With `busy`, another task
/// occupies the shard's core.
fn foreign_wakes(host: &Machine, class: TaskClass, busy: bool, rounds: usize, pause: Duration) -> Vec<u64> {
    let clock = Instant::now();
    let cell = Arc::new(WakeCell::default());
    let (ready, next) = mpsc::channel::<()>();
    let receiver = Arc::clone(&cell);
    let sender = thread::spawn(move || {
        while next.recv().is_ok() {
            // Wait until the shard thread is asleep or busy again.
            thread::sleep(pause);
            cell.send(&clock);
        }
    });
    let mut took = on_shard(host, move |executor| {
        Box::pin(async move {
            let stop = Rc::new(Cell::new(false));
            if busy {
                let (stop, executor2) = (Rc::clone(&stop), Rc::clone(&executor));
                let task = async move {
                    while !stop.get() {
                        let start = Instant::now();
                        while start.elapsed() < Duration::from_micros(20) {}
                        executor2.yield_now().await;
                    }
                };
                executor.spawn(class, Box::pin(task));
            }
            let mut took = Vec::new();
            for _ in 0..rounds {
                ready.send(()).unwrap();
                let sent = receiver.receive().await;
                took.push(clock.elapsed().as_nanos() as u64 - sent);
            }
            stop.set(true);
            took
        })
    });
    sender.join().unwrap();
    took.sort_unstable();
    took
}

#[test]
fn a_wake_from_a_foreign_thread_is_seen_soon() {
    let (_dir, host) = temp_host();
    let cases = [
        ("parked", TaskClass::Foreground, false),
        ("busy in the foreground", TaskClass::Foreground, true),
        ("busy in the background", TaskClass::Background, true),
    ];
    for (label, class, busy) in cases {
        let took = foreign_wakes(&host, class, busy, 300, Duration::from_micros(300));
        let (p50, p99) = (took[150], took[297]);
        println!("foreign wake, {label}: p50 {:.1} us, p99 {:.1} us", p50 as f64 / 1e3, p99 as f64 / 1e3);
        // A generous limit, because other programs share the machine. A wake that waits for a timer
        // takes a hundred times as long.
        assert!(p50 < 2_000_000, "{label}: half of the wakes took more than {p50} ns");
    }
}

#[test]
fn wakes_from_many_threads_are_never_lost() {
    let (_dir, host) = temp_host();
    // All threads push messages for one task, which sleeps when there are none.
    let inbox = Arc::new((crossbeam_queue::SegQueue::new(), atomic_waker::AtomicWaker::new()));
    const EACH: u64 = 20_000;
    let senders: Vec<_> = (0..4_u64)
        .map(|i| {
            let inbox = Arc::clone(&inbox);
            thread::spawn(move || {
                for n in 0..EACH {
                    inbox.0.push(n);
                    inbox.1.wake();
                    if n % 64 == i {
                        thread::sleep(Duration::from_micros(50));
                    }
                }
            })
        })
        .collect();
    let sum = on_shard(&host, move |_executor| {
        Box::pin(async move {
            let (mut sum, mut count) = (0, 0);
            while count < 4 * EACH {
                let n = poll_fn(|context| {
                    inbox.1.register(context.waker());
                    inbox.0.pop().map_or(Poll::Pending, Poll::Ready)
                })
                .await;
                (sum, count) = (sum + n, count + 1);
            }
            sum
        })
    });
    assert_eq!(sum, 4 * (EACH * (EACH - 1) / 2));
    for sender in senders {
        sender.join().unwrap();
    }
}

#[test]
fn a_panic_ends_its_task_alone() {
    let (_dir, host) = temp_host();
    let result = on_shard(&host, |executor| {
        Box::pin(async move {
            struct PanicsWhenDropped;
            impl Drop for PanicsWhenDropped {
                fn drop(&mut self) {
                    if !thread::panicking() {
                        panic!("planted: dropped");
                    }
                }
            }
            for class in CLASSES {
                executor.spawn(class, Box::pin(async { panic!("planted: polled") }));
                let planted = PanicsWhenDropped;
                executor.spawn(
                    class,
                    Box::pin(async move {
                        let _planted = planted;
                    }),
                );
                let executor2 = Rc::clone(&executor);
                executor.spawn(
                    class,
                    Box::pin(async move {
                        executor2.sleep(Duration::from_millis(1)).await;
                        panic!("planted: after a sleep");
                    }),
                );
                // This task is dropped at thread exit, and its drop panics.
                let planted = PanicsWhenDropped;
                executor.spawn(
                    class,
                    Box::pin(async move {
                        let _planted = planted;
                        pending::<()>().await;
                    }),
                );
            }
            executor.sleep(Duration::from_millis(20)).await;
            42
        })
    });
    assert_eq!(result, 42);
}

#[test]
fn a_panic_in_the_main_task_ends_the_thread_and_unblocks_joiners() {
    let (_dir, host) = temp_host();
    let dropped = Arc::new(AtomicBool::new(false));
    struct DropFlag(Arc<AtomicBool>);
    impl Drop for DropFlag {
        fn drop(&mut self) {
            self.0.store(true, Ordering::SeqCst);
        }
    }
    let drop_flag = DropFlag(Arc::clone(&dropped));
    let main = Box::new(move |executor: Rc<dyn Executor>| -> LocalFuture<'static, ()> {
        Box::pin(async move {
            executor.spawn(
                TaskClass::Background,
                Box::pin(async move {
                    let _drop_flag = drop_flag;
                    pending::<()>().await;
                }),
            );
            executor.sleep(Duration::from_millis(1)).await;
            panic!("planted: main");
        })
    });
    let thread = host.start_shard(ShardId(3), None, main).unwrap();
    thread::scope(|scope| {
        // Join twice concurrently, and once more after the exit.
        scope.spawn(|| thread.join());
        scope.spawn(|| thread.join());
    });
    thread.join();
    assert!(dropped.load(Ordering::SeqCst), "the tasks left behind were dropped");

    // The same holds if the main closure panics before it returns a future.
    let main = Box::new(|_: Rc<dyn Executor>| -> LocalFuture<'static, ()> { panic!("planted: no future") });
    host.start_shard(ShardId(4), None, main).unwrap().join();
}

#[test]
fn a_waker_may_outlive_its_task_and_its_thread() {
    let (_dir, host) = temp_host();
    let before = descriptors();
    for _ in 0..20 {
        let kept: Arc<Mutex<Vec<Waker>>> = Arc::default();
        let (keep, all) = (Arc::clone(&kept), Arc::clone(&kept));
        // Wake from another thread while the shard thread exits.
        let stop = Arc::new(AtomicBool::new(false));
        let (waking, stop2) = (Arc::clone(&kept), Arc::clone(&stop));
        let foreign = thread::spawn(move || {
            while !stop2.load(Ordering::SeqCst) {
                let wakers = waking.lock().unwrap().clone();
                wakers.iter().for_each(Waker::wake_by_ref);
            }
        });
        on_shard(&host, move |executor| {
            Box::pin(async move {
                for i in 0..20 {
                    let keep = Arc::clone(&keep);
                    let task = poll_fn(move |context| {
                        let mut kept = keep.lock().unwrap();
                        if kept.len() < 100 {
                            kept.push(context.waker().clone());
                        }
                        if i % 2 == 0 { Poll::Ready(()) } else { Poll::Pending }
                    });
                    executor.spawn(CLASSES[i % 4 / 2], Box::pin(task));
                }
                executor.sleep(Duration::from_millis(2)).await;
                // The background may wait longer on a busy machine.
                while all.lock().unwrap().len() < 20 {
                    executor.sleep(Duration::from_millis(1)).await;
                }
            })
        });
        stop.store(true, Ordering::SeqCst);
        foreign.join().unwrap();
        let kept = std::mem::take(&mut *kept.lock().unwrap());
        assert!(kept.len() >= 20);
        for waker in kept {
            waker.wake();
        }
    }
    assert_no_leak(before);
}

fn descriptors() -> usize {
    std::fs::read_dir("/proc/self/fd").unwrap().count()
}

/// Waits for the descriptor count to drop again: other tests run concurrently, and glommio's helper
/// threads exit a little later.
fn assert_no_leak(before: usize) {
    let mut now = 0;
    for _ in 0..200 {
        now = descriptors();
        if now <= before + 12 {
            return;
        }
        thread::sleep(Duration::from_millis(50));
    }
    panic!("{now} descriptors are open, {before} were before");
}

#[test]
fn many_starts_and_stops_leak_no_descriptors() {
    let (_dir, host) = temp_host();
    let file = host.fs().open(std::path::Path::new("f"), OpenMode::CreateNewDirect).unwrap();
    let before = descriptors();
    for round in 0..60 {
        let file = Arc::clone(&file);
        let shards: Vec<_> = (0..2)
            .map(|i| {
                let file = Arc::clone(&file);
                let main = Box::new(move |executor: Rc<dyn Executor>| -> LocalFuture<'static, ()> {
                    Box::pin(async move {
                        let buf = || IoBuf::heap(AlignedBuf::zeroed(BLOCK), BLOCK);
                        executor.io(&file, IoOp::Write { offset: 0, buf: buf() }).await.result.unwrap();
                        // Left in flight.
                        drop(executor.io(&file, IoOp::WriteDurable { offset: BLOCK as u64, buf: buf() }));
                        let sleep = executor.sleep(Duration::from_secs(3600));
                        executor.spawn(TaskClass::Background, sleep);
                        if round % 2 == 0 {
                            executor.yield_now().await;
                        }
                    })
                });
                host.start_shard(ShardId(i), (i == 0).then_some(0), main).unwrap()
            })
            .collect();
        for shard in shards {
            shard.join();
        }
    }
    // A leak of one descriptor per start would add 120.
    assert_no_leak(before);
}

#[test]
fn a_processor_that_is_not_there_is_an_error() {
    let (_dir, host) = temp_host();
    let main = Box::new(|_: Rc<dyn Executor>| -> LocalFuture<'static, ()> { Box::pin(async {}) });
    let error = host.start_shard(ShardId(0), Some(65_000), main).unwrap().started().unwrap_err().to_string();
    assert!(error.contains("processor 65000"), "{error}");
    assert!(!host.processors().is_empty());
}

#[test]
fn a_pinned_shard_runs_on_its_processor() {
    let (_dir, host) = temp_host();
    for processor in host.processors() {
        let (sender, result) = mpsc::channel();
        let main = Box::new(move |_: Rc<dyn Executor>| -> LocalFuture<'static, ()> {
            sender
                .send((crate::host::sys::allowed_processors().unwrap(), thread::current().name().map(String::from)))
                .unwrap();
            Box::pin(async {})
        });
        host.start_shard(ShardId(7), Some(processor), main).unwrap().join();
        assert_eq!(result.recv().unwrap(), (vec![processor], Some("corering-7".to_string())));
    }
}

/// Counts the 20 us steps that each class makes in `time` while both compete for the core, after a
/// foreground task has slept for `before`.
fn shares(before: Duration, time: Duration) -> (u64, u64) {
    let (_dir, host) = temp_host();
    on_shard(&host, move |executor| {
        Box::pin(async move {
            executor.sleep(before).await;
            let steps = Rc::new(RefCell::new([0_u64; 2]));
            let stop = Rc::new(Cell::new(false));
            for (i, class) in CLASSES.into_iter().enumerate() {
                let (executor2, steps, stop) = (Rc::clone(&executor), Rc::clone(&steps), Rc::clone(&stop));
                let task = async move {
                    while !stop.get() {
                        let start = Instant::now();
                        while start.elapsed() < Duration::from_micros(20) {}
                        steps.borrow_mut()[i] += 1;
                        executor2.yield_now().await;
                    }
                };
                executor.spawn(class, Box::pin(task));
            }
            executor.sleep(time).await;
            stop.set(true);
            let steps = *steps.borrow();
            (steps[0], steps[1])
        })
    })
}

/// Requires one fair sample out of several. Other programs can distort a short sample by taking the
/// core for milliseconds, but a scheduling bug shows in every sample.
fn assert_shares(before: Duration, time: Duration, fair: impl Fn(u64, u64) -> bool) {
    let mut samples = Vec::new();
    for _ in 0..10 {
        let (fore, back) = shares(before, time);
        samples.push((fore, back));
        if fair(fore, back) {
            println!("steps of (foreground, background) after {before:?}: {samples:?}");
            return;
        }
    }
    panic!("steps of (foreground, background) after {before:?}: {samples:?}");
}

#[test]
fn a_busy_foreground_leaves_the_background_its_share() {
    let fair = |fore, back| back > 20 && fore > 5 * back;
    assert_shares(Duration::ZERO, Duration::from_millis(200), fair);
}

#[test]
fn the_background_has_no_claim_to_the_time_that_the_foreground_slept() {
    // Such a claim would amount to 35 ms.
    assert_shares(Duration::from_millis(700), Duration::from_millis(40), |fore, back| fore > 3 * back);
}

#[test]
fn the_foreground_soon_interrupts_a_busy_background() {
    let (_dir, host) = temp_host();
    let mut late_us = on_shard(&host, |executor| {
        Box::pin(async move {
            // Only the background's work counts, not the time in which other programs have the processor.
            let (stop, overdue) = (Rc::new(Cell::new(false)), Rc::new(Cell::new((Instant::now(), 0))));
            let (executor2, stop2, overdue2) = (Rc::clone(&executor), Rc::clone(&stop), Rc::clone(&overdue));
            let task = async move {
                while !stop2.get() {
                    let start = Instant::now();
                    while start.elapsed() < Duration::from_micros(20) {}
                    overdue2.update(|(due, us)| (due, if start > due { us + 20 } else { us }));
                    executor2.yield_now().await;
                }
            };
            executor.spawn(TaskClass::Background, Box::pin(task));
            let mut late_us = Vec::new();
            for _ in 0..100 {
                overdue.set((Instant::now() + Duration::from_millis(2), 0));
                executor.sleep(Duration::from_millis(2)).await;
                late_us.push(overdue.get().1);
            }
            stop.set(true);
            late_us
        })
    });
    late_us.sort_unstable();
    println!("a timer beside a busy background: late by {} us p50, {} us p90", late_us[50], late_us[90]);
    assert!(late_us[50] < 2_000, "half of the timers were late by more than {} us", late_us[50]);
}

#[test]
fn a_self_wake_during_a_poll_is_not_lost() {
    let (_dir, host) = temp_host();
    let polls = on_shard(&host, |_executor| {
        struct Again(u32);
        impl Future for Again {
            type Output = u32;
            fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<u32> {
                self.0 += 1;
                if self.0 == 100_000 {
                    return Poll::Ready(self.0);
                }
                context.waker().wake_by_ref();
                Poll::Pending
            }
        }
        Box::pin(Again(0))
    });
    assert_eq!(polls, 100_000);
}

#[test]
fn a_blocking_off_core_job_does_not_stall_the_core() {
    let (_dir, host) = temp_host();
    let (core, helper, turns) = on_shard(&host, |executor| {
        Box::pin(async move {
            let turns = Rc::new(Cell::new(0));
            let (count, executor2) = (Rc::clone(&turns), Rc::clone(&executor));
            let task = async move {
                loop {
                    executor2.sleep(Duration::from_millis(1)).await;
                    count.set(count.get() + 1);
                }
            };
            executor.spawn(TaskClass::Foreground, Box::pin(task));
            let work = || {
                thread::sleep(Duration::from_millis(300));
                thread::current().name().map(str::to_owned)
            };
            let helper = off_core(&*executor, work).await;
            (thread::current().name().map(str::to_owned), helper, turns.get())
        })
    });
    assert_eq!((core.as_deref(), helper.as_deref()), (Some("corering-0"), Some("corering-0-fs")));
    assert!(turns >= 10, "{turns} turns in 300 ms");
}

#[test]
fn off_core_jobs_run_without_a_waiter_and_survive_a_panic() {
    let (_dir, host) = temp_host();
    let done = Arc::new(AtomicU64::new(0));
    let counted = Arc::clone(&done);
    on_shard(&host, move |executor| {
        Box::pin(async move {
            drop(executor.off_core(Box::new(|| panic!("on purpose"))));
            for _ in 0..10 {
                let counted = Arc::clone(&counted);
                let work = move || {
                    thread::sleep(Duration::from_millis(5));
                    counted.fetch_add(1, Ordering::Relaxed);
                };
                drop(executor.off_core(Box::new(work)));
            }
            executor.off_core(Box::new(|| panic!("again"))).await;
        })
    });
    assert_eq!(done.load(Ordering::Relaxed), 10, "all jobs have run once the shard thread has exited");
}
