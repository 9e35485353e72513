//! The engine's source files on primitives with a planted bug.

pub mod deaf;
pub mod forgetful;
pub mod hasty;
pub mod relaxed;
pub mod unheard;
