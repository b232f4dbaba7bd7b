//! A board's BMC: OpenIPMI's `ipmi_sim`, which a guest reaches as `/dev/ipmi0` and others over the network, and which switches the
//! guest's power.

use std::net::{Ipv4Addr, SocketAddrV4};
use std::path::PathBuf;
use std::time::Duration;

use super::Rack;
use super::process::RackProcess;
use crate::lab::error::Result;
use crate::lab::wait;
use crate::lab::{sensors, shell};

/// The name to log in with.
pub const USER: &str = "admin";
/// And its password.
pub const PASSWORD: &str = "power";
/// It opens its ports within 0.1 s.
const START_LIMIT: Duration = Duration::from_secs(10);

/// An address of the rack that no guest needs for itself. Guests and the rack reach it alike.
const OWN_ADDRESS: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(10, 0, 9, 1), 623);
/// Says how the BMC is reached over the network: `place get NAME...`.
const PLACE: &str = "#!/bin/sh\nfor name; do\n  case $name in\n    ip_addr) echo ip_addr:ADDRESS ;;\n    \
                     ip_addr_src) echo ip_addr_src:static ;;\n    subnet_mask) echo subnet_mask:255.0.0.0 ;;\n    \
                     mac_addr) echo mac_addr:02:00:00:00:00:01 ;;\n    get | set | check) ;;\n    *) echo $name:0.0.0.0 ;;\n  esac\ndone\n";

/// What its sensor reads.
const SENSOR: &str = "temperature";
/// The sensor's full record (IPMI 2.0, 43.1).
const DESCRIPTION: [u8; 56] = [
    1, 0, 0x51, 1, 51, 0x20, 0, 7, 3, 1, 0x7f, 0x68, 1, 1, 0x95, 0x7a, 0x95, 0x7a, 0x3f, 0x3f, 0, 1, 0, 0, 5,
    0, 0x9c, 0xc0, 0, 0xf0, 0, 0, 0, 0, 255, 0, 230, 210, 190, 0, 0, 0, 2, 2, 0, 0, 0, 0xc8, b'C', b'P',
    b'U', b' ', b'T', b'e', b'm', b'p',
];

/// A running BMC, of one guest at most.
#[derive(Debug)]
pub struct GuestBmc {
    process: RackProcess,
    lan: SocketAddrV4,
    system: u16,
    dir: PathBuf,
}

impl GuestBmc {
    /// Starts a BMC with this GUID (32 hexadecimal digits), which `ipmi_sim` tells over the network alone.
    ///
    /// # Errors
    /// `ipmi_sim` (package openipmi) does not come up.
    pub fn start(rack: &Rack, name: &str, guid: &str) -> Result<Self> {
        Self::start_at(rack, name, guid, SocketAddrV4::new(Ipv4Addr::LOCALHOST, rack.allocate_port()), "")
    }

    /// Starts a BMC with a fake chassis, for a guest that is not wired to it. It reports what [`GuestBmc::set_powered`] or an order has set last.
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

    /// Starts a BMC at an address of its own and IPMI's own port, as a host's BMC has them. One of a rack.
    ///
    /// # Errors
    /// As [`GuestBmc::start`].
    pub fn start_with_own_address(rack: &Rack, name: &str, guid: &str) -> Result<Self> {
        shell::run(
            "ip",
            &["-n", &rack.netns(), "addr", "add", &format!("{}/32", OWN_ADDRESS.ip()), "dev", "lo"],
        )?;
        Self::start_at(rack, name, guid, OWN_ADDRESS, "")
    }

