//! Describes which devices fence a host, in which order, and with which time limits.
//!
//! A [`FencePlan`] is a list of *levels*. The devices of a level act together, and the levels are tried one
//! after another. One pass through all levels is a *run*. An *order* is a command that switches a device. The
//! fence has a *proof* that the host is cut off once all devices of one level report `off`. The caller builds
//! a plan from the configuration, and [`crate::Fence`] executes it.

use core::fmt;

use palisade_proto::Duration;
use serde::{Deserialize, Serialize};

use crate::ProofKind;

/// The number of slow readings that a run may have to wait for: one before the order, one that still shows
/// `on` after the order, and two that show `off`.
const SLOW_READINGS_PER_RUN: u64 = 4;

/// Identifies a fence device by its position in the configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct DeviceId(pub u16);

impl fmt::Display for DeviceId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// What a fence device cuts a host off from, which determines what a successful fence proves.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FenceEffect {
    /// The host loses its power, and is dead.
    #[default]
    Power,
    /// The host keeps running, but can no longer write to shared storage.
    Storage,
    /// The host keeps running, but can no longer reach anything over the network.
    Network,
}

impl FenceEffect {
    /// Returns the kind of proof that a successful fence with this effect produces.
    #[must_use]
    pub const fn proof_kind(self) -> ProofKind {
        match self {
            Self::Power => ProofKind::PowerOff,
            Self::Storage => ProofKind::StorageRevoked,
            Self::Network => ProofKind::NetworkCut,
        }
    }
}

/// The devices and time limits for cutting one host off from its power, its storage or its network.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FencePlan {
    /// The effect of all devices in this plan.
    pub effect: FenceEffect,
    /// The levels, in the order in which they are tried.
    pub levels: Vec<FenceLevel>,
    /// Whether a device is read before it is switched off.
    pub start_mode: FenceStartMode,
    /// Whether the devices are switched on again after the fence has succeeded.
    pub after_off: AfterFence,
    /// The time limit for one run. A run that fails is repeated after a pause.
    pub order_deadline: Duration,
    /// Whether an earlier fence may have switched the host off. If so, this fence counts as having cut the
    /// power even if the host already reads `off`.
    #[serde(default)]
    pub follows_earlier_off: bool,
}

impl FencePlan {
    /// Returns how long one run may take: `order_deadline`, plus the extra time of the slowest device in each
    /// level.
    pub(crate) fn max_run_duration(&self) -> Duration {
        let extra_ms = self
            .levels
            .iter()
            .map(|level| level.devices.iter().map(PlannedDevice::extra_ms).max().unwrap_or(0));
        Duration(extra_ms.fold(self.order_deadline.0, u64::saturating_add))
    }
}

/// Devices that must all succeed for a proof, such as the two outlets of a host with redundant power
/// supplies.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FenceLevel {
    /// The level's devices. A valid configuration has no empty level, and an empty level never yields a
    /// proof.
    pub devices: Vec<PlannedDevice>,
}

/// A device's settings within a plan, and what is already known about its state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlannedDevice {
    /// The device's id.
    pub id: DeviceId,
    /// How long the answer to one command may take.
    pub answer_timeout: Duration,
    /// The maximum number of tries in one run, including the first. Zero counts as one.
    pub max_tries: u32,
    /// Whether an `off` has to be confirmed by another reading after
    /// [`crate::attempt::SECOND_READING_DELAY`]. A management controller (BMC) that has just started or has
    /// just received an order can briefly report `off` while its host runs. This flag is therefore set unless
    /// the device is known to have reported `on`.
    #[serde(default)]
    pub needs_second_reading: bool,
    /// How long the device may take to switch the power off. This is zero for a device that cuts storage or
    /// network, which has to switch within `answer_timeout`.
    #[serde(default)]
    pub power_timeout: Duration,
    /// Whether the device answers an order only after it has read back the new state itself, as the
    /// ClusterLabs fence agents do.
    #[serde(default)]
    pub verifies_own_commands: bool,
    /// Whether the device has already reported `off` after the host stopped responding and before this fence
    /// began. If so, an `off` during the fence confirms that earlier reading, and is not suspected of being a
    /// glitch.
    #[serde(default)]
    pub read_off_before_fence: bool,
    /// How long the device must keep reporting `off` before the host counts as off. A power supply can ride
    /// through a short power cut, so a switched outlet reports `off` while its host is still running. The
    /// value is zero for a BMC, which reports the state of the host itself.
    #[serde(default)]
    pub min_off_time: Duration,
    /// How long a reading may take while the device keeps its connection open. The driver still gives up if
    /// it cannot connect within `answer_timeout`. Zero means that a reading is limited to `answer_timeout`,
    /// like any other command.
    #[serde(default)]
    pub slow_reading_timeout: Duration,
}

impl PlannedDevice {
    /// Returns the time, beyond the plan's `order_deadline`, that the device needs to switch, to stay off and
    /// to answer slow readings.
    fn extra_ms(&self) -> u64 {
        let switching_ms = self.power_timeout.0.saturating_sub(self.answer_timeout.0);
        let slow_readings = self.slow_reading_timeout.times(SLOW_READINGS_PER_RUN);
        switching_ms.saturating_add(self.min_off_time.0).saturating_add(slow_readings.0)
    }
}

/// Whether a fence reads a device before it switches the device off.
///
/// The cluster may fence only a limited number of hosts in a short time, which is its *fence budget*. A host
/// that is found to be off already does not count against the budget.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum FenceStartMode {
    /// Sends the order at once, which is fastest. An acknowledged order counts against the budget, because
    /// many devices acknowledge it even if the power is already off.
    #[default]
    CutAtOnce,
    /// Reads the device for up to [`crate::attempt::FIRST_READING_TIMEOUT`], and then sends the order in any
    /// case. A host that already reads `off` costs no budget (SAFE-8).
    ReadFirst,
    /// Sends the order only if the device already reads `off`. This is used when the budget is exhausted
    /// (SAFE-8), and during the `fence_delay`, in which an unresponsive host may still recover.
    OnlyIfOff,
    /// Sends the order only after the device has answered a reading, however slowly. This is for a fence that
    /// is not urgent.
    OnlyAfterReading,
}

/// What happens to a host's power, storage or network after a successful fence.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum AfterFence {
    /// The devices are switched on again when the caller calls [`crate::Fence::begin_restore`].
    #[default]
    SwitchBackOn,
    /// The devices stay off.
    StayOff,
}
