//! One function for each route of the local API. A function makes a [`AgentRequest`], which knows its path, its body and the type of its answer.

use std::fmt;
use std::path::Path;

use palisade_config::OrderKind;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use crate::forecast::HostsToLose;
use crate::format_versions::{NOTE, NewerFormatError};
use crate::jobs::LastRun;
use crate::notes::{NOTES_PATH, Note, NoteHead, NoteWrite};
use crate::order::waiting::{HELD_ORDERS_PATH, HeldOrder, HeldOrderRequest};
use crate::plans::{PLANS_PATH, PrintablePlan};
use crate::push::{PUSH_PATH, PushAnswer, PushRequest};
use crate::status::{DepartureKind, Forecast};
use crate::verdict::{ClusterVerdict, StatusWithVerdict};
use crate::{
    AgentResponse, CRASH_FORECASTS_PATH, ClientError, FORECAST_PATH, MISSING_REQUIREMENTS_PATH,
    MissingRequirements, NEEDS_SECOND_OPERATOR_STATUS, OrderBody, OrderResponse, PROTECTION_LOSSES_SUFFIX,
    ProtectionLossesResponse, RunningBackups, Status,
};

/// The path of [`status`].
pub const STATUS_PATH: &str = "/v1/status";
/// The path of [`verdict`].
pub const VERDICT_PATH: &str = "/v1/verdict";
/// The path of [`recent_records`].
pub const RECENT_RECORDS_PATH: &str = "/v1/why";
/// The path of [`journal_marks`].
pub const JOURNAL_MARKS_PATH: &str = "/v1/why/marks";
/// The path of [`records`].
pub const RECORDS_PATH: &str = "/v1/records";
/// The path of [`history`].
pub const HISTORY_PATH: &str = "/v1/history";
/// The path of [`last_run`].
pub const LAST_RUN_PATH: &str = "/v1/last-run";
/// The path of [`running_backups`].
pub const RUNNING_BACKUPS_PATH: &str = "/v1/saving";
/// The path of [`reload`].
pub const RELOAD_PATH: &str = "/v1/reload";

/// The HTTP status for a path that the agent does not know.
const NO_ROUTE: u16 = 404;
/// The HTTP status for a note of which the agent has a newer version.
const OUTDATED_NOTE: u16 = 409;
/// The HTTP status for a note that the agent does not have.
const NO_NOTE: u16 = 410;

/// The state of the cluster, as one agent sees it.
pub fn status() -> AgentRequest<Status> {
    AgentRequest::new(STATUS_PATH.to_owned(), None, read_status)
}

/// The status with the verdict, for which the agent first asks every member. An agent before 0.5.0 does not know this route. The text is
/// the agent's own JSON, which also has the fields of a later release.
pub fn verdict() -> AgentRequest<(StatusWithVerdict, String)> {
    AgentRequest::new(VERDICT_PATH.to_owned(), None, read_judged)
}

/// As [`verdict`], by what the members have told the agent last.
pub fn cached_verdict() -> AgentRequest<(StatusWithVerdict, String)> {
    AgentRequest::new(STATUS_PATH.to_owned(), None, read_judged)
}

fn read_judged(
    answer: &AgentResponse,
    host: Option<&str>,
) -> Result<(StatusWithVerdict, String), AgentError> {
    #[derive(Deserialize)]
    struct Part {
        verdict: ClusterVerdict,
    }
    let status = read_status(answer, host)?;
    // The first releases give no verdict.
    let verdict = serde_json::from_slice(&answer.body)
        .map_or_else(|_| ClusterVerdict::from_status(&status), |Part { verdict }| verdict);
    Ok((StatusWithVerdict { verdict, status }, String::from_utf8_lossy(&answer.body).into_owned()))
}

/// Gives an order.
pub fn order(verb: OrderKind, body: &OrderBody) -> AgentRequest<OrderResponse> {
    AgentRequest::post(verb.path.to_owned(), body)
}

/// The options of a confirmation. They are sent in the query, which an agent of version 0.5.0 ignores. It would reject them in the body.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConfirmOptions {
    /// The confirmation counts even if a power device of the host reports `on`.
    pub even_if_powered_on: bool,
    /// The hosts that the operator confirms next. If one of them has power, this confirmation is refused too.
    pub hosts_confirmed_next: Vec<String>,
}

