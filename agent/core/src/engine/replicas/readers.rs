//! Places workloads with `reads_from`, such as an address for database readers.
//!
//! Such a workload runs beside a standby that is up to date, or beside the primary while there is no such
//! standby. This module decides which hosts refuse the workload and when a host hands it over. The workload
//! is claimed like any other, so it never runs on two hosts (SAFE-1).

use palisade_proto::{Duration, Incarnation, Time, WorkloadId};

use super::LocalReplica;
use crate::engine::Engine;
use crate::engine::workloads::WorkloadPhase;
use crate::record::WorkloadChangeReason;
use palisade_config::Workload;

/// A standby that lags by more than this does not serve readers.
const MAX_READER_LAG: Duration = Duration::secs(5);
/// How long a standby must have been up to date before it takes the readers, because each move ends their
/// connections.
const SETTLE_TIME: Duration = Duration::secs(5);

impl LocalReplica {
    /// Records that the standby has applied everything that it had received `delay_ms` ago.
    pub(super) fn note_apply_delay(&mut self, me: Incarnation, delay_ms: Option<u64>, now: Time) {
        let receive_lag = if self.known_sync_set.complete_replicas.contains(&me) {
            Some(Duration(0))
        } else {
            self.lag_at(now)
        };
        let lag_ms = delay_ms.zip(receive_lag).map(|(delay_ms, age)| delay_ms.saturating_add(age.0));
        let remaining_ms = lag_ms.and_then(|lag_ms| MAX_READER_LAG.0.checked_sub(lag_ms));
        let since = self.readable_since(now).unwrap_or(now);
        self.readable_period = remaining_ms.map(|remaining_ms| (since, now.after(Duration(remaining_ms))));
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
                .is_some_and(|phase| *phase != WorkloadPhase::NotCheckedYet)
        };
        let Some(source) = workload.reads_from_database.filter(|source| !is_primary(source)) else {
            return false;
        };
        let since = self.workloads.replicas.get(&source).and_then(|replica| replica.readable_since(self.now));
        if self.workloads.local_phases().contains_key(&workload.id) {
            // An agent that has just restarted has no report yet, which is no reason to move the readers.
            since.is_none() && self.now >= self.started_at.after(MAX_READER_LAG)
        } else {
            since.is_none_or(|since| self.now < since.after(SETTLE_TIME))
        }
    }

    /// Whether the workload would read from the primary on this host, which is the last choice.
    pub(in crate::engine) fn would_read_from_primary(
        &self,
        workload: &Workload,
        member: Incarnation,
    ) -> bool {
        workload.reads_from_database.is_some_and(|source| self.is_busy_with_workload(member, source))
    }

    /// Gives the readers away if this standby is behind, or if a standby can relieve this primary.
    pub(in crate::engine) fn run_reader_workloads(&mut self) {
        let is_up = |id: &WorkloadId| {
            matches!(
                self.workloads.local_phases().get(id),
                Some(WorkloadPhase::Running | WorkloadPhase::Starting)
            )
        };
        let reason_to_leave = |workload: &Workload| {
            let source = self.named_workload(workload.reads_from_database?);
            let here = self.host_name(self.me.host);
            if self.lacks_data_to_read(workload) {
                return Some(format!(
                    "the replica of {source} on {here} is behind, or does not answer queries"
                ));
            }
            let is_relieved = self.would_read_from_primary(workload, self.me)
                && self.is_quorate(self.now)
                && self.destinations(workload).any(|member| {
                    !self.would_read_from_primary(workload, member) && self.may_place(workload, member)
                });
            if !is_relieved {
                return None;
            }
            Some(format!("a standby of {source} can serve the readers"))
        };
        let readers = self.cluster.workloads.iter().filter(|workload| {
            workload.reads_from_database.is_some() && is_up(&workload.id) && !self.is_unmanaged(workload.id)
        });
        let leaving: Vec<(WorkloadId, String)> =
            readers.filter_map(|workload| Some((workload.id, reason_to_leave(workload)?))).collect();
        for (id, reason) in leaving {
            self.stop_workload(id, WorkloadChangeReason::Evacuated { reason, drained: false });
            self.has_unsent_changes = true;
        }
    }
}
