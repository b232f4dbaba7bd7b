//! Builds the requests of the agent's local API, with one function for each route.
//!
//! Each function returns an [`AgentRequest`], which holds the path and the body, and knows how to parse the
//! response. Nothing is sent until the caller calls [`AgentRequest::send`].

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
const UNKNOWN_ROUTE_STATUS: u16 = 404;
/// The HTTP status for a note of which the agent has a newer version.
const OUTDATED_NOTE_STATUS: u16 = 409;
/// The HTTP status for a note that the agent does not have.
const MISSING_NOTE_STATUS: u16 = 410;

/// Requests the state of the cluster, as one agent sees it.
pub fn status() -> AgentRequest<Status> {
    AgentRequest::new(STATUS_PATH.to_owned(), None, read_status)
}

/// Requests the status together with the verdict, an overall assessment of the cluster. The agent queries
/// every member first. Agents before 0.5.0 do not have this route.
///
/// The string in the result is the agent's raw JSON, which also has any fields of a later release.
pub fn verdict() -> AgentRequest<(StatusWithVerdict, String)> {
    AgentRequest::new(VERDICT_PATH.to_owned(), None, read_status_with_verdict)
}

/// Like [`verdict`], but based on the reports that the agent already has from the other members.
pub fn cached_verdict() -> AgentRequest<(StatusWithVerdict, String)> {
    AgentRequest::new(STATUS_PATH.to_owned(), None, read_status_with_verdict)
}

fn read_status_with_verdict(
    response: &AgentResponse,
    host: Option<&str>,
) -> Result<(StatusWithVerdict, String), AgentError> {
    #[derive(Deserialize)]
    struct VerdictField {
        verdict: ClusterVerdict,
    }
    let status = read_status(response, host)?;
    // Early releases send no verdict, so compute one from the status.
    let verdict = serde_json::from_slice(&response.body)
        .map_or_else(|_| ClusterVerdict::from_status(&status), |VerdictField { verdict }| verdict);
    Ok((StatusWithVerdict { verdict, status }, String::from_utf8_lossy(&response.body).into_owned()))
}

/// Submits an order (an operator's command).
pub fn order(kind: OrderKind, body: &OrderBody) -> AgentRequest<OrderResponse> {
    AgentRequest::post(kind.path.to_owned(), body)
}

/// The options for confirming that a host is off. They are sent in the query string, because an agent of
/// version 0.5.0 ignores unknown parameters there, but rejects unknown fields in the body.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConfirmOptions {
    /// Whether to accept the confirmation even if one of the host's power devices reports `on`.
    pub even_if_powered_on: bool,
    /// The other hosts that the operator is about to confirm as off. If one of them has power, the agent
    /// refuses this confirmation too.
    pub hosts_confirmed_next: Vec<String>,
}

