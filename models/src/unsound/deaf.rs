//! Planted bug: the condition variable and the futex never wake their waiters.

#[path = "../../../engine/base/src/pending.rs"]
pub mod pending;
#[path = "../../../engine/base/src/wait_group.rs"]
pub mod wait_group;

mod sync {
    pub use crate::shim::Mutex;

    /// Never notifies a waiter.
    #[derive(Default)]
    pub struct Condvar(crate::shim::Condvar);

    impl Condvar {
        pub fn new() -> Condvar {
            Condvar::default()
        }

        pub fn wait<T>(&self, guard: &mut crate::shim::Guard<'_, T>) {
            self.0.wait(guard);
        }

        pub fn notify_one(&self) {}
    }

    #[derive(Default)]
    pub struct Futex(crate::shim::Futex);

    impl Futex {
        pub fn look(&self) -> u32 {
            self.0.look()
        }

        pub fn sleep(&self, looked: u32) {
            self.0.sleep(looked);
        }

        pub fn wake_all(&self) {}
    }
}
