//! Validates an operator's *order*, such as a request to fence a host, and converts it into a request to the
//! engine.
//!
//! An order refers to hosts and workloads by name, and has the same form on the local socket and in a signed
//! message. This module does not check whether the operator is authorised to give the order.

pub mod signed;
pub mod waiting;

use palisade_config::order::{OrderArguments, OrderKind, OrderRequest, OrderSubject, SubjectKind};
use palisade_config::{Cluster, SignedOrderSettings};
use palisade_proto::{Duration, HostId, WorkloadId};
use serde::{Deserialize, Serialize};

use crate::plans::QuestionId;
use crate::{OrderBody, OrderResponse, RestorePoint};

/// The maximum length of a reason, which is kept in the journal permanently.
pub const REASON_CHARS_MAX: usize = 500;
/// The maximum length of a name in an order.
const NAME_MAX: usize = 64;

/// Validates an operator's reason, and returns it without surrounding whitespace.
///
/// # Errors
/// Fails if the reason is empty, too long, or not a single line.
pub fn check_reason(reason: &str) -> Result<String, String> {
    let reason = reason.trim().to_owned();
    let length = reason.chars().count();
    if reason.is_empty() || length > REASON_CHARS_MAX || reason.chars().any(char::is_control) {
        return Err(format!("the reason must be one line of 1 to {REASON_CHARS_MAX} characters"));
    }
    Ok(reason)
}

/// Returns how many operators have to give an order.
///
/// An order with a restore point makes a plan (an automated runbook) restore a backup. Such an order
/// therefore needs at least as many operators as starting a plan with `plan-run`.
pub fn operators_needed(
    settings: &SignedOrderSettings,
    kind: OrderKind,
    restore_point: Option<&RestorePoint>,
) -> usize {
    let minimum = if restore_point.is_some() { settings.required_signatures(OrderKind::PlanRun) } else { 1 };
    settings.required_signatures(kind).max(minimum)
}

/// An order whose names have not been looked up in the configuration yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnresolvedOrder {
    /// The kind of order.
    #[serde(rename = "verb")]
    pub kind: OrderKind,
    /// The name of the host, site, workload, backup or plan. Empty if the order applies to the whole cluster.
    #[serde(rename = "name")]
    pub subject: String,
    /// The host that a workload moves to, or that holds the replica or backup in question. Empty if there is
    /// none.
    #[serde(rename = "to")]
    pub target_host: String,
    /// How long the order lasts, or zero if it has no duration.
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
    /// Checks that the order has exactly the arguments that its kind needs, and trims the reason.
    ///
    /// # Errors
    /// Returns a description of the first invalid argument.
    pub fn validate(self) -> Result<Self, String> {
        self.check_subject()?;
        self.check_target_host()?;
        self.check_plan_arguments()?;
        self.check_duration()?;
        let reason = check_reason(&self.reason)?;
        Ok(Self { reason, ..self })
    }

    fn check_subject(&self) -> Result<(), String> {
        let needs_subject = self.kind.subject_kind() != SubjectKind::Nothing;
        if !needs_subject && !self.subject.is_empty() {
            return Err("this command applies to all hosts: leave out the name".to_owned());
        }
        if needs_subject && !is_valid_name(&self.subject) {
            return Err(format!(
                "the name of the host, site, workload, backup or plan must be 1 to {NAME_MAX} letters, digits, dots, underscores and hyphens"
            ));
        }
        Ok(())
    }

    fn check_target_host(&self) -> Result<(), String> {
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
        Ok(())
    }

    fn check_plan_arguments(&self) -> Result<(), String> {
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
        Ok(())
    }

    fn check_duration(&self) -> Result<(), String> {
        if self.kind.has_duration && self.duration_ms == 0 {
            return Err("this command needs a length of time (--for, or `length_ms` above 0)".to_owned());
        }
        if !self.kind.has_duration && self.duration_ms > 0 {
            return Err("this command does not accept a length of time (--for or `length_ms`)".to_owned());
        }
        Ok(())
    }

    /// Converts the order into a request body for the local API.
    #[must_use]
    pub fn to_body(&self) -> OrderBody {
        let Self { subject, target_host, duration_ms, restore_point, question, reason, kind: _ } =
            self.clone();
        OrderBody { target_host, duration_ms, restore_point, question, ..OrderBody::new(&subject, &reason) }
    }

    /// Describes the order, such as `fence b`.
    #[must_use]
    pub fn describe(&self) -> String {
        let restore_point = self.restore_point.as_ref().map(|point| format!(" with {}", point.describe()));
        let question = self.question.map(|question| format!(", in answer to question {question}"));
        let preposition =
            if matches!(self.kind, OrderKind::Move | OrderKind::MoveOrRestart) { "to" } else { "on" };
        let host = if self.target_host.is_empty() {
            String::new()
        } else {
            format!(" {preposition} {}", self.target_host)
        };
        self.kind.journal_template.replace("{}", &self.subject)
            + &host
            + &restore_point.unwrap_or_default()
            + &question.unwrap_or_default()
    }

    /// Resolves the names, and converts the order into a request to the engine. If the order confirms that a
    /// host is off, the request does not include the operator's signed statement.
    ///
    /// # Errors
    /// Fails if a name is not configured, or if the order is one for `palisade-jobs`.
    pub fn into_request(self, cluster: &Cluster, ordered_by: String) -> Result<OrderRequest, OrderResponse> {
        let Self { kind, subject, target_host, duration_ms, reason, restore_point: _, question: _ } = self;
        let target_host =
            if target_host.is_empty() { None } else { Some(resolve_host(cluster, &target_host)?) };
        let arguments = OrderArguments { target_host, duration: Duration(duration_ms), reason, ordered_by };
        Ok(match kind.subject {
            OrderSubject::Host(make_request) => make_request(resolve_host(cluster, &subject)?, arguments),
            OrderSubject::Workload(make_request) => {
                make_request(resolve_workload(cluster, &subject)?, arguments)
            }
            OrderSubject::Site(make_request) if cluster.site_named(&subject).is_some() => {
                make_request(subject, arguments)
            }
            OrderSubject::Site(_) => {
                let known = cluster.sites.iter().map(|site| site.name.clone()).collect();
                return Err(OrderResponse::UnknownHost { name: subject, known });
            }
            OrderSubject::Cluster(make_request) => make_request(arguments),
            OrderSubject::ForJobsService(_) => {
                return Err(OrderResponse::refused("palisade-jobs has to carry out this command"));
            }
        })
    }
}

fn resolve_host(cluster: &Cluster, name: &str) -> Result<HostId, OrderResponse> {
    let Some(host) = cluster.host_named(name) else {
        let known = cluster.hosts.iter().map(|host| host.name.clone()).collect();
        return Err(OrderResponse::UnknownHost { name: name.to_owned(), known });
    };
    Ok(host.id)
}

fn resolve_workload(cluster: &Cluster, name: &str) -> Result<WorkloadId, OrderResponse> {
    let Some(workload) = cluster.workload_named(name) else {
        let known = cluster.workloads.iter().map(|workload| workload.name.clone()).collect();
        return Err(OrderResponse::UnknownHost { name: name.to_owned(), known });
    };
    Ok(workload.id)
}

/// Whether `text` is a valid name for a host or a workload.
pub fn is_valid_name(text: &str) -> bool {
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    (1..=NAME_MAX).contains(&text.len()) && text.bytes().all(allowed)
}
