//! The orders and questions that the agent passes on to `palisade-jobs` on this host. The agent checks who gives an order, and records it.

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

/// Less than a connection of the local API lasts.
const TIMEOUT: Duration = Duration::from_secs(9);
/// The longest answer that is read (SAFE-12).
const ANSWER_MAX: u64 = 1 << 20;

/// Has the order carried out, and records it. `statement` is the text of a signed order.
pub(crate) async fn execute_order(
    wanted: UnresolvedOrder,
    by: String,
    statement: Option<String>,
    requests: &mpsc::Sender<ApiRequest>,
) -> OrderResponse {
    let UnresolvedOrder { kind: verb, subject: name, reason, .. } = &wanted;
    let asked = format!("{} ({reason})", wanted.describe());
    let named = |names| (verb.subject_kind() == names).then(|| name.clone());
    let about = AlarmSubject {
        host: named(SubjectKind::Host),
        workload: named(SubjectKind::Workload),
        ..AlarmSubject::default()
    };
    let order = Some(*verb);
    let request = match (wanted.restore_point.clone(), wanted.question) {
        (point, Some(question)) => JobsRequest::Answer(for_jobs(wanted, by.clone()), point, question),
        (Some(point), None) => JobsRequest::OrderWithRestorePoint(for_jobs(wanted, by.clone()), point),
        (None, None) => JobsRequest::Order(for_jobs(wanted, by.clone())),
    };
    let outcome: OrderResponse = ask(&request).await.unwrap_or_else(OrderResponse::refused);
    let (told, refused) = match &outcome {
        OrderResponse::Accepted { message } => (message.clone(), None),
        OrderResponse::Refused { .. } | OrderResponse::UnknownHost { .. } => {
            (format!("refused: {}", outcome.clone().message()), Some(RefusalCode::NotValid))
        }
    };
    let record = record::Operator {
        ordered_by: by,
        order_description: asked,
        outcome: told,
        statement,
        order,
        refusal: refused,
        subject: about,
    };
    // The run loop has ended if this fails.
    drop(requests.send(ApiRequest::RecordEvent(Box::new(record.into()))).await);
    outcome
}

/// What the order would do, or why it would be refused.
pub(super) async fn preview_order(wanted: UnresolvedOrder) -> ProtectionLossesResponse {
    ask(&JobsRequest::Preview(for_jobs(wanted, String::new())))
        .await
        .unwrap_or_else(|why| ProtectionLossesResponse { losses: vec![why] })
}

/// What this host lacks for a plan.
pub(super) async fn missing_requirements(plan: &str) -> MissingRequirements {
    ask(&JobsRequest::MissingRequirements(plan.to_owned()))
        .await
        .unwrap_or_else(|why| MissingRequirements { missing: vec![why] })
}

/// The backups that this host is making. Their locks tell, because a backup goes on while `palisade-jobs` is stopped.
pub(super) fn running_backups() -> Result<RunningBackups, String> {
    let jobs = palisade_client::jobs::running_backup_jobs();
    jobs.map(|jobs| RunningBackups { jobs })
        .map_err(|error| format!("the locks of the jobs cannot be read: {error}"))
}

/// A step of `palisade push`. The agent's unit cannot change the configuration, and `palisade-jobs` decides whether another host may.
pub(super) async fn handle_push(body: &[u8], by: &ApiCaller) -> PushAnswer {
    // SAFE-6: the message of the error might quote a secret.
    let Ok(request) = serde_json::from_slice::<PushRequest>(body) else {
        return PushAnswer::Failed("the request is not a step of `palisade push`".to_owned());
    };
    if let PushTask::Begin(words) = &request.task {
        tracing::info!("{by} asks for a step of a push: {:?}", words.get(..2).unwrap_or(words));
    }
    ask(&JobsRequest::Push(request)).await.unwrap_or_else(PushAnswer::Failed)
}

/// Wakes `palisade-jobs`, which also looks by itself every few seconds.
pub(super) async fn wake_jobs() {
    drop(timeout(TIMEOUT, send(&JobsRequest::NoteChanged)).await);
}

fn for_jobs(
    UnresolvedOrder { kind: verb, subject: name, reason, duration_ms: length_ms, .. }: UnresolvedOrder,
    by: String,
) -> JobsOrder {
    JobsOrder { kind: verb, subject: name, reason, ordered_by: by, duration_ms: length_ms }
}

async fn send(request: &JobsRequest) -> io::Result<UnixStream> {
    let mut stream = UnixStream::connect(JOBS_SOCKET).await?;
    stream.write_all(&serde_json::to_vec(request)?).await?;
    stream.shutdown().await?;
    Ok(stream)
}

async fn ask<T: DeserializeOwned>(request: &JobsRequest) -> Result<T, String> {
    answer(request).await.map_err(|error| {
        if is_stopped(&error) {
            return "palisade-jobs is not running. Run `systemctl start palisade-jobs`".to_owned();
        }
        format!("palisade-jobs did not answer ({error}), and may still carry the command out. See `journalctl -u palisade-jobs`")
    })
}

async fn answer<T: DeserializeOwned>(request: &JobsRequest) -> io::Result<T> {
    Ok(serde_json::from_slice(&timeout(TIMEOUT, exchange(request)).await??)?)
}

fn is_stopped(error: &io::Error) -> bool {
    [io::ErrorKind::NotFound, io::ErrorKind::ConnectionRefused].contains(&error.kind())
}

async fn exchange(request: &JobsRequest) -> io::Result<Vec<u8>> {
    let mut answer = Vec::new();
    send(request).await?.take(ANSWER_MAX).read_to_end(&mut answer).await?;
    Ok(answer)
}
