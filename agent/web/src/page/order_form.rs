//! The confirmation page of an *order* (an operator's command), and the handler that submits its form.
//!
//! The page shows a preview of the order's consequences. The form carries a single-use id, so that it cannot
//! be submitted twice, and the digest of the preview. If the consequences have changed by the time the form
//! is submitted, the page is shown again and nothing is done.

use std::time::Instant;

use axum::extract::{Form, Query};
use axum::response::Response;
use maud::{Html, html};
use palisade_client::format_command;
use palisade_client::order::{REASON_CHARS_MAX, UnresolvedOrder, check_reason};
use palisade_client::plans::{PlanRun, QuestionId};
use palisade_config::{OrderKind, parse_duration};
use palisade_os::sync::lock;
use serde::Deserialize;

use super::time::mark_up_timestamps;
use super::widgets::{capitalize, prose_with_commands, state_label};
use super::{PageRequest, Tab, order, plan, restore_point};
use crate::orders::{self, NewOrder, OrderPreview};
use crate::request_error::RequestError;
use crate::view::{ClusterView, HealthState};

/// The suggested duration for orders that have one, such as maintenance.
const DEFAULT_DURATION: &str = "1h";
/// The reason field is focused automatically only if the preview has at most this many sentences. Otherwise
/// the browser would scroll past the preview.
const MAX_SENTENCES_WITH_AUTOFOCUS: usize = 8;

pub(super) const PREVIEW_CHANGED_MESSAGE: &str = "Nothing was done, because the consequences have changed since the page was loaded. Review them, and confirm again.";

/// The fields of the form. The query of a link to the form has a subset of them.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct OrderForm {
    #[serde(rename = "form")]
    form_id: String,
    /// The name of the order's kind. In a link, a space and the subject follow, as in `fence b`.
    order: String,
    #[serde(rename = "about")]
    subject: String,
    #[serde(rename = "to")]
    target_host: String,
    #[serde(rename = "length")]
    duration: String,
    /// The point in time or the snapshot that a plan restores. An empty string makes the page ask for one.
    #[serde(rename = "at")]
    restore_point: Option<String>,
    /// The question of a waiting plan that the order answers.
    question: Option<QuestionId>,
    reason: String,
    #[serde(rename = "signed")]
    signed_text: String,
    /// The digest of the preview that the operator has read.
    #[serde(rename = "forecast")]
    preview_digest: String,

    // The remaining fields are only for confirming that a host is off.
    #[serde(rename = "checked")]
    operator_checks: String,
    /// The operator has to type the host's name, as a safeguard against picking the wrong host.
    #[serde(rename = "typed")]
    typed_host_name: String,
    even_if_on: bool,
}

impl OrderForm {
    fn to_new_order(&self, length_ms: u64, reason: &str) -> NewOrder {
        NewOrder {
            order: self.order.clone(),
            subject: self.subject.clone(),
            target_host: self.target_host.clone(),
            length_ms,
            restore_point: self.restore_point.clone(),
            question: self.question,
            reason: reason.to_owned(),
            signed_text: self.signed_text.clone(),
            operator_checks: self.operator_checks.clone(),
            even_if_on: self.even_if_on,
        }
    }

    /// Checks the fields that the operator has typed, and returns the duration in milliseconds (0 if there is
    /// none).
    fn validate(&self, reason: &str) -> Result<u64, String> {
        check_reason(reason)?;
        let duration_ms = match self.duration.trim() {
            "" => 0,
            text => parse_duration(text).map(|duration| duration.0).ok_or_else(|| {
                format!("`{text}` is not a valid duration. Use a value such as 30min or 2h")
            })?,
        };
        if self.order == OrderKind::Confirm.name {
            let is_complete =
                self.typed_host_name.trim() == self.subject && check_reason(&self.operator_checks).is_ok();
            if !is_complete {
                return Err(format!(
                    "Nothing was done. Describe how you verified that the host is off, and type the name `{}`",
                    self.subject
                ));
            }
        }
        Ok(duration_ms)
    }
}

