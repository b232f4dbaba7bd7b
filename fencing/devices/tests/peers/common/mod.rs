//! Emulated BMCs for the tests of the IPMI driver: OpenIPMI's `ipmi_sim` and a BMC based on pyghmi.
//!
//! Each BMC is a separate process with its own loopback port and state directory. A test changes how a BMC
//! behaves by setting a *knob*, which is a file in that directory. If a required program is missing, the test
//! fails with the name of that program.
#![allow(dead_code, unreachable_pub, reason = "each test or benchmark uses only some of these helpers")]
#![allow(clippy::unwrap_used, clippy::indexing_slicing, clippy::panic, reason = "test helpers may panic")]

pub mod proxy;

use std::fmt::Write as _;
use std::fs;
use std::net::{SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use palisade_config::{CipherSuite, DeviceKind, Privilege};
use palisade_devices::Secret;
use palisade_devices::ipmi::{IpmiConfig, IpmiDriver};

use crate::configured::configured;

pub const GUID: &str = "a123456789abcdefa123456789abcde1";
pub const USER: &str = "admin";
pub const PASSWORD: &str = "secret";
/// How long a BMC may take to start answering requests.
const START_TIMEOUT: Duration = Duration::from_secs(120);
const START_TRIES: u32 = 5;

/// The IPMI request Get Channel Authentication Capabilities, which a BMC answers without a session.
const GET_AUTH_CAPABILITIES: &[u8] =
    b"\x06\x00\xff\x07\0\0\0\0\0\0\0\0\0\x09\x20\x18\xc8\x81\x00\x38\x8e\x04\xb5";

/// A user account on a BMC.
#[derive(Clone)]
pub struct Account {
    name: &'static str,
    password: &'static str,
    /// The IPMI privilege level: 2 for user, 3 for operator, 4 for administrator.
    level: u8,
}

/// The configuration of an emulated BMC.
#[derive(Clone)]
pub struct Setup {
    pub guid: &'static str,
    pub users: Vec<Account>,
    /// The BMC key (Kg), if logins need one.
    pub kg: Option<&'static str>,
    /// The cipher suite to answer with, regardless of the requested one. Only pyghmi supports this.
    pub force_suite: Option<u8>,
    /// Whether to ignore logins of unknown users instead of rejecting them. Only pyghmi supports this.
    pub ignores_unknown_users: bool,
}

impl Default for Setup {
    fn default() -> Self {
        let users = vec![
            Account { name: USER, password: PASSWORD, level: 4 },
            Account { name: "fencer", password: "fence", level: 3 },
            Account { name: "viewer", password: "look", level: 2 },
        ];
        Self { guid: GUID, users, kg: None, force_suite: None, ignores_unknown_users: false }
    }
}

/// The program that emulates a BMC.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    /// OpenIPMI's simulator, which runs a script for each chassis request. The simulator supports only cipher
    /// suite 3, and handles one request at a time.
    Sim,
    /// pyghmi's BMC, extended with cipher suite 17. Power commands take effect immediately.
    Pyghmi,
}

/// A running BMC. The process is killed when this value is dropped.
pub struct Bmc {
    pub kind: Kind,
    pub address: SocketAddr,
    process: Child,
    dir: tempfile::TempDir,
}

impl Bmc {
    pub fn start(kind: Kind, setup: &Setup) -> Self {
        for _ in 0..START_TRIES {
            let mut bmc = Self::launch(kind, setup);
            match bmc.wait_until_up() {
                Ok(()) => return bmc,
                // Another process took the port after we chose it and before the BMC could bind it.
                Err(error) if error.contains("in use") => {}
                Err(error) => panic!("{error}"),
            }
        }
        panic!("{kind:?} found no free port in {START_TRIES} tries");
    }

