//! Commands and options that Redis 8 and Valkey added.
