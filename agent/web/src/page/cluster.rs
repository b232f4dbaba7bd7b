//! The overview of a cluster: the verdict with what helps, then the hosts, then the protection of each workload.

use maud::{Markup, html};
use palisade_client::duration::format_whole_duration;
use palisade_client::notes::NoteHead;
use palisade_client::notices::{NOTICES_NOTE, Notice, host_note_name};
use palisade_client::status::{HostState, HostStatus, NoteState};
use palisade_client::verdict::{Problem, describe_coverage, fence_delay_left_ms, no_watchdog_note};
use palisade_config::OrderKind;
use palisade_core::record::AlarmCode;

use super::cards::ClusterCards;
use super::time::{date_time_from_ms, duration_since};
use super::widgets::{
    abbreviate_names, css_class, prose_with_commands, state_label, text_markup, value_with_freshness,
};
use super::{Page, PageRequest, Tab, failover, incident, ms_since, order, protection, unprotected_guests};
use crate::incidents::{IncidentTimeline, RecoveryPhase};
use crate::offered_orders::{self, OfferedOrder};
use crate::protection::is_unreachable;
use crate::request_error::{RequestError, RequestErrorKind};
use crate::view::{ClusterFinding, ClusterView, HealthState, ViewScope};

/// For so long after its last record, the steps of an incident stay on this page.
const RECENT_MS: u64 = 600_000;
/// The incidents that this page lists.
const LISTED: usize = 3;
/// The incidents, outages and orders that the page of a host or a workload lists.
pub(super) const MAX_LISTED_ENTRIES: usize = 20;

pub(super) fn page(visit: &PageRequest) -> Result<Page, RequestError> {
    let orders = order::open_orders(visit);
    let page = visit.page(Tab::Overview, |view, trouble| {
        Ok((view.verdict_title.clone(), content(visit, view, trouble, &orders)))
    });
    page.or_else(|refusal| {
        if refusal.kind != RequestErrorKind::Unavailable {
            return Err(refusal);
        }
        let main = html! {
            section.verdict.gone data-now { h1 { span role="status" { "Unknown" } } p { (prose_with_commands(&refusal.detail)) } }
        };
        Ok(Page { title: "Unknown".to_owned(), header: html! { strong { "Palisade" } span {} }, main })
    })
}

