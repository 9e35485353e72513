//! Has no code. Cargo unifies the features of libraries over the selected packages only, so
//! `cargo test -p X` would rebuild libraries, and the engine after them, for each X. The
//! development scripts select this package too, which depends on all libraries. Nothing that is
//! shipped uses it.
