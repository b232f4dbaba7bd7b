//! Checks a configuration against the local host. Parsing alone cannot find unreadable secrets, unusable
//! fence device settings, or workload parts that cannot start here.

mod jobs;

use std::ffi::OsStr;
use std::path::Path;
use std::process::Command;

use palisade_agent::run::RUN_DIR;
use palisade_agent::workload::address;
use palisade_agent::workload::ocf::{self, OcfCheckError};
use palisade_agent::{fences, identity, watchdog};
use palisade_broker::tls;
use palisade_config::part::Drbd;
use palisade_config::{Cluster, Device, PartKind, SecretRef, Workload};
use palisade_jobs::secrets::SecretFiles;
use palisade_os::program::{self, TimeLimit};
use palisade_os::secret::{self, SecretError, SecretKey};
use palisade_proto::broker::find_unicode_space;
use zeroize::Zeroizing;

use super::file_bundle;
use crate::this_host::without_other_site_parts;
use jobs::{JobSecret, JobSecretError};

/// The results of the checks, as messages for the operator.
#[derive(Default)]
pub(crate) struct ConfigFindings {
    /// Notes, mostly about checks that could not be run.
    pub(crate) skipped: Vec<String>,
    /// Conditions that may keep a workload from starting on this host.
    pub(crate) warnings: Vec<String>,
    /// Problems for which the configuration is rejected.
    pub(crate) errors: Vec<String>,
}

/// Runs all checks. `files` says where the secrets of backup and notification jobs are read from.
pub(crate) fn check_config(cluster: &Cluster, files: SecretFiles) -> ConfigFindings {
    let mut findings = ConfigFindings::default();
    findings.check_secrets(cluster, files);
    findings.errors.extend(cluster.devices.iter().filter_map(|device| check_password_length(device).err()));
    findings.errors.extend(cluster.devices.iter().filter_map(|device| device_error(cluster, device)));
    findings.check_broker_certificates(cluster);

    if let Err(error) = identity::machine_uuid() {
        findings
            .skipped
            .push(format!("cannot check whether the configuration has a [[host]] for this machine: {error}"));
    }
    findings.errors.extend(cluster.hazards.iter().map(|hazard| hazard.error().to_string()));
    findings.errors.extend(unsafe_fencing_settings(cluster));

    let parts = check_parts(cluster);
    findings.warnings.extend(parts.warnings);
    findings.errors.extend(parts.errors);
    if let Some(local_host) = identity::find_local_host(cluster) {
        findings.warnings.extend(jobs::missing_programs(cluster, local_host));
    }
    findings
}

/// Checks the parts (services, addresses, volumes and so on) of the workloads that this host may run.
pub(crate) fn check_parts(cluster: &Cluster) -> ConfigFindings {
    let mut findings = ConfigFindings::default();
    let Some(local_host) = identity::find_local_host(cluster) else { return findings };
    for workload in &without_other_site_parts(cluster).workloads {
        if workload.hosts.contains(&local_host.id) {
            for part in &workload.parts {
                findings.check_part(&part.kind, workload, &local_host.name);
            }
        }
    }
    findings
}

impl ConfigFindings {
    fn check_part(&mut self, part: &PartKind, workload: &Workload, local_host: &str) {
        let in_workload = |reason: String| format!("workload `{}`: {reason}", workload.name);
        match part {
            PartKind::Ocf(ocf) => match ocf::check(ocf, &workload.name) {
                Ok(()) => {}
                Err(OcfCheckError::Invalid(reason)) => self.errors.push(in_workload(reason)),
                Err(OcfCheckError::AgentValidationFailed(reason)) => self.warnings.push(in_workload(reason)),
            },
            PartKind::Address(address) => {
                // A virtual IP must not already be on this host, except during a migration from Pacemaker.
                let reason = match address::foreign_address_reason(address, Path::new(RUN_DIR)) {
                    Ok(None) => return,
                    Ok(Some(reason)) | Err(reason) => reason,
                };
                let ip = address.ip;
                match crate::pacemaker::manages_address(ip) {
                    Ok(true) => self
                        .warnings
                        .push(in_workload(format!("Pacemaker still holds the virtual IP {}", ip))),
                    Ok(false) => self.errors.push(in_workload(reason)),
                    Err(error) => self.errors.push(in_workload(format!(
                        "this host has the address {}, which may be Pacemaker's: {error}",
                        ip
                    ))),
                }
            }
            PartKind::Drbd(Drbd { resource }) if lacks_guest_volumes(workload, resource) => {
                self.warnings.push(in_workload(format!(
                    "this host lacks the volumes of the VM. Run `palisade host replace {}` on the VM's other host",
                    local_host
                )));
            }
            PartKind::Drbd(Drbd { resource }) => {
                self.errors.extend(palisade_replication::check_drbd(resource).err().map(in_workload));
            }
            PartKind::CustomReplica(replica) => {
                self.errors
                    .extend(palisade_replication::check_scripted(replica).into_iter().map(in_workload));
            }
            PartKind::Systemd(_)
            | PartKind::Libvirt(_)
            | PartKind::Podman(_)
            | PartKind::Docker(_)
            | PartKind::Compose(_)
            | PartKind::Command(_)
            | PartKind::Postgres(_) => {}
        }
    }

