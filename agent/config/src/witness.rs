//! Reads `[witness]`, which configures how the hosts reach the witness, an external voter that breaks ties.

use serde::Deserialize;
use toml::Spanned;

use crate::broker::{BROKER, Broker, CA, CERTIFICATE, KEY, Login, PASSWORD, RawTls, USERNAME};
use crate::config_reader::{ConfigReader, SpannedText};
use crate::error::ConfigError;
use crate::secret::{KeyRef, RawKey, RawSecret, keys_setting};
use crate::setting::SettingsTable;

pub(crate) const TABLE: SettingsTable = SettingsTable::new(
    "[witness]",
    "The tie-breaker when the cluster splits into equal halves. Create its own keys with `palisade keygen witness`.",
    &[
        BROKER,
        keys_setting("[ { id = 1, file = \"/etc/palisade/witness.key\" } ]"),
        CA,
        CERTIFICATE,
        KEY,
        USERNAME,
        PASSWORD,
    ],
);

/// How to reach the witness.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct WitnessSettings {
    /// The MQTT broker between hosts and witness.
    pub broker: Broker,
    /// The witness keys, at least one, and none of them a cluster key. The first key encrypts, and all of
    /// them decrypt.
    pub keys: Vec<KeyRef>,
    /// The user name and password, if the broker requires them.
    pub login: Option<Login>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct RawWitness {
    broker: SpannedText,
    keys: Spanned<Vec<RawKey>>,
    ca: Option<SpannedText>,
    certificate: Option<SpannedText>,
    key: Option<Spanned<RawSecret>>,
    username: Option<SpannedText>,
    password: Option<Spanned<RawSecret>>,
}

impl ConfigReader<'_> {
    pub(crate) fn read_witness(
        &self,
        raw: &RawWitness,
        cluster_keys: &[KeyRef],
    ) -> Result<WitnessSettings, ConfigError> {
        let keys = self.read_keys(raw.keys.span(), raw.keys.get_ref())?;
        if keys.iter().any(|key| cluster_keys.iter().any(|cluster_key| cluster_key.secret == key.secret)) {
            let message = "the witness must not share a key with [cluster]";
            let help = "create a key with `palisade keygen witness`, and add the path of the new key file to `keys` in [witness]";
            return Err(self.error(raw.keys.span(), message, help));
        }
        let login = self.read_login(raw.username.as_ref(), raw.password.as_ref())?;
        let tls =
            RawTls { ca: raw.ca.as_ref(), certificate: raw.certificate.as_ref(), key: raw.key.as_ref() };
        Ok(WitnessSettings { broker: self.read_broker(&raw.broker, &tls)?, keys, login })
    }
}
