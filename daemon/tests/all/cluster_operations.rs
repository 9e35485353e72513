//! What operators do to a cluster: joins, removals, new addresses, status.
