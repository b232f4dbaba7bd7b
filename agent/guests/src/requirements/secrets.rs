//! Checks that this host's libvirt has the secrets of a guest, and that a passphrase opens its encrypted
//! disk.

use std::fs;
use std::io::{self, Write as _};
use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use palisade_libvirt::VirshRefusal;
use palisade_libvirt::definition::{GuestDisk, LibvirtSecret};
use palisade_os::file;
use palisade_os::program::{self, ProcessGroup, TimeLimit};
use palisade_os::sync::lock;
use ring::digest::{SHA256, digest};

use super::{GuestHost, reading};
use crate::libvirt::{VirshError, virsh};

/// libvirt stores each persistent secret here, with its definition in `UUID.xml` and its value in a second
/// file.
const SECRETS_FOLDER: &str = "/etc/libvirt/secrets";
/// The time limit for testing a passphrase. LUKS takes about two seconds per key slot.
const UNLOCK_TIMEOUT: TimeLimit = TimeLimit::After(std::time::Duration::from_secs(12));
/// SAFE-12: the cache of passphrase checks is cleared when it reaches this size.
const MAX_CACHED_RESULTS: usize = 1024;

/// SAFE-6: this type does not implement `Debug`, so that a secret cannot end up in a log.
pub(super) enum SecretValue {
    /// The value, in Base64.
    Known(String),
    NotDefined,
    /// The secret with this UUID is defined, but `secret-set-value` was never run for it.
    NotSet(String),
    /// libvirt does not answer, or keeps the value where this program cannot read it.
    Unknown,
}

/// Looks up the value of a secret. `run_cached_virsh` is only used for commands whose output is not secret.
pub(super) fn read_secret(
    secret: &LibvirtSecret,
    run_cached_virsh: impl Fn(&[&str]) -> Result<String, VirshError>,
) -> SecretValue {
    let Ok(list) = run_cached_virsh(&["secret-list"]) else { return SecretValue::Unknown };
    let mut rows = list.lines().map(|line| line.trim().split_once(' ').unwrap_or((line.trim(), "")));
    let row = rows.find(|(uuid, usage)| match secret {
        LibvirtSecret::Uuid(wanted) => uuid.eq_ignore_ascii_case(wanted),
        LibvirtSecret::Usage(wanted) => usage.trim() == wanted,
    });
    let Some((uuid, _)) = row else { return SecretValue::NotDefined };
    // libvirt refuses to reveal a private secret, so its files are tried first.
    let folder = Path::new(SECRETS_FOLDER);
    if let Ok(value) = fs::read_to_string(folder.join(format!("{uuid}.base64"))) {
        return SecretValue::Known(value.trim().to_owned());
    }
    let mut files = file::list_names(folder).unwrap_or_default();
    files.retain(|name| name.starts_with(uuid));
    if files == [format!("{uuid}.xml")] {
        return SecretValue::NotSet(uuid.to_owned());
    }
    match virsh(&["secret-get-value", "--secret", uuid]) {
        Ok(value) => SecretValue::Known(value.trim().to_owned()),
        Err(VirshError::Refused(message)) if VirshRefusal::SecretHasNoValue.is_reported_in(&message) => {
            SecretValue::NotSet(uuid.to_owned())
        }
        Err(_) => SecretValue::Unknown,
    }
}

impl GuestHost {
    fn secret(&self, secret: &LibvirtSecret) -> SecretValue {
        let value = read_secret(secret, |args| self.cached_virsh(args));
        if matches!(value, SecretValue::NotDefined) {
            // The cached list may be older than the secret.
            return read_secret(secret, |args| virsh(args));
        }
        value
    }

    /// Explains why this host could not pass the secret to QEMU, if that is so.
    pub(super) fn secret_obstacle(&self, secret: &LibvirtSecret) -> Option<String> {
        match self.secret(secret) {
            SecretValue::NotDefined => {
                Some(format!("libvirt does not have the secret {secret}. Define it and set its value"))
            }
            SecretValue::NotSet(uuid) => Some(format!(
                "libvirt's secret {secret} has no value. Run `virsh secret-set-value {uuid} --interactive`"
            )),
            SecretValue::Known(_) | SecretValue::Unknown => None,
        }
    }