impl ConfirmOptions {
    /// The path of a confirmation with these options.
    #[must_use]
    pub fn path(&self) -> String {
        let path = OrderKind::Confirm.path;
        if self.even_if_powered_on {
            format!("{path}?even_if_on=true")
        } else if self.hosts_confirmed_next.is_empty() {
            path.to_owned()
        } else {
            format!("{path}?names={}", self.hosts_confirmed_next.join(","))
        }
    }
}

/// Confirms that a host is off.
pub fn confirm_host_off(body: &OrderBody, options: &ConfirmOptions) -> AgentRequest<OrderResponse> {
    AgentRequest::post(options.path(), body)
}

/// The protection that an order would take away. The order is not given.
pub fn protection_losses(verb: OrderKind, body: &OrderBody) -> AgentRequest<ProtectionLossesResponse> {
    AgentRequest::post(format!("{}{PROTECTION_LOSSES_SUFFIX}", verb.path), body)
}

/// What happens if these hosts go now.
pub fn forecast(going: HostsToLose<'_>, departure: DepartureKind) -> AgentRequest<Forecast> {
    let (key, name) = match going {
        HostsToLose::Host(name) => ("host", name),
        HostsToLose::Site(name) => ("site", name),
    };
    // An agent of version 0.3 rejects `how`. Its answer would lack the facts of the other hosts.
    AgentRequest::get(format!("{FORECAST_PATH}?{key}={name}&how={}", departure.name()))
}

/// How busy a host is.
pub fn host_usage() -> AgentRequest<crate::inventory::HostUsage> {
    AgentRequest::get(crate::inventory::USAGE_PATH.to_owned())
}

/// Accepts what a host has found at one of its parts, until that gets worse.
pub fn accept_finding(request: &crate::health::AcceptFindingRequest) -> AgentRequest<OrderResponse> {
    AgentRequest::post(crate::health::ACCEPT_FINDING_PATH.to_owned(), request)
}

/// What the hosts and the workloads consist of.
pub fn inventory() -> AgentRequest<crate::inventory::Inventory> {
    AgentRequest::get(crate::inventory::INVENTORY_PATH.to_owned())
}

/// What the crash of each member would lead to.
pub fn crash_forecasts() -> AgentRequest<Vec<Forecast>> {
    AgentRequest::get(CRASH_FORECASTS_PATH.to_owned())
}

/// Has the agent read its configuration again. The reason is for its journal.
pub fn reload(reason: Option<&str>) -> AgentRequest<OrderResponse> {
    AgentRequest::post(RELOAD_PATH.to_owned(), &serde_json::json!({ "reason": reason }))
}

/// A request about a step of `palisade push`.
pub fn push(request: &PushRequest) -> AgentRequest<PushAnswer> {
    AgentRequest::post(PUSH_PATH.to_owned(), request)
}

/// What a host lacks for a plan. Without a plan: what it lacks for the fault of a drill.
pub fn missing_requirements(plan: Option<&str>) -> AgentRequest<MissingRequirements> {
    AgentRequest::get(plan.map_or_else(
        || MISSING_REQUIREMENTS_PATH.to_owned(),
        |plan| format!("{MISSING_REQUIREMENTS_PATH}?plan={plan}"),
    ))
}

/// The names of the jobs that are making a backup on a host.
pub fn running_backups() -> AgentRequest<RunningBackups> {
    AgentRequest::get(RUNNING_BACKUPS_PATH.to_owned())
}

/// The records of a host's journal, from the record with this number. The crate that reads journals defines their type.
pub fn records<T: DeserializeOwned>(from: u64) -> AgentRequest<T> {
    AgentRequest::get(format!("{RECORDS_PATH}?from={from}"))
}

/// The next part of a host's journal, from the record with this number, without its routine records.
pub fn history<T: DeserializeOwned>(from: u64) -> AgentRequest<T> {
    AgentRequest::get(format!("{HISTORY_PATH}?from={from}"))
}

/// The last run of a job on a host, as its files have it now.
pub fn last_run(job: &str) -> AgentRequest<LastRun> {
    AgentRequest::get(format!("{LAST_RUN_PATH}?names={job}"))
}

