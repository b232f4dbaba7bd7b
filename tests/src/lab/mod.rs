//! A lab: hosts, BMCs, wires, broker and witness of one cluster, in one directory, gone without a trace when dropped.
//!
//! A host is a network namespace, a cgroup (its power) and a mount namespace (its boot id, DMI UUID, /run, /etc/palisade).

pub mod addresses;
pub mod api;
mod binaries;
pub mod bmc;
mod build;
pub mod cleanup;
pub mod client;
pub mod cluster;
pub mod disk;
pub mod dns_client;
pub mod error;
pub mod hardware;
pub mod host_init;
pub mod journal;
mod link;
pub mod network;
pub mod packets;
pub mod postgres;
pub mod power;
pub(crate) mod random;
pub mod secret_scanner;
pub mod sensors;
pub mod services;
pub mod shell;
pub mod snmp;
pub mod switch_ports;
pub mod third_site;
pub mod wait;
pub mod watchdog;
pub mod workload;
pub mod writers;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use self::addresses::AddressWatcher;
use self::bmc::LabBmc;
use self::cluster::LabKeys;
use self::error::{Context, LabError, Result};
use self::hardware::LabHardware;
use self::journal::ObservedJournalLine;
use self::network::LabNetwork;
use self::power::LabMachine;
use self::secret_scanner::SecretScanner;
use self::services::LabService;
use crate::machines;

pub use self::binaries::{Binaries, earlier_release_binary, install};

/// What a person has a host do: a package's installation, or tests, on a busy machine.
const COMMAND_LIMIT: Duration = Duration::from_secs(120);
/// What `nsenter` enters, for a program that sees a host as a login there does.
pub(crate) const NSENTER_ARGUMENTS: [&str; 6] = ["--mount", "--uts", "--ipc", "--net", "--pid", "--cgroup"];
/// Runs the rest of the command line in that namespace of processes. If `nsenter` forked for that, it would stop itself when systemd stops all
/// processes of a machine that shuts down, and the machine would never end.
const FORK: [&str; 6] = ["--no-fork", "--", "sh", "-c", "\"$@\"; exit", "sh"];
/// How much of each host's journal a failure shows.
const DUMP_LINES: usize = 25;

/// Milliseconds of CLOCK_BOOTTIME, the clock of every `boot_ms`.
#[must_use]
pub fn clock_ms() -> u64 {
    let now = nix::time::clock_gettime(nix::time::ClockId::CLOCK_BOOTTIME);
    now.map_or(0, |now| u64::try_from(Duration::from(now).as_millis()).unwrap_or(0))
}

/// One running lab.
#[derive(Debug)]
pub struct Lab {
    /// Prefix of everything that the lab makes.
    pub id: String,
    /// Its directory.
    pub dir: PathBuf,
    /// What it is made of.
    pub hardware: LabHardware,
    /// The wires.
    pub network: LabNetwork,
    /// Hosts by name.
    pub machines: BTreeMap<String, LabMachine>,
    /// BMCs by host.
    pub bmcs: BTreeMap<String, LabBmc>,
    /// The broker, when there is one.
    pub broker: Option<LabService>,
    /// The witness, when there is one.
    pub witness: Option<LabService>,
    /// Central monitoring, when the hosts tell it anything.
    pub monitoring: Option<LabService>,
    /// The DNS server at the third place, when the hosts stand at two sites.
    pub dns: Option<LabService>,
    /// The switch's own agent, when it speaks SNMP.
    pub snmpd: Option<LabService>,
    /// Who looks whether a host shows its secrets, once it does.
    pub secret_scanner: Option<SecretScanner>,
    /// Who looks whether two machines have the address of a workload, if a workload has one.
    pub address_watcher: Option<AddressWatcher>,
    /// What the intruder has heard so far.
    pub captured_packets: Vec<packets::CapturedPacket>,
    /// What has been read of the log of each workload.
    workload_logs: Mutex<BTreeMap<String, workload::WorkloadLog>>,
    keys: LabKeys,
    binaries: Binaries,
    /// How often each host's disk moved into another machine, by id.
    machine_swaps: Vec<u8>,
}

impl Lab {
    /// A host by name.
    ///
    /// # Errors
    /// No such host.
    pub fn machine(&self, host: &str) -> Result<&LabMachine> {
        self.machines.get(host).context(format!("host {host}"))
    }