    /// Returns a message if the passphrase does not open an encrypted disk. Each passphrase is tried only
    /// once for each disk.
    pub(super) fn passphrase_obstacle(&self, disk: &GuestDisk) -> Option<String> {
        let secret = disk.passphrase.as_ref()?;
        let path = self.path_of(&disk.source).ok()??;
        let SecretValue::Known(value) = self.secret(secret) else { return None };
        let key = (path.clone(), BASE64.encode(digest(&SHA256, value.as_bytes())));
        let cached = lock(&self.passphrase_results).get(&key).copied();
        let is_wrong = cached.unwrap_or_else(|| is_wrong_passphrase(&path, &disk.format, &value));
        let mut results = lock(&self.passphrase_results);
        if results.len() >= MAX_CACHED_RESULTS {
            results.clear();
        }
        results.insert(key, is_wrong);
        if !is_wrong {
            return None;
        }
        Some(format!(
            "the value of libvirt's secret {secret} does not unlock its disk {}. Correct it with `virsh secret-set-value`",
            disk.target
        ))
    }
}

/// Whether QEMU explicitly rejects the passphrase. Other failures are reported by the periodic readings of
/// the disk.
fn is_wrong_passphrase(image: &Path, format: &str, passphrase_base64: &str) -> bool {
    let driver = if format == "qcow2" { "driver=qcow2,encrypt.key-secret" } else { "driver=luks,key-secret" };
    let options = format!("{driver}=secret,{}", reading::unlocked_file_options(image));
    let secret = "secret,id=secret,format=base64,file=/dev/stdin";
    let mut command =
        program::command("qemu-io", &["-r", "-c", "quit", "--object", secret, "--image-opts", &options]);
    reading::run_as_owner_if_denied(&mut command, image);
    run_with_secret(&mut command, passphrase_base64, UNLOCK_TIMEOUT)
        .is_some_and(|output| output.is_ok_and(|output| output.contains("Invalid password")))
}

/// Runs a program that reads a secret from its standard input, and returns everything that it prints. Returns
/// `None` if the secret cannot be passed.
pub(super) fn run_with_secret(
    command: &mut std::process::Command,
    secret: &str,
    limit: TimeLimit,
) -> Option<Result<String, program::ProgramError>> {
    let (input, mut writer) = io::pipe().ok()?;
    // A program that runs as another user has to open the pipe again by its name.
    nix::sys::stat::fchmod(&input, nix::sys::stat::Mode::from_bits_truncate(0o444)).ok()?;
    writer.write_all(secret.as_bytes()).ok()?;
    drop(writer);
    let mut output = String::new();
    let status = program::stream_lines(
        command.env("LC_ALL", "C"),
        input.into(),
        ProcessGroup::Shared,
        limit,
        &mut || Ok(()),
        &mut |_, line| output += line,
    );
    Some(status.map(|_| output))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "needs qemu-utils"]
    fn only_a_passphrase_that_qemu_rejects_is_wrong() {
        let folder = tempfile::tempdir().unwrap();
        let image = folder.path().join("a,b.qcow2");
        let options = "encrypt.format=luks,encrypt.key-secret=s,encrypt.iter-time=10";
        let mut create = program::command(
            "qemu-img",
            &["create", "-q", "--object", "secret,id=s,data=right", "-f", "qcow2", "-o", options],
        );
        create.arg(&image).arg("1M");
        // Retry, because QEMU benchmarks the key derivation, and fails if the measured CPU time happens to be
        // zero.
        assert!((0..20).any(|_| create.status().unwrap().success()));
        assert!(!is_wrong_passphrase(&image, "qcow2", &BASE64.encode("right")));
        assert!(is_wrong_passphrase(&image, "qcow2", &BASE64.encode("wrong")));
        assert!(!is_wrong_passphrase(&folder.path().join("missing"), "qcow2", &BASE64.encode("wrong")));
    }
}