/// The orders that an agent keeps for a second operator.
pub fn held_orders() -> AgentRequest<Vec<HeldOrder>> {
    AgentRequest::get(HELD_ORDERS_PATH.to_owned())
}

/// Keeps, approves or withdraws such an order. The answer is the order afterwards.
pub fn change_held_order(request: &HeldOrderRequest) -> AgentRequest<HeldOrder> {
    AgentRequest::post(HELD_ORDERS_PATH.to_owned(), request)
}

/// The newest records of a host's journal before the record with this number: all of them, or those about one host.
pub fn recent_records<T: DeserializeOwned>(about: Option<&str>, before: Option<u64>) -> AgentRequest<T> {
    let query = about
        .map(|host| format!("host={host}"))
        .into_iter()
        .chain(before.map(|number| format!("before={number}")));
    AgentRequest::get(format!("{RECENT_RECORDS_PATH}?{}", query.collect::<Vec<_>>().join("&")))
}

/// Where a host's journal tells of these hosts or workloads, before the record with this number. Release 0.3.0 does not have this route.
pub fn journal_marks<T: DeserializeOwned>(names: &[String], before: u64) -> AgentRequest<T> {
    AgentRequest::get(format!("{JOURNAL_MARKS_PATH}?names={}&before={before}", names.join(",")))
}

/// The plans in the agent's configuration.
pub fn plans() -> AgentRequest<Vec<PrintablePlan>> {
    AgentRequest::get(PLANS_PATH.to_owned())
}

/// The heads of all notes of a host.
pub fn note_heads() -> AgentRequest<Vec<NoteHead>> {
    AgentRequest::get(NOTES_PATH.to_owned())
}

/// One note. The answer is `None` if the host does not have it.
pub fn note<T: DeserializeOwned>(name: &str) -> AgentRequest<Option<Note<T>>> {
    AgentRequest::new(format!("{NOTES_PATH}/{name}"), None, |answer, _| match answer.status == NO_NOTE {
        true => Ok(None),
        false => {
            NOTE.check_version(&answer.body).map_err(AgentError::NewerFormat)?;
            read_json(answer).map(Some)
        }
    })
}

/// Stores a note. The answer is `false` if the host keeps its own version.
pub fn store_note<T: Serialize>(write: &NoteWrite<T>) -> AgentRequest<bool> {
    let path = format!("{NOTES_PATH}/{}", write.note.head.name);
    AgentRequest::new(path, Some(json(&NOTE.versioned(write))), |answer, _| {
        match answer.status == OUTDATED_NOTE {
            true => Ok(false),
            false => read_json::<OrderResponse>(answer).map(|_| true),
        }
    })
}

/// Makes a value of an answer. The second argument is the host that was asked, if it is not this one.
type Reader<T> = fn(&AgentResponse, Option<&str>) -> Result<T, AgentError>;

/// A request whose answer is a `T`. A program that must not block sends [`Self::encode`] itself, and passes the answer to [`Self::parse_response`].
#[must_use]
pub struct AgentRequest<T> {
    path: String,
    host: Option<String>,
    /// The body of an order may contain tokens.
    body: Option<Zeroizing<Vec<u8>>>,
    reader: Reader<T>,
}

impl<T> AgentRequest<T> {
    fn new(path: String, body: Option<Zeroizing<Vec<u8>>>, reader: Reader<T>) -> Self {
        Self { path, host: None, body, reader }
    }

    /// Addresses the request to the agent of this host. The local agent passes it on.
    pub fn for_host(self, host: &str) -> Self {
        Self { host: Some(host.to_owned()), ..self }
    }

    /// Sends the request to the agent at `socket`, and waits for the answer.
    ///
    /// # Errors
    /// No agent has answered, or [`Self::parse_response`] fails.
    pub fn send(&self, socket: &Path) -> Result<T, AgentError> {
        self.parse_response(
            &crate::send_request(socket, &self.path_and_query(), self.body())
                .map_err(AgentError::Unreachable)?,
        )
    }

    /// The request as HTTP.
    #[must_use]
    pub fn encode(&self) -> Zeroizing<Vec<u8>> {
        Zeroizing::new(crate::encode_request(&self.path_and_query(), self.body()))
    }

