//! Power orders on real BMCs, well-behaved and not: what the driver says, what the host has, and how often it was told.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    clippy::panic,
    reason = "clippy knows a test only inside #[test]"
)]

use crate::common;
use crate::outcome;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use common::proxy::{Direction, Proxy};
use common::{Bmc, GUID, PASSWORD, USER, config};
use nix::sys::signal::Signal;
use outcome::within;
use palisade_config::{CipherSuite, Privilege};
use palisade_devices::ipmi::IpmiDriver;
use palisade_devices::{FenceDriver, SendDeadline, Warrant};
use palisade_ladder::{DeviceCommand, DeviceError, DeviceReading, DeviceResponse};
use tokio::time::Instant;

const DEADLINE: Duration = Duration::from_secs(4);

async fn run(device: &mut IpmiDriver, command: DeviceCommand) -> Result<DeviceResponse, DeviceError> {
    within(device, command, DEADLINE).await
}

fn all() -> Vec<(Bmc, CipherSuite)> {
    vec![
        (Bmc::sim(), CipherSuite::Suite3),
        (Bmc::pyghmi(), CipherSuite::Suite3),
        (Bmc::pyghmi(), CipherSuite::Suite17),
    ]
}

#[tokio::test]
#[ignore = "needs openipmi"]
async fn off_is_ordered_once_and_read_back() {
    for (bmc, suite) in all() {
        let mut device = bmc.device(suite);
        for round in 1..=3 {
            assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
            assert_eq!(
                run(&mut device, DeviceCommand::Read).await,
                Ok(DeviceResponse::Reading(DeviceReading::Off))
            );
            assert!(!bmc.power_is_on());
            assert_eq!(bmc.calls("set power 0"), round, "{:?}", bmc.kind);
            assert_eq!(run(&mut device, DeviceCommand::On).await, Ok(DeviceResponse::Acknowledged));
            assert_eq!(
                run(&mut device, DeviceCommand::Read).await,
                Ok(DeviceResponse::Reading(DeviceReading::On))
            );
            assert!(bmc.power_is_on());
        }
    }
}

#[tokio::test]
#[ignore = "needs pyghmi"]
async fn a_refusal_counts_as_already_so_only_if_the_bmc_reads_so() {
    let bmc = Bmc::pyghmi();
    let mut device = bmc.device(CipherSuite::Suite17);
    bmc.knob("strict", "");
    assert_eq!(run(&mut device, DeviceCommand::On).await, Ok(DeviceResponse::AlreadyInState));
    assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
    assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::AlreadyInState));
    assert_eq!(run(&mut device, DeviceCommand::On).await, Ok(DeviceResponse::Acknowledged));
    // A BMC whose host is on gives this code too.
    for code in ["d5", "ff", "80"] {
        bmc.knob("refuse", code);
        let failure = run(&mut device, DeviceCommand::Off).await.unwrap_err();
        assert!(
            matches!(&failure, DeviceError::Refused { code: said } if said.contains(code)),
            "{failure:?}"
        );
    }
    assert!(bmc.power_is_on());
    // Codes that speak of something else are never taken so, not even with the host off.
    bmc.unset("refuse");
    assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
    bmc.knob("refuse", "cc");
    assert!(matches!(run(&mut device, DeviceCommand::Off).await, Err(DeviceError::Refused { .. })));
    bmc.knob("refuse", "d4");
    assert!(matches!(run(&mut device, DeviceCommand::Off).await, Err(DeviceError::PrivilegeTooLow { .. })));
}

/// SAFE-4: a reading, the order, and two readings after it. Each further request delays the recovery.
#[tokio::test]
#[ignore = "needs pyghmi"]
async fn a_fence_takes_four_requests() {
    let bmc = Bmc::pyghmi();
    bmc.knob("strict", "");
    let mut device = bmc.device(CipherSuite::Suite17);
    assert!(run(&mut device, DeviceCommand::VerifyPath).await.is_ok());
    let served = || bmc.calls("get power") + bmc.calls("set power 0");
    // On a busy machine, a request that is answered late is sent again.
    let mut requests = [usize::MAX; 2];
    for _ in 0..5 {
        for (is_off, fewest) in [false, true].into_iter().zip(&mut requests) {
            let before = served();
            outcome::fence(&mut device, is_off).await;
            *fewest = (served() - before).min(*fewest);
        }
        assert!(run(&mut device, DeviceCommand::On).await.is_ok());
    }
    assert_eq!(requests, [4, 4]);
}

