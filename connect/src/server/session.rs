//! The state of one connection: its calls in flight, their waits, and its objects.

use std::any::Any;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeSet, HashMap};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures_lite::future::{or, poll_fn};

use super::open_transactions::Registration;
use super::unsynced::Unsynced;
use super::{Host, HostKind, ObjectAdmission, Signals};
use crate::engine::event::Event;
use crate::engine::receipts::{BatchId, Outcome, RequestId};
use crate::engine::runtime::{Executor, TaskClass};
use crate::engine::slots::SlotRange;
use crate::engine::wire::Wire;
use crate::engine::{self, Client, Durability, Engine, Keyspace};
use crate::groups::Group;
use crate::protocol::{FRAME_BYTES_MAX, Header, NO_REPLY, ReplyFrame};
use crate::status::corering_status::*;
use crate::{Error, Result, ttl};

const CALLS_MAX: usize = 1 << 17;
const OBJECTS_MAX: usize = 1 << 16;
const THREADS_MAX: usize = 8;
const RESULT_BYTES_MAX: usize = FRAME_BYTES_MAX - 64;

/// An encoded result.
pub type Encoded = Result<Vec<u8>>;

pub fn encoded<'a>(result: impl Wire<'a>) -> Encoded {
    Ok(result.to_wire())
}

/// Fails if a multi-get that has collected `bytes` may not add another value.
pub fn check_room(bytes: usize, max: usize) -> Result<()> {
    match bytes {
        _ if bytes > RESULT_BYTES_MAX => Err(too_large(bytes)),
        _ if bytes > max => {
            let message =
                format!("the values have more than {max} bytes, the server's reply-memory-max; get fewer at a time");
            Err(Error::new(CORERING_ERROR_BATCH_TOO_LARGE, message))
        }
        _ => Ok(()),
    }
}

fn too_large(bytes: usize) -> Error {
    engine::Error::BatchTooLarge { bytes: bytes as u64, max: RESULT_BYTES_MAX as u64 }.into()
}

impl Header {
    pub(super) fn receipt(&self) -> RequestId {
        RequestId { batch: BatchId { lane: self.lane, number: self.id }, position: 0 }
    }
}

pub struct Session {
    pub host: Rc<dyn Host>,
    pub engine: Engine,
    pub client: Client,
    pub executor: Rc<dyn Executor>,
    pub group: Option<Group>,
    /// As the client was told.
    pub slots: Cell<Option<SlotRange>>,
    /// The key and id of each operation that waits to start. Later ones of its key wait behind it.
    pub delayed: RefCell<BTreeSet<(Vec<u8>, u64)>>,
    /// With groups: the other writes that may take several steps or attempts. A sync waits for them.
    pub committing: RefCell<BTreeSet<u64>>,
    /// The writes that later calls could overtake; see [`Session::in_order`].
    pub unplaced: Cell<usize>,
    pub placed: Event,
    pub has_ended: Cell<bool>,
    pub probing: engine::Probing,
    pub durability: Cell<Option<Durability>>,
    /// The names that the client expects behind these numbers.
    pub unconfirmed_keyspaces: RefCell<HashMap<Keyspace, Vec<u8>>>,
    pub(super) signals: Arc<Signals>,
    pub(super) unsynced: Unsynced,
    pub silent_seconds: Cell<u32>,
    pub output: RefCell<Vec<u8>>,
    pub output_taken: Event,
    /// No call may wait any more.
    pub is_closing: Cell<bool>,
    /// Wakes the connection's task when a call finishes in a task of its own.
    waker: RefCell<Waker>,
    /// The number of those calls, and the size of their requests.
    in_flight: Cell<(usize, usize)>,
    waits: RefCell<HashMap<u64, Rc<Event>>>,
    objects: RefCell<HashMap<u64, Rc<dyn Any>>>,
    /// See [`ObjectAdmission::Held`].
    holds: RefCell<HashMap<u64, Box<dyn Any>>>,
    /// Those of the open transactions, by object.
    pub(super) registrations: RefCell<HashMap<u64, Registration>>,
    /// Each helper thread holds a reference.
    threads: Arc<()>,
}

impl Session {
    pub fn new(host: Rc<dyn Host>, engine: Engine, executor: Rc<dyn Executor>) -> Session {
        Session {
            client: engine.client(),
            group: host.group(),
            slots: Cell::default(),
            delayed: RefCell::default(),
            committing: RefCell::default(),
            unplaced: Cell::default(),
            placed: Event::default(),
            has_ended: Cell::default(),
            probing: engine::Probing::default(),
            host,
            engine,
            executor,
            durability: Cell::default(),
            unconfirmed_keyspaces: RefCell::default(),
            signals: Arc::default(),
            unsynced: Unsynced::default(),
            silent_seconds: Cell::default(),
            output: RefCell::default(),
            output_taken: Event::default(),
            is_closing: Cell::default(),
            waker: RefCell::new(Waker::noop().clone()),
            in_flight: Cell::default(),
            waits: RefCell::default(),
            objects: RefCell::default(),
            holds: RefCell::default(),
            registrations: RefCell::default(),
            threads: Arc::default(),
        }
    }

