//! Power: a host is a cgroup; `cgroup.kill` is its power switch and `cgroup.freeze` hangs it.
//!
//! These functions work on files alone, so that a BMC's chassis command (`lab power DIR off`) pulls the switch
//! while the lab itself is busy or gone.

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

/// Where cgroup2 hangs beside the v1 controllers, and where it hangs alone.
const CGROUP2: [&str; 2] = ["/sys/fs/cgroup/unified", "/sys/fs/cgroup"];

/// The kernel has killed a whole host in 8 ms. The rest is for a machine that was itself stopped for a while.
const SWITCH_LIMIT: Duration = Duration::from_secs(30);

/// What an error shows of a host's console.
const CONSOLE_LINES: usize = 15;

/// What the power switch has to know of a host; kept in its directory as `machine.json`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LabMachine {
    /// The host's name.
    pub name: String,
    /// Its own directory in the lab.
    pub dir: PathBuf,
    /// Its cgroup2.
    pub cgroup: PathBuf,
    /// Its network namespace.
    pub netns: String,
    /// The bridges' network namespace.
    pub switch_netns: String,
    /// Its links.
    pub links: usize,
    /// Its IPv6 address on the first link, if the lab has an IPv6 network.
    pub ipv6: Option<String>,
    /// The directory that all hosts share.
    #[serde(rename = "shared")]
    pub shared_dir: PathBuf,
    /// How far off the wall clock is that its agent reads, as `faketime` has it.
    #[serde(rename = "clock")]
    pub clock_offset: Option<String>,
    /// Folders of its own, which outlive a loss of power.
    #[serde(default)]
    pub folders: Vec<String>,
    /// Whether it keeps `palisade-jobs` running.
    #[serde(default)]
    pub jobs: bool,
    /// Scripts below `tests` that it runs before its agent starts.
    #[serde(default)]
    #[serde(rename = "boot")]
    pub boot_scripts: Vec<String>,
    /// Whether it has a fake watchdog.
    #[serde(default)]
    pub watchdog: bool,
    /// Present: it boots systemd, from a disk of its own over this image. Otherwise the lab's own first process keeps an agent running.
    pub image: Option<PathBuf>,
}

/// The cgroup2 mount.
///
/// # Errors
/// This kernel has no writable cgroup2.
pub fn cgroup2_mount() -> Result<PathBuf> {
    let found = CGROUP2.iter().map(Path::new).find(|root| root.join("cgroup.procs").exists());
    found
        .map(Path::to_path_buf)
        .context("cgroup2 (looked for cgroup.procs in /sys/fs/cgroup/unified and /sys/fs/cgroup)")
}

impl LabMachine {
    /// Reads `machine.json` of a host's directory.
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

    /// Whether anything in the host runs (or hangs): what an honest BMC reads.
    #[must_use]
    pub fn is_on(&self) -> bool {
        fs::read_to_string(self.cgroup.join("cgroup.events"))
            .is_ok_and(|events| events.contains("populated 1"))
    }

    /// Takes the power away: the wires go first, so that not even the kernel says a last word, then every process at once.
    ///
    /// # Errors
    /// The link or the cgroup did not obey.
    pub fn switch_off(&self) -> Result<()> {
        let _button = self.press_button()?;
        self.plug("down")?;
        self.kill()
    }

    /// The BMC and the lab may switch a host at the same moment. The second one waits until the first one has dropped this.
    fn press_button(&self) -> Result<fs::File> {
        let button = fs::File::open(&self.dir).context(self.dir.display())?;
        button.lock().context("the power button")?;
        Ok(button)
    }

    /// Gives power: a new boot, with a new boot id and an empty /run. Does nothing to a host that is on.
    ///
    /// # Errors
    /// The host's first process did not appear.
    pub fn switch_on(&self) -> Result<()> {
        let _button = self.press_button()?;
        if self.is_on() {
            return Ok(());
        }
        child_cgroups(&self.cgroup).iter().for_each(|leaf| cleanup::remove_cgroup(leaf));
        // A host that lost its power while it hung does not hang after the boot.
        self.set_frozen(false)?;
        let init = self.cgroup.join("init");
        shell::make_dir(&init)?;
        shell::make_dir(&self.cgroup.join("agent"))?;
        let boot_id = fs::read_to_string("/proc/sys/kernel/random/uuid").context("a new boot id")?;
        shell::write(&self.dir.join("boot_id"), &boot_id, 0o444)?;
        // Addresses of workloads end with a kernel, and this one outlives the host.
        let flush: String =
            (1..=self.links).map(|link| format!("address flush dev eth{link} secondary\n")).collect();
        shell::run_with_input("ip", &["-n", &self.netns, "-batch", "-"], &flush)?;
        if self.jobs {
            // So do the rules of a drill.
            let tables = ["inet", "bridge"].map(|family| {
                format!("add table {family} palisade_drill\ndelete table {family} palisade_drill\n")
            });
            shell::run_with_input("ip", &["netns", "exec", &self.netns, "nft", "-f", "-"], &tables.concat())?;
        }
        self.plug("up")?;
        if let Some(ip) = &self.ipv6 {
            // A link that goes down loses its IPv6 addresses.
            let address = ["address", "replace", &format!("{ip}/64"), "dev", "eth1", "nodad"];
            shell::run("ip", &[&["-n", &self.netns][..], &address].concat())?;
        }
        let lab = shell::own_program()?;
        let log = fs::OpenOptions::new().create(true).append(true).open(self.dir.join("console.log"));
        let log = log.context("console.log")?;
        // Double fork: the shell exits at once, so the host belongs to nobody who would have to wait for it.
        let (lab, dir) = (lab.display(), self.dir.display());
        let first = match &self.image {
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
            "(echo 0 > {cgroup}/cgroup.procs && exec setsid nsenter --net=/run/netns/{netns} -- {first}) &",
            cgroup = init.display(),
            netns = self.netns,
        );
        let mut shell = Command::new("sh");
        shell.args(["-c", &boot]).stdin(Stdio::null());
        shell.stdout(log.try_clone().context("console.log")?).stderr(log).process_group(0);
        shell.status().context("booting")?;
        wait::poll_quickly(wait::deadline(SWITCH_LIMIT), || self.is_on()).then_some(()).ok_or_else(|| {
            let console = fs::read_to_string(self.dir.join("console.log")).unwrap_or_default();
            let last: Vec<&str> = console.lines().rev().take(CONSOLE_LINES).collect();
            let last = last.into_iter().rev().collect::<Vec<_>>().join("\n");
            LabError::new(format!("{}: power is on and nothing runs: {last}", self.name))
        })
    }

