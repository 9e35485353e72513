use super::*;
use proptest::prelude::*;

const LIMITS: Limits =
    Limits { authenticated: true, bulk_len: 512 << 20, stored_bulk_len: 64 << 20, stored_request_len: 128 << 20 };
const UNAUTHENTICATED: Limits = Limits { authenticated: false, ..LIMITS };

#[derive(Clone, PartialEq, Eq, Debug)]
enum Event {
    Request(Vec<Vec<u8>>),
    Rejected(Oversized),
    Error(ProtocolError),
}

/// Feeds `bytes` in chunks of the given lengths, then the rest at once, and collects all results.
fn decode_in_chunks(bytes: &[u8], chunk_lens: &[usize], limits: &Limits) -> Vec<Event> {
    let mut decoder = Decoder::new();
    let mut events = Vec::new();
    let mut rest = bytes;
    let mut chunk_lens = chunk_lens.iter().copied();
    loop {
        match decoder.next(limits) {
            Ok(Decoded::Request(request)) => events.push(Event::Request(request.iter().map(<[u8]>::to_vec).collect())),
            Ok(Decoded::Rejected(oversized)) => events.push(Event::Rejected(oversized)),
            Err(error) => {
                events.push(Event::Error(error));
                assert_eq!(decoder.next(limits).unwrap_err(), error, "an error must be permanent");
                return events;
            }
            Ok(Decoded::Incomplete) => {
                if rest.is_empty() {
                    return events;
                }
                let len = chunk_lens.next().unwrap_or(rest.len()).clamp(1, rest.len());
                let (chunk, tail) = rest.split_at(len);
                let mut buf = decoder.take_buffer();
                buf.extend_from_slice(chunk);
                decoder.return_buffer(buf, len);
                rest = tail;
            }
        }
    }
}

fn decode(bytes: &[u8]) -> Vec<Event> {
    let at_once = decode_in_chunks(bytes, &[], &LIMITS);
    let bytewise = decode_in_chunks(bytes, &vec![1; bytes.len()], &LIMITS);
    assert_eq!(at_once, bytewise, "decoding byte by byte must give the same result");
    at_once
}

fn request(args: &[&str]) -> Event {
    Event::Request(args.iter().map(|arg| arg.as_bytes().to_vec()).collect())
}

fn encode(args: &[Vec<u8>]) -> Vec<u8> {
    let mut bytes = format!("*{}\r\n", args.len()).into_bytes();
    for arg in args {
        bytes.extend_from_slice(format!("${}\r\n", arg.len()).as_bytes());
        bytes.extend_from_slice(arg);
        bytes.extend_from_slice(b"\r\n");
    }
    bytes
}

#[test]
fn arrays_and_inline_commands_can_be_mixed() {
    assert_eq!(
        decode(b"*2\r\n$3\r\nGET\r\n$1\r\nk\r\nPING\r\n\r\n*0\r\n*-1\r\n  set \"a b\" 'c'\n*1\r\n$0\r\n\r\n"),
        [request(&["GET", "k"]), request(&["PING"]), request(&["set", "a b", "c"]), request(&[""])]
    );
}

#[test]
fn error_messages_match_redis() {
    for (bytes, text) in [
        (&b"*x\r\n"[..], "ERR Protocol error: invalid multibulk length"),
        (b"*\r\n", "ERR Protocol error: invalid multibulk length"),
        (b"*2147483648\r\n", "ERR Protocol error: invalid multibulk length"),
        (b"*99999999999999999999\r\n", "ERR Protocol error: invalid multibulk length"),
        (b"*1\r\n*1\r\n", "ERR Protocol error: expected '$', got '*'"),
        (b"*1\r\nPING\r\n", "ERR Protocol error: expected '$', got 'P'"),
        (b"*1\r\n\r\n", "ERR Protocol error: expected '$', got ' '"),
        (b"*1\r\n\0\r\n", "ERR Protocol error: expected '$', got '"),
        (b"*1\r\n$-1\r\n", "ERR Protocol error: invalid bulk length"),
        (b"*1\r\n$x\r\n", "ERR Protocol error: invalid bulk length"),
        (b"*1\r\n$536870913\r\n", "ERR Protocol error: invalid bulk length"),
        (b"*1\rx$1\r\na\r\n", "ERR Protocol error: invalid multibulk length"),
        (b"*1\r\n$4\r\nPINGxx", "ERR Protocol error: invalid bulk length"),
        (b"set \"k\r\n", "ERR Protocol error: unbalanced quotes in request"),
    ] {
        let events = decode(bytes);
        let [Event::Error(error)] = events.as_slice() else { panic!("{}: {events:?}", bytes.escape_ascii()) };
        assert_eq!(String::from_utf8(error.message()).unwrap(), text, "{}", bytes.escape_ascii());
    }
}

