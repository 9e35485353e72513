//! A three-node cluster of local processes.

use std::net::TcpListener;
use std::path::PathBuf;
use std::process::ExitStatus;

use corering_resp::Value;

use super::{Client, Server, corering, until};

pub const NODES: usize = 3;
const FLAGS: &[&str] = &["--shards", "2", "--shutdown-timeout", "1"];

pub struct Cluster {
    /// Flags for the nodes that are started from now on.
    pub flags: &'static [&'static str],
    /// For `cluster start --consensus`. The default comes from `CORERING_TEST_CONSENSUS`.
    pub consensus: Option<String>,
    /// Each node's client port and cluster port. The last pair is for a spare node.
    pub ports: Vec<(u16, u16)>,
    pub nodes: Vec<Option<Server>>,
    /// Dropped after the nodes, which print their logs if the test has failed.
    home: tempfile::TempDir,
    _reserved: TcpListener,
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            // Running nodes print their own.
            let stopped = (0..self.nodes.len()).filter(|index| self.nodes[*index].is_none());
            stopped.for_each(|index| eprintln!("{}", self.log_tail(index)));
        }
    }
}

/// Reserves a block of ports outside the ephemeral range, so that no connection takes one while its
/// node is down. The listener on the first port excludes other tests, including those in other
/// processes.
pub fn reserve_ports() -> (TcpListener, Vec<(u16, u16)>) {
    const BLOCK: u16 = 2 * (NODES as u16 + 1) + 1;
    let bind = |port: u16| TcpListener::bind(("127.0.0.1", port)).ok();
    let start = std::process::id() % 1000;
    let reserve = |block: u32| {
        let first = 12_000 + (block % 2000) as u16 * BLOCK;
        let guard = bind(first)?;
        let ports: Vec<u16> = (first + 1..first + BLOCK).collect();
        ports
            .iter()
            .all(|port| bind(*port).is_some())
            .then(|| (guard, ports.chunks(2).map(|pair| (pair[0], pair[1])).collect()))
    };
    (start..start + 2000).find_map(reserve).expect("a free block of ports")
}