#[tokio::test]
#[ignore = "needs pyghmi"]
async fn a_busy_bmc_is_asked_again_and_then_named() {
    let bmc = Bmc::pyghmi();
    let mut device = bmc.device(CipherSuite::Suite3);
    bmc.knob("refuse", "c0");
    let failure = run(&mut device, DeviceCommand::Off).await.unwrap_err();
    assert!(matches!(&failure, DeviceError::Refused { code } if code.contains("NodeBusy")), "{failure:?}");
    assert_eq!(bmc.calls("set power 0"), 4, "once, and three times more");
}

#[tokio::test]
#[ignore = "needs openipmi"]
async fn a_failing_chassis_is_a_refusal() {
    let bmc = Bmc::sim();
    let mut device = bmc.device(CipherSuite::Suite3);
    bmc.knob("fail", "");
    let failure = run(&mut device, DeviceCommand::Off).await.unwrap_err();
    assert!(matches!(failure, DeviceError::Refused { .. }), "{failure:?}");
    assert!(bmc.power_is_on());
}

#[tokio::test]
#[ignore = "needs openipmi"]
async fn safe_4_a_lying_bmc_is_reported_as_it_reads() {
    for (bmc, suite) in all() {
        let mut device = bmc.device(suite);
        bmc.knob("lie", "");
        assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
        assert_eq!(
            run(&mut device, DeviceCommand::Read).await,
            Ok(DeviceResponse::Reading(DeviceReading::On))
        );
        assert!(bmc.power_is_on());
    }
}

#[tokio::test]
#[ignore = "needs openipmi"]
async fn a_slow_bmc_is_ordered_once_and_a_later_on_stays() {
    let bmc = Bmc::sim();
    let mut device = bmc.device(CipherSuite::Suite3);
    assert!(run(&mut device, DeviceCommand::VerifyPath).await.is_ok());
    bmc.knob("delay_set", "6");
    let failure = run(&mut device, DeviceCommand::Off).await.unwrap_err();
    assert!(matches!(failure, DeviceError::NoAnswer { .. }), "{failure:?}");
    bmc.knob("delay_set", "0");
    // The off is still under way in the BMC. The on waits until nothing of it is left, and then stands.
    let long = Duration::from_secs(15);
    assert_eq!(within(&mut device, DeviceCommand::On, long).await, Ok(DeviceResponse::Acknowledged));
    assert_eq!(run(&mut device, DeviceCommand::Read).await, Ok(DeviceResponse::Reading(DeviceReading::On)));
    assert_eq!(bmc.calls("set power 0"), 1, "executed once");
    assert!(bmc.power_is_on());
}

#[tokio::test]
#[ignore = "needs openipmi"]
async fn a_slow_off_is_acknowledged_within_a_longer_deadline() {
    let bmc = Bmc::sim();
    let mut device = bmc.device(CipherSuite::Suite3);
    bmc.knob("delay_set", "2");
    assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
    assert_eq!(run(&mut device, DeviceCommand::Read).await, Ok(DeviceResponse::Reading(DeviceReading::Off)));
    assert_eq!(bmc.calls("set power 0"), 1);
}

#[tokio::test]
#[ignore = "needs openipmi"]
async fn a_restarted_bmc_is_logged_in_to_again_within_the_command() {
    for (mut bmc, suite) in all() {
        let mut device = bmc.device(suite);
        assert!(run(&mut device, DeviceCommand::VerifyPath).await.is_ok());
        bmc.restart();
        assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
        bmc.restart();
        assert_eq!(
            run(&mut device, DeviceCommand::Read).await,
            Ok(DeviceResponse::Reading(DeviceReading::Off))
        );
        assert_eq!(bmc.calls("set power 0"), 1, "{:?}", bmc.kind);
    }
}

