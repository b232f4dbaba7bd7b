//! Reads the `[[operator]]` tables: the people who can sign commands and confirmations, with their public
//! keys.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::Deserialize;
use toml::Spanned;

use crate::config_reader::{ConfigReader, SeenValues, SpannedText};
use crate::error::ConfigError;
use crate::setting::{Setting, SettingsTable};

/// The maximum number of operators.
pub(crate) const OPERATORS_MAX: usize = 64;
/// The start of an encoded key: the algorithm's name with its length, and the length of the key (RFC 8709,
/// section 4).
const ED25519_KEY_PREFIX: &[u8] = b"\0\0\0\x0bssh-ed25519\0\0\0\x20";

pub(crate) const TABLE: SettingsTable = SettingsTable::new(
    "[[operator]]",
    "A person who can sign commands and confirmations.",
    &[
        Setting::required("name", "name", "\"anna\"").with_description("the name in the audit log"),
        Setting::required("key", "line of a .pub file", "\"ssh-ed25519 AAAA... anna@desk\"")
            .with_description("an Ed25519 public key"),
    ],
);

/// A person who can sign commands and confirmations.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Operator {
    /// The operator's name, which the audit log records.
    pub name: String,
    /// The Ed25519 public key (RFC 8032).
    pub public_key: [u8; 32],
}

impl Operator {
    /// Creates an operator from the line of a `.pub` file. Returns `None` unless the line is an OpenSSH
    /// Ed25519 key.
    #[must_use]
    pub fn from_public_key(name: &str, line: &str) -> Option<Self> {
        Some(Self { name: name.to_owned(), public_key: parse_public_key(line)? })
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
        if let Some(excess) = raw.get(OPERATORS_MAX) {
            let message = format!("the file has more than {OPERATORS_MAX} operators");
            return Err(self.error(
                excess.span(),
                message,
                "remove some operators: an operator is a person who can sign commands and confirmations",
            ));
        }
        let mut names = SeenValues::new();
        let mut keys = SeenValues::new();
        let mut operators = Vec::with_capacity(raw.len());
        for raw in raw.iter().map(Spanned::get_ref) {
            let name = self.read_safe_name(&raw.name, "operator")?;
            let help = "choose another name";
            self.check_unique(
                &mut names,
                name.clone(),
                raw.name.span(),
                &format!("operator `{name}`"),
                help,
            )?;
            let key = parse_public_key(raw.key.get_ref()).ok_or_else(|| {
                let help = "copy the line from the .pub file that `ssh-keygen -t ed25519` has created";
                self.error(raw.key.span(), "the key is not a valid OpenSSH Ed25519 public key", help)
            })?;
            let help = "write the operator's own key";
            self.check_unique(&mut keys, key, raw.key.span(), "this key", help)?;
            operators.push(Operator { name, public_key: key });
        }
        Ok(operators)
    }
}

/// Parses the line of a `.pub` file: `ssh-ed25519 AAAA... comment`.
fn parse_public_key(line: &str) -> Option<[u8; 32]> {
    let mut words = line.split_whitespace();
    if words.next()? != "ssh-ed25519" {
        return None;
    }
    let blob = words.next()?;
    STANDARD.decode(blob).ok()?.strip_prefix(ED25519_KEY_PREFIX)?.try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const LINE: &str =
        "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIEbhDzOQfy0ZC42T0lRFxLcYUPqhEwjSQxMf9JperkpT anna@desk";

    #[test]
    fn only_openssh_ed25519_keys_are_parsed() {
        let key = parse_public_key(LINE).unwrap();
        assert_eq!((key[0], key[31]), (0x46, 0x53));
        assert_eq!(parse_public_key(LINE.trim_end_matches(" anna@desk")), Some(key));
        for other in [
            "",
            "ssh-ed25519",
            "ssh-rsa AAAAC3NzaC1lZDI1NTE5AAAAIEbhDzOQfy0ZC42T0lRFxLcYUPqhEwjSQxMf9JperkpT",
            "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIEbhDzOQfy0ZC42T0lRFxLcYUPqhEwjSQxMf9JperkpTAAAA",
            "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIEbhDzOQfy0ZC42T0lRFxLcYUPqhEwjSQxMf",
            "AAAAC3NzaC1lZDI1NTE5AAAAIEbhDzOQfy0ZC42T0lRFxLcYUPqhEwjSQxMf9JperkpT",
        ] {
            assert_eq!(parse_public_key(other), None, "{other}");
        }
    }
}
