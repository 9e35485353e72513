//! HyperLogLog: estimates the number of distinct elements without storing them. Stored as a string
//! in Redis's format.
//!
//! ```text
//!  | HYLL | 0: dense, 1: sparse | unused: 3 | estimate, the highest bit set while there is none: 8 | registers |
//!  dense:   16,384 registers of 6 bits, from the lowest bit of each byte on
//!  sparse:  00llllll: 1 to 64 zeros | 01llllll llllllll: 1 to 16,384 zeros | 1vvvvvll: 1 to 4 times the value 1 to 32
//! ```
//!
//! Each element's hash selects a register, which keeps the longest run of zeros seen (P. Flajolet
//! and others, 2007). The estimator is from O. Ertl, "New cardinality estimation algorithms for
//! HyperLogLog sketches", 2017.

use corering_engine::{Expiry, Keyspace, Tx, ValueRef};
use corering_exec::cell::{KeyCell, Response};
use corering_exec::context::CommandContext;
use corering_exec::errors::CommandError;
use corering_exec::events::Event as KeyEvent;
use corering_exec::operation::lift_engine_error;
use corering_exec::work::{Work, WorkResult};
use corering_resp::{OwnedRequest, Request};

use crate::args::require_string;
use crate::spec::{Access, Categories, Command, CommandGroup, Flags, Handler, KeySpec};

const fn row(name: &'static str, arity: i32, flags: Flags, handler: Handler) -> Command {
    Command::new(name, arity, CommandGroup::HyperLogLog, "2.8.9", handler)
        .flags(flags)
        .categories(Categories::HYPERLOGLOG)
}

const WRITE_DENYOOM: Flags = Flags::WRITE.or(Flags::DENYOOM);

pub const COMMANDS: &[Command] = &[
    row("pfadd", -2, WRITE_DENYOOM.or(Flags::FAST), Handler::Batchable(pfadd))
        .keys(&[KeySpec::one(1, Access::RW.or(Access::INSERT))])
        .usage("<key> [<element> ...]")
        .complexity("O(N) where N is the number of elements; a change writes up to 12 KiB")
        .summary("Adds elements to a HyperLogLog and returns whether its estimate may have changed."),
    row("pfcount", -2, Flags::READONLY, Handler::Keys(pfcount))
        .keys(&[KeySpec::all(1, Access::RW.or(Access::ACCESS))
            .noted("RW because it may change the internal representation of the key, and propagate to replicas")])
        .complexity("O(N) where N is the number of keys")
        .summary("Estimates the number of distinct elements added to the given HyperLogLogs, within about 1%."),
    row("pfmerge", -2, WRITE_DENYOOM, Handler::Keys(pfmerge))
        .keys(&[
            KeySpec::one(1, Access::RW.or(Access::ACCESS).or(Access::INSERT)),
            KeySpec { first: 2, ..KeySpec::all(1, Access::RO.or(Access::ACCESS)) },
        ])
        .usage("<destkey> [<sourcekey> ...]")
        .complexity("O(N) where N is the number of keys")
        .summary("Stores the union of several HyperLogLogs, including the destination, in the destination."),
];

pub(super) const REGISTERS: usize = 1 << INDEX_BITS;
const INDEX_BITS: u32 = 14;
pub(super) const HEADER_LEN: usize = 16;
const DENSE_LEN: usize = HEADER_LEN + REGISTERS * 6 / 8;
/// A longer sparse encoding is converted to dense.
const SPARSE_LEN_MAX: usize = HEADER_LEN + 3000;
const SPARSE_VALUE_MAX: u8 = 32;
/// The longest possible run of zeros in a hash, plus one.
const VALUE_MAX: usize = 64 - INDEX_BITS as usize + 1;

/// 1 / (2 ln 2).
const ALPHA: f64 = 0.721_347_520_444_481_7;

