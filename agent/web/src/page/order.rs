//! Orders: their list, the page on which an operator reads what one does, and its progress.

use std::time::Instant;

use axum::extract::{Form, Path, Query};
use axum::response::{IntoResponse, Redirect, Response};
use maud::{Markup, html};
use palisade_client::effect::Progress;
use palisade_client::notes::NoteHead;
use palisade_client::order::{REASON_MAX, Wanted};
use palisade_client::plans::{PlanRun, Question, RunState};
use palisade_client::verdict::could_start_on;
use palisade_client::{Status, command_line};
use palisade_core::config::order::Names;
use palisade_core::config::{Verb, duration};
use serde::Deserialize;

use super::parts::{date, label, names, prose, table, text};
use super::{Tab, Visit, live, restore_point};
use crate::locked;
use crate::orders::{self, NewOrder, Order, Stage};
use crate::refusal::{Reason, Refusal};
use crate::view::{State, View};

/// The order that an operator has chosen: its name, and after a space the host or the workload.
#[derive(Deserialize)]
pub(super) struct Chosen {
    order: String,
    /// The data that a plan restores. If it is empty, the page asks for it.
    at: Option<String>,
    /// The wait of a plan at which the operator has chosen the answer.
    question: Option<Question>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Filled {
    form: String,
    order: String,
    about: String,
    length: String,
    at: Option<String>,
    question: Option<Question>,
    reason: String,
    signed: String,
}

pub(super) async fn list(visit: Visit) -> Result<Response, Refusal> {
    let given: Vec<Order> = locked(&visit.app.orders).all().map(|order| order.clone()).collect();
    let page = visit.page(Tab::Orders, |view, _| {
        let mut given = given.iter().filter(|order| order.cluster == view.name).peekable();
        let main = html! {
            section.verdict { h1 { "Orders" } }
            div.grid {
                @if let Err(refusal) = visit.visitor.may_order() { p { "You can give no orders, because " (refusal.detail) "." } }
                @else if let Some(report) = view.report { (choice(&visit, view, &report.status)) }
                section {
                    h2 { "Given here " small { "since this server started" } }
                    ul.list {
                        @if given.peek().is_none() { li.quiet { "None" } }
                        @for order in given {
                            li { a href=(visit.link(&format!("/orders/{}", order.id))) { (order.words()) } " " (stage(order.stage)) " " (origin(order)) }
                        }
                    }
                }
            }
        };
        Ok(("Orders".to_owned(), main))
    })?;
    Ok(visit.still(&page))
}

fn choice(visit: &Visit, view: &View<'_>, status: &Status) -> Markup {
    let open = || status.notes.iter().filter(|head| head.runs_on.is_some() || head.alarm.is_some());
    let subjects = |verb: Verb| match verb.names() {
        _ if !visit.visitor.role.may_give(verb) => Vec::new(),
        Names::Plan if verb == Verb::PlanRun => {
            view.cluster.notes.plans.iter().map(|plan| plan.name.as_str()).collect()
        }
        Names::Plan => open().filter_map(NoteHead::plan).collect(),
        Names::Host => status.hosts.iter().map(|host| host.name.as_str()).collect(),
        Names::Workload => status.workloads.iter().map(|workload| workload.name.as_str()).collect(),
        Names::Site => status.sites.iter().map(|site| site.name.as_str()).collect(),
        Names::Nothing => vec![""],
    };
    html! {
        form method="get" action="/orders/new" {
            @if let Some(cluster) = &visit.cluster { input type="hidden" name="cluster" value=(cluster); }
            label for="order" { "Order" }
            p.hint #hint { "The next page says what the order does, and asks you." }
            select #order name="order" required aria-describedby="hint" {
                option value="" { "Choose an order" }
                @for (name, verb) in Verb::allowed_remotely() {
                    @for subject in subjects(verb) { option value={ (name) " " (subject) } { (verb.words.replace("{}", subject)) } }
                }
            }
            div.act { button { "Continue" } }
        }
    }
}