    fn launch(kind: Kind, setup: &Setup) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let port = UdpSocket::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
        let address = SocketAddr::from(([127, 0, 0, 1], port));
        fs::write(dir.path().join("power"), "1\n").unwrap();
        match kind {
            Kind::Sim => write_sim_config(dir.path(), port, setup),
            Kind::Pyghmi => write_pyghmi_config(dir.path(), port, setup),
        }
        let process = spawn_process(kind, dir.path());
        Self { kind, address, process, dir }
    }

    pub fn sim() -> Self {
        Self::start(Kind::Sim, &Setup::default())
    }

    pub fn pyghmi() -> Self {
        Self::start(Kind::Pyghmi, &Setup::default())
    }

    /// Sets a knob. `chassis.sh` and `pyghmi_bmc.py` in `tests/peers` describe the available knobs.
    pub fn knob(&self, name: &str, value: &str) {
        fs::write(self.dir.path().join(name), format!("{value}\n")).unwrap();
    }

    pub fn remove_knob(&self, name: &str) {
        #[expect(clippy::disallowed_methods, reason = "the test created this file")]
        fs::remove_file(self.dir.path().join(name)).unwrap();
    }

    /// Returns the actual power state of the emulated host, bypassing IPMI.
    pub fn power_is_on(&self) -> bool {
        fs::read_to_string(self.dir.path().join("power")).unwrap().trim() == "1"
    }

    /// Counts how many times the chassis has received `call`, such as `set power 0`.
    pub fn calls(&self, call: &str) -> usize {
        let calls = fs::read_to_string(self.dir.path().join("calls")).unwrap_or_default();
        calls.lines().filter(|line| line.trim() == call).count()
    }

    pub fn signal(&self, signal: Signal) {
        kill(Pid::from_raw(i32::try_from(self.process.id()).unwrap()), signal).unwrap();
    }

    pub fn stop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }

    /// Restarts the BMC on the same port, which discards all of its sessions.
    pub fn restart(&mut self) {
        self.stop();
        self.process = spawn_process(self.kind, self.dir.path());
        self.wait_until_up().unwrap();
    }

    /// Polls the BMC until it answers.
    fn wait_until_up(&mut self) -> Result<(), String> {
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        socket.connect(self.address).unwrap();
        socket.set_read_timeout(Some(Duration::from_millis(50))).unwrap();
        let started = Instant::now();
        loop {
            // These calls fail until the BMC has bound its port.
            let answered = socket.send(GET_AUTH_CAPABILITIES).is_ok() && socket.recv(&mut [0; 100]).is_ok();
            if answered {
                return Ok(());
            }
            if let Some(status) = self.process.try_wait().unwrap() {
                let log = fs::read_to_string(self.dir.path().join("log")).unwrap_or_default();
                return Err(format!("{:?} ended at its start ({status}): {log}", self.kind));
            }
            if started.elapsed() > START_TIMEOUT {
                return Err(format!("{:?} does not answer", self.kind));
            }
        }
    }

    /// Returns a driver configuration that logs in to this BMC as [`USER`].
    pub fn config(&self, suite: CipherSuite) -> IpmiConfig {
        config(self.address, suite, (USER, PASSWORD), None, Privilege::Operator, GUID)
    }

    pub fn device(&self, suite: CipherSuite) -> IpmiDriver {
        IpmiDriver::new(self.config(suite))
    }
}

impl Drop for Bmc {
    fn drop(&mut self) {
        self.stop();
        if std::thread::panicking() {
            let log = fs::read_to_string(self.dir.path().join("log")).unwrap_or_default();
            println!("log of {:?}: {log}", self.kind);
        }
    }
}

pub fn config(
    address: SocketAddr,
    suite: CipherSuite,
    (user, password): (&str, &str),
    kg: Option<&str>,
    privilege: Privilege,
    guid: &str,
) -> IpmiConfig {
    let settings = format!(
        "address = \"{address}\"\nuser = \"{user}\"\npassword = {{ file = \"/p\" }}\nguid = \"{guid}\"\n\
         cipher_suite = {}\nprivilege = \"{}\"",
        suite.number(),
        privilege.name()
    );
    let DeviceKind::Ipmi(settings) = configured("ipmi", &settings) else { unreachable!() };
    let secret = |text: &str| Secret::new(text.as_bytes().to_vec());
    IpmiConfig::new(settings, secret(password), kg.map(secret)).unwrap()
}

