//! Tests IPMI power commands against emulated BMCs, including faulty ones.
//!
//! The tests compare three things: the driver's result, the actual power state of the host, and how many
//! times the BMC executed the command. A test changes the behaviour of a BMC by setting a *knob*, which is a
//! named option of the emulator.

use crate::common;
use crate::outcome;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use common::proxy::{Direction, Proxy};
use common::{Bmc, device_at};
use nix::sys::signal::Signal;
use outcome::run_within;
use palisade_config::CipherSuite;
use palisade_devices::ipmi::IpmiDriver;
use palisade_devices::{FenceDriver, SendDeadline, Warrant};
use palisade_ladder::{DeviceCommand, DeviceError, DeviceReading, DeviceResponse};
use tokio::time::Instant;

const DEADLINE: Duration = Duration::from_secs(4);

async fn run(device: &mut IpmiDriver, command: DeviceCommand) -> Result<DeviceResponse, DeviceError> {
    run_within(device, command, DEADLINE).await
}

/// Starts one BMC for each supported combination of emulator and cipher suite.
fn start_all_bmcs() -> Vec<(Bmc, CipherSuite)> {
    vec![
        (Bmc::sim(), CipherSuite::Suite3),
        (Bmc::pyghmi(), CipherSuite::Suite3),
        (Bmc::pyghmi(), CipherSuite::Suite17),
    ]
}

#[tokio::test]
#[ignore = "needs openipmi"]
async fn power_command_is_executed_once_and_confirmed_by_a_reading() {
    for (bmc, suite) in start_all_bmcs() {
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
async fn already_in_state_requires_a_matching_reading() {
    let bmc = Bmc::pyghmi();
    let mut device = bmc.device(CipherSuite::Suite17);
    bmc.knob("strict", "");
    // With the knob `strict`, the BMC refuses a command for the state that the host is already in.
    assert_eq!(run(&mut device, DeviceCommand::On).await, Ok(DeviceResponse::AlreadyInState));
    assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
    assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::AlreadyInState));
    assert_eq!(run(&mut device, DeviceCommand::On).await, Ok(DeviceResponse::Acknowledged));
    // A BMC can also return these completion codes while its host is on, so they do not prove that the host
    // is off.
    for code in ["d5", "ff", "80"] {
        bmc.knob("refuse", code);
        let failure = run(&mut device, DeviceCommand::Off).await.unwrap_err();
        assert!(
            matches!(&failure, DeviceError::Refused { code: message } if message.contains(code)),
            "{failure:?}"
        );
    }
    assert!(bmc.power_is_on());
    // Unrelated completion codes never count as "already off", even if the host is off.
    bmc.remove_knob("refuse");
    assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
    bmc.knob("refuse", "cc");
    assert!(matches!(run(&mut device, DeviceCommand::Off).await, Err(DeviceError::Refused { .. })));
    bmc.knob("refuse", "d4");
    assert!(matches!(run(&mut device, DeviceCommand::Off).await, Err(DeviceError::PrivilegeTooLow { .. })));
}

/// SAFE-4: a fence needs one reading, the off command, and two readings that confirm it. Any further request
/// would delay the recovery.
#[tokio::test]
#[ignore = "needs pyghmi"]
async fn fence_takes_four_requests() {
    let bmc = Bmc::pyghmi();
    bmc.knob("strict", "");
    let mut device = bmc.device(CipherSuite::Suite17);
    assert!(run(&mut device, DeviceCommand::VerifyPath).await.is_ok());
    let request_count = || bmc.calls("get power") + bmc.calls("set power 0");
    // On a busy machine, the driver resends a request whose response is late. The test therefore takes the
    // minimum of several runs.
    let mut fewest_requests = [usize::MAX; 2];
    for _ in 0..5 {
        for (is_off, fewest) in [false, true].into_iter().zip(&mut fewest_requests) {
            let before = request_count();
            outcome::run_fence(&mut device, is_off).await;
            *fewest = (request_count() - before).min(*fewest);
        }
        assert!(run(&mut device, DeviceCommand::On).await.is_ok());
    }
    assert_eq!(fewest_requests, [4, 4]);
}

