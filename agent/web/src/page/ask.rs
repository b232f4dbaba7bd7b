//! The page on which an operator reads what an order does, and gives it.

use std::time::Instant;

use axum::extract::{Form, Query};
use axum::response::Response;
use maud::{Markup, html};
use palisade_client::command_line;
use palisade_client::order::{REASON_MAX, Wanted, one_line};
use palisade_client::plans::{PlanRun, Question};
use palisade_core::config::{Verb, duration};
use serde::Deserialize;

use super::parts::{capital, label, prose};
use super::{Tab, Visit, order, restore_point};
use crate::locked;
use crate::orders::{self, NewOrder, Preview};
use crate::refusal::Refusal;
use crate::view::{State, View};

/// The length that is offered for an order that lasts.
const LENGTH: &str = "1h";
/// With more sentences above it, the field for the reason does not get the focus, which would scroll past them.
const SENTENCES_MAX: usize = 8;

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
    question: Option<Question>,
    reason: String,
    signed: String,
}

impl Filled {
    fn order(&self, length_ms: u64, reason: &str) -> NewOrder {
        let Self { order, about, to, at, question, signed, .. } = self;
        let (order, about, to, at, signed) =
            (order.clone(), about.clone(), to.clone(), at.clone(), signed.clone());
        NewOrder { order, about, to, length_ms, at, question: *question, reason: reason.to_owned(), signed }
    }
}

pub(super) async fn ask(visit: Visit, Query(mut chosen): Query<Filled>) -> Result<Response, Refusal> {
    visit.visitor.may_order()?;
    let link = std::mem::take(&mut chosen.order);
    let (verb, about) = link.split_once(' ').unwrap_or((&link, ""));
    let verb = orders::verb(&visit.app, verb)?;
    visit.visitor.may_give(verb)?;
    let (is_asked, waits_at) = locked(&visit.app.clusters)
        .view(visit.cluster.as_deref(), Instant::now())
        .map(|view| {
            (
                restore_point::is_asked(&view, verb, about),
                view.cluster.notes.runs.get(about).and_then(PlanRun::question),
            )
        })
        .unwrap_or_default();
    // The operator reads the question on this page, also if the link names none.
    let question = chosen
        .question
        .or(waits_at.filter(|_| [Verb::PlanNext, Verb::PlanAgain, Verb::PlanUndo].contains(&verb)));
    let at = chosen.at.or_else(|| is_asked.then(String::new));
    if let Some((typed, Err(fault))) = at.as_ref().map(|typed| (typed, restore_point::read(typed))) {
        let form = restore_point::question(&visit, &link, about, question, typed, &fault);
        return Ok(visit.still(&visit.page(Tab::Orders, |_, _| Ok(form))?));
    }
    let (order, about, length) = (verb.name.to_owned(), about.to_owned(), LENGTH.to_owned());
    page(&visit, &Filled { order, about, to: chosen.to, length, at, question, ..Filled::default() }, None)
        .await
}

pub(super) async fn give(visit: Visit, Form(filled): Form<Filled>) -> Result<Response, Refusal> {
    visit.visitor.may_order()?;
    let reason = if filled.reason.trim().is_empty() { "no reason given" } else { &filled.reason };
    let length_ms = match filled.length.trim() {
        "" => Ok(0),
        length => duration(length)
            .map(|length| length.0)
            .ok_or_else(|| format!("`{length}` is not a valid length of time. Write it like 30min or 2h")),
    };
    let length_ms = match one_line(reason).and(length_ms) {
        Ok(length_ms) => length_ms,
        Err(fault) => return page(&visit, &filled, Some(&fault)).await,
    };
    // An answer to a question counts once by itself.
    if filled.question.is_none() {
        locked(&visit.app.access).sessions.close_form(&visit.visitor.session, &filled.form)?;
    }
    let id = orders::give(&visit.app, &visit.visitor, filled.order(length_ms, reason), None).await?;
    order::show(visit, &id)
}

