//! Checks a configuration on the host that is to use it. Finds secrets that cannot be read, devices that cannot be logged in to, parts of
//! workloads that cannot start.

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
use palisade_config::{Cluster, Device, PartKind, SecretRef};
use palisade_jobs::secrets::SecretFiles;
use palisade_os::program::{self, TimeLimit};
use palisade_os::secret;
use palisade_proto::broker::find_unicode_space;
use zeroize::Zeroizing;

use super::file_bundle;
use crate::this_host::without_other_site_parts;
use jobs::{JobSecret, JobSecretError};

/// The result of the checks on this host.
pub(crate) struct ConfigFindings {
    /// The checks that were left out, and why.
    pub(crate) skipped: Vec<String>,
    /// Conditions that may keep a workload from starting on this host.
    pub(crate) warnings: Vec<String>,
    /// Faults, for which the configuration is rejected.
    pub(crate) errors: Vec<String>,
}

/// `files` says where the secrets of jobs are read.
pub(crate) fn check_config(cluster: &Cluster, files: SecretFiles) -> ConfigFindings {
    let (mut notes, mut faults) = secrets(cluster, files);
    let unknown = identity::machine_uuid().err();
    notes.extend(unknown.map(|error| {
        format!("cannot check whether the configuration has a [[host]] for this machine: {error}")
    }));
    faults.extend(cluster.hazards.iter().map(|hazard| hazard.error().to_string()));
    faults.extend(unsafe_here(cluster));
    let (mut doubts, wrong) = check_parts(cluster);
    faults.extend(wrong);
    doubts.extend(
        identity::find_local_host(cluster).into_iter().flat_map(|me| jobs::missing_programs(cluster, me)),
    );
    ConfigFindings { skipped: notes, warnings: doubts, errors: faults }
}

/// Checks the parts of the workloads that this host may run. Returns doubts, and faults such as an address that is the host's own, or an
/// option that the resource agent does not have.
pub(crate) fn check_parts(cluster: &Cluster) -> (Vec<String>, Vec<String>) {
    let (mut doubts, mut wrong) = (Vec::new(), Vec::new());
    let Some(me) = identity::find_local_host(cluster) else { return (doubts, wrong) };
    for workload in
        without_other_site_parts(cluster).workloads.iter().filter(|workload| workload.hosts.contains(&me.id))
    {
        let told = |why: String| format!("workload `{}`: {why}", workload.name);
        for part in &workload.parts {
            match &part.kind {
                PartKind::Ocf(ocf) => match ocf::check(ocf, &workload.name) {
                    Ok(()) => {}
                    Err(OcfCheckError::Invalid(why)) => wrong.push(told(why)),
                    Err(OcfCheckError::AgentValidationFailed(why)) => doubts.push(told(why)),
                },
                PartKind::Address(address) => {
                    let Some(why) = address::foreign_address_reason(address, Path::new(RUN_DIR)).unwrap_or_else(Some) else { continue };
                    match crate::pacemaker::manages_address(address.ip) {
                        Ok(true) => doubts.push(told(format!("Pacemaker still holds the virtual IP {}", address.ip))),
                        Ok(false) => wrong.push(told(why)),
                        Err(why) => wrong.push(told(format!("this host has the address {}, which may be Pacemaker's: {why}", address.ip))),
                    }
                }
                PartKind::Drbd(Drbd { resource }) if is_lost(workload, resource) => doubts.push(told(format!(
                    "this host lacks the volumes of the guest. Run `palisade host replace {}` on its other host",
                    me.name
                ))),
                PartKind::Drbd(Drbd { resource }) => {
                    wrong.extend(palisade_replication::check_drbd(resource).err().map(told));
                }
                PartKind::CustomReplica(copy) => {
                    wrong.extend(palisade_replication::check_scripted(copy).into_iter().map(told));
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
    }
    (doubts, wrong)
}

/// A host with new disks needs the configuration before it gets the volumes of its copied guests.
fn is_lost(workload: &palisade_config::Workload, resource: &str) -> bool {
    crate::guests::replicated::drbd_resource(workload).is_some()
        && !Path::new(&format!("/etc/drbd.d/{resource}.res")).exists()
        && palisade_replication::check_drbd(resource).is_err()
}

/// Loads each secret and forgets it again: what was only noted, and what is wrong.
fn secrets(cluster: &Cluster, files: SecretFiles) -> (Vec<String>, Vec<String>) {
    let (mut notes, mut faults, mut keys) =
        (Vec::new(), Vec::new(), Vec::<(String, secret::SecretKey)>::new());
    let mut for_root = 0;
    let mut check = |whose: String, secret: &SecretRef, is_key: bool| {
        if let Some(of_job) = JobSecret::classify(cluster, secret) {
            match of_job.check(secret, files) {
                Ok(note) => notes.extend(note.map(|note| format!("{whose}: {note}"))),
                Err(JobSecretError::NeedsRoot) => for_root += 1,
                Err(JobSecretError::Unusable(why)) => faults.push(format!("{whose}: {why}")),
            }
            return;
        }
        if let (SecretRef::SystemdCredential(name), None) =
            (secret, std::env::var_os("CREDENTIALS_DIRECTORY"))
        {
            notes.push(format!(
                "{whose}: not checked, because systemd gives credential `{name}` only to palisade.service"
            ));
            return;
        }
        let key = if is_key {
            secret::load_key(secret).map(Some)
        } else {
            secret::load(secret).map(|secret| {
                let bytes = Zeroizing::new(secret.into_bytes());
                notes.extend(password_mistake(&bytes).map(|why| format!("{whose}: {why}")));
                None
            })
        };
        match key {
            Ok(Some(key)) => match keys.iter().find(|(_, other)| other.expose() == key.expose()) {
                Some((other, _)) => faults.push(format!(
                    "{whose} is a copy of {other}, so one theft exposes both. Make a new key with `palisade keygen`"
                )),
                None => keys.push((whose, key)),
            },
            Ok(None) => {}
            Err(error) if error.needs_root() => for_root += 1,
            Err(error) => faults.push(format!("{whose}: {error}")),
        }
    };
    for (whose, secret, is_key) in file_bundle::all_secrets(cluster) {
        check(whose, secret, is_key);
    }
    // Both repositories of a backup may have the same file.
    notes.dedup();
    faults.dedup();
    if for_root > 0 {
        faults.push(format!(
            "only root can read {for_root} of the keys and passwords that the configuration names. Run the same command with sudo"
        ));
    }
    for device in &cluster.devices {
        let (Some(max), Some((what, password))) =
            (device.kind.max_password_bytes(), device.kind.secrets().into_iter().next())
        else {
            continue;
        };
        // A password that cannot be loaded was reported above.
        let password = secret::load(password).map(|password| Zeroizing::new(password.into_bytes()));
        let bytes = password.map_or(0, |password| password.len());
        if bytes > max {
            faults.push(format!(
                "{what} of device `{}` has {bytes} bytes, but the device accepts at most {max}. Set a shorter one on the device, then write it into the file or credential that cluster.toml names",
                device.name
            ));
        }
    }
    faults.extend(cluster.devices.iter().filter_map(|device| unusable(cluster, device)));
    for (whose, tls) in file_bundle::broker_certificates(cluster) {
        let mut print = ring::digest::Context::new(&ring::digest::SHA256);
        match tls::load(tls, &mut print) {
            // The key alone was checked above.
            Ok(_) | Err(tls::TlsError::UnreadableKey(_)) => {}
            Err(error) => faults.push(format!("cannot use TLS with the {whose} broker: {error}")),
        }
    }
    (notes, faults)
}

/// What was probably not meant as a part of a password. Keys of TLS and ssh have several lines.
fn password_mistake(password: &[u8]) -> Option<&'static str> {
    let text = std::str::from_utf8(password).ok().filter(|text| !text.starts_with("-----BEGIN"))?;
    let is_quoted = |mark| text.len() > 2 && text.starts_with(mark) && text.ends_with(mark);
    if text.contains('\n') {
        return Some(
            "the file has several lines, which all count as the password. Leave only the line with the password",
        );
    }
    if text.char_indices().any(|(at, _)| find_unicode_space(text, at).is_some()) {
        return Some(
            "the password contains a special space, which looks like an ordinary one. Type the password again",
        );
    }
    is_quoted('"').then_some(
        "the password begins and ends with a quotation mark. If the quotation marks are not part of the password, remove them from the file",
    )
}

/// Why a device cannot be used, apart from its secrets: its certificates, its ssh key or its `known_hosts`.
fn unusable(cluster: &Cluster, device: &Device) -> Option<String> {
    let secrets = device.kind.secrets();
    // Told above, or given to the service alone.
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
                "device `{name}`: identity {key} must be a private SSH key without a passphrase. Make one with \
                 `ssh-keygen -t ed25519 -N '' -f FILE`"
            ));
        }
    }
    let host = ssh.known_hosts_name();
    let found = keygen(&["-F".as_ref(), host.as_ref(), "-f".as_ref(), ssh.known_hosts.as_os_str()])?;
    (!found.status.success()).then(|| {
        let (port, ip, known) = (ssh.address.port(), ssh.address.ip(), ssh.known_hosts.display());
        format!(
            "device `{name}`: {known} has no host key of {host}. Run `ssh-keyscan -p {port} {ip} >>{known}`, then compare the added key with the host key on that machine"
        )
    })
}

