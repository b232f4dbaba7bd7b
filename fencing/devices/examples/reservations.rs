//! The device of kind `scsi` as one life of one host has it, ordered by hand, on a machine whose kernel has the disk: `cargo lab
//! guests nvme` runs it in virtual machines.
//!
//! `reservations LUN HOST LIFE` takes orders on its standard input, one a line, and answers each with one line: `on` opens this
//! host's own paths, `off HOST LIFE` cuts that life, `read HOST` and `prove HOST` change nothing. `key HOST LIFE` names a life's key.
#![allow(clippy::unwrap_used, clippy::panic, reason = "this example is run by hand, with valid input")]

#[path = "../tests/peers/configured.rs"]
mod configured;

use std::collections::BTreeMap;
use std::time::Duration;

use configured::reservations;
use palisade_devices::scsi::{FenceSender, KernelFabric, ReservationKey, ScsiConfig, ScsiDriver};
use palisade_devices::{FenceDriver as _, Warrant};
use palisade_ladder::{DeviceCommand, DeviceReading, DeviceResponse};
use palisade_proto::{HostId, Incarnation};

const CLUSTER: &str = "by-hand";
const DEADLINE: Duration = Duration::from_secs(10);

fn life(host: &str, life: &str) -> Incarnation {
    Incarnation::new(HostId::new(host.parse().unwrap()).unwrap(), [life.parse().unwrap(); 8])
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let words: Vec<String> = std::env::args().skip(1).collect();
    let [lun, host, own] = words.as_slice() else { panic!("usage: reservations LUN HOST LIFE") };
    let me = life(host, own);
    let mut devices: BTreeMap<HostId, ScsiDriver<KernelFabric>> = BTreeMap::new();
    for line in std::io::stdin().lines() {
        let line = line.unwrap();
        let order: Vec<&str> = line.split_whitespace().collect();
        let (command, whom) = match order.as_slice() {
            ["on"] => (DeviceCommand::On, me),
            ["off", host, its] => (DeviceCommand::Off, life(host, its)),
            ["read", host] => (DeviceCommand::Read, life(host, "0")),
            ["prove", host] => (DeviceCommand::VerifyPath, life(host, "0")),
            ["key", host, its] => {
                println!("{}", ReservationKey::for_incarnation(CLUSTER, life(host, its)));
                continue;
            }
            _ => panic!("{line}"),
        };
        // Each stays, as an agent's do.
        let device = devices.entry(whom.host).or_insert_with(|| {
            let config = ScsiConfig::new(reservations(std::slice::from_ref(lun)), CLUSTER, whom.host);
            ScsiDriver::new(
                config,
                Some(FenceSender { incarnation: me, is_first_since_boot: true }),
                KernelFabric::default(),
            )
        });
        let deadline = tokio::time::Instant::now() + DEADLINE;
        let warrant = Warrant { target_incarnation: Some(whom), ..deadline.into() };
        match device.run(command, warrant).await {
            Ok(DeviceResponse::Acknowledged) => println!("acknowledged"),
            Ok(DeviceResponse::AlreadyInState) => println!("already so"),
            Ok(DeviceResponse::Reading(reads)) => println!("reads {}", name(reads)),
            Ok(DeviceResponse::PathVerified(proven)) => println!("proven, reads {}", name(proven.reading)),
            Err(failure) => println!("failed: {failure}"),
        }
    }
}

fn name(reading: DeviceReading) -> &'static str {
    match reading {
        DeviceReading::On => "on",
        DeviceReading::Off => "off",
        DeviceReading::Unknown => "unknown",
    }
}