pub(super) const EVENT: KeyEvent = KeyEvent::Collection { name: "pfadd", class: '$' };
pub(super) const NOT_A_HYPERLOGLOG: CommandError =
    CommandError::fixed("WRONGTYPE Key is not a valid HyperLogLog string value.");
const CORRUPT: CommandError = CommandError::fixed("INVALIDOBJ Corrupted HLL object detected");

/// MurmurHash64A.
fn hash(bytes: &[u8]) -> u64 {
    const M: u64 = 0xc6a4_a793_5bd1_e995;
    const SEED: u64 = 0xadc8_3b19;
    let mut hash = SEED ^ (bytes.len() as u64).wrapping_mul(M);
    let (words, rest) = bytes.as_chunks::<8>();
    for word in words {
        let mut word = u64::from_le_bytes(*word).wrapping_mul(M);
        word ^= word >> 47;
        hash = (hash ^ word.wrapping_mul(M)).wrapping_mul(M);
    }
    if !rest.is_empty() {
        let last = rest.iter().rev().fold(0, |last, byte| last << 8 | u64::from(*byte));
        hash = (hash ^ last).wrapping_mul(M);
    }
    hash = (hash ^ hash >> 47).wrapping_mul(M);
    hash ^ hash >> 47
}

/// Returns an element's register and the minimum value that the register must have.
pub(super) fn register_of(element: &[u8]) -> (usize, u8) {
    let hash = hash(element);
    let run = (hash >> INDEX_BITS | 1 << (u64::BITS - INDEX_BITS)).trailing_zeros();
    (hash as usize % REGISTERS, run as u8 + 1)
}

fn dense_get(bytes: &[u8], register: usize) -> u8 {
    let (at, shift) = (HEADER_LEN + register * 6 / 8, register * 6 % 8);
    let pair = [bytes[at], bytes.get(at + 1).copied().unwrap_or(0)];
    (u16::from_le_bytes(pair) >> shift) as u8 & 63
}

fn dense_set(bytes: &mut [u8], register: usize, value: u8) {
    let (at, shift) = (HEADER_LEN + register * 6 / 8, register * 6 % 8);
    let (mask, value) = ((63u16 << shift).to_le_bytes(), (u16::from(value) << shift).to_le_bytes());
    for i in 0..2 {
        if let Some(byte) = bytes.get_mut(at + i) {
            *byte = *byte & !mask[i] | value[i];
        }
    }
}

/// A mutable HyperLogLog.
pub(super) enum HyperLogLog {
    Dense(Vec<u8>),
    /// One byte per register.
    Raw(Vec<u8>),
}

impl HyperLogLog {
    pub fn new() -> HyperLogLog {
        HyperLogLog::Raw(vec![0; REGISTERS])
    }

    pub fn decode(value: ValueRef<'_>) -> Result<HyperLogLog, CommandError> {
        let bytes = require_string(value)?.bytes;
        match bytes {
            [b'H', b'Y', b'L', b'L', 0, ..] if bytes.len() == DENSE_LEN => Ok(HyperLogLog::Dense(bytes.to_vec())),
            [b'H', b'Y', b'L', b'L', 1, ..] if bytes.len() >= HEADER_LEN => {
                HyperLogLog::decode_sparse(&bytes[HEADER_LEN..])
            }
            _ => Err(NOT_A_HYPERLOGLOG),
        }
    }

    fn decode_sparse(mut opcodes: &[u8]) -> Result<HyperLogLog, CommandError> {
        let mut registers = Vec::with_capacity(REGISTERS);
        while let Some((opcode, rest)) = opcodes.split_first() {
            let (value, len);
            (value, len, opcodes) = match (opcode >> 6, rest) {
                (0, _) => (0, usize::from(opcode & 63) + 1, rest),
                (1, [low, rest @ ..]) => (0, (usize::from(opcode & 63) << 8 | usize::from(*low)) + 1, rest),
                (1, []) => return Err(CORRUPT),
                _ => ((opcode >> 2 & 31) + 1, usize::from(opcode & 3) + 1, rest),
            };
            if registers.len() + len > REGISTERS {
                return Err(CORRUPT);
            }
            registers.resize(registers.len() + len, value);
        }
        if registers.len() == REGISTERS { Ok(HyperLogLog::Raw(registers)) } else { Err(CORRUPT) }
    }

