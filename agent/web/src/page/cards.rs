//! Renders a card for each host of a cluster, grouped by site, and a card for the witness (the external
//! tie-breaker). A host's card shows its state, resource usage, workloads and fence devices.

use maud::{Html, html};
use palisade_client::duration::format_whole_duration;
use palisade_client::inventory::Utilization;
use palisade_client::status::{
    HostHealth, HostState, HostStatus, ReplicaRole, SiteState, SiteStatus, Status, WorkloadStatus,
};
use palisade_client::verdict::{ProblemTopic, candidate_hosts};
use palisade_core::record::AlarmCode;

use super::PageRequest;
use super::widgets::{css_class, format_ago, rating_label, state_label, value_with_freshness};
use crate::offered_orders;
use crate::protection::{self, Rating, is_unreachable, rating};
use crate::view::{ClusterView, HealthState};

/// In a cluster with more hosts than this, the cards of healthy hosts are collapsed.
const MAX_EXPANDED_HOSTS: usize = 6;
/// A card lists at most this many workloads. The host's own page lists all of them.
const MAX_WORKLOADS_PER_CARD: usize = 6;
/// If the witness's last answer is older than this, its card shows the age instead of "online".
const WITNESS_FRESH_MS: u64 = 10_000;

pub(super) struct ClusterCards<'a> {
    pub(super) request: &'a PageRequest,
    pub(super) view: &'a ClusterView<'a>,
    /// The cluster's status, merged with what each host reports about its replicas.
    pub(super) status: &'a Status,
}

/// How a workload relates to the host on whose card it is listed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Placement {
    Running,
    /// The workload is on this host, but does not serve its clients.
    NotServing,
    /// The workload may still be on this host, which cannot be reached.
    Uncertain(HealthState),
    /// The workload is down, and is expected to start on this host.
    Incoming,
    /// This host has a standby replica of the workload's data.
    Replica,
}

impl Placement {
    fn css_class(self) -> &'static str {
        match self {
            Self::Running => "runs",
            Self::NotServing => "down",
            Self::Uncertain(state) => css_class(state),
            Self::Incoming => "comes",
            Self::Replica => "replica",
        }
    }
}

/// One line in a card's list of workloads.
struct WorkloadEntry<'a> {
    workload: &'a WorkloadStatus,
    placement: Placement,
    rating: Rating,
}

