//! The routes of the local API: who may use each, and the format of the answers.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::{Body, Bytes};
use hyper::{Method, Request, Response, StatusCode, header};
use palisade_client::verdict::Verdict;
use palisade_client::{LOSSES, Losses, OrderBody};
use palisade_core::config::Verb;
use palisade_core::status::Status;
use palisade_proto::Time;
use serde::{Deserialize, Serialize};
use tokio::sync::{Semaphore, mpsc, oneshot};

use super::peers::Peers;
use super::{ApiRequest, Caller, Order, Outcome, Stated, forward, metrics, operators, why};
use crate::counters::Counters;
use crate::health::Health;
use crate::identity::boottime_ms;
use crate::incident::story::Story;
use crate::order::{ANSWER_TIMEOUT, Wanted, is_name, one_line};
use crate::run::RUN_DIR;
use crate::workload::address;

/// The longest body of a request (SAFE-12).
const BODY_MAX: usize = 4096;

/// For reading the configuration with all that it names; shorter than the command line waits.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(10);
/// For a short read. A request that waits for longer holds a connection that others need.
const READ_TIMEOUT: Duration = Duration::from_secs(1);
/// Stories read from the disk at once: one that hangs must not take the threads that reloads and the look-up of a broker need.
const STORIES: usize = 1;
/// The same for short reads: the end of the journal for the pages of all hosts, and the tokens.
const SHORT_READS: usize = 1;

/// The routes that monitoring may read over TCP.
const MONITORING: [&str; 5] = ["/healthz", "/ready", "/metrics", "/metrics/capacity", "/metrics/global"];
/// Followed by a name, it tells a load balancer whether this host runs the workload. Monitoring may read it too.
const WORKLOAD: &str = "/workload/";
/// The routes that another host may read. Beside these, it may pass on orders.
const BETWEEN_HOSTS: [&str; 3] = ["/v1/status", "/v1/why", "/v1/records"];
/// No user's number.
const NOBODY: u32 = u32::MAX;

/// The data that every connection uses.
pub(crate) struct Shared {
    /// The counters of this process, for `/metrics`.
    pub(super) counters: Arc<Counters>,
    /// The results of this host's probes.
    pub(super) health: Health,
    pub(super) requests: mpsc::Sender<ApiRequest>,
    pub(super) journal: PathBuf,
    /// The other hosts, which answer what this host cannot.
    pub(super) peers: Peers,
    stories: Arc<Semaphore>,
    short_reads: Arc<Semaphore>,
}

impl Shared {
    pub(crate) fn new(
        counters: Arc<Counters>,
        health: Health,
        requests: mpsc::Sender<ApiRequest>,
        journal: PathBuf,
    ) -> Self {
        let [stories, short_reads] = [STORIES, SHORT_READS].map(|places| Arc::new(Semaphore::new(places)));
        Self { counters, health, requests, journal, peers: Peers::default(), stories, short_reads }
    }

    /// A short read of a disk, in a thread that may hang.
    pub(super) async fn read_disk<T: Send + 'static>(
        &self,
        read: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Refusal> {
        let hangs =
            || Refusal(StatusCode::SERVICE_UNAVAILABLE, "a disk of this host does not answer".to_owned());
        let done = async {
            let place = Arc::clone(&self.short_reads).acquire_owned().await.ok()?;
            tokio::task::spawn_blocking(move || (read(), place).0).await.ok()
        };
        tokio::time::timeout(READ_TIMEOUT, done).await.ok().flatten().ok_or_else(hangs)
    }
}

/// A request that gets no answer of its own.
#[derive(Debug)]
pub(super) struct Refusal(pub(super) StatusCode, pub(super) String);

type AnyBody = UnsyncBoxBody<Bytes, io::Error>;
pub(super) type Reply = Response<Full<Bytes>>;

/// The body of every refusal.
#[derive(Serialize, Deserialize)]
pub(super) struct ErrorBody {
    pub(super) error: String,
}

