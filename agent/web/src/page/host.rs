//! One host: its state, its orders, its load, what it runs, its parts and probes, and its history.

use axum::extract::Path;
use axum::response::Response;
use maud::{Markup, html};
use palisade_client::health::{self, summary};
use palisade_client::status::HostStatus;
use palisade_config::FailurePolicy;
use palisade_core::health::{ProbeReport, ProbeVerdict};

use super::cards::{ClusterCards, meter};
use super::widgets::{
    capitalize, format_ago, prose_with_commands, rating_label, state_label, text_markup, titled_table,
    value_with_freshness,
};
use super::{PageRequest, Tab, backups, cluster, incident, live_updates, order, unprotected_guests};
use crate::request_error::RequestError;
use crate::view::{ClusterView, HealthState, ViewScope};
use crate::{offered_orders, protection};

pub(super) async fn show(visit: PageRequest, Path(name): Path<String>) -> Result<Response, RequestError> {
    live_updates::respond(visit, live_updates::CLUSTER_REFRESH_INTERVAL, move |visit| {
        visit.page(Tab::HostOrWorkload, |view, _| {
            let ((report, host), part) = (view.host(&name)?, ViewScope::Host(&name));
            let (state, words) = protection::rate_host(host);
            let (title, verdict) = cluster::scope_header(visit, view, part, (state, format!("Host {name} is {words}")), &offered_orders::for_host(view, host));
            let cards = ClusterCards { request: visit, view, status: &view.with_replicas(report.status()) };
            let main = html! {
                (verdict)
                div.grid {
                    (cluster::alarms(visit, view, view.findings.iter().filter(|finding| part.contains_finding(finding))))
                    (facts(&cards, host))
                    section.half { h2 { "Workloads and replicas" } (cards.workloads(host, usize::MAX)) }
                    (unprotected_guests::section(visit, view, &[cards.status.unprotected_on(&name)]))
                    (parts(view, &name))
                    (devices(view, host))
                    (probes(view, &name))
                    (backups::section(visit, view, part))
                    (incident::section(visit, view, part, cluster::MAX_LISTED_ENTRIES))
                    (order::past_orders(view, part, cluster::MAX_LISTED_ENTRIES))
                }
            };
            Ok((title, main))
        })
    })
}

fn facts(cards: &ClusterCards<'_>, host: &HostStatus) -> Markup {
    let view = cards.view;
    let values = || view.fresh_load(&host.name).into_iter().flat_map(|load| &load.usage.probe_values);
    // The cast saturates.
    let disks =
        values().filter_map(|(name, percent)| Some((name.strip_prefix("disk ")?, percent.round() as u64)));
    let version = view.cluster.reports.get(&host.name).map(|own| {
        value_with_freshness(
            own.is_fresh(view.now),
            &text_markup(own.status().version.as_deref().unwrap_or("0.3 or older")),
        )
    });
    html! {
        section.half {
            h2 { "This host" }
            (cards.usage_meters(host))
            div.meters { @for (path, percent) in disks { (meter(&format!("Disk {path}"), Some((percent, percent, format!("{percent} % full"))))) } }
            dl.facts {
                @for (_, percent) in values().filter(|(name, _)| *name == "load") { dt { "Load average" } dd { (value_with_freshness(true, &text_markup(format!("{:.2} per core", percent / 100.0)))) } }
                dt { "Version" } dd { (version.unwrap_or_else(|| state_label(HealthState::Unknown, "unknown"))) }
                @if let Some(site) = &host.site { dt { "Site" } dd { (site) } }
                dt { "Safeguards" } dd { (value_with_freshness(view.state != HealthState::Unknown, &cards.fencing_summary(host))) }
            }
        }
    }
}

fn devices(view: &ClusterView<'_>, host: &HostStatus) -> Markup {
    let rows = view.fence_devices(host).into_iter().map(|(state, path)| {
        let state = html! { (rating_label(&state)) " " (prose_with_commands(path.error.as_deref().unwrap_or_default())) };
        vec![text_markup(&path.device), value_with_freshness(true, &state), text_markup(format_ago(path.verified_ago_ms))]
    });
    titled_table(
        "Fence devices",
        &[("Device", ""), ("State", ""), ("Last passed test", "")],
        &rows.collect::<Vec<_>>(),
    )
}

/// So many values of a group are shown at once.
const VALUES_SHOWN: usize = 6;

fn parts(view: &ClusterView<'_>, host: &str) -> Markup {
    let Some(load) = view.fresh_load(host).filter(|load| !load.usage.parts.is_empty()) else {
        return html! {};
    };
    let row = |group: summary::GroupSummary| {
        let state = match group.state {
            health::PartHealth::Ok => HealthState::Healthy,
            health::PartHealth::NotChecked => HealthState::Unknown,
            health::PartHealth::Warning | health::PartHealth::Fault | health::PartHealth::HostFailing => {
                HealthState::Alarm
            }
        };
        let (first, rest) =
            group.healthy_part_values.split_at(group.healthy_part_values.len().min(VALUES_SHOWN));
        let details = html! {
            @for note in &group.notes { div { (prose_with_commands(note)) } }
            @if !first.is_empty() { div { (first.join(" · ")) } }
            @if !rest.is_empty() {
                details id={ "parts-" (group.group.name()) } { summary { (rest.len()) " more" } (rest.join(" · ")) }
            }
        };
        vec![
            text_markup(capitalize(group.group.name())),
            value_with_freshness(load.is_fresh(view.now), &state_label(state, group.state_label)),
            details,
        ]
    };
    let rows: Vec<_> = summary::summarize(&load.usage.parts).into_iter().map(row).collect();
    titled_table("Health", &[("Part", ""), ("State", ""), ("Readings", "")], &rows)
}

fn probes(view: &ClusterView<'_>, host: &str) -> Markup {
    let row =
        |ProbeReport { name, verdict, reason: why, policy, sample_age_ms: sampled_ms, .. }: &ProbeReport| {
            let state = match verdict {
                ProbeVerdict::Healthy => state_label(HealthState::Healthy, "passes"),
                ProbeVerdict::Degraded => state_label(HealthState::Alarm, "warns"),
                ProbeVerdict::Failed => state_label(HealthState::Alarm, "fails"),
                ProbeVerdict::Unknown => state_label(HealthState::Unknown, "no result"),
            };
            let consequence = match policy {
                FailurePolicy::Report => "alarm",
                FailurePolicy::Drain => "the host is drained",
                FailurePolicy::SelfFence => "the host reboots",
            };
            vec![
                text_markup(name),
                value_with_freshness(true, &html! { (state) " " (prose_with_commands(why)) }),
                text_markup(consequence),
                text_markup(format_ago(*sampled_ms)),
            ]
        };
    let probes = view.fresh_load(host).into_iter().flat_map(|load| &load.usage.probes);
    let rows: Vec<_> = probes.filter(|probe| summary::should_show_probe(probe)).map(row).collect();
    titled_table("Probes", &[("Probe", ""), ("State", ""), ("If it fails", ""), ("Checked", "")], &rows)
}
