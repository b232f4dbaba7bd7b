//! Authenticates saved guest states.
//!
//! A state contains the guest's definition, which determines what libvirt runs as root. Machines outside the
//! cluster may be able to write to the shared storage, so each state carries a *seal* that proves that a host
//! of the cluster wrote it.
//!
//! The seal is the last field of the JSON object. It is an HMAC of the guest's name and of all bytes before
//! that field. A state without a valid seal is used only if this host has accepted the same bytes before, or
//! if an operator explicitly trusts it.

use std::path::Path;
use std::sync::Mutex;

use palisade_client::guests::GuestStateKeys;
use palisade_config::SecretRef;
use palisade_os::config_file::CONFIG_PATH;
use palisade_os::config_file::accepted::load_usable;
use palisade_os::file::{self, Durability, FileAccess};
use palisade_os::secret::{SecretKey, load_key};
use palisade_os::sync::lock;
use ring::digest::{SHA256, digest};
use ring::hmac;

use super::LocalGuestState;
use crate::with_path;

const SEAL_FIELD_PREFIX: &str = ",\"seal\":\"";
/// The length of the seal: the field name, 64 hexadecimal digits, and the closing quote and brace.
const SEAL_BYTES: usize = SEAL_FIELD_PREFIX.len() + 64 + 2;
/// The folders in which a process outside the agent's systemd unit can find the agent's credentials.
const CREDENTIAL_FOLDERS: [&str; 3] =
    ["/run/credentials/palisade.service", "/run/palisade/credentials", "/etc/credstore"];

static KEYS: Mutex<Option<GuestStateKeys>> = Mutex::new(None);

/// How a state that was read from the storage is authenticated.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum SealStatus {
    /// The state is sealed with the current key, or is stored where only the cluster's hosts can write.
    #[default]
    CurrentKey,
    /// The state is sealed with another key of the cluster, or with a key that was valid when this host first
    /// read the state. The state should be sealed again.
    EarlierKey,
    /// Release 0.3 wrote the state without a seal, and release 0.4 accepted it on this host.
    LegacyUnsealed,
    /// The state cannot be authenticated.
    Broken,
}

/// Sets the keys that the agent has sent. A process that never calls this loads them from the configuration.
pub(crate) fn set_keys(keys: GuestStateKeys) {
    *lock(&KEYS) = Some(keys);
}

fn keys() -> Result<GuestStateKeys, String> {
    let mut cached = lock(&KEYS);
    if let Some(keys) = &*cached {
        return Ok(keys.clone());
    }
    let config_file = load_usable(Path::new(CONFIG_PATH))?;
    let keys = GuestStateKeys::derive(config_file.config.cluster(), load_cluster_key)?;
    *cached = Some(keys.clone());
    Ok(keys)
}

fn load_cluster_key(secret: &SecretRef) -> Result<SecretKey, String> {
    let credential_file = match secret {
        SecretRef::File(_) => None,
        SecretRef::SystemdCredential(name) => CREDENTIAL_FOLDERS
            .map(|folder| Path::new(folder).join(name))
            .into_iter()
            .find(|path| path.exists()),
    };
    load_key(credential_file.map(SecretRef::File).as_ref().unwrap_or(secret))
        .map_err(|error| error.to_string())
}

fn tag(key: &[u8], guest_name: &str, body: &[u8]) -> hmac::Tag {
    let mut context = hmac::Context::with_key(&hmac::Key::new(hmac::HMAC_SHA256, key));
    context.update(guest_name.as_bytes());
    context.update(b"\0");
    context.update(body);
    context.sign()
}

fn append_seal(key: &[u8], guest_name: &str, json: &[u8]) -> Vec<u8> {
    let body = json.strip_suffix(b"}").unwrap_or(json);
    [body, SEAL_FIELD_PREFIX.as_bytes(), hex::encode(tag(key, guest_name, body)).as_bytes(), b"\"}"].concat()
}

/// Returns the index of the key that sealed these bytes. Index 0 is the current key.
fn find_sealing_key(keys: &GuestStateKeys, guest_name: &str, bytes: &[u8]) -> Option<usize> {
    let (body, seal) = bytes.split_at_checked(bytes.len().checked_sub(SEAL_BYTES)?)?;
    // Comparing hashes keeps the timing of the comparison from revealing the correct seal.
    let matches_key = |key: &Vec<u8>| {
        let expected_seal = format!("{SEAL_FIELD_PREFIX}{}\"}}", hex::encode(tag(key, guest_name, body)));
        digest(&SHA256, expected_seal.as_bytes()).as_ref() == digest(&SHA256, seal).as_ref()
    };
    keys.0.iter().position(matches_key)
}

