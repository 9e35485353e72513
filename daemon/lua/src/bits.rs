//! Redis's Lua library `bit` (BitOp 1.0): bitwise operations on signed 32-bit integers.

use super::arguments::Arguments;
use super::owned_value::OwnedValue;

pub const NAMES: &[&str] =
    &["tobit", "bnot", "band", "bor", "bxor", "lshift", "rshift", "arshift", "rol", "ror", "bswap", "tohex"];

/// Returns the low 32 bits of the nearest integer, even if it is out of range. Adding the constant
/// moves them to the low end of the mantissa.
fn low_bits(number: f64) -> u32 {
    (number + 6_755_399_441_055_744.0).to_bits() as u32
}

pub fn run(args: &Arguments) -> Result<Vec<OwnedValue>, String> {
    let first = low_bits(args.number(0)?);
    let operands = || (1..args.items.len()).map(|index| args.number(index).map(low_bits));
    let shift = || args.number(1).map(|shift| low_bits(shift) & 31);
    let result = match args.name {
        "tobit" => first,
        "bnot" => !first,
        "bswap" => first.swap_bytes(),
        "band" => operands().try_fold(first, |acc, operand| operand.map(|operand| acc & operand))?,
        "bor" => operands().try_fold(first, |acc, operand| operand.map(|operand| acc | operand))?,
        "bxor" => operands().try_fold(first, |acc, operand| operand.map(|operand| acc ^ operand))?,
        "lshift" => first << shift()?,
        "rshift" => first >> shift()?,
        "arshift" => ((first as i32) >> shift()?) as u32,
        "rol" => first.rotate_left(shift()?),
        "ror" => first.rotate_right(shift()?),
        _ => return to_hex(first, args),
    };
    Ok(vec![OwnedValue::Number(f64::from(result as i32))])
}

/// The second argument is the number of digits, at most eight. A negative one selects upper case.
fn to_hex(number: u32, args: &Arguments) -> Result<Vec<OwnedValue>, String> {
    let width = if args.is_present(1) { low_bits(args.number(1)?) as i32 } else { 8 };
    let digits = width.unsigned_abs().min(8) as usize;
    let text = if width < 0 { format!("{number:08X}") } else { format!("{number:08x}") };
    Ok(vec![OwnedValue::text(&text.as_bytes()[8 - digits..])])
}
