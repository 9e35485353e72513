//! Runs the general suites on other topologies than a single server, as `CORERING_TEST_ROLE` selects.

use std::net::TcpListener;
use std::path::PathBuf;
use std::process::{Command, Output};

use super::cluster::{NODES, reserve_ports};
use super::{Server, until};

/// What the server under test is in its cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Role {
    /// The only node.
    Leader,
    /// The second of two nodes.
    Follower,
    /// The only node, with four groups.
    Grown,
    /// The leader of the first of two groups on three nodes. Another node leads the second group,
    /// and the third node leads the root group.
    ThreeGrown,
}

impl Role {
    pub fn from_env() -> Option<Role> {
        Some(match std::env::var("CORERING_TEST_ROLE").ok()?.as_str() {
            "leader" => Role::Leader,
            "follower" => Role::Follower,
            "grown" => Role::Grown,
            "three-grown" => Role::ThreeGrown,
            other => panic!("CORERING_TEST_ROLE is `{other}`, not leader, follower, grown or three-grown"),
        })
    }

    pub fn groups(self) -> usize {
        match self {
            Role::Leader | Role::Follower => 1,
            Role::Grown => 4,
            Role::ThreeGrown => 2,
        }
    }

    fn flags(self) -> &'static [&'static str] {
        match self {
            Role::Leader | Role::Follower => &[],
            Role::Grown => &["--groups-per-node", "4"],
            // The suites expect stable leaders, and an unoptimised node on a busy machine can stall for two seconds.
            Role::ThreeGrown => &["--groups-per-node", "0", "--failover", "3000"],
        }
    }
}

/// The rest of the cluster of a server under test.
pub struct Topology {
    pub role: Role,
    pub other_nodes: Vec<Server>,
    _reserved_ports: TcpListener,
}

/// Starts a cluster whose nodes have these flags, and returns the server under test.
pub fn start(role: Role, flags: &[&str]) -> (Server, Topology) {
    let (_reserved_ports, ports) = reserve_ports();
    let cluster_ports = Vec::from_iter(ports.iter().map(|(_, cluster_port)| cluster_port.to_string()));
    let flags = [flags, role.flags()].concat();
    let other_flags = without_addresses(&flags);
    let first_flags = if role == Role::Follower { &other_flags } else { &flags };
    let (first, admin) = start_first(first_flags, &cluster_ports[0]);
    let invitation = admin.start_cluster();
    let join = |flags: &[&str], node: usize| {
        Server::standalone(&[flags, &["--cluster-port", &cluster_ports[node], "--join", &invitation]].concat())
    };
    if role != Role::Follower {
        until("it leads", || first.log_text().contains("now the leader"));
    }
    let (server, other_nodes) = match role {
        Role::Leader => (first, Vec::new()),
        Role::Follower => (join(&flags, 1), vec![first]),
        Role::Grown => {
            admin.run(&["grow"]);
            admin.run(&["balance"]);
            (first, Vec::new())
        }
        Role::ThreeGrown => {
            let mut nodes = vec![first, join(&other_flags, 1), join(&other_flags, 2)];
            let leader = admin.separate_leaders();
            // Only the first node has the addresses, whatever it leads.
            (nodes.remove(if flags == other_flags { leader } else { 0 }), nodes)
        }
    };
    (server, Topology { role, other_nodes, _reserved_ports })
}

/// Leaves out the flags whose values only one process can use.
fn without_addresses<'a>(flags: &[&'a str]) -> Vec<&'a str> {
    let is_address = |flag: &str| matches!(flag, "--unixsocket" | "--metrics");
    let is_kept = |at: &usize| !is_address(flags[*at]) && !is_address(flags[at.saturating_sub(1)]);
    (0..flags.len()).filter(is_kept).map(|at| flags[at]).collect()
}

fn start_first(flags: &[&str], cluster_port: &str) -> (Server, Admin) {
    let value_of = |name| flags.iter().position(|flag| *flag == name).map(|at| flags[at + 1].to_owned());
    let temporary = std::env::temp_dir().join(format!("corering-test-{cluster_port}.sock"));
    let admin = Admin {
        socket: value_of("--unixsocket").map_or_else(|| temporary.clone(), PathBuf::from),
        is_temporary: value_of("--unixsocket").is_none(),
        password: value_of("--requirepass"),
    };
    let mut own = vec!["--cluster-port", cluster_port];
    if admin.is_temporary {
        own.extend(["--unixsocket", temporary.to_str().unwrap()]);
    }
    (Server::standalone(&[flags, &own].concat()), admin)
}

/// Runs `corering cluster` through the first node's Unix socket, which needs no TLS.
struct Admin {
    socket: PathBuf,
    is_temporary: bool,
    password: Option<String>,
}

impl Admin {
    fn try_run(&self, args: &[&str]) -> Output {
        Command::new(super::program())
            .arg("cluster")
            .args(args)
            .args(["--socket".as_ref(), self.socket.as_os_str()])
            .envs(self.password.iter().map(|password| ("CORERING_REQUIREPASS", password)))
            .output()
            .unwrap()
    }

    fn run(&self, args: &[&str]) -> String {
        let output = self.try_run(args);
        assert!(output.status.success(), "cluster {args:?}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Returns the invitation. `CORERING_TEST_CONSENSUS` selects the algorithm.
    fn start_cluster(&self) -> String {
        let printed = match std::env::var("CORERING_TEST_CONSENSUS") {
            Ok(algorithm) => self.run(&["start", "--consensus", &algorithm]),
            Err(_) => self.run(&["start"]),
        };
        printed.split_whitespace().skip_while(|word| *word != "--join").nth(1).expect("an invitation").to_owned()
    }

    /// Returns a column of the status table whose first heading is `table`.
    fn column(&self, table: &str, column: usize) -> Vec<String> {
        let status = String::from_utf8(self.try_run(&[]).stdout).unwrap();
        let rows = status.lines().skip_while(|line| !line.starts_with(table)).skip(1);
        rows.map_while(|row| row.split_whitespace().nth(column).map(str::to_owned)).collect()
    }

    /// Grows three nodes to two groups, and gives the root group to the node that leads neither.
    /// Returns the first group's leader.
    fn separate_leaders(&self) -> usize {
        until("all nodes vote", || self.column("node", 3).iter().filter(|role| *role == "votes").count() == NODES - 1);
        self.run(&["grow"]);
        self.run(&["split", "0"]);
        self.run(&["balance"]);
        let mut leaders: Vec<usize> = Vec::new();
        until("two nodes lead a group each", || {
            leaders = self.column("group", 2).iter().filter_map(|leader| leader.parse().ok()).collect();
            matches!(leaders[..], [one, other] if one != other)
        });
        let idle = (0..NODES).find(|node| !leaders.contains(node)).unwrap();
        until("the third leads the root group", || self.try_run(&["lead", &idle.to_string()]).status.success());
        leaders[0]
    }
}

impl Drop for Admin {
    fn drop(&mut self) {
        if self.is_temporary {
            let _ = std::fs::remove_file(&self.socket);
        }
    }
}
