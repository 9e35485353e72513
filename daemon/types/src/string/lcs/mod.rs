//! LCS: the longest common subsequence of two strings.

mod compare;

use corering_engine::{Error, Kind};
use corering_exec::asker::Asker;
use corering_exec::cell::Answer;
use corering_exec::errors::CommandError;
use corering_exec::work::{Wanted, Work};
use corering_resp::{Reply, Request};

use self::compare::Comparison;
use crate::args::integer;
use crate::spec::{Access, Categories, Command, Flags, Group, Handler, Keys};

pub const COMMANDS: &[Command] = &[Command::new("lcs", -3, Group::String, "7.0.0", Handler::Keys(lcs))
    .flags(Flags::READONLY)
    .categories(Categories::STRING)
    .keys(&[Keys { last: 1, ..Keys::one(1, Access::RO.or(Access::ACCESS)) }])
    .usage("<key1> <key2> [LEN] [IDX] [MINMATCHLEN <min-match-len>] [WITHMATCHLEN]")
    .complexity("O(N M) where N and M are the lengths of the strings")
    .summary("Returns the longest common subsequence of two strings, or its length or positions.")];

/// Maximum size of the table that Redis would allocate. It equals the maximum size of a string.
const TABLE_BYTES_MAX: usize = 512 << 20;

/// The options that select the form of the reply.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Options {
    only_len: bool,
    indexes: bool,
    match_len_min: usize,
    with_match_len: bool,
}

impl Options {
    fn parse(words: Request<'_>) -> Result<Options, CommandError> {
        let mut options = Options { only_len: false, indexes: false, match_len_min: 0, with_match_len: false };
        let mut words = words.iter();
        while let Some(word) = words.next() {
            match word.to_ascii_lowercase().as_slice() {
                b"len" => options.only_len = true,
                b"idx" => options.indexes = true,
                b"withmatchlen" => options.with_match_len = true,
                b"minmatchlen" => {
                    let least = integer(words.next().ok_or(CommandError::SYNTAX)?)?;
                    options.match_len_min = usize::try_from(least).unwrap_or(0);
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

    fn reply(&self, done: &Comparison<'_>, a: &[u8], reply: &mut Reply<'_>) {
        if self.only_len {
            return reply.integer(done.len() as i64);
        }
        let mut matches = done.matches();
        if !self.indexes {
            let common: Vec<&[u8]> = matches.iter().rev().map(|one| &a[one.a.clone()]).collect();
            return reply.bulk(&common.concat());
        }
        matches.retain(|one| one.a.len() >= self.match_len_min);
        reply.map(2);
        reply.bulk(b"matches");
        reply.array(matches.len());
        for one in matches {
            reply.array(2 + usize::from(self.with_match_len));
            for places in [&one.a, &one.b] {
                reply.array(2);
                reply.integer(places.start as i64);
                reply.integer(places.end as i64 - 1);
            }
            if self.with_match_len {
                reply.integer(one.a.len() as i64);
            }
        }
        reply.bulk(b"len");
        reply.integer(done.len() as i64);
    }
}

/// Returns a key's string, or an empty string if the key does not exist.
fn string(found: Option<(Kind, &[u8])>) -> Result<Vec<u8>, CommandError> {
    match found {
        None => Ok(Vec::new()),
        Some((Kind::BYTES, bytes)) => Ok(bytes.to_vec()),
        Some(_) => Err(CommandError::fixed("ERR The specified keys must contain string values")),
    }
}

fn lcs<'a>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
    let (keyspace, form) = (asker.keyspace(), asker.form());
    // Errors about the keys take precedence over errors about the options.
    let options = Options::parse(request.skip(3));
    let own = [request.arg(1).to_vec(), request.arg(2).to_vec()];
    Work::step(vec![request.arg(1), request.arg(2)], 0, move |tx| {
        let look = |key| Ok::<_, Error>(string(tx.get(keyspace, key)?.map(|value| (value.kind, value.bytes))));
        let (a, b) = (look(&own[0])?, look(&own[1])?);
        let compare = || {
            let (a, b, options) = (a?, b?, options.clone()?);
            let comparison = options.compare(&a, &b)?;
            let mut bytes = Vec::new();
            options.reply(&comparison, &a, &mut Reply::new(&mut bytes, form));
            Ok(Answer::Raw(bytes))
        };
        Ok((compare().unwrap_or_else(Answer::Failed), Vec::new()))
    })
}
