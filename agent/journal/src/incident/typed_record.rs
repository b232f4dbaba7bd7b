//! Single records as facts of an incident.

use std::ops::Deref;

use palisade_core::record::{
    AdminChange, Alarm, AlarmCleared, Event, FenceDecided, FenceReason, Operator, OrderKind, Quorum, Record,
};

use super::TimedRecord;

/// A record of one kind, with the moment at which it was written.
pub(super) struct TypedRecord<'a, R> {
    pub(super) timed: &'a TimedRecord,
    pub(super) record: &'a R,
}

// Derived, they would ask the same of the record.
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
    /// `None`: the record is of another kind.
    pub(crate) fn from_record(at: &'a TimedRecord) -> Option<Self> {
        Some(Self { timed: at, record: at.event.as_ref()?.as_kind()? })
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
    /// Whether it still stands when the records end, which may be long after the incident.
    pub(super) fn is_still_active(&self, all: &[TimedRecord]) -> bool {
        let mut later = all.iter().rev().take_while(|moment| !std::ptr::eq(*moment, self.timed));
        !later.any(|later| self.is_ended_by(later))
    }

    /// Whether a later record ends it. Its sentence counts only where no code is known: it may change meanwhile.
    pub(crate) fn is_ended_by(&self, later: &TimedRecord) -> bool {
        let ends = |cleared: &AlarmCleared| match (cleared.code, self.code) {
            (None, None) => cleared.message == self.message,
            (cleared_code, code) => cleared_code == code && cleared.subject == self.subject,
        };
        // A new process raises its own alarms.
        let is_new_process = matches!(later.event, Some(Event::Started(_)));
        later.writer() == self.timed.writer()
            && (is_new_process || TypedRecord::from_record(later).is_some_and(|cleared| ends(&cleared)))
    }
}

/// What an operator does to keep workloads away from a host.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum HostExclusion {
    Drained,
    InMaintenance,
}

impl HostExclusion {
    /// The orders that begin and end it.
    fn verbs(self) -> (&'static [OrderKind], &'static [OrderKind]) {
        match self {
            Self::Drained => {
                (&[OrderKind::Drain, OrderKind::SiteAway], &[OrderKind::Undrain, OrderKind::SiteBack])
            }
            Self::InMaintenance => (&[OrderKind::MaintenanceOn], &[OrderKind::MaintenanceOff]),
        }
    }

    fn holds(self, host: &str, change: &AdminChange) -> bool {
        match self {
            Self::Drained => change.drained.iter().any(|name| name == host),
            Self::InMaintenance => change.maintenance.iter().any(|one| one.host == host),
        }
    }
}

/// The times in the journals of two hosts may differ by so much.
const CLOCKS_DIFFER_MS: i64 = 2_000;

/// The order that drains a host or puts it into maintenance.
#[derive(Clone, Copy)]
pub(super) enum ExclusionOrder<'a> {
    /// The order itself.
    Order(TypedRecord<'a, Operator>),
    /// Another host has taken the order, and reports it.
    ReportedByPeer(TypedRecord<'a, AdminChange>),
}

impl<'a> ExclusionOrder<'a> {
    /// The order that is in force at that time.
    pub(super) fn find(
        all: &'a [TimedRecord],
        host: &str,
        site: Option<&str>,
        kept_out: HostExclusion,
        at: &TimedRecord,
    ) -> Option<Self> {
        let (begins, ends) = kept_out.verbs();
        let is_any = |order: &TypedRecord<'_, Operator>, verbs: &[OrderKind]| {
            verbs.iter().any(|verb| order.is_granted(*verb))
        };
        let before = || all.iter().rev().filter(|moment| moment.time_ms <= at.time_ms);
        let order_of = |moment| {
            TypedRecord::<Operator>::from_record(moment).filter(|order| {
                order.subject.includes_host(host, site) && (is_any(order, begins) || is_any(order, ends))
            })
        };
        if let Some(order) = before().find_map(order_of).filter(|order| is_any(order, begins)) {
            return Some(Self::Order(order));
        }
        // Of the newest records that say so, the oldest: the others repeat it.
        let admin_orders = before().filter_map(TypedRecord::<AdminChange>::from_record);
        let reported = admin_orders.take_while(|change| kept_out.holds(host, change)).last()?;
        // By the clock of the host that took it, an order can be later than its effect on another host.
        let mut after = all.iter().filter(|moment| {
            (at.time_ms..=reported.timed.time_ms + CLOCKS_DIFFER_MS).contains(&moment.time_ms)
        });
        let order = after.find_map(order_of).filter(|order| is_any(order, begins));
        Some(order.map_or(Self::ReportedByPeer(reported), Self::Order))
    }

    pub(super) fn record(&self) -> &'a TimedRecord {
        match self {
            Self::Order(order) => order.timed,
            Self::ReportedByPeer(change) => change.timed,
        }
    }
}

/// The host fell out of another host's view.
#[derive(Clone, Copy)]
pub(super) struct ContactLoss<'a> {
    pub(super) record: &'a TimedRecord,
    pub(super) silent_ms: i64,
}

/// Votes of a host, or why there are none.
#[derive(Clone, Copy)]
pub(super) enum VoteState<'a> {
    /// The votes that the host has counted.
    Counted(&'a Quorum),
    /// The host had just started.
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
    /// The record that ends it: the probe succeeds again, or a new process knows nothing of it yet.
    pub(super) ended_by: Option<&'a TimedRecord>,
}

/// A workload that runs, or is to run, elsewhere.
pub(super) struct MovedWorkload<'a> {
    pub(super) workload: &'a str,
    pub(super) host: &'a str,
    /// Since when it runs there; `None`: the records at hand only say that it is to.
    pub(super) running_since_ms: Option<i64>,
}
