//! The overview page of a cluster, and the sections that it shares with the pages of hosts and workloads.
//!
//! The page starts with the *verdict*: the cluster's state, the cause and remedy of its worst problem, and
//! buttons for the orders (operator commands) that would help. The hosts, the protection of each workload and
//! the other problems follow.

use maud::{Html, html};
use palisade_client::notes::NoteHead;
use palisade_client::notices::{NOTICES_NOTE, Notice, host_note_name};
use palisade_client::status::{HostState, HostStatus, NoteState, Status};
use palisade_client::verdict::{Problem, describe_coverage, no_watchdog_note};
use palisade_config::OrderKind;
use palisade_core::record::AlarmCode;

use super::cards::ClusterCards;
use super::time::{date_time_from_ms, duration_since};
use super::widgets::{
    abbreviate_names, css_class, is_empty, paragraph, prose_with_commands, state_label, text_markup,
    value_with_freshness,
};
use super::{
    Page, PageRequest, Tab, failover, incident, ms_since, order, problems, protection, unprotected_guests,
};
use crate::incidents::{IncidentTimeline, RecoveryPhase};
use crate::offered_orders::{self, OfferedOrder};
use crate::protection::{Rating, is_unreachable};
use crate::request_error::{RequestError, RequestErrorKind};
use crate::view::{ClusterView, HealthState, ViewScope};

/// A finished failover stays on the overview for this long after its last journal record.
const RECENT_FAILOVER_MS: u64 = 600_000;
const MAX_OVERVIEW_INCIDENTS: usize = 3;
const OTHER_PROBLEMS: &str = "Other problems";
/// The maximum number of incidents, of outages and of orders on the page of a host or a workload.
pub(super) const MAX_LISTED_ENTRIES: usize = 20;

pub(super) fn page(request: &PageRequest) -> Result<Page, RequestError> {
    // Rendered first, because the order store must not be locked while the cluster store is.
    let open_orders = order::open_orders(request);
    let page = request.page(Tab::Overview, |view, source_error| {
        Ok((view.verdict_title.clone(), content(request, view, source_error, &open_orders)))
    });
    match page {
        Err(error) if error.kind == RequestErrorKind::Unavailable => Ok(no_reports_page(&error.detail)),
        other => other,
    }
}

/// Renders the page that is shown until the first report arrives.
fn no_reports_page(reason: &str) -> Page {
    let main = html! {
        section.verdict.gone data-now { h1 { span role="status" { "Unknown" } } p { (prose_with_commands(reason)) } }
    };
    Page { title: "Unknown".to_owned(), header: html! { strong { "Palisade" } span {} }, main }
}

fn content(
    request: &PageRequest,
    view: &ClusterView<'_>,
    source_error: Option<&str>,
    open_orders: &Html,
) -> Html {
    let status = view.deciding_report.map(|report| view.status_with_replicas(report.status()));
    let failover = latest_failover(view);
    let notifications = Notifications::new(view);
    // The verdict explains the worst finding, so the list begins with the second one. It comes before the
    // hosts if it has an outage.
    let other_findings: Vec<_> = view.findings.iter().skip(1).collect();
    let other_problems = problems::section(request, view, OTHER_PROBLEMS, "", &other_findings);
    let has_other_outage = other_findings.iter().any(|finding| finding.state == HealthState::Down);
    html! {
        (verdict(request, view, status.as_ref(), failover, &notifications, source_error))
        div.grid {
            @if has_other_outage { (other_problems) }
            @if let (Some(status), Some(failover)) = (&status, failover) {
                (finished_failover(request, status, failover))
            }
            (open_orders)
            (running_drills_and_plans(request, view))
            (super::running_restores::section(view, ViewScope::All))
            @if let Some(status) = &status {
                (ClusterCards { request, view, status }.render())
                (protection::section(request, view, status))
                (unprotected_guests::section(request, view, &status.unprotected_by_host().collect::<Vec<_>>()))
            }
            @if !has_other_outage { (other_problems) }
            (notifications.render())
            (incident::section(request, view, ViewScope::All, MAX_OVERVIEW_INCIDENTS))
            @if let Some(status) = &status { (cluster_actions(request, status)) }
            (notes(view, status.as_ref()))
        }
    }
}

