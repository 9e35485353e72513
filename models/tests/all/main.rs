//! Model checking of the engine's code and protocols with loom and stateright.

mod commit;
mod hand_over;
mod lease;
mod shard;
