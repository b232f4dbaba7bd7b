//! The routes of the local API: who may use each, and the format of the answers.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::{Body, Bytes};
use hyper::{Method, Request, Response, StatusCode, header};
use palisade_client::health::ACCEPT_FINDING_PATH;
use palisade_client::inventory::{INVENTORY_PATH, Inventory, USAGE_PATH};
use palisade_client::jobs::JobFiles;
use palisade_client::notes::{NOTE_BYTES_MAX, NOTES_PATH};
use palisade_client::order::is_valid_name;
use palisade_client::order::waiting::{HELD_ORDERS_PATH, HeldOrderStore};
use palisade_client::plans::{PLANS_PATH, PrintablePlan};
use palisade_client::push::{self, PUSH_PATH};
use palisade_client::routes::{
    ConfirmOptions, HISTORY_PATH, JOURNAL_MARKS_PATH, LAST_RUN_PATH, RECENT_RECORDS_PATH, RECORDS_PATH,
    RELOAD_PATH, RUNNING_BACKUPS_PATH, STATUS_PATH, VERDICT_PATH,
};
use palisade_client::{
    CRASH_FORECASTS_PATH, FORECAST_PATH, MISSING_REQUIREMENTS_PATH, PROTECTION_LOSSES_SUFFIX,
    unprotected_guests,
};
use palisade_config::OrderKind;
use palisade_core::status::{CheckState, DepartureKind, LocalWorkloadState, Status};
use palisade_journal::NAMES_MAX;
use palisade_journal::incident::selection::JournalExcerpt;
use serde::{Deserialize, Serialize};
use tokio::sync::{Semaphore, mpsc, oneshot};

use super::peer_checks::{self, CONNECT_ROUTE};
use super::peers::PeerClient;
use super::workload_history::SharedWorkloadHistory;
use super::{
    ApiCaller, ApiRequest, MemberStatuses, findings, forecast, forward, host_story, jobs, metrics, notes,
    orders, waiting_orders,
};
use crate::counters::Counters;
use crate::fences::remote_reading::{self, POWER_ROUTE};
use crate::health::SharedHealth;
use crate::notes::NoteStore;
use crate::order_deadline::ANSWER_TIMEOUT;
use crate::run::RUN_DIR;
use crate::workload::address;

/// For a short read. A request that waits for longer holds a connection that others need.
pub(super) const READ_TIMEOUT: Duration = Duration::from_secs(1);
/// Stories read from the disk at once: one that hangs must not take the threads that reloads and the look-up of a broker need.
const STORIES: usize = 1;
/// So many short reads and writes of each [`DiskArea`] run at once, so that one that hangs takes no more threads.
const SHORT_USES: usize = 1;

/// The routes that monitoring may read over TCP.
const MONITORING: [&str; 5] = ["/healthz", "/ready", "/metrics", "/metrics/capacity", "/metrics/global"];
/// Followed by a name, it tells a load balancer whether this host runs the workload. Monitoring may read it too.
const WORKLOAD: &str = "/workload/";
/// The routes that another host may use. Beside these, it may pass on orders, change those that wait, and read and store notes.
const BETWEEN_HOSTS: [&str; 16] = [
    PUSH_PATH,
    STATUS_PATH,
    RECENT_RECORDS_PATH,
    JOURNAL_MARKS_PATH,
    RECORDS_PATH,
    HISTORY_PATH,
    NOTES_PATH,
    FORECAST_PATH,
    MISSING_REQUIREMENTS_PATH,
    RUNNING_BACKUPS_PATH,
    LAST_RUN_PATH,
    HELD_ORDERS_PATH,
    POWER_ROUTE,
    USAGE_PATH,
    ACCEPT_FINDING_PATH,
    CONNECT_ROUTE,
];
/// No user's number.
pub(super) const INVALID_UID: u32 = u32::MAX;

