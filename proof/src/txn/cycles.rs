//! Finds and classifies the cycles of a transaction dependency graph.
//!
//! | cycle of | name | what a user sees |
//! |---|---|---|
//! | ww | G0 | two transactions' writes interleaved |
//! | ww, wr | G1c | each of two saw the other's write |
//! | one rw | G-single | read skew, lost update, stale read |
//! | several rw | G2 | write skew, long fork |
//!
//! A cycle with a real-time edge violates only strict serializability, and is marked as such.

use std::fmt;

use super::graph::{Edge, Edges, Graph};

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum AnomalyKind {
    /// A transaction's reads contradict its own earlier reads or writes.
    Internal,
    /// A read of a value that was never written.
    ThinAir,
    /// A list holds an element twice: something was applied twice.
    Duplicate,
    /// Two reads of a list, neither of which is a prefix of the other.
    Incompatible,
    /// Two transactions read the same version and both wrote the next.
    LostUpdate,
    /// Aborted read: a read of a value that an aborted transaction wrote.
    G1a,
    /// Intermediate read: a read of a value that its writer later overwrote in the same
    /// transaction.
    G1b,
    G0,
    G1c,
    GSingle,
    G2,
}

/// One anomaly, with the transactions involved (as indices into the history).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Anomaly {
    pub kind: AnomalyKind,
    /// It is an anomaly only because of the real-time order of the calls.
    pub real_time: bool,
    pub txns: Vec<usize>,
    pub explanation: String,
}

impl Anomaly {
    pub(super) fn direct(kind: AnomalyKind, txns: Vec<usize>, explanation: String) -> Anomaly {
        Anomaly { kind, real_time: false, txns, explanation }
    }
}

impl fmt::Display for Anomaly {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let time = if self.real_time { " in real time" } else { "" };
        write!(f, "{:?}{time}: {}", self.kind, self.explanation)
    }
}

const WW: Edges = Edges::NONE.and(Edge::Ww);
const READS: Edges = WW.and(Edge::Wr);
const ALL: Edges = READS.and(Edge::Rw);
/// The number of closing edges tried when looking for the shortest cycle of a strongly connected
/// component.
const TRIES: usize = 200;

/// Returns the cycles of a graph. With `real_time`, includes those that need real-time edges.
pub fn cycles(graph: &Graph, real_time: bool) -> Vec<Anomaly> {
    let with_time = |edges: Edges| if real_time { edges.and(Edge::Time) } else { edges };
    let mut found = Vec::new();
    let mut add = |kind, cycle: Option<Vec<usize>>| {
        let seen = cycle.is_some();
        found.extend(cycle.map(|txns| Anomaly { kind, real_time, explanation: format_cycle(graph, &txns), txns }));
        seen
    };
    for component in graph.components(with_time(WW)) {
        add(AnomalyKind::G0, shortest_cycle(graph, &component, Edge::Ww, with_time(WW)));
    }
    for component in graph.components(with_time(READS)) {
        add(AnomalyKind::G1c, shortest_cycle(graph, &component, Edge::Wr, with_time(READS)));
    }
    for component in graph.components(with_time(ALL)) {
        if !add(AnomalyKind::GSingle, shortest_cycle(graph, &component, Edge::Rw, with_time(READS))) {
            add(AnomalyKind::G2, shortest_cycle(graph, &component, Edge::Rw, with_time(ALL)));
        }
    }
    found
}

/// The shortest cycle made of one `closing` edge and a path of `kinds` edges.
fn shortest_cycle(graph: &Graph, component: &[usize], closing: Edge, kinds: Edges) -> Option<Vec<usize>> {
    let edges = graph.edges_of(closing, component);
    // The remaining edges are tried only if the first ones close no cycle.
    let (first, rest) = edges.split_at(edges.len().min(TRIES));
    let closed = |(from, to): &(usize, usize)| graph.path(*to, *from, kinds, component);
    first.iter().filter_map(closed).min_by_key(Vec::len).or_else(|| rest.iter().find_map(closed))
}

fn format_cycle(graph: &Graph, cycle: &[usize]) -> String {
    let mut text = String::new();
    for (at, from) in cycle.iter().enumerate() {
        let edges = graph.edges(*from, cycle[(at + 1) % cycle.len()]);
        let names = [(Edge::Ww, "ww"), (Edge::Wr, "wr"), (Edge::Rw, "rw"), (Edge::Time, "time")];
        let why: Vec<&str> = names.iter().filter(|(edge, _)| edges.has(*edge)).map(|(_, name)| *name).collect();
        text.push_str(&format!("T{from} -{}-> ", why.join("+")));
    }
    text + &format!("T{}", cycle[0])
}
