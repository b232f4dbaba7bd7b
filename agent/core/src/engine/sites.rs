//! Answers questions about clusters whose hosts are spread over two sites, and raises the alarm about a lost
//! site (`witness/proto/PROTOCOL.md`, "Sites").
//!
//! A workload can have a *home site*, at which it normally runs. A site is *away* while an operator has
//! drained all of its hosts, as `palisade site away` does. Its workloads then belong at the other site.
//!
//! A silent site is never taken as proof that its hosts are dead, because only the link between the sites may
//! have failed. The silence affects only the timing of fences, and what operators are told.

use palisade_proto::mutant::{self, Mutant};
use palisade_proto::{HostId, Incarnation, Time};

use super::alarms::AlarmScope;
use crate::admin::host_bit;
use crate::engine::Engine;
use crate::record::AlarmCode;
use crate::status::{SiteState, SiteStatus};
use palisade_config::{Site, Workload};

impl Engine {
    /// Whether an operator has drained all hosts of a site.
    pub(super) fn is_site_away(&self, site: &Site) -> bool {
        self.would_site_be_away(site, &[])
    }

    /// Whether all hosts of a site would be drained if `hosts` were drained too.
    pub(super) fn would_site_be_away(&self, site: &Site, hosts: &[HostId]) -> bool {
        let mut drained_mask = self.operator_state.admin_state().drained_host_mask;
        for host in hosts {
            drained_mask |= host_bit(*host);
        }
        drained_mask & site.host_mask == site.host_mask
    }

    /// Whether `host` is at the site at which the workload should run: its home site, or the other site while
    /// the home site is away.
    pub(super) fn is_at_preferred_site(&self, workload: &Workload, host: HostId) -> bool {
        match self.cluster.home_site(workload) {
            None => true,
            Some(home) if self.is_site_away(home) => !home.contains(host),
            Some(home) => home.contains(host),
        }
    }

    /// Returns the home site of the workload if the workload is pinned to it, and therefore may not start on
    /// `host`.
    ///
    /// A pinned workload starts at the other site only while its home site is away (`PROTOCOL.md`, "Sites",
    /// rule 13).
    pub(super) fn pinned_home_site(&self, workload: &Workload, host: HostId) -> Option<&Site> {
        let is_pinned =
            workload.stays_at_home_site && !mutant::is_active(Mutant::LeaveHomeSiteWithoutOperator);
        let home = self.cluster.home_site(workload)?;
        if is_pinned && !home.contains(host) && !self.is_site_away(home) { Some(home) } else { None }
    }

    /// Returns a message that explains how to let a pinned workload start on `host`. Returns `None` if no
    /// pinning prevents that.
    pub(super) fn describe_site_pinning(&self, workload: &Workload, host: HostId) -> Option<String> {
        let home = &self.pinned_home_site(workload, host)?.name;
        let name = self.host_name(host);
        Some(format!("{name} is at the other site, and takes it over only after `palisade site away {home}`"))
    }

    /// Whether `host` is at the other site, and this host has lost contact with all members there.
    pub(super) fn is_at_lost_site(&self, host: HostId) -> bool {
        let other_site = self.cluster.other_site(self.me.host);
        other_site.is_some_and(|site| site.contains(host) && !self.has_site_member_in_view(site))
    }

    fn has_site_member_in_view(&self, site: &Site) -> bool {
        self.quorum.view().iter().any(|member| site.contains(member.host))
    }

    /// Whether `site` is the remote site and has fallen silent unexpectedly. Silence is expected if a host
    /// there is restarting its agent, or if all hosts there have left or are in maintenance.
    fn is_silent_site(&self, site: &Site) -> bool {
        let hosts = || self.cluster.hosts_at(site).map(|host| host.id);
        !site.contains(self.me.host)
            && !self.heard_peers().any(|last| site.contains(last.heartbeat.from.host))
            && !hosts().any(|host| self.is_agent_restarting(host))
            && !hosts().all(|host| self.is_in_maintenance(host) || self.has_left(host))
    }