    pub fn get(&self, register: usize) -> u8 {
        match self {
            HyperLogLog::Dense(bytes) => dense_get(bytes, register),
            HyperLogLog::Raw(registers) => registers[register],
        }
    }

    /// Raises a register to at least `value`. Returns whether it changed.
    pub fn raise(&mut self, register: usize, value: u8) -> bool {
        if self.get(register) >= value {
            return false;
        }
        match self {
            HyperLogLog::Dense(bytes) => dense_set(bytes, register, value),
            HyperLogLog::Raw(registers) => registers[register] = value,
        }
        true
    }

    /// Merges another HyperLogLog into this one.
    fn merge(&mut self, other: &HyperLogLog) {
        for register in 0..REGISTERS {
            self.raise(register, other.get(register));
        }
    }

    pub fn estimate(&self) -> i64 {
        let mut counts = [0u32; 64];
        (0..REGISTERS).for_each(|register| counts[usize::from(self.get(register))] += 1);
        let registers = REGISTERS as f64;
        let full = f64::from(counts[VALUE_MAX]);
        let mut sum = registers * tau((registers - full) / registers);
        for count in counts[1..VALUE_MAX].iter().rev() {
            sum = (sum + f64::from(*count)) * 0.5;
        }
        sum += registers * sigma(f64::from(counts[0]) / registers);
        (ALPHA * registers * registers / sum).round() as i64
    }

    fn into_bytes(self) -> Vec<u8> {
        let registers = match self {
            HyperLogLog::Dense(mut bytes) => {
                bytes[HEADER_LEN - 1] |= 1 << 7;
                return bytes;
            }
            HyperLogLog::Raw(registers) => registers,
        };
        let mut bytes = b"HYLL\x01\0\0\0\0\0\0\0\0\0\0\x80".to_vec();
        for run in registers.chunk_by(|a, b| a == b) {
            let value = run[0];
            if value > SPARSE_VALUE_MAX || bytes.len() > SPARSE_LEN_MAX {
                break;
            }
            match (value, run.len() - 1) {
                (0, len @ ..64) => bytes.push(len as u8),
                (0, len) => bytes.extend([1 << 6 | (len >> 8) as u8, len as u8]),
                _ => bytes.extend(run.chunks(4).map(|part| 1 << 7 | (value - 1) << 2 | (part.len() - 1) as u8)),
            }
        }
        if bytes.len() <= SPARSE_LEN_MAX && registers.iter().all(|value| *value <= SPARSE_VALUE_MAX) {
            return bytes;
        }
        HyperLogLog::Raw(registers).into_dense()
    }

    /// Returns the dense encoding.
    pub fn into_dense(self) -> Vec<u8> {
        let registers = match self {
            HyperLogLog::Dense(bytes) => return bytes,
            HyperLogLog::Raw(registers) => registers,
        };
        let mut bytes = b"HYLL\0\0\0\0\0\0\0\0\0\0\0\x80".to_vec();
        bytes.resize(DENSE_LEN, 0);
        registers.iter().enumerate().for_each(|(register, value)| dense_set(&mut bytes, register, *value));
        bytes
    }
}

fn tau(mut x: f64) -> f64 {
    if x == 0.0 || x == 1.0 {
        return 0.0;
    }
    let (mut y, mut z) = (1.0, 1.0 - x);
    loop {
        x = x.sqrt();
        y *= 0.5;
        let next = z - (1.0 - x) * (1.0 - x) * y;
        if next == z {
            return z / 3.0;
        }
        z = next;
    }
}