fn content(visit: &PageRequest, view: &ClusterView<'_>, trouble: Option<&str>, orders: &Markup) -> Markup {
    let (status, failover) =
        (view.deciding_report.map(|report| view.with_replicas(report.status())), last_failover(view));
    let steps = status
        .as_ref()
        .zip(failover)
        .map(|(status, (host, incident))| failover::steps(status, host, incident));
    let is_under_way = failover.is_some_and(|(host, _)| host.state != HostState::Member);
    let (steps, past_steps) = if is_under_way { (steps, None) } else { (None, steps) };
    let incident = failover.and_then(|(_, incident)| incident);
    let (notices, is_unacknowledged) = notifications(view);
    let mut buttons = view
        .findings
        .first()
        .map(|worst| offered_orders::for_problem(view, &worst.problem))
        .unwrap_or_default();
    // A host without a quorum may be the one that is cut off. It offers to confirm another one off only on that host's page.
    let is_quorate = view.deciding_report.is_some_and(|report| report.is_quorate);
    buttons.retain(|button| {
        button.kind != OrderKind::Acknowledge && (is_quorate || button.kind != OrderKind::Confirm)
    });
    let has_button = buttons.iter().any(|button| visit.may_give(button.kind));
    let unfenced = failover.map(|(host, _)| &host.name).filter(|name| {
        let is_awaited = status
            .iter()
            .flat_map(|status| &status.workloads)
            .any(|one| one.is_down() && one.awaits_fencing_of.contains(name));
        is_awaited && view.needs_confirmation(name)
    });
    buttons.extend(is_unacknowledged.then(|| OfferedOrder::new(OrderKind::Acknowledge, "", "Acknowledge")));
    if view.state < HealthState::Unknown && !is_under_way {
        buttons.extend(offered_orders::failback_orders(view).into_iter().take(offered_orders::MAX_FAILBACKS));
    }
    html! {
        section class={ "verdict " (css_class(view.state)) } data-now {
            h1 { span role="status" { (headline(view)) } (duration_since(view.state_duration_ms())) }
            p {
                (prose_with_commands(&reason(view)))
                @if let Some(name) = unfenced { " No fence device has confirmed that. " strong { "Pull the power cords of " (name) ", then confirm that it is off." } }
            }
            p.act.offers {
                (visit.action_buttons(&buttons))
                @if let Some(incident) = incident.filter(|_| is_under_way) { a.plain href=(incident::url(visit, incident)) { "Full timeline" } }
                @if view.state == HealthState::Alarm { a.plain href="#alarms" { "All alarms" } }
            }
            (steps.unwrap_or_default())
            (outages(visit, view, !has_button))
            @if let Some(trouble) = trouble { p { (state_label(HealthState::Unknown, "no reports")) " " (prose_with_commands(trouble)) } }
        }
        div.grid {
            @if let Some((steps, incident)) = past_steps.zip(incident) {
                section { h2 { "Last failover " small { (incident::link(visit, incident)) } } (steps) }
            }
            (orders)
            (under_way(visit, view))
            (super::running_restores::section(view, ViewScope::All))
            @if let Some(status) = &status {
                (ClusterCards { request: visit, view, status }.render())
                (protection::section(visit, view, status))
                (unprotected_guests::section(visit, view, &status.unprotected_by_host().collect::<Vec<_>>()))
            }
            (alarms(visit, view, view.findings.iter().filter(|finding| finding.state != HealthState::Down)))
            (notices)
            (incident::section(visit, view, ViewScope::All, LISTED))
            @if let Some(note) = status.as_ref().and_then(no_watchdog_note) { p.quiet #watchdog { (prose_with_commands(&note)) } }
            @for note in status.iter().flat_map(|status| status.untested_notes()) { p.quiet { (prose_with_commands(&note)) } }
            @for note in view.unchecked_parts_notes() { p.quiet { (prose_with_commands(&note)) } }
        }
    }
}

/// The host whose failover is under way or has just ended, with its incident if the records have arrived.
fn last_failover<'a>(view: &ClusterView<'a>) -> Option<(&'a HostStatus, Option<&'a IncidentTimeline>)> {
    let status = view.deciding_report.filter(|_| view.state != HealthState::Unknown)?.status();
    let mut incidents = view.incidents();
    incidents.retain(|one| one.report.workload.is_none());
    let newest = |host: &HostStatus| incidents.iter().copied().find(|one| one.report.host == host.name);
    let lost = status.hosts.iter().filter(|host| status.admitted && is_unreachable(host));
    if let Some(host) = lost.min_by_key(|host| host.last_workloads.is_empty()) {
        return Some((
            host,
            newest(host)
                .filter(|one| one.report.incarnation.is_none() || one.report.incarnation == host.incarnation),
        ));
    }
    let is_recent = |one: &&IncidentTimeline| {
        !one.planned
            && !one.milestones.is_empty()
            && one.last_record_at.is_some_and(|last| ms_since(last) < RECENT_MS)
    };
    let recent = status.hosts.iter().filter_map(|host| Some((host, newest(host).filter(is_recent)?)));
    recent
        // A host may have come back by itself, or only the host that reports the loss was cut off.
        .filter(|(host, one)| {
            host.state == HostState::Dead
                || one.milestone(RecoveryPhase::HostOff).or(one.milestone(RecoveryPhase::Isolated)).is_some()
        })
        .max_by_key(|(host, incident)| {
            (
                view.down_names.iter().any(|name| {
                    incident.concerns_workload(name) || host.last_workloads.iter().any(|ran| ran == name)
                }),
                incident.last_record_at,
            )
        })
        .map(|(host, incident)| (host, Some(incident)))
}

/// The title and the verdict of a host or a workload. A problem makes its state worse.
pub(super) fn scope_header(
    visit: &PageRequest,
    view: &ClusterView<'_>,
    part: ViewScope<'_>,
    (state, title): (HealthState, String),
    actions: &[OfferedOrder],
) -> (String, Markup) {
    let worst = view
        .findings
        .iter()
        .filter(|finding| part.contains_finding(finding))
        .map(|finding| finding.state)
        .max();
    let is_unknown = view.state == HealthState::Unknown;
    let (state, title) = if is_unknown {
        (HealthState::Unknown, format!("Unknown. Last report: {title}"))
    } else {
        (state.max(worst.unwrap_or(state)), title)
    };
    let verdict = html! {
        // Green is only for the whole cluster.
        section class={ "verdict " @if state != HealthState::Healthy { (css_class(state)) } } data-now {
            h1 { span role="status" { (title) } }
            (visit.action_links(actions))
        }
    };
    (title, verdict)
}

