//! The engine's part in a drill: a fence that does not count (SAFE-8), and a workload that is killed.
//!
//! Never: a decision that differs because of a drill, other than the count. The drill's host is noticed, fenced and proven dead as any other.

use palisade_proto::mutant::{self, Mutant};
use palisade_proto::{Duration, HostId, Incarnation, Time, WorkloadId};

use crate::action::RequestRefused;
use crate::engine::Engine;
use crate::engine::workloads::LocalWorkload;
use crate::record::{WorkloadReason, WorkloadState};
use crate::status::Exempt;

/// The longest time for which a fence is not counted. A fence that takes longer has failed.
const EXEMPT_MAX: Duration = Duration::secs(600);

impl Engine {
    /// SAFE-8: one life at a time, and never for long, so that no order switches the budget off.
    pub(super) fn exempt_by_hand(
        &mut self,
        host: HostId,
        length: Duration,
    ) -> Result<String, RequestRefused> {
        let name = self.name(host).to_owned();
        if length == Duration(0) {
            self.admin.exempt.take_if(|(who, _)| who.host == host);
            self.save();
            return Ok(format!("fences of {name} count again"));
        }
        if !self.is_quorate(self.now) {
            return Err(RequestRefused::NotQuorate);
        }
        self.may_record()?;
        if length > EXEMPT_MAX {
            return Err(RequestRefused::TooLong { most: EXEMPT_MAX });
        }
        let who = self
            .quorum
            .view()
            .iter()
            .copied()
            .find(|who| who.host == host)
            .ok_or(RequestRefused::NotCounted)?;
        self.admin.exempt = Some((who, self.now.after(length)));
        self.save();
        Ok(format!("for {length}, a fence of {name} counts neither in the budget nor towards a quarantine"))
    }

    /// Whether a fence of this life belongs to a drill.
    pub(in crate::engine) fn is_exempt(&self, who: Incarnation) -> bool {
        let stands = |(exempt, until): (Incarnation, Time)| exempt == who && self.now < until;
        self.admin.exempt.is_some_and(stands) && !mutant::is_active(Mutant::DrillCounts)
    }

    pub(in crate::engine) fn exempt_status(&self, now: Time) -> Option<Exempt> {
        let (who, until) = self.admin.exempt.filter(|(_, until)| now < *until)?;
        Some(Exempt {
            host: self.name(who.host).to_owned(),
            incarnation: who.id.to_string(),
            left_ms: until.since(now).0,
        })
    }

    pub(super) fn kill_by_hand(&mut self, id: WorkloadId, by: &str) -> Result<String, RequestRefused> {
        if !self.is_quorate(self.now) {
            return Err(RequestRefused::NotQuorate);
        }
        self.may_record()?;
        let name = self.named_workload(id);
        if self.workloads.here().get(&id) != Some(&LocalWorkload::Running) {
            return Err(RequestRefused::Statement(format!("workload {name} is not running on this host")));
        }
        let why = WorkloadReason::Killed { by: by.to_owned() };
        self.tell(id, WorkloadState::Stopping, why.to_string(), Some(why));
        self.kill(id);
        self.dirty = true;
        Ok(format!("workload {name} is killed, and starts again on one of its hosts"))
    }
}
