//! How a command may end: by its deadline, and under which name.
#![allow(dead_code, unreachable_pub, reason = "each test file uses its own part of this")]
#![allow(clippy::panic, reason = "clippy knows a test only inside #[test]")]

use std::time::Duration;

use palisade_devices::{FenceDriver, Warrant};
use palisade_ladder::{DeviceCommand, DeviceError, DeviceResponse};
use tokio::time::{Instant, timeout_at};

/// How much later than its deadline an answer may be there. Both are seen by one clock after everything that is ready has
/// run, so this holds on a machine that is busy, or was stopped for a while, as well.
const SLACK: Duration = Duration::from_millis(300);
/// One that keeps its thread waiting ends late without the clock being seen. So does one on a machine that was stopped,
/// hence the room.
const BLOCKS: Duration = Duration::from_secs(10);

/// Holds the device to its deadline; one that would never end is not waited for.
pub async fn in_time(
    what: &str,
    device: &mut impl FenceDriver,
    command: DeviceCommand,
    warrant: Warrant,
) -> Result<DeviceResponse, DeviceError> {
    let deadline = warrant.deadline;
    match timeout_at(deadline + SLACK, device.run(command, warrant)).await {
        Ok(answer) if Instant::now() < deadline + BLOCKS => answer,
        Ok(_) | Err(_) => panic!("{what}, {command:?}: past its deadline by {:?}", deadline.elapsed()),
    }
}

/// Holds the device to a deadline after so much time.
pub async fn within(
    device: &mut impl FenceDriver,
    command: DeviceCommand,
    time: Duration,
) -> Result<DeviceResponse, DeviceError> {
    in_time("the device", device, command, (Instant::now() + time).into()).await
}

pub fn name(failure: &DeviceError) -> &'static str {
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

/// Fences a host with `device` until the proof. `has_read_off`: the host was read before the fence, and was off. The ladder's clock jumps
/// over each pause.
pub async fn fence(device: &mut impl FenceDriver, has_read_off: bool) {
    use palisade_ladder::{
        AfterFence, DeviceId, Fence, FenceEffect, FenceLevel, FenceOutcome, FencePlan, FenceStartMode,
        PlannedDevice,
    };
    use palisade_proto::{HostId, Incarnation, Time};

    let long = palisade_proto::Duration::secs(30);
    let planned = PlannedDevice {
        id: DeviceId(0),
        answer_timeout: long,
        max_tries: 1,
        needs_second_reading: false,
        power_timeout: long,
        verifies_own_commands: false,
        read_off_before_fence: has_read_off,
        min_off_time: palisade_proto::Duration(0),
        slow_reading_timeout: palisade_proto::Duration(0),
    };
    let plan = FencePlan {
        effect: FenceEffect::Power,
        levels: vec![FenceLevel { devices: vec![planned] }],
        start_mode: FenceStartMode::ReadFirst,
        after_off: AfterFence::StayOff,
        order_deadline: long,
        follows_earlier_off: false,
    };
    let mut now = Time(0);
    let mut fence = Fence::new(Incarnation::new(HostId::new(0).unwrap(), [1; 8]), plan, now);
    while let Some(order) = fence.poll_order(now) {
        let answer = within(device, order.command, Duration::from_millis(long.0)).await;
        fence.handle_answer(order.device, order.command, order.attempt, answer, now);
        if let Some(outcome) = fence.poll_outcome() {
            return assert!(matches!(outcome, FenceOutcome::Proven(_)), "{outcome:?}");
        }
        now = fence.next_wakeup().unwrap();
    }
    panic!("the fence has ended without an outcome");
}
