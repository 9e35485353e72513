//! Storage of hash field expiry times.
//!
//! Guards: no reader returns or counts an expired field. The server removes it shortly after its
//! expiry (`field_expiry.rs`), in bounded operations. So a command may find any number of expired
//! fields still stored.
//!
//! A hash that never had an expiring field has one tree. Other hashes have a second tree, with two
//! entries for each expiring field:
//!
//! ```text
//!  | 0 | milliseconds since 1970: 8, highest byte first | field |    in order of expiry
//!  | 1 | field |                                                     the same milliseconds: 8
//! ```

use corering_engine::{Collection, Edit, Error, Scratch, Tree};

const FIELDS: usize = 0;
const TIMES: usize = 1;
const TREES: usize = 2;
const BY_TIME: u8 = 0;
const BY_FIELD: u8 = 1;

fn by_time(at_ms: u64, field: &[u8]) -> Vec<u8> {
    [&[BY_TIME][..], &at_ms.to_be_bytes(), field].concat()
}

fn by_field(field: &[u8]) -> Vec<u8> {
    [&[BY_FIELD][..], field].concat()
}

fn decode_ms(bytes: &[u8]) -> u64 {
    bytes.try_into().map_or(0, u64::from_be_bytes)
}

/// The hash's expiry tree, if it ever had an expiring field.
fn expiry_tree<'a>(hash: &Collection<'a>) -> Result<Option<Tree<'a>>, Error> {
    if hash.trees() > TIMES { hash.tree(TIMES).map(Some) } else { Ok(None) }
}

/// A field's expiry time. `None` if the field never expires or does not exist.
pub fn expiry_of(hash: &Collection<'_>, field: &[u8]) -> Result<Option<u64>, Error> {
    let Some(times) = expiry_tree(hash)? else { return Ok(None) };
    Ok(times.get_in(&by_field(field), &Scratch::default())?.map(decode_ms))
}

/// The earliest expiry time of the hash's fields. It may be in the past.
pub fn first_expiry(hash: &Collection<'_>) -> Result<Option<u64>, Error> {
    let first = expiry_tree(hash)?.map(|times| times.at(0)).transpose()?.flatten();
    Ok(first.and_then(|(key, _)| key.get(1..9).filter(|_| key[0] == BY_TIME)).map(decode_ms))
}

/// Whether the hash ever had an expiring field.
#[inline]
pub fn may_expire(hash: &Edit<'_>) -> bool {
    hash.trees() > TIMES
}

/// Sets a field's expiry time, or clears it with `None`.
#[inline]
pub fn set_expiry(hash: &mut Edit<'_>, field: &[u8], at_ms: Option<u64>) -> Result<(), Error> {
    if !may_expire(hash) {
        if at_ms.is_none() {
            return Ok(());
        }
        hash.grow_to(TREES);
    }
    let before = match at_ms {
        Some(at_ms) => hash.put(TIMES, &by_field(field), &at_ms.to_be_bytes())?,
        None => hash.remove(TIMES, &by_field(field))?,
    };
    if let Some(before) = before {
        hash.remove(TIMES, &by_time(decode_ms(&before), field))?;
    }
    at_ms.map_or(Ok(()), |at_ms| hash.put(TIMES, &by_time(at_ms, field), &[]).map(drop))
}

/// Removes a field and its expiry. Returns whether the field existed.
pub fn remove(hash: &mut Edit<'_>, field: &[u8]) -> Result<bool, Error> {
    set_expiry(hash, field, None)?;
    Ok(hash.remove(FIELDS, field)?.is_some())
}

/// How many of the stored fields have expired.
pub fn expired_count(hash: &Collection<'_>, now_ms: u64) -> Result<u64, Error> {
    let Some(times) = expiry_tree(hash)? else { return Ok(0) };
    Ok(times.rank(&by_time(now_ms.saturating_add(1), &[]))?.0)
}

/// Whether a stored field has expired.
pub fn is_expired(hash: &Collection<'_>, field: &[u8], now_ms: u64) -> Result<bool, Error> {
    Ok(expiry_of(hash, field)?.is_some_and(|at_ms| at_ms <= now_ms))
}

/// Limits for one call of [`remove_expired`]. It stops when either is reached.
#[derive(Clone, Copy)]
pub struct Budget {
    fields: usize,
    /// Bytes of field names and values.
    bytes: usize,
}

impl Budget {
    /// Takes less than a millisecond, during which the shard serves no other request.
    pub const BACKGROUND: Budget = Budget { fields: 256, bytes: 256 << 10 };
    /// Smaller, because one batch runs hundreds of pipelined commands.
    pub const COMMAND: Budget = Budget { fields: 16, bytes: 16 << 10 };
    pub const UNLIMITED: Budget = Budget { fields: usize::MAX, bytes: usize::MAX };
}

/// Removes expired fields, the earliest first. Returns how many.
#[inline]
pub fn remove_expired(hash: &mut Edit<'_>, now_ms: u64, budget: Budget) -> Result<usize, Error> {
    let (mut count, mut bytes) = (0, 0);
    while may_expire(hash) && count < budget.fields && bytes < budget.bytes {
        let scratch = Scratch::default();
        let Some(([BY_TIME, rest @ ..], _)) = hash.tree(TIMES).at_in(0, &scratch)? else { break };
        let Some((at_ms, field)) = rest.split_first_chunk() else { break };
        if u64::from_be_bytes(*at_ms) > now_ms {
            break;
        }
        let field = field.to_vec();
        hash.remove_at(TIMES, 0)?;
        hash.remove(TIMES, &by_field(&field))?;
        bytes += field.len() + hash.remove(FIELDS, &field)?.map_or(0, |value| value.len());
        count += 1;
    }
    Ok(count)
}

/// Removes those of the named fields that have expired. Returns how many.
pub fn remove_if_expired<'f>(
    hash: &mut Edit<'_>,
    names: impl IntoIterator<Item = &'f [u8]>,
    now_ms: u64,
) -> Result<usize, Error> {
    let mut count = 0;
    for field in names {
        if hash.look(|hash| is_expired(hash, field, now_ms))? {
            count += usize::from(remove(hash, field)?);
        }
    }
    Ok(count)
}
