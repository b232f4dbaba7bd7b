//! Applies key revocations to root's SSH files on this host. A file is rewritten only if its content changes.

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
    let text = file::read_text_or_empty(&ssh_dir()?.join("id_ed25519.pub"))?;
    Ok(text.lines().next().map(str::to_owned))
}

/// Revokes the root login of every host that is not in `configuration`.
pub(crate) fn revoke_unconfigured(configuration: &ConfigWithText) -> Result<(), String> {
    let cluster = configuration.cluster();
    let was_removed = |host: &String| {
        cluster.host_named(host).is_none()
            && ConfigEditor::parse(configuration.text()).is_some_and(|file| file.has_removed_host(host))
    };
    edit_files(|files| {
        files.remove_unconfigured_hosts(Some(cluster));
        for host in files.legacy_hosts().into_iter().filter(was_removed) {
            files.revoke(&KeyRevocation { host, ..KeyRevocation::default() });
        }
    })
}

/// Applies the revocations, and returns the hosts that an administrator's line may still let in.
pub(crate) fn revoke(revocations: &[KeyRevocation]) -> Result<Vec<String>, String> {
    edit_files(|files| {
        let mut still_authorized = Vec::new();
        for revocation in revocations {
            if files.revoke(revocation) {
                still_authorized.push(revocation.host.clone());
            }
        }
        still_authorized
    })
}

/// Removes all of Palisade's lines when this host leaves its cluster. `hosts` identifies the untagged lines
/// that version 0.5.0 wrote.
pub(crate) fn revoke_all(hosts: &[KeyRevocation]) -> Result<(), String> {
    edit_files(|files| {
        files.own_key = None;
        files.remove_unconfigured_hosts(None);
        for host in hosts {
            files.revoke(host);
        }
    })
}

/// Returns revocations that make another host keep, for each host, only the key that is authorised here.
pub(super) fn stale_key_revocations() -> Result<Vec<KeyRevocation>, String> {
    let hosts = read(&ssh_dir()?)?.tagged_hosts().into_iter();
    Ok(hosts
        .map(|(host, key)| KeyRevocation { host, public_key: Some(key), is_host_replaced: true })
        .collect())
}

fn ssh_dir() -> Result<PathBuf, String> {
    let root =
        User::from_uid(Uid::from_raw(0)).map_err(|error| format!("cannot look up the user root: {error}"))?;
    Ok(root.ok_or("this host has no user root")?.dir.join(".ssh"))
}

fn read(ssh_dir: &Path) -> Result<SshFiles, String> {
    let content = |name: &str| file::read_if_exists(&ssh_dir.join(name)).map(Option::unwrap_or_default);
    Ok(SshFiles {
        authorized_keys: content(AUTHORIZED_KEYS)?,
        known_hosts: content(KNOWN_HOSTS)?,
        old_known_hosts: content("known_hosts.old")?,
        own_key: public_key()?,
    })
}

fn edit_files<T>(edit: impl FnOnce(&mut SshFiles) -> T) -> Result<T, String> {
    let ssh_dir = ssh_dir()?;
    let before = read(&ssh_dir)?;
    let mut after = before.clone();
    let result = edit(&mut after);
    // Write `known_hosts` last. Its entries identify the lines of version 0.5.0, so a rerun after an
    // interruption still needs them.
    if after.authorized_keys != before.authorized_keys {
        write(&ssh_dir.join(AUTHORIZED_KEYS), &after.authorized_keys)?;
    }
    if after.known_hosts != before.known_hosts {
        write(&ssh_dir.join(KNOWN_HOSTS), &after.known_hosts)?;
    }
    Ok(result)
}

/// Replaces the content of a file atomically. Follows a symbolic link, and preserves the owner and the mode.
fn write(path: &Path, content: &[u8]) -> Result<(), String> {
    let target = fs::canonicalize(path).map_err(with_path(path))?;
    let metadata = fs::metadata(&target).map_err(with_path(path))?;
    let access =
        FileAccess::Owned { uid: metadata.uid(), gid: metadata.gid(), mode: metadata.mode() & 0o7777 };
    file::replace(&target, content, access, Durability::PowerFailure).map_err(|error| {
        format!(
            "{}: {error}. A host that has left the cluster may still log in as root, so make this file writable, then run the same command again",
            path.display()
        )
    })
}
