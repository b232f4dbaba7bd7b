//! Controls the power of a lab host. Each host is a cgroup: `cgroup.kill` powers it off, and `cgroup.freeze`
//! makes it hang.
//!
//! All state is kept in files, so that another process, such as a BMC's chassis command, can switch a host
//! without involving the lab's main process.

use std::fs;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::cleanup;
use super::error::{Context, LabError, Result};
use super::host_init::READY_MARKER;
use super::shell;
use super::wait;
use crate::machines;

/// The mount points of cgroup2 on a hybrid system and on a system without cgroup v1.
const CGROUP2_MOUNT_POINTS: [&str; 2] = ["/sys/fs/cgroup/unified", "/sys/fs/cgroup"];

/// Killing a host takes about 8 ms. The margin allows for the real machine being paused.
const POWER_SWITCH_TIMEOUT: Duration = Duration::from_secs(30);

/// How many lines of a host's console log an error includes.
const CONSOLE_LINES: usize = 15;

/// Everything needed to boot and power off a host. Stored in the host's directory as `machine.json`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LabMachine {
    /// The host's name.
    pub name: String,
    /// The host's directory inside the lab's directory.
    pub dir: PathBuf,
    /// The cgroup that contains all processes of the host.
    pub cgroup: PathBuf,
    /// The host's network namespace.
    pub netns: String,
    /// The bridges' network namespace.
    pub switch_netns: String,
    /// The number of network links.
    pub links: usize,
    /// The IPv6 address on the first link, if the lab has an IPv6 network.
    pub ipv6: Option<String>,
    /// The directory that all hosts share.
    #[serde(rename = "shared")]
    pub shared_dir: PathBuf,
    /// The offset of the agent's wall clock, in the syntax of `faketime`.
    #[serde(rename = "clock")]
    pub clock_offset: Option<String>,
    /// Directories of which the host has a private copy that survives a power loss.
    #[serde(default)]
    pub folders: Vec<String>,
    /// Whether the host keeps `palisade-jobs` running.
    #[serde(default)]
    pub jobs: bool,
    /// Scripts that the host runs before its agent starts, relative to `tests`.
    #[serde(default)]
    #[serde(rename = "boot")]
    pub boot_scripts: Vec<String>,
    /// Whether the host has a fake watchdog.
    #[serde(default)]
    pub watchdog: bool,
    /// The root image from which the host boots systemd, with a private overlay. Without an image, the host's
    /// init process is [`super::host_init`].
    pub image: Option<PathBuf>,
}

/// Returns the mount point of cgroup2.
///
/// # Errors
/// cgroup2 is not mounted.
pub fn cgroup2_mount() -> Result<PathBuf> {
    let found = CGROUP2_MOUNT_POINTS.iter().map(Path::new).find(|root| root.join("cgroup.procs").exists());
    found
        .map(Path::to_path_buf)
        .context("cgroup2 (looked for cgroup.procs in /sys/fs/cgroup/unified and /sys/fs/cgroup)")
}

impl LabMachine {
    /// Reads `machine.json` from a host's directory.
    ///
    /// # Errors
    /// No such host.
    pub fn load(dir: &Path) -> Result<Self> {
        serde_json::from_str(&shell::read(&dir.join("machine.json"))?).context(dir.display())
    }

    /// Writes `machine.json`.
    ///
    /// # Errors
    /// The directory cannot be written.
    pub fn save(&self) -> Result<()> {
        let text = serde_json::to_string(self).context("machine.json")?;
        shell::write(&self.dir.join("machine.json"), &text, 0o644)
    }

    /// Whether the host has any process, running or frozen. A working BMC reports this as the power state.
    #[must_use]
    pub fn is_on(&self) -> bool {
        fs::read_to_string(self.cgroup.join("cgroup.events"))
            .is_ok_and(|events| events.contains("populated 1"))
    }

    /// Powers the host off. The links go down first, so that the kernel cannot send packets, such as TCP
    /// resets, for the killed processes.
    ///
    /// # Errors
    /// The links could not be taken down, or the processes could not be killed.
    pub fn switch_off(&self) -> Result<()> {
        let _lock = self.lock_power_switch()?;
        self.set_link_state("down")?;
        self.kill()
    }

