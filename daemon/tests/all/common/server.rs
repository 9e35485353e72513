//! A `corering serve` process on a free port, killed on drop.

use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use super::Client;
use super::topology::{self, Role, Topology};

/// A startup or shutdown that takes longer has failed.
const PROCESS_TIMEOUT: Duration = Duration::from_secs(60);

/// A child process that is killed on drop, so that it does not outlive its test.
pub struct KillOnDrop(pub Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

pub struct Server {
    child: Option<Child>,
    pub port: u16,
    pub log: PathBuf,
    dir: PathBuf,
    /// The temporary directory, if the server owns one. Removed on drop.
    _home: Option<tempfile::TempDir>,
    topology: Option<Topology>,
}

impl Server {
    /// Starts a server in a new temporary directory. With `CORERING_TEST_ROLE`, it is a cluster node
    /// with that [`Role`].
    pub fn start(flags: &[&str]) -> Server {
        let Some(role) = Role::from_env() else { return Server::standalone(flags) };
        let (mut server, topology) = topology::start(role, flags);
        server.topology = Some(topology);
        server
    }

    /// Like [`Server::start`], for a test of what only a server outside a cluster does.
    pub fn standalone(flags: &[&str]) -> Server {
        Server::start_with_env(&[], flags)
    }

    /// Like [`Server::standalone`], with additional environment variables.
    pub fn start_with_env(env: &[(&str, &str)], flags: &[&str]) -> Server {
        let home = tempfile::tempdir().unwrap();
        let mut server = Server::spawn(0, &home.path().join("data"), home.path(), flags, env).unwrap();
        server._home = Some(home);
        server
    }

    /// Starts a server in `dir`, which is not removed on drop.
    pub fn start_in(dir: &Path, flags: &[&str]) -> Server {
        Server::try_start_in(dir, flags)
            .unwrap_or_else(|(status, log)| panic!("the server ended with {status}:\n{log}"))
    }

    pub fn try_start_in(dir: &Path, flags: &[&str]) -> Result<Server, (ExitStatus, String)> {
        Server::start_logging(dir, dir.parent().expect("a directory for data lies in another"), flags)
    }

    /// Starts a server with its log and port file in `log_dir`.
    pub fn start_logging(dir: &Path, log_dir: &Path, flags: &[&str]) -> Result<Server, (ExitStatus, String)> {
        Server::start_at(0, dir, log_dir, flags)
    }

    /// Starts a server on this port, or on a free one if `port` is 0.
    pub fn start_at(port: u16, dir: &Path, log_dir: &Path, flags: &[&str]) -> Result<Server, (ExitStatus, String)> {
        Server::spawn(port, dir, log_dir, flags, &[])
    }

    fn spawn(
        port: u16,
        dir: &Path,
        log_dir: &Path,
        flags: &[&str],
        env: &[(&str, &str)],
    ) -> Result<Server, (ExitStatus, String)> {
        let name = log_dir.join(dir.file_name().expect("a directory for data has a name"));
        let port_file = name.with_extension("port");
        let _ = std::fs::remove_file(&port_file);
        let log = name.with_extension("log");
        let log_file = std::fs::OpenOptions::new().create(true).append(true).open(&log).unwrap();
        let mut child = Command::new(super::program())
            .arg("serve")
            .args(["--dir".as_ref(), dir.as_os_str()])
            .args(["--port", &port.to_string(), "--log-format", "text"])
            .args(["--port-file".as_ref(), port_file.as_os_str()])
            .args(flags)
            .envs(env.iter().copied())
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log_file)
            .spawn()
            .unwrap();
        let started = Instant::now();
        loop {
            if let Ok(text) = std::fs::read_to_string(&port_file)
                && let Ok(port) = text.trim().parse()
            {
                return Ok(Server {
                    child: Some(child),
                    port,
                    log,
                    dir: dir.to_path_buf(),
                    _home: None,
                    topology: None,
                });
            }
            if let Some(status) = child.try_wait().unwrap() {
                return Err((status, std::fs::read_to_string(&log).unwrap_or_default()));
            }
            if started.elapsed() > PROCESS_TIMEOUT {
                let _ = child.kill();
                panic!("the server is not ready:\n{}", std::fs::read_to_string(&log).unwrap_or_default());
            }
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    pub fn client(&self) -> Client {
        Client::connect(self.port)
    }

    /// The server that runs this one's key commands.
    pub fn leader(&self) -> &Server {
        self.topology.as_ref().filter(|it| it.role == Role::Follower).map_or(self, |it| &it.other_nodes[0])
    }

    pub fn all_nodes(&self) -> impl Iterator<Item = &Server> {
        std::iter::once(self).chain(self.topology.iter().flat_map(|topology| &topology.other_nodes))
    }

    pub fn is_follower(&self) -> bool {
        self.leader().port != self.port
    }

    pub fn is_node(&self) -> bool {
        self.topology.is_some()
    }

    pub fn is_grown(&self) -> bool {
        self.dir.join("groups/00000").exists()
    }

    pub fn groups(&self) -> usize {
        self.topology.as_ref().map_or(1, |topology| topology.role.groups())
    }

    /// Asserts an effect that reaches several groups a moment later, such as that of a session's end.
    #[track_caller]
    pub fn assert_soon_if_grown(&self, what: &str, mut condition: impl FnMut() -> bool) {
        if self.is_grown() { super::until(what, condition) } else { assert!(condition(), "{what}") }
    }

    pub fn pid(&self) -> u32 {
        self.child.as_ref().map_or(0, Child::id)
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    pub fn log_text(&self) -> String {
        let mut text = String::new();
        if let Ok(mut file) = std::fs::File::open(&self.log) {
            let _ = file.read_to_string(&mut text);
        }
        text
    }

    /// Returns the exit status, if any, and the log, for failure messages.
    pub fn diagnostics(&mut self) -> String {
        let ended = self.child.as_mut().and_then(|child| child.try_wait().unwrap());
        let state = ended
            .map_or_else(|| "the server is running".to_string(), |status| format!("the server exited with {status}"));
        format!("{state}:\n{}", self.log_text())
    }

    pub fn is_running(&mut self) -> bool {
        self.child.as_mut().is_some_and(|child| child.try_wait().unwrap().is_none())
    }

    /// Sends a signal by name. For STOP, waits until the process has stopped.
    pub fn signal(&self, name: &str) {
        let status = Command::new("kill").args([&format!("-{name}"), &self.pid().to_string()]).status().unwrap();
        assert!(status.success());
        // SIGSTOP stops one thread at a time, which takes a while on a busy machine.
        let started = Instant::now();
        while name == "STOP" && !is_stopped(self.pid()) {
            assert!(started.elapsed() < PROCESS_TIMEOUT, "the server does not stop");
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    pub fn wait(&mut self) -> ExitStatus {
        let child = self.child.as_mut().expect("not waited for before");
        let started = Instant::now();
        loop {
            if let Some(status) = child.try_wait().unwrap() {
                self.child = None;
                return status;
            }
            assert!(started.elapsed() < PROCESS_TIMEOUT, "the server does not end:\n{}", self.log_text());
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// Sends SIGTERM and returns the exit status.
    pub fn stop(&mut self) -> ExitStatus {
        self.signal("TERM");
        self.wait()
    }

    /// Sends SIGKILL and waits for the exit.
    pub fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            child.kill().unwrap();
            child.wait().unwrap();
        }
    }

    /// Returns the resident set size in bytes.
    pub fn rss(&self) -> u64 {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.pid())).unwrap_or_default();
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).unwrap_or("0 kB");
        line.split_ascii_whitespace().next().and_then(|kib| kib.parse::<u64>().ok()).unwrap_or(0) * 1024
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let log = self.log_text();
            let lines = Vec::from_iter(log.lines());
            eprintln!(
                "the end of the log of port {}:\n{}",
                self.port,
                lines[lines.len().saturating_sub(30)..].join("\n")
            );
        }
        self.kill();
    }
}

/// Whether all threads of a process are stopped.
fn is_stopped(pid: u32) -> bool {
    let Ok(tasks) = std::fs::read_dir(format!("/proc/{pid}/task")) else { return false };
    tasks.flatten().all(|task| {
        let stat = std::fs::read_to_string(task.path().join("stat")).unwrap_or_default();
        // The state follows the command name, which may contain any character.
        stat.rsplit(") ").next().is_some_and(|rest| rest.starts_with('T'))
    })
}