/// `fault` says why the form was not taken.
async fn page(visit: &Visit, filled: &Filled, fault: Option<&str>) -> Result<Response, Refusal> {
    // The agent tells the losses only of a complete order.
    let lasts = orders::verb(&visit.app, &filled.order)?.lasts;
    let length_ms = duration(LENGTH).filter(|_| lasts).map_or(0, |length| length.0);
    let wanted = orders::wanted(&visit.app, &visit.visitor, filled.order(length_ms, "a question"))?;
    let preview = orders::preview(&visit.app, &visit.visitor, visit.cluster.as_deref(), &wanted).await?;
    let form = locked(&visit.app.access).sessions.open_form(&visit.visitor.session)?;
    let page = visit.page(Tab::Orders, |view, _| {
        let words = capital(&wanted.words());
        let main = html! {
            section.verdict.alarm[preview.is_dangerous()] {
                h1 { (words) " in " (view.name) "?" }
                (warnings(&preview))
                @if view.state == State::Unknown { p { (label(State::Unknown, "unknown")) " " (prose(&view.last_word())) } }
            }
            div.grid {
                (consequences(&preview))
                form method="post" action=(visit.link("/orders")) {
                    input type="hidden" name="form" value=(form);
                    @if let Some(fault) = fault { p #fault role="alert" { (label(State::Down, "rejected")) " " (prose(fault)) } }
                    @if visit.app.source.is_fleet() { (signed_fields(view, &wanted)) } @else { (own_fields(&wanted, filled, &preview)) }
                    div.act { button.down[preview.is_dangerous()] { (words) } " " a href=(visit.link("/")) { "Do nothing" } }
                }
            }
        };
        Ok((format!("{words}?"), main))
    })?;
    Ok(visit.still(&page))
}

pub(super) fn warnings(preview: &Preview) -> Markup {
    html! { @for warning in &preview.warnings { p { strong { (prose(warning)) } } } }
}

pub(super) fn consequences(preview: &Preview) -> Markup {
    html! {
        @for (title, sentences) in [("What is lost", &preview.losses), ("What happens", &preview.consequences)] {
            @if !sentences.is_empty() { section { h2 { (title) } ul.list { @for sentence in sentences { li { (prose(sentence)) } } } } }
        }
    }
}

fn own_fields(wanted: &Wanted, filled: &Filled, preview: &Preview) -> Markup {
    let is_short = preview.losses.len() + preview.consequences.len() <= SENTENCES_MAX;
    html! {
        input type="hidden" name="order" value=(wanted.verb.name);
        input type="hidden" name="about" value=(wanted.name);
        input type="hidden" name="to" value=(wanted.to);
        @if let Some(at) = &wanted.at { input type="hidden" name="at" value=(at); }
        @if let Some(question) = wanted.question { input type="hidden" name="question" value=(question); }
        @if wanted.verb.lasts { label for="length" { "For how long" } input #length name="length" value=(filled.length) required autocomplete="off"; }
        label for="reason" { "Reason" @if !preview.is_dangerous() { " (optional)" } }
        p.hint #hint { "The journal keeps it, with your name and the time." }
        input #reason name="reason" value=(filled.reason) required[preview.is_dangerous()] autofocus[is_short]
            maxlength=(REASON_MAX) autocomplete="off" aria-describedby="hint";
    }
}

fn signed_fields(view: &View<'_>, wanted: &Wanted) -> Markup {
    let hosts = view.report.iter().flat_map(|report| &report.status.view);
    // A host does not fence itself.
    let to = hosts.into_iter().find(|host| **host != wanted.name).map_or("HOST", String::as_str);
    let lasts = if wanted.verb.lasts { " --for 1h" } else { "" };
    let at = wanted.at.as_ref().map(|at| command_line(&["--at".to_owned(), at.to_string()]));
    let at = at.map(|at| format!(" {at}")).unwrap_or_default();
    let question = wanted.question.map(|question| format!(" --question {question}")).unwrap_or_default();
    let what = format!("{} {}", wanted.verb.name, wanted.name);
    html! {
        label for="signed" { "Signed order" }
        p.hint #hint {
            "Hosts accept only signed orders from the broker. Run this command where your key is, and paste its output: "
            code.cmd { "palisade order make " (what.trim()) " --cluster " (view.name) " --to " (to) (lasts) (at) (question) " --reason TEXT --key FILE" }
        }
        textarea #signed name="signed" rows="12" required spellcheck="false" aria-describedby="hint" {}
    }
}