/// The facts about a plan (a runbook) that are needed to fill in the form for an order about it.
#[derive(Default)]
struct PlanContext {
    needs_restore_point: bool,
    /// The question that the plan is currently asking.
    pending_question: Option<QuestionId>,
    /// The time of the backup that the requested restore point selects.
    exact_backup_time: Option<String>,
}

fn plan_context(
    request: &PageRequest,
    kind: OrderKind,
    plan: &str,
    requested_point: Option<&str>,
) -> PlanContext {
    let clusters = lock(&request.app.clusters);
    let Ok(view) = clusters.view(request.cluster.as_deref(), Instant::now()) else {
        return PlanContext::default();
    };
    PlanContext {
        needs_restore_point: restore_point::is_required(&view, kind, plan),
        pending_question: view.cluster.notes.plan_runs.get(plan).and_then(PlanRun::question),
        exact_backup_time: requested_point
            .and_then(|input| restore_point::exact_backup_time(&view, plan, input)),
    }
}

/// Shows the confirmation page, after first asking for a restore point if the order needs one.
pub(super) async fn show(
    request: PageRequest,
    Query(query): Query<OrderForm>,
) -> Result<Response, RequestError> {
    request.user.check_may_order()?;
    let (kind_name, subject) = query.order.split_once(' ').unwrap_or((&query.order, ""));
    let kind = orders::parse_order_kind(&request.app, kind_name)?;
    request.user.check_may_give(kind)?;

    let plan = plan_context(&request, kind, subject, query.restore_point.as_deref());
    // If the link does not specify a question, the order answers the current one, which the preview will
    // show.
    let is_answer = [OrderKind::PlanNext, OrderKind::PlanAgain, OrderKind::PlanUndo].contains(&kind);
    let question = if is_answer { query.question.or(plan.pending_question) } else { query.question };

    let mut point_input = plan.exact_backup_time.or(query.restore_point);
    if point_input.is_none() && plan.needs_restore_point {
        point_input = Some(String::new());
    }
    if let Some(input) = &point_input
        && let Err(error) = restore_point::parse(input)
    {
        let page = request.page(Tab::Unlisted, |view, _| {
            Ok(restore_point::form(&request, view, &query.order, subject, question, input, &error))
        })?;
        return Ok(request.static_response(&page));
    }

    let form = OrderForm {
        order: kind.name.to_owned(),
        subject: subject.to_owned(),
        target_host: query.target_host,
        duration: DEFAULT_DURATION.to_owned(),
        restore_point: point_input,
        question,
        ..OrderForm::default()
    };
    confirmation_page(&request, &form, None).await
}

pub(super) async fn submit(
    request: PageRequest,
    Form(form): Form<OrderForm>,
) -> Result<Response, RequestError> {
    request.user.check_may_order()?;
    let reason = if form.reason.trim().is_empty() { "no reason given" } else { &form.reason };
    let duration_ms = match form.validate(reason) {
        Ok(duration_ms) => duration_ms,
        Err(error) => return confirmation_page(&request, &form, Some(&error)).await,
    };

    if !is_final_yes(&request, &form) {
        lock(&request.app.authenticator)
            .sessions
            .consume_form_id(&request.user.session_cookie, &form.form_id)?;
        let (_, preview) = parse_and_preview(&request, &form).await?;
        if preview.digest() != form.preview_digest {
            return confirmation_page(&request, &form, Some(PREVIEW_CHANGED_MESSAGE)).await;
        }
    }

    let new_order = if request.app.source.is_fleet() {
        NewOrder { signed_text: form.signed_text, ..NewOrder::default() }
    } else {
        form.to_new_order(duration_ms, reason)
    };
    let id = orders::submit(&request.app, &request.user, new_order, None).await?;
    order::redirect_to(request, &id)
}