    /// Hangs or thaws the host; its kernel still answers.
    ///
    /// # Errors
    /// The cgroup does not take the order.
    pub fn set_frozen(&self, frozen: bool) -> Result<()> {
        let knob = self.cgroup.join("cgroup.freeze");
        fs::write(&knob, if frozen { "1" } else { "0" }).context(knob.display())
    }

    /// Whether the host hangs.
    #[must_use]
    pub fn is_frozen(&self) -> bool {
        fs::read_to_string(self.cgroup.join("cgroup.freeze")).is_ok_and(|frozen| frozen.trim() == "1")
    }

    /// Whether the process with this number on the host is the writer of this workload, and can go on.
    #[must_use]
    pub fn runs_writer(&self, workload: &str, pid: u32) -> bool {
        let Some(init) = self.first_process().filter(|_| !self.is_frozen()) else { return false };
        let read =
            |file| fs::read_to_string(format!("/proc/{init}/root/proc/{pid}/{file}")).unwrap_or_default();
        read("cmdline").ends_with(&format!("\0workload\0{workload}\0run\0"))
            && read("stat").rsplit_once(") ").is_some_and(|(_, state)| state.starts_with(['R', 'S', 'D']))
    }

    fn kill(&self) -> Result<()> {
        let knob = self.cgroup.join("cgroup.kill");
        fs::write(&knob, "1").context(knob.display())?;
        wait::poll_quickly(wait::deadline(SWITCH_LIMIT), || !self.is_on())
            .then_some(())
            .ok_or_else(|| LabError::new(format!("{}: still runs after cgroup.kill", self.name)))
    }

    /// At the host's own end: whether the port at the other end is open is the switch's.
    fn plug(&self, state: &str) -> Result<()> {
        let batch: String =
            (1..=self.links).map(|link| format!("link set dev eth{link} {state}\n")).collect();
        shell::run_with_input("ip", &["-n", &self.netns, "-batch", "-"], &batch).map(drop)
    }

    /// The host's first process as this machine sees it; its namespaces are the host's. A host that boots is waited for.
    ///
    /// # Errors
    /// The host is off, or does not finish its boot.
    pub fn init_pid(&self) -> Result<i32> {
        let mut first = None;
        wait::poll_quickly(wait::deadline(SWITCH_LIMIT), || {
            first = self.first_process();
            first.is_some() || !self.is_on()
        });
        first.context(format!("{}: first process (is it on?)", self.name))
    }

    fn first_process(&self) -> Option<i32> {
        let place = if self.image.is_some() { "init/payload/init.scope" } else { "init" };
        pids(&self.cgroup.join(place)).into_iter().find(|pid| {
            let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
            let inner = status.lines().find(|line| line.starts_with("NSpid:"));
            inner.is_some_and(|line| line.split_whitespace().skip(2).eq(["1"]))
                && (self.image.is_some() || Path::new(&format!("/proc/{pid}/root{READY_MARKER}")).exists())
        })
    }

    /// The agent's process, if there is one.
    #[must_use]
    pub fn agent_pid(&self) -> Option<i32> {
        let service = "init/payload/system.slice/palisade.service";
        let place = if self.image.is_some() { service } else { "agent" };
        pids(&self.cgroup.join(place)).into_iter().find(|pid| {
            fs::read_to_string(format!("/proc/{pid}/comm"))
                .is_ok_and(|comm| comm.trim_end().starts_with("palisade"))
        })
    }
}

/// Processes of one cgroup, without those below it.
#[must_use]
pub fn pids(cgroup: &Path) -> Vec<i32> {
    let procs = fs::read_to_string(cgroup.join("cgroup.procs")).unwrap_or_default();
    procs.lines().filter_map(|line| line.parse().ok()).collect()
}

/// The cgroups right below one.
#[must_use]
pub fn child_cgroups(cgroup: &Path) -> Vec<PathBuf> {
    let Ok(entries) = fs::read_dir(cgroup) else { return Vec::new() };
    entries.filter_map(|entry| entry.ok().map(|entry| entry.path())).filter(|path| path.is_dir()).collect()
}