#[test]
fn an_unauthenticated_peer_has_lower_limits() {
    let args: Vec<Vec<u8>> = (0..11).map(|_| b"x".to_vec()).collect();
    assert_eq!(
        decode_in_chunks(&encode(&args), &[], &UNAUTHENTICATED),
        [Event::Error(ProtocolError::UnauthenticatedCount)]
    );
    assert_eq!(
        decode_in_chunks(b"*1\r\n$16385\r\n", &[], &UNAUTHENTICATED),
        [Event::Error(ProtocolError::UnauthenticatedBulkLen)]
    );
    assert_eq!(decode_in_chunks(&encode(&args[..10]), &[], &UNAUTHENTICATED).len(), 1);
    assert_eq!(decode_in_chunks(&[b'x'; 20 << 10], &[], &UNAUTHENTICATED), [Event::Error(ProtocolError::InlineTooBig)]);
    assert_eq!(decode_in_chunks(&[b'x'; 20 << 10], &[], &LIMITS), []);
}

#[test]
fn lines_are_bounded_however_they_arrive() {
    for (start, error) in [
        (&b""[..], ProtocolError::InlineTooBig),
        (b"*1", ProtocolError::CountLineTooBig),
        (b"*1\r\n$1", ProtocolError::BulkLineTooBig),
    ] {
        let bytes = [start, &[b'1'; 65 << 10], b"\r\n"].concat();
        for chunk_lens in [&[][..], &[1; 9000], &[4096; 20]] {
            assert_eq!(decode_in_chunks(&bytes, chunk_lens, &LIMITS), [Event::Error(error)]);
        }
    }
    let longest = [b"x".repeat(64 << 10), b"\n".to_vec()].concat();
    assert!(matches!(decode_in_chunks(&longest, &[60_000], &LIMITS).as_slice(), [Event::Request(_)]));
}

#[test]
fn an_oversized_value_is_skipped_without_buffering() {
    let limits = Limits { stored_bulk_len: 1000, stored_request_len: 4000, ..LIMITS };
    let mut decoder = Decoder::new();
    decoder.feed(b"*4\r\n$3\r\nSET\r\n$1\r\nk\r\n$300000\r\n");
    let mut peak = 0;
    for _ in 0..300 {
        assert!(matches!(decoder.next(&limits), Ok(Decoded::Incomplete)));
        let mut buf = decoder.take_buffer();
        buf.extend_from_slice(&[b'v'; 1000]);
        decoder.return_buffer(buf, 1000);
        peak = peak.max(decoder.capacity());
    }
    decoder.feed(b"\r\n$2\r\nNX\r\n*1\r\n$4\r\nPING\r\n");
    let Ok(Decoded::Rejected(oversized)) = decoder.next(&limits) else { panic!("the request was not rejected") };
    assert_eq!(oversized, Oversized::Bulk { len: 300_000, max: 1000 });
    let Ok(Decoded::Request(next)) = decoder.next(&limits) else { panic!("the next request is lost") };
    assert_eq!(next.arg(0), b"PING");
    assert!(peak < 16 << 10, "{peak} bytes held");
}

#[test]
fn an_oversized_request_is_rejected() {
    let limits = Limits { stored_bulk_len: 1000, stored_request_len: 1500, ..LIMITS };
    let args = vec![vec![b'a'; 900]; 4];
    let bytes = [encode(&args), encode(&args[..1])].concat();
    assert_eq!(
        decode_in_chunks(&bytes, &[7; 40], &limits),
        [Event::Rejected(Oversized::Request { max: 1500 }), Event::Request(args[..1].to_vec())]
    );
}

#[test]
fn an_announced_value_reserves_nothing() {
    let mut decoder = Decoder::new();
    decoder.feed(b"*2\r\n$3\r\nGET\r\n$60000000\r\nabc");
    assert!(matches!(decoder.next(&LIMITS), Ok(Decoded::Incomplete)));
    let buf = decoder.take_buffer();
    assert!(buf.capacity() <= 4 << 10, "{} bytes", buf.capacity());
    decoder.return_buffer(buf, 0);
}

#[test]
fn memory_is_freed_after_a_long_value() {
    let mut decoder = Decoder::new();
    let bytes = encode(&[b"SET".to_vec(), b"k".to_vec(), vec![b'v'; 8 << 20]]);
    for chunk in bytes.chunks(64 << 10) {
        assert!(matches!(decoder.next(&LIMITS), Ok(Decoded::Incomplete)));
        let mut buf = decoder.take_buffer();
        buf.extend_from_slice(chunk);
        decoder.return_buffer(buf, chunk.len());
    }
    assert!(matches!(decoder.next(&LIMITS), Ok(Decoded::Request(_))));
    assert!(matches!(decoder.next(&LIMITS), Ok(Decoded::Incomplete)));
    let buf = decoder.take_buffer();
    assert!(buf.capacity() <= 128 << 10, "{} bytes", buf.capacity());
    decoder.return_buffer(buf, 0);
}

