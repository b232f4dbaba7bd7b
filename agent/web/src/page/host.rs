//! The page of one host: its state, resource usage, workloads, hardware health, fence devices, probes and
//! history.

use axum::extract::Path;
use axum::response::Response;
use maud::{Html, html};
use palisade_client::health::{self, summary};
use palisade_client::status::HostStatus;
use palisade_config::FailurePolicy;
use palisade_core::health::{ProbeReport, ProbeVerdict};

use super::cards::{ClusterCards, MeterReading, meter};
use super::widgets::{
    capitalize, format_ago, prose_with_commands, rating_label, state_label, text_markup, titled_table,
    value_with_freshness,
};
use super::{
    PageRequest, Tab, backups, cluster, incident, live_updates, order, problems, unprotected_guests,
};
use crate::request_error::RequestError;
use crate::view::{ClusterView, HealthState, ViewScope};
use crate::{offered_orders, protection};

/// The number of sensor readings that are shown for each group of hardware parts. The rest are collapsed.
const MAX_VISIBLE_READINGS: usize = 6;

pub(super) async fn show(request: PageRequest, Path(name): Path<String>) -> Result<Response, RequestError> {
    live_updates::respond(request, live_updates::CLUSTER_REFRESH_INTERVAL, move |request| {
        request.page(Tab::Unlisted, |view, _| title_and_content(request, view, &name))
    })
}

fn title_and_content(
    request: &PageRequest,
    view: &ClusterView<'_>,
    name: &str,
) -> Result<(String, Html), RequestError> {
    let (report, host) = view.host(name)?;
    let scope = ViewScope::Host(name);
    let protection::Rating { state, text } = protection::rate_host(host);
    let headline = protection::rating(state, format!("Host {name} is {text}"));
    let (title, verdict) =
        cluster::scope_header(request, view, scope, headline, &offered_orders::for_host(view, host));

    let cards = ClusterCards { request, view, status: &view.status_with_replicas(report.status()) };
    let findings: Vec<_> = view.findings.iter().filter(|finding| scope.contains_finding(finding)).collect();
    let main = html! {
        (verdict)
        div.grid {
            (problems::section(request, view, "Problems", &title, &findings))
            (overview_section(&cards, host))
            section.half { h2 { "Workloads and replicas" } (cards.workloads(host, usize::MAX)) }
            (unprotected_guests::section(request, view, &[cards.status.unprotected_on(name)]))
            (hardware_table(view, name))
            (fence_device_table(view, host))
            (probe_table(view, name))
            (backups::section(request, view, scope))
            (incident::section(request, view, scope, cluster::MAX_LISTED_ENTRIES))
            (order::past_orders(view, scope, "Audit log", cluster::MAX_LISTED_ENTRIES))
        }
    };
    Ok((title, main))
}

fn overview_section(cards: &ClusterCards<'_>, host: &HostStatus) -> Html {
    let view = cards.view;
    let probe_values = || view.fresh_load(&host.name).into_iter().flat_map(|load| &load.usage.probe_values);
    let disk_meters = probe_values().filter_map(|(probe, percent)| {
        let path = probe.strip_prefix("disk ")?;
        // The cast saturates.
        let percent = percent.round() as u64;
        Some(meter(&format!("Disk {path}"), Some(MeterReading::new(percent, format!("{percent} % full")))))
    });
    let version = match view.cluster.reports.get(&host.name) {
        Some(report) => {
            let version = report.status().version.as_deref().unwrap_or("0.3 or older");
            value_with_freshness(report.is_fresh(view.now), &text_markup(version))
        }
        None => state_label(HealthState::Unknown, "unknown"),
    };
    html! {
        section.half {
            h2 { "This host" }
            (cards.usage_meters(host))
            div.meters { @for disk_meter in disk_meters { (disk_meter) } }
            dl.facts {
                @for (_, percent) in probe_values().filter(|(probe, _)| *probe == "load") {
                    dt { "Load average" }
                    dd { (value_with_freshness(true, &text_markup(format!("{:.2} per core", percent / 100.0)))) }
                }
                dt { "Version" } dd { (version) }
                @if let Some(site) = &host.site { dt { "Site" } dd { (site) } }
                dt { "Fencing" } dd { (value_with_freshness(view.is_fresh(), &cards.fencing_summary(host))) }
            }
        }
    }
}

fn fence_device_table(view: &ClusterView<'_>, host: &HostStatus) -> Html {
    let mut rows = Vec::new();
    for (rating, path) in view.fence_devices(host) {
        let error = path.error.as_deref().unwrap_or_default();
        let state = html! { (rating_label(&rating)) " " (prose_with_commands(error)) };
        rows.push(vec![
            text_markup(&path.device),
            value_with_freshness(true, &state),
            text_markup(format_ago(path.verified_ago_ms)),
        ]);
    }
    titled_table("Fence devices", &["Device", "State", "Last worked"], &rows)
}

/// Renders one row for each group of hardware parts, such as drives or fans.
fn hardware_table(view: &ClusterView<'_>, host: &str) -> Html {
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
        let readings = &group.healthy_part_values;
        let (visible, collapsed) = readings.split_at(readings.len().min(MAX_VISIBLE_READINGS));
        let details = html! {
            @for note in &group.notes { div { (prose_with_commands(note)) } }
            @if !visible.is_empty() { div { (visible.join(" · ")) } }
            @if !collapsed.is_empty() {
                details id={ "parts-" (group.group.name()) } { summary { (collapsed.len()) " more" } (collapsed.join(" · ")) }
            }
        };
        vec![
            text_markup(capitalize(group.group.name())),
            value_with_freshness(load.is_fresh(view.now), &state_label(state, group.state_label)),
            details,
        ]
    };
    let rows: Vec<_> = summary::summarize(&load.usage.parts).into_iter().map(row).collect();
    titled_table("Health", &["Part", "State", "Readings"], &rows)
}

fn probe_table(view: &ClusterView<'_>, host: &str) -> Html {
    let row = |ProbeReport { name, verdict, reason, policy, sample_age_ms, .. }: &ProbeReport| {
        let state = match verdict {
            ProbeVerdict::Healthy => state_label(HealthState::Healthy, "OK"),
            ProbeVerdict::Degraded => state_label(HealthState::Alarm, "warning"),
            ProbeVerdict::Failed => state_label(HealthState::Alarm, "failing"),
            ProbeVerdict::Unknown => state_label(HealthState::Unknown, "no result"),
        };
        let consequence = match policy {
            FailurePolicy::Report => "an alarm is raised",
            FailurePolicy::Drain => "the host is drained",
            FailurePolicy::SelfFence => "the host reboots",
        };
        vec![
            text_markup(name),
            value_with_freshness(true, &html! { (state) " " (prose_with_commands(reason)) }),
            text_markup(consequence),
            text_markup(format_ago(*sample_age_ms)),
        ]
    };
    let probes = view.fresh_load(host).into_iter().flat_map(|load| &load.usage.probes);
    let rows: Vec<_> = probes.filter(|probe| summary::should_show_probe(probe)).map(row).collect();
    titled_table("Probes", &["Probe", "State", "If it fails", "Last checked"], &rows)
}
