//! Removes secrets from a file, in each encoding that Palisade or its tools may have given them (SAFE-6). Pure.

use std::collections::BTreeSet;
use std::ops::Range;

use base64::Engine as _;
use base64::prelude::{BASE64_STANDARD_NO_PAD, BASE64_URL_SAFE_NO_PAD};
use memchr::memmem;
use palisade_config::is_secret_name;

const REMOVED: &[u8] = b"[removed]";
/// A shorter secret cannot be told from other text.
const SECRET_MIN: usize = 4;
/// A shorter part of a line, whose meaning is not known, cannot be told from other text.
const PART_MIN: usize = 8;
/// A token of the page is six groups of four letters, with hyphens between them. The hosts keep only its hash.
const TOKEN: &[u8] = b"xxxx-xxxx-xxxx-xxxx-xxxx-xxxx";

/// The byte sequences that must not leave this host.
#[derive(Default)]
pub(super) struct Redactor(BTreeSet<Vec<u8>>);

impl Redactor {
    /// The content of a file with a password, a key, variables, headers or a URL.
    pub(super) fn add_file(&mut self, content: &[u8]) {
        self.add(content.trim_ascii());
        let text = String::from_utf8_lossy(content);
        let lines = text
            .trim_start_matches('\u{feff}')
            .lines()
            .map(str::trim)
            .filter(|line| !line.starts_with("-----"));
        for line in lines {
            self.add(line.as_bytes());
            let (name, value) = line.split_once('=').unwrap_or(("", line));
            let value = value.trim().trim_matches(['"', '\'']);
            let parts =
                [Some(value), value.rsplit_once([' ', ':']).map(|(_, last)| last)].into_iter().flatten();
            // A path, or the rest of a URL, is not secret by itself.
            let parts = parts
                .filter(|part| (part.len() >= PART_MIN || is_secret_name(name)) && !part.starts_with('/'));
            parts.for_each(|part| self.add(part.as_bytes()));
            let (server, path) =
                value.split_once("://").and_then(|(_, rest)| rest.split_once('/')).unwrap_or_default();
            let password =
                server.rsplit_once('@').map(|(login, _)| login.split_once(':').map_or(login, |(_, its)| its));
            password
                .into_iter()
                .chain(Some(path).filter(|path| path.len() >= PART_MIN))
                .for_each(|part| self.add(part.as_bytes()));
        }
    }

    /// A text that the configuration withholds. A path or a plain word would be found everywhere, and tells nothing without its place.
    pub(super) fn add_withheld_setting(&mut self, (text, is_of_url): (&str, bool)) {
        let is_word = !is_of_url
            && text.trim_start_matches('-').bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'.');
        if text.len() >= PART_MIN && !is_word && !text.starts_with('/') {
            self.add(text.as_bytes());
        }
    }

    pub(super) fn add(&mut self, secret: &[u8]) {
        if secret.len() < SECRET_MIN {
            return;
        }
        for bytes in [Some(secret.to_vec()), key_bytes(secret)].into_iter().flatten() {
            self.0.extend(
                encodings(&bytes)
                    .into_iter()
                    .filter(|text| text.len() >= SECRET_MIN + 2)
                    .map(String::into_bytes),
            );
            self.0.insert(bytes);
        }
    }

    /// The content without the secrets. `None`: it has none.
    pub(super) fn redact(&self, content: &[u8]) -> Option<Vec<u8>> {
        let known = self
            .0
            .iter()
            .flat_map(|secret| memmem::find_iter(content, secret).map(|at| at..at + secret.len()));
        let mut found: Vec<Range<usize>> = known.chain(tokens(content)).collect();
        found.first()?;
        found.sort_by_key(|range| range.start);
        let (mut cleaned, mut done) = (Vec::with_capacity(content.len()), 0);
        for Range { start, end } in found {
            if let Some(before) = content.get(done..start) {
                cleaned.extend_from_slice(before);
                cleaned.extend_from_slice(REMOVED);
            }
            done = done.max(end);
        }
        cleaned.extend_from_slice(content.get(done..).unwrap_or_default());
        Some(cleaned)
    }
}

/// The bytes of a key that is written in hexadecimal digits.
fn key_bytes(text: &[u8]) -> Option<Vec<u8>> {
    let digits = std::str::from_utf8(text).ok().filter(|digits| digits.len() >= 32)?;
    hex::decode(digits).ok()
}

fn encodings(bytes: &[u8]) -> Vec<String> {
    let hex = hex::encode(bytes);
    let in_url = |byte: &u8| match byte.is_ascii_alphanumeric() || b"-._~".contains(byte) {
        true => char::from(*byte).to_string(),
        false => format!("%{byte:02X}"),
    };
    let list = format!("{bytes:?}").trim_matches(['[', ']']).to_owned();
    let mut all =
        vec![hex.to_uppercase(), hex, bytes.iter().map(in_url).collect(), list.replace(' ', ""), list];
    if let Ok(text) = std::str::from_utf8(bytes) {
        let quoted = [serde_json::Value::from(text).to_string(), format!("{text:?}")];
        all.extend(
            quoted.iter().filter_map(|quoted| Some(quoted.strip_prefix('"')?.strip_suffix('"')?.to_owned())),
        );
    }
    // In base64, the secret may follow a user name. The letters at its ends then depend on what stands beside it.
    for before in 0..3 {
        let shifted = [&vec![0; before], bytes].concat();
        for engine in [BASE64_STANDARD_NO_PAD, BASE64_URL_SAFE_NO_PAD] {
            all.extend(
                engine
                    .encode(&shifted)
                    .get((before * 4).div_ceil(3)..shifted.len() * 4 / 3)
                    .map(str::to_owned),
            );
        }
    }
    all
}

/// The places of all that looks like a token, such as one that an operator has pasted into a reason.
fn tokens(content: &[u8]) -> impl Iterator<Item = Range<usize>> {
    let fits =
        |(byte, form): (&u8, &u8)| if *form == b'-' { *byte == b'-' } else { byte.is_ascii_alphanumeric() };
    let starts = memchr::memchr_iter(b'-', content).filter_map(|hyphen| hyphen.checked_sub(4));
    starts
        .map(|at| at..at + TOKEN.len())
        .filter(move |range| content.get(range.clone()).is_some_and(|text| text.iter().zip(TOKEN).all(fits)))
}

#[cfg(test)]
mod tests {
    use base64::prelude::BASE64_STANDARD;

    use super::*;

    #[test]
    fn a_secret_is_removed_in_each_encoding() {
        let mut redaction = Redactor::default();
        for file in [
            "\u{feff}pa\"ss/wörd\r\n",
            "000102030405060708090a0b0c0d0e0f\n",
            "AWS_DEFAULT_REGION=eu\nexport AWS_SECRET_ACCESS_KEY=\"geheim\"\n",
            "Authorization: Bearer geheim-2",
            "*:*:*:palisade:geheim-3",
            "https://hooks.example.org/T1/geheim-4",
            "-----BEGIN PRIVATE KEY-----\nMIGHAgEAMBMG\nByqGSM49AgEG\n-----END PRIVATE KEY-----\n",
        ] {
            redaction.add_file(file.as_bytes());
        }
        let cleaned =
            |text: &str| redaction.redact(text.as_bytes()).map(|bytes| String::from_utf8(bytes).unwrap());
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