/// Whether the form answers yes to the last question of a plan, which the plan is asking right now.
///
/// That form is a single button without a confirmation page, so it has no id and no preview. It needs
/// neither: the answer only ends the plan, and the agent accepts it only once. A fleet server submits the
/// signed text instead of the form's fields, so there the fields say nothing about the order.
fn is_final_yes(request: &PageRequest, form: &OrderForm) -> bool {
    if request.app.source.is_fleet() || form.order != OrderKind::PlanNext.name || form.restore_point.is_some()
    {
        return false;
    }
    let clusters = lock(&request.app.clusters);
    let Ok(view) = clusters.view(None, Instant::now()) else { return false };
    let run = view.cluster.notes.plan_runs.get(&form.subject);
    run.is_some_and(|run| plan::asks_final_question(run) && run.question() == form.question)
}

async fn parse_and_preview(
    request: &PageRequest,
    form: &OrderForm,
) -> Result<(UnresolvedOrder, OrderPreview), RequestError> {
    // The agent previews only valid orders, so use placeholders for the fields that the operator fills in.
    let kind = orders::parse_order_kind(&request.app, &form.order)?;
    let duration_ms =
        if kind.has_duration { parse_duration(DEFAULT_DURATION).map_or(0, |duration| duration.0) } else { 0 };
    let order = orders::parse_order(
        &request.app,
        &request.user,
        form.to_new_order(duration_ms, orders::PREVIEW_REASON),
    )?;
    let preview = orders::preview(&request.app, &request.user, request.cluster.as_deref(), &order).await?;
    Ok((order, preview))
}

/// Renders the preview and the form. `error` explains why the previous submission was rejected.
async fn confirmation_page(
    request: &PageRequest,
    values: &OrderForm,
    error: Option<&str>,
) -> Result<Response, RequestError> {
    let (order, preview) = parse_and_preview(request, values).await?;
    let form_id = lock(&request.app.authenticator).sessions.issue_form_id(&request.user.session_cookie)?;
    let page = request.page(Tab::Unlisted, |view, _| {
        let title = capitalize(&orders::describe_order(&order));
        let main = html! {
            section.verdict.alarm[preview.is_dangerous()] {
                h1 { (mark_up_timestamps(&title)) " in cluster " (view.name) "?" }
                @if let Some(error) = error { (rejection_notice(error)) }
                (warnings(&preview))
                @if !view.is_fresh() {
                    p { (state_label(HealthState::Unknown, "unknown")) " " (prose_with_commands(&view.describe_last_report())) }
                }
            }
            @if preview.obstacle.is_none() {
                div.grid {
                    (consequences(&preview))
                    form method="post" action=(request.link("/orders")) {
                        (hidden_fields(&order, &form_id, &preview))
                        @if request.app.source.is_fleet() { (signed_order_fields(view, &order, values)) }
                        @else { (input_fields(&order, values, &preview, error)) }
                        div.act {
                            button.down[preview.is_dangerous()] { (mark_up_timestamps(&title)) } " "
                            a href=(request.link("/")) { "Cancel" }
                        }
                    }
                }
            }
        };
        Ok((format!("{title}?"), main))
    })?;
    Ok(request.static_response(&page))
}