/// The data that every connection uses.
pub(crate) struct ApiState {
    /// The counters of this process, for `/metrics`.
    pub(super) counters: Arc<Counters>,
    /// The results of this host's probes.
    pub(super) health: SharedHealth,
    pub(super) requests: mpsc::Sender<ApiRequest>,
    pub(super) journal: PathBuf,
    /// The other hosts, which answer what this host cannot.
    pub(super) peers: PeerClient,
    pub(crate) member_statuses: MemberStatuses,
    pub(super) workload_history: SharedWorkloadHistory,
    /// The orders that wait for a second operator.
    pub(super) waiting_orders: Mutex<HeldOrderStore>,
    stories: Arc<Semaphore>,
    /// A page that reads the whole history must not keep `palisade why` out.
    histories: Arc<Semaphore>,
    settings_disk: Arc<Semaphore>,
    state_disk: Arc<Semaphore>,
    /// Absent for monitoring.
    pub(super) notes: Option<Arc<Mutex<NoteStore>>>,
    /// Absent for monitoring.
    pub(super) fence_work: Option<mpsc::WeakSender<crate::fences::FenceWork>>,
}

/// A folder that may be on a disk of its own. If one hangs, the other one can still be used.
#[derive(Clone, Copy)]
pub(super) enum DiskArea {
    /// /etc/palisade, with the tokens.
    Settings,
    /// /var/lib/palisade, with the journal and the notes.
    State,
}

impl ApiState {
    pub(crate) fn new(
        counters: Arc<Counters>,
        health: SharedHealth,
        requests: mpsc::Sender<ApiRequest>,
        journal: PathBuf,
    ) -> Self {
        let [stories, histories, settings_disk, state_disk] =
            [STORIES, STORIES, SHORT_USES, SHORT_USES].map(|places| Arc::new(Semaphore::new(places)));
        Self {
            counters,
            health,
            requests,
            journal,
            peers: PeerClient::default(),
            member_statuses: MemberStatuses::default(),
            workload_history: SharedWorkloadHistory::default(),
            waiting_orders: Mutex::default(),
            stories,
            histories,
            settings_disk,
            state_disk,
            notes: None,
            fence_work: None,
        }
    }

    /// Only what monitoring reads.
    pub(crate) fn for_monitoring(&self) -> Self {
        let new =
            Self::new(self.counters.clone(), self.health.clone(), self.requests.clone(), PathBuf::new());
        Self { member_statuses: self.member_statuses.clone(), ..new }
    }

    pub(crate) fn with_stored_waiting_orders(self) -> Self {
        Self { waiting_orders: Mutex::new(waiting_orders::load().unwrap_or_default()), ..self }
    }

    pub(crate) fn with_notes(self, notes: NoteStore) -> Self {
        Self { notes: Some(Arc::new(Mutex::new(notes))), ..self }
    }

    pub(crate) fn with_devices(
        self,
        devices: mpsc::WeakSender<crate::fences::FenceWork>,
        peers: PeerClient,
    ) -> Self {
        Self { fence_work: Some(devices), peers, ..self }
    }

    /// A short use of a disk, in a thread that may hang.
    pub(super) async fn run_disk_operation<T: Send + 'static>(
        &self,
        disk: DiskArea,
        limit: Duration,
        read: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, ApiError> {
        let hangs =
            || ApiError(StatusCode::SERVICE_UNAVAILABLE, "a disk of this host does not answer".to_owned());
        let done = async {
            let places = match disk {
                DiskArea::Settings => &self.settings_disk,
                DiskArea::State => &self.state_disk,
            };
            let place = Arc::clone(places).acquire_owned().await.ok()?;
            tokio::task::spawn_blocking(move || (read(), place).0).await.ok()
        };
        tokio::time::timeout(limit, done).await.ok().flatten().ok_or_else(hangs)
    }
}

/// A request that gets no answer of its own.
#[derive(Debug)]
pub(super) struct ApiError(pub(super) StatusCode, pub(super) String);

pub(super) type AnyBody = UnsyncBoxBody<Bytes, io::Error>;
pub(super) type ApiResponse = Response<Full<Bytes>>;

/// The body of every refusal.
#[derive(Serialize, Deserialize)]
pub(super) struct ErrorBody {
    pub(super) error: String,
}

