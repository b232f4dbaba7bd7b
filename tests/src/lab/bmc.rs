//! Simulates a host's BMC with OpenIPMI's `ipmi_sim`, a complete IPMI 2.0 controller. For each power command,
//! `ipmi_sim` runs [`run_chassis_command`], which switches the lab host on or off.
//!
//! Faults are injected through *knobs*, which are files in the host's `bmc` directory. `delay` holds the
//! seconds that a command takes. `switch` holds the seconds between accepting a command and carrying it out.
//! `wrong` holds the number of upcoming readings that report "off" regardless of the power state. While `lie`
//! exists, commands are accepted but ignored, and while `fail` exists, they return an error.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use super::error::{Context, LabError, Result};
use super::hardware;
use super::power::LabMachine;
use super::shell;
use super::wait;

/// The user name with which the hosts log in.
pub const USER: &str = "admin";
/// Generous: `ipmi_sim` normally opens its socket within 0.1 s.
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// The simulated BMC of one host.
#[derive(Debug)]
pub struct LabBmc {
    machine: LabMachine,
    netns: String,
    cgroup: PathBuf,
    process: Option<Child>,
}

/// Returns the password of a host's BMC, which differs for each host.
#[must_use]
pub fn password(host: &str) -> String {
    format!("hV7q-power-{host}")
}

impl LabBmc {
    /// Writes the BMC's configuration files. Call [`LabBmc::start`] to run it.
    ///
    /// The BMC reports the GUID that belongs to the host with the id `guid_host_id`.
    ///
    /// # Errors
    /// The files cannot be written.
    pub fn install(
        machine: &LabMachine,
        host_id: usize,
        guid_host_id: usize,
        has_sensors: bool,
        netns: &str,
        cgroup: &Path,
    ) -> Result<Self> {
        let dir = machine.dir.join("bmc");
        shell::make_dir(&dir.join("state"))?;
        let lab = shell::own_program()?;
        let lan_config = format!(
            "name \"{name}\"\nset_working_mc 0x20\n  startlan 1\n    addr {address} 623\n    priv_limit admin\n    \
             allowed_auths_callback none md2 md5 straight\n    allowed_auths_user none md2 md5 straight\n    \
             allowed_auths_operator none md2 md5 straight\n    allowed_auths_admin none md2 md5 straight\n    \
             guid {guid}\n  endlan\n  chassis_control \"{lab} chassis {dir}\"\n  \
             user 1 true \"\" \"test\" user 10 none md2 md5 straight\n  \
             user 2 true \"{USER}\" \"{password}\" admin 10 none md2 md5 straight\n",
            name = machine.name,
            address = hardware::bmc_address(host_id),
            guid = hardware::bmc_guid(guid_host_id),
            lab = lab.display(),
            dir = machine.dir.display(),
            password = password(&machine.name),
        );
        shell::write(&dir.join("lan.conf"), &lan_config, 0o600)?;
        let sensors = if has_sensors { super::sensors::install(&dir)? } else { String::new() };
        let emulator_commands = format!(
            "mc_setbmc 0x20\nmc_add 0x20 0 no-device-sdrs 0x23 9 8 0x9f 0x1291 0xf02 persist_sdr\n\
             sel_enable 0x20 1000 0x0a\n{sensors}mc_enable 0x20\n"
        );
        shell::write(&dir.join("sim.emu"), &emulator_commands, 0o644)?;
        Ok(Self { machine: machine.clone(), netns: netns.into(), cgroup: cgroup.into(), process: None })
    }

    /// Starts the controller and waits until its port is open.
    ///
    /// # Errors
    /// `ipmi_sim` did not come up.
    pub fn start(&mut self) -> Result<()> {
        let dir = self.machine.dir.join("bmc");
        let log = fs::OpenOptions::new().create(true).append(true).open(dir.join("ipmi_sim.log"));
        let log = log.context("ipmi_sim.log")?;
        let mut shell = shell::command_in_own_session(
            &self.cgroup,
            &self.netns,
            "ipmi_sim -n -c lan.conf -f sim.emu -s state",
        );
        shell.current_dir(&dir);
        shell.stdout(log.try_clone().context("ipmi_sim.log")?).stderr(log);
        let process = shell.spawn().context("ipmi_sim")?;
        let pid = process.id();
        self.process = Some(process);
        let is_listening = || {
            fs::read_to_string(format!("/proc/{pid}/net/udp")).is_ok_and(|table| self.has_open_socket(&table))
        };
        wait::poll_quickly(wait::deadline(START_TIMEOUT), is_listening)
            .then_some(())
            .ok_or_else(|| LabError::new(format!("ipmi_sim of {} did not open port 623", self.machine.name)))
    }

    fn has_open_socket(&self, table: &str) -> bool {
        // /proc/net/udp writes 10.77.1.101:623 as 65014D0A:026F.
        let lan_config = fs::read_to_string(self.machine.dir.join("bmc/lan.conf")).unwrap_or_default();
        let address = lan_config.lines().find_map(|line| line.trim().strip_prefix("addr 10.77.1."));
        let last_octet =
            address.and_then(|rest| rest.split(' ').next()).and_then(|byte| byte.parse::<u8>().ok());
        last_octet.is_some_and(|last_octet| table.contains(&format!("{last_octet:02X}014D0A:026F")))
    }

