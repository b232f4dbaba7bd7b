//! The results of fences, and their consequences.

use palisade_ladder::{
    DeviceError, DeviceReading, DeviceResponse, ExhaustionReason, FenceEffect, FenceOutcome, FenceProof,
};
use palisade_proto::mutant::Mutant;
use palisade_proto::{HostId, Incarnation, Time, mutant};

use super::power::stays_off_alarm_key;
use crate::engine::Engine;
use crate::record::{self, AlarmCode, FenceFailure, WithheldReason, WithheldStep};
use palisade_config::PowerAfterFence;

impl Engine {
    pub(super) fn apply_fence_outcome(
        &mut self,
        who: Incarnation,
        effect: FenceEffect,
        outcome: FenceOutcome,
    ) {
        let key = match effect {
            FenceEffect::Power => (who.host, AlarmCode::FenceFailed),
            FenceEffect::Storage | FenceEffect::Network => (who.host, AlarmCode::IsolationFailed),
        };
        let (name, now) = (self.host_name(who.host).to_owned(), self.now);
        match outcome {
            FenceOutcome::Proven(proof) => {
                self.alarms.clear(&mut self.actions, key);
                if mutant::is_active(Mutant::ProofNamesTheLiving) {
                    let now_there: Vec<Incarnation> = self.electorate.incarnations_of(who.host).collect();
                    now_there.into_iter().for_each(|life| {
                        self.mark_dead(palisade_ladder::FenceProof::from_gossip(life, who, false, now));
                    });
                }
                if !proof.proves_death() {
                    return self.apply_isolation_proof(proof);
                }
                self.apply_power_proof(proof);
            }
            FenceOutcome::AcknowledgedUnverified { device } => {
                let what = format!("confirming that {name} is {}", proven_as(effect));
                let why = format!(
                    "{} accepted the command, but did not report the new state",
                    self.device_name(device)
                );
                self.record_withheld_step(
                    who.host,
                    (what, WithheldStep::AcceptProof),
                    (why, WithheldReason::NotConfirmed),
                );
            }
            FenceOutcome::WithheldByBudget { device, reading: reads } => {
                let what = match effect {
                    FenceEffect::Power => format!("powering {name} off"),
                    FenceEffect::Storage => format!("isolating {name} from its storage"),
                    FenceEffect::Network => format!("isolating {name} from the network"),
                };
                let (why, reason) = match self.will_one_host_stay_on() {
                    _ if self.fence_delay_end(who).is_some() => {
                        ("the host may still return", WithheldReason::WithinFenceDelay)
                    }
                    true => ("the fence budget is spent", WithheldReason::BudgetSpent),
                    false => (
                        "a command to power this host off may still take effect",
                        WithheldReason::OwnPowerOffPending,
                    ),
                };
                let why = format!(
                    "{why}, and the state that {} reports is {}",
                    self.device_name(device),
                    reading_in_words(reads)
                );
                self.record_withheld_step(who.host, (what, WithheldStep::PowerOff), (why, reason));
            }
            FenceOutcome::WrongIdentity { device, error: failure } => {
                let what = format!(
                    "fence device {} is not used ({failure}): correct its address or identity in the configuration",
                    self.device_name(device)
                );
                self.alarms.raise(&mut self.actions, (device, AlarmCode::DeviceIdentityMismatch), what);
            }
            FenceOutcome::LevelFailed { level, failures: setbacks } => {
                let level = self.level_number(who.host, effect, level);
                let what = format!(
                    "confirming that {name} is {} with the fence devices of level {level}",
                    proven_as(effect)
                );
                let told: Vec<String> = setbacks
                    .iter()
                    .map(|(device, setback)| match self.is_peer_firewall(*device) {
                        true => {
                            let lack =
                                self.hosts_not_blocking(who).into_iter().map(|host| self.host_name(host));
                            let lack = lack.collect::<Vec<_>>().join(", ");
                            format!(
                                "{}: {setback}; no confirmation from the firewalls of {lack}",
                                self.device_name(*device)
                            )
                        }
                        false => format!("{}: {setback}", self.device_name(*device)),
                    })
                    .collect();
                let why = if told.is_empty() {
                    "the host has no fence device of this level".to_owned()
                } else {
                    told.join("; ")
                };
                if let Some(running) = self.fences.running.get_mut(&who) {
                    if effect == FenceEffect::Power {
                        running.failed_power_level = running.failed_power_level.max(Some(level));
                    }
                    running.last_failures.clone_from(&why);
                }
                self.record_withheld_step(
                    who.host,
                    (what, WithheldStep::AcceptProof),
                    (why, WithheldReason::NotConfirmed),
                );
            }
            // Another member switches the power, and reports what becomes of that.
            FenceOutcome::Exhausted { .. }
                if effect == FenceEffect::Power
                    && !self.cluster.can_reach_power_devices(self.me.host, who.host) =>
            {
                if let Some(running) = self.fences.running.get_mut(&who) {
                    running.failed_power_level = Some(u8::MAX);
                }
            }
            FenceOutcome::Exhausted { reason: why, retry_at } => {
                let (why, code) = match why {
                    ExhaustionReason::EveryLevelFailed => {
                        ("no fence device confirmed that the host is fenced", FenceFailure::NotConfirmed)
                    }
                    ExhaustionReason::OrderDeadline => (
                        "the fence took longer than `order_deadline` in [timing] allows",
                        FenceFailure::TimedOut,
                    ),
                    ExhaustionReason::NothingToTry => ("no fence device can be used", FenceFailure::NoDevice),
                };
                let running = self.fences.running.get(&who);
                let said = running.map(|running| running.last_failures.clone()).unwrap_or_default();
                let why = if said.is_empty() { why.to_owned() } else { format!("{why}: {said}") };
                let retry_in_ms = retry_at.map_or(0, |at| at.since(now).0);
                let (victim, code) = (self.named_incarnation(who), Some(code));
                self.record(record::FenceFailed {
                    victim,
                    reason: why.clone(),
                    retry_in_ms,
                    reason_code: code,
                    device_answers: said,
                });
                if let Some(running) = self.fences.running.get_mut(&who)
                    && effect == FenceEffect::Power
                {
                    running.failed_power_level = Some(u8::MAX);
                }
                // The fence devices were only asked, and the alarm about the fence budget says what helps. Or no workload waits for this fence.
                if self.has_read_only_fence(who) || !self.electorate.is_living_voter(who) {
                    return;
                }
                let remedy = self.not_proven_dead_hint(who);
                let what = match effect {
                    FenceEffect::Power => format!(
                        "{name} cannot be fenced ({why}). Workloads that may still run on {name} do not start on other hosts. {remedy}"
                    ),
                    FenceEffect::Storage | FenceEffect::Network => {
                        format!("{name} cannot be isolated ({why}). {remedy}")
                    }
                };
                self.alarms.raise(&mut self.actions, key, what);
            }
            // Unless another device of this fence has failed.
            FenceOutcome::AccessRestored { .. } if !self.alarms.is_active(stays_off_alarm_key(who.host)) => {
                self.note_powered_on(who.host);
            }
            FenceOutcome::AccessRestored { .. } => {}
            FenceOutcome::AccessNotRestored { device, failure: setback } => {
                let what = format!(
                    "{name} stays off, because {} could not power it on ({setback}): power it on by hand",
                    self.device_name(device)
                );
                self.alarms.raise(&mut self.actions, stays_off_alarm_key(who.host), what);
                // Tried again until it is back, or nobody wants it any more.
                self.fences.power.schedule_power_on(who.host, now);
            }
        }
    }