impl ClusterCards<'_> {
    /// Renders a value from the cluster's status, marked as unknown if the status is stale.
    fn status_value(&self, value: &Html) -> Html {
        value_with_freshness(self.view.is_fresh(), value)
    }

    pub(super) fn render(&self) -> Html {
        html! {
            section.bare #hosts {
                h2 { "Hosts " small { (self.status_value(&self.quorum_summary())) } }
                @for site in &self.status.sites {
                    div.site {
                        p { (self.site_heading(site)) }
                        (self.request.order_button_row(&offered_orders::for_site(self.status, &site.name)))
                    }
                    (self.card_group(Some(&site.name), &html! {}))
                }
                (self.card_group(None, &self.witness_card()))
            }
        }
    }

    /// Renders the cards of the hosts at `site`, or of the hosts without a site, followed by `extra_card`.
    fn card_group(&self, site: Option<&String>, extra_card: &Html) -> Html {
        let hosts = &self.status.hosts;
        let is_large_cluster = hosts.len() > MAX_EXPANDED_HOSTS;
        let (collapsed, visible): (Vec<_>, Vec<_>) = hosts
            .iter()
            .filter(|host| host.site.as_ref() == site)
            .partition(|host| is_large_cluster && self.is_healthy(host));
        html! {
            div.hosts { @for host in visible { (self.host_card(host)) } (extra_card) }
            @if !collapsed.is_empty() {
                details {
                    summary { (self.status_value(&html! { "Healthy hosts: " (collapsed.len()) })) }
                    div.hosts { @for host in collapsed { (self.host_card(host)) } }
                }
            }
        }
    }

    /// Whether nothing on the host's card needs an operator's attention.
    fn is_healthy(&self, host: &HostStatus) -> bool {
        let name = &host.name;
        let has_alarm = self.view.findings.iter().any(|finding| match &finding.problem.topic {
            ProblemTopic::Alarm(_, subject) if subject.host.is_some() => subject.host.as_ref() == Some(name),
            ProblemTopic::Alarm(..) | ProblemTopic::FailingProbe(_) => finding.reported_by == [name],
            ProblemTopic::Down(_)
            | ProblemTopic::HostMissing(_)
            | ProblemTopic::CoverageGap(..)
            | ProblemTopic::NamedState(_)
            | ProblemTopic::Other => false,
        });
        let is_affected_by_outage = |workload: &WorkloadStatus| {
            is_expected_on(workload, name)
                || (workload.running_host() == Some(name) && self.view.outage_rating(workload).is_some())
        };
        protection::rate_host(host).state == HealthState::Healthy
            && self.view.fresh_report(name).is_some()
            && !has_alarm
            && !self.status.workloads.iter().any(is_affected_by_outage)
    }

    fn quorum_summary(&self) -> Html {
        let status = self.status;
        // `status.view` lists the connected members. Without quorum no host can become a member, so a host
        // that has rebooted is missing from the list although it is online.
        let is_online = |host: &&HostStatus| {
            status.view.contains(&host.name)
                || (!status.quorate && host.is_heard() && !host.is_out_of_cluster())
        };
        html! {
            @if !status.quorate { (state_label(HealthState::Down, "no quorum")) " " }
            (status.hosts.iter().filter(is_online).count()) " of " (status.hosts.len()) " online"
            @match status.quorum_margin() {
                ..0 => {}
                0 => { ". If another host fails, the cluster loses quorum" }
                1 => { ". The cluster keeps quorum if one host fails" }
                margin => { ". The cluster keeps quorum if up to " (margin) " hosts fail" }
            }
        }
    }

    fn site_heading(&self, site: &SiteStatus) -> Html {
        let state = match site.state {
            SiteState::Up => HealthState::Healthy,
            SiteState::Drained => HealthState::Planned,
            SiteState::NoMembers => HealthState::Alarm,
            SiteState::Unreachable => HealthState::Down,
        };
        html! {
            strong { "Site " (site.name) } " " (self.status_value(&state_label(state, site.state.name())))
            @if site.preferred { ", preferred" }
        }
    }

    fn witness_card(&self) -> Html {
        let witness = &self.status.witness;
        let state = match witness.answered_ago_ms {
            _ if witness.rejects_cluster => state_label(HealthState::Alarm, "rejects this cluster"),
            _ if witness.is_silent() => state_label(HealthState::Alarm, "unreachable"),
            Some(ms) if ms > WITNESS_FRESH_MS => {
                state_label(HealthState::Unknown, &format!("last seen {}", format_ago(Some(ms))))
            }
            Some(_) => state_label(HealthState::Healthy, "online"),
            None => state_label(HealthState::Unknown, "no response yet"),
        };
        html! {
            @if witness.configured {
                article.card.host.witness {
                    h3 { "Witness " small { (self.status_value(&state)) } }
                    p.quiet {
                        @if witness.granting { "Its vote currently counts towards quorum." }
                        @else { "It breaks the tie if half of the hosts are unreachable." }
                    }
                }
            }
        }
    }

    fn host_card(&self, host: &HostStatus) -> Html {
        let Rating { state, mut text } = protection::rate_host(host);
        if is_unreachable(host)
            && !host.is_heard()
            && let Some(silence_ms) = host.heard_ago_ms
        {
            text += &format!(" for {}", format_whole_duration(silence_ms));
        } else if host.maintenance_remaining_ms == Some(0) {
            text += ", overdue";
        } else if let Some(remaining_ms) = host.maintenance_remaining_ms {
            text += &format!(", {} left", format_whole_duration(remaining_ms));
        }
        let has_failed_probe = host.state == HostState::Member && host.health == Some(HostHealth::Failed);
        let heading = html! {
            (state_label(state, &text))
            @if self.status.coordinator.as_ref() == Some(&host.name) { ", coordinator" }
            @if has_failed_probe { " " (state_label(HealthState::Alarm, "probe failing")) }
        };
        html! {
            article class={ "card host " (css_class(state)) } {
                h3 { (self.request.host_link(&host.name)) " " small { (self.status_value(&heading)) } }
                (self.usage_meters(host))
                (self.workloads(host, MAX_WORKLOADS_PER_CARD))
                footer { (self.status_value(&self.fencing_summary(host))) }
            }
        }
    }

    /// Renders the CPU and memory meters. They are omitted on a server that monitors many clusters, which
    /// receives no usage data.
    pub(super) fn usage_meters(&self, host: &HostStatus) -> Html {
        let load = if is_unreachable(host) { None } else { self.view.fresh_load(&host.name) };
        let cpu = load
            .and_then(|load| load.cpu_utilization?.percent())
            .map(|percent| MeterReading::new(percent, format!("{percent} %")));
        let memory =
            load.and_then(|load| memory_reading(load.usage.memory?, self.incoming_memory_bytes(host)));
        html! {
            @if !self.request.app.source.is_fleet() { div.meters { (meter("CPU", cpu)) (meter("Memory", memory)) } }
        }
    }

    /// Returns the memory needed by the workloads that are expected to start on `host`.
    fn incoming_memory_bytes(&self, host: &HostStatus) -> u64 {
        let memory_bytes = |workload: &WorkloadStatus| {
            let vm_bytes = workload.guest.as_ref().and_then(|guest| guest.memory_bytes);
            vm_bytes.or_else(|| self.view.cluster.inventory.workloads.get(&workload.name)?.memory_bytes)
        };
        self.status
            .workloads
            .iter()
            .filter(|workload| is_expected_on(workload, &host.name))
            .filter_map(memory_bytes)
            .sum()
    }

    /// Lists the workloads that run on a host, are about to start there, or have a replica there. If there
    /// are more than `limit`, those in the worst state are shown.
    pub(super) fn workloads(&self, host: &HostStatus, limit: usize) -> Html {
        let mut entries = Vec::new();
        for workload in &self.status.workloads {
            if let Some((placement, rating)) = self.placement(workload, host) {
                entries.push(WorkloadEntry { workload, placement, rating });
            }
        }
        if entries.len() > limit {
            // Among entries in the same state, incoming workloads come first and replicas last.
            entries.sort_by_key(|entry| {
                (
                    std::cmp::Reverse(entry.rating.state),
                    entry.placement != Placement::Incoming,
                    entry.placement == Placement::Replica,
                )
            });
        }
        html! {
            ul.loads {
                @for WorkloadEntry { workload, placement, rating } in entries.iter().take(limit) {
                    li class=(placement.css_class()) {
                        (self.request.workload_link(&workload.name)) " "
                        small { (if *placement == Placement::Replica { "replica" } else { self.view.workload_kind(workload) }) } " "
                        small { (self.status_value(&rating_label(rating))) }
                    }
                }
                @if entries.is_empty() {
                    li.none {
                        @if is_unreachable(host) && !self.status.quorate { "Its workloads are unknown" }
                        @else { "No workloads" }
                    }
                }
                @if entries.len() > limit { li.none { "and " (entries.len() - limit) " more" } }
            }
        }
    }

    /// Returns how a workload relates to `host` and its state there, or `None` if it is unrelated to the
    /// host.
    fn placement(&self, workload: &WorkloadStatus, host: &HostStatus) -> Option<(Placement, Rating)> {
        let name = &host.name;
        let is_here = workload.busy_hosts.contains(name);
        if is_here && workload.unmanaged_remaining_ms.is_some() {
            return Some((Placement::Running, rating(HealthState::Planned, "unmanaged")));
        }
        if is_here && !workload.transitioning_hosts.contains(name) {
            return Some(match self.view.outage_rating(workload) {
                Some(outage) => (Placement::NotServing, outage),
                None => {
                    (Placement::Running, rating(HealthState::Healthy, self.describe_running(workload, host)))
                }
            });
        }
        if workload.possibly_running_on.contains(name) {
            let state = HealthState::Unknown;
            return Some((Placement::Uncertain(state), rating(state, "may still be running")));
        }
        if is_unreachable(host)
            && workload.running_host().is_none()
            && host.last_workloads.contains(&workload.name)
        {
            let state = self.view.outage_rating(workload)?.state;
            return Some((Placement::Uncertain(state), rating(state, "may still be running")));
        }
        if is_expected_on(workload, name) {
            let text = if workload.awaits_fencing_of.is_empty() { "starting" } else { "can start here" };
            return Some((Placement::Incoming, rating(HealthState::Healthy, text)));
        }
        let replicas = &workload.replication.as_ref()?.replicas;
        let standby =
            replicas.iter().find(|replica| replica.host == *name && replica.state != ReplicaRole::Primary)?;
        Some((Placement::Replica, protection::rate_replica(standby)))
    }

    /// Returns the most useful fact about a healthy workload that runs on `host`.
    fn describe_running(&self, workload: &WorkloadStatus, host: &HostStatus) -> String {
        if let Some(home_site) = &workload.home_site
            && host.site.as_ref() != Some(home_site)
        {
            return format!("from site {home_site}");
        }
        if workload.replication.is_some() {
            return "primary".to_owned();
        }
        match workload.addresses.iter().find(|address| self.status.is_address_used_on(address, &host.name)) {
            Some(address) => address.ip.to_string(),
            None => "running".to_owned(),
        }
    }

    /// Renders the state of a host's fence devices, watchdog and heartbeat links on one line.
    pub(super) fn fencing_summary(&self, host: &HostStatus) -> Html {
        let devices = self.view.fence_devices(host);
        // A fence device that is reachable only from its own site is missing from the status of hosts at
        // other sites. So a host with a site may have a device even if none is listed.
        let may_have_device =
            host.site.is_some() || self.status.fence_paths.iter().any(|path| path.fenced_host == host.name);
        let has_watchdog = host.watchdog_bound_ms.or(host.watchdog_proof_in_ms).is_some();
        html! {
            @for (index, (rating, path)) in devices.iter().enumerate() {
                @if index > 0 { " · " }
                (path.device) " " (rating_label(rating))
            }
            @if devices.is_empty() {
                @if may_have_device { "fence device " (state_label(HealthState::Unknown, "unknown")) }
                @else { (state_label(HealthState::Alarm, "no fence device")) }
            }
            @if !host.is_out_of_cluster() {
                " · " @if has_watchdog { span { "watchdog active" } } @else { span.warn { "no watchdog" } }
                @if let Some(link_count) = self.view.cluster.inventory.link_counts.get(&host.name) {
                    " · "
                    @if is_unreachable(host) {
                        span.bad { "0 of " (link_count) " links up" }
                    } @else if self.view.alarm_message(AlarmCode::LinkSilent, &host.name).is_some() {
                        span.warn { "a link is down" }
                    } @else {
                        span { (link_count) " of " (link_count) " links up" }
                    }
                }
            }
        }
    }
}

