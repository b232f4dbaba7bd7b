//! The orders and questions that this host's agent passes on. The agent has checked who may give them, and records them.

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

/// The longest request (SAFE-12) is a piece of a push.
const REQUEST_MAX: u64 = palisade_client::push::REQUEST_BYTES_MAX as u64 + 1024;
/// The agent sends its request at once.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Answers the agent from now on. `news` wakes the scheduler. Only root can enter the socket's folder.
pub(crate) fn serve(news: SyncSender<()>) -> io::Result<()> {
    // The caller has the scheduler's lock, so the socket is that of an earlier process.
    drop(DatalessFile.remove(JOBS_SOCKET.as_ref()));
    let listener = UnixListener::bind(JOBS_SOCKET)?;
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let news = news.clone();
            // An order asks other hosts, whose orders may be asking this host. The agent's connections limit the number of threads.
            let spawned = std::thread::Builder::new().spawn(move || {
                if let Err(error) = answer(&stream, &news) {
                    eprintln!("palisade-jobs: a request of the agent was not answered: {error}");
                }
            });
            drop(spawned);
        }
    });
    Ok(())
}

fn answer(stream: &UnixStream, news: &SyncSender<()>) -> io::Result<()> {
    stream.set_read_timeout(Some(TIMEOUT))?;
    let mut request = Vec::new();
    stream.take(REQUEST_MAX).read_to_end(&mut request)?;
    let outcome = |done: Result<String, String>| {
        serde_json::to_vec(
            &done.map_or_else(OrderResponse::refused, |message| OrderResponse::Accepted { message }),
        )
    };
    let answer = match serde_json::from_slice(&request)? {
        JobsRequest::NoteChanged => {
            // If the channel is full, the scheduler is about to look.
            let _ = news.try_send(());
            return Ok(());
        }
        JobsRequest::Order(order) => outcome(carry_out(&order, None, None)),
        JobsRequest::OrderWithRestorePoint(order, point) => outcome(carry_out(&order, Some(&point), None)),
        JobsRequest::Answer(order, point, question) => {
            outcome(carry_out(&order, point.as_ref(), Some(question)))
        }
        JobsRequest::Preview(order) => serde_json::to_vec(&ProtectionLossesResponse {
            losses: preview(&order).unwrap_or_else(|why| vec![why]),
        }),
        JobsRequest::Push(request) => serde_json::to_vec(&crate::push::handle_request(request)),
        JobsRequest::MissingRequirements(name) => {
            let missing = match name.as_str() {
                "" => Ok(drill::fault::missing_requirements()),
                plan => {
                    load_config().and_then(|cluster| plan::preflight::missing_local_programs(&cluster, plan))
                }
            };
            serde_json::to_vec(&MissingRequirements { missing: missing.unwrap_or_else(|why| vec![why]) })
        }
    };
    io::Write::write_all(&mut &*stream, &answer?)
}

/// Starts a job of a backup. Its result is in its files.
fn begin(name: &str, backup: &str) -> Result<String, String> {
    let status = agent::status()?;
    let all = jobs(&load_config()?, &status);
    let job = all.iter().find(|job| job.name() == name);
    let job = job
        .ok_or_else(|| format!("there is no job {name}. Check the [[backup]] `{backup}` in cluster.toml"))?;
    match job.assignment(&status) {
        JobAssignment::NotAssigned(why) => {
            return Err(format!("{} does not run {name}, because {why}", status.host));
        }
        JobAssignment::Unknown => {
            return Err("the agent does not know yet what this host runs. Try again".to_owned());
        }
        JobAssignment::Assigned if JobFiles(name).is_running() => {
            return Err(format!("{name} is running already. Wait for its end"));
        }
        JobAssignment::Assigned => job.fetch_last_record(),
    }
    let started = JobFiles(name).request_run().and_then(|()| start(name, mpsc::channel().0));
    started.map_err(|error| format!("{name} cannot start: {error}"))?;
    Ok(format!("{name} begins on {}", status.host))
}

fn fault(order: &JobsOrder) -> Option<DrillFault> {
    let kind = DrillKind::ALL.into_iter().find(|kind| kind.order_kind() == order.kind)?;
    Some(DrillFault { kind, target: order.subject.clone() })
}

#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "the agent passes on only the commands that are for this program"
)]
fn carry_out(
    order: &JobsOrder,
    point: Option<&RestorePoint>,
    question: Option<QuestionId>,
) -> Result<String, String> {
    let JobsOrder { kind: verb, subject: name, reason, ordered_by: by, duration_ms: length_ms } = order;
    if let Some(fault) = fault(order) {
        return drill::order::begin(&load_config()?, fault, by, reason);
    }
    if let Some(task) = verb.backup_task() {
        return begin(&task.job_name(name), name);
    }
    let answer = |answer| plan::operator_answer::submit(name, answer, question, by);
    if let (OrderKind::PlanNext | OrderKind::PlanAgain, Some(point)) = (verb, point) {
        return answer(OperatorAnswer::Restore(point));
    }
    match verb {
        OrderKind::Acknowledge => notify::acknowledge(by),
        OrderKind::Mute => notify::mute(*length_ms, by, reason),
        OrderKind::Unmute => notify::mute(0, by, reason),
        OrderKind::DrillStop => drill::order::stop(by),
        OrderKind::PlanRun => plan::begin_run(&load_config()?, name, point, by, reason),
        OrderKind::PlanNext => answer(OperatorAnswer::ConfirmOrSkip),
        OrderKind::PlanAgain => answer(OperatorAnswer::RetryStep),
        OrderKind::PlanUndo => answer(OperatorAnswer::Undo),
        OrderKind::PlanStop => answer(OperatorAnswer::Stop),
        _ => Err(format!("palisade-jobs does not know the command `{}`", verb.name)),
    }
}

fn preview(order: &JobsOrder) -> Result<Vec<String>, String> {
    let Some(fault) = fault(order) else { return Ok(Vec::new()) };
    let outlook = drill::preflight::evaluate(&load_config()?, &fault)?;
    let refusals =
        outlook.refusal_reasons().into_iter().map(|why| format!("the drill would be refused: {why}"));
    Ok(refusals.chain(outlook.effects).collect())
}
