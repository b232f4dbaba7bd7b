//! Places *reader* workloads, which have the setting `reads_from`. An example is an IP address for the
//! read-only clients of a database.
//!
//! A reader runs on the host of an up-to-date standby of that database. If there is no such standby, it runs
//! on the host of the primary. This module decides when this host refuses a reader, and when it hands one
//! over. A reader starts with the same safety checks as any other workload, so it never runs on two hosts
//! (SAFE-1).

use palisade_proto::{Duration, Incarnation, Time, WorkloadId};

use super::LocalReplica;
use crate::engine::Engine;
use crate::engine::workloads::WorkloadPhase;
use crate::record::WorkloadChangeReason;
use palisade_config::Workload;

/// A standby that lags by more than this does not serve readers.
const MAX_READER_LAG: Duration = Duration::secs(5);
/// How long a standby must have been up to date before it accepts a reader. This avoids frequent moves, each
/// of which disconnects the clients.
const SETTLE_TIME: Duration = Duration::secs(5);

impl LocalReplica {
    /// Updates the period in which this standby may serve readers. `delay_ms` is the time by which applying
    /// the received writes lags behind receiving them, or `None` if the standby does not answer queries.
    pub(super) fn note_apply_delay(&mut self, me: Incarnation, delay_ms: Option<u64>, now: Time) {
        let receive_lag = if self.known_sync_set.complete_replicas.contains(&me) {
            Some(Duration(0))
        } else {
            self.lag_at(now)
        };
        let lag_ms =
            delay_ms.zip(receive_lag).map(|(delay_ms, receive_lag)| delay_ms.saturating_add(receive_lag.0));
        let remaining_ms = lag_ms.and_then(|lag_ms| MAX_READER_LAG.0.checked_sub(lag_ms));
        let since = self.readable_since(now).unwrap_or(now);
        self.readable_period = remaining_ms.map(|remaining_ms| (since, now.after(Duration(remaining_ms))));
    }

    fn readable_since(&self, now: Time) -> Option<Time> {
        self.readable_period.filter(|(_, until)| now < *until).map(|(since, _)| since)
    }
}

impl Engine {
    /// Whether the workload is a reader that must not run here, because the local replica is missing or too
    /// far behind.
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
            // A restarted agent has not measured the lag yet, so it keeps the reader until the first
            // measurement is overdue.
            since.is_none() && self.now >= self.started_at.after(MAX_READER_LAG)
        } else {
            since.is_none_or(|since| self.now < since.after(SETTLE_TIME))
        }
    }

    /// Whether the workload is a reader, and `member` is the primary of its database. Such a member gets the
    /// reader only if no standby can take it.
    pub(in crate::engine) fn would_read_from_primary(
        &self,
        workload: &Workload,
        member: Incarnation,
    ) -> bool {
        workload.reads_from_database.is_some_and(|source| self.is_busy_with_workload(member, source))
    }

    /// Hands a reader over if the local standby has fallen behind, or if this host is the primary and a
    /// standby can take the reader.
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
            let can_move_to_standby = self.would_read_from_primary(workload, self.me)
                && self.is_quorate(self.now)
                && self.destinations(workload).any(|member| {
                    !self.would_read_from_primary(workload, member) && self.may_place(workload, member)
                });
            if !can_move_to_standby {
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
