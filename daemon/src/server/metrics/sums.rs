//! Adds up the metrics of several engines.
//!
//! Guards: a counter does not fall when an engine closes. Prometheus would take that for a restart,
//! and count the other engines' totals a second time.

use std::collections::{BTreeMap, HashMap};
use std::fmt::Write as _;

/// The ends of the names of gauges whose highest value counts.
const MAXIMA: [&str; 4] = ["_seconds", "_table_runs", "_shared", "_measuring"];
/// The end of the names of counters that are stored with their queue or saga, and so move with it.
const STORED: &str = "_events_total";

#[derive(Default)]
pub struct Sums {
    /// Each counter's value at the last scrape, by engine and series.
    last: HashMap<(String, String), f64>,
    totals: HashMap<String, f64>,
}

impl Sums {
    /// Takes the name and the page of each engine.
    pub fn add_up(&mut self, pages: impl Iterator<Item = (String, String)>) -> String {
        let (pages, last) = (Vec::from_iter(pages), std::mem::take(&mut self.last));
        // A family's series keep their order, as histograms need.
        let (mut families, mut values) = (BTreeMap::<_, Vec<&str>>::new(), HashMap::new());
        for (engine, page) in &pages {
            let mut lines = page.lines().peekable();
            while let Some((help, kind)) = lines.next().zip(lines.next()) {
                let name = kind.split(' ').nth(2).unwrap_or_default();
                let family = families.entry((help, kind)).or_default();
                while let Some((series, value)) =
                    lines.next_if(|it| !it.starts_with('#')).and_then(|it| it.rsplit_once(' '))
                {
                    let value: f64 = value.parse().unwrap_or_default();
                    family.extend((!values.contains_key(series)).then_some(series));
                    let sum: &mut f64 = values.entry(series).or_default();
                    if !kind.ends_with(super::GAUGE) && !name.ends_with(STORED) {
                        let (key, total) =
                            ((engine.clone(), series.to_owned()), self.totals.entry(series.to_owned()).or_default());
                        *total += (value - last.get(&key).unwrap_or(&0.0)).max(0.0);
                        *sum = *total;
                        self.last.insert(key, value);
                    } else {
                        *sum = if MAXIMA.iter().any(|end| name.ends_with(end)) { sum.max(value) } else { *sum + value };
                    }
                }
            }
        }
        let mut text = String::new();
        for ((help, kind), all) in families {
            let _ = writeln!(text, "{help}\n{kind}");
            all.into_iter().for_each(|series| _ = writeln!(text, "{series} {}", values[series]));
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::super::{COUNTER, Exposition, GAUGE};
    use super::*;

    #[test]
    fn only_counters_remember_an_engine_that_has_closed() {
        let page = |[a, b, c]: [u8; 3]| {
            let mut page = Exposition::default();
            page.single("a_total", COUNTER, "A.", a);
            page.single("b_bytes", GAUGE, "B.", b);
            page.single("c_seconds", GAUGE, "C.", c);
            page.0
        };
        let mut sums = Sums::default();
        let mut scrape = |engines: [(&str, u8); 2]| {
            sums.add_up(engines.into_iter().map(|(name, it)| (name.to_owned(), page([it; 3]))))
        };
        assert_eq!(scrape([("x", 10), ("y", 2)]), page([12, 12, 10]));
        assert_eq!(scrape([("y", 3), ("z", 1)]), page([14, 4, 3]));
    }
}
