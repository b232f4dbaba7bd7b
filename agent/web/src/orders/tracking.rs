//! Polls each order (an operator's command) until it has succeeded or failed, whether or not anyone is
//! watching, and collects the journal records that it caused.

use std::collections::BTreeMap;
use std::time::{Duration, Instant, SystemTime};

use palisade_client::notes::NoteHead;
use palisade_client::order_effect::EffectProgress;
use palisade_client::plans::PlanRunState;
use palisade_client::restore::RESTORE_JOB;
use palisade_client::{format_duration, routes};
use palisade_core::record::{Dead, Event};
use palisade_journal::incident::TimedRecord;
use palisade_os::sync::lock;
use palisade_os::time::duration_ms;

use super::result::OrderEffectReading;
use super::{ByteProgress, OrderBaseline, OrderFollowUpRecord, OrderOutcome, OrderStage, TrackedOrder};
use crate::App;
use crate::report_source::{ReportSource, agent};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// An order fails once it has been *stuck* for this long, which means that it has not taken effect and the
/// cluster is not working on it.
const STUCK_TIMEOUT: Duration = Duration::from_secs(5);
/// An upper bound for both the delay with which journal records arrive and the clock skew between hosts.
const RECORD_TIME_TOLERANCE: Duration = Duration::from_secs(3);
const MAX_FOLLOW_UP_RECORDS: usize = 40;

/// Tracks all orders in the store. Never returns.
pub(crate) async fn track_orders(app: &App) {
    let mut stuck_orders = StuckOrders::default();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        // Work on copies, because the store cannot stay locked while the agent is queried.
        let unfinished: Vec<TrackedOrder> = lock(&app.orders)
            .iter_mut()
            .filter(|tracked| tracked.follow_up_records.is_none())
            .map(|tracked| tracked.clone())
            .collect();
        if unfinished.is_empty() {
            app.pacer.await_demand().await;
            continue;
        }

        app.pacer.request_fast_polling();
        stuck_orders.begin_round();
        for mut tracked in unfinished {
            if let Some(ended_at) = tracked.ended_at {
                if ended_at.elapsed().is_ok_and(|elapsed| elapsed > RECORD_TIME_TOLERANCE) {
                    tracked.follow_up_records = Some(follow_up_records(app, &tracked));
                }
            } else if let Some(reading) = read_progress(app, &mut tracked).await {
                apply_reading(&mut tracked, reading, &mut stuck_orders);
            }
            write_back(app, tracked);
        }
    }
}

/// The time since which each stuck order has been stuck, by order id. An order is forgotten after a round of
/// polling in which it was not stuck.
#[derive(Default)]
struct StuckOrders {
    previous_round: BTreeMap<String, Instant>,
    current_round: BTreeMap<String, Instant>,
}

impl StuckOrders {
    fn begin_round(&mut self) {
        self.previous_round = std::mem::take(&mut self.current_round);
    }

    /// Records that an order is stuck, and returns for how long it has been.
    fn record(&mut self, id: &str) -> Duration {
        let since = self.previous_round.get(id).copied().unwrap_or_else(Instant::now);
        self.current_round.insert(id.to_owned(), since);
        since.elapsed()
    }
}

fn apply_reading(tracked: &mut TrackedOrder, reading: OrderEffectReading, stuck_orders: &mut StuckOrders) {
    let exceeded_timeout = reading.timeout.filter(|timeout| tracked.age() > *timeout);
    let (outcome, description) = match (reading.progress, exceeded_timeout) {
        (EffectProgress::Done(description), _) => (OrderOutcome::Done, description),
        (EffectProgress::Failed(description), _) => (OrderOutcome::Failed, description),
        (EffectProgress::Pending(description) | EffectProgress::Stuck(description), Some(timeout)) => {
            let timeout = format_duration(duration_ms(timeout));
            (
                OrderOutcome::Failed,
                format!("timed out after {timeout}: {description}. The action has not been rolled back"),
            )
        }
        (EffectProgress::Pending(description), None) => (OrderOutcome::Pending, description),
        (EffectProgress::Stuck(description), None) => {
            let stuck_for = stuck_orders.record(&tracked.id);
            let outcome =
                if stuck_for > STUCK_TIMEOUT { OrderOutcome::Failed } else { OrderOutcome::Pending };
            (outcome, description)
        }
    };
    tracked.outcome = outcome;
    tracked.effect_description = description;
    tracked.byte_progress = reading.byte_progress;
    if outcome != OrderOutcome::Pending {
        tracked.ended_at = Some(SystemTime::now());
    }
}

/// Replaces the stored order with its updated copy.
fn write_back(app: &App, updated: TrackedOrder) {
    let mut orders = lock(&app.orders);
    let Ok(stored) = orders.find(&updated.id) else { return };
    // A different stage means that the agent has answered since the copy was made. Discard the copy, so that
    // the answer is not overwritten.
    if stored.stage != updated.stage {
        return;
    }
    let should_save = stored.outcome != updated.outcome || updated.follow_up_records.is_some();
    *stored = TrackedOrder { sent_at: stored.sent_at, ..updated };
    if should_save {
        orders.save();
    }
}

