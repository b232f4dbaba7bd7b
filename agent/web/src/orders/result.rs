//! Determines whether an order (an operator's command) has taken effect.
//!
//! An agent accepts an order before carrying it out. So an [`OrderBaseline`] is captured when the order is
//! sent, and compared with later status reports. Reports that are older than the order are ignored.
//!
//! Orders about drills, plans and notifications show their effect in a *note*, a small document that the
//! cluster replicates. The status has a header for each note, with its version, state and summary.

use std::time::Duration;

use palisade_client::jobs::LastRun;
use palisade_client::notes::NoteHead;
use palisade_client::notices::NOTICES_NOTE;
use palisade_client::order::UnresolvedOrder;
use palisade_client::order_effect::{AcceptedFenceOrder, EFFECT_TIMEOUT, EffectProgress, OrderEffect};
use palisade_client::plans::PlanRunState;
use palisade_client::status::{MigrationStatus, NoteState, Status};
use palisade_config::OrderKind;
use palisade_config::job::JobProgress;
use palisade_config::order::SubjectKind;
use palisade_os::time::duration_ms;
use serde::{Deserialize, Serialize};

use crate::view::ClusterView;

/// A background job (such as a backup) that an order has triggered must start within this time.
const JOB_START_TIMEOUT: Duration = Duration::from_secs(60);
/// Orders that wait for a host to join get this multiple of the usual timeout, because servers boot slowly.
const BOOT_TIMEOUT_FACTOR: u32 = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum OrderOutcome {
    #[serde(rename = "open")]
    Pending,
    Done,
    Failed,
}

/// The progress of a migration, backup or restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct ByteProgress {
    pub(crate) done_bytes: u64,
    pub(crate) total_bytes: u64,
}

impl ByteProgress {
    pub(crate) fn from_job(progress: &JobProgress) -> Self {
        Self { done_bytes: progress.done_bytes, total_bytes: progress.total_bytes }
    }

    pub(crate) fn from_migration(migration: &MigrationStatus) -> Self {
        Self {
            done_bytes: migration.total_bytes.saturating_sub(migration.remaining_bytes),
            total_bytes: migration.total_bytes,
        }
    }
}

/// The state of the cluster at the time when an order was sent.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct OrderBaseline {
    /// For an order about a workload, the host that ran it. For an order about a host, the host's
    /// incarnation, which changes when the host reboots.
    #[serde(rename = "place")]
    host_or_incarnation: Option<String>,
    /// The revision of the note that the order changes. See [`affected_note`].
    #[serde(rename = "number")]
    note_revision: u64,
    /// For a move: whether a report since the order has shown that the workload left its original host.
    #[serde(rename = "has_left")]
    has_left_source: bool,
    /// How many journal records had arrived. Later records may be consequences of the order.
    #[serde(skip)]
    pub(super) record_count: u64,
}

/// One observation of an order's progress.
pub(super) struct OrderEffectReading {
    pub(super) progress: EffectProgress,
    pub(super) byte_progress: Option<ByteProgress>,
    /// The order has failed if it is still pending at this age. `None` while a job or migration is in
    /// progress, because those have their own timeouts.
    pub(super) timeout: Option<Duration>,
}

impl OrderEffectReading {
    pub(super) fn new(progress: EffectProgress) -> Self {
        Self { progress, byte_progress: None, timeout: Some(EFFECT_TIMEOUT) }
    }

    pub(super) fn in_progress(description: String, byte_progress: Option<ByteProgress>) -> Self {
        Self {
            progress: EffectProgress::Pending(description),
            byte_progress: byte_progress.filter(|byte_progress| byte_progress.total_bytes > 0),
            timeout: None,
        }
    }

