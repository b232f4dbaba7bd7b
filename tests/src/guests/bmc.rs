//! Emulates the baseboard management controller (BMC) of a guest with OpenIPMI's `ipmi_sim`. The guest
//! reaches the BMC as `/dev/ipmi0`. Other machines reach it over the network, and can power the guest off.
//!
//! A [`Rack`] is the isolated environment of one test's virtual machines (*guests*), with its own network
//! namespace.

use std::net::{Ipv4Addr, SocketAddrV4};
use std::path::PathBuf;
use std::time::Duration;

use super::Rack;
use super::process::RackProcess;
use crate::lab::error::Result;
use crate::lab::wait;
use crate::lab::{sensors, shell};

/// The user name of the BMC's administrator.
pub const USER: &str = "admin";
/// The password of [`USER`].
pub const PASSWORD: &str = "power";
/// `ipmi_sim` normally opens its ports within 0.1 s.
const START_TIMEOUT: Duration = Duration::from_secs(10);

/// An otherwise unused address, which is reachable both from guests and from programs in the rack.
const DEDICATED_ADDRESS: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(10, 0, 9, 1), 623);
/// The script that `ipmi_sim` runs with `get NAME...` to read the BMC's network settings.
const LAN_CONFIG_SCRIPT: &str = "#!/bin/sh\nfor name; do\n  case $name in\n    ip_addr) echo ip_addr:ADDRESS ;;\n    \
                     ip_addr_src) echo ip_addr_src:static ;;\n    subnet_mask) echo subnet_mask:255.0.0.0 ;;\n    \
                     mac_addr) echo mac_addr:02:00:00:00:00:01 ;;\n    get | set | check) ;;\n    *) echo $name:0.0.0.0 ;;\n  esac\ndone\n";

/// The file from which the temperature sensor reads its value.
const TEMPERATURE_FILE: &str = "temperature";
/// A Full Sensor Record, as defined in section 43.1 of the IPMI 2.0 specification.
const TEMPERATURE_SENSOR_RECORD: [u8; 56] = [
    1, 0, 0x51, 1, 51, 0x20, 0, 7, 3, 1, 0x7f, 0x68, 1, 1, 0x95, 0x7a, 0x95, 0x7a, 0x3f, 0x3f, 0, 1, 0, 0, 5,
    0, 0x9c, 0xc0, 0, 0xf0, 0, 0, 0, 0, 255, 0, 230, 210, 190, 0, 0, 0, 2, 2, 0, 0, 0, 0xc8, b'C', b'P',
    b'U', b' ', b'T', b'e', b'm', b'p',
];

/// A running BMC, which can be attached to at most one guest.
#[derive(Debug)]
pub struct GuestBmc {
    process: RackProcess,
    lan: SocketAddrV4,
    system_port: u16,
    dir: PathBuf,
}

impl GuestBmc {
    /// Starts a BMC with this GUID (32 hexadecimal digits). `ipmi_sim` reports the GUID only over the
    /// network.
    ///
    /// # Errors
    /// `ipmi_sim` (package openipmi) does not come up.
    pub fn start(rack: &Rack, name: &str, guid: &str) -> Result<Self> {
        Self::start_at(rack, name, guid, SocketAddrV4::new(Ipv4Addr::LOCALHOST, rack.allocate_port()), "")
    }

    /// Starts a BMC that is not attached to a guest. Its fake chassis reports the power state that was last
    /// set by [`GuestBmc::set_powered`] or by an IPMI command.
    ///
    /// # Errors
    /// As [`GuestBmc::start`].
    pub fn start_unwired(rack: &Rack, name: &str, guid: &str) -> Result<Self> {
        let (script, dir) = (concat!(env!("CARGO_MANIFEST_DIR"), "/peers/chassis.sh"), rack.dir().join(name));
        let chassis = format!("  chassis_control \"sh {script} {}\"\n", dir.display());
        let bmc = Self::start_at(
            rack,
            name,
            guid,
            SocketAddrV4::new(Ipv4Addr::LOCALHOST, rack.allocate_port()),
            &chassis,
        )?;
        bmc.set_powered(false).map(|()| bmc)
    }

    /// Starts a BMC with a dedicated IP address and the standard IPMI port, like a real one. A rack can have
    /// only one such BMC.
    ///
    /// # Errors
    /// As [`GuestBmc::start`].
    pub fn start_with_own_address(rack: &Rack, name: &str, guid: &str) -> Result<Self> {
        shell::run(
            "ip",
            &["-n", &rack.netns(), "addr", "add", &format!("{}/32", DEDICATED_ADDRESS.ip()), "dev", "lo"],
        )?;
        Self::start_at(rack, name, guid, DEDICATED_ADDRESS, "")
    }

