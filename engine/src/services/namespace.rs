//! The keys of one queue or saga.
//!
//! ```text
//!  header   QUEUES or SAGAS   | name ...
//!  data     SERVICE_DATA      | '{' | hash tag ... | '}' | service | n | name: n | table | id ...
//! ```
//!
//! `service` is the low byte of the header's keyspace. `n` is zero if the name is its own hash tag.
//!
//! Guards: all these keys are on the shard of the name, by the ordinary routing rule. No prefix of
//! one namespace starts with that of another.

use std::sync::Arc;

use corering_base::error::{Error, Result};
use corering_base::ids::Keyspace;
use corering_base::ring::hash_tag;
use corering_format::services::{QUEUES, SAGAS, SERVICE_DATA};

use super::limits::{check_count, check_name};
use crate::client::{Client, ScanRange};

/// The table of the index, which is one collection.
const INDEX: u8 = b'i';

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Namespace {
    pub headers: Keyspace,
    pub name: Arc<[u8]>,
    pub index_key: Arc<[u8]>,
}

impl Namespace {
    pub fn new(headers: Keyspace, name: &[u8]) -> Result<Namespace> {
        check_name("the name", name)?;
        let tag = hash_tag(name);
        if tag.contains(&b'}') {
            return Err(Error::invalid("the name may contain '}' only if it has a {hash tag}"));
        }
        let rest = if tag.len() == name.len() { &[] } else { name };
        let index_key = [b"{", tag, &[b'}', headers.0 as u8, rest.len() as u8], rest, &[INDEX]].concat();
        Ok(Namespace { headers, name: name.into(), index_key: index_key.into() })
    }

    /// Returns the header key that a data key belongs to.
    pub fn owner_of(key: &[u8]) -> Option<(Keyspace, &[u8])> {
        let tag = hash_tag(key);
        let ([service, len], rest) = key.get(tag.len() + 2..)?.split_first_chunk()?;
        let headers = [QUEUES, SAGAS].into_iter().find(|headers| headers.0 as u8 == *service)?;
        Some((headers, if *len == 0 { tag } else { rest.get(..usize::from(*len))? }))
    }

    pub fn header_key(&self) -> (Keyspace, Arc<[u8]>) {
        (self.headers, Arc::clone(&self.name))
    }

    fn prefix(&self) -> &[u8] {
        &self.index_key[..self.index_key.len() - 1]
    }

    pub fn key(&self, table: u8, id: &[u8]) -> Vec<u8> {
        let mut key = Vec::with_capacity(self.index_key.len() + id.len());
        key.extend_from_slice(self.prefix());
        key.push(table);
        key.extend_from_slice(id);
        key
    }

    pub fn table(&self, table: u8) -> ScanRange {
        ScanRange::prefix(SERVICE_DATA, &self.key(table, &[]))
    }

    /// All keys except the header.
    pub fn data(&self) -> ScanRange {
        ScanRange::prefix(SERVICE_DATA, self.prefix())
    }

    pub fn damaged(&self, what: &str) -> Error {
        Error::corrupt(self.to_string(), 0, what)
    }
}

impl std::fmt::Display for Namespace {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "the {} \"{}\"", if self.headers == QUEUES { "queue" } else { "saga" }, self.name.escape_ascii())
    }
}

/// Returns the first `count` names that follow `after`.
pub(super) fn list(client: &Client, headers: Keyspace, after: &[u8], count: usize) -> Result<Vec<Vec<u8>>> {
    check_count("names", count)?;
    let mut names: Vec<_> = client.service_states()?.flat_map(|state| state.names(headers, after, count)).collect();
    names.sort_unstable();
    names.truncate(count);
    Ok(names)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn golden_bytes() {
        assert_eq!(Namespace::new(QUEUES, b"jobs").unwrap().key(b'm', b"7"), b"{jobs}\x20\0m7");
        assert_eq!(&*Namespace::new(QUEUES, b"a{b}").unwrap().index_key, b"{b}\x20\x04a{b}i");
    }

    proptest! {
        #[test]
        fn namespaces_are_disjoint_and_on_the_shard_of_their_name(a in "[a{}]{1,5}", b in "[a{}]{1,5}") {
            if let [Ok(first), Ok(second)] = [&a, &b].map(|name| Namespace::new(QUEUES, name.as_bytes())) {
                let key = first.key(b'm', b"{x}");
                prop_assert_eq!(hash_tag(&key), hash_tag(a.as_bytes()));
                prop_assert_eq!(Namespace::owner_of(&key), Some((QUEUES, a.as_bytes())));
                prop_assert_eq!(key.starts_with(second.prefix()), a == b);
            }
        }
    }
}
