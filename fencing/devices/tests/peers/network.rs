//! Tests the IPMI driver on an unreliable or hostile network. A proxy between the driver and an emulated BMC
//! drops, duplicates, replays, corrupts or forges datagrams.

use crate::common;
use crate::outcome;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use common::proxy::{Direction, Proxy, Rule, SeededRng};
use common::{Bmc, device_at};
use outcome::run_within;
use palisade_config::CipherSuite;
use palisade_devices::FenceDriver;
use palisade_devices::ipmi::IpmiDriver;
use palisade_ladder::{DeviceCommand, DeviceError, DeviceReading, DeviceResponse};
use tokio::time::Instant;

const DEADLINE: Duration = Duration::from_secs(4);
const ROUNDS: usize = 40;

// The layout of an RMCP+ header.
const HEADER_LEN: usize = 16;
const PAYLOAD_TYPE_OFFSET: usize = 5;
const PAYLOAD_LEN_OFFSET: usize = 14;
/// The payload type of an IPMI message that is neither encrypted nor authenticated.
const PLAIN_MESSAGE: u8 = 0x00;
/// The payload type of an IPMI message that is encrypted and authenticated.
const ENCRYPTED_MESSAGE: u8 = 0xc0;

async fn run(device: &mut IpmiDriver, command: DeviceCommand) -> Result<DeviceResponse, DeviceError> {
    run_within(device, command, DEADLINE).await
}

async fn connect_through_proxy(bmc: &Bmc, suite: CipherSuite, rule: Box<Rule>) -> (Proxy, IpmiDriver) {
    let proxy = Proxy::start(bmc.address, rule).await;
    let device = device_at(proxy.address, suite);
    (proxy, device)
}

fn start_all_bmcs() -> Vec<(Bmc, CipherSuite)> {
    vec![(Bmc::sim(), CipherSuite::Suite3), (Bmc::pyghmi(), CipherSuite::Suite17)]
}

/// Switches the host off and on `count` times, and checks each reading against the actual power state.
async fn power_cycle(bmc: &Bmc, device: &mut IpmiDriver, count: usize) {
    for round in 0..count {
        for (command, power) in
            [(DeviceCommand::Off, DeviceReading::Off), (DeviceCommand::On, DeviceReading::On)]
        {
            let outcome = run(device, command).await;
            assert!(
                matches!(outcome, Ok(DeviceResponse::Acknowledged | DeviceResponse::AlreadyInState)),
                "{:?} round {round} {command:?}: {outcome:?}",
                bmc.kind
            );
            let outcome = run(device, DeviceCommand::Read).await;
            assert_eq!(
                outcome,
                Ok(DeviceResponse::Reading(power)),
                "{:?} round {round} after {command:?}",
                bmc.kind
            );
            assert_eq!(bmc.power_is_on(), power == DeviceReading::On, "{:?} round {round}", bmc.kind);
        }
    }
}

#[tokio::test]
#[ignore = "needs openipmi"]
async fn commands_succeed_despite_loss_and_duplication() {
    for (seed, (bmc, suite)) in (1..).zip(start_all_bmcs()) {
        let rng = SeededRng::new(seed);
        let rule = move |_: Direction, datagram: &[u8]| match rng.percent() {
            0..5 => Vec::new(),
            5..10 => vec![datagram.to_vec(), datagram.to_vec()],
            _ => vec![datagram.to_vec()],
        };
        let (_proxy, mut device) = connect_through_proxy(&bmc, suite, Box::new(rule)).await;
        power_cycle(&bmc, &mut device, ROUNDS).await;
        // Close the session each time, so that logins suffer from the loss as well.
        for _ in 0..ROUNDS {
            device.close(Instant::now()).await;
            assert!(run(&mut device, DeviceCommand::VerifyPath).await.is_ok());
        }
    }
}

