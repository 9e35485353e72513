//! Behaviour of the engine that programs which link it rely on.
