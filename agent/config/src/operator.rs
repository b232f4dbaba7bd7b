//! `[[operator]]`: the people whose signatures count.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::Deserialize;
use toml::Spanned;

use crate::config_reader::{ConfigReader, SeenValues, SpannedText};
use crate::error::ConfigError;
use crate::setting::{Setting, SettingsTable};

/// The most operators.
pub(crate) const OPERATORS_MAX: usize = 64;
/// The bytes before those of the key itself (RFC 8709, 4): both parts with their lengths.
const PREFIX: &[u8] = b"\0\0\0\x0bssh-ed25519\0\0\0\x20";

pub(crate) const TABLE: SettingsTable = SettingsTable::new(
    "[[operator]]",
    "A person who can sign commands and confirmations.",
    &[
        Setting::required("name", "name", "\"anna\"")
            .with_description("the operator's name in the audit log"),
        Setting::required("key", "line of a .pub file", "\"ssh-ed25519 AAAA... anna@desk\"")
            .with_description("the operator's Ed25519 public key"),
    ],
);

/// A person, and the key that is that person's signature.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Operator {
    /// The name in the configuration; it stands in the record.
    pub name: String,
    /// The Ed25519 public key (RFC 8032).
    pub public_key: [u8; 32],
}

impl Operator {
    /// Whoever has the private part of this key, which is a line of a `.pub` file; `None` if it is no Ed25519 key of OpenSSH.
    #[must_use]
    pub fn from_public_key(name: &str, line: &str) -> Option<Self> {
        Some(Self { name: name.to_owned(), public_key: public_key(line)? })
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct RawOperator {
    name: SpannedText,
    key: SpannedText,
}

impl ConfigReader<'_> {
    pub(crate) fn read_operators(&self, raw: &[Spanned<RawOperator>]) -> Result<Vec<Operator>, ConfigError> {
        if let Some(one) = raw.get(OPERATORS_MAX) {
            let what = format!("the file has more than {OPERATORS_MAX} operators");
            return Err(self.error(
                one.span(),
                what,
                "remove some operators: an operator is a person who can sign commands and confirmations",
            ));
        }
        let (mut names, mut keys) = (SeenValues::new(), SeenValues::new());
        let mut operators = Vec::with_capacity(raw.len());
        for raw in raw.iter().map(Spanned::get_ref) {
            let name = self.read_safe_name(&raw.name, "operator")?;
            let help = "write another name";
            self.check_unique(
                &mut names,
                name.clone(),
                raw.name.span(),
                &format!("operator `{name}`"),
                help,
            )?;
            let key = public_key(raw.key.get_ref()).ok_or_else(|| {
                let help = "copy the line from the .pub file that `ssh-keygen -t ed25519` has created";
                self.error(raw.key.span(), "the key is not a valid Ed25519 public key of OpenSSH", help)
            })?;
            let help = "write the operator's own key";
            self.check_unique(&mut keys, key, raw.key.span(), "this key", help)?;
            operators.push(Operator { name, public_key: key });
        }
        Ok(operators)
    }
}

/// `ssh-ed25519 AAAA... comment`, as in a `.pub` file.
fn public_key(line: &str) -> Option<[u8; 32]> {
    let mut words = line.split_whitespace();
    let blob = words.next().filter(|kind| *kind == "ssh-ed25519").and(words.next())?;
    STANDARD.decode(blob).ok()?.strip_prefix(PREFIX)?.try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const LINE: &str =
        "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIEbhDzOQfy0ZC42T0lRFxLcYUPqhEwjSQxMf9JperkpT anna@desk";

    #[test]
    fn a_public_key_is_read_as_openssh_writes_it_and_no_other() {
        let key = public_key(LINE).unwrap();
        assert_eq!((key[0], key[31]), (0x46, 0x53));
        assert_eq!(public_key(LINE.trim_end_matches(" anna@desk")), Some(key));
        for other in [
            "",
            "ssh-ed25519",
            "ssh-rsa AAAAC3NzaC1lZDI1NTE5AAAAIEbhDzOQfy0ZC42T0lRFxLcYUPqhEwjSQxMf9JperkpT",
            "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIEbhDzOQfy0ZC42T0lRFxLcYUPqhEwjSQxMf9JperkpTAAAA",
            "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIEbhDzOQfy0ZC42T0lRFxLcYUPqhEwjSQxMf",
            "AAAAC3NzaC1lZDI1NTE5AAAAIEbhDzOQfy0ZC42T0lRFxLcYUPqhEwjSQxMf9JperkpT",
        ] {
            assert_eq!(public_key(other), None, "{other}");
        }
    }
}
