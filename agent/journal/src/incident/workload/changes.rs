//! Which records of a workload belong together: from the first sign that the workload stops, fails, starts or waits, until it runs again
//! or is to stay stopped. Such a change is told as one answer.
//!
//! Never: looks at what happened to hosts. Why a host gave the workload up is found in the incidents of that host.

use std::collections::BTreeSet;

use palisade_core::record::{
    Alarm, AlarmCleared, AlarmCode, Desired, Event, Operator, OrderKind, Placed, Workload,
    WorkloadChangeReason, WorkloadState,
};

use super::super::TimedRecord;
use super::super::grouping::AFTERMATH_MS;
use super::super::typed_record::TypedRecord;

/// An order and what it leads to at once are recorded within this time, sometimes the order last.
const AT_ONCE_MS: i64 = 1_000;
/// A host begins to start a workload so soon after an operator has ordered it. A later start has another reason.
const OBEYED_MS: i64 = 5_000;

/// These orders and alarms neither stop nor start a workload, so they belong to no change.
const LEFT_ALONE: [Option<OrderKind>; 2] = [Some(OrderKind::Unmanage), Some(OrderKind::Manage)];
const LEFT_ALONE_ALARMS: [Option<AlarmCode>; 2] =
    [Some(AlarmCode::WorkloadUnmanaged), Some(AlarmCode::UnmanagedOverdue)];

/// Something that happened to a workload.
#[derive(Clone, Debug)]
pub(super) struct WorkloadChange {
    /// Places among the moments, oldest first.
    pub(super) record_indices: Vec<usize>,
    /// The host where the workload ran before, where a record tells.
    pub(super) previous_host: Option<String>,
    /// Something was done with the workload, or an alarm about it stands. Otherwise, an order was refused, or an alarm is over.
    pub(super) is_serious: bool,
}

impl WorkloadChange {
    /// The place of its first record.
    pub(super) fn start_index(&self) -> usize {
        self.record_indices.first().copied().unwrap_or(0)
    }
}

/// The meaning of one record for the workload.
#[derive(Clone, Copy)]
enum Sign {
    /// An operator's order was accepted.
    Ordered,
    /// An operator's order was refused.
    Refused,
    /// Operators have stopped the workload, or let it run again.
    Wanted,
    /// Its host is to stop it.
    Stops,
    /// It failed. `again`: soon after an earlier failure.
    Fails { again: bool },
    /// It has stopped.
    Stopped,
    /// A host is chosen or prepares to start it.
    Starts,
    /// It runs.
    Runs,
    /// It ran all the time, and the agent is new.
    Found,
    /// It answers its checks.
    Answers,
    /// An alarm about it. `down`: it runs nowhere.
    Alarm { down: bool },
    /// The alarm is over.
    Cleared,
}

/// Every change of the workload, oldest first.
pub(super) fn find_changes(moments: &[TimedRecord], name: &str) -> Vec<WorkloadChange> {
    let mut finder =
        Finder { moments, name, desired: (0, false), runs_on: None, open: None, done: Vec::new() };
    for (at, moment) in moments.iter().enumerate() {
        if let Some(sign) = finder.sign(moment) {
            finder.take(at, moment, sign);
        }
    }
    finder.done.extend(finder.open.take().map(|open| open.change));
    finder.done
}

struct Finder<'a> {
    moments: &'a [TimedRecord],
    name: &'a str,
    /// The newest version of what operators want, and whether the workload is to stay stopped.
    desired: (u64, bool),
    /// The host that runs it, or was chosen to.
    runs_on: Option<&'a str>,
    open: Option<Open<'a>>,
    done: Vec<WorkloadChange>,
}

