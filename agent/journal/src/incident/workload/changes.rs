//! Groups the records of one workload into changes.
//!
//! A *change* runs from the first sign that the workload stops, fails, starts or waits, until it runs again
//! or is meant to stay stopped. Each change gets one report.
//!
//! This module ignores what happened to hosts. The `reason` module links a change to an incident of its host.

use std::collections::BTreeSet;

use palisade_core::record::{
    Alarm, AlarmCleared, AlarmCode, Desired, Event, Operator, OrderKind, Placed, Started, Workload,
    WorkloadChangeReason, WorkloadState,
};

use super::super::TimedRecord;
use super::super::grouping::AFTERMATH_MS;
use super::super::typed_record::TypedRecord;

/// An order and its immediate effect are recorded within this time, and either may come first.
const ORDER_EFFECT_MS: i64 = 1_000;
/// A host begins an ordered start within this time. A later start has another cause.
const START_AFTER_ORDER_MS: i64 = 5_000;

/// These orders and alarms neither stop nor start a workload, so they belong to no change.
const IGNORED_ORDERS: [Option<OrderKind>; 2] = [Some(OrderKind::Unmanage), Some(OrderKind::Manage)];
const IGNORED_ALARMS: [Option<AlarmCode>; 2] =
    [Some(AlarmCode::WorkloadUnmanaged), Some(AlarmCode::UnmanagedOverdue)];

/// Something that happened to a workload.
#[derive(Clone, Debug)]
pub(super) struct WorkloadChange {
    /// Indices into the merged records, oldest first.
    pub(super) record_indices: Vec<usize>,
    /// The host that ran the workload before the change, if a record shows it.
    pub(super) previous_host: Option<String>,
    /// Whether something was done to the workload, or an alarm about it is still active. False for a refused
    /// order, or an alarm that has ended.
    pub(super) is_serious: bool,
}

impl WorkloadChange {
    /// The index of the change's first record.
    pub(super) fn start_index(&self) -> usize {
        self.record_indices.first().copied().unwrap_or(0)
    }
}

/// What one record means for the workload.
#[derive(Clone, Copy)]
enum WorkloadEvent {
    /// An operator's order was accepted.
    Ordered,
    /// An operator's order was refused.
    Refused,
    /// The workload was added to the operators' list of stopped workloads, or removed from it.
    DesiredStateChanged,
    /// The workload's host has begun to stop it.
    Stopping,
    /// The workload has failed. `is_repeat` means that it also failed shortly before.
    Failed {
        is_repeat: bool,
    },
    Stopped,
    /// A host has been chosen for the workload, or is preparing to start it.
    Starting,
    Running,
    /// A restarted agent has found the workload still running.
    FoundByNewAgent,
    ChecksPass,
    /// An alarm about the workload. `is_down` means that the workload runs nowhere.
    Alarm {
        is_down: bool,
    },
    /// An alarm about the workload has ended.
    Cleared,
}

/// Returns every change of the workload, oldest first.
pub(super) fn find_changes(records: &[TimedRecord], name: &str) -> Vec<WorkloadChange> {
    let mut finder = ChangeFinder {
        records,
        name,
        desired_version: 0,
        is_stopped_by_operator: false,
        current_host: None,
        rebooted_host: None,
        open: None,
        finished: Vec::new(),
    };
    for (index, record) in records.iter().enumerate() {
        finder.forget_stale_host(record);
        if let Some(event) = finder.classify(record) {
            finder.push_record(index, record, event);
        }
    }
    finder.close();
    finder.finished
}

struct ChangeFinder<'a> {
    records: &'a [TimedRecord],
    name: &'a str,
    /// The newest version of the operators' list of stopped workloads.
    desired_version: u64,
    /// Whether that list contains this workload.
    is_stopped_by_operator: bool,
    /// The host that runs the workload, or has been chosen to.
    current_host: Option<&'a str>,
    /// Set if the current host has rebooted, and no record has shown where the workload is since.
    rebooted_host: Option<&'a str>,
    open: Option<OpenChange<'a>>,
    finished: Vec<WorkloadChange>,
}

