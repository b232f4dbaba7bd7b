//! Clusters with two sites: how they are drawn and configured, what operators do there, and what must not happen.

pub mod stories;

use palisade_core::action::{DeviceOrder, OrderRequest};
use palisade_core::config::Workload;
use palisade_proto::{Duration, WorkloadId};

use super::world::World;
use super::{Micros, NAMES, Rng, Setup};

/// The names of the sites, by their number.
const SITES: [&str; 2] = ["north", "south"];

/// Where the hosts stand.
#[derive(Clone, Copy, Debug)]
pub struct Sites {
    /// The hosts of the second site, one bit each. Zero: the sites were taken out of the configuration.
    pub south: u32,
    /// The site that goes on if the link breaks.
    pub preferred: Option<usize>,
    /// BMCs can be reached only from their own site.
    pub switch_own_power: bool,
    /// The second workload leaves its home only by an operator's order.
    pub one_stays: bool,
    /// Writes do not wait for copies at the other site.
    pub is_async: bool,
}

impl Sites {
    pub(super) fn of(self, host: usize) -> usize {
        (self.south >> host & 1) as usize
    }

    pub(super) fn hosts_at(self, site: usize, hosts: usize) -> impl Iterator<Item = usize> {
        (0..hosts).filter(move |host| self.of(*host) == site)
    }

    /// Each host of the first site with each of the second.
    pub(super) fn pairs(self, hosts: usize) -> impl Iterator<Item = (usize, usize)> {
        self.hosts_at(0, hosts).flat_map(move |one| self.hosts_at(1, hosts).map(move |other| (one, other)))
    }

    pub(super) fn cluster_text(self) -> String {
        let preferred = self.preferred.filter(|_| self.south != 0);
        preferred.map(|site| format!("preferred_site = \"{}\"\n", SITES[site])).unwrap_or_default()
    }

    pub(super) fn fencing_text(self) -> &'static str {
        if self.switch_own_power { "power_from = \"site\"\n" } else { "" }
    }

    pub(super) fn host_text(self, host: usize) -> String {
        if self.south == 0 { String::new() } else { format!("site = \"{}\"\n", SITES[self.of(host)]) }
    }

    pub(super) fn workload_text(self, id: usize, copies_data: bool) -> &'static str {
        match () {
            () if copies_data && self.is_async => "replication = \"async\"\n",
            () if id == 1 && self.one_stays => "other_site = \"operator\"\n",
            () => "",
        }
    }
}

impl Setup {
    /// This cluster at two sites, with copies of the first workload's data now and then, or `always`.
    #[must_use]
    pub fn with_sites(self, rng: &Rng, always: bool) -> Self {
        let mut rng = rng.aside(90);
        let setup =
            if (rng.chance(100) && self.hosts <= 5) || always { self.with_copies(&rng) } else { self };
        let sites = Sites {
            south: rng.range(1, (1 << setup.hosts) - 2) as u32,
            preferred: rng.pick(&[None, Some(0), Some(1)]),
            switch_own_power: rng.chance(500),
            one_stays: rng.chance(300),
            is_async: rng.chance(500),
        };
        Self { sites: Some(sites), ..setup }
    }
}

impl World {
    pub(super) fn operator_orders_site(&mut self, on: usize, site: usize, away: bool) {
        self.was_drained |= away;
        let (site, reason, by) = (SITES[site].to_owned(), "drawn".to_owned(), "root".to_owned());
        self.request(on, OrderRequest::SetSiteDrain { site, drain: away, reason, ordered_by: by });
    }

    pub(super) fn change_sites(&mut self, south: u32) {
        self.setup.sites = self.setup.sites.map(|sites| Sites { south, ..sites });
        self.change_configuration();
    }

    pub(super) fn power_down(&mut self, host: usize, within: Micros) {
        let (reason, by) = ("drawn".to_owned(), "root".to_owned());
        self.request(
            host,
            OrderRequest::PowerDown { timeout: Duration(within / 1000), reason, ordered_by: by },
        );
    }

