//! Finds the processes of a job's run on this host. It never names a process of another installation: a host also sees the processes of its
//! containers, which may have their own.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;

use palisade_os::file::ReadError;
use palisade_os::host::{self, read_process_file};
use palisade_os::systemd;

use crate::notes::NoteHead;

/// The variable that all programs of a run have.
pub const MARKER_VARIABLE: &str = "PALISADE_JOB";
const STATE: &str = "/var/lib/palisade";

/// The value of [`MARKER_VARIABLE`], which names the run and this installation.
#[must_use]
pub fn marker_value(run: &str) -> String {
    let (device, inode) = fs::metadata(STATE).map(|state| (state.dev(), state.ino())).unwrap_or_default();
    format!("{run}@{device}:{inode}")
}

/// Whether each run is a unit of systemd.
#[must_use]
pub fn uses_systemd_units() -> bool {
    systemd::is_booted()
}

/// The unit of a job's runs, whose log tells more.
#[must_use]
pub fn unit_name(job: &str) -> String {
    // A running virtual machine depends on this job, so its unit does not stop with the others.
    if let Some(backup) = job.strip_prefix(crate::live_restore::JOB_PREFIX) {
        return format!("palisade-live-restore@{backup}.service");
    }
    match job.strip_prefix(NoteHead::PLAN_PREFIX) {
        // The programs of a plan may do all that an operator may.
        Some(plan) => format!("palisade-plan@{plan}.service"),
        None => format!("palisade-job@{job}.service"),
    }
}

/// The living processes with the mark of this run, except the caller.
///
/// # Errors
/// /proc cannot be read.
pub fn marked_pids(run: &str) -> io::Result<Vec<i32>> {
    let mark = format!("{MARKER_VARIABLE}={}", marker_value(run));
    others(|pid| Ok(read_process_file(pid, "environ")?.split('\0').any(|variable| variable == mark)))
}

/// The living processes of a run that the scheduler has started, except the caller. Under systemd, the unit tells them apart, because the
/// agent may not read the variables of a process that has more rights.
///
/// # Errors
/// /proc cannot be read.
pub fn job_pids(job: &str) -> io::Result<Vec<i32>> {
    if !uses_systemd_units() {
        return marked_pids(job);
    }
    let unit = unit_name(job);
    others(|pid| {
        Ok(is_in_unit(&read_process_file(pid, "cgroup")?, &unit)
            && is_alive_here(&read_process_file(pid, "status")?))
    })
}

fn others(is_wanted: impl Fn(i32) -> Result<bool, ReadError>) -> io::Result<Vec<i32>> {
    let mut found = Vec::new();
    for pid in host::process_ids()? {
        if pid.cast_unsigned() != std::process::id() && is_wanted(pid)? {
            found.push(pid);
        }
    }
    Ok(found)
}

/// By /proc/PID/cgroup.
fn is_in_unit(cgroups: &str, unit: &str) -> bool {
    cgroups.split(['/', '\n']).any(|name| name == unit)
}

/// By /proc/PID/status: the process has a thread that has not ended, and is not in a container of this host.
fn is_alive_here(status: &str) -> bool {
    let field = |name| status.lines().find_map(|line| line.strip_prefix(name)).unwrap_or_default().trim();
    let has_ended = field("State:").starts_with(['Z', 'X']) && matches!(field("Threads:"), "0" | "1");
    !status.is_empty() && !has_ended && field("NSpid:").split_whitespace().count() <= 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_living_processes_of_the_unit_on_this_host_count() {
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
            assert_eq!(is_alive_here(status), expected, "{status}");
        }
    }
}
