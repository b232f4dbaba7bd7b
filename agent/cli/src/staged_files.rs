//! The receiving side of `palisade push`: stores the incoming files under temporary names (*staging*), and
//! checks the new configuration against this host before any real file is replaced.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use palisade_agent::run::active_config;
use palisade_agent::workload::{CanStart, WorkloadReadiness};
use palisade_agent::{contact, identity};
use palisade_client::AGENT_SOCKET;
use palisade_client::guests::is_drbd_volume;
use palisade_config::part::{HandOverInstructions, Systemd};
use palisade_config::{Cluster, Part, PartKind, Workload};
use palisade_jobs::secrets::SecretFiles;
use palisade_os::destroy::{CreatedFile, OwnershipCheck as _, unused_path};
use palisade_os::file::{self, Durability, FileAccess};
use palisade_os::staged::StagedFile;
use palisade_os::systemd::unit_property;
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use crate::command::{CommandError, io_error};
use crate::config_checks::{self, ConfigFindings};
use crate::file_bundle::{self, BundledFile};
use crate::guests::replicated::workload_status;
use crate::protection_losses::ProtectionLosses;
use crate::{agent_socket, this_host};

/// A host's reply after staging.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct StagingResult {
    /// Notes for the operator, mainly about existing files that the host does not replace.
    #[serde(rename = "kept")]
    pub(crate) kept_files: Vec<String>,
    #[serde(rename = "losses")]
    pub(crate) protection_losses: ProtectionLosses,
    /// The workloads that are running on the host although its agent is stopped, or is not a member.
    #[serde(rename = "running")]
    pub(crate) running_without_agent: Vec<String>,
}

/// The result of [`write_staged`].
struct StagedFiles<'a> {
    /// Notes about existing files that were kept.
    notes: Vec<String>,
    /// The staged path and the final path of each file that does not exist yet, except the configuration.
    created: Vec<(PathBuf, &'a Path)>,
}

/// Stages `files` and checks the configuration, which is the last of them. `config` is the path of
/// `cluster.toml`.
///
/// Returns notes about files that will not be replaced, and about workloads that may be unable to start here.
pub(crate) fn stage(files: &[BundledFile<'_>], config: &Path) -> Result<Vec<String>, CommandError> {
    let StagedFiles { mut notes, created } = write_staged(files, config)?;

    // The checks open secrets by their final paths, so link the brand-new files there for the moment. That is
    // safe, because nothing uses those paths yet.
    for (staged_copy, path) in &created {
        fs::hard_link(staged_copy, path).map_err(|error| io_error(path.display(), &error))?;
    }
    let ConfigFindings { warnings, errors, .. } = files.last().map(check_staged_config).unwrap_or_default();
    notes.extend(warnings);
    for (staged_copy, path) in &created {
        drop(CreatedFile::from_path(staged_copy).and_then(|link| link.remove(path)));
    }
    if errors.is_empty() { Ok(notes) } else { Err(CommandError::usage(errors.join("\npalisade: "))) }
}

/// Stages `files` again without checking them, just before they are installed.
///
/// All pushes share the staged files. While one push waits for the operator's confirmation, another one may
/// replace or discard them.
pub(crate) fn restage(files: &[BundledFile<'_>], config: &Path) -> Result<(), CommandError> {
    write_staged(files, config).map(drop)
}

/// Fails unless all of `files` were installed. Another push may have changed the staged files at the last
/// moment, because staging does not need the push lock.
pub(crate) fn check_installed(files: &[BundledFile<'_>], config: &Path) -> Result<(), CommandError> {
    for file in files {
        let installed = fs::read(file.path).map_err(|error| io_error(file.path.display(), &error))?;
        if choose_action(file, Some(Zeroizing::new(installed).as_slice()), config) == FileAction::Install {
            return Err(CommandError::failed(format!(
                "another push or an edit has changed {} meanwhile",
                file.path.display()
            )));
        }
    }
    Ok(())
}

/// Stores each of `files` that has to be created or replaced under its temporary name.
fn write_staged<'a>(files: &[BundledFile<'a>], config: &Path) -> Result<StagedFiles<'a>, CommandError> {
    let mut notes = Vec::new();
    let mut created = Vec::new();
    let referenced = active_config().map(|active| file_bundle::required_files(active.cluster()));
    let is_unreferenced = |path: &Path| {
        referenced
            .as_ref()
            .is_some_and(|referenced| referenced.iter().all(|(referenced_path, _)| referenced_path != path))
    };
    for file in files {
        let staged = StagedFile::new(file.path);
        staged.discard_new();
        let existing = fs::read(file.path).ok().map(Zeroizing::new);
        match choose_action(file, existing.as_ref().map(|existing| existing.as_slice()), config) {
            FileAction::Unchanged => {}
            FileAction::KeepExisting => notes.push(format!(
                "{} already exists with different content. It was kept, because only files in the directory of cluster.toml are replaced. If the new file is needed, copy it by hand",
                file.path.display()
            )),
            FileAction::Install => {
                let mode = match fs::metadata(file.path) {
                    Ok(existing) if file.mode != file_bundle::SECRET_MODE => existing.mode() & 0o7777,
                    Ok(_) | Err(_) => file.mode,
                };
                let staged_copy = staged.stage(file.content, mode).map_err(|error| io_error(file.path.display(), &error))?;
                if existing.is_none() && file.path != config {
                    created.push((staged_copy, file.path));
                } else if let Some(existing) = existing
                    && file.path != config
                    && is_unreferenced(file.path)
                {
                    notes.extend(keep_copy(file.path, &existing)?);
                }
            }
        }
    }
    Ok(StagedFiles { notes, created })
}

