//! Tests `palisade check fences` against simulated BMCs that speak real IPMI. The command must report the
//! state of each fence device without switching any power.

#![allow(clippy::unwrap_used, reason = "clippy knows a test only inside #[test]")]

use std::fmt::Write as _;
use std::net::{SocketAddr, UdpSocket};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use bmc::{Bmc, GUID, PASSWORD, USER};

use crate::bmc;

/// The settings of one fence device in the generated configuration.
struct Device<'a> {
    address: SocketAddr,
    password: &'a str,
    guid: &'a str,
}

fn write_config(dir: &Path, devices: &[Device<'_>]) -> PathBuf {
    let write_secret = |name: &str, text: &str| {
        let path = dir.join(name);
        std::fs::write(&path, format!("{text}\n")).unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).unwrap();
        path.display().to_string()
    };
    let key = write_secret("key", &"5a".repeat(32));
    let mut text = format!("[cluster]\nname = \"x\"\nkeys = [ {{ id = 1, file = \"{key}\" }} ]\n");
    for (id, Device { address, password, guid }) in devices.iter().enumerate() {
        let password = write_secret(&format!("password-{id}"), password);
        write!(
            text,
            "[[host]]\nid = {id}\nname = \"h{id}\"\nmachine = \"4c4c4544-0051-3510-8052-b4c04f4d313{id}\"\n\
             links = [\"10.77.1.{id}:7411\"]\n\
             [[device]]\nname = \"bmc-{id}\"\nkind = \"ipmi\"\nfences = \"h{id}\"\naddress = \"{address}\"\n\
             user = \"{USER}\"\npassword = {{ file = \"{password}\" }}\ncipher_suite = 3\nguid = \"{guid}\"\n\
             deadline = \"3s\"\n"
        )
        .unwrap();
    }
    let path = dir.join("cluster.toml");
    std::fs::write(&path, text).unwrap();
    path
}

fn check_fences(config: &Path) -> (Output, String) {
    let palisade = Path::new(env!("CARGO_BIN_EXE_palisade"));
    let output = Command::new(palisade).args(["check", "fences", "--config"]).arg(config).output().unwrap();
    let printed =
        String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr);
    (output, printed)
}

#[track_caller]
fn assert_line(printed: &str, parts: &[&str]) {
    assert!(
        printed.lines().any(|line| parts.iter().all(|part| line.contains(part))),
        "no line with {parts:?} in:\n{printed}"
    );
}

fn second_bmc() -> Bmc {
    Bmc::start(bmc::Kind::Sim, &bmc::Setup { guid: SECOND_GUID, ..bmc::Setup::default() })
}

const SECOND_GUID: &str = "b123456789abcdefa123456789abcde2";
const UNKNOWN_GUID: &str = "c123456789abcdefa123456789abcde3";

#[test]
#[ignore = "needs openipmi"]
fn working_devices_pass_without_being_switched() {
    let bmc_a = Bmc::sim();
    let bmc_b = second_bmc();
    let dir = tempfile::tempdir().unwrap();
    let config = write_config(
        dir.path(),
        &[
            Device { address: bmc_a.address, password: PASSWORD, guid: GUID },
            Device { address: bmc_b.address, password: PASSWORD, guid: SECOND_GUID },
        ],
    );
    let (output, printed) = check_fences(&config);
    assert_eq!(output.status.code(), Some(0), "{printed}");
    assert_line(&printed, &["bmc-0", "h0", "on", "works: login and privilege are correct. Identity:", GUID]);
    assert_line(
        &printed,
        &["bmc-1", "h1", "on", "works: login and privilege are correct. Identity:", SECOND_GUID],
    );
    for bmc in [&bmc_a, &bmc_b] {
        assert!(bmc.power_is_on() && bmc.calls("set power 0") + bmc.calls("set power 1") == 0);
    }
}

/// SAFE-4: a device fails the check if its BMC belongs to another host or rejects the login. SAFE-6: no
/// password is printed.
#[test]
#[ignore = "needs openipmi"]
fn each_broken_device_is_reported_with_its_reason() {
    let bmc_a = Bmc::sim();
    let bmc_b = second_bmc();
    // A socket that never answers simulates a BMC that hangs.
    let silent = UdpSocket::bind("127.0.0.1:0").unwrap();
    let devices = [
        Device { address: bmc_a.address, password: "hunter2", guid: GUID },
        Device { address: bmc_b.address, password: PASSWORD, guid: UNKNOWN_GUID },
        Device { address: silent.local_addr().unwrap(), password: PASSWORD, guid: SECOND_GUID },
    ];
    let dir = tempfile::tempdir().unwrap();
    let (output, printed) = check_fences(&write_config(dir.path(), &devices));
    assert_eq!(output.status.code(), Some(1), "{printed}");
    assert_line(&printed, &["bmc-0", "NOT working: login refused", "check user and password"]);
    assert_line(
        &printed,
        &["bmc-1", "NOT working: the device belongs to another host", SECOND_GUID, UNKNOWN_GUID],
    );
    assert_line(&printed, &["bmc-2", "NOT working: no answer within"]);
    assert_line(&printed, &["3 of 3 fence devices do not work"]);
    assert!(!printed.contains("hunter2"), "{printed}");
    assert!(bmc_a.calls("set power 0") + bmc_b.calls("set power 0") == 0);
}