fn verdict(
    request: &PageRequest,
    view: &ClusterView<'_>,
    status: Option<&Status>,
    failover: Option<Failover<'_>>,
    notifications: &Notifications<'_>,
    source_error: Option<&str>,
) -> Html {
    let ongoing_failover = failover.filter(Failover::is_ongoing);

    let mut offers = remedies(view);
    let can_confirm =
        offers.iter().any(|offer| offer.kind == OrderKind::Confirm && request.may_give(offer.kind));
    let (explanation, details) = match (view.current_report(), view.findings.first()) {
        (Some(report), Some(worst)) => explain(view, report.status(), &worst.problem, can_confirm),
        (Some(report), None) => (paragraph(&describe_coverage(report.status())), Html::default()),
        (None, _) => {
            let text = format!("No host of {} is reporting. {}", view.name, view.describe_last_report());
            (paragraph(&text), Html::default())
        }
    };
    let other_problem_count = view.findings.len().saturating_sub(1);

    if notifications.awaits_acknowledgement {
        offers.push(OfferedOrder::new(OrderKind::Acknowledge, "", "Acknowledge"));
    }
    if view.state < HealthState::Unknown && ongoing_failover.is_none() {
        offers.extend(offered_orders::failback_orders(view).into_iter().take(offered_orders::MAX_FAILBACKS));
    }

    html! {
        section class={ "verdict " (css_class(view.state)) } data-now {
            h1 { span role="status" { (headline(view)) } (duration_since(view.state_duration_ms())) }
            (explanation)
            p.act.offers {
                (request.order_buttons(&offers))
                @if let Some(incident) = ongoing_failover.and_then(|failover| failover.incident) {
                    a.plain href=(incident::url(request, incident)) { "Full timeline" }
                }
                @if other_problem_count > 0 { a.plain href="#alarms" { (OTHER_PROBLEMS) " (" (other_problem_count) ")" } }
            }
            @if let (Some(status), Some(Failover { host, incident })) = (status, ongoing_failover) {
                (failover::steps(status, host, incident))
            }
            (details)
            @if let Some(error) = source_error {
                p { (state_label(HealthState::Unknown, "no reports")) " " (prose_with_commands(error)) }
            }
        }
    }
}

/// Returns the orders that the cluster's worst problem suggests.
fn remedies(view: &ClusterView<'_>) -> Vec<OfferedOrder> {
    let Some(worst) = view.findings.first() else { return Vec::new() };
    let mut offers = offered_orders::for_problem(view, &worst.problem);
    // The caller adds the "Acknowledge" button itself, and only if a notification awaits acknowledgement.
    offers.retain(|offer| offer.kind != OrderKind::Acknowledge);
    // A host without quorum may itself be the one that is cut off, so confirming that another host is off
    // would be risky. That button is then available only on the other host's page.
    if !view.deciding_report.is_some_and(|report| report.is_quorate) {
        offers.retain(|offer| offer.kind != OrderKind::Confirm);
    }
    offers
}

/// A failover away from a lost host.
#[derive(Clone, Copy)]
struct Failover<'a> {
    host: &'a HostStatus,
    /// `None` until the journal records about the loss have arrived.
    incident: Option<&'a IncidentTimeline>,
}

impl Failover<'_> {
    /// A failover lasts until the lost host has rejoined the cluster.
    fn is_ongoing(&self) -> bool {
        self.host.state != HostState::Member
    }
}

fn finished_failover(request: &PageRequest, status: &Status, failover: Failover<'_>) -> Html {
    html! {
        @if let Some(incident) = failover.incident {
            @if !failover.is_ongoing() {
                section {
                    h2 { "Last failover " small { (incident::link(request, incident)) } }
                    (failover::steps(status, failover.host, Some(incident)))
                }
            }
        }
    }
}

/// Returns the failover that is in progress, or else one that happened recently.
fn latest_failover<'a>(view: &ClusterView<'a>) -> Option<Failover<'a>> {
    let status = view.current_report()?.status();
    let mut host_incidents = view.incidents();
    host_incidents.retain(|incident| incident.report.workload.is_none());
    let newest_incident =
        |host: &HostStatus| host_incidents.iter().copied().find(|incident| incident.report.host == host.name);

    // If several hosts are unreachable, prefer one that was running workloads.
    let unreachable_hosts = status.hosts.iter().filter(|host| is_unreachable(host));
    if status.admitted
        && let Some(host) = unreachable_hosts.min_by_key(|host| host.last_workloads.is_empty())
    {
        // An incident from before the host's last reboot is not about this loss.
        let incident = newest_incident(host).filter(|incident| {
            incident.report.incarnation.is_none() || incident.report.incarnation == host.incarnation
        });
        return Some(Failover { host, incident });
    }

    // Prefer a failover whose workloads are still down, and then the newest one.
    let has_workload_down = |host: &HostStatus, incident: &IncidentTimeline| {
        view.down_names.iter().any(|name| {
            incident.concerns_workload(name) || host.last_workloads.iter().any(|workload| workload == name)
        })
    };
    let (host, incident) = status
        .hosts
        .iter()
        .filter_map(|host| Some((host, newest_incident(host)?)))
        .filter(|(host, incident)| is_recent_failover(host, incident))
        .max_by_key(|(host, incident)| (has_workload_down(host, incident), incident.last_record_at))?;
    Some(Failover { host, incident: Some(incident) })
}

