//! Explains common mistakes in the setup of an MQTT broker connection, for both the agent and the witness.
//!
//! rustls reports errors in protocol terms such as `UnknownIssuer`. This module recognises the usual ones by
//! their text, and adds a hint that says which setting to change. It also detects invisible characters that
//! were pasted into a configuration file.

mod certificate_validity;

use core::fmt;

pub use certificate_validity::CertificateValidityError;

const UNTRUSTED_CERTIFICATE_HINT: &str = "the broker's certificate is not signed by any certificate in `ca`";

/// Pairs of a substring of a rustls error and the hint for that error.
const TLS_ERROR_HINTS: [(&str, &str); 9] = [
    (
        "UnsupportedCertVersion",
        "the broker's certificate is X.509 version 1, which is not supported. Create a new certificate as described in manual/how-to/broker-with-tls.md",
    ),
    ("UnknownIssuer", UNTRUSTED_CERTIFICATE_HINT),
    // The certificate was signed by a different CA with the same name.
    ("BadSignature", UNTRUSTED_CERTIFICATE_HINT),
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

/// The text of a broker connection error, which is displayed with a hint if the cause is recognised.
#[derive(Clone, Copy, Debug)]
pub struct BrokerError<'a>(pub &'a str);

impl fmt::Display for BrokerError<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self(error) = self;
        if let Some(validity_error) = CertificateValidityError::parse(error) {
            return validity_error.fmt(f);
        }
        f.write_str(error)?;
        match TLS_ERROR_HINTS.iter().find(|(pattern, _)| error.contains(pattern)) {
            Some((_, hint)) => write!(f, ": {hint}"),
            None => Ok(()),
        }
    }
}

/// Returns a clearer message for a rustls error about the client certificate or its key, if there is one.
#[must_use]
pub fn explain_client_cert_error(error: &str) -> Option<&'static str> {
    if error.contains("UnsupportedCertVersion") {
        return Some(
            "`certificate` is X.509 version 1, which is not supported. Create a new certificate as described in manual/how-to/broker-with-tls.md",
        );
    }
    if error.contains("KeyMismatch") {
        return Some("`key` does not belong to `certificate`");
    }
    None
}

/// Invisible characters that Unicode does not classify as white space.
const ZERO_WIDTH_CHARACTERS: [char; 6] =
    ['\u{ad}', '\u{200b}', '\u{200c}', '\u{200d}', '\u{2060}', '\u{feff}'];

/// Returns the character at byte `offset` of `text` if it is a non-ASCII space or is invisible. At the end of
/// the text, the last character is checked instead.
///
/// Text that was copied from a web page or an email often contains such characters, and TOML rejects them.
#[must_use]
pub fn find_unicode_space(text: &str, offset: usize) -> Option<char> {
    let (before, after) = text.split_at_checked(offset)?;
    let character = after.chars().next().or(before.chars().next_back())?;
    let is_unicode_space = character.is_whitespace() && !character.is_ascii();
    if is_unicode_space || ZERO_WIDTH_CHARACTERS.contains(&character) { Some(character) } else { None }
}
