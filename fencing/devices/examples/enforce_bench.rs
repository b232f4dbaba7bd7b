//! Measures how long it takes to isolate a host and to confirm the isolation, with Palisade's drivers and
//! with the equivalent shell commands.
//!
//! The benchmark covers nftables, routes and an iSCSI target (tgt) over SSH, and nftables on the local host.
//! The manual variant uses the same SSH client and key. It logs in once to apply the block and once to print
//! it, but does not evaluate the output.
//!
//! Run as root: `cargo run --release -p palisade-devices --example enforce_bench [RUNS]`
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    clippy::panic,
    reason = "a benchmark may stop at an unexpected result"
)]

#[path = "../tests/peers/configured.rs"]
mod configured;
#[path = "../tests/peers/enforcing/mod.rs"]
mod enforcing;
mod side_by_side;

use std::process::{Command, Stdio};
use std::time::Instant;

use enforcing::points::{self, INITIATOR_B, TGTADM, lab_with_rp_filter, start_tgtd};
use enforcing::{Lab, run};
use palisade_devices::ssh::{BlockDriver, HostBlocker};
use palisade_ladder::{DeviceCommand, DeviceReading, DeviceResponse};
use side_by_side::print_times;

const DEFAULT_RUNS: usize = 10;

/// The shell commands with which an operator would do the driver's work.
#[derive(Clone, Copy)]
struct ManualCommands<'a> {
    block: &'a str,
    show: &'a str,
    unblock: &'a str,
}

/// Runs `command` over SSH on the gateway of the virtual test network `lab`, or in a local shell if `lab` is
/// `None`.
fn run_shell_command(lab: Option<&Lab>, command: &str) {
    let Some(lab) = lab else {
        let mut sh = Command::new("sh");
        sh.args(["-c", command]).stdout(Stdio::null());
        assert!(sh.status().unwrap().success(), "{command}");
        return;
    };
    let known_hosts = format!("UserKnownHostsFile={}", lab.path("known_hosts").display());
    let mut ssh = Command::new("ssh");
    ssh.args(["-q", "-o", "BatchMode=yes", "-o", "IdentitiesOnly=yes", "-o", &known_hosts, "-i"])
        .arg(lab.path("id"));
    ssh.args(["-p", "2222", "root@10.9.0.2", command]);
    ssh.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    assert!(ssh.status().unwrap().success(), "{command}");
}

async fn compare<B: HostBlocker>(
    lab: Option<&Lab>,
    runs: usize,
    kind: &str,
    mut device: BlockDriver<B>,
    manual: ManualCommands<'_>,
) {
    let mut driver_times = Vec::new();
    let mut manual_times = Vec::new();
    // Alternate between the variants, so that background load affects both equally.
    for _ in 0..runs {
        let started = Instant::now();
        assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
        assert_eq!(
            run(&mut device, DeviceCommand::Read).await,
            Ok(DeviceResponse::Reading(DeviceReading::Off))
        );
        driver_times.push(started.elapsed());
        assert_eq!(run(&mut device, DeviceCommand::On).await, Ok(DeviceResponse::Acknowledged));
        let started = Instant::now();
        run_shell_command(lab, manual.block);
        run_shell_command(lab, manual.show);
        manual_times.push(started.elapsed());
        run_shell_command(lab, manual.unblock);
    }
    print_times(&format!("palisade, kind {kind}"), driver_times);
    print_times(&format!("{kind} by hand"), manual_times);
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let runs = std::env::args().nth(1).map_or(DEFAULT_RUNS, |runs| runs.parse().unwrap());
    // The route driver requires reverse path filtering.
    let lab = lab_with_rp_filter(1);
    let _tgtd = start_tgtd(&lab);
    println!("\nisolating a host and confirming it, {runs} runs, median (lowest-highest)");
    let nft = points::nft_driver(&lab.ssh_settings(), &["10.0.0.2"]);
    let block = "nft 'add table inet hand; add chain inet hand in { type filter hook prerouting priority -500; }; \
               add rule inet hand in ip saddr 10.0.0.2 drop; add chain inet hand out { type filter hook output priority -500; }; \
               add rule inet hand out ip daddr 10.0.0.2 drop'";
    let manual =
        ManualCommands { block, show: "nft list table inet hand", unblock: "nft delete table inet hand" };
    compare(Some(&lab), runs, "nft over ssh", nft, manual).await;
    // Creating the `Lab` has moved this thread into its own network namespace, so the machine's firewall is
    // not touched.
    compare(None, runs, "nft on this host", points::local_nft_driver(&["10.0.0.2"]), manual).await;
    let route = points::route_driver(&lab.ssh_settings(), &["10.0.0.2"]);
    let manual = ManualCommands {
        block: "ip route add unreachable 10.0.0.2",
        show: "! ip route get 10.0.0.2",
        unblock: "ip route del unreachable 10.0.0.2",
    };
    compare(Some(&lab), runs, "route over ssh", route, manual).await;
    let lun = points::lun_driver(&lab.ssh_settings(), "tgt", INITIATOR_B);
    let manual = ManualCommands {
        block: &format!("{TGTADM} --op unbind --mode target --tid 1 -Q {INITIATOR_B}"),
        show: &format!("{TGTADM} --op show --mode target"),
        unblock: &format!("{TGTADM} --op bind --mode target --tid 1 -Q {INITIATOR_B}"),
    };
    compare(Some(&lab), runs, "lun over ssh", lun, manual).await;
}
