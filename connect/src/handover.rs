//! Lets the other processes finish their scans, snapshots, loads and transactions before the owner of
//! a shared directory closes it.
//!
//! Guards: from the start of the wait, a connection without such an object opens none here. Its call is
//! repeated at the next owner.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst, fence};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::{Duration, Instant};

/// The longest delay of a close. It is well below the timeout of the calls that wait meanwhile.
const WAIT_MAX: Duration = Duration::from_secs(10);
/// Objects whose connections make no call for this long are not waited for.
const IDLE_MAX: Duration = Duration::from_secs(1);

/// The calls of one connection. Each of its objects holds a reference.
pub type Activity = Arc<AtomicU64>;

#[derive(Default)]
pub struct Handover {
    has_begun: AtomicBool,
    connections: Mutex<Vec<Weak<AtomicU64>>>,
}

impl Handover {
    pub fn add_connection(&self) -> Activity {
        let (activity, mut all) =
            (Activity::default(), self.connections.lock().unwrap_or_else(PoisonError::into_inner));
        all.retain(|other| other.strong_count() > 0);
        all.push(Arc::downgrade(&activity));
        activity
    }

    /// Returns the reference for a new object, or `None` if it must be opened at the next owner.
    pub fn admit(&self, activity: &Activity) -> Option<Activity> {
        let (has_objects, held) = (Arc::strong_count(activity) > 1, Arc::clone(activity));
        fence(SeqCst);
        (has_objects || !self.has_begun.load(SeqCst)).then_some(held)
    }

    /// The calls so far of the connections that have objects, unless none has.
    fn calls(&self) -> Option<u64> {
        let all = self.connections.lock().unwrap_or_else(PoisonError::into_inner);
        let with_objects = all.iter().filter(|activity| activity.strong_count() > 1).filter_map(Weak::upgrade);
        with_objects.map(|activity| activity.load(SeqCst)).reduce(u64::wrapping_add)
    }

    pub fn wait(&self) {
        self.has_begun.store(true, SeqCst);
        fence(SeqCst);
        let (began, mut last) = (Instant::now(), (None, Instant::now()));
        while let calls @ Some(_) = self.calls()
            && began.elapsed() < WAIT_MAX
        {
            if calls != last.0 {
                last = (calls, Instant::now());
            } else if last.1.elapsed() > IDLE_MAX {
                break;
            }
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}