fn is_recent_failover(host: &HostStatus, incident: &IncidentTimeline) -> bool {
    let is_host_loss = !incident.planned && !incident.milestones.is_empty();
    let is_recent = incident.last_record_at.is_some_and(|time| ms_since(time) < RECENT_FAILOVER_MS);
    // Losing contact with a host counts as a failover only if the host was fenced. Otherwise it may have come
    // back by itself, or the reporting host may have been the one that was cut off.
    let was_fenced = host.state == HostState::Dead
        || incident.milestone(RecoveryPhase::HostOff).is_some()
        || incident.milestone(RecoveryPhase::Isolated).is_some();
    is_host_loss && is_recent && was_fenced
}

/// Returns the title and the verdict section for the page of a host or a workload. The verdict is styled by
/// the worse of `rating` and the problems in `scope`.
pub(super) fn scope_header(
    request: &PageRequest,
    view: &ClusterView<'_>,
    scope: ViewScope<'_>,
    rating: Rating,
    offers: &[OfferedOrder],
) -> (String, Html) {
    let (state, title) = if view.is_fresh() {
        let findings = view.findings.iter().filter(|finding| scope.contains_finding(finding));
        (findings.map(|finding| finding.state).fold(rating.state, HealthState::max), rating.text)
    } else {
        (HealthState::Unknown, format!("Unknown. Last report: {}", rating.text))
    };
    let verdict = html! {
        // The green style is reserved for the verdict on the whole cluster.
        section class={ "verdict " @if state != HealthState::Healthy { (css_class(state)) } } data-now {
            h1 { span role="status" { (title) } }
            (request.order_button_row(offers))
        }
    };
    (title, verdict)
}

fn headline(view: &ClusterView<'_>) -> String {
    match (view.deciding_report, view.down_names.as_slice()) {
        (_, []) | (None, _) => view.verdict_title.clone(),
        (Some(report), _) if !report.status().quorate => format!("Host {} has no quorum", report.host),
        (_, [workload]) => format!("{workload} is down"),
        (_, workloads) => format!("{} are down", abbreviate_names(workloads)),
    }
}

/// Returns the unreachable hosts that must be confirmed off before the outage `problem` can end.
fn blocking_hosts<'a>(status: &'a Status, problem: &Problem) -> &'a [String] {
    let workload = problem.workloads_down().first().and_then(|name| status.workload_named(name));
    match workload {
        Some(workload) if status.quorate && workload.is_down() => &workload.awaits_fencing_of,
        Some(_) | None => &[],
    }
}

/// Explains the cluster's worst problem. Returns the text below the headline, and the collapsed details at
/// the end of the verdict.
fn explain(view: &ClusterView<'_>, status: &Status, problem: &Problem, can_confirm: bool) -> (Html, Html) {
    let Problem { reason, cluster_response, remedy, .. } = problem;
    match blocking_hosts(status, problem) {
        [] => {
            // The workloads of a host in its fence delay do not count as down yet, but they may well be.
            let is_any_host_unreachable = status.hosts.iter().any(is_unreachable);
            let text = html! {
                @if view.state == HealthState::Alarm && !is_any_host_unreachable { p { "No workload is down." } }
                (problems::cause_and_remedy(problem, &headline(view)))
            };
            (text, problems::details(problem, &[]))
        }
        // The problem's own sentences would push the button off the first screen of a phone.
        [host] if can_confirm && view.needs_confirmation(host) => {
            let text = html! {
                p {
                    "Host " (host) " is unreachable, and fencing it has failed. "
                    "Its workloads cannot start elsewhere until " (host) " is confirmed off."
                }
                p.remedy { strong { "Unplug the power cords of " (host) ", then confirm that it is off." } }
            };
            (text, problems::details(problem, &[reason, cluster_response, remedy]))
        }
        // The steps of the failover already show what the cluster is doing.
        _ => {
            let text =
                html! { @if let Some(reason) = reason { (paragraph(reason)) } (problems::remedy(problem)) };
            (text, problems::details(problem, &[cluster_response]))
        }
    }
}

/// The notifications about incidents that are still open. Empty if the cluster's state is unknown.
#[derive(Default)]
struct Notifications<'a> {
    /// The header of the note (a document that the cluster replicates) in which notifications are tracked.
    note: Option<&'a NoteHead>,
    open_notices: Vec<&'a Notice>,
    awaits_acknowledgement: bool,
}