    /// The mains are back.
    pub(super) fn end_power_downs(&mut self) {
        for host in 0..self.machines.len() {
            if self.machines[host].run_dir.as_ref().is_some_and(|saved| saved.power_down.is_some()) {
                self.power_down(host, 0);
            }
        }
    }

    /// At the end, an operator lets the workloads leave a site whose host is lost for good, or whose data was removed from it.
    pub(super) fn order_lost_site_away(&mut self) {
        let Some(sites) = self.setup.sites else { return };
        let is_broken = |host: &usize| self.machines[*host].broken;
        let is_site_lost = |host: &usize| {
            sites.hosts_at(sites.of(*host), self.machines.len()).all(|other| is_broken(&other))
        };
        let hosts = 0..self.machines.len();
        let lost = hosts.clone().find(is_site_lost).or_else(|| hosts.clone().find(is_broken));
        let is_late = self.is_mended_since(super::ms(60_000));
        let stays = self.cluster.workloads.iter().find(|workload| workload.stays_at_home_site && is_late);
        // The newest copy may be at the other site, where the workload starts only by this order.
        let is_stranded =
            |workload: &&Workload| workload.stays_at_home_site && is_late && self.has_no_primary();
        let stranded =
            self.cluster.workloads.first().filter(is_stranded).map(|workload| workload.hosts[0].index());
        let Some(site) =
            stranded.or(lost).or(stays.map(|workload| workload.hosts[0].index())).map(|host| sites.of(host))
        else {
            return;
        };
        // What this order stops is not the harm of a disturbance.
        self.expects_no_harm = false;
        for on in sites.hosts_at(1 - site, self.machines.len()) {
            self.operator_orders_site(on, 1 - site, false);
            self.operator_orders_site(on, site, true);
        }
    }

    /// Whether the view of one host has no host of another one's site.
    pub(super) fn has_lost_site_of(&self, by: usize, victim: usize) -> bool {
        let (Some(sites), Some(process)) = (self.setup.sites, &self.machines[by].process) else {
            return false;
        };
        process.engine.view().iter().all(|who| sites.of(who.host.index()) != sites.of(victim))
    }

    /// Each host with each host of the other site that is not in its view.
    pub(super) fn lost_across_sites(&self) -> Vec<(usize, usize)> {
        let has_lost = |(one, other): &(usize, usize)| {
            let process = self.machines[*one].process.as_ref();
            process.is_some_and(|process| process.engine.view().iter().all(|who| who.host.index() != *other))
        };
        let pairs = self.setup.sites.iter().flat_map(|sites| sites.pairs(self.machines.len()));
        pairs.flat_map(|(one, other)| [(one, other), (other, one)]).filter(has_lost).collect()
    }

    /// PROTOCOL, "Sites", rule 12.
    pub(super) fn check_reach(&mut self, by: usize, order: &DeviceOrder) {
        let host = order.host.index();
        let is_far = |sites: Sites| sites.switch_own_power && sites.of(by) != sites.of(host);
        if self.setup.sites.is_some_and(is_far) && !self.is_path(order) {
            self.fail(format!("Sites: {} uses the BMC of {}, which it cannot reach", NAMES[by], NAMES[host]));
        }
    }

    /// PROTOCOL, "Sites", rule 13.
    pub(super) fn check_site_of_start(&mut self, host: usize, id: WorkloadId) {
        let (Some(sites), Some(workload)) = (self.setup.sites, self.cluster.workload(id)) else { return };
        *self.starts.entry(id).or_default() += 1;
        let is_abroad = sites.of(host) != sites.of(workload.hosts[0].index());
        if workload.stays_at_home_site && is_abroad && !self.was_drained && self.setup.removed.is_none() {
            self.fail(format!("Sites: {} starts w{id} away from its home, without an order", NAMES[host]));
        }
    }
}