impl ConfirmOptions {
    /// Returns the path and query for a confirmation with these options.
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

/// Asks which protection an order would remove, without giving the order.
pub fn protection_losses(kind: OrderKind, body: &OrderBody) -> AgentRequest<ProtectionLossesResponse> {
    AgentRequest::post(format!("{}{PROTECTION_LOSSES_SUFFIX}", kind.path), body)
}

/// Asks what would happen if `hosts` went away now.
pub fn forecast(hosts: HostsToLose<'_>, departure: DepartureKind) -> AgentRequest<Forecast> {
    let (key, name) = match hosts {
        HostsToLose::Host(name) => ("host", name),
        HostsToLose::Site(name) => ("site", name),
    };
    // An agent of version 0.3 rejects a request with the parameter `how`. That is intended, because the
    // forecast of such an agent would ignore the state of the other hosts.
    AgentRequest::get(format!("{FORECAST_PATH}?{key}={name}&how={}", departure.name()))
}

/// Requests the load and health of a host.
pub fn host_usage() -> AgentRequest<crate::inventory::HostUsage> {
    AgentRequest::get(crate::inventory::USAGE_PATH.to_owned())
}

/// Accepts a problem with one of a host's parts, which silences its alarm until the problem gets worse.
pub fn accept_finding(request: &crate::health::AcceptFindingRequest) -> AgentRequest<OrderResponse> {
    AgentRequest::post(crate::health::ACCEPT_FINDING_PATH.to_owned(), request)
}

/// Requests a summary of the configured hosts and workloads.
pub fn inventory() -> AgentRequest<crate::inventory::Inventory> {
    AgentRequest::get(crate::inventory::INVENTORY_PATH.to_owned())
}

/// Requests a forecast for the crash of each member.
pub fn crash_forecasts() -> AgentRequest<Vec<Forecast>> {
    AgentRequest::get(CRASH_FORECASTS_PATH.to_owned())
}

/// Makes the agent reload its configuration. `reason` is recorded in the journal.
pub fn reload(reason: Option<&str>) -> AgentRequest<OrderResponse> {
    AgentRequest::post(RELOAD_PATH.to_owned(), &serde_json::json!({ "reason": reason }))
}

/// Sends one request that belongs to a step of `palisade push`.
pub fn push(request: &PushRequest) -> AgentRequest<PushAnswer> {
    AgentRequest::post(PUSH_PATH.to_owned(), request)
}

/// Asks what a host lacks to run `plan`, or to inject a drill's fault if `plan` is `None`.
pub fn missing_requirements(plan: Option<&str>) -> AgentRequest<MissingRequirements> {
    match plan {
        Some(plan) => AgentRequest::get(format!("{MISSING_REQUIREMENTS_PATH}?plan={plan}")),
        None => AgentRequest::get(MISSING_REQUIREMENTS_PATH.to_owned()),
    }
}

/// Requests the names of the jobs that are making a backup on a host.
pub fn running_backups() -> AgentRequest<RunningBackups> {
    AgentRequest::get(RUNNING_BACKUPS_PATH.to_owned())
}

/// Requests a host's journal records, starting at the record number `from`. The crate that reads journals
/// defines `T`.
pub fn records<T: DeserializeOwned>(from: u64) -> AgentRequest<T> {
    AgentRequest::get(format!("{RECORDS_PATH}?from={from}"))
}

/// Like [`records`], but leaves out routine records.
pub fn history<T: DeserializeOwned>(from: u64) -> AgentRequest<T> {
    AgentRequest::get(format!("{HISTORY_PATH}?from={from}"))
}

/// Requests the state of a job's current or last run on a host.
pub fn last_run(job: &str) -> AgentRequest<LastRun> {
    AgentRequest::get(format!("{LAST_RUN_PATH}?names={job}"))
}

/// Requests the orders that an agent is holding for a second operator.
pub fn held_orders() -> AgentRequest<Vec<HeldOrder>> {
    AgentRequest::get(HELD_ORDERS_PATH.to_owned())
}

/// Creates, approves or withdraws a held order. The response is the updated order.
pub fn change_held_order(request: &HeldOrderRequest) -> AgentRequest<HeldOrder> {
    AgentRequest::post(HELD_ORDERS_PATH.to_owned(), request)
}

/// Requests the newest records of a host's journal, optionally only those about `host`, and only those with a
/// number below `before`.
pub fn recent_records<T: DeserializeOwned>(host: Option<&str>, before: Option<u64>) -> AgentRequest<T> {
    let mut parameters = Vec::new();
    if let Some(host) = host {
        parameters.push(format!("host={host}"));
    }
    if let Some(number) = before {
        parameters.push(format!("before={number}"));
    }
    AgentRequest::get(format!("{RECENT_RECORDS_PATH}?{}", parameters.join("&")))
}

/// Asks where a host's journal mentions these hosts or workloads, among the records with a number below
/// `before`. Release 0.3.0 does not have this route.
pub fn journal_marks<T: DeserializeOwned>(names: &[String], before: u64) -> AgentRequest<T> {
    AgentRequest::get(format!("{JOURNAL_MARKS_PATH}?names={}&before={before}", names.join(",")))
}

/// Requests the plans in the agent's configuration.
pub fn plans() -> AgentRequest<Vec<PrintablePlan>> {
    AgentRequest::get(PLANS_PATH.to_owned())
}

/// Requests the metadata of all notes on a host. Notes are small documents that the hosts share.
pub fn note_heads() -> AgentRequest<Vec<NoteHead>> {
    AgentRequest::get(NOTES_PATH.to_owned())
}

/// Requests one note. The result is `None` if the host does not have the note.
pub fn note<T: DeserializeOwned>(name: &str) -> AgentRequest<Option<Note<T>>> {
    AgentRequest::new(format!("{NOTES_PATH}/{name}"), None, |response, _| {
        if response.status == MISSING_NOTE_STATUS {
            return Ok(None);
        }
        NOTE.check_version(&response.body).map_err(AgentError::NewerFormat)?;
        read_json(response).map(Some)
    })
}

/// Stores a note. The result is `false` if the host keeps its own version instead.
pub fn store_note<T: Serialize>(write: &NoteWrite<T>) -> AgentRequest<bool> {
    let path = format!("{NOTES_PATH}/{}", write.note.head.name);
    AgentRequest::new(path, Some(encode_json(&NOTE.versioned(write))), |response, _| {
        if response.status == OUTDATED_NOTE_STATUS {
            return Ok(false);
        }
        read_json::<OrderResponse>(response).map(|_| true)
    })
}

/// Parses a response. The second argument is the host that the request was addressed to, unless that is the
/// local host.
type ResponseParser<T> = fn(&AgentResponse, Option<&str>) -> Result<T, AgentError>;

/// A request whose response is parsed into a `T`.
///
/// [`Self::send`] blocks. An asynchronous caller sends the bytes from [`Self::encode`] itself, and passes the
/// response to [`Self::parse_response`].
#[must_use]
pub struct AgentRequest<T> {
    path: String,
    host: Option<String>,
    /// Zeroed when dropped, because the body of an order may contain tokens.
    body: Option<Zeroizing<Vec<u8>>>,
    parser: ResponseParser<T>,
}

impl<T> AgentRequest<T> {
    fn new(path: String, body: Option<Zeroizing<Vec<u8>>>, parser: ResponseParser<T>) -> Self {
        Self { path, host: None, body, parser }
    }

