//! Gauges of a cluster node that has no serving engine to report them.

use corering_cluster::transfer::{SnapshotTransfer, TransferProgress};

/// Returns the name, help text and value of each gauge. `transfer` is the snapshot being received.
pub fn gauges(transfer: Option<&SnapshotTransfer>) -> Vec<(&'static str, &'static str, u64)> {
    let receiving = u64::from(transfer.is_some());
    let mut gauges =
        vec![("corering_cluster_receiving_snapshot", "1 while this node is joining or being rebuilt.", receiving)];
    if let Some(TransferProgress { bytes_done: done, bytes_total: total }) = transfer.map(SnapshotTransfer::progress) {
        gauges.push(("corering_cluster_snapshot_received_bytes", "Bytes of the snapshot received so far.", done));
        gauges.push(("corering_cluster_snapshot_bytes", "Expected size of the snapshot.", total));
    }
    gauges
}
