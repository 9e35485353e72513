//! `corering chaos`: asks the leader of a running cluster to inject faults, one at a time
//! (docs/chaos.md).

use std::ffi::OsString;
use std::time::Duration;

use clap::{Arg, ArgMatches, Command, value_parser};
use corering_cluster::chaos::{DURATION_MAX, FaultKind, process};
use corering_cluster::operator;
use corering_cluster::operator::Refusal;
use corering_exec::exit;
use corering_exec::exit::Failure;
use serde_json::{Value, json};

use crate::cli::cluster::invitation;
use crate::cli::connect::with_connection_flags;

/// Delay between attempts while the cluster is not healthy.
const RETRY_DELAY: Duration = Duration::from_millis(200);

pub fn command() -> Command {
    let flag = |name: &'static str, value: &'static str| Arg::new(name).long(name).value_name(value);
    let hidden = |name: &'static str| {
        Command::new(name).hide(true).arg(Arg::new("ms").required(true).value_parser(value_parser!(u64)))
    };
    with_connection_flags(Command::new("chaos"))
        .about("Inject faults into a running cluster, one at a time; every node needs `chaos = yes`")
        .arg(
            Arg::new("faults")
                .value_name("FAULT,...")
                .required(true)
                .value_delimiter(',')
                .value_parser(FaultKind::ALL.map(FaultKind::name))
                .help("Faults to choose from at random"),
        )
        .arg(
            flag("every", "TIME")
                .value_parser(parse_duration)
                .default_value("10m")
                .help("Time from one fault to the next"),
        )
        .arg(
            flag("for", "TIME")
                .value_parser(parse_duration)
                .default_value("30s")
                .help("Duration of each fault, at most 30s"),
        )
        .arg(flag("count", "N").value_parser(value_parser!(u64).range(1..)).help("Stop after this many faults"))
        .arg(flag("node", "NODE").help("Target node, by number or address [default: drawn each time]"))
        .args_conflicts_with_subcommands(true)
        .subcommand_negates_reqs(true)
        .disable_help_subcommand(true)
        .subcommand(hidden(process::STOP_PARENT).arg(Arg::new("pid").required(true).value_parser(value_parser!(i32))))
        .subcommand(
            hidden(process::RESTART)
                .arg(Arg::new("arguments").num_args(1..).last(true).value_parser(value_parser!(OsString))),
        )
}

/// Parses a whole number followed by `ms`, `s`, `m` or `h`.
fn parse_duration(text: &str) -> Result<Duration, String> {
    let in_unit = |(unit, ms): (&str, u64)| text.strip_suffix(unit)?.parse::<u64>().ok()?.checked_mul(ms);
    let ms = [("ms", 1), ("s", 1000), ("m", 60_000), ("h", 3_600_000)].into_iter().find_map(in_unit);
    ms.map(Duration::from_millis).ok_or_else(|| "expected a whole number followed by ms, s, m or h".to_owned())
}

pub fn run(matches: &ArgMatches) -> Result<(), Failure> {
    let Some((name, matches)) = matches.subcommand() else { return inject(matches) };
    let time = Duration::from_millis(matches.get_one("ms").copied().unwrap_or_default());
    let result = if name == process::STOP_PARENT {
        process::stop_parent(time, matches.get_one("pid").copied().unwrap_or_default())
    } else {
        Err(process::restart(time, matches.get_many::<OsString>("arguments").unwrap_or_default()))
    };
    result.map_err(|error| Failure::new(exit::UNSUPPORTED, format!("chaos {name}: {error}")))
}

fn inject(matches: &ArgMatches) -> Result<(), Failure> {
    let [every, time] = ["every", "for"].map(|name| matches.get_one::<Duration>(name).copied().unwrap_or_default());
    if time > DURATION_MAX {
        return Err(Failure::usage(format!("--for: a fault lasts at most {DURATION_MAX:?}")));
    }
    let faults: Vec<&String> = matches.get_many("faults").unwrap_or_default().collect();
    let node = matches.get_one::<String>("node");
    let request = json!({ "do": "chaos", "faults": faults, "node": node, "for_ms": time.as_millis() as u64 });
    // Fail at once on a wrong address or password. Later errors are retried, because this node may
    // be the fault's target.
    invitation(matches)?;
    for nth in 0..matches.get_one::<u64>("count").copied().unwrap_or(u64::MAX) {
        if nth > 0 {
            std::thread::sleep(every.saturating_sub(time));
        }
        exit::print(format_args!("{}\n", next_fault(matches, &request)?))?;
        std::thread::sleep(time);
    }
    Ok(())
}

/// Repeats the request until a fault starts, and prints each new reason for waiting.
fn next_fault(matches: &ArgMatches, request: &Value) -> Result<String, Failure> {
    let mut last_reason = String::new();
    loop {
        let invited = invitation(matches).map_err(|failure| Refusal::Wait(failure.message));
        match invited.and_then(|invitation| operator::send_command(&invitation, request)) {
            Ok(fault) => return Ok(fault),
            Err(Refusal::Refused(reason)) => return Err(Failure::usage(reason)),
            Err(Refusal::Wait(reason)) if reason == last_reason => {}
            Err(Refusal::Wait(reason)) => {
                exit::print(format_args!("waiting: {reason}\n"))?;
                last_reason = reason;
            }
        }
        std::thread::sleep(RETRY_DELAY);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_need_a_unit() {
        let read = |text| parse_duration(text).ok().map(|time| time.as_millis());
        assert_eq!(["250ms", "30s", "10m", "1h"].map(read), [250, 30_000, 600_000, 3_600_000].map(Some));
        assert_eq!(["10", "m", "-1s", "1.5s", "99999999999999999h"].map(read), [None; 5]);
    }
}