pub(super) async fn ask(visit: Visit, Query(chosen): Query<Chosen>) -> Result<Response, Refusal> {
    visit.visitor.may_order()?;
    let (verb, about) = chosen.order.split_once(' ').unwrap_or((&chosen.order, ""));
    let verb = orders::verb(verb)?;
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
    // The list of all orders names no question. The operator reads it on this page.
    let question = chosen
        .question
        .or(waits_at.filter(|_| [Verb::PlanNext, Verb::PlanAgain, Verb::PlanUndo].contains(&verb)));
    let typed = chosen.at.as_deref().or(is_asked.then_some(""));
    let at = match typed.map(restore_point::read).transpose() {
        Ok(at) => at,
        Err(fault) => {
            let form = restore_point::question(
                &visit,
                &chosen.order,
                about,
                question,
                typed.unwrap_or_default(),
                &fault,
            );
            return Ok(visit.still(&visit.page(Tab::Orders, |_, _| Ok(form))?));
        }
    };
    // The agent tells the losses only of a complete order.
    let (length_ms, reason) = (if verb.lasts { 3_600_000 } else { 0 }, "a question".to_owned());
    let wanted = Wanted { verb, name: about.to_owned(), to: String::new(), length_ms, at, question, reason };
    let wanted = wanted.checked().map_err(|why| Reason::NotValid.because(why))?;
    let losses = orders::losses(&visit.app, &visit.visitor, &wanted).await;
    let form = locked(&visit.app.access).open_form(&visit.visitor)?;
    let page = visit.page(Tab::Orders, |view, _| {
        let words = capital(&wanted.words());
        let main = html! {
            section.verdict {
                h1 { (words) " in " (view.name) "?" }
                @if let Some(warning) = verb.warning { p { (prose(&warning.replace("{}", about))) } }
                @if let Some(words) = answered(view, &wanted) { p { (prose(&words)) } }
                @if wanted.at.is_some() { p { "This stops the workload, and replaces its live data. The present data is renamed, and stays on the disk." } }
                @if view.state == State::Unknown { p { (label(State::Unknown, "unknown")) " " (prose(&view.last_word())) } }
            }
            div.grid {
                @if !losses.is_empty() {
                    section { h2 { @if verb.is_for_jobs() { "What would happen" } @else { "What is lost" } } ul.list { @for loss in &losses { li { (prose(loss)) } } } }
                }
                (affected(view, &wanted))
                form method="post" action=(visit.link("/orders")) {
                    input type="hidden" name="form" value=(form);
                    @if visit.app.source.is_fleet() { (signed_fields(view, &wanted)) } @else { (own_fields(&wanted)) }
                    div.act { button.down[verb.warning.is_some()] { (words) } " " a href=(visit.link("/")) { "Do nothing" } }
                }
            }
        };
        Ok((format!("{words}?"), main))
    })?;
    Ok(visit.still(&page))
}

/// What an order to a plan answers.
fn answered(view: &View<'_>, wanted: &Wanted) -> Option<String> {
    let (run, question) = view.cluster.notes.runs.get(&wanted.name).zip(wanted.question)?;
    let step = run.step();
    Some(match (&run.state, run.question() == Some(question)) {
        (RunState::Asks(text), true) => format!("The plan asks: {text}"),
        (RunState::Halted(why), true) if wanted.verb == Verb::PlanNext => {
            format!("This skips {step}, which has failed: {why}")
        }
        (RunState::Halted(why), true) => format!("The plan waits at {step}: {why}"),
        _ => format!("This answer will be rejected, because the plan has gone on. Now {}", run.summary()),
    })
}

/// The workloads that stop on a host.
fn affected(view: &View<'_>, wanted: &Wanted) -> Markup {
    let stops = [Verb::Fence, Verb::Drain, Verb::MaintenanceOn].contains(&wanted.verb);
    let workloads = view.report.iter().flat_map(|report| &report.status.workloads);
    let rows: Vec<_> = workloads
        .filter(|workload| stops && workload.on.contains(&wanted.name))
        .map(|workload| {
            let others = could_start_on(workload)
                .map_or_else(|| "unknown".to_owned(), |hosts| names(&hosts, "no other host"));
            vec![text(&workload.name), text(others)]
        })
        .collect();
    html! {
        @if !rows.is_empty() {
            section { h2 { "What runs on " (wanted.name) } (table("Workloads", "", &[("Workload", ""), ("Can start on", "")], &rows)) }
        }
    }
}