    /// Raises or clears the alarm about the other site, which replaces the alarms about its hosts
    /// (`PROTOCOL.md`, "Sites", rule 8).
    pub(super) fn update_site_lost_alarm(&mut self) {
        let mut sites = self.cluster.sites.iter().enumerate();
        let Some((index, site)) = sites.find(|(_, site)| !site.contains(self.me.host)) else { return };
        let key = (AlarmScope::Site(index), AlarmCode::SiteLost);

        let timing = self.timing();
        let has_listened_long_enough =
            self.now >= self.started_at.after(timing.boot_wait.max(timing.suspect_after));
        if !self.is_silent_site(site) || !has_listened_long_enough {
            self.alarms.clear(&mut self.actions, key);
            return;
        }

        // The message depends on whether this host has a quorum. Right after the loss of a site, the quorum
        // may lapse briefly, so wait until the outcome is clear.
        let may_regain_quorum = self.is_admitted()
            && self
                .quorum
                .lost_since()
                .is_some_and(|since| self.now < since.after(timing.grace_after_last_feed()));
        if !may_regain_quorum {
            let message = self.describe_lost_site(site);
            self.alarms.raise(&mut self.actions, key, message);
        }
    }

    fn describe_lost_site(&self, site: &Site) -> String {
        let name = &site.name;
        let key_option = if self.cluster.operators.is_empty() { "" } else { " --key FILE" };
        let confirm_hint = format!(
            "Make sure that site {name} has no power, then run `palisade confirm --site {name} --checked TEXT{key_option}`"
        );
        if !self.is_quorate(self.now) {
            return format!(
                "site {name} is unreachable, and this host has no quorum. If site {name} is running, repair the link to it. {confirm_hint}"
            );
        }

        let possibly_alive: Vec<Incarnation> =
            self.electorate.living_voters().filter(|voter| site.contains(voter.host)).collect();
        if possibly_alive.is_empty() {
            let has_host_that_stays_off = self
                .cluster
                .hosts_at(site)
                .any(|host| self.alarms.is_active((host.id, AlarmCode::HostStaysOff)));
            let power_hint = if has_host_that_stays_off {
                " To power a host on, run `palisade unfence HOST`."
            } else {
                ""
            };
            return format!(
                "site {name} is unreachable, and runs no workloads. Repair its power, or the link to it.{power_hint} When it is back, run `palisade site back {name}`"
            );
        }

        let hint = if possibly_alive.iter().all(|voter| self.awaits_power_off(voter.host)) {
            "Wait: they are being powered off".to_owned()
        } else if let Some(reset_at) = self.last_watchdog_reset_at(&possibly_alive) {
            format!(
                "Wait: their hardware watchdogs will reset them within {} s",
                reset_at.since(self.now).0.div_ceil(1000)
            )
        } else {
            confirm_hint
        };
        format!(
            "site {name} is unreachable. Its workloads start here when its hosts have left the cluster or are confirmed off. {hint}"
        )
    }

    /// Returns the time by which all `voters` will have been reset by their watchdogs, or `None` if any of
    /// these resets is not guaranteed.
    fn last_watchdog_reset_at(&self, voters: &[Incarnation]) -> Option<Time> {
        let mut latest = None;
        for voter in voters {
            let (start, bound) = self.watchdog_countdown_of(*voter)?;
            latest = latest.max(Some(start.after(bound)));
        }
        latest
    }

    pub(super) fn site_status(&self, site: &Site) -> SiteStatus {
        let state = if self.is_silent_site(site) {
            SiteState::Unreachable
        } else if !self.has_site_member_in_view(site) {
            SiteState::NoMembers
        } else if self.is_site_away(site) {
            SiteState::Drained
        } else {
            SiteState::Up
        };

        let (site_members, other_members): (Vec<_>, Vec<_>) =
            self.quorum.view().iter().partition(|member| site.contains(member.host));
        let survives_partition = if site_members.is_empty() || other_members.is_empty() {
            None
        } else {
            Some(self.ranks_above(&site_members, &other_members))
        };

        SiteStatus { name: site.name.clone(), preferred: site.is_preferred, survives_partition, state }
    }
}
