//! References to secrets and keys. The configuration says where a secret is stored, and never contains the
//! secret itself (SAFE-6).

use core::fmt;
use core::ops::Range;
use std::path::PathBuf;

use serde::Deserialize;
use toml::Spanned;

use crate::config_reader::{ConfigReader, SeenValues, SpannedNumber, SpannedText};
use crate::error::ConfigError;
use crate::setting::Setting;

/// The maximum number of keys. A rotation needs only two, the old key and the new one.
const KEYS_MAX: usize = 4;

/// Where a secret is stored. The secret itself is never in the configuration (SAFE-6).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SecretRef {
    /// The absolute path of a file that belongs to root and has mode 0600 or stricter.
    File(PathBuf),
    /// The name of a systemd credential, in `$CREDENTIALS_DIRECTORY`.
    SystemdCredential(String),
}

impl fmt::Display for SecretRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File(path) => write!(f, "file {}", path.display()),
            Self::SystemdCredential(name) => write!(f, "credential {name}"),
        }
    }
}

/// A reference to an encryption key.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeyRef {
    /// The id that identifies this key in encrypted packets.
    pub id: u8,
    /// Where the key is stored.
    pub secret: SecretRef,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table that names the file of the key")]
pub(crate) struct RawKey {
    id: SpannedNumber,
    file: Option<SpannedText>,
    credential: Option<SpannedText>,
}

#[derive(Clone, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table that names the file of the secret")]
pub(crate) struct RawSecret {
    file: Option<SpannedText>,
    credential: Option<SpannedText>,
}

/// Describes the setting `keys`, which `[cluster]` and `[witness]` both have.
pub(crate) const fn keys_setting(example: &'static str) -> Setting {
    Setting::required("keys", "list of keys", example).with_description(
        "message encryption keys. The first encrypts, and all decrypt. To rotate, append the new key on every host, then move it first",
    )
}

impl ConfigReader<'_> {
    pub(crate) fn read_keys(&self, span: Range<usize>, raw: &[RawKey]) -> Result<Vec<KeyRef>, ConfigError> {
        if !(1..=KEYS_MAX).contains(&raw.len()) {
            let help = format!("write 1 to {KEYS_MAX} keys: the first one encrypts, and all of them decrypt");
            return Err(self.error(span, format!("`keys` has {} entries", raw.len()), help));
        }
        let mut ids = SeenValues::new();
        let mut keys = Vec::with_capacity(raw.len());
        for raw in raw {
            let id: u8 = self.read_number(&raw.id, 0..=255, "key id")?;
            let help = "choose another id for the new key";
            self.check_unique(&mut ids, id, raw.id.span(), &format!("key id {id}"), help)?;
            let secret = self.read_secret_ref(raw.id.span(), raw.file.as_ref(), raw.credential.as_ref())?;
            keys.push(KeyRef { id, secret });
        }
        Ok(keys)
    }

    pub(crate) fn read_secret(&self, raw: &Spanned<RawSecret>) -> Result<SecretRef, ConfigError> {
        self.read_secret_ref(raw.span(), raw.get_ref().file.as_ref(), raw.get_ref().credential.as_ref())
    }

    pub(crate) fn read_secret_ref(
        &self,
        span: Range<usize>,
        file: Option<&SpannedText>,
        credential: Option<&SpannedText>,
    ) -> Result<SecretRef, ConfigError> {
        match (file, credential) {
            // SAFE-6: the text may be the secret itself, so these errors do not repeat it.
            (Some(file), None) => self.read_absolute_path(file).map(SecretRef::File).map_err(|_| {
                let help = "put the secret in a file that belongs to root and has mode 0600, and write the full path of this file, beginning with a slash";
                self.error(file.span(), "`file` is not an absolute path", help).without_excerpt()
            }),
            // The name becomes part of a path, so it must not contain a slash.
            (None, Some(name)) => self.read_safe_name(name, "credential").map(SecretRef::SystemdCredential).map_err(|_| {
                let help = "write the name of a systemd credential: 1 to 64 letters, digits, dots, underscores and hyphens";
                self.error(name.span(), "`credential` is not a valid name", help).without_excerpt()
            }),
            (Some(_), Some(_)) | (None, None) => {
                let help = "write { file = \"/path\" } or { credential = \"name\" }";
                Err(self.error(span, "a secret needs exactly one of `file` and `credential`", help))
            }
        }
    }
}
