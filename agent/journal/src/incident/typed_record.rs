//! Typed views of single records, and the small value types in which the facts of an incident are expressed.

use std::ops::Deref;

use palisade_core::record::{
    AdminChange, Alarm, AlarmCleared, Event, FenceDecided, FenceReason, Operator, OrderKind, Quorum, Record,
};

use super::TimedRecord;

/// A record whose event is known to be of type `R`. It dereferences to that event.
pub(super) struct TypedRecord<'a, R> {
    pub(super) timed: &'a TimedRecord,
    pub(super) record: &'a R,
}

// Deriving `Clone` and `Copy` would require them of `R` too.
impl<R> Clone for TypedRecord<'_, R> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<R> Copy for TypedRecord<'_, R> {}

impl<R> Deref for TypedRecord<'_, R> {
    type Target = R;

    fn deref(&self) -> &R {
        self.record
    }
}

impl<'a, R: Record> TypedRecord<'a, R> {
    /// Returns `None` if the record is of another kind.
    pub(crate) fn from_record(timed: &'a TimedRecord) -> Option<Self> {
        Some(Self { timed, record: timed.event.as_ref()?.as_kind()? })
    }
}

impl TypedRecord<'_, FenceDecided> {
    pub(super) fn is_by_operator(&self) -> bool {
        matches!(self.reason, Some(FenceReason::Operator { .. }))
    }
}

impl TypedRecord<'_, Operator> {
    pub(super) fn is_granted(&self, order: OrderKind) -> bool {
        self.order == Some(order) && self.refusal.is_none()
    }
}

impl TypedRecord<'_, Alarm> {
    /// Whether the alarm is still active at the end of the records, which may be long after the incident.
    pub(super) fn is_still_active(&self, all_records: &[TimedRecord]) -> bool {
        let mut later = all_records.iter().rev().take_while(|record| !std::ptr::eq(*record, self.timed));
        !later.any(|later| self.is_ended_by(later))
    }

    /// Whether the record `later` ends this alarm. Messages are compared only if there are no codes, because
    /// an alarm's message can change while it is active.
    pub(crate) fn is_ended_by(&self, later: &TimedRecord) -> bool {
        let is_same_alarm = |cleared: &AlarmCleared| match (cleared.code, self.code) {
            (None, None) => cleared.message == self.message,
            (cleared_code, code) => cleared_code == code && cleared.subject == self.subject,
        };
        // A restarted agent forgets its alarms, and raises them again if they still apply.
        let is_new_process = matches!(later.event, Some(Event::Started(_)));
        later.writer() == self.timed.writer()
            && (is_new_process
                || TypedRecord::from_record(later).is_some_and(|cleared| is_same_alarm(&cleared)))
    }
}

/// The ways in which an operator keeps workloads away from a host.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum HostExclusion {
    Drained,
    InMaintenance,
}

impl HostExclusion {
    /// Returns the orders that begin this exclusion, and those that end it.
    fn order_kinds(self) -> (&'static [OrderKind], &'static [OrderKind]) {
        match self {
            Self::Drained => {
                (&[OrderKind::Drain, OrderKind::SiteAway], &[OrderKind::Undrain, OrderKind::SiteBack])
            }
            Self::InMaintenance => (&[OrderKind::MaintenanceOn], &[OrderKind::MaintenanceOff]),
        }
    }

    fn applies_to(self, host: &str, change: &AdminChange) -> bool {
        match self {
            Self::Drained => change.drained.iter().any(|name| name == host),
            Self::InMaintenance => change.maintenance.iter().any(|entry| entry.host == host),
        }
    }
}

/// How much the times in two hosts' journals may still differ after alignment.
const MAX_CLOCK_SKEW_MS: i64 = 2_000;

/// The order that drains a host or puts it into maintenance.
#[derive(Clone, Copy)]
pub(super) enum ExclusionOrder<'a> {
    /// The record of the order itself.
    Order(TypedRecord<'a, Operator>),
    /// Another host received the order, and only its effect is on record.
    ReportedByPeer(TypedRecord<'a, AdminChange>),
}

impl<'a> ExclusionOrder<'a> {
    /// Finds the order that had put `host` under `exclusion` at the time of the record `effect`.
    pub(super) fn find(
        all_records: &'a [TimedRecord],
        host: &str,
        site: Option<&str>,
        exclusion: HostExclusion,
        effect: &TimedRecord,
    ) -> Option<Self> {
        let (beginning_kinds, ending_kinds) = exclusion.order_kinds();
        let begins =
            |order: &TypedRecord<'_, Operator>| beginning_kinds.iter().any(|kind| order.is_granted(*kind));
        let ends =
            |order: &TypedRecord<'_, Operator>| ending_kinds.iter().any(|kind| order.is_granted(*kind));
        let as_relevant_order = |record| {
            TypedRecord::<Operator>::from_record(record)
                .filter(|order| order.subject.includes_host(host, site) && (begins(order) || ends(order)))
        };
        let earlier_records = || all_records.iter().rev().filter(|record| record.time_ms <= effect.time_ms);

        if let Some(order) = earlier_records().find_map(as_relevant_order)
            && begins(&order)
        {
            return Some(Self::Order(order));
        }

        // Each `AdminChange` repeats the exclusions that are in force, so go back to the first change that
        // lists this exclusion.
        let admin_changes = earlier_records().filter_map(TypedRecord::<AdminChange>::from_record);
        let first_report = admin_changes.take_while(|change| exclusion.applies_to(host, change)).last()?;

        // Clock skew can make an order appear later than its effect on another host.
        let skew_window = effect.time_ms..=first_report.timed.time_ms + MAX_CLOCK_SKEW_MS;
        let mut later_records = all_records.iter().filter(|record| skew_window.contains(&record.time_ms));
        match later_records.find_map(as_relevant_order) {
            Some(order) if begins(&order) => Some(Self::Order(order)),
            Some(_) | None => Some(Self::ReportedByPeer(first_report)),
        }
    }

    pub(super) fn record(&self) -> &'a TimedRecord {
        match self {
            Self::Order(order) => order.timed,
            Self::ReportedByPeer(change) => change.timed,
        }
    }
}

/// The record in which another host lost contact with the incident's host.
#[derive(Clone, Copy)]
pub(super) struct ContactLoss<'a> {
    pub(super) record: &'a TimedRecord,
    pub(super) silent_ms: i64,
}

/// The votes that a host had at some time.
#[derive(Clone, Copy)]
pub(super) enum VoteState<'a> {
    /// The votes that the host has counted.
    Counted(&'a Quorum),
    /// The host had just started, and had not counted any votes yet.
    JustStarted,
}

impl VoteState<'_> {
    pub(super) fn is_quorate(&self) -> bool {
        matches!(self, Self::Counted(Quorum { quorate: true, .. }))
    }
}

/// A probe of the host that failed.
#[derive(Clone, Copy)]
pub(super) struct FailedProbe<'a> {
    pub(super) record: &'a TimedRecord,
    pub(super) probe: &'a str,
    pub(super) reason: &'a str,
    /// The record that ends the failure: the probe's next verdict, or a restart of the agent.
    pub(super) ended_by: Option<&'a TimedRecord>,
}

/// A workload that runs on another host, or has been assigned to one.
pub(super) struct MovedWorkload<'a> {
    pub(super) workload: &'a str,
    pub(super) host: &'a str,
    /// The record of the start, or else of the assignment.
    pub(super) record: &'a TimedRecord,
    /// When the workload began to run on that host, or `None` if the records show only the assignment.
    pub(super) running_since_ms: Option<i64>,
}
