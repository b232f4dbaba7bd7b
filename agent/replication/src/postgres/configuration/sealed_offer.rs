//! Encrypts and decrypts the file in which the primary offers its configuration to the standbys.
//!
//! The offer contains private keys, and the replicas communicate without TLS. The file is therefore encrypted
//! with a key derived from the replication password, which in turn is derived from the cluster's key.

use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hkdf::{HKDF_SHA256, Salt};
use ring::rand::{SecureRandom as _, SystemRandom};

use super::ConfigOffer;

/// The path of the file in the data directory, which is the only place that the replication role may read.
/// Base backups and rewinds skip this folder.
pub(in crate::postgres) const OFFER_PATH: &str = "pg_stat_tmp/palisade-configuration";
/// The length of the random nonce at the start of the file. The nonce also serves as the offer's version.
pub(super) const VERSION_BYTES: usize = NONCE_LEN;
/// An SQL expression for the server's start time. An offer is tied to it, so that a standby never applies a
/// file that is left from an earlier run of the server.
pub(super) const SERVER_START_SQL: &str = "extract(epoch from pg_postmaster_start_time())::text";

pub(super) fn seal(offer: &ConfigOffer, password: &str, server_start: &str) -> Result<Vec<u8>, String> {
    let mut buffer = serde_json::to_vec(offer).map_err(|error| error.to_string())?;
    let mut nonce = [0; NONCE_LEN];
    SystemRandom::new().fill(&mut nonce).map_err(|_| "cannot get random numbers from the kernel")?;
    key(password)
        .and_then(|key| {
            key.seal_in_place_append_tag(
                Nonce::assume_unique_for_key(nonce),
                Aad::from(server_start),
                &mut buffer,
            )
            .ok()
        })
        .ok_or("the configuration cannot be encrypted")?;
    Ok([nonce.as_slice(), &buffer].concat())
}

/// Decrypts an offer. Returns `None` if the file is damaged, or was sealed with another key or start time.
pub(super) fn open(mut file: Vec<u8>, password: &str, server_start: &str) -> Option<ConfigOffer> {
    let (nonce, buffer) = file.split_first_chunk_mut()?;
    let buffer =
        key(password)?.open_in_place(Nonce::assume_unique_for_key(*nonce), Aad::from(server_start), buffer);
    serde_json::from_slice(buffer.ok()?).ok()
}

pub(super) fn version(file: &[u8]) -> String {
    hex::encode(file.get(..VERSION_BYTES).unwrap_or_default())
}

fn key(password: &str) -> Option<LessSafeKey> {
    let secret = Salt::new(HKDF_SHA256, b"palisade configuration 1").extract(password.as_bytes());
    Some(LessSafeKey::new(UnboundKey::from(secret.expand(&[], &CHACHA20_POLY1305).ok()?)))
}

/// Serde functions that represent file contents as Base64 strings.
pub(super) mod as_base64 {
    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD;
    use serde::de::Error as _;
    use serde::{Deserialize as _, Deserializer, Serializer};

    pub(in super::super) fn serialize<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&STANDARD.encode(bytes))
    }

    pub(in super::super) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Vec<u8>, D::Error> {
        STANDARD.decode(String::deserialize(deserializer)?).map_err(D::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_offer_opens_only_with_the_same_password_and_start_time() {
        let offer = ConfigOffer { slots: ["readable".to_owned()].into(), ..ConfigOffer::default() };
        let file = seal(&offer, "secret", "1.5").unwrap();
        assert!(!String::from_utf8_lossy(&file).contains("readable"));
        assert_eq!(open(file.clone(), "secret", "1.5"), Some(offer));
        assert_eq!(open(file.clone(), "another", "1.5"), None);
        assert_eq!(open(file.clone(), "secret", "2.5"), None);
        assert_eq!(open(file[..5].to_vec(), "secret", "1.5"), None);
    }
}