#[tokio::test]
#[ignore = "needs pyghmi"]
async fn command_is_retried_three_times_while_the_bmc_is_busy() {
    let bmc = Bmc::pyghmi();
    let mut device = bmc.device(CipherSuite::Suite3);
    bmc.knob("refuse", "c0");
    let failure = run(&mut device, DeviceCommand::Off).await.unwrap_err();
    assert!(matches!(&failure, DeviceError::Refused { code } if code.contains("NodeBusy")), "{failure:?}");
    assert_eq!(bmc.calls("set power 0"), 4, "expected one attempt and three retries");
}

#[tokio::test]
#[ignore = "needs openipmi"]
async fn chassis_failure_is_reported_as_refused() {
    let bmc = Bmc::sim();
    let mut device = bmc.device(CipherSuite::Suite3);
    bmc.knob("fail", "");
    let failure = run(&mut device, DeviceCommand::Off).await.unwrap_err();
    assert!(matches!(failure, DeviceError::Refused { .. }), "{failure:?}");
    assert!(bmc.power_is_on());
}

#[tokio::test]
#[ignore = "needs openipmi"]
async fn safe_4_host_is_reported_as_on_if_the_bmc_acknowledges_off_without_acting() {
    for (bmc, suite) in start_all_bmcs() {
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
async fn slow_off_is_executed_once_and_does_not_undo_a_later_on() {
    let bmc = Bmc::sim();
    let mut device = bmc.device(CipherSuite::Suite3);
    assert!(run(&mut device, DeviceCommand::VerifyPath).await.is_ok());
    bmc.knob("delay_set", "6");
    let failure = run(&mut device, DeviceCommand::Off).await.unwrap_err();
    assert!(matches!(failure, DeviceError::NoAnswer { .. }), "{failure:?}");
    bmc.knob("delay_set", "0");
    // The BMC is still executing the off command. The driver must delay the on command until the off command
    // has finished, or the host could end up off.
    let long_timeout = Duration::from_secs(15);
    assert_eq!(
        run_within(&mut device, DeviceCommand::On, long_timeout).await,
        Ok(DeviceResponse::Acknowledged)
    );
    assert_eq!(run(&mut device, DeviceCommand::Read).await, Ok(DeviceResponse::Reading(DeviceReading::On)));
    assert_eq!(bmc.calls("set power 0"), 1, "the command must be executed only once");
    assert!(bmc.power_is_on());
}

#[tokio::test]
#[ignore = "needs openipmi"]
async fn slow_off_is_acknowledged_if_it_ends_before_the_deadline() {
    let bmc = Bmc::sim();
    let mut device = bmc.device(CipherSuite::Suite3);
    bmc.knob("delay_set", "2");
    assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
    assert_eq!(run(&mut device, DeviceCommand::Read).await, Ok(DeviceResponse::Reading(DeviceReading::Off)));
    assert_eq!(bmc.calls("set power 0"), 1);
}

#[tokio::test]
#[ignore = "needs openipmi"]
async fn driver_logs_in_again_after_a_bmc_restart() {
    for (mut bmc, suite) in start_all_bmcs() {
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
async fn off_succeeds_if_the_bmc_restarts_during_the_command() {
    let mut bmc = Bmc::sim();
    let mut device = bmc.device(CipherSuite::Suite3);
    assert!(run(&mut device, DeviceCommand::VerifyPath).await.is_ok());
    bmc.signal(Signal::SIGSTOP);
    let pending_off = tokio::spawn(async move { (run(&mut device, DeviceCommand::Off).await, device) });
    bmc = tokio::task::spawn_blocking(move || {
        bmc.restart();
        bmc
    })
    .await
    .unwrap();
    let (outcome, mut device) = pending_off.await.unwrap();
    match outcome {
        Ok(DeviceResponse::Acknowledged) => {}
        // The command arrived while the BMC was down. A real fence would retry it.
        Err(DeviceError::Unreachable { .. }) => {
            assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
        }
        other => panic!("{other:?}"),
    }
    assert!(!bmc.power_is_on());
}

/// This imitates OpenBMC, which answers requests outside a session immediately, but passes power commands
/// through D-Bus.
#[tokio::test]
#[ignore = "needs pyghmi"]
async fn session_is_kept_if_the_bmc_takes_seconds_to_respond() {
    let bmc = Bmc::pyghmi();
    let mut device = bmc.device(CipherSuite::Suite17);
    assert!(run(&mut device, DeviceCommand::VerifyPath).await.is_ok());
    let long_timeout = Duration::from_secs(8);
    bmc.knob("slow", "5");
    assert_eq!(
        run_within(&mut device, DeviceCommand::Off, long_timeout).await,
        Ok(DeviceResponse::Acknowledged)
    );
    assert!(!bmc.power_is_on());
    bmc.knob("slow", "0.7");
    // A new driver must succeed too, although its request for the GUID is answered just as slowly.
    for device in [&mut device, &mut bmc.device(CipherSuite::Suite17)] {
        assert_eq!(run(device, DeviceCommand::Read).await, Ok(DeviceResponse::Reading(DeviceReading::Off)));
    }
}

#[tokio::test]
#[ignore = "needs openipmi"]
async fn driver_still_works_after_cancelled_commands() {
    let bmc = Bmc::sim();
    let mut device = bmc.device(CipherSuite::Suite3);
    assert!(run(&mut device, DeviceCommand::VerifyPath).await.is_ok());
    bmc.knob("delay", "0.02");
    for _ in 0..50 {
        // The timeout drops the future at an arbitrary await point.
        let deadline = Instant::now() + DEADLINE;
        let _ = tokio::time::timeout(
            Duration::from_millis(7),
            device.run(DeviceCommand::VerifyPath, deadline.into()),
        )
        .await;
    }
    assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
    assert_eq!(run(&mut device, DeviceCommand::Read).await, Ok(DeviceResponse::Reading(DeviceReading::Off)));
}

/// The proxy holds back the first transmission of an off command, and the retransmission gets through. The
/// held datagram is delivered after an on command, and must have no effect.
#[tokio::test]
#[ignore = "needs openipmi"]
async fn delayed_duplicate_of_an_off_cannot_undo_a_later_on() {
    let bmc = Bmc::sim();
    let should_hold_next = Arc::new(Mutex::new(false));
    let held_datagrams = Arc::new(Mutex::new(Vec::new()));
    let should_release = Arc::new(Mutex::new(false));
    let proxy_hold_next = Arc::clone(&should_hold_next);
    let proxy_held = Arc::clone(&held_datagrams);
    let proxy_release = Arc::clone(&should_release);
    let rule = move |direction: Direction, datagram: &[u8]| {
        if direction == Direction::ToBmc && std::mem::take(&mut *proxy_hold_next.lock().unwrap()) {
            proxy_held.lock().unwrap().push(datagram.to_vec());
            return Vec::new();
        }
        let mut forwarded = vec![datagram.to_vec()];
        if direction == Direction::ToBmc && std::mem::take(&mut *proxy_release.lock().unwrap()) {
            forwarded.splice(0..0, proxy_held.lock().unwrap().drain(..));
        }
        forwarded
    };
    let proxy = Proxy::start(bmc.address, Box::new(rule)).await;
    let mut device = device_at(proxy.address, CipherSuite::Suite3);
    assert!(run(&mut device, DeviceCommand::VerifyPath).await.is_ok());

    *should_hold_next.lock().unwrap() = true;
    assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
    assert_eq!(held_datagrams.lock().unwrap().len(), 1, "the proxy should be holding the first transmission");
    assert_eq!(bmc.calls("set power 0"), 1, "the retransmission should have reached the BMC");
    assert_eq!(run(&mut device, DeviceCommand::On).await, Ok(DeviceResponse::Acknowledged));

    *should_release.lock().unwrap() = true;
    for _ in 0..3 {
        assert_eq!(
            run(&mut device, DeviceCommand::Read).await,
            Ok(DeviceResponse::Reading(DeviceReading::On))
        );
    }
    assert!(held_datagrams.lock().unwrap().is_empty(), "the delayed transmission should have been delivered");
    assert_eq!(bmc.calls("set power 0"), 1);
    assert!(bmc.power_is_on());
}

/// The result of an off command whose first transmission was lost, and the BMC and driver that ran it.
struct LostCommandScenario {
    bmc: Bmc,
    outcome: Result<DeviceResponse, DeviceError>,
    device: IpmiDriver,
    _proxy: Proxy,
}

/// Runs an off command and drops its first transmission. At that moment, `on_loss` can expire or extend the
/// send deadline, which is the time until which the sender is known to have a quorum.
async fn lose_first_transmission(on_loss: fn(&SendDeadline)) -> LostCommandScenario {
    let bmc = Bmc::sim();
    let drop_next = Arc::new(Mutex::new(false));
    let proxy_drop_next = Arc::clone(&drop_next);
    let send_deadline = SendDeadline::new(2, || 1);
    let proxy_send_deadline = send_deadline.clone();
    let rule = move |direction: Direction, datagram: &[u8]| {
        if direction == Direction::ToBmc && std::mem::take(&mut *proxy_drop_next.lock().unwrap()) {
            on_loss(&proxy_send_deadline);
            return Vec::new();
        }
        vec![datagram.to_vec()]
    };
    let proxy = Proxy::start(bmc.address, Box::new(rule)).await;
    let mut device = device_at(proxy.address, CipherSuite::Suite3);
    assert!(run(&mut device, DeviceCommand::VerifyPath).await.is_ok());
    *drop_next.lock().unwrap() = true;
    let warrant = Warrant { send_deadline: Some(send_deadline), ..(Instant::now() + DEADLINE).into() };
    let outcome = device.run(DeviceCommand::Off, warrant).await;
    LostCommandScenario { bmc, outcome, device, _proxy: proxy }
}

/// After an unanswered off command, the driver sends a query to find out whether the command was lost. The
/// quorum is gone by the time the BMC responds, so the driver must not retransmit the command.
#[tokio::test]
#[ignore = "needs openipmi"]
async fn safe_2_off_is_not_retransmitted_after_the_quorum_is_lost() {
    let LostCommandScenario { bmc, outcome, mut device, _proxy } =
        lose_first_transmission(SendDeadline::expire).await;
    assert_eq!(outcome, Err(DeviceError::Cancelled));
    assert_eq!(
        run(&mut device, DeviceCommand::Read).await,
        Ok(DeviceResponse::Reading(DeviceReading::On)),
        "a reading needs no quorum"
    );
    assert_eq!(bmc.calls("set power 0"), 0);
    assert!(bmc.power_is_on());
    // The cancellation does not affect a later command that is sent with a quorum.
    assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
}

#[tokio::test]
#[ignore = "needs openipmi"]
async fn lost_off_is_retransmitted_while_the_quorum_holds() {
    let LostCommandScenario { bmc, outcome, device: _device, _proxy } =
        lose_first_transmission(|send_deadline| send_deadline.set(3)).await;
    assert_eq!(outcome, Ok(DeviceResponse::Acknowledged));
    assert_eq!(bmc.calls("set power 0"), 1);
}

/// The quorum is lost while the driver logs in, so the off command must not be sent at all.
#[tokio::test]
#[ignore = "needs openipmi"]
async fn safe_2_off_is_not_sent_if_the_quorum_is_lost_during_the_login() {
    let bmc = Bmc::sim();
    let send_deadline = SendDeadline::new(2, || 1);
    let proxy_send_deadline = send_deadline.clone();
    let rule = move |direction: Direction, datagram: &[u8]| {
        if direction == Direction::FromBmc {
            proxy_send_deadline.expire();
        }
        vec![datagram.to_vec()]
    };
    let proxy = Proxy::start(bmc.address, Box::new(rule)).await;
    let mut device = device_at(proxy.address, CipherSuite::Suite3);
    let warrant = Warrant { send_deadline: Some(send_deadline), ..(Instant::now() + DEADLINE).into() };
    assert_eq!(device.run(DeviceCommand::Off, warrant).await, Err(DeviceError::Cancelled));
    assert_eq!(run(&mut device, DeviceCommand::Read).await, Ok(DeviceResponse::Reading(DeviceReading::On)));
    assert_eq!(bmc.calls("set power 0"), 0);
}