#[tokio::test]
#[ignore = "needs openipmi"]
async fn safe_7_replayed_responses_are_ignored() {
    for (bmc, suite) in start_all_bmcs() {
        let mut responses: Vec<Vec<u8>> = Vec::new();
        // The proxy replays all earlier responses before each new one.
        let rule = move |direction: Direction, datagram: &[u8]| match direction {
            Direction::ToBmc => vec![datagram.to_vec()],
            Direction::FromBmc => {
                responses.push(datagram.to_vec());
                responses.clone()
            }
        };
        let (_proxy, mut device) = connect_through_proxy(&bmc, suite, Box::new(rule)).await;
        power_cycle(&bmc, &mut device, 20).await;
    }
}

#[tokio::test]
#[ignore = "needs openipmi"]
async fn safe_7_forged_responses_are_ignored() {
    for (bmc, suite) in start_all_bmcs() {
        // Before each response, the proxy sends forged "power is off" responses for all 64 request numbers.
        // The forgeries copy the header of the real response, so they have the correct session ID.
        let rule = move |direction: Direction, datagram: &[u8]| {
            let mut forwarded = Vec::new();
            if direction == Direction::FromBmc && datagram.len() > HEADER_LEN {
                for request in 0..64u8 {
                    let mut message =
                        vec![0x81, 0x04, 0x7b, 0x20, request << 2, 0x01, 0x00, 0x00, 0x00, 0x00];
                    let sum = message[3..].iter().fold(0u8, |sum, byte| sum.wrapping_add(*byte));
                    message.push(sum.wrapping_neg());
                    let mut forged = datagram[..HEADER_LEN].to_vec();
                    forged[PAYLOAD_TYPE_OFFSET] = PLAIN_MESSAGE;
                    forged[PAYLOAD_LEN_OFFSET] = 11;
                    forged[PAYLOAD_LEN_OFFSET + 1] = 0;
                    forged.extend(&message);
                    forwarded.push(forged.clone());
                    // The second forgery claims to be encrypted, and has an invalid integrity code.
                    forged[PAYLOAD_TYPE_OFFSET] = ENCRYPTED_MESSAGE;
                    forged.extend([0xff, 0xff, 0x02, 0x07]);
                    forged.extend([0; 16]);
                    forwarded.push(forged);
                }
            }
            forwarded.push(datagram.to_vec());
            forwarded
        };
        let (_proxy, mut device) = connect_through_proxy(&bmc, suite, Box::new(rule)).await;
        for _ in 0..10 {
            assert_eq!(
                run(&mut device, DeviceCommand::Read).await,
                Ok(DeviceResponse::Reading(DeviceReading::On))
            );
        }
        power_cycle(&bmc, &mut device, 3).await;
    }
}

#[tokio::test]
#[ignore = "needs openipmi"]
async fn corrupted_responses_are_reported_as_malformed() {
    for (bmc, suite) in start_all_bmcs() {
        let should_corrupt = Arc::new(AtomicBool::new(false));
        let proxy_should_corrupt = Arc::clone(&should_corrupt);
        let rng = SeededRng::new(7);
        let rule = move |direction: Direction, datagram: &[u8]| {
            let mut datagram = datagram.to_vec();
            if direction == Direction::FromBmc && proxy_should_corrupt.load(Ordering::Relaxed) {
                // Flip a random bit in an encrypted response, and truncate an unencrypted one.
                if datagram[PAYLOAD_TYPE_OFFSET] == ENCRYPTED_MESSAGE {
                    let index = HEADER_LEN
                        + usize::try_from(rng.percent()).unwrap() * (datagram.len() - HEADER_LEN) / 100;
                    datagram[index] ^= 1 << (rng.percent() % 8);
                } else {
                    datagram.truncate(datagram.len() - 3);
                }
            }
            vec![datagram]
        };
        let (proxy, mut logged_in) = connect_through_proxy(&bmc, suite, Box::new(rule)).await;
        assert!(run(&mut logged_in, DeviceCommand::VerifyPath).await.is_ok());
        should_corrupt.store(true, Ordering::Relaxed);
        let mut not_logged_in = device_at(proxy.address, suite);
        for device in [&mut logged_in, &mut not_logged_in] {
            let failure = run(device, DeviceCommand::Read).await.unwrap_err();
            assert!(matches!(failure, DeviceError::MalformedResponse { .. }), "{:?}: {failure:?}", bmc.kind);
        }
        should_corrupt.store(false, Ordering::Relaxed);
        assert_eq!(
            run(&mut logged_in, DeviceCommand::Read).await,
            Ok(DeviceResponse::Reading(DeviceReading::On)),
            "the driver must recover"
        );
    }
}

