//! The init process of a lab host. It sets up the host's mount namespace, and then keeps the agent running.
//!
//! Everything that is specific to a machine (boot id, DMI UUID, `/run`, `/etc/palisade`, `/var/lib/palisade`)
//! is replaced by a mount. The agent therefore uses the same paths as on a real host, and needs no options
//! for testing.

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

/// The delay before restarting a crashed agent. Matches `RestartSec=` in the shipped unit.
const RESTART_DELAY: Duration = Duration::from_millis(100);

/// The search path that systemd gives a service.
const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Where the switch's fence agent finds the network namespace of the bridges, inside a host.
pub(super) const SWITCH_NETNS_PATH: &str = "/mnt/switch";

/// Where workloads find the directory that all hosts share.
pub const SHARED_DIR: &str = "/srv";

/// Created once the host's mounts are in place. A command that entered the host earlier would modify the real
/// machine's directories.
pub(super) const READY_MARKER: &str = "/run/lab-laid-out";

/// Runs as PID 1 of a host until the host is powered off.
///
/// # Errors
/// The host could not be set up, or the agent could not be started.
pub fn main(dir: &Path) -> Result<()> {
    let machine = LabMachine::load(dir)?;
    let signals: SigSet = [Signal::SIGCHLD, Signal::SIGUSR1].into_iter().collect();
    set_up_host(&machine, &signals)?;
    for script in &machine.boot_scripts {
        run_at_boot(&machine, script)?;
    }
    if machine.jobs {
        keep_jobs_running(&machine)?;
    }
    supervise(&machine, &signals)
}

/// Runs a boot script, whose output goes to the host's console log.
fn run_at_boot(machine: &LabMachine, script: &str) -> Result<()> {
    let mut shell = Command::new("sh");
    shell.arg(Path::new(env!("CARGO_MANIFEST_DIR")).join(script)).current_dir("/").env_clear();
    shell.env("PATH", format!("{}:{PATH}", machine.dir.display())).env("PG", postgres::version());
    let status = shell.status().context(script)?;
    if status.success() { Ok(()) } else { Err(LabError::new(format!("{script}: {status}"))) }
}

/// Runs `palisade-jobs` in a restart loop, as its shipped unit would. [`supervise`] reaps the shell.
fn keep_jobs_running(machine: &LabMachine) -> Result<()> {
    let restart_loop = "while :; do \"$0/palisade-jobs\" >>\"$0/jobs.log\" 2>&1; sleep 1; done";
    let mut shell = Command::new("sh");
    shell.args(["-c", restart_loop]).arg(&machine.dir).stdin(Stdio::null()).process_group(0);
    shell.env_clear().env("PATH", PATH).current_dir("/").spawn().map(drop).context("starting palisade-jobs")
}

fn set_up_host(machine: &LabMachine, signals: &SigSet) -> Result<()> {
    let dir = &machine.dir;
    mount_new("proc", "/proc", None)?;
    bind_mount(&dir.join("boot_id"), "/proc/sys/kernel/random/boot_id")?;
    // A host that reboots itself through sysrq must not reboot the real machine.
    if Path::new("/proc/sysrq-trigger").exists() {
        bind_mount(&dir.join("sysrq"), "/proc/sysrq-trigger")?;
    }
    // Keep the host's messages out of the real kernel log.
    bind_mount(&dir.join("kmsg"), "/dev/kmsg")?;
    mount_new("tmpfs", "/sys/class", None)?;
    shell::make_dir(Path::new("/sys/class/dmi/id"))?;
    let uuid = shell::read(&dir.join("product_uuid"))?;
    shell::write(Path::new("/sys/class/dmi/id/product_uuid"), &uuid, 0o400)?;
    // The host needs mount points that the real machine may lack. Overlays keep them off the real disk.
    mount_new("tmpfs", "/mnt", None)?;
    // An overlay on the PostgreSQL installation lets a host upgrade its own binaries.
    let postgres_dir = postgres::install_dir(&postgres::version());
    let postgres_dir = postgres_dir.to_str().filter(|_| !machine.folders.is_empty() && postgres_dir.exists());
    let postgres_dir = postgres_dir.map(|mount_point| (mount_point, "postgres"));
    for (mount_point, name) in [("/etc", "etc"), ("/var/lib", "var")].into_iter().chain(postgres_dir) {
        let (upper, work) = (format!("/mnt/{name}/upper"), format!("/mnt/{name}/work"));
        shell::make_dir(Path::new(&upper))?;
        shell::make_dir(Path::new(&work))?;
        mount_new(
            "overlay",
            mount_point,
            Some(&format!("lowerdir={mount_point},upperdir={upper},workdir={work}")),
        )?;
    }
    for (target, source) in [("/etc/palisade", dir.join("etc")), ("/var/lib/palisade", dir.join("var"))] {
        shell::make_dir(Path::new(target))?;
        bind_mount(&source, target)?;
    }
    for folder in &machine.folders {
        let private_dir = dir.join("var/folders").join(folder.trim_start_matches('/'));
        shell::make_dir(&private_dir)?;
        bind_mount(&private_dir, folder)?;
    }
    // The bind is recursive, because the backup share may be mounted inside.
    mount(
        Some(&machine.shared_dir),
        SHARED_DIR,
        None::<&str>,
        MsFlags::MS_BIND | MsFlags::MS_REC,
        None::<&str>,
    )
    .context("binding the shared directory")?;
    // The fence agent enters the network namespace of the switch through this file, so it works even when the
    // host's links are cut.
    shell::write(Path::new(SWITCH_NETNS_PATH), "", 0o600)?;
    bind_mount(&Path::new("/run/netns").join(&machine.switch_netns), SWITCH_NETNS_PATH)?;
    mount_new("tmpfs", "/run", Some("mode=755"))?;
    // PostgreSQL and libfaketime leave files here when they are killed. Their names collide between hosts.
    mount_new("tmpfs", "/dev/shm", Some("mode=1777"))?;
    if !machine.folders.is_empty() {
        // Create PostgreSQL's runtime directory, as Debian does at every boot.
        shell::run("systemd-tmpfiles", &["--create", "--prefix=/run/postgresql"])?;
    }
    if machine.watchdog {
        // The watchdog's thread inherits this mask, so it cannot consume the signals that `supervise` waits
        // for.
        signals.thread_block().context("blocking signals")?;
        super::watchdog::plug_in(machine)?;
        signals.thread_unblock().context("unblocking signals")?;
    }
    sethostname(&machine.name).context("host name")?;
    shell::write(Path::new(READY_MARKER), "", 0o444)
}

