//! Reads and changes root's files of ssh on this host. A file is written only if one of Palisade's lines has to go.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use nix::unistd::{Uid, User};
use palisade_config::{ConfigEditor, ConfigWithText};
use palisade_os::file::{self, Durability, FileAccess, with_path};

use super::key_lines::{KeyRevocation, SshFiles};

const AUTHORIZED_KEYS: &str = "authorized_keys";
const KNOWN_HOSTS: &str = "known_hosts";

/// Root's public key, if there is one.
pub(crate) fn public_key() -> Result<Option<String>, String> {
    let text = file::read_text_or_empty(&folder()?.join("id_ed25519.pub"))?;
    Ok(text.lines().next().map(str::to_owned))
}

/// Takes the login away from every host that this configuration does not have.
pub(crate) fn revoke_unconfigured(configuration: &ConfigWithText) -> Result<(), String> {
    let cluster = configuration.cluster();
    let was_removed = |host: &String| {
        cluster.host_named(host).is_none()
            && ConfigEditor::parse(configuration.text()).is_some_and(|file| file.has_removed_host(host))
    };
    change(|files| {
        files.keep_only_cluster_hosts(Some(cluster));
        for host in files.legacy_hosts().into_iter().filter(was_removed) {
            files.revoke(&KeyRevocation { host, ..KeyRevocation::default() });
        }
    })
}

/// Returns the hosts that another line may still let in.
pub(crate) fn revoke(revocations: &[KeyRevocation]) -> Result<Vec<String>, String> {
    change(|files| {
        let remaining = revocations.iter().filter(|revocation| files.revoke(revocation));
        remaining.map(|revocation| revocation.host.clone()).collect()
    })
}

/// Removes all of Palisade's lines, on a host that leaves its cluster. `hosts` are needed to find the lines of version 0.5.0.
pub(crate) fn revoke_all(hosts: &[KeyRevocation]) -> Result<(), String> {
    change(|files| {
        files.own_key = None;
        files.keep_only_cluster_hosts(None);
        for host in hosts {
            files.revoke(host);
        }
    })
}

/// The request that makes another host drop the keys of replaced hosts, as this host has done.
pub(super) fn stale_key_revocations() -> Result<Vec<KeyRevocation>, String> {
    let hosts = read(&folder()?)?.tagged_hosts().into_iter();
    Ok(hosts
        .map(|(host, key)| KeyRevocation { host, public_key: Some(key), is_host_replaced: true })
        .collect())
}

fn folder() -> Result<PathBuf, String> {
    let root =
        User::from_uid(Uid::from_raw(0)).map_err(|error| format!("cannot look up the user root: {error}"))?;
    Ok(root.ok_or("this host has no user root")?.dir.join(".ssh"))
}

fn read(folder: &Path) -> Result<SshFiles, String> {
    let content = |name: &str| file::read_if_exists(&folder.join(name)).map(Option::unwrap_or_default);
    Ok(SshFiles {
        authorized_keys: content(AUTHORIZED_KEYS)?,
        known_hosts: content(KNOWN_HOSTS)?,
        old_known_hosts: content("known_hosts.old")?,
        own_key: public_key()?,
    })
}

fn change<T>(edit: impl FnOnce(&mut SshFiles) -> T) -> Result<T, String> {
    let folder = folder()?;
    let before = read(&folder)?;
    let mut after = before.clone();
    let result = edit(&mut after);
    // After an interruption between the two files, the entry in `known_hosts` must still identify a remaining line.
    if after.authorized_keys != before.authorized_keys {
        write(&folder.join(AUTHORIZED_KEYS), &after.authorized_keys)?;
    }
    if after.known_hosts != before.known_hosts {
        write(&folder.join(KNOWN_HOSTS), &after.known_hosts)?;
    }
    Ok(result)
}

/// Keeps a link, the owner and the mode.
fn write(path: &Path, content: &[u8]) -> Result<(), String> {
    let target = fs::canonicalize(path).map_err(with_path(path))?;
    let found = fs::metadata(&target).map_err(with_path(path))?;
    let access = FileAccess::Owned { uid: found.uid(), gid: found.gid(), mode: found.mode() & 0o7777 };
    file::replace(&target, content, access, Durability::PowerFailure).map_err(|error| {
        format!(
            "{}: {error}. A host that has left the cluster may still log in as root, so make this file writable, then run the same command again",
            path.display()
        )
    })
}
