//! What makes an incarnation harmless for good, with the evidence for it.
//!
//! Decides: which evidence amounts to a proof. A [`FenceProof`] can be made in this crate only, is not `Clone`, and is not read
//! back from disk or wire: recovery takes it by value. There is no way to make one out of elapsed time alone.

use core::fmt;

use palisade_proto::{Duration, Incarnation, Time};
use serde::{Deserialize, Serialize};

use crate::{DeviceId, FenceEffect};

/// The kinds of proof (ARCHITECTURE, "Proof"). An assumption is none of them: see [`crate::FenceOutcome::AcknowledgedUnverified`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ProofKind {
    /// Power read off after the off was acknowledged, or refused because already off.
    PowerOff,
    /// The incarnation's own word that it has ended.
    Left,
    /// Another incarnation of the same machine was heard.
    NewIncarnation,
    /// Silence past the bound of an armed hardware watchdog.
    WatchdogExpired,
    /// Every path to shared storage cut, and read back so.
    StorageRevoked,
    /// Every network path cut, and read back so.
    NetworkCut,
    /// An operator's statement.
    Operator,
    /// A member of the same lineage holds a proof; its own record says of which kind.
    Gossiped,
}

impl ProofKind {
    /// Its name in configuration and records.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::PowerOff => "power_off",
            Self::Left => "left",
            Self::NewIncarnation => "reborn",
            Self::WatchdogExpired => "watchdog_expired",
            Self::StorageRevoked => "storage_revoked",
            Self::NetworkCut => "network_cut",
            Self::Operator => "operator",
            Self::Gossiped => "gossiped",
        }
    }

    /// Whether the incarnation is dead (its vote is gone), rather than only cut from shared state.
    #[must_use]
    pub const fn kills(self) -> bool {
        match self {
            Self::PowerOff
            | Self::Left
            | Self::NewIncarnation
            | Self::WatchdogExpired
            | Self::Operator
            | Self::Gossiped => true,
            Self::StorageRevoked | Self::NetworkCut => false,
        }
    }
}

impl fmt::Display for ProofKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// What one power device showed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OffReading {
    /// The device.
    pub device: DeviceId,
    /// Which of its attempts.
    pub attempt: u32,
    /// The off was refused because the power was off already (otherwise: acknowledged).
    pub already_off: bool,
    /// When the device answered the off.
    pub answered_at: Time,
    /// When the reading that says off arrived; it was sent after `answered_at`.
    pub read_at: Time,
}

/// What a proof rests on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ProofEvidence {
    /// Every power device of one level read off.
    PowerOff {
        /// One entry per device.
        readings: Vec<OffReading>,
        /// This fence cut power that was not known to be off already (SAFE-8).
        has_cut_power: bool,
    },
    /// Every power device of the first level has kept reading off, as a cold start requires. No order has cut the power.
    FoundOff {
        /// The devices.
        devices: Vec<DeviceId>,
    },
    /// Every device of one level read off: no path of that kind is open to the host any more.
    Isolated {
        /// One entry per device.
        readings: Vec<OffReading>,
        /// This fence cut a path that was not known to be cut already (SAFE-8).
        has_cut_path: bool,
    },
    /// The host's own sealed word.
    Left,
    /// A sealed, fresh heartbeat of the same machine.
    NewIncarnation {
        /// The incarnation that spoke.
        new_incarnation: Incarnation,
    },
    /// An armed watchdog that had no feed for long enough.
    WatchdogExpired {
        /// How long the prover has been quorate without the victim, without a gap.
        silent_for: Duration,
        /// The bound that the victim advertised.
        bound: Duration,
    },
    /// A statement.
    Operator {
        /// Who states it.
        stated_by: String,
        /// What was checked, in their words.
        statement: String,
    },
    /// Another member's proof.
    Gossiped {
        /// Who holds it.
        from: Incarnation,
        /// It died by a fence that cut power.
        fenced: bool,
    },
}

/// One incarnation can do no more harm; `kind` says in which sense.
#[derive(Debug, PartialEq, Eq, Serialize)]
#[must_use = "record the proof and hand it to recovery, which needs it to start workloads"]
pub struct FenceProof {
    victim: Incarnation,
    kind: ProofKind,
    at: Time,
    evidence: ProofEvidence,
}

