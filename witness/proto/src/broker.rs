//! Words that agent and witness share: what helps when TLS with a broker fails, and what makes a file unreadable that looks right.

mod certificate_validity;

use core::fmt;

pub use certificate_validity::CertificateValidityError;

const UNSIGNED: &str = "the broker's certificate is not signed by any certificate in `ca`";

/// A part of what rustls says, and the way out.
const WAYS_OUT: [(&str, &str); 9] = [
    (
        "UnsupportedCertVersion",
        "the broker's certificate is X.509 version 1, which is not supported. Make a new certificate as manual/how-to/broker-with-tls.md shows",
    ),
    ("UnknownIssuer", UNSIGNED),
    // By a CA of the same name.
    ("BadSignature", UNSIGNED),
    (
        "CaUsedAsEndEntity",
        "the broker uses the CA's own certificate. Give the broker a certificate that this CA has signed",
    ),
    ("NotValidForName", "the broker's certificate is not valid for the name or address in `broker`"),
    ("CertificateRequired", "the broker requires a client certificate. Set `certificate` and `key`"),
    ("alert: UnknownCA", "the broker does not accept the CA that signed `certificate`"),
    ("alert: CertificateExpired", "`certificate` has expired, or the clock of the broker is wrong"),
    (
        "InvalidContentType",
        "the broker does not use TLS on this port. Write mqtt:// instead of mqtts://, or the port that uses TLS",
    ),
];

/// An error of a connection to a broker, with what to do about it where its own text does not say that.
#[derive(Clone, Copy, Debug)]
pub struct BrokerError<'a>(pub &'a str);

impl fmt::Display for BrokerError<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self(error) = self;
        if let Some(dated) = CertificateValidityError::parse(error) {
            return dated.fmt(f);
        }
        f.write_str(error)?;
        let way_out = WAYS_OUT.iter().find(|(part, _)| error.contains(part));
        way_out.map_or(Ok(()), |(_, way_out)| write!(f, ": {way_out}"))
    }
}

/// What is wrong with the client certificate and its key, in place of what rustls says of them.
#[must_use]
pub fn explain_client_cert_error(error: &str) -> Option<&'static str> {
    if error.contains("UnsupportedCertVersion") {
        return Some(
            "`certificate` is X.509 version 1, which is not supported. Make a new certificate as manual/how-to/broker-with-tls.md shows",
        );
    }
    error.contains("KeyMismatch").then_some("`key` does not belong to `certificate`")
}

/// The special space at a place of a text, or right before it: pages and mails have them between words, and TOML knows only the ordinary
/// one and the tab.
#[must_use]
pub fn find_unicode_space(text: &str, at: usize) -> Option<char> {
    let (before, after) = text.split_at_checked(at)?;
    // Those without a width are not white space to Unicode.
    let narrow = ['\u{ad}', '\u{200b}', '\u{200c}', '\u{200d}', '\u{2060}', '\u{feff}'];
    let is_special = |char: &char| narrow.contains(char) || (char.is_whitespace() && !char.is_ascii());
    after.chars().next().or(before.chars().next_back()).filter(is_special)
}
