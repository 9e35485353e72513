//! Finds the named keyspaces whose catalog entries a salvage has lost.
//!
//! Does not: rebuild an entry from the others. The lost one may have recorded a drop.

use std::collections::BTreeMap;

use corering_base::error::Result;
use corering_base::ids::Keyspace;
use corering_format::catalog::{CATALOG, decode_number, number_key, parse_name_key, parse_number_key};

use super::Loss;
use crate::{Client, ScanRange};

/// Describes each affected keyspace of the new database. `occupied` lists those that have keys.
pub(super) fn lost_names(client: &Client, occupied: &[Keyspace], losses: &[Loss]) -> Result<Vec<String>> {
    let (names, listed) = (surviving_names(client)?, client.keyspaces()?);
    let mut lost = Vec::new();
    for (&keyspace, name) in &names {
        let (number, text) = (keyspace.0, name.escape_ascii());
        if client.find_keyspace(name)? != Some(keyspace) {
            lost.push(format!("keyspace {number} has lost its name \"{text}\"; read its keys by that number"));
        } else if listed.binary_search(&(name.clone(), keyspace)).is_err() {
            lost.push(format!("keyspace {number} is no longer listed, but still opens by its name \"{text}\""));
        }
    }
    let is_unnamed = |keyspace: &&Keyspace| {
        **keyspace >= Keyspace::FIRST_NAMED && !Keyspace::OF_DAEMON.contains(keyspace) && !names.contains_key(keyspace)
    };
    for keyspace in occupied.iter().filter(is_unnamed) {
        // A program may also have chosen this number itself.
        let entry = (CATALOG, number_key(*keyspace).to_vec());
        if losses.iter().any(|loss| loss.keys.as_ref().is_none_or(|(first, last)| (first..=last).contains(&&entry))) {
            lost.push(format!(
                "keyspace {} has lost its name, if it had one; read its keys by that number",
                keyspace.0
            ));
        }
    }
    Ok(lost)
}

/// The names that at least one of a keyspace's two entries still records.
fn surviving_names(client: &Client) -> Result<BTreeMap<Keyspace, Vec<u8>>> {
    let mut names = BTreeMap::new();
    let mut scan = client.scan(&client.view()?, ScanRange::all(CATALOG))?;
    while let Some((key, value)) = scan.next_ref()? {
        if let Some(keyspace) = parse_number_key(key).filter(|_| !value.bytes.is_empty()) {
            names.insert(keyspace, value.bytes.to_vec());
        } else if let (Some(name), Ok(keyspace)) = (parse_name_key(key), decode_number(value.bytes)) {
            names.insert(keyspace, name.to_vec());
        }
    }
    Ok(names)
}
