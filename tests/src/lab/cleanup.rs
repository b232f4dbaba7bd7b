//! What a lab leaves behind: nothing, however its process ends. Everything carries the lab's id, and a process beside it, its janitor,
//! waits for the end of the lab's process and removes what carries that id.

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

/// With this variable set, a lab prints the processor time of its hosts when it ends.
pub(crate) const REPORT_CPU_TIME_VAR: &str = "PALISADE_TELL_TIME";
/// Begins that line.
pub(crate) const CPU_TIME_PREFIX: &str = "processor time of the hosts in ms: ";
/// Prefix of the cgroup and of the directory in the temporary directory; namespaces use the id alone.
const PREFIX: &str = "palisade-";
/// A program that a lab had just started when its process was killed (`ip`, say) is done within this time.
const AFTERMATH: Duration = Duration::from_millis(500);
/// What the janitor reads when the lab's process waits for it: nothing of the lab is under way.
const IN_ORDER: &[u8] = b".";
/// A killed lab is gone within milliseconds.
const KILL_LIMIT: Duration = Duration::from_secs(30);

static COUNT: AtomicU32 = AtomicU32::new(0);
/// The janitors of this process's labs. Each reads a pipe that ends with this process.
static JANITORS: Mutex<BTreeMap<String, Child>> = Mutex::new(BTreeMap::new());

/// A fresh id, `lab-PID-N`, and a janitor for it. Also removes labs whose process and janitor were both killed.
///
/// # Errors
/// There is no cgroup2, or the janitor cannot be started.
pub fn allocate_id() -> Result<String> {
    sweep()?;
    let id = format!("lab-{}-{}", std::process::id(), COUNT.fetch_add(1, Ordering::Relaxed));
    let lab = shell::own_program()?;
    let mut janitor = Command::new(lab);
    // A group of its own: an interrupt at the terminal ends the lab, and not its janitor. It keeps no output open.
    janitor.args(["janitor", &id]).current_dir("/").process_group(0);
    janitor.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
    let janitor = janitor.spawn().context("starting the lab's janitor")?;
    if let Ok(mut janitors) = JANITORS.lock() {
        janitors.insert(id.clone(), janitor);
    }
    shell::make_dir(&cgroup(&id)?)?;
    Ok(id)
}

/// Has the janitor remove a lab now, and waits until it has.
pub fn remove_lab(id: &str) {
    if std::env::var_os(REPORT_CPU_TIME_VAR).is_some()
        && let Ok(used) = cgroup(id).and_then(|cgroup| processor_time(&cgroup))
    {
        println!("{CPU_TIME_PREFIX}{}", used.as_millis());
    }
    let janitor = JANITORS.lock().ok().and_then(|mut janitors| janitors.remove(id));
    if let Some(mut janitor) = janitor {
        let _ = janitor.stdin.take().map(|mut pipe| pipe.write_all(IN_ORDER));
        let _ = janitor.wait();
    }
}

/// The processor time of all processes that have been in a cgroup.
///
/// # Errors
/// The cgroup does not exist.
pub fn processor_time(cgroup: &Path) -> Result<Duration> {
    let counters = shell::read(&cgroup.join("cpu.stat"))?;
    let used_us = counters.lines().find_map(|line| line.strip_prefix("usage_usec ")?.parse().ok());
    used_us.map(Duration::from_micros).context("usage_usec in cpu.stat")
}

/// The janitor's whole life: waits until the other end of its standard input is closed, then removes the lab.
///
/// # Errors
/// Its standard input cannot be read.
pub fn run_janitor(id: &str) -> Result<()> {
    // A test run that is ended ends all its processes. This one still has to remove the lab then.
    let mut survived = SigSet::empty();
    [Signal::SIGTERM, Signal::SIGHUP, Signal::SIGINT].into_iter().for_each(|signal| survived.add(signal));
    survived.thread_block().context("the signals of the lab's janitor")?;
    let mut said = Vec::new();
    let read = std::io::stdin().read_to_end(&mut said);
    remove(id);
    let is_there = || directory(id).exists() || !network::namespaces(id).is_empty();
    while said != IN_ORDER && wait::poll_quickly(Instant::now() + AFTERMATH, is_there) {
        remove(id);
    }
    read.map(drop).context("standard input")
}

/// A lab's directory.
#[must_use]
pub fn directory(id: &str) -> PathBuf {
    std::env::temp_dir().join(format!("{PREFIX}{id}"))
}

/// A lab's cgroup; hosts and services are below it.
///
/// # Errors
/// There is no cgroup2.
pub fn cgroup(id: &str) -> Result<PathBuf> {
    Ok(power::cgroup2_mount()?.join(format!("{PREFIX}{id}")))
}

/// Removes a lab: kills what runs in it, then its namespaces, mounts, cgroups and files.
fn remove(id: &str) {
    let hosts = power::child_cgroups(&directory(id).join("hosts"));
    // What waits for a disk that hangs cannot even be killed.
    hosts.iter().for_each(|host| disk::resume(host));
    if let Ok(cgroup) = cgroup(id) {
        let _ = fs::write(cgroup.join("cgroup.kill"), "1");
        wait::poll_quickly(Instant::now() + KILL_LIMIT, || {
            // Gone, if an earlier try got that far.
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

/// Removes a cgroup in which nothing runs, with all below it.
pub(super) fn remove_cgroup(cgroup: &Path) {
    for below in power::child_cgroups(cgroup) {
        remove_cgroup(&below);
    }
    let _ = fs::remove_dir(cgroup);
}

/// Removes labs whose process is gone.
fn sweep() -> Result<()> {
    for left in power::child_cgroups(&power::cgroup2_mount()?) {
        let name = left.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        let Some(id) = name.strip_prefix(PREFIX).filter(|id| id.starts_with("lab-")) else { continue };
        let owner: Option<u32> = id.split('-').nth(1).and_then(|pid| pid.parse().ok());
        if owner.is_some_and(|pid| !Path::new(&format!("/proc/{pid}")).exists()) {
            remove(id);
        }
    }
    Ok(())
}
