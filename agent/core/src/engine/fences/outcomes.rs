//! Acts on the outcomes that a running fence reports.
//!
//! The outcome that matters most is a *proof*: the fence devices were read back in the new state, so the
//! victim is known to be off or isolated. A proof that the victim is off marks it as dead, which lets its
//! workloads start elsewhere, and usually leads to powering the host on again. Other outcomes go to the
//! journal or raise alarms.
//!
//! A host's devices are grouped into *levels*. If one level fails, the fence tries the next.

use std::collections::BTreeSet;

use palisade_config::PowerAfterFence;
use palisade_ladder::{
    AttemptFailure, DeviceError, DeviceId, DeviceReading, DeviceResponse, ExhaustionReason, FenceEffect,
    FenceOutcome, FenceProof,
};
use palisade_proto::mutant::{self, Mutant};
use palisade_proto::{HostId, Incarnation, Time};

use super::ALL_POWER_LEVELS;
use super::power::stays_off_alarm_key;
use crate::engine::Engine;
use crate::engine::alarms::AlarmKey;
use crate::record::{self, AlarmCode, FenceFailure, WithheldReason, WithheldStep};

impl Engine {
    pub(super) fn apply_fence_outcome(
        &mut self,
        victim: Incarnation,
        effect: FenceEffect,
        outcome: FenceOutcome,
    ) {
        match outcome {
            FenceOutcome::Proven(proof) => self.apply_fence_proof(victim, effect, proof),
            FenceOutcome::AcknowledgedUnverified { device } => {
                self.record_unverified_order(victim.host, effect, device);
            }
            FenceOutcome::WithheldByBudget { device, reading } => {
                self.record_withheld_order(victim, effect, device, reading);
            }
            FenceOutcome::WrongIdentity { device, error } => {
                let message = format!(
                    "fence device {} is not used ({error}): correct its address or identity in the configuration",
                    self.device_name(device)
                );
                self.alarms.raise(&mut self.actions, (device, AlarmCode::DeviceIdentityMismatch), message);
            }
            FenceOutcome::LevelFailed { level, failures } => {
                self.handle_failed_fence_level(victim, effect, level, &failures);
            }
            FenceOutcome::Exhausted { reason, retry_at } => {
                self.handle_exhausted_fence(victim, effect, reason, retry_at);
            }
            FenceOutcome::AccessRestored { .. } => {
                let has_another_device_failed = self.alarms.is_active(stays_off_alarm_key(victim.host));
                if !has_another_device_failed {
                    self.note_powered_on(victim.host);
                }
            }
            FenceOutcome::AccessNotRestored { device, failure } => {
                let message = format!(
                    "{} stays off, because {} could not power it on ({failure}): power it on by hand",
                    self.host_name(victim.host),
                    self.device_name(device)
                );
                self.alarms.raise(&mut self.actions, stays_off_alarm_key(victim.host), message);
                // The `power` module keeps retrying after this fence has ended.
                self.fences.power.schedule_power_on(victim.host, self.now);
            }
        }
    }

    fn apply_fence_proof(&mut self, victim: Incarnation, effect: FenceEffect, proof: FenceProof) {
        self.alarms.clear(&mut self.actions, failure_alarm_key(victim.host, effect));
        if mutant::is_active(Mutant::ApplyProofToCurrentIncarnation) {
            let incarnations: Vec<Incarnation> = self.electorate.incarnations_of(victim.host).collect();
            for incarnation in incarnations {
                self.mark_dead(FenceProof::from_gossip(incarnation, victim, false, self.now));
            }
        }
        if proof.proves_death() {
            self.apply_power_proof(proof);
        } else {
            self.apply_isolation_proof(proof);
        }
    }

    /// Applies the proof that a host is off, and decides whether the host is powered on again.
    pub(in crate::engine) fn apply_power_proof(&mut self, proof: FenceProof) {
        let victim = proof.victim();
        let host = victim.host;
        if self.electorate.is_living_voter(victim) {
            self.mark_dead(proof);
        } else {
            self.record(self.death_record(&proof));
        }
        let settles_at =
            self.fences.running.get(&victim).map_or(self.now, |fence| fence.power_fence.settles_at());
        self.note_host_proven_off(host, settles_at);
        // Lift any isolation before the host boots. A host that is still cut off from the network could not
        // ask to rejoin.
        self.end_isolation(victim);

        if self.is_kept_out_for_maintenance(host) {
            self.withhold_power_on(host, "the host is in maintenance", WithheldReason::Maintenance);
        } else if self.is_quarantined(host) {
            let explanation = "the host is quarantined, because it was fenced too often";
            self.withhold_power_on(host, explanation, WithheldReason::Quarantined);
        } else if self.cluster.fencing.after_off == PowerAfterFence::On {
            self.power_on_after_fence(victim, settles_at);
        }
    }

