//! The handle registry: resolves handles to objects, and safely rejects invalid handles.
//!
//! A handle is a number that C sees as a pointer to an incomplete type. It is looked up, never
//! dereferenced.
//!
//! ```text
//!  63   62..60  59..52       51..28   27             26..0
//!  1    kind    incarnation  index    kind's 4th bit generation
//! ```
//!
//! The top bit is never set in a user-space address, so no pointer passes for a handle. `index`
//! names a slot. `generation` grows with every use of the slot, which distinguishes a closed handle
//! from the slot's current one. `incarnation` counts the forks that led to this process, which
//! distinguishes a child's handles from its parent's.
//!
//! Guards: an object is not dropped while a call uses it. A call publishes the handle in its
//! thread's `HazardRecord`, then checks that the slot still holds it. A closing thread clears the
//! slot first, then scans all records and waits (hazard pointers: Michael, "Safe memory reclamation
//! for dynamic lock-free objects using atomic reads and writes", 2002). A lookup writes only to its
//! own thread's cache line.
//!
//! Does not: know what the objects are (`object.rs`). This is the library's only global, and the
//! price of surviving a double close. Slots and records are never freed; a slot takes 64 bytes and
//! is reused.

#![allow(unsafe_code)]

use std::cell::{Cell, UnsafeCell};
use std::ffi::c_void;
use std::marker::PhantomData;
use std::ptr;
use std::sync::atomic::Ordering::{AcqRel, Acquire, Relaxed, Release, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicPtr, AtomicU32, AtomicU64};
use std::sync::{Mutex, OnceLock, PoisonError};
use std::time::Duration;

use crossbeam_utils::{Backoff, CachePadded};

use crate::engine::runtime::host::ForkDetector;
use crate::failure::{Failure, HandleFault};
use crate::object::{HandleKind, Object};

const HANDLE_BIT: u64 = 1 << 63;
const KIND_SHIFT: u32 = 60;
const INCARNATION_SHIFT: u32 = 52;
const INDEX_SHIFT: u32 = 28;
const HIGH_KIND_SHIFT: u32 = 27;
const GENERATION_MAX: u32 = (1 << HIGH_KIND_SHIFT) - 1;
const INDEX_COUNT: u32 = 1 << (INCARNATION_SHIFT - INDEX_SHIFT);
/// A child more forks deep than this gets no handles, because their numbers would repeat.
const INCARNATION_MAX: u64 = 0xff;

/// Slots of the first chunk; each further chunk has twice as many as the one before.
const CHUNK_LEN: u32 = 64;
const CHUNKS: usize = 18;
/// The most handles that one call uses at the same time.
const HAZARDS_PER_THREAD: usize = 3;

const _: () = assert!(CHUNK_LEN as u64 * ((1 << CHUNKS) - 1) + CHUNK_LEN as u64 == INDEX_COUNT as u64);

#[repr(align(64))]
struct Slot {
    /// The slot's current handle, or zero.
    live: AtomicU64,
    /// The generation of the current handle, or of the next one.
    generation: AtomicU32,
    /// The next free slot's index + 1.
    next_free: AtomicU32,
    object: UnsafeCell<Option<Object>>,
}

/// One thread's hazard pointers: the handles that it is using.
struct HazardRecord {
    hazards: [AtomicU64; HAZARDS_PER_THREAD],
    taken: AtomicBool,
    next: *const CachePadded<HazardRecord>,
    registry: *const Registry,
}

pub(crate) struct Registry {
    fork_detector: ForkDetector,
    incarnation: u64,
    chunks: [AtomicPtr<Slot>; CHUNKS],
    /// Slots ever used.
    used: AtomicU32,
    /// Stack of free slots: a counter against ABA in the upper half, index + 1 in the lower.
    free: AtomicU64,
    records: AtomicPtr<CachePadded<HazardRecord>>,
    /// The registry that was inherited through `fork`. Nothing changes it any more.
    parent: Option<&'static Registry>,
    /// The inherited handles that this process uses, as an append-only list.
    adoptions: OnceLock<Box<Adoption>>,
    /// Serializes appends.
    adopting: Mutex<()>,
}

/// An inherited handle, and the handle of this process that stands in for it.
struct Adoption {
    inherited: u64,
    own: u64,
    next: OnceLock<Box<Adoption>>,
}

