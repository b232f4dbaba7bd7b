//! The checks of the files that `palisade push` has sent from another host, before they replace those of this host.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use palisade_agent::identity;
use palisade_agent::run::active_config;
use palisade_agent::workload::{CanStart, WorkloadReadiness};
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
use crate::this_host;

/// The answer of a host to files that have arrived.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct StagingResult {
    /// The files that it has already, and keeps.
    #[serde(rename = "kept")]
    pub(crate) kept_files: Vec<String>,
    #[serde(rename = "losses")]
    pub(crate) protection_losses: ProtectionLosses,
    /// The workloads that run on a host without a running agent.
    #[serde(rename = "running")]
    pub(crate) running_without_agent: Vec<String>,
}

/// Lays the files out, has them checked, and leaves the real ones as they were. The last file is the configuration. Returns what was not
/// replaced, and what may keep a workload from starting here.
pub(crate) fn stage(files: &[BundledFile<'_>], config: &Path) -> Result<Vec<String>, CommandError> {
    let (mut notes, mut lent) = (Vec::new(), Vec::new());
    let named = active_config().map(|used| file_bundle::required_files(used.cluster()));
    let is_unnamed =
        |path: &Path| named.as_ref().is_some_and(|named| named.iter().all(|(one, _)| one != path));
    for file in files {
        let staged = StagedFile::new(file.path);
        staged.discard_new();
        let there = fs::read(file.path).ok().map(Zeroizing::new);
        match fate(file, there.as_ref().map(|there| there.as_slice()), config) {
            Fate::Same => {}
            Fate::Kept => notes.push(format!(
                "{} already exists with different content. It was kept, because only files in the directory of cluster.toml are replaced. If the new file is needed, copy it by hand",
                file.path.display()
            )),
            Fate::New => {
                let mode = match fs::metadata(file.path) {
                    Ok(there) if file.mode != file_bundle::SECRET_MODE => there.mode() & 0o7777,
                    Ok(_) | Err(_) => file.mode,
                };
                let new = staged.stage(file.content, mode).map_err(|error| io_error(file.path.display(), &error))?;
                if there.is_none() && file.path != config {
                    lent.push((new, file.path));
                } else if let Some(there) = there.filter(|_| file.path != config && is_unnamed(file.path)) {
                    notes.extend(keep_copy(file.path, &there)?);
                }
            }
        }
    }
    // The check finds secrets by their own names. Nothing uses these names yet.
    for (new, path) in &lent {
        fs::hard_link(new, path).map_err(|error| io_error(path.display(), &error))?;
    }
    let (doubts, faults) = files.last().map(judged).unwrap_or_default();
    notes.extend(doubts);
    lent.iter().for_each(|(new, path)| drop(CreatedFile::from_path(new).and_then(|made| made.remove(path))));
    if faults.is_empty() { Ok(notes) } else { Err(CommandError::usage(faults.join("\npalisade: "))) }
}

/// SAFE-14: a file that the running configuration does not name may be an administrator's. Returns a note, unless a push that was rejected has
/// kept the file already.
fn keep_copy(path: &Path, content: &[u8]) -> Result<Option<String>, CommandError> {
    let first = path.with_added_extension("previous");
    if fs::read(&first).map(Zeroizing::new).is_ok_and(|kept| *kept == content) {
        return Ok(None);
    }
    let kept = unused_path(&first);
    file::replace(&kept, content, FileAccess::Private, Durability::PowerFailure)
        .map_err(|error| io_error(kept.display(), &error))?;
    Ok(Some(format!(
        "{} exists already with another content, which is kept as {}",
        path.display(),
        kept.display()
    )))
}

/// The treatment of a file that another host has sent.
#[derive(Debug, PartialEq, Eq)]
enum Fate {
    Same,
    New,
    Kept,
}

/// Files of others, such as root's own ssh key, are never replaced: only those beside the configuration.
fn fate(sent: &BundledFile<'_>, there: Option<&[u8]>, config: &Path) -> Fate {
    match there {
        Some(there) if there == sent.content => Fate::Same,
        Some(_) if config.parent().is_some_and(|folder| !sent.path.starts_with(folder)) => Fate::Kept,
        Some(_) | None => Fate::New,
    }
}

/// Where the new version of a file lies, if one has arrived.
pub(crate) fn staged_path(path: &Path) -> Option<String> {
    StagedFile::new(path).new_version().map(|new| new.display().to_string())
}

/// The doubts about workloads on this host, and the reasons why this host rejects the configuration.
fn judged(config: &BundledFile<'_>) -> (Vec<String>, Vec<String>) {
    let text = String::from_utf8_lossy(config.content);
    let text = text.strip_prefix('\u{feff}').unwrap_or(&text);
    match Cluster::parse(text, &config.path.display().to_string()) {
        Ok(cluster) => {
            let newest = SecretFiles(|path| staged_path(path).map_or_else(|| path.to_owned(), PathBuf::from));
            let ConfigFindings { warnings: doubts, errors: mut faults, .. } =
                config_checks::check_config(&cluster, newest);
            faults.extend(config_checks::unknown_machine_message(&cluster));
            faults.extend(missing_units(&cluster, is_missing_unit));
            faults.extend(running_additions(&cluster));
            (doubts, faults)
        }
        Err(error) => (Vec::new(), vec![error.to_string()]),
    }
}

/// SAFE-1: the parts that are added to a workload, and already run on this host. The host of the workload starts them right after its reload.
fn running_additions(new: &Cluster) -> Vec<String> {
    let Some(before) = active_config() else { return Vec::new() };
    let (old, new) = (before.cluster(), this_host::without_other_site_parts(new));
    let is_known = |part: &Part| {
        old.workloads
            .iter()
            .flat_map(|workload| &workload.parts)
            .any(|was| was.kind.starts_same_resource(&part.kind))
    };
    let grows =
        |workload: &&Workload| old.workload(workload.id).is_some_and(|old| workload.can_replace_running(old));
    let of = |workload: &Workload| -> Vec<String> {
        let added = workload.parts.iter().filter(|part| {
            !is_known(part) && !part.kind.is_replicated() && !runs_on_own_volumes(&new, workload, part)
        });
        let name = &workload.name;
        let fault = |part: HandOverInstructions| match this_host::is_part_running(&part) {
            Ok(false) => None,
            Ok(true) => Some(format!(
                "{} is added to workload {name}, but already runs on this host. First run `{}`",
                part.description, part.stop_command
            )),
            Err(why) => Some(why),
        };
        added.filter_map(|part| part.kind.hand_over_instructions()).filter_map(fault).collect()
    };
    new.workloads.iter().filter(grows).flat_map(of).collect()
}

/// Whether a guest lies on the volumes of a workload that this host runs. No other host can start it then.
fn runs_on_own_volumes(cluster: &Cluster, workload: &Workload, part: &Part) -> bool {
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

/// The workloads of this host that cannot run here, each with a reason: a part of them is missing, or rejects its settings.
pub(crate) fn unrunnable_workloads(cluster: &Cluster) -> Result<Vec<(String, String)>, CommandError> {
    let reason = |WorkloadReadiness { workload, can_start, is_not_installed: is_absent, .. }| {
        let mut alone = cluster.clone();
        alone.workloads.retain(|other| other.name == workload);
        let mut reasons = missing_units(&alone, is_missing_unit);
        reasons.extend(config_checks::check_parts(&alone).1);
        reasons.extend(match can_start {
            CanStart::No(why) => Some(why),
            CanStart::Doubtful(why) if is_absent => Some(why),
            CanStart::Doubtful(_) | CanStart::Yes => None,
        });
        Some((workload, reasons.into_iter().next()?))
    };
    Ok(crate::start_checks::read(cluster)?.into_iter().filter_map(reason).collect())
}

/// The units that this host is to run and does not have.
fn missing_units(cluster: &Cluster, is_missing: impl Fn(&str) -> Result<bool, String>) -> Vec<String> {
    let Some(me) = identity::find_local_host(cluster) else { return Vec::new() };
    let cluster = crate::this_host::without_other_site_parts(cluster);
    let ours = cluster.workloads.iter().filter(|workload| workload.hosts.contains(&me.id));
    let units = ours.flat_map(|workload| {
        let units = workload.parts.iter().filter_map(|part| {
            let PartKind::Systemd(Systemd { unit }) = &part.kind else { return None };
            Some(unit.as_str())
        });
        units.map(move |unit| (&workload.name, unit))
    });
    let fault = |(workload, unit)| match is_missing(unit) {
        Ok(false) => None,
        Ok(true) => Some(format!(
            "the unit {unit} of workload `{workload}` does not exist on this host. Install it, or remove `{}` from the workload's `hosts`",
            me.name
        )),
        Err(why) => {
            Some(format!("the unit {unit} of workload `{workload}` cannot be checked on this host: {why}"))
        }
    };
    units.filter_map(fault).collect()
}

/// Puts a secret in the place of an earlier one.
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
    fn only_files_beside_the_configuration_are_replaced() {
        let config = Path::new("/etc/palisade/cluster.toml");
        for (path, there, expected) in [
            ("/etc/palisade/a.key", None, Fate::New),
            ("/etc/palisade/a.key", Some("new"), Fate::Same),
            ("/etc/palisade/a.key", Some("old"), Fate::New),
            ("/root/.ssh/id", None, Fate::New),
            ("/root/.ssh/id", Some("new"), Fate::Same),
            ("/root/.ssh/id", Some("old"), Fate::Kept),
        ] {
            let sent = BundledFile { path: Path::new(path), mode: 0o600, content: b"new" };
            assert_eq!(fate(&sent, there.map(str::as_bytes), config), expected, "{path} {there:?}");
        }
    }

    /// A configuration with one key, laid out, taken, and put back; then again after a run that ended in the middle.
    #[test]
    #[ignore = "needs root"]
    fn files_are_checked_before_they_are_taken_and_can_be_put_back() {
        let dir = TempDir::new();
        let at = |name: &str| dir.path().join(name);
        let machine = identity::machine_uuid().expect("this test needs root");
        let text = |key: &str| {
            format!(
                "[cluster]\nname = \"x\"\nkeys = [ {{ id = 1, file = {:?} }} ]\n[[host]]\nid = 0\nname = \"a\"\n\
                 machine = \"{machine}\"\nlinks = [\"127.0.0.1:7411\"]\n",
                at(key)
            )
        };
        let (config, old, new) = (at("cluster.toml"), text("old.key"), text("new.key"));
        fs::write(&config, &old).unwrap();
        let (key, name) = ("5a".repeat(32), at("new.key"));
        let sent = [
            BundledFile { path: &name, mode: file_bundle::SECRET_MODE, content: key.as_bytes() },
            BundledFile { path: &config, mode: file_bundle::PUBLIC_MODE, content: new.as_bytes() },
        ];
        let names = || -> Vec<String> {
            let entries = palisade_testing::read_dir(dir.path()).unwrap();
            let mut names: Vec<_> =
                entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
            names.sort();
            names
        };
        // The key is missing: refused, and nothing has changed.
        let refused = stage(&sent[1..], &config).unwrap_err();
        assert!(refused.message.contains("new.key"), "{}", refused.message);
        assert_eq!(fs::read_to_string(&config).unwrap(), old);
        for _ in 0..2 {
            assert_eq!(stage(&sent, &config).unwrap(), [""; 0]);
            assert_eq!(names(), [".palisade-push", "cluster.toml"]);
            assert_eq!(fs::metadata(staged_path(&name).unwrap()).unwrap().mode() & 0o7777, 0o600);
        }
        sent.iter().for_each(|file| StagedFile::new(file.path).commit().unwrap());
        assert_eq!(fs::read_to_string(&config).unwrap(), new);
        assert_eq!(names(), [".palisade-push", "cluster.toml", "new.key"]);
        // That run was interrupted. The next one fails, and returns to the files that were there before both runs.
        stage(&sent, &config).unwrap();
        sent.iter().for_each(|file| StagedFile::new(file.path).commit().unwrap());
        sent.iter().for_each(|file| StagedFile::new(file.path).roll_back().unwrap());
        assert_eq!(fs::read_to_string(&config).unwrap(), old);
        // Modes stay as the administrator has set them, and a secret that others could read is refused.
        let set_mode = |name: &str, mode| {
            fs::set_permissions(at(name), fs::Permissions::from_mode(mode)).unwrap();
        };
        set_mode("cluster.toml", 0o600);
        set_mode("new.key", 0o644);
        let refused = stage(&sent, &config).unwrap_err();
        assert!(refused.message.contains("other users can read"), "{}", refused.message);
        set_mode("new.key", 0o600);
        stage(&sent, &config).unwrap();
        sent.iter().for_each(|file| StagedFile::new(file.path).commit().unwrap());
        assert_eq!(fs::metadata(&config).unwrap().mode() & 0o7777, 0o600);
        assert_eq!([(); 2].map(|()| StagedFile::new(&config).keep_previous().unwrap()), [true, false]);
        assert_eq!(fs::read_to_string(at("cluster.toml.previous")).unwrap(), old);
        sent.iter().for_each(|file| StagedFile::new(file.path).discard_previous());
        assert_eq!(names(), ["cluster.toml", "cluster.toml.previous", "new.key"]);
    }

    #[test]
    #[ignore = "needs root"]
    fn a_unit_that_this_host_lacks_is_named() {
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
