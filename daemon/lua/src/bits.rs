//! Redis's Lua library `bit` (BitOp 1.0): bitwise operations on signed 32-bit integers.

use super::arguments::Arguments;
use super::plain::Plain;

pub const NAMES: &[&str] =
    &["tobit", "bnot", "band", "bor", "bxor", "lshift", "rshift", "arshift", "rol", "ror", "bswap", "tohex"];

/// Returns the low 32 bits of the nearest integer, even if it is out of range. Adding the constant
/// moves them to the low end of the mantissa.
fn bits(number: f64) -> u32 {
    (number + 6_755_399_441_055_744.0).to_bits() as u32
}

pub fn run(args: &Arguments) -> Result<Vec<Plain>, String> {
    let first = bits(args.number(0)?);
    let others = || (1..args.items.len()).map(|at| args.number(at).map(bits));
    let by = || args.number(1).map(|by| bits(by) & 31);
    let made = match args.name {
        "tobit" => first,
        "bnot" => !first,
        "bswap" => first.swap_bytes(),
        "band" => others().try_fold(first, |all, one| one.map(|one| all & one))?,
        "bor" => others().try_fold(first, |all, one| one.map(|one| all | one))?,
        "bxor" => others().try_fold(first, |all, one| one.map(|one| all ^ one))?,
        "lshift" => first << by()?,
        "rshift" => first >> by()?,
        "arshift" => ((first as i32) >> by()?) as u32,
        "rol" => first.rotate_left(by()?),
        "ror" => first.rotate_right(by()?),
        _ => return to_hex(first, args),
    };
    Ok(vec![Plain::Number(f64::from(made as i32))])
}

/// The second argument is the number of digits, at most eight. A negative one selects upper case.
fn to_hex(number: u32, args: &Arguments) -> Result<Vec<Plain>, String> {
    let wanted = if args.is_given(1) { bits(args.number(1)?) as i32 } else { 8 };
    let digits = wanted.unsigned_abs().min(8) as usize;
    let text = if wanted < 0 { format!("{number:08X}") } else { format!("{number:08x}") };
    Ok(vec![Plain::text(&text.as_bytes()[8 - digits..])])
}