// SAFETY: a slot's object is written only by the thread that took the slot from the free stack or
// cleared `live`, while no other thread can see it. It is read only under a hazard pointer that
// protects it. Objects are Send and Sync. `next` and `registry` of a record never change once it is
// published.
unsafe impl Sync for Registry {}

static REGISTRY: AtomicPtr<Registry> = AtomicPtr::new(ptr::null_mut());

thread_local! {
    // Has no destructor, so it can be used while the thread's other thread-locals are being
    // destroyed.
    static THREAD_RECORD: Cell<Option<&'static HazardRecord>> = const { Cell::new(None) };
}

/// Called by the C library at thread exit, in as many rounds as needed. If a later destructor calls
/// into this library, it takes a record again, and this function runs again. (Rust's thread-locals
/// get only one round.)
unsafe extern "C" fn release_at_exit(record: *mut c_void) {
    THREAD_RECORD.set(None);
    // SAFETY: `first_record` stored a record under this key, and records are never freed.
    unsafe { &*record.cast::<HazardRecord>() }.taken.store(false, Release);
}

/// The pthread key that holds a thread's record until it exits; `None` if the process has run out
/// of keys.
fn exit_key() -> Option<libc::pthread_key_t> {
    static KEY: OnceLock<Option<libc::pthread_key_t>> = OnceLock::new();
    *KEY.get_or_init(|| {
        let mut key = 0;
        // SAFETY: `key` is writable; the destructor stays mapped, since the library is never
        // unloaded (build.rs).
        (unsafe { libc::pthread_key_create(&raw mut key, Some(release_at_exit)) } == 0).then_some(key)
    })
}

/// This process's registry.
#[inline]
fn registry() -> Result<&'static Registry, Failure> {
    // SAFETY: null, or a registry that was leaked by `start`.
    match unsafe { REGISTRY.load(Acquire).as_ref() } {
        Some(registry) if registry.fork_detector.is_same_process() => Ok(registry),
        other => start(other),
    }
}

