//! The internal keyspaces of queues, sagas and barriers (docs/internals/services.md).

use corering_base::ids::Keyspace;

/// The header of each queue, under its name.
pub const QUEUES: Keyspace = Keyspace(0xff20);
/// The header of each saga, under its name.
pub const SAGAS: Keyspace = Keyspace(0xff21);
/// The messages, runs and indexes of all queues and sagas.
pub const SERVICE_DATA: Keyspace = Keyspace(0xff22);
/// The state of each barrier, under its id.
pub const BARRIERS: Keyspace = Keyspace(0xff23);