    /// Interprets the last run of the job that an order has triggered.
    pub(super) fn from_job_run(run: LastRun, order_age: Duration) -> Self {
        let has_started_since_order = run.started_ago_ms.is_some_and(|ms| ms <= duration_ms(order_age));
        if !has_started_since_order {
            return Self {
                timeout: Some(JOB_START_TIMEOUT),
                ..Self::new(EffectProgress::Pending("waiting for the job to start".to_owned()))
            };
        }
        let Some(outcome) = run.outcome else {
            let progress = run.progress.unwrap_or_default();
            let byte_progress = ByteProgress::from_job(&progress);
            return Self::in_progress(progress.step, Some(byte_progress));
        };
        Self::new(match (outcome.failure, outcome.warning) {
            (Some(failure), _) => EffectProgress::Failed(failure),
            (None, Some(warning)) => EffectProgress::Done(format!("{}. Warning: {warning}", outcome.result)),
            (None, None) => EffectProgress::Done(outcome.result),
        })
    }
}

/// Returns the header of the note that the order changes, and a revision number that increases with the
/// change. For a drill, the revision is the drill's number, because each drill creates a new note. Otherwise
/// it is the note's version.
fn affected_note<'a>(order: &UnresolvedOrder, status: &'a Status) -> Option<(&'a NoteHead, u64)> {
    if order.kind.is_drill() {
        let note = status.newest_drill()?;
        return Some((note, note.drill_number()?.into()));
    }
    let note = if order.kind.subject_kind() == SubjectKind::Plan {
        status.notes.iter().find(|note| note.plan_name() == Some(&order.subject))?
    } else {
        status.notes.iter().find(|note| note.name == NOTICES_NOTE)?
    };
    Some((note, note.version))
}

impl OrderBaseline {
    pub(super) fn capture(order: &UnresolvedOrder, view: &ClusterView<'_>) -> Self {
        let Some(status) = view.deciding_report.map(|report| report.status()) else { return Self::default() };
        let host_or_incarnation = if order.kind.subject_kind() == SubjectKind::Host {
            AcceptedFenceOrder::incarnation_of(status, &order.subject)
        } else {
            status
                .workload_named(&order.subject)
                .and_then(|workload| workload.running_host())
                .map(str::to_owned)
        };
        Self {
            host_or_incarnation,
            note_revision: affected_note(order, status).map_or(0, |(_, revision)| revision),
            has_left_source: false,
            record_count: view.cluster.records.arrival_count(),
        }
    }

    /// Compares the current reports with this baseline. Returns `None` if the report that determines the
    /// cluster's state is stale or older than the order.
    pub(super) fn read_effect(
        &mut self,
        order: &UnresolvedOrder,
        order_age: Duration,
        view: &ClusterView<'_>,
    ) -> Option<OrderEffectReading> {
        let status_since_order = |host: &str| {
            Some(view.fresh_report(host).filter(|report| report.age(view.now) < order_age)?.status())
        };
        let mut status = status_since_order(&view.deciding_report?.host)?;
        let Some(mut effect) = OrderEffect::from_order(order, self.host_or_incarnation.clone()) else {
            return Some(self.read_note_effect(order, status, view));
        };

        // Prefer the report of the host that does the work: only the source of a migration knows its
        // progress, and only the host that handles a fence order knows how the fence is going.
        status = effect.migration_source(status).and_then(status_since_order).unwrap_or(status);
        effect.set_age(order_age);
        if let Some(fence_order) = effect.fence_order() {
            let mut statuses = status.hosts.iter().filter_map(|host| status_since_order(&host.name));
            status = statuses.find(|candidate| fence_order.is_handled_by(candidate)).unwrap_or(status);
        }

        if let Some((workload, migration)) = effect.migrations(status).first() {
            let description = format!("{workload} is migrating to {}", migration.target_host);
            return Some(OrderEffectReading::in_progress(
                description,
                Some(ByteProgress::from_migration(migration)),
            ));
        }

        // `effect` is rebuilt for every reading, so the baseline has to remember that the workload has left
        // its original host.
        if let OrderEffect::Moved { has_left_source, .. } = &mut effect {
            *has_left_source = self.has_left_source;
        }
        let mut progress = effect.overall_progress(status, |host| status_since_order(host).cloned());
        if let EffectProgress::Done(description) = &mut progress {
            let warnings = effect.kill_warnings(status, order_age, |host| status_since_order(host).cloned());
            *description =
                description.lines().map(str::to_owned).chain(warnings).collect::<Vec<_>>().join("; ");
        }
        self.has_left_source = matches!(effect, OrderEffect::Moved { has_left_source: true, .. });

        if matches!(progress, EffectProgress::Pending(_)) {
            let mut member_statuses = status.view.iter().filter_map(|host| status_since_order(host));
            if let Some(alarm) = member_statuses.find_map(|member| effect.start_failure(member)) {
                progress = EffectProgress::Stuck(alarm.to_owned());
            }
        }

        let waits_for_boot = matches!(effect, OrderEffect::Member(_) | OrderEffect::Returned(_));
        let timeout = if waits_for_boot { EFFECT_TIMEOUT * BOOT_TIMEOUT_FACTOR } else { EFFECT_TIMEOUT };
        Some(OrderEffectReading { timeout: Some(timeout), ..OrderEffectReading::new(progress) })
    }

