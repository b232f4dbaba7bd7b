//! Proves that a host of the cluster has written a state. Others may write to the shared storage too, and a state says what runs as root.
//!
//! The seal is the last field of the JSON: an HMAC of the guest's name and of all bytes before the field. Any other state counts only if this
//! host has accepted the same bytes before, or if an operator trusts it.

use std::path::Path;
use std::sync::Mutex;

use palisade_client::guests::GuestStateKeys;
use palisade_config::SecretRef;
use palisade_os::config_file::CONFIG_PATH;
use palisade_os::config_file::accepted::load_usable;
use palisade_os::file::{self, Durability, FileAccess};
use palisade_os::secret::load_key;
use palisade_os::sync::lock;
use ring::digest::{SHA256, digest};
use ring::hmac;

use super::LocalGuestState;
use crate::with_path;

const FIELD: &str = ",\"seal\":\"";
/// The field, 64 digits, and the end of the JSON.
const SEAL_BYTES: usize = FIELD.len() + 64 + 2;
/// Where a command of root, or a job, finds a credential of the agent.
const CREDENTIALS: [&str; 3] =
    ["/run/credentials/palisade.service", "/run/palisade/credentials", "/etc/credstore"];

static KEYS: Mutex<Option<GuestStateKeys>> = Mutex::new(None);

/// What vouches for a state that was read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum SealStatus {
    /// The key that seals now, or a place that only the hosts can write.
    #[default]
    CurrentKey,
    /// Another key of the cluster, or one that was valid when this host first read the state.
    EarlierKey,
    /// Version 0.3 has written it without a seal, and version 0.4 has accepted it on this host.
    LegacyUnsealed,
    /// Nothing.
    Broken,
}

/// The agent tells its program the keys. A command reads them by itself.
pub(crate) fn set_keys(keys: GuestStateKeys) {
    *lock(&KEYS) = Some(keys);
}

fn keys() -> Result<GuestStateKeys, String> {
    let load = |secret: &SecretRef| {
        let file = match secret {
            SecretRef::File(_) => None,
            SecretRef::SystemdCredential(name) => {
                CREDENTIALS.map(|folder| Path::new(folder).join(name)).into_iter().find(|path| path.exists())
            }
        };
        load_key(file.map(SecretRef::File).as_ref().unwrap_or(secret)).map_err(|error| error.to_string())
    };
    let mut known = lock(&KEYS);
    let keys = known.clone().map_or_else(
        || GuestStateKeys::derive(load_usable(Path::new(CONFIG_PATH))?.config.cluster(), load),
        Ok,
    )?;
    Ok(known.insert(keys).clone())
}

fn tag(key: &[u8], guest: &str, body: &[u8]) -> hmac::Tag {
    let mut context = hmac::Context::with_key(&hmac::Key::new(hmac::HMAC_SHA256, key));
    [guest.as_bytes(), b"\0", body].into_iter().for_each(|bytes| context.update(bytes));
    context.sign()
}

fn sealed(key: &[u8], guest: &str, json: &[u8]) -> Vec<u8> {
    let body = json.strip_suffix(b"}").unwrap_or(json);
    [body, FIELD.as_bytes(), hex::encode(tag(key, guest, body)).as_bytes(), b"\"}"].concat()
}

/// The number of the key that has sealed these bytes.
fn sealed_by(keys: &GuestStateKeys, guest: &str, bytes: &[u8]) -> Option<usize> {
    let (body, seal) = bytes.split_at_checked(bytes.len().checked_sub(SEAL_BYTES)?)?;
    // Hashes are compared, so the time tells nothing about the right seal.
    let is_by = |key: &Vec<u8>| {
        let right = format!("{FIELD}{}\"}}", hex::encode(tag(key, guest, body)));
        digest(&SHA256, right.as_bytes()).as_ref() == digest(&SHA256, seal).as_ref()
    };
    keys.0.iter().position(is_by)
}

