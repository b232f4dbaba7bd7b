//! Support for backing up and restoring libvirt guests (virtual machines), shared by all backup tools.
//!
//! This file runs `virsh` and manages libvirt's *backup job*, during which QEMU serves a point-in-time view
//! of the guest's disks on a socket. libvirt allows one such job per guest, and the job outlives the process
//! that began it. Abandoned jobs therefore have to be recognized and ended.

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
    DomainRef, DomainState, PauseReason, STATUS_FOLDER, SYSTEM_URI, VirshRefusal, backup_xml, connect_args,
};
use palisade_os::{file, wait};
use serde_json::{Value, json};

use super::LocalBackup;
use crate::job::JobError;
use crate::program::{self, ProgramTimeLimit};
use crate::run::JobRun;

/// The time limit for a `virsh` command. This is longer than the 30 s that libvirt waits if another command
/// has locked the guest.
const VIRSH_TIMEOUT: Duration = Duration::from_secs(45);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The socket of a backup job is named with this prefix and the pid of the process that began the job.
/// virtnbdbackup uses the same scheme by default.
const SOCKET_PREFIX: &str = "virtnbdbackup.";
/// The first major version of QEMU that can safely back up a guest with I/O threads.
const QEMU_MAJOR_WITH_SAFE_IO_THREADS: u64 = 9;

fn virsh(arguments: &[&str]) -> Command {
    let mut command = Command::new("virsh");
    command.args(connect_args(SYSTEM_URI)).args(arguments).env("LC_ALL", "C");
    command
}

fn find_domain(name: &str) -> Result<DomainRef, String> {
    DomainRef::find(&libvirt_name(name), |arguments| run_virsh(&mut virsh(arguments)))?
        .ok_or_else(|| format!("libvirt has no VM named {name}"))
}

/// Builds a `virsh` command for the guest with the given name.
pub(super) fn virsh_for(name: &str, arguments: &[&str]) -> Result<Command, String> {
    Ok(virsh(&find_domain(name)?.command_args(arguments)))
}

/// Runs `virsh` for a guest and returns its output. This cannot be cancelled, so it also works during
/// cleanup.
fn query_guest(name: &str, arguments: &[&str]) -> Result<String, String> {
    run_virsh(&mut virsh_for(name, arguments)?)
}

fn run_virsh(virsh: &mut Command) -> Result<String, String> {
    let result = program::capture_output(
        virsh,
        ProgramTimeLimit::ForAnswer(VIRSH_TIMEOUT, JobFailureCause::Other),
        &mut || Ok(()),
    );
    let (exit, answer) = result.map_err(|error| error.to_string())?;
    exit.check_success().map(|()| answer)
}

/// Powers off a guest that a restore test of release 0.3.0 has left running in the host's libvirt.
pub(crate) fn destroy(name: &str) -> Result<(), String> {
    let is_off = || {
        run_virsh(&mut virsh(&["list", "--name"]))
            .is_ok_and(|names| names.lines().all(|line| line.trim() != name))
    };
    match query_guest(name, &["destroy"]) {
        Err(error) if !is_off() => Err(error),
        Ok(_) | Err(_) => Ok(()),
    }
}

/// Returns the socket path for a backup job of this process. AppArmor and SELinux allow QEMU to create a
/// socket only in the guest's own folder.
pub(super) fn backup_socket_path(name: &str) -> Result<PathBuf, String> {
    let path = status_file(name);
    let status = fs::read_to_string(&path)
        .map_err(|error| format!("{name} is not running ({}: {error})", path.display()))?;
    let folder = backup_xml::socket_folder(&status)
        .ok_or_else(|| format!("{} does not contain `libDir`", path.display()))?;
    Ok(folder.join(format!("{SOCKET_PREFIX}{}", std::process::id())))
}

/// Returns the disk images below `paths` that running guests write to.
pub(super) fn live_images(paths: &[PathBuf]) -> Result<Vec<PathBuf>, String> {
    if paths.is_empty()
        || !file::list_names(STATUS_FOLDER.as_ref())?.iter().any(|name| name.ends_with(".xml"))
    {
        return Ok(Vec::new());
    }

    let mut images = Vec::new();
    let list_running = || run_virsh(&mut virsh(&["list", "--uuid"]));
    for uuid in list_running()?.split_whitespace() {
        let Some(domain) = DomainRef::by_uuid(uuid) else { continue };
        let xml = match run_virsh(&mut virsh(&domain.command_args(&["dumpxml"]))) {
            Ok(xml) => xml,
            // The guest has stopped since it was listed.
            Err(_) if !list_running()?.contains(uuid) => continue,
            Err(error) => return Err(error),
        };
        let disks = backup_xml::disks_to_save(&xml, export::disk_path)?.0;
        images.extend(disks.into_iter().filter_map(|disk| disk.file.canonicalize().ok()));
    }

    // `paths` may contain symbolic links. Each image is returned under the path that it has in the backup.
    let path_in_backup = |image: &PathBuf| {
        paths.iter().find_map(|path| {
            let relative = image.strip_prefix(path.canonicalize().ok()?).ok()?;
            Some(path.iter().chain(relative).collect())
        })
    };
    Ok(images.iter().filter(|image| image.is_file()).filter_map(path_in_backup).collect())
}

/// Like [`query_guest`], but returns `None` if the command fails because the guest is not running.
fn query_running_guest(name: &str, arguments: &[&str]) -> Result<Option<String>, String> {
    query_guest(name, arguments).map(Some).or_else(|error| match status_file(name).try_exists() {
        Ok(false) => Ok(None),
        Ok(true) | Err(_) => Err(error),
    })
}

