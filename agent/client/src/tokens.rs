//! The tokens of the page and the HTTP API. Their file has only hashes, and only root can change it.
//!
//! Decides: whose a token is, and whether it is still valid. The page checks a token before it shows anything, and the agent checks it again
//! before it carries out an order. So the page's process cannot give an order by itself (SAFE-7).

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

/// The file of the tokens.
pub const TOKENS_FILE: &str = "/etc/palisade/web/tokens.json";
/// The version of its format. A file without the field `format` has version 1, and release 0.3.0 ignores the field.
const FORMAT: u64 = 1;
/// The most tokens of one machine (SAFE-12).
pub const TOKENS_MAX: usize = 256;
/// Letters and digits that are not easily mistaken for one another: Crockford's base 32.
const ALPHABET: &[u8; 32] = b"0123456789abcdefghjkmnpqrstvwxyz";
/// Characters of a token, with five random bits each.
const LENGTH: usize = 24;
/// The end of the year 9999, which is the last one that RFC 3339 can write.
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
    /// The least role that may give this order. `None`: only root may.
    #[must_use]
    pub fn needed_for(verb: OrderKind) -> Option<Self> {
        match verb.access {
            OrderAccess::Root => (verb == OrderKind::Confirm).then_some(Self::Admin),
            OrderAccess::WebPage | OrderAccess::Broker => {
                Some(if verb.is_drill() { Self::Drill } else { Self::Operate })
            }
        }
    }

    /// Whether it may give this order.
    #[must_use]
    pub fn can_give(self, verb: OrderKind) -> bool {
        Self::needed_for(verb).is_some_and(|needed| self >= needed)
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
        let is_meant = |role: &Self| role.to_string().eq_ignore_ascii_case(text);
        [Self::View, Self::Drill, Self::Operate, Self::Admin]
            .into_iter()
            .find(is_meant)
            .ok_or("the roles are view, drill, operate and admin")
    }
}

/// One token, without its secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Token {
    /// The person or program that has it. The journal names the operator of an order by it.
    pub name: String,
    /// What it allows.
    pub role: TokenRole,
    /// See [`hash_secret`].
    pub sha256: String,
    /// When it expires, in seconds since 1970.
    #[serde(rename = "expires_s")]
    pub expires_at_unix_s: u64,
}

impl Token {
    /// When it expires.
    #[must_use]
    pub fn expires_at(&self) -> SystemTime {
        from_unix_seconds(self.expires_at_unix_s.min(TIME_MAX_S))
    }
}

/// The content of the file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenStore {
    /// Each name has one token.
    pub tokens: Vec<Token>,
}

#[derive(Deserialize)]
struct Version {
    format: u64,
}

/// Why a token is not accepted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TokenError {
    /// It was never made here, or was revoked.
    Unknown,
    /// Its time is over.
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
                write!(f, "this token has expired. Root makes a new one with `palisade web token {name}`")
            }
        }
    }
}

impl TokenStore {
    /// Without a file, there are no tokens.
    ///
    /// # Errors
    /// The file cannot be read, or is not valid.
    pub fn read(path: &Path) -> Result<Self, String> {
        let text = match std::fs::read_to_string(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Self::default()),
            read => read.map_err(|error| format!("{}: {error}", path.display()))?,
        };
        let text = text.trim_start_matches('\u{feff}');
        // A later format may restrict a token in a way that this release would not see.
        if let Ok(Version { format }) = serde_json::from_str(text)
            && format > FORMAT
        {
            return Err(format!(
                "{}: a later release of Palisade has written it (format {format}, and this release reads up to format {FORMAT}). Upgrade Palisade on this host",
                path.display()
            ));
        }
        serde_json::from_str(text).map_err(|error| {
            format!("{}: {error}. Correct the file, or delete it and make the tokens again", path.display())
        })
    }

    /// The text of the file.
    ///
    /// # Errors
    /// The tokens cannot be written as JSON.
    pub fn to_json(&self) -> serde_json::Result<String> {
        #[derive(Serialize)]
        struct Stored<'a> {
            format: u64,
            tokens: &'a [Token],
        }
        serde_json::to_string_pretty(&Stored { format: FORMAT, tokens: &self.tokens })
    }

    /// The token that has this secret.
    ///
    /// # Errors
    /// There is none, or it has expired.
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

/// The SHA-256 of a secret in lower case, without hyphens and spaces, so that it can be typed on a phone. A secret is random and long, so it
/// needs no slow hash.
#[must_use]
pub fn hash_secret(secret: &str) -> String {
    let mut context = digest::Context::new(&digest::SHA256);
    let meant = secret.bytes().filter(|byte| *byte != b'-' && !byte.is_ascii_whitespace());
    meant.for_each(|byte| context.update(&[byte.to_ascii_lowercase()]));
    hex::encode(context.finish())
}

/// A new secret, in groups of four characters. `None`: the kernel gives no random numbers.
#[must_use]
pub fn new_secret() -> Option<Zeroizing<String>> {
    let mut random = Zeroizing::new([0; LENGTH]);
    SystemRandom::new().fill(&mut *random).ok()?;
    let mut secret = Zeroizing::new(String::with_capacity(2 * LENGTH));
    for (at, byte) in random.iter().enumerate() {
        secret.extend((at > 0 && at % 4 == 0).then_some('-'));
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
        assert!(later.contains("tokens.json: a later release of Palisade has written it"), "{later}");
    }
}