struct Open<'a> {
    change: WorkloadChange,
    began: i64,
    /// Since when the workload runs again, or stays stopped.
    over: Option<i64>,
    /// Until when a host is expected to start it.
    awaited: Option<i64>,
    /// The host that it has left, and that does not start it again for the same reason.
    left: Option<&'a str>,
    ordered: bool,
    failed: bool,
    /// The hosts that are stopping it.
    stopping: BTreeSet<&'a str>,
}

impl Open<'_> {
    fn goes_on(&self, now: i64) -> bool {
        self.over.is_none() && self.awaited.is_none_or(|until| now <= until)
    }
}

impl<'a> Finder<'a> {
    fn is_about(&self, name: Option<&String>) -> bool {
        name.is_some_and(|name| name == self.name)
    }

    fn sign(&mut self, moment: &TimedRecord) -> Option<Sign> {
        let event = moment.event.as_ref()?;
        if let Some(Desired { version, stopped, .. }) = event.as_kind() {
            let stays = stopped.iter().any(|workload| workload.name == self.name);
            let (known, stayed) = self.desired;
            // The other hosts record the same version later.
            if *version <= known {
                return None;
            }
            self.desired = (*version, stays);
            return (stays != stayed).then_some(Sign::Wanted);
        }
        if let Some(order) = TypedRecord::<Operator>::from_record(moment) {
            // Of the steps of a restart or a reload, only the restart of the primary stops the workload.
            let stops =
                order.order == Some(OrderKind::RestartReplica) && self.runs_on == Some(moment.writer());
            if (order.order.is_some_and(OrderKind::is_replica_task) && !stops)
                || LEFT_ALONE.contains(&order.order)
            {
                return None;
            }
            let sign = if order.refusal.is_some() { Sign::Refused } else { Sign::Ordered };
            return self.is_about(order.subject.workload.as_ref()).then_some(sign);
        }
        if let Some(Alarm { code, subject: about, .. }) = event.as_kind() {
            let down = matches!(code, Some(AlarmCode::RunsNowhere | AlarmCode::WorkloadHeldBack));
            let counts = self.is_about(about.workload.as_ref()) && !LEFT_ALONE_ALARMS.contains(code);
            return counts.then_some(Sign::Alarm { down });
        }
        if let Some(AlarmCleared { code, subject: about, .. }) = event.as_kind() {
            let counts = self.is_about(about.workload.as_ref()) && !LEFT_ALONE_ALARMS.contains(code);
            return counts.then_some(Sign::Cleared);
        }
        event.workload().filter(|workload| workload.name == self.name)?;
        if matches!(event, Event::Replicas(_)) {
            return None;
        }
        let Event::Workload(Workload { state, reason, .. }) = event else { return Some(Sign::Starts) };
        Some(match (state, reason) {
            (_, Some(WorkloadChangeReason::AlreadyRunning)) => Sign::Found,
            (_, Some(WorkloadChangeReason::ChecksPass)) => Sign::Answers,
            (WorkloadState::Starting, _) => Sign::Starts,
            (WorkloadState::Running, _) => Sign::Runs,
            (WorkloadState::Stopping, _) => Sign::Stops,
            (WorkloadState::Stopped, _) => Sign::Stopped,
            (WorkloadState::Failed, reason) => {
                Sign::Fails { again: matches!(reason, Some(WorkloadChangeReason::Failed { count: 2.. })) }
            }
        })
    }

