//! Whether the hosts that stay have a quorum.

use palisade_proto::message::MemberPresence;
use palisade_proto::mutant::{self, Mutant};
use palisade_proto::{HostId, Incarnation, QuorumThreshold};

use super::Forecast;
use crate::config::OnQuorumLoss;
use crate::record::AlarmCode;
use crate::status::{Departure, PredictedQuorum, Votes, quorum_margin};

impl Forecast<'_> {
    pub(super) fn quorum(&self) -> PredictedQuorum {
        let engine = self.engine;
        let members: Vec<Incarnation> = engine.quorum.view().iter().copied().collect();
        let voters = if self.departure == Departure::Drain { &members } else { &self.survivors };
        let living = || engine.electorate.living().map(|who| who.host);
        let before = engine.cluster.votes_needed(living());
        let electorates = match self.departure {
            Departure::Drain => vec![before],
            // A host that leaves is proven dead at once, and is not counted any more.
            Departure::Leave => {
                vec![engine.cluster.votes_needed(living().filter(|host| !self.hosts.contains(host)))]
            }
            // A dead voter still counts for a lease. A joining host may be counted at any moment, and votes only later.
            Departure::Crash | Departure::Drill | Departure::Outage => {
                vec![before, engine.needed(), engine.cluster.votes_needed(living().chain(self.joining()))]
            }
        };
        let margin = |has_witness: bool| {
            let margins = electorates.iter().map(|needed| quorum_margin(*needed, voters.len(), has_witness));
            margins.min().unwrap_or(-1)
        };
        let hosts_with = |answers: Option<bool>| {
            self.names(voters.iter().filter(|who| self.witness_answers(**who) == answers).map(|who| who.host))
        };
        let (failing, unreported) = (hosts_with(Some(false)), hosts_with(None));
        let is_configured = engine.cluster.witness.is_some();
        let has_witness = is_configured && failing.is_empty() && unreported.is_empty();
        let least = electorates
            .iter()
            .map(|needed: &QuorumThreshold| needed.min_votes(is_configured))
            .max()
            .unwrap_or(1);
        // Each host needs the vote of the witness for itself. A host without it kills its workloads.
        let votes = match () {
            () if margin(false) >= 0 => Votes::Enough,
            () if margin(is_configured) < 0 => Votes::TooFew(least),
            () if !failing.is_empty() => Votes::WitnessFails(failing),
            () if !unreported.is_empty() => Votes::WitnessUnreported(unreported),
            () => Votes::WithWitness,
        };
        PredictedQuorum {
            survivors: self.names(voters.iter().map(|who| who.host)),
            votes,
            margin: margin(has_witness),
            margin_before: quorum_margin(before, members.len(), has_witness),
        }
    }

    /// Whether the hosts that stay would be without a quorum for so long that they kill their workloads, or that their watchdogs reset them.
    pub(super) fn outlasts_grace(&self, quorum: &PredictedQuorum) -> bool {
        let (cluster, timing) = (&self.engine.cluster, self.engine.timing());
        // A watchdog may have been fed a quarter of its time-out before the quorum was lost.
        let by_watchdog = cluster
            .watchdog
            .as_ref()
            .map(|watchdog| watchdog.tolerated_quorum_loss().0 + timing.watchdog_grace().0);
        let bearable = by_watchdog.unwrap_or(u64::MAX).min(timing.quorum_loss_grace.0);
        let gap = match self.departure {
            // A host that has left is still counted for a lease.
            Departure::Leave if self.survivors.len() < self.engine.needed().without_witness => {
                timing.vote_renewal_time().0
            }
            Departure::Crash | Departure::Drill | Departure::Outage if quorum.votes == Votes::WithWitness => {
                (timing.suspect_after.0 + timing.witness_vote_delay(!cluster.sites.is_empty()).0)
                    .saturating_sub(timing.lease.0)
            }
            Departure::Drain | Departure::Leave | Departure::Crash | Departure::Drill | Departure::Outage => {
                return false;
            }
        };
        cluster.on_quorum_loss == OnQuorumLoss::Stop
            && quorum.holds()
            && !self.lives.is_empty()
            && gap >= bearable
    }

    /// The hosts that are heard, and are not counted yet.
    fn joining(&self) -> impl Iterator<Item = HostId> {
        let heard = self.engine.heard().map(|accepted| &accepted.heartbeat);
        let joining = heard
            .filter(|heartbeat| heartbeat.presence == MemberPresence::Joining)
            .map(|heartbeat| heartbeat.from);
        joining.filter(|who| !self.engine.electorate.counts(*who)).map(|who| who.host)
    }

    /// Whether the witness could vote for this member. `None`: the member has not reported it.
    fn witness_answers(&self, who: Incarnation) -> Option<bool> {
        let engine = self.engine;
        let lease = engine.timing().lease;
        if self.reports.is_none() || mutant::is_active(Mutant::ForecastOwnWitness) {
            return Some(engine.witness_status(self.now).can_vote(lease));
        }
        let report = self.report(who)?;
        let is_slow = report.alarm(AlarmCode::WitnessSlow).is_some();
        Some(report.witness.can_vote(lease) && !is_slow)
    }
}
