//! Routes `tracing` events to the message queue of the database that they belong to.
//!
//! Guards: only code that runs inside a scope is affected. No global subscriber is installed, and
//! a database without a queue logs to the program's subscriber.
//!
//! A thread of the engine inherits the scope of the thread that started it. An object that logs on
//! its callers' threads stores the scope in which it was created.

use std::cell::RefCell;
use std::fmt::{self, Write};
use std::sync::LazyLock;

use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::span::{Attributes, Id, Record};
use tracing::{Dispatch, Event, Level, Metadata, Subscriber};

use crate::messages::{MessageLevel, Messages};

thread_local! {
    static CURRENT: RefCell<Option<Messages>> = const { RefCell::new(None) };
}

/// The stateless subscriber of all scopes. It is shared because creating one takes a lock in
/// `tracing` that a fork could leave locked. There are two because with a single subscriber,
/// `tracing` disables a call site for all threads if a thread outside any scope reaches it first.
static ROUTERS: LazyLock<[Dispatch; 2]> = LazyLock::new(|| [Dispatch::new(Router), Dispatch::new(Router)]);

/// The destination of log messages: a database's queue, or by default the program's subscriber.
#[derive(Clone, Default)]
pub struct LogScope(Option<Messages>);

impl LogScope {
    pub fn new(messages: &Messages) -> LogScope {
        LogScope(Some(messages.clone()))
    }

    /// Returns the scope in which this thread runs.
    pub fn current() -> LogScope {
        LogScope(CURRENT.try_with(|current| current.borrow().clone()).ok().flatten())
    }

    /// Runs `f` in this scope. In a forked child, the parent's scope has no effect.
    pub fn run<T>(&self, f: impl FnOnce() -> T) -> T {
        struct Restore(Option<Messages>);
        impl Drop for Restore {
            fn drop(&mut self) {
                CURRENT.set(self.0.take());
            }
        }
        let Some(messages) = self.0.as_ref().filter(|messages| !messages.is_inherited()) else { return f() };
        // An exiting thread may have lost its thread-local storage.
        let Ok(outer) = CURRENT.try_with(|current| current.replace(Some(messages.clone()))) else { return f() };
        let _restore = Restore(outer);
        tracing::dispatcher::with_default(&ROUTERS[0], f)
    }

    /// Wraps the body of a new thread, so that it runs in the calling thread's scope.
    pub(crate) fn inherit<T>(body: impl FnOnce() -> T + Send) -> impl FnOnce() -> T + Send {
        let scope = LogScope::current();
        move || scope.run(body)
    }
}

struct Router;

impl Subscriber for Router {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event() && *metadata.level() <= Level::INFO && metadata.target().starts_with("corering")
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::INFO)
    }

    fn event(&self, event: &Event<'_>) {
        let level = match *event.metadata().level() {
            Level::ERROR => MessageLevel::Error,
            Level::WARN => MessageLevel::Warning,
            _ => MessageLevel::Info,
        };
        let mut text = EventText::default();
        event.record(&mut text);
        if let LogScope(Some(messages)) = LogScope::current() {
            messages.push(level, &(text.message + &text.fields));
        }
    }

    // Spans are never enabled.
    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }
    fn record(&self, _: &Id, _: &Record<'_>) {}
    fn record_follows_from(&self, _: &Id, _: &Id) {}
    fn enter(&self, _: &Id) {}
    fn exit(&self, _: &Id) {}
}

/// An event as `message; name=value; name=value`.
#[derive(Default)]
struct EventText {
    message: String,
    fields: String,
}

impl Visit for EventText {
    fn record_str(&mut self, field: &Field, value: &str) {
        self.record_debug(field, &format_args!("{value}"));
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        let _ = match field.name() {
            "message" => write!(self.message, "{value:?}"),
            name => write!(self.fields, "; {name}={value:?}"),
        };
    }
}