#[tokio::test]
#[ignore = "needs pyghmi"]
async fn random_datagrams_are_ignored() {
    let bmc = Bmc::pyghmi();
    let rng = SeededRng::new(11);
    let rule = move |direction: Direction, datagram: &[u8]| {
        let mut forwarded = Vec::new();
        if direction == Direction::FromBmc {
            for _ in 0..20 {
                let len = usize::try_from(rng.percent()).unwrap() * 20;
                let mut noise: Vec<u8> =
                    (0..len).map(|_| u8::try_from(rng.percent()).unwrap().wrapping_mul(3)).collect();
                // Half of the datagrams start with a prefix of the real response, so that they resemble
                // RMCP+.
                if rng.percent() < 50 {
                    noise.splice(0..0, datagram[..rng.percent() as usize % datagram.len()].iter().copied());
                }
                forwarded.push(noise);
            }
        }
        forwarded.push(datagram.to_vec());
        forwarded
    };
    let (_proxy, mut device) = connect_through_proxy(&bmc, CipherSuite::Suite17, Box::new(rule)).await;
    power_cycle(&bmc, &mut device, 10).await;
}

/// The driver retransmits a power command only after the BMC has answered a later query, which shows that the
/// command was lost.
#[tokio::test]
#[ignore = "needs openipmi"]
async fn power_command_is_not_retransmitted_while_the_bmc_is_silent() {
    let bmc = Bmc::sim();
    let silent = Arc::new(AtomicBool::new(false));
    let dropped = Arc::new(Mutex::new(Vec::new()));
    let proxy_silent = Arc::clone(&silent);
    let proxy_dropped = Arc::clone(&dropped);
    let rule = move |direction: Direction, datagram: &[u8]| {
        if proxy_silent.load(Ordering::Relaxed) {
            if direction == Direction::ToBmc {
                proxy_dropped.lock().unwrap().push(datagram.to_vec());
            }
            return Vec::new();
        }
        vec![datagram.to_vec()]
    };
    let (_proxy, mut device) = connect_through_proxy(&bmc, CipherSuite::Suite3, Box::new(rule)).await;
    assert!(run(&mut device, DeviceCommand::VerifyPath).await.is_ok());
    silent.store(true, Ordering::Relaxed);
    let failure = run(&mut device, DeviceCommand::Off).await.unwrap_err();
    assert!(matches!(failure, DeviceError::NoAnswer { .. }), "{failure:?}");
    // Only encrypted datagrams matter, because the unencrypted pings and logins are harmless. The test cannot
    // tell an encrypted power command from an encrypted query, so it checks only the total number. The driver
    // should send one command and a few queries, each accompanied by a request that checks whether the
    // session is still alive.
    let encrypted_count = dropped
        .lock()
        .unwrap()
        .iter()
        .filter(|datagram| datagram[PAYLOAD_TYPE_OFFSET] == ENCRYPTED_MESSAGE)
        .count();
    assert!((2..=14).contains(&encrypted_count), "{encrypted_count}");
    silent.store(false, Ordering::Relaxed);
    assert_eq!(run(&mut device, DeviceCommand::Read).await, Ok(DeviceResponse::Reading(DeviceReading::On)));
    assert_eq!(bmc.calls("set power 0"), 0);
    assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
    assert_eq!(bmc.calls("set power 0"), 1);
}
