//! The overview page of a cluster, and the sections that it shares with the pages of hosts and workloads.
//!
//! The page starts with the *verdict*: the cluster's state, a sentence that explains it, and buttons for the
//! orders (operator commands) that would help. The hosts, the protection of each workload and the alarms
//! follow.

use maud::{Html, html};
use palisade_client::duration::format_whole_duration;
use palisade_client::notes::NoteHead;
use palisade_client::notices::{NOTICES_NOTE, Notice, host_note_name};
use palisade_client::status::{HostState, HostStatus, NoteState, Status};
use palisade_client::verdict::{Problem, describe_coverage, fence_delay_left_ms, no_watchdog_note};
use palisade_config::OrderKind;
use palisade_core::record::AlarmCode;

use super::cards::ClusterCards;
use super::time::{date_time_from_ms, duration_since};
use super::widgets::{
    abbreviate_names, css_class, is_empty, prose_with_commands, state_label, text_markup,
    value_with_freshness,
};
use super::{Page, PageRequest, Tab, failover, incident, ms_since, order, protection, unprotected_guests};
use crate::incidents::{IncidentTimeline, RecoveryPhase};
use crate::offered_orders::{self, OfferedOrder};
use crate::protection::{Rating, is_unreachable};
use crate::request_error::{RequestError, RequestErrorKind};
use crate::view::{ClusterFinding, ClusterView, HealthState, ViewScope};