#[tokio::test]
#[ignore = "needs openipmi"]
async fn a_bmc_that_restarts_during_an_order_still_takes_it() {
    let mut bmc = Bmc::sim();
    let mut device = bmc.device(CipherSuite::Suite3);
    assert!(run(&mut device, DeviceCommand::VerifyPath).await.is_ok());
    bmc.signal(Signal::SIGSTOP);
    let order = tokio::spawn(async move { (run(&mut device, DeviceCommand::Off).await, device) });
    bmc = tokio::task::spawn_blocking(move || {
        bmc.restart();
        bmc
    })
    .await
    .unwrap();
    let (outcome, mut device) = order.await.unwrap();
    match outcome {
        Ok(DeviceResponse::Acknowledged) => {}
        // It was down for the moment that was tried in; the next try of the ladder takes it.
        Err(DeviceError::Unreachable { .. }) => {
            assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
        }
        other => panic!("{other:?}"),
    }
    assert!(!bmc.power_is_on());
}

/// As OpenBMC, which answers a knock at once, and an order once D-Bus has been round.
#[tokio::test]
#[ignore = "needs pyghmi"]
async fn a_bmc_that_answers_orders_seconds_later_keeps_its_session() {
    let bmc = Bmc::pyghmi();
    let mut device = bmc.device(CipherSuite::Suite17);
    assert!(run(&mut device, DeviceCommand::VerifyPath).await.is_ok());
    let long = Duration::from_secs(8);
    bmc.knob("slow", "5");
    assert_eq!(within(&mut device, DeviceCommand::Off, long).await, Ok(DeviceResponse::Acknowledged));
    assert!(!bmc.power_is_on());
    bmc.knob("slow", "0.7");
    // Cold as well, where the identity is answered as slowly.
    for device in [&mut device, &mut bmc.device(CipherSuite::Suite17)] {
        assert_eq!(run(device, DeviceCommand::Read).await, Ok(DeviceResponse::Reading(DeviceReading::Off)));
    }
}

#[tokio::test]
#[ignore = "needs openipmi"]
async fn a_cancelled_command_leaves_a_working_device() {
    let bmc = Bmc::sim();
    let mut device = bmc.device(CipherSuite::Suite3);
    assert!(run(&mut device, DeviceCommand::VerifyPath).await.is_ok());
    bmc.knob("delay", "0.02");
    for _ in 0..50 {
        // Dropped at whatever await it has come to.
        let soon = Instant::now() + DEADLINE;
        let _ = tokio::time::timeout(
            Duration::from_millis(7),
            device.run(DeviceCommand::VerifyPath, soon.into()),
        )
        .await;
    }
    assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
    assert_eq!(run(&mut device, DeviceCommand::Read).await, Ok(DeviceResponse::Reading(DeviceReading::Off)));
}

/// The first copy of an off is held back on the way, a second one gets through. When the first arrives at last, after an
/// on, it must change nothing.
#[tokio::test]
#[ignore = "needs openipmi"]
async fn a_late_copy_of_an_off_cannot_undo_a_later_on() {
    let bmc = Bmc::sim();
    let hold = Arc::new(Mutex::new(false));
    let held = Arc::new(Mutex::new(Vec::new()));
    let (hold_here, held_here) = (Arc::clone(&hold), Arc::clone(&held));
    let release = Arc::new(Mutex::new(false));
    let release_here = Arc::clone(&release);
    let rule = move |way: Direction, datagram: &[u8]| {
        if way == Direction::ToBmc && std::mem::take(&mut *hold_here.lock().unwrap()) {
            held_here.lock().unwrap().push(datagram.to_vec());
            return Vec::new();
        }
        let mut out = vec![datagram.to_vec()];
        if way == Direction::ToBmc && std::mem::take(&mut *release_here.lock().unwrap()) {
            out.splice(0..0, held_here.lock().unwrap().drain(..));
        }
        out
    };
    let proxy = Proxy::start(bmc.address, Box::new(rule)).await;
    let mut device = IpmiDriver::new(config(
        proxy.address,
        CipherSuite::Suite3,
        (USER, PASSWORD),
        None,
        Privilege::Operator,
        GUID,
    ));
    assert!(run(&mut device, DeviceCommand::VerifyPath).await.is_ok());

    *hold.lock().unwrap() = true;
    assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
    assert_eq!(held.lock().unwrap().len(), 1, "the first copy is held");
    assert_eq!(bmc.calls("set power 0"), 1, "the second went through");
    assert_eq!(run(&mut device, DeviceCommand::On).await, Ok(DeviceResponse::Acknowledged));

    *release.lock().unwrap() = true;
    for _ in 0..3 {
        assert_eq!(
            run(&mut device, DeviceCommand::Read).await,
            Ok(DeviceResponse::Reading(DeviceReading::On))
        );
    }
    assert!(held.lock().unwrap().is_empty(), "the first copy has arrived");
    assert_eq!(bmc.calls("set power 0"), 1);
    assert!(bmc.power_is_on());
}

