//! Measures how long it takes to fence a host and to confirm the result, with Palisade's drivers and with the
//! usual tool for each kind of device.
//!
//! The benchmark compares the hypervisor driver with `virsh`, the HAProxy driver with raw commands to the
//! runtime API, and the switch driver with `fence_ifmib`. The output of these tools is not evaluated.
//!
//! Run as root: `cargo run --release -p palisade-devices --example network_bench [RUNS]`
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    clippy::panic,
    reason = "a benchmark may stop at an unexpected result"
)]
#![allow(dead_code, reason = "the benchmark uses only some of the test helpers")]

#[path = "../tests/peers/configured.rs"]
mod configured;
#[path = "../tests/peers/haproxy_peers/mod.rs"]
mod haproxy_peers;
#[path = "../tests/peers/hypervisor_peers/mod.rs"]
mod hypervisor_peers;
mod side_by_side;
#[path = "../tests/peers/switch_peers/mod.rs"]
mod switch_peers;

use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use haproxy_peers::HOST_B;
use palisade_devices::FenceDriver;
use palisade_ladder::{DeviceCommand, DeviceReading, DeviceResponse};
use side_by_side::print_times;
use switch_peers::SNMPD_ADDRESS;
use tempfile::TempDir;

const DEFAULT_RUNS: usize = 10;
const DEADLINE: Duration = Duration::from_secs(20);

async fn run_driver(device: &mut impl FenceDriver, command: DeviceCommand) -> DeviceResponse {
    device.run(command, (tokio::time::Instant::now() + DEADLINE).into()).await.unwrap()
}

/// Runs `program` with `input` on its standard input, and asserts that it succeeds.
fn run_tool(program: &str, arguments: &[&str], input: &str) {
    let mut command = Command::new(program);
    command.args(arguments).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
    let mut tool = command.spawn().unwrap_or_else(|error| panic!("{program}: {error}"));
    std::io::Write::write_all(&mut tool.stdin.take().unwrap(), input.as_bytes()).unwrap();
    assert!(tool.wait().unwrap().success(), "{program} {arguments:?} {input}");
}

/// Measures the driver and the tool alternately, so that background load affects both equally.
async fn compare(
    runs: usize,
    mut device: impl FenceDriver,
    driver_name: &str,
    tool_name: &str,
    fence_with_tool: impl AsyncFn(),
) {
    let mut driver_times = Vec::new();
    let mut tool_times = Vec::new();
    run_driver(&mut device, DeviceCommand::VerifyPath).await;
    for _ in 0..runs {
        let started = Instant::now();
        assert_eq!(run_driver(&mut device, DeviceCommand::Off).await, DeviceResponse::Acknowledged);
        while run_driver(&mut device, DeviceCommand::Read).await
            != DeviceResponse::Reading(DeviceReading::Off)
        {}
        driver_times.push(started.elapsed());
        run_driver(&mut device, DeviceCommand::On).await;
        let started = Instant::now();
        fence_with_tool().await;
        tool_times.push(started.elapsed());
        run_driver(&mut device, DeviceCommand::On).await;
    }
    print_times(driver_name, driver_times);
    print_times(tool_name, tool_times);
}

/// Runs `work` on another thread, so that it does not block servers that run on this runtime.
async fn run_blocking(work: impl FnOnce() + Send + 'static) {
    tokio::task::spawn_blocking(work).await.unwrap();
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let runs = std::env::args().nth(1).map_or(DEFAULT_RUNS, |runs| runs.parse().unwrap());
    println!("\nisolating a host and confirming it, {runs} runs, median (lowest-highest)");

    let dir = TempDir::new().unwrap();
    let (_daemon, _client, uri) = hypervisor_peers::start_libvirt(&dir).await;
    hypervisor_peers::virsh(&uri, &["define", &hypervisor_peers::write_domain_xml(&dir)]);
    hypervisor_peers::virsh(&uri, &["start", "b"]);
    let virsh = async || {
        let uri = uri.clone();
        run_blocking(move || {
            run_tool("virsh", &["-q", "-c", &uri, "destroy", "b"], "");
            run_tool("virsh", &["-q", "-c", &uri, "domstate", "--reason", "b"], "");
        })
        .await;
    };
    let device = hypervisor_peers::libvirt_driver(&uri);
    compare(runs, device, "palisade, kind hypervisor", "virsh destroy, virsh domstate", virsh).await;

    let balancer = haproxy_peers::start_balancer().await;
    let api = async || {
        for line in
            ["set server web/b state maint", "shutdown sessions server web/b", "show servers state web"]
        {
            balancer.query(line).await;
        }
    };
    let device = balancer.device("b", HOST_B);
    compare(runs, device, "palisade, kind haproxy", "HAProxy's runtime API, unchecked", api).await;

    // The switch comes last, because starting it moves this thread into a new network namespace.
    let _switch = switch_peers::start_switch().await;
    let port = SNMPD_ADDRESS.rsplit(':').next().unwrap();
    let settings =
        format!("action=off\nip=127.0.0.1\nipport={port}\ncommunity=writer\nsnmp_version=2c\nplug=sw1\n");
    let ifmib = async || run_tool("/usr/sbin/fence_ifmib", &[], &settings);
    let device = switch_peers::writable_driver(SNMPD_ADDRESS);
    compare(runs, device, "palisade, kind switch (v2c)", "fence_ifmib -o off", ifmib).await;
}
