//! Controls the child process of one system, which runs only during its turn.
//!
//! Guards: between turns the whole process group is stopped, so one system's background work does
//! not slow another. The process either exits or times out.

use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::process::CommandExt as _;
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::store::Outcome;

/// The workload and condition that a system is about to measure.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Step {
    pub workload: String,
    pub condition: String,
}

/// The result of a turn.
pub enum Came {
    /// The process waits for its turn to run this step.
    Next(Step),
    Ended,
}

pub struct Turns {
    child: Child,
    go: Option<ChildStdin>,
    lines: Receiver<String>,
    complaints: JoinHandle<Option<String>>,
    left: Duration,
    heard: bool,
}

impl Turns {
    /// Starts `command`, which may run for `time` in total.
    pub fn start(command: &mut Command, time: Duration) -> Outcome<Turns> {
        let started = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            // A separate process group, so that its servers and spinners are stopped and killed
            // with it.
            .process_group(0)
            .spawn();
        let mut child = started.map_err(|error| error.to_string())?;
        let go = child.stdin.take();
        let out = child.stdout.take().ok_or("the child has no stdout pipe")?;
        let complaints = child.stderr.take().ok_or("the child has no stderr pipe")?;
        let (sender, lines) = channel();
        std::thread::spawn(move || {
            for line in BufReader::new(out).lines().map_while(Result::ok) {
                if sender.send(line).is_err() {
                    return;
                }
            }
        });
        let complaints = std::thread::spawn(move || {
            BufReader::new(complaints).lines().map_while(Result::ok).filter(|line| !line.trim().is_empty()).last()
        });
        Ok(Turns { child, go, lines, complaints, left: time, heard: false })
    }

    /// Lets the process run its pending step and prepare the next. `on_line` receives each line
    /// that it reports meanwhile.
    pub fn go_on(&mut self, take: &mut dyn FnMut(Value)) -> Outcome<Came> {
        self.signal("-CONT");
        if let Some(go) = &mut self.go {
            // If the process has exited, the end of its output shows that.
            let _ = writeln!(go, "go");
        }
        self.until_next(take)
    }

    /// Reads output until the process announces its next step or exits.
    pub fn until_next(&mut self, take: &mut dyn FnMut(Value)) -> Outcome<Came> {
        let began = Instant::now();
        let came = loop {
            match self.lines.recv_timeout(self.left.saturating_sub(began.elapsed())) {
                Ok(line) => {
                    let Ok(line) = serde_json::from_str::<Value>(&line) else { continue };
                    self.heard = true;
                    if let (Some(workload), Some(condition)) = (line["next"].as_str(), line["condition"].as_str()) {
                        let (workload, condition) = (workload.to_owned(), condition.to_owned());
                        break Came::Next(Step { workload, condition });
                    }
                    take(line);
                }
                Err(RecvTimeoutError::Disconnected) => break Came::Ended,
                Err(RecvTimeoutError::Timeout) => return Err("timed out".to_owned()),
            }
        };
        self.left = self.left.saturating_sub(began.elapsed());
        if matches!(came, Came::Next(_)) {
            self.signal("-STOP");
        }
        Ok(came)
    }

    /// Reaps a process that has exited and checks that it succeeded.
    pub fn end(mut self) -> Outcome<()> {
        let status = self.child.wait().map_err(|error| error.to_string())?;
        // Kill any processes that it left behind.
        self.signal("-KILL");
        if status.success() && self.heard {
            return Ok(());
        }
        let complaint = self.complaints.join().ok().flatten();
        Err(complaint.unwrap_or_else(|| format!("the process exited: {status}")))
    }

    /// Kills the process and everything that it started.
    pub fn kill(mut self) {
        self.signal("-KILL");
        let _ = self.child.wait();
    }

    /// Signals the process group, which may no longer exist. The signal follows any wait closely,
    /// so the id has not been reused.
    fn signal(&self, signal: &str) {
        let group = format!("-{}", self.child.id());
        let _ = Command::new("kill").args([signal, "--", &group]).stderr(Stdio::null()).status();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn script(text: &str, time: Duration) -> Turns {
        Turns::start(Command::new("sh").args(["-c", text]), time).expect("a shell")
    }

    #[test]
    fn it_works_when_it_is_its_turn() {
        let two = r#"echo '{"next":"a","condition":"free"}'; read go; echo "{\"told\":\"$go\"}""#;
        let mut turns = script(two, Duration::from_secs(20));
        let mut told = Vec::new();
        let came = turns.until_next(&mut |line| told.push(line)).expect("the child announces its step");
        assert!(matches!(came, Came::Next(step) if step.workload == "a" && step.condition == "free"));
        assert!(told.is_empty());
        assert!(matches!(turns.go_on(&mut |line| told.push(line)), Ok(Came::Ended)));
        assert_eq!(told, [serde_json::json!({ "told": "go" })]);
        turns.end().expect("the child succeeds");
    }

    #[test]
    fn it_ends_when_its_time_is_over_and_its_last_words_are_told() {
        let mut slow = script("sleep 60", Duration::from_millis(50));
        assert!(slow.until_next(&mut |_| ()).is_err());
        slow.kill();
        let mut bad = script("echo broken >&2; exit 3", Duration::from_secs(20));
        assert!(matches!(bad.until_next(&mut |_| ()), Ok(Came::Ended)));
        assert_eq!(bad.end().err().as_deref(), Some("broken"));
    }
}