/// Creates the first registry of a process. A registry inherited from the parent is leaked:
/// dropping it would act on the parent's files.
#[cold]
fn start(inherited: Option<&'static Registry>) -> Result<&'static Registry, Failure> {
    let incarnation = inherited.map_or(0, |r| r.incarnation + 1);
    if incarnation > INCARNATION_MAX {
        return Err(Failure::Handle(HandleFault::Forked));
    }
    // Create the key before any handle exists, so that no fork interrupts a reader that creates it.
    exit_key();
    let new = Box::into_raw(Box::new(Registry {
        fork_detector: ForkDetector::default(),
        incarnation,
        chunks: [const { AtomicPtr::new(ptr::null_mut()) }; CHUNKS],
        used: AtomicU32::new(0),
        free: AtomicU64::new(0),
        records: AtomicPtr::new(ptr::null_mut()),
        parent: inherited,
        adoptions: OnceLock::new(),
        adopting: Mutex::new(()),
    }));
    let old = inherited.map_or(ptr::null_mut(), |r| ptr::from_ref(r).cast_mut());
    match REGISTRY.compare_exchange(old, new, AcqRel, Acquire) {
        // SAFETY: just leaked, never freed.
        Ok(_) => Ok(unsafe { &*new }),
        Err(winner) => {
            // SAFETY: `new` was never published; `winner` was leaked by another thread's `start`.
            unsafe {
                drop(Box::from_raw(new));
                Ok(&*winner)
            }
        }
    }
}

/// Registers `object` and returns its handle.
pub(crate) fn insert(object: Object) -> Result<u64, Failure> {
    let registry = registry()?;
    let kind = object.kind();
    let index = registry.take_slot()?;
    let slot = registry.slot(index).expect("an allocated slot exists");
    let handle = HANDLE_BIT
        | kind_field(kind as u64)
        | registry.incarnation << INCARNATION_SHIFT
        | u64::from(index) << INDEX_SHIFT
        | u64::from(slot.generation.load(Relaxed));
    // SAFETY: the slot is off the free stack and `live` is zero, so no other thread accesses the
    // object.
    unsafe { *slot.object.get() = Some(object) };
    slot.live.store(handle, SeqCst);
    Ok(handle)
}

/// Keeps the object behind `handle` alive until the guard is dropped.
#[inline]
pub(crate) fn pin(handle: u64, kind: HandleKind) -> Result<PinnedObject, Failure> {
    let registry = registry()?;
    let slot = registry.find(handle, kind)?;
    let (record, borrowed) = registry.record();
    // Only this thread sets its hazard pointers.
    let Some(hazard) = record.hazards.iter().find(|hazard| hazard.load(Relaxed) == 0) else {
        return Err(Failure::Panic("a call uses more handles than a thread has hazard pointers".into()));
    };
    hazard.store(handle, SeqCst);
    let pinned = PinnedObject { slot, hazard, record, borrowed, not_send: PhantomData };
    if slot.live.load(SeqCst) == handle { Ok(pinned) } else { Err(slot.fault(handle, kind)) }
}

/// Closes `handle` for all threads. If several threads race, exactly one gets the object.
pub(crate) fn retire(handle: u64, kind: HandleKind) -> Result<Retired, Failure> {
    let registry = registry()?;
    let slot = registry.find(handle, kind)?;
    match slot.live.compare_exchange(handle, 0, SeqCst, SeqCst) {
        Ok(_) => Ok(Retired { registry, slot, handle, done: false }),
        Err(_) => Err(slot.fault(handle, kind)),
    }
}

/// Returns the handle that stands in for an inherited one. On first use, `make` creates its object
/// from the inherited object, or refuses.
#[inline]
pub(crate) fn adopt(
    handle: u64,
    kind: HandleKind,
    make: impl FnOnce(&Object) -> Option<Object>,
) -> Result<u64, Failure> {
    let registry = registry()?;
    if let Ok(own) = registry.adopted(handle) {
        return Ok(own);
    }
    let _adopting = registry.adopting.lock().unwrap_or_else(PoisonError::into_inner);
    registry.adopted(handle).or_else(|end| {
        let object = registry.inherited(handle, kind).and_then(make).ok_or(Failure::Handle(HandleFault::Forked))?;
        let own = insert(object)?;
        end.get_or_init(|| Box::new(Adoption { inherited: handle, own, next: OnceLock::new() }));
        Ok(own)
    })
}

/// An object that is pinned for this call.
pub(crate) struct PinnedObject {
    slot: &'static Slot,
    hazard: &'static AtomicU64,
    record: &'static HazardRecord,
    /// The record is for this call only, because the thread could not keep one until its exit.
    borrowed: bool,
    not_send: PhantomData<*const ()>,
}

impl PinnedObject {
    #[inline]
    pub(crate) fn object(&self) -> &Object {
        // SAFETY: the hazard pointer was set before `live` was seen to be this handle, so a closing
        // thread waits for us.
        unsafe { (*self.slot.object.get()).as_ref() }.expect("a live slot has an object")
    }
}

impl Drop for PinnedObject {
    #[inline]
    fn drop(&mut self) {
        self.hazard.store(0, Release);
        if self.borrowed {
            self.record.taken.store(false, Release);
        }
    }
}

/// An object that only calls in flight still use.
pub(crate) struct Retired {
    registry: &'static Registry,
    slot: &'static Slot,
    handle: u64,
    done: bool,
}

impl Retired {
    pub(crate) fn object(&self) -> &Object {
        // SAFETY: only `finish` takes the object, and it takes `self`.
        unsafe { (*self.slot.object.get()).as_ref() }.expect("a retired slot has its object")
    }

    /// Waits until no call uses the object, and returns it.
    pub(crate) fn finish(mut self) -> Object {
        self.take()
    }

    fn take(&mut self) -> Object {
        self.done = true;
        self.registry.wait_for_calls(self.handle);
        // SAFETY: `live` is zero, so no new call finds the object, and the calls that had found it
        // have returned.
        let object = unsafe { (*self.slot.object.get()).take() }.expect("a retired slot has its object");
        self.registry.free_slot(self.slot, self.handle);
        object
    }
}

impl Drop for Retired {
    fn drop(&mut self) {
        if !self.done {
            drop(self.take());
        }
    }
}

/// Places the four bits of a kind in a handle.
const fn kind_field(bits: u64) -> u64 {
    (bits & 7) << KIND_SHIFT | (bits >> 3) << HIGH_KIND_SHIFT
}

fn kind_bits(handle: u64) -> u64 {
    (handle & !HANDLE_BIT) >> KIND_SHIFT | (handle >> HIGH_KIND_SHIFT & 1) << 3
}

fn index_of(handle: u64) -> u32 {
    (handle >> INDEX_SHIFT) as u32 & (INDEX_COUNT - 1)
}

impl Registry {
    /// Returns the stand-in for an inherited handle, or else the end of the list.
    #[inline]
    fn adopted(&self, handle: u64) -> Result<u64, &OnceLock<Box<Adoption>>> {
        let mut link = &self.adoptions;
        while let Some(adoption) = link.get() {
            if adoption.inherited == handle {
                return Ok(adoption.own);
            }
            link = &adoption.next;
        }
        Err(link)
    }

    /// Returns the object behind an ancestor's handle, if that was open at the fork.
    fn inherited(&self, handle: u64, kind: HandleKind) -> Option<&'static Object> {
        let parent = self.parent?;
        let in_parent = parent.adopted(handle).unwrap_or(handle);
        let Ok(slot) = parent.find(in_parent, kind) else { return parent.inherited(handle, kind) };
        if slot.live.load(SeqCst) != in_parent {
            return None;
        }
        // SAFETY: the object was stored before `live` was set, and no thread of this process writes
        // to an inherited registry.
        unsafe { (*slot.object.get()).as_ref() }
    }

    #[inline]
    fn find(&self, handle: u64, kind: HandleKind) -> Result<&Slot, Failure> {
        if handle & HANDLE_BIT == 0 || handle & kind_field(0xf) != kind_field(kind as u64) || handle == u64::MAX {
            return Err(not_of_kind(handle, kind));
        }
        if handle >> INCARNATION_SHIFT & INCARNATION_MAX != self.incarnation {
            return Err(Failure::Handle(HandleFault::Forked));
        }
        self.slot(index_of(handle)).ok_or(Failure::Handle(HandleFault::Unknown { expected: kind }))
    }

    #[inline]
    fn slot(&self, index: u32) -> Option<&Slot> {
        let (chunk, offset) = locate(index);
        let first = self.chunks.get(chunk)?.load(Acquire);
        if first.is_null() {
            return None;
        }
        // SAFETY: the chunk is an array of `chunk_len(chunk)` slots, `offset` is less, and it is never freed.
        Some(unsafe { &*first.add(offset) })
    }

    fn take_slot(&self) -> Result<u32, Failure> {
        let mut head = self.free.load(Acquire);
        while let Some(index) = (head as u32).checked_sub(1) {
            let next = self.slot(index).expect("a free slot exists").next_free.load(Relaxed);
            let new = ((head >> 32).wrapping_add(1) << 32) | u64::from(next);
            match self.free.compare_exchange_weak(head, new, AcqRel, Acquire) {
                Ok(_) => return Ok(index),
                Err(now) => head = now,
            }
        }
        let index = self.used.fetch_add(1, Relaxed);
        if index >= INDEX_COUNT - CHUNK_LEN {
            self.used.fetch_sub(1, Relaxed);
            return Err(Failure::TooManyHandles { limit: u64::from(INDEX_COUNT - CHUNK_LEN) });
        }
        self.grow_to(locate(index).0);
        Ok(index)
    }

    /// Allocates the chunk if it does not exist yet.
    fn grow_to(&self, chunk: usize) {
        if !self.chunks[chunk].load(Acquire).is_null() {
            return;
        }
        let slots: Box<[Slot]> = (0..chunk_len(chunk)).map(|_| Slot::new()).collect();
        let new = Box::into_raw(slots).cast::<Slot>();
        if self.chunks[chunk].compare_exchange(ptr::null_mut(), new, AcqRel, Acquire).is_err() {
            let slots = ptr::slice_from_raw_parts_mut(new, chunk_len(chunk));
            // SAFETY: made by `into_raw` above with this length, and not published.
            drop(unsafe { Box::from_raw(slots) });
        }
    }

    /// Frees the slot for reuse, unless its generations are exhausted: a closed handle must never
    /// become valid again.
    fn free_slot(&self, slot: &Slot, handle: u64) {
        let generation = slot.generation.load(Relaxed);
        slot.generation.store(generation + 1, Release);
        if generation == GENERATION_MAX {
            return;
        }
        let index = index_of(handle);
        let mut head = self.free.load(Relaxed);
        loop {
            slot.next_free.store(head as u32, Relaxed);
            let new = ((head >> 32).wrapping_add(1) << 32) | u64::from(index + 1);
            match self.free.compare_exchange_weak(head, new, AcqRel, Relaxed) {
                Ok(_) => return,
                Err(now) => head = now,
            }
        }
    }

    fn wait_for_calls(&self, handle: u64) {
        let backoff = Backoff::new();
        while self.is_used(handle) {
            if backoff.is_completed() {
                std::thread::sleep(Duration::from_micros(100));
            } else {
                backoff.snooze();
            }
        }
    }

    fn is_used(&self, handle: u64) -> bool {
        let mut record = self.records.load(SeqCst).cast_const();
        // SAFETY: records are fully initialized before they are published, and never freed.
        while let Some(r) = unsafe { record.as_ref() } {
            if r.hazards.iter().any(|hazard| hazard.load(SeqCst) == handle) {
                return true;
            }
            record = r.next;
        }
        false
    }

    /// The calling thread's record, and whether it must be released after the call.
    #[inline]
    fn record(&self) -> (&'static HazardRecord, bool) {
        match THREAD_RECORD.get() {
            Some(record) if ptr::eq(record.registry, self) => (record, false),
            _ => self.first_record(),
        }
    }

    #[cold]
    fn first_record(&self) -> (&'static HazardRecord, bool) {
        let record = self.take_record();
        let address = ptr::from_ref(record).cast::<c_void>();
        // SAFETY: the key was made by `exit_key`.
        let registered = exit_key().is_some_and(|key| unsafe { libc::pthread_setspecific(key, address) } == 0);
        if registered {
            THREAD_RECORD.set(Some(record));
        }
        // Without a registered destructor, nothing would release the record at thread exit.
        (record, !registered)
    }

    fn take_record(&self) -> &'static HazardRecord {
        let mut at = self.records.load(Acquire).cast_const();
        // SAFETY: records are fully initialized before they are published, and never freed.
        while let Some(record) = unsafe { at.as_ref() } {
            if record.taken.compare_exchange(false, true, AcqRel, Relaxed).is_ok() {
                return record;
            }
            at = record.next;
        }
        let new = Box::leak(Box::new(CachePadded::new(HazardRecord {
            hazards: [const { AtomicU64::new(0) }; HAZARDS_PER_THREAD],
            taken: AtomicBool::new(true),
            next: ptr::null(),
            registry: self,
        })));
        let mut head = self.records.load(Relaxed);
        loop {
            new.next = head;
            match self.records.compare_exchange(head, new, SeqCst, Relaxed) {
                Ok(_) => return new,
                Err(now) => head = now,
            }
        }
    }
}