    /// Takes a lock that is held until the file is dropped. The BMC and the lab may try to switch a host at
    /// the same moment.
    fn lock_power_switch(&self) -> Result<fs::File> {
        let lock_file = fs::File::open(&self.dir).context(self.dir.display())?;
        lock_file.lock().context("the power button")?;
        Ok(lock_file)
    }

    /// Boots the host with a new boot id and an empty `/run`. Does nothing if the host is already on.
    ///
    /// # Errors
    /// The host could not be prepared, or its init process did not appear.
    pub fn switch_on(&self) -> Result<()> {
        let _lock = self.lock_power_switch()?;
        if self.is_on() {
            return Ok(());
        }
        child_cgroups(&self.cgroup).iter().for_each(|leaf| cleanup::remove_cgroup(leaf));
        // The cgroup is still frozen if the host was hanging when it lost power.
        self.set_frozen(false)?;
        let init = self.cgroup.join("init");
        shell::make_dir(&init)?;
        shell::make_dir(&self.cgroup.join("agent"))?;
        let boot_id = fs::read_to_string("/proc/sys/kernel/random/uuid").context("a new boot id")?;
        shell::write(&self.dir.join("boot_id"), &boot_id, 0o444)?;
        // A real power loss would clear the workloads' addresses, but the network namespace outlives the
        // host.
        let flush: String =
            (1..=self.links).map(|link| format!("address flush dev eth{link} secondary\n")).collect();
        shell::run_with_input("ip", &["-n", &self.netns, "-batch", "-"], &flush)?;
        if self.jobs {
            // Firewall rules from a failover drill also outlive the host, so clear them too.
            let tables = ["inet", "bridge"].map(|family| {
                format!("add table {family} palisade_drill\ndelete table {family} palisade_drill\n")
            });
            shell::run_with_input("ip", &["netns", "exec", &self.netns, "nft", "-f", "-"], &tables.concat())?;
        }
        self.set_link_state("up")?;
        if let Some(ip) = &self.ipv6 {
            // A link that goes down loses its IPv6 addresses.
            let address = ["address", "replace", &format!("{ip}/64"), "dev", "eth1", "nodad"];
            shell::run("ip", &[&["-n", &self.netns][..], &address].concat())?;
        }
        let lab = shell::own_program()?;
        let log = fs::OpenOptions::new().create(true).append(true).open(self.dir.join("console.log"));
        let log = log.context("console.log")?;
        // Double fork: the shell exits immediately, so the caller does not have to reap the host's processes.
        let (lab, dir) = (lab.display(), self.dir.display());
        let init_command = match &self.image {
            None => format!("unshare --mount --uts --ipc --pid --fork --kill-child -- {lab} host {dir}"),
            Some(image) => format!(
                "unshare --mount -- sh {script} {dir} {image} {name} {shared} {lab} {watchdog}",
                script = machines::boot_script().display(),
                image = image.display(),
                name = self.name,
                shared = self.shared_dir.display(),
                watchdog = self.watchdog,
            ),
        };
        let boot = format!(
            "(echo 0 > {cgroup}/cgroup.procs && exec setsid nsenter --net=/run/netns/{netns} -- {init_command}) &",
            cgroup = init.display(),
            netns = self.netns,
        );
        let mut shell = Command::new("sh");
        shell.args(["-c", &boot]).stdin(Stdio::null());
        shell.stdout(log.try_clone().context("console.log")?).stderr(log).process_group(0);
        shell.status().context("booting")?;
        wait::poll_quickly(wait::deadline(POWER_SWITCH_TIMEOUT), || self.is_on()).then_some(()).ok_or_else(
            || {
                let console = fs::read_to_string(self.dir.join("console.log")).unwrap_or_default();
                let last_lines: Vec<&str> = console.lines().rev().take(CONSOLE_LINES).collect();
                let last_lines = last_lines.into_iter().rev().collect::<Vec<_>>().join("\n");
                LabError::new(format!("{}: power is on and nothing runs: {last_lines}", self.name))
            },
        )
    }

    /// Freezes or thaws all processes of the host. The kernel still answers network packets for a frozen
    /// host.
    ///
    /// # Errors
    /// `cgroup.freeze` cannot be written.
    pub fn set_frozen(&self, frozen: bool) -> Result<()> {
        let control_file = self.cgroup.join("cgroup.freeze");
        fs::write(&control_file, if frozen { "1" } else { "0" }).context(control_file.display())
    }

