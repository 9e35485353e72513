//! A minimal DER parser for X.509 certificates (RFC 5280, section 4.1) of any version.
//!
//! Guards: never reads out of bounds, whatever the input. It verifies nothing.
//! The x509-cert crate cannot replace this: it rejects dates before 1970, which OpenSSL accepts.

use jiff::civil::{Date, date};

const BOOLEAN: u8 = 0x01;
const INTEGER: u8 = 0x02;
const BIT_STRING: u8 = 0x03;
const OBJECT_ID: u8 = 0x06;
const SEQUENCE: u8 = 0x30;
const SET: u8 = 0x31;
/// UTF8String, PrintableString and IA5String. The last two are subsets of UTF-8.
const STRING_TAGS: [u8; 3] = [0x0c, 0x13, 0x16];
const COMMON_NAME: &[u8] = &[0x55, 0x04, 0x03];
const UTC_TIME: u8 = 0x17;
const GENERALIZED_TIME: u8 = 0x18;
/// The version field, which v1 certificates omit.
const VERSION: u8 = 0xa0;
const EXTENSIONS: u8 = 0xa3;
const KEY_USAGE: &[u8] = &[0x55, 0x1d, 0x0f];
const KEY_CERT_SIGN: u8 = 0x04;
const BASIC_CONSTRAINTS: &[u8] = &[0x55, 0x1d, 0x13];

/// A DER element: its tag, its contents and its complete encoding.
struct Element<'a> {
    tag: u8,
    contents: &'a [u8],
    encoded: &'a [u8],
}

/// Removes the first element from `bytes` and returns it.
fn next_element<'a>(bytes: &mut &'a [u8]) -> Option<Element<'a>> {
    let all = *bytes;
    let (&tag, rest) = all.split_first()?;
    let (&first, mut rest) = rest.split_first()?;
    let len = if first < 0x80 {
        usize::from(first)
    } else {
        // No certificate needs more than four length bytes. Zero length bytes mean an indefinite
        // length.
        let digits = usize::from(first & 0x7f);
        let (digits, remainder) =
            rest.split_at_checked(digits).filter(|(digits, _)| (1..=4).contains(&digits.len()))?;
        rest = remainder;
        digits.iter().fold(0, |len, digit| len << 8 | usize::from(*digit))
    };
    let (contents, remainder) = rest.split_at_checked(len)?;
    *bytes = remainder;
    Some(Element { tag, contents, encoded: &all[..all.len() - remainder.len()] })
}

fn expect_element<'a>(bytes: &mut &'a [u8], tag: u8) -> Option<Element<'a>> {
    next_element(bytes).filter(|element| element.tag == tag)
}

fn elements(mut bytes: &[u8]) -> impl Iterator<Item = Element<'_>> {
    std::iter::from_fn(move || next_element(&mut bytes))
}

#[derive(Debug)]
pub struct Certificate<'a> {
    pub is_v1: bool,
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
    after_key: &'a [u8],
}

