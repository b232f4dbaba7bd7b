//! An interactive front end for the driver that fences with persistent reservations. `cargo lab guests nvme`
//! runs this program in VMs that share a disk.
//!
//! `reservations LUN HOST LIFE` acts as one *incarnation* (one run) of a host. `HOST` is the ID of the host,
//! and `LIFE` is the number of the incarnation. The program reads one command per line from its standard
//! input, and prints one line in response:
//!
//! - `on` registers the paths of the local host.
//! - `off HOST LIFE` removes the key of that incarnation.
//! - `read HOST` reports whether that host has access to the disk.
//! - `prove HOST` checks that this host could fence that host.
//! - `key HOST LIFE` prints the reservation key of that incarnation.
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

fn parse_incarnation(host: &str, number: &str) -> Incarnation {
    Incarnation::new(HostId::new(host.parse().unwrap()).unwrap(), [number.parse().unwrap(); 8])
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [lun, host, incarnation_number] = arguments.as_slice() else {
        panic!("usage: reservations LUN HOST LIFE")
    };
    let local = parse_incarnation(host, incarnation_number);
    let mut devices: BTreeMap<HostId, ScsiDriver<KernelFabric>> = BTreeMap::new();
    for line in std::io::stdin().lines() {
        let line = line.unwrap();
        let words: Vec<&str> = line.split_whitespace().collect();
        let (command, target) = match words.as_slice() {
            ["on"] => (DeviceCommand::On, local),
            ["off", host, number] => (DeviceCommand::Off, parse_incarnation(host, number)),
            ["read", host] => (DeviceCommand::Read, parse_incarnation(host, "0")),
            ["prove", host] => (DeviceCommand::VerifyPath, parse_incarnation(host, "0")),
            ["key", host, number] => {
                println!("{}", ReservationKey::for_incarnation(CLUSTER, parse_incarnation(host, number)));
                continue;
            }
            _ => panic!("{line}"),
        };
        // Keep one driver for each target host, as Palisade's agent does, because a driver remembers the NVMe
        // Host Identifiers that its target has used.
        let device = devices.entry(target.host).or_insert_with(|| {
            let config = ScsiConfig::new(reservations(std::slice::from_ref(lun)), CLUSTER, target.host);
            ScsiDriver::new(
                config,
                Some(FenceSender { incarnation: local, is_first_since_boot: true }),
                KernelFabric::default(),
            )
        });
        let deadline = tokio::time::Instant::now() + DEADLINE;
        let warrant = Warrant { target_incarnation: Some(target), ..deadline.into() };
        match device.run(command, warrant).await {
            Ok(DeviceResponse::Acknowledged) => println!("acknowledged"),
            Ok(DeviceResponse::AlreadyInState) => println!("already so"),
            Ok(DeviceResponse::Reading(reading)) => println!("reads {}", reading_name(reading)),
            Ok(DeviceResponse::PathVerified(verified)) => {
                println!("proven, reads {}", reading_name(verified.reading))
            }
            Err(failure) => println!("failed: {failure}"),
        }
    }
}

fn reading_name(reading: DeviceReading) -> &'static str {
    match reading {
        DeviceReading::On => "on",
        DeviceReading::Off => "off",
        DeviceReading::Unknown => "unknown",
    }
}
