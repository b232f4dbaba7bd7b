//! Follows each order until it is done or has failed, whether a visitor watches it or not.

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
/// An order has failed when nothing is under way for so long.
const STUCK: Duration = Duration::from_secs(5);
/// The last records of an order arrive within this time after its end, and the clocks of hosts differ by less.
const SLACK: Duration = Duration::from_secs(3);
/// The most records that are shown as the steps of an order.
const STEPS_MAX: usize = 40;

/// Never ends.
pub(crate) async fn track_orders(app: &App) {
    let mut stuck = BTreeMap::new();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let open: Vec<TrackedOrder> = lock(&app.orders)
            .iter_mut()
            .filter(|order| order.follow_up_records.is_none())
            .map(|order| order.clone())
            .collect();
        if open.is_empty() {
            app.pacer.await_demand().await;
            continue;
        }
        app.pacer.request_fast_polling();
        let was_stuck = std::mem::take(&mut stuck);
        for mut order in open {
            if let Some(ended) = order.ended_at {
                order.follow_up_records =
                    ended.elapsed().is_ok_and(|since| since > SLACK).then(|| follow_up_records(app, &order));
            } else if let Some(OrderEffectReading { progress, byte_progress: share, timeout: limit }) =
                read(app, &mut order).await
            {
                let is_late = limit.is_some_and(|limit| order.age() > limit);
                (order.outcome, order.effect_description) = match progress {
                    EffectProgress::Done(words) => (OrderOutcome::Done, words),
                    EffectProgress::Failed(words) => (OrderOutcome::Failed, words),
                    EffectProgress::Pending(words) | EffectProgress::Stuck(words) if is_late => {
                        let limit = format_duration(duration_ms(limit.unwrap_or_default()));
                        (
                            OrderOutcome::Failed,
                            format!("after {limit}, {words}. The action is not taken back"),
                        )
                    }
                    EffectProgress::Pending(words) => (OrderOutcome::Pending, words),
                    EffectProgress::Stuck(words) => {
                        let since: Instant = was_stuck.get(&order.id).copied().unwrap_or_else(Instant::now);
                        stuck.insert(order.id.clone(), since);
                        (
                            if since.elapsed() > STUCK {
                                OrderOutcome::Failed
                            } else {
                                OrderOutcome::Pending
                            },
                            words,
                        )
                    }
                };
                (order.byte_progress, order.ended_at) =
                    (share, (order.outcome != OrderOutcome::Pending).then(SystemTime::now));
            }
            let mut orders = lock(&app.orders);
            // An answer may have arrived meanwhile.
            if let Some(known) = orders.find(&order.id).ok().filter(|known| known.stage == order.stage) {
                let is_news = known.outcome != order.outcome || order.follow_up_records.is_some();
                *known = TrackedOrder { sent_at: known.sent_at, ..order };
                if is_news {
                    orders.save();
                }
            }
        }
    }
}

async fn read(app: &App, order: &mut TrackedOrder) -> Option<OrderEffectReading> {
    let (is_given, age) = ([OrderStage::Accepted, OrderStage::Unknown].contains(&order.stage), order.age());
    let unread = |why: String| OrderEffectReading::new(EffectProgress::Pending(why));
    if let (Some(task), ReportSource::Agent(socket), true) =
        (order.order.kind.backup_task(), &app.source, is_given)
    {
        let (request, host) =
            (routes::last_run(&task.job_name(&order.order.subject)), &order.order.target_host);
        let run = agent::send(socket, if host.is_empty() { request } else { request.for_host(host) }).await;
        return Some(run.map_or_else(
            |error| unread(error.to_string()),
            |run| OrderEffectReading::from_job_run(run, order.age()),
        ));
    }
    if is_given && let Some(reading) = read_restore(app, order).await {
        return Some(reading);
    }
    let clusters = lock(&app.clusters);
    let view = clusters.view(Some(&order.cluster), Instant::now()).ok();
    if let Some(view) = view.as_ref().filter(|_| order.stage == OrderStage::AwaitingApproval) {
        order.baseline = OrderBaseline::capture(&order.order, view);
    }
    is_given.then(|| {
        let reading = view.and_then(|view| order.baseline.read_effect(&order.order, age, &view));
        reading.unwrap_or_else(|| unread("no host has reported since the action".to_owned()))
    })
}

/// How far the restore of a plan is, while it runs.
async fn read_restore(app: &App, order: &TrackedOrder) -> Option<OrderEffectReading> {
    let ReportSource::Agent(socket) = &app.source else { return None };
    let run =
        lock(&app.clusters).by_name.get(&order.cluster)?.notes.plan_runs.get(&order.order.subject)?.clone();
    if order.order.restore_point.is_none() || run.state != PlanRunState::Running {
        return None;
    }
    let progress =
        agent::send(socket, routes::last_run(RESTORE_JOB).for_host(&run.host)).await.ok()?.progress?;
    let share = ByteProgress { done_bytes: progress.done_bytes, total_bytes: progress.total_bytes };
    Some(OrderEffectReading::in_progress(format!("{}: {}", run.describe_state(), progress.step), Some(share)))
}

/// The records of all hosts about the subject of an order, since it was given.
pub(crate) fn follow_up_records(app: &App, order: &TrackedOrder) -> Vec<OrderFollowUpRecord> {
    if order.follow_up_records.is_some() || order.stage == OrderStage::AwaitingApproval {
        return order.follow_up_records.clone().unwrap_or_default();
    }
    let texts = lock(&app.clusters)
        .by_name
        .get(&order.cluster)
        .map(|one| one.records.arrived_after(order.baseline.record_count));
    let (verb, name) = (order.order.kind, order.order.subject.as_str());
    let is_its_note = |note: &str| match verb.is_drill() {
        true => note.starts_with(NoteHead::DRILL_PREFIX),
        false => note.strip_prefix(NoteHead::PLAN_PREFIX) == Some(name),
    };
    let is_about = |event: &Event| {
        matches!(event, Event::Operator(record) if record.order == Some(verb))
            || matches!(event, Event::Job(job) if verb.is_for_jobs() && is_its_note(&job.note_name))
            || event.hosts().contains(&name)
            || event.workload().is_some_and(|workload| workload.name == name)
    };
    // After a restart, this server does not know which records had arrived before the order.
    let since = order.sent_at.checked_sub(SLACK).filter(|_| order.baseline.record_count == 0);
    let mut moments = texts.unwrap_or_default().parse();
    moments.retain(|moment| {
        moment.event().is_some_and(is_about) && humantime::parse_rfc3339(&moment.line.time).ok() >= since
    });
    // Every member records a step of a drill or a plan.
    moments.dedup_by(|next, first| {
        next.line.event == first.line.event && matches!(next.event(), Some(Event::Job(_)))
    });
    let step = |moment: TimedRecord| OrderFollowUpRecord {
        text: sentence(&moment),
        time: moment.line.time,
        host: moment.line.host,
    };
    moments.into_iter().take(STEPS_MAX).map(step).collect()
}

fn sentence(moment: &TimedRecord) -> String {
    match moment.event().and_then(Event::as_kind::<Dead>) {
        Some(Dead { victim, evidence, .. }) => format!("{} is out of the cluster: {evidence}", victim.host),
        None => moment.line.describe(),
    }
}
