//! Serves the requests that this host's agent forwards to `palisade-jobs` over a Unix socket.
//!
//! Most are operators' orders about backups, drills, plans and notifications. The agent has already
//! authorised and recorded them.

use std::io::{self, Read};
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::mpsc::{self, SyncSender};
use std::time::Duration;

use palisade_client::drills::{DrillFault, DrillKind};
use palisade_client::jobs::JobFiles;
use palisade_client::notes::{JOBS_SOCKET, JobsOrder, JobsRequest};
use palisade_client::plans::QuestionId;
use palisade_client::{MissingRequirements, OrderResponse, ProtectionLossesResponse, RestorePoint};
use palisade_config::OrderKind;
use palisade_os::destroy::{DatalessFile, OwnershipCheck as _};

use crate::plan::operator_answer::OperatorAnswer;
use crate::start::start;
use crate::{JobAssignment, agent, drill, jobs, load_config, notify, plan};

/// SAFE-12: requests are bounded. The largest one is a chunk of a push.
const MAX_REQUEST_BYTES: u64 = palisade_client::push::REQUEST_BYTES_MAX as u64 + 1024;
/// The timeout is short, because the agent sends its request as soon as it has connected.
const READ_TIMEOUT: Duration = Duration::from_secs(5);

/// Starts a thread that serves the agent's requests. Only root can enter the socket's folder.
pub(crate) fn serve(wake_scheduler: SyncSender<()>) -> io::Result<()> {
    // The caller holds the scheduler's lock, so an existing socket belongs to an earlier process.
    drop(DatalessFile.remove(JOBS_SOCKET.as_ref()));
    let listener = UnixListener::bind(JOBS_SOCKET)?;
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let wake_scheduler = wake_scheduler.clone();
            // Each request needs its own thread: an order may query another host, whose orders may be
            // querying this one. The agent's connection limit bounds the number of threads.
            let spawned = std::thread::Builder::new().spawn(move || {
                if let Err(error) = handle_connection(&stream, &wake_scheduler) {
                    eprintln!("palisade-jobs: a request from the agent was not answered: {error}");
                }
            });
            drop(spawned);
        }
    });
    Ok(())
}

fn handle_connection(stream: &UnixStream, wake_scheduler: &SyncSender<()>) -> io::Result<()> {
    stream.set_read_timeout(Some(READ_TIMEOUT))?;
    let mut request = Vec::new();
    stream.take(MAX_REQUEST_BYTES).read_to_end(&mut request)?;

    let encode_order_result = |result: Result<String, String>| {
        let response = match result {
            Ok(message) => OrderResponse::Accepted { message },
            Err(reason) => OrderResponse::refused(reason),
        };
        serde_json::to_vec(&response)
    };
    let response = match serde_json::from_slice(&request)? {
        JobsRequest::NoteChanged => {
            // If the channel is full, the scheduler is about to wake anyway.
            let _ = wake_scheduler.try_send(());
            return Ok(());
        }
        JobsRequest::Order(order) => encode_order_result(execute_order(&order, None, None)),
        JobsRequest::OrderWithRestorePoint(order, restore_point) => {
            encode_order_result(execute_order(&order, Some(&restore_point), None))
        }
        JobsRequest::Answer(order, restore_point, question) => {
            encode_order_result(execute_order(&order, restore_point.as_ref(), Some(question)))
        }
        JobsRequest::Preview(order) => serde_json::to_vec(&ProtectionLossesResponse {
            losses: preview(&order).unwrap_or_else(|error| vec![error]),
        }),
        JobsRequest::Push(request) => serde_json::to_vec(&crate::push::handle_request(request)),
        JobsRequest::MissingRequirements(name) => {
            let missing = match name.as_str() {
                // A request without the name of a plan is about drills.
                "" => Ok(drill::fault::missing_requirements()),
                plan => {
                    load_config().and_then(|cluster| plan::preflight::missing_local_programs(&cluster, plan))
                }
            };
            serde_json::to_vec(&MissingRequirements { missing: missing.unwrap_or_else(|error| vec![error]) })
        }
    };
    io::Write::write_all(&mut &*stream, &response?)
}