/// Answers one request.
pub(super) async fn respond<B>(request: Request<B>, caller: ApiCaller, shared: &ApiState) -> ApiResponse
where
    B: Body<Data = Bytes, Error: Into<Box<dyn std::error::Error + Send + Sync>>> + Send + 'static,
{
    // One type for the bodies of all callers: the agent is locked in memory, with each copy of the code that follows.
    let request = request.map(|body| body.map_err(io::Error::other).boxed_unsync());
    match answer(request, caller, shared).await {
        Ok(reply) => reply,
        Err(ApiError(status, error)) => json_response(status, &ErrorBody { error }),
    }
}

async fn answer(
    request: Request<AnyBody>,
    caller: ApiCaller,
    shared: &ApiState,
) -> Result<ApiResponse, ApiError> {
    let path = request.uri().path().to_owned();
    let (ordered, asks_losses) =
        path.strip_suffix(PROTECTION_LOSSES_SUFFIX).map_or((path.as_str(), false), |ordered| (ordered, true));
    let verb = OrderKind::ALL.iter().copied().find(|verb| verb.path == ordered);
    let note = path.strip_prefix(NOTES_PATH).and_then(|rest| rest.strip_prefix('/'));
    let is_between_hosts = BETWEEN_HOSTS.contains(&path.as_str()) || note.is_some();
    let allowed = match path.as_str() {
        _ if (note.is_some() || path == HELD_ORDERS_PATH) && request.method() == Method::POST => Method::POST,
        PUSH_PATH | ACCEPT_FINDING_PATH | CONNECT_ROUTE => Method::POST,
        path if is_between_hosts
            || [PLANS_PATH, CRASH_FORECASTS_PATH, VERDICT_PATH, INVENTORY_PATH].contains(&path)
            || is_for_monitoring(path) =>
        {
            Method::GET
        }
        RELOAD_PATH => Method::POST,
        _ if verb.is_some() => Method::POST,
        _ => return Err(ApiError(StatusCode::NOT_FOUND, format!("the agent's API has no path {path}"))),
    };
    if request.method() != allowed {
        let what = format!("{path} accepts only {allowed}");
        return Err(ApiError(StatusCode::METHOD_NOT_ALLOWED, what));
    }
    if caller.forwarded_by.is_some() && verb.is_none() && !is_between_hosts {
        let what = format!("{path} is only on the host's own socket");
        return Err(ApiError(StatusCode::FORBIDDEN, what));
    }
    let query = Query::parse(request.uri().query());
    // One hop: a request of another host is answered here.
    let at = query.as_ref().ok().and_then(|query| query.at.clone());
    let at = at.filter(|host| caller.forwarded_by.is_none() && !shared.peers.is_local_host(host));
    if let Some(verb) = verb {
        let at = at.filter(|_| [OrderKind::Exempt, OrderKind::EndExempt].contains(&verb));
        let confirm = query
            .map(|query| ConfirmOptions {
                even_if_powered_on: query.even_if_on,
                hosts_confirmed_next: query.names,
            })
            .unwrap_or_default();
        return orders::handle_order(request, verb, asks_losses, caller, at, confirm, shared).await;
    }
    if path == HELD_ORDERS_PATH && allowed == Method::POST {
        return waiting_orders::handle_change(request, caller, at, shared).await;
    }
    if path == CONNECT_ROUTE {
        return peer_checks::handle_connect(
            &read_body(request, peer_checks::MAX_REQUEST_BYTES).await?,
            &caller,
            shared,
        )
        .await;
    }
    if path == ACCEPT_FINDING_PATH {
        require_root(&caller)?;
        let (_, body) = (query?, read_body(request, findings::MAX_REQUEST_BYTES).await?);
        return match at {
            Some(host) => forward::forward_request(&host, path, caller, body.to_vec(), shared).await,
            None => findings::accept_finding(&body, &caller, shared).await,
        };
    }
    if path == PUSH_PATH || (note.is_some() && allowed == Method::POST) {
        require_root(&caller)?;
        let (_, body) =
            (query?, read_body(request, note.map_or(push::REQUEST_BYTES_MAX, |_| NOTE_BYTES_MAX)).await?);
        return match (at, note) {
            (Some(host), _) => {
                forward::forward_request(&host, path.clone(), caller, body.to_vec(), shared).await
            }
            (None, Some(name)) => notes::store(name, body, shared).await,
            (None, None) => Ok(json_response(StatusCode::OK, &jobs::handle_push(&body, &caller).await)),
        };
    }
    if let Some(host) = at.filter(|_| is_between_hosts) {
        return forward::forward_request(&host, request.uri().to_string(), caller, Vec::new(), shared).await;
    }
    if let Some(name) = note {
        return notes::read(name, shared).await;
    }
    if let Some(name) = path.strip_prefix(WORKLOAD) {
        return runs_here(name, &read_status(shared).await?);
    }
    match path.as_str() {
        RECENT_RECORDS_PATH => read_why(query?, shared).await,
        JOURNAL_MARKS_PATH => read_marks(query?, shared).await,
        RECORDS_PATH => read_records(query?, shared).await,
        HISTORY_PATH => {
            let from = query?.from;
            let read = move |journal: &Path| {
                Ok(json_response(StatusCode::OK, &palisade_journal::history::read(journal, from)?))
            };
            long_read(&shared.histories, shared, Box::new(read)).await
        }
        LAST_RUN_PATH => read_last_run(query?, shared).await,
        HELD_ORDERS_PATH => Ok(waiting_orders::list(shared)),
        NOTES_PATH => notes::list(shared).await,
        PLANS_PATH => Ok(json_response(StatusCode::OK, &plans(shared))),
        USAGE_PATH => Ok(json_response(StatusCode::OK, &shared.health.usage())),
        INVENTORY_PATH => Ok(json_response(
            StatusCode::OK,
            &shared.peers.config().map(|here| Inventory::from(&*here.cluster)),
        )),
        MISSING_REQUIREMENTS_PATH => {
            Ok(json_response(StatusCode::OK, &jobs::missing_requirements(&query?.plan).await))
        }
        RUNNING_BACKUPS_PATH => match jobs::running_backups() {
            Ok(backups) => Ok(json_response(StatusCode::OK, &backups)),
            Err(why) => Err(ApiError(StatusCode::BAD_GATEWAY, why)),
        },
        POWER_ROUTE => read_power(query?, &caller, shared).await,
        FORECAST_PATH => {
            let Query { host, site, how, .. } = query?;
            forecast::forecast_departure(host, site, how, shared).await
        }
        CRASH_FORECASTS_PATH => forecast::forecast_crashes(shared).await,
        VERDICT_PATH => forecast::respond_with_verdict(shared).await,
        RELOAD_PATH => orders::handle_reload(request, caller, shared).await,
        "/healthz" => read_status(shared).await.map(|_| text("ok\n")),
        "/ready" => read_status(shared).await.map(|status| ready(&status)),
        "/metrics" => read_status(shared).await.map(|status| {
            text(
                &(metrics::format_prometheus(&shared.member_statuses.with_verdict(status), &shared.health)
                    + &shared.counters.format_prometheus()),
            )
        }),
        "/metrics/capacity" => {
            Ok(json_response(StatusCode::OK, &metrics::CapacityMetrics::from_health(&shared.health)))
        }
        "/metrics/global" => read_status(shared).await.map(|mut status| {
            shared.health.add_parts_status(&mut status);
            let status = shared.member_statuses.with_verdict(status);
            json_response(StatusCode::OK, &metrics::GlobalMetrics::from_status(&status, &shared.counters))
        }),
        _ => read_full_status(shared)
            .await
            .map(|status| json_response(StatusCode::OK, &shared.member_statuses.with_verdict(status))),
    }
}