    /// Schedules the power-on of a fenced host, unless a person had switched it off before the fence.
    /// `settles_at` is the time after which no unanswered order of the fence can take effect.
    fn power_on_after_fence(&mut self, victim: Incarnation, settles_at: Time) {
        let host = victim.host;
        if !self.may_have_powered_off(victim) {
            let name = self.host_name(host);
            let message = format!(
                "{name} stays off, because it was already off before the fence, and a technician may be working on it. When no one is working on {name}, switch it on. If its fence device works, run `palisade unfence {name}` to do that"
            );
            let explanation = format!(
                "the host was already off before the fence, and a technician may be working on it; to power the host on, run `palisade unfence {name}`"
            );
            self.alarms.raise(&mut self.actions, stays_off_alarm_key(host), message);
            self.withhold_power_on(host, &explanation, WithheldReason::AlreadyOff);
            return;
        }

        // The fence itself powers the host on if it can do so now. Otherwise the `power` module does it, once
        // quorum is back and no duplicate power-off order can switch the host off again.
        self.fences.power.schedule_power_on(host, settles_at.max(self.now));
        if self.is_quorate(self.now)
            && !self.has_repeated_power_off(host)
            && let Some(fence) = self.fences.running.get_mut(&victim)
        {
            fence.power_fence.begin_restore(self.now);
        }
    }

    fn record_unverified_order(&mut self, host: HostId, effect: FenceEffect, device: DeviceId) {
        let action = format!("confirming that {} is {}", self.host_name(host), describe_fenced_state(effect));
        let explanation =
            format!("{} accepted the command, but did not report the new state", self.device_name(device));
        self.record_withheld_step(
            host,
            (action, WithheldStep::AcceptProof),
            (explanation, WithheldReason::NotConfirmed),
        );
    }

    /// Records why a fence that was only allowed to read `device` has not switched it off.
    fn record_withheld_order(
        &mut self,
        victim: Incarnation,
        effect: FenceEffect,
        device: DeviceId,
        reading: DeviceReading,
    ) {
        let name = self.host_name(victim.host);
        let action = match effect {
            FenceEffect::Power => format!("powering {name} off"),
            FenceEffect::Storage => format!("isolating {name} from its storage"),
            FenceEffect::Network => format!("isolating {name} from the network"),
        };
        let (cause, reason) = if self.fence_delay_end(victim).is_some() {
            ("the host may still return", WithheldReason::WithinFenceDelay)
        } else if self.is_any_member_sure_to_stay_on() {
            ("the fence budget is spent", WithheldReason::BudgetSpent)
        } else {
            ("a command to power this host off may still take effect", WithheldReason::OwnPowerOffPending)
        };
        let explanation = format!(
            "{cause}, and {} reports that the host is {}",
            self.device_name(device),
            describe_reading(reading)
        );
        self.record_withheld_step(victim.host, (action, WithheldStep::PowerOff), (explanation, reason));
    }

    fn handle_failed_fence_level(
        &mut self,
        victim: Incarnation,
        effect: FenceEffect,
        level_index: usize,
        failures: &[(DeviceId, AttemptFailure)],
    ) {
        let level = self.configured_fence_level(victim.host, effect, level_index);
        let explanation = self.describe_level_failures(victim, failures);
        if let Some(fence) = self.fences.running.get_mut(&victim) {
            if effect == FenceEffect::Power {
                fence.failed_power_level = fence.failed_power_level.max(Some(level));
            }
            fence.last_failures.clone_from(&explanation);
        }

        let action = format!(
            "confirming that {} is {} with the fence devices of level {level}",
            self.host_name(victim.host),
            describe_fenced_state(effect)
        );
        self.record_withheld_step(
            victim.host,
            (action, WithheldStep::AcceptProof),
            (explanation, WithheldReason::NotConfirmed),
        );
    }

    /// Converts the index of a level in a fence's plan to the number that the level has in the configuration.
    fn configured_fence_level(&self, host: HostId, effect: FenceEffect, level_index: usize) -> u8 {
        let levels: BTreeSet<u8> =
            self.reachable_fence_devices(host, effect).map(|(_, device)| device.level).collect();
        levels.into_iter().nth(level_index).unwrap_or(0)
    }

