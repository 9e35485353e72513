//! Bitmap commands. Bit offsets start at the most significant bit of the first byte.

use std::collections::BTreeMap;

use corering_engine::{Bytes, Kind, VALUE_LEN_MAX};
use corering_exec::cell::Response;
use corering_exec::context::CommandContext;
use corering_exec::errors::CommandError;
use corering_exec::events::Event as KeyEvent;
use corering_exec::operation::Notification;
use corering_exec::work::{Work, WorkResult, set_all};
use corering_resp::{OwnedRequest, Reply, Request};

use crate::args::integer;
use crate::spec::{Access, Categories, Command, CommandGroup, Flags, Handler, KeySpec};

const READ: Flags = Flags::READONLY;
const WRITE: Flags = Flags::WRITE.or(Flags::DENYOOM);

const fn row(name: &'static str, arity: i32, since: &'static str, flags: Flags, handler: Handler) -> Command {
    Command::new(name, arity, CommandGroup::Bitmap, since, handler).flags(flags).categories(Categories::BITMAP)
}

const GET: &[KeySpec] = &[KeySpec::one(1, Access::RO.or(Access::ACCESS))];
const PUT: Access = Access::RW.or(Access::ACCESS).or(Access::UPDATE);
const LINEAR: &str = "O(N) where N is the length of the string";

pub const COMMANDS: &[Command] = &[
    row("setbit", 4, "2.2.0", WRITE, Handler::Batchable(setbit))
        .keys(&[KeySpec::one(1, PUT)])
        .complexity(LINEAR)
        .summary("Sets or clears a bit and returns its previous value."),
    row("getbit", 3, "2.2.0", READ.or(Flags::FAST), Handler::Batchable(getbit)).keys(GET).summary("Returns the bit at an offset."),
    row("bitcount", -2, "2.6.0", READ, Handler::Keys(bitcount))
        .keys(GET)
        .usage("<key> [<start> [<end> [BYTE | BIT]]]")
        .differs("`<end>` may be left out, as in Valkey.")
        .complexity(LINEAR)
        .summary("Counts the bits that are set."),
    row("bitpos", -3, "2.8.7", READ, Handler::Keys(bitpos))
        .keys(GET)
        .usage("<key> <bit> [<start> [<end> [BYTE | BIT]]]")
        .complexity(LINEAR)
        .summary("Returns the offset of the first bit that has the given value."),
    row("bitop", -4, "2.6.0", WRITE, Handler::Keys(bitop))
        .keys(&[
            KeySpec::one(2, Access::OW.or(Access::UPDATE)),
            KeySpec { first: 3, ..KeySpec::all(1, Access::RO.or(Access::ACCESS)) },
        ])
        .usage("AND | OR | XOR | NOT | DIFF | DIFF1 | ANDOR | ONE <destkey> <key> [<key> ...]")
        .complexity("O(N) where N is the total length of all strings")
        .summary("Stores the result of a bitwise operation on several strings."),
    row("bitfield", -2, "3.2.0", WRITE, Handler::Keys(bitfield))
        .keys(&[KeySpec::one(1, PUT.or(Access::VARIABLE))
            .noted("This command allows both access and modification of the key")])
        .usage("<key> [GET <type> <offset> | [OVERFLOW WRAP | SAT | FAIL] SET <type> <offset> <value> | INCRBY <type> <offset> <increment> ...]")
        .complexity("O(N) where N is the length of the string, once for all subcommands")
        .summary("Reads, writes and increments integers of any width within a string."),
    row("bitfield_ro", -2, "6.0.0", READ.or(Flags::FAST), Handler::Keys(bitfield_ro))
        .keys(GET)
        .usage("<key> [GET <type> <offset> ...]")
        .summary("Reads integers of any width within a string."),
];

const INVALID_OFFSET: CommandError = CommandError::fixed("ERR bit offset is not an integer or out of range");
const INVALID_BIT: CommandError = CommandError::fixed("ERR bit is not an integer or out of range");