    fn take(&mut self, at: usize, moment: &'a TimedRecord, sign: Sign) {
        let (now, writer) = (moment.time_ms, moment.writer());
        if !self.joins(moment, sign) {
            self.done.extend(self.open.take().map(|open| open.change));
        }
        let from = self.runs_on;
        let open = self.open.get_or_insert_with(|| Open {
            change: WorkloadChange {
                record_indices: Vec::new(),
                previous_host: from.map(str::to_owned),
                is_serious: false,
            },
            began: now,
            over: None,
            awaited: None,
            left: None,
            ordered: false,
            failed: false,
            stopping: BTreeSet::new(),
        });
        open.change.record_indices.push(at);
        open.change.is_serious |= match sign {
            Sign::Refused | Sign::Found | Sign::Answers | Sign::Cleared => false,
            Sign::Alarm { .. } => TypedRecord::<Alarm>::from_record(moment)
                .is_some_and(|alarm| alarm.is_still_active(self.moments)),
            Sign::Ordered
            | Sign::Wanted
            | Sign::Stops
            | Sign::Fails { .. }
            | Sign::Stopped
            | Sign::Starts
            | Sign::Runs => true,
        };
        match sign {
            Sign::Ordered => {
                open.ordered = true;
                open.awaited = open.stopping.is_empty().then_some(now + OBEYED_MS);
            }
            Sign::Wanted => {
                open.awaited = Some(now + OBEYED_MS);
                self.runs_on = self.runs_on.filter(|_| !self.desired.1);
            }
            Sign::Stops => {
                open.stopping.insert(writer);
                open.awaited = None;
            }
            Sign::Fails { .. } if self.runs_on.is_some_and(|on| on != writer) => {}
            Sign::Fails { .. } => (open.failed, open.over, open.awaited) = (true, None, None),
            Sign::Stopped => {
                let was_told = open.stopping.remove(writer);
                open.left = Some(writer).filter(|_| was_told && !open.failed);
                open.awaited = Some(now + AFTERMATH_MS);
                open.over = open.over.or(self.desired.1.then_some(now));
                self.runs_on = self.runs_on.filter(|on| *on != writer);
            }
            Sign::Starts => {
                open.awaited = None;
                if let Some(Placed { host: on, .. }) = moment.event.as_ref().and_then(Event::as_kind) {
                    self.runs_on = Some(&on.host);
                    // Whether another host starts it is in the journal of that host.
                    open.awaited = (on.host != writer).then_some(now + AFTERMATH_MS);
                }
            }
            Sign::Alarm { down: true } => (open.over, open.awaited, open.left) = (None, None, None),
            Sign::Runs | Sign::Found => (open.over, self.runs_on) = (Some(now), Some(writer)),
            // Alone, this changes nothing.
            Sign::Refused | Sign::Alarm { down: false } | Sign::Cleared
                if open.change.record_indices.len() == 1 =>
            {
                open.over = Some(now);
            }
            Sign::Refused | Sign::Alarm { down: false } | Sign::Cleared | Sign::Answers => {}
        }
    }

    /// Whether another host already runs the workload. A workload runs on one host at a time, so if a host reports its end after that, their
    /// clocks differ, or the workload was migrated live.
    fn is_elsewhere(&self, writer: &str) -> bool {
        self.runs_on.is_some_and(|on| on != writer)
    }

    /// Whether the record belongs to the present change.
    fn joins(&self, moment: &TimedRecord, sign: Sign) -> bool {
        let Some(open) = &self.open else { return false };
        let (now, writer) = (moment.time_ms, moment.writer());
        let (goes_on, at_once) = (open.goes_on(now), now - open.began <= AT_ONCE_MS);
        match sign {
            Sign::Ordered => at_once && !open.ordered,
            Sign::Wanted => false,
            Sign::Stops => goes_on || self.is_elsewhere(writer),
            Sign::Fails { again } => goes_on || (again && open.failed) || self.is_elsewhere(writer),
            Sign::Stopped => goes_on || open.stopping.contains(writer),
            Sign::Starts | Sign::Runs => {
                let placed = moment
                    .event
                    .as_ref()
                    .and_then(Event::as_kind)
                    .map(|placed: &Placed| placed.host.host.as_str());
                goes_on && open.left != Some(placed.unwrap_or(writer))
            }
            Sign::Alarm { .. } => goes_on || open.over.is_some_and(|over| now - over <= AFTERMATH_MS),
            Sign::Refused | Sign::Found | Sign::Answers | Sign::Cleared => true,
        }
    }
}
