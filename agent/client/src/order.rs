//! The orders of operators, by the names of the configuration. They are the same on the local socket and in signed messages.
//!
//! Decides: whether an order is complete, and which request of the engine it is. Never: whether whoever gave it may.

pub mod signed;
pub mod waiting;

use palisade_config::order::{OrderArguments, OrderKind, OrderRequest, OrderSubject, SubjectKind};
use palisade_config::{Cluster, SignedOrderSettings};
use palisade_proto::Duration;
use serde::{Deserialize, Serialize};

use crate::plans::QuestionId;
use crate::{OrderBody, OrderResponse, RestorePoint};

/// The longest reason, in characters: it is kept in the journal for good.
pub const REASON_CHARS_MAX: usize = 500;
/// The longest name that is passed on.
const NAME_MAX: usize = 64;

/// A reason as the journal keeps it.
///
/// # Errors
/// It is empty, too long, or more than one line.
pub fn check_reason(reason: &str) -> Result<String, String> {
    let reason = reason.trim().to_owned();
    let length = reason.chars().count();
    if reason.is_empty() || length > REASON_CHARS_MAX || reason.chars().any(char::is_control) {
        return Err(format!("the reason must be one line of 1 to {REASON_CHARS_MAX} characters"));
    }
    Ok(reason)
}

/// How many operators have to give an order. The choice of the data begins a plan's restore, so it also needs as many as `plan-run` does.
pub fn operators_needed(orders: &SignedOrderSettings, verb: OrderKind, at: Option<&RestorePoint>) -> usize {
    orders.required_signatures(verb).max(at.map_or(1, |_| orders.required_signatures(OrderKind::PlanRun)))
}

/// An order, not checked against the configuration yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnresolvedOrder {
    /// The order.
    #[serde(rename = "verb")]
    pub kind: OrderKind,
    /// The host's or the workload's name; empty where it is about all of them.
    #[serde(rename = "name")]
    pub subject: String,
    /// The host that a workload moves to, or whose copy or backup is meant; empty where none is named, and for anything else.
    #[serde(rename = "to")]
    pub target_host: String,
    /// For how long; zero where nothing lasts.
    #[serde(rename = "length_ms")]
    pub duration_ms: u64,
    /// The backup or the time that a plan restores, if the operator has chosen one.
    #[serde(rename = "at")]
    pub restore_point: Option<RestorePoint>,
    /// The question of a waiting plan that this order answers.
    pub question: Option<QuestionId>,
    /// The reason in the operator's words: one line, never empty.
    pub reason: String,
}

impl UnresolvedOrder {
    /// Whether everything is there that such an order needs, and nothing else.
    ///
    /// # Errors
    /// The fault of the order.
    pub fn validate(self) -> Result<Self, String> {
        let named = is_valid_name(&self.subject);
        match self.kind.subject_kind() {
            SubjectKind::Nothing if !self.subject.is_empty() => {
                return Err("this command applies to all hosts: leave out the name".to_owned());
            }
            SubjectKind::Host
            | SubjectKind::Workload
            | SubjectKind::Plan
            | SubjectKind::Site
            | SubjectKind::Backup
                if !named =>
            {
                return Err(format!(
                    "the name of the host, site, workload, backup or plan must be 1 to {NAME_MAX} letters, digits, dots, underscores and hyphens"
                ));
            }
            SubjectKind::Nothing
            | SubjectKind::Host
            | SubjectKind::Workload
            | SubjectKind::Plan
            | SubjectKind::Site
            | SubjectKind::Backup => {}
        }
        let takes_host = matches!(
            self.kind,
            OrderKind::Move | OrderKind::MoveOrRestart | OrderKind::RebuildReplica | OrderKind::NewGeneration
        ) || self.kind.is_replica_task()
            || self.kind.backup_task().is_some();
        if !self.target_host.is_empty() && (!takes_host || !is_valid_name(&self.target_host)) {
            return Err(
                "`to` must be the name of a host, and is allowed only when a workload is moved, or in a command about a replica or a backup".to_owned()
            );
        }
        if self.restore_point.is_some()
            && ![OrderKind::PlanRun, OrderKind::PlanNext, OrderKind::PlanAgain].contains(&self.kind)
        {
            return Err(
                "only `plan-run`, `plan-next` and `plan-again` accept a time to restore to (--at or `at`)"
                    .to_owned(),
            );
        }
        if self.question.is_some()
            && (self.kind.subject_kind() != SubjectKind::Plan || self.kind == OrderKind::PlanRun)
        {
            return Err("only an answer to a plan accepts a question (--question or `question`)".to_owned());
        }
        match (self.kind.has_duration, self.duration_ms > 0) {
            (true, false) => {
                return Err("this command needs a length of time (--for, or `length_ms` above 0)".to_owned());
            }
            (false, true) => {
                return Err("this command does not accept a length of time (--for or `length_ms`)".to_owned());
            }
            (true, true) | (false, false) => {}
        }
        let reason = check_reason(&self.reason)?;
        Ok(Self { reason, ..self })
    }