impl<'a> Notifications<'a> {
    fn new(view: &ClusterView<'a>) -> Self {
        let Some(report) = view.current_report() else { return Self::default() };
        let status = report.status();
        let find_note = |name: &str| view.note_heads().iter().find(|note| note.name == name);
        let is_waiting = |note: &NoteHead| note.state == NoteState::Waiting;

        // A host without quorum tracks its notifications in a note of its own.
        let note = if !status.quorate
            && let Some(host) = status.host_named(&status.host)
            && let Some(host_note) = find_note(&host_note_name(host.id))
            && is_waiting(host_note)
        {
            Some(host_note)
        } else {
            find_note(NOTICES_NOTE)
        };
        let open_notices: Vec<&Notice> =
            view.cluster.notes.notices.all.iter().filter(|notice| notice.is_open()).collect();
        let awaits_acknowledgement =
            note.is_some_and(is_waiting) || open_notices.iter().any(|notice| notice.awaits_acknowledgement());
        Self { note, open_notices, awaits_acknowledgement }
    }

    /// Shows who has acknowledged each incident, or else the result of each attempt to notify someone.
    fn render(&self) -> Html {
        let Some(note) = self.note else { return html! {} };
        if !self.awaits_acknowledgement && self.open_notices.is_empty() {
            return html! {};
        }
        html! {
            section {
                h2 { "Notifications " @if note.state == NoteState::Waiting { small { (note.summary) } } }
                ul.list {
                    @for notice in &self.open_notices {
                        @if let Some((operator, _)) = &notice.acknowledged_by {
                            li { "Incident " (notice.label()) " was acknowledged by " (prose_with_commands(operator)) }
                        }
                        @if notice.awaits_acknowledgement() {
                            @for (channel, delivery) in &notice.deliveries {
                                li {
                                    "Incident " (notice.label()) " to " (channel)
                                    " at " (date_time_from_ms(delivery.last_attempt_ms)) ": "
                                    @if delivery.has_failed { (state_label(HealthState::Alarm, "not sent")) " " }
                                    (prose_with_commands(&delivery.answer))
                                }
                            }
                        }
                    }
                }
            }
        }
    }
}

/// Renders the buttons that apply to the whole cluster, or nothing if the user may press none of them.
fn cluster_actions(request: &PageRequest, status: &Status) -> Html {
    let buttons = request.order_button_row(&offered_orders::for_cluster(status));
    html! { @if !is_empty(&buttons) { section #cluster-actions { h2 { "Cluster actions" } (buttons) } } }
}

/// Renders remarks about weak spots that raise no alarm, such as a missing watchdog.
fn notes(view: &ClusterView<'_>, status: Option<&Status>) -> Html {
    let notes = html! {
        @if let Some(note) = status.and_then(no_watchdog_note) { li #watchdog { (paragraph(&note)) } }
        @for note in status.iter().flat_map(|status| status.untested_notes()) { li { (paragraph(&note)) } }
        @for note in view.unchecked_parts_notes() { li { (paragraph(&note)) } }
    };
    html! { @if !is_empty(&notes) { section { h2 { "Notes" } ul.list.quiet { (notes) } } } }
}

/// Lists the drills (failure tests) and plans (runbooks) that are running or waiting for an operator.
fn running_drills_and_plans(request: &PageRequest, view: &ClusterView<'_>) -> Html {
    let mut running = view
        .note_heads()
        .iter()
        .filter(|note| note.runs_on.is_some() || note.alarm == Some(AlarmCode::PlanWaits))
        .peekable();
    let path = |note: &NoteHead| {
        let (list_path, id) = match note.plan_name() {
            Some(plan) => ("/plans", plan.to_owned()),
            None => ("/drills", note.drill_number().unwrap_or(0).to_string()),
        };
        // A server that monitors many clusters has no pages for individual drills and plans, so link to the
        // list.
        if request.app.source.is_fleet() { list_path.to_owned() } else { format!("{list_path}/{id}") }
    };
    let state = |note: &NoteHead| {
        if note.alarm.is_some() {
            text_markup("waiting for an operator")
        } else {
            prose_with_commands(&note.summary)
        }
    };
    html! {
        @if running.peek().is_some() {
            section {
                h2 { "Drills and plans" }
                ul.list {
                    @for note in running {
                        li {
                            a href=(request.link(&path(note))) { (note.name) } " "
                            (value_with_freshness(view.is_fresh(), &state(note)))
                        }
                    }
                }
            }
        }
    }
}
