//! The access tokens of the web UI and the HTTP API. The token file contains only hashes, and only root can
//! change it.
//!
//! The web server checks a token before it shows anything, and the agent checks the token again before it
//! executes an order (an operator's command). A compromised web server therefore cannot give orders on its
//! own (SAFE-7: only authorised messages may have an effect).

use std::fmt;
use std::io;
use std::path::Path;
use std::str::FromStr;
use std::time::SystemTime;

use palisade_config::OrderKind;
use palisade_config::order::OrderAccess;
use palisade_os::time::from_unix_seconds;
use ring::digest;
use ring::rand::{SecureRandom as _, SystemRandom};
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

/// The path of the token file.
pub const TOKENS_FILE: &str = "/etc/palisade/web/tokens.json";
/// The version of the file's format. A file without the field `format` has version 1, and release 0.3.0
/// ignores the field.
const FORMAT: u64 = 1;
/// The maximum number of tokens on one machine. Everything held in memory must be bounded (SAFE-12).
pub const TOKENS_MAX: usize = 256;
/// Letters and digits that are not easily mistaken for one another: Crockford's base 32.
const ALPHABET: &[u8; 32] = b"0123456789abcdefghjkmnpqrstvwxyz";
/// The number of characters in a secret, each of which carries five random bits.
const SECRET_LENGTH: usize = 24;
/// The end of the year 9999, which is the last year that RFC 3339 can represent.
const TIME_MAX_S: u64 = 253_402_300_799;

/// What the holder of a token may do. Each role includes the ones before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TokenRole {
    /// Read everything.
    View,
    /// Also begin and end drills.
    Drill,
    /// Also give the other orders of the web UI.
    Operate,
    /// Also confirm that a host is off, which otherwise only root may do.
    Admin,
}

impl TokenRole {
    /// Returns the lowest role that may give this kind of order, or `None` if only root may.
    #[must_use]
    pub fn needed_for(kind: OrderKind) -> Option<Self> {
        match kind.access {
            OrderAccess::Root if kind == OrderKind::Confirm => Some(Self::Admin),
            OrderAccess::Root => None,
            OrderAccess::WebPage | OrderAccess::Broker if kind.is_drill() => Some(Self::Drill),
            OrderAccess::WebPage | OrderAccess::Broker => Some(Self::Operate),
        }
    }

    /// Whether this role may give this kind of order.
    #[must_use]
    pub fn can_give(self, kind: OrderKind) -> bool {
        Self::needed_for(kind).is_some_and(|needed| self >= needed)
    }
}

impl fmt::Display for TokenRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::View => "view",
            Self::Drill => "drill",
            Self::Operate => "operate",
            Self::Admin => "admin",
        })
    }
}

impl FromStr for TokenRole {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let has_name = |role: &Self| role.to_string().eq_ignore_ascii_case(text);
        [Self::View, Self::Drill, Self::Operate, Self::Admin]
            .into_iter()
            .find(has_name)
            .ok_or("the roles are view, drill, operate and admin")
    }
}

/// One token, without its secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Token {
    /// The person or program that holds the token. The journal records this name as the operator of an order.
    pub name: String,
    /// What the token allows.
    pub role: TokenRole,
    /// The hash of the token's secret, as computed by [`hash_secret`].
    pub sha256: String,
    /// When the token expires, in seconds since the Unix epoch.
    #[serde(rename = "expires_s")]
    pub expires_at_unix_s: u64,
}

impl Token {
    /// Returns when the token expires.
    #[must_use]
    pub fn expires_at(&self) -> SystemTime {
        from_unix_seconds(self.expires_at_unix_s.min(TIME_MAX_S))
    }
}

/// The content of the token file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenStore {
    /// The tokens, at most one per name.
    pub tokens: Vec<Token>,
}

#[derive(Deserialize)]
struct VersionField {
    format: u64,
}

/// Why a token is not accepted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TokenError {
    /// The token was never issued on this machine, or has been revoked.
    Unknown,
    /// The token has expired.
    Expired {
        /// The name of the token.
        name: String,
    },
}

impl fmt::Display for TokenError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unknown => f.write_str("this token is not known, or was revoked"),
            Self::Expired { name } => {
                write!(
                    f,
                    "this token has expired. To create a new one, run `palisade web token {name}` as root"
                )
            }
        }
    }
}