    /// A BMC by its host.
    ///
    /// # Errors
    /// No such host.
    pub fn bmc(&mut self, host: &str) -> Result<&mut LabBmc> {
        self.bmcs.get_mut(host).context(format!("the BMC of {host}"))
    }

    /// Writes the cluster file that names every host to every host, and tells the agents to load it.
    ///
    /// # Errors
    /// A file cannot be written.
    pub fn load_full_config(&self) -> Result<()> {
        let file = cluster::render(&self.hardware, &self.hardware.hosts, &self.machine_swaps, &self.keys)?;
        for machine in self.hardware.hosts.iter().filter_map(|host| self.machines.get(host)) {
            cluster::install(&machine.dir.join("etc"), &file, &self.hardware, &self.keys)?;
        }
        for machine in self.machines.values().filter(|machine| machine.agent_pid().is_some()) {
            self.signal_agent(&machine.name, "HUP")?;
        }
        Ok(())
    }

    /// From now on, looks whether a host shows a secret of its own to whoever looks.
    ///
    /// # Errors
    /// The thread that looks cannot be started.
    pub fn watch_secrets(&mut self) -> Result<()> {
        let mut secrets = vec![("the cluster's key".to_owned(), self.keys.cluster_key.clone())];
        if self.hardware.witness {
            secrets.push(("the witness's key".into(), self.keys.witness_key.clone()));
        }
        let passwords = self
            .hardware
            .hosts
            .iter()
            .map(|host| (format!("the password of bmc-{host}"), bmc::password(host)));
        secrets.extend(passwords);
        if self.hardware.snmp.is_some() {
            secrets.extend(snmp::SECRETS.map(|(name, secret)| (name.to_owned(), secret.to_owned())));
        }
        let cgroups = self.machines.values().map(|machine| machine.cgroup.clone()).collect();
        self.secret_scanner = Some(SecretScanner::start(cgroups, secrets)?);
        Ok(())
    }

    /// Moves a host's disk into another machine: same name, same keys, other DMI UUID. Only its own file says so.
    ///
    /// # Errors
    /// A file cannot be written.
    pub fn swap_machine(&mut self, host: &str) -> Result<()> {
        let id = self.hardware.host_id(host)?;
        let mut generations = self.machine_swaps.clone();
        if let Some(generation) = generations.get_mut(id) {
            *generation += 1;
        }
        let file = cluster::render(&self.hardware, &self.initial_hosts(), &generations, &self.keys)?;
        let machine = self.machine(host)?;
        cluster::install(&machine.dir.join("etc"), &file, &self.hardware, &self.keys)?;
        let uuid = hardware::machine_uuid(id, generations.get(id).copied().unwrap_or(1));
        shell::write(&machine.dir.join("product_uuid"), &format!("{uuid}\n"), 0o400)
    }

    /// Sends a signal to a host's agent.
    ///
    /// # Errors
    /// There is no agent.
    pub fn signal_agent(&self, host: &str, signal: &str) -> Result<()> {
        let pid = self.machine(host)?.agent_pid().context(format!("{host}: the agent's process"))?;
        shell::run("kill", &[&format!("-{signal}"), &pid.to_string()]).map(drop)
    }

    /// `systemctl start` or `systemctl stop` of the agent.
    ///
    /// # Errors
    /// The host is off.
    pub fn set_agent_running(&self, host: &str, run: bool) -> Result<()> {
        let machine = self.machine(host)?;
        if machine.image.is_some() {
            let order = if run { "start" } else { "stop" };
            return self.run_shell(host, &format!("systemctl --no-block {order} palisade"));
        }
        shell::write(&machine.dir.join("want"), if run { "run" } else { "stop" }, 0o644)?;
        if run {
            return shell::run("kill", &["-USR1", &machine.init_pid()?.to_string()]).map(drop);
        }
        self.signal_agent(host, "TERM")
    }