    fn start_at(rack: &Rack, name: &str, guid: &str, lan: SocketAddrV4, chassis: &str) -> Result<Self> {
        let dir = rack.dir().join(name);
        shell::make_dir(&dir.join("state"))?;
        let system_port = rack.allocate_port();
        // `ipmi_sim` runs this script when the guest asks for the address of its BMC.
        let lan_script = dir.join("place");
        shell::write(&lan_script, &LAN_CONFIG_SCRIPT.replace("ADDRESS", &lan.ip().to_string()), 0o755)?;
        let conf = format!(
            "name \"{name}\"\nset_working_mc 0x20\n  startlan 1\n    addr {ip} {port}\n    priv_limit admin\n    \
             allowed_auths_callback none md2 md5 straight\n    allowed_auths_user none md2 md5 straight\n    \
             allowed_auths_operator none md2 md5 straight\n    allowed_auths_admin none md2 md5 straight\n    \
             guid {guid}\n    lan_config_program \"{lan_program}\"\n  endlan\n{chassis}  serial 15 127.0.0.1 {system_port} codec VM\n  \
             user 1 true \"\" \"test\" user 10 none md2 md5 straight\n  \
             user 2 true \"{USER}\" \"{PASSWORD}\" admin 10 none md2 md5 straight\n",
            ip = lan.ip(),
            port = lan.port(),
            lan_program = lan_script.display(),
        );
        shell::write(&dir.join("lan.conf"), &conf, 0o600)?;
        let sensor = dir.join(TEMPERATURE_FILE);
        shell::write(&sensor, "100\n", 0o644)?;
        let record_bytes: Vec<String> =
            TEMPERATURE_SENSOR_RECORD.iter().map(|byte| format!("{byte:#04x}")).collect();
        let emulator_commands = format!(
            "mc_setbmc 0x20\nmc_add 0x20 0 no-device-sdrs 0x23 9 8 0x9f 0x1291 0xf02 persist_sdr\nsel_enable 0x20 1000 0x0a\n\
             sensor_add 0x20 0 7 1 1 poll 100 file \"{}\"\nsensor_set_threshold 0x20 0 7 settable 111111 230 210 190 0 0 0\n\
             sensor_set_event_support 0x20 0 7 enable scanning per-state {every} {every} {every} {every}\n\
             main_sdr_add 0x20 {}\n{}mc_enable 0x20\n",
            sensor.display(),
            record_bytes.join(" "),
            sensors::install(&dir)?,
            every = "000111111111111",
        );
        shell::write(&dir.join("sim.emu"), &emulator_commands, 0o644)?;
        let arguments = ["-n", "-c", "lan.conf", "-f", "sim.emu", "-s", "state"].map(str::to_owned);
        let mut process = RackProcess::start(rack, name, &dir, "ipmi_sim", &arguments)?;
        let system_address = SocketAddrV4::new(Ipv4Addr::LOCALHOST, system_port);
        let is_up = |process: &RackProcess| {
            process.is_port_open("udp", lan) && process.is_port_open("tcp", system_address)
        };
        wait::poll_quickly(wait::deadline(START_TIMEOUT), || is_up(&process) || process.has_ended());
        if process.has_ended() || !is_up(&process) {
            return Err(process
                .error_with_output(format!("{name}: ipmi_sim (package openipmi) did not open its ports:")));
        }
        Ok(Self { process, lan, system_port, dir })
    }

    /// The address at which the BMC serves IPMI 2.0 (RMCP+, cipher suite 3).
    #[must_use]
    pub fn address(&self) -> SocketAddrV4 {
        self.lan
    }

    /// The UDP port of [`GuestBmc::address`].
    #[must_use]
    pub fn port(&self) -> u16 {
        self.lan.port()
    }

    /// Sets the raw value of the sensor `CPU Temp`. The temperature is `raw / 2 - 10` °C, and is critical
    /// from 95 °C.
    ///
    /// # Errors
    /// The sensor's file cannot be written.
    pub fn set_temperature(&self, raw: u8) -> Result<()> {
        shell::write(&self.dir.join(TEMPERATURE_FILE), &format!("{raw}\n"), 0o644)
    }

    /// Sets the state bits of one of the discrete [`sensors`].
    ///
    /// # Errors
    /// The sensor's file cannot be written.
    pub fn set_sensor_states(&self, sensor: &str, bits: u16) -> Result<()> {
        shell::write(&self.dir.join(sensor), &format!("{bits}\n"), 0o644)
    }

    /// Sets the power state that the fake chassis reports.
    ///
    /// # Errors
    /// The state file cannot be written.
    pub fn set_powered(&self, is_on: bool) -> Result<()> {
        shell::write(&self.dir.join("power"), &format!("{}\n", u8::from(is_on)), 0o644)
    }

    /// Freezes the BMC so that it stops answering, or thaws it.
    ///
    /// # Errors
    /// The process cannot be frozen or thawed.
    pub fn set_silent(&self, silent: bool) -> Result<()> {
        self.process.set_frozen(silent)
    }

    /// The TCP port of the system interface, to which QEMU connects.
    pub(super) fn system_port(&self) -> u16 {
        self.system_port
    }
}
