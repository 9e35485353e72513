//! `corering cluster demo`: three local nodes with temporary data.
//!
//! Guards: the nodes and their data are gone when the command returns.

use std::fs::File;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use clap::parser::ValueSource;
use clap::{ArgMatches, Command};
use corering_cluster::chaos::process::this_program;
use corering_exec::exit::{self, Failure};
use corering_remote::{Connection, Socket};
use corering_resp::Value;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

use super::cluster::{field, items, text};

const HOST: &str = "127.0.0.1";
const NODES: u16 = 3;
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// Longer than a failover, so that another node takes over.
const RESTART_DELAY: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub fn command() -> Command {
    Command::new("demo").about("Run three local nodes with temporary data until Ctrl-C").after_help(
        "The nodes use six ports from --port on; `--port 0` picks free ones. A node that is stopped or killed restarts \
         after two seconds.",
    )
}

pub fn run(matches: &ArgMatches) -> Result<(), Failure> {
    let is_given = |flag: &&str| matches.value_source(flag) == Some(ValueSource::CommandLine);
    if let Some(flag) = ["url", "host", "socket", "user", "tls", "cacert", "cert"].into_iter().find(is_given) {
        return Err(Failure::usage(format!("--{flag} does not apply to the demo, which runs on {HOST}")));
    }
    let first_port = choose_ports(matches.get_one::<u16>("port").copied().unwrap_or_default())?;
    let is_interrupted = Arc::<AtomicBool>::default();
    for signal in [SIGINT, SIGTERM, SIGHUP] {
        signal_hook::flag::register(signal, Arc::clone(&is_interrupted)).map_err(cannot_run)?;
    }
    let home = tempfile::Builder::new().prefix("corering-demo-").tempdir().map_err(cannot_run)?;
    let mut demo = Demo { nodes: Vec::new(), is_interrupted };
    let result = demo.start(home.path(), first_port).and_then(|()| demo.supervise());
    // Ctrl-C reaches the nodes too, so what fails afterwards is no failure.
    if demo.is_interrupted() { Ok(()) } else { result }
}

fn cannot_run(error: std::io::Error) -> Failure {
    Failure::new(exit::UNSUPPORTED, format!("cannot run the demo: {error}"))
}

/// Returns the first of the client ports, which the cluster ports follow.
fn choose_ports(wanted: u16) -> Result<u16, Failure> {
    let is_free = |port: u16| TcpListener::bind((HOST, port)).is_ok();
    let are_free = |first: &u16| (0..2 * NODES).all(|offset| first.checked_add(offset).is_some_and(is_free));
    // Below the ephemeral range, so that no connection takes a port while its node is down.
    let mut candidates = (0..100).map(|_| if wanted == 0 { fastrand::u16(7000..11_990) } else { wanted });
    candidates.find(are_free).ok_or_else(|| {
        Failure::usage(format!("the demo needs six free ports from {wanted} on: choose others with --port"))
    })
}

struct DemoNode {
    number: u16,
    port: u16,
    dir: PathBuf,
    /// `None` once the node has failed.
    process: Option<Child>,
    ended_at: Option<Instant>,
}

impl DemoNode {
    fn spawn(&mut self, invitation: Option<&str>) -> Result<(), Failure> {
        let log = File::options().create(true).append(true).open(self.dir.with_extension("log")).map_err(cannot_run)?;
        let mut command = this_program();
        // These variables may describe a real server, with its files and its cluster.
        for (name, _) in std::env::vars_os().filter(|(name, _)| name.as_encoded_bytes().starts_with(b"CORERING_")) {
            command.env_remove(name);
        }
        command.args(["serve", "--bind", HOST, "--shards", "2", "--chaos", "yes", "--log-format", "text"]);
        command.args(["--port", &self.port.to_string(), "--cluster-port", &(self.port + NODES).to_string()]);
        command.arg("--dir").arg(&self.dir).envs(invitation.map(|invitation| ("CORERING_JOIN", invitation)));
        command.stdin(Stdio::null()).stdout(log.try_clone().map_err(cannot_run)?).stderr(log);
        let id = self.process.insert(command.spawn().map_err(cannot_run)?).id();
        exit::print(format_args!("node {}: {HOST}:{}, process {id}\n", self.number, self.port))
    }

