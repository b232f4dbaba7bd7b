//! The file in which the primary offers its configuration. It contains private keys, and the copies talk without TLS, so it is encrypted
//! with a key that follows from the cluster's key.

use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hkdf::{HKDF_SHA256, Salt};
use ring::rand::{SecureRandom as _, SystemRandom};

use super::ConfigOffer;

/// The role of the copies may read only in the data directory. Backups and new copies leave this folder out.
pub(in crate::postgres) const OFFER_PATH: &str = "pg_stat_tmp/palisade-configuration";
/// The file begins with so many random bytes, which name its version.
pub(super) const VERSION_BYTES: usize = NONCE_LEN;
/// Names the start of the server. An offer is valid for one start, so a file from an earlier time as the primary is never followed.
pub(super) const SERVER_START_SQL: &str = "extract(epoch from pg_postmaster_start_time())::text";

pub(super) fn seal(offer: &ConfigOffer, password: &str, start: &str) -> Result<Vec<u8>, String> {
    let mut text = serde_json::to_vec(offer).map_err(|error| error.to_string())?;
    let mut nonce = [0; NONCE_LEN];
    SystemRandom::new().fill(&mut nonce).map_err(|_| "the system has no random numbers")?;
    key(password)
        .and_then(|key| {
            key.seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::from(start), &mut text)
                .ok()
        })
        .ok_or("the configuration cannot be encrypted")?;
    Ok([nonce.as_slice(), &text].concat())
}

/// `None`: the file is of another start or another key, or it is damaged.
pub(super) fn open(mut file: Vec<u8>, password: &str, start: &str) -> Option<ConfigOffer> {
    let (nonce, text) = file.split_first_chunk_mut()?;
    let text = key(password)?.open_in_place(Nonce::assume_unique_for_key(*nonce), Aad::from(start), text);
    serde_json::from_slice(text.ok()?).ok()
}

pub(super) fn version(file: &[u8]) -> String {
    hex::encode(file.get(..VERSION_BYTES).unwrap_or_default())
}

fn key(password: &str) -> Option<LessSafeKey> {
    let secret = Salt::new(HKDF_SHA256, b"palisade configuration 1").extract(password.as_bytes());
    Some(LessSafeKey::new(UnboundKey::from(secret.expand(&[], &CHACHA20_POLY1305).ok()?)))
}

/// The content of a file in JSON.
pub(super) mod as_base64 {
    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD;
    use serde::de::Error as _;
    use serde::{Deserialize as _, Deserializer, Serializer};

    pub(in super::super) fn serialize<S: Serializer>(bytes: &[u8], to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(&STANDARD.encode(bytes))
    }

    pub(in super::super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<u8>, D::Error> {
        STANDARD.decode(String::deserialize(from)?).map_err(D::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_offer_is_read_only_with_the_key_and_during_the_same_start() {
        let offer = ConfigOffer { slots: ["readable".to_owned()].into(), ..ConfigOffer::default() };
        let file = seal(&offer, "secret", "1.5").unwrap();
        assert!(!String::from_utf8_lossy(&file).contains("readable"));
        assert_eq!(open(file.clone(), "secret", "1.5"), Some(offer));
        assert_eq!(open(file.clone(), "another", "1.5"), None);
        assert_eq!(open(file.clone(), "secret", "2.5"), None);
        assert_eq!(open(file[..5].to_vec(), "secret", "1.5"), None);
    }
}