/// Answers one request of monitoring, over TCP, where nobody says who asks: what is for reading, and nothing else.
pub(super) async fn respond_to_monitoring<B>(request: Request<B>, shared: &ApiState) -> ApiResponse
where
    B: Body<Data = Bytes, Error: Into<Box<dyn std::error::Error + Send + Sync>>> + Send + 'static,
{
    // SAFE-7: whatever becomes of the other paths, no order comes this way.
    if !is_for_monitoring(request.uri().path()) {
        let error = "this address serves only monitoring, and has no such path. Other paths are on the agent's local socket".to_owned();
        return json_response(StatusCode::NOT_FOUND, &ErrorBody { error });
    }
    respond(request, ApiCaller::local(INVALID_UID, None), shared).await
}

fn is_for_monitoring(path: &str) -> bool {
    MONITORING.contains(&path) || path.starts_with(WORKLOAD)
}

/// 200 if this host runs the workload and it has not stopped answering its check, else 503.
fn runs_here(name: &str, status: &Status) -> Result<ApiResponse, ApiError> {
    let workload = status.workloads.iter().find(|workload| workload.name == name);
    let workload = workload
        .ok_or_else(|| ApiError(StatusCode::NOT_FOUND, "there is no workload of this name".to_owned()))?;
    let is_silent = workload
        .check
        .as_ref()
        .is_some_and(|check| matches!(check.state, CheckState::Waiting | CheckState::Hangs));
    let (code, state) = match workload.local_state == LocalWorkloadState::Running {
        true if is_silent => (StatusCode::SERVICE_UNAVAILABLE, "does not answer"),
        true => (StatusCode::OK, workload.local_state.name()),
        false => (StatusCode::SERVICE_UNAVAILABLE, workload.local_state.name()),
    };
    Ok(build_response(code, "text/plain", format!("{state}\n").into_bytes()))
}

