//! Measures how long it takes to read the power state over Redfish.
//!
//! The benchmark compares Palisade's driver with `fence_redfish` on the emulator from sushy-tools. The driver
//! is measured both after an initial `VerifyPath` command (warm) and as a new instance (cold). Power commands
//! are not measured, because the emulator delays them by a random time of one to eleven seconds.
//! `tests/peers/install.sh` installs the emulator and `fence_redfish`.
//!
//! Run: `cargo run --release -p palisade-devices --example redfish_bench [RUNS]`
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    clippy::panic,
    reason = "a benchmark may stop at an unexpected result"
)]
#![allow(dead_code, reason = "the benchmark uses only some of the test helpers")]

#[path = "../tests/peers/configured.rs"]
mod configured;
#[path = "../tests/peers/redfish_peers/mod.rs"]
mod redfish_peers;
mod side_by_side;

use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use palisade_devices::FenceDriver as _;
use palisade_devices::redfish::RedfishDriver;
use palisade_ladder::{DeviceCommand, DeviceReading, DeviceResponse};
use redfish_peers::{Sushy, UUID, device};
use side_by_side::print_times;

const DEFAULT_RUNS: usize = 10;
const DEADLINE: Duration = Duration::from_secs(10);

async fn run(device: &mut RedfishDriver, command: DeviceCommand) -> DeviceResponse {
    device.run(command, (tokio::time::Instant::now() + DEADLINE).into()).await.unwrap()
}

/// Reads the power state with `fence_redfish`, and returns its exit status, which is 0 if the system is on.
async fn fence_redfish(port: u16) -> Option<i32> {
    let input = format!(
        "action=status\nip=127.0.0.1\nipport={port}\nusername=admin\npassword=secret\nsystems_uri=/redfish/v1/Systems/{UUID}\n\
         ssl_insecure=1\n"
    );
    let mut child = Command::new("/usr/sbin/fence_redfish")
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .unwrap_or_else(|error| panic!("fence_redfish: {error}"));
    std::io::Write::write_all(&mut child.stdin.take().unwrap(), input.as_bytes()).unwrap();
    tokio::task::spawn_blocking(move || child.wait().unwrap().code()).await.unwrap()
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let runs = std::env::args().nth(1).map_or(DEFAULT_RUNS, |runs| runs.parse().unwrap());
    let sushy = Sushy::start();
    println!("power read from sushy-tools over TLS, {runs} runs, median (lowest-highest)");
    let mut warm_times = Vec::new();
    let mut cold_times = Vec::new();
    let mut tool_times = Vec::new();
    let new_driver = || device(sushy.address, Some(sushy.tls("127.0.0.1")), "basic", "secret", UUID);
    let mut warm_driver = new_driver();
    run(&mut warm_driver, DeviceCommand::VerifyPath).await;
    // Alternate between the variants, so that background load affects all of them equally.
    for _ in 0..runs {
        let started = Instant::now();
        assert_eq!(
            run(&mut warm_driver, DeviceCommand::Read).await,
            DeviceResponse::Reading(DeviceReading::On)
        );
        warm_times.push(started.elapsed());
        let started = Instant::now();
        assert_eq!(
            run(&mut new_driver(), DeviceCommand::Read).await,
            DeviceResponse::Reading(DeviceReading::On)
        );
        cold_times.push(started.elapsed());
        let started = Instant::now();
        assert_eq!(fence_redfish(sushy.address.port()).await, Some(0));
        tool_times.push(started.elapsed());
    }
    print_times("palisade, warm", warm_times);
    print_times("palisade, cold", cold_times);
    print_times("fence_redfish -o status", tool_times);
}