/// The body of `/v1/status`.
#[derive(Serialize)]
struct Judged {
    verdict: Verdict,
    #[serde(flatten)]
    status: Status,
}

/// Answers one request.
pub(super) async fn respond<B>(request: Request<B>, caller: Caller, shared: &Shared) -> Reply
where
    B: Body<Data = Bytes, Error: Into<Box<dyn std::error::Error + Send + Sync>>> + Send + 'static,
{
    // One type for the bodies of all callers: the agent is locked in memory, with each copy of the code that follows.
    let request = request.map(|body| body.map_err(io::Error::other).boxed_unsync());
    match answer(request, caller, shared).await {
        Ok(reply) => reply,
        Err(Refusal(status, error)) => json(status, &ErrorBody { error }),
    }
}

async fn answer(request: Request<AnyBody>, caller: Caller, shared: &Shared) -> Result<Reply, Refusal> {
    let path = request.uri().path().to_owned();
    let (ordered, asks_losses) =
        path.strip_suffix(LOSSES).map_or((path.as_str(), false), |ordered| (ordered, true));
    let verb = Verb::ALL.iter().copied().find(|verb| verb.path == ordered);
    let allowed = match path.as_str() {
        path if BETWEEN_HOSTS.contains(&path) || is_for_monitoring(path) => Method::GET,
        "/v1/reload" => Method::POST,
        _ if verb.is_some() => Method::POST,
        _ => return Err(Refusal(StatusCode::NOT_FOUND, format!("the agent's API has no path {path}"))),
    };
    if request.method() != allowed {
        let what = format!("{path} accepts only {allowed}");
        return Err(Refusal(StatusCode::METHOD_NOT_ALLOWED, what));
    }
    if caller.from.is_some() && verb.is_none() && !BETWEEN_HOSTS.contains(&path.as_str()) {
        let what = format!("{path} is only on the host's own socket");
        return Err(Refusal(StatusCode::FORBIDDEN, what));
    }
    if let Some(verb) = verb {
        return order(request, verb, asks_losses, caller, shared).await;
    }
    let query = Query::parse(request.uri().query());
    if let Ok(Query { at: Some(host), .. }) = &query
        && BETWEEN_HOSTS.contains(&path.as_str())
        && caller.from.is_none()
        && !shared.peers.is_me(host)
    {
        return forward::read(host, request.uri().to_string(), caller, shared).await;
    }
    if let Some(name) = path.strip_prefix(WORKLOAD) {
        return runs_here(name, &status(shared).await?);
    }
    match path.as_str() {
        "/v1/why" => read_why(query?, shared).await,
        "/v1/records" => read_records(query?, shared).await,
        "/v1/reload" => reload(request, caller, shared).await,
        "/healthz" => status(shared).await.map(|_| text("ok\n")),
        "/ready" => status(shared).await.map(|status| ready(&status)),
        "/metrics" => status(shared).await.map(|status| {
            text(&(metrics::prometheus(&status, &shared.health) + &shared.counters.prometheus()))
        }),
        "/metrics/capacity" => Ok(json(StatusCode::OK, &metrics::Capacity::of(&shared.health))),
        "/metrics/global" => status(shared)
            .await
            .map(|status| json(StatusCode::OK, &metrics::Global::of(&status, &shared.counters))),
        _ => status(shared).await.map(|mut status| {
            address::describe(&mut status, Path::new(RUN_DIR));
            json(StatusCode::OK, &Judged { verdict: Verdict::of(&status), status })
        }),
    }
}

/// Answers one request of monitoring, over TCP, where nobody says who asks: what is for reading, and nothing else.
pub(super) async fn respond_to_monitoring<B>(request: Request<B>, shared: &Shared) -> Reply
where
    B: Body<Data = Bytes, Error: Into<Box<dyn std::error::Error + Send + Sync>>> + Send + 'static,
{
    // SAFE-7: whatever becomes of the other paths, no order comes this way.
    if !is_for_monitoring(request.uri().path()) {
        let error = "this address serves only monitoring, and has no such path. Other paths are on the agent's local socket".to_owned();
        return json(StatusCode::NOT_FOUND, &ErrorBody { error });
    }
    respond(request, Caller::local(NOBODY, None), shared).await
}

