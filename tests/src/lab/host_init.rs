//! Inside a host: its first process. It lays out the host's own view of the machine, then keeps the agent running.
//!
//! What differs from machine to machine (boot id, DMI UUID, /run, /etc/palisade, /var/lib/palisade) is mounted over, so
//! that the agent reads it where it reads it on a real host; the agent has no option for any of it.

use std::fs;
use std::os::fd::AsFd;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use nix::mount::{MsFlags, mount};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::{Pid, sethostname};

use super::error::{Context, LabError, Result};
use super::power::LabMachine;
use super::{postgres, shell};

/// As `RestartSec=` in the shipped unit: how long after a crash the agent starts again.
const RESTART_AFTER: Duration = Duration::from_millis(100);

/// As systemd sets it for a service.
const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Where the hosts' fence agent finds the namespace of the bridges.
pub(super) const SWITCH_NETNS_PATH: &str = "/mnt/switch";

/// Where workloads find the directory that all hosts share.
pub const SHARED_DIR: &str = "/srv";

/// Exists when the host has its own folders. Before that, a command would change the folders of this machine.
pub(super) const READY_MARKER: &str = "/run/lab-laid-out";

/// Runs as process 1 of a host, until the power goes.
///
/// # Errors
/// The host could not be laid out.
pub fn main(dir: &Path) -> Result<()> {
    let machine = LabMachine::load(dir)?;
    let signals: SigSet = [Signal::SIGCHLD, Signal::SIGUSR1].into_iter().collect();
    lay_out(&machine, &signals)?;
    for script in &machine.boot_scripts {
        run_at_boot(&machine, script)?;
    }
    if machine.jobs {
        keep_jobs_running(&machine)?;
    }
    supervise(&machine, &signals)
}

/// Its output goes to the host's console.
fn run_at_boot(machine: &LabMachine, script: &str) -> Result<()> {
    let mut shell = Command::new("sh");
    shell.arg(Path::new(env!("CARGO_MANIFEST_DIR")).join(script)).current_dir("/").env_clear();
    shell.env("PATH", format!("{}:{PATH}", machine.dir.display())).env("PG", postgres::version());
    let status = shell.status().context(script)?;
    if status.success() { Ok(()) } else { Err(LabError::new(format!("{script}: {status}"))) }
}

/// As the shipped unit does. [`supervise`] reaps the shell.
fn keep_jobs_running(machine: &LabMachine) -> Result<()> {
    let again = "while :; do \"$0/palisade-jobs\" >>\"$0/jobs.log\" 2>&1; sleep 1; done";
    let mut shell = Command::new("sh");
    shell.args(["-c", again]).arg(&machine.dir).stdin(Stdio::null()).process_group(0);
    shell.env_clear().env("PATH", PATH).current_dir("/").spawn().map(drop).context("starting palisade-jobs")
}

fn lay_out(machine: &LabMachine, signals: &SigSet) -> Result<()> {
    let dir = &machine.dir;
    fresh("proc", "/proc", None)?;
    bind(&dir.join("boot_id"), "/proc/sys/kernel/random/boot_id")?;
    // A kernel may have no sysrq; where it has, a host that reboots itself must not reboot the lab.
    if Path::new("/proc/sysrq-trigger").exists() {
        bind(&dir.join("sysrq"), "/proc/sysrq-trigger")?;
    }
    // Nor does it speak in the log of this machine's kernel.
    bind(&dir.join("kmsg"), "/dev/kmsg")?;
    fresh("tmpfs", "/sys/class", None)?;
    shell::make_dir(Path::new("/sys/class/dmi/id"))?;
    let uuid = shell::read(&dir.join("product_uuid"))?;
    shell::write(Path::new("/sys/class/dmi/id/product_uuid"), &uuid, 0o400)?;
    // Mount points that this machine need not have: made in an overlay, never on its disk.
    fresh("tmpfs", "/mnt", None)?;
    // A host with a database can upgrade its programs.
    let programs = postgres::install_dir(&postgres::version());
    let programs = programs.to_str().filter(|_| !machine.folders.is_empty() && programs.exists());
    let programs = programs.map(|place| (place, "postgres"));
    for (place, name) in [("/etc", "etc"), ("/var/lib", "var")].into_iter().chain(programs) {
        let (upper, work) = (format!("/mnt/{name}/upper"), format!("/mnt/{name}/work"));
        shell::make_dir(Path::new(&upper))?;
        shell::make_dir(Path::new(&work))?;
        fresh("overlay", place, Some(&format!("lowerdir={place},upperdir={upper},workdir={work}")))?;
    }
    for (inner, outer) in [("/etc/palisade", dir.join("etc")), ("/var/lib/palisade", dir.join("var"))] {
        shell::make_dir(Path::new(inner))?;
        bind(&outer, inner)?;
    }
    for folder in &machine.folders {
        let own = dir.join("var/folders").join(folder.trim_start_matches('/'));
        shell::make_dir(&own)?;
        bind(&own, folder)?;
    }
    // The share for backups may be mounted inside.
    mount(
        Some(&machine.shared_dir),
        SHARED_DIR,
        None::<&str>,
        MsFlags::MS_BIND | MsFlags::MS_REC,
        None::<&str>,
    )
    .context("binding the shared directory")?;
    // The switch is reached past the host's own wires.
    shell::write(Path::new(SWITCH_NETNS_PATH), "", 0o600)?;
    bind(&Path::new("/run/netns").join(&machine.switch_netns), SWITCH_NETNS_PATH)?;
    fresh("tmpfs", "/run", Some("mode=755"))?;
    if !machine.folders.is_empty() {
        // As at each boot, the folders of Debian's packages.
        shell::run("systemd-tmpfiles", &["--create", "--prefix=/run/postgresql"])?;
    }
    if machine.watchdog {
        // Its thread must not take the signals that `supervise` waits for.
        signals.thread_block().context("blocking signals")?;
        super::watchdog::plug_in(machine)?;
        signals.thread_unblock().context("unblocking signals")?;
    }
    sethostname(&machine.name).context("host name")?;
    shell::write(Path::new(READY_MARKER), "", 0o444)
}