/// The most recent change, to which records can still be added.
struct OpenChange<'a> {
    change: WorkloadChange,
    began_ms: i64,
    /// When the change ended, because the workload ran again or an operator left it stopped.
    ended_ms: Option<i64>,
    /// If nothing happens by this time, later records begin a new change.
    deadline_ms: Option<i64>,
    /// The host that stopped the workload on purpose. A start on that host belongs to a new change.
    vacated_host: Option<&'a str>,
    has_order: bool,
    has_failed: bool,
    stopping_hosts: BTreeSet<&'a str>,
}

impl OpenChange<'_> {
    fn is_in_progress(&self, now_ms: i64) -> bool {
        self.ended_ms.is_none() && self.deadline_ms.is_none_or(|deadline_ms| now_ms <= deadline_ms)
    }
}

impl<'a> ChangeFinder<'a> {
    fn is_about(&self, name: Option<&String>) -> bool {
        name.is_some_and(|name| name == self.name)
    }

    /// Forgets the current host if it has rebooted, and then loses another host. The workload may have failed
    /// over to that host in the meantime, without a record in the given journals.
    fn forget_stale_host(&mut self, record: &'a TimedRecord) {
        let writer = Some(record.writer());
        if writer != self.current_host {
            return;
        }
        if matches!(record.event, Some(Event::Started(Started { resumed: false, .. }))) {
            self.rebooted_host = writer;
        } else if self.rebooted_host == writer
            && matches!(&record.event, Some(Event::View(view)) if !view.lost.is_empty())
        {
            self.current_host = None;
        }
    }

    /// Whether the records so far show the workload running, with no change in progress.
    fn is_running(&self) -> bool {
        self.current_host.is_some()
            && self.rebooted_host.is_none()
            && self.open.as_ref().is_some_and(|open| open.ended_ms.is_some())
    }

    /// Returns what `record` means for the workload, or `None` if it is irrelevant.
    fn classify(&mut self, record: &TimedRecord) -> Option<WorkloadEvent> {
        let event = record.event.as_ref()?;
        if let Some(desired) = event.as_kind() {
            return self.classify_desired_state(desired);
        }
        if let Some(order) = event.as_kind() {
            return self.classify_order(order, record.writer());
        }
        if let Some(Alarm { code, subject, .. }) = event.as_kind() {
            let is_down = matches!(code, Some(AlarmCode::RunsNowhere | AlarmCode::WorkloadHeldBack));
            let is_relevant = self.is_about(subject.workload.as_ref()) && !IGNORED_ALARMS.contains(code);
            return if is_relevant { Some(WorkloadEvent::Alarm { is_down }) } else { None };
        }
        if let Some(AlarmCleared { code, subject, .. }) = event.as_kind() {
            let is_relevant = self.is_about(subject.workload.as_ref()) && !IGNORED_ALARMS.contains(code);
            return if is_relevant { Some(WorkloadEvent::Cleared) } else { None };
        }

        if event.workload()?.name != self.name || matches!(event, Event::Replicas(_)) {
            return None;
        }
        let Event::Workload(Workload { state, reason, .. }) = event else {
            return Some(WorkloadEvent::Starting);
        };
        Some(match (state, reason) {
            (_, Some(WorkloadChangeReason::AlreadyRunning)) => WorkloadEvent::FoundByNewAgent,
            (_, Some(WorkloadChangeReason::ChecksPass)) => WorkloadEvent::ChecksPass,
            (WorkloadState::Starting, _) => WorkloadEvent::Starting,
            (WorkloadState::Running, _) => WorkloadEvent::Running,
            (WorkloadState::Stopping, _) => WorkloadEvent::Stopping,
            (WorkloadState::Stopped, _) => WorkloadEvent::Stopped,
            (WorkloadState::Failed, reason) => WorkloadEvent::Failed {
                is_repeat: matches!(reason, Some(WorkloadChangeReason::Failed { count: 2.. })),
            },
        })
    }

