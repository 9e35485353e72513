//! loom tests of the engine's inter-thread hand-off primitives. They run in every interleaving, or
//! with bounded preemptions for three threads. Each bug in `unsound.rs` must be found by a test.

use std::sync::atomic::Ordering;

use corering_models::error::Error;
use corering_models::{sound, unsound};
use loom::cell::UnsafeCell;
use loom::future::block_on;
use loom::sync::Arc;
use loom::sync::atomic::{AtomicBool, AtomicUsize};
use loom::thread;

fn finds_bug(program: impl Fn() + Send + Sync + 'static) -> bool {
    crate::panics(|| loom::model(program))
}

/// Explores every interleaving with at most three preemptions. Three threads have too many
/// interleavings to explore all.
fn model_with_bounded_preemptions(program: impl Fn() + Send + Sync + 'static) {
    let mut builder = loom::model::Builder::new();
    builder.preemption_bound = Some(3);
    builder.check(program);
}

/// One thread writes and sets the event; the other waits and reads. loom fails if the write does
/// not happen before the read, or if the wait never ends.
macro_rules! event_publishes_writes {
    ($files:path) => {{
        use $files as files;
        || {
            let shared = Arc::new((files::event::Event::default(), UnsafeCell::new(0)));
            let setter = Arc::clone(&shared);
            let thread = thread::spawn(move || {
                setter.1.with_mut(write_seven);
                setter.0.set();
            });
            block_on(shared.0.wait());
            shared.1.with(expect_seven);
            thread.join().expect("the setter");
        }
    }};
}

fn write_seven(cell: *mut i32) {
    // SAFETY: loom has checked that no other thread accesses the cell.
    #[allow(unsafe_code)]
    unsafe {
        *cell = 7;
    }
}

fn expect_seven(cell: *const i32) {
    // SAFETY: as above.
    #[allow(unsafe_code)]
    let found = unsafe { *cell };
    assert_eq!(found, 7);
}

/// Two threads send, and one receives both messages.
macro_rules! mailbox_delivers {
    ($files:path) => {{
        use $files as files;
        || {
            let mailbox = Arc::new(files::mailbox::Mailbox::default());
            let senders = [1, 2].map(|message| {
                let mailbox = Arc::clone(&mailbox);
                thread::spawn(move || mailbox.send(message))
            });
            let received = block_on(async { mailbox.receive().await + mailbox.receive().await });
            assert_eq!(received, 3);
            senders.into_iter().for_each(|sender| sender.join().expect("a sender"));
        }
    }};
}

macro_rules! a_thread_waits_for_its_result {
    ($files:path) => {{
        use $files as files;
        || {
            let (completer, pending) = files::pending::pending::<u32>(None);
            let thread = thread::spawn(move || completer.complete(Ok(5)));
            assert_eq!(pending.wait().expect("a result"), 5);
            thread.join().expect("the completer");
        }
    }};
}

/// Two threads wait in one group. Each gets its result, whatever state it was in when it was added
/// to the group.
macro_rules! a_wait_group_is_woken {
    ($files:path) => {{
        use $files as files;
        struct Idle;
        impl files::pending::Helper for Idle {
            fn help(&self, _: &dyn Fn() -> bool) {}
            fn kick(&self) {}
            fn pass_on(&self) {}
        }
        || {
            let crowd = std::sync::Arc::default();
            let (completers, waiting): (Vec<_>, Vec<_>) =
                (0..2).map(|_| files::pending::pending::<u32>(Some(std::sync::Arc::new(Idle) as _))).unzip();
            let wait = |one: files::pending::Pending<u32>| assert_eq!(one.wait().expect("a result"), 5);
            let mut threads: Vec<_> = waiting.into_iter().map(|one| thread::spawn(move || wait(one))).collect();
            for completer in &completers {
                completer.sleeper().expect("the waiter has a helper").join(&crowd);
            }
            let mut wakes = files::wait_group::Wakes::default();
            completers.into_iter().for_each(|completer| completer.complete_with(Ok(5), &mut wakes));
            drop(wakes);
            threads.drain(..).for_each(|thread| thread.join().expect("a waiter"));
        }
    }};
}