    /// Restarts a node that was stopped or killed. Returns its last log line if it has failed.
    fn check(&mut self) -> Result<(), Failure> {
        let Some(process) = &mut self.process else { return Ok(()) };
        let Some(status) = process.try_wait().map_err(cannot_run)? else { return Ok(()) };
        if status.code().is_some_and(|code| code != 0) {
            self.process = None;
            let log = std::fs::read_to_string(self.dir.with_extension("log")).unwrap_or_default();
            return Err(Failure::usage(format!(
                "node {} exited: {}",
                self.number,
                log.lines().last().unwrap_or_default()
            )));
        }
        if self.ended_at.get_or_insert_with(Instant::now).elapsed() < RESTART_DELAY {
            return Ok(());
        }
        self.ended_at = None;
        self.spawn(None)
    }
}

impl Drop for DemoNode {
    fn drop(&mut self) {
        if let Some(process) = &mut self.process {
            // The data is deleted next, so there is nothing to save.
            let _ = process.kill().and_then(|()| process.wait());
        }
    }
}

struct Demo {
    nodes: Vec<DemoNode>,
    is_interrupted: Arc<AtomicBool>,
}

impl Demo {
    fn is_interrupted(&self) -> bool {
        self.is_interrupted.load(Ordering::Relaxed)
    }

    fn start(&mut self, home: &Path, port: u16) -> Result<(), Failure> {
        let mut invitation = None;
        // One at a time, so that the cluster numbers the nodes in the same order.
        for number in 0..NODES {
            let dir = home.join(format!("node-{number}"));
            let mut node = DemoNode { number, port: port + number, dir, process: None, ended_at: None };
            node.spawn(invitation.as_deref())?;
            self.nodes.push(node);
            if invitation.is_none() {
                invitation = Some(text(&self.await_reply(port, "START", |_| true)?));
            }
            self.await_reply(port + number, "STATUS", |status| items(status, "nodes").len() > number.into())?;
        }
        let votes = |node: &Value| text(field(node, "does")) != "follows";
        self.await_reply(port, "STATUS", |status| items(status, "nodes").iter().all(votes))?;
        exit::print(format_args!(
            "\nThe cluster is ready. In another terminal, try:\n\n  \
             redis-cli -p {other} set greeting hello\n  corering cluster --port {other}\n\n\
             Kill the leader's process to see a failover; it restarts after two seconds.\n\
             Ctrl-C stops the nodes and deletes their data and logs in {}.\n",
            home.display(),
            other = port + 1,
        ))
    }

    /// Repeats a subcommand of `CLUSTER` until it gets an acceptable reply.
    fn await_reply(&mut self, port: u16, subcommand: &str, accepts: impl Fn(&Value) -> bool) -> Result<Value, Failure> {
        let call = || {
            let mut connection = Connection::new(Socket::connect(&format!("{HOST}:{port}"), None, START_TIMEOUT).ok()?);
            connection.send(&["HELLO", "3"]).ok()?;
            connection.read_reply().ok()?;
            connection.send(&["CLUSTER", subcommand]).ok()?;
            connection.read_reply().ok()
        };
        let deadline = Instant::now() + START_TIMEOUT;
        loop {
            self.nodes.iter_mut().try_for_each(DemoNode::check)?;
            match call() {
                Some(reply) if !reply.is_error() && accepts(&reply) => return Ok(reply),
                reply if self.is_interrupted() || Instant::now() > deadline => {
                    let cause =
                        reply.filter(Value::is_error).map_or_else(|| "timeout".to_owned(), |error| text(&error));
                    return Err(Failure::usage(format!("the node at port {port} did not become ready: {cause}")));
                }
                _ => std::thread::sleep(POLL_INTERVAL),
            }
        }
    }

    fn supervise(&mut self) -> Result<(), Failure> {
        while !self.is_interrupted() {
            // A node also exits with an error after `corering cluster remove`. The others go on.
            for failure in self.nodes.iter_mut().filter_map(|node| node.check().err()) {
                exit::print(format_args!("{failure}\n"))?;
            }
            if self.nodes.iter().all(|node| node.process.is_none()) {
                return Err(Failure::usage("all nodes have failed"));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }
}