/// Returns the definition with which the guest runs on this host, or `None` if it is not running.
pub(super) fn running_definition(name: &str) -> Result<Option<GuestDefinition>, String> {
    if !file::exists(&status_file(name))? {
        return Ok(None);
    }
    let xml = query_running_guest(name, &["dumpxml"])?;
    // If the guest has just stopped, libvirt has returned the definition for its next start instead.
    if !file::exists(&status_file(name))? {
        return Ok(None);
    }
    xml.as_deref().map(GuestDefinition::parse).transpose()
}

/// Returns the XML description of the guest's backup job, if there is one.
fn backup_job_xml(name: &str) -> Result<Option<String>, String> {
    match query_running_guest(name, &["backup-dumpxml"]) {
        Err(error) if VirshRefusal::NoBackupJob.is_reported_in(&error) => Ok(None),
        result => result,
    }
}

/// Checks that the programs for guest backups are installed. `tool_program` is the name and package of an
/// additional program that the backup tool needs.
pub(super) fn check_programs(backup: &LocalBackup, tool_program: (&str, &str)) -> Result<(), String> {
    let programs =
        [tool_program, ("virsh", "libvirt-clients"), ("qemu-img", "qemu-utils"), ("qemu-nbd", "qemu-utils")];
    if let Some((name, package)) = programs.iter().find(|(name, _)| program::find(name).is_none()) {
        return Err(format!("{name} is missing. Install the package {package}"));
    }
    if backup.settings.restore_test.is_some() {
        scratch::libvirtd_path()?;
    }
    Ok(())
}

/// Checks that a backup job can begin, after ending any abandoned one.
pub(super) fn check_no_backup_job(name: &str) -> Result<(), String> {
    end_backup(name)?;
    check_backup_cannot_crash_guest(name).map_err(|error| error.to_string())?;
    if backup_job_xml(name)?.is_some() {
        return Err(format!(
            "another program is making a backup of {name}, and libvirt allows only one. If no such program is running, run `virsh domjobabort {name}`"
        ));
    }
    Ok(())
}

/// Fails if the guest has I/O threads and runs on a QEMU older than version 9. Such a QEMU closes an NBD
/// client in the I/O thread of its disk. Since the fix for CVE-2024-7409, that fails an assertion and crashes
/// the guest.
fn check_backup_cannot_crash_guest(name: &str) -> Result<(), JobError> {
    let query = |command| bitmaps::run_monitor_command(name, command, &json!({}), &JobRun::for_queries());
    if query("query-iothreads")? == json!([])
        || query("query-version")?.pointer("/qemu/major").and_then(Value::as_u64)
            >= Some(QEMU_MAJOR_WITH_SAFE_IO_THREADS)
    {
        return Ok(());
    }
    Err(format!(
        "nothing was saved, because a backup can crash a VM with I/O threads before QEMU 9. Restart {name} with a newer QEMU, or without `iothreads` in its definition"
    ).into())
}

/// Cleans up after a backup: ends libvirt's backup job and thaws the guest's file systems.
pub(crate) fn thaw_and_end_backup(name: &str) -> Result<(), String> {
    let end_result = end_backup(name);
    freeze::thaw(name).and(end_result)
}

/// Ends libvirt's backup job if it was begun by this process or by one that has exited. The job of another
/// running program is left alone.
fn end_backup(name: &str) -> Result<(), String> {
    let has_job_to_end = || {
        let job =
            backup_job_xml(name).map_err(|error| format!("{name} may still have a backup job: {error}"))?;
        let socket = job.and_then(|job| backup_xml::backup_job_socket(&job));
        Ok::<_, String>(socket.is_some_and(|socket| is_own_or_abandoned_job(&socket)))
    };
    if !has_job_to_end()? {
        return Ok(());
    }

    // The abort fails if the job has just ended by itself, so what matters is whether the job disappears.
    // libvirt removes the job once QEMU has confirmed the abort.
    let error = query_guest(name, &["domjobabort"]).err().unwrap_or_default();
    if !wait::until_true(VIRSH_TIMEOUT, POLL_INTERVAL, || has_job_to_end() == Ok(false)) {
        return Err(format!("{name} still has a backup job. Run `virsh domjobabort {name}`. {error}"));
    }

    // QEMU pauses the guest if a write fails because the backup's scratch file has run out of space.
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
                "{name} is paused, because a write failed. Check its storage, and run `virsh resume {name}`"
            ));
        }
    }
    Ok(())
}

fn is_own_or_abandoned_job(socket: &str) -> bool {
    let name = socket.rsplit('/').next().unwrap_or(socket);
    let Some(pid) = name.strip_prefix(SOCKET_PREFIX).and_then(|pid| pid.parse::<u32>().ok()) else {
        return false;
    };
    // The command line of an exited process is empty even while the process is still a zombie.
    pid == std::process::id() || fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default().is_empty()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_backup_job_of_a_running_program_is_never_ended() {
        assert!(is_own_or_abandoned_job(&format!(
            "/var/lib/libvirt/qemu/domain-1-vm/{SOCKET_PREFIX}{}",
            std::process::id()
        )));
        assert!(is_own_or_abandoned_job(&format!("/var/tmp/{SOCKET_PREFIX}{}", u32::MAX)));
        assert!(!is_own_or_abandoned_job(&format!("{SOCKET_PREFIX}{}", std::os::unix::process::parent_id())));
        assert!(!is_own_or_abandoned_job("/run/another-program.sock"));
    }
}
