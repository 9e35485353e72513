//! PFDEBUG and PFSELFTEST: inspect a HyperLogLog and test the accuracy of its estimate.

use corering_exec::cell::Response;
use corering_exec::context::CommandContext;
use corering_exec::errors::CommandError;
use corering_exec::work::{Work, WorkResult};
use corering_resp::{OwnedRequest, Request};

use super::hyperloglog::{EVENT, HEADER_LEN, HyperLogLog, NOT_A_HYPERLOGLOG, REGISTERS, register_of};
use crate::args::require_string;
use crate::spec::{Access, Categories, Command, CommandGroup, Flags, Handler, KeySpec};

const fn row(name: &'static str, arity: i32, flags: Flags, handler: Handler) -> Command {
    Command::new(name, arity, CommandGroup::HyperLogLog, "2.8.9", handler)
        .flags(flags.or(Flags::ADMIN))
        .categories(Categories::HYPERLOGLOG)
        .complexity("N/A")
}

pub const COMMANDS: &[Command] = &[
    row("pfdebug", 3, Flags::WRITE.or(Flags::DENYOOM), Handler::Keys(pfdebug))
        .keys(&[KeySpec::one(2, Access::RW.or(Access::ACCESS))])
        .usage("(GETREG|DECODE|ENCODING|TODENSE) <key>")
        .summary("Inspects the registers and encoding of a HyperLogLog, or converts it to dense."),
    row("pfselftest", 1, Flags::NONE, Handler::Keys(pfselftest))
        .summary("Adds 100,000 elements to a HyperLogLog and checks that the estimate is within 2%."),
];

fn pfdebug<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let owned_request = OwnedRequest::new(request);
    Work::update(request.arg(2), move |cell| {
        let value = cell.get_full()?.ok_or(CommandError::fixed("ERR The specified key does not exist"))?;
        let (bytes, expiry) = (require_string(value)?.bytes.to_vec(), value.expiry);
        let sketch = HyperLogLog::decode(value)?;
        let is_sparse = bytes.get(4).ok_or(NOT_A_HYPERLOGLOG)? == &1;
        match owned_request.request().arg(1).to_ascii_lowercase().as_slice() {
            b"getreg" => {
                let mut reply = format!("*{REGISTERS}\r\n");
                (0..REGISTERS).for_each(|register| reply.push_str(&format!(":{}\r\n", sketch.get(register))));
                if is_sparse {
                    cell.put_with_event(EVENT, &sketch.into_dense(), expiry)?;
                }
                Ok(Response::Raw(reply.into_bytes()))
            }
            b"decode" if !is_sparse => Err(CommandError::fixed("ERR HLL encoding is not sparse")),
            b"decode" => Ok(Response::Bulk(format_opcodes(&bytes[HEADER_LEN..]).into_bytes())),
            b"encoding" => Ok(Response::Raw(if is_sparse { b"+sparse\r\n".to_vec() } else { b"+dense\r\n".to_vec() })),
            b"todense" => {
                if is_sparse {
                    cell.put_with_event(EVENT, &sketch.into_dense(), expiry)?;
                }
                Ok(Response::Integer(i64::from(is_sparse)))
            }
            other => Err(CommandError::bytes([b"ERR Unknown PFDEBUG subcommand '", other, b"'"].concat())),
        }
    })
}

/// Formats the opcodes of the sparse encoding: `z` and `Z` for runs of zeros, `v` for a value and
/// its run length.
fn format_opcodes(mut opcodes: &[u8]) -> String {
    let mut words = Vec::new();
    while let Some((opcode, rest)) = opcodes.split_first() {
        opcodes = rest;
        words.push(match (opcode >> 6, rest) {
            (0, _) => format!("z:{}", (opcode & 63) + 1),
            (1, [low, rest @ ..]) => {
                opcodes = rest;
                format!("Z:{}", (u32::from(opcode & 63) << 8 | u32::from(*low)) + 1)
            }
            _ => format!("v:{},{}", (opcode >> 2 & 31) + 1, (opcode & 3) + 1),
        });
    }
    words.join(" ")
}

const ELEMENTS: i64 = 100_000;

fn pfselftest<'a>(_: &CommandContext, _: Request<'a>) -> WorkResult<'a> {
    let mut sketch = HyperLogLog::new();
    for n in 0..ELEMENTS {
        let (register, value) = register_of(format!("element {n}").as_bytes());
        sketch.raise(register, value);
    }
    let estimate = sketch.estimate();
    if (estimate - ELEMENTS).abs() * 50 > ELEMENTS {
        return Err(CommandError::text(format!("TESTFAILED estimated {estimate} for {ELEMENTS} elements")));
    }
    Work::respond(Response::Ok)
}