/// A finished failover stays on the overview for this long after its last journal record.
const RECENT_FAILOVER_MS: u64 = 600_000;
const MAX_OVERVIEW_INCIDENTS: usize = 3;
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
    let other_findings = view.findings.iter().filter(|finding| finding.state != HealthState::Down);
    html! {
        (verdict(request, view, status.as_ref(), failover, &notifications, source_error))
        div.grid {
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
            (alarms(request, view, other_findings))
            (notifications.render())
            (incident::section(request, view, ViewScope::All, MAX_OVERVIEW_INCIDENTS))
            @if let Some(status) = &status { (cluster_actions(request, status)) }
            @if let Some(note) = status.as_ref().and_then(no_watchdog_note) {
                p.quiet #watchdog { (prose_with_commands(&note)) }
            }
            @for note in status.iter().flat_map(|status| status.untested_notes()) {
                p.quiet { (prose_with_commands(&note)) }
            }
            @for note in view.unchecked_parts_notes() { p.quiet { (prose_with_commands(&note)) } }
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
    let host_to_unplug = failover.map(|failover| &failover.host.name).filter(|name| {
        status.is_some_and(|status| is_blocking_a_workload(status, name)) && view.needs_confirmation(name)
    });

    let mut offers = remedies(view);
    let has_remedy_button = offers.iter().any(|offer| request.may_give(offer.kind));
    if notifications.awaits_acknowledgement {
        offers.push(OfferedOrder::new(OrderKind::Acknowledge, "", "Acknowledge"));
    }
    if view.state < HealthState::Unknown && ongoing_failover.is_none() {
        offers.extend(offered_orders::failback_orders(view).into_iter().take(offered_orders::MAX_FAILBACKS));
    }

    html! {
        section class={ "verdict " (css_class(view.state)) } data-now {
            h1 { span role="status" { (headline(view)) } (duration_since(view.state_duration_ms())) }
            p {
                (prose_with_commands(&explanation(view)))
                @if let Some(name) = host_to_unplug {
                    " No fence device has confirmed that. "
                    strong { "Pull the power cords of " (name) ", then confirm that it is off." }
                }
            }
            p.act.offers {
                (request.order_buttons(&offers))
                @if let Some(incident) = ongoing_failover.and_then(|failover| failover.incident) {
                    a.plain href=(incident::url(request, incident)) { "Full timeline" }
                }
                @if view.state == HealthState::Alarm { a.plain href="#alarms" { "All alarms" } }
            }
            @if let (Some(status), Some(Failover { host, incident })) = (status, ongoing_failover) {
                (failover::steps(status, host, incident))
            }
            (outage_details(request, view, !has_remedy_button))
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

/// Whether a workload is down, and cannot restart until `host` has been fenced.
fn is_blocking_a_workload(status: &Status, host: &String) -> bool {
    status.workloads.iter().any(|workload| workload.is_down() && workload.awaits_fencing_of.contains(host))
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

/// Returns the text below the headline, which explains the cluster's state.
fn explanation(view: &ClusterView<'_>) -> String {
    let Some(report) = view.current_report() else {
        return format!("No host of {} is reporting. {}", view.name, view.describe_last_report());
    };
    let status = report.status();
    let Some(ClusterFinding { problem, .. }) = view.findings.first() else {
        return describe_coverage(status);
    };

    let host_in_fence_delay =
        status.hosts.iter().find_map(|host| Some((&host.name, fence_delay_left_ms(status, host)?)));
    if view.state != HealthState::Down
        && let Some((host, remaining_ms)) = host_in_fence_delay
    {
        return format!(
            "Host {host} is unreachable. If it is not back in {}, it is fenced.",
            format_whole_duration(remaining_ms)
        );
    }

    let blocking_hosts: Vec<&String> = status
        .hosts
        .iter()
        .map(|host| &host.name)
        .filter(|name| status.quorate && is_blocking_a_workload(status, name))
        .collect();
    match blocking_hosts.as_slice() {
        [] if view.state == HealthState::Down => first_sentence(
            problem.reason.as_ref().or(problem.cluster_response.as_ref()).unwrap_or(&problem.description),
        ),
        [] if view.state == HealthState::Planned => first_sentence(&problem.description),
        [] => format!("No workload is down, but {}", first_sentence(&problem.description)),
        [host] => format!(
            "Host {host} is unreachable. Its workloads cannot start elsewhere until {host} is known to be off."
        ),
        hosts => format!(
            "Hosts {} are unreachable. Their workloads cannot start elsewhere until they are known to be off.",
            abbreviate_names(hosts)
        ),
    }
}

fn first_sentence(text: &str) -> String {
    format!("{}.", text.split(". ").next().unwrap_or(text))
}

/// Renders a collapsible block with the cause of each outage, and the commands that would help.
fn outage_details(request: &PageRequest, view: &ClusterView<'_>, is_expanded: bool) -> Html {
    let outages: Vec<_> = view
        .findings
        .iter()
        .filter(|finding| finding.state == HealthState::Down)
        .map(|finding| &finding.problem)
        .collect();
    html! {
        @if !outages.is_empty() {
            details open[is_expanded] {
                summary { "Details, and what you can do on a host" }
                @for (index, problem) in outages.iter().enumerate() {
                    @if outages.len() > 1 { h2 { (problem.description) } }
                    dl.facts {
                        @for (term, text) in [("Why", &problem.reason), ("Now", &problem.cluster_response), ("You can", &problem.remedy)] {
                            @if let Some(text) = text { dt { (term) } dd { (prose_with_commands(text)) } }
                        }
                        @for consequence in &problem.consequences {
                            dt { "Also" } dd { (prose_with_commands(&consequence.description)) }
                        }
                    }
                    // The buttons for the first outage are already at the top of the verdict.
                    @if index > 0 { (request.order_button_row(&offered_orders::for_problem(view, problem))) }
                }
            }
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

/// Renders the list of the given findings, or nothing if there are none.
pub(super) fn alarms<'a>(
    request: &PageRequest,
    view: &ClusterView<'_>,
    findings: impl Iterator<Item = &'a ClusterFinding<'a>>,
) -> Html {
    let state_name = |state| match state {
        HealthState::Planned => "planned",
        HealthState::Down => "down",
        HealthState::Healthy | HealthState::Alarm | HealthState::Unknown => "alarm",
    };
    let mut alarms = findings.peekable();
    html! {
        @if alarms.peek().is_some() {
            section #alarms {
                h2 { "Alarms " small { "and planned work" } }
                ul.list.pair {
                    @for ClusterFinding { state, problem, reported_by } in alarms {
                        li {
                            span {
                                (state_label(*state, state_name(*state)))
                                @if let Some(ms) = problem.duration_ms { " for " (format_whole_duration(ms)) }
                                @if !reported_by.is_empty() && *state != HealthState::Planned {
                                    span.quiet { " reported by " (abbreviate_names(reported_by)) }
                                }
                            }
                            (alarm_description(request, view, problem))
                        }
                    }
                }
            }
        }
    }
}

/// Renders the text of a problem with its buttons.
///
/// The text after the first sentence mostly suggests CLI commands. So it is collapsed if there is a button
/// that does the same.
fn alarm_description(request: &PageRequest, view: &ClusterView<'_>, problem: &Problem) -> Html {
    let offers = offered_orders::for_problem(view, problem);
    let has_button = offers.iter().any(|offer| request.may_give(offer.kind));
    let mut pieces = problem.description.splitn(if has_button { 2 } else { 1 }, ". ");
    let lead = pieces.next().unwrap_or_default();
    let advice = [&problem.reason, &problem.cluster_response, &problem.remedy]
        .into_iter()
        .filter_map(Option::as_deref);
    let rest = html! {
        @for text in pieces.chain(advice) { p.quiet { (prose_with_commands(text)) } }
        @for consequence in &problem.consequences {
            p.quiet { "As a result: " (prose_with_commands(&consequence.description)) }
        }
    };
    let is_collapsed = has_button && !is_empty(&rest);
    html! {
        div {
            p { (prose_with_commands(lead)) }
            (request.order_button_row(&offers))
            @if is_collapsed { details { summary { "Details" } (rest) } } @else { (rest) }
        }
    }
}