    fn describe_level_failures(
        &self,
        victim: Incarnation,
        failures: &[(DeviceId, AttemptFailure)],
    ) -> String {
        if failures.is_empty() {
            return "the host has no fence device of this level".to_owned();
        }
        let mut descriptions = Vec::new();
        for (device, failure) in failures {
            let device_name = self.device_name(*device);
            if self.is_peer_firewall(*device) {
                let missing_hosts: Vec<&str> =
                    self.hosts_not_blocking(victim).into_iter().map(|host| self.host_name(host)).collect();
                descriptions.push(format!(
                    "{device_name}: {failure}; no confirmation from the firewalls of {}",
                    missing_hosts.join(", ")
                ));
            } else {
                descriptions.push(format!("{device_name}: {failure}"));
            }
        }
        descriptions.join("; ")
    }

    /// Handles a fence that has run out of levels or of time. The fence starts over at `retry_at`.
    fn handle_exhausted_fence(
        &mut self,
        victim: Incarnation,
        effect: FenceEffect,
        reason: ExhaustionReason,
        retry_at: Option<Time>,
    ) {
        if effect == FenceEffect::Power {
            if let Some(fence) = self.fences.running.get_mut(&victim) {
                fence.failed_power_level = Some(ALL_POWER_LEVELS);
            }
            // If the power devices are at another site, a member there switches them and reports the result.
            if !self.cluster.can_reach_power_devices(self.me.host, victim.host) {
                return;
            }
        }

        let (summary, reason_code) = describe_exhaustion(reason);
        let device_answers =
            self.fences.running.get(&victim).map(|fence| fence.last_failures.clone()).unwrap_or_default();
        let explanation = if device_answers.is_empty() {
            summary.to_owned()
        } else {
            format!("{summary}: {device_answers}")
        };
        // The alarm already says that the fence has failed, so the devices' answers are enough there.
        let cause = if reason_code == FenceFailure::NotConfirmed && !device_answers.is_empty() {
            device_answers.clone()
        } else {
            explanation.clone()
        };
        self.record(record::FenceFailed {
            victim: self.named_incarnation(victim),
            reason: explanation,
            retry_in_ms: retry_at.map_or(0, |retry_at| retry_at.since(self.now).0),
            reason_code: Some(reason_code),
            device_answers,
        });

        // A fence that was only allowed to read needs no alarm of its own, because there is already one about
        // the fence budget (the limit on automatic fences). The fence of a non-member needs no alarm, because
        // no workload waits for it.
        if self.has_read_only_fence(victim) || !self.electorate.is_living_voter(victim) {
            return;
        }
        let name = self.host_name(victim.host);
        let hint = self.not_proven_dead_hint(victim);
        let message = match effect {
            FenceEffect::Power => format!("{name} cannot be fenced: {cause}. {hint}"),
            FenceEffect::Storage | FenceEffect::Network => {
                format!("{name} cannot be isolated: {cause}. {hint}")
            }
        };
        self.alarms.raise(&mut self.actions, failure_alarm_key(victim.host, effect), message);
    }
}

fn failure_alarm_key(host: HostId, effect: FenceEffect) -> AlarmKey {
    let code = match effect {
        FenceEffect::Power => AlarmCode::FenceFailed,
        FenceEffect::Storage | FenceEffect::Network => AlarmCode::IsolationFailed,
    };
    (host, code).into()
}

fn describe_exhaustion(reason: ExhaustionReason) -> (&'static str, FenceFailure) {
    match reason {
        ExhaustionReason::EveryLevelFailed => {
            ("no fence device confirmed that the host is fenced", FenceFailure::NotConfirmed)
        }
        ExhaustionReason::OrderDeadline => {
            ("the fence took longer than `order_deadline` in [timing] allows", FenceFailure::TimedOut)
        }
        ExhaustionReason::NothingToTry => ("no fence device can be used", FenceFailure::NoDevice),
    }
}

fn describe_fenced_state(effect: FenceEffect) -> &'static str {
    match effect {
        FenceEffect::Power => "off",
        FenceEffect::Storage => "isolated from its storage",
        FenceEffect::Network => "isolated from the network",
    }
}

pub(super) fn describe_answer(answer: &Result<DeviceResponse, DeviceError>) -> String {
    match answer {
        Ok(DeviceResponse::Acknowledged) => "acknowledged".to_owned(),
        Ok(DeviceResponse::AlreadyInState) => "the host was already in the requested state".to_owned(),
        Ok(DeviceResponse::Reading(reading)) => format!("reports {}", describe_reading(*reading)),
        Ok(DeviceResponse::PathVerified(path)) => format!("works, identity {}", path.identity),
        Err(error) => error.to_string(),
    }
}

fn describe_reading(reading: DeviceReading) -> &'static str {
    match reading {
        DeviceReading::On => "on",
        DeviceReading::Off => "off",
        DeviceReading::Unknown => "neither on nor off",
    }
}
