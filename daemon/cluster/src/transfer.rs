//! The progress of a snapshot transfer, as logs and `corering cluster` show it.

pub use corering_engine::replication::{SnapshotTransfer, TransferProgress};

pub fn describe(TransferProgress { bytes_done, bytes_total }: TransferProgress) -> String {
    format!("{:.1} of {:.1} MB", bytes_done as f64 / 1e6, bytes_total as f64 / 1e6)
}