    /// The order as the local API takes it.
    #[must_use]
    pub fn to_body(&self) -> OrderBody {
        let Self {
            subject: name,
            target_host: to,
            duration_ms: length_ms,
            restore_point: at,
            question,
            reason,
            kind: _,
        } = self.clone();
        OrderBody {
            target_host: to,
            duration_ms: length_ms,
            restore_point: at,
            question,
            ..OrderBody::new(&name, &reason)
        }
    }

    /// The order in words, such as `fence b`.
    #[must_use]
    pub fn describe(&self) -> String {
        let data = self.restore_point.as_ref().map(|point| format!(" with {}", point.describe()));
        let question = self.question.map(|question| format!(", in answer to question {question}"));
        let joint = if matches!(self.kind, OrderKind::Move | OrderKind::MoveOrRestart) { "to" } else { "on" };
        let host = if self.target_host.is_empty() {
            String::new()
        } else {
            format!(" {joint} {}", self.target_host)
        };
        self.kind.journal_template.replace("{}", &self.subject)
            + &host
            + &data.unwrap_or_default()
            + &question.unwrap_or_default()
    }

    /// The engine's request, as `by` makes it. A confirmation goes without a statement.
    ///
    /// # Errors
    /// There is nothing of that name.
    pub fn into_request(self, cluster: &Cluster, by: String) -> Result<OrderRequest, OrderResponse> {
        let Self {
            kind: verb,
            subject: name,
            target_host: to,
            duration_ms: length_ms,
            reason,
            restore_point: _,
            question: _,
        } = self;
        let host = |name: &str| {
            let known = || cluster.hosts.iter().map(|host| host.name.clone()).collect();
            let found = cluster.host_named(name).map(|host| host.id);
            found.ok_or_else(|| OrderResponse::UnknownHost { name: name.to_owned(), known: known() })
        };
        let workload = |name: &str| {
            let known = || cluster.workloads.iter().map(|workload| workload.name.clone()).collect();
            let found = cluster.workload_named(name).map(|workload| workload.id);
            found.ok_or_else(|| OrderResponse::UnknownHost { name: name.to_owned(), known: known() })
        };
        let to = if to.is_empty() { None } else { Some(host(&to)?) };
        let given = OrderArguments { target_host: to, duration: Duration(length_ms), reason, ordered_by: by };
        Ok(match verb.subject {
            OrderSubject::Host(request) => request(host(&name)?, given),
            OrderSubject::Workload(request) => request(workload(&name)?, given),
            OrderSubject::Site(request) if cluster.site_named(&name).is_some() => request(name, given),
            OrderSubject::Site(_) => {
                let known = cluster.sites.iter().map(|site| site.name.clone()).collect();
                return Err(OrderResponse::UnknownHost { name, known });
            }
            OrderSubject::Cluster(request) => request(given),
            OrderSubject::ForJobsService(_) => {
                return Err(OrderResponse::refused("palisade-jobs has to carry out this command"));
            }
        })
    }
}

/// Whether this can be a host's or a workload's name.
pub fn is_valid_name(text: &str) -> bool {
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    (1..=NAME_MAX).contains(&text.len()) && text.bytes().all(allowed)
}