    /// Takes the proof that a host is off, and decides whether the host is powered on again.
    pub(in crate::engine) fn apply_power_proof(&mut self, proof: FenceProof) {
        let who = proof.victim();
        if self.electorate.is_living_voter(who) {
            self.mark_dead(proof);
        } else {
            self.record(self.death_record(&proof));
        }
        let settled_at =
            self.fences.running.get(&who).map_or(self.now, |running| running.power_fence.settles_at());
        self.note_off_proven(who.host, settled_at);
        // Closed paths are opened before the host comes back. Otherwise, no other host could hear it.
        self.end_isolation(who);

        if self.is_kept_out_for_maintenance(who.host) {
            self.withhold_power_on(
                who.host,
                "the host is in maintenance".to_owned(),
                WithheldReason::Maintenance,
            );
        } else if self.is_quarantined(who.host) {
            let why = "the host is quarantined, because it was fenced too often".to_owned();
            self.withhold_power_on(who.host, why, WithheldReason::Quarantined);
        } else if self.cluster.fencing.after_off == PowerAfterFence::On {
            self.power_on_after_fence(who, settled_at);
        }
    }

    fn power_on_after_fence(&mut self, who: Incarnation, settled_at: Time) {
        if !self.may_have_powered_off(who) {
            let name = self.host_name(who.host);
            let alarm = format!(
                "{name} stays off, because it was already off before the fence, and a technician may be working on it. To power it on, run `palisade unfence {name}`"
            );
            let why = format!(
                "the host was already off before the fence, and a technician may be working on it; to power the host on, run `palisade unfence {name}`"
            );
            self.alarms.raise(&mut self.actions, stays_off_alarm_key(who.host), alarm);
            return self.withhold_power_on(who.host, why, WithheldReason::AlreadyOff);
        }
        self.fences.power.schedule_power_on(who.host, settled_at.max(self.now));
        // Otherwise the debt is paid when the quorum is back and the repeated order has ended.
        if self.is_quorate(self.now)
            && !self.has_repeated_power_off(who.host)
            && let Some(running) = self.fences.running.get_mut(&who)
        {
            running.power_fence.begin_restore(self.now);
        }
    }

    /// How the configuration numbers the nth level of a chain.
    fn level_number(&self, host: HostId, effect: FenceEffect, nth: usize) -> u8 {
        let levels: std::collections::BTreeSet<u8> =
            self.reachable_fence_devices(host, effect).map(|(_, device)| device.level).collect();
        levels.into_iter().nth(nth).unwrap_or(0)
    }
}

fn proven_as(effect: FenceEffect) -> &'static str {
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
        Ok(DeviceResponse::Reading(reading)) => format!("reports {}", reading_in_words(*reading)),
        Ok(DeviceResponse::PathVerified(proven)) => format!("works, identity {}", proven.identity),
        Err(failure) => failure.to_string(),
    }
}

fn reading_in_words(reading: DeviceReading) -> &'static str {
    match reading {
        DeviceReading::On => "on",
        DeviceReading::Off => "off",
        DeviceReading::Unknown => "neither on nor off",
    }
}
