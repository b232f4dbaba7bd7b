//! The page on which an operator reads what an order does, and gives it.

use std::time::Instant;

use axum::extract::{Form, Query};
use axum::response::Response;
use maud::{Markup, html};
use palisade_client::format_command;
use palisade_client::order::{REASON_CHARS_MAX, UnresolvedOrder, check_reason};
use palisade_client::plans::{PlanRun, QuestionId};
use palisade_config::{OrderKind, parse_duration};
use palisade_os::sync::lock;
use serde::Deserialize;

use super::time::mark_up_timestamps;
use super::widgets::{capitalize, prose_with_commands, state_label};
use super::{PageRequest, Tab, order, restore_point};
use crate::orders::{self, NewOrder, OrderPreview};
use crate::request_error::RequestError;
use crate::view::{ClusterView, HealthState};

/// The length that is offered for an order that lasts.
const LENGTH: &str = "1h";
/// With more sentences above it, the field for the reason does not get the focus, which would scroll past them.
const SENTENCES_MAX: usize = 8;

/// Why a form is shown again.
pub(super) const PREVIEW_CHANGED_MESSAGE: &str =
    "Nothing was done, because the consequences have changed since you read them. Read them again.";

/// The query of the page, and its form.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Filled {
    form: String,
    /// In a query, a space and `about` follow.
    order: String,
    about: String,
    to: String,
    length: String,
    /// The data that a plan restores. If it is empty, the page asks for it.
    at: Option<String>,
    /// The wait of a plan at which the operator has chosen the answer.
    question: Option<QuestionId>,
    reason: String,
    signed: String,
    /// The digest of the preview that the operator has read.
    forecast: String,
    /// For a host that is confirmed off: what the operator has checked, and its name once more.
    checked: String,
    typed: String,
    even_if_on: bool,
}

impl Filled {
    fn order(&self, length_ms: u64, reason: &str) -> NewOrder {
        let Self { order, about, to, at, question, signed, .. } = self;
        let (order, about, to, at, signed) =
            (order.clone(), about.clone(), to.clone(), at.clone(), signed.clone());
        NewOrder {
            order,
            subject: about,
            target_host: to,
            length_ms,
            restore_point: at,
            question: *question,
            reason: reason.to_owned(),
            signed_text: signed,
            operator_checks: self.checked.clone(),
            even_if_on: self.even_if_on,
        }
    }
}

pub(super) async fn show(
    visit: PageRequest,
    Query(mut chosen): Query<Filled>,
) -> Result<Response, RequestError> {
    visit.user.check_may_order()?;
    let link = std::mem::take(&mut chosen.order);
    let (verb, about) = link.split_once(' ').unwrap_or((&link, ""));
    let verb = orders::parse_order_kind(&visit.app, verb)?;
    visit.user.check_may_give(verb)?;
    let (is_asked, waits_at, exact) = lock(&visit.app.clusters)
        .view(visit.cluster.as_deref(), Instant::now())
        .map(|view| {
            (
                restore_point::is_required(&view, verb, about),
                view.cluster.notes.plan_runs.get(about).and_then(PlanRun::question),
                chosen.at.as_ref().and_then(|typed| restore_point::exact_backup_time(&view, about, typed)),
            )
        })
        .unwrap_or_default();
    // The operator reads the question on this page, also if the link names none.
    let question =
        chosen.question.or(waits_at
            .filter(|_| [OrderKind::PlanNext, OrderKind::PlanAgain, OrderKind::PlanUndo].contains(&verb)));
    let at = exact.or(chosen.at).or_else(|| is_asked.then(String::new));
    if let Some((typed, Err(fault))) = at.as_ref().map(|typed| (typed, restore_point::parse(typed))) {
        let form = visit.page(Tab::Orders, |view, _| {
            Ok(restore_point::form(&visit, view, &link, about, question, typed, &fault))
        })?;
        return Ok(visit.static_response(&form));
    }
    let (order, about, length) = (verb.name.to_owned(), about.to_owned(), LENGTH.to_owned());
    page(&visit, &Filled { order, about, to: chosen.to, length, at, question, ..Filled::default() }, None)
        .await
}