    fn classify_desired_state(&mut self, desired: &Desired) -> Option<WorkloadEvent> {
        // Every host records each version, and only the first record counts.
        if desired.version <= self.desired_version {
            return None;
        }
        self.desired_version = desired.version;

        let is_stopped = desired.stopped.iter().any(|workload| workload.name == self.name);
        if is_stopped == self.is_stopped_by_operator {
            return None;
        }
        self.is_stopped_by_operator = is_stopped;
        Some(WorkloadEvent::DesiredStateChanged)
    }

    fn classify_order(&self, order: &Operator, writer: &str) -> Option<WorkloadEvent> {
        // Among the tasks for replicas, only a restart of the primary interrupts the workload.
        let restarts_primary =
            order.order == Some(OrderKind::RestartReplica) && self.current_host == Some(writer);
        let is_harmless_task = order.order.is_some_and(OrderKind::is_replica_task) && !restarts_primary;
        let is_needless_start =
            order.order == Some(OrderKind::Start) && order.refusal.is_none() && self.is_running();
        if is_harmless_task
            || is_needless_start
            || IGNORED_ORDERS.contains(&order.order)
            || !self.is_about(order.subject.workload.as_ref())
        {
            return None;
        }
        Some(if order.refusal.is_some() { WorkloadEvent::Refused } else { WorkloadEvent::Ordered })
    }

    fn close(&mut self) {
        self.finished.extend(self.open.take().map(|open| open.change));
    }

    /// See [`WorkloadChange::is_serious`].
    fn is_serious(&self, record: &TimedRecord, event: WorkloadEvent) -> bool {
        match event {
            WorkloadEvent::Refused
            | WorkloadEvent::FoundByNewAgent
            | WorkloadEvent::ChecksPass
            | WorkloadEvent::Cleared => false,
            WorkloadEvent::Alarm { .. } => TypedRecord::<Alarm>::from_record(record)
                .is_some_and(|alarm| alarm.is_still_active(self.records)),
            WorkloadEvent::Ordered
            | WorkloadEvent::DesiredStateChanged
            | WorkloadEvent::Stopping
            | WorkloadEvent::Failed { .. }
            | WorkloadEvent::Stopped
            | WorkloadEvent::Starting
            | WorkloadEvent::Running => true,
        }
    }

