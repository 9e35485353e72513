//! Logging to standard error: text on a terminal, or JSON with Elastic Common Schema (ECS) field
//! names.
//!
//! Guards: each event is one line, written in a single write. The level can change at runtime. A
//! repeated warning or error is logged once when it starts and once when it stops.

use std::collections::HashMap;
use std::fmt::{self, Write as _};
use std::io::IsTerminal;
use std::sync::Arc;
use std::time::{Duration, Instant};

use corering_exec::config::{LogFormat, LogLevel};
use parking_lot::Mutex;
use serde_json::{Map, Value};
use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::{FormatTime, SystemTime};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};
use tracing_subscriber::registry::Registry;
use tracing_subscriber::reload;

use crate::log_output::LogOutput;

/// The ECS version that the field names follow.
const ECS_VERSION: &str = "8.11";

/// Changes the log level at runtime, and reports suppressed repeats.
#[derive(Clone)]
pub struct LevelHandle {
    level: Option<reload::Handle<LevelFilter, Registry>>,
    repeats: RepeatFilter,
    output: Arc<LogOutput>,
}

impl LevelHandle {
    /// A handle that does nothing, for when logging is not started.
    pub fn none() -> LevelHandle {
        LevelHandle { level: None, repeats: RepeatFilter::default(), output: Arc::default() }
    }

    pub fn set(&self, level: LogLevel) {
        if let Some(handle) = &self.level {
            // This fails only if the subscriber is gone, and then the level no longer matters.
            let _ = handle.reload(filter(level));
        }
    }

    /// Logs a summary of each repeated warning that has stopped, and of dropped lines. Called periodically.
    pub fn report_ended_repeats(&self) {
        self.repeats.report_ended(Instant::now());
        if let lines @ 1.. = self.output.take_dropped() {
            tracing::warn!("{lines} log lines were dropped, because standard error was blocked");
        }
    }

    /// Called before the process exits or replaces itself.
    pub fn flush(&self) {
        self.output.flush();
    }

    /// Logs the summaries of all suppressed warnings. Called at shutdown.
    pub fn report_all_repeats(&self) {
        self.repeats.report_ended(Instant::now() + QUIET_PERIOD);
    }
}

fn filter(level: LogLevel) -> LevelFilter {
    match level {
        LogLevel::Error => LevelFilter::ERROR,
        LogLevel::Warn => LevelFilter::WARN,
        LogLevel::Info => LevelFilter::INFO,
        LogLevel::Debug => LevelFilter::DEBUG,
        LogLevel::Trace => LevelFilter::TRACE,
    }
}

/// Installs the process-wide logger. A second call leaves the first logger in place.
pub fn start(level: LogLevel, format: LogFormat) -> std::io::Result<LevelHandle> {
    let output = LogOutput::start(std::io::stderr())?;
    let (filter, handle) = reload::Layer::new(filter(level));
    let terminal = std::io::stderr().is_terminal();
    let text = match format {
        LogFormat::Auto => terminal,
        LogFormat::Text => true,
        LogFormat::Json => false,
    };
    let repeats = RepeatFilter::default();
    let registry = tracing_subscriber::registry().with(filter).with(repeats.clone());
    let started = if text {
        let output = Arc::clone(&output);
        let layer = tracing_subscriber::fmt::layer()
            .with_writer(move || SingleLineWriter { has_colours: terminal, output: Arc::clone(&output) })
            .with_target(false)
            .with_ansi(terminal);
        tracing::subscriber::set_global_default(registry.with(layer)).is_ok()
    } else {
        tracing::subscriber::set_global_default(registry.with(EcsLayer(Arc::clone(&output)))).is_ok()
    };
    Ok(LevelHandle { level: started.then_some(handle), repeats, output })
}

/// Writes one text-format event, which arrives in a single write. Escapes control characters, so
/// that client input cannot forge a log line.
struct SingleLineWriter {
    has_colours: bool,
    output: Arc<LogOutput>,
}

