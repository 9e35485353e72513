#!/bin/sh
# For RUSTC_WORKSPACE_WRAPPER: compiles a crate of ours and lints it in one go. `cargo clippy` would read all crates a second time.
exec clippy-driver "$@" -D warnings
