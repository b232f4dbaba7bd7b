//! An operator's statement that a host is dead, on a host without a quorum. Such a host may be the one that is cut off, while the others
//! go on. The witness would know, so the statement waits for it (PROTOCOL, "Death and shrinking").

use palisade_ladder::FenceProof;
use palisade_proto::mutant::{self, Mutant};
use palisade_proto::{Duration, HostId, Incarnation, Time, WitnessVerdict};
use serde::{Deserialize, Serialize};

use crate::engine::Engine;
use crate::record::{AlarmCode, WithheldReason, WithheldStep};
use palisade_config::{KILL_TIMEOUT, OnQuorumLoss};

/// A witness that has not answered for so long is taken for lost. If it lives, it consents or refuses earlier: a quorum that has ended is
/// forgotten after 15 s (`BEACON_TTL`).
const UNANSWERED: Duration = Duration::secs(20);

/// The statement of an operator about a host, with its time.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct DeathStatement {
    at: Time,
    by: String,
    reason: String,
}

impl Engine {
    /// Takes an operator's statement. True if it counts at once.
    pub(in crate::engine) fn accept_death_statement(&mut self, host: HostId, reason: &str, by: &str) -> bool {
        if self.is_quorate(self.now) {
            self.bury_as_stated(host, by, reason);
            return true;
        }
        let statement = DeathStatement { at: self.now, by: by.to_owned(), reason: reason.to_owned() };
        self.cold_start.death_statements.insert(host, statement);
        self.apply_death_statements();
        !self.has_pending_statement(host)
    }

    /// Whether a statement about this host waits for the witness.
    pub(super) fn has_pending_statement(&self, host: HostId) -> bool {
        let Some(statement) = self.cold_start.death_statements.get(&host) else { return false };
        // While this host has a quorum, no other one has. What lost it has killed its workloads by then.
        let end = Duration(self.timing().quorum_loss_grace.0.saturating_add(KILL_TIMEOUT.0));
        let grace_began = |since: Time| since.max(self.quorum.disarm_end().unwrap_or(since));
        let holds = self.quorum.held_since().is_some_and(|since| self.now >= grace_began(since).after(end))
            && !self.others_may_run_on();
        !(holds && self.is_quorate(self.now))
            && self.witness_may_object(statement.at)
            && !mutant::is_active(Mutant::StatementUndoubted)
    }

    /// Whether a host without a quorum may run its workloads for longer than the witness remembers it.
    fn others_may_run_on(&self) -> bool {
        let runs_on = self.cluster.on_quorum_loss == OnQuorumLoss::Keep
            || self.timing().watchdog_grace().0 > 0
            || self.cluster.stop_implied_by_watchdog
            || self.is_disarmed();
        runs_on && !mutant::is_active(Mutant::StatementOutlives)
    }

    /// The witness has heard other hosts after the statement. If it forgets them later, that does not show that their workloads have ended.
    fn drop_refuted_statements(&mut self) {
        let objects = matches!(
            self.witness.verdict(),
            Some(WitnessVerdict::ElectorateMayBeAlive | WitnessVerdict::ConflictingView)
        );
        if !self.others_may_run_on() || !(objects || self.is_quorate(self.now)) {
            return;
        }
        let is_refuted = |(host, statement): (&HostId, &DeathStatement)| {
            let is_late =
                self.witness.last_answer_at().is_some_and(|at| at >= statement.at.after(UNANSWERED));
            (is_late && self.has_pending_statement(*host)).then_some(*host)
        };
        for host in self.cold_start.death_statements.iter().filter_map(is_refuted).collect::<Vec<_>>() {
            self.cold_start.note_host_heard(host);
            let what = format!("counting {} as off, as an operator has confirmed", self.host_name(host));
            let why =
                "the witness has heard of a running cluster since then. Check the host again".to_owned();
            self.record_withheld_step(
                host,
                (what, WithheldStep::AcceptProof),
                (why, WithheldReason::NotConfirmed),
            );
            if self.is_admitted() && self.cold_start.death_statements.is_empty() {
                self.cold_start.next_consent_request = None;
            }
        }
    }

    /// Whether a question that was first asked `at` has neither the consent of the witness nor been unanswered for long enough.
    pub(super) fn witness_may_object(&self, at: Time) -> bool {
        if self.cluster.witness.is_none() || self.has_witness_consent() {
            return false;
        }
        // A witness that cannot serve this cluster answers, and knows nothing.
        let is_blind = matches!(
            self.witness.verdict(),
            Some(WitnessVerdict::CapacityExceeded | WitnessVerdict::TimingMismatch)
        );
        let silent = if is_blind { Some(at) } else { self.witness.unanswered_since() };
        silent.is_none_or(|since| self.now < since.max(at).after(UNANSWERED))
    }

    /// Applies the statements that a member has received: a host is dead as soon as the statement about it counts.
    pub(in crate::engine) fn apply_death_statements(&mut self) {
        if !self.is_admitted() || self.cold_start.death_statements.is_empty() {
            return;
        }
        self.set_witness_consent_request(self.quorum.view().clone(), true);
        let certain: Vec<HostId> = self
            .cold_start
            .death_statements
            .keys()
            .copied()
            .filter(|host| !self.has_pending_statement(*host))
            .collect();
        for host in certain {
            let Some(DeathStatement { by, reason, .. }) = self.cold_start.death_statements.remove(&host)
            else {
                continue;
            };
            self.bury_as_stated(host, &by, &reason);
        }
        if self.cold_start.death_statements.is_empty() {
            self.cold_start.next_consent_request = None;
        }
    }

    fn bury_as_stated(&mut self, host: HostId, by: &str, reason: &str) {
        let victims: Vec<Incarnation> = self
            .electorate
            .incarnations_of(host)
            .filter(|who| self.electorate.is_living_voter(*who))
            .collect();
        for victim in victims {
            self.mark_dead(FenceProof::from_operator(victim, by.to_owned(), reason.to_owned(), self.now));
        }
    }

    /// Tells which hosts are not taken for dead yet, though an operator has said so.
    pub(super) fn report_pending_statements(&mut self) {
        if self.cold_start.death_statements.is_empty()
            && self.cold_start.lost_members.is_none()
            && !self.alarms.has_any()
        {
            return;
        }
        self.drop_refuted_statements();
        let lives = matches!(
            self.witness.verdict(),
            Some(WitnessVerdict::ElectorateMayBeAlive | WitnessVerdict::ConflictingView)
        );
        let why = match lives
            && self.witness.unanswered_since().is_none_or(|since| self.now < since.after(UNANSWERED))
        {
            true => {
                "the witness supports other hosts, or did so in the last 15 s. If these hosts run, repair the network to them"
            }
            false => {
                "the witness has not agreed yet. If it does not answer, the confirmation counts after 20 s"
            }
        };
        let cluster = std::sync::Arc::clone(&self.cluster);
        for host in &cluster.hosts {
            let what = self.has_pending_statement(host.id).then(|| {
                format!(
                    "{} does not count as off yet, although an operator has confirmed it: {why}",
                    host.name
                )
            });
            let what = what.or_else(|| self.describe_wait_for_witness(host.id));
            self.alarms.set(&mut self.actions, (host.id, AlarmCode::ConfirmationWaits), what);
        }
    }
}
