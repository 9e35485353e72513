//! Mistakes in settings are named, and secrets are not.