    /// Runs the CLI inside a host and gives its exit code and words.
    ///
    /// # Errors
    /// The host is off.
    pub fn run_cli(&self, host: &str, arguments: &[&str]) -> Result<shell::CommandOutput> {
        let machine = self.machine(host)?;
        let pid = machine.init_pid()?.to_string();
        let installed = Path::new("/usr/bin/palisade").to_path_buf();
        let palisade = if machine.image.is_some() { installed } else { machine.dir.join("palisade") };
        let palisade = palisade.display().to_string();
        let all = [&NSENTER_ARGUMENTS[..], &["--target", &pid], &FORK, &[&palisade], arguments].concat();
        shell::try_run_within(COMMAND_LIMIT, "nsenter", &all)
    }

    /// Where the configuration of a host, or of the witness, lies.
    ///
    /// # Errors
    /// No such host.
    pub fn config_path(&self, host: &str) -> Result<PathBuf> {
        match &self.witness {
            Some(_) if host == "witness" => Ok(self.dir.join("witness")),
            Some(_) | None => Ok(self.machine(host)?.dir.join("etc")),
        }
    }

    /// Has a shell inside a host run a command, or one on the witness's board, where its configuration lies.
    ///
    /// # Errors
    /// The host is off, or the command fails.
    pub fn run_shell(&self, host: &str, command: &str) -> Result<()> {
        // Where the board is a machine of its own, it is asked as any other.
        if host == "witness" && self.witness.is_some() {
            let there = format!("cd {} && {command}", self.config_path(host)?.display());
            return shell::run("sh", &["-c", &there]).map(drop);
        }
        let done = self.shell_output(host, command)?;
        if done.exit_code == Some(0) {
            return Ok(());
        }
        Err(LabError::new(format!("{host}: {command}: exit {:?}: {}", done.exit_code, done.text.trim())))
    }

    /// The exit code and the words of a command that a shell runs inside a host.
    ///
    /// # Errors
    /// The host is off.
    pub fn shell_output(&self, host: &str, command: &str) -> Result<shell::CommandOutput> {
        let machine = self.machine(host)?;
        let pid = machine.init_pid()?.to_string();
        // The command line of a host without packages lies in the host's folder.
        let tests = env!("CARGO_MANIFEST_DIR");
        let found = format!(
            "PATH=$PATH:{}; LAB_TESTS='{tests}'; export PG={}; {command}",
            machine.dir.display(),
            postgres::version()
        );
        let inside = [&NSENTER_ARGUMENTS[..], &["--target", &pid], &FORK, &["sh", "-c", &found]].concat();
        shell::try_run_within(COMMAND_LIMIT, "nsenter", &inside)
    }

    /// The agent and its CLI, as built.
    #[must_use]
    pub fn palisade_path(&self) -> &Path {
        &self.binaries.palisade
    }

    /// A host's journal.
    ///
    /// # Errors
    /// No such host.
    pub fn journal(&self, host: &str) -> Result<Vec<ObservedJournalLine>> {
        Ok(journal::read(host, &self.machine(host)?.dir.join("var/journal")))
    }

    /// All journals, by time.
    ///
    /// # Errors
    /// Never for the lab's own hosts.
    pub fn journals(&self) -> Result<Vec<ObservedJournalLine>> {
        let mut lines = Vec::new();
        for host in &self.hardware.hosts {
            lines.extend(self.journal(host)?);
        }
        lines.sort_by_key(|line| line.boot_ms);
        Ok(lines)
    }

    /// Every run of a workload so far.
    #[must_use]
    pub fn workload_runs(&self, workload: &str) -> Vec<workload::WorkloadRun> {
        let mut logs = lock(&self.workload_logs);
        logs.entry(workload.to_owned())
            .or_default()
            .read_runs(&self.dir.join("shared").join(format!("{workload}.log")))
    }

    /// Where a workload runs right now: the hosts that wrote a line within the last 300 ms, or whose writer only waits for a processor.
    #[must_use]
    pub fn hosts_running(&self, workload: &str) -> Vec<String> {
        let since_ms = clock_ms().saturating_sub(300);
        let runs = self.workload_runs(workload);
        let is_late = |run: &workload::WorkloadRun| {
            runs.last() == Some(run)
                && self.machine(&run.host).is_ok_and(|host| host.runs_writer(workload, run.pid))
        };
        let recent = runs.iter().filter(|run| run.last_line_at_ms >= since_ms || is_late(run));
        let mut hosts: Vec<String> = recent.map(|run| run.host.clone()).collect();
        // A restart can take less than that time.
        hosts.dedup();
        hosts
    }

