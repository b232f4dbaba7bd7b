//! Removes known secrets from the files of a support bundle (SAFE-6 in `agent/ARCHITECTURE.md`).
//!
//! A secret may appear in a log in another encoding, so each one is also searched for as hexadecimal, base64,
//! URL-encoded, escaped, and as a list of bytes.

use std::collections::BTreeSet;
use std::ops::Range;

use base64::Engine as _;
use base64::prelude::{BASE64_STANDARD_NO_PAD, BASE64_URL_SAFE_NO_PAD};
use memchr::memmem;
use palisade_config::is_secret_name;

const REMOVED: &[u8] = b"[removed]";
/// Shorter secrets are not searched for, because they would match ordinary text.
const SECRET_LENGTH_MIN: usize = 4;
/// The minimum length of a fragment that is only suspected to be secret.
const FRAGMENT_LENGTH_MIN: usize = 8;
/// The shape of an access token for the web interface. Hosts store only hashes of tokens, so they can only be
/// found by their shape.
const TOKEN_SHAPE: &[u8] = b"xxxx-xxxx-xxxx-xxxx-xxxx-xxxx";

/// The byte sequences that must not leave this host.
#[derive(Default)]
pub(super) struct Redactor(BTreeSet<Vec<u8>>);

impl Redactor {
    /// Adds the secrets in a file that holds a password, a key, environment variables, HTTP headers or a URL.
    pub(super) fn add_file(&mut self, content: &[u8]) {
        self.add(content.trim_ascii());
        let text = String::from_utf8_lossy(content);
        for line in text.trim_start_matches('\u{feff}').lines().map(str::trim) {
            let is_pem_delimiter = line.starts_with("-----");
            if !is_pem_delimiter {
                self.add_line(line);
            }
        }
    }

    /// Adds a line, the value in `NAME=VALUE`, and the value's last field, as in `Bearer TOKEN` or
    /// `user:password`.
    fn add_line(&mut self, line: &str) {
        self.add(line.as_bytes());
        let (name, value) = line.split_once('=').unwrap_or(("", line));
        let value = value.trim().trim_matches(['"', '\'']);
        let last_field = value.rsplit_once([' ', ':']).map(|(_, last)| last);
        for part in [Some(value), last_field].into_iter().flatten() {
            // A file path, or the `//host/path` of a URL, is not a secret by itself.
            if (part.len() >= FRAGMENT_LENGTH_MIN || is_secret_name(name)) && !part.starts_with('/') {
                self.add(part.as_bytes());
            }
        }
        // A URL's query or password can contain `=`, so `value` may be only the end of the URL.
        self.add_url(line.trim_end_matches(['"', '\'']));
    }

    /// Adds the password of a URL, and its path and query, which in a webhook often hold a token.
    fn add_url(&mut self, url: &str) {
        let Some((_, rest)) = url.split_once("://") else { return };
        let (authority, path) = rest.split_once('/').or_else(|| rest.split_once('?')).unwrap_or((rest, ""));
        if let Some((login, _)) = authority.rsplit_once('@') {
            let password = login.split_once(':').map_or(login, |(_, password)| password);
            self.add(password.as_bytes());
        }
        if path.len() >= FRAGMENT_LENGTH_MIN {
            self.add(path.as_bytes());
        }
    }

    /// Adds a value that was redacted from the configuration. Paths and plain words are skipped: they would
    /// match all over the logs, and reveal nothing out of context.
    pub(super) fn add_withheld_setting(&mut self, (text, is_from_url): (&str, bool)) {
        let is_word = !is_from_url
            && text.trim_start_matches('-').bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'.');
        if text.len() >= FRAGMENT_LENGTH_MIN && !is_word && !text.starts_with('/') {
            self.add(text.as_bytes());
        }
    }

    pub(super) fn add(&mut self, secret: &[u8]) {
        if secret.len() < SECRET_LENGTH_MIN {
            return;
        }
        for bytes in [Some(secret.to_vec()), key_bytes(secret)].into_iter().flatten() {
            self.0.extend(
                encodings(&bytes)
                    .into_iter()
                    .filter(|text| text.len() >= SECRET_LENGTH_MIN + 2)
                    .map(String::into_bytes),
            );
            self.0.insert(bytes);
        }
    }

    /// Returns `content` with each secret replaced, or `None` if it contains no secret.
    pub(super) fn redact(&self, content: &[u8]) -> Option<Vec<u8>> {
        let known_matches = self
            .0
            .iter()
            .flat_map(|secret| memmem::find_iter(content, secret).map(|start| start..start + secret.len()));
        let mut matches: Vec<Range<usize>> = known_matches.chain(tokens(content)).collect();
        if matches.is_empty() {
            return None;
        }
        matches.sort_by_key(|range| range.start);

        let mut cleaned = Vec::with_capacity(content.len());
        let mut consumed = 0;
        for Range { start, end } in matches {
            // This is `None` if the match overlaps the previous one, whose placeholder then covers both.
            if let Some(before) = content.get(consumed..start) {
                cleaned.extend_from_slice(before);
                cleaned.extend_from_slice(REMOVED);
            }
            consumed = consumed.max(end);
        }
        cleaned.extend_from_slice(content.get(consumed..).unwrap_or_default());
        Some(cleaned)
    }
}

