//! MOVE and SWAPDB: moving keys between databases.
//!
//! Guards: a key is in exactly one of the two databases, even after a crash. Clients blocked on it
//! in the destination are served.

use corering_engine::{Error, Keyspace, ScanRange, Tx};
use corering_exec::SCRATCH;
use corering_exec::cell::Response;
use corering_exec::config::DATABASES;
use corering_exec::context::CommandContext;
use corering_exec::errors::CommandError;
use corering_exec::events::{Event as KeyEvent, KeyEvents};
use corering_exec::operation::Notification;
use corering_exec::work::{Work, WorkResult};
use corering_resp::Request;

use crate::args;
use crate::args::integer;
use crate::spec::{Access, Categories, Command, CommandGroup, Flags, Handler, KeySpec};

const FAST: Flags = Flags::WRITE.or(Flags::FAST);

pub const COMMANDS: &[Command] = &[
    Command::new("move", 3, CommandGroup::Generic, "1.0.0", Handler::Keys(move_key))
        .flags(FAST)
        .categories(Categories::KEYSPACE)
        .keys(&[KeySpec::one(1, Access::RW.or(Access::ACCESS).or(Access::UPDATE))])
        .usage("<key> <db>")
        .complexity("O(N) where N is the size of the value")
        .summary("Moves a key to another database, unless the key already exists there.")
        .differs("Copies the value, as `RENAME` does."),
    Command::new("swapdb", 3, CommandGroup::Server, "4.0.0", Handler::Keys(swapdb))
        .flags(FAST)
        .categories(Categories::KEYSPACE.or(Categories::DANGEROUS))
        .usage("<index1> <index2>")
        .complexity("O(N) where N is the size of all values in both databases")
        .summary("Exchanges the keys of two databases.")
        .differs("Copies all keys of both databases, and fails if they hold more than 128 MiB."),
];

fn parse_index(text: &[u8]) -> Option<i32> {
    integer(text).ok().and_then(|number| i32::try_from(number).ok())
}

fn keyspace_of(number: i32) -> Option<Keyspace> {
    u16::try_from(number).ok().filter(|number| *number < DATABASES).map(Keyspace)
}

fn move_key<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let destination = args::parse_database(request.arg(2))?;
    let (from, notifies, key) = (ctx.keyspace(), ctx.notifies(), request.arg(1).to_vec());
    if from == destination {
        return Err(CommandError::fixed("ERR source and destination objects are the same"));
    }
    ctx.check_destination(destination)?;
    Work::atomic_unblocking(vec![request.arg(1)], move |tx| {
        let Some(expiry) = tx.stored(from, &key)?.map(|value| value.expiry) else {
            return Ok((Response::Integer(0), Vec::new()));
        };
        if tx.stored(destination, &key)?.is_some() {
            return Ok((Response::Integer(0), Vec::new()));
        }
        tx.copy((from, &key), (destination, &key))?;
        tx.delete(from, &key)?;
        let mut notifications = vec![Notification::key_ready(destination, &key)];
        if notifies {
            let event = |name| KeyEvent::Collection { name, class: 'g' };
            notifications.push(Notification::single_event(from, &key, event("move_from")));
            let events = KeyEvents { events: vec![KeyEvent::New, event("move_to")], expiry };
            notifications.push(Notification::Changed(destination, key.as_slice().into(), events));
        }
        Ok((Response::Integer(1), notifications))
    })
}

fn swapdb<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let first = parse_index(request.arg(1)).ok_or(CommandError::fixed("ERR invalid first DB index"))?;
    let second = parse_index(request.arg(2)).ok_or(CommandError::fixed("ERR invalid second DB index"))?;
    let (Some(first), Some(second)) = (keyspace_of(first), keyspace_of(second)) else {
        return Err(CommandError::fixed("ERR DB index is out of range"));
    };
    if first == second {
        return Work::respond(Response::Ok);
    }
    let services = std::sync::Arc::clone(ctx.services());
    Work::over_all_keys(move |tx| {
        swap(tx, first, second)?;
        [first, second].into_iter().for_each(|keyspace| tx.revoke_refills(keyspace));
        services.field_expiry.request_rescan();
        // The expiry times of keys must be scanned again.
        Ok((Response::Ok, vec![Notification::Flushed(None)]))
    })
}

fn list_keys(tx: &Tx<'_>, keyspace: Keyspace) -> Result<Vec<Vec<u8>>, Error> {
    let mut keys = Vec::new();
    tx.scan_stored(ScanRange::all(keyspace), |key, _| {
        keys.push(key.to_vec());
        true
    })?;
    Ok(keys)
}

fn swap(tx: &mut Tx<'_>, first: Keyspace, second: Keyspace) -> Result<(), Error> {
    let (first_keys, second_keys) = (list_keys(tx, first)?, list_keys(tx, second)?);
    for key in &first_keys {
        if tx.copy((second, key), (SCRATCH, key))? {
            tx.copy((first, key), (second, key))?;
            tx.copy((SCRATCH, key), (first, key))?;
            tx.delete(SCRATCH, key)?;
        } else {
            tx.copy((first, key), (second, key))?;
            tx.delete(first, key)?;
        }
    }
    for key in second_keys.iter().filter(|key| first_keys.binary_search(key).is_err()) {
        tx.copy((second, key), (first, key))?;
        tx.delete(second, key)?;
    }
    Ok(())
}
