//! A bad network, or a bad neighbour, between the driver and a real BMC.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    clippy::panic,
    reason = "clippy knows a test only inside #[test]"
)]

use crate::common;
use crate::outcome;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use common::proxy::{Dice, Direction, Proxy, Rule};
use common::{Bmc, GUID, PASSWORD, USER, config};
use outcome::within;
use palisade_config::{CipherSuite, Privilege};
use palisade_devices::FenceDriver;
use palisade_devices::ipmi::IpmiDriver;
use palisade_ladder::{DeviceCommand, DeviceError, DeviceReading, DeviceResponse};
use tokio::time::Instant;

const DEADLINE: Duration = Duration::from_secs(4);
const ROUNDS: usize = 40;

async fn run(device: &mut IpmiDriver, command: DeviceCommand) -> Result<DeviceResponse, DeviceError> {
    within(device, command, DEADLINE).await
}

async fn through(bmc: &Bmc, suite: CipherSuite, rule: Box<Rule>) -> (Proxy, IpmiDriver) {
    let proxy = Proxy::start(bmc.address, rule).await;
    let config = config(proxy.address, suite, (USER, PASSWORD), None, Privilege::Operator, GUID);
    (proxy, IpmiDriver::new(config))
}

fn all() -> Vec<(Bmc, CipherSuite)> {
    vec![(Bmc::sim(), CipherSuite::Suite3), (Bmc::pyghmi(), CipherSuite::Suite17)]
}

/// Off, read, on, read; the host must have what was read.
async fn rounds(bmc: &Bmc, device: &mut IpmiDriver, count: usize) {
    for round in 0..count {
        for (order, power) in
            [(DeviceCommand::Off, DeviceReading::Off), (DeviceCommand::On, DeviceReading::On)]
        {
            let outcome = run(device, order).await;
            assert!(
                matches!(outcome, Ok(DeviceResponse::Acknowledged | DeviceResponse::AlreadyInState)),
                "{:?} round {round} {order:?}: {outcome:?}",
                bmc.kind
            );
            let outcome = run(device, DeviceCommand::Read).await;
            assert_eq!(
                outcome,
                Ok(DeviceResponse::Reading(power)),
                "{:?} round {round} after {order:?}",
                bmc.kind
            );
            assert_eq!(bmc.power_is_on(), power == DeviceReading::On, "{:?} round {round}", bmc.kind);
        }
    }
}

#[tokio::test]
#[ignore = "needs openipmi"]
async fn five_percent_loss_and_five_percent_duplication_are_survived() {
    for (seed, (bmc, suite)) in (1..).zip(all()) {
        let dice = Dice::new(seed);
        let rule = move |_: Direction, datagram: &[u8]| match dice.percent() {
            0..5 => Vec::new(),
            5..10 => vec![datagram.to_vec(), datagram.to_vec()],
            _ => vec![datagram.to_vec()],
        };
        let (_proxy, mut device) = through(&bmc, suite, Box::new(rule)).await;
        rounds(&bmc, &mut device, ROUNDS).await;
        // And from cold, where the login meets the loss.
        for _ in 0..ROUNDS {
            device.close(Instant::now()).await;
            assert!(run(&mut device, DeviceCommand::VerifyPath).await.is_ok());
        }
    }
}

#[tokio::test]
#[ignore = "needs openipmi"]
async fn safe_7_stale_answers_are_never_taken_for_fresh_ones() {
    for (bmc, suite) in all() {
        let mut old: Vec<Vec<u8>> = Vec::new();
        // Before each answer, every earlier one comes again.
        let rule = move |way: Direction, datagram: &[u8]| match way {
            Direction::ToBmc => vec![datagram.to_vec()],
            Direction::FromBmc => {
                old.push(datagram.to_vec());
                old.clone()
            }
        };
        let (_proxy, mut device) = through(&bmc, suite, Box::new(rule)).await;
        rounds(&bmc, &mut device, 20).await;
    }
}

#[tokio::test]
#[ignore = "needs openipmi"]
async fn safe_7_forged_answers_change_nothing() {
    for (bmc, suite) in all() {
        // An unauthenticated "off" for every request number precedes each answer, under the right session id.
        let rule = move |way: Direction, datagram: &[u8]| {
            let mut out = Vec::new();
            if way == Direction::FromBmc && datagram.len() > 16 {
                for request in 0..64u8 {
                    let mut message =
                        vec![0x81, 0x04, 0x7b, 0x20, request << 2, 0x01, 0x00, 0x00, 0x00, 0x00];
                    let sum = message[3..].iter().fold(0u8, |sum, byte| sum.wrapping_add(*byte));
                    message.push(sum.wrapping_neg());
                    let mut forged = datagram[..16].to_vec();
                    forged[5] = 0x00;
                    forged[14] = 11;
                    forged[15] = 0;
                    forged.extend(&message);
                    out.push(forged.clone());
                    // And one that claims to be sealed.
                    forged[5] = 0xc0;
                    forged.extend([0xff, 0xff, 0x02, 0x07]);
                    forged.extend([0; 16]);
                    out.push(forged);
                }
            }
            out.push(datagram.to_vec());
            out
        };
        let (_proxy, mut device) = through(&bmc, suite, Box::new(rule)).await;
        for _ in 0..10 {
            assert_eq!(
                run(&mut device, DeviceCommand::Read).await,
                Ok(DeviceResponse::Reading(DeviceReading::On))
            );
        }
        rounds(&bmc, &mut device, 3).await;
    }
}

