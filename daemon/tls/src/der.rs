//! A minimal DER parser for X.509 certificates (RFC 5280, section 4.1) of any version.
//!
//! Guards: never reads out of bounds, whatever the input. It verifies nothing: `certificates.rs`
//! does that.
//! The x509-cert crate cannot replace this: it rejects dates before 1970, which OpenSSL accepts.

use jiff::civil::{Date, date};

const INTEGER: u8 = 0x02;
const BIT_STRING: u8 = 0x03;
const OBJECT_ID: u8 = 0x06;
const SEQUENCE: u8 = 0x30;
const SET: u8 = 0x31;
/// UTF8String, PrintableString and IA5String. The last two are subsets of UTF-8.
const TEXTS: [u8; 3] = [0x0c, 0x13, 0x16];
const COMMON_NAME: &[u8] = &[0x55, 0x04, 0x03];
const UTC_TIME: u8 = 0x17;
const GENERALIZED_TIME: u8 = 0x18;
/// The version field, which v1 certificates omit.
const VERSION: u8 = 0xa0;

/// A DER element: its tag, its contents and its complete encoding.
struct Element<'a> {
    tag: u8,
    inside: &'a [u8],
    whole: &'a [u8],
}

/// Removes the first element from `bytes` and returns it.
fn next<'a>(bytes: &mut &'a [u8]) -> Option<Element<'a>> {
    let all = *bytes;
    let (&tag, rest) = all.split_first()?;
    let (&first, mut rest) = rest.split_first()?;
    let len = if first < 0x80 {
        usize::from(first)
    } else {
        // No certificate needs more than four length bytes. Zero length bytes mean an indefinite
        // length.
        let digits = usize::from(first & 0x7f);
        let (digits, behind) = rest.split_at_checked(digits).filter(|(digits, _)| (1..=4).contains(&digits.len()))?;
        rest = behind;
        digits.iter().fold(0, |len, digit| len << 8 | usize::from(*digit))
    };
    let (inside, behind) = rest.split_at_checked(len)?;
    *bytes = behind;
    Some(Element { tag, inside, whole: &all[..all.len() - behind.len()] })
}

fn expect<'a>(bytes: &mut &'a [u8], tag: u8) -> Option<Element<'a>> {
    next(bytes).filter(|element| element.tag == tag)
}

#[derive(Debug)]
pub struct Certificate<'a> {
    pub is_of_version_1: bool,
    /// The signed bytes (`tbsCertificate`).
    pub signed: &'a [u8],
    /// The signature algorithm, without its `SEQUENCE` header.
    pub algorithm: &'a [u8],
    pub signature: &'a [u8],
    pub issuer: &'a [u8],
    pub subject: &'a [u8],
    /// Seconds since 1970.
    pub not_before: i64,
    pub not_after: i64,
    /// The subject's public key, with its algorithm.
    pub key: &'a [u8],
}

impl Certificate<'_> {
    /// Returns `None` if the bytes are not a certificate.
    pub fn read(mut bytes: &[u8]) -> Option<Certificate<'_>> {
        let mut certificate = expect(&mut bytes, SEQUENCE)?.inside;
        let signed = expect(&mut certificate, SEQUENCE)?;
        let algorithm = expect(&mut certificate, SEQUENCE)?.inside;
        // The first byte is the number of unused bits, which must be zero.
        let signature = expect(&mut certificate, BIT_STRING)?.inside.strip_prefix(&[0])?;
        let mut facts = signed.inside;
        let is_of_version_1 = *facts.first()? != VERSION;
        if !is_of_version_1 {
            next(&mut facts)?;
        }
        expect(&mut facts, INTEGER)?;
        let same_algorithm = expect(&mut facts, SEQUENCE)?.inside;
        let issuer = expect(&mut facts, SEQUENCE)?.inside;
        let mut dates = expect(&mut facts, SEQUENCE)?.inside;
        let (not_before, not_after) = (time(&mut dates)?, time(&mut dates)?);
        let subject = expect(&mut facts, SEQUENCE)?.inside;
        let key = expect(&mut facts, SEQUENCE)?.whole;
        let is_whole = bytes.is_empty() && certificate.is_empty() && dates.is_empty() && same_algorithm == algorithm;
        // Only later versions have fields after the key.
        let is_whole = is_whole && (facts.is_empty() || !is_of_version_1);
        let signed = signed.whole;
        is_whole.then_some(Certificate {
            is_of_version_1,
            signed,
            algorithm,
            signature,
            issuer,
            subject,
            not_before,
            not_after,
            key,
        })
    }
}