    fn start_at(rack: &Rack, name: &str, guid: &str, lan: SocketAddrV4, chassis: &str) -> Result<Self> {
        let dir = rack.dir().join(name);
        shell::make_dir(&dir.join("state"))?;
        let system = rack.allocate_port();
        // Asked by `ipmi_sim`, which then tells its host this address.
        let place = dir.join("place");
        shell::write(&place, &PLACE.replace("ADDRESS", &lan.ip().to_string()), 0o755)?;
        let conf = format!(
            "name \"{name}\"\nset_working_mc 0x20\n  startlan 1\n    addr {ip} {port}\n    priv_limit admin\n    \
             allowed_auths_callback none md2 md5 straight\n    allowed_auths_user none md2 md5 straight\n    \
             allowed_auths_operator none md2 md5 straight\n    allowed_auths_admin none md2 md5 straight\n    \
             guid {guid}\n    lan_config_program \"{told}\"\n  endlan\n{chassis}  serial 15 127.0.0.1 {system} codec VM\n  \
             user 1 true \"\" \"test\" user 10 none md2 md5 straight\n  \
             user 2 true \"{USER}\" \"{PASSWORD}\" admin 10 none md2 md5 straight\n",
            ip = lan.ip(),
            port = lan.port(),
            told = place.display(),
        );
        shell::write(&dir.join("lan.conf"), &conf, 0o600)?;
        let sensor = dir.join(SENSOR);
        shell::write(&sensor, "100\n", 0o644)?;
        let described: Vec<String> = DESCRIPTION.iter().map(|byte| format!("{byte:#04x}")).collect();
        let emu = format!(
            "mc_setbmc 0x20\nmc_add 0x20 0 no-device-sdrs 0x23 9 8 0x9f 0x1291 0xf02 persist_sdr\nsel_enable 0x20 1000 0x0a\n\
             sensor_add 0x20 0 7 1 1 poll 100 file \"{}\"\nsensor_set_threshold 0x20 0 7 settable 111111 230 210 190 0 0 0\n\
             sensor_set_event_support 0x20 0 7 enable scanning per-state {every} {every} {every} {every}\n\
             main_sdr_add 0x20 {}\n{}mc_enable 0x20\n",
            sensor.display(),
            described.join(" "),
            sensors::install(&dir)?,
            every = "000111111111111",
        );
        shell::write(&dir.join("sim.emu"), &emu, 0o644)?;
        let arguments = ["-n", "-c", "lan.conf", "-f", "sim.emu", "-s", "state"].map(str::to_owned);
        let mut process = RackProcess::start(rack, name, &dir, "ipmi_sim", &arguments)?;
        let inside = SocketAddrV4::new(Ipv4Addr::LOCALHOST, system);
        let is_up =
            |process: &RackProcess| process.is_port_open("udp", lan) && process.is_port_open("tcp", inside);
        wait::poll_quickly(wait::deadline(START_LIMIT), || is_up(&process) || process.has_ended());
        if process.has_ended() || !is_up(&process) {
            return Err(process
                .error_with_output(format!("{name}: ipmi_sim (package openipmi) did not open its ports:")));
        }
        Ok(Self { process, lan, system, dir })
    }

    /// Where in the rack it speaks IPMI 2.0 (RMCP+, cipher suite 3) with [`USER`].
    #[must_use]
    pub fn address(&self) -> SocketAddrV4 {
        self.lan
    }

    /// The UDP port of [`GuestBmc::address`].
    #[must_use]
    pub fn port(&self) -> u16 {
        self.lan.port()
    }

    /// Lets its sensor `CPU Temp` read this raw value: in °C half of it, less ten; critical from 95 °C on.
    ///
    /// # Errors
    /// The file that it reads cannot be written.
    pub fn set_temperature(&self, raw: u8) -> Result<()> {
        shell::write(&self.dir.join(SENSOR), &format!("{raw}\n"), 0o644)
    }

    /// Lets one of its [`sensors`] have the states of these bits.
    ///
    /// # Errors
    /// The file that it reads cannot be written.
    pub fn set_sensor_states(&self, sensor: &str, bits: u16) -> Result<()> {
        shell::write(&self.dir.join(sensor), &format!("{bits}\n"), 0o644)
    }

    /// Tells the fake chassis whether its guest runs.
    ///
    /// # Errors
    /// The file that it reads cannot be written.
    pub fn set_powered(&self, is_on: bool) -> Result<()> {
        shell::write(&self.dir.join("power"), &format!("{}\n", u8::from(is_on)), 0o644)
    }

    /// Lets it answer nobody, as if its network, or itself, had died; or lets it go on.
    ///
    /// # Errors
    /// It does not freeze, or thaw.
    pub fn set_silent(&self, silent: bool) -> Result<()> {
        self.process.set_frozen(silent)
    }

    /// Where QEMU finds it: the board's side.
    pub(super) fn system_port(&self) -> u16 {
        self.system
    }
}
