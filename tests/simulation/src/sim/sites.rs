//! Simulates clusters with two sites: their configuration, the operator's commands, and the checks of the
//! rules in `witness/proto/PROTOCOL.md`, "Sites".

pub mod scenarios;

use palisade_config::Workload;
use palisade_core::action::{DeviceOrder, OrderRequest};
use palisade_proto::{Duration, WorkloadId};

use super::world::SimWorld;
use super::{ClusterSetup, HOST_NAMES, Micros, Rng};

/// The names of the sites, by index.
const SITES: [&str; 2] = ["north", "south"];

/// The assignment of hosts to sites, and the settings that depend on it.
#[derive(Clone, Copy, Debug)]
pub struct SimSites {
    /// A bitmask of the hosts at the second site. Zero means that the sites were removed from the
    /// configuration.
    pub south_hosts: u32,
    /// The site that keeps running if the link between the sites breaks.
    pub preferred_site: Option<usize>,
    /// BMCs can be reached only from their own site.
    pub has_site_local_bmcs: bool,
    /// Whether the second workload is *pinned*: it leaves its home site only on an operator's order.
    pub has_pinned_workload: bool,
    /// Writes do not wait for replicas at the other site.
    pub has_async_replication: bool,
}

impl SimSites {
    pub(super) fn site_of(self, host: usize) -> usize {
        (self.south_hosts >> host & 1) as usize
    }

    pub(super) fn hosts_at(self, site: usize, hosts: usize) -> impl Iterator<Item = usize> {
        (0..hosts).filter(move |host| self.site_of(*host) == site)
    }

    /// Returns all pairs of a host at the first site and a host at the second.
    pub(super) fn cross_site_pairs(self, hosts: usize) -> impl Iterator<Item = (usize, usize)> {
        self.hosts_at(0, hosts).flat_map(move |one| self.hosts_at(1, hosts).map(move |other| (one, other)))
    }

    pub(super) fn cluster_config(self) -> String {
        let preferred = self.preferred_site.filter(|_| self.south_hosts != 0);
        preferred.map(|site| format!("preferred_site = \"{}\"\n", SITES[site])).unwrap_or_default()
    }

    pub(super) fn fencing_config(self) -> &'static str {
        if self.has_site_local_bmcs { "power_from = \"site\"\n" } else { "" }
    }

    pub(super) fn host_config(self, host: usize) -> String {
        if self.south_hosts == 0 {
            String::new()
        } else {
            format!("site = \"{}\"\n", SITES[self.site_of(host)])
        }
    }

    pub(super) fn workload_config(self, id: usize, is_replicated: bool) -> &'static str {
        if is_replicated && self.has_async_replication {
            "replication = \"async\"\n"
        } else if id == 1 && self.has_pinned_workload {
            "other_site = \"operator\"\n"
        } else {
            ""
        }
    }
}

impl ClusterSetup {
    /// Spreads the hosts over two sites. The first workload is sometimes replicated, or always if
    /// `always_replicated` is set.
    #[must_use]
    pub fn with_sites(self, rng: &Rng, always_replicated: bool) -> Self {
        let mut rng = rng.fork(90);
        let setup = if (rng.chance(100) && self.host_count <= 5) || always_replicated {
            self.with_replicas(&rng)
        } else {
            self
        };
        let sites = SimSites {
            south_hosts: rng.range(1, (1 << setup.host_count) - 2) as u32,
            preferred_site: rng.pick(&[None, Some(0), Some(1)]),
            has_site_local_bmcs: rng.chance(500),
            has_pinned_workload: rng.chance(300),
            has_async_replication: rng.chance(500),
        };
        Self { sites: Some(sites), ..setup }
    }
}

impl SimWorld {
    pub(super) fn operator_orders_site(&mut self, issued_on: usize, site: usize, is_away: bool) {
        self.was_drained |= is_away;
        let (site, reason, ordered_by) = (SITES[site].to_owned(), "drawn".to_owned(), "root".to_owned());
        self.send_request(issued_on, OrderRequest::SetSiteDrain { site, drain: is_away, reason, ordered_by });
    }

    pub(super) fn change_sites(&mut self, south_hosts: u32) {
        self.setup.sites = self.setup.sites.map(|sites| SimSites { south_hosts, ..sites });
        self.change_configuration();
    }

    pub(super) fn power_down(&mut self, host: usize, within: Micros) {
        let (reason, ordered_by) = ("drawn".to_owned(), "root".to_owned());
        self.send_request(
            host,
            OrderRequest::PowerDown { timeout: Duration(within / 1000), reason, ordered_by },
        );
    }

