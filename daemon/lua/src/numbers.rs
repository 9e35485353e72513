//! Formats numbers as C's `printf` does.

use corering_resp::double_text;

/// Formats like `%.*g`.
pub fn format_general(value: f64, precision: usize) -> String {
    let sign = if value.is_sign_negative() { "-" } else { "" };
    if value.is_nan() {
        return format!("{sign}nan");
    }
    if value.is_infinite() {
        return format!("{sign}inf");
    }
    let precision = precision.max(1);
    let text = format!("{:.*e}", precision - 1, value.abs());
    let (digits, exponent) = text.split_once('e').unwrap_or((&text, "0"));
    let exponent: i32 = exponent.parse().unwrap_or(0);
    let digits = digits.replace('.', "");
    let trimmed = |text: String| match text.contains('.') {
        true => text.trim_end_matches('0').trim_end_matches('.').to_owned(),
        false => text,
    };
    if exponent < -4 || exponent >= precision as i32 {
        let (first, rest) = digits.split_at(1);
        let mantissa = trimmed(format!("{first}.{rest}"));
        let exponent_sign = if exponent < 0 { '-' } else { '+' };
        return format!("{sign}{mantissa}e{exponent_sign}{:02}", exponent.abs());
    }
    let body = if exponent < 0 {
        format!("0.{}{digits}", "0".repeat(-(exponent + 1) as usize))
    } else {
        let (integer_part, rest) = digits.split_at(exponent as usize + 1);
        format!("{integer_part}.{rest}")
    };
    format!("{sign}{}", trimmed(body))
}

/// Formats a command argument: the shortest text that round-trips, and zero without a sign.
pub fn format_argument(value: f64) -> String {
    match value {
        0.0 => "0".to_owned(),
        _ if value.is_nan() => format_general(value, 1),
        _ => double_text(value),
    }
}

/// Formats like Lua's `..` and `tostring`.
pub fn format_lua(value: f64) -> String {
    format_general(value, 14)
}

/// Converts like a C cast: an out-of-range value becomes `i64::MIN`.
pub fn to_i64(value: f64) -> i64 {
    const LIMIT: f64 = 9_223_372_036_854_775_808.0;
    if (-LIMIT..LIMIT).contains(&value) { value as i64 } else { i64::MIN }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_are_short_and_exact() {
        assert_eq!([-0.0, 0.1, -7.0, 1e15, 1e20].map(format_argument), ["0", "0.1", "-7", "1000000000000000", "1e+20"]);
    }

    #[test]
    fn formatting_matches_printf() {
        for (value, seventeen, fourteen) in [
            (0.0, "0", "0"),
            (-0.0, "-0", "-0"),
            (0.1, "0.10000000000000001", "0.1"),
            (1e300, "1.0000000000000001e+300", "1e+300"),
            (1e-7, "9.9999999999999995e-08", "1e-07"),
            (0.0001, "0.0001", "0.0001"),
            (123456789012345678.0, "1.2345678901234568e+17", "1.2345678901235e+17"),
            (1e15, "1000000000000000", "1e+15"),
            (99999999999999.5, "99999999999999.5", "1e+14"),
            (-1.5, "-1.5", "-1.5"),
            (f64::INFINITY, "inf", "inf"),
            (-f64::NAN, "-nan", "-nan"),
        ] {
            assert_eq!(
                (format_general(value, 17).as_str(), format_lua(value).as_str()),
                (seventeen, fourteen),
                "{value}"
            );
        }
        assert_eq!((to_i64(f64::NAN), to_i64(2f64.powi(63)), to_i64(-3.9)), (i64::MIN, i64::MIN, -3));
    }
}
