//! Adapts loom's locks and wakers to the interfaces that the engine uses: locks are never poisoned,
//! a condition variable takes the guard by reference, and a waker is registered by reference.
//! Lock-free cells from other crates are modelled with a lock.

use std::sync::Arc;
use std::task::Waker;

use loom::sync::MutexGuard;

#[derive(Default)]
pub struct Mutex<T>(loom::sync::Mutex<T>);

impl<T> Mutex<T> {
    pub fn new(value: T) -> Mutex<T> {
        Mutex(loom::sync::Mutex::new(value))
    }

    pub fn lock(&self) -> Guard<'_, T> {
        Guard(Some(self.0.lock().expect("a panic ends the model")))
    }
}

/// Empty only while a condition variable waits on it.
pub struct Guard<'a, T>(Option<MutexGuard<'a, T>>);

impl<T> std::ops::Deref for Guard<'_, T> {
    type Target = T;
    fn deref(&self) -> &T {
        self.0.as_ref().expect("held")
    }
}

impl<T> std::ops::DerefMut for Guard<'_, T> {
    fn deref_mut(&mut self) -> &mut T {
        self.0.as_mut().expect("held")
    }
}

#[derive(Default)]
pub struct Condvar(loom::sync::Condvar);

impl Condvar {
    pub fn new() -> Condvar {
        Condvar(loom::sync::Condvar::new())
    }

    pub fn wait<T>(&self, guard: &mut Guard<'_, T>) {
        let held = guard.0.take().expect("held");
        guard.0 = Some(self.0.wait(held).expect("a panic ends the model"));
    }

    pub fn notify_one(&self) {
        self.0.notify_one();
    }
}

/// Compares and sleeps atomically, as the kernel's futex does.
#[derive(Default)]
pub struct Futex {
    number: Mutex<u32>,
    changed: loom::sync::Condvar,
}

impl Futex {
    pub fn look(&self) -> u32 {
        *self.number.lock()
    }

    pub fn sleep(&self, looked: u32) {
        let mut number = self.number.lock();
        if *number == looked {
            let held = number.0.take().expect("held");
            number.0 = Some(self.changed.wait(held).expect("a panic ends the model"));
        }
    }

    pub fn wake_all(&self) {
        *self.number.lock() += 1;
        self.changed.notify_all();
    }
}

#[derive(Default)]
pub struct AtomicWaker(loom::future::AtomicWaker);

impl AtomicWaker {
    pub fn register(&self, waker: &Waker) {
        self.0.register_by_ref(waker);
    }

    pub fn wake(&self) {
        self.0.wake();
    }
}

/// A cell whose value is replaced atomically.
pub struct ArcSwapOption<T>(Mutex<Option<Arc<T>>>);

impl<T> ArcSwapOption<T> {
    pub fn empty() -> ArcSwapOption<T> {
        ArcSwapOption(Mutex::new(None))
    }

    pub fn load(&self) -> Option<Arc<T>> {
        self.0.lock().clone()
    }

    pub fn store(&self, value: Option<Arc<T>>) {
        let before = std::mem::replace(&mut *self.0.lock(), value);
        drop(before);
    }
}