    /// That the address of a workload, if it has one, leads clients to this host.
    ///
    /// # Errors
    /// It does not, or not yet.
    pub fn check_reachable_on(&self, workload: &str, host: &str) -> Result<()> {
        let workload = self.hardware.workload.iter().find(|other| other.name == workload);
        let both = self.address_watcher.as_ref().zip(workload);
        both.map_or(Ok(()), |(watch, workload)| watch.check_leads_to(&self.hardware, workload, host))
    }

    /// Waits until `there` says so, which is expected within `limit`: see [`wait::timeout`]. A costly question is asked less often, because it takes the processors from the hosts.
    ///
    /// # Errors
    /// The time is over; the error says what was missing last.
    pub fn wait_until(
        &self,
        limit: Duration,
        what: &str,
        mut there: impl FnMut(&Self) -> Result<()>,
    ) -> Result<()> {
        let (deadline, mut look) = (wait::deadline(limit), Duration::ZERO);
        self.watch_until(limit, what, |lab| {
            wait::pause_after_poll(look, deadline);
            let asked = Instant::now();
            there(lab).inspect_err(|_| look = asked.elapsed())
        })
    }

    /// Waits until `there` says so. It is asked at every change of a journal or a workload's log, and each 25 ms.
    ///
    /// # Errors
    /// The time is over; the error says what was missing last.
    pub fn watch_until(
        &self,
        limit: Duration,
        what: &str,
        mut there: impl FnMut(&Self) -> Result<()>,
    ) -> Result<()> {
        let limit = wait::timeout(limit);
        let deadline = Instant::now() + limit;
        let journals = self.machines.values().map(|machine| machine.dir.join("var/journal"));
        // A machine without an agent has none.
        let journals: Vec<PathBuf> = journals.filter(|journal| journal.exists()).collect();
        let shared = self.dir.join("shared");
        let pulse =
            wait::ChangeWatcher::new(journals.iter().map(PathBuf::as_path).chain([shared.as_path()]))?;
        loop {
            let Err(missing) = there(self) else { return Ok(()) };
            if Instant::now() >= deadline {
                return Err(LabError::new(format!("{what}: not within {limit:?}; last: {missing}")));
            }
            pulse.wait(deadline);
        }
    }

    /// The last lines of every journal and log, for the person who reads about a failure.
    #[must_use]
    pub fn dump(&self) -> String {
        let mut out = String::new();
        for (host, machine) in &self.machines {
            out.push_str(&format!("--- {host}: {}\n", if machine.is_on() { "on" } else { "off" }));
            for line in tail(&self.journal(host).unwrap_or_default()) {
                out.push_str(&format!("{} #{} {}\n", line.boot_ms, line.sequence_number, line.text()));
            }
            let log = match machine.image {
                Some(_) => machines::read_log(&machine.dir),
                None => fs::read_to_string(machine.dir.join("agent.log")).unwrap_or_default(),
            };
            out.push_str(&format!("--- {host}: stderr\n"));
            for line in tail(&log.lines().collect::<Vec<_>>()) {
                out.push_str(&format!("{line}\n"));
            }
            for name in ["jobs.log", "console.log"] {
                let log = fs::read_to_string(machine.dir.join(name)).unwrap_or_default();
                out.extend(tail(&log.lines().collect::<Vec<_>>()).iter().map(|line| format!("{line}\n")));
            }
        }
        let log = fs::read_to_string(self.dir.join("witness/witness.log")).unwrap_or_default();
        out.push_str(&format!("--- witness\n{log}"));
        for workload in &self.hardware.workload {
            out.push_str(&format!("--- {}: where it ran\n", workload.name));
            for run in self.workload_runs(&workload.name) {
                out.push_str(&format!("{run:?}\n"));
            }
        }
        out.extend(self.address_watcher.iter().map(|watch| watch.describe_holders(&self.hardware)));
        out
    }
}

fn tail<T>(lines: &[T]) -> &[T] {
    lines.get(lines.len().saturating_sub(DUMP_LINES)..).unwrap_or_default()
}

impl Drop for Lab {
    fn drop(&mut self) {
        cleanup::remove_lab(&self.id);
    }
}

/// Locks `mutex` even if it is poisoned. The lab links none of the product's crates, so it cannot use
/// `palisade_os::sync`.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
