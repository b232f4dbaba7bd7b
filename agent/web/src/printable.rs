//! Renders drill reports and plans as self-contained HTML files, which can be printed or read without a
//! server.

use maud::{DOCTYPE, Html, html};
use palisade_client::drills::Drill;
use palisade_client::plans::PrintablePlan;

use crate::page::{drill, plan};

/// Renders the reports of `drills`, in the given order. `generated_at` is the current time, already
/// formatted.
#[must_use]
pub fn render_drills(cluster: &str, drills: &[&Drill], generated_at: &str) -> String {
    let main = html! {
        @if drills.len() != 1 {
            section.verdict { h1 { "Drills of " (cluster) } }
            (drill::drill_table(drills, |_| None))
        }
        @for drill in drills { article.sheet { (drill::report(drill, cluster, None)) } }
        div.sign { p { "Checked by" } p { "Date" } }
    };
    document(&format!("Drill report of {cluster}"), generated_at, &main)
}

/// Renders a plan with the commands for performing its steps by hand.
#[must_use]
pub fn render_plan(cluster: &str, plan: &PrintablePlan, generated_at: &str) -> String {
    let introduction = html! {
        p { "If the cluster is working, this command runs all steps: " code { "palisade plan run " (plan.name) } }
    };
    document(
        &format!("Plan {} of {cluster}", plan.name),
        generated_at,
        &plan::steps(plan, cluster, None, &introduction),
    )
}

fn document(title: &str, generated_at: &str, main: &Html) -> String {
    let markup = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width";
                title { (title) }
                style { (Html::from_already_escaped_const(include_str!("../assets/page.css"))) }
            }
            body { header.top { strong { (title) } span.quiet { "generated at " (generated_at) } } main { (main) } }
        }
    };
    markup.into_string()
}
