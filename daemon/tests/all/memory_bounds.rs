//! Memory and pauses stay bounded for large values and many expiring fields.
