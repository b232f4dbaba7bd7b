//! Whether an order has done what it says. Only a reading that is newer than the order counts.

use std::time::Duration;

use palisade_client::jobs::LastRun;
use palisade_client::notes::NoteHead;
use palisade_client::notices::NOTICES_NOTE;
use palisade_client::order::UnresolvedOrder;
use palisade_client::order_effect::{AcceptedFenceOrder, EFFECT_TIMEOUT, EffectProgress, OrderEffect};
use palisade_client::plans::PlanRunState;
use palisade_client::status::{NoteState, Status};
use palisade_config::OrderKind;
use palisade_config::order::SubjectKind;
use palisade_os::time::duration_ms;
use serde::{Deserialize, Serialize};

use crate::view::ClusterView;

/// A run that an order has started has begun by then.
const BEGIN_TIME: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum OrderOutcome {
    #[serde(rename = "open")]
    Pending,
    Done,
    Failed,
}

/// How far a migration or a backup is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct ByteProgress {
    pub(crate) done_bytes: u64,
    pub(crate) total_bytes: u64,
}

/// What the readings are compared with.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct OrderBaseline {
    /// The host that ran the workload, or the life of the host.
    place: Option<String>,
    /// The number of the newest drill, or the version of the note that the order changes.
    number: u64,
    /// Whether the workload was seen nowhere since.
    has_left: bool,
    /// How many records of the cluster had arrived.
    #[serde(skip)]
    pub(super) record_count: u64,
}

/// One look at an order.
pub(super) struct OrderEffectReading {
    pub(super) progress: EffectProgress,
    pub(super) byte_progress: Option<ByteProgress>,
    /// For how long after the order it may stay without its effect. `None`: the work goes on, and has limits of its own.
    pub(super) timeout: Option<Duration>,
}

impl OrderEffectReading {
    pub(super) fn new(progress: EffectProgress) -> Self {
        Self { progress, byte_progress: None, timeout: Some(EFFECT_TIMEOUT) }
    }

    pub(super) fn in_progress(words: String, share: Option<ByteProgress>) -> Self {
        Self {
            progress: EffectProgress::Pending(words),
            byte_progress: share.filter(|share| share.total_bytes > 0),
            timeout: None,
        }
    }

    /// Of an order that is so old, and has started a job.
    pub(super) fn from_job_run(
        LastRun { started_ago_ms: begun_ms, progress, outcome: end }: LastRun,
        age: Duration,
    ) -> Self {
        match (end, progress) {
            _ if begun_ms.is_none_or(|begun_ms| begun_ms > duration_ms(age)) => Self {
                timeout: Some(BEGIN_TIME),
                ..Self::new(EffectProgress::Pending("the run has not begun".to_owned()))
            },
            (Some(end), _) => Self::new(match (end.failure, end.warning) {
                (Some(why), _) => EffectProgress::Failed(why),
                (None, Some(warning)) => EffectProgress::Done(format!("{}. Warning: {warning}", end.result)),
                (None, None) => EffectProgress::Done(end.result),
            }),
            (None, progress) => {
                let progress = progress.unwrap_or_default();
                Self::in_progress(
                    progress.step,
                    Some(ByteProgress { done_bytes: progress.done_bytes, total_bytes: progress.total_bytes }),
                )
            }
        }
    }
}

/// The head of the note that an order for `palisade-jobs` changes, and its number.
fn note<'a>(wanted: &UnresolvedOrder, status: &'a Status) -> Option<(&'a NoteHead, u64)> {
    if wanted.kind.is_drill() {
        return status.newest_drill().and_then(|head| Some((head, head.drill_number()?.into())));
    }
    let is_meant = |head: &&NoteHead| match wanted.kind.subject_kind() == SubjectKind::Plan {
        true => head.plan_name() == Some(&wanted.subject),
        false => head.name == NOTICES_NOTE,
    };
    status.notes.iter().find(is_meant).map(|head| (head, head.version))
}

impl OrderBaseline {
    pub(super) fn capture(wanted: &UnresolvedOrder, view: &ClusterView<'_>) -> Self {
        let Some(status) = view.deciding_report.map(|report| report.status()) else { return Self::default() };
        let place = match wanted.kind.subject_kind() == SubjectKind::Host {
            true => AcceptedFenceOrder::incarnation_of(status, &wanted.subject),
            false => {
                status.workload_named(&wanted.subject).and_then(|one| one.running_host()).map(str::to_owned)
            }
        };
        Self {
            place,
            number: note(wanted, status).map_or(0, |(_, number)| number),
            has_left: false,
            record_count: view.cluster.records.arrival_count(),
        }
    }

