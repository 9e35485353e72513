//! Formats a server's replies for the terminal, and as JSON.

use corering_resp::Value;
use serde_json::json;

/// Table cells are cut to this many characters, except in the first column, which names the row.
const CELL_CHARS_MAX: usize = 60;

pub fn field<'a>(value: &'a Value, name: &str) -> &'a Value {
    let Value::Map(pairs) = value else { return &Value::Null };
    let found = pairs.iter().find(|(key, _)| key.as_bytes() == Some(name.as_bytes()));
    found.map_or(&Value::Null, |(_, value)| value)
}

pub fn items<'a>(value: &'a Value, name: &str) -> &'a [Value] {
    field(value, name).as_array().unwrap_or_default()
}

/// Formats a value with control characters escaped, so that it is safe to print to a terminal.
pub fn printable(value: &Value) -> String {
    match value {
        Value::Integer(n) => n.to_string(),
        other => match other.as_bytes() {
            Some(bytes) => String::from_utf8_lossy(bytes).chars().flat_map(escape_control).collect(),
            None => String::new(),
        },
    }
}

fn escape_control(c: char) -> Vec<char> {
    if c.is_control() { c.escape_default().collect() } else { vec![c] }
}

pub fn format_duration(ms: u64) -> String {
    match ms {
        0..1000 => format!("{ms} ms"),
        1000..60_000 => format!("{:.1} s", ms as f64 / 1000.0),
        60_000..3_600_000 => format!("{} min", ms / 60_000),
        _ => format!("{:.1} h", ms as f64 / 3_600_000.0),
    }
}

pub fn to_json(value: &Value) -> serde_json::Value {
    match value {
        Value::Integer(n) => json!(n),
        Value::Map(pairs) => pairs.iter().map(|(key, value)| (printable(key), to_json(value))).collect(),
        other => match (other.as_array(), other.as_bytes()) {
            (Some(items), _) => items.iter().map(to_json).collect(),
            (None, Some(bytes)) => json!(String::from_utf8_lossy(bytes)),
            (None, None) => serde_json::Value::Null,
        },
    }
}

/// Formats some fields of maps as aligned columns. Fields that end in `-ms` are durations.
pub fn format_table(columns: &[&str], rows: &[Value]) -> String {
    let cell = |row, column: &str| match (field(row, column), printable(field(row, column))) {
        (Value::Integer(ms), _) if column.ends_with("-ms") => format_duration(ms.unsigned_abs()),
        (_, text) if text.is_empty() => "-".to_owned(),
        (_, text) if column == columns[0] || text.chars().count() <= CELL_CHARS_MAX => text,
        (_, text) => text.chars().take(CELL_CHARS_MAX - 1).chain(['…']).collect(),
    };
    let mut lines = vec![columns.iter().map(|column| column.trim_end_matches("-ms").to_uppercase()).collect()];
    lines.extend(rows.iter().map(|row| columns.iter().map(|column| cell(row, column)).collect::<Vec<_>>()));
    let width = |at: usize| lines.iter().map(|line| line[at].chars().count()).max().unwrap_or(0) + 2;
    let widths: Vec<usize> = (0..columns.len()).map(width).collect();
    let padded =
        |line: &[String]| line.iter().zip(&widths).map(|(cell, width)| format!("{cell:width$}")).collect::<String>();
    lines.iter().map(|line| padded(line).trim_end().to_owned() + "\n").collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_are_escaped_and_durations_are_formatted() {
        assert_eq!(printable(&Value::Bulk(b"a\x1b[2J\nb".to_vec())), "a\\u{1b}[2J\\nb");
        assert_eq!(
            (format_duration(5), format_duration(2500), format_duration(120_000), format_duration(9_000_000)),
            ("5 ms".to_owned(), "2.5 s".to_owned(), "2 min".to_owned(), "2.5 h".to_owned())
        );
    }
}
