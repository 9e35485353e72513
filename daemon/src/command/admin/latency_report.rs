//! LATENCY DOCTOR and LATENCY GRAPH: human-readable reports of latency spikes.

use std::fmt::Write as _;

use corering_exec::errors::{CommandError, CommandResult};
use corering_resp::Request;

use crate::connection::session::Session;

/// Size of a graph: the maximum number of samples, and the number of rows.
const COLUMNS: usize = 80;
const ROWS: usize = 4;
/// A column is filled up to its height. Each row can show three levels.
const FILL: [char; 3] = ['_', 'o', '#'];

/// Draws one column per sample, with the sample's age written below it.
fn draw(samples: &[(u64, String)]) -> String {
    let min_ms = samples.iter().map(|(ms, _)| *ms).min().unwrap_or(0);
    let span = samples.iter().map(|(ms, _)| ms - min_ms).max().unwrap_or(0).max(1);
    let levels = ROWS * FILL.len();
    let height = |ms: u64| ((ms - min_ms) as usize * levels / span as usize).min(levels - 1);
    let mut text = String::new();
    for row in 0..ROWS {
        let below = (ROWS - row - 1) * FILL.len();
        let mark = |(ms, _): &(u64, String)| match height(*ms).checked_sub(below) {
            None => ' ',
            Some(level) => FILL.get(level).copied().unwrap_or('|'),
        };
        let line: String = samples.iter().map(mark).collect();
        let _ = writeln!(text, "{}", line.trim_end());
    }
    let longest = samples.iter().map(|(_, label)| label.len()).max().unwrap_or(0);
    text.push('\n');
    for index in 0..longest {
        let line: String = samples.iter().map(|(_, label)| label.chars().nth(index).unwrap_or(' ')).collect();
        let _ = writeln!(text, "{}", line.trim_end());
    }
    text
}

fn format_age(seconds: u64) -> String {
    match seconds {
        0..60 => format!("{seconds}s"),
        60..3600 => format!("{}m", seconds / 60),
        3600..86400 => format!("{}h", seconds / 3600),
        _ => format!("{}d", seconds / 86400),
    }
}

pub fn graph(session: &mut Session, request: Request<'_>) -> CommandResult {
    let name = request.arg(2);
    let found = session.stats().latency.all().into_iter().find(|(event, _)| event.as_bytes() == name);
    let Some((event, history)) = found.filter(|(_, history)| !history.samples.is_empty()) else {
        return Err(CommandError::bytes([b"ERR No samples available for event '", name, b"'"].concat()));
    };
    let now_s = session.wall_us() / 1_000_000;
    let skipped = history.samples.len().saturating_sub(COLUMNS);
    let samples: Vec<(u64, String)> = history
        .samples
        .iter()
        .skip(skipped)
        .map(|sample| (sample.ms, format_age(now_s.saturating_sub(sample.unix_s))))
        .collect();
    let high = samples.iter().map(|(ms, _)| *ms).max().unwrap_or(0);
    let low = samples.iter().map(|(ms, _)| *ms).min().unwrap_or(0);
    let head = format!("{event} - high {high} ms, low {low} ms (all time high {} ms)\n", history.max_ms);
    let text = format!("{head}{}\n{}", "-".repeat(COLUMNS), draw(&samples));
    session.reply().verbatim("txt", text.as_bytes());
    Ok(())
}

pub fn doctor(session: &mut Session, _: Request<'_>) -> CommandResult {
    let events = session.stats().latency.all();
    let threshold_ms = session.settings().latency_monitor_threshold_ms;
    let mut text = String::new();
    if threshold_ms == 0 {
        text.push_str(
            "Latency monitoring is off. Use \"CONFIG SET latency-monitor-threshold <milliseconds>\" to turn it on.\n",
        );
    }
    for (index, (event, history)) in events.iter().enumerate() {
        let count = history.samples.len().max(1) as u64;
        let average = history.samples.iter().map(|sample| sample.ms).sum::<u64>() / count;
        let _ = writeln!(
            text,
            "{}. {event}: {count} latency spikes (average {average}ms). Worst all time event {}ms.",
            index + 1,
            history.max_ms
        );
    }
    if !events.is_empty() {
        text.push_str("SLOWLOG GET lists the slow commands; INFO stages breaks down write latency by stage.\n");
    } else if threshold_ms > 0 {
        let _ = writeln!(text, "No command took {threshold_ms} ms or longer since the counts were reset.");
    }
    session.reply().verbatim("txt", text.as_bytes());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_as_high_as_their_samples() {
        let samples = [(500, "3s".to_owned()), (1003, "2s".to_owned()), (750, "1s".to_owned())];
        assert_eq!(draw(&samples), " #\n |\n #|\n_||\n\n321\nsss\n".replace(" #|\n", " |#\n"));
    }
}