    /// Checks that every secret can be loaded, and that no two keys are equal.
    fn check_secrets(&mut self, cluster: &Cluster, files: SecretFiles) {
        let mut keys = Vec::new();
        let mut root_only_count = 0;
        for (owner, secret, is_key) in file_bundle::all_secrets(cluster) {
            if let Some(job_secret) = JobSecret::classify(cluster, secret) {
                match job_secret.check(secret, files) {
                    Ok(note) => self.skipped.extend(note.map(|note| format!("{owner}: {note}"))),
                    Err(JobSecretError::NeedsRoot) => root_only_count += 1,
                    Err(JobSecretError::Unusable(reason)) => self.errors.push(format!("{owner}: {reason}")),
                }
                continue;
            }
            if let SecretRef::SystemdCredential(name) = secret
                && std::env::var_os("CREDENTIALS_DIRECTORY").is_none()
            {
                self.skipped.push(format!(
                    "{owner}: not checked, because systemd provides credential `{name}` only to palisade.service"
                ));
                continue;
            }
            let result = if is_key {
                self.check_key(&owner, secret, &mut keys)
            } else {
                self.check_password(&owner, secret)
            };
            match result {
                Ok(()) => {}
                Err(error) if error.needs_root() => root_only_count += 1,
                Err(error) => self.errors.push(format!("{owner}: {error}")),
            }
        }

        // Remove duplicate messages, which occur if the two repositories of a backup share a password file.
        self.skipped.dedup();
        self.errors.dedup();
        if root_only_count > 0 {
            self.errors.push(format!(
                "only root can read {root_only_count} of the keys and passwords that the configuration names. Run the same command with sudo"
            ));
        }
    }

    /// Loads a key, and adds it to `seen_keys` unless it duplicates one of them.
    fn check_key(
        &mut self,
        owner: &str,
        secret: &SecretRef,
        seen_keys: &mut Vec<(String, SecretKey)>,
    ) -> Result<(), SecretError> {
        let key = secret::load_key(secret)?;
        match seen_keys.iter().find(|(_, seen)| seen.expose() == key.expose()) {
            Some((other_owner, _)) => self.errors.push(format!(
                "{owner} is a copy of {other_owner}, so stealing one exposes both. Create a new key with `palisade keygen`"
            )),
            None => seen_keys.push((owner.to_owned(), key)),
        }
        Ok(())
    }

    fn check_password(&mut self, owner: &str, secret: &SecretRef) -> Result<(), SecretError> {
        let password = Zeroizing::new(secret::load(secret)?.into_bytes());
        if let Some(mistake) = password_mistake(&password) {
            self.skipped.push(format!("{owner}: {mistake}"));
        }
        Ok(())
    }

    fn check_broker_certificates(&mut self, cluster: &Cluster) {
        for (purpose, tls) in file_bundle::broker_certificates(cluster) {
            let mut fingerprint = ring::digest::Context::new(&ring::digest::SHA256);
            match tls::load(tls, &mut fingerprint) {
                // `check_secrets` reports an unreadable key.
                Ok(_) | Err(tls::TlsError::UnreadableKey(_)) => {}
                Err(error) => self.errors.push(format!("cannot use TLS with the {purpose} broker: {error}")),
            }
        }
    }
}

/// Whether the DRBD resource of a replicated VM has not been set up on this host. The caller only warns about
/// this, because a host with new disks must accept the configuration before its volumes can be recreated.
fn lacks_guest_volumes(workload: &Workload, resource: &str) -> bool {
    crate::guests::replicated::drbd_resource(workload).is_some()
        && !Path::new(&format!("/etc/drbd.d/{resource}.res")).exists()
        && palisade_replication::check_drbd(resource).is_err()
}

/// Fails if the device's password is longer than the device accepts.
fn check_password_length(device: &Device) -> Result<(), String> {
    let Some(max) = device.kind.max_password_bytes() else { return Ok(()) };
    let Some((setting, secret)) = device.kind.secrets().into_iter().next() else { return Ok(()) };
    // `check_secrets` reports a password that cannot be loaded.
    let Ok(password) = secret::load(secret) else { return Ok(()) };
    let length = Zeroizing::new(password.into_bytes()).len();
    if length > max {
        return Err(format!(
            "{setting} of device `{}` has {length} bytes, but the device accepts at most {max}. Set a shorter one on the device, then write it into the file or credential that cluster.toml names",
            device.name
        ));
    }
    Ok(())
}

