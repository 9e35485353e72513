//! Fuzzes `corering_resp::long_double` against the standard library's `f64` and against algebraic
//! laws.

use corering_resp::long_double::LongDouble;

use crate::input::Input;
use crate::memory;

/// The precision of printed numbers: 17 digits after the decimal point.
const PRINT_PRECISION: f64 = 1e-17;

type Print = fn(LongDouble) -> Option<String>;

pub fn check(input: &[u8]) {
    check_with(input, LongDouble::print);
}

/// Planted bug: drops the sign of a number with a fraction.
pub fn planted(input: &[u8]) {
    check_with(input, |number| {
        let text = number.print()?;
        Some(if text.contains('.') { text.trim_start_matches('-').to_owned() } else { text })
    });
}

fn check_with(input: &[u8], print: Print) {
    let mut input = Input::new(input);
    let (a, b) = (input.short_slice(), input.slice(64));
    // Powers of ten up to 10^20,000 have 67,000 bits, and a few such numbers are allocated at once.
    let parse = |text| memory::at_most(512 << 10, "a number", || LongDouble::parse(text));
    let Some(number) = parse(a) else {
        let known = std::str::from_utf8(a).ok().filter(|text| !text.to_ascii_lowercase().contains("nan"));
        let plain = known.and_then(|text| text.parse::<f64>().ok()).filter(|number| number.is_normal());
        assert_eq!(plain, None, "{} is a number", a.escape_ascii());
        return;
    };
    let Some(text) = print(number) else { return assert!(!number.is_finite()) };
    let again = LongDouble::parse(text.as_bytes()).expect("printed text parses");
    assert_eq!(print(again).as_deref(), Some(&*text), "printing is stable across a round trip");
    assert_close(a, &text);
    assert_eq!(print(number.plus(LongDouble::ZERO)), Some(text), "adding zero changes nothing");
    if let Some(other) = parse(b) {
        let sum = number.plus(other);
        // An infinite sum keeps the sign of the first operand.
        if other.is_finite() {
            assert_eq!(sum, other.plus(number), "addition is commutative");
        }
        if let (Some(sum), Ok(a), Ok(b)) = (print(sum), as_f64(a), as_f64(b)) {
            let (sum, bound) = (sum.parse::<f64>().expect("a number"), (a.abs() + b.abs()) * 4.0 * f64::EPSILON);
            assert!((sum - (a + b)).abs() <= bound + PRINT_PRECISION || !(a + b).is_finite(), "{a} + {b} = {sum}");
        }
    }
}

fn as_f64(text: &[u8]) -> Result<f64, ()> {
    std::str::from_utf8(text).map_err(drop)?.parse().map_err(drop)
}

/// Checks that the printed value equals the parsed one, to the precision of `f64` and 17 digits.
fn assert_close(read: &[u8], printed: &str) {
    let Ok(expected) = as_f64(read) else { return };
    let found: f64 = printed.parse().expect("a number");
    let bound = expected.abs() * 2.0 * f64::EPSILON + PRINT_PRECISION;
    assert!(found == expected || (found - expected).abs() <= bound, "{expected} was read, {found} printed");
}
