//! What a fence of one host consists of: levels of devices, tried in order. Data only.

use core::fmt;

use palisade_proto::Duration;
use serde::{Deserialize, Serialize};

use crate::ProofKind;

/// A fence waits for a slow device four times: for a reading before the order, a last `on`, and two readings of `off`.
const SLOW_READINGS_PER_RUN: u64 = 4;

/// A fence device, by its place in the configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct DeviceId(pub u16);

impl fmt::Display for DeviceId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// What a device takes from a host, and so what its reading proves.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FenceEffect {
    /// Its power: the host is dead.
    #[default]
    Power,
    /// Its way to shared storage: it lives, and harms no disk there.
    Storage,
    /// Its network: it lives, and harms nothing that is reached by network alone.
    Network,
}

impl FenceEffect {
    /// What off readings of such devices prove.
    #[must_use]
    pub const fn proof_kind(self) -> ProofKind {
        match self {
            Self::Power => ProofKind::PowerOff,
            Self::Storage => ProofKind::StorageRevoked,
            Self::Network => ProofKind::NetworkCut,
        }
    }
}

/// How to take one thing from one host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FencePlan {
    /// What all of its devices take.
    pub effect: FenceEffect,
    /// In the order in which they are tried; a level is left for the next one only when it cannot prove.
    pub levels: Vec<FenceLevel>,
    /// How the first command is chosen.
    pub start_mode: FenceStartMode,
    /// Whether it gets back what was taken, once its proof is there.
    pub after_off: AfterFence,
    /// The end of one run through all levels; then a rest, then the next run.
    pub order_deadline: Duration,
    /// An order of an earlier fence may have switched the host off. So a host that reads off was not off before.
    #[serde(default)]
    pub follows_earlier_off: bool,
}

impl FencePlan {
    /// How long one run may take. The time that devices need to switch, to stay off and to give slow readings does not count towards `order_deadline`.
    pub(crate) fn max_run_duration(&self) -> Duration {
        let beyond = |device: &PlannedDevice| {
            device
                .power_timeout
                .0
                .saturating_sub(device.answer_timeout.0)
                .saturating_add(device.min_off_time.0)
                .saturating_add(device.slow_reading_timeout.times(SLOW_READINGS_PER_RUN).0)
        };
        let of_level = |level: &FenceLevel| level.devices.iter().map(beyond).max().unwrap_or(0);
        Duration(self.levels.iter().map(of_level).fold(self.order_deadline.0, u64::saturating_add))
    }
}

/// Devices that work together: the level proves only when each of them does (a host with two power feeds).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FenceLevel {
    /// Never empty in a plan from a checked configuration; an empty level proves nothing.
    pub devices: Vec<PlannedDevice>,
}

/// One device within a plan.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlannedDevice {
    /// Which one.
    pub id: DeviceId,
    /// How long the answer to one command may take.
    pub answer_timeout: Duration,
    /// The most tries of the off within one run, the first included; zero counts as one.
    pub max_tries: u32,
    /// It was not known to read on before: its off counts once it is read a second time, [`crate::attempt::SECOND_READING_DELAY`] later. BMCs
    /// that have just started, or have just taken an order, read off for a moment.
    #[serde(default)]
    pub needs_second_reading: bool,
    /// How long it may take to switch the power off. Zero for a device that isolates, which has `deadline` for that.
    #[serde(default)]
    pub power_timeout: Duration,
    /// It answers an order only after it has read the new state itself, as fence agents do.
    #[serde(default)]
    pub verifies_own_commands: bool,
    /// It has read `off` some time before the fence, and after its host fell silent. So a look that finds `off` is not a moment's error.
    #[serde(default)]
    pub read_off_before_fence: bool,
    /// How long the device must keep reporting `off` before that counts. A power supply bridges a short loss of the mains, so an outlet
    /// reports `off` while its host still runs. Zero for a BMC, which reports the state of the host itself.
    #[serde(default)]
    pub min_off_time: Duration,
    /// How long a reading may take while the device keeps its connection open. The driver itself gives up a device that it cannot connect to
    /// within `answer_timeout`. Zero: a reading has `answer_timeout`, like any other command.
    #[serde(default)]
    pub slow_reading_timeout: Duration,
}

/// What a fence does first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum FenceStartMode {
    /// The off, at once: the fastest way. An off that the device acknowledges counts against the budget, since many devices
    /// acknowledge even when the power is off already.
    #[default]
    CutAtOnce,
    /// A reading first, waited for no longer than [`crate::attempt::FIRST_READING_TIMEOUT`]: a host that reads off already costs no
    /// budget (SAFE-8). Then the off in any case.
    ReadFirst,
    /// A reading first, and the off only if it reads off: for when the budget is spent (SAFE-8), or during `fence_delay`.
    OnlyIfOff,
    /// A reading first, however slow the device is, and no off without one: for a fence that nothing waits for.
    OnlyAfterReading,
}

/// What becomes of what was taken from a host, once that is proven.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum AfterFence {
    /// It comes back (the caller starts this: [`crate::Fence::begin_restore`]).
    #[default]
    SwitchBackOn,
    /// It stays off.
    StayOff,
}
