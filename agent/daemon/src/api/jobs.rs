//! A client for `palisade-jobs`, the service on this host that runs backups, drills (rehearsed failures),
//! plans (runbooks) and notifications.
//!
//! Operators give all their commands, called *orders*, to the agent. The agent checks the caller's rights and
//! writes the audit log, and passes the orders that concern jobs on to that service. Each request is one JSON
//! document on a Unix socket.
//!
//! Tags such as SAFE-12 refer to the safety rules in `agent/ARCHITECTURE.md`.

use std::io;
use std::time::Duration;

use palisade_client::notes::{JOBS_SOCKET, JobsOrder, JobsRequest};
use palisade_client::order::UnresolvedOrder;
use palisade_client::push::{PushAnswer, PushRequest, PushTask};
use palisade_client::{MissingRequirements, ProtectionLossesResponse, RunningBackups};
use palisade_config::order::SubjectKind;
use palisade_core::record::{self, AlarmSubject, RefusalCode};
use serde::de::DeserializeOwned;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::{ApiCaller, ApiRequest, OrderResponse};

/// The timeout for a request to `palisade-jobs`. The local API closes its connections after 10 s, so this is
/// shorter to let the client receive the timeout error.
const TIMEOUT: Duration = Duration::from_secs(9);
/// SAFE-12: the size limit for an answer.
const MAX_ANSWER_BYTES: u64 = 1 << 20;

/// Has `palisade-jobs` execute the order, and records the outcome. If the operator has signed the order,
/// `signed_text` is the signed message, which is kept in the audit log.
pub(crate) async fn execute_order(
    order: UnresolvedOrder,
    ordered_by: String,
    signed_text: Option<String>,
    requests: &mpsc::Sender<ApiRequest>,
) -> OrderResponse {
    let kind = order.kind;
    let order_description = format!("{} ({})", order.describe(), order.reason);
    let mut subject = AlarmSubject::default();
    if kind.subject_kind() == SubjectKind::Host {
        subject.host = Some(order.subject.clone());
    } else if kind.subject_kind() == SubjectKind::Workload {
        subject.workload = Some(order.subject.clone());
    }
    let request = match (order.restore_point.clone(), order.question) {
        (restore_point, Some(question)) => {
            JobsRequest::Answer(to_jobs_order(order, ordered_by.clone()), restore_point, question)
        }
        (Some(restore_point), None) => {
            JobsRequest::OrderWithRestorePoint(to_jobs_order(order, ordered_by.clone()), restore_point)
        }
        (None, None) => JobsRequest::Order(to_jobs_order(order, ordered_by.clone())),
    };
    let outcome: OrderResponse = ask(&request).await.unwrap_or_else(OrderResponse::refused);
    let (outcome_text, refusal) = match &outcome {
        OrderResponse::Accepted { message } => (message.clone(), None),
        OrderResponse::Refused { .. } | OrderResponse::UnknownHost { .. } => {
            (format!("refused: {}", outcome.clone().message()), Some(RefusalCode::NotValid))
        }
    };
    let record = record::Operator {
        ordered_by,
        order_description,
        outcome: outcome_text,
        statement: signed_text,
        order: Some(kind),
        refusal,
        subject,
    };
    // This fails only if the agent is exiting.
    drop(requests.send(ApiRequest::RecordEvent(Box::new(record.into()))).await);
    outcome
}

/// Returns what the order would do, or why it would be refused.
pub(super) async fn preview_order(order: UnresolvedOrder) -> ProtectionLossesResponse {
    ask(&JobsRequest::Preview(to_jobs_order(order, String::new())))
        .await
        .unwrap_or_else(|error| ProtectionLossesResponse { losses: vec![error] })
}

/// Returns what this host lacks in order to run the named plan.
pub(super) async fn missing_requirements(plan: &str) -> MissingRequirements {
    ask(&JobsRequest::MissingRequirements(plan.to_owned()))
        .await
        .unwrap_or_else(|error| MissingRequirements { missing: vec![error] })
}

/// Returns the backups that are running on this host. This reads their lock files, because a backup continues
/// while `palisade-jobs` is stopped.
pub(super) fn running_backups() -> Result<RunningBackups, String> {
    let jobs = palisade_client::jobs::running_backup_jobs();
    jobs.map(|jobs| RunningBackups { jobs }).map_err(|error| format!("cannot read the job locks: {error}"))
}

/// Forwards one step of `palisade push`, which distributes a new configuration, to `palisade-jobs`. The agent
/// is sandboxed and cannot write the configuration file itself. `palisade-jobs` also decides whether the
/// sending host may change the configuration.
pub(super) async fn handle_push(body: &[u8], caller: &ApiCaller) -> PushAnswer {
    // SAFE-6: the parser's error is not returned, because it might quote a secret.
    let Ok(request) = serde_json::from_slice::<PushRequest>(body) else {
        return PushAnswer::Failed("the request is not a step of `palisade push`".to_owned());
    };
    if let PushTask::Begin(arguments) = &request.task {
        tracing::info!("{caller} requested a push step: {:?}", arguments.get(..2).unwrap_or(arguments));
    }
    ask(&JobsRequest::Push(request)).await.unwrap_or_else(PushAnswer::Failed)
}

/// Notifies `palisade-jobs` that one of its stored documents has changed. A failure is harmless, because the
/// service also polls every few seconds.
pub(super) async fn wake_jobs() {
    drop(timeout(TIMEOUT, send(&JobsRequest::NoteChanged)).await);
}

fn to_jobs_order(order: UnresolvedOrder, ordered_by: String) -> JobsOrder {
    let UnresolvedOrder { kind, subject, reason, duration_ms, .. } = order;
    JobsOrder { kind, subject, reason, ordered_by, duration_ms }
}

async fn send(request: &JobsRequest) -> io::Result<UnixStream> {
    let mut stream = UnixStream::connect(JOBS_SOCKET).await?;
    stream.write_all(&serde_json::to_vec(request)?).await?;
    stream.shutdown().await?;
    Ok(stream)
}

async fn ask<T: DeserializeOwned>(request: &JobsRequest) -> Result<T, String> {
    ask_with_timeout(request).await.map_err(|error| {
        if is_service_down(&error) {
            return "palisade-jobs is not running. Run `systemctl start palisade-jobs`".to_owned();
        }
        format!("palisade-jobs did not answer ({error}), and may still carry the command out. See `journalctl -u palisade-jobs`")
    })
}

async fn ask_with_timeout<T: DeserializeOwned>(request: &JobsRequest) -> io::Result<T> {
    let answer = timeout(TIMEOUT, exchange(request)).await??;
    Ok(serde_json::from_slice(&answer)?)
}

fn is_service_down(error: &io::Error) -> bool {
    [io::ErrorKind::NotFound, io::ErrorKind::ConnectionRefused].contains(&error.kind())
}

async fn exchange(request: &JobsRequest) -> io::Result<Vec<u8>> {
    let mut answer = Vec::new();
    send(request).await?.take(MAX_ANSWER_BYTES).read_to_end(&mut answer).await?;
    Ok(answer)
}
