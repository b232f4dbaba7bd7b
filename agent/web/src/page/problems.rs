//! Renders a cluster's problems. Each cause is one entry, with its remedy directly below it.

use maud::{Html, html};
use palisade_client::duration::format_whole_duration;
use palisade_client::verdict::Problem;

use super::PageRequest;
use super::widgets::{abbreviate_names, paragraph, prose_with_commands, state_label};
use crate::offered_orders;
use crate::view::{ClusterFinding, ClusterView, HealthState};

/// Renders what is wrong and why, what the cluster is doing about it, and the remedy. The problem's
/// description is left out if the page's `headline` already contains it.
pub(super) fn cause_and_remedy(problem: &Problem, headline: &str) -> Html {
    let description = Some(&problem.description).filter(|description| !headline.contains(*description));
    let sentences: Vec<&str> = [description, problem.reason.as_ref(), problem.cluster_response.as_ref()]
        .into_iter()
        .flatten()
        .map(|sentence| sentence.trim_end_matches('.'))
        .collect();
    html! {
        @if !sentences.is_empty() { (paragraph(&sentences.join(". "))) }
        (remedy(problem))
    }
}

pub(super) fn remedy(problem: &Problem) -> Html {
    html! {
        @if let Some(remedy) = &problem.remedy { p.remedy { b { "What to do: " } (prose_with_commands(remedy)) } }
    }
}

/// Renders a collapsed block with `texts`, and with the other problems that this one causes. Those end
/// together with their cause, and need no remedy of their own.
pub(super) fn details(problem: &Problem, texts: &[&Option<String>]) -> Html {
    let consequences = problem.shown_consequences().map(|consequence| &consequence.description);
    let texts: Vec<&String> = texts.iter().copied().flatten().chain(consequences).collect();
    html! {
        @if !texts.is_empty() { details { summary { "Details" } @for text in texts { (paragraph(text)) } } }
    }
}

/// Renders a section with an entry for each finding, or nothing if there are none. `headline` is the page's
/// headline, which the entries do not repeat.
pub(super) fn section(
    request: &PageRequest,
    view: &ClusterView<'_>,
    title: &str,
    headline: &str,
    findings: &[&ClusterFinding<'_>],
) -> Html {
    html! {
        @if !findings.is_empty() {
            section #alarms {
                h2 { (title) }
                ul.list.pair {
                    @for finding in findings {
                        @let problem = &finding.problem;
                        li {
                            span { (state_and_origin(finding)) }
                            div {
                                (cause_and_remedy(problem, headline))
                                (request.order_button_row(&offered_orders::for_problem(view, problem)))
                                (details(problem, &[]))
                            }
                        }
                    }
                }
            }
        }
    }
}

fn state_and_origin(finding: &ClusterFinding<'_>) -> Html {
    let ClusterFinding { state, problem, reported_by } = finding;
    let state_name = match state {
        HealthState::Planned => "planned",
        HealthState::Down => "down",
        HealthState::Healthy | HealthState::Alarm | HealthState::Unknown => "alarm",
    };
    html! {
        (state_label(*state, state_name))
        @if let Some(ms) = problem.duration_ms { " for " (format_whole_duration(ms)) }
        @if !reported_by.is_empty() && *state != HealthState::Planned {
            span.quiet { " reported by " (abbreviate_names(reported_by)) }
        }
    }
}
