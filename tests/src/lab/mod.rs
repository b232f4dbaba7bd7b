//! A *lab* simulates one cluster on the local machine: its hosts, BMCs, network, MQTT broker and witness.
//! Dropping the lab removes all of them.
//!
//! Each host consists of a network namespace, a cgroup and a mount namespace. Killing the cgroup simulates a
//! power loss. The mount namespace gives the host its own boot id, DMI UUID, `/run` and `/etc/palisade`.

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

/// The time allowed for a command inside a host. Installing a package or running tests can be slow on a busy
/// machine.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(120);
/// The namespaces that `nsenter` must enter for a program to see a host as a logged-in user would.
pub(crate) const NSENTER_ARGUMENTS: [&str; 6] = ["--mount", "--uts", "--ipc", "--net", "--pid", "--cgroup"];
/// Arguments for `nsenter` that leave it to a shell to fork, as entering a PID namespace requires. If
/// `nsenter` forked, it would stop itself when systemd stops all processes during a shutdown, and the
/// shutdown would never finish.
const FORK_IN_SHELL: [&str; 6] = ["--no-fork", "--", "sh", "-c", "\"$@\"; exit", "sh"];
/// How many lines of each journal and log a failure report shows.
const DUMP_LINES: usize = 25;

/// Returns `CLOCK_BOOTTIME` in milliseconds. The journals' `boot_ms` fields use the same clock.
#[must_use]
pub fn clock_ms() -> u64 {
    let now = nix::time::clock_gettime(nix::time::ClockId::CLOCK_BOOTTIME);
    now.map_or(0, |now| u64::try_from(Duration::from(now).as_millis()).unwrap_or(0))
}

/// One running lab.
#[derive(Debug)]
pub struct Lab {
    /// The unique id that is part of the names of the lab's directory, cgroup and namespaces.
    pub id: String,
    /// The temporary directory with all files of the lab.
    pub dir: PathBuf,
    /// The description from which the lab was built.
    pub hardware: LabHardware,
    /// The bridges and links between the machines.
    pub network: LabNetwork,
    /// Hosts by name.
    pub machines: BTreeMap<String, LabMachine>,
    /// BMCs by host.
    pub bmcs: BTreeMap<String, LabBmc>,
    /// The broker, when there is one.
    pub broker: Option<LabService>,
    /// The witness, when there is one.
    pub witness: Option<LabService>,
    /// The monitoring subscriber, if the hosts send telemetry.
    pub monitoring: Option<LabService>,
    /// The DNS server at the third site, if the hosts are split between two sites.
    pub dns: Option<LabService>,
    /// The switch's SNMP daemon, if the switch supports SNMP.
    pub snmpd: Option<LabService>,
    /// The scanner for leaked secrets, after [`Lab::watch_secrets`] has started it.
    pub secret_scanner: Option<SecretScanner>,
    /// The watcher for duplicate addresses, if any workload has an address.
    pub address_watcher: Option<AddressWatcher>,
    /// The packets that the step `intruder listens` has captured.
    pub captured_packets: Vec<packets::CapturedPacket>,
    /// The part of each workload's log that has been read so far.
    workload_logs: Mutex<BTreeMap<String, workload::WorkloadLog>>,
    keys: LabKeys,
    binaries: Binaries,
    /// How often each host's disk has been moved to another machine, indexed by host id.
    machine_swaps: Vec<u8>,
}

impl Lab {
    /// Returns the host with this name.
    ///
    /// # Errors
    /// No such host.
    pub fn machine(&self, host: &str) -> Result<&LabMachine> {
        self.machines.get(host).context(format!("host {host}"))
    }

    /// Returns the BMC of `host`.
    ///
    /// # Errors
    /// No such host.
    pub fn bmc(&mut self, host: &str) -> Result<&mut LabBmc> {
        self.bmcs.get_mut(host).context(format!("the BMC of {host}"))
    }

    /// Installs a configuration that includes the hosts in `added_later`, and tells all running agents to
    /// reload.
    ///
    /// # Errors
    /// A file cannot be written.
    pub fn load_full_config(&self) -> Result<()> {
        let config = cluster::render(&self.hardware, &self.hardware.hosts, &self.machine_swaps, &self.keys)?;
        for machine in self.hardware.hosts.iter().filter_map(|host| self.machines.get(host)) {
            cluster::install(&machine.dir.join("etc"), &config, &self.hardware, &self.keys)?;
        }
        for machine in self.machines.values().filter(|machine| machine.agent_pid().is_some()) {
            self.signal_agent(&machine.name, "HUP")?;
        }
        Ok(())
    }

    /// Starts scanning the hosts' processes for leaked keys and passwords.
    ///
    /// # Errors
    /// The scanner's thread cannot be started.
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

