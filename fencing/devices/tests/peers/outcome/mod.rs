//! Helpers that run commands on any fence driver, check that the driver meets its deadline, and classify its
//! errors.
#![allow(dead_code, unreachable_pub, reason = "each test or benchmark uses only some of these helpers")]
#![allow(clippy::panic, reason = "test helpers may panic")]

use std::cell::Cell;
use std::time::Duration;

use palisade_devices::{FenceDriver, SendDeadline, Warrant};
use palisade_ladder::{
    AfterFence, DeviceCommand, DeviceError, DeviceId, DeviceResponse, Fence, FenceEffect, FenceLevel,
    FenceOutcome, FencePlan, FenceStartMode, PlannedDevice,
};
use palisade_proto::{HostId, Incarnation, Time};
use tokio::time::{Instant, timeout_at};

/// How long after its deadline a driver may still respond. Tokio polls the driver before it checks this
/// timeout, so a busy or suspended machine does not cause a false failure.
const DEADLINE_SLACK: Duration = Duration::from_millis(300);
/// How long after its deadline a driver that blocks its thread may still respond. Such a driver keeps Tokio's
/// timeout from firing, so the elapsed time is checked separately. The limit is generous, because a suspended
/// machine also causes a long elapsed time.
const BLOCKING_SLACK: Duration = Duration::from_secs(10);

/// Runs `command`, and panics if the driver misses the deadline of `warrant`. `context` is the start of the
/// panic message.
pub async fn run_with_warrant(
    context: &str,
    device: &mut impl FenceDriver,
    command: DeviceCommand,
    warrant: Warrant,
) -> Result<DeviceResponse, DeviceError> {
    let deadline = warrant.deadline;
    match timeout_at(deadline + DEADLINE_SLACK, device.run(command, warrant)).await {
        Ok(response) if Instant::now() < deadline + BLOCKING_SLACK => response,
        Ok(_) | Err(_) => panic!("{context}, {command:?}: exceeded its deadline by {:?}", deadline.elapsed()),
    }
}

/// Runs `command`, and panics if the driver does not respond within `timeout`.
pub async fn run_within(
    device: &mut impl FenceDriver,
    command: DeviceCommand,
    timeout: Duration,
) -> Result<DeviceResponse, DeviceError> {
    run_with_warrant("the device", device, command, (Instant::now() + timeout).into()).await
}

/// Returns a warrant (the permission to send a command) that passes the driver's first `checks` quorum checks
/// and fails all later ones.
pub fn quorum_lost_after(checks: u64) -> Warrant {
    const TIMEOUT: Duration = Duration::from_secs(20);
    thread_local! {
        static CHECK_COUNT: Cell<u64> = const { Cell::new(0) };
    }

    CHECK_COUNT.set(0);
    // Each check reads the clock once, so a clock that counts its calls expires after `checks` checks.
    let send_deadline = SendDeadline::new(checks, || CHECK_COUNT.replace(CHECK_COUNT.get() + 1));
    Warrant { send_deadline: Some(send_deadline), ..(Instant::now() + TIMEOUT).into() }
}

/// Returns a short name for the kind of `failure`, for use in tables of expected results.
pub fn error_name(failure: &DeviceError) -> &'static str {
    match failure {
        DeviceError::NoAnswer { .. } => "no answer",
        DeviceError::Unreachable { .. } => "unreachable",
        DeviceError::LoginRefused { .. } => "login refused",
        DeviceError::PrivilegeTooLow { .. } => "privilege too low",
        DeviceError::WrongIdentity { .. } => "wrong identity",
        DeviceError::NoCommonCipher { .. } => "no common cipher",
        DeviceError::Refused { .. } => "refused",
        DeviceError::MalformedResponse { .. } => "garbage",
        DeviceError::Cancelled => "cancelled",
        DeviceError::NotReserved { .. } => "not reserved",
        DeviceError::NotSent { .. } => "not sent",
    }
}

/// Runs a complete fence with `device`, and asserts that it proves the host to be off. The fence uses a
/// simulated clock, which skips every pause.
///
/// `read_off_before_fence` says whether the host was already reported as off before the fence began.
pub async fn run_fence(device: &mut impl FenceDriver, read_off_before_fence: bool) {
    let timeout = palisade_proto::Duration::secs(30);
    let planned_device = PlannedDevice {
        id: DeviceId(0),
        answer_timeout: timeout,
        max_tries: 1,
        needs_second_reading: false,
        power_timeout: timeout,
        verifies_own_commands: false,
        read_off_before_fence,
        min_off_time: palisade_proto::Duration(0),
        slow_reading_timeout: palisade_proto::Duration(0),
    };
    let plan = FencePlan {
        effect: FenceEffect::Power,
        levels: vec![FenceLevel { devices: vec![planned_device] }],
        start_mode: FenceStartMode::ReadFirst,
        after_off: AfterFence::StayOff,
        order_deadline: timeout,
        follows_earlier_off: false,
    };
    let mut now = Time(0);
    let mut fence = Fence::new(Incarnation::new(HostId::new(0).unwrap(), [1; 8]), plan, now);
    while let Some(order) = fence.poll_order(now) {
        let response = run_within(device, order.command, Duration::from_millis(timeout.0)).await;
        fence.handle_answer(order.device, order.command, order.attempt, response, now);
        if let Some(outcome) = fence.poll_outcome() {
            assert!(matches!(outcome, FenceOutcome::Proven(_)), "{outcome:?}");
            return;
        }
        now = fence.next_wakeup().unwrap();
    }
    panic!("the fence has ended without an outcome");
}