impl Slot {
    fn new() -> Slot {
        Slot {
            live: AtomicU64::new(0),
            generation: AtomicU32::new(1),
            next_free: AtomicU32::new(0),
            object: UnsafeCell::new(None),
        }
    }

    /// Explains why `handle` is not the slot's current handle.
    #[cold]
    fn fault(&self, handle: u64, expected: HandleKind) -> Failure {
        let generation = handle as u32 & GENERATION_MAX;
        let was_issued = generation != 0 && generation <= self.generation.load(Acquire);
        Failure::Handle(if was_issued {
            HandleFault::Closed { kind: expected }
        } else {
            HandleFault::Unknown { expected }
        })
    }
}

#[cold]
fn not_of_kind(handle: u64, expected: HandleKind) -> Failure {
    Failure::Handle(if handle == 0 {
        HandleFault::Null { expected }
    } else if handle & HANDLE_BIT == 0 {
        HandleFault::Unknown { expected }
    } else {
        // An all-ones pointer is never a handle, although its kind bits are valid.
        let found = HandleKind::from_bits(kind_bits(handle)).filter(|_| handle != u64::MAX);
        HandleFault::WrongKind { expected, found }
    })
}

fn chunk_len(chunk: usize) -> usize {
    (CHUNK_LEN as usize) << chunk
}