    /// Cancels all pending shutdowns, as if mains power had returned.
    pub(super) fn end_power_downs(&mut self) {
        for host in 0..self.machines.len() {
            if self.machines[host].saved_state.as_ref().is_some_and(|saved| saved.power_down.is_some()) {
                self.power_down(host, 0);
            }
        }
    }

    /// At the end of a history, drains a site that has lost a host permanently or that a pinned workload has
    /// to leave.
    pub(super) fn drain_lost_site(&mut self) {
        let Some(sites) = self.setup.sites else { return };
        let is_broken = |host: &usize| self.machines[*host].is_broken;
        let is_site_lost = |host: &usize| {
            sites.hosts_at(sites.site_of(*host), self.machines.len()).all(|other| is_broken(&other))
        };
        let hosts = 0..self.machines.len();
        let lost_host = hosts.clone().find(is_site_lost).or_else(|| hosts.clone().find(is_broken));
        let is_overdue = self.is_repaired_for(super::ms(60_000));
        let pinned_workload =
            self.cluster.workloads.iter().find(|workload| workload.stays_at_home_site && is_overdue);
        // The newest replica may be at the other site, where a pinned workload only starts after this order.
        let is_stranded =
            |workload: &&Workload| workload.stays_at_home_site && is_overdue && self.has_no_primary();
        let stranded_home_host =
            self.cluster.workloads.first().filter(is_stranded).map(|workload| workload.hosts[0].index());
        let Some(site) = stranded_home_host
            .or(lost_host)
            .or(pinned_workload.map(|workload| workload.hosts[0].index()))
            .map(|host| sites.site_of(host))
        else {
            return;
        };
        // This order stops workloads on purpose, so that must not count as harm from a fault.
        self.expects_no_harm = false;
        for issued_on in sites.hosts_at(1 - site, self.machines.len()) {
            self.operator_orders_site(issued_on, 1 - site, false);
            self.operator_orders_site(issued_on, site, true);
        }
    }

    /// Whether `observer` has lost contact with every host at the site of `victim`.
    pub(super) fn has_lost_site_of(&self, observer: usize, victim: usize) -> bool {
        let (Some(sites), Some(process)) = (self.setup.sites, &self.machines[observer].process) else {
            return false;
        };
        process
            .engine
            .view()
            .iter()
            .all(|incarnation| sites.site_of(incarnation.host.index()) != sites.site_of(victim))
    }

    /// Returns the pairs `(a, b)` of hosts at different sites where `a` has lost contact with `b`.
    pub(super) fn lost_cross_site_contacts(&self) -> Vec<(usize, usize)> {
        let has_lost = |(one, other): &(usize, usize)| {
            let process = self.machines[*one].process.as_ref();
            process.is_some_and(|process| {
                process.engine.view().iter().all(|incarnation| incarnation.host.index() != *other)
            })
        };
        let pairs = self.setup.sites.iter().flat_map(|sites| sites.cross_site_pairs(self.machines.len()));
        pairs.flat_map(|(one, other)| [(one, other), (other, one)]).filter(has_lost).collect()
    }

    /// Checks rule 12 of "Sites": with site-local BMCs, a host never uses a BMC at the other site.
    pub(super) fn check_bmc_reachable(&mut self, sender: usize, order: &DeviceOrder) {
        let host = order.host.index();
        let is_unreachable =
            |sites: SimSites| sites.has_site_local_bmcs && sites.site_of(sender) != sites.site_of(host);
        if self.setup.sites.is_some_and(is_unreachable) && !self.is_isolation_order(order) {
            self.fail(format!(
                "Sites: {} uses the BMC of {}, which it cannot reach",
                HOST_NAMES[sender], HOST_NAMES[host]
            ));
        }
    }

    /// Counts a start, and checks rule 13 of "Sites": a pinned workload leaves its home site only on an
    /// operator's order.
    pub(super) fn check_site_of_start(&mut self, host: usize, id: WorkloadId) {
        let (Some(sites), Some(workload)) = (self.setup.sites, self.cluster.workload(id)) else { return };
        *self.start_counts.entry(id).or_default() += 1;
        let is_at_other_site = sites.site_of(host) != sites.site_of(workload.hosts[0].index());
        if workload.stays_at_home_site
            && is_at_other_site
            && !self.was_drained
            && self.setup.removed_replica_host.is_none()
        {
            self.fail(format!(
                "Sites: {} starts w{id} away from its home, without an order",
                HOST_NAMES[host]
            ));
        }
    }
}
