//! Renders the list of plans, and one plan with the progress of its last run. A *plan* is a runbook that the
//! cluster executes step by step. The printable version of a plan reuses these templates.

use axum::extract::Path;
use axum::response::Response;
use maud::{Html, html};
use palisade_client::plans::{PlanRun, PlanRunState, PrintablePlan, StepState};
use palisade_config::OrderKind;

use super::time::date_time_from_ms;
use super::widgets::{
    button_row, prose_with_commands, state_label, table_with_buttons, text_markup, value_with_freshness,
};
use super::{PageRequest, Tab, live_updates};
use crate::request_error::RequestError;
use crate::view::{ClusterView, HealthState};

pub(super) async fn list(request: PageRequest) -> Result<Response, RequestError> {
    live_updates::respond(request, live_updates::LIST_REFRESH_INTERVAL, |request| {
        request.page(Tab::Plans, |view, _| Ok(("Plans".to_owned(), list_content(request, view))))
    })
}

fn list_content(request: &PageRequest, view: &ClusterView<'_>) -> Html {
    let notes = &view.cluster.notes;
    let row = |plan: &PrintablePlan| {
        let last_run = notes.plan_runs.get(&plan.name);
        let cells = vec![
            html! { a href=(request.link(&format!("/plans/{}", plan.name))) { (plan.name) } },
            last_run.map_or_else(|| text_markup("never run"), |run| run_state_label(view, run)),
            text_markup(&plan.purpose),
            last_run.map(|run| date_time_from_ms(run.began_ms)).unwrap_or_default(),
        ];
        // A plan's question is answered on its own page, where the question is shown.
        let buttons = if last_run.is_some_and(PlanRun::awaits_operator) {
            let url = request.link(&format!("/plans/{}", plan.name));
            button_row(
                &html! { @if request.may_give(OrderKind::PlanNext) { a href=(url) { "Review and answer" } } },
            )
        } else {
            buttons(request, &plan.name, last_run)
        };
        (cells, buttons)
    };
    let rows: Vec<_> = notes.plans.iter().map(row).collect();
    html! {
        section.verdict {
            h1 { "Plans" }
            p { "A plan is a runbook that the cluster executes step by step." }
            // The telemetry broker provides only a one-line summary of each run.
            @if request.app.source.is_fleet() {
                @for note in view.note_heads().iter().filter(|note| note.plan_name().is_some()) {
                    p { (prose_with_commands(&note.summary)) }
                }
                p { (prose_with_commands("For all plans, run `palisade plan list` on a host.")) }
            }
        }
        @if !rows.is_empty() {
            section.card #plans { (table_with_buttons("Plans", &["Plan", "State", "Purpose", "Last run"], rows)) }
        }
    }
}

pub(super) async fn show(request: PageRequest, Path(name): Path<String>) -> Result<Response, RequestError> {
    live_updates::respond(request, live_updates::CLUSTER_REFRESH_INTERVAL, move |request| {
        request.page(Tab::Plans, |view, _| {
            let plan = view.plan(&name)?;
            let run = view.cluster.notes.plan_runs.get(&name);
            let introduction = html! {
                @if let Some(run) = run { (run_facts(view, run)) }
                (buttons(request, &name, run))
            };
            Ok((format!("Plan {name}"), steps(plan, view.name, run, &introduction)))
        })
    })
}

fn run_facts(view: &ClusterView<'_>, run: &PlanRun) -> Html {
    html! {
        dl.facts {
            dt { "State" }
            dd { span role="status" { (run_state_label(view, run)) } p { (prose_with_commands(&run.describe_state())) } }
            dt { "Run " (run.number) }
            dd {
                "by " (prose_with_commands(&run.ordered_by)) " at " (date_time_from_ms(run.began_ms))
                ". Reason: “" (run.reason) "”"
            }
            @if let Some(point) = &run.restore_point { dt { "Restores" } dd { (prose_with_commands(&point.describe())) } }
        }
    }
}

/// Renders a button for each order that the plan accepts in the state of its last run.
pub(super) fn buttons(request: &PageRequest, name: &str, run: Option<&PlanRun>) -> Html {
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
    let arguments = run
        .and_then(PlanRun::question)
        .map_or_else(|| name.to_owned(), |question| format!("{name}&question={question}"));
    button_row(&html! {
        // An empty `at` makes the confirmation page ask for a restore point.
        @if run.is_some_and(|run| run.accepts_restore_point && !run.asks_restore_time()) {
            (request.order_link(OrderKind::PlanAgain, &format!("{arguments}&at="), "Choose another time"))
        }
        @for (kind, label) in orders { (request.order_link(*kind, &arguments, label)) }
    })
}

/// Whether the run is waiting for a yes or no in its last step.
pub(super) fn asks_final_question(run: &PlanRun) -> bool {
    matches!(run.state, PlanRunState::AwaitsAnswer(_))
        && !run.asks_restore_time()
        && run.step_index + 1 == run.steps.len()
}

fn run_state_label(view: &ClusterView<'_>, run: &PlanRun) -> Html {
    let state = if run.awaits_operator() {
        HealthState::Alarm
    } else if run.is_over() {
        HealthState::Healthy
    } else {
        HealthState::Planned
    };
    value_with_freshness(view.is_fresh(), &state_label(state, run.note_state().name()))
}

/// Renders a plan's title, `introduction`, and its steps with the commands for performing them by hand.
pub(crate) fn steps(plan: &PrintablePlan, cluster: &str, run: Option<&PlanRun>, introduction: &Html) -> Html {
    html! {
        section.verdict { h1 { "Plan " (plan.name) " of " (cluster) } p { (plan.purpose) } (introduction) }
        section.card {
            h2 { "Steps " small { "with the commands to run them manually, as root" } }
            ol.steps aria-label="Steps" {
                @for (index, step) in plan.steps.iter().enumerate() {
                    // A result is shown only if the step has not been edited since the run.
                    @let executed = run
                        .and_then(|run| run.steps.get(index))
                        .filter(|executed| executed.description == step.description && executed.state != StepState::Pending);
                    li.now[run.is_some_and(|run| !run.is_over() && run.step_index == index)] {
                        span { (index + 1) }
                        span {
                            strong { (step.description) }
                            @if let Some(executed) = executed {
                                @let state = if executed.state == StepState::Failed { HealthState::Down } else { HealthState::Planned };
                                " " (state_label(state, &executed.state.to_string())) " " (prose_with_commands(&executed.result))
                            }
                            @let commands = [
                                ("", &step.command),
                                ("To check that it is done: ", &step.done_check_command),
                                ("To undo it: ", &step.undo_command),
                            ];
                            @for (caption, command) in commands {
                                @if let Some(command) = command { br; (caption) code { (command) } }
                            }
                        }
                    }
                }
            }
        }
    }
}
