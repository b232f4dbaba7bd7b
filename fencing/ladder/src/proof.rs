//! Proofs that a host can no longer harm shared data.
//!
//! A workload may start on another host only when its previous host is certainly dead or isolated. A
//! [`FenceProof`] represents that certainty for one *incarnation*, which is the period from a host joining
//! the cluster until it reboots or leaves. That incarnation is called the *victim*.
//!
//! Each constructor requires a specific kind of evidence, and none accepts elapsed time alone. A proof cannot
//! be cloned or deserialised, so recovery code that takes one by value knows that it came from such a
//! constructor.

use core::fmt;

use palisade_proto::{Duration, Incarnation, Time};
use serde::{Deserialize, Serialize};

use crate::{DeviceId, FenceEffect};

/// The ways to prove that an incarnation is dead or isolated. A device's acknowledgement alone is not one of
/// them: see [`crate::FenceOutcome::AcknowledgedUnverified`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ProofKind {
    /// The host's power devices were read back as off.
    PowerOff,
    /// The incarnation itself reported that it has left the cluster.
    Left,
    /// A later incarnation of the same machine has sent a heartbeat.
    NewIncarnation,
    /// The host was silent for so long that its hardware watchdog has reset it.
    WatchdogExpired,
    /// All paths to shared storage were cut, and were read back as cut.
    StorageRevoked,
    /// All network paths were cut, and were read back as cut.
    NetworkCut,
    /// An operator has confirmed that the host is off.
    Operator,
    /// Another member of the same cluster has reported that it holds a proof. That member's journal records
    /// the original kind.
    Gossiped,
}

impl ProofKind {
    /// Returns the name that the configuration and the journal use.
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

    /// Whether this kind proves that the incarnation is dead and no longer votes, rather than only isolated.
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

/// The record of a device being read back as off after an *order*, which is a command to switch the device.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OffReading {
    /// The device that was read.
    pub device: DeviceId,
    /// The sequence number of the attempt to which both the order and the reading belong.
    pub attempt: u32,
    /// Whether the device answered the order with "already off" instead of acknowledging it.
    pub already_off: bool,
    /// When the device answered the order.
    pub answered_at: Time,
    /// When the final reading arrived. That reading was requested after `answered_at`.
    pub read_at: Time,
}

/// The evidence behind a proof.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ProofEvidence {
    /// Every power device of one level read off.
    PowerOff {
        /// One entry per device.
        readings: Vec<OffReading>,
        /// Whether this fence cut power that was not known to be off already (SAFE-8).
        has_cut_power: bool,
    },
    /// All of the host's primary power devices (the first level of its fence plan) have repeatedly reported
    /// `off`, although this host has not switched them off.
    FoundOff {
        /// The devices that were read.
        devices: Vec<DeviceId>,
    },
    /// Every device of one level read off, so the host has no path left to the storage or network.
    Isolated {
        /// One entry per device.
        readings: Vec<OffReading>,
        /// Whether this fence cut a path that was not known to be cut already (SAFE-8).
        has_cut_path: bool,
    },
    /// An authenticated message in which the host announced that it has left.
    Left,
    /// An authenticated, fresh heartbeat from a later incarnation of the same machine.
    NewIncarnation {
        /// The sender of that heartbeat.
        new_incarnation: Incarnation,
    },
    /// The victim had an armed watchdog, and has been without a quorum for long enough to be reset by it.
    WatchdogExpired {
        /// How long this host has continuously had a quorum that excludes the victim.
        silent_for: Duration,
        /// The longest time that the victim's watchdog takes to reset it, as announced by the victim.
        bound: Duration,
    },
    /// An operator's confirmation.
    Operator {
        /// The operator's name.
        stated_by: String,
        /// The operator's description of what they checked.
        statement: String,
    },
    /// Another member's proof.
    Gossiped {
        /// The member that has the proof.
        from: Incarnation,
        /// Whether a fence cut the victim's power.
        fenced: bool,
    },
}

/// A proof that one incarnation, the victim, is dead or isolated.
#[derive(Debug, PartialEq, Eq, Serialize)]
#[must_use = "record the proof and hand it to recovery, which needs it to start workloads"]
pub struct FenceProof {
    victim: Incarnation,
    kind: ProofKind,
    #[serde(rename = "at")]
    proven_at: Time,
    evidence: ProofEvidence,
}