    /// Whether the host is frozen.
    #[must_use]
    pub fn is_frozen(&self) -> bool {
        fs::read_to_string(self.cgroup.join("cgroup.freeze")).is_ok_and(|frozen| frozen.trim() == "1")
    }

    /// Whether `pid`, in the host's PID namespace, is the process of `workload` and is neither stopped nor
    /// frozen.
    #[must_use]
    pub fn runs_writer(&self, workload: &str, pid: u32) -> bool {
        let Some(init) = self.find_init_pid().filter(|_| !self.is_frozen()) else { return false };
        let read =
            |file| fs::read_to_string(format!("/proc/{init}/root/proc/{pid}/{file}")).unwrap_or_default();
        read("cmdline").ends_with(&format!("\0workload\0{workload}\0run\0"))
            && read("stat").rsplit_once(") ").is_some_and(|(_, state)| state.starts_with(['R', 'S', 'D']))
    }

    fn kill(&self) -> Result<()> {
        let control_file = self.cgroup.join("cgroup.kill");
        fs::write(&control_file, "1").context(control_file.display())?;
        wait::poll_quickly(wait::deadline(POWER_SWITCH_TIMEOUT), || !self.is_on())
            .then_some(())
            .ok_or_else(|| LabError::new(format!("{}: still runs after cgroup.kill", self.name)))
    }

    /// Sets the host's interfaces `up` or `down`. The switch's end of each link is left alone, because a
    /// fence device may have closed it.
    fn set_link_state(&self, state: &str) -> Result<()> {
        let batch: String =
            (1..=self.links).map(|link| format!("link set dev eth{link} {state}\n")).collect();
        shell::run_with_input("ip", &["-n", &self.netns, "-batch", "-"], &batch).map(drop)
    }

    /// Returns the PID of the host's init process, as seen from outside the host. Waits if the host is still
    /// booting.
    ///
    /// # Errors
    /// The host is off, or does not finish its boot.
    pub fn init_pid(&self) -> Result<i32> {
        let mut init_pid = None;
        wait::poll_quickly(wait::deadline(POWER_SWITCH_TIMEOUT), || {
            init_pid = self.find_init_pid();
            init_pid.is_some() || !self.is_on()
        });
        init_pid.context(format!("{}: first process (is it on?)", self.name))
    }

    fn find_init_pid(&self) -> Option<i32> {
        let child_cgroup = if self.image.is_some() { "init/payload/init.scope" } else { "init" };
        pids(&self.cgroup.join(child_cgroup)).into_iter().find(|pid| {
            let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
            let namespace_pids = status.lines().find(|line| line.starts_with("NSpid:"));
            namespace_pids.is_some_and(|line| line.split_whitespace().skip(2).eq(["1"]))
                && (self.image.is_some() || Path::new(&format!("/proc/{pid}/root{READY_MARKER}")).exists())
        })
    }

    /// Returns the PID of the host's agent, if it is running.
    #[must_use]
    pub fn agent_pid(&self) -> Option<i32> {
        let service = "init/payload/system.slice/palisade.service";
        let child_cgroup = if self.image.is_some() { service } else { "agent" };
        pids(&self.cgroup.join(child_cgroup)).into_iter().find(|pid| {
            fs::read_to_string(format!("/proc/{pid}/comm"))
                .is_ok_and(|comm| comm.trim_end().starts_with("palisade"))
        })
    }
}

/// Lists the processes of a cgroup, excluding those of its descendants.
#[must_use]
pub fn pids(cgroup: &Path) -> Vec<i32> {
    let procs = fs::read_to_string(cgroup.join("cgroup.procs")).unwrap_or_default();
    procs.lines().filter_map(|line| line.parse().ok()).collect()
}

/// Lists the direct children of a cgroup.
#[must_use]
pub fn child_cgroups(cgroup: &Path) -> Vec<PathBuf> {
    let Ok(entries) = fs::read_dir(cgroup) else { return Vec::new() };
    entries.filter_map(|entry| entry.ok().map(|entry| entry.path())).filter(|path| path.is_dir()).collect()
}