/// Parses a bit offset. If `width` is given, `#N` is the offset of the Nth integer of that width.
fn parse_offset(text: &[u8], width: Option<u32>, max_bytes: u64) -> Result<u64, CommandError> {
    let (text, scale) = match (text, width) {
        ([b'#', rest @ ..], Some(width)) => (rest, u64::from(width)),
        _ => (text, 1),
    };
    let at = integer(text).ok().and_then(|at| u64::try_from(at).ok()).and_then(|at| at.checked_mul(scale));
    at.filter(|at| at >> 3 < max_bytes).ok_or(INVALID_OFFSET)
}

fn bit(bytes: &[u8], at: u64) -> bool {
    usize::try_from(at >> 3).ok().and_then(|byte| bytes.get(byte)).is_some_and(|byte| byte >> (7 - (at & 7)) & 1 == 1)
}

fn set_bit(bytes: &mut [u8], at: u64, on: bool) {
    if let Some(byte) = usize::try_from(at >> 3).ok().and_then(|byte| bytes.get_mut(byte)) {
        let mask = 1 << (7 - (at & 7));
        *byte = if on { *byte | mask } else { *byte & !mask };
    }
}

/// Reads the bytes that contain `bits` bits starting at `at`, padded with zeros past the end of the
/// string.
fn read_window(string: &Bytes<'_>, at: u64, bits: u32) -> Result<Vec<u8>, CommandError> {
    let range = byte_range(&(at..at + u64::from(bits)));
    let mut bytes = string.read(range.clone())?.into_owned();
    bytes.resize(range.len(), 0);
    Ok(bytes)
}

fn byte_range(bits: &std::ops::Range<u64>) -> std::ops::Range<usize> {
    (bits.start / 8) as usize..bits.end.div_ceil(8) as usize
}

/// Returns whether the string must grow to hold `bits` bits.
fn is_too_short(string: &Bytes<'_>, bits: u64) -> Result<bool, CommandError> {
    let len = bits.div_ceil(8);
    if len > VALUE_LEN_MAX as u64 {
        return Err(CommandError::too_long(len, VALUE_LEN_MAX as u64));
    }
    Ok((string.len() as u64) < len)
}

/// A long range is read in chunks of this many bits.
const CHUNK_BITS: u64 = 8 << 16;

/// Splits a range of bits into chunks.
fn chunks(bits: std::ops::Range<u64>) -> impl Iterator<Item = std::ops::Range<u64>> {
    bits.clone().step_by(CHUNK_BITS as usize).map(move |start| start..bits.end.min(start + CHUNK_BITS))
}

const SET_BIT: KeyEvent = KeyEvent::Collection { name: "setbit", class: '$' };

fn setbit<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    parse_offset(request.arg(2), None, ctx.settings().proto_max_bulk_len)?;
    if !matches!(request.arg(3), b"0" | b"1") {
        return Err(INVALID_BIT);
    }
    Work::update_with_args(request, |cell, request| {
        let (at, on) = (parse_offset(request.arg(2), None, u64::MAX)?, request.arg(3) == b"1");
        let string = cell.found()?.string()?;
        let mut byte = read_window(&string, at, 1)?;
        let previous = bit(&byte, at % 8);
        if is_too_short(&string, at + 1)? || previous != on {
            set_bit(&mut byte, at % 8, on);
            cell.patch(SET_BIT, &[((at / 8) as usize, &byte)])?;
        }
        Ok(Response::Integer(i64::from(previous)))
    })
}

fn getbit<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let at = parse_offset(request.arg(2), None, ctx.settings().proto_max_bulk_len)?;
    Work::inspect(request.arg(1), move |found, reply| {
        reply.integer(i64::from(bit(&read_window(&found.string()?, at, 1)?, at % 8)));
        Ok(())
    })
}