impl FenceProof {
    /// Creates the proof for a victim that has announced, in an authenticated message, that it has left.
    pub fn from_leave(victim: Incarnation, proven_at: Time) -> Self {
        Self { victim, kind: ProofKind::Left, proven_at, evidence: ProofEvidence::Left }
    }

    /// Creates the proof for a victim whose machine has sent a fresh heartbeat as `new_incarnation`. The
    /// caller must have checked the machine's identity.
    ///
    /// Returns `None` unless `new_incarnation` is a different incarnation of the victim's host.
    pub fn from_new_incarnation(
        victim: Incarnation,
        new_incarnation: Incarnation,
        proven_at: Time,
    ) -> Option<Self> {
        if new_incarnation.host != victim.host || new_incarnation == victim {
            return None;
        }
        let evidence = ProofEvidence::NewIncarnation { new_incarnation };
        Some(Self { victim, kind: ProofKind::NewIncarnation, proven_at, evidence })
    }

    /// Creates the proof for a victim that its watchdog must have reset. `silent_for` is how long this host
    /// has continuously had a quorum without the victim.
    ///
    /// `bound` is the longest time that the victim's watchdog takes to reset it, or zero if no watchdog is
    /// armed. Returns `None` if `bound` is zero, or if `silent_for` is shorter than `bound`.
    pub fn from_watchdog_expiry(
        victim: Incarnation,
        silent_for: Duration,
        bound: Duration,
        proven_at: Time,
    ) -> Option<Self> {
        let has_watchdog = bound > Duration::ms(0);
        if !has_watchdog || silent_for < bound {
            return None;
        }
        let evidence = ProofEvidence::WatchdogExpired { silent_for, bound };
        Some(Self { victim, kind: ProofKind::WatchdogExpired, proven_at, evidence })
    }

    /// Creates the proof for an operator's confirmation. The caller must have authenticated the operator, and
    /// checked that no member still receives the host's heartbeats.
    pub fn from_operator(victim: Incarnation, stated_by: String, statement: String, proven_at: Time) -> Self {
        Self {
            victim,
            kind: ProofKind::Operator,
            proven_at,
            evidence: ProofEvidence::Operator { stated_by, statement },
        }
    }

    /// Creates the proof for a victim that `from`, an admitted member of the same cluster, lists as dead.
    pub fn from_gossip(victim: Incarnation, from: Incarnation, fenced: bool, proven_at: Time) -> Self {
        Self {
            victim,
            kind: ProofKind::Gossiped,
            proven_at,
            evidence: ProofEvidence::Gossiped { from, fenced },
        }
    }

    /// Creates the proof for a victim whose `devices` have repeatedly read off while this host had no quorum,
    /// as happens when the whole cluster starts after an outage. Returns `None` if `devices` is empty.
    pub fn from_cold_start(victim: Incarnation, devices: Vec<DeviceId>, proven_at: Time) -> Option<Self> {
        if devices.is_empty() {
            return None;
        }
        Some(Self {
            victim,
            kind: ProofKind::PowerOff,
            proven_at,
            evidence: ProofEvidence::FoundOff { devices },
        })
    }

    /// Creates the proof for a victim whose devices were read back as off.
    ///
    /// SAFE-4: this constructor is not public, because only [`crate::Fence`] can guarantee that the readings
    /// were taken after the order.
    pub(crate) fn from_off_readings(
        victim: Incarnation,
        effect: FenceEffect,
        readings: Vec<OffReading>,
        has_cut: bool,
        proven_at: Time,
    ) -> Self {
        let evidence = match effect {
            FenceEffect::Power => ProofEvidence::PowerOff { readings, has_cut_power: has_cut },
            FenceEffect::Storage | FenceEffect::Network => {
                ProofEvidence::Isolated { readings, has_cut_path: has_cut }
            }
        };
        Self { victim, kind: effect.proof_kind(), proven_at, evidence }
    }

    /// Returns the incarnation that is proven to be dead or isolated.
    #[must_use]
    pub fn victim(&self) -> Incarnation {
        self.victim
    }

    /// Returns the kind of the proof.
    #[must_use]
    pub fn kind(&self) -> ProofKind {
        self.kind
    }

    /// Returns when the proof was made, on this host's clock.
    #[must_use]
    pub fn proven_at(&self) -> Time {
        self.proven_at
    }

    /// Returns the evidence behind the proof.
    #[must_use]
    pub fn evidence(&self) -> &ProofEvidence {
        &self.evidence
    }

