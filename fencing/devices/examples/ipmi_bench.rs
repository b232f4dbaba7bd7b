//! Measures how long it takes to switch a host off over IPMI and to confirm that it is off.
//!
//! The benchmark compares Palisade's driver with `ipmitool` and `fence_ipmilan` on the same emulated BMCs.
//! The driver is measured both with an open session (warm) and including its login (cold).
//! `tests/peers/install.sh` installs the emulators and the other tools.
//!
//! Run: `cargo run --release -p palisade-devices --example ipmi_bench [RUNS]`
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    clippy::panic,
    reason = "a benchmark may stop at an unexpected result"
)]

#[path = "../tests/peers/common/mod.rs"]
mod common;
#[path = "../tests/peers/configured.rs"]
mod configured;

use std::io::Write as _;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use common::{Bmc, Kind, PASSWORD, USER};
use palisade_config::CipherSuite;
use palisade_devices::FenceDriver;
use palisade_devices::ipmi::IpmiDriver;
use palisade_ladder::{DeviceCommand, DeviceReading, DeviceResponse};

const DEFAULT_RUNS: usize = 10;
const DEADLINE: Duration = Duration::from_secs(10);

async fn run(device: &mut IpmiDriver, command: DeviceCommand) -> DeviceResponse {
    device.run(command, (tokio::time::Instant::now() + DEADLINE).into()).await.unwrap()
}

async fn switch_off_and_confirm(device: &mut IpmiDriver) {
    assert_eq!(run(device, DeviceCommand::Off).await, DeviceResponse::Acknowledged);
    assert_eq!(run(device, DeviceCommand::Read).await, DeviceResponse::Reading(DeviceReading::Off));
}

/// Runs `process` with `input` on its standard input, and asserts that it succeeds.
fn run_tool(mut process: Command, input: &str) {
    process.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
    let mut child = process.spawn().unwrap_or_else(|error| panic!("{process:?}: {error}"));
    child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
    assert!(child.wait().unwrap().success(), "{process:?} failed");
}

fn ipmitool(bmc: &Bmc, arguments: [&str; 2]) {
    let mut process = Command::new("ipmitool");
    // With `-E`, ipmitool takes the password from the environment.
    process.args(["-I", "lanplus", "-C", "3", "-H", "127.0.0.1", "-p", &bmc.address.port().to_string()]);
    process.args(["-U", USER, "-L", "OPERATOR", "-E"]).args(arguments).env("IPMI_PASSWORD", PASSWORD);
    run_tool(process, "");
}

fn fence_ipmilan(bmc: &Bmc, extra_options: &str) {
    let port = bmc.address.port();
    let input = format!(
        "action=off\nip=127.0.0.1\nipport={port}\nusername={USER}\npassword={PASSWORD}\nlanplus=1\ncipher=3\n\
         privlvl=operator\n{extra_options}"
    );
    run_tool(Command::new("/usr/sbin/fence_ipmilan"), &input);
}

/// One row of the result table.
struct Row {
    name: String,
    median: Duration,
    min: Duration,
    max: Duration,
}

fn summarize(name: impl Into<String>, mut times: Vec<Duration>) -> Row {
    times.sort();
    let middle = times.len() / 2;
    let median = if times.len() % 2 == 1 { times[middle] } else { (times[middle - 1] + times[middle]) / 2 };
    Row { name: name.into(), median, min: times[0], max: times[times.len() - 1] }
}

/// Measures the driver, and returns the rows for a warm and a cold session.
async fn measure_driver(bmc: &Bmc, suite: CipherSuite, runs: usize) -> [Row; 2] {
    let mut warm = Vec::new();
    let mut cold = Vec::new();
    let mut device = bmc.device(suite);
    for _ in 0..runs {
        run(&mut device, DeviceCommand::On).await;
        run(&mut device, DeviceCommand::VerifyPath).await;
        let started = Instant::now();
        switch_off_and_confirm(&mut device).await;
        warm.push(started.elapsed());
        assert!(!bmc.power_is_on());
    }
    for _ in 0..runs {
        run(&mut device, DeviceCommand::On).await;
        let started = Instant::now();
        let mut cold_driver = bmc.device(suite);
        switch_off_and_confirm(&mut cold_driver).await;
        cold.push(started.elapsed());
        assert!(!bmc.power_is_on());
    }
    [
        summarize(format!("palisade, warm session, suite {}", suite.number()), warm),
        summarize(format!("palisade, cold (login first), suite {}", suite.number()), cold),
    ]
}

/// Measures `switch_off`, which runs an external tool.
async fn measure_tool(bmc: &Bmc, name: &str, runs: usize, switch_off: impl Fn(&Bmc)) -> Row {
    let mut times = Vec::new();
    let mut device = bmc.device(CipherSuite::Suite3);
    for _ in 0..runs {
        run(&mut device, DeviceCommand::On).await;
        let started = Instant::now();
        switch_off(bmc);
        times.push(started.elapsed());
        assert!(!bmc.power_is_on(), "{name} left the host on");
    }
    summarize(name, times)
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let runs = std::env::args().nth(1).map_or(DEFAULT_RUNS, |runs| runs.parse().unwrap());
    for (kind, title) in
        [(Kind::Sim, "ipmi_sim, chassis script per request"), (Kind::Pyghmi, "pyghmi BMC, acts at once")]
    {
        let bmc = Bmc::start(kind, &common::Setup::default());
        let mut rows = Vec::from(measure_driver(&bmc, CipherSuite::Suite3, runs).await);
        if kind == Kind::Pyghmi {
            rows.extend(measure_driver(&bmc, CipherSuite::Suite17, runs).await);
        }
        let tool = |bmc: &Bmc| {
            ipmitool(bmc, ["power", "off"]);
            ipmitool(bmc, ["power", "status"]);
        };
        rows.push(measure_tool(&bmc, "ipmitool power off && power status", runs, tool).await);
        let name = "fence_ipmilan -o off --power-wait=0";
        rows.push(measure_tool(&bmc, name, runs, |bmc| fence_ipmilan(bmc, "power_wait=0\n")).await);
        rows.push(measure_tool(&bmc, "fence_ipmilan -o off", runs, |bmc| fence_ipmilan(bmc, "")).await);
        println!("\n{title}: switching a host off and confirming it, {runs} runs");
        println!("{:<44} {:>10} {:>10} {:>10} {:>9}", "", "median ms", "lowest", "highest", "x warm");
        let warm_median = rows[0].median;
        for row in &rows {
            let ms = |time: Duration| time.as_secs_f64() * 1000.0;
            let ratio = row.median.as_secs_f64() / warm_median.as_secs_f64();
            let median = ms(row.median);
            let min = ms(row.min);
            let max = ms(row.max);
            println!("{:<44} {median:>10.2} {min:>10.2} {max:>10.2} {ratio:>9.1}", row.name);
        }
    }
}