    /// Reads the effect of an order about a drill, a plan or notifications.
    fn read_note_effect(
        &self,
        order: &UnresolvedOrder,
        status: &Status,
        view: &ClusterView<'_>,
    ) -> OrderEffectReading {
        let kind = order.kind;
        let note = match affected_note(order, status) {
            // Stopping a drill does not create a new one, so the revision stays the same.
            Some((note, revision)) if revision > self.note_revision || kind == OrderKind::DrillStop => note,
            Some(_) | None => {
                return OrderEffectReading::new(EffectProgress::Pending(
                    "waiting for the cluster to record the action".to_owned(),
                ));
            }
        };
        if kind.is_drill() || kind.subject_kind() == SubjectKind::Plan {
            return read_drill_or_plan_effect(order, note, view);
        }

        let has_taken_effect = if kind == OrderKind::Acknowledge {
            note.state != NoteState::Waiting
        } else if kind == OrderKind::Mute {
            note.state == NoteState::Muted
        } else {
            note.state != NoteState::Muted
        };
        let summary = note.summary.clone();
        OrderEffectReading::new(if has_taken_effect {
            EffectProgress::Done(summary)
        } else {
            EffectProgress::Pending(summary)
        })
    }
}

fn read_drill_or_plan_effect(
    order: &UnresolvedOrder,
    note: &NoteHead,
    view: &ClusterView<'_>,
) -> OrderEffectReading {
    // The details of a run are fetched separately, and are ignored until they match the note's header.
    let run = view.cluster.notes.plan_runs.get(&order.subject).filter(|run| run.summary() == note.summary);
    let description = run.map_or_else(|| note.summary.clone(), |run| run.describe_state());
    match drill_or_plan_outcome(order.kind, note, run.map(|run| &run.state)) {
        OrderOutcome::Pending => OrderEffectReading::in_progress(description, None),
        OrderOutcome::Done => OrderEffectReading::new(EffectProgress::Done(description)),
        OrderOutcome::Failed => OrderEffectReading::new(EffectProgress::Failed(description)),
    }
}

fn drill_or_plan_outcome(kind: OrderKind, note: &NoteHead, run_state: Option<&PlanRunState>) -> OrderOutcome {
    if note.runs_on.is_some() {
        return OrderOutcome::Pending;
    }
    if matches!(kind, OrderKind::DrillStop | OrderKind::PlanStop) {
        return OrderOutcome::Done;
    }
    match (&note.state, run_state) {
        (NoteState::Passed | NoteState::Done, _) => OrderOutcome::Done,
        (NoteState::Undone, _) if kind == OrderKind::PlanUndo => OrderOutcome::Done,
        (NoteState::Waiting, Some(PlanRunState::Halted(_))) => OrderOutcome::Failed,
        // An order that answers one of the plan's questions is done once the plan asks the next question.
        (NoteState::Waiting, Some(_)) if kind != OrderKind::PlanRun => OrderOutcome::Done,
        (NoteState::Waiting, _) => OrderOutcome::Pending,
        _ => OrderOutcome::Failed,
    }
}
