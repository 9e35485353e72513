//! Backups, restores and the log archive report success only when all data is there.

mod archive;
mod backups;
mod directories;
mod usage;

use std::path::PathBuf;
use std::process::{Command, Output};

use crate::backup::{expect_success, text};
use crate::common::{Client, Server, corering, flip_bit, until};
use crate::operations::{metrics_port, scrape};

const KEYS: usize = 3000;
const ONE_SHARD: [&str; 2] = ["--shards", "1"];

/// A temporary directory for databases, backups and archives.
struct TestDir(tempfile::TempDir);

impl TestDir {
    fn new() -> TestDir {
        TestDir(tempfile::tempdir().unwrap())
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn serve(&self, name: &str, flags: &[&str]) -> Server {
        Server::start_in(&self.path(name), &[&ONE_SHARD, flags].concat())
    }

    /// Runs a subcommand on the named subdirectories.
    fn run(&self, tool: &str, dirs: &[&str], flags: &[&str]) -> Output {
        let dirs: Vec<PathBuf> = dirs.iter().map(|name| self.path(name)).collect();
        corering(&[&[tool], &dirs.iter().map(|dir| text(dir)).collect::<Vec<_>>()[..], flags].concat())
    }

    /// Makes a copy that shares no file with the original, as if on another disk.
    fn copy(&self, from: &str, to: &str) {
        expect_success(&Command::new("cp").arg("-a").arg(self.path(from)).arg(self.path(to)).output().unwrap());
    }

    /// Lists the files in `dir` with this extension, sorted by name.
    fn files(&self, dir: &str, extension: &str) -> Vec<PathBuf> {
        let all = std::fs::read_dir(self.path(dir)).unwrap().map(|entry| entry.unwrap().path());
        let mut files: Vec<PathBuf> = all.filter(|path| path.extension().is_some_and(|it| it == extension)).collect();
        files.sort();
        files
    }

    fn largest_table(&self, dir: &str) -> PathBuf {
        self.files(dir, "table").into_iter().max_by_key(|path| path.metadata().unwrap().len()).unwrap()
    }
}

/// Returns a deterministic, incompressible value for `key`.
fn value_of(key: usize) -> String {
    let mut random = fastrand::Rng::with_seed(key as u64);
    (0..200).map(|_| random.alphanumeric()).collect()
}

fn fill(client: &mut Client) {
    let pairs = (0..KEYS).flat_map(|key| [format!("k{key}"), value_of(key)]);
    assert!(!client.call(&["MSET".to_owned()].into_iter().chain(pairs).collect::<Vec<_>>()).is_error());
}

pub fn compact(client: &mut Client) {
    assert!(!client.cmd("BGREWRITEAOF").is_error());
    until("the compaction ends", || client.text("INFO persistence").contains("aof_rewrite_in_progress:0"));
}

#[track_caller]
pub fn metric(server: &Server, name: &str) -> f64 {
    let page = scrape(metrics_port(server));
    let value = page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    value.unwrap_or_else(|| panic!("no {name} in {page}")).parse().unwrap()
}
