//! Elections, leases and the Raft log of real nodes.
