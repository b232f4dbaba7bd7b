//! Removes a lab, however its process ends.
//!
//! The names of a lab's directory, cgroup and network namespaces all contain the lab's id. A separate
//! *janitor* process waits until the lab's process exits or drops the lab, and then removes everything with
//! that id.

use std::collections::BTreeMap;
use std::fs;
use std::io::{Read as _, Write as _};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use nix::sys::signal::{SigSet, Signal};

use super::disk;
use super::error::{Context, Result};
use super::network;
use super::power;
use super::shell;
use super::wait;

/// If this environment variable is set, a lab prints the CPU time of its hosts when it is removed.
pub(crate) const REPORT_CPU_TIME_VAR: &str = "PALISADE_TELL_TIME";
/// The prefix of the output line with that CPU time.
pub(crate) const CPU_TIME_PREFIX: &str = "processor time of the hosts in ms: ";
/// The prefix for the names of a lab's cgroup and temporary directory. Network namespaces have no such
/// prefix.
const NAME_PREFIX: &str = "palisade-";
/// How long a child of a killed lab process, such as `ip`, may continue to create resources.
const ORPHAN_GRACE_PERIOD: Duration = Duration::from_millis(500);
/// Sent to the janitor on an orderly shutdown, when no child is still creating resources.
const ORDERLY_SHUTDOWN: &[u8] = b".";
/// Generous: killed processes normally exit within milliseconds.
const KILL_TIMEOUT: Duration = Duration::from_secs(30);

static NEXT_LAB_NUMBER: AtomicU32 = AtomicU32::new(0);
/// The janitors of this process's labs, by lab id. Each reads from a pipe that closes when this process
/// exits.
static JANITORS: Mutex<BTreeMap<String, Child>> = Mutex::new(BTreeMap::new());

/// Returns a new id of the form `lab-PID-N`, and starts a janitor for it. Also removes old labs whose process
/// and janitor were both killed.
///
/// # Errors
/// cgroup2 is not mounted, or the janitor cannot be started.
pub fn allocate_id() -> Result<String> {
    remove_abandoned_labs()?;
    let id = format!("lab-{}-{}", std::process::id(), NEXT_LAB_NUMBER.fetch_add(1, Ordering::Relaxed));
    let lab = shell::own_program()?;
    let mut janitor = Command::new(lab);
    // In its own process group, the janitor survives a Ctrl-C that ends the lab. It must not inherit our
    // output pipes, or their readers would wait for it.
    janitor.args(["janitor", &id]).current_dir("/").process_group(0);
    janitor.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
    let janitor = janitor.spawn().context("starting the lab's janitor")?;
    if let Ok(mut janitors) = JANITORS.lock() {
        janitors.insert(id.clone(), janitor);
    }
    shell::make_dir(&cgroup(&id)?)?;
    Ok(id)
}

/// Tells the janitor to remove a lab now, and waits until it has finished.
pub fn remove_lab(id: &str) {
    if std::env::var_os(REPORT_CPU_TIME_VAR).is_some()
        && let Ok(used) = cgroup(id).and_then(|cgroup| processor_time(&cgroup))
    {
        println!("{CPU_TIME_PREFIX}{}", used.as_millis());
    }
    let janitor = JANITORS.lock().ok().and_then(|mut janitors| janitors.remove(id));
    if let Some(mut janitor) = janitor {
        let _ = janitor.stdin.take().map(|mut pipe| pipe.write_all(ORDERLY_SHUTDOWN));
        let _ = janitor.wait();
    }
}

/// Returns the total CPU time of all processes that have run in a cgroup.
///
/// # Errors
/// The cgroup does not exist.
pub fn processor_time(cgroup: &Path) -> Result<Duration> {
    let counters = shell::read(&cgroup.join("cpu.stat"))?;
    let used_us = counters.lines().find_map(|line| line.strip_prefix("usage_usec ")?.parse().ok());
    used_us.map(Duration::from_micros).context("usage_usec in cpu.stat")
}

/// Runs the janitor: waits until standard input is closed, and then removes the lab.
///
/// # Errors
/// The signals cannot be blocked, or standard input cannot be read.
pub fn run_janitor(id: &str) -> Result<()> {
    // Aborting a test run signals all of its processes. The janitor has to survive that to remove the lab.
    let mut blocked_signals = SigSet::empty();
    [Signal::SIGTERM, Signal::SIGHUP, Signal::SIGINT]
        .into_iter()
        .for_each(|signal| blocked_signals.add(signal));
    blocked_signals.thread_block().context("the signals of the lab's janitor")?;
    let mut message = Vec::new();
    let read_result = std::io::stdin().read_to_end(&mut message);
    remove(id);
    let has_leftovers = || directory(id).exists() || !network::namespaces(id).is_empty();
    while message != ORDERLY_SHUTDOWN
        && wait::poll_quickly(Instant::now() + ORPHAN_GRACE_PERIOD, has_leftovers)
    {
        remove(id);
    }
    read_result.map(drop).context("standard input")
}

/// Returns the path of a lab's directory.
#[must_use]
pub fn directory(id: &str) -> PathBuf {
    std::env::temp_dir().join(format!("{NAME_PREFIX}{id}"))
}

/// Returns the path of a lab's cgroup, which contains the cgroups of its hosts and services.
///
/// # Errors
/// cgroup2 is not mounted.
pub fn cgroup(id: &str) -> Result<PathBuf> {
    Ok(power::cgroup2_mount()?.join(format!("{NAME_PREFIX}{id}")))
}

/// Kills a lab's processes, and then removes its cgroups, namespaces, mounts and files.
fn remove(id: &str) {
    let hosts = power::child_cgroups(&directory(id).join("hosts"));
    // A process that is blocked on a frozen file system cannot be killed, so thaw the disks first.
    hosts.iter().for_each(|host| disk::resume(host));
    if let Ok(cgroup) = cgroup(id) {
        let _ = fs::write(cgroup.join("cgroup.kill"), "1");
        wait::poll_quickly(Instant::now() + KILL_TIMEOUT, || {
            // The file is missing if an earlier attempt has already removed the cgroup.
            fs::read_to_string(cgroup.join("cgroup.events"))
                .map_or(true, |events| events.contains("populated 0"))
        });
        remove_cgroup(&cgroup);
    }
    let _ = network::remove(id);
    hosts.iter().for_each(|host| disk::unmount(host));
    disk::unmount_backup_share(&directory(id));
    let _ = fs::remove_dir_all(directory(id));
}

/// Removes a cgroup and its descendants, which must have no processes left.
pub(super) fn remove_cgroup(cgroup: &Path) {
    for child in power::child_cgroups(cgroup) {
        remove_cgroup(&child);
    }
    let _ = fs::remove_dir(cgroup);
}

/// Removes the labs whose process no longer exists.
fn remove_abandoned_labs() -> Result<()> {
    for cgroup_path in power::child_cgroups(&power::cgroup2_mount()?) {
        let name = cgroup_path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        let Some(id) = name.strip_prefix(NAME_PREFIX).filter(|id| id.starts_with("lab-")) else { continue };
        let owner: Option<u32> = id.split('-').nth(1).and_then(|pid| pid.parse().ok());
        if owner.is_some_and(|pid| !Path::new(&format!("/proc/{pid}")).exists()) {
            remove(id);
        }
    }
    Ok(())
}