/// Maps a slot index to its chunk and the offset in it.
#[inline]
fn locate(index: u32) -> (usize, usize) {
    let chunk = (index / CHUNK_LEN + 1).ilog2();
    (chunk as usize, (index - CHUNK_LEN * ((1 << chunk) - 1)) as usize)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn value(bytes: &[u8]) -> u64 {
        insert(Object::Value(bytes.to_vec())).expect("a slot is free")
    }

    fn fault(result: Result<PinnedObject, Failure>) -> HandleFault {
        match result {
            Err(Failure::Handle(fault)) => fault,
            Err(other) => panic!("{other}"),
            Ok(_) => panic!("the handle is accepted"),
        }
    }

    #[test]
    fn slot_locations_have_no_gap_or_overlap() {
        let mut expected = (0, 0);
        for index in 0..100_000 {
            assert_eq!(locate(index), expected, "{index}");
            expected.1 += 1;
            if expected.1 == chunk_len(expected.0) {
                expected = (expected.0 + 1, 0);
            }
        }
        assert_eq!(locate(INDEX_COUNT - CHUNK_LEN - 1), (CHUNKS - 1, chunk_len(CHUNKS - 1) - 1));
    }

    #[test]
    fn each_kind_of_invalid_handle_is_distinguished() {
        let live = value(b"here");
        assert!(matches!(fault(pin(0, HandleKind::Value)), HandleFault::Null { .. }));
        assert!(matches!(fault(pin(0x7fff_1234_5678, HandleKind::Value)), HandleFault::Unknown { .. }));
        for kind in [HandleKind::Value, HandleKind::Watch] {
            assert!(matches!(fault(pin(u64::MAX, kind)), HandleFault::WrongKind { found: None, .. }));
        }
        let as_db = fault(pin(live, HandleKind::Db));
        assert!(matches!(as_db, HandleFault::WrongKind { found: Some(HandleKind::Value), .. }));
        let never = live | u64::from(INDEX_COUNT - 1) << INDEX_SHIFT;
        assert!(matches!(fault(pin(never, HandleKind::Value)), HandleFault::Unknown { .. }));
        let later = live + 5;
        assert!(matches!(fault(pin(later, HandleKind::Value)), HandleFault::Unknown { .. }));
        let other_process = live ^ 1 << INCARNATION_SHIFT;
        assert!(matches!(fault(pin(other_process, HandleKind::Value)), HandleFault::Forked));
        drop(retire(live, HandleKind::Value).expect("the handle is live").finish());
        assert!(matches!(fault(pin(live, HandleKind::Value)), HandleFault::Closed { .. }));
        assert!(retire(live, HandleKind::Value).is_err());
    }

    #[test]
    fn a_slot_used_again_does_not_revive_the_old_handle() {
        let old = value(b"old");
        drop(retire(old, HandleKind::Value).expect("the handle is live"));
        let all: Vec<u64> = (0..200).map(|n| value(&[n])).collect();
        assert!(matches!(fault(pin(old, HandleKind::Value)), HandleFault::Closed { .. }));
        all.into_iter().for_each(|handle| drop(retire(handle, HandleKind::Value).expect("the handle is live")));
    }

    #[test]
    fn exactly_one_of_several_closing_threads_gets_the_object() {
        for _ in 0..200 {
            let handle = value(b"x");
            let won: usize = std::thread::scope(|scope| {
                let tries: Vec<_> = (0..4)
                    .map(|_| scope.spawn(move || retire(handle, HandleKind::Value).map(Retired::finish).is_ok()))
                    .collect();
                tries.into_iter().map(|thread| usize::from(thread.join().expect("no panic"))).sum()
            });
            assert_eq!(won, 1);
        }
    }

    /// Readers pin and read an object while another thread closes and replaces it. No reader may
    /// see freed bytes. The bytes are checked, so that reused memory shows up (AddressSanitizer
    /// detects it at once).
    #[test]
    fn an_object_outlives_the_calls_that_use_it() {
        let shared = AtomicU64::new(value(&[7; 64]));
        let stop = AtomicBool::new(false);
        let seen = AtomicU64::new(0);
        std::thread::scope(|scope| {
            for _ in 0..3 {
                scope.spawn(|| {
                    while !stop.load(Relaxed) {
                        if let Ok(pinned) = pin(shared.load(Relaxed), HandleKind::Value) {
                            let Object::Value(bytes) = pinned.object() else { panic!("a value became something else") };
                            assert!(bytes.iter().all(|byte| *byte == bytes[0]) && bytes.len() == 64);
                            seen.fetch_add(1, Relaxed);
                        }
                    }
                });
            }
            for round in 0u32.. {
                if round > 5_000 && seen.load(Relaxed) > 1_000 {
                    break;
                }
                let old = shared.swap(value(&[round as u8; 64]), Relaxed);
                let Object::Value(mut bytes) =
                    retire(old, HandleKind::Value).expect("only this thread closes handles").finish()
                else {
                    panic!("a value became something else")
                };
                bytes.iter_mut().enumerate().for_each(|(n, byte)| *byte = n as u8);
                std::hint::black_box(&bytes);
            }
            stop.store(true, Relaxed);
        });
    }
}