fn fresh(kind: &str, place: &str, data: Option<&str>) -> Result<()> {
    mount(Some(kind), place, Some(kind), MsFlags::empty(), data)
        .context(format!("mounting {kind} on {place}"))
}

fn bind(outer: &Path, inner: &str) -> Result<()> {
    mount(Some(outer), inner, None::<&str>, MsFlags::MS_BIND, None::<&str>)
        .context(format!("binding {} to {inner}", outer.display()))
}

/// Keeps the agent running, as systemd's `Restart=always` does, and reaps what has no parent any more.
///
/// The file `want` says `run` or `stop` (what `systemctl start` and `systemctl stop` would have said); SIGUSR1 makes it read again.
fn supervise(machine: &LabMachine, signals: &SigSet) -> Result<()> {
    signals.thread_block().context("blocking signals")?;
    let fd =
        SignalFd::with_flags(signals, SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK).context("signalfd")?;
    let mut agent = start_if_wanted(machine, signals)?;
    loop {
        let timeout = if agent.is_none() && wanted(machine) {
            PollTimeout::try_from(RESTART_AFTER).unwrap_or(PollTimeout::NONE)
        } else {
            PollTimeout::NONE
        };
        let rang = poll(&mut [PollFd::new(fd.as_fd(), PollFlags::POLLIN)], timeout)
            .context("waiting for signals")?;
        while fd.read_signal().context("reading signals")?.is_some() {}
        // Also after a timeout: a death during the start of the agent has rung nowhere.
        while let Some(pid) = reap() {
            if agent
                .as_ref()
                .is_some_and(|child| i32::try_from(child.id()).is_ok_and(|id| id == pid.as_raw()))
            {
                agent = None;
            }
        }
        if agent.is_none() && rang == 0 {
            agent = start_if_wanted(machine, signals)?;
        }
    }
}

fn reap() -> Option<Pid> {
    match waitpid(Pid::from_raw(-1), Some(WaitPidFlag::WNOHANG)) {
        Ok(WaitStatus::Exited(pid, _) | WaitStatus::Signaled(pid, _, _)) => Some(pid),
        Ok(_) | Err(_) => None,
    }
}

fn wanted(machine: &LabMachine) -> bool {
    fs::read_to_string(machine.dir.join("want")).is_ok_and(|want| want.trim() == "run")
}

fn start_if_wanted(machine: &LabMachine, ours: &SigSet) -> Result<Option<Child>> {
    if !wanted(machine) {
        return Ok(None);
    }
    let log = fs::OpenOptions::new().create(true).append(true).open(machine.dir.join("agent.log"));
    let log = log.context("agent.log")?;
    let join = format!(
        "echo 0 > {}/cgroup.procs && exec {} agent",
        machine.cgroup.join("agent").display(),
        machine.dir.join("palisade").display()
    );
    let mut shell = Command::new("sh");
    shell.args(["-c", &join]).stdin(Stdio::null());
    shell.stdout(log.try_clone().context("agent.log")?).stderr(log).process_group(0);
    shell.env_clear().env("PATH", PATH);
    shell.env("RUST_BACKTRACE", "1").current_dir("/");
    if let Some(clock) = &machine.clock_offset {
        // The hosts share one kernel, and so one clock; only what the wall clock says is faked.
        let library = format!("/usr/lib/{}-linux-gnu/faketime/libfaketimeMT.so.1", std::env::consts::ARCH);
        shell.env("LD_PRELOAD", library).env("FAKETIME", clock).env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
    }
    // The agent begins with no signal blocked, whatever the lab and this process wait for.
    SigSet::empty().thread_set_mask().context("signal mask")?;
    let agent = shell.spawn().context("starting the agent");
    ours.thread_set_mask().context("signal mask")?;
    agent.map(Some)
}