/// Decodes a key that is written in hexadecimal.
fn key_bytes(text: &[u8]) -> Option<Vec<u8>> {
    let digits = std::str::from_utf8(text).ok().filter(|digits| digits.len() >= 32)?;
    hex::decode(digits).ok()
}

fn encodings(bytes: &[u8]) -> Vec<String> {
    let hex = hex::encode(bytes);
    let percent_encode = |byte: &u8| {
        if byte.is_ascii_alphanumeric() || b"-._~".contains(byte) {
            char::from(*byte).to_string()
        } else {
            format!("%{byte:02X}")
        }
    };
    let byte_list = format!("{bytes:?}").trim_matches(['[', ']']).to_owned();
    let mut encoded = vec![
        hex.to_uppercase(),
        hex,
        bytes.iter().map(percent_encode).collect(),
        byte_list.replace(' ', ""),
        byte_list,
    ];
    if let Ok(text) = std::str::from_utf8(bytes) {
        let quoted = [serde_json::Value::from(text).to_string(), format!("{text:?}")];
        encoded.extend(
            quoted.iter().filter_map(|quoted| Some(quoted.strip_prefix('"')?.strip_suffix('"')?.to_owned())),
        );
    }
    // In base64, the secret may be embedded at any of three alignments, for example after a user name. The
    // characters at both ends depend on the neighbouring bytes, so they are cut off.
    for offset in 0..3 {
        let shifted = [&vec![0; offset], bytes].concat();
        for engine in [BASE64_STANDARD_NO_PAD, BASE64_URL_SAFE_NO_PAD] {
            encoded.extend(
                engine
                    .encode(&shifted)
                    .get((offset * 4).div_ceil(3)..shifted.len() * 4 / 3)
                    .map(str::to_owned),
            );
        }
    }
    encoded
}

/// Finds everything that has the shape of an access token, such as one that an operator has pasted into a
/// command's `--reason`.
fn tokens(content: &[u8]) -> impl Iterator<Item = Range<usize>> {
    let matches_shape =
        |(byte, shape): (&u8, &u8)| if *shape == b'-' { *byte == b'-' } else { byte.is_ascii_alphanumeric() };
    let starts = memchr::memchr_iter(b'-', content).filter_map(|hyphen| hyphen.checked_sub(4));
    starts.map(|start| start..start + TOKEN_SHAPE.len()).filter(move |range| {
        content.get(range.clone()).is_some_and(|text| text.iter().zip(TOKEN_SHAPE).all(matches_shape))
    })
}

#[cfg(test)]
mod tests {
    use base64::prelude::BASE64_STANDARD;

    use super::*;

    #[test]
    fn a_secret_is_removed_in_each_encoding() {
        let mut redactor = Redactor::default();
        for file in [
            "\u{feff}pa\"ss/wörd\r\n",
            "000102030405060708090a0b0c0d0e0f\n",
            "AWS_DEFAULT_REGION=eu\nexport AWS_SECRET_ACCESS_KEY=\"geheim\"\n",
            "Authorization: Bearer geheim-2",
            "*:*:*:palisade:geheim-3",
            "https://hooks.example.org/T1/geheim-4",
            "HTTPS_PROXY=http://palisade:geheim-5@proxy.example.org:3128",
            "https://hooks.example.org?token=geheim-6",
            "https://palisade:geheim-7@hooks.example.org/?room=ops",
            "-----BEGIN PRIVATE KEY-----\nMIGHAgEAMBMG\nByqGSM49AgEG\n-----END PRIVATE KEY-----\n",
        ] {
            redactor.add_file(file.as_bytes());
        }
        let cleaned =
            |text: &str| redactor.redact(text.as_bytes()).map(|bytes| String::from_utf8(bytes).unwrap());
        let token = palisade_client::tokens::new_secret().unwrap();
        for secret in [
            "pa\"ss/wörd",
            "pa\\\"ss/wörd",
            "pa%22ss%2Fw%C3%B6rd",
            "000102030405060708090A0B0C0D0E0F",
            "\0\x01\x02\x03\x04\x05\x06\x07\x08\t\n\x0b\x0c\r\x0e\x0f",
            "0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15",
            "geheim",
            "geheim-2",
            "geheim-3",
            "T1/geheim-4",
            "geheim-5",
            "token=geheim-6",
            "geheim-7",
            "ByqGSM49AgEG",
            &token,
        ] {
            assert_eq!(
                cleaned(&format!("a {secret} b {secret}")).as_deref(),
                Some("a [removed] b [removed]"),
                "{secret}"
            );
        }
        for user in ["a", "ab", "abc"] {
            let login = cleaned(&BASE64_STANDARD.encode(format!("{user}:pa\"ss/wörd"))).unwrap();
            assert!(login.replace("[removed]", "").trim_end_matches('=').len() <= 7, "{login}");
        }
        assert_eq!(
            cleaned(
                "eu Bearer palisade hooks.example.org 4c4c4544-0051-3510-8052-b4c04f4d3130 BEGIN PRIVATE KEY"
            ),
            None
        );
    }
}
