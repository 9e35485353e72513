//! loom tests of a shard's shared state: its inbox, the watermark that readers see, and its
//! thread's sleep flag. They run in every interleaving, or with bounded preemptions for three
//! threads, and must find the bugs in `unsound.rs`.

use std::collections::VecDeque;
use std::future::Future;
use std::pin::pin;
use std::sync::atomic::Ordering;
use std::task::{Context, Waker};

use corering_models::ids::CommitTs;
use corering_models::{sound, unsound};
use loom::sync::atomic::AtomicUsize;
use loom::sync::{Arc, Mutex};
use loom::thread;

fn finds_bug(program: impl Fn() + Send + Sync + 'static) -> bool {
    crate::panics(|| model(program))
}

/// Explores every interleaving with at most three preemptions.
fn model(program: impl Fn() + Send + Sync + 'static) {
    let mut builder = loom::model::Builder::new();
    builder.preemption_bound = Some(3);
    builder.check(program);
}

/// Two shards publish a cross-shard commit. The last to arrive advances both watermarks, each under
/// its shard's lock. A reader reads one shard, then the other.
macro_rules! a_commit_of_two_shards {
    ($files:path) => {{
        use $files as files;

        struct Gate(files::watermark::CommitLatch);

        impl files::watermark::HasLatch for Gate {
            fn latch(&self) -> &files::watermark::CommitLatch {
                &self.0
            }
        }

        struct Shard {
            mark: files::watermark::Watermark<Gate>,
            /// The shard's lock. The flag says whether the commit is at the front of the shard's
            /// queue.
            is_attached: Mutex<bool>,
        }

        fn pass(shard: &Shard, gate: &Gate) {
            let mut is_attached = shard.is_attached.lock().expect("a panic ends the model");
            if *is_attached && gate.0.is_open() {
                *is_attached = false;
                shard.mark.set(gate.0.commit());
            }
        }

        || {
            let shard =
                || Shard { mark: files::watermark::Watermark::new(CommitTs(1)), is_attached: Mutex::new(false) };
            let shards = Arc::new([shard(), shard()]);
            let gate = std::sync::Arc::new(Gate(files::watermark::CommitLatch::new(CommitTs(2), 2)));
            let flushers = [0, 1].map(|at| {
                let (shards, gate) = (Arc::clone(&shards), std::sync::Arc::clone(&gate));
                thread::spawn(move || {
                    let own: &Shard = &shards[at];
                    let opened = {
                        let mut is_attached = own.is_attached.lock().expect("a panic ends the model");
                        *is_attached = true;
                        own.mark.attach_gate(&gate);
                        gate.0.arrive()
                    };
                    if opened {
                        shards.iter().for_each(|shard| pass(shard, &gate));
                    }
                })
            });
            let first = shards[0].mark.get();
            let second = shards[1].mark.get();
            assert!(second >= first, "the commit is on one shard ({first}) and not on the other ({second})");
            assert!(shards[0].mark.get() >= second, "the commit is on the second shard and not on the first");
            flushers.into_iter().for_each(|flusher| flusher.join().expect("a flusher"));
            assert_eq!(
                shards.each_ref().map(|shard| shard.mark.get()),
                [CommitTs(2); 2],
                "the commit finally appears on both shards"
            );
        }
    }};
}

#[test]
fn a_commit_appears_on_both_of_its_shards_at_once() {
    model(a_commit_of_two_shards!(sound));
}

#[test]
fn a_watermark_on_relaxed_atomics_is_found() {
    assert!(finds_bug(a_commit_of_two_shards!(unsound::relaxed)));
}

#[test]
fn a_latch_that_opens_too_early_is_found() {
    assert!(finds_bug(a_commit_of_two_shards!(unsound::hasty)));
}

struct Gate(sound::watermark::CommitLatch);

impl sound::watermark::HasLatch for Gate {
    fn latch(&self) -> &sound::watermark::CommitLatch {
        &self.0
    }
}

/// Consecutive commits each wait at their own latch. Readers never confuse the two, and the
/// watermark never goes back.
#[test]
fn a_watermark_never_goes_back_from_gate_to_gate() {
    model(|| {
        let gates =
            [2, 3].map(|commit| std::sync::Arc::new(Gate(sound::watermark::CommitLatch::new(CommitTs(commit), 2))));
        let mark = Arc::new(sound::watermark::Watermark::new(CommitTs(1)));
        let (own, own_gates) = (Arc::clone(&mark), gates.clone());
        let shard = thread::spawn(move || {
            for gate in own_gates {
                own.attach_gate(&gate);
                gate.0.arrive();
                if gate.0.is_open() {
                    own.set(gate.0.commit());
                } else {
                    // The commit stays at its latch, and later ones queue behind it.
                    return;
                }
            }
        });
        let other_gates = gates.clone();
        let other = thread::spawn(move || other_gates.iter().for_each(|gate| _ = gate.0.arrive()));
        let seen = [(); 3].map(|()| mark.get());
        assert!(seen.is_sorted(), "{seen:?}");
        for (gate, commit) in gates.iter().zip([2, 3]) {
            assert!(seen[2] < CommitTs(commit) || gate.0.is_open(), "{seen:?}: {commit} must not be visible yet");
        }
        shard.join().expect("the shard");
        other.join().expect("the other shard");
    });
}