#[test]
fn a_wait_group_wakes_all_its_threads() {
    model_with_bounded_preemptions(a_wait_group_is_woken!(sound));
}

#[test]
fn a_wait_group_that_is_not_woken_is_found() {
    assert!(finds_bug(a_wait_group_is_woken!(unsound::deaf)));
}

/// Two threads each post work, and leave when it is done or another thread is combining. No work
/// may be left undone.
macro_rules! the_combiner_does_all_work {
    ($files:path) => {{
        use $files as files;
        || {
            let wanted = [(), ()].map(|()| AtomicBool::new(false));
            let shared = Arc::new((files::combiner::Combiner::new(()), wanted));
            let work = |shared: Arc<(files::combiner::Combiner<()>, [AtomicBool; 2])>, own: usize| {
                let (turn, wanted) = &*shared;
                let is_wanted = || wanted.iter().any(|wanted| wanted.load(Ordering::Relaxed));
                let take_all = |(): &mut ()| wanted.iter().any(|w| w.swap(false, Ordering::Relaxed)).then_some(());
                wanted[own].store(true, Ordering::Relaxed);
                while let Some((taken, ())) = turn.take(take_all, is_wanted) {
                    drop(taken);
                    if !is_wanted() {
                        break;
                    }
                }
            };
            let other = Arc::clone(&shared);
            let thread = thread::spawn(move || work(other, 1));
            work(Arc::clone(&shared), 0);
            thread.join().expect("the other");
            assert!(shared.1.iter().all(|wanted| !wanted.load(Ordering::Relaxed)), "work was left undone");
        }
    }};
}

#[test]
fn work_posted_while_another_thread_combines_is_done() {
    loom::model(the_combiner_does_all_work!(sound));
}

#[test]
fn a_combiner_without_fences_is_found() {
    assert!(finds_bug(the_combiner_does_all_work!(unsound::relaxed)));
}

#[test]
fn an_event_publishes_earlier_writes() {
    loom::model(event_publishes_writes!(sound));
}

#[test]
fn a_mailbox_delivers_the_messages_of_two_senders() {
    model_with_bounded_preemptions(mailbox_delivers!(sound));
}

/// A set between two waits is not lost, and two sets may coalesce.
#[test]
fn no_set_of_two_threads_is_lost() {
    model_with_bounded_preemptions(|| {
        let shared = Arc::new((sound::event::Event::default(), AtomicUsize::new(0)));
        let setters = [(), ()].map(|()| {
            let shared = Arc::clone(&shared);
            thread::spawn(move || {
                shared.1.fetch_add(1, Ordering::Relaxed);
                shared.0.set();
            })
        });
        block_on(async {
            while shared.1.load(Ordering::Relaxed) < 2 {
                shared.0.wait().await;
            }
        });
        setters.into_iter().for_each(|setter| setter.join().expect("a setter"));
    });
}

#[test]
fn a_result_reaches_a_waiting_thread() {
    loom::model(a_thread_waits_for_its_result!(sound));
}

/// A helper that does nothing on its first call and completes the result on the next.
struct DeferredHelper(std::sync::Mutex<(u32, Option<sound::pending::Completer<u32>>)>);

impl sound::pending::Helper for DeferredHelper {
    fn help(&self, _: &dyn Fn() -> bool) {
        let mut deferred = self.0.lock().expect("no thread panics");
        deferred.0 += 1;
        let completer = if deferred.0 > 1 { deferred.1.take() } else { None };
        drop(deferred);
        completer.into_iter().for_each(|completer| completer.complete(Ok(5)));
    }

    fn kick(&self) {}

    fn pass_on(&self) {}
}

/// A helper that has no work for its own thread. Only passing on completes the others' result.
struct PassingHelper(std::sync::Mutex<Option<sound::pending::Completer<u32>>>);