/// Determines the seal status of a state. `was_accepted` tells whether this host has accepted exactly these
/// bytes before.
fn classify_seal(keys: &GuestStateKeys, guest_name: &str, bytes: &[u8], was_accepted: bool) -> SealStatus {
    let tail = bytes.len().checked_sub(SEAL_BYTES).and_then(|start| bytes.get(start..));
    let has_seal_field = tail.is_some_and(|tail| tail.starts_with(SEAL_FIELD_PREFIX.as_bytes()));
    match find_sealing_key(keys, guest_name, bytes) {
        Some(0) => SealStatus::CurrentKey,
        Some(_) => SealStatus::EarlierKey,
        None if !was_accepted => SealStatus::Broken,
        None if has_seal_field => SealStatus::EarlierKey,
        None => SealStatus::LegacyUnsealed,
    }
}

impl LocalGuestState {
    /// Appends a seal to the JSON of a state.
    pub(crate) fn seal(&self, json: &[u8]) -> Result<Vec<u8>, String> {
        let keys = keys()?;
        Ok(append_seal(keys.0.first().ok_or("the cluster key cannot be read")?, &self.name, json))
    }

    /// Whether these bytes are sealed with a key that this host has.
    pub(crate) fn is_sealed(&self, bytes: &[u8]) -> bool {
        keys().is_ok_and(|keys| find_sealing_key(&keys, &self.name, bytes).is_some())
    }

    /// Authenticates a state that was read from the storage, and remembers the hash of an accepted state.
    pub(super) fn check_seal(&self, bytes: &[u8]) -> Result<SealStatus, String> {
        let path = self.folder.join("accepted");
        let sha256 = hex::encode(digest(&SHA256, bytes));
        let accepted = file::read_text_or_empty(&path)?;
        let was_accepted = accepted.ends_with(&sha256);
        let seal = classify_seal(&keys()?, &self.name, bytes, was_accepted);

        // The record keeps the state of a stopped guest usable after the cluster's keys have been replaced.
        if seal != SealStatus::Broken && !was_accepted && self.folder.exists() {
            let record = format!("sealed {sha256}");
            file::replace(&path, record.as_bytes(), FileAccess::Private, Durability::ProcessCrash)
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
    fn seal_is_bound_to_the_guest_name_and_to_every_byte() {
        let keys = GuestStateKeys(vec![b"new".to_vec(), b"old".to_vec()]);
        let bytes = append_seal(b"old", "erp", br#"{"format":1}"#);
        // `printf 'erp\0{"format":1' | openssl dgst -sha256 -hmac old`
        assert_eq!(
            String::from_utf8_lossy(&bytes),
            r#"{"format":1,"seal":"dd679dffb15faa9083b2624486051a4f8132924129c26eb30bafe96bc80b2bce"}"#
        );
        assert_eq!(
            [
                find_sealing_key(&keys, "erp", &bytes),
                find_sealing_key(&keys, "mail", &bytes),
                find_sealing_key(&keys, "erp", b"{}")
            ],
            [Some(1), None, None]
        );
        for index in 0..bytes.len() {
            let mut changed = bytes.clone();
            changed[index] ^= 1;
            assert_eq!(find_sealing_key(&keys, "erp", &changed), None, "{index}");
        }
    }

    #[test]
    fn state_without_a_valid_seal_is_trusted_only_if_accepted_before() {
        let keys = GuestStateKeys(vec![b"new".to_vec(), b"old".to_vec()]);
        let unsealed = br#"{"format":1}"#;
        // Each case expects one status for unknown bytes, and one for bytes that were accepted before.
        for (bytes, expected) in [
            (append_seal(b"new", "erp", unsealed), [SealStatus::CurrentKey; 2]),
            (append_seal(b"old", "erp", unsealed), [SealStatus::EarlierKey; 2]),
            (append_seal(b"deleted", "erp", unsealed), [SealStatus::Broken, SealStatus::EarlierKey]),
            (unsealed.to_vec(), [SealStatus::Broken, SealStatus::LegacyUnsealed]),
        ] {
            assert_eq!(
                [false, true].map(|was_accepted| classify_seal(&keys, "erp", &bytes, was_accepted)),
                expected
            );
        }
    }

    #[test]
    fn unreadable_acceptance_record_is_an_error() {
        let folder = tempfile::tempdir().unwrap();
        fs::create_dir(folder.path().join("accepted")).unwrap();
        let local_state = LocalGuestState { name: "erp".to_owned(), folder: folder.path().to_owned() };
        let error = local_state.check_seal(b"{}").unwrap_err();
        assert!(error.contains("/accepted: "), "{error}");
    }
}