/// Work is posted where a thread checks before it sleeps. Either the thread sees the work, or it is
/// notified.
macro_rules! work_for_a_sleeper {
    ($files:path) => {{
        use $files as files;
        || {
            let shared = Arc::new((files::sleep::SleepFlag::default(), AtomicUsize::new(0)));
            let worker = Arc::clone(&shared);
            let notifier = thread::spawn(move || {
                worker.1.store(1, Ordering::Release);
                worker.0.must_notify()
            });
            let slept = shared.0.prepare_to_sleep(|| shared.1.load(Ordering::Acquire) > 0);
            let notified = notifier.join().expect("the worker");
            assert!(!slept || notified, "the thread sleeps and is not notified");
        }
    }};
}

#[test]
fn a_thread_never_sleeps_with_work_pending() {
    loom::model(work_for_a_sleeper!(sound));
}

#[test]
fn a_sleep_without_its_fences_is_found() {
    assert!(finds_bug(work_for_a_sleeper!(unsound::relaxed)));
}

/// One thread submits two requests while another runs the shard. The pump must be notified of any
/// request left in the inbox.
macro_rules! two_requests {
    ($files:path) => {{
        use $files as files;

        type Core = Mutex<VecDeque<u32>>;

        fn drain(inbox: &files::inbox::Inbox<u32>, core: &Core) {
            let mut core = core.lock().expect("a panic ends the model");
            while let Some((request, _)) = inbox.pop() {
                core.push_back(request);
            }
        }

        || {
            let shard = Arc::new((files::inbox::Inbox::<u32>::new(2), Core::default()));
            let submitter = Arc::clone(&shard);
            let submitter = thread::spawn(move || {
                let (inbox, core) = &*submitter;
                for request in [1, 2] {
                    let run = |request| match core.try_lock() {
                        Ok(mut core) => {
                            core.push_back(request);
                            Ok(())
                        }
                        Err(_) => Err(request),
                    };
                    let refuse = |_| panic!("the inbox is not closed");
                    inbox.submit(request, run, || 0, refuse).expect("the inbox has capacity for both");
                }
            });
            let runner = Arc::clone(&shard);
            let runner = thread::spawn(move || drain(&runner.0, &runner.1));
            submitter.join().expect("the submitter");
            runner.join().expect("the runner");
            let (inbox, core) = &*shard;
            if !inbox.is_empty() {
                let notified = pin!(inbox.pump.wait()).poll(&mut Context::from_waker(Waker::noop()));
                assert!(notified.is_ready(), "requests are waiting, but the pump was not notified");
                drain(inbox, core);
            }
            let executed = core.lock().expect("a panic ends the model").clone();
            assert_eq!(executed, [1, 2]);
        }
    }};
}

#[test]
fn requests_are_executed_in_their_order_and_none_is_forgotten() {
    model(two_requests!(sound));
}

#[test]
fn a_lost_pump_notification_is_found() {
    assert!(finds_bug(two_requests!(unsound::unheard)));
}

/// A request is submitted while its shard closes. It is never run, and is rejected exactly once.
macro_rules! a_request_at_the_close {
    ($files:path) => {{
        use $files as files;
        || {
            let shared = Arc::new((files::inbox::Inbox::<u32>::new(1), AtomicUsize::new(0)));
            let submitter = Arc::clone(&shared);
            let submitter = thread::spawn(move || {
                let refuse = |_| _ = submitter.1.fetch_add(1, Ordering::Relaxed);
                submitter.0.submit(7, Err, || 0, refuse).expect("the inbox has capacity");
            });
            shared.0.close(|_| _ = shared.1.fetch_add(1, Ordering::Relaxed));
            submitter.join().expect("the submitter");
            assert_eq!(shared.1.load(Ordering::Relaxed), 1, "number of rejections");
        }
    }};
}

#[test]
fn a_request_during_the_close_is_rejected_once() {
    loom::model(a_request_at_the_close!(sound));
}

#[test]
fn an_unnoticed_close_is_found() {
    assert!(finds_bug(a_request_at_the_close!(unsound::unheard)));
}