fn headline(view: &ClusterView<'_>) -> String {
    match (view.deciding_report, view.down_names.as_slice()) {
        (_, []) | (None, _) => view.verdict_title.clone(),
        (Some(report), _) if !report.status().quorate => format!("Host {} has no quorum", report.host),
        (_, [one]) => format!("{one} is down"),
        (_, several) => format!("{} are down", abbreviate_names(several)),
    }
}

/// The sentence below the verdict.
fn reason(view: &ClusterView<'_>) -> String {
    let (Some(report), worst) =
        (view.deciding_report.filter(|_| view.state != HealthState::Unknown), view.findings.first())
    else {
        return format!("No host of {} reports. {}", view.name, view.describe_last_report());
    };
    let status = report.status();
    let is_awaited = |host: &&String| {
        status.quorate
            && status.workloads.iter().any(|one| one.is_down() && one.awaits_fencing_of.contains(host))
    };
    let awaited: Vec<&String> = status.hosts.iter().map(|host| &host.name).filter(is_awaited).collect();
    let Some(ClusterFinding { problem, .. }) = worst else { return describe_coverage(status) };
    let first = |text: &str| format!("{}.", text.split(". ").next().unwrap_or(text));
    let spared = status.hosts.iter().find_map(|host| Some((&host.name, fence_delay_left_ms(status, host)?)));
    if let Some((host, left_ms)) = spared.filter(|_| view.state != HealthState::Down) {
        return format!(
            "Host {host} is unreachable. If it is not back in {}, it is fenced.",
            format_whole_duration(left_ms)
        );
    }
    match awaited.as_slice() {
        [] if view.state == HealthState::Down => first(
            problem.reason.as_ref().or(problem.cluster_response.as_ref()).unwrap_or(&problem.description),
        ),
        [] if view.state == HealthState::Planned => first(&problem.description),
        [] => format!("No workload is down, but {}", first(&problem.description)),
        [host] => format!(
            "Host {host} is unreachable. Its workloads cannot start elsewhere until {host} is known to be off."
        ),
        hosts => format!(
            "Hosts {} are unreachable. Their workloads cannot start elsewhere until they are known to be off.",
            abbreviate_names(hosts)
        ),
    }
}

/// All that is known about each outage, and the commands that help.
fn outages(visit: &PageRequest, view: &ClusterView<'_>, is_open: bool) -> Markup {
    let down: Vec<_> = view
        .findings
        .iter()
        .filter(|finding| finding.state == HealthState::Down)
        .map(|finding| &finding.problem)
        .collect();
    html! {
        @if !down.is_empty() {
            details open[is_open] {
                summary { "Details, and what you can do on a host" }
                @for (at, problem) in down.iter().enumerate() {
                    @if down.len() > 1 { h2 { (problem.description) } }
                    dl.facts {
                        @for (name, words) in [("Why", &problem.reason), ("Now", &problem.cluster_response), ("You can", &problem.remedy)] {
                            @if let Some(words) = words { dt { (name) } dd { (prose_with_commands(words)) } }
                        }
                        @for one in &problem.consequences { dt { "Also" } dd { (prose_with_commands(&one.description)) } }
                    }
                    @if at > 0 { (visit.action_links(&offered_orders::for_problem(view, problem))) }
                }
            }
        }
    }
}