fn is_for_monitoring(path: &str) -> bool {
    MONITORING.contains(&path) || path.starts_with(WORKLOAD)
}

/// 200 if this host runs the workload and it has not stopped answering its check, else 503.
fn runs_here(name: &str, status: &Status) -> Result<Reply, Refusal> {
    let workload = status.workloads.iter().find(|workload| workload.name == name);
    let workload = workload
        .ok_or_else(|| Refusal(StatusCode::NOT_FOUND, "there is no workload of this name".to_owned()))?;
    let is_silent =
        workload.check.as_ref().is_some_and(|check| ["waiting", "hangs"].contains(&check.state.as_str()));
    let (code, state) = match workload.here.as_str() {
        "running" if is_silent => (StatusCode::SERVICE_UNAVAILABLE, "does not answer"),
        "running" => (StatusCode::OK, "running"),
        other => (StatusCode::SERVICE_UNAVAILABLE, other),
    };
    Ok(reply(code, "text/plain", format!("{state}\n").into_bytes()))
}

async fn status(shared: &Shared) -> Result<Status, Refusal> {
    let (reply, answer) = oneshot::channel();
    ask(shared, ApiRequest::Status { reply }, answer).await
}

/// Ready is who may act and is counted; the reasons against it are the body.
fn ready(status: &Status) -> Reply {
    let mut reasons = Vec::new();
    if !status.admitted {
        reasons.push("this host is not a member of the cluster");
    }
    if !status.quorate {
        reasons.push("this host has no quorum");
    }
    if !status.journal.ok {
        reasons.push("the journal cannot be written");
    }
    if reasons.is_empty() {
        return text("ready\n");
    }
    let mut reply = text(&format!("{}\n", reasons.join("\n")));
    *reply.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
    reply
}

/// The query of a request that reads.
#[derive(Default)]
struct Query {
    /// The host whose answer is wanted.
    at: Option<String>,
    /// The host that the records are about.
    host: Option<String>,
    /// The number of the record before which the records end.
    before: Option<u64>,
    /// The number of the record with which the records begin.
    from: u64,
}

impl Query {
    fn parse(query: Option<&str>) -> Result<Self, Refusal> {
        let mut parsed = Self::default();
        for part in query.unwrap_or_default().split('&').filter(|part| !part.is_empty()) {
            // A name needs no escape, so an escape is no name.
            match part.split_once('=') {
                Some(("at", name)) if is_name(name) => parsed.at = Some(name.to_owned()),
                Some(("host", name)) if is_name(name) => parsed.host = Some(name.to_owned()),
                Some(("before", number)) if let Ok(number) = number.parse() => parsed.before = Some(number),
                Some(("from", number)) if let Ok(number) = number.parse() => parsed.from = number,
                Some(_) | None => {
                    let what =
                        "a query may have only the parts host=NAME, at=HOST, before=NUMBER and from=NUMBER";
                    return Err(Refusal(StatusCode::BAD_REQUEST, what.to_owned()));
                }
            }
        }
        Ok(parsed)
    }
}

async fn read_why(query: Query, shared: &Shared) -> Result<Reply, Refusal> {
    let Query { host, before, .. } = query;
    let Ok(place) = Arc::clone(&shared.stories).try_acquire_owned() else {
        let what =
            "another request is reading the journal. Try again. If this persists, check the journal's disk";
        return Err(Refusal(StatusCode::SERVICE_UNAVAILABLE, what.to_owned()));
    };
    let journal = shared.journal.clone();
    let read = tokio::task::spawn_blocking(move || {
        let story = why::read(&journal, host.as_deref(), before, why::ENTRIES_MAX);
        // Here, since the thread hangs on when nobody waits any more.
        drop(place);
        story
    });
    match read.await {
        Ok(Ok(story)) => Ok(json(StatusCode::OK, &story)),
        Ok(Err(error)) => {
            Err(Refusal(StatusCode::INTERNAL_SERVER_ERROR, format!("the journal cannot be read: {error}")))
        }
        Err(_) => Err(Refusal(
            StatusCode::INTERNAL_SERVER_ERROR,
            "the journal could not be read completely".to_owned(),
        )),
    }
}