/// The range argument of BITCOUNT and BITPOS. Both bounds are inclusive, and count from the end of
/// the string if negative.
#[derive(Clone, Copy)]
struct BitRange {
    start: i64,
    end: Option<i64>,
    /// Number of bits per position: 8 for BYTE, 1 for BIT.
    unit: u64,
}

impl BitRange {
    /// `[start [end [BYTE | BIT]]]`. BITPOS reports a wrong unit before a wrong end, BITCOUNT after
    /// it.
    fn parse(args: Request<'_>, checks_unit_first: bool) -> Result<BitRange, CommandError> {
        if args.len() > 3 {
            return Err(CommandError::SYNTAX);
        }
        let start = args.get(0).map_or(Ok(0), integer)?;
        let end = args.get(1).map(integer).transpose();
        let unit = match args.get(2).map(<[u8]>::to_ascii_lowercase).as_deref() {
            None | Some(b"byte") => 8,
            Some(b"bit") => 1,
            Some(_) => return Err(end.err().filter(|_| !checks_unit_first).unwrap_or(CommandError::SYNTAX)),
        };
        Ok(BitRange { start, end: end?, unit })
    }

    /// Returns the range in bits, for a string of `len` bytes.
    fn bits(self, len: usize) -> std::ops::Range<u64> {
        let count = (len as u64 * 8 / self.unit) as i64;
        let resolve = |at: i64| if at < 0 { at.saturating_add(count).max(0) } else { at };
        let (start, end) = (resolve(self.start), resolve(self.end.unwrap_or(-1)).min(count - 1));
        if start > end { 0..0 } else { start as u64 * self.unit..(end as u64 + 1) * self.unit }
    }
}

/// Yields the bytes that a bit range touches. Bits of the first and last byte that are outside the
/// range are taken from `outside`.
fn masked(bytes: &[u8], bits: &std::ops::Range<u64>, outside: u8) -> impl Iterator<Item = u8> {
    let (head, tail) = (0xffu8 >> (bits.start % 8), 0xffu8.checked_shl(((8 - bits.end % 8) % 8) as u32).unwrap_or(0));
    let len = bytes.len();
    bytes.iter().enumerate().map(move |(i, byte)| {
        let mask = if i == 0 { head } else { 0xff } & if i + 1 == len { tail } else { 0xff };
        byte & mask | outside & !mask
    })
}

fn bitcount<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let range = BitRange::parse(request.skip(2), false)?;
    // Two negative bounds in reverse order select nothing, even if both lie before the string.
    // BITPOS differs here.
    let is_reversed = range.start < 0 && range.end.is_some_and(|end| end < range.start);
    Work::inspect(request.arg(1), move |found, reply| {
        let bytes = found.string()?;
        let bits = if is_reversed { 0..0 } else { range.bits(bytes.len()) };
        let mut ones = 0;
        for chunk in chunks(bits) {
            ones += masked(&bytes.read(byte_range(&chunk))?, &chunk, 0).map(u8::count_ones).sum::<u32>() as i64;
        }
        reply.integer(ones);
        Ok(())
    })
}

fn bitpos<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let on = match integer(request.arg(2))? {
        0 => false,
        1 => true,
        _ => return Err(CommandError::fixed("ERR The bit argument must be 1 or 0.")),
    };
    let range = BitRange::parse(request.skip(3), true)?;
    Work::inspect(request.arg(1), move |found, reply| {
        if found.value.is_none() {
            // A missing key is treated as an infinite string of zeros.
            reply.integer(if on { -1 } else { 0 });
            return Ok(());
        }
        let bytes = found.string()?;
        let bits = range.bits(bytes.len());
        let skipped = if on { 0 } else { 0xff };
        for chunk in chunks(bits.clone()) {
            let read = bytes.read(byte_range(&chunk))?;
            if let Some((at, byte)) = masked(&read, &chunk, skipped).enumerate().find(|(_, byte)| *byte != skipped) {
                let within = if on { byte.leading_zeros() } else { byte.leading_ones() };
                reply.integer((chunk.start / 8 * 8) as i64 + at as i64 * 8 + i64::from(within));
                return Ok(());
            }
        }
        // Without an explicit end, the string is treated as if followed by zeros.
        reply.integer(if !on && range.end.is_none() && !bits.is_empty() { bytes.len() as i64 * 8 } else { -1 });
        Ok(())
    })
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum BitOp {
    And,
    Or,
    Xor,
    Not,
    /// Set in the first source and in no other.
    Diff,
    /// Set in another source, but not in the first.
    Diff1,
    /// Set in the first source and in another.
    AndOr,
    /// Set in exactly one source.
    One,
}

