//! Metrics of queues, sagas and refill leases.

use corering_engine::Client;
use corering_engine::services::COUNT_MAX;
use corering_engine::services::queue::{Queue, QueueStats};
use corering_engine::services::saga::{Saga, SagaStats};

use super::{COUNTER, Exposition, GAUGE};

/// The queues or the sagas, each with its label value.
struct Named<'t, S> {
    text: &'t mut Exposition,
    label: &'static str,
    all: Vec<(String, S)>,
}

/// Distinct names must get distinct values, or Prometheus rejects the whole scrape.
fn label_value(name: &[u8]) -> String {
    match std::str::from_utf8(name) {
        Ok(text) if !text.contains(|c: char| c.is_control() || c == '\\') => text.to_owned(),
        _ => name.escape_ascii().to_string(),
    }
}

impl<'t, S> Named<'t, S> {
    fn new(
        text: &'t mut Exposition,
        label: &'static str,
        names: &[Vec<u8>],
        stats: impl Fn(&[u8]) -> Option<S>,
    ) -> Self {
        Named { text, label, all: names.iter().filter_map(|name| Some((label_value(name), stats(name)?))).collect() }
    }

    fn seconds(&mut self, metric: &str, help: &str, ms: fn(&S) -> u64) {
        self.text.family(metric, GAUGE, help);
        for (name, stats) in &self.all {
            self.text.sample(metric, &[(self.label, name)], ms(stats) as f64 / 1e3);
        }
    }

    /// Writes a gauge by `state`, or a counter by `event`.
    fn counts(&mut self, metric: &str, kind: &str, help: &str, counts: impl Fn(&S) -> Vec<(&'static str, u64)>) {
        self.text.family(metric, kind, help);
        let label = if kind == GAUGE { "state" } else { "event" };
        for (name, stats) in &self.all {
            for (value, count) in counts(stats) {
                self.text.sample(metric, &[(self.label, name), (label, value)], count);
            }
        }
    }
}

/// Whether a list of names goes on after `names`.
fn is_partial(names: &[Vec<u8>], after: impl FnOnce(&[u8]) -> Option<Vec<Vec<u8>>>) -> bool {
    names.get(COUNT_MAX - 1).and_then(|last| after(last)).is_some_and(|more| !more.is_empty())
}

pub fn write(client: &Client, text: &mut Exposition) {
    let names = client.queues(b"", COUNT_MAX).unwrap_or_default();
    write_queues(Named::new(text, "queue", &names, |name| client.queue_stats(&Queue::named(name).ok()?).ok()?));
    let omits_queues = is_partial(&names, |last| client.queues(last, 1).ok());
    let names = client.sagas(b"", COUNT_MAX).unwrap_or_default();
    let omits_sagas = is_partial(&names, |last| client.sagas(last, 1).ok());
    write_sagas(Named::new(text, "saga", &names, |name| client.saga_stats(&Saga::named(name).ok()?).ok()?));
    let help = "Above 0 if there are more than 1,000 of this `kind`, so that metrics and alerts omit some.";
    text.family("corering_services_omitted", GAUGE, help);
    for (kind, omits) in [("queue", omits_queues), ("saga", omits_sagas)] {
        text.sample("corering_services_omitted", &[("kind", kind)], u64::from(omits));
    }
    let stats = client.refill_stats().unwrap_or_default();
    let help = "Refill leases `granted`, refills `filled` and `refused`, and stale values served (`stale_hit`).";
    text.family("corering_cache_refills_total", COUNTER, help);
    let counts = [stats.granted, stats.filled, stats.refused, stats.stale_hits];
    for (event, count) in ["granted", "filled", "refused", "stale_hit"].into_iter().zip(counts) {
        text.sample("corering_cache_refills_total", &[("event", event)], count);
    }
}

fn write_queues(mut queues: Named<'_, QueueStats>) {
    let help = "Messages that are `ready`, `in_flight`, `delayed`, `blocked`, `prepared` or `dead`, in the first 1,000 queues.";
    queues.counts("corering_queue_messages", GAUGE, help, |stats| {
        vec![
            ("ready", stats.ready),
            ("in_flight", stats.in_flight),
            ("delayed", stats.delayed),
            ("blocked", stats.blocked),
            ("prepared", stats.prepared),
            ("dead", stats.dead),
        ]
    });
    let help = "Messages `sent`, `delivered`, `acknowledged` and `dead_lettered` since the queue was created.";
    queues.counts("corering_queue_events_total", COUNTER, help, |stats| {
        vec![
            ("sent", stats.sent),
            ("delivered", stats.delivered),
            ("acknowledged", stats.acknowledged),
            ("dead_lettered", stats.dead_lettered),
        ]
    });
    let help = "Time since the oldest message that is neither acknowledged nor dead was sent.";
    queues.seconds("corering_queue_oldest_message_age_seconds", help, |stats| stats.oldest_age_ms);
    let help = "Longest time for which a ready message has waited for a consumer.";
    queues.seconds("corering_queue_lag_seconds", help, |stats| stats.lag_ms);
}

fn write_sagas(mut sagas: Named<'_, SagaStats>) {
    let help = "Runs that are `ready`, `claimed`, `backing_off` or `parked`, in the first 1,000 sagas.";
    sagas.counts("corering_saga_runs", GAUGE, help, |&SagaStats { active, ready, claimed, parked, .. }| {
        vec![("ready", ready), ("claimed", claimed), ("backing_off", active - ready - claimed), ("parked", parked)]
    });
    let help = "Runs `started`, `completed` and `compensated`, and failed tasks (`failed_attempt`), since the saga was created.";
    sagas.counts("corering_saga_events_total", COUNTER, help, |stats| {
        vec![
            ("started", stats.started),
            ("completed", stats.completed),
            ("compensated", stats.compensated),
            ("failed_attempt", stats.failed_attempts),
        ]
    });
    sagas.seconds("corering_saga_lag_seconds", "Longest time for which a run has waited for a worker.", |stats| {
        stats.lag_ms
    });
}