impl Certificate<'_> {
    /// Returns `None` if the bytes are not a certificate.
    pub fn parse(mut bytes: &[u8]) -> Option<Certificate<'_>> {
        let mut certificate = expect_element(&mut bytes, SEQUENCE)?.contents;
        let signed = expect_element(&mut certificate, SEQUENCE)?;
        let algorithm = expect_element(&mut certificate, SEQUENCE)?.contents;
        // The first byte is the number of unused bits, which must be zero.
        let signature = expect_element(&mut certificate, BIT_STRING)?.contents.strip_prefix(&[0])?;
        let mut tbs = signed.contents;
        let is_v1 = *tbs.first()? != VERSION;
        if !is_v1 {
            next_element(&mut tbs)?;
        }
        expect_element(&mut tbs, INTEGER)?;
        let same_algorithm = expect_element(&mut tbs, SEQUENCE)?.contents;
        let issuer = expect_element(&mut tbs, SEQUENCE)?.contents;
        let mut dates = expect_element(&mut tbs, SEQUENCE)?.contents;
        let (not_before, not_after) = (parse_time(&mut dates)?, parse_time(&mut dates)?);
        let subject = expect_element(&mut tbs, SEQUENCE)?.contents;
        let key = expect_element(&mut tbs, SEQUENCE)?.encoded;
        let is_well_formed =
            bytes.is_empty() && certificate.is_empty() && dates.is_empty() && same_algorithm == algorithm;
        // Only later versions have fields after the key.
        let is_well_formed = is_well_formed && (tbs.is_empty() || !is_v1);
        let signed = signed.encoded;
        is_well_formed.then_some(Certificate {
            is_v1,
            signed,
            algorithm,
            signature,
            issuer,
            subject,
            not_before,
            not_after,
            key,
            after_key: tbs,
        })
    }

    /// Whether it may issue certificates if it is trusted, by OpenSSL's rules.
    pub fn is_authority(&self) -> bool {
        let signs = self.extension(KEY_USAGE).map(|bits| bits.get(1).is_some_and(|bits| bits & KEY_CERT_SIGN != 0));
        match self.extension(BASIC_CONSTRAINTS) {
            Some(constraints) => signs != Some(false) && matches!(constraints, [BOOLEAN, 1, 1..=255, ..]),
            None => signs.unwrap_or(self.is_v1 && self.issuer == self.subject),
        }
    }

    /// The contents of an extension's value.
    fn extension(&self, id: &[u8]) -> Option<&[u8]> {
        let list = elements(elements(self.after_key).find(|field| field.tag == EXTENSIONS)?.contents).next()?;
        elements(list.contents).find_map(|extension| {
            let mut fields = elements(extension.contents);
            fields.next().filter(|found| found.contents == id)?;
            Some(elements(fields.last()?.contents).next()?.contents)
        })
    }
}

/// Whether a trusted certificate vouches for others. The standard verifier judges those that do not parse here.
pub fn may_issue(trusted: &[u8]) -> bool {
    Certificate::parse(trusted).is_none_or(|certificate| certificate.is_authority())
}

/// The common name (2.5.4.3) of a subject, which is a sequence of sets of attributes. Returns
/// `None` if there are several, because that is ambiguous.
pub fn common_name(mut subject: &[u8]) -> Option<&[u8]> {
    let mut names = Vec::new();
    while let Some(set) = expect_element(&mut subject, SET) {
        let mut pairs = set.contents;
        while let Some(pair) = expect_element(&mut pairs, SEQUENCE) {
            let mut pair = pair.contents;
            if expect_element(&mut pair, OBJECT_ID).is_some_and(|id| id.contents == COMMON_NAME) {
                names.push(next_element(&mut pair).filter(|text| STRING_TAGS.contains(&text.tag))?.contents);
            }
        }
    }
    if let [name] = names[..] { Some(name) } else { None }
}

/// Parses `YYMMDDHHMMSSZ`, in which years from 50 on are 19YY, or `YYYYMMDDHHMMSSZ`.
fn parse_time(bytes: &mut &[u8]) -> Option<i64> {
    let element = next_element(bytes)?;
    let digits = element.contents.strip_suffix(b"Z").filter(|digits| digits.iter().all(u8::is_ascii_digit))?;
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

    fn read_pem(name: &str) -> CertificateDer<'static> {
        let path = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../daemon/tests/certificates").join(name);
        CertificateDer::from_pem_file(path).unwrap()
    }

    #[test]
    fn dates_are_parsed_in_both_formats() {
        let read = |tag, text: &str| parse_time(&mut &[&[tag, text.len() as u8], text.as_bytes()].concat()[..]);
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
        let [first, third] = ["client.crt", "ca.crt"].map(read_pem);
        let (client, authority) = (Certificate::parse(&first).unwrap(), Certificate::parse(&third).unwrap());
        assert!(client.is_v1 && !authority.is_v1);
        assert!(client.issuer == authority.subject && client.subject != authority.subject);
        assert!(client.not_after - client.not_before == 36_500 * 86_400);
        assert!(client.key.len() == authority.key.len() && client.key != authority.key);
    }

    #[test]
    fn malformed_certificates_are_rejected() {
        let encoded = read_pem("client.crt");
        for len in 0..encoded.len() {
            assert!(Certificate::parse(&encoded[..len]).is_none(), "{len}");
        }
        assert!(Certificate::parse(&[&encoded[..], b"x"].concat()).is_none());
        // Parsing must return normally for any corrupted byte.
        for at in 0..encoded.len() {
            for change in [1, 0x7f, 0x80, 0xff] {
                let mut bytes = encoded.to_vec();
                bytes[at] ^= change;
                let _ = Certificate::parse(&bytes);
            }
        }
    }
}
