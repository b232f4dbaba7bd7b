//! Plans: all of them, and one with the progress of its last run. The same parts make the plan on paper.

use axum::extract::Path;
use axum::response::Response;
use maud::{Markup, html};
use palisade_client::plans::{PlanRun, PlanRunState, PrintablePlan, StepState};
use palisade_config::OrderKind;

use super::time::date_time_from_ms;
use super::widgets::{prose_with_commands, state_label, table, text_markup, value_with_freshness};
use super::{PageRequest, Tab, live_updates};
use crate::request_error::RequestError;
use crate::view::HealthState;

pub(super) async fn list(visit: PageRequest) -> Result<Response, RequestError> {
    live_updates::respond(visit, live_updates::FLEET_REFRESH_INTERVAL, |visit| {
        visit.page(Tab::Plans, |view, _| {
            let notes = &view.cluster.notes;
            let row = |plan: &PrintablePlan| {
                let last = notes.plan_runs.get(&plan.name);
                vec![
                    html! { a href=(visit.link(&format!("/plans/{}", plan.name))) { (plan.name) } },
                    last.map_or_else(|| text_markup("never run"), |run| value_with_freshness(view.state != HealthState::Unknown, &state(run))),
                    text_markup(&plan.purpose),
                    last.map(|run| date_time_from_ms(run.began_ms)).unwrap_or_default(),
                ]
            };
            let rows: Vec<_> = notes.plans.iter().map(row).collect();
            let main = html! {
                section.verdict {
                    h1 { "Plans" }
                    @if visit.app.source.is_fleet() {
                        @for head in view.note_heads().iter().filter(|head| head.plan_name().is_some()) { p { (prose_with_commands(&head.summary)) } }
                        p { (prose_with_commands("For all plans, run `palisade plan list` on a host.")) }
                    }
                }
                @if !rows.is_empty() { section.card { (table("Plans", "fold", &[("Plan", ""), ("State", ""), ("For", ""), ("Last run", "")], &rows)) } }
            };
            Ok(("Plans".to_owned(), main))
        })
    })
}

pub(super) async fn show(visit: PageRequest, Path(name): Path<String>) -> Result<Response, RequestError> {
    live_updates::respond(visit, live_updates::CLUSTER_REFRESH_INTERVAL, move |visit| {
        visit.page(Tab::Plans, |view, _| {
            let (plan, run) = (view.plan(&name)?, view.cluster.notes.plan_runs.get(&name));
            let now = html! {
                @if let Some(run) = run {
                    dl.facts {
                        dt { "State" } dd { span role="status" { (value_with_freshness(view.state != HealthState::Unknown, &state(run))) } p { (prose_with_commands(&run.describe_state())) } }
                        dt { "Run " (run.number) } dd { "by " (prose_with_commands(&run.ordered_by)) " at " (date_time_from_ms(run.began_ms)) ", with the reason “" (run.reason) "”" }
                        @if let Some(point) = &run.restore_point { dt { "Restores" } dd { (prose_with_commands(&point.describe())) } }
                    }
                }
                (buttons(visit, &name, run))
            };
            Ok((format!("Plan {name}"), steps(plan, view.name, run, &now)))
        })
    })
}

/// The orders that a plan takes now.
pub(super) fn buttons(visit: &PageRequest, name: &str, run: Option<&PlanRun>) -> Markup {
    let orders: &[(OrderKind, &str)] = match run.map(|run| &run.state) {
        Some(PlanRunState::Running) => &[(OrderKind::PlanStop, "End the plan")],
        Some(PlanRunState::AwaitsAnswer(_)) if run.is_some_and(PlanRun::asks_restore_time) => {
            &[(OrderKind::PlanNext, "Choose the time"), (OrderKind::PlanStop, "End the plan")]
        }
        Some(PlanRunState::AwaitsAnswer(_)) => &[
            (OrderKind::PlanNext, "Yes"),
            (OrderKind::PlanStop, "No, end the plan"),
            (OrderKind::PlanUndo, "Undo the plan"),
        ],
        Some(PlanRunState::Halted(_)) => &[
            (OrderKind::PlanAgain, "Try again"),
            (OrderKind::PlanNext, "Skip the step"),
            (OrderKind::PlanUndo, "Undo the plan"),
            (OrderKind::PlanStop, "End the plan"),
        ],
        Some(PlanRunState::Done | PlanRunState::Undone | PlanRunState::StoppedBy(_)) | None => {
            &[(OrderKind::PlanRun, "Run the plan")]
        }
    };
    let about = run
        .and_then(PlanRun::question)
        .map_or_else(|| name.to_owned(), |question| format!("{name}&question={question}"));
    html! {
        p.act.offers {
            @if run.is_some_and(|run| run.accepts_restore_point && !run.asks_restore_time()) { (visit.order_link(OrderKind::PlanAgain, &format!("{about}&at="), "Choose another time")) }
            @for (verb, words) in orders { (visit.order_link(*verb, &about, words)) }
        }
    }
}

fn state(run: &PlanRun) -> Markup {
    let state = match () {
        () if run.awaits_operator() => HealthState::Alarm,
        () if run.is_over() => HealthState::Healthy,
        () => HealthState::Planned,
    };
    state_label(state, run.note_state().name())
}

/// The steps, each with the commands that do it by hand. `now` stands below the title.
pub(crate) fn steps(plan: &PrintablePlan, cluster: &str, run: Option<&PlanRun>, now: &Markup) -> Markup {
    html! {
        section.verdict { h1 { "Plan " (plan.name) " of " (cluster) } p { (plan.purpose) } (now) }
        section.card {
            h2 { "Steps " small { "with the commands that do them by hand, as root" } }
            ol.steps aria-label="Steps" {
                @for (at, step) in plan.steps.iter().enumerate() {
                    // The plan may have been changed since its last run.
                    @let done = run.and_then(|run| run.steps.get(at)).filter(|done| done.description == step.description && done.state != StepState::Pending);
                    li.now[run.is_some_and(|run| !run.is_over() && run.step_index == at)] {
                        span { (at + 1) }
                        span {
                            strong { (step.description) }
                            @if let Some(done) = done {
                                " " (state_label(if done.state == StepState::Failed { HealthState::Down } else { HealthState::Planned }, &done.state.to_string())) " " (prose_with_commands(&done.result))
                            }
                            @for (what, command) in [("", &step.command), ("It is done if this succeeds: ", &step.done_check_command), ("To undo it: ", &step.undo_command)] {
                                @if let Some(command) = command { br; (what) code { (command) } }
                            }
                        }
                    }
                }
            }
        }
    }
}