pub(super) fn rejection_notice(reason: &str) -> Html {
    html! { p #fault role="alert" { (state_label(HealthState::Down, "rejected")) " " (prose_with_commands(reason)) } }
}

pub(super) fn warnings(preview: &OrderPreview) -> Html {
    html! {
        @if let Some(obstacle) = &preview.obstacle {
            p { (state_label(HealthState::Down, "not possible")) " " (prose_with_commands(obstacle)) }
        } @else {
            @for (index, warning) in preview.warnings.iter().enumerate() {
                p { @if index == 0 { strong { (prose_with_commands(warning)) } } @else { (prose_with_commands(warning)) } }
            }
        }
        @if let Some(answers) = &preview.fence_answers {
            p { (state_label(HealthState::Alarm, "fencing has failed")) " " (prose_with_commands(answers)) }
        }
    }
}

pub(super) fn consequences(preview: &OrderPreview) -> Html {
    html! {
        @for (title, sentences) in [("Protection you lose", &preview.protection_losses), ("What will happen", &preview.consequences)] {
            @if !sentences.is_empty() {
                section {
                    h2 { (title) }
                    ul.list { @for sentence in sentences { li { (prose_with_commands(sentence)) } } }
                }
            }
        }
    }
}

fn hidden_fields(order: &UnresolvedOrder, form_id: &str, preview: &OrderPreview) -> Html {
    html! {
        input type="hidden" name="form" value=(form_id);
        input type="hidden" name="forecast" value=(preview.digest());
        input type="hidden" name="order" value=(order.kind.name);
        input type="hidden" name="about" value=(order.subject);
        input type="hidden" name="to" value=(order.target_host);
        @if let Some(point) = &order.restore_point { input type="hidden" name="at" value=(point); }
        @if let Some(question) = order.question { input type="hidden" name="question" value=(question); }
    }
}

/// Renders the fields for an order that is sent to the local agent.
fn input_fields(
    order: &UnresolvedOrder,
    values: &OrderForm,
    preview: &OrderPreview,
    error: Option<&str>,
) -> Html {
    let is_preview_short =
        preview.protection_losses.len() + preview.consequences.len() <= MAX_SENTENCES_WITH_AUTOFOCUS;
    // After an error nothing gets the focus, so that pressing Enter again cannot submit the form unread.
    let should_focus_reason = is_preview_short && error.is_none() && order.kind != OrderKind::Confirm;
    html! {
        @if order.kind == OrderKind::Confirm {
            label for="checked" { "How did you verify that the host is off?" }
            p.hint #checks { "For example: both power cords are unplugged." }
            input #checked name="checked" value=(values.operator_checks) required maxlength=(REASON_CHARS_MAX)
                autocomplete="off" aria-describedby="checks";
            label for="even_if_on" { "If a power device reports that the power is on" }
            p.hint #power { "A PDU outlet stays on even if the host's power cords are unplugged. An override is recorded in the audit log." }
            select #even_if_on name="even_if_on" aria-describedby="power" {
                option value="false" { "Reject this action" }
                option value="true" selected[values.even_if_on] { "Confirm anyway (--even-if-on)" }
            }
            label for="typed" { "Type the host name to confirm" }
            input #typed name="typed" required autocomplete="off" autocapitalize="none" spellcheck="false";
        }
        @if order.kind.has_duration {
            label for="length" { "Duration" }
            p.hint { "The preview above assumes " (DEFAULT_DURATION) "." }
            input #length name="length" value=(values.duration) required autocomplete="off";
        }
        label for="reason" { "Reason" @if !preview.is_dangerous() { " (optional)" } }
        p.hint #hint { "Recorded in the audit log, with your name and the time." }
        input #reason name="reason" value=(values.reason) required[preview.is_dangerous()] autofocus[should_focus_reason]
            maxlength=(REASON_CHARS_MAX) autocomplete="off" aria-describedby="hint";
    }
}

/// Renders the field for pasting a signed order, and the CLI command that creates one.
fn signed_order_fields(view: &ClusterView<'_>, order: &UnresolvedOrder, values: &OrderForm) -> Html {
    let mut members = view.deciding_report.iter().flat_map(|report| &report.status().view);
    // Address the order to a member other than its subject, because a host cannot fence itself.
    let recipient = members.find(|host| **host != order.subject).map_or("HOST", String::as_str);
    let duration_option = if order.kind.has_duration { " --for 1h" } else { "" };
    let at_option = match &order.restore_point {
        Some(point) => format!(" {}", format_command(&["--at".to_owned(), point.to_string()])),
        None => String::new(),
    };
    let question_option =
        order.question.map(|question| format!(" --question {question}")).unwrap_or_default();
    let kind_and_subject = format!("{} {}", order.kind.name, order.subject);
    html! {
        label for="signed" { "Signed command" }
        p.hint #hint {
            "Hosts accept only signed commands from the broker. Run this command on the machine that has your key, and paste its output: "
            code.cmd {
                "palisade order make " (kind_and_subject.trim()) " --cluster " (view.name) " --to " (recipient)
                (duration_option) (at_option) (question_option) " --reason TEXT --key FILE"
            }
        }
        textarea #signed name="signed" rows="12" required spellcheck="false" aria-describedby="hint" { (values.signed_text) }
    }
}
