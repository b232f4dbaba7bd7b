//! Simulates a managed switch for the tests of the SNMP driver.
//!
//! The switch is net-snmp's `snmpd`, which runs in a network namespace of the test's thread. The switch's
//! ports `sw1` and `far1` are the two ends of a veth pair, so disabling one port takes down the link of the
//! other.
#![allow(dead_code, unreachable_pub, reason = "each test or benchmark uses only some of these helpers")]
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    reason = "test helpers may panic"
)]

use std::fmt::Debug;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use nix::sched::{CloneFlags, unshare};
use palisade_config::{DeviceKind, SecretRef};
use palisade_devices::switch::{SwitchConfig, SwitchDriver};
use palisade_devices::{FenceDriver as _, Secret};
use palisade_ladder::{DeviceCommand, DeviceError, DeviceResponse};
use tempfile::TempDir;
use tokio::time::Instant;

use crate::configured::configured;

pub const SNMPD_ADDRESS: &str = "127.0.0.1:16100";
pub const DEADLINE: Duration = Duration::from_secs(20);
pub const AUTH_PASSWORD: &str = "authentic words";
pub const PRIV_PASSWORD: &str = "private words";

/// A running `snmpd`. The process is killed when this value is dropped.
pub struct Snmpd {
    child: Child,
    _dir: TempDir,
}

impl Drop for Snmpd {
    fn drop(&mut self) {
        drop(self.child.kill());
        drop(self.child.wait());
    }
}

/// Runs `program`, asserts that it succeeds, and returns its output. `package` is the Debian package that
/// provides the program.
pub fn run_tool(program: &str, arguments: &[&str], package: &str) -> String {
    let output = Command::new(program).args(arguments).env("MIBS", "").output();
    let output = output.unwrap_or_else(|error| panic!("{program}: {error}; install the package {package}"));
    assert!(output.status.success(), "{program} {arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Sets the `ifAlias` of `port`, by which the driver recognises the port of a host.
pub fn set_alias(port: &str, alias: &str) {
    let oid = format!("1.3.6.1.2.1.31.1.1.1.18.{}", interface_index(port));
    run_tool("snmpset", &["-v2c", "-c", "writer", SNMPD_ADDRESS, &oid, "s", alias], "snmp");
}

pub fn interface_index(port: &str) -> u32 {
    let line = run_tool("ip", &["-o", "link", "show", port], "iproute2");
    line.split_once(':').unwrap().0.parse().unwrap()
}

/// Moves the calling thread into a new network namespace, creates the two ports, and starts `snmpd`. Programs
/// that the thread starts afterwards share the namespace.
pub async fn start_switch() -> Snmpd {
    unshare(CloneFlags::CLONE_NEWNET).expect("this test creates a network namespace: run it as root");
    for line in
        ["link set lo up", "link add sw1 type veth peer name far1", "link set sw1 up", "link set far1 up"]
    {
        run_tool("ip", &line.split(' ').collect::<Vec<_>>(), "iproute2");
    }
    let snmpd_process = start_snmpd().await;
    set_alias("sw1", "host-b");
    set_alias("far1", "host-c");
    snmpd_process
}

/// Starts a new `snmpd` for the existing ports. The ports have no aliases afterwards.
pub async fn start_snmpd() -> Snmpd {
    start_snmpd_with("").await
}

/// Like [`start_snmpd`], but appends `extra_config` to the configuration.
pub async fn start_snmpd_with(extra_config: &str) -> Snmpd {
    let dir = TempDir::new().unwrap();
    let config = dir.path().join("snmpd.conf");
    let users: String = [("sha1", "SHA"), ("sha2", "SHA-256"), ("viewer", "SHA")]
        .map(|(user, hash)| format!("createUser {user} {hash} \"{AUTH_PASSWORD}\" AES \"{PRIV_PASSWORD}\"\n"))
        .concat();
    let text = format!(
        "agentaddress udp:{SNMPD_ADDRESS}\nrwcommunity writer\nrocommunity reader\nrwuser sha1 priv\nrwuser sha2 priv\nrouser viewer priv\n{users}{extra_config}"
    );
    std::fs::write(&config, text).unwrap();
    let mut snmpd = Command::new("/usr/sbin/snmpd");
    snmpd.args(["-f", "-Ln", "-C", "-c"]).arg(&config).arg("-p").arg(dir.path().join("pid"));
    snmpd.env("MIBS", "").env("SNMP_PERSISTENT_DIR", dir.path()).stdin(Stdio::null()).stderr(Stdio::null());
    let child = snmpd.spawn().expect("cannot run snmpd: install the package snmpd");
    let snmpd_process = Snmpd { child, _dir: dir };
    // Poll until `snmpd` responds. Before that, each attempt fails quickly because the port is closed.
    let deadline = Instant::now() + DEADLINE;
    let mut probe = port_driver(SNMPD_ADDRESS, 1, "x", &community_login("writer"));
    while let Err(DeviceError::Unreachable { .. } | DeviceError::NoAnswer { .. }) =
        run(&mut probe, DeviceCommand::Read).await
    {
        assert!(Instant::now() < deadline, "snmpd does not answer");
        tokio::task::yield_now().await;
    }
    snmpd_process
}

/// Returns the line of `cluster.toml` for SNMPv2c. The secret is encoded in the file name, from which
/// [`port_driver`] takes it.
pub fn community_login(secret: &str) -> String {
    format!("community = {{ file = \"/{secret}\" }}")
}

/// Returns the lines of `cluster.toml` for SNMPv3. The secrets are encoded as in [`community_login`].
pub fn user_login(user: &str, auth_protocol: &str, auth: &str, privacy: &str) -> String {
    format!(
        "user = \"{user}\"\nauth_protocol = \"{auth_protocol}\"\n\
         auth_password = {{ file = \"/{auth}\" }}\npriv_password = {{ file = \"/{privacy}\" }}"
    )
}

/// Returns a driver for `port`, which is a name or an interface index. `alias` is the expected alias of the
/// port.
pub fn port_driver(address: &str, port: impl Debug, alias: &str, login: &str) -> SwitchDriver {
    let settings = format!("address = \"{address}\"\nport = {port:?}\nalias = \"{alias}\"\n{login}");
    let DeviceKind::Switch(settings) = configured("switch", &settings) else { unreachable!() };
    let load = |reference: &SecretRef| {
        let SecretRef::File(path) = reference else { unreachable!() };
        Ok(Secret::new(path.to_str().unwrap().as_bytes()[1..].to_vec()))
    };
    SwitchDriver::new(SwitchConfig::new(settings, &load).unwrap())
}

/// Returns a driver with write access for the port `sw1`.
pub fn writable_driver(address: &str) -> SwitchDriver {
    port_driver(address, "sw1", "host-b", &community_login("writer"))
}

pub async fn run(device: &mut SwitchDriver, command: DeviceCommand) -> Result<DeviceResponse, DeviceError> {
    device.run(command, (Instant::now() + DEADLINE).into()).await
}