    /// Addresses the request to the agent of `host`. The local agent forwards the request.
    pub fn for_host(self, host: &str) -> Self {
        Self { host: Some(host.to_owned()), ..self }
    }

    /// Sends the request to the agent at `socket`, and waits for the response.
    ///
    /// # Errors
    /// Fails if no response arrives, or if [`Self::parse_response`] fails.
    pub fn send(&self, socket: &Path) -> Result<T, AgentError> {
        let response = crate::send_request(socket, &self.path_and_query(), self.body())
            .map_err(AgentError::Unreachable)?;
        self.parse_response(&response)
    }

    /// Encodes the request as HTTP.
    #[must_use]
    pub fn encode(&self) -> Zeroizing<Vec<u8>> {
        Zeroizing::new(crate::encode_request(&self.path_and_query(), self.body()))
    }

    /// Parses the agent's response.
    ///
    /// # Errors
    /// Fails if the agent has refused the request, or if the response is not a valid `T`.
    pub fn parse_response(&self, response: &AgentResponse) -> Result<T, AgentError> {
        (self.parser)(response, self.host.as_deref())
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
    /// Creates a GET request whose response is JSON.
    pub(crate) fn get(path: String) -> Self {
        Self::new(path, None, |response, _| read_json(response))
    }

    fn post(path: String, body: &impl Serialize) -> Self {
        Self::new(path, Some(encode_json(body)), |response, _| read_json(response))
    }
}

/// Why a request has failed.
#[derive(Debug)]
pub enum AgentError {
    /// No response was received.
    Unreachable(ClientError),
    /// The agent has refused the request.
    Refused {
        /// The HTTP status.
        status: u16,
        /// The agent's reason.
        reason: String,
    },
    /// The response does not have the expected form.
    Unreadable {
        /// The HTTP status.
        status: u16,
        /// The parse error.
        source: serde_json::Error,
    },
    /// The local agent has answered for itself, because its release cannot forward requests to other hosts.
    NotForwarded,
    /// The response is a document that a later release has stored.
    NewerFormat(NewerFormatError),
}

impl AgentError {
    /// Whether the agent does not know the route, because it is from an earlier release.
    #[must_use]
    pub fn is_unknown_route(&self) -> bool {
        matches!(self, Self::Refused { status: UNKNOWN_ROUTE_STATUS, .. })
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
            Self::Refused { reason, .. } => f.write_str(reason),
            Self::NewerFormat(newer) => write!(f, "{newer}"),
            Self::Unreadable { source, .. } => write!(
                f,
                "the agent's answer cannot be read: {source}. If Palisade was upgraded, run `systemctl restart palisade`"
            ),
            Self::NotForwarded => f.write_str(
                "the agent on this host is older than this command: run `systemctl restart palisade`",
            ),
        }
    }
}

impl std::error::Error for AgentError {}

/// Serialises a request body. This cannot fail, because bodies consist of strings and numbers. If it did, the
/// agent would reject the empty body.
fn encode_json(body: &impl Serialize) -> Zeroizing<Vec<u8>> {
    Zeroizing::new(serde_json::to_vec(body).unwrap_or_default())
}

fn read_status(response: &AgentResponse, host: Option<&str>) -> Result<Status, AgentError> {
    let status: Status = read_json(response)?;
    if host.is_some_and(|host| host != status.host) { Err(AgentError::NotForwarded) } else { Ok(status) }
}

/// Parses a JSON response.
///
/// An error status alone does not make the response an [`AgentError`]. An [`OrderResponse`] that rejects an
/// order has such a status too, but has no field `error`.
fn read_json<T: DeserializeOwned>(response: &AgentResponse) -> Result<T, AgentError> {
    #[derive(Deserialize)]
    struct Refusal {
        error: String,
    }
    let status = response.status;
    if status >= 400
        && let Ok(Refusal { error }) = serde_json::from_slice(&response.body)
    {
        return Err(AgentError::Refused { status, reason: error });
    }
    serde_json::from_slice(&response.body).map_err(|source| AgentError::Unreadable { status, source })
}

#[cfg(test)]
mod tests;