/// `is_known`: this host has accepted these very bytes before.
fn judge(keys: &GuestStateKeys, guest: &str, bytes: &[u8], is_known: bool) -> SealStatus {
    let end = bytes.len().checked_sub(SEAL_BYTES).and_then(|end| bytes.get(end..));
    match sealed_by(keys, guest, bytes) {
        Some(0) => SealStatus::CurrentKey,
        Some(_) => SealStatus::EarlierKey,
        None if !is_known => SealStatus::Broken,
        None if end.is_some_and(|end| end.starts_with(FIELD.as_bytes())) => SealStatus::EarlierKey,
        None => SealStatus::LegacyUnsealed,
    }
}

impl LocalGuestState {
    /// The JSON of a state with its seal.
    pub(crate) fn seal(&self, json: &[u8]) -> Result<Vec<u8>, String> {
        let keys = keys()?;
        Ok(sealed(keys.0.first().ok_or("the key of the cluster cannot be read")?, &self.name, json))
    }

    /// Whether a key that this host can read has sealed these bytes.
    pub(crate) fn is_sealed(&self, bytes: &[u8]) -> bool {
        keys().is_ok_and(|keys| sealed_by(&keys, &self.name, bytes).is_some())
    }

    /// Judges a state that was read from the storage.
    pub(super) fn check_seal(&self, bytes: &[u8]) -> Result<SealStatus, String> {
        let (path, sum) = (self.folder.join("accepted"), hex::encode(digest(&SHA256, bytes)));
        let accepted = file::read_text_or_empty(&path)?;
        let is_known = accepted.ends_with(&sum);
        let seal = judge(&keys()?, &self.name, bytes, is_known);
        // So the state of a stopped guest outlasts a change of the keys.
        if seal != SealStatus::Broken && !is_known && self.folder.exists() {
            let note = format!("sealed {sum}");
            file::replace(&path, note.as_bytes(), FileAccess::Private, Durability::ProcessCrash)
                .map_err(with_path(&path))?;
        }
        Ok(seal)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_seal_holds_for_one_guest_and_for_these_bytes() {
        let (keys, bytes) = (
            GuestStateKeys(vec![b"new".to_vec(), b"old".to_vec()]),
            sealed(b"old", "erp", br#"{"format":1}"#),
        );
        // `printf 'erp\0{"format":1' | openssl dgst -sha256 -hmac old`
        assert_eq!(
            String::from_utf8_lossy(&bytes),
            r#"{"format":1,"seal":"dd679dffb15faa9083b2624486051a4f8132924129c26eb30bafe96bc80b2bce"}"#
        );
        assert_eq!(
            [
                sealed_by(&keys, "erp", &bytes),
                sealed_by(&keys, "mail", &bytes),
                sealed_by(&keys, "erp", b"{}")
            ],
            [Some(1), None, None]
        );
        for at in 0..bytes.len() {
            let mut changed = bytes.clone();
            changed[at] ^= 1;
            assert_eq!(sealed_by(&keys, "erp", &changed), None, "{at}");
        }
    }

    #[test]
    fn a_state_without_a_valid_seal_counts_only_where_it_was_accepted_before() {
        let (keys, plain) = (GuestStateKeys(vec![b"new".to_vec(), b"old".to_vec()]), br#"{"format":1}"#);
        for (bytes, expected) in [
            (sealed(b"new", "erp", plain), [SealStatus::CurrentKey; 2]),
            (sealed(b"old", "erp", plain), [SealStatus::EarlierKey; 2]),
            (sealed(b"deleted", "erp", plain), [SealStatus::Broken, SealStatus::EarlierKey]),
            (plain.to_vec(), [SealStatus::Broken, SealStatus::LegacyUnsealed]),
        ] {
            assert_eq!([false, true].map(|is_known| judge(&keys, "erp", &bytes, is_known)), expected);
        }
    }

    #[test]
    fn a_note_that_cannot_be_read_is_an_error() {
        let folder = tempfile::tempdir().unwrap();
        fs::create_dir(folder.path().join("accepted")).unwrap();
        let own = LocalGuestState { name: "erp".to_owned(), folder: folder.path().to_owned() };
        let why = own.check_seal(b"{}").unwrap_err();
        assert!(why.contains("/accepted: "), "{why}");
    }
}
