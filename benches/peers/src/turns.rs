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
pub enum TurnResult {
    /// The process waits for its turn to run this step.
    Next(Step),
    Ended,
}

pub struct SystemProcess {
    child: Child,
    stdin: Option<ChildStdin>,
    lines: Receiver<String>,
    stderr: JoinHandle<Option<String>>,
    time_left: Duration,
    has_output: bool,
}

impl SystemProcess {
    /// Starts `command`, which may run for `time` in total.
    pub fn start(command: &mut Command, time: Duration) -> Outcome<SystemProcess> {
        let started = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            // A separate process group, so that its servers and spinners are stopped and killed
            // with it.
            .process_group(0)
            .spawn();
        let mut child = started.map_err(|error| error.to_string())?;
        let stdin = child.stdin.take();
        let out = child.stdout.take().ok_or("the child has no stdout pipe")?;
        let stderr = child.stderr.take().ok_or("the child has no stderr pipe")?;
        let (sender, lines) = channel();
        std::thread::spawn(move || {
            for line in BufReader::new(out).lines().map_while(Result::ok) {
                if sender.send(line).is_err() {
                    return;
                }
            }
        });
        let stderr = std::thread::spawn(move || {
            BufReader::new(stderr).lines().map_while(Result::ok).filter(|line| !line.trim().is_empty()).last()
        });
        Ok(SystemProcess { child, stdin, lines, stderr, time_left: time, has_output: false })
    }

    /// Lets the process run its pending step and prepare the next. `on_line` receives each line
    /// that it reports meanwhile.
    pub fn resume(&mut self, on_line: &mut dyn FnMut(Value)) -> Outcome<TurnResult> {
        self.signal("-CONT");
        if let Some(stdin) = &mut self.stdin {
            // If the process has exited, the end of its output shows that.
            let _ = writeln!(stdin, "go");
        }
        self.run_until_next_step(on_line)
    }

    /// Reads output until the process announces its next step or exits.
    pub fn run_until_next_step(&mut self, on_line: &mut dyn FnMut(Value)) -> Outcome<TurnResult> {
        let began = Instant::now();
        let result = loop {
            match self.lines.recv_timeout(self.time_left.saturating_sub(began.elapsed())) {
                Ok(line) => {
                    let Ok(line) = serde_json::from_str::<Value>(&line) else { continue };
                    self.has_output = true;
                    if let (Some(workload), Some(condition)) = (line["next"].as_str(), line["condition"].as_str()) {
                        let (workload, condition) = (workload.to_owned(), condition.to_owned());
                        break TurnResult::Next(Step { workload, condition });
                    }
                    on_line(line);
                }
                Err(RecvTimeoutError::Disconnected) => break TurnResult::Ended,
                Err(RecvTimeoutError::Timeout) => return Err("timed out".to_owned()),
            }
        };
        self.time_left = self.time_left.saturating_sub(began.elapsed());
        if matches!(result, TurnResult::Next(_)) {
            self.signal("-STOP");
        }
        Ok(result)
    }

    /// Reaps a process that has exited and checks that it succeeded.
    pub fn finish(mut self) -> Outcome<()> {
        let status = self.child.wait().map_err(|error| error.to_string())?;
        // Kill any processes that it left behind.
        self.signal("-KILL");
        if status.success() && self.has_output {
            return Ok(());
        }
        let last_error = self.stderr.join().ok().flatten();
        Err(last_error.unwrap_or_else(|| format!("the process exited: {status}")))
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

    fn script(text: &str, time: Duration) -> SystemProcess {
        SystemProcess::start(Command::new("sh").args(["-c", text]), time).expect("a shell")
    }

    #[test]
    fn the_child_runs_only_on_its_turn() {
        let two = r#"echo '{"next":"a","condition":"free"}'; read go; echo "{\"told\":\"$go\"}""#;
        let mut turns = script(two, Duration::from_secs(20));
        let mut lines = Vec::new();
        let result = turns.run_until_next_step(&mut |line| lines.push(line)).expect("the child announces its step");
        assert!(matches!(result, TurnResult::Next(step) if step.workload == "a" && step.condition == "free"));
        assert!(lines.is_empty());
        assert!(matches!(turns.resume(&mut |line| lines.push(line)), Ok(TurnResult::Ended)));
        assert_eq!(lines, [serde_json::json!({ "told": "go" })]);
        turns.finish().expect("the child succeeds");
    }

    #[test]
    fn a_timeout_and_the_last_stderr_line_are_reported() {
        let mut slow = script("sleep 60", Duration::from_millis(50));
        assert!(slow.run_until_next_step(&mut |_| ()).is_err());
        slow.kill();
        let mut bad = script("echo broken >&2; exit 3", Duration::from_secs(20));
        assert!(matches!(bad.run_until_next_step(&mut |_| ()), Ok(TurnResult::Ended)));
        assert_eq!(bad.finish().err().as_deref(), Some("broken"));
    }
}
