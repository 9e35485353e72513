//! Model checking of the engine's code and protocols with loom and stateright.

mod commit;
mod handoff;
mod lease;
mod shard;
mod two_phase;
