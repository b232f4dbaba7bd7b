//! Finds the processes that belong to a running job on this host.
//!
//! A host also sees the processes of its containers, which may run their own installation of Palisade. Those
//! processes are never returned.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;

use palisade_os::file::ReadError;
use palisade_os::host::{self, read_process_file};
use palisade_os::systemd;

use crate::notes::NoteHead;

/// The environment variable that marks every process of a job.
pub const MARKER_VARIABLE: &str = "PALISADE_JOB";
const STATE_FOLDER: &str = "/var/lib/palisade";

/// Returns the value of [`MARKER_VARIABLE`] for a job. The device and inode of the state folder distinguish
/// this installation from one in a container.
#[must_use]
pub fn marker_value(job: &str) -> String {
    let (device, inode) =
        fs::metadata(STATE_FOLDER).map(|state| (state.dev(), state.ino())).unwrap_or_default();
    format!("{job}@{device}:{inode}")
}

/// Whether jobs run as systemd units.
#[must_use]
pub fn uses_systemd_units() -> bool {
    systemd::is_booted()
}

/// Returns the name of the systemd unit in which a job runs.
#[must_use]
pub fn unit_name(job: &str) -> String {
    // In a live restore, a running virtual machine reads its disks through the job. The job therefore has its
    // own unit, which does not stop with the other jobs.
    if let Some(backup) = job.strip_prefix(crate::live_restore::JOB_PREFIX) {
        return format!("palisade-live-restore@{backup}.service");
    }
    match job.strip_prefix(NoteHead::PLAN_PREFIX) {
        // Plans (automated runbooks) have their own unit, because the programs that they run need the same
        // privileges as an operator.
        Some(plan) => format!("palisade-plan@{plan}.service"),
        None => format!("palisade-job@{job}.service"),
    }
}

/// Returns the live processes that carry the job's marker, except for the calling process.
///
/// # Errors
/// Fails if /proc cannot be read.
pub fn marked_pids(job: &str) -> io::Result<Vec<i32>> {
    let marker = format!("{MARKER_VARIABLE}={}", marker_value(job));
    find_other_processes(|pid| {
        Ok(read_process_file(pid, "environ")?.split('\0').any(|variable| variable == marker))
    })
}

/// Returns the live processes of a job that the scheduler has started, except for the calling process.
///
/// Under systemd, they are found by their unit, because the agent may not read the environment of a process
/// with more privileges.
///
/// # Errors
/// Fails if /proc cannot be read.
pub fn job_pids(job: &str) -> io::Result<Vec<i32>> {
    if !uses_systemd_units() {
        return marked_pids(job);
    }
    let unit = unit_name(job);
    find_other_processes(|pid| {
        Ok(is_in_unit(&read_process_file(pid, "cgroup")?, &unit)
            && is_alive_outside_containers(&read_process_file(pid, "status")?))
    })
}

fn find_other_processes(predicate: impl Fn(i32) -> Result<bool, ReadError>) -> io::Result<Vec<i32>> {
    let mut pids = Vec::new();
    for pid in host::process_ids()? {
        if pid.cast_unsigned() != std::process::id() && predicate(pid)? {
            pids.push(pid);
        }
    }
    Ok(pids)
}

/// Whether the content of /proc/PID/cgroup places a process in `unit`.
fn is_in_unit(cgroups: &str, unit: &str) -> bool {
    cgroups.split(['/', '\n']).any(|name| name == unit)
}

/// Whether the content of /proc/PID/status shows a process that has a live thread and is not in a container.
fn is_alive_outside_containers(status: &str) -> bool {
    let field = |name| status.lines().find_map(|line| line.strip_prefix(name)).unwrap_or_default().trim();
    let has_ended = field("State:").starts_with(['Z', 'X']) && matches!(field("Threads:"), "0" | "1");
    !status.is_empty() && !has_ended && field("NSpid:").split_whitespace().count() <= 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_live_processes_in_the_unit_and_outside_containers_match() {
        let slice = "/system.slice/system-palisade\\x2dplan.slice";
        for (cgroups, expected) in [
            (format!("0::{slice}/palisade-plan@move.service\n"), true),
            (format!("1:name=systemd:{slice}/palisade-plan@move.service/own\n0::/\n"), true),
            (format!("0::{slice}/palisade-plan@move-back.service\n"), false),
            ("0::/system.slice/palisade.service\n".to_owned(), false),
        ] {
            assert_eq!(is_in_unit(&cgroups, &unit_name("plan-move")), expected, "{cgroups}");
        }
        for (status, expected) in [
            ("State:\tD (disk sleep)\nNSpid:\t70\nThreads:\t1\n", true),
            ("State:\tZ (zombie)\nNSpid:\t70\nThreads:\t2\n", true),
            ("State:\tZ (zombie)\nNSpid:\t70\nThreads:\t1\n", false),
            ("State:\tS (sleeping)\nNSpid:\t70\t5\nThreads:\t1\n", false),
            ("", false),
        ] {
            assert_eq!(is_alive_outside_containers(status), expected, "{status}");
        }
    }
}