impl BitOp {
    /// The result is as long as the longest source; the others are padded with zeros.
    fn apply(self, first: &[u8], others: &[&[u8]]) -> Vec<u8> {
        let len = others.iter().map(|source| source.len()).fold(first.len(), usize::max);
        let merge = |into: &mut [u8], source: &[u8], f: fn(u8, u8) -> u8| {
            let padded = source.iter().copied().chain(std::iter::repeat(0));
            into.iter_mut().zip(padded).for_each(|(byte, other)| *byte = f(*byte, other));
        };
        let fold = |start: &[u8], f| {
            let mut result = start.to_vec();
            result.resize(len, 0);
            others.iter().for_each(|source| merge(&mut result, source, f));
            result
        };
        let with_any_other = |f| {
            let mut result = fold(&[], |a, b| a | b);
            merge(&mut result, first, f);
            result
        };
        match self {
            BitOp::And => fold(first, |a, b| a & b),
            BitOp::Or => fold(first, |a, b| a | b),
            BitOp::Xor => fold(first, |a, b| a ^ b),
            BitOp::Not => first.iter().map(|byte| !byte).collect(),
            BitOp::Diff => with_any_other(|other, first| first & !other),
            BitOp::Diff1 => with_any_other(|other, first| other & !first),
            BitOp::AndOr => with_any_other(|other, first| first & other),
            BitOp::One => {
                let (mut once, mut again) = (vec![0; len], vec![0; len]);
                for source in others.iter().chain([&first]) {
                    for ((once, again), byte) in once.iter_mut().zip(&mut again).zip(*source) {
                        *again |= *once & byte;
                        *once |= byte;
                    }
                }
                merge(&mut once, &again, |once, again| once & !again);
                once
            }
        }
    }
}

fn bitop<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let op = match request.arg(1).to_ascii_lowercase().as_slice() {
        b"and" => BitOp::And,
        b"or" => BitOp::Or,
        b"xor" => BitOp::Xor,
        b"not" => BitOp::Not,
        b"diff" => BitOp::Diff,
        b"diff1" => BitOp::Diff1,
        b"andor" => BitOp::AndOr,
        b"one" => BitOp::One,
        _ => return Err(CommandError::SYNTAX),
    };
    if op == BitOp::Not && request.len() != 4 {
        return Err(CommandError::fixed("ERR BITOP NOT must be called with a single source key."));
    }
    if matches!(op, BitOp::Diff | BitOp::Diff1 | BitOp::AndOr) && request.len() < 5 {
        let name = String::from_utf8_lossy(request.arg(1)).to_ascii_uppercase();
        return Err(CommandError::text(format!("ERR BITOP {name} must be called with at least two source keys.")));
    }
    let (keyspace, owned_request) = (ctx.keyspace(), OwnedRequest::new(request));
    let keys: Vec<&[u8]> = request.skip(2).iter().collect();
    Work::from_sources(ctx, keys, 1.., move |tx| {
        let request = owned_request.request();
        let target = request.arg(2);
        let mut sources = Vec::new();
        for key in request.skip(3).iter() {
            match tx.get(keyspace, key)? {
                Some(value) if value.kind != Kind::BYTES => {
                    return Ok((Response::Failed(CommandError::WRONG_TYPE), Vec::new()));
                }
                found => sources.push(found.map_or(&[][..], |value| value.bytes)),
            }
        }
        let result = op.apply(sources[0], &sources[1..]);
        let len = result.len();
        let notifications = if len > 0 {
            set_all(tx, keyspace, [(target, &result[..])], true)?
        } else if tx.stored(keyspace, target)?.is_some() {
            tx.delete(keyspace, target)?;
            vec![Notification::single_event(keyspace, target, KeyEvent::Del)]
        } else {
            tx.revoke_refill(keyspace, target);
            Vec::new()
        };
        Ok((Response::Integer(len as i64), notifications))
    })
}