/// Saves a copy of a file that the push will replace, and returns a note about it. Does nothing if an
/// earlier, rejected push has already saved it.
///
/// SAFE-14 (`agent/ARCHITECTURE.md`): this is called for files that the active configuration does not refer
/// to. Such a file may belong to the administrator, so its content must not be lost.
fn keep_copy(path: &Path, content: &[u8]) -> Result<Option<String>, CommandError> {
    let default_path = path.with_added_extension("previous");
    if fs::read(&default_path).map(Zeroizing::new).is_ok_and(|kept| *kept == content) {
        return Ok(None);
    }
    let kept = unused_path(&default_path);
    file::replace(&kept, content, FileAccess::Private, Durability::PowerFailure)
        .map_err(|error| io_error(kept.display(), &error))?;
    Ok(Some(format!(
        "{} already existed with different content, which was kept as {}",
        path.display(),
        kept.display()
    )))
}

/// What to do with an incoming file.
#[derive(Debug, PartialEq, Eq)]
enum FileAction {
    /// The existing file has the same content.
    Unchanged,
    /// The file is created or replaced.
    Install,
    /// The existing file differs, but must not be replaced.
    KeepExisting,
}

/// Decides what to do with an incoming file. Only files in the configuration's directory are ever replaced.
/// Other files, such as root's SSH key, do not belong to Palisade.
fn choose_action(incoming: &BundledFile<'_>, existing: Option<&[u8]>, config: &Path) -> FileAction {
    match existing {
        Some(existing) if existing == incoming.content => FileAction::Unchanged,
        Some(_) if config.parent().is_some_and(|folder| !incoming.path.starts_with(folder)) => {
            FileAction::KeepExisting
        }
        Some(_) | None => FileAction::Install,
    }
}

/// Returns the path of the staged version of a file, if there is one.
pub(crate) fn staged_path(path: &Path) -> Option<String> {
    StagedFile::new(path).new_version().map(|new| new.display().to_string())
}

