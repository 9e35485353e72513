//! The tuple encoding: golden bytes, order, and arbitrary input.

use std::cmp::Ordering;

use corering_engine::tuple::{DEPTH_MAX, Element, pack, range, unpack};
use proptest::collection::vec;
use proptest::prelude::*;

fn hex(text: &str) -> Vec<u8> {
    (0..text.len() / 2).map(|at| u8::from_str_radix(&text[2 * at..2 * at + 2], 16).unwrap()).collect()
}

fn parse(tokens: &mut dyn Iterator<Item = &str>) -> Vec<Element> {
    let mut tuple = Vec::new();
    while let Some(token) = tokens.next().filter(|token| *token != ")") {
        tuple.push(match token.split_once(':').unwrap_or((token, "")) {
            ("(", _) => parse(tokens).into(),
            ("null", _) => Element::Null,
            ("b", bytes) => hex(bytes).into(),
            ("s", bytes) => String::from_utf8(hex(bytes)).unwrap().into(),
            ("i", number) => Element::Int(number.parse().unwrap()),
            ("d", number) => Element::Double(number.parse().unwrap()),
            ("u", bytes) => Element::Uuid(hex(bytes).try_into().unwrap()),
            (boolean, _) => Element::Bool(boolean.parse().unwrap()),
        });
    }
    tuple
}

/// The intended order, independent of the encoding.
fn compare(a: &[Element], b: &[Element]) -> Ordering {
    use Element::*;
    let rank = |element: &Element| match element {
        Null => 0,
        Bytes(_) => 1,
        Text(_) => 2,
        Tuple(_) => 3,
        Int(_) => 4,
        Double(_) => 5,
        Bool(_) => 6,
        _ => 7,
    };
    let mut orders = a.iter().zip(b).map(|pair| match pair {
        (Bytes(a), Bytes(b)) => a.cmp(b),
        (Text(a), Text(b)) => a.chars().cmp(b.chars()),
        (Tuple(a), Tuple(b)) => compare(a, b),
        (Int(a), Int(b)) => a.cmp(b),
        (Double(a), Double(b)) => a.total_cmp(b),
        (Bool(a), Bool(b)) => a.cmp(b),
        (Uuid(a), Uuid(b)) => a.cmp(b),
        (a, b) => rank(a).cmp(&rank(b)),
    });
    orders.find(|order| order.is_ne()).unwrap_or(a.len().cmp(&b.len()))
}

#[test]
fn the_golden_vectors_hold() {
    let (mut keys, mut invalid) = (Vec::new(), 0);
    for line in include_str!("../tuple_vectors.txt").lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        if let Some(bytes) = line.strip_prefix("invalid ") {
            assert!(unpack(&hex(bytes)).is_err(), "{line}");
            invalid += 1;
            continue;
        }
        let mut tokens = line.split(' ');
        let (key, tuple) = (hex(tokens.next().unwrap()), parse(&mut tokens));
        assert_eq!(pack(&tuple).unwrap(), key, "{line}");
        assert!(compare(&unpack(&key).unwrap(), &tuple).is_eq(), "{line}");
        keys.push(key);
    }
    assert!(keys.len() > 40 && invalid > 10 && keys.is_sorted());
}

#[test]
fn limits_are_enforced_with_the_cause_named() {
    let nested = |depth| (0..depth).fold(Vec::new(), |inner, _| vec![Element::Tuple(inner)]);
    assert_eq!(unpack(&pack(&nested(DEPTH_MAX)).unwrap()).unwrap(), nested(DEPTH_MAX));
    assert!(pack(&nested(DEPTH_MAX + 1)).is_err() && unpack(&[5; 100_000]).is_err());
    for int in [1 << 64, -(1 << 64), i128::MIN] {
        assert!(pack(&[Element::Int(int)]).unwrap_err().to_string().contains("more than 64 bits"));
    }
    assert!(unpack(b"\x14\x14\x16\x01").unwrap_err().to_string().ends_with("truncated element at byte 2"));
}

/// Small alphabets make equal prefixes likely.
fn tuples() -> impl Strategy<Value = Vec<Element>> {
    let int =
        |(bits, shift, sign): (u64, u32, bool)| Element::Int(i128::from(bits >> shift) * if sign { -1 } else { 1 });
    let scalar = prop_oneof![
        Just(Element::Null),
        vec(prop::sample::select(vec![0u8, 1, 0xff]), 0..3).prop_map(Element::Bytes),
        "[\\x00aé😀]{0,2}".prop_map(Element::Text),
        (any::<u64>(), 0..64u32, any::<bool>()).prop_map(int),
        any::<u64>().prop_map(|bits| Element::Double(f64::from_bits(bits))),
        prop::sample::select(vec![0.0, -0.0, f64::INFINITY, f64::NAN, -f64::NAN]).prop_map(Element::Double),
        any::<bool>().prop_map(Element::Bool),
        any::<[u8; 16]>().prop_map(Element::Uuid),
    ];
    vec(scalar.prop_recursive(3, 12, 3, |inner| vec(inner, 0..3).prop_map(Element::Tuple)), 0..4)
}

proptest! {
    #[test]
    fn keys_sort_as_their_tuples_and_ranges_hold_exactly_the_extensions(all in vec(tuples(), 20)) {
        let keys: Vec<Vec<u8>> = all.iter().map(|tuple| pack(tuple).unwrap()).collect();
        for (a, key_a) in all.iter().zip(&keys) {
            prop_assert!(compare(&unpack(key_a).unwrap(), a).is_eq());
            let extensions = range(a).unwrap();
            for (b, key_b) in all.iter().zip(&keys) {
                prop_assert_eq!(key_a.cmp(key_b), compare(a, b));
                prop_assert_eq!(extensions.contains(key_b), b.len() > a.len() && compare(a, &b[..a.len()]).is_eq());
            }
        }
    }

    #[test]
    fn arbitrary_bytes_are_rejected_or_pack_back_unchanged(tuple in tuples(), noise in vec(any::<u8>(), 0..24)) {
        let key = pack(&tuple).unwrap();
        let mut inputs = vec![noise.clone()];
        for at in 0..key.len() {
            inputs.push(key[..at].to_vec());
            let bytes = noise.iter().chain(&[0, 5, 0xff]);
            inputs.extend(bytes.map(|byte| [&key[..at], &[*byte], &key[at + 1..]].concat()));
        }
        for input in inputs {
            if let Ok(tuple) = unpack(&input) {
                prop_assert_eq!(pack(&tuple).unwrap(), input);
            }
        }
    }
}