/// The open incidents, with what each channel has answered, and who takes care of them. Also whether one waits to be acknowledged.
fn notifications(view: &ClusterView<'_>) -> (Markup, bool) {
    // A host without a quorum has incidents of its own.
    let status = view.deciding_report.map(|report| report.status()).filter(|status| !status.quorate);
    let own = status.and_then(|status| Some(host_note_name(status.host_named(&status.host)?.id)));
    let named = |name: &str| view.note_heads().iter().find(|head| head.name == name);
    let head = own
        .and_then(|own| named(&own))
        .filter(|head| head.state == NoteState::Waiting)
        .or(named(NOTICES_NOTE));
    let open: Vec<&Notice> =
        view.cluster.notes.notices.all.iter().filter(|notice| notice.is_open()).collect();
    let waits = head.is_some_and(|head| head.state == NoteState::Waiting)
        || open.iter().any(|notice| notice.awaits_acknowledgement());
    let section = html! {
        @if let Some(head) = head.filter(|_| view.state != HealthState::Unknown && (waits || !open.is_empty())) {
            section {
                h2 { "Notifications " @if head.state == NoteState::Waiting { small { (head.summary) } } }
                ul.list {
                    @for notice in open {
                        @if let Some((by, _)) = &notice.acknowledged_by { li { "Incident " (notice.label()) " is acknowledged by " (prose_with_commands(by)) } }
                        @for (channel, sent) in notice.deliveries.iter().filter(|_| notice.awaits_acknowledgement()) {
                            li {
                                "Incident " (notice.label()) " to " (channel) " at " (date_time_from_ms(sent.last_attempt_ms)) ": "
                                @if sent.has_failed { (state_label(HealthState::Alarm, "not sent")) " " } (prose_with_commands(&sent.answer))
                            }
                        }
                    }
                }
            }
        }
    };
    (section, waits && view.state != HealthState::Unknown)
}

/// The drill and the plans that are running.
fn under_way(visit: &PageRequest, view: &ClusterView<'_>) -> Markup {
    let mut running = view
        .note_heads()
        .iter()
        .filter(|head| head.runs_on.is_some() || head.alarm == Some(AlarmCode::PlanWaits))
        .peekable();
    let path = |head: &NoteHead| {
        let (list, one) =
            head.plan_name().map_or(("/drills", head.drill_number().unwrap_or(0).to_string()), |plan| {
                ("/plans", plan.to_owned())
            });
        if visit.app.source.is_fleet() { list.to_owned() } else { format!("{list}/{one}") }
    };
    html! {
        @if running.peek().is_some() {
            section {
                h2 { "Drills and plans" }
                ul.list {
                    @for head in running {
                        li {
                            a href=(visit.link(&path(head))) { (head.name) } " "
                            (value_with_freshness(view.state != HealthState::Unknown, &if head.alarm.is_some() { text_markup("waits for an operator") } else { prose_with_commands(&head.summary) }))
                        }
                    }
                }
            }
        }
    }
}

pub(super) fn alarms<'a>(
    visit: &PageRequest,
    view: &ClusterView<'_>,
    findings: impl Iterator<Item = &'a ClusterFinding<'a>>,
) -> Markup {
    let mut alarms = findings.peekable();
    html! {
        @if alarms.peek().is_some() {
            section #alarms {
                h2 { "Alarms " small { "and planned work" } }
                ul.list.pair {
                    @for ClusterFinding { state, problem, reported_by } in alarms {
                        li {
                            span {
                                (state_label(*state, match state { HealthState::Planned => "planned", HealthState::Down => "down", HealthState::Healthy | HealthState::Alarm | HealthState::Unknown => "alarm" }))
                                @if let Some(ms) = problem.duration_ms { " for " (format_whole_duration(ms)) }
                                @if !reported_by.is_empty() && *state != HealthState::Planned { span.quiet { " reported by " (abbreviate_names(reported_by)) } }
                            }
                            (alarm(visit, view, problem))
                        }
                    }
                }
            }
        }
    }
}

/// Its first sentence, and its buttons. The rest advises commands, so it is folded up if a button does their work.
fn alarm(visit: &PageRequest, view: &ClusterView<'_>, problem: &Problem) -> Markup {
    let buttons = offered_orders::for_problem(view, problem);
    let has_button = buttons.iter().any(|button| visit.may_give(button.kind));
    let mut sentences = problem.description.splitn(if has_button { 2 } else { 1 }, ". ");
    let first = sentences.next().unwrap_or_default();
    let advice = [&problem.reason, &problem.cluster_response, &problem.remedy]
        .into_iter()
        .filter_map(Option::as_deref);
    let rest = html! {
        @for more in sentences.chain(advice) { p.quiet { (prose_with_commands(more)) } }
        @for one in &problem.consequences { p.quiet { "As a result: " (prose_with_commands(&one.description)) } }
    };
    let is_folded = has_button && !rest.0.is_empty();
    html! {
        div {
            p { (prose_with_commands(first)) }
            (visit.action_links(&buttons))
            @if is_folded { details { summary { "Details" } (rest) } } @else { (rest) }
        }
    }
}
