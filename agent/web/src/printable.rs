//! Pages to print: one file of HTML each, which needs no server.

use maud::{DOCTYPE, Markup, PreEscaped, html};
use palisade_client::drills::Drill;
use palisade_client::plans::PrintablePlan;

use crate::page::{drill, plan};

/// The reports of these drills, the newest first. `made` is the present time.
#[must_use]
pub fn render_drills(cluster: &str, drills: &[&Drill], made: &str) -> String {
    let main = html! {
        @if drills.len() != 1 { section.verdict { h1 { "Drills of " (cluster) } } (drill::drill_table(drills, |_| None)) }
        @for one in drills { article.sheet { (drill::report(one, cluster, None)) } }
        div.sign { p { "Checked by" } p { "Date" } }
    };
    document(&format!("Drill report of {cluster}"), made, &main)
}

/// A plan with its commands.
#[must_use]
pub fn render_plan(cluster: &str, text: &PrintablePlan, made: &str) -> String {
    let now = html! { p { "While the cluster works, this command does all steps: " code { "palisade plan run " (text.name) } } };
    document(&format!("Plan {} of {cluster}", text.name), made, &plan::steps(text, cluster, None, &now))
}

fn document(title: &str, made: &str, main: &Markup) -> String {
    let whole = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width";
                title { (title) }
                style { (PreEscaped(include_str!("../assets/page.css"))) }
            }
            body { header.top { strong { (title) } span.quiet { "made at " (made) } } main { (main) } }
        }
    };
    whole.into_string()
}