impl std::io::Write for SingleLineWriter {
    fn write(&mut self, event: &[u8]) -> std::io::Result<usize> {
        const ESCAPE: u8 = 0x1b;
        let mut line = Vec::with_capacity(event.len());
        for byte in event.strip_suffix(b"\n").unwrap_or(event) {
            if byte.is_ascii_control() && !(*byte == ESCAPE && self.has_colours) {
                line.extend(byte.escape_ascii());
            } else {
                line.push(*byte);
            }
        }
        self.output.write_line(line);
        Ok(event.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

/// A warning that has not recurred for this long has ended.
const QUIET_PERIOD: Duration = Duration::from_secs(10);
/// Maximum number of distinct warnings tracked. Further ones are logged every time.
const REPEATS_MAX: usize = 1000;

/// The name of an event whose source logs it once per fault, and also logs when the fault ends.
const FAULT_STARTS: &str = "fault starts";

/// Suppresses repeats of the same warning or error.
#[derive(Clone, Default)]
struct RepeatFilter(Arc<Mutex<HashMap<String, Repeat>>>);

struct Repeat {
    message: String,
    last: Instant,
    suppressed: u64,
}

impl RepeatFilter {
    /// Records an occurrence, and returns whether it should be logged.
    fn is_new(&self, text: &str, now: Instant) -> bool {
        // Ignore digits, so that messages that differ only in a file number, shard or time count as
        // the same.
        let key = text.replace(|letter: char| letter.is_ascii_digit(), "");
        let mut repeats = self.0.lock();
        if let Some(repeat) = repeats.get_mut(&key) {
            repeat.last = now;
            repeat.suppressed += 1;
            return false;
        }
        if repeats.len() < REPEATS_MAX {
            repeats.insert(key, Repeat { message: text.to_owned(), last: now, suppressed: 0 });
        }
        true
    }

    fn report_ended(&self, now: Instant) {
        let mut ended = Vec::new();
        self.0.lock().retain(|_, repeat| {
            let is_over = now.saturating_duration_since(repeat.last) >= QUIET_PERIOD;
            if is_over && repeat.suppressed > 0 {
                ended.push((std::mem::take(&mut repeat.message), repeat.suppressed));
            }
            !is_over
        });
        for (message, times) in ended {
            tracing::info!(times, "over: {message}");
        }
    }
}

impl<S: Subscriber> Layer<S> for RepeatFilter {
    fn event_enabled(&self, event: &Event<'_>, _: Context<'_, S>) -> bool {
        if *event.metadata().level() > Level::WARN || event.metadata().name() == FAULT_STARTS {
            return true;
        }
        let mut text = EventText::default();
        event.record(&mut text);
        self.is_new(&(text.message + &text.error), Instant::now())
    }
}

/// An event's message and error, without the fields that identify its subject.
#[derive(Default)]
struct EventText {
    message: String,
    error: String,
}

impl Visit for EventText {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        match field.name() {
            "message" => _ = write!(self.message, "{value:?}"),
            "error" | "error.message" => _ = write!(self.error, ": {value:?}"),
            _ => {}
        }
    }
}

/// Writes each event as one JSON object.
struct EcsLayer(Arc<LogOutput>);

impl<S: Subscriber> Layer<S> for EcsLayer {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        self.0.write_line(render(event, &timestamp()).into());
    }
}

fn timestamp() -> String {
    let mut text = String::new();
    // Writing to a string does not fail.
    let _ = SystemTime.format_time(&mut Writer::new(&mut text));
    text
}

fn render(event: &Event<'_>, timestamp: &str) -> String {
    let metadata = event.metadata();
    let mut fields = EcsFields::default();
    event.record(&mut fields);
    let mut line = Map::new();
    line.insert("@timestamp".to_owned(), timestamp.into());
    line.insert("log.level".to_owned(), level_name(metadata.level()).into());
    line.insert("message".to_owned(), fields.message.into());
    line.insert("ecs.version".to_owned(), ECS_VERSION.into());
    line.insert("service.name".to_owned(), "corering".into());
    line.insert("service.version".to_owned(), env!("CARGO_PKG_VERSION").into());
    line.insert("process.pid".to_owned(), std::process::id().into());
    line.insert("log.logger".to_owned(), metadata.target().into());
    line.extend(fields.others);
    Value::Object(line).to_string()
}

fn level_name(level: &Level) -> &'static str {
    match *level {
        Level::ERROR => "error",
        Level::WARN => "warn",
        Level::INFO => "info",
        Level::DEBUG => "debug",
        Level::TRACE => "trace",
    }
}