// -- BITFIELD

#[derive(Clone, Copy, PartialEq, Eq)]
enum Overflow {
    Wrap,
    Saturate,
    Fail,
}

/// An integer type, such as `i16` or `u8`.
#[derive(Clone, Copy)]
struct IntType {
    signed: bool,
    bits: u32,
}

impl IntType {
    fn parse(text: &[u8]) -> Result<IntType, CommandError> {
        let invalid = CommandError::fixed(
            "ERR Invalid bitfield type. Use something like i16 u8. Note that u64 is not supported but i64 is.",
        );
        let (signed, rest) = match text {
            [b'i', rest @ ..] => (true, rest),
            [b'u', rest @ ..] => (false, rest),
            _ => return Err(invalid),
        };
        let max = if signed { 64 } else { 63 };
        let bits = integer(rest).ok().and_then(|bits| u32::try_from(bits).ok());
        bits.filter(|bits| (1..=max).contains(bits)).map(|bits| IntType { signed, bits }).ok_or(invalid)
    }

    fn get(self, bytes: &[u8], at: u64) -> i128 {
        let raw = (0..u64::from(self.bits)).fold(0u64, |raw, i| raw << 1 | u64::from(bit(bytes, at + i)));
        self.truncate(i128::from(raw))
    }

    /// Truncates a number to this width, and sign-extends it if the type is signed.
    fn truncate(self, number: i128) -> i128 {
        let low = number & ((1 << self.bits) - 1);
        if self.signed && low >> (self.bits - 1) == 1 { low - (1 << self.bits) } else { low }
    }

    fn put(self, bytes: &mut [u8], at: u64, number: i128) {
        for i in 0..u64::from(self.bits) {
            set_bit(bytes, at + i, number >> (u64::from(self.bits) - 1 - i) & 1 == 1);
        }
    }

    /// Applies the overflow policy. Returns `None` if the number does not fit and the policy is
    /// FAIL.
    fn apply_overflow(self, number: i128, overflow: Overflow) -> Option<i128> {
        let (min, max) =
            if self.signed { (-(1 << (self.bits - 1)), (1 << (self.bits - 1)) - 1) } else { (0, (1 << self.bits) - 1) };
        match overflow {
            _ if (min..=max).contains(&number) => Some(number),
            Overflow::Wrap => Some(self.truncate(number)),
            Overflow::Saturate => Some(number.clamp(min, max)),
            Overflow::Fail => None,
        }
    }
}

#[derive(Clone, Copy)]
enum FieldOp {
    Get,
    Set(i64, Overflow),
    Add(i64, Overflow),
}

struct Subcommand {
    width: IntType,
    at: u64,
    op: FieldOp,
}