pub(super) async fn submit(visit: PageRequest, Form(filled): Form<Filled>) -> Result<Response, RequestError> {
    visit.user.check_may_order()?;
    let reason = if filled.reason.trim().is_empty() { "no reason given" } else { &filled.reason };
    let length_ms = match filled.length.trim() {
        "" => Ok(0),
        length => parse_duration(length)
            .map(|length| length.0)
            .ok_or_else(|| format!("`{length}` is not a valid length of time. Write it like 30min or 2h")),
    };
    let length_ms = match check_reason(reason).and(length_ms) {
        Ok(length_ms) => length_ms,
        Err(fault) => return page(&visit, &filled, Some(&fault)).await,
    };
    if filled.order == OrderKind::Confirm.name
        && (filled.typed.trim() != filled.about || check_reason(&filled.checked).is_err())
    {
        let fault =
            format!("Nothing was done. Say what you have checked, and type the name `{}`", filled.about);
        return page(&visit, &filled, Some(&fault)).await;
    }
    // An answer to a question counts once by itself, and only for that question.
    if filled.question.is_none() {
        lock(&visit.app.authenticator).sessions.consume_form_id(&visit.user.session_cookie, &filled.form)?;
        if preview(&visit, &filled).await?.1.digest() != filled.forecast {
            return page(&visit, &filled, Some(PREVIEW_CHANGED_MESSAGE)).await;
        }
    }
    let new = match visit.app.source.is_fleet() {
        true => NewOrder { signed_text: filled.signed, ..NewOrder::default() },
        false => filled.order(length_ms, reason),
    };
    let id = orders::submit(&visit.app, &visit.user, new, None).await?;
    order::redirect_to(visit, &id)
}

async fn preview(
    visit: &PageRequest,
    filled: &Filled,
) -> Result<(UnresolvedOrder, OrderPreview), RequestError> {
    // The agent tells the losses only of a complete order.
    let lasts = orders::parse_order_kind(&visit.app, &filled.order)?.has_duration;
    let length_ms = parse_duration(LENGTH).filter(|_| lasts).map_or(0, |length| length.0);
    let wanted = orders::parse_order(&visit.app, &visit.user, filled.order(length_ms, "a question"))?;
    let preview = orders::preview(&visit.app, &visit.user, visit.cluster.as_deref(), &wanted).await?;
    Ok((wanted, preview))
}

/// `fault` says why the form was not taken.
async fn page(visit: &PageRequest, filled: &Filled, fault: Option<&str>) -> Result<Response, RequestError> {
    let (wanted, preview) = preview(visit, filled).await?;
    let form = lock(&visit.app.authenticator).sessions.issue_form_id(&visit.user.session_cookie)?;
    let page = visit.page(Tab::Orders, |view, _| {
        let words = capitalize(&orders::describe_order(&wanted));
        let main = html! {
            section.verdict.alarm[preview.is_dangerous()] {
                h1 { (mark_up_timestamps(&words)) " in " (view.name) "?" }
                @if let Some(fault) = fault { (rejection_notice(fault)) }
                (warnings(&preview))
                @if view.state == HealthState::Unknown { p { (state_label(HealthState::Unknown, "unknown")) " " (prose_with_commands(&view.describe_last_report())) } }
            }
            @if preview.obstacle.is_none() {
                div.grid {
                    (consequences(&preview))
                    form method="post" action=(visit.link("/orders")) {
                        (hidden_fields(&wanted, &form, &preview))
                        @if visit.app.source.is_fleet() { (signed_fields(view, &wanted, filled)) } @else { (own_fields(&wanted, filled, &preview, fault.is_none())) }
                        div.act { button.down[preview.is_dangerous()] { (mark_up_timestamps(&words)) } " " a href=(visit.link("/")) { "Do nothing" } }
                    }
                }
            }
        };
        Ok((format!("{words}?"), main))
    })?;
    Ok(visit.static_response(&page))
}