    /// Simulates moving a host's disk to another machine: the name and keys stay, but the DMI UUID changes.
    /// Only the configuration on that host is updated with the new UUID.
    ///
    /// # Errors
    /// A file cannot be written.
    pub fn swap_machine(&mut self, host: &str) -> Result<()> {
        let id = self.hardware.host_id(host)?;
        let mut machine_swaps = self.machine_swaps.clone();
        if let Some(swap_count) = machine_swaps.get_mut(id) {
            *swap_count += 1;
        }
        let config = cluster::render(&self.hardware, &self.initial_hosts(), &machine_swaps, &self.keys)?;
        let machine = self.machine(host)?;
        cluster::install(&machine.dir.join("etc"), &config, &self.hardware, &self.keys)?;
        let uuid = hardware::machine_uuid(id, machine_swaps.get(id).copied().unwrap_or(1));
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

    /// Starts or stops a host's agent, as `systemctl start` and `systemctl stop` do.
    ///
    /// # Errors
    /// The host is off.
    pub fn set_agent_running(&self, host: &str, run: bool) -> Result<()> {
        let machine = self.machine(host)?;
        if machine.image.is_some() {
            let verb = if run { "start" } else { "stop" };
            return self.run_shell(host, &format!("systemctl --no-block {verb} palisade"));
        }
        shell::write(&machine.dir.join("want"), if run { "run" } else { "stop" }, 0o644)?;
        if run {
            return shell::run("kill", &["-USR1", &machine.init_pid()?.to_string()]).map(drop);
        }
        self.signal_agent(host, "TERM")
    }

    /// Runs the `palisade` CLI inside a host, and returns its exit code and output.
    ///
    /// # Errors
    /// The host is off.
    pub fn run_cli(&self, host: &str, arguments: &[&str]) -> Result<shell::CommandOutput> {
        let machine = self.machine(host)?;
        let pid = machine.init_pid()?.to_string();
        let installed = Path::new("/usr/bin/palisade").to_path_buf();
        let palisade = if machine.image.is_some() { installed } else { machine.dir.join("palisade") };
        let palisade = palisade.display().to_string();
        let nsenter_arguments =
            [&NSENTER_ARGUMENTS[..], &["--target", &pid], &FORK_IN_SHELL, &[&palisade], arguments].concat();
        shell::try_run_within(COMMAND_TIMEOUT, "nsenter", &nsenter_arguments)
    }

    /// Returns the configuration directory of a host or of the witness.
    ///
    /// # Errors
    /// No such host.
    pub fn config_path(&self, host: &str) -> Result<PathBuf> {
        match &self.witness {
            Some(_) if host == "witness" => Ok(self.dir.join("witness")),
            Some(_) | None => Ok(self.machine(host)?.dir.join("etc")),
        }
    }

    /// Runs a shell command inside a host. For `witness`, runs it in the witness's configuration directory.
    ///
    /// # Errors
    /// The host is off, or the command fails.
    pub fn run_shell(&self, host: &str, command: &str) -> Result<()> {
        // In a lab with systemd, the witness has a machine of its own and is treated like a host.
        if host == "witness" && self.witness.is_some() {
            let script = format!("cd {} && {command}", self.config_path(host)?.display());
            return shell::run("sh", &["-c", &script]).map(drop);
        }
        let output = self.shell_output(host, command)?;
        if output.exit_code == Some(0) {
            return Ok(());
        }
        Err(LabError::new(format!("{host}: {command}: exit {:?}: {}", output.exit_code, output.text.trim())))
    }

    /// Runs a shell command inside a host, and returns its exit code and output.
    ///
    /// # Errors
    /// The host is off.
    pub fn shell_output(&self, host: &str, command: &str) -> Result<shell::CommandOutput> {
        let machine = self.machine(host)?;
        let pid = machine.init_pid()?.to_string();
        // On a host without packages, the CLI is in the host's directory.
        let tests = env!("CARGO_MANIFEST_DIR");
        let script = format!(
            "PATH=$PATH:{}; LAB_TESTS='{tests}'; export PG={}; {command}",
            machine.dir.display(),
            postgres::version()
        );
        let nsenter_arguments =
            [&NSENTER_ARGUMENTS[..], &["--target", &pid], &FORK_IN_SHELL, &["sh", "-c", &script]].concat();
        shell::try_run_within(COMMAND_TIMEOUT, "nsenter", &nsenter_arguments)
    }

    /// Returns the path of the CLI under test.
    #[must_use]
    pub fn palisade_path(&self) -> &Path {
        &self.binaries.palisade
    }

    /// Reads a host's journal.
    ///
    /// # Errors
    /// No such host.
    pub fn journal(&self, host: &str) -> Result<Vec<ObservedJournalLine>> {
        Ok(journal::read(host, &self.machine(host)?.dir.join("var/journal")))
    }

    /// Reads the journals of all hosts, merged in time order.
    ///
    /// # Errors
    /// A host in `hardware` has no machine, which cannot happen once the lab is built.
    pub fn journals(&self) -> Result<Vec<ObservedJournalLine>> {
        let mut lines = Vec::new();
        for host in &self.hardware.hosts {
            lines.extend(self.journal(host)?);
        }
        lines.sort_by_key(|line| line.boot_ms);
        Ok(lines)
    }

    /// Lists every run of a workload so far.
    #[must_use]
    pub fn workload_runs(&self, workload: &str) -> Vec<workload::WorkloadRun> {
        let mut logs = lock(&self.workload_logs);
        logs.entry(workload.to_owned())
            .or_default()
            .read_runs(&self.dir.join("shared").join(format!("{workload}.log")))
    }

    /// Lists the hosts that currently run a workload. A host counts if the workload logged a line there in
    /// the last 300 ms, or if the latest run's process is still alive and merely short of CPU time.
    #[must_use]
    pub fn hosts_running(&self, workload: &str) -> Vec<String> {
        let since_ms = clock_ms().saturating_sub(300);
        let runs = self.workload_runs(workload);
        let is_writer_delayed = |run: &workload::WorkloadRun| {
            runs.last() == Some(run)
                && self.machine(&run.host).is_ok_and(|host| host.runs_writer(workload, run.pid))
        };
        let recent = runs.iter().filter(|run| run.last_line_at_ms >= since_ms || is_writer_delayed(run));
        let mut hosts: Vec<String> = recent.map(|run| run.host.clone()).collect();
        // After a quick restart, two runs on the same host are both recent.
        hosts.dedup();
        hosts
    }

    /// Checks that `host` holds the address of `workload`, if the workload has one.
    ///
    /// # Errors
    /// Another machine holds the address, or none does yet.
    pub fn check_reachable_on(&self, workload: &str, host: &str) -> Result<()> {
        let workload = self.hardware.workload.iter().find(|other| other.name == workload);
        let watcher_and_workload = self.address_watcher.as_ref().zip(workload);
        watcher_and_workload
            .map_or(Ok(()), |(watcher, workload)| watcher.check_leads_to(&self.hardware, workload, host))
    }

    /// Waits until `condition` succeeds. `limit` is the expected time, which [`wait::timeout`] extends. A
    /// slow condition is checked less often, so that it does not take CPU time from the hosts.
    ///
    /// # Errors
    /// The wait timed out. The message includes the condition's last error.
    pub fn wait_until(
        &self,
        limit: Duration,
        description: &str,
        mut condition: impl FnMut(&Self) -> Result<()>,
    ) -> Result<()> {
        let (deadline, mut last_check_time) = (wait::deadline(limit), Duration::ZERO);
        self.watch_until(limit, description, |lab| {
            wait::pause_after_poll(last_check_time, deadline);
            let check_started_at = Instant::now();
            condition(lab).inspect_err(|_| last_check_time = check_started_at.elapsed())
        })
    }

    /// Waits until `condition` succeeds, checking it whenever a journal or workload log changes, and at least
    /// every 25 ms.
    ///
    /// # Errors
    /// The wait timed out. The message includes the condition's last error.
    pub fn watch_until(
        &self,
        limit: Duration,
        description: &str,
        mut condition: impl FnMut(&Self) -> Result<()>,
    ) -> Result<()> {
        let limit = wait::timeout(limit);
        let deadline = Instant::now() + limit;
        let journals = self.machines.values().map(|machine| machine.dir.join("var/journal"));
        // A machine without an agent has no journal directory.
        let journals: Vec<PathBuf> = journals.filter(|journal| journal.exists()).collect();
        let shared = self.dir.join("shared");
        let change_watcher =
            wait::ChangeWatcher::new(journals.iter().map(PathBuf::as_path).chain([shared.as_path()]))?;
        loop {
            let Err(last_error) = condition(self) else { return Ok(()) };
            if Instant::now() >= deadline {
                return Err(LabError::new(format!(
                    "{description}: not within {limit:?}; last: {last_error}"
                )));
            }
            change_watcher.wait(deadline);
        }
    }

    /// Returns the last lines of every journal and log, for a failure report.
    #[must_use]
    pub fn dump(&self) -> String {
        let mut report = String::new();
        for (host, machine) in &self.machines {
            report.push_str(&format!("--- {host}: {}\n", if machine.is_on() { "on" } else { "off" }));
            for line in tail(&self.journal(host).unwrap_or_default()) {
                report.push_str(&format!("{} #{} {}\n", line.boot_ms, line.sequence_number, line.text()));
            }
            let log = match machine.image {
                Some(_) => machines::read_log(&machine.dir),
                None => fs::read_to_string(machine.dir.join("agent.log")).unwrap_or_default(),
            };
            report.push_str(&format!("--- {host}: stderr\n"));
            for line in tail(&log.lines().collect::<Vec<_>>()) {
                report.push_str(&format!("{line}\n"));
            }
            for name in ["jobs.log", "console.log"] {
                let log = fs::read_to_string(machine.dir.join(name)).unwrap_or_default();
                report.extend(tail(&log.lines().collect::<Vec<_>>()).iter().map(|line| format!("{line}\n")));
            }
        }
        let log = fs::read_to_string(self.dir.join("witness/witness.log")).unwrap_or_default();
        report.push_str(&format!("--- witness\n{log}"));
        for workload in &self.hardware.workload {
            report.push_str(&format!("--- {}: where it ran\n", workload.name));
            for run in self.workload_runs(&workload.name) {
                report.push_str(&format!("{run:?}\n"));
            }
        }
        report.extend(self.address_watcher.iter().map(|watcher| watcher.describe_holders(&self.hardware)));
        report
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