#[test]
fn a_long_value_causes_few_reallocations() {
    let mut decoder = Decoder::new();
    decoder.feed(b"*1\r\n$33554432\r\n");
    let mut moves = 0;
    let mut sent = 0;
    let mut address = std::ptr::null();
    while sent < (32 << 20) + 2 {
        assert!(matches!(decoder.next(&LIMITS), Ok(Decoded::Incomplete)));
        let mut buf = decoder.take_buffer();
        moves += usize::from(!std::ptr::eq(buf.as_ptr(), address));
        address = buf.as_ptr();
        let chunk_len = (16 << 10).min((32 << 20) + 2 - sent);
        buf.extend((sent..sent + chunk_len).map(|i| b"\r\n"[i % 2]));
        sent += chunk_len;
        decoder.return_buffer(buf, chunk_len);
    }
    assert!(matches!(decoder.next(&LIMITS), Ok(Decoded::Request(_))));
    assert!(moves < 40, "{moves} reallocations");
}

#[test]
fn a_million_deep_array_is_an_error_at_its_second_level() {
    let bytes = b"*1\r\n".repeat(1 << 20);
    assert_eq!(
        decode_in_chunks(&bytes, &[65536; 64], &LIMITS),
        [Event::Error(ProtocolError::ExpectedBulk { got: b'*' })]
    );
}

/// Generates mostly well-formed streams, so that chunk boundaries fall in every state.
fn stream() -> impl Strategy<Value = Vec<u8>> {
    let arg = prop_oneof![
        4 => proptest::collection::vec(any::<u8>(), 0..20),
        1 => proptest::collection::vec(any::<u8>(), 0..3000),
    ];
    let part = prop_oneof![
        6 => proptest::collection::vec(arg, 1..6).prop_map(|args| encode(&args)),
        2 => "[a-z \"'\\\\x0-9]{0,30}\r?\n".prop_map(String::into_bytes),
        1 => Just(b"*0\r\n".to_vec()),
        1 => Just(b"*-1\r\n".to_vec()),
        1 => "[*$0-9\r\n]{1,8}".prop_map(String::into_bytes),
        1 => proptest::collection::vec(any::<u8>(), 1..10),
    ];
    proptest::collection::vec(part, 0..8).prop_map(|parts| parts.concat())
}

proptest! {
    #[test]
    fn any_split_gives_the_same_requests(
        bytes in stream(),
        chunk_lens in proptest::collection::vec(1usize..40, 0..400),
        authenticated: bool,
    ) {
        let limits = Limits { authenticated, bulk_len: 2900, stored_bulk_len: 2000, stored_request_len: 4000 };
        prop_assert_eq!(
            decode_in_chunks(&bytes, &chunk_lens, &limits),
            decode_in_chunks(&bytes, &[], &limits)
        );
    }

    #[test]
    fn requests_round_trip(
        requests in proptest::collection::vec(
            proptest::collection::vec(proptest::collection::vec(any::<u8>(), 0..200), 1..8), 0..8),
        chunk_lens in proptest::collection::vec(1usize..300, 0..60),
    ) {
        let bytes: Vec<u8> = requests.iter().flat_map(|args| encode(args)).collect();
        let expected: Vec<Event> = requests.into_iter().map(Event::Request).collect();
        prop_assert_eq!(decode_in_chunks(&bytes, &chunk_lens, &LIMITS), expected);
    }

    #[test]
    fn random_bytes_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..500)) {
        decode_in_chunks(&bytes, &[3; 200], &LIMITS);
    }
}

/// Feeds a request as a socket would. Returns the bytes copied by buffer growth.
fn copied_while_receiving(decoder: &mut Decoder, bytes: &[u8]) -> usize {
    let limits = Limits { bulk_len: 1 << 30, stored_bulk_len: 1 << 30, stored_request_len: 1 << 30, ..LIMITS };
    let (mut copied, mut capacity) = (0, 0);
    for chunk in bytes.chunks(50_000) {
        assert!(matches!(decoder.next(&limits), Ok(Decoded::Incomplete)));
        let mut buf = decoder.take_buffer();
        assert!(buf.capacity() <= 8 * buf.len() + (256 << 10), "{} bytes for {}", buf.capacity(), buf.len());
        if std::mem::replace(&mut capacity, buf.capacity()) != buf.capacity() {
            copied += buf.len();
        }
        buf.extend_from_slice(chunk);
        decoder.return_buffer(buf, chunk.len());
    }
    assert!(matches!(decoder.next(&limits), Ok(Decoded::Request(_))));
    copied
}

#[test]
fn a_large_request_is_copied_little_and_freed_once_it_is_handled() {
    let bulk = |len: usize| [format!("${len}\r\n").as_bytes(), &vec![b'v'; len], b"\r\n"].concat();
    let one_value = [b"*3\r\n".to_vec(), bulk(3), bulk(1), bulk(64 << 20)].concat();
    let many_values = [b"*64000\r\n".to_vec(), bulk(1000).repeat(64_000)].concat();
    for request in [one_value, many_values] {
        let mut decoder = Decoder::new();
        let copied = copied_while_receiving(&mut decoder, &[&request[..], b"PING\r\n"].concat());
        assert!(copied < request.len() * 3 / 4, "{copied} bytes copied for {}", request.len());
        decoder.free_large_request();
        assert!(decoder.capacity() < 64 << 10, "{} bytes", decoder.capacity());
        assert!(matches!(decoder.next(&LIMITS), Ok(Decoded::Request(request)) if request.arg(0) == b"PING"));
    }
}