/// Reads the progress of an order. Returns `None` if no agent can be carrying it out yet.
async fn read_progress(app: &App, tracked: &mut TrackedOrder) -> Option<OrderEffectReading> {
    if tracked.stage == OrderStage::AwaitingApproval {
        // The baseline has to describe the cluster at the time of the approval, so keep it up to date.
        if let Ok(view) = lock(&app.clusters).view(Some(&tracked.cluster), Instant::now()) {
            tracked.baseline = OrderBaseline::capture(&tracked.order, &view);
        }
    }
    if !matches!(tracked.stage, OrderStage::Accepted | OrderStage::Unknown) {
        return None;
    }

    let order_age = tracked.age();
    if let Some(reading) = read_backup_progress(app, tracked).await {
        return Some(reading);
    }
    if let Some(reading) = read_restore_progress(app, tracked).await {
        return Some(reading);
    }
    let clusters = lock(&app.clusters);
    let view = clusters.view(Some(&tracked.cluster), Instant::now()).ok();
    let reading = view.and_then(|view| tracked.baseline.read_effect(&tracked.order, order_age, &view));
    Some(reading.unwrap_or_else(|| {
        OrderEffectReading::new(EffectProgress::Pending(
            "no host has reported since the action was submitted".to_owned(),
        ))
    }))
}

/// Queries the progress of a backup or restore test. Returns `None` for other orders, and without a local
/// agent.
async fn read_backup_progress(app: &App, tracked: &TrackedOrder) -> Option<OrderEffectReading> {
    let ReportSource::Agent(socket) = &app.source else { return None };
    let order = &tracked.order;
    let mut request = routes::last_run(&order.kind.backup_task()?.job_name(&order.subject));
    if !order.target_host.is_empty() {
        request = request.for_host(&order.target_host);
    }
    Some(match agent::send(socket, request).await {
        Ok(run) => OrderEffectReading::from_job_run(run, tracked.age()),
        Err(error) => OrderEffectReading::new(EffectProgress::Pending(error.to_string())),
    })
}

/// Queries the progress of a restore. Returns `None` unless the order's plan is restoring data right now.
async fn read_restore_progress(app: &App, tracked: &TrackedOrder) -> Option<OrderEffectReading> {
    let ReportSource::Agent(socket) = &app.source else { return None };
    let run = lock(&app.clusters)
        .by_name
        .get(&tracked.cluster)?
        .notes
        .plan_runs
        .get(&tracked.order.subject)?
        .clone();
    if tracked.order.restore_point.is_none() || run.state != PlanRunState::Running {
        return None;
    }
    let progress =
        agent::send(socket, routes::last_run(RESTORE_JOB).for_host(&run.host)).await.ok()?.progress?;
    let description = format!("{}: {}", run.describe_state(), progress.step);
    Some(OrderEffectReading::in_progress(description, Some(ByteProgress::from_job(&progress))))
}

/// Returns the journal records of all hosts that followed the order and concern its subject.
pub(crate) fn follow_up_records(app: &App, tracked: &TrackedOrder) -> Vec<OrderFollowUpRecord> {
    if let Some(records) = &tracked.follow_up_records {
        return records.clone();
    }
    if tracked.stage == OrderStage::AwaitingApproval {
        return Vec::new();
    }

    let record_count = tracked.baseline.record_count;
    let raw_records = lock(&app.clusters)
        .by_name
        .get(&tracked.cluster)
        .map(|cluster| cluster.records.arrived_after(record_count));
    // `record_count` is not saved, so it is zero after a restart of this server. In that case, select the
    // records that follow the order by their timestamps.
    let earliest_time =
        if record_count == 0 { tracked.sent_at.checked_sub(RECORD_TIME_TOLERANCE) } else { None };
    let mut records = raw_records.unwrap_or_default().parse();
    records.retain(|record| {
        record.event().is_some_and(|event| concerns_order(event, tracked))
            && humantime::parse_rfc3339(&record.line.time).ok() >= earliest_time
    });
    // Every member records each step of a drill or plan, but one copy is enough.
    records.dedup_by(|record, previous| {
        record.line.event == previous.line.event && matches!(record.event(), Some(Event::Job(_)))
    });

    records
        .into_iter()
        .take(MAX_FOLLOW_UP_RECORDS)
        .map(|record| OrderFollowUpRecord {
            text: describe_record(&record),
            time: record.line.time,
            host: record.line.host,
        })
        .collect()
}

fn concerns_order(event: &Event, tracked: &TrackedOrder) -> bool {
    let kind = tracked.order.kind;
    let subject = tracked.order.subject.as_str();
    let is_ordered_job = |name: &str| {
        if kind.is_drill() {
            name.starts_with(NoteHead::DRILL_PREFIX)
        } else {
            name.strip_prefix(NoteHead::PLAN_PREFIX) == Some(subject)
        }
    };
    matches!(event, Event::Operator(record) if record.order == Some(kind))
        || matches!(event, Event::Job(job) if kind.is_for_jobs() && is_ordered_job(&job.note_name))
        || event.hosts().contains(&subject)
        || event.workload().is_some_and(|workload| workload.name == subject)
}

fn describe_record(record: &TimedRecord) -> String {
    match record.event().and_then(Event::as_kind::<Dead>) {
        Some(Dead { victim, evidence, .. }) => format!("{} is out of the cluster: {evidence}", victim.host),
        None => record.line.describe(),
    }
}