    /// Fills in the default, so the result is never `None`.
    pub fn level(&self, level: Option<Durability>) -> Option<Durability> {
        let level = level.or(self.durability.get()).unwrap_or_else(|| self.host.default_durability());
        if level != Durability::Sync {
            self.signals.writes_below_sync.store(true, Relaxed);
        }
        Some(level)
    }

    pub async fn confirm_leadership(&self) -> Option<()> {
        if let Some(group) = &self.group {
            return group.leader.admit(&*self.executor).await.ok();
        }
        if self.client.lets_in() { Some(()) } else { self.client.let_in().await.ok() }
    }

    /// Runs a call up to its first wait. `None` if the connection must end.
    pub async fn start(self: &Rc<Self>, mut frame: &[u8]) -> Option<()> {
        let header = Header::decode(&mut frame)?;
        let ttl_start_ms = match frame {
            [ttl::PREFIX, rest @ ..] => {
                frame = rest;
                Some(u64::decode(&mut frame)?)
            }
            _ => None,
        };
        if self.unplaced.get() > 0 {
            Box::pin(self.await_unplaced()).await;
        }
        if let Some(result) = self.earlier_result(header, frame).await {
            self.reply(header.id, result);
            return Some(());
        }
        if self.probing.is_due() {
            Box::pin(self.load_keys_of(frame)).await;
        }
        self.host.is_serving().then_some(())?;
        if self.host.is_stopping() {
            // The client repeats the call at the next server.
            return Some(());
        }
        self.host.on_call();
        let ((calls, bytes), len) = (self.in_flight.get(), frame.len());
        if header.id != NO_REPLY && (calls >= CALLS_MAX || bytes >= FRAME_BYTES_MAX) {
            let busy = engine::Error::Busy { queue: "the connection has too many calls in flight", limit: 0 };
            self.reply(header.id, Err(busy.into()));
            return Some(());
        }
        let frame = match ttl_start_ms {
            Some(start_ms) => ttl::resolve(frame, start_ms, self.client.clock().wall_ms())?,
            None => frame.to_vec(),
        };
        let session = Rc::clone(self);
        let mut call = Box::pin(async move {
            let result = session.execute_noting_writes(header, &frame).await;
            session.finish(header.id, result);
        });
        if call.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending() {
            self.in_flight.set((calls + 1, bytes + len));
            let session = Rc::clone(self);
            let task = async move {
                call.await;
                session.in_flight.update(|(calls, bytes)| (calls - 1, bytes - len));
                session.waker.borrow().wake_by_ref();
            };
            self.executor.spawn(TaskClass::Foreground, Box::pin(task));
        }
        Some(())
    }

    /// Returns the result of a repeated call that must not run again.
    async fn earlier_result(&self, header: Header, request: &[u8]) -> Option<Encoded> {
        let age_ms = header.repeat_age_ms.filter(|_| header.lane != 0)?;
        let since_ms = self.client.clock().wall_ms().saturating_sub(age_ms);
        let outcomes = async {
            let outcomes = self.client.outcomes(header.receipt().batch, 1, since_ms).await?;
            // The notice that it is unsynced may have been lost with its reply.
            if matches!(outcomes[..], [Outcome::Applied(_)]) && self.host.failure_domain().is_some() {
                self.client.sync().await?;
            }
            Ok::<_, engine::Error>(outcomes)
        };
        match Box::pin(outcomes).await.as_deref() {
            Ok([Outcome::NotApplied]) => None,
            Ok([Outcome::Applied(stored)]) => {
                let result = super::writes::replay(request, stored);
                Some(result.ok_or_else(|| Error::unknown("its reply was lost, and was too large for a receipt")))
            }
            Ok(_) => Some(Err(Error::unknown("its receipt has expired"))),
            Err(error) if self.hangs_up_for(&error.clone().into()) => std::future::pending().await,
            Err(error) => Some(Err(Error::unknown(error))),
        }
    }

    /// Ends the connection if `error` means that another engine will take over.
    pub fn hangs_up_for(&self, error: &Error) -> bool {
        let is_lost = match error.status {
            CORERING_ERROR_POISONED if self.host.kind() != HostKind::SharedDirectory => {
                error.poisoned.clone().map(engine::Error::Poisoned).inspect(|error| self.host.on_engine_failure(error));
                true
            }
            CORERING_ERROR_CLOSED => !self.is_closing.get(),
            _ => false,
        };
        if is_lost {
            self.signals.hang_up.set();
        }
        is_lost
    }

    fn finish(&self, id: u64, result: Encoded) {
        match result {
            Err(error) if self.hangs_up_for(&error) => {}
            _ if id == NO_REPLY => {}
            // The client does not read its replies.
            _ if self.output.borrow().len() > FRAME_BYTES_MAX => self.signals.hang_up.set(),
            Ok(bytes) if bytes.len() > RESULT_BYTES_MAX => self.reply(id, Err(too_large(bytes.len()))),
            result => self.reply(id, result.inspect_err(|error| self.host.on_error(error))),
        }
    }