/// Returns a driver that logs in as [`USER`] at `address`, which is usually a proxy in front of a BMC.
pub fn device_at(address: SocketAddr, suite: CipherSuite) -> IpmiDriver {
    IpmiDriver::new(config(address, suite, (USER, PASSWORD), None, Privilege::Operator, GUID))
}

fn peers_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/peers").canonicalize().unwrap()
}

fn write_sim_config(dir: &Path, port: u16, setup: &Setup) {
    let mut lan = String::from("name \"peer\"\nset_working_mc 0x20\n  startlan 1\n");
    writeln!(lan, "    addr 127.0.0.1 {port}\n    priv_limit admin").unwrap();
    for level in ["callback", "user", "operator", "admin"] {
        writeln!(lan, "    allowed_auths_{level} none md2 md5 straight").unwrap();
    }
    writeln!(lan, "    guid {}", setup.guid).unwrap();
    if let Some(kg) = setup.kg {
        writeln!(lan, "    bmc_key \"{kg}\"").unwrap();
    }
    let script = peers_dir().join("chassis.sh");
    writeln!(lan, "  endlan\n  chassis_control \"{} {}\"", script.display(), dir.display()).unwrap();
    writeln!(lan, "  user 1 true \"\" \"test\" user 10 none md2 md5 straight").unwrap();
    for (number, Account { name, password, level }) in (2..).zip(&setup.users) {
        let level = ["", "", "user", "operator", "admin"][usize::from(*level)];
        writeln!(lan, "  user {number} true \"{name}\" \"{password}\" {level} 10 none md2 md5 straight")
            .unwrap();
    }
    fs::write(dir.join("lan.conf"), lan).unwrap();
    let emulation = "mc_setbmc 0x20\nmc_add 0x20 0 no-device-sdrs 0x23 9 8 0x9f 0x1291 0xf02 persist_sdr\n\
                     sel_enable 0x20 1000 0x0a\nmc_enable 0x20\n";
    fs::write(dir.join("sim.emu"), emulation).unwrap();
    fs::create_dir(dir.join("state")).unwrap();
}

fn write_pyghmi_config(dir: &Path, port: u16, setup: &Setup) {
    let quoted = |text: Option<&str>| text.map_or("null".to_owned(), |text| format!("{text:?}"));
    let users: Vec<String> = setup
        .users
        .iter()
        .map(|Account { name, password, level }| {
            format!("{name:?}: {{\"password\": {password:?}, \"privilege\": {level}}}")
        })
        .collect();
    let bmc = format!(
        "{{\"port\": {port}, \"guid\": {:?}, \"kg\": {}, \"users\": {{{}}}, \"suites\": [3, 17], \
         \"force_suite\": {}, \"silent_user\": {}}}",
        setup.guid,
        quoted(setup.kg),
        users.join(", "),
        setup.force_suite.map_or("null".to_owned(), |suite| suite.to_string()),
        setup.ignores_unknown_users
    );
    fs::write(dir.join("bmc.json"), bmc).unwrap();
}

fn spawn_process(kind: Kind, dir: &Path) -> Child {
    let mut process = match kind {
        Kind::Sim => {
            let mut process = Command::new("ipmi_sim");
            process.args(["-c", "lan.conf", "-f", "sim.emu", "-s", "state", "-n"]);
            process
        }
        Kind::Pyghmi => {
            let python = std::env::var_os("PALISADE_PEERS_VENV")
                .map_or_else(|| peers_dir().join("../../.lab/venv"), PathBuf::from)
                .join("bin/python3");
            assert!(python.exists(), "{} is missing: run tests/peers/install.sh", python.display());
            let mut process = Command::new(python);
            process.arg(peers_dir().join("pyghmi_bmc.py")).arg(dir);
            process
        }
    };
    let log = || Stdio::from(fs::File::options().create(true).append(true).open(dir.join("log")).unwrap());
    process.current_dir(dir).stdin(Stdio::null()).stdout(log()).stderr(log());
    process
        .spawn()
        .unwrap_or_else(|error| panic!("cannot start {kind:?} (run tests/peers/install.sh): {error}"))
}