/// Describes a likely editing mistake in a password file. PEM keys are exempt, because they span several
/// lines.
fn password_mistake(password: &[u8]) -> Option<&'static str> {
    let text = std::str::from_utf8(password).ok().filter(|text| !text.starts_with("-----BEGIN"))?;
    let is_quoted = text.len() > 2 && text.starts_with('"') && text.ends_with('"');
    if text.contains('\n') {
        return Some(
            "the file has several lines, and all of them are read as the password. Remove every line except the password",
        );
    }
    if text.char_indices().any(|(offset, _)| find_unicode_space(text, offset).is_some()) {
        return Some(
            "the password contains a Unicode space that looks like an ordinary one. Type the password again",
        );
    }
    if is_quoted {
        return Some(
            "the password begins and ends with a quotation mark. If the quotation marks are not part of the password, remove them from the file",
        );
    }
    None
}

/// Returns an error message if a fence device's certificate, SSH key or `known_hosts` file is unusable.
fn device_error(cluster: &Cluster, device: &Device) -> Option<String> {
    let secrets = device.kind.secrets();
    // `check_secrets` has already reported or skipped a secret that cannot be loaded.
    if secrets.iter().any(|(_, secret)| secret::load(secret).is_err()) {
        return None;
    }
    let name = &device.name;
    if let Err(error) = fences::device_access(device, cluster, None) {
        return Some(format!("device `{name}`: {error}"));
    }
    let ssh = device.kind.ssh()?;
    let keygen = |arguments: &[&OsStr]| {
        let mut command = Command::new("ssh-keygen");
        program::output(command.args(arguments).env("LC_ALL", "C"), TimeLimit::QUICK_QUERY).ok()
    };
    if let SecretRef::File(key) = &ssh.identity_file {
        let output = keygen(&["-y".as_ref(), "-P".as_ref(), "".as_ref(), "-f".as_ref(), key.as_os_str()])?;
        if !output.status.success() {
            let key = key.display();
            return Some(format!(
                "device `{name}`: identity {key} must be a private SSH key without a passphrase. Create one with \
                 `ssh-keygen -t ed25519 -N '' -f FILE`"
            ));
        }
    }
    let host = ssh.known_hosts_name();
    let lookup = keygen(&["-F".as_ref(), host.as_ref(), "-f".as_ref(), ssh.known_hosts.as_os_str()])?;
    if lookup.status.success() {
        return None;
    }
    let port = ssh.address.port();
    let ip = ssh.address.ip();
    let known_hosts = ssh.known_hosts.display();
    Some(format!(
        "device `{name}`: {known_hosts} has no host key for {host}. Run `ssh-keyscan -p {port} {ip} >>{known_hosts}`, then compare the added key with the host key on that machine"
    ))
}

/// Returns an error message for each fencing setting that the local agent would refuse: a device that fences
/// another host through this host's own BMC, and a watchdog that would stop when this host freezes.
fn unsafe_fencing_settings(cluster: &Cluster) -> Vec<String> {
    let Some(local_host) = identity::find_local_host(cluster) else { return Vec::new() };
    let watchdog = cluster.watchdog.as_ref().filter(|watchdog| watchdog.runs_while_frozen);
    let watchdog_error = watchdog.and_then(|settings| {
        watchdog::check_runs_while_frozen(&settings.device, settings.hosts_never_paused).err()
    });
    fences::devices_using_local_bmc(cluster, local_host.id)
        .into_iter()
        .chain(watchdog_error.map(|reason| format!("[watchdog] {reason}")))
        .collect()
}

/// Returns an error message if this machine is not among the configured hosts.
pub(crate) fn unknown_machine_message(cluster: &Cluster) -> Option<String> {
    let machine = identity::machine_uuid().ok()?;
    if identity::find_local_host(cluster).is_some() {
        return None;
    }
    Some(format!(
        "no [[host]] in the configuration has this machine's UUID, {machine}, so the agent cannot start on this machine. Run `palisade describe` to print a [[host]] for it"
    ))
}

#[cfg(test)]
mod tests {
    use super::password_mistake;

    #[test]
    fn likely_mistakes_in_a_password_are_reported_without_revealing_it() {
        for (password, expected_text) in [
            ("\"hunter2\"", "a quotation mark"),
            ("hunter2\nold: hunter1", "several lines"),
            ("hunter\u{a0}2", "a Unicode space"),
        ] {
            let reason = password_mistake(password.as_bytes()).unwrap();
            assert!(reason.contains(expected_text) && !reason.contains("hunter"), "{reason}");
        }
        for password in
            ["hunter2", "hunter 2", "\"", "\"a", "-----BEGIN PRIVATE KEY-----\nx\n-----END PRIVATE KEY-----"]
        {
            assert_eq!(password_mistake(password.as_bytes()), None, "{password}");
        }
    }
}
