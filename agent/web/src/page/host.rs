//! One host: its state, its orders, its load, what it runs, its parts and probes, and its history.

use axum::extract::Path;
use axum::response::Response;
use maud::{Markup, html};
use palisade_client::health::{self, summary};
use palisade_client::status::HostStatus;
use palisade_core::config::FailurePolicy;
use palisade_core::health::{ProbeReport, ProbeVerdict};

use super::cards::{Cards, meter};
use super::parts::{ago, capital, label, prose, rating, text, titled, value};
use super::{Tab, Visit, backups, cluster, incident, live, order, unprotected};
use crate::refusal::Refusal;
use crate::view::{Part, State, View};
use crate::{actions, protection};

pub(super) async fn one(visit: Visit, Path(name): Path<String>) -> Result<Response, Refusal> {
    live::respond(visit, live::QUICK, move |visit| {
        visit.page(Tab::Part, |view, _| {
            let ((report, host), part) = (view.host(&name)?, Part::Host(&name));
            let (state, words) = protection::of_host(host);
            let (title, verdict) = cluster::of_part(visit, view, part, (state, format!("Host {name} is {words}")), &actions::of_host(view, host));
            let cards = Cards { visit, view, status: &view.with_copies(report.status()) };
            let main = html! {
                (verdict)
                div.grid {
                    (cluster::alarms(visit, view, view.findings.iter().filter(|finding| part.has_finding(finding))))
                    (facts(&cards, host))
                    section.half { h2 { "Workloads and replicas" } (cards.workloads(host, usize::MAX)) }
                    (unprotected::section(visit, view, &[cards.status.unprotected_on(&name)]))
                    (parts(view, &name))
                    (devices(view, host))
                    (probes(view, &name))
                    (backups::section(visit, view, part))
                    (incident::section(visit, view, part, cluster::LISTED_OF_PART))
                    (order::earlier(view, part, cluster::LISTED_OF_PART))
                }
            };
            Ok((title, main))
        })
    })
}

fn facts(cards: &Cards<'_>, host: &HostStatus) -> Markup {
    let view = cards.view;
    let values = || view.load(&host.name).into_iter().flat_map(|load| &load.usage.probe_values);
    // The cast saturates.
    let disks =
        values().filter_map(|(name, percent)| Some((name.strip_prefix("disk ")?, percent.round() as u64)));
    let version = view.cluster.reports.get(&host.name).map(|own| {
        value(own.is_fresh(view.now), &text(own.status().version.as_deref().unwrap_or("0.3 or older")))
    });
    html! {
        section.half {
            h2 { "This host" }
            (cards.meters(host))
            div.meters { @for (path, percent) in disks { (meter(&format!("Disk {path}"), Some((percent, percent, format!("{percent} % full"))))) } }
            dl.facts {
                @for (_, percent) in values().filter(|(name, _)| *name == "load") { dt { "Load average" } dd { (value(true, &text(format!("{:.2} per core", percent / 100.0)))) } }
                dt { "Version" } dd { (version.unwrap_or_else(|| label(State::Unknown, "unknown"))) }
                @if let Some(site) = &host.site { dt { "Site" } dd { (site) } }
                dt { "Safeguards" } dd { (value(view.state != State::Unknown, &cards.safeguards(host))) }
            }
        }
    }
}

fn devices(view: &View<'_>, host: &HostStatus) -> Markup {
    let rows = view.fence_devices(host).into_iter().map(|(state, path)| {
        let state = html! { (rating(&state)) " " (prose(path.error.as_deref().unwrap_or_default())) };
        vec![text(&path.device), value(true, &state), text(ago(path.verified_ago_ms))]
    });
    titled(
        "Fence devices",
        &[("Device", ""), ("State", ""), ("Last passed test", "")],
        &rows.collect::<Vec<_>>(),
    )
}

/// So many values of a group are shown at once.
const VALUES_SHOWN: usize = 6;

fn parts(view: &View<'_>, host: &str) -> Markup {
    let Some(load) = view.load(host).filter(|load| !load.usage.parts.is_empty()) else { return html! {} };
    let row = |group: summary::GroupSummary| {
        let state = match group.state {
            health::PartHealth::Ok => State::Well,
            health::PartHealth::NotChecked => State::Unknown,
            health::PartHealth::Warning | health::PartHealth::Fault | health::PartHealth::HostFailing => {
                State::Alarm
            }
        };
        let (first, rest) =
            group.healthy_part_values.split_at(group.healthy_part_values.len().min(VALUES_SHOWN));
        let details = html! {
            @for note in &group.notes { div { (prose(note)) } }
            @if !first.is_empty() { div { (first.join(" · ")) } }
            @if !rest.is_empty() {
                details id={ "parts-" (group.group.name()) } { summary { (rest.len()) " more" } (rest.join(" · ")) }
            }
        };
        vec![
            text(capital(group.group.name())),
            value(load.is_fresh(view.now), &label(state, group.state_label)),
            details,
        ]
    };
    let rows: Vec<_> = summary::summarize(&load.usage.parts).into_iter().map(row).collect();
    titled("Health", &[("Part", ""), ("State", ""), ("Readings", "")], &rows)
}

fn probes(view: &View<'_>, host: &str) -> Markup {
    let row =
        |ProbeReport { name, verdict, reason: why, policy, sample_age_ms: sampled_ms, .. }: &ProbeReport| {
            let state = match verdict {
                ProbeVerdict::Healthy => label(State::Well, "passes"),
                ProbeVerdict::Degraded => label(State::Alarm, "warns"),
                ProbeVerdict::Failed => label(State::Alarm, "fails"),
                ProbeVerdict::Unknown => label(State::Unknown, "no result"),
            };
            let consequence = match policy {
                FailurePolicy::Report => "alarm",
                FailurePolicy::Drain => "the host is drained",
                FailurePolicy::SelfFence => "the host reboots",
            };
            vec![
                text(name),
                value(true, &html! { (state) " " (prose(why)) }),
                text(consequence),
                text(ago(*sampled_ms)),
            ]
        };
    let probes = view.load(host).into_iter().flat_map(|load| &load.usage.probes);
    let rows: Vec<_> = probes.filter(|probe| summary::should_show_probe(probe)).map(row).collect();
    titled("Probes", &[("Probe", ""), ("State", ""), ("If it fails", ""), ("Checked", "")], &rows)
}
