//! The virtual machines of libvirt: the one that is saved, and the one that a proof starts.

pub(super) mod bitmaps;
pub(super) mod changes;
pub(super) mod export;
pub(super) mod files;
mod freeze;
pub(super) mod guard;
pub(super) mod image;
pub(super) mod nbd;
pub(super) mod nbd_server;
pub(super) mod overlay;
pub(super) mod overwritten;
pub(super) mod restore;
pub(super) mod scratch;
pub(super) mod stopped;

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use palisade_client::guest_identity::libvirt_name;
use palisade_client::guests::status_file;
use palisade_client::jobs::JobFailureCause;
use palisade_libvirt::definition::GuestDefinition;
use palisade_libvirt::{
    DomainRef, DomainState, PauseReason, STATUS_FOLDER, SYSTEM_URI, backup_xml, connect_args,
};
use palisade_os::{file, wait};
use serde_json::{Value, json};

use super::LocalBackup;
use crate::job::JobError;
use crate::program::{self, ProgramTimeLimit};
use crate::run::JobRun;

/// libvirt itself gives up after 30 s if another command holds the guest.
const VIRSH_TIMEOUT: Duration = Duration::from_secs(45);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The name of a backup job's socket ends with the number of the process that has begun the job, as in virtnbdbackup's default.
const SOCKET: &str = "virtnbdbackup.";

fn virsh(words: &[&str]) -> Command {
    let mut command = Command::new("virsh");
    command.args(connect_args(SYSTEM_URI)).args(words).env("LC_ALL", "C");
    command
}

fn find_domain(name: &str) -> Result<DomainRef, String> {
    DomainRef::find(&libvirt_name(name), |words| run_virsh(&mut virsh(words)))?
        .ok_or_else(|| format!("libvirt has no guest named {name}"))
}

/// A command of `virsh` about the guest with this name.
pub(super) fn virsh_for(name: &str, words: &[&str]) -> Result<Command, String> {
    Ok(virsh(&find_domain(name)?.command_args(words)))
}

/// Asks libvirt about a guest, also when the run has to end.
fn query_guest(name: &str, words: &[&str]) -> Result<String, String> {
    run_virsh(&mut virsh_for(name, words)?)
}

fn run_virsh(virsh: &mut Command) -> Result<String, String> {
    let answered = program::capture_output(
        virsh,
        ProgramTimeLimit::ForAnswer(VIRSH_TIMEOUT, JobFailureCause::Other),
        &mut || Ok(()),
    );
    let (ended, answer) = answered.map_err(|why| why.to_string())?;
    ended.check_success().map(|()| answer)
}

/// Switches off the guest of a proof that release 0.3.0 has started in the host's libvirt, if it runs.
pub(crate) fn destroy(name: &str) -> Result<(), String> {
    let is_off = || {
        run_virsh(&mut virsh(&["list", "--name"])).is_ok_and(|all| all.lines().all(|one| one.trim() != name))
    };
    query_guest(name, &["destroy"]).map(drop).or_else(|why| if is_off() { Ok(()) } else { Err(why) })
}

/// The socket of the backup job that this process begins. AppArmor and SELinux let QEMU make a socket only in the guest's own folder.
pub(super) fn backup_socket_path(name: &str) -> Result<PathBuf, String> {
    let path = status_file(name);
    let status = fs::read_to_string(&path)
        .map_err(|error| format!("{name} does not run ({}: {error})", path.display()))?;
    let folder =
        backup_xml::socket_folder(&status).ok_or_else(|| format!("{} names no `libDir`", path.display()))?;
    Ok(folder.join(format!("{SOCKET}{}", std::process::id())))
}

/// The images to which running guests write, as far as they lie in these paths.
pub(super) fn live_images(paths: &[PathBuf]) -> Result<Vec<PathBuf>, String> {
    if paths.is_empty()
        || !file::list_names(STATUS_FOLDER.as_ref())?.iter().any(|name| name.ends_with(".xml"))
    {
        return Ok(Vec::new());
    }
    let mut images = Vec::new();
    let running = || run_virsh(&mut virsh(&["list", "--uuid"]));
    for uuid in running()?.split_whitespace() {
        let Some(domain) = DomainRef::by_uuid(uuid) else { continue };
        let xml = match run_virsh(&mut virsh(&domain.command_args(&["dumpxml"]))) {
            Ok(xml) => xml,
            // The guest has ended since it was listed.
            Err(_) if !running()?.contains(uuid) => continue,
            Err(why) => return Err(why),
        };
        let disks = backup_xml::disks_to_save(&xml, export::disk_path)?.0;
        images.extend(disks.into_iter().filter_map(|disk| disk.file.canonicalize().ok()));
    }
    let saved = |image: &PathBuf| {
        paths.iter().find_map(|path| {
            Some(path.iter().chain(image.strip_prefix(path.canonicalize().ok()?).ok()?).collect())
        })
    };
    Ok(images.iter().filter(|image| image.is_file()).filter_map(saved).collect())
}

/// Asks about a running guest. `None`: it does not run.
fn query_running_guest(name: &str, words: &[&str]) -> Result<Option<String>, String> {
    query_guest(name, words).map(Some).or_else(|why| match status_file(name).try_exists() {
        Ok(false) => Ok(None),
        Ok(true) | Err(_) => Err(why),
    })
}

