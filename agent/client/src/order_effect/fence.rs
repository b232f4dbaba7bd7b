//! How far an operator's `fence` or `unfence` is.
//!
//! Never: takes the state `dead` for the result of a fence. A host that hangs in its shutdown has that state before the fence.

use std::time::Duration;

use palisade_core::record::AlarmCode;

use super::{EffectProgress, power_off_progress};
use crate::status::{HostState, ManualFenceState, ManualFenceStatus, Status};

/// The agent and the caller count the age of an order from different moments.
const AGES_DIFFER: Duration = Duration::from_secs(1);
/// An order that no status shows after this time was carried out by an agent of an earlier release, or by one that has restarted.
const UNREPORTED: Duration = Duration::from_secs(10);
/// A host that has been silent for longer is not asked.
const HEARD_MS: u64 = 5000;

/// A `fence` or an `unfence` that an agent has accepted.
#[derive(Debug)]
pub struct AcceptedFenceOrder<'a> {
    host: &'a str,
    life: Option<String>,
    pub(super) age: Duration,
}

impl<'a> AcceptedFenceOrder<'a> {
    /// `life` is that of [`Self::incarnation_of`], before the order.
    #[must_use]
    pub fn new(host: &'a str, life: Option<String>) -> Self {
        Self { host, life, age: Duration::ZERO }
    }

    /// The life of a host, unless it counts as dead already.
    #[must_use]
    pub fn incarnation_of(status: &Status, host: &str) -> Option<String> {
        status.host_named(host).filter(|host| !host.is_out_of_cluster())?.incarnation.clone()
    }

    /// Whether this is the status of the host that carries out the order.
    #[must_use]
    pub fn is_handled_by(&self, status: &Status) -> bool {
        self.state(status).is_some()
    }

    /// The hosts to which the host of this status may have passed the order on.
    pub(super) fn forwarding_candidates<'s>(&'s self, status: &'s Status) -> impl Iterator<Item = &'s str> {
        let heard = status.hosts.iter().filter(|host| host.heard_ago_ms.is_some_and(|ms| ms < HEARD_MS));
        heard.map(|host| host.name.as_str()).filter(|name| *name != status.host && *name != self.host)
    }

    fn state<'s>(&self, status: &'s Status) -> Option<&'s ManualFenceState> {
        self.reported(status).map(|fence| &fence.state)
    }

    fn reported<'s>(&self, status: &'s Status) -> Option<&'s ManualFenceStatus> {
        let last = status.host_named(self.host)?.manual_fence.as_ref()?;
        (Duration::from_millis(last.age_ms) <= self.age + AGES_DIFFER).then_some(last)
    }

    pub(super) fn fence_progress(&self, status: &Status) -> EffectProgress {
        let name = self.host;
        match self.state(status) {
            Some(ManualFenceState::Off) => EffectProgress::Done(format!("{name} is confirmed off")),
            Some(ManualFenceState::Isolated) => EffectProgress::Done(format!(
                "{name} is isolated, but no fence device has confirmed that it is off"
            )),
            Some(ManualFenceState::Superseded) => EffectProgress::Done(format!(
                "{name} counts as off by another proof, so the fence has ended. To see that proof, run `palisade why {name}`"
            )),
            Some(ManualFenceState::Failed) => {
                self.failed(status, &[AlarmCode::FenceFailed, AlarmCode::IsolationFailed])
            }
            Some(ManualFenceState::GivenUp) => {
                let cause = match self.reported(status).map_or("", |fence| &fence.device_failures) {
                    "" => format!("To see the cause, run `palisade why {name}`"),
                    setbacks => format!("The fence devices have failed: {setbacks}"),
                };
                EffectProgress::Failed(format!(
                    "the fence has ended before {name} was confirmed off. {cause}"
                ))
            }
            Some(
                ManualFenceState::Fencing
                | ManualFenceState::MayReturn
                | ManualFenceState::PoweringOn
                | ManualFenceState::On
                | ManualFenceState::PowerOnFailed
                | ManualFenceState::Other(_),
            ) => EffectProgress::Pending(format!("{name} is not confirmed off yet")),
            None if !self.alarms(status, &[AlarmCode::FenceFailed]).is_empty() => {
                self.failed(status, &[AlarmCode::FenceFailed])
            }
            None if self.life.is_some() => power_off_progress(status, name, self.life.as_ref()),
            None => EffectProgress::Pending(format!("{name} is not confirmed off yet")),
        }
    }

    pub(super) fn power_on_progress(&self, status: &Status) -> EffectProgress {
        let name = self.host;
        let has_started = status.host_named(name).is_some_and(|host| host.state == HostState::Member);
        match self.state(status) {
            Some(ManualFenceState::On) => EffectProgress::Done(format!("{name} is powered on")),
            Some(_) | None if has_started => EffectProgress::Done(format!("{name} is a member")),
            Some(ManualFenceState::MayReturn) => {
                EffectProgress::Done(format!("{name} joins when its agent runs"))
            }
            Some(ManualFenceState::PowerOnFailed) => self.failed(status, &[AlarmCode::PowerNotRestored]),
            None if self.age >= UNREPORTED => EffectProgress::Done(format!(
                "no agent reports whether {name} is powered on. Run `palisade status`"
            )),
            Some(
                ManualFenceState::PoweringOn
                | ManualFenceState::Fencing
                | ManualFenceState::Off
                | ManualFenceState::Isolated
                | ManualFenceState::Superseded
                | ManualFenceState::Failed
                | ManualFenceState::GivenUp
                | ManualFenceState::Other(_),
            )
            | None => EffectProgress::Pending(format!("{name} is not powered on yet")),
        }
    }

    pub(super) fn return_progress(&self, status: &Status) -> EffectProgress {
        match self.power_on_progress(status) {
            failed @ EffectProgress::Failed(_) => failed,
            EffectProgress::Done(_) | EffectProgress::Pending(_) | EffectProgress::Stuck(_) => {
                super::OrderEffect::Member(self.host).progress(status)
            }
        }
    }

    fn failed(&self, status: &Status, codes: &[AlarmCode]) -> EffectProgress {
        let mut sentences = self.alarms(status, codes);
        sentences.push("The command remains valid");
        EffectProgress::Failed(sentences.join(". "))
    }

    fn alarms<'s>(&self, status: &'s Status, codes: &[AlarmCode]) -> Vec<&'s str> {
        let about_host =
            status.active_alarms().filter(|alarm| alarm.subject.host.as_deref() == Some(self.host));
        about_host.filter(|alarm| codes.contains(&alarm.code)).map(|alarm| alarm.message).collect()
    }
}