    /// Cuts the BMC's own power, which ends its sessions and any command in progress.
    pub fn unplug(&mut self) {
        if let Some(mut process) = self.process.take() {
            // Kill a running chassis command too, or it would still switch the host.
            for pid in descendants(process.id()) {
                let _ = shell::try_run("kill", &["-9", &pid.to_string()]);
            }
            let _ = process.kill();
            let _ = process.wait();
        }
    }

    /// Changes the password and restarts the BMC, which ends all sessions.
    ///
    /// # Errors
    /// The configuration cannot be written, or the BMC did not come up again.
    pub fn rotate_password(&mut self) -> Result<()> {
        let path = self.machine.dir.join("bmc/lan.conf");
        let old = password(&self.machine.name);
        let rotated = shell::read(&path)?.replace(&format!("\"{old}\""), &format!("\"new-{old}\""));
        shell::write(&path, &rotated, 0o600)?;
        self.unplug();
        self.start()
    }

    /// Sets or clears a knob.
    ///
    /// # Errors
    /// The knob's file cannot be written.
    pub fn set_knob(&self, name: &str, value: Option<&str>) -> Result<()> {
        let path = self.machine.dir.join("bmc").join(name);
        match value {
            Some(value) => shell::write(&path, value, 0o644),
            None if path.exists() => fs::remove_file(&path).context(path.display()),
            None => Ok(()),
        }
    }
}

/// Lists all descendants of a process, children before their parents.
fn descendants(pid: u32) -> Vec<u32> {
    let child_pids = fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).unwrap_or_default();
    let mut pids = Vec::new();
    for child in child_pids.split_whitespace().filter_map(|child| child.parse().ok()) {
        pids.extend(descendants(child));
        pids.push(child);
    }
    pids
}

/// Handles one power command or status query. `ipmi_sim` runs this as `lab chassis DIR ARGUMENTS`.
///
/// # Errors
/// The knob `fail` is set, the command is unknown, or the host could not be switched.
pub fn run_chassis_command(dir: &Path, arguments: &[String]) -> Result<()> {
    close_inherited_fds()?;
    let machine = LabMachine::load(dir)?;
    let knob = |name: &str| fs::read_to_string(dir.join("bmc").join(name)).ok();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    match arguments.as_slice() {
        ["get", "power"] => {
            let wrong_readings_left =
                knob("wrong").and_then(|count| count.parse::<u32>().ok()?.checked_sub(1));
            wrong_readings_left.iter().try_for_each(|remaining| {
                shell::write(&dir.join("bmc/wrong"), &remaining.to_string(), 0o644)
            })?;
            println!("power:{}", u8::from(machine.is_on() && wrong_readings_left.is_none()));
            Ok(())
        }
        ["get", ..] => Ok(()),
        ["set", command @ ("power" | "reset" | "shutdown"), value] => {
            log_command(dir, &format!("{command} {value}"))?;
            let delay_s = knob("delay").and_then(|delay| delay.trim().parse().ok()).unwrap_or(0);
            wait::pause(Duration::from_secs(delay_s));
            if knob("fail").is_some() {
                return Err(LabError::new("the chassis fails (knob `fail`)"));
            }
            if knob("lie").is_some() {
                return Ok(());
            }
            let Some(seconds) = knob("switch") else { return apply_power_command(&machine, command, value) };
            let mut delayed_switch = Command::new(shell::own_program()?);
            delayed_switch.arg("chassis").arg(dir).args(["after", &seconds, command, value]);
            delayed_switch
                .stdin(Stdio::null())
                .stdout(Stdio::null())
                .spawn()
                .map(drop)
                .context("the slow chassis")
        }
        ["after", seconds, command, value] => {
            wait::pause(Duration::from_secs(seconds.parse().unwrap_or(0)));
            apply_power_command(&machine, command, value)
        }
        _ => Err(LabError::new(format!("chassis: {}: not known", arguments.join(" ")))),
    }
}

fn apply_power_command(machine: &LabMachine, command: &str, value: &str) -> Result<()> {
    match (command, value) {
        ("power", "1") => machine.switch_on(),
        ("reset", _) => machine.switch_off().and_then(|()| machine.switch_on()),
        (_, _) => machine.switch_off(),
    }
}

/// Logs a power command with its time, so that a scenario can check how often a host was fenced.
fn log_command(dir: &Path, command: &str) -> Result<()> {
    use std::io::Write;
    let path = dir.join("bmc/orders.log");
    let mut log = fs::OpenOptions::new().create(true).append(true).open(&path).context(path.display())?;
    writeln!(log, "{} {command}", super::clock_ms()).context(path.display())
}

/// Closes the descriptors inherited from `ipmi_sim`. A host booted by this process would otherwise keep the
/// BMC's sockets open.
fn close_inherited_fds() -> Result<()> {
    let open_fds = fs::read_dir("/proc/self/fd").context("/proc/self/fd")?;
    let open_fds: Vec<i32> =
        open_fds.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok()).collect();
    for fd in open_fds.into_iter().filter(|fd| *fd > 2) {
        // Ignore errors: the list includes the descriptor of `/proc/self/fd` itself, which is already closed.
        let _ = nix::unistd::close(fd);
    }
    Ok(())
}
