//! Permissions cannot be bypassed.