/// Checks the incoming configuration against this host.
fn check_staged_config(config: &BundledFile<'_>) -> ConfigFindings {
    let text = String::from_utf8_lossy(config.content);
    let text = text.strip_prefix('\u{feff}').unwrap_or(&text);
    let cluster = match Cluster::parse(text, &config.path.display().to_string()) {
        Ok(cluster) => cluster,
        Err(error) => return ConfigFindings { errors: vec![error.to_string()], ..ConfigFindings::default() },
    };
    let prefer_staged = SecretFiles(|path| staged_path(path).map_or_else(|| path.to_owned(), PathBuf::from));
    let mut findings = config_checks::check_config(&cluster, prefer_staged);
    findings.errors.extend(config_checks::unknown_machine_message(&cluster));
    findings.errors.extend(missing_units(&cluster, is_missing_unit));
    findings.errors.extend(already_running_part_errors(&cluster));
    findings.errors.extend(lost_contact_error(&cluster));
    findings
}

/// Returns an error if `new` would cut this host off from a member. The agent's own check at the reload comes
/// too late for a push, because the other hosts switch to the new addresses at the same time.
fn lost_contact_error(new: &Cluster) -> Option<String> {
    // Without a running agent, this host is connected to no member.
    let status = agent_socket::status(Path::new(AGENT_SOCKET)).ok()?;
    let active = active_config()?;
    let local_host = identity::find_local_host(new)?;
    contact::check_change(active.cluster(), new, local_host.id, |host| status.view.contains(&host.name)).err()
}

/// Returns an error for each part that is being added to an existing workload, but is already running on this
/// host.
///
/// SAFE-1 (no workload may run twice): the host that runs the workload starts an added part (such as a
/// service) right after reloading the configuration, so the part would then run on two hosts.
fn already_running_part_errors(new: &Cluster) -> Vec<String> {
    let Some(before) = active_config() else { return Vec::new() };
    let old = before.cluster();
    let new = this_host::without_other_site_parts(new);
    let is_known = |part: &Part| {
        old.workloads
            .iter()
            .flat_map(|workload| &workload.parts)
            .any(|old_part| old_part.kind.starts_same_resource(&part.kind))
    };
    let is_extended_in_place =
        |workload: &&Workload| old.workload(workload.id).is_some_and(|old| workload.can_replace_running(old));
    let errors_for = |workload: &Workload| -> Vec<String> {
        let added = workload.parts.iter().filter(|part| {
            !is_known(part) && !part.kind.is_replicated() && !is_vm_on_local_drbd(&new, workload, part)
        });
        let name = &workload.name;
        let error_if_running = |part: HandOverInstructions| match this_host::is_part_running(&part) {
            Ok(false) => None,
            Ok(true) => Some(format!(
                "{} is being added to workload {name}, but is already running on this host. First run `{}`",
                part.description, part.stop_command
            )),
            Err(error) => Some(error),
        };
        added.filter_map(|part| part.kind.hand_over_instructions()).filter_map(error_if_running).collect()
    };
    new.workloads.iter().filter(is_extended_in_place).flat_map(errors_for).collect()
}

/// Whether `part` is a VM on the DRBD volumes of a workload that runs on this host. No other host can start
/// that VM, so it cannot run twice.
fn is_vm_on_local_drbd(cluster: &Cluster, workload: &Workload, part: &Part) -> bool {
    let PartKind::Libvirt(guest) = &part.kind else { return false };
    let runs_here = || {
        let status = workload_status(&workload.name).ok()??;
        Some(status.running_host()? == identity::find_local_host(cluster)?.name.as_str())
    };
    guest.state_path.as_deref().is_some_and(is_drbd_volume) && runs_here() == Some(true)
}

/// Whether systemd reports that a unit does not exist.
pub(crate) fn is_missing_unit(unit: &str) -> Result<bool, String> {
    Ok(unit_property(unit, "LoadState")?.as_deref() == Some("not-found"))
}

/// Returns the workloads that this host should be able to run but cannot, each with the first reason.
pub(crate) fn unrunnable_workloads(cluster: &Cluster) -> Result<Vec<(String, String)>, CommandError> {
    let reason = |WorkloadReadiness { workload, can_start, is_not_installed, .. }| {
        let mut single_workload = cluster.clone();
        single_workload.workloads.retain(|other| other.name == workload);
        let mut reasons = missing_units(&single_workload, is_missing_unit);
        reasons.extend(config_checks::check_parts(&single_workload).errors);
        reasons.extend(match can_start {
            CanStart::No(error) => Some(error),
            CanStart::Doubtful(error) if is_not_installed => Some(error),
            CanStart::Doubtful(_) | CanStart::Yes => None,
        });
        Some((workload, reasons.into_iter().next()?))
    };
    Ok(crate::start_checks::read(cluster)?.into_iter().filter_map(reason).collect())
}

