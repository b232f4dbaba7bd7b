//! Two sites (PROTOCOL, "Sites"): whether the other site is lost, the one alarm about that, and which site a workload belongs to.
//!
//! Never: a proof. That a whole site is silent changes only when a host is fenced, and what people are told.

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

    /// Whether all hosts of a site would be drained after these hosts are drained too.
    pub(super) fn would_site_be_away(&self, site: &Site, hosts: &[HostId]) -> bool {
        hosts.iter().fold(self.operator_state.admin_state().drained_host_mask, |drained, host| {
            drained | host_bit(*host)
        }) & site.host_mask
            == site.host_mask
    }

    /// Whether a host is at the site at which the workload should run: at its home, unless that site is away.
    pub(super) fn is_at_preferred_site(&self, workload: &Workload, host: HostId) -> bool {
        self.cluster.home_site(workload).is_none_or(|home| home.contains(host) != self.is_site_away(home))
    }

    /// PROTOCOL, "Sites", rule 13: the home of a workload that may not start on this host without an operator's order.
    pub(super) fn pinned_home_site(&self, workload: &Workload, host: HostId) -> Option<&Site> {
        let stays = workload.stays_at_home_site && !mutant::is_active(Mutant::SiteLeftUnordered);
        self.cluster
            .home_site(workload)
            .filter(|home| stays && !home.contains(host) && !self.is_site_away(home))
    }

    /// Why such a workload does not start at the other site, and the way out.
    pub(super) fn describe_site_pinning(&self, workload: &Workload, host: HostId) -> Option<String> {
        let (home, name) = (&self.pinned_home_site(workload, host)?.name, self.host_name(host));
        Some(format!("{name} takes it only after `palisade site away {home}`, because of `other_site`"))
    }

    /// Whether a host stands at the other site, of which no host is in the view.
    pub(super) fn is_at_lost_site(&self, host: HostId) -> bool {
        let site = self.cluster.other_site(self.me.host).filter(|site| site.contains(host));
        site.is_some_and(|site| !self.quorum.view().iter().any(|who| site.contains(who.host)))
    }

    /// Whether no host of a site is heard, although one should be.
    fn is_silent_site(&self, site: &Site) -> bool {
        let hosts = || self.cluster.hosts_at(site).map(|host| host.id);
        !site.contains(self.me.host)
            && !self.heard_peers().any(|last| site.contains(last.heartbeat.from.host))
            && !hosts().any(|host| self.is_agent_restarting(host))
            && !hosts().all(|host| self.is_in_maintenance(host) || self.has_left(host))
    }

    /// PROTOCOL, "Sites", rule 8: one alarm for a site.
    pub(super) fn update_site_lost_alarm(&mut self) {
        let mut sites = self.cluster.sites.iter().enumerate();
        let Some((at, site)) = sites.find(|(_, site)| !site.contains(self.me.host)) else { return };
        let key = (AlarmScope::Site(at), AlarmCode::SiteLost);
        // Right after the loss, this host does not know yet whether it keeps its quorum.
        let undecided = self.is_admitted()
            && self
                .quorum
                .lost_since()
                .is_some_and(|since| self.now < since.after(self.timing().grace_after_last_feed()));
        let has_listened =
            self.now >= self.started_at.after(self.timing().boot_wait.max(self.timing().suspect_after));
        let stands = self.is_silent_site(site) && has_listened;
        if !(stands && undecided) {
            let what = stands.then(|| self.site_in_words(site));
            self.alarms.set(&mut self.actions, key, what);
        }
    }

    fn site_in_words(&self, site: &Site) -> String {
        let name = &site.name;
        let key = if self.cluster.operators.is_empty() { "" } else { " --key FILE" };
        let confirm = || {
            format!(
                "Once you are sure that site {name} has no power, run `palisade confirm --site {name} --checked TEXT{key}`"
            )
        };
        if !self.is_quorate(self.now) {
            return format!(
                "site {name} is unreachable, and this host has no quorum. If site {name} is running, repair the link to it. {}",
                confirm()
            );
        }
        let unproven: Vec<Incarnation> =
            self.electorate.living_voters().filter(|who| site.contains(who.host)).collect();
        if unproven.is_empty() {
            let stays_off =
                |host: &&palisade_config::Host| self.alarms.is_active((host.id, AlarmCode::HostStaysOff));
            let power = self
                .cluster
                .hosts_at(site)
                .find(stays_off)
                .map_or("", |_| " To power a host on, run `palisade unfence HOST`.");
            return format!(
                "site {name} is unreachable, and runs no workloads. Repair its power, or the link to it.{power} When it is back, run `palisade site back {name}`"
            );
        }
        let ends = unproven
            .iter()
            .map(|who| self.watchdog_countdown_of(*who).map(|(from, bound)| from.after(bound)));
        let way_out = match ends.collect::<Option<Vec<Time>>>().and_then(|ends| ends.into_iter().max()) {
            _ if unproven.iter().all(|who| self.awaits_power_off(who.host)) => {
                "Wait: they are being powered off".to_owned()
            }
            Some(end) => format!(
                "Wait: in {} s at the latest, their hardware watchdogs have reset them",
                end.since(self.now).0.div_ceil(1000)
            ),
            None => confirm(),
        };
        format!(
            "site {name} is unreachable. Its workloads start here when its hosts have left the cluster or are confirmed off. {way_out}"
        )
    }

    pub(super) fn site_status(&self, site: &Site) -> SiteStatus {
        let has_member = self.quorum.view().iter().any(|who| site.contains(who.host));
        let state = match () {
            () if self.is_silent_site(site) => SiteState::Unreachable,
            () if !has_member => SiteState::NoMembers,
            () if self.is_site_away(site) => SiteState::Drained,
            () => SiteState::Up,
        };
        let (there, others): (Vec<_>, Vec<_>) =
            self.quorum.view().iter().partition(|who| site.contains(who.host));
        let goes_on = (has_member && !others.is_empty()).then(|| self.ranks_above(&there, &others));
        SiteStatus {
            name: site.name.clone(),
            preferred: site.is_preferred,
            survives_partition: goes_on,
            state,
        }
    }
}