fn own_fields(wanted: &Wanted) -> Markup {
    html! {
        input type="hidden" name="order" value=(wanted.verb.name);
        input type="hidden" name="about" value=(wanted.name);
        @if let Some(at) = &wanted.at { input type="hidden" name="at" value=(at); }
        @if let Some(question) = wanted.question { input type="hidden" name="question" value=(question); }
        @if wanted.verb.lasts { label for="length" { "For how long" } input #length name="length" value="1h" required autocomplete="off"; }
        label for="reason" { "Reason" }
        p.hint #hint { "The journal keeps it, with your name and the time." }
        input #reason name="reason" required maxlength=(REASON_MAX) autocomplete="off" aria-describedby="hint";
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

pub(super) async fn give(visit: Visit, Form(filled): Form<Filled>) -> Result<Response, Refusal> {
    visit.visitor.may_order()?;
    let Filled { form, order, about, length, at, question, reason, signed } = filled;
    let not_valid = || {
        Reason::NotValid
            .because(format!("`{length}` is not a valid length of time. Write it like 30min or 2h"))
    };
    let length_ms = if length.is_empty() { 0 } else { duration(length.trim()).ok_or_else(not_valid)?.0 };
    locked(&visit.app.access).close_form(&visit.visitor, &form)?;
    let id = orders::give(
        &visit.app,
        &visit.visitor,
        NewOrder { order, about, length_ms, at, question, reason, signed },
        None,
    )
    .await?;
    progress(visit, &id)
}

pub(super) async fn approve(visit: Visit, Path(id): Path<String>) -> Result<Response, Refusal> {
    orders::approve(&visit.app, &visit.visitor, &id).await?;
    progress(visit, &id)
}

fn progress(mut visit: Visit, id: &str) -> Result<Response, Refusal> {
    // A signed order names its cluster by itself.
    let cluster = locked(&visit.app.orders).find(id)?.cluster.clone();
    visit.cluster = visit.app.source.is_fleet().then_some(cluster);
    Ok(Redirect::to(&visit.link(&format!("/orders/{id}"))).into_response())
}

pub(super) async fn one(mut visit: Visit, Path(id): Path<String>) -> Result<Response, Refusal> {
    let cluster = locked(&visit.app.orders).find(&id)?.cluster.clone();
    visit.cluster = visit.app.source.is_fleet().then_some(cluster);
    live::respond(visit, live::QUICK, move |visit| {
        let order = locked(&visit.app.orders).find(&id)?.clone();
        let progress = orders::progress(&visit.app, &id);
        let steps = order.steps(&visit.app).into_iter();
        let rows: Vec<_> = steps
            .map(|step| {
                vec![text(step.time.get(11..23).unwrap_or_default()), text(&step.host), prose(&step.text)]
            })
            .collect();
        let may_approve =
            visit.visitor.role.may_give(order.wanted.verb) && !order.by.contains(&visit.visitor.name);
        let words = capital(&order.words());
        let main = html! {
            section.verdict {
                h1 { (words) }
                dl.facts {
                    dt { "State" } dd { span role="status" { (stage(order.stage)) } p { (prose(&order.message)) } }
                    @if let Some(progress) = &progress { dt { "Effect" } dd { (effect(progress)) } }
                    dt { "Given" } dd { (origin(&order)) }
                    @if order.wanted.verb.lasts { dt { "For" } dd { (palisade_client::span(order.wanted.length_ms)) } }
                    dt { "Reason" } dd { (order.wanted.reason) }
                }
                @if order.stage == Stage::Accepted && order.wanted.verb.is_drill() { p { a href=(visit.link("/drills")) { "To the drills" } } }
                @if order.stage == Stage::Accepted && order.wanted.verb.names() == Names::Plan && !visit.app.source.is_fleet() {
                    p { a href={ "/plans/" (order.wanted.name) } { "To the plan" } }
                }
                @if order.stage == Stage::Waiting && may_approve {
                    @if let Some(warning) = order.wanted.verb.warning { p { (prose(&warning.replace("{}", &order.wanted.name))) } }
                    form.act method="post" { button.down { "Approve: " (order.words()) } }
                }
            }
            @if !rows.is_empty() {
                section { h2 { "Steps" } (table("Steps", "", &[("UTC", "n"), ("Host", ""), ("What", "")], &rows)) }
            }
        };
        visit.page(Tab::Orders, |_, _| Ok((words, main)))
    })
}

fn effect(progress: &Progress) -> Markup {
    let (mark, words) = match progress {
        Progress::Done(words) => (label(State::Well, "done"), words),
        Progress::Pending(words) | Progress::Stuck(words) => (label(State::Planned, "not yet"), words),
        Progress::Failed(words) => (label(State::Down, "failed"), words),
    };
    html! { (mark) p { (prose(words)) } }
}

fn stage(stage: Stage) -> Markup {
    match stage {
        Stage::Waiting => label(State::Alarm, "waits for a second operator"),
        Stage::Sent => label(State::Planned, "sent"),
        Stage::Accepted => label(State::Well, "accepted"),
        Stage::Rejected => label(State::Down, "rejected"),
        Stage::Expired => label(State::Down, "expired"),
        Stage::Unknown => label(State::Unknown, "unknown"),
    }
}

fn origin(order: &Order) -> String {
    let time = humantime::format_rfc3339_seconds(order.time).to_string();
    format!("by {} at {}", palisade_client::all_of(&order.by), date(&time))
}

fn capital(words: &str) -> String {
    let mut letters = words.chars();
    letters.next().into_iter().flat_map(char::to_uppercase).chain(letters).collect()
}
