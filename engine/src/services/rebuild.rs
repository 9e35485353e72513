//! Rebuilds the headers and indexes of queues and sagas from the records that a salvage has kept.
//!
//! Guards: afterwards every surviving message is delivered or dead, and every surviving run is
//! indexed. Memory does not grow with their number.
//! Does not: run beside other clients, or survive a crash. An interrupted salvage is repeated.

use std::collections::BTreeSet;

use corering_base::error::Result;
use corering_base::ids::Keyspace;
use corering_format::services::{QUEUES, SAGAS, SERVICE_DATA};

use super::namespace::Namespace;
use super::queue::format::QueueHeader;
use super::saga::format::SagaHeader;
use super::store::{Header, Store};
use crate::client::{Client, Keys, ScanRange, Snapshot, WriteOptions};
use crate::prepared::is_intent_conflict;

pub(super) trait Rebuild: Header {
    /// What [`Rebuild::count`] counts, for the report.
    const ITEMS: &str;
    /// The tables that are rebuilt together with the index.
    const DERIVED: &[u8];
    /// The tables whose records have index entries.
    const INDEXED: &[u8];
    /// What only the index knows of a record.
    type Remembered: Default + Send + Sync + 'static;

    fn count(store: &Store<'_, '_, Self>) -> Result<u64>;
    /// Returns the ids of the items in a record.
    fn split(_: &Store<'_, '_, Self>, _table: u8, id: &[u8]) -> Result<Vec<Vec<u8>>> {
        Ok(vec![id.to_vec()])
    }
    fn remember(store: &Store<'_, '_, Self>, id: &[u8]) -> Result<Self::Remembered>;
    /// Makes the header match an empty index.
    fn reset(&mut self);
    /// Indexes one item. The items of a table come in the order of their ids.
    fn restore(store: &mut Store<'_, '_, Self>, table: u8, id: &[u8], remembered: &Self::Remembered) -> Result<()>;
}

/// Rebuilds all queues and sagas, and describes those that have lost something. Blocks.
pub(crate) fn rebuild_all(client: &Client) -> Result<Vec<String>> {
    let (before, mut losses) = (client.ignoring_intents().view()?, Vec::new());
    for (headers, name) in find_all(client, &before)? {
        let namespace = Namespace::new(headers, &name)?;
        let rebuild = if headers == QUEUES { rebuild::<QueueHeader> } else { rebuild::<SagaHeader> };
        losses.extend(rebuild(client, &before, &namespace)?);
    }
    Ok(losses)
}

fn find_all(client: &Client, snapshot: &Snapshot) -> Result<BTreeSet<(Keyspace, Vec<u8>)>> {
    let mut found = BTreeSet::new();
    for keyspace in [QUEUES, SAGAS, SERVICE_DATA] {
        let mut scan = client.scan(snapshot, ScanRange::all(keyspace))?;
        while let Some((key, _)) = scan.next_key()? {
            let owner = if keyspace == SERVICE_DATA { Namespace::owner_of(key) } else { Some((keyspace, key)) };
            found.extend(owner.map(|(headers, name)| (headers, name.to_vec())));
        }
    }
    Ok(found)
}

fn rebuild<H: Rebuild>(client: &Client, before: &Snapshot, namespace: &Namespace) -> Result<Option<String>> {
    let (name, owned) = (&namespace.name, namespace.clone());
    let reset = client.run_over(Keys::All, Vec::new(), WriteOptions::default(), move |tx| {
        tx.delete(SERVICE_DATA, &owned.index_key)?;
        H::DERIVED.iter().try_for_each(|table| tx.delete_range(owned.table(*table)))?;
        owned.update(tx, |store: &mut Store<'_, '_, H>, _| {
            store.header.reset();
            store.create();
            Ok(store.exists())
        })
    });
    let had_header = match reset.wait() {
        Err(error) if is_intent_conflict(&error) => {
            return Ok(Some(format!("{namespace} was not checked or rebuilt, because a prepared transaction uses it")));
        }
        had_header => had_header?,
    };
    for &table in H::INDEXED {
        let mut scan = client.scan(before, namespace.table(table))?;
        while let Some((key, _)) = scan.next_key()? {
            let id = key[namespace.index_key.len()..].to_vec();
            for id in client.look(name, |view| namespace.read(view, |store| H::split(store, table, &id)))?? {
                let remembered =
                    client.look_at(before, name, |view| namespace.read(view, |store| H::remember(store, &id)))?;
                let remembered = remembered.unwrap_or_default();
                client.call(namespace.call(0, move |store, _| H::restore(store, table, &id, &remembered))).wait()?;
            }
        }
    }
    let had = client.look_at(before, name, |view| namespace.read(view, H::count))?;
    let has = client.look(name, |view| namespace.read(view, H::count))??;
    let loss = match had {
        _ if !had_header => "its settings and totals are lost".to_owned(),
        Ok(had) if had == has => return Ok(None),
        Ok(had) => format!("its index had {had}"),
        Err(_) => "its index was damaged".to_owned(),
    };
    Ok(Some(format!("{namespace} was rebuilt with {has} {}; {loss}", H::ITEMS)))
}