impl Cluster {
    /// Starts a cluster in which every node gets these flags.
    pub fn new(flags: &'static [&'static str]) -> Cluster {
        Cluster::bootstrap_after(flags, |_| ())
    }

    /// Starts a cluster. `before` runs first, while node 0 is still a standalone server.
    pub fn bootstrap_after(flags: &'static [&'static str], before: impl FnOnce(&mut Cluster)) -> Cluster {
        let mut cluster = Cluster::unstarted(flags);
        cluster.start(0, &[]);
        before(&mut cluster);
        let invitation = cluster.invitation("start");
        for index in 1..NODES {
            cluster.start(index, &["--join", &invitation]);
        }
        cluster.await_voters(NODES);
        cluster
    }

    /// Allocates directories and ports, but starts no process.
    pub fn unstarted(flags: &'static [&'static str]) -> Cluster {
        let nodes = (0..NODES).map(|_| None).collect();
        let (_reserved, ports) = reserve_ports();
        let consensus = std::env::var("CORERING_TEST_CONSENSUS").ok();
        Cluster { consensus, home: tempfile::tempdir().unwrap(), ports, flags, nodes, _reserved }
    }

    pub fn invitation(&self, subcommand: &str) -> String {
        let mut args = vec!["cluster", subcommand];
        if let Some(algorithm) = self.consensus.as_deref().filter(|_| subcommand == "start") {
            args.extend(["--consensus", algorithm]);
        }
        let text = self.run(&args).unwrap();
        text.split_whitespace().skip_while(|word| *word != "--join").nth(1).expect("an invitation").to_owned()
    }

    /// Starts a fourth node and joins it to the cluster.
    pub fn add_spare(&mut self) {
        let invitation = self.invitation("invite");
        self.nodes.push(None);
        self.start(NODES, &["--join", &invitation]);
    }

    pub fn dir(&self, index: usize) -> PathBuf {
        self.home.path().join(format!("node-{index}"))
    }

    pub fn start(&mut self, index: usize, flags: &[&str]) {
        self.try_start(index, flags).unwrap_or_else(|(status, log)| panic!("node {index} ended with {status}:\n{log}"));
    }

    /// Starts a node. On failure, returns its exit status and log.
    pub fn try_start(&mut self, index: usize, flags: &[&str]) -> Result<(), (ExitStatus, String)> {
        self.nodes[index] = Some(self.launch(index, flags)?);
        Ok(())
    }

    /// Like [`Cluster::try_start`], for nodes that must start at the same time.
    pub fn launch(&self, index: usize, flags: &[&str]) -> Result<Server, (ExitStatus, String)> {
        let (port, cluster_port) = self.ports[index];
        let cluster_port = cluster_port.to_string();
        let defaults = Vec::from_iter(FLAGS.chunks(2).filter(|flag| !self.flags.contains(&flag[0]))).concat();
        let flags = [&defaults, self.flags, &["--cluster-port", &cluster_port], flags].concat();
        Server::start_at(port, &self.dir(index), self.home.path(), &flags)
    }

    /// Returns the tail of each node's log.
    pub fn logs(&self) -> String {
        (0..NODES).map(|index| self.log_tail(index)).collect()
    }

    fn log_tail(&self, index: usize) -> String {
        let text = std::fs::read_to_string(self.dir(index).with_extension("log")).unwrap_or_default();
        let lines: Vec<&str> = text.lines().rev().take(20).collect();
        format!("node {index}:\n{}\n", lines.into_iter().rev().collect::<Vec<_>>().join("\n"))
    }

    pub fn port(&self, index: usize) -> u16 {
        self.ports[index].0
    }

    /// Returns the leader's CLUSTER STATUS, requested through the first running node.
    pub fn status(&self) -> Option<Value> {
        let index = self.nodes.iter().position(Option::is_some)?;
        let mut client = Client::try_connect(self.port(index)).ok()?;
        client.try_call(&["HELLO", "3"]).ok()?;
        client.try_call(&["CLUSTER", "STATUS"]).ok().filter(|status| matches!(status, Value::Map(_)))
    }

    /// Returns each node's role (`leads`, `votes` or `follows`), in the order of node numbers.
    pub fn roles(&self) -> Vec<String> {
        let Some(status) = self.status() else { return Vec::new() };
        let text = |node: &Value| String::from_utf8_lossy(field(node, "does").as_bytes().unwrap()).into_owned();
        field(&status, "nodes").as_array().unwrap().iter().map(text).collect()
    }

    pub fn await_voters(&self, count: usize) {
        until("the nodes vote", || self.roles().iter().filter(|role| *role != "follows").count() == count);
    }

    /// Returns the node's replication lag in entries, or `None` if the leader cannot reach it.
    pub fn lag(&self, index: usize) -> Option<i64> {
        field(&field(&self.status()?, "nodes").as_array()?[index], "behind").as_integer()
    }

    /// Runs `corering cluster SUBCOMMAND NODE`, and panics if it fails.
    pub fn admin(&self, subcommand: &str, node: usize) {
        if let Err(error) = self.run(&["cluster", subcommand, &node.to_string()]) {
            panic!("{subcommand} {node}: {error}\n{}", self.logs());
        }
    }

    /// Runs the CLI against the first running node. Returns its stdout, or its stderr on failure.
    pub fn run(&self, args: &[&str]) -> Result<String, String> {
        let port = self.port(self.nodes.iter().position(Option::is_some).unwrap()).to_string();
        let output = corering(&[args, &["--port", &port]].concat());
        let text = |bytes| String::from_utf8(bytes).unwrap();
        if output.status.success() { Ok(text(output.stdout)) } else { Err(text(output.stderr)) }
    }

    pub fn stop(&mut self, index: usize) {
        let mut node = self.nodes[index].take().unwrap();
        let status = node.stop();
        assert!(status.success(), "node {index} ended with {status}:\n{}", node.log_text());
    }

    /// Transfers leadership to a node as soon as that can take it.
    pub fn move_leader_to(&self, node: usize) {
        until("the node leads", || self.leader() == node || self.run(&["cluster", "lead", &node.to_string()]).is_ok());
    }

    /// Pauses the leader until another node has taken over.
    pub fn depose_leader(&mut self) {
        let former = self.leader();
        let paused = self.nodes[former].take().unwrap();
        paused.signal("STOP");
        until("another node leads", || self.leader() != former);
        paused.signal("CONT");
        self.nodes[former] = Some(paused);
    }

    pub fn leader(&self) -> usize {
        let mut leader = None;
        until("a node leads", || {
            leader = self.roles().iter().position(|role| role == "leads");
            leader.is_some()
        });
        // Nodes are numbered in joining order, and these tests never join two at once.
        leader.unwrap()
    }
}

pub fn field<'a>(value: &'a Value, name: &str) -> &'a Value {
    let Value::Map(pairs) = value else { panic!("{value:?}") };
    &pairs.iter().find(|(key, _)| key.as_bytes() == Some(name.as_bytes())).expect(name).1
}