/// Whether a workload that is down is expected to start on `host`: either the host has claimed it, or the
/// host is first in line once the workload's previous host has been fenced.
fn is_expected_on(workload: &WorkloadStatus, host: &String) -> bool {
    if !workload.is_down() || workload.unmanaged_remaining_ms.is_some() {
        return false;
    }
    let awaits_fencing = workload.should_run() && !workload.awaits_fencing_of.is_empty();
    workload.claimed_on.contains(host)
        || (awaits_fencing && candidate_hosts(workload).unwrap_or_default().first() == Some(host))
}

pub(super) struct MeterReading {
    percent: u64,
    /// The percentage after the incoming workloads have started.
    expected_percent: u64,
    caption: String,
}

impl MeterReading {
    /// Creates a reading that is not expected to change.
    pub(super) fn new(percent: u64, caption: String) -> Self {
        Self { percent, expected_percent: percent, caption }
    }
}

fn memory_reading(memory: Utilization, incoming_bytes: u64) -> Option<MeterReading> {
    let expected = Utilization { used: memory.used.saturating_add(incoming_bytes), ..memory };
    let incoming =
        if incoming_bytes == 0 { String::new() } else { format!(" + {}", format_gib(incoming_bytes)) };
    Some(MeterReading {
        percent: memory.percent()?,
        expected_percent: expected.percent()?,
        caption: format!("{}{incoming} of {} GiB", format_gib(memory.used), format_gib(memory.total)),
    })
}

/// Formats a size as a number of GiB, with one decimal below 10 GiB.
fn format_gib(bytes: u64) -> String {
    let decimals = usize::from(bytes < 10 << 30);
    format!("{:.*}", decimals, (bytes >> 20) as f64 / 1024.0)
}

/// Renders a labelled horizontal bar.
pub(super) fn meter(name: &str, reading: Option<MeterReading>) -> Html {
    html! {
        span { (name) }
        svg aria-hidden="true" {
            @if let Some(reading) = &reading {
                rect.soon width={ (reading.expected_percent) "%" } height="100%" {}
                rect width={ (reading.percent) "%" } height="100%" {}
            }
        }
        @if let Some(reading) = &reading { span.value { (reading.caption) } } @else { span { "unknown" } }
    }
}
