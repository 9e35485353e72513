//! PFDEBUG and PFSELFTEST: inspect a HyperLogLog and test the accuracy of its estimate.

use corering_exec::asker::Asker;
use corering_exec::cell::Answer;
use corering_exec::errors::CommandError;
use corering_exec::work::{Wanted, Work};
use corering_resp::{KeptRequest, Request};

use super::sketches::{EVENT, HEAD, NO_SKETCH, REGISTERS, Sketch, place};
use crate::args::string;
use crate::spec::{Access, Categories, Command, Flags, Group, Handler, Keys};

const fn row(name: &'static str, arity: i32, flags: Flags, handler: Handler) -> Command {
    Command::new(name, arity, Group::HyperLogLog, "2.8.9", handler)
        .flags(flags.or(Flags::ADMIN))
        .categories(Categories::HYPERLOGLOG)
        .complexity("N/A")
}

pub const COMMANDS: &[Command] = &[
    row("pfdebug", 3, Flags::WRITE.or(Flags::DENYOOM), Handler::Keys(pfdebug))
        .keys(&[Keys::one(2, Access::RW.or(Access::ACCESS))])
        .usage("(GETREG|DECODE|ENCODING|TODENSE) <key>")
        .summary("Inspects the registers and encoding of a HyperLogLog, or converts it to dense."),
    row("pfselftest", 1, Flags::NONE, Handler::Keys(pfselftest))
        .summary("Adds 100,000 elements to a HyperLogLog and checks that the estimate is within 2%."),
];

fn pfdebug<'a>(_: &Asker, request: Request<'a>) -> Wanted<'a> {
    let kept = KeptRequest::new(request);
    Work::update(request.arg(2), move |cell| {
        let value = cell.whole()?.ok_or(CommandError::fixed("ERR The specified key does not exist"))?;
        let (bytes, expiry) = (string(value)?.bytes.to_vec(), value.expiry);
        let sketch = Sketch::open(value)?;
        let is_sparse = bytes.get(4).ok_or(NO_SKETCH)? == &1;
        match kept.request().arg(1).to_ascii_lowercase().as_slice() {
            b"getreg" => {
                let mut reply = format!("*{REGISTERS}\r\n");
                (0..REGISTERS).for_each(|register| reply.push_str(&format!(":{}\r\n", sketch.get(register))));
                if is_sparse {
                    cell.put_as(EVENT, &sketch.into_dense(), expiry)?;
                }
                Ok(Answer::Raw(reply.into_bytes()))
            }
            b"decode" if !is_sparse => Err(CommandError::fixed("ERR HLL encoding is not sparse")),
            b"decode" => Ok(Answer::Bulk(decode(&bytes[HEAD..]).into_bytes())),
            b"encoding" => Ok(Answer::Raw(if is_sparse { b"+sparse\r\n".to_vec() } else { b"+dense\r\n".to_vec() })),
            b"todense" => {
                if is_sparse {
                    cell.put_as(EVENT, &sketch.into_dense(), expiry)?;
                }
                Ok(Answer::Integer(i64::from(is_sparse)))
            }
            other => Err(CommandError::bytes([b"ERR Unknown PFDEBUG subcommand '", other, b"'"].concat())),
        }
    })
}

/// Formats the opcodes of the sparse encoding: `z` and `Z` for runs of zeros, `v` for a value and
/// its run length.
fn decode(mut codes: &[u8]) -> String {
    let mut words = Vec::new();
    while let Some((code, rest)) = codes.split_first() {
        codes = rest;
        words.push(match (code >> 6, rest) {
            (0, _) => format!("z:{}", (code & 63) + 1),
            (1, [low, rest @ ..]) => {
                codes = rest;
                format!("Z:{}", (u32::from(code & 63) << 8 | u32::from(*low)) + 1)
            }
            _ => format!("v:{},{}", (code >> 2 & 31) + 1, (code & 3) + 1),
        });
    }
    words.join(" ")
}

const ELEMENTS: i64 = 100_000;

fn pfselftest<'a>(_: &Asker, _: Request<'a>) -> Wanted<'a> {
    let mut sketch = Sketch::new();
    for n in 0..ELEMENTS {
        let (register, value) = place(format!("element {n}").as_bytes());
        sketch.raise(register, value);
    }
    let estimate = sketch.estimate();
    if (estimate - ELEMENTS).abs() * 50 > ELEMENTS {
        return Err(CommandError::text(format!("TESTFAILED estimated {estimate} for {ELEMENTS} elements")));
    }
    Work::said(Answer::Ok)
}
