//! Metrics of backups and of the log archive.

use corering_engine::backup::BackupStats;

use super::{COUNTER, Exposition, GAUGE};

pub fn write(stats: &BackupStats, text: &mut Exposition) {
    text.family("corering_backups_total", COUNTER, "Backups that this server has attempted, by outcome.");
    text.sample("corering_backups_total", &[("outcome", "succeeded")], stats.succeeded);
    text.sample("corering_backups_total", &[("outcome", "failed")], stats.failed);
    text.single("corering_backup_failing", GAUGE, "1 if the most recent backup failed.", u8::from(stats.is_failing));
    let help =
        "Timestamp of the end of the most recent backup, in seconds since 1970; 0 if there was none since startup.";
    text.single("corering_backup_last_attempt_timestamp_seconds", GAUGE, help, stats.last_attempt_ms as f64 / 1e3);
    let last = stats.last.unwrap_or_default();
    let help = "Timestamp of the last successful backup, in seconds since 1970; 0 if there was none since startup.";
    text.single("corering_backup_last_success_timestamp_seconds", GAUGE, help, last.wall_ms as f64 / 1e3);
    let help = "Key ranges missing from the last successful backup because of corrupt blocks.";
    text.single("corering_backup_lost_ranges", GAUGE, help, last.lost_ranges);
    let archive = stats.archive.unwrap_or_default();
    let help = "Time since the log archive was last up to date; 0 without keep-log.";
    text.single("corering_keep_log_lag_seconds", GAUGE, help, archive.lag_ms as f64 / 1e3);
    let help = "1 while the log archive cannot be written.";
    text.single("corering_keep_log_failing", GAUGE, help, u8::from(archive.is_failing));
    let help = "1 from when a gap is found in the log archive until the next backup.";
    text.single("corering_keep_log_gap", GAUGE, help, u8::from(archive.gap.is_some()));
}