impl TokenStore {
    /// Reads the token file. A missing file means that there are no tokens.
    ///
    /// # Errors
    /// Fails if the file cannot be read, is invalid, or has a newer format.
    pub fn read(path: &Path) -> Result<Self, String> {
        let text = match std::fs::read_to_string(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Self::default()),
            result => result.map_err(|error| format!("{}: {error}", path.display()))?,
        };
        let text = text.trim_start_matches('\u{feff}');
        // A later format may restrict a token in a way that this release would not see.
        if let Ok(VersionField { format }) = serde_json::from_str(text)
            && format > FORMAT
        {
            return Err(format!(
                "{}: it was written by a later release of Palisade (format {format}, and this release reads up to format {FORMAT}). Upgrade Palisade on this host",
                path.display()
            ));
        }
        serde_json::from_str(text).map_err(|error| {
            format!("{}: {error}. Correct the file, or delete it and create the tokens again", path.display())
        })
    }

    /// Serialises the tokens for the token file.
    ///
    /// # Errors
    /// Fails if the tokens cannot be represented in JSON.
    pub fn to_json(&self) -> serde_json::Result<String> {
        #[derive(Serialize)]
        struct Stored<'a> {
            format: u64,
            tokens: &'a [Token],
        }
        serde_json::to_string_pretty(&Stored { format: FORMAT, tokens: &self.tokens })
    }

    /// Returns the token that has this secret.
    ///
    /// # Errors
    /// Fails if there is no such token, or if it has expired.
    pub fn authenticate(&self, secret: &str, now: SystemTime) -> Result<&Token, TokenError> {
        let sha256 = hash_secret(secret);
        let token = self.tokens.iter().find(|token| token.sha256 == sha256).ok_or(TokenError::Unknown)?;
        if token.expires_at() <= now {
            Err(TokenError::Expired { name: token.name.clone() })
        } else {
            Ok(token)
        }
    }
}

/// Returns the SHA-256 of a secret, ignoring case, hyphens and spaces so that the secret is easy to type on a
/// phone.
///
/// A secret is long and random, so it does not need a slow password hash.
#[must_use]
pub fn hash_secret(secret: &str) -> String {
    let mut context = digest::Context::new(&digest::SHA256);
    for byte in secret.bytes().filter(|byte| *byte != b'-' && !byte.is_ascii_whitespace()) {
        context.update(&[byte.to_ascii_lowercase()]);
    }
    hex::encode(context.finish())
}

/// Generates a secret, in groups of four characters. Returns `None` if the kernel provides no random numbers.
#[must_use]
pub fn new_secret() -> Option<Zeroizing<String>> {
    let mut random = Zeroizing::new([0; SECRET_LENGTH]);
    SystemRandom::new().fill(&mut *random).ok()?;
    let mut secret = Zeroizing::new(String::with_capacity(2 * SECRET_LENGTH));
    for (index, byte) in random.iter().enumerate() {
        if index > 0 && index % 4 == 0 {
            secret.push('-');
        }
        secret.push(char::from(*ALPHABET.get(usize::from(*byte) % ALPHABET.len())?));
    }
    Some(secret)
}

#[cfg(test)]
mod tests {
    use palisade_testing::TempDir;

    use super::*;

    #[test]
    fn a_file_of_release_0_3_0_is_read_and_a_later_format_is_rejected() {
        let dir = TempDir::new();
        let read = |text: &str| {
            let path = dir.path().join("tokens.json");
            std::fs::write(&path, text).unwrap();
            TokenStore::read(&path)
        };
        let old = r#"{"tokens":[{"name":"anna","role":"drill","sha256":"ab","expires_s":7}]}"#;
        let tokens = read(old).unwrap();
        let text = tokens.to_json().unwrap();
        // Release 0.3.0 ignores unknown fields, so nothing else may differ.
        assert_eq!(text.replace([' ', '\n'], "").replace(r#""format":1,"#, ""), old);
        assert_eq!(read(&text), Ok(tokens));
        let later = read(&text.replace(r#""format": 1"#, r#""format": 2"#)).unwrap_err();
        assert!(later.contains("tokens.json: it was written by a later release of Palisade"), "{later}");
    }
}