    /// The content of the agent's answer.
    ///
    /// # Errors
    /// The agent has refused the request, or its answer is not a `T`.
    pub fn parse_response(&self, answer: &AgentResponse) -> Result<T, AgentError> {
        (self.reader)(answer, self.host.as_deref())
    }

    fn body(&self) -> Option<&[u8]> {
        self.body.as_ref().map(|body| body.as_slice())
    }

    fn path_and_query(&self) -> String {
        let Some(host) = &self.host else { return self.path.clone() };
        format!("{}{}at={host}", self.path, if self.path.contains('?') { '&' } else { '?' })
    }
}

impl<T: DeserializeOwned> AgentRequest<T> {
    /// A GET that is answered in JSON.
    pub(crate) fn get(path: String) -> Self {
        Self::new(path, None, |answer, _| read_json(answer))
    }

    fn post(path: String, body: &impl Serialize) -> Self {
        Self::new(path, Some(json(body)), |answer, _| read_json(answer))
    }
}

/// Why a request has no result.
#[derive(Debug)]
pub enum AgentError {
    /// No answer came.
    Unreachable(ClientError),
    /// The agent has refused the request.
    Refused {
        /// The HTTP status.
        status: u16,
        /// The agent's reason.
        reason: String,
    },
    /// The answer does not have the expected form.
    Unreadable {
        /// The HTTP status.
        status: u16,
        /// The fault in the answer.
        source: serde_json::Error,
    },
    /// The local agent has answered for itself, because its release cannot pass a request on.
    NotForwarded,
    /// The answer is a stored document of a later release.
    NewerFormat(NewerFormatError),
}

impl AgentError {
    /// Whether the agent does not know the route, because it is of an earlier release.
    #[must_use]
    pub fn is_unknown_route(&self) -> bool {
        matches!(self, Self::Refused { status: NO_ROUTE, .. })
    }

    /// Whether the token of an order is valid, and the order needs the token of a second operator.
    #[must_use]
    pub fn needs_second_operator(&self) -> bool {
        matches!(self, Self::Refused { status: NEEDS_SECOND_OPERATOR_STATUS, .. })
    }

    /// Whether an order may have been carried out in spite of this error.
    #[must_use]
    pub fn may_have_taken_effect(&self) -> bool {
        match self {
            Self::Unreachable(error) => !error.is_unsent(),
            Self::Refused { status, .. } => *status >= 500,
            Self::Unreadable { status, .. } => !(400..500).contains(status),
            Self::NotForwarded | Self::NewerFormat(_) => true,
        }
    }
}

impl fmt::Display for AgentError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unreachable(error) => write!(f, "{error}"),
            Self::Refused { reason: why, .. } => f.write_str(why),
            Self::NewerFormat(newer) => write!(f, "{newer}"),
            Self::Unreadable { source, .. } => write!(
                f,
                "the agent's answer cannot be read: {source}. If Palisade was upgraded, run `systemctl restart palisade`"
            ),
            Self::NotForwarded => f.write_str(
                "the agent of this host is older than this command: run `systemctl restart palisade`",
            ),
        }
    }
}

impl std::error::Error for AgentError {}

/// Bodies consist of texts and numbers, which can always be written. The agent would refuse an empty body.
fn json(body: &impl Serialize) -> Zeroizing<Vec<u8>> {
    Zeroizing::new(serde_json::to_vec(body).unwrap_or_default())
}

fn read_status(answer: &AgentResponse, host: Option<&str>) -> Result<Status, AgentError> {
    let status: Status = read_json(answer)?;
    if host.is_some_and(|host| host != status.host) { Err(AgentError::NotForwarded) } else { Ok(status) }
}

/// An [`OrderResponse`] that rejects an order also comes with the HTTP status of an error, and has no `error`.
fn read_json<T: DeserializeOwned>(answer: &AgentResponse) -> Result<T, AgentError> {
    #[derive(Deserialize)]
    struct Refusal {
        error: String,
    }
    let status = answer.status;
    if status >= 400
        && let Ok(Refusal { error }) = serde_json::from_slice(&answer.body)
    {
        return Err(AgentError::Refused { status, reason: error });
    }
    serde_json::from_slice(&answer.body).map_err(|source| AgentError::Unreadable { status, source })
}

#[cfg(test)]
mod tests;