#[tokio::test]
#[ignore = "needs openipmi"]
async fn damaged_answers_are_garbage_at_the_deadline() {
    for (bmc, suite) in all() {
        let damage = Arc::new(AtomicBool::new(false));
        let damaging = Arc::clone(&damage);
        let dice = Dice::new(7);
        let rule = move |way: Direction, datagram: &[u8]| {
            let mut datagram = datagram.to_vec();
            if way == Direction::FromBmc && damaging.load(Ordering::Relaxed) {
                // One bit anywhere in a sealed answer; the length of an unsealed one.
                if datagram[5] == 0xc0 {
                    let at = 16 + usize::try_from(dice.percent()).unwrap() * (datagram.len() - 16) / 100;
                    datagram[at] ^= 1 << (dice.percent() % 8);
                } else {
                    datagram.truncate(datagram.len() - 3);
                }
            }
            vec![datagram]
        };
        let (_proxy, mut warm) = through(&bmc, suite, Box::new(rule)).await;
        assert!(run(&mut warm, DeviceCommand::VerifyPath).await.is_ok());
        damage.store(true, Ordering::Relaxed);
        let mut cold =
            IpmiDriver::new(config(_proxy.address, suite, (USER, PASSWORD), None, Privilege::Operator, GUID));
        for device in [&mut warm, &mut cold] {
            let failure = run(device, DeviceCommand::Read).await.unwrap_err();
            assert!(matches!(failure, DeviceError::MalformedResponse { .. }), "{:?}: {failure:?}", bmc.kind);
        }
        damage.store(false, Ordering::Relaxed);
        assert_eq!(
            run(&mut warm, DeviceCommand::Read).await,
            Ok(DeviceResponse::Reading(DeviceReading::On)),
            "it recovers"
        );
    }
}

#[tokio::test]
#[ignore = "needs pyghmi"]
async fn random_datagrams_change_nothing() {
    let bmc = Bmc::pyghmi();
    let dice = Dice::new(11);
    let rule = move |way: Direction, datagram: &[u8]| {
        let mut out = Vec::new();
        if way == Direction::FromBmc {
            for _ in 0..20 {
                let len = usize::try_from(dice.percent()).unwrap() * 20;
                let mut noise: Vec<u8> =
                    (0..len).map(|_| u8::try_from(dice.percent()).unwrap().wrapping_mul(3)).collect();
                // Half of them look like RMCP+ at first.
                if dice.percent() < 50 {
                    noise.splice(0..0, datagram[..dice.percent() as usize % datagram.len()].iter().copied());
                }
                out.push(noise);
            }
        }
        out.push(datagram.to_vec());
        out
    };
    let (_proxy, mut device) = through(&bmc, CipherSuite::Suite17, Box::new(rule)).await;
    rounds(&bmc, &mut device, 10).await;
}

/// An order is never repeated on its own: not unless a later question was answered.
#[tokio::test]
#[ignore = "needs openipmi"]
async fn a_silent_path_carries_one_copy_of_an_order() {
    let bmc = Bmc::sim();
    let silent = Arc::new(AtomicBool::new(false));
    let swallowed = Arc::new(Mutex::new(Vec::new()));
    let (silence, sink) = (Arc::clone(&silent), Arc::clone(&swallowed));
    let rule = move |way: Direction, datagram: &[u8]| {
        if silence.load(Ordering::Relaxed) {
            if way == Direction::ToBmc {
                sink.lock().unwrap().push(datagram.to_vec());
            }
            return Vec::new();
        }
        vec![datagram.to_vec()]
    };
    let (_proxy, mut device) = through(&bmc, CipherSuite::Suite3, Box::new(rule)).await;
    assert!(run(&mut device, DeviceCommand::VerifyPath).await.is_ok());
    silent.store(true, Ordering::Relaxed);
    let failure = run(&mut device, DeviceCommand::Off).await.unwrap_err();
    assert!(matches!(failure, DeviceError::NoAnswer { .. }), "{failure:?}");
    // Sealed ones only: knocks and logins are harmless. An order's plaintext has 8 bytes, a question's 7, so the length is
    // the same; the counts tell: one order, and its question repeated at most a few times, each with a trial of the session.
    let sealed = swallowed.lock().unwrap().iter().filter(|datagram| datagram[5] == 0xc0).count();
    assert!((2..=14).contains(&sealed), "{sealed}");
    silent.store(false, Ordering::Relaxed);
    assert_eq!(run(&mut device, DeviceCommand::Read).await, Ok(DeviceResponse::Reading(DeviceReading::On)));
    assert_eq!(bmc.calls("set power 0"), 0);
    assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
    assert_eq!(bmc.calls("set power 0"), 1);
}
