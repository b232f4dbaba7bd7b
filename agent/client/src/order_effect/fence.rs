//! Determines the progress of an operator's `fence` or `unfence` order.
//!
//! The host state `dead` does not by itself show that a fence has succeeded, because a host that hangs during
//! its shutdown already has that state beforehand. The result therefore comes from the host that executes the
//! order. An *incarnation* is one run of a host, until it reboots or its agent is stopped.

use std::time::Duration;

use palisade_core::record::AlarmCode;

use super::{EffectProgress, power_off_progress};
use crate::status::{HostState, ManualFenceState, ManualFenceStatus, Status};

/// The tolerance for comparing the age of an order with that of a reported fence. The agent and the caller
/// start measuring at slightly different moments.
const AGE_TOLERANCE: Duration = Duration::from_secs(1);
/// How long to wait for any status to report the order. If none does, the executing agent is from an earlier
/// release or has restarted.
const REPORT_TIMEOUT: Duration = Duration::from_secs(10);
/// A host that has been silent for longer than this is not asked for its status.
const MAX_SILENCE_MS: u64 = 5000;

/// A `fence` or an `unfence` that an agent has accepted.
#[derive(Debug)]
pub struct AcceptedFenceOrder<'a> {
    host: &'a str,
    incarnation: Option<String>,
    pub(super) age: Duration,
}

impl<'a> AcceptedFenceOrder<'a> {
    /// Creates an order for `host`. `incarnation` is the result of [`Self::incarnation_of`] before the order
    /// was given.
    #[must_use]
    pub fn new(host: &'a str, incarnation: Option<String>) -> Self {
        Self { host, incarnation, age: Duration::ZERO }
    }

    /// Returns the incarnation of `host`, or `None` if the host is already out of the cluster.
    #[must_use]
    pub fn incarnation_of(status: &Status, host: &str) -> Option<String> {
        status.host_named(host).filter(|host| !host.is_out_of_cluster())?.incarnation.clone()
    }

    /// Whether `status` comes from the host that executes the order.
    #[must_use]
    pub fn is_handled_by(&self, status: &Status) -> bool {
        self.state(status).is_some()
    }

    /// Returns the hosts to which the host that reported `status` may have forwarded the order.
    pub(super) fn forwarding_candidates<'s>(&'s self, status: &'s Status) -> impl Iterator<Item = &'s str> {
        let reachable_hosts =
            status.hosts.iter().filter(|host| host.heard_ago_ms.is_some_and(|ms| ms < MAX_SILENCE_MS));
        reachable_hosts
            .map(|host| host.name.as_str())
            .filter(|name| *name != status.host && *name != self.host)
    }

    fn state<'s>(&self, status: &'s Status) -> Option<&'s ManualFenceState> {
        self.reported_fence(status).map(|fence| &fence.state)
    }

    /// Returns the last manual fence of the target host, unless that fence is older than this order.
    fn reported_fence<'s>(&self, status: &'s Status) -> Option<&'s ManualFenceStatus> {
        let last_fence = status.host_named(self.host)?.manual_fence.as_ref()?;
        let belongs_to_order = Duration::from_millis(last_fence.age_ms) <= self.age + AGE_TOLERANCE;
        if belongs_to_order { Some(last_fence) } else { None }
    }

    pub(super) fn fence_progress(&self, status: &Status) -> EffectProgress {
        let name = self.host;
        match self.state(status) {
            Some(ManualFenceState::Off) => EffectProgress::Done(format!("{name} is confirmed off")),
            Some(ManualFenceState::Isolated) => EffectProgress::Done(format!(
                "{name} is isolated, but no fence device has confirmed that it is off"
            )),
            Some(ManualFenceState::Superseded) => EffectProgress::Done(format!(
                "{name} was confirmed off in another way, so the fence has ended. To see how, run `palisade why {name}`"
            )),
            Some(ManualFenceState::Failed) => {
                self.failure(status, &[AlarmCode::FenceFailed, AlarmCode::IsolationFailed])
            }
            Some(ManualFenceState::GivenUp) => {
                let cause = match self.reported_fence(status).map_or("", |fence| &fence.device_failures) {
                    "" => format!("To see the cause, run `palisade why {name}`"),
                    failures => format!("The fence devices have failed: {failures}"),
                };
                EffectProgress::Failed(format!("the fence ended before {name} was confirmed off. {cause}"))
            }
            Some(
                ManualFenceState::Fencing
                | ManualFenceState::MayReturn
                | ManualFenceState::PoweringOn
                | ManualFenceState::On
                | ManualFenceState::PowerOnFailed
                | ManualFenceState::Other(_),
            ) => EffectProgress::Pending(format!("{name} is not confirmed off yet")),
            None if !self.alarm_messages(status, &[AlarmCode::FenceFailed]).is_empty() => {
                self.failure(status, &[AlarmCode::FenceFailed])
            }
            None if self.incarnation.is_some() => power_off_progress(status, name, self.incarnation.as_ref()),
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
            Some(ManualFenceState::PowerOnFailed) => self.failure(status, &[AlarmCode::PowerNotRestored]),
            None if self.age >= REPORT_TIMEOUT => EffectProgress::Done(format!(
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

    pub(super) fn rejoin_progress(&self, status: &Status) -> EffectProgress {
        match self.power_on_progress(status) {
            failed @ EffectProgress::Failed(_) => failed,
            EffectProgress::Done(_) | EffectProgress::Pending(_) | EffectProgress::Stuck(_) => {
                super::OrderEffect::Member(self.host).progress(status)
            }
        }
    }

    fn failure(&self, status: &Status, codes: &[AlarmCode]) -> EffectProgress {
        let mut sentences = self.alarm_messages(status, codes);
        sentences.push("The command remains valid");
        EffectProgress::Failed(sentences.join(". "))
    }

    fn alarm_messages<'s>(&self, status: &'s Status, codes: &[AlarmCode]) -> Vec<&'s str> {
        let host_alarms =
            status.active_alarms().filter(|alarm| alarm.subject.host.as_deref() == Some(self.host));
        host_alarms.filter(|alarm| codes.contains(&alarm.code)).map(|alarm| alarm.message).collect()
    }
}
