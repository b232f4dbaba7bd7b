//! Measures one fence with SCSI persistent reservations, including the reading that confirms it.
//!
//! The program needs a disk that the kernel provides, so `cargo lab bench` runs it in a VM and compares it
//! with `fence_scsi` there.
//!
//! `scsi_bench key` prints the key that the host to be fenced must have registered.
//!
//! `scsi_bench naa.LUN` registers the local host and fences the other one. The program prints two durations
//! in milliseconds. The first is measured from the off command, and is the time that an already running agent
//! would need. The second is measured from the start of the program.
#![allow(clippy::unwrap_used, clippy::panic, reason = "a benchmark may stop at an unexpected result")]

#[path = "../tests/peers/configured.rs"]
mod configured;

use std::time::{Duration, Instant};

use configured::reservations;
use palisade_devices::scsi::{FenceSender, KernelFabric, ReservationKey, ScsiConfig, ScsiDriver};
use palisade_devices::{FenceDriver as _, Warrant};
use palisade_ladder::{DeviceCommand, DeviceReading, DeviceResponse};
use palisade_proto::{HostId, Incarnation};

const CLUSTER: &str = "bench";
const DEADLINE: Duration = Duration::from_secs(20);

/// Returns a fixed incarnation, which identifies one run of `host`.
fn incarnation(host: u8) -> Incarnation {
    Incarnation::new(HostId::new(host).unwrap(), [host; 8])
}

async fn run(
    device: &mut ScsiDriver<KernelFabric>,
    command: DeviceCommand,
    target: Incarnation,
) -> DeviceResponse {
    let deadline = tokio::time::Instant::now() + DEADLINE;
    let warrant = Warrant { target_incarnation: Some(target), ..deadline.into() };
    device.run(command, warrant).await.unwrap()
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let program_started = Instant::now();
    let argument = std::env::args().nth(1).unwrap_or_default();
    let victim = incarnation(0);
    let local = incarnation(1);
    if argument == "key" {
        println!("{}", ReservationKey::for_incarnation(CLUSTER, victim));
        return;
    }
    let device = |host: HostId| {
        let config = ScsiConfig::new(reservations(std::slice::from_ref(&argument)), CLUSTER, host);
        ScsiDriver::new(
            config,
            Some(FenceSender { incarnation: local, is_first_since_boot: true }),
            KernelFabric::default(),
        )
    };
    assert_eq!(run(&mut device(local.host), DeviceCommand::On, local).await, DeviceResponse::Acknowledged);
    let mut victim_driver = device(victim.host);
    assert_eq!(
        run(&mut victim_driver, DeviceCommand::Read, victim).await,
        DeviceResponse::Reading(DeviceReading::On),
        "the victim is not registered"
    );
    let off_started = Instant::now();
    assert_eq!(run(&mut victim_driver, DeviceCommand::Off, victim).await, DeviceResponse::Acknowledged);
    assert_eq!(
        run(&mut victim_driver, DeviceCommand::Read, victim).await,
        DeviceResponse::Reading(DeviceReading::Off)
    );
    let ms = |since: Instant| since.elapsed().as_secs_f64() * 1000.0;
    println!("{:.2} {:.2}", ms(off_started), ms(program_started));
}