    /// Whether the victim is dead, rather than only isolated.
    #[must_use]
    pub fn proves_death(&self) -> bool {
        self.kind.kills()
    }

    /// Returns whether a fence has switched off a device that was not off already. SAFE-8: the cluster allows
    /// only a limited number of such fences in a short time. That limit is its *fence budget*.
    #[must_use]
    pub fn counts_against_budget(&self) -> bool {
        match &self.evidence {
            ProofEvidence::PowerOff { has_cut_power: has_cut, .. }
            | ProofEvidence::Isolated { has_cut_path: has_cut, .. } => *has_cut,
            ProofEvidence::Gossiped { fenced, .. } => *fenced,
            ProofEvidence::FoundOff { .. }
            | ProofEvidence::Left
            | ProofEvidence::NewIncarnation { .. }
            | ProofEvidence::WatchdogExpired { .. }
            | ProofEvidence::Operator { .. } => false,
        }
    }
}

/// Describes the proof in one line for an operator.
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
                    let separator = if index == 0 { "" } else { ", " };
                    let answer = if reading.already_off {
                        "reported that it was already off"
                    } else {
                        "acknowledged the command"
                    };
                    write!(f, "{separator}device {} {answer}, then reported `off`", reading.device)?;
                }
                Ok(())
            }
            ProofEvidence::FoundOff { .. } => {
                write!(f, "{victim} is off: its fence devices have consistently reported `off`")
            }
            ProofEvidence::Left => write!(f, "{victim} has left the cluster"),
            ProofEvidence::NewIncarnation { new_incarnation } => {
                write!(
                    f,
                    "{victim} is no longer running: its machine has restarted, and is now the new member {new_incarnation}"
                )
            }
            ProofEvidence::WatchdogExpired { silent_for, bound } => {
                write!(
                    f,
                    "{victim} was reset by its watchdog: the host was unreachable for {silent_for}, and its watchdog resets it after at most {bound}"
                )
            }
            ProofEvidence::Operator { stated_by, statement } => {
                write!(f, "{victim} is off: {stated_by} confirmed this and stated \"{statement}\"")
            }
            ProofEvidence::Gossiped { from, .. } => write!(f, "{victim} is confirmed off by {from}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use palisade_proto::HostId;

    fn incarnation(host: u8, id: u8) -> Incarnation {
        Incarnation::new(HostId::new(host).unwrap(), [id; 8])
    }

    #[test]
    fn only_a_different_incarnation_of_the_same_host_proves_a_reboot() {
        assert!(FenceProof::from_new_incarnation(incarnation(1, 1), incarnation(1, 2), Time(5)).is_some());
        assert_eq!(FenceProof::from_new_incarnation(incarnation(1, 1), incarnation(1, 1), Time(5)), None);
        assert_eq!(FenceProof::from_new_incarnation(incarnation(1, 1), incarnation(2, 2), Time(5)), None);
    }

    #[test]
    fn a_watchdog_proof_requires_an_armed_watchdog_and_enough_silence() {
        let proof = |silent, bound| {
            FenceProof::from_watchdog_expiry(
                incarnation(1, 1),
                Duration::ms(silent),
                Duration::ms(bound),
                Time(9),
            )
        };
        assert!(proof(32_300, 32_300).is_some());
        assert_eq!(proof(32_299, 32_300), None);
        assert_eq!(proof(1_000_000, 0), None);
    }

    #[test]
    fn isolation_does_not_prove_death() {
        for kind in [ProofKind::StorageRevoked, ProofKind::NetworkCut] {
            assert!(!kind.kills(), "{kind}");
        }
        assert!(FenceProof::from_leave(incarnation(1, 1), Time(0)).proves_death());
    }

    /// SAFE-8: every member counts a fence, whichever member carried it out.
    #[test]
    fn only_a_death_by_fencing_counts_against_the_budget() {
        assert!(
            FenceProof::from_gossip(incarnation(1, 1), incarnation(2, 1), true, Time(0))
                .counts_against_budget()
        );
        assert!(
            !FenceProof::from_gossip(incarnation(1, 1), incarnation(2, 1), false, Time(0))
                .counts_against_budget()
        );
        assert!(!FenceProof::from_leave(incarnation(1, 1), Time(0)).counts_against_budget());
        assert!(
            !FenceProof::from_operator(incarnation(1, 1), "root".into(), "saw it".into(), Time(0))
                .counts_against_budget()
        );
    }
}