fn mount_new(fs_type: &str, mount_point: &str, options: Option<&str>) -> Result<()> {
    mount(Some(fs_type), mount_point, Some(fs_type), MsFlags::empty(), options)
        .context(format!("mounting {fs_type} on {mount_point}"))
}

fn bind_mount(source: &Path, target: &str) -> Result<()> {
    mount(Some(source), target, None::<&str>, MsFlags::MS_BIND, None::<&str>)
        .context(format!("binding {} to {target}", source.display()))
}

/// Keeps the agent running, as systemd's `Restart=always` does, and reaps orphaned processes.
///
/// The file `want` contains `run` or `stop`, and stands in for `systemctl start` and `systemctl stop`.
/// SIGUSR1 makes this function read the file again.
fn supervise(machine: &LabMachine, signals: &SigSet) -> Result<()> {
    signals.thread_block().context("blocking signals")?;
    let signal_fd =
        SignalFd::with_flags(signals, SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK).context("signalfd")?;
    let mut agent = start_if_wanted(machine, signals)?;
    loop {
        let timeout = if agent.is_none() && should_agent_run(machine) {
            PollTimeout::try_from(RESTART_DELAY).unwrap_or(PollTimeout::NONE)
        } else {
            PollTimeout::NONE
        };
        let ready_count = poll(&mut [PollFd::new(signal_fd.as_fd(), PollFlags::POLLIN)], timeout)
            .context("waiting for signals")?;
        while signal_fd.read_signal().context("reading signals")?.is_some() {}
        // Reap after a timeout too. SIGCHLD is unblocked while the agent is spawned, so the signal for a
        // child that exits then is lost.
        while let Some(pid) = reap() {
            if agent
                .as_ref()
                .is_some_and(|child| i32::try_from(child.id()).is_ok_and(|id| id == pid.as_raw()))
            {
                agent = None;
            }
        }
        if agent.is_none() && ready_count == 0 {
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

fn should_agent_run(machine: &LabMachine) -> bool {
    fs::read_to_string(machine.dir.join("want")).is_ok_and(|want| want.trim() == "run")
}

fn start_if_wanted(machine: &LabMachine, own_signal_mask: &SigSet) -> Result<Option<Child>> {
    if !should_agent_run(machine) {
        return Ok(None);
    }
    let log = fs::OpenOptions::new().create(true).append(true).open(machine.dir.join("agent.log"));
    let log = log.context("agent.log")?;
    let start_command = format!(
        "echo 0 > {}/cgroup.procs && exec {} agent",
        machine.cgroup.join("agent").display(),
        machine.dir.join("palisade").display()
    );
    let mut shell = Command::new("sh");
    shell.args(["-c", &start_command]).stdin(Stdio::null());
    shell.stdout(log.try_clone().context("agent.log")?).stderr(log).process_group(0);
    shell.env_clear().env("PATH", PATH);
    shell.env("RUST_BACKTRACE", "1").current_dir("/");
    if let Some(clock) = &machine.clock_offset {
        // The hosts share one kernel and its clocks, so libfaketime shifts the wall clock for this process
        // only.
        let library = format!("/usr/lib/{}-linux-gnu/faketime/libfaketimeMT.so.1", std::env::consts::ARCH);
        shell.env("LD_PRELOAD", library).env("FAKETIME", clock).env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
    }
    // The agent must not inherit the signal mask of this process.
    SigSet::empty().thread_set_mask().context("signal mask")?;
    let agent = shell.spawn().context("starting the agent");
    own_signal_mask.thread_set_mask().context("signal mask")?;
    agent.map(Some)
}