/// The guest as it runs on this host. `None`: it does not.
pub(super) fn running_definition(name: &str) -> Result<Option<GuestDefinition>, String> {
    if !file::exists(&status_file(name))? {
        return Ok(None);
    }
    let xml = query_running_guest(name, &["dumpxml"])?;
    // For a guest that has just ended, libvirt gives the definition for its next start.
    if !file::exists(&status_file(name))? {
        return Ok(None);
    }
    xml.as_deref().map(GuestDefinition::parse).transpose()
}

/// The description of the guest's backup job, if it has one.
fn backup_job_xml(name: &str) -> Result<Option<String>, String> {
    // libvirt's words for `VIR_ERR_NO_DOMAIN_BACKUP`.
    query_running_guest(name, &["backup-dumpxml"])
        .or_else(|why| if why.contains("backup job id not found") { Ok(None) } else { Err(why) })
}

/// Whether this host has the programs for the backups of a guest. `own` is one that only this tool needs, with its package.
pub(super) fn check_programs(backup: &LocalBackup, own: (&str, &str)) -> Result<(), String> {
    let all = [own, ("virsh", "libvirt-clients"), ("qemu-img", "qemu-utils"), ("qemu-nbd", "qemu-utils")];
    if let Some((name, package)) = all.iter().find(|(name, _)| program::find(name).is_none()) {
        return Err(format!("{name} is missing. Install the package {package}"));
    }
    backup.settings.restore_test.as_ref().map_or(Ok(()), |_| scratch::libvirtd_path().map(drop))
}

/// Whether a backup job can begin. The job of a process that has ended is ended first.
pub(super) fn check_no_backup_job(name: &str) -> Result<(), String> {
    end_backup(name)?;
    check_survives(name).map_err(|why| why.to_string())?;
    backup_job_xml(name)?.map_or(Ok(()), |_| {
        Err(format!(
            "another program is making a backup of {name}, and libvirt allows only one. If no such program runs, run `virsh domjobabort {name}`"
        ))
    })
}

/// Before version 9, QEMU closes a client of NBD in the I/O thread of its disk. Since the fix of CVE-2024-7409, that fails an assertion.
fn check_survives(name: &str) -> Result<(), JobError> {
    let query = |command| bitmaps::run_monitor_command(name, command, &json!({}), &JobRun::for_queries());
    if query("query-iothreads")? == json!([])
        || query("query-version")?.pointer("/qemu/major").and_then(Value::as_u64) >= Some(9)
    {
        return Ok(());
    }
    Err(format!(
        "nothing was saved, because a backup can crash a guest with I/O threads before QEMU 9. Restart {name} with a newer QEMU, or without `iothreads` in its definition"
    ).into())
}

/// Undoes all that a backup does to a guest: its frozen file systems, and libvirt's job.
pub(crate) fn thaw_and_end_backup(name: &str) -> Result<(), String> {
    let ended = end_backup(name);
    freeze::thaw(name).and(ended)
}

/// Ends libvirt's backup job, if this process has begun it, or a process that has ended. The backup of another program goes on.
fn end_backup(name: &str) -> Result<(), String> {
    let has_one = || {
        let job = backup_job_xml(name).map_err(|why| format!("{name} may still have a backup job: {why}"))?;
        Ok::<_, String>(
            job.and_then(|job| backup_xml::backup_job_socket(&job)).is_some_and(|one| may_end(&one)),
        )
    };
    if !has_one()? {
        return Ok(());
    }
    // The job may end by itself meanwhile. libvirt ends it when QEMU has confirmed the abort.
    let why = query_guest(name, &["domjobabort"]).err().unwrap_or_default();
    if !wait::until_true(VIRSH_TIMEOUT, POLL_INTERVAL, || has_one() == Ok(false)) {
        return Err(format!("{name} still has a backup job. Run `virsh domjobabort {name}`. {why}"));
    }
    // QEMU pauses a guest whose write has found the scratch file full.
    let is_paused = || {
        let state = query_running_guest(name, &["domstate", "--reason"])?;
        Ok::<_, String>(
            state.and_then(|state| DomainState::from_domstate(&state))
                == Some(DomainState::Paused(PauseReason::StorageFailed)),
        )
    };
    if is_paused()? {
        query_guest(name, &["resume"])?;
        if is_paused()? {
            return Err(format!(
                "{name} is paused, because a write has failed. Check its storage, and run `virsh resume {name}`"
            ));
        }
    }
    Ok(())
}

fn may_end(socket: &str) -> bool {
    let name = socket.rsplit('/').next().unwrap_or(socket);
    let Some(pid) = name.strip_prefix(SOCKET).and_then(|pid| pid.parse::<u32>().ok()) else { return false };
    // A process that has ended has no program, also before its parent has noticed the end.
    pid == std::process::id() || fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default().is_empty()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_backup_job_of_a_running_program_is_never_ended() {
        assert!(may_end(&format!("/var/lib/libvirt/qemu/domain-1-vm/{SOCKET}{}", std::process::id())));
        assert!(may_end(&format!("/var/tmp/{SOCKET}{}", u32::MAX)));
        assert!(!may_end(&format!("{SOCKET}{}", std::os::unix::process::parent_id())));
        assert!(!may_end("/run/another-program.sock"));
    }
}