/// Returns an error for each systemd unit that this host may have to run but does not have.
fn missing_units(cluster: &Cluster, is_missing: impl Fn(&str) -> Result<bool, String>) -> Vec<String> {
    let Some(local_host) = identity::find_local_host(cluster) else { return Vec::new() };
    let cluster = crate::this_host::without_other_site_parts(cluster);
    let local_workloads = cluster.workloads.iter().filter(|workload| workload.hosts.contains(&local_host.id));
    let units = local_workloads.flat_map(|workload| {
        let units = workload.parts.iter().filter_map(|part| {
            let PartKind::Systemd(Systemd { unit }) = &part.kind else { return None };
            Some(unit.as_str())
        });
        units.map(move |unit| (&workload.name, unit))
    });
    let error_if_missing = |(workload, unit)| match is_missing(unit) {
        Ok(false) => None,
        Ok(true) => Some(format!(
            "the unit {unit} of workload `{workload}` does not exist on this host. Install it, or remove `{}` from the workload's `hosts`",
            local_host.name
        )),
        Err(error) => {
            Some(format!("the unit {unit} of workload `{workload}` cannot be checked on this host: {error}"))
        }
    };
    units.filter_map(error_if_missing).collect()
}

/// Creates or atomically replaces a file that holds a secret.
pub(crate) fn replace_secret(path: &Path, secret: &[u8]) -> Result<(), CommandError> {
    let file = StagedFile::new(path);
    file.stage(secret, file_bundle::SECRET_MODE)
        .and_then(|_| file.commit())
        .map_err(|error| io_error(path.display(), &error))?;
    file.discard_previous();
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use palisade_agent::testing::TempDir;

    use super::*;

    #[test]
    fn only_files_in_the_config_directory_are_replaced() {
        let config = Path::new("/etc/palisade/cluster.toml");
        for (path, existing, expected) in [
            ("/etc/palisade/a.key", None, FileAction::Install),
            ("/etc/palisade/a.key", Some("new"), FileAction::Unchanged),
            ("/etc/palisade/a.key", Some("old"), FileAction::Install),
            ("/root/.ssh/id", None, FileAction::Install),
            ("/root/.ssh/id", Some("new"), FileAction::Unchanged),
            ("/root/.ssh/id", Some("old"), FileAction::KeepExisting),
        ] {
            let incoming = BundledFile { path: Path::new(path), mode: 0o600, content: b"new" };
            assert_eq!(
                choose_action(&incoming, existing.map(str::as_bytes), config),
                expected,
                "{path} {existing:?}"
            );
        }
    }

    /// Stages, installs and rolls back a configuration with one key, including after an interrupted push.
    #[test]
    #[ignore = "needs root"]
    fn staged_files_are_checked_installed_and_rolled_back() {
        let dir = TempDir::new();
        let path_of = |name: &str| dir.path().join(name);
        let machine = identity::machine_uuid().expect("this test needs root");
        let text = |key: &str| {
            format!(
                "[cluster]\nname = \"x\"\nkeys = [ {{ id = 1, file = {:?} }} ]\n[[host]]\nid = 0\nname = \"a\"\n\
                 machine = \"{machine}\"\nlinks = [\"127.0.0.1:7411\"]\n",
                path_of(key)
            )
        };
        let config = path_of("cluster.toml");
        let old = text("old.key");
        let new = text("new.key");
        fs::write(&config, &old).unwrap();
        let key = "5a".repeat(32);
        let key_path = path_of("new.key");
        let incoming = [
            BundledFile { path: &key_path, mode: file_bundle::SECRET_MODE, content: key.as_bytes() },
            BundledFile { path: &config, mode: file_bundle::PUBLIC_MODE, content: new.as_bytes() },
        ];
        let names = || -> Vec<String> {
            let entries = palisade_testing::read_dir(dir.path()).unwrap();
            let mut names: Vec<_> =
                entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
            names.sort();
            names
        };
        // Without the key, the configuration is rejected and nothing changes.
        let refused = stage(&incoming[1..], &config).unwrap_err();
        assert!(refused.message.contains("new.key"), "{}", refused.message);
        assert_eq!(fs::read_to_string(&config).unwrap(), old);
        for _ in 0..2 {
            assert_eq!(stage(&incoming, &config).unwrap(), [""; 0]);
            assert_eq!(names(), [".palisade-push", "cluster.toml"]);
            assert_eq!(fs::metadata(staged_path(&key_path).unwrap()).unwrap().mode() & 0o7777, 0o600);
        }
        incoming.iter().for_each(|file| StagedFile::new(file.path).commit().unwrap());
        assert_eq!(fs::read_to_string(&config).unwrap(), new);
        assert_eq!(names(), [".palisade-push", "cluster.toml", "new.key"]);
        // Treat the push above as interrupted. Rolling back a second push must restore the files from before
        // both pushes.
        stage(&incoming, &config).unwrap();
        incoming.iter().for_each(|file| StagedFile::new(file.path).commit().unwrap());
        incoming.iter().for_each(|file| StagedFile::new(file.path).roll_back().unwrap());
        assert_eq!(fs::read_to_string(&config).unwrap(), old);
        // Modes stay as the administrator has set them, and a secret that others could read is refused.
        let set_mode = |name: &str, mode| {
            fs::set_permissions(path_of(name), fs::Permissions::from_mode(mode)).unwrap();
        };
        set_mode("cluster.toml", 0o600);
        set_mode("new.key", 0o644);
        let refused = stage(&incoming, &config).unwrap_err();
        assert!(refused.message.contains("other users can read"), "{}", refused.message);
        set_mode("new.key", 0o600);
        stage(&incoming, &config).unwrap();
        incoming.iter().for_each(|file| StagedFile::new(file.path).commit().unwrap());
        assert_eq!(fs::metadata(&config).unwrap().mode() & 0o7777, 0o600);
        assert_eq!([(); 2].map(|()| StagedFile::new(&config).keep_previous().unwrap()), [true, false]);
        assert_eq!(fs::read_to_string(path_of("cluster.toml.previous")).unwrap(), old);
        incoming.iter().for_each(|file| StagedFile::new(file.path).discard_previous());
        assert_eq!(names(), ["cluster.toml", "cluster.toml.previous", "new.key"]);
    }

    #[test]
    #[ignore = "needs root"]
    fn missing_unit_is_reported_only_for_local_workloads() {
        let machine = identity::machine_uuid().expect("this test needs root");
        let text = format!(
            "[cluster]\nname = \"x\"\nkeys = [ {{ id = 1, file = \"/k\" }} ]\n\
             [[host]]\nid = 0\nname = \"a\"\nmachine = \"{machine}\"\nlinks = [\"127.0.0.1:7411\"]\n\
             [[host]]\nid = 1\nname = \"b\"\nmachine = \"00000002-0000-0000-0000-000000000001\"\nlinks = [\"127.0.0.1:7412\"]\n\
             [[workload]]\nid = 1\nname = \"db\"\nhosts = [\"a\", \"b\"]\nsystemd = {{ unit = \"db.service\" }}\n\
             [[workload]]\nid = 2\nname = \"web\"\nhosts = [\"b\"]\nsystemd = {{ unit = \"web.service\" }}\n"
        );
        let cluster = Cluster::parse(&text, "x").unwrap_or_else(|error| panic!("{error}"));
        assert_eq!(missing_units(&cluster, |_| Ok(false)), [""; 0]);
        let missing = missing_units(&cluster, |_| Ok(true));
        assert!(
            missing.len() == 1
                && missing[0].starts_with("the unit db.service of workload `db` does not exist")
        );
    }
}