impl FenceProof {
    /// The victim said, in an accepted packet, that this life of it has ended.
    pub fn from_leave(victim: Incarnation, at: Time) -> Self {
        Self { victim, kind: ProofKind::Left, at, evidence: ProofEvidence::Left }
    }

    /// A packet of `by` was accepted, from the machine that the configuration pins. `None` unless `by` is another life of
    /// the victim's host.
    pub fn from_new_incarnation(victim: Incarnation, by: Incarnation, at: Time) -> Option<Self> {
        (by.host == victim.host && by != victim).then_some(Self {
            victim,
            kind: ProofKind::NewIncarnation,
            at,
            evidence: ProofEvidence::NewIncarnation { new_incarnation: by },
        })
    }

    /// The prover has been quorate without the victim for `silent`, without a gap. `None` if that is shorter than the bound
    /// which the victim advertised, or if it advertised none (zero).
    pub fn from_watchdog_expiry(
        victim: Incarnation,
        silent: Duration,
        bound: Duration,
        at: Time,
    ) -> Option<Self> {
        (bound > Duration::ms(0) && silent >= bound).then_some(Self {
            victim,
            kind: ProofKind::WatchdogExpired,
            at,
            evidence: ProofEvidence::WatchdogExpired { silent_for: silent, bound },
        })
    }

    /// An operator says so. The caller has checked who that is and that no member hears the host.
    pub fn from_operator(victim: Incarnation, by: String, statement: String, at: Time) -> Self {
        Self {
            victim,
            kind: ProofKind::Operator,
            at,
            evidence: ProofEvidence::Operator { stated_by: by, statement },
        }
    }

    /// An admitted member of the same electorate and lineage lists the victim as dead.
    pub fn from_gossip(victim: Incarnation, from: Incarnation, fenced: bool, at: Time) -> Self {
        Self { victim, kind: ProofKind::Gossiped, at, evidence: ProofEvidence::Gossiped { from, fenced } }
    }

    /// The victim was confirmed off by the readings of a cold start (PROTOCOL, "Cold start", rule 4). `None` without a device.
    pub fn from_cold_start(victim: Incarnation, devices: Vec<DeviceId>, at: Time) -> Option<Self> {
        if devices.is_empty() {
            return None;
        }
        Some(Self { victim, kind: ProofKind::PowerOff, at, evidence: ProofEvidence::FoundOff { devices } })
    }

    /// SAFE-4: only the fence machine of this crate has such readings.
    pub(crate) fn from_off_readings(
        victim: Incarnation,
        effect: FenceEffect,
        readings: Vec<OffReading>,
        cut: bool,
        at: Time,
    ) -> Self {
        let evidence = match effect {
            FenceEffect::Power => ProofEvidence::PowerOff { readings, has_cut_power: cut },
            FenceEffect::Storage | FenceEffect::Network => {
                ProofEvidence::Isolated { readings, has_cut_path: cut }
            }
        };
        Self { victim, kind: effect.proof_kind(), at, evidence }
    }

    /// The incarnation that can do no more harm.
    #[must_use]
    pub fn victim(&self) -> Incarnation {
        self.victim
    }

    /// Of which kind.
    #[must_use]
    pub fn kind(&self) -> ProofKind {
        self.kind
    }

    /// When the prover had it, on its own clock.
    #[must_use]
    pub fn proven_at(&self) -> Time {
        self.at
    }

    /// What it rests on.
    #[must_use]
    pub fn evidence(&self) -> &ProofEvidence {
        &self.evidence
    }

    /// Whether the incarnation is dead, rather than only cut from shared state.
    #[must_use]
    pub fn proves_death(&self) -> bool {
        self.kind.kills()
    }

    /// SAFE-8: whether this counts against the fence budget: a fence cut what was not off already.
    #[must_use]
    pub fn counts_against_budget(&self) -> bool {
        match &self.evidence {
            ProofEvidence::PowerOff { has_cut_power: cut, .. }
            | ProofEvidence::Isolated { has_cut_path: cut, .. } => *cut,
            ProofEvidence::Gossiped { fenced, .. } => *fenced,
            ProofEvidence::FoundOff { .. }
            | ProofEvidence::Left
            | ProofEvidence::NewIncarnation { .. }
            | ProofEvidence::WatchdogExpired { .. }
            | ProofEvidence::Operator { .. } => false,
        }
    }
}

