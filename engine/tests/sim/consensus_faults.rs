//! Raft with slow disks on all nodes, damaged logs and timeouts that differ.