/// Settings that the agent on this host would not use: its own BMC for another host, and a watchdog that proves nothing.
fn unsafe_here(cluster: &Cluster) -> Vec<String> {
    let Some(me) = identity::find_local_host(cluster) else { return Vec::new() };
    let watchdog = cluster.watchdog.as_ref().filter(|watchdog| watchdog.runs_while_frozen);
    let proves_nothing =
        watchdog.and_then(|dog| watchdog::check_runs_while_frozen(&dog.device, dog.hosts_never_paused).err());
    fences::devices_using_local_bmc(cluster, me.id)
        .into_iter()
        .chain(proves_nothing.map(|why| format!("[watchdog] {why}")))
        .collect()
}

/// An agent here would not start.
pub(crate) fn unknown_machine_message(cluster: &Cluster) -> Option<String> {
    let machine = identity::machine_uuid().ok()?;
    identity::find_local_host(cluster)
        .is_none()
        .then(|| {
            format!(
                "no [[host]] of the configuration has this machine's UUID, {machine}, so the agent cannot start on this machine. To get its \
                 [[host]], run `palisade describe`"
            )
        })
}

#[cfg(test)]
mod tests {
    use super::password_mistake;

    #[test]
    fn a_password_that_was_probably_typed_otherwise_is_noted() {
        for (password, part) in [
            ("\"hunter2\"", "a quotation mark"),
            ("hunter2\nold: hunter1", "several lines"),
            ("hunter\u{a0}2", "a special space"),
        ] {
            let why = password_mistake(password.as_bytes()).unwrap();
            assert!(why.contains(part) && !why.contains("hunter"), "{why}");
        }
        for password in
            ["hunter2", "hunter 2", "\"", "\"a", "-----BEGIN PRIVATE KEY-----\nx\n-----END PRIVATE KEY-----"]
        {
            assert_eq!(password_mistake(password.as_bytes()), None, "{password}");
        }
    }
}