#[derive(Default)]
struct EcsFields {
    message: String,
    others: Map<String, Value>,
}

impl EcsFields {
    fn insert(&mut self, field: &Field, value: Value) {
        // Names with a dot are ECS fields. All others go into the `corering` namespace.
        let name = field.name();
        let name = if name.contains('.') { name.to_owned() } else { format!("corering.{name}") };
        self.others.insert(name, value);
    }
}

impl Visit for EcsFields {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        if field.name() == "message" {
            let _ = write!(self.message, "{value:?}");
        } else {
            self.insert(field, format!("{value:?}").into());
        }
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        if field.name() == "message" { self.message.push_str(value) } else { self.insert(field, value.into()) }
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.insert(field, value.into());
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.insert(field, value.into());
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.insert(field, value.into());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Clone, Default)]
    struct Captured(Arc<Mutex<Vec<String>>>);

    impl<S: Subscriber> Layer<S> for Captured {
        fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
            self.0.lock().push(render(event, "2025-01-01T00:00:00.000000Z"));
        }
    }

    #[test]
    fn events_use_ecs_field_names() {
        let captured = Captured::default();
        let subscriber = tracing_subscriber::registry().with(captured.clone());
        tracing::subscriber::with_default(subscriber, || {
            tracing::warn!(client.address = %"1.2.3.4:5", error.message = %"a \"b\"\nc", shard = 3u64, "it {}", "failed");
        });
        let lines = captured.0.lock();
        let line: Value = serde_json::from_str(&lines[0]).unwrap();
        assert_eq!(line["@timestamp"], "2025-01-01T00:00:00.000000Z");
        assert_eq!(line["log.level"], "warn");
        assert_eq!(line["message"], "it failed");
        assert_eq!(line["client.address"], "1.2.3.4:5");
        assert_eq!(line["error.message"], "a \"b\"\nc");
        assert_eq!(line["corering.shard"], 3);
        assert_eq!(line["service.name"], "corering");
        assert!(!lines[0].contains('\n'));
    }

    #[test]
    fn a_repeated_warning_is_logged_when_it_starts_and_ends() {
        let (captured, repeats) = (Captured::default(), RepeatFilter::default());
        let subscriber = tracing_subscriber::registry().with(repeats.clone()).with(captured.clone());
        tracing::subscriber::with_default(subscriber, || {
            for shard in 0..17 {
                tracing::warn!(shard, error = %format!("no space for {shard}.seg"), "a checkpoint failed");
                tracing::info!(shard, "not a warning");
            }
            tracing::warn!(error = "another", "a checkpoint failed");
            repeats.report_ended(Instant::now());
            repeats.report_ended(Instant::now() + QUIET_PERIOD);
            tracing::warn!(error = "another", "a checkpoint failed");
        });
        let lines = captured.0.lock();
        let texts = lines.iter().map(|line| serde_json::from_str::<Value>(line).unwrap());
        let texts: Vec<_> = texts
            .map(|line| line["message"].as_str().unwrap().to_owned())
            .filter(|text| text != "not a warning")
            .collect();
        let over = "over: a checkpoint failed: no space for 0.seg";
        assert_eq!(texts, ["a checkpoint failed", "a checkpoint failed", over, "a checkpoint failed"]);
        assert_eq!(lines.len(), 17 + 4);
    }

    #[test]
    fn a_fault_that_returns_is_logged_again_and_not_declared_over() {
        let (captured, repeats) = (Captured::default(), RepeatFilter::default());
        let subscriber = tracing_subscriber::registry().with(repeats.clone()).with(captured.clone());
        tracing::subscriber::with_default(subscriber, || {
            (0..2).for_each(|_| tracing::error!(name: FAULT_STARTS, "the disk is full"));
            repeats.report_ended(Instant::now() + QUIET_PERIOD);
        });
        let lines = captured.0.lock();
        assert!(lines.len() == 2 && lines.iter().all(|line| !line.contains("over:")), "{lines:?}");
    }

    #[test]
    fn timestamps_are_rfc_3339() {
        let text = timestamp();
        assert!(text.ends_with('Z') && text.len() >= 20 && text.as_bytes()[10] == b'T', "{text}");
    }
}