/// One line for an operator.
impl fmt::Display for FenceProof {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let victim = &self.victim;
        match &self.evidence {
            ProofEvidence::PowerOff { readings, .. } | ProofEvidence::Isolated { readings, .. } => {
                match self.kind {
                    ProofKind::StorageRevoked => write!(f, "{victim} is isolated from its storage: "),
                    ProofKind::NetworkCut => write!(f, "{victim} is isolated from its network: "),
                    ProofKind::PowerOff
                    | ProofKind::Left
                    | ProofKind::NewIncarnation
                    | ProofKind::WatchdogExpired
                    | ProofKind::Operator
                    | ProofKind::Gossiped => write!(f, "{victim} is off: "),
                }?;
                for (index, reading) in readings.iter().enumerate() {
                    let comma = if index == 0 { "" } else { ", " };
                    let answer = if reading.already_off {
                        "reported that it was already off"
                    } else {
                        "acknowledged the order"
                    };
                    write!(f, "{comma}device {} {answer}, then reported `off`", reading.device)?;
                }
                Ok(())
            }
            ProofEvidence::FoundOff { .. } => {
                write!(f, "{victim} is off: its power devices have kept reporting `off`")
            }
            ProofEvidence::Left => write!(f, "{victim} has left the cluster"),
            ProofEvidence::NewIncarnation { new_incarnation: by } => {
                write!(
                    f,
                    "{victim} no longer runs: its machine has restarted, and is now the new member {by}"
                )
            }
            ProofEvidence::WatchdogExpired { silent_for: silent, bound } => {
                write!(
                    f,
                    "{victim} was reset by its watchdog: the host was silent for {silent}, and its watchdog resets a silent host after at most {bound}"
                )
            }
            ProofEvidence::Operator { stated_by: by, statement } => {
                write!(f, "{victim} is dead: {by} confirmed this and stated \"{statement}\"")
            }
            ProofEvidence::Gossiped { from, .. } => write!(f, "{victim} is dead: {from} has proof of this"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use palisade_proto::HostId;

    fn life(host: u8, life: u8) -> Incarnation {
        Incarnation::new(HostId::new(host).unwrap(), [life; 8])
    }

    #[test]
    fn only_another_life_of_the_same_host_proves_a_rebirth() {
        assert!(FenceProof::from_new_incarnation(life(1, 1), life(1, 2), Time(5)).is_some());
        assert_eq!(FenceProof::from_new_incarnation(life(1, 1), life(1, 1), Time(5)), None);
        assert_eq!(FenceProof::from_new_incarnation(life(1, 1), life(2, 2), Time(5)), None);
    }

    #[test]
    fn a_watchdog_proves_nothing_before_its_bound_or_without_one() {
        let proof = |silent, bound| {
            FenceProof::from_watchdog_expiry(life(1, 1), Duration::ms(silent), Duration::ms(bound), Time(9))
        };
        assert!(proof(32_300, 32_300).is_some());
        assert_eq!(proof(32_299, 32_300), None);
        assert_eq!(proof(1_000_000, 0), None);
    }

    #[test]
    fn isolation_is_not_death() {
        for kind in [ProofKind::StorageRevoked, ProofKind::NetworkCut] {
            assert!(!kind.kills(), "{kind}");
        }
        assert!(FenceProof::from_leave(life(1, 1), Time(0)).proves_death());
    }

    /// SAFE-8
    #[test]
    fn a_gossiped_fence_counts_against_the_budget_and_other_deaths_do_not() {
        assert!(FenceProof::from_gossip(life(1, 1), life(2, 1), true, Time(0)).counts_against_budget());
        assert!(!FenceProof::from_gossip(life(1, 1), life(2, 1), false, Time(0)).counts_against_budget());
        assert!(!FenceProof::from_leave(life(1, 1), Time(0)).counts_against_budget());
        assert!(
            !FenceProof::from_operator(life(1, 1), "root".into(), "saw it".into(), Time(0))
                .counts_against_budget()
        );
    }
}
