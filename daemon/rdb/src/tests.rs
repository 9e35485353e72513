use proptest::prelude::*;

use super::*;

const MAX: usize = 1 << 20;

fn text() -> impl Strategy<Value = Vec<u8>> {
    prop_oneof![
        prop::collection::vec(any::<u8>(), 0..20),
        any::<i64>().prop_map(|number| number.to_string().into_bytes()),
        (0_u8..200, 0_usize..300).prop_map(|(byte, len)| vec![byte; len]),
    ]
}

fn stream() -> impl Strategy<Value = Stream> {
    let entries =
        prop::collection::btree_map((0_u64..9, any::<u64>()), prop::collection::vec((text(), text()), 1..4), 0..250);
    let groups = prop::collection::btree_map(text(), (any::<Option<u32>>(), 1_usize..4), 0..3);
    (entries, groups).prop_map(|(entries, groups)| {
        let entries: Vec<Entry> = entries
            .into_iter()
            .map(|((ms, number), fields)| Entry {
                id: Id { ms, sequence: number },
                fields: fields.into_iter().flat_map(|(field, value)| [field, value]).collect(),
            })
            .collect();
        let last = entries.last().map_or(Id { ms: 3, sequence: 4 }, |entry| entry.id);
        let group = |(name, (read, consumers)): (Vec<u8>, (Option<u32>, usize))| Group {
            name,
            last_delivered: last,
            entries_read: read.map(u64::from),
            pending: entries
                .iter()
                .step_by(3)
                .enumerate()
                .map(|(nth, entry)| PendingEntry {
                    id: entry.id,
                    delivered_ms: 1 << 40,
                    delivery_count: 2,
                    consumer: nth % consumers,
                })
                .collect(),
            consumers: (0..consumers).map(|nth| Consumer { name: vec![nth as u8], seen_ms: 5 }).collect(),
        };
        let groups = groups.into_iter().map(group).collect();
        Stream {
            entries_added: entries.len() as u64 + 1,
            max_deleted_id: Id { ms: 0, sequence: 1 },
            last_id: last,
            entries,
            groups,
        }
    })
}

fn value() -> impl Strategy<Value = Value> {
    let names = || prop::collection::btree_set(text(), 1..200);
    prop_oneof![
        text().prop_map(Value::String),
        prop::collection::vec(text(), 1..200).prop_map(Value::List),
        names().prop_map(|names| Value::Set(names.into_iter().collect())),
        names().prop_map(|names| Value::Hash(names.into_iter().map(|name| (name.clone(), name)).collect())),
        names().prop_map(|names| {
            let expiry_ms = |nth: usize| if nth.is_multiple_of(3) { 0 } else { (1 << 40) + nth as u64 };
            let fields = names.into_iter().enumerate().map(|(nth, name)| (name.clone(), name, expiry_ms(nth)));
            Value::HashWithExpiry(fields.collect())
        }),
        names().prop_map(|names| {
            Value::SortedSet(names.into_iter().enumerate().map(|(nth, name)| (name, nth as f64 / 4.0)).rev().collect())
        }),
        stream().prop_map(Value::Stream),
    ]
}

#[test]
fn golden_bytes() {
    // From the DUMP manual page, and as written by redis-server 7.0.15.
    assert_eq!(Value::String(b"10".to_vec()).dump(), b"\x00\xc0\n\n\x00n\x9fWE\x0e\xaec\xbb");
}

#[test]
fn a_payload_with_a_wrong_checksum_is_refused() {
    let dump = Value::String(b"10".to_vec()).dump();
    for at in 0..dump.len() {
        let mut corrupt = dump.clone();
        corrupt[at] ^= 1;
        assert_eq!(Value::restore(&corrupt, MAX), Err(RestoreError::Checksum), "byte {at}");
    }
    assert_eq!(Value::restore(&dump[2..], MAX), Err(RestoreError::Checksum));
    assert_eq!(Value::restore(b"", MAX), Err(RestoreError::Checksum));
}

/// Appends a valid footer.
fn with_footer(value: &[u8]) -> Vec<u8> {
    let mut dump = [value, &VERSION.to_le_bytes()].concat();
    dump.extend_from_slice(&crc64::checksum(&dump).to_le_bytes());
    dump
}

#[test]
fn oversized_lengths_and_invalid_sets_are_rejected() {
    for value in [
        &b"\x00\x81\x00\x00\x00\xff\xff\xff\xff\xff"[..], // a string of a terabyte
        b"\x01\x80\xff\xff\xff\xff",                      // a list of four billion elements
        b"\x00\xc3\x01\x80\xff\xff\xff\xff\x00",          // a compressed string of four billion bytes
        b"\x02\x02\x01a\x01a",                            // a set with the same member twice
        b"\x02\x00",                                      // an empty set
    ] {
        assert_eq!(Value::restore(&with_footer(value), MAX), Err(RestoreError::Damaged), "{}", value.escape_ascii());
    }
}

#[test]
fn a_short_payload_cannot_claim_unbounded_memory() {
    let mut value = b"\x01\x02\x01a\xc3\x01\x80".to_vec();
    value.extend_from_slice(&(DECODED_MAX as u32).to_be_bytes());
    value.push(0);
    assert_eq!(Value::restore(&with_footer(&value), DECODED_MAX), Err(RestoreError::TooLarge));
}

#[test]
fn payloads_are_converted_for_the_server_that_reads_them() {
    let entries = vec![Entry { id: Id { ms: 1, sequence: 1 }, fields: vec![b"f".to_vec(), vec![b'x'; 16_378]] }];
    let stream =
        Value::Stream(Stream { entries, last_id: Id { ms: 1, sequence: 1 }, entries_added: 1, ..Stream::default() });
    let hash = Value::HashWithExpiry(vec![(b"a".to_vec(), b"1".to_vec(), 1 << 42), (b"b".to_vec(), b"2".to_vec(), 0)]);
    for (info, stream_version, hash_version) in [
        ("", 14, 12),
        ("redis_version:7.4.2\r\n", 10, 12),
        ("redis_version:8.6.2\r\n", 10, 12),
        ("redis_version:8.10.0\r\n", 14, 12),
        ("redis_version:7.2.4\r\nvalkey_version:9.0.3\r\n", 10, 80),
        ("redis_version:7.2.4\r\nvalkey_version:9.1.0\r\n", 80, 80),
    ] {
        for (value, version) in [(&stream, stream_version), (&hash, hash_version)] {
            let converted = convert(&value.dump(), Target::from_info(info.as_bytes())).into_owned();
            assert_eq!(super::verify_footer(&converted).unwrap().1, version, "{info}");
            assert_eq!(Value::restore(&converted, MAX).as_ref(), Ok(value), "{info}");
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn dump_and_restore_round_trip(value in value()) {
        let restored = Value::restore(&value.dump(), MAX);
        let restored = match restored {
            Ok(Value::SortedSet(mut members)) => {
                members.reverse();
                Ok(Value::SortedSet(members))
            }
            other => other,
        };
        prop_assert_eq!(restored, Ok(value));
    }

    #[test]
    fn a_corrupt_payload_never_panics(value in value(), at: prop::sample::Index, byte: u8) {
        let dump = value.dump();
        let mut bytes = dump[..dump.len() - FOOTER_LEN].to_vec();
        let at = at.index(bytes.len());
        bytes[at] = byte;
        let _ = Value::restore(&with_footer(&bytes), MAX);
    }
}
