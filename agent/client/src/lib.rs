//! The local API of an agent, as programs on the same host use it: its types, and how to ask. The agent answers with HTTP/1.1 on a socket, so
//! other programs can ask it too.

pub mod backups;
pub mod drills;
pub mod duration;
pub mod failback;
pub mod forecast;
pub mod format_versions;
pub mod guest_identity;
pub mod guests;
pub mod health;
pub mod home_host;
pub mod host_off_statement;
mod http;
pub mod inventory;
pub mod job_processes;
pub mod jobs;
pub mod live_restore;
pub mod move_retry;
mod no_agent_advice;
pub mod notes;
pub mod notices;
pub mod order;
pub mod order_effect;
pub mod plans;
pub mod push;
pub mod readiness;
pub mod replica_wording;
pub mod replication;
pub mod restore;
mod restore_point;
pub mod routes;
pub mod running_restores;
pub mod status_watch;
pub mod time;
pub mod tokens;
pub mod unprotected_guests;
pub mod verdict;
pub mod versions;
mod wording;

pub use duration::{format_duration, format_seconds};
pub use http::{AgentResponse, ClientError, encode_request, is_agent_absent, parse_response, send_request};
pub use no_agent_advice::{NO_UNIT_HINT, has_agent_unit, is_set_up};
pub use palisade_core::status::{self, Status};
pub use palisade_os::config_file::CONFIG_PATH;
pub use restore_point::RestorePoint;
use serde::{Deserialize, Serialize};
pub use wording::{format_command, format_size, join_with_and, sanitize_line, truncate_line};

/// The socket on which the agent listens.
pub const AGENT_SOCKET: &str = "/run/palisade/agent.sock";
/// After the path of an order: asks what the order would take away. An agent of an earlier release knows no such path, and does nothing.
pub const PROTECTION_LOSSES_SUFFIX: &str = "/losses";
/// With `?host=NAME` or `?site=NAME`, and `&how=` a [`status::DepartureKind`]: what happens if these hosts go, as a [`status::Forecast`].
pub const FORECAST_PATH: &str = "/v1/prediction";
/// What the crash of each member would lead to, as a list of [`status::Forecast`].
pub const CRASH_FORECASTS_PATH: &str = "/v1/outlook";
/// With `?plan=NAME`: what this host lacks for that plan, as [`ProtectionLossesResponse`]. Without a plan: what it lacks for the fault of a drill.
pub const MISSING_REQUIREMENTS_PATH: &str = "/v1/lacks";
/// The HTTP status of an order whose token is valid, but which needs the token of a second operator.
pub const NEEDS_SECOND_OPERATOR_STATUS: u16 = 428;

/// The body of every order.
#[derive(Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OrderBody {
    /// A host's name, or a workload's; empty where it is about all hosts.
    #[serde(default, alias = "workload")]
    #[serde(rename = "host")]
    pub subject: String,
    /// The operator's reason, for the journal.
    pub reason: String,
    /// The host to which a workload moves. Empty: the cluster chooses.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[serde(rename = "to")]
    pub target_host: String,
    /// For how long, where it lasts.
    #[serde(default)]
    #[serde(rename = "length_ms")]
    pub duration_ms: u64,
    /// The backup or the time that a plan restores, if the operator has chosen one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "at")]
    pub restore_point: Option<RestorePoint>,
    /// The question of a waiting plan that this order answers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub question: Option<plans::QuestionId>,
    /// Of a confirmation: the statement's text.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub statement: Option<String>,
    /// And the signature under it, as `ssh-keygen -Y sign` writes it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub signature: Option<String>,
    /// The tokens of the operators who give the order. With them, the caller need not be root.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tokens: Vec<String>,
}

impl OrderBody {
    /// An order about this host or workload.
    #[must_use]
    pub fn new(name: &str, reason: &str) -> Self {
        Self { subject: name.to_owned(), reason: reason.to_owned(), ..Self::default() }
    }
}

/// The protection that an order would take away, a sentence each.
#[derive(Serialize, Deserialize)]
pub struct ProtectionLossesResponse {
    /// The sentences.
    pub losses: Vec<String>,
}

/// What a host lacks for a plan or a drill.
#[derive(Serialize, Deserialize)]
pub struct MissingRequirements {
    /// A sentence for each.
    #[serde(rename = "losses")]
    pub missing: Vec<String>,
}

/// The backups that a host is making.
#[derive(Default, Serialize, Deserialize)]
pub struct RunningBackups {
    /// The names of their jobs.
    #[serde(rename = "losses")]
    pub jobs: Vec<String>,
}

/// The result of an order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "outcome", rename_all = "snake_case")]
pub enum OrderResponse {
    /// It was taken on; the journal tells the rest.
    Accepted {
        /// The next steps of the agent.
        message: String,
    },
    /// It was not.
    Refused {
        /// Why, and the way out.
        message: String,
        /// The host on which the same order is taken, if this host knows one and cannot pass the order on.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        run_on: Option<String>,
    },
    /// No host or workload of that name is configured.
    UnknownHost {
        /// That name.
        #[serde(default)]
        name: String,
        /// Those that are.
        known: Vec<String>,
    },
}

impl OrderResponse {
    /// A refusal for this reason.
    #[must_use]
    pub fn refused(message: impl Into<String>) -> Self {
        Self::Refused { message: message.into(), run_on: None }
    }

    /// The result in words.
    #[must_use]
    pub fn message(self) -> String {
        match self {
            Self::Accepted { message } | Self::Refused { message, .. } => message,
            Self::UnknownHost { name, known } => {
                format!("there is no host or workload `{name}`. Configured: {}", known.join(", "))
            }
        }
    }
}
