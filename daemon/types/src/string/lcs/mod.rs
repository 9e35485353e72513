//! LCS: the longest common subsequence of two strings.

mod compare;

use corering_engine::{Error, Kind};
use corering_exec::cell::Response;
use corering_exec::context::CommandContext;
use corering_exec::errors::CommandError;
use corering_exec::work::{Work, WorkResult};
use corering_resp::{Reply, Request};

use self::compare::Comparison;
use crate::args::integer;
use crate::spec::{Access, Categories, Command, CommandGroup, Flags, Handler, KeySpec};

pub const COMMANDS: &[Command] = &[Command::new("lcs", -3, CommandGroup::String, "7.0.0", Handler::Keys(lcs))
    .flags(Flags::READONLY)
    .categories(Categories::STRING)
    .keys(&[KeySpec { last: 1, ..KeySpec::one(1, Access::RO.or(Access::ACCESS)) }])
    .usage("<key1> <key2> [LEN] [IDX] [MINMATCHLEN <min-match-len>] [WITHMATCHLEN]")
    .complexity("O(N M) where N and M are the lengths of the strings")
    .summary("Returns the longest common subsequence of two strings, or its length or positions.")];

/// Maximum size of the table that Redis would allocate. It equals the maximum size of a string.
const TABLE_BYTES_MAX: usize = 512 << 20;

/// The options that select the form of the reply.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct LcsOptions {
    only_len: bool,
    indexes: bool,
    match_len_min: usize,
    with_match_len: bool,
}

impl LcsOptions {
    fn parse(args: Request<'_>) -> Result<LcsOptions, CommandError> {
        let mut options = LcsOptions { only_len: false, indexes: false, match_len_min: 0, with_match_len: false };
        let mut args = args.iter();
        while let Some(arg) = args.next() {
            match arg.to_ascii_lowercase().as_slice() {
                b"len" => options.only_len = true,
                b"idx" => options.indexes = true,
                b"withmatchlen" => options.with_match_len = true,
                b"minmatchlen" => {
                    let min_len = integer(args.next().ok_or(CommandError::SYNTAX)?)?;
                    options.match_len_min = usize::try_from(min_len).unwrap_or(0);
                }
                _ => return Err(CommandError::SYNTAX),
            }
        }
        if options.only_len && options.indexes {
            return Err(CommandError::fixed("ERR If you want both the length and indexes, please just use IDX."));
        }
        Ok(options)
    }

    fn compare<'a>(&self, a: &'a [u8], b: &'a [u8]) -> Result<Comparison<'a>, CommandError> {
        let bytes = (a.len() + 1).saturating_mul(b.len() + 1).saturating_mul(size_of::<u32>());
        if bytes > TABLE_BYTES_MAX {
            return Err(CommandError::fixed(
                "ERR Insufficient memory, transient memory for LCS exceeds proto-max-bulk-len",
            ));
        }
        let mut comparison = Comparison::new(a, b, !self.only_len);
        comparison.run();
        Ok(comparison)
    }

    fn reply(&self, comparison: &Comparison<'_>, a: &[u8], reply: &mut Reply<'_>) {
        if self.only_len {
            return reply.integer(comparison.len() as i64);
        }
        let mut matches = comparison.matches();
        if !self.indexes {
            let common: Vec<&[u8]> = matches.iter().rev().map(|matched| &a[matched.a.clone()]).collect();
            return reply.bulk(&common.concat());
        }
        matches.retain(|matched| matched.a.len() >= self.match_len_min);
        reply.map(2);
        reply.bulk(b"matches");
        reply.array(matches.len());
        for matched in matches {
            reply.array(2 + usize::from(self.with_match_len));
            for range in [&matched.a, &matched.b] {
                reply.array(2);
                reply.integer(range.start as i64);
                reply.integer(range.end as i64 - 1);
            }
            if self.with_match_len {
                reply.integer(matched.a.len() as i64);
            }
        }
        reply.bulk(b"len");
        reply.integer(comparison.len() as i64);
    }
}

/// Returns a key's string, or an empty string if the key does not exist.
fn string_or_empty(found: Option<(Kind, &[u8])>) -> Result<Vec<u8>, CommandError> {
    match found {
        None => Ok(Vec::new()),
        Some((Kind::BYTES, bytes)) => Ok(bytes.to_vec()),
        Some(_) => Err(CommandError::fixed("ERR The specified keys must contain string values")),
    }
}

fn lcs<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let (keyspace, form) = (ctx.keyspace(), ctx.form());
    // Errors about the keys take precedence over errors about the options.
    let options = LcsOptions::parse(request.skip(3));
    let owned_keys = [request.arg(1).to_vec(), request.arg(2).to_vec()];
    Work::from_sources(ctx, vec![request.arg(1), request.arg(2)], .., move |tx| {
        let read_string =
            |key| Ok::<_, Error>(string_or_empty(tx.get(keyspace, key)?.map(|value| (value.kind, value.bytes))));
        let (a, b) = (read_string(&owned_keys[0])?, read_string(&owned_keys[1])?);
        let compare = || {
            let (a, b, options) = (a?, b?, options.clone()?);
            let comparison = options.compare(&a, &b)?;
            let mut bytes = Vec::new();
            options.reply(&comparison, &a, &mut Reply::new(&mut bytes, form));
            Ok(Response::Raw(bytes))
        };
        Ok((compare().unwrap_or_else(Response::Failed), Vec::new()))
    })
}
