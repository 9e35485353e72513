//! Fuzzes the DER parser (`corering_connect::der`) for the certificates that clients present.

use corering_connect::der::{Certificate, common_name};

use crate::memory;

pub fn check(input: &[u8]) {
    check_with(input, read_whole);
}

/// Planted bug: ignores a byte after the certificate.
pub fn planted(input: &[u8]) {
    check_with(input, |bytes| Certificate::parse(bytes).or_else(|| Certificate::parse(bytes.split_last()?.1)));
}

fn read_whole(bytes: &[u8]) -> Option<Certificate<'_>> {
    Certificate::parse(bytes)
}

fn check_with(input: &[u8], read: fn(&[u8]) -> Option<Certificate<'_>>) {
    memory::at_most(8 * input.len() + memory::ERROR_TEXT, "a name", || common_name(input));
    let Some(certificate) = memory::at_most(0, "a certificate", || read(input)) else { return };
    // Every trusted field lies within the signed bytes.
    let signed = certificate.signed.as_ptr_range();
    let name = common_name(certificate.subject);
    for part in [certificate.issuer, certificate.subject, certificate.key].into_iter().chain(name) {
        assert!(signed.start <= part.as_ptr() && part.as_ptr_range().end <= signed.end);
    }
    assert!(read(&input[..input.len() - 1]).is_none(), "a truncated certificate");
    assert!(read(&[input, &[0]].concat()).is_none(), "a byte after the certificate");
}
