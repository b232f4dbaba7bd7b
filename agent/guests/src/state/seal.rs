//! Proves that a host of the cluster has written a state. Others may write to the shared storage too, and a state says what runs as root.
//!
//! The seal is the last field of the JSON: an HMAC of the guest's name and of all bytes before the field. Version 0.3 reads such a state,
//! and writes it without a seal.

use std::fs::Metadata;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::{Mutex, PoisonError};

use palisade_client::guests::SealKeys;
use palisade_core::config::SecretRef;
use palisade_os::config_file::{self, CONFIG};
use palisade_os::destroy::{Owner as _, Private};
use palisade_os::file::{self, Access, Survives};
use palisade_os::secret::load_key;
use ring::digest::{SHA256, digest};
use ring::hmac;

use super::LocalGuestState;
use crate::{at, hexadecimal};

const FIELD: &str = ",\"seal\":\"";
/// The field, 64 digits, and the end of the JSON.
const SEAL_BYTES: usize = FIELD.len() + 64 + 2;
/// This file exists from when a host with version 0.3 is seen until all hosts have a later one.
const OLDER_HOST: &str = "/var/lib/palisade/older-host";
/// Where a command of root, or a job, finds a credential of the agent.
const CREDENTIALS: [&str; 3] =
    ["/run/credentials/palisade.service", "/run/palisade/credentials", "/etc/credstore"];

static KEYS: Mutex<Option<SealKeys>> = Mutex::new(None);

/// What vouches for a state that was read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Seal {
    /// The key that seals now, or a place that only the hosts can write.
    #[default]
    Current,
    /// Another key of the cluster, or one that was valid when this host first read the state.
    Earlier,
    /// Only the owner and the mode of its file, as version 0.3 has written it.
    Missing,
    /// Nothing.
    Broken,
}

/// The agent tells its program the keys. A command reads them by itself.
pub(crate) fn use_keys(keys: SealKeys) {
    *KEYS.lock().unwrap_or_else(PoisonError::into_inner) = Some(keys);
}

fn keys() -> Result<SealKeys, String> {
    let load = |secret: &SecretRef| {
        let file = match secret {
            SecretRef::File(_) => None,
            SecretRef::Credential(name) => {
                CREDENTIALS.map(|folder| Path::new(folder).join(name)).into_iter().find(|path| path.exists())
            }
        };
        load_key(file.map(SecretRef::File).as_ref().unwrap_or(secret)).map_err(|error| error.to_string())
    };
    let mut known = KEYS.lock().unwrap_or_else(PoisonError::into_inner);
    let keys =
        known.clone().map_or_else(|| SealKeys::of(&config_file::load(Path::new(CONFIG))?, load), Ok)?;
    Ok(known.insert(keys).clone())
}

/// Notes whether the cluster has a host that writes no seals.
pub(crate) fn note_older_host(has_one: bool) {
    let path = Path::new(OLDER_HOST);
    if has_one != path.exists() {
        // The next look at the hosts tries again.
        drop(if has_one {
            file::replace(path, b"", Access::Private, Survives::PowerFailure)
        } else {
            Private.remove(path)
        });
    }
}

fn tag(key: &[u8], guest: &str, body: &[u8]) -> hmac::Tag {
    let mut context = hmac::Context::with_key(&hmac::Key::new(hmac::HMAC_SHA256, key));
    [guest.as_bytes(), b"\0", body].into_iter().for_each(|bytes| context.update(bytes));
    context.sign()
}

fn sealed(key: &[u8], guest: &str, json: &[u8]) -> Vec<u8> {
    let body = json.strip_suffix(b"}").unwrap_or(json);
    [body, FIELD.as_bytes(), hexadecimal(tag(key, guest, body).as_ref()).as_bytes(), b"\"}"].concat()
}

/// The number of the key that has sealed these bytes.
fn sealed_by(keys: &SealKeys, guest: &str, bytes: &[u8]) -> Option<usize> {
    let (body, seal) = bytes.split_at_checked(bytes.len().checked_sub(SEAL_BYTES)?)?;
    // Hashes are compared, so the time tells nothing about the right seal.
    let is_by = |key: &Vec<u8>| {
        let right = format!("{FIELD}{}\"}}", hexadecimal(tag(key, guest, body).as_ref()));
        digest(&SHA256, right.as_bytes()).as_ref() == digest(&SHA256, seal).as_ref()
    };
    keys.0.iter().position(is_by)
}