    pub fn reply(&self, id: u64, result: Encoded) {
        let (wall_ms, result) = (self.client.clock().wall_ms(), result.as_deref().map_err(Error::clone));
        ReplyFrame { id, wall_ms, result }.write(&mut self.output.borrow_mut());
    }

    async fn until(&self, condition: impl Fn() -> bool) {
        poll_fn(|context| {
            self.waker.borrow_mut().clone_from(context.waker());
            if condition() { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }

    /// Calls that finish at once wake nobody, so the connection's task polls this after them.
    pub async fn await_output(&self) {
        self.until(|| !self.output.borrow().is_empty()).await;
    }

    /// Ends all waits, and returns once no call can take effect any more.
    pub async fn drain(&self) {
        self.has_ended.set(true);
        self.cancel_all();
        drop((self.objects.take(), self.holds.take(), self.registrations.take()));
        self.until(|| self.in_flight.get().0 == 0).await;
    }

    /// Whether every call that does not wait for others has been answered.
    pub fn is_settled(&self) -> bool {
        self.in_flight.get().0 <= self.waits.borrow().len() && self.output.borrow().is_empty()
    }

    pub fn objects_of_type<T: 'static>(&self) -> Vec<Rc<T>> {
        self.objects.borrow().values().filter_map(|object| Rc::clone(object).downcast().ok()).collect()
    }

    pub fn slots_end(&self) -> u16 {
        self.slots.get().map_or(engine::slots::SLOTS, SlotRange::end)
    }

    pub fn has_waits(&self) -> bool {
        !self.waits.borrow().is_empty()
    }

    /// Awaits `future`, unless the call is cancelled first.
    pub async fn cancellable<T>(&self, header: Header, future: impl Future<Output = T>) -> Result<T> {
        let cancelled = async {
            if !self.is_closing.get() && !self.waits.borrow().contains_key(&header.id) {
                let event = Rc::clone(self.waits.borrow_mut().entry(header.id).or_default());
                event.wait().await;
            }
            Err(if self.is_closing.get() { Error::closed() } else { Error::disconnected("the call was cancelled") })
        };
        let result = or(async { Ok(future.await) }, cancelled).await;
        // A call with the same id is a client's mistake, but must not wait for ever.
        self.waits.borrow_mut().remove(&header.id).inspect(|event| event.set());
        result
    }

    pub fn cancel(&self, call: u64) {
        self.waits.borrow().get(&call).inspect(|event| event.set());
    }

    pub fn cancel_all(&self) {
        self.is_closing.set(true);
        self.waits.borrow().values().for_each(|event| event.set());
    }

    /// Runs work that blocks on a thread of its own.
    pub async fn blocking<T: Send + 'static>(
        &self,
        header: Header,
        work: impl FnOnce() -> engine::Result<T> + Send + 'static,
    ) -> Result<T> {
        let run = async {
            while Arc::strong_count(&self.threads) > THREADS_MAX {
                self.executor.sleep(Duration::from_millis(2)).await;
            }
            let ((completer, result), counted) = (engine::pending::pending(None), Arc::clone(&self.threads));
            let thread = std::thread::Builder::new().name("corering-call".into()).spawn(move || {
                completer.complete(work());
                drop(counted);
            });
            thread.map_err(|_| engine::Error::Busy { queue: "no thread can be started", limit: 0 })?;
            result.await
        };
        Ok(self.cancellable(header, run).await??)
    }

    /// Runs a call that opens an object under its own id, once the host admits that.
    pub async fn open_object(&self, header: Header, open: impl Future<Output = Encoded>) -> Encoded {
        let hold = match self.host.admit_object() {
            ObjectAdmission::Free => return open.await,
            ObjectAdmission::Held(hold) => hold,
            ObjectAdmission::Closing => return self.cancellable(header, std::future::pending()).await,
        };
        let opened = open.await;
        if self.objects.borrow().contains_key(&header.id) {
            self.holds.borrow_mut().insert(header.id, hold);
        }
        opened
    }

    pub fn insert<T: Any>(&self, id: u64, object: T) -> Result<Rc<T>> {
        if self.objects.borrow().len() >= OBJECTS_MAX {
            let message = format!("the connection has {OBJECTS_MAX} open objects; close some");
            return Err(Error::new(CORERING_ERROR_TOO_MANY_HANDLES, message));
        }
        let object = Rc::new(object);
        self.objects.borrow_mut().insert(id, object.clone());
        Ok(object)
    }

    pub fn object<T: Any>(&self, id: u64) -> Result<Rc<T>> {
        let found = self.objects.borrow().get(&id).cloned().and_then(|object| object.downcast().ok());
        found.ok_or_else(|| {
            Error::disconnected("the snapshot, iterator or load ended with its connection; begin a new one")
        })
    }

    pub fn remove(&self, id: u64) {
        self.objects.borrow_mut().remove(&id);
        self.release_hold(id);
    }

    /// From now on, a host that closes does not wait for this object.
    pub fn release_hold(&self, id: u64) {
        self.holds.borrow_mut().remove(&id);
        self.registrations.borrow_mut().remove(&id);
    }
}