async fn read_records(query: Query, shared: &Shared) -> Result<Reply, Refusal> {
    let journal = shared.journal.clone();
    let entries = shared.read_disk(move || crate::journal::tail(&journal, query.from)).await?;
    let unreadable =
        |error| Refusal(StatusCode::SERVICE_UNAVAILABLE, format!("the journal cannot be read: {error}"));
    Ok(json(StatusCode::OK, &Story { entries: entries.map_err(unreadable)?, left_out: 0 }))
}

/// SAFE-7: the kernel says who asks; only root may order.
fn is_root(caller: &Caller) -> Result<(), Refusal> {
    if caller.uid == 0 {
        return Ok(());
    }
    Err(Refusal(StatusCode::FORBIDDEN, format!("only root may give orders, and you are {caller}")))
}

async fn body_of(request: Request<AnyBody>) -> Result<Bytes, Refusal> {
    let body = Limited::new(request.into_body(), BODY_MAX).collect().await.map_err(|error| {
        Refusal(
            StatusCode::PAYLOAD_TOO_LARGE,
            format!("the request's body cannot be read (at most {BODY_MAX} bytes): {error}"),
        )
    })?;
    Ok(body.to_bytes())
}

fn code(outcome: &Outcome) -> StatusCode {
    match outcome {
        Outcome::Accepted { .. } => StatusCode::ACCEPTED,
        Outcome::Refused { .. } => StatusCode::CONFLICT,
        Outcome::UnknownHost { .. } => StatusCode::NOT_FOUND,
    }
}

async fn order(
    request: Request<AnyBody>,
    verb: Verb,
    asks_losses: bool,
    by: Caller,
    shared: &Shared,
) -> Result<Reply, Refusal> {
    let path = request.uri().path().to_owned();
    let bad = |what: String| Refusal(StatusCode::BAD_REQUEST, what);
    let mut body = body_of(request).await.and_then(|bytes| {
        serde_json::from_slice::<OrderBody>(&bytes).map_err(|error| {
            bad(format!("the request's body is not valid. It must be {{\"host\": ..., \"reason\": ..., \"length_ms\": ...}}: {error}"))
        })
    });
    let tokens = body.as_mut().map(|body| std::mem::take(&mut body.tokens)).unwrap_or_default();
    let by = if tokens.is_empty() {
        by
    } else {
        operators::by_tokens(tokens, verb, !asks_losses, by, shared).await?
    };
    is_root(&by)?;
    let body = body?;
    // Without the tokens, which count only on this host.
    let bytes = serde_json::to_vec(&body).map_err(|error| bad(error.to_string()))?;
    let OrderBody { host: name, reason, to, length_ms, statement, signature, tokens: _ } = body;
    if verb != Verb::Confirm && (statement.is_some() || signature.is_some()) {
        return Err(bad("`statement` and `signature` are only allowed with /v1/confirm".to_owned()));
    }
    let wanted = Wanted { verb, name, to, length_ms, reason }.checked().map_err(bad)?;
    if by.from.is_none() {
        // One hop: an order of another host is carried out here or refused.
        let (reply, answer) = oneshot::channel();
        let request = ApiRequest::Taker { wanted: wanted.clone(), reply };
        if let Some(host) = ask(shared, request, answer).await? {
            return match asks_losses {
                true => Ok(forward::losses(&host, path, by, &bytes, shared).await),
                false => forward::order(&host, path, by, &bytes, shared).await,
            };
        }
    }
    if asks_losses {
        let (reply, answer) = oneshot::channel();
        let losses = ask(shared, ApiRequest::Losses { wanted, reply }, answer).await?;
        return Ok(json(StatusCode::OK, &Losses { losses }));
    }
    let (reply, answer) = oneshot::channel();
    let stated = statement.map(|text| Stated { text, signature });
    let given = by.from.as_ref().map_or_else(|| Time(boottime_ms()), |from| from.since);
    let order = ApiRequest::Order(Order { wanted, stated, by, given, reply });
    let outcome = ask(shared, order, answer).await?;
    Ok(json(code(&outcome), &outcome))
}

