//! Backups, restores and the log archive report success only when all data is there.
