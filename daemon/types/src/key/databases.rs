//! MOVE and SWAPDB: moving keys between databases.
//!
//! Guards: a key is in exactly one of the two databases, even after a crash. Clients blocked on it
//! in the destination are served.

use corering_engine::{Error, Keyspace, ScanRange, Tx};
use corering_exec::asker::Asker;
use corering_exec::cell::Answer;
use corering_exec::config::DATABASES;
use corering_exec::errors::CommandError;
use corering_exec::events::{Event as KeyEvent, KeyEvents};
use corering_exec::steps::Told;
use corering_exec::work::{Wanted, Work};
use corering_resp::Request;

use crate::args;
use crate::args::integer;
use crate::spec::{Access, Categories, Command, Flags, Group, Handler, Keys};

const FAST: Flags = Flags::WRITE.or(Flags::FAST);

pub const COMMANDS: &[Command] = &[
    Command::new("move", 3, Group::Generic, "1.0.0", Handler::Keys(move_key))
        .flags(FAST)
        .categories(Categories::KEYSPACE)
        .keys(&[Keys::one(1, Access::RW.or(Access::ACCESS).or(Access::UPDATE))])
        .usage("<key> <db>")
        .complexity("O(N) where N is the size of the value")
        .summary("Moves a key to another database, unless the key already exists there.")
        .differs("Copies the value, as `RENAME` does."),
    Command::new("swapdb", 3, Group::Server, "4.0.0", Handler::Keys(swapdb))
        .flags(FAST)
        .categories(Categories::KEYSPACE.or(Categories::DANGEROUS))
        .usage("<index1> <index2>")
        .complexity("O(N) where N is the size of all values in both databases")
        .summary("Exchanges the keys of two databases.")
        .differs("Copies all keys of both databases, and fails if they hold more than 128 MiB."),
];

/// Temporary keyspace that holds a value during a swap. It is empty afterwards.
const BETWEEN: Keyspace = Keyspace(0xfe01);

fn number(text: &[u8]) -> Option<i32> {
    integer(text).ok().and_then(|number| i32::try_from(number).ok())
}

fn database(number: i32) -> Option<Keyspace> {
    u16::try_from(number).ok().filter(|number| *number < DATABASES).map(Keyspace)
}

fn move_key<'a>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
    let into = args::database(request.arg(2))?;
    let (from, tells, key) = (asker.keyspace(), asker.tells(), request.arg(1).to_vec());
    if from == into {
        return Err(CommandError::fixed("ERR source and destination objects are the same"));
    }
    Work::step_adding(vec![request.arg(1)], move |tx| {
        let Some(expiry) = tx.stored(from, &key)?.map(|value| value.expiry) else {
            return Ok((Answer::Integer(0), Vec::new()));
        };
        if tx.stored(into, &key)?.is_some() {
            return Ok((Answer::Integer(0), Vec::new()));
        }
        tx.copy((from, &key), (into, &key))?;
        tx.delete(from, &key)?;
        let mut told = vec![Told::grown(into, &key)];
        if tells {
            let event = |name| KeyEvent::Collection { name, class: 'g' };
            told.push(Told::one(from, &key, event("move_from")));
            let events = KeyEvents { events: vec![KeyEvent::New, event("move_to")], expiry };
            told.push(Told::Changed(into, key.as_slice().into(), events));
        }
        Ok((Answer::Integer(1), told))
    })
}

fn swapdb<'a>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
    let first = number(request.arg(1)).ok_or(CommandError::fixed("ERR invalid first DB index"))?;
    let second = number(request.arg(2)).ok_or(CommandError::fixed("ERR invalid second DB index"))?;
    let (Some(first), Some(second)) = (database(first), database(second)) else {
        return Err(CommandError::fixed("ERR DB index is out of range"));
    };
    if first == second {
        return Work::said(Answer::Ok);
    }
    let hub = std::sync::Arc::clone(asker.hub());
    Work::over_all(move |tx| {
        swap(tx, first, second)?;
        hub.field_times.search_again();
        // The expiry times of keys must be scanned again.
        Ok((Answer::Ok, vec![Told::Flushed(None)]))
    })
}

fn keys(tx: &Tx<'_>, keyspace: Keyspace) -> Result<Vec<Vec<u8>>, Error> {
    let mut keys = Vec::new();
    tx.scan_stored(ScanRange::all(keyspace), |key, _| {
        keys.push(key.to_vec());
        true
    })?;
    Ok(keys)
}

fn swap(tx: &mut Tx<'_>, first: Keyspace, second: Keyspace) -> Result<(), Error> {
    let (of_first, of_second) = (keys(tx, first)?, keys(tx, second)?);
    for key in &of_first {
        if tx.copy((second, key), (BETWEEN, key))? {
            tx.copy((first, key), (second, key))?;
            tx.copy((BETWEEN, key), (first, key))?;
            tx.delete(BETWEEN, key)?;
        } else {
            tx.copy((first, key), (second, key))?;
            tx.delete(first, key)?;
        }
    }
    for key in of_second.iter().filter(|key| of_first.binary_search(key).is_err()) {
        tx.copy((second, key), (first, key))?;
        tx.delete(second, key)?;
    }
    Ok(())
}
