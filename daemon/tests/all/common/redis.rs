//! A redis-server process to compare with.

use std::net::TcpListener;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use super::Client;

pub struct Redis {
    child: Child,
    pub port: u16,
    dir: tempfile::TempDir,
    /// Major and minor version of the program.
    version: (u32, u32),
}

/// The first two numbers of a version such as `7.4.1`.
fn parse_version(text: &str) -> (u32, u32) {
    let mut numbers = text.split('.').map(|number| number.parse().unwrap_or_else(|_| panic!("bad version {text:?}")));
    (numbers.next().unwrap(), numbers.next().unwrap_or(0))
}

impl Redis {
    /// Starts Redis. Returns `None` only if the tests were explicitly configured to run without it,
    /// so that comparisons are never skipped unnoticed.
    pub fn start(flags: &[&str]) -> Option<Redis> {
        let program = std::env::var("CORERING_TEST_REDIS").unwrap_or_else(|_| "redis-server".to_owned());
        if Command::new(&program).arg("--version").stdout(Stdio::null()).status().is_err() {
            if std::env::var("CORERING_TEST_NO_REDIS").as_deref() == Ok("1") {
                eprintln!("skipped: there is no {program}, and CORERING_TEST_NO_REDIS is 1");
                return None;
            }
            panic!(
                "{program} is needed to compare with: apt-get install redis-server, or name one in CORERING_TEST_REDIS, \
                 or set CORERING_TEST_NO_REDIS=1 to do without the comparison"
            );
        }
        Some(Redis::start_program(&program, flags))
    }

    /// Redis 8.8, if `CORERING_TEST_REDIS_8` names it.
    pub fn redis_8() -> Option<Redis> {
        Redis::named_by("CORERING_TEST_REDIS_8", &[])
    }

    /// Valkey 9.1, if `CORERING_TEST_VALKEY` names it.
    pub fn valkey() -> Option<Redis> {
        Redis::named_by("CORERING_TEST_VALKEY", &[])
    }

    /// Starts the server that this environment variable names, if it is set.
    pub fn named_by(variable: &str, flags: &[&str]) -> Option<Redis> {
        let program = std::env::var(variable).ok().filter(|program| !program.is_empty());
        if program.is_none() {
            let name = if variable == "CORERING_TEST_VALKEY" { "valkey-9.1" } else { "redis-8.8" };
            corering_proof::disk::report_skipped(name, &format!("{variable} is not set"));
        }
        program.map(|program| Redis::start_program(&program, flags))
    }

    /// Whether this server has at least `version`, such as "7.2". If not, reports `what` as left
    /// out.
    pub fn since(&self, version: &str, what: &str) -> bool {
        let (major, minor) = self.version;
        let is_recent = self.version >= parse_version(version);
        if !is_recent {
            println!("left out: {what} (needs Redis {version}, found {major}.{minor})");
        }
        is_recent
    }

    /// Strips a leading `~since VERSION` from a script line. Also returns whether this server is
    /// recent enough for the line.
    pub fn strip_since<'a>(&self, line: &'a str, what: &str) -> (&'a str, bool) {
        let Some(rest) = line.strip_prefix("~since ") else { return (line, true) };
        let (version, rest) = rest.split_once(' ').unwrap_or((rest, ""));
        (rest, self.since(version, what))
    }

    fn start_program(program: &str, flags: &[&str]) -> Redis {
        // Retry, because another test may take the free port first.
        (0..20).find_map(|_| Redis::try_start(program, flags)).unwrap_or_else(|| panic!("{program} does not start"))
    }

    fn try_start(program: &str, flags: &[&str]) -> Option<Redis> {
        let banner = String::from_utf8(Command::new(program).arg("--version").output().unwrap().stdout).unwrap();
        let version = parse_version(banner.split(' ').find_map(|word| word.strip_prefix("v=")).expect("a version"));
        let dir = tempfile::tempdir().unwrap();
        let port = free_port();
        let log = std::fs::File::create(dir.path().join("log")).unwrap();
        let child = Command::new(program)
            .args(["--port", &port.to_string(), "--save", "", "--appendonly", "no", "--bind", "127.0.0.1"])
            .arg("--dir")
            .arg(dir.path())
            .args(flags)
            .stdin(Stdio::null())
            .stdout(log)
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let started = Instant::now();
        let mut redis = Redis { child, port, dir, version };
        while started.elapsed() < Duration::from_secs(20) {
            let output = std::fs::read_to_string(redis.dir.path().join("log")).unwrap_or_default();
            if output.contains("Ready to accept connections") {
                return Some(redis);
            }
            if redis.child.try_wait().unwrap().is_some() {
                return None;
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        None
    }

    pub fn client(&self) -> Client {
        Client::connect(self.port)
    }
}

fn free_port() -> u16 {
    TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port()
}

impl Drop for Redis {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