fn sigma(mut x: f64) -> f64 {
    if x == 1.0 {
        return f64::INFINITY;
    }
    let (mut y, mut z) = (1.0, x);
    loop {
        x *= x;
        let next = z + x * y;
        if next == z {
            return z;
        }
        (y, z) = (y + y, next);
    }
}

fn pfadd<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    Work::update_with_args(request, |cell, request| {
        let found = cell.get_full()?;
        let (is_new, expiry) = (found.is_none(), found.map_or(Expiry::NEVER, |value| value.expiry));
        let mut sketch = found.map_or_else(|| Ok(HyperLogLog::new()), HyperLogLog::decode)?;
        let mut is_changed = is_new;
        for element in request.skip(2).iter() {
            let (register, value) = register_of(element);
            is_changed |= sketch.raise(register, value);
        }
        if is_changed {
            cell.put_with_event(EVENT, &sketch.into_bytes(), expiry)?;
        }
        Ok(Response::Integer(i64::from(is_changed)))
    })
}

/// Returns the union of the HyperLogLogs at all keys of the request.
fn union_of(tx: &Tx<'_>, keyspace: Keyspace, request: Request<'_>) -> Result<HyperLogLog, CommandError> {
    let mut merged = HyperLogLog::new();
    for key in request.skip(1).iter() {
        if let Some(value) = tx.get(keyspace, key)? {
            merged.merge(&HyperLogLog::decode(value)?);
        }
    }
    Ok(merged)
}

fn pfcount<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    if request.len() == 2 {
        return Work::read(request.arg(1), |found, reply| {
            reply.integer(found.map(HyperLogLog::decode).transpose()?.map_or(0, |sketch| sketch.estimate()));
            Ok(())
        });
    }
    let (keyspace, owned_request) = (ctx.keyspace(), OwnedRequest::new(request));
    let keys: Vec<&[u8]> = request.skip(1).iter().collect();
    Work::from_sources(ctx, keys, .., move |tx| {
        lift_engine_error(
            union_of(tx, keyspace, owned_request.request())
                .map(|merged| (Response::Integer(merged.estimate()), Vec::new())),
        )
    })
}

fn pfmerge<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let (keyspace, owned_request) = (ctx.keyspace(), OwnedRequest::new(request));
    let keys: Vec<&[u8]> = request.skip(1).iter().collect();
    let merge = move |tx: &mut Tx<'_>| {
        let (request, target) = (owned_request.request(), owned_request.request().arg(1));
        let merged = union_of(tx, keyspace, request)?;
        let expiry = tx.get(keyspace, target)?.map_or(Expiry::NEVER, |value| value.expiry);
        let mut cell = KeyCell::new(tx, keyspace, target, true);
        cell.put_with_event(EVENT, &merged.into_bytes(), expiry)?;
        Ok((Response::Ok, cell.into_notification().into_iter().collect()))
    };
    Work::from_sources(ctx, keys, .., move |tx| lift_engine_error(merge(tx)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoding_round_trips() {
        for elements in [0, 1, 5, 300, 2_000, 100_000] {
            let mut sketch = HyperLogLog::new();
            for n in 0..elements {
                let (register, value) = register_of(format!("element {n}").as_bytes());
                sketch.raise(register, value);
            }
            let registers: Vec<u8> = (0..REGISTERS).map(|register| sketch.get(register)).collect();
            let estimate = sketch.estimate();
            assert!((estimate - elements).abs() * 50 <= elements, "{estimate} of {elements}");
            let bytes = sketch.into_bytes();
            assert_eq!(bytes.len() == DENSE_LEN, elements >= 2_000, "{elements}: {}", bytes.len());
            let value = ValueRef {
                bytes: &bytes,
                kind: corering_engine::Kind::BYTES,
                expiry: Expiry::NEVER,
                version: corering_engine::CommitTs(1),
            };
            let read = HyperLogLog::decode(value).unwrap();
            assert!((0..REGISTERS).all(|register| read.get(register) == registers[register]));
        }
    }
}