/// What happens to the quorum while the first copy of an off is on its way. That copy is lost.
async fn first_copy_lost(
    and_then: fn(&SendDeadline),
) -> (Bmc, Result<DeviceResponse, DeviceError>, IpmiDriver, Proxy) {
    let bmc = Bmc::sim();
    let lose = Arc::new(Mutex::new(false));
    let lose_here = Arc::clone(&lose);
    let send_deadline = SendDeadline::new(2, || 1);
    let moved = send_deadline.clone();
    let rule = move |way: Direction, datagram: &[u8]| {
        if way == Direction::ToBmc && std::mem::take(&mut *lose_here.lock().unwrap()) {
            and_then(&moved);
            return Vec::new();
        }
        vec![datagram.to_vec()]
    };
    let proxy = Proxy::start(bmc.address, Box::new(rule)).await;
    let mut device = IpmiDriver::new(config(
        proxy.address,
        CipherSuite::Suite3,
        (USER, PASSWORD),
        None,
        Privilege::Operator,
        GUID,
    ));
    assert!(run(&mut device, DeviceCommand::VerifyPath).await.is_ok());
    *lose.lock().unwrap() = true;
    let warrant = Warrant { send_deadline: Some(send_deadline), ..(Instant::now() + DEADLINE).into() };
    let outcome = device.run(DeviceCommand::Off, warrant).await;
    (bmc, outcome, device, proxy)
}

/// The question that follows an unanswered off is answered after the quorum was lost: the off is not sent again.
#[tokio::test]
#[ignore = "needs openipmi"]
async fn safe_2_no_second_copy_of_an_off_once_the_quorum_is_lost() {
    let (bmc, outcome, mut device, _proxy) = first_copy_lost(SendDeadline::expire).await;
    assert_eq!(outcome, Err(DeviceError::Cancelled));
    assert_eq!(
        run(&mut device, DeviceCommand::Read).await,
        Ok(DeviceResponse::Reading(DeviceReading::On)),
        "reading is free"
    );
    assert_eq!(bmc.calls("set power 0"), 0);
    assert!(bmc.power_is_on());
    // A new order, given by one who has a quorum, is not held up.
    assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
}

#[tokio::test]
#[ignore = "needs openipmi"]
async fn an_off_whose_giver_keeps_the_quorum_is_sent_again() {
    let (bmc, outcome, _device, _proxy) = first_copy_lost(|send_deadline| send_deadline.set(3)).await;
    assert_eq!(outcome, Ok(DeviceResponse::Acknowledged));
    assert_eq!(bmc.calls("set power 0"), 1);
}

/// The quorum is lost while the login that the order needs is under way: not even the first copy leaves.
#[tokio::test]
#[ignore = "needs openipmi"]
async fn safe_2_no_off_leaves_after_a_login_that_outlasted_the_quorum() {
    let bmc = Bmc::sim();
    let send_deadline = SendDeadline::new(2, || 1);
    let moved = send_deadline.clone();
    let rule = move |way: Direction, datagram: &[u8]| {
        if way == Direction::FromBmc {
            moved.expire();
        }
        vec![datagram.to_vec()]
    };
    let proxy = Proxy::start(bmc.address, Box::new(rule)).await;
    let mut device = IpmiDriver::new(config(
        proxy.address,
        CipherSuite::Suite3,
        (USER, PASSWORD),
        None,
        Privilege::Operator,
        GUID,
    ));
    let warrant = Warrant { send_deadline: Some(send_deadline), ..(Instant::now() + DEADLINE).into() };
    assert_eq!(device.run(DeviceCommand::Off, warrant).await, Err(DeviceError::Cancelled));
    assert_eq!(run(&mut device, DeviceCommand::Read).await, Ok(DeviceResponse::Reading(DeviceReading::On)));
    assert_eq!(bmc.calls("set power 0"), 0);
}
