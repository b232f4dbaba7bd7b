//! The picture of a cluster: a card for each host, by site, and one for the witness.

use maud::{Markup, html};
use palisade_client::duration::format_whole_duration;
use palisade_client::inventory::Utilization;
use palisade_client::status::{
    HostHealth, HostState, HostStatus, ReplicaRole, SiteState, SiteStatus, Status, WorkloadStatus,
};
use palisade_client::verdict::{ProblemTopic, candidate_hosts};
use palisade_core::record::AlarmCode;

use super::PageRequest;
use super::widgets::{css_class, format_ago, rating_label, state_label, value_with_freshness};
use crate::protection::{self, is_unreachable};
use crate::view::{ClusterView, HealthState};

/// With more hosts, those that are well are folded up.
const OPEN_MAX: usize = 6;
/// The workloads that a card names. The page of the host has all.
const LISTED_MAX: usize = 6;
/// A witness whose last answer is older says its age.
const WITNESS_FRESH_MS: u64 = 10_000;

pub(super) struct ClusterCards<'a> {
    pub(super) request: &'a PageRequest,
    pub(super) view: &'a ClusterView<'a>,
    /// With what all hosts know about replicas.
    pub(super) status: &'a Status,
}

impl ClusterCards<'_> {
    fn value(&self, last: &Markup) -> Markup {
        value_with_freshness(self.view.state != HealthState::Unknown, last)
    }

    pub(super) fn render(&self) -> Markup {
        let Status { hosts, sites, .. } = self.status;
        let group = |site: Option<&String>, last: Markup| {
            let is_folded = |host: &&HostStatus| hosts.len() > OPEN_MAX && self.is_well(host);
            let (well, open): (Vec<_>, Vec<_>) =
                hosts.iter().filter(|host| host.site.as_ref() == site).partition(is_folded);
            html! {
                div.hosts { @for host in open { (self.host(host)) } (last) }
                @if !well.is_empty() {
                    details { summary { (self.value(&html! { "Hosts that are well: " (well.len()) })) } div.hosts { @for host in well { (self.host(host)) } } }
                }
            }
        };
        html! {
            section.bare #hosts {
                h2 { "Hosts " small { (self.value(&self.quorum())) } }
                @for site in sites { p.site { (self.site(site)) } (group(Some(&site.name), html! {})) }
                (group(None, self.witness()))
            }
        }
    }

    fn is_well(&self, host: &HostStatus) -> bool {
        let name = &host.name;
        let has_alarm = self.view.findings.iter().any(|finding| match &finding.problem.topic {
            ProblemTopic::Alarm(_, about) if about.host.is_some() => about.host.as_ref() == Some(name),
            ProblemTopic::Alarm(..) | ProblemTopic::FailingProbe(_) => finding.reported_by == [name],
            ProblemTopic::Down(_)
            | ProblemTopic::HostMissing(_)
            | ProblemTopic::CoverageGap(..)
            | ProblemTopic::NamedState(_)
            | ProblemTopic::Other => false,
        });
        let is_troubled = |one: &WorkloadStatus| {
            comes_to(one, name)
                || (one.running_host() == Some(name) && self.view.outage_rating(one).is_some())
        };
        protection::rate_host(host).0 == HealthState::Healthy
            && self.view.fresh_report(name).is_some()
            && !has_alarm
            && !self.status.workloads.iter().any(is_troubled)
    }

    fn quorum(&self) -> Markup {
        let status = self.status;
        // Without a quorum no host is admitted, so a host that has started again is running but not in the view.
        let is_online = |host: &&HostStatus| {
            status.view.contains(&host.name)
                || (!status.quorate && host.is_heard() && !host.is_out_of_cluster())
        };
        html! {
            @if !status.quorate { (state_label(HealthState::Down, "no quorum")) " " }
            (status.hosts.iter().filter(is_online).count()) " of " (status.hosts.len()) " online"
            @match status.quorum_margin() {
                ..0 => {}
                0 => { ". No further host may fail" }
                more => { ". The quorum survives the loss of " (more) }
            }
        }
    }

    fn site(&self, site: &SiteStatus) -> Markup {
        let weight = match site.state {
            SiteState::Up => HealthState::Healthy,
            SiteState::Drained => HealthState::Planned,
            SiteState::NoMembers => HealthState::Alarm,
            SiteState::Unreachable => HealthState::Down,
        };
        html! { strong { "Site " (site.name) } " " (self.value(&state_label(weight, site.state.name()))) @if site.preferred { ", preferred" } }
    }

    fn witness(&self) -> Markup {
        let witness = &self.status.witness;
        let state = match witness.answered_ago_ms {
            _ if witness.rejects_cluster => state_label(HealthState::Alarm, "rejects this cluster"),
            _ if witness.is_silent() => state_label(HealthState::Alarm, "does not answer"),
            Some(ms) if ms > WITNESS_FRESH_MS => {
                state_label(HealthState::Unknown, &format!("answered {}", format_ago(Some(ms))))
            }
            Some(_) => state_label(HealthState::Healthy, "online"),
            None => state_label(HealthState::Unknown, "no answer yet"),
        };
        html! {
            @if witness.configured {
                article.card.host.witness {
                    h3 { "Witness " small { (self.value(&state)) } }
                    p.quiet { @if witness.granting { "Its vote counts towards the quorum now." } @else { "It breaks the tie if half of the hosts are unreachable." } }
                }
            }
        }
    }

    fn host(&self, host: &HostStatus) -> Markup {
        let (state, mut words) = protection::rate_host(host);
        if let Some(ms) = host.heard_ago_ms.filter(|_| is_unreachable(host) && !host.is_heard()) {
            words += &format!(" for {}", format_whole_duration(ms));
        } else if let Some(left) = host.maintenance_remaining_ms {
            words += &if left == 0 {
                ", overdue".to_owned()
            } else {
                format!(", {} left", format_whole_duration(left))
            };
        }
        let heading = html! {
            (state_label(state, &words))
            @if self.status.coordinator.as_ref() == Some(&host.name) { ", coordinator" }
            @if host.state == HostState::Member && host.health == Some(HostHealth::Failed) { " " (state_label(HealthState::Alarm, "a probe fails")) }
        };
        html! {
            article class={ "card host " (css_class(state)) } {
                h3 { (self.request.host_link(&host.name)) " " small { (self.value(&heading)) } }
                (self.usage_meters(host))
                (self.workloads(host, LISTED_MAX))
                footer { (self.value(&self.fencing_summary(host))) }
            }
        }
    }

    pub(super) fn usage_meters(&self, host: &HostStatus) -> Markup {
        let load = self.view.fresh_load(&host.name).filter(|_| !is_unreachable(host));
        let needs = |one: &WorkloadStatus| {
            one.guest
                .as_ref()
                .and_then(|guest| guest.memory_bytes)
                .or_else(|| self.view.cluster.inventory.workloads.get(&one.name)?.memory_bytes)
        };
        let soon: u64 =
            self.status.workloads.iter().filter(|one| comes_to(one, &host.name)).filter_map(needs).sum();
        let gib = |bytes: u64| format!("{:.*}", usize::from(bytes < 10 << 30), (bytes >> 20) as f64 / 1024.0);
        let memory = load.and_then(|load| load.usage.memory).and_then(|now| {
            let more = if soon == 0 { String::new() } else { format!(" + {}", gib(soon)) };
            let later = Utilization { used: now.used.saturating_add(soon), ..now };
            Some((
                now.percent()?,
                later.percent()?,
                format!("{}{more} of {} GiB", gib(now.used), gib(now.total)),
            ))
        });
        let processor = load
            .and_then(|load| load.cpu_utilization?.percent())
            .map(|percent| (percent, percent, format!("{percent} %")));
        html! { @if !self.request.app.source.is_fleet() { div.meters { (meter("CPU", processor)) (meter("Memory", memory)) } } }
    }

    /// What runs on a host, what is about to, and its replicas. Trouble is never among what is left out.
    pub(super) fn workloads(&self, host: &HostStatus, most: usize) -> Markup {
        let mut all: Vec<_> =
            self.status.workloads.iter().filter_map(|one| Some((one, self.place(one, host)?))).collect();
        if all.len() > most {
            all.sort_by_key(|(_, (style, (state, _)))| {
                (std::cmp::Reverse(*state), *style != "comes", *style == "replica")
            });
        }
        html! {
            ul.loads {
                @for (workload, (style, state)) in all.iter().take(most) {
                    li class=(style) {
                        (self.request.workload_link(&workload.name)) " "
                        small { (if *style == "replica" { "replica" } else { self.view.workload_kind(workload) }) } " "
                        small { (self.value(&rating_label(state))) }
                    }
                }
                @if all.is_empty() { li.none { @if is_unreachable(host) && !self.status.quorate { "Its workloads are unknown" } @else { "No workloads" } } }
                @if all.len() > most { li.none { "and " (all.len() - most) " more" } }
            }
        }
    }

    /// The style and the state of a workload on this host. `None`: it has nothing there.
    fn place(
        &self,
        workload: &WorkloadStatus,
        host: &HostStatus,
    ) -> Option<(&'static str, protection::Rating)> {
        let name = &host.name;
        if workload.busy_hosts.contains(name) && workload.unmanaged_remaining_ms.is_some() {
            return Some(("runs", protection::rating(HealthState::Planned, "unmanaged")));
        }
        if workload.busy_hosts.contains(name) && !workload.transitioning_hosts.contains(name) {
            let address =
                workload.addresses.iter().find(|address| self.status.is_address_used_on(address, name));
            let words =
                match (workload.home_site.as_ref().filter(|home| Some(*home) != host.site.as_ref()), address)
                {
                    (Some(home), _) => format!("from site {home}"),
                    (None, _) if workload.replication.is_some() => "primary".to_owned(),
                    (None, Some(address)) => address.ip.to_string(),
                    (None, None) => "running".to_owned(),
                };
            return Some(
                self.view
                    .outage_rating(workload)
                    .map_or(("runs", (HealthState::Healthy, words)), |state| ("down", state)),
            );
        }
        if workload.possibly_running_on.contains(name) {
            return Some((
                css_class(HealthState::Unknown),
                protection::rating(HealthState::Unknown, "may still be running"),
            ));
        }
        if is_unreachable(host)
            && workload.running_host().is_none()
            && host.last_workloads.contains(&workload.name)
        {
            let (state, words) = self.view.outage_rating(workload)?;
            return Some((css_class(state), (state, format!("{words}, perhaps still here"))));
        }
        if comes_to(workload, name) {
            let words = if workload.awaits_fencing_of.is_empty() { "starting" } else { "can start here" };
            return Some(("comes", protection::rating(HealthState::Healthy, words)));
        }
        let copy = workload
            .replication
            .as_ref()?
            .replicas
            .iter()
            .find(|copy| copy.host == *name && copy.state != ReplicaRole::Primary)?;
        Some(("replica", protection::rate_replica(copy)))
    }

    pub(super) fn fencing_summary(&self, host: &HostStatus) -> Markup {
        let devices = self.view.fence_devices(host);
        // A host does not know the devices that only another site reaches.
        let may_have_device =
            host.site.is_some() || self.status.fence_paths.iter().any(|path| path.fenced_host == host.name);
        let has_watchdog = host.watchdog_bound_ms.or(host.watchdog_proof_in_ms).is_some();
        html! {
            @for (at, (state, path)) in devices.iter().enumerate() { @if at > 0 { " · " } (path.device) " " (rating_label(state)) }
            @if devices.is_empty() { "fence device " @if may_have_device { (state_label(HealthState::Unknown, "unknown")) } @else { (state_label(HealthState::Alarm, "none")) } }
            @if !host.is_out_of_cluster() {
                " · watchdog " @if has_watchdog { "armed" } @else { span.warn { "none" } }
                @if let Some(links) = self.view.cluster.inventory.link_counts.get(&host.name) {
                    " · "
                    @if is_unreachable(host) { span.bad { "0 of " (links) " links" } }
                    @else if self.view.alarm_message(AlarmCode::LinkSilent, &host.name).is_some() { span.warn { "a link is down" } }
                    @else { span { (links) " of " (links) " links" } }
                }
            }
        }
    }
}

/// Whether this host is the first one that could start a workload which is down.
fn comes_to(workload: &WorkloadStatus, host: &String) -> bool {
    let is_first = || {
        workload.should_run()
            && !workload.awaits_fencing_of.is_empty()
            && candidate_hosts(workload).unwrap_or_default().first() == Some(host)
    };
    workload.is_down()
        && workload.unmanaged_remaining_ms.is_none()
        && (workload.claimed_on.contains(host) || is_first())
}

/// A reading is the percentage now, the percentage soon, and its words.
pub(super) fn meter(name: &str, reading: Option<(u64, u64, String)>) -> Markup {
    html! {
        span { (name) }
        svg aria-hidden="true" {
            @if let Some((now, soon, _)) = &reading { rect.soon width={ (soon) "%" } height="100%" {} rect width={ (now) "%" } height="100%" {} }
        }
        @if let Some((.., words)) = &reading { span.value { (words) } } @else { span { "unknown" } }
    }
}