pub(super) fn rejection_notice(why: &str) -> Markup {
    html! { p #fault role="alert" { (state_label(HealthState::Down, "rejected")) " " (prose_with_commands(why)) } }
}

pub(super) fn warnings(preview: &OrderPreview) -> Markup {
    html! {
        @if let Some(why) = &preview.obstacle { p { (state_label(HealthState::Down, "not possible")) " " (prose_with_commands(why)) } }
        @else { @for (at, warning) in preview.warnings.iter().enumerate() { p { @if at == 0 { strong { (prose_with_commands(warning)) } } @else { (prose_with_commands(warning)) } } } }
        @if let Some(words) = &preview.fence_answers { p { (state_label(HealthState::Alarm, "fencing has failed")) " " (prose_with_commands(words)) } }
    }
}

pub(super) fn consequences(preview: &OrderPreview) -> Markup {
    html! {
        @for (title, sentences) in [("What is lost", &preview.protection_losses), ("What happens", &preview.consequences)] {
            @if !sentences.is_empty() { section { h2 { (title) } ul.list { @for sentence in sentences { li { (prose_with_commands(sentence)) } } } } }
        }
    }
}

fn hidden_fields(wanted: &UnresolvedOrder, form: &str, preview: &OrderPreview) -> Markup {
    html! {
        input type="hidden" name="form" value=(form);
        input type="hidden" name="forecast" value=(preview.digest());
        input type="hidden" name="order" value=(wanted.kind.name);
        input type="hidden" name="about" value=(wanted.subject);
        input type="hidden" name="to" value=(wanted.target_host);
        @if let Some(at) = &wanted.restore_point { input type="hidden" name="at" value=(at); }
        @if let Some(question) = wanted.question { input type="hidden" name="question" value=(question); }
    }
}

/// `is_first`: a form that is shown again gets no focus, so that a second Enter does not send it unread.
fn own_fields(wanted: &UnresolvedOrder, filled: &Filled, preview: &OrderPreview, is_first: bool) -> Markup {
    let is_short = preview.protection_losses.len() + preview.consequences.len() <= SENTENCES_MAX;
    html! {
        @if wanted.kind == OrderKind::Confirm {
            label for="checked" { "What have you checked?" }
            p.hint #checks { "Such as: both power cords are out." }
            input #checked name="checked" value=(filled.checked) required maxlength=(REASON_CHARS_MAX) autocomplete="off" aria-describedby="checks";
            label for="even_if_on" { "If a power device reports on" }
            p.hint #power { "A PDU also reports on after the power cords are pulled. The audit log records an override." }
            select #even_if_on name="even_if_on" aria-describedby="power" {
                option value="false" { "Reject this action" }
                option value="true" selected[filled.even_if_on] { "Confirm anyway (--even-if-on)" }
            }
            label for="typed" { "Type the name of the host" }
            input #typed name="typed" required autocomplete="off" autocapitalize="none" spellcheck="false";
        }
        @if wanted.kind.has_duration { label for="length" { "For how long" } p.hint { "The text above assumes " (LENGTH) "." } input #length name="length" value=(filled.length) required autocomplete="off"; }
        label for="reason" { "Reason" @if !preview.is_dangerous() { " (optional)" } }
        p.hint #hint { "The audit log keeps it, with your name and the time." }
        input #reason name="reason" value=(filled.reason) required[preview.is_dangerous()] autofocus[is_short && is_first && wanted.kind != OrderKind::Confirm]
            maxlength=(REASON_CHARS_MAX) autocomplete="off" aria-describedby="hint";
    }
}

fn signed_fields(view: &ClusterView<'_>, wanted: &UnresolvedOrder, filled: &Filled) -> Markup {
    let hosts = view.deciding_report.iter().flat_map(|report| &report.status().view);
    // A host does not fence itself.
    let to = hosts.into_iter().find(|host| **host != wanted.subject).map_or("HOST", String::as_str);
    let lasts = if wanted.kind.has_duration { " --for 1h" } else { "" };
    let at = wanted.restore_point.as_ref().map(|at| format_command(&["--at".to_owned(), at.to_string()]));
    let at = at.map(|at| format!(" {at}")).unwrap_or_default();
    let question = wanted.question.map(|question| format!(" --question {question}")).unwrap_or_default();
    let what = format!("{} {}", wanted.kind.name, wanted.subject);
    html! {
        label for="signed" { "Signed command" }
        p.hint #hint {
            "Hosts accept only signed commands from the broker. Run this command where your key is, and paste its output: "
            code.cmd { "palisade order make " (what.trim()) " --cluster " (view.name) " --to " (to) (lasts) (at) (question) " --reason TEXT --key FILE" }
        }
        textarea #signed name="signed" rows="12" required spellcheck="false" aria-describedby="hint" { (filled.signed) }
    }
}