fn parse_subcommands(
    mut args: Request<'_>,
    max_bulk: u64,
    is_read_only: bool,
) -> Result<Vec<Subcommand>, CommandError> {
    let (mut fields, mut overflow) = (Vec::new(), Overflow::Wrap);
    while !args.is_empty() {
        let name = args.arg(0).to_ascii_lowercase();
        let len = match name.as_slice() {
            b"get" if args.len() >= 3 => 3,
            b"set" | b"incrby" if args.len() >= 4 => 4,
            b"overflow" if args.len() >= 2 => {
                overflow = match args.arg(1).to_ascii_lowercase().as_slice() {
                    b"wrap" => Overflow::Wrap,
                    b"sat" => Overflow::Saturate,
                    b"fail" => Overflow::Fail,
                    _ => return Err(CommandError::fixed("ERR Invalid OVERFLOW type specified")),
                };
                args = args.skip(2);
                continue;
            }
            _ => return Err(CommandError::SYNTAX),
        };
        let width = IntType::parse(args.arg(1))?;
        let at = parse_offset(args.arg(2), Some(width.bits), max_bulk)?;
        let op = match name.as_slice() {
            b"get" => FieldOp::Get,
            _ if is_read_only => {
                return Err(CommandError::fixed("ERR BITFIELD_RO only supports the GET subcommand"));
            }
            b"set" => FieldOp::Set(integer(args.arg(3))?, overflow),
            _ => FieldOp::Add(integer(args.arg(3))?, overflow),
        };
        fields.push(Subcommand { width, at, op });
        args = args.skip(len);
    }
    Ok(fields)
}

/// Runs the subcommands in order and writes their replies. Returns the changed bytes by offset.
fn run_subcommands(
    fields: &[Subcommand],
    string: &Bytes<'_>,
    reply: &mut Reply<'_>,
) -> Result<BTreeMap<usize, u8>, CommandError> {
    let mut changed = BTreeMap::new();
    reply.array(fields.len());
    for Subcommand { width, at, op } in fields {
        let (first, mut bytes) = ((at / 8) as usize, read_window(string, *at, width.bits)?);
        changed.range(first..first + bytes.len()).for_each(|(at, byte): (&usize, _)| bytes[at - first] = *byte);
        let before = width.get(&bytes, at % 8);
        let (next, replies_with_new) = match *op {
            FieldOp::Get => (Some(before), false),
            // For an unsigned type, a negative number is reinterpreted as unsigned.
            FieldOp::Set(value, overflow) if width.signed => (width.apply_overflow(i128::from(value), overflow), false),
            FieldOp::Set(value, overflow) => (width.apply_overflow(i128::from(value as u64), overflow), false),
            FieldOp::Add(by, overflow) => (width.apply_overflow(before + i128::from(by), overflow), true),
        };
        let Some(next) = next else {
            reply.null();
            continue;
        };
        reply.integer(if replies_with_new { next } else { before } as i64);
        if next != before {
            width.put(&mut bytes, at % 8, next);
            changed.extend((first..).zip(bytes));
        }
    }
    Ok(changed)
}

fn read_fields(key: &[u8], fields: Vec<Subcommand>) -> WorkResult<'_> {
    Work::inspect(key, move |found, reply| run_subcommands(&fields, &found.string()?, reply).map(drop))
}

fn bitfield<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let fields = parse_subcommands(request.skip(2), ctx.settings().proto_max_bulk_len, false)?;
    let written = fields.iter().filter(|field| !matches!(field.op, FieldOp::Get));
    let Some(end) = written.map(|field| field.at + u64::from(field.width.bits)).max() else {
        return read_fields(request.arg(1), fields);
    };
    let form = ctx.form();
    Work::update(request.arg(1), move |cell| {
        let (string, mut encoded) = (cell.found()?.string()?, Vec::new());
        let mut changed = run_subcommands(&fields, &string, &mut Reply::new(&mut encoded, form))?;
        // As in Redis, the string grows even if the write failed with an overflow.
        if is_too_short(&string, end)? {
            changed.entry(((end - 1) / 8) as usize).or_insert(0);
        }
        if !changed.is_empty() {
            let parts: Vec<_> = changed.iter().map(|(at, byte)| (*at, std::slice::from_ref(byte))).collect();
            cell.patch(SET_BIT, &parts)?;
        }
        Ok(Response::Raw(encoded))
    })
}

fn bitfield_ro<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let fields = parse_subcommands(request.skip(2), ctx.settings().proto_max_bulk_len, true)?;
    read_fields(request.arg(1), fields)
}