/// The common name (2.5.4.3) of a subject, which is a sequence of sets of attributes. Returns
/// `None` if there are several, because that is ambiguous.
pub fn common_name(mut subject: &[u8]) -> Option<&[u8]> {
    let mut names = Vec::new();
    while let Some(set) = expect(&mut subject, SET) {
        let mut pairs = set.inside;
        while let Some(pair) = expect(&mut pairs, SEQUENCE) {
            let mut pair = pair.inside;
            if expect(&mut pair, OBJECT_ID).is_some_and(|id| id.inside == COMMON_NAME) {
                names.push(next(&mut pair).filter(|text| TEXTS.contains(&text.tag))?.inside);
            }
        }
    }
    if let [name] = names[..] { Some(name) } else { None }
}

/// Parses `YYMMDDHHMMSSZ`, in which years from 50 on are 19YY, or `YYYYMMDDHHMMSSZ`.
fn time(bytes: &mut &[u8]) -> Option<i64> {
    let element = next(bytes)?;
    let digits = element.inside.strip_suffix(b"Z").filter(|digits| digits.iter().all(u8::is_ascii_digit))?;
    let number = |at: usize, len: usize| {
        let digits = digits.get(at..at + len)?;
        Some(digits.iter().fold(0, |number, digit| number * 10 + i64::from(digit - b'0')))
    };
    let (year, at) = match (element.tag, digits.len()) {
        (UTC_TIME, 12) => (number(0, 2).map(|year| if year < 50 { 2000 + year } else { 1900 + year })?, 2),
        (GENERALIZED_TIME, 14) => (number(0, 4)?, 4),
        _ => return None,
    };
    let [month, day, hour, minute, second] =
        [number(at, 2)?, number(at + 2, 2)?, number(at + 4, 2)?, number(at + 6, 2)?, number(at + 8, 2)?];
    if !(1..=31).contains(&day) || hour > 23 || minute > 59 || second > 59 {
        return None;
    }
    // A day past the end of its month rolls over into the next month.
    let first_of_month = Date::new(year.try_into().ok()?, month.try_into().ok()?, 1).ok()?;
    let days = first_of_month.duration_since(date(1970, 1, 1)).as_hours() / 24 + day - 1;
    Some(((days * 24 + hour) * 60 + minute) * 60 + second)
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustls::pki_types::CertificateDer;
    use rustls::pki_types::pem::PemObject;

    fn of_file(name: &str) -> CertificateDer<'static> {
        let path = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/certificates").join(name);
        CertificateDer::from_pem_file(path).unwrap()
    }

    #[test]
    fn dates() {
        let read = |tag, text: &str| time(&mut &[&[tag, text.len() as u8], text.as_bytes()].concat()[..]);
        assert_eq!(read(UTC_TIME, "700101000000Z"), Some(0));
        assert_eq!(read(UTC_TIME, "691231230000Z"), Some(-3600));
        assert_eq!(read(UTC_TIME, "260228235959Z"), Some(1_772_323_199));
        assert_eq!(read(UTC_TIME, "240229000000Z"), Some(1_709_164_800));
        assert_eq!(read(GENERALIZED_TIME, "20000301000000Z"), Some(951_868_800));
        assert_eq!(read(GENERALIZED_TIME, "99991231235959Z"), Some(253_402_300_799));
        for (tag, text) in [(UTC_TIME, "261301000000Z"), (UTC_TIME, "2601010000Z"), (GENERALIZED_TIME, "260101000000Z")]
        {
            assert_eq!(read(tag, text), None, "{text}");
        }
    }

    #[test]
    fn certificates_of_all_versions_have_the_same_parts() {
        let [first, third] = ["client.crt", "ca.crt"].map(of_file);
        let (client, authority) = (Certificate::read(&first).unwrap(), Certificate::read(&third).unwrap());
        assert!(client.is_of_version_1 && !authority.is_of_version_1);
        assert!(client.issuer == authority.subject && client.subject != authority.subject);
        assert!(client.not_after - client.not_before == 36_500 * 86_400);
        assert!(client.key.len() == authority.key.len() && client.key != authority.key);
    }

    #[test]
    fn bytes_that_are_no_certificate_are_refused() {
        let whole = of_file("client.crt");
        for len in 0..whole.len() {
            assert!(Certificate::read(&whole[..len]).is_none(), "{len}");
        }
        assert!(Certificate::read(&[&whole[..], b"x"].concat()).is_none());
        // Parsing must return normally for any corrupted byte.
        for at in 0..whole.len() {
            for change in [1, 0x7f, 0x80, 0xff] {
                let mut bytes = whole.to_vec();
                bytes[at] ^= change;
                let _ = Certificate::read(&bytes);
            }
        }
    }
}
