//! Carries out the two orders that a *drill* needs. A drill tests a failover by crashing a host or killing a
//! workload on purpose.
//!
//! The cluster limits how many hosts it fences within a period (the *fence budget*), and keeps a host powered
//! off if it is fenced too often (*quarantine*). The first order exempts the target of a drill from both
//! limits (SAFE-8). The second order kills a workload.
//!
//! The engine makes no other exception for a drill: it detects the loss of the host, fences the host and
//! verifies the fence, just as in a real failure.

use palisade_proto::mutant::{self, Mutant};
use palisade_proto::{Duration, HostId, Incarnation, Time, WorkloadId};

use crate::action::RequestRefusedError;
use crate::engine::Engine;
use crate::engine::workloads::WorkloadPhase;
use crate::record::{WorkloadChangeReason, WorkloadState};
use crate::status::BudgetExemption;

/// The maximum length of an exemption from the fence budget, which leaves ample time for any fence that
/// succeeds.
const MAX_EXEMPTION_DURATION: Duration = Duration::secs(600);

impl Engine {
    /// Exempts the fence of `host` from the budget for `duration`. A duration of zero ends the exemption.
    ///
    /// SAFE-8: an exemption is short, covers only one host, and ends when that host reboots. So no order can
    /// switch the budget off.
    pub(super) fn exempt_from_budget(
        &mut self,
        host: HostId,
        duration: Duration,
    ) -> Result<String, RequestRefusedError> {
        let name = self.host_name(host).to_owned();
        if duration == Duration(0) {
            self.operator_state.budget_exemption.take_if(|(target, _)| target.host == host);
            self.save_state();
            return Ok(format!("fences of {name} count again"));
        }

        if !self.is_quorate(self.now) {
            return Err(RequestRefusedError::NotQuorate);
        }
        self.check_journal_writable()?;
        if duration > MAX_EXEMPTION_DURATION {
            return Err(RequestRefusedError::DurationTooLong { max: MAX_EXEMPTION_DURATION });
        }

        let target = self
            .quorum
            .view()
            .iter()
            .copied()
            .find(|member| member.host == host)
            .ok_or(RequestRefusedError::NotInElectorate)?;
        self.operator_state.budget_exemption = Some((target, self.now.after(duration)));
        self.save_state();
        Ok(format!("for {duration}, fencing {name} does not count towards the fence budget or a quarantine"))
    }

    /// Whether a fence of `victim` would be part of a drill.
    pub(in crate::engine) fn is_exempt_from_budget(&self, victim: Incarnation) -> bool {
        let exemption = self.operator_state.budget_exemption;
        exemption.is_some_and(|(target, until)| target == victim && self.now < until)
            && !mutant::is_active(Mutant::ChargeDrillToFenceBudget)
    }

    pub(in crate::engine) fn budget_exemption_status(&self, now: Time) -> Option<BudgetExemption> {
        let (target, until) = self.operator_state.budget_exemption.filter(|(_, until)| now < *until)?;
        Some(BudgetExemption {
            host: self.host_name(target.host).to_owned(),
            incarnation: target.id.to_string(),
            remaining_ms: until.since(now).0,
        })
    }

    /// Kills a workload that runs on this host, after which the cluster starts it again.
    pub(super) fn kill_for_drill(
        &mut self,
        id: WorkloadId,
        operator: &str,
    ) -> Result<String, RequestRefusedError> {
        if !self.is_quorate(self.now) {
            return Err(RequestRefusedError::NotQuorate);
        }
        self.check_journal_writable()?;
        let name = self.named_workload(id);
        if self.workloads.local_phases().get(&id) != Some(&WorkloadPhase::Running) {
            return Err(RequestRefusedError::Rejected(format!(
                "workload {name} is not running on this host"
            )));
        }

        let reason = WorkloadChangeReason::KilledByDrill { ordered_by: operator.to_owned() };
        self.record_workload_state(id, WorkloadState::Stopping, reason.to_string(), Some(reason));
        self.kill_workload(id);
        self.has_unsent_changes = true;
        Ok(format!("workload {name} is killed, and starts again on one of its hosts"))
    }
}