async fn reload(request: Request<AnyBody>, by: Caller, shared: &Shared) -> Result<Reply, Refusal> {
    /// An earlier release wanted no body, and took any.
    #[derive(Default, Deserialize)]
    struct ReloadBody {
        reason: Option<String>,
    }
    is_root(&by)?;
    let body = body_of(request).await?;
    let ReloadBody { reason } = serde_json::from_slice(&body).unwrap_or_default();
    let reason = reason.map(|reason| one_line(&reason)).transpose();
    let reason = reason.map_err(|what| Refusal(StatusCode::BAD_REQUEST, what))?;
    let reason = reason.map(|reason| format!("{by} ordered a reload of the configuration: {reason}"));
    let (reply, answer) = oneshot::channel();
    let outcome = ask_within(RELOAD_TIMEOUT, shared, ApiRequest::Reload { reason, reply }, answer).await?;
    Ok(json(code(&outcome), &outcome))
}

async fn ask<T>(shared: &Shared, request: ApiRequest, answer: oneshot::Receiver<T>) -> Result<T, Refusal> {
    ask_within(ANSWER_TIMEOUT, shared, request, answer).await
}

async fn ask_within<T>(
    limit: Duration,
    shared: &Shared,
    request: ApiRequest,
    answer: oneshot::Receiver<T>,
) -> Result<T, Refusal> {
    let unavailable = |what: &str| Refusal(StatusCode::SERVICE_UNAVAILABLE, what.to_owned());
    shared.requests.try_send(request).map_err(|error| match error {
        mpsc::error::TrySendError::Full(_) => unavailable("the agent is busy. Try again"),
        mpsc::error::TrySendError::Closed(_) => unavailable("the agent is stopping"),
    })?;
    match tokio::time::timeout(limit, answer).await {
        Ok(Ok(answer)) => Ok(answer),
        Ok(Err(_)) => Err(unavailable("the agent is stopping")),
        Err(_) => Err(unavailable(&format!("the agent did not answer within {} s", limit.as_secs()))),
    }
}

pub(super) fn json<T: Serialize>(status: StatusCode, value: &T) -> Reply {
    match serde_json::to_vec(value) {
        Ok(mut body) => {
            body.push(b'\n');
            reply(status, "application/json", body)
        }
        Err(error) => reply(StatusCode::INTERNAL_SERVER_ERROR, "text/plain", error.to_string().into_bytes()),
    }
}

/// The whole answer to a connection that is refused because there are too many.
pub(super) fn no_place() -> String {
    const BODY: &str = "{\"error\":\"the agent has too many open connections. Try again in a few seconds. `ss -xp` shows which processes hold them\"}\n";
    let head = "HTTP/1.1 503 Service Unavailable\r\ncontent-type: application/json\r\nconnection: close";
    format!("{head}\r\ncontent-length: {}\r\n\r\n{BODY}", BODY.len())
}

fn text(body: &str) -> Reply {
    reply(StatusCode::OK, "text/plain; version=0.0.4", body.as_bytes().to_vec())
}

pub(super) fn reply(status: StatusCode, kind: &'static str, body: Vec<u8>) -> Reply {
    let mut reply = Response::new(Full::new(Bytes::from(body)));
    *reply.status_mut() = status;
    reply.headers_mut().insert(header::CONTENT_TYPE, header::HeaderValue::from_static(kind));
    reply
}