pub(super) async fn read_status(shared: &ApiState) -> Result<Status, ApiError> {
    let (reply, answer) = oneshot::channel();
    ask_run_loop(shared, ApiRequest::Status { reply }, answer).await
}

/// The status with what the engine does not know. It is read from files below /run, which wait for no disk.
pub(super) async fn read_full_status(shared: &ApiState) -> Result<Status, ApiError> {
    let mut status = read_status(shared).await?;
    address::add_address_status(&mut status, Path::new(RUN_DIR));
    shared.health.add_parts_status(&mut status);
    if let Some(here) = shared.peers.config() {
        shared.workload_history.observe(&mut status, &here.cluster);
    }
    if let Some(itself) = status.hosts.iter_mut().find(|host| host.name == status.host) {
        itself.unprotected_guests =
            shared.peers.config().map(|here| unprotected_guests::find(&here.cluster, here.me));
    }
    Ok(status)
}

fn plans(shared: &ApiState) -> Vec<PrintablePlan> {
    let plans = shared.peers.config().map(|here| here.cluster.all_plans());
    plans.iter().flatten().map(PrintablePlan::from).collect()
}

/// Ready is who may act and is counted; the reasons against it are the body.
fn ready(status: &Status) -> ApiResponse {
    let mut reasons = Vec::new();
    if !status.admitted {
        reasons.push("this host is not a member of the cluster");
    }
    if !status.quorate {
        reasons.push("this host has no quorum");
    }
    if !status.journal.is_writable {
        reasons.push("the audit log cannot be written");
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
    /// The site that the question is about.
    site: Option<String>,
    /// The hosts, sites or workloads that are searched for.
    names: Vec<String>,
    /// How that host or site goes.
    how: Option<DepartureKind>,
    /// The number of the record before which the records end.
    before: Option<u64>,
    /// The number of the record with which the records begin.
    from: u64,
    /// The plan that the question is about.
    plan: String,
    /// Whether a confirmation counts even if a power device reports `on`.
    even_if_on: bool,
}

impl Query {
    fn parse(query: Option<&str>) -> Result<Self, ApiError> {
        let mut parsed = Self::default();
        for part in query.unwrap_or_default().split('&').filter(|part| !part.is_empty()) {
            // A name needs no escape, so an escape is no name.
            match part.split_once('=') {
                Some(("at", name)) if is_valid_name(name) => parsed.at = Some(name.to_owned()),
                Some(("host", name)) if is_valid_name(name) => parsed.host = Some(name.to_owned()),
                Some(("site", name)) if is_valid_name(name) => parsed.site = Some(name.to_owned()),
                Some(("how", name))
                    if let Some(how) = DepartureKind::ALL.into_iter().find(|how| how.name() == name) =>
                {
                    parsed.how = Some(how);
                }
                Some(("plan", name)) if is_valid_name(name) => name.clone_into(&mut parsed.plan),
                Some(("names", names))
                    if names.split(',').all(is_valid_name) && names.split(',').count() <= NAMES_MAX =>
                {
                    parsed.names = names.split(',').map(str::to_owned).collect();
                }
                Some(("even_if_on", "true")) => parsed.even_if_on = true,
                Some(("before", number)) if let Ok(number) = number.parse() => parsed.before = Some(number),
                Some(("from", number)) if let Ok(number) = number.parse() => parsed.from = number,
                Some(_) | None => {
                    let what = "a query may have only the parts host=NAME, site=NAME, how=drain|leave|crash|drill|outage, at=HOST, plan=NAME, names=NAME,NAME, even_if_on=true, before=NUMBER and from=NUMBER";
                    return Err(ApiError(StatusCode::BAD_REQUEST, what.to_owned()));
                }
            }
        }
        Ok(parsed)
    }
}

/// Another host has this one read a fence device.
async fn read_power(query: Query, caller: &ApiCaller, shared: &ApiState) -> Result<ApiResponse, ApiError> {
    require_root(caller)?;
    let answer = async {
        let (here, devices) = (shared.peers.config()?, shared.fence_work.as_ref()?);
        remote_reading::answer_request(&here.cluster, devices, query.host.as_ref()?, query.names.first()?)
            .await
    };
    let unknown = || ApiError(StatusCode::NOT_FOUND, "this host cannot read such a fence device".to_owned());
    Ok(json_response(StatusCode::OK, &answer.await.ok_or_else(unknown)?))
}

async fn read_why(query: Query, shared: &ApiState) -> Result<ApiResponse, ApiError> {
    let Query { host, before, .. } = query;
    let read = move |journal: &Path| {
        Ok(json_response(
            StatusCode::OK,
            &host_story::read_story(journal, host.as_deref(), before, host_story::MAX_STORY_RECORDS)?,
        ))
    };
    long_read(&shared.stories, shared, Box::new(read)).await
}

async fn read_marks(query: Query, shared: &ApiState) -> Result<ApiResponse, ApiError> {
    let Query { names, before, .. } = query;
    let read = move |journal: &Path| {
        Ok(json_response(
            StatusCode::OK,
            &palisade_journal::find_marks(journal, &names, before.unwrap_or(u64::MAX))?,
        ))
    };
    long_read(&shared.stories, shared, Box::new(read)).await
}

/// One type for all callers: the agent is locked in memory, with each copy of the code that starts a thread.
type LongRead = Box<dyn FnOnce(&Path) -> io::Result<ApiResponse> + Send>;

/// A read that may pass over the whole journal, in a thread that may hang.
async fn long_read(
    places: &Arc<Semaphore>,
    shared: &ApiState,
    read: LongRead,
) -> Result<ApiResponse, ApiError> {
    let Ok(place) = Arc::clone(places).try_acquire_owned() else {
        let what = "another request is reading the audit log. Try again. If this persists, check the audit log's disk";
        return Err(ApiError(StatusCode::SERVICE_UNAVAILABLE, what.to_owned()));
    };
    let journal = shared.journal.clone();
    let read = tokio::task::spawn_blocking(move || {
        let reply = read(&journal);
        // Here, since the thread hangs on when nobody waits any more.
        drop(place);
        reply
    });
    match read.await {
        Ok(Ok(reply)) => Ok(reply),
        Ok(Err(error)) => {
            Err(ApiError(StatusCode::INTERNAL_SERVER_ERROR, format!("the audit log cannot be read: {error}")))
        }
        Err(_) => Err(ApiError(
            StatusCode::INTERNAL_SERVER_ERROR,
            "the audit log could not be read completely".to_owned(),
        )),
    }
}

async fn read_records(query: Query, shared: &ApiState) -> Result<ApiResponse, ApiError> {
    let journal = shared.journal.clone();
    let entries = shared
        .run_disk_operation(DiskArea::State, READ_TIMEOUT, move || {
            palisade_journal::read_tail(&journal, query.from)
        })
        .await?;
    let unreadable =
        |error| ApiError(StatusCode::SERVICE_UNAVAILABLE, format!("the audit log cannot be read: {error}"));
    Ok(json_response(
        StatusCode::OK,
        &JournalExcerpt { entries: entries.map_err(unreadable)?, omitted_count: 0 },
    ))
}

async fn read_last_run(query: Query, shared: &ApiState) -> Result<ApiResponse, ApiError> {
    let job = query.names.concat();
    let run =
        shared.run_disk_operation(DiskArea::State, READ_TIMEOUT, move || JobFiles(&job).last_run()).await?;
    Ok(json_response(
        StatusCode::OK,
        &run.map_err(|error| ApiError(StatusCode::SERVICE_UNAVAILABLE, error.to_string()))?,
    ))
}

/// SAFE-7: the kernel says who asks; only root may order.
pub(super) fn require_root(caller: &ApiCaller) -> Result<(), ApiError> {
    if caller.uid == 0 {
        return Ok(());
    }
    Err(ApiError(StatusCode::FORBIDDEN, format!("only root may give commands, and you are {caller}")))
}

pub(super) async fn read_body(request: Request<AnyBody>, most: usize) -> Result<Bytes, ApiError> {
    let body = Limited::new(request.into_body(), most).collect().await.map_err(|error| {
        ApiError(
            StatusCode::PAYLOAD_TOO_LARGE,
            format!("the request's body cannot be read (at most {most} bytes): {error}"),
        )
    })?;
    Ok(body.to_bytes())
}

pub(super) async fn ask_run_loop<T>(
    shared: &ApiState,
    request: ApiRequest,
    answer: oneshot::Receiver<T>,
) -> Result<T, ApiError> {
    ask_run_loop_within(ANSWER_TIMEOUT, shared, request, answer).await
}

pub(super) async fn ask_run_loop_within<T>(
    limit: Duration,
    shared: &ApiState,
    request: ApiRequest,
    answer: oneshot::Receiver<T>,
) -> Result<T, ApiError> {
    let unavailable = |what: &str| ApiError(StatusCode::SERVICE_UNAVAILABLE, what.to_owned());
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

pub(super) fn json_response<T: Serialize>(status: StatusCode, value: &T) -> ApiResponse {
    match serde_json::to_vec(value) {
        Ok(mut body) => {
            body.push(b'\n');
            build_response(status, "application/json", body)
        }
        Err(error) => {
            build_response(StatusCode::INTERNAL_SERVER_ERROR, "text/plain", error.to_string().into_bytes())
        }
    }
}

/// The whole answer to a connection that is refused because there are too many.
pub(super) fn overload_response() -> String {
    const BODY: &str = "{\"error\":\"the agent has too many open connections. Try again in a few seconds. `ss -xp` shows which processes hold them\"}\n";
    let head = "HTTP/1.1 503 Service Unavailable\r\ncontent-type: application/json\r\nconnection: close";
    format!("{head}\r\ncontent-length: {}\r\n\r\n{BODY}", BODY.len())
}

fn text(body: &str) -> ApiResponse {
    build_response(StatusCode::OK, "text/plain; version=0.0.4", body.as_bytes().to_vec())
}

pub(super) fn build_response(status: StatusCode, kind: &'static str, body: Vec<u8>) -> ApiResponse {
    let mut reply = Response::new(Full::new(Bytes::from(body)));
    *reply.status_mut() = status;
    reply.headers_mut().insert(header::CONTENT_TYPE, header::HeaderValue::from_static(kind));
    reply
}
