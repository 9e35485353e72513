//! Generates random passwords.

use aws_lc_rs::rand;

pub const PASSWORD_BITS_DEFAULT: usize = 256;
pub const PASSWORD_BITS_MAX: usize = 4096;

/// A password with `bits` random bits, in hexadecimal. `None` if the system's random generator
/// fails.
pub fn generate(bits: usize) -> Option<String> {
    let digits = bits.div_ceil(4);
    let mut bytes = vec![0; digits.div_ceil(2)];
    rand::fill(&mut bytes).ok()?;
    let mut text: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    text.truncate(digits);
    Some(text)
}
