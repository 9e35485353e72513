//! Draws the next ticket number from a server, a cluster or a shared directory. Any number of
//! processes may run it at once, and no two get the same number.
//!
//! `cargo run -p corering-connect --example tickets -- corering://127.0.0.1:6380`

use corering_connect::{ConnectOptions, Connection};
use corering_engine::{Keyspace, Options, TransactionOptions};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let place = std::env::args().nth(1).ok_or("usage: tickets corering://HOST[:PORT] | DIRECTORY")?;
    let db = if place.contains("://") {
        Connection::connect(&place, ConnectOptions::default())?
    } else {
        Connection::open_shared(&place, Options::default())?
    };

    // The closure runs again after a conflict or a failover. Both writes take effect together, and once.
    let keys = Keyspace::DEFAULT;
    let (number, _version) = db.transact(TransactionOptions::default(), |tx| {
        let last = tx.get_for_update(keys, b"tickets:last").wait()?;
        let number = last.and_then(|value| value.bytes.try_into().ok()).map_or(0, u64::from_be_bytes) + 1;
        tx.put(keys, b"tickets:last", &number.to_be_bytes())?;
        tx.put(keys, format!("ticket:{number}").as_bytes(), b"waiting")?;
        Ok(number)
    })?;
    println!("ticket {number}");
    Ok(db.close()?)
}
