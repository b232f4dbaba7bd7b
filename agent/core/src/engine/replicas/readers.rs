//! Workloads with `reads_from`, such as an address for readers. They run beside a standby that is not behind, and beside the primary while
//! there is no such standby.
//!
//! Decides: which hosts refuse such a workload, and when a host gives it away. Never: whether it may start. It is claimed like any other
//! workload, so it never runs on two hosts (SAFE-1).

use palisade_proto::{Duration, Incarnation, Time, WorkloadId};

use super::LocalReplica;
use crate::engine::Engine;
use crate::engine::workloads::WorkloadPhase;
use crate::record::WorkloadChangeReason;
use palisade_config::Workload;

/// Readers get no data from a standby that lacks older writes than this.
const LAG_MAX: Duration = Duration::secs(5);
/// A standby takes the readers only after it has been recent for so long, because each move ends their connections.
const SETTLED: Duration = Duration::secs(5);

impl LocalReplica {
    /// The standby has applied all that it had received `delay_ms` ago.
    pub(super) fn note_apply_delay(&mut self, me: Incarnation, delay_ms: Option<u64>, now: Time) {
        let unreceived = if self.known_sync_set.complete_replicas.contains(&me) {
            Some(Duration(0))
        } else {
            self.lag_at(now)
        };
        let lag_ms = delay_ms.zip(unreceived).map(|(delay_ms, age)| delay_ms.saturating_add(age.0));
        let left_ms = lag_ms.and_then(|lag_ms| LAG_MAX.0.checked_sub(lag_ms));
        let since = self.readable_since(now).unwrap_or(now);
        self.readable_period = left_ms.map(|left_ms| (since, now.after(Duration(left_ms))));
    }

    fn readable_since(&self, now: Time) -> Option<Time> {
        self.readable_period.filter(|(_, until)| now < *until).map(|(since, _)| since)
    }
}

impl Engine {
    /// Whether the workload must not be on this host, because the data here are missing or too old.
    pub(in crate::engine) fn lacks_data_to_read(&self, workload: &Workload) -> bool {
        let is_primary = |source: &WorkloadId| {
            self.workloads
                .local_phases()
                .get(source)
                .is_some_and(|here| *here != WorkloadPhase::NotCheckedYet)
        };
        let Some(source) = workload.reads_from_database.filter(|source| !is_primary(source)) else {
            return false;
        };
        let since = self.workloads.replicas.get(&source).and_then(|copy| copy.readable_since(self.now));
        match self.workloads.local_phases().contains_key(&workload.id) {
            // An agent that has restarted has no report yet.
            true => since.is_none() && self.now >= self.started_at.after(LAG_MAX),
            false => since.is_none_or(|since| self.now < since.after(SETTLED)),
        }
    }

    /// Whether the workload would read from the primary on this host, which is the last choice.
    pub(in crate::engine) fn would_read_from_primary(&self, workload: &Workload, on: Incarnation) -> bool {
        workload.reads_from_database.is_some_and(|source| self.is_busy_with_workload(on, source))
    }

    /// Gives the readers away if this standby is behind, or if a standby can relieve this primary.
    pub(in crate::engine) fn run_reader_workloads(&mut self) {
        let is_up = |id: &WorkloadId| {
            matches!(
                self.workloads.local_phases().get(id),
                Some(WorkloadPhase::Running | WorkloadPhase::Starting)
            )
        };
        let leaves = |workload: &Workload| {
            let (source, here) =
                (self.named_workload(workload.reads_from_database?), self.host_name(self.me.host));
            if self.lacks_data_to_read(workload) {
                return Some(format!(
                    "the replica of {source} on {here} is behind, or does not answer queries"
                ));
            }
            let is_relieved = self.would_read_from_primary(workload, self.me)
                && self.is_quorate(self.now)
                && self
                    .destinations(workload)
                    .any(|on| !self.would_read_from_primary(workload, on) && self.may_place(workload, on));
            is_relieved.then(|| format!("a standby of {source} can serve the readers"))
        };
        let readers =
            self.cluster.workloads.iter().filter(|one| {
                one.reads_from_database.is_some() && is_up(&one.id) && !self.is_unmanaged(one.id)
            });
        let leaving: Vec<(WorkloadId, String)> =
            readers.filter_map(|one| Some((one.id, leaves(one)?))).collect();
        for (id, why) in leaving {
            self.stop_workload(id, WorkloadChangeReason::Evacuated { reason: why, drained: false });
            self.has_unsent_changes = true;
        }
    }
}
