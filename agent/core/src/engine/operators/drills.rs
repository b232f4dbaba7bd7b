//! The engine's part in a drill: a fence that does not count (SAFE-8), and a workload that is killed.
//!
//! Never: a decision that differs because of a drill, other than the count. The drill's host is noticed, fenced and proven dead as any other.

use palisade_proto::mutant::{self, Mutant};
use palisade_proto::{Duration, HostId, Incarnation, Time, WorkloadId};

use crate::action::RequestRefusedError;
use crate::engine::Engine;
use crate::engine::workloads::WorkloadPhase;
use crate::record::{WorkloadChangeReason, WorkloadState};
use crate::status::BudgetExemption;

/// The longest time for which a fence is not counted. A fence that takes longer has failed.
const EXEMPT_MAX: Duration = Duration::secs(600);

impl Engine {
    /// SAFE-8: one life at a time, and never for long, so that no order switches the budget off.
    pub(super) fn exempt_from_budget(
        &mut self,
        host: HostId,
        length: Duration,
    ) -> Result<String, RequestRefusedError> {
        let name = self.host_name(host).to_owned();
        if length == Duration(0) {
            self.operator_state.budget_exemption.take_if(|(who, _)| who.host == host);
            self.save_state();
            return Ok(format!("fences of {name} count again"));
        }
        if !self.is_quorate(self.now) {
            return Err(RequestRefusedError::NotQuorate);
        }
        self.check_journal_writable()?;
        if length > EXEMPT_MAX {
            return Err(RequestRefusedError::DurationTooLong { max: EXEMPT_MAX });
        }
        let who = self
            .quorum
            .view()
            .iter()
            .copied()
            .find(|who| who.host == host)
            .ok_or(RequestRefusedError::NotInElectorate)?;
        self.operator_state.budget_exemption = Some((who, self.now.after(length)));
        self.save_state();
        Ok(format!("for {length}, a fence of {name} counts neither in the budget nor towards a quarantine"))
    }

    /// Whether a fence of this life belongs to a drill.
    pub(in crate::engine) fn is_exempt_from_budget(&self, who: Incarnation) -> bool {
        let stands = |(exempt, until): (Incarnation, Time)| exempt == who && self.now < until;
        self.operator_state.budget_exemption.is_some_and(stands) && !mutant::is_active(Mutant::DrillCounts)
    }

    pub(in crate::engine) fn budget_exemption_status(&self, now: Time) -> Option<BudgetExemption> {
        let (who, until) = self.operator_state.budget_exemption.filter(|(_, until)| now < *until)?;
        Some(BudgetExemption {
            host: self.host_name(who.host).to_owned(),
            incarnation: who.id.to_string(),
            remaining_ms: until.since(now).0,
        })
    }

    pub(super) fn kill_by_hand(&mut self, id: WorkloadId, by: &str) -> Result<String, RequestRefusedError> {
        if !self.is_quorate(self.now) {
            return Err(RequestRefusedError::NotQuorate);
        }
        self.check_journal_writable()?;
        let name = self.named_workload(id);
        if self.workloads.local_phases().get(&id) != Some(&WorkloadPhase::Running) {
            return Err(RequestRefusedError::DeathStatementRejected(format!(
                "workload {name} is not running on this host"
            )));
        }
        let why = WorkloadChangeReason::KilledByDrill { ordered_by: by.to_owned() };
        self.record_workload_state(id, WorkloadState::Stopping, why.to_string(), Some(why));
        self.kill_workload(id);
        self.has_unsent_changes = true;
        Ok(format!("workload {name} is killed, and starts again on one of its hosts"))
    }
}
