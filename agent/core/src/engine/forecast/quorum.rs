//! Whether the hosts that stay have a quorum.

use palisade_proto::message::MemberPresence;
use palisade_proto::mutant::{self, Mutant};
use palisade_proto::{HostId, Incarnation, QuorumThreshold};

use super::Forecaster;
use crate::record::AlarmCode;
use crate::status::{DepartureKind, QuorumForecast, VoteSufficiency, quorum_margin};
use palisade_config::OnQuorumLoss;

impl Forecaster<'_> {
    pub(super) fn forecast_quorum(&self) -> QuorumForecast {
        let engine = self.engine;
        let members: Vec<Incarnation> = engine.quorum.view().iter().copied().collect();
        let voters = if self.departure == DepartureKind::Drain { &members } else { &self.survivors };
        let living = || engine.electorate.living_voters().map(|who| who.host);
        let before = engine.cluster.votes_needed(living());
        let electorates = match self.departure {
            DepartureKind::Drain => vec![before],
            // A host that leaves is proven dead at once, and is not counted any more.
            DepartureKind::Leave => {
                vec![
                    engine.cluster.votes_needed(living().filter(|host| !self.departing_hosts.contains(host))),
                ]
            }
            // A dead voter still counts for a lease. A joining host may be counted at any moment, and votes only later.
            DepartureKind::Crash | DepartureKind::Drill | DepartureKind::PowerOutage => {
                vec![
                    before,
                    engine.quorum_threshold(),
                    engine.cluster.votes_needed(living().chain(self.joining())),
                ]
            }
        };
        let margin = |has_witness: bool| {
            let margins = electorates.iter().map(|needed| quorum_margin(*needed, voters.len(), has_witness));
            margins.min().unwrap_or(-1)
        };
        let hosts_with = |answers: Option<bool>| {
            self.host_names(
                voters.iter().filter(|who| self.witness_answers(**who) == answers).map(|who| who.host),
            )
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
            () if margin(false) >= 0 => VoteSufficiency::Enough,
            () if margin(is_configured) < 0 => VoteSufficiency::TooFew(least),
            () if !failing.is_empty() => VoteSufficiency::WitnessFails(failing),
            () if !unreported.is_empty() => VoteSufficiency::WitnessUnreported(unreported),
            () => VoteSufficiency::WithWitness,
        };
        QuorumForecast {
            survivors: self.host_names(voters.iter().map(|who| who.host)),
            votes,
            margin: margin(has_witness),
            margin_before: quorum_margin(before, members.len(), has_witness),
        }
    }

    /// Whether the hosts that stay would be without a quorum for so long that they kill their workloads, or that their watchdogs reset them.
    pub(super) fn outlasts_grace(&self, quorum: &QuorumForecast) -> bool {
        let (cluster, timing) = (&self.engine.cluster, self.engine.timing());
        // A watchdog may have been fed a quarter of its time-out before the quorum was lost.
        let by_watchdog = cluster
            .watchdog
            .as_ref()
            .map(|watchdog| watchdog.tolerated_quorum_loss().0 + timing.watchdog_grace().0);
        let bearable = by_watchdog.unwrap_or(u64::MAX).min(timing.quorum_loss_grace.0);
        let gap = match self.departure {
            // A host that has left is still counted for a lease.
            DepartureKind::Leave if self.survivors.len() < self.engine.quorum_threshold().without_witness => {
                timing.vote_renewal_time().0
            }
            DepartureKind::Crash | DepartureKind::Drill | DepartureKind::PowerOutage
                if quorum.votes == VoteSufficiency::WithWitness =>
            {
                (timing.suspect_after.0 + timing.witness_vote_delay(!cluster.sites.is_empty()).0)
                    .saturating_sub(timing.lease.0)
            }
            DepartureKind::Drain
            | DepartureKind::Leave
            | DepartureKind::Crash
            | DepartureKind::Drill
            | DepartureKind::PowerOutage => {
                return false;
            }
        };
        cluster.on_quorum_loss == OnQuorumLoss::Stop
            && quorum.is_quorate()
            && !self.departing_incarnations.is_empty()
            && gap >= bearable
    }

    /// The hosts that are heard, and are not counted yet.
    fn joining(&self) -> impl Iterator<Item = HostId> {
        let heard = self.engine.heard_peers().map(|accepted| &accepted.heartbeat);
        let joining = heard
            .filter(|heartbeat| heartbeat.presence == MemberPresence::Joining)
            .map(|heartbeat| heartbeat.from);
        joining.filter(|who| !self.engine.electorate.is_voter(*who)).map(|who| who.host)
    }

    /// Whether the witness could vote for this member. `None`: the member has not reported it.
    fn witness_answers(&self, who: Incarnation) -> Option<bool> {
        let engine = self.engine;
        let lease = engine.timing().lease;
        if self.member_statuses.is_none() || mutant::is_active(Mutant::ForecastOwnWitness) {
            return Some(engine.witness_status(self.now).can_vote(lease));
        }
        let report = self.status_of(who)?;
        let is_slow = report.alarm(AlarmCode::WitnessSlow).is_some();
        Some(report.witness.can_vote(lease) && !is_slow)
    }
}
