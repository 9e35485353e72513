//! Generic commands on keys of any type, and on whole databases.

pub mod databases;
pub mod dump;
pub mod expiry;
pub mod keys;
pub mod object;
pub mod random_key;
pub mod rdb_export;
pub mod rdb_import;
pub mod rdb_value;
pub mod scan;
pub mod sort;