impl sound::pending::Helper for PassingHelper {
    fn help(&self, _: &dyn Fn() -> bool) {}

    fn kick(&self) {}

    fn pass_on(&self) {
        let completer = self.0.lock().expect("no thread panics").take();
        completer.into_iter().for_each(|completer| completer.complete(Ok(5)));
    }
}

/// A thread is asked to help with work that others wait for, but its own result does not need that
/// work, or arrives first. It must pass the request on.
#[test]
fn a_thread_that_has_its_result_passes_a_help_request_on() {
    loom::model(|| {
        let (others_completer, others) = sound::pending::pending::<u32>(None);
        let deferred = std::sync::Arc::new(PassingHelper(std::sync::Mutex::new(Some(others_completer))));
        let helper = std::sync::Arc::clone(&deferred);
        let (completer, own) = sound::pending::pending::<u32>(Some(helper as _));
        let sleeper = completer.sleeper().expect("the waiter has a helper");
        let thread = thread::spawn(move || {
            let is_called = sleeper.call();
            completer.complete(Ok(4));
            if !is_called {
                sound::pending::Helper::pass_on(&*deferred);
            }
        });
        assert_eq!(own.wait().expect("a result"), 4);
        assert_eq!(others.wait().expect("a result"), 5);
        thread.join().expect("the caller");
    });
}

/// A sleeping thread that is asked to help does the work and gets its result. If it is not asleep,
/// the caller learns that and does the work.
#[test]
fn a_sleeping_thread_is_woken_to_help() {
    loom::model(|| {
        let deferred = std::sync::Arc::new(DeferredHelper(std::sync::Mutex::new((0, None))));
        let (completer, pending) = sound::pending::pending::<u32>(Some(std::sync::Arc::clone(&deferred) as _));
        let sleeper = completer.sleeper().expect("the waiter has a helper");
        deferred.0.lock().expect("no thread panics").1 = Some(completer);
        let thread = thread::spawn(move || {
            if !sleeper.call() {
                let completer = deferred.0.lock().expect("no thread panics").1.take();
                completer.expect("no other thread was asked to help").complete(Ok(5));
            }
        });
        assert_eq!(pending.wait().expect("a result"), 5);
        thread.join().expect("the caller");
    });
}

#[test]
fn a_result_reaches_a_future() {
    loom::model(|| {
        let (completer, pending) = sound::pending::pending::<u32>(None);
        let thread = thread::spawn(move || completer.complete(Ok(5)));
        assert_eq!(block_on(pending).expect("a result"), 5);
        thread.join().expect("the completer");
    });
}

/// The callback runs exactly once, on either thread, even if the completer is dropped.
#[test]
fn a_callback_runs_exactly_once() {
    loom::model(|| {
        let calls = std::sync::Arc::new(std::sync::atomic::AtomicUsize::new(0));
        let (completer, pending) = sound::pending::pending::<u32>(None);
        let thread = thread::spawn(move || drop(completer));
        let counted = std::sync::Arc::clone(&calls);
        pending.on_ready(move |result| {
            assert!(matches!(result, Err(Error::Closed)));
            counted.fetch_add(1, Ordering::Relaxed);
        });
        thread.join().expect("the completer");
        assert_eq!(calls.load(Ordering::Relaxed), 1);
    });
}

/// Dropping a pending result does not disturb its completion.
#[test]
fn a_result_without_a_waiter_is_dropped() {
    loom::model(|| {
        let (completer, pending) = sound::pending::pending::<u32>(None);
        let thread = thread::spawn(move || completer.complete(Ok(5)));
        drop(pending);
        thread.join().expect("the completer");
    });
}

#[test]
fn relaxed_atomics_are_found() {
    assert!(finds_bug(event_publishes_writes!(unsound::relaxed)));
}

#[test]
fn a_lost_wake_up_is_found() {
    assert!(finds_bug(mailbox_delivers!(unsound::forgetful)));
}

#[test]
fn a_missing_notification_is_found() {
    assert!(finds_bug(a_thread_waits_for_its_result!(unsound::deaf)));
}