/// Starts the job `name`, which belongs to `backup`, without waiting for its result.
fn start_backup_job(name: &str, backup: &str) -> Result<String, String> {
    let status = agent::status()?;
    let all_jobs = jobs(&load_config()?, &status);
    let job = all_jobs.iter().find(|job| job.name() == name);
    let job = job
        .ok_or_else(|| format!("there is no job {name}. Check the [[backup]] `{backup}` in cluster.toml"))?;
    match job.assignment(&status) {
        JobAssignment::NotAssigned(reason) => {
            return Err(format!("{} does not run {name}, because {reason}", status.host));
        }
        JobAssignment::Unknown => {
            return Err("the agent does not know yet what this host runs. Try again".to_owned());
        }
        JobAssignment::Assigned if JobFiles(name).is_running() => {
            return Err(format!("{name} is already running. Wait for it to finish"));
        }
        JobAssignment::Assigned => job.fetch_last_record(),
    }
    let started = JobFiles(name).request_run().and_then(|()| start(name, mpsc::channel().0));
    started.map_err(|error| format!("{name} cannot start: {error}"))?;
    Ok(format!("{name} is starting on {}", status.host))
}

/// Returns the fault that `order` asks for, if it is an order to start a drill.
fn drill_fault(order: &JobsOrder) -> Option<DrillFault> {
    let kind = DrillKind::ALL.into_iter().find(|kind| kind.order_kind() == order.kind)?;
    Some(DrillFault { kind, target: order.subject.clone() })
}

#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "the agent forwards only commands that are meant for this program"
)]
fn execute_order(
    order: &JobsOrder,
    restore_point: Option<&RestorePoint>,
    question: Option<QuestionId>,
) -> Result<String, String> {
    let JobsOrder { kind, subject: name, reason, ordered_by, duration_ms } = order;
    if let Some(fault) = drill_fault(order) {
        return drill::order::begin(&load_config()?, fault, ordered_by, reason);
    }
    if let Some(task) = kind.backup_task() {
        return start_backup_job(&task.job_name(name), name);
    }
    let submit = |answer| plan::operator_answer::submit(name, answer, question, ordered_by);
    if let (OrderKind::PlanNext | OrderKind::PlanAgain, Some(restore_point)) = (kind, restore_point) {
        return submit(OperatorAnswer::Restore(restore_point));
    }
    match kind {
        OrderKind::Acknowledge => notify::acknowledge(ordered_by),
        OrderKind::Mute => notify::mute(*duration_ms, ordered_by, reason),
        OrderKind::Unmute => notify::mute(0, ordered_by, reason),
        OrderKind::DrillStop => drill::order::stop(ordered_by),
        OrderKind::PlanRun => plan::begin_run(&load_config()?, name, restore_point, ordered_by, reason),
        OrderKind::PlanNext => submit(OperatorAnswer::ConfirmOrSkip),
        OrderKind::PlanAgain => submit(OperatorAnswer::RetryStep),
        OrderKind::PlanUndo => submit(OperatorAnswer::Undo),
        OrderKind::PlanStop => submit(OperatorAnswer::Stop),
        _ => Err(format!("palisade-jobs does not know the command `{}`", kind.name)),
    }
}

/// Describes what a drill would do, and why it would be refused. Other orders have no preview here.
fn preview(order: &JobsOrder) -> Result<Vec<String>, String> {
    let Some(fault) = drill_fault(order) else { return Ok(Vec::new()) };
    let preflight = drill::preflight::evaluate(&load_config()?, &fault)?;
    let refusals =
        preflight.refusal_reasons().into_iter().map(|reason| format!("the drill would be refused: {reason}"));
    Ok(refusals.chain(preflight.effects).collect())
}
