//! Predicts whether the remaining hosts (the *survivors*) would keep their quorum after other hosts have
//! departed.
//!
//! The *margin* is the number of further hosts that could be lost without losing the quorum. A negative
//! margin means that there is no quorum. The *witness* is an optional tie-breaker outside the cluster, whose
//! vote is counted only if every survivor can reach it.
//!
//! Even survivors that have enough votes can be without a quorum for a moment. If that lasts longer than the
//! configured grace period, they kill their workloads.

use palisade_proto::message::MemberPresence;
use palisade_proto::mutant::{self, Mutant};
use palisade_proto::{HostId, Incarnation, QuorumThreshold};

use super::Forecaster;
use crate::record::AlarmCode;
use crate::status::{DepartureKind, QuorumForecast, VoteSufficiency, quorum_margin};
use palisade_config::OnQuorumLoss;

/// Whether the witness could vote for a member.
#[derive(Clone, Copy, PartialEq, Eq)]
enum WitnessAvailability {
    Available,
    Unavailable,
    /// The member has not sent a status report.
    Unreported,
}

impl Forecaster<'_> {
    pub(super) fn forecast_quorum(&self) -> QuorumForecast {
        let engine = self.engine;
        let members: Vec<Incarnation> = engine.quorum.view().iter().copied().collect();
        // Drained hosts keep voting.
        let voters = if self.departure == DepartureKind::Drain { &members } else { &self.survivors };
        let thresholds = self.possible_thresholds();
        let worst_margin = |has_witness: bool| {
            thresholds
                .iter()
                .map(|threshold| quorum_margin(*threshold, voters.len(), has_witness))
                .min()
                .unwrap_or(-1)
        };

        // Each host needs the witness's vote for itself. A host that does not get it kills its workloads.
        let voters_with = |availability: WitnessAvailability| {
            let matching = voters.iter().filter(|voter| self.witness_availability(**voter) == availability);
            self.host_names(matching.map(|voter| voter.host))
        };
        let without_witness = voters_with(WitnessAvailability::Unavailable);
        let unreported = voters_with(WitnessAvailability::Unreported);
        let is_witness_configured = engine.cluster.witness.is_some();
        let is_witness_usable = is_witness_configured && without_witness.is_empty() && unreported.is_empty();

        let margin_without_witness = worst_margin(false);
        let votes = if margin_without_witness >= 0 {
            VoteSufficiency::Enough
        } else if worst_margin(is_witness_configured) < 0 {
            let needed = thresholds.iter().map(|threshold| threshold.min_votes(is_witness_configured)).max();
            VoteSufficiency::TooFew(needed.unwrap_or(1))
        } else if !without_witness.is_empty() {
            VoteSufficiency::WitnessFails(without_witness)
        } else if !unreported.is_empty() {
            VoteSufficiency::WitnessUnreported(unreported)
        } else {
            VoteSufficiency::WithWitness
        };

        let current_threshold = engine.cluster.votes_needed(self.living_hosts());
        QuorumForecast {
            survivors: self.host_names(voters.iter().map(|voter| voter.host)),
            votes,
            margin: worst_margin(is_witness_usable),
            margin_before: quorum_margin(current_threshold, members.len(), is_witness_usable),
        }
    }

    /// Returns the vote thresholds that may apply after the departure. The survivors must meet all of them.
    fn possible_thresholds(&self) -> Vec<QuorumThreshold> {
        let cluster = &self.engine.cluster;
        match self.departure {
            DepartureKind::Drain => vec![cluster.votes_needed(self.living_hosts())],
            // A host that announces that it is leaving needs no fence, and is soon removed from the voters.
            DepartureKind::Leave => {
                vec![
                    cluster.votes_needed(
                        self.living_hosts().filter(|host| !self.departing_hosts.contains(host)),
                    ),
                ]
            }
            // A crashed host is counted until it has been fenced. The count may also include a host that has
            // just died, and a joining host, which is counted before it can vote.
            DepartureKind::Crash | DepartureKind::Drill | DepartureKind::PowerOutage => vec![
                cluster.votes_needed(self.living_hosts()),
                self.engine.quorum_threshold(),
                cluster.votes_needed(self.living_hosts().chain(self.uncounted_joining_hosts())),
            ],
        }
    }

    /// Whether the survivors would be without a quorum for so long that they kill their workloads, or that
    /// their watchdogs reset them.
    pub(super) fn quorum_gap_exceeds_grace(&self, quorum: &QuorumForecast) -> bool {
        let Some(gap_ms) = self.quorum_gap_ms(quorum) else { return false };
        let cluster = &self.engine.cluster;
        let timing = self.engine.timing();

        let mut tolerated_ms = timing.quorum_loss_grace.0;
        if let Some(watchdog) = &cluster.watchdog {
            tolerated_ms = tolerated_ms.min(watchdog.tolerated_quorum_loss().0 + timing.watchdog_grace().0);
        }
        cluster.on_quorum_loss == OnQuorumLoss::Stop
            && quorum.is_quorate()
            && !self.departing_incarnations.is_empty()
            && gap_ms >= tolerated_ms
    }

    /// Returns how long the survivors would have to wait for their new quorum, or `None` if they need not
    /// wait for anything.
    fn quorum_gap_ms(&self, quorum: &QuorumForecast) -> Option<u64> {
        let timing = self.engine.timing();
        match self.departure {
            // A host that has left still counts towards the vote threshold until its last votes have expired.
            // Until then, the survivors are too few to meet that threshold.
            DepartureKind::Leave if self.survivors.len() < self.engine.quorum_threshold().without_witness => {
                Some(timing.vote_renewal_time().0)
            }
            // The survivors must notice the loss, and then get the witness's vote. Their existing votes stay
            // valid for one `lease`, so that time is subtracted.
            DepartureKind::Crash | DepartureKind::Drill | DepartureKind::PowerOutage
                if quorum.votes == VoteSufficiency::WithWitness =>
            {
                let has_sites = !self.engine.cluster.sites.is_empty();
                let time_to_witness_vote = timing.suspect_after.0 + timing.witness_vote_delay(has_sites).0;
                Some(time_to_witness_vote.saturating_sub(timing.lease.0))
            }
            DepartureKind::Drain
            | DepartureKind::Leave
            | DepartureKind::Crash
            | DepartureKind::Drill
            | DepartureKind::PowerOutage => None,
        }
    }

    fn living_hosts(&self) -> impl Iterator<Item = HostId> {
        self.engine.electorate.living_voters().map(|voter| voter.host)
    }

    /// Returns the hosts that are trying to join, and that may be added to the voters at any moment.
    fn uncounted_joining_hosts(&self) -> impl Iterator<Item = HostId> {
        self.engine
            .heard_peers()
            .map(|accepted| &accepted.heartbeat)
            .filter(|heartbeat| heartbeat.presence == MemberPresence::Joining)
            .filter(|heartbeat| !self.engine.electorate.is_voter(heartbeat.from))
            .map(|heartbeat| heartbeat.from.host)
    }

    /// Returns whether the witness could vote for `member`, according to the member's status report. If the
    /// members were not asked, this host's own connection stands in for all of them.
    fn witness_availability(&self, member: Incarnation) -> WitnessAvailability {
        let lease = self.engine.timing().lease;
        let can_vote =
            if self.member_statuses.is_none() || mutant::is_active(Mutant::ForecastWithLocalWitnessStatus) {
                self.engine.witness_status(self.now).can_vote(lease)
            } else if let Some(status) = self.status_of(member) {
                status.witness.can_vote(lease) && status.alarm(AlarmCode::WitnessSlow).is_none()
            } else {
                return WitnessAvailability::Unreported;
            };
        if can_vote { WitnessAvailability::Available } else { WitnessAvailability::Unavailable }
    }
}