    /// `None`: no report is newer than the order, which is so old.
    pub(super) fn read_effect(
        &mut self,
        wanted: &UnresolvedOrder,
        age: Duration,
        view: &ClusterView<'_>,
    ) -> Option<OrderEffectReading> {
        let newer =
            |host: &str| Some(view.fresh_report(host).filter(|report| report.age(view.now) < age)?.status());
        let status = newer(&view.deciding_report?.host)?;
        let Some(mut effect) = OrderEffect::from_order(wanted, self.place.clone()) else {
            return Some(self.of_note(wanted, status, view));
        };
        // Only its own host knows how the migration of a guest goes.
        let status = effect.migration_source(status).and_then(newer).unwrap_or(status);
        effect.set_age(age);
        let mut all = status.hosts.iter().filter_map(|host| newer(&host.name));
        let status =
            effect.fence_order().and_then(|order| all.find(|one| order.is_handled_by(one))).unwrap_or(status);
        if let Some((name, migration)) = effect.migrations(status).first() {
            let share = ByteProgress {
                done_bytes: migration.total_bytes.saturating_sub(migration.remaining_bytes),
                total_bytes: migration.total_bytes,
            };
            return Some(OrderEffectReading::in_progress(
                format!("{name} migrates to {}", migration.target_host),
                Some(share),
            ));
        }
        if let OrderEffect::Moved { has_left_source: left, .. } = &mut effect {
            *left = self.has_left;
        }
        let mut progress = match effect.overall_progress(status, |host| newer(host).cloned()) {
            EffectProgress::Done(lines) => {
                let kills = effect.kill_warnings(status, age, |host| newer(host).cloned());
                EffectProgress::Done(
                    lines.lines().map(str::to_owned).chain(kills).collect::<Vec<_>>().join("; "),
                )
            }
            other @ (EffectProgress::Failed(_) | EffectProgress::Pending(_) | EffectProgress::Stuck(_)) => {
                other
            }
        };
        self.has_left = matches!(effect, OrderEffect::Moved { has_left_source: true, .. });
        if let EffectProgress::Pending(_) = progress
            && let Some(alarm) = status
                .view
                .iter()
                .filter_map(|host| newer(host))
                .find_map(|there| effect.start_failure(there))
        {
            progress = EffectProgress::Stuck(alarm.to_owned());
        }
        // A server boots for minutes.
        let times = if matches!(effect, OrderEffect::Member(_) | OrderEffect::Returned(_)) { 3 } else { 1 };
        Some(OrderEffectReading {
            timeout: Some(EFFECT_TIMEOUT * times),
            ..OrderEffectReading::new(progress)
        })
    }

    fn of_note(
        &self,
        wanted: &UnresolvedOrder,
        status: &Status,
        view: &ClusterView<'_>,
    ) -> OrderEffectReading {
        let verb = wanted.kind;
        let Some((head, _)) =
            note(wanted, status).filter(|(_, number)| *number > self.number || verb == OrderKind::DrillStop)
        else {
            return OrderEffectReading::new(EffectProgress::Pending(
                "the cluster has not recorded the action yet".to_owned(),
            ));
        };
        let words = head.summary.clone();
        if verb.is_drill() || verb.subject_kind() == SubjectKind::Plan {
            let run =
                view.cluster.notes.plan_runs.get(&wanted.subject).filter(|run| run.summary() == head.summary);
            let words = run.map_or(words, |run| run.describe_state());
            let is_stop = matches!(verb, OrderKind::DrillStop | OrderKind::PlanStop);
            let is_done = match (&head.state, run.map(|run| &run.state)) {
                _ if head.runs_on.is_some() => None,
                _ if is_stop => Some(true),
                (NoteState::Passed | NoteState::Done, _) => Some(true),
                (NoteState::Undone, _) => Some(verb == OrderKind::PlanUndo),
                (NoteState::Waiting, Some(PlanRunState::Halted(_))) => Some(false),
                // An answer has done its part when the plan asks its next question.
                (NoteState::Waiting, Some(_)) => (verb != OrderKind::PlanRun).then_some(true),
                (NoteState::Waiting, None) => None,
                _ => Some(false),
            };
            return match is_done {
                None => OrderEffectReading::in_progress(words, None),
                Some(true) => OrderEffectReading::new(EffectProgress::Done(words)),
                Some(false) => OrderEffectReading::new(EffectProgress::Failed(words)),
            };
        }
        let is_there = match verb == OrderKind::Acknowledge {
            true => head.state != NoteState::Waiting,
            false => (head.state == NoteState::Muted) == (verb == OrderKind::Mute),
        };
        OrderEffectReading::new(if is_there {
            EffectProgress::Done(words)
        } else {
            EffectProgress::Pending(words)
        })
    }
}