    /// Adds the record to the open change or to a new one, and updates the state of that change.
    fn push_record(&mut self, index: usize, record: &'a TimedRecord, event: WorkloadEvent) {
        let now_ms = record.time_ms;
        let writer = record.writer();
        let is_serious = self.is_serious(record, event);
        let runs_on_other_host = self.runs_on_other_host(writer);
        if !self.joins_open_change(record, event) {
            self.close();
        }

        let open = self.open.get_or_insert_with(|| OpenChange {
            change: WorkloadChange {
                record_indices: Vec::new(),
                previous_host: self.current_host.map(str::to_owned),
                is_serious: false,
            },
            began_ms: now_ms,
            ended_ms: None,
            deadline_ms: None,
            vacated_host: None,
            has_order: false,
            has_failed: false,
            stopping_hosts: BTreeSet::new(),
        });
        open.change.record_indices.push(index);
        open.change.is_serious |= is_serious;

        match event {
            WorkloadEvent::Ordered => {
                open.has_order = true;
                open.deadline_ms =
                    if open.stopping_hosts.is_empty() { Some(now_ms + START_AFTER_ORDER_MS) } else { None };
            }
            WorkloadEvent::DesiredStateChanged => {
                open.deadline_ms = Some(now_ms + START_AFTER_ORDER_MS);
                if self.is_stopped_by_operator {
                    self.current_host = None;
                }
            }
            WorkloadEvent::Stopping => {
                open.stopping_hosts.insert(writer);
                open.deadline_ms = None;
            }
            WorkloadEvent::Failed { .. } if runs_on_other_host => {}
            WorkloadEvent::Failed { .. } => {
                open.has_failed = true;
                open.ended_ms = None;
                open.deadline_ms = None;
            }
            WorkloadEvent::Stopped => {
                let was_stopping = open.stopping_hosts.remove(writer);
                open.vacated_host = if was_stopping && !open.has_failed { Some(writer) } else { None };
                open.deadline_ms = Some(now_ms + AFTERMATH_MS);
                if self.is_stopped_by_operator {
                    open.ended_ms.get_or_insert(now_ms);
                }
                if self.current_host == Some(writer) {
                    self.current_host = None;
                }
            }
            WorkloadEvent::Starting => {
                open.deadline_ms = None;
                if let Some(host) = placed_host(record) {
                    self.current_host = Some(host);
                    self.rebooted_host = None;
                    // The start on another host is in that host's journal, which may be missing.
                    if host != writer {
                        open.deadline_ms = Some(now_ms + AFTERMATH_MS);
                    }
                }
            }
            WorkloadEvent::Alarm { is_down: true } => {
                open.ended_ms = None;
                open.deadline_ms = None;
                open.vacated_host = None;
            }
            WorkloadEvent::Running | WorkloadEvent::FoundByNewAgent => {
                open.ended_ms = Some(now_ms);
                self.current_host = Some(writer);
                self.rebooted_host = None;
            }
            WorkloadEvent::Refused | WorkloadEvent::Alarm { is_down: false } | WorkloadEvent::Cleared => {
                // These do not affect the workload, so a change that begins with one is over at once.
                if open.change.record_indices.len() == 1 {
                    open.ended_ms = Some(now_ms);
                }
            }
            WorkloadEvent::ChecksPass => {}
        }
    }

    /// Whether a host other than `writer` already runs the workload. If `writer` still reports a stop or a
    /// failure, then the clocks differ or the workload was migrated live.
    fn runs_on_other_host(&self, writer: &str) -> bool {
        self.current_host.is_some_and(|host| host != writer)
    }

    fn joins_open_change(&self, record: &TimedRecord, event: WorkloadEvent) -> bool {
        let Some(open) = &self.open else { return false };
        let now_ms = record.time_ms;
        let writer = record.writer();
        let is_in_progress = open.is_in_progress(now_ms);
        match event {
            WorkloadEvent::Ordered => now_ms - open.began_ms <= ORDER_EFFECT_MS && !open.has_order,
            WorkloadEvent::DesiredStateChanged => false,
            WorkloadEvent::Stopping => is_in_progress || self.runs_on_other_host(writer),
            WorkloadEvent::Failed { is_repeat } => {
                is_in_progress || (is_repeat && open.has_failed) || self.runs_on_other_host(writer)
            }
            WorkloadEvent::Stopped => is_in_progress || open.stopping_hosts.contains(writer),
            WorkloadEvent::Starting | WorkloadEvent::Running => {
                is_in_progress && open.vacated_host != Some(placed_host(record).unwrap_or(writer))
            }
            WorkloadEvent::Alarm { .. } => {
                is_in_progress || open.ended_ms.is_some_and(|ended_ms| now_ms - ended_ms <= AFTERMATH_MS)
            }
            WorkloadEvent::Refused
            | WorkloadEvent::FoundByNewAgent
            | WorkloadEvent::ChecksPass
            | WorkloadEvent::Cleared => true,
        }
    }
}

/// If `record` is a placement, returns the chosen host.
fn placed_host(record: &TimedRecord) -> Option<&str> {
    let placed: &Placed = record.event.as_ref()?.as_kind()?;
    Some(&placed.host.host)
}