/// What a host knows besides the bytes of a state that no key has sealed.
#[derive(Clone, Copy, Default)]
struct Unsealed {
    /// This host has accepted these very bytes before.
    is_known: bool,
    /// This host has read a sealed state of the guest.
    has_seen_seal: bool,
    has_older_host: bool,
    /// The state has no field `seal`, and its file has the owner and the mode that a host gives it.
    looks_like_ours: bool,
}

impl Unsealed {
    fn judge(self) -> Seal {
        match () {
            () if self.is_known && self.has_seen_seal && !self.looks_like_ours => Seal::Earlier,
            () if self.is_known => Seal::Missing,
            () if self.looks_like_ours && (!self.has_seen_seal || self.has_older_host) => Seal::Missing,
            () => Seal::Broken,
        }
    }
}

/// A storage may give root's files to another user, and show any mode.
fn has_our_access(found: &Metadata, folder: &Path) -> bool {
    let probe = || {
        let path = folder.join(format!(".palisade-probe-{}", crate::unique().ok()?));
        let made = file::replace(&path, b"", Access::Private, Survives::Crash).and_then(|()| path.metadata());
        drop(Private.remove(&path));
        made.ok()
    };
    (found.uid(), found.mode() & 0o022) == (0, 0)
        || probe().is_some_and(|own| (own.uid(), own.mode()) == (found.uid(), found.mode()))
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

    /// Judges a state that was read from the file `found` in `folder`.
    pub(super) fn check_seal(&self, bytes: &[u8], found: &Metadata, folder: &Path) -> Result<Seal, String> {
        let (path, sum) = (self.folder.join("accepted"), hexadecimal(digest(&SHA256, bytes).as_ref()));
        let accepted = file::text_or_empty(&path)?;
        let (has_seen_seal, by) = (accepted.starts_with("sealed"), sealed_by(&keys()?, &self.name, bytes));
        let has_field = bytes
            .len()
            .checked_sub(SEAL_BYTES)
            .and_then(|end| bytes.get(end..))
            .is_some_and(|end| end.starts_with(FIELD.as_bytes()));
        let seal = match by {
            Some(0) => Seal::Current,
            Some(_) => Seal::Earlier,
            None => Unsealed {
                is_known: accepted.ends_with(&sum),
                has_seen_seal,
                has_older_host: Path::new(OLDER_HOST).exists(),
                looks_like_ours: !has_field && has_our_access(found, folder),
            }
            .judge(),
        };
        // So the state of a stopped guest outlasts a change of the keys.
        let note = format!("{} {sum}", if has_seen_seal || by.is_some() { "sealed" } else { "plain" });
        if seal != Seal::Broken && note != accepted && self.folder.exists() {
            file::replace(&path, note.as_bytes(), Access::Private, Survives::Crash).map_err(at(&path))?;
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
        let (keys, bytes) =
            (SealKeys(vec![b"new".to_vec(), b"old".to_vec()]), sealed(b"old", "erp", br#"{"format":1}"#));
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
    fn a_state_without_a_seal_counts_only_during_an_upgrade() {
        let plain = Unsealed { looks_like_ours: true, ..Unsealed::default() };
        let stripped = Unsealed { has_seen_seal: true, ..plain };
        let of_deleted_key = Unsealed { is_known: true, has_seen_seal: true, ..Unsealed::default() };
        let states = [
            plain,
            Unsealed::default(),
            stripped,
            Unsealed { has_older_host: true, ..stripped },
            of_deleted_key,
        ];
        assert_eq!(
            states.map(Unsealed::judge),
            [Seal::Missing, Seal::Broken, Seal::Broken, Seal::Missing, Seal::Earlier]
        );
    }

    #[test]
    fn a_note_that_cannot_be_read_does_not_mean_that_no_seal_was_seen() {
        let folder = tempfile::tempdir().unwrap();
        fs::create_dir(folder.path().join("accepted")).unwrap();
        let own = LocalGuestState { name: "erp".to_owned(), folder: folder.path().to_owned() };
        let why = own.check_seal(b"{}", &folder.path().metadata().unwrap(), folder.path()).unwrap_err();
        assert!(why.contains("/accepted: "), "{why}");
    }
}
