//! Carries out the lasting orders of operators for hosts (see [`crate::admin`]).

use std::collections::BTreeMap;

use palisade_proto::message::{AdminOrders, MemberPresence};
use palisade_proto::mutant::Mutant;
use palisade_proto::wire::{MAINTENANCE_VERSION, PROBES_AND_ADMIN_VERSION, UNMANAGED_VERSION};
use palisade_proto::{Duration, Heartbeat, HostId, Incarnation, Time, mutant};

use crate::action::RequestRefused;
use crate::admin::{DISARM_MAX, MAINTENANCE_MAX, bit};
use crate::engine::Engine;
use crate::engine::alarms::About;
use crate::record::{self, AlarmCode, Maintained, Unmanaged};

impl Engine {
    /// Whether an operator wants this host to run nothing.
    pub(in crate::engine) fn is_drained(&self, host: HostId) -> bool {
        self.admin.admin_state.drained & bit(host) != 0 || self.is_in_maintenance(host)
    }

    /// Whether an operator wants this host out: nothing fences it once it has left, and nothing powers it on.
    pub(in crate::engine) fn is_in_maintenance(&self, host: HostId) -> bool {
        self.admin.admin_state.maintenance.contains_key(&host)
    }

    /// For how much longer it was said to last; zero: it outlasts its time.
    pub(in crate::engine) fn maintenance_left(&self, host: HostId, now: Time) -> Option<Duration> {
        self.admin.admin_state.maintenance_left(host, now)
    }

    /// Whether no host is fenced automatically, because an operator said so a while ago.
    pub(in crate::engine) fn is_disarmed(&self) -> bool {
        self.admin.admin_state.disarmed_until.is_some_and(|until| self.now < until)
    }

    pub(super) fn drain_by_hand(
        &mut self,
        host: HostId,
        drain: bool,
        by: &str,
    ) -> Result<String, RequestRefused> {
        self.may_change_admin_state(self.told_by())?;
        let before = self.admin.admin_state.drained;
        let drained = if drain { before | bit(host) } else { before & !bit(host) };
        if drained != before {
            self.admin.admin_state.drained = drained;
            self.change_admin_state(format!("operator {by}"));
        }
        let name = self.name(host);
        Ok(if drain {
            format!(
                "the workloads of {name} move to other hosts, if those can run them. {name} takes no new workloads, and stays a member"
            )
        } else {
            format!("{name} may run workloads again. Workloads that moved away do not return by themselves")
        })
    }

    /// PROTOCOL, "Sites", rule 9: all hosts in one order, so that no workload moves to a host that is drained next.
    pub(super) fn order_site(&mut self, name: &str, away: bool, by: &str) -> Result<String, RequestRefused> {
        self.may_change_admin_state(self.told_by())?;
        let refuse = |why: String| Err(RequestRefused::Statement(why));
        let Some(site) = self.cluster.site_named(name) else {
            return refuse(format!("the configuration has no site {name}"));
        };
        let takes =
            |who: &Incarnation| site.contains(who.host) != away && !(away && self.is_drained(who.host));
        if !self.quorum.view().iter().any(takes) {
            return refuse(match away {
                true => "no host of the other site can take workloads: see `palisade site status`".to_owned(),
                false => format!("no host of site {name} is a member yet: see `palisade site status`"),
            });
        }
        let in_part = away && mutant::is_active(Mutant::SiteAwayInPart);
        let hosts = if in_part { site.host_mask & site.host_mask.wrapping_neg() } else { site.host_mask };
        let before = self.admin.admin_state.drained;
        self.admin.admin_state.drained = if away { before | hosts } else { before & !hosts };
        if self.admin.admin_state.drained != before {
            self.change_admin_state(format!("operator {by}"));
        }
        Ok(match away {
            true => format!("the workloads of site {name} move to the other site. Its hosts stay members"),
            false => format!("site {name} may run workloads again"),
        })
    }

    pub(super) fn arm_by_hand(&mut self, disarmed: Duration, by: &str) -> Result<String, RequestRefused> {
        self.may_change_admin_state(self.told_by())?;
        if disarmed > DISARM_MAX {
            return Err(RequestRefused::TooLong { most: DISARM_MAX });
        }
        self.admin.admin_state.disarmed_until = (disarmed.0 > 0).then(|| self.now.after(disarmed));
        self.change_admin_state(format!("operator {by}"));
        if disarmed.0 == 0 {
            return Ok("fencing is armed: lost hosts are fenced automatically".to_owned());
        }
        let older = match self.knows_older_agent(UNMANAGED_VERSION) {
            true => {
                ". Warning: a host with an older agent still kills its workloads if it loses its quorum, and its watchdog resets it"
            }
            false => "",
        };
        Ok(format!(
            "no host is fenced automatically for {disarmed}. During that time, the workloads of a lost host stay stopped{older}"
        ))
    }

    /// The members that have not acknowledged yet that fencing is disarmed.
    pub(in crate::engine) fn disarm_awaits(&self) -> impl Iterator<Item = Incarnation> {
        let has_acknowledged = |who: Incarnation| match who == self.me {
            true => self.has_acknowledged_disarm(),
            false => self.heartbeat_of(who).is_some_and(|said| {
                said.admin_orders.is_disarm_acknowledged
                    && said.admin_orders.version >= self.admin.admin_state.version
            }),
        };
        let can_tell = self.is_disarmed() && !self.knows_older_agent(UNMANAGED_VERSION);
        self.electorate.living().filter(move |who| can_tell && !has_acknowledged(*who))
    }

    pub(super) fn begin_maintenance(
        &mut self,
        host: HostId,
        length: Duration,
        by: &str,
    ) -> Result<String, RequestRefused> {
        self.may_change_admin_state(self.told_by().max(MAINTENANCE_VERSION))?;
        if length > MAINTENANCE_MAX {
            return Err(RequestRefused::TooLong { most: MAINTENANCE_MAX });
        }
        if !self.quorum.view().iter().any(|who| who.host != host && !self.is_in_maintenance(who.host)) {
            return Err(RequestRefused::LastHost);
        }
        self.refuse_unmanaged_on(host)?;
        self.admin.admin_state.maintenance.insert(host, self.now.after(length));
        self.change_admin_state(format!("operator {by}"));
        let name = self.name(host);
        let does = match self.electorate.of_host(host).any(|who| self.electorate.is_living(who)) {
            true => format!("{name} stops its workloads and leaves the cluster"),
            false => format!("{name} is not a member, and stays out of the cluster"),
        };
        Ok(format!(
            "{does}. The host is not fenced or powered on until you run `palisade maintenance off {name}`. After {length}, an alarm reminds you to end the maintenance"
        ))
    }

    /// Allowed without a quorum: a host that returns by the rules harms no other, and the remaining hosts may need it for a quorum.
    pub(super) fn end_maintenance(&mut self, host: HostId, by: &str) -> Result<String, RequestRefused> {
        self.may_record()?;
        let name = self.name(host).to_owned();
        if !self.is_in_maintenance(host) {
            return Ok(format!("{name} is not in maintenance"));
        }
        // An order that no other host may be told takes effect on this host alone.
        let state = &self.admin.admin_state;
        let needed = version_that_tells(!state.unmanaged.is_empty(), state.maintenance.len() > 1);
        if host != self.me.host && self.speaks_to_older(needed) {
            return Err(RequestRefused::OlderAgents);
        }
        self.admin.admin_state.maintenance.remove(&host);
        self.change_admin_state(format!("operator {by}"));
        Ok(format!(
            "{name} is no longer in maintenance, and joins the cluster when its agent answers. If {name} is off, power it on by hand. Its workloads do not return by themselves"
        ))
    }

    pub(super) fn may_change_admin_state(&self, version: u8) -> Result<(), RequestRefused> {
        if !self.is_quorate(self.now) {
            return Err(RequestRefused::NotQuorate);
        }
        self.may_record()?;
        if self.speaks_to_older(version) {
            return Err(RequestRefused::OlderAgents);
        }
        Ok(())
    }

    pub(in crate::engine) fn may_record(&self) -> Result<(), RequestRefused> {
        self.health
            .journal_failing()
            .cloned()
            .map_or(Ok(()), |error| Err(RequestRefused::JournalFailing(error)))
    }

    pub(super) fn change_admin_state(&mut self, by: String) {
        self.admin.admin_state.version = self.admin.admin_state.version.saturating_add(1);
        self.admin.admin_state.disarm_unknown = false;
        self.dirty = true;
        self.record_admin_orders(by);
    }

    fn record_admin_orders(&mut self, by: String) {
        let hosts = || self.cluster.hosts.iter();
        let drained = hosts().filter(|host| self.admin.admin_state.drained & bit(host.id) != 0);
        let maintained = hosts().filter_map(|host| {
            let left = self.maintenance_left(host.id, self.now)?;
            Some(Maintained { host: host.name.clone(), left_ms: left.0 })
        });
        let unmanaged = self.cluster.workloads.iter().filter_map(|workload| {
            let left = self.admin.admin_state.unmanaged_left(workload.id, self.now)?;
            Some(Unmanaged { workload: workload.name.clone(), left_ms: left.0 })
        });
        let event = record::AdminChange {
            version: self.admin.admin_state.version,
            drained: drained.map(|host| host.name.clone()).collect(),
            disarmed_ms: self.admin.admin_state.disarmed_left(self.now).0,
            by,
            maintenance: maintained.collect(),
            unmanaged: unmanaged.collect(),
        };
        self.record(event);
    }

    /// Empty while a host is reachable that could not read it, or that would pass on only a part of it.
    pub(in crate::engine) fn admin_orders_to_send(&self) -> AdminOrders {
        if self.speaks_to_older(self.told_by()) {
            return AdminOrders::default();
        }
        let is_acknowledged = self.has_acknowledged_disarm() && !self.knows_older_agent(UNMANAGED_VERSION);
        AdminOrders { is_disarm_acknowledged: is_acknowledged, ..self.admin.admin_state.told(self.now) }
    }

    /// The wire version that tells all of the operators' present orders.
    fn told_by(&self) -> u8 {
        let state = &self.admin.admin_state;
        version_that_tells(!state.unmanaged.is_empty(), !state.maintenance.is_empty())
    }

    pub(in crate::engine) fn merge_admin_orders(&mut self, heartbeat: &Heartbeat) {
        if self.admin.admin_state.merge(&heartbeat.admin_orders, heartbeat.max_wire_version, self.now) {
            self.dirty = true;
            self.record_admin_orders(format!("host {}", self.name(heartbeat.from.host)));
        }
    }

    /// A disarmed cluster, a drained host and one in maintenance cannot be forgotten: each is an alarm for as long as it lasts.
    pub(in crate::engine) fn run_admin_orders(&mut self) {
        if let Some(until) = self.admin.admin_state.disarmed_until {
            if self.now < until {
                self.wake_at(until);
            } else {
                self.admin.admin_state.disarmed_until = None;
                self.admin.admin_state.disarm_unknown = false;
                self.dirty = true;
                self.record_admin_orders(
                    "the agent (the time for which fencing was disarmed is over)".to_owned(),
                );
            }
        }
        let what = self.admin.admin_state.disarmed_until.map(|_| {
            "fencing is disarmed by an operator: workloads of a lost host stay stopped. To arm it, run `palisade arm`".to_owned()
        });
        self.alarms.set(&mut self.actions, AlarmCode::FencingDisarmed, what);
        self.run_unmanaged();
        let ends: Vec<Time> = self.admin.admin_state.maintenance.values().copied().collect();
        ends.into_iter().for_each(|until| self.wake_at(until));
        let overdue: BTreeMap<HostId, bool> = self
            .admin
            .admin_state
            .maintenance
            .iter()
            .map(|(host, until)| (*host, self.now >= *until))
            .collect();
        let told = (self.admin.admin_state.drained, overdue);
        if self.admin.told != told {
            self.raise_admin_alarms(&told.1);
            self.admin.told = told;
        }
        // PROTOCOL, "Leaving and restarting": "(in maintenance: on every heartbeat)".
        // A host that leaves shuts a guest down if its migration fails. So guests move first, as in a drain.
        if self.is_in_maintenance(self.me.host) && !self.has_guests_to_migrate() {
            self.leave_for_maintenance();
        }
    }

    fn raise_admin_alarms(&mut self, overdue: &BTreeMap<HostId, bool>) {
        let cluster = std::sync::Arc::clone(&self.cluster);
        for host in &cluster.hosts {
            let (id, name) = (host.id, &host.name);
            let site_is_away = cluster.site_of(id).is_some_and(|site| self.is_away(site));
            let drained = (self.admin.admin_state.drained & bit(id) != 0 && !site_is_away)
                .then(|| format!("{name} is drained by an operator and takes no workloads. To end the drain, run `palisade host undrain {name}`"));
            self.alarms.set(&mut self.actions, (id, AlarmCode::HostDrained), drained);
            let lasts = overdue.get(&id).map(|overdue| {
                if *overdue {
                    format!("{name} is in maintenance for longer than planned: it runs no workloads and is not fenced. To end the maintenance, run `palisade maintenance off {name}`")
                } else {
                    format!("{name} is in maintenance: it runs no workloads and is not fenced. To end the maintenance, run `palisade maintenance off {name}`")
                }
            });
            self.alarms.set(&mut self.actions, (id, AlarmCode::HostInMaintenance), lasts);
        }
        for (at, site) in cluster.sites.iter().enumerate() {
            let name = &site.name;
            let what = self.is_away(site).then(|| {
                format!("site {name} is drained by an operator and takes no workloads. To fail its workloads back, run `palisade site back {name}`")
            });
            self.alarms.set(&mut self.actions, (About::Site(at), AlarmCode::HostDrained), what);
        }
    }

    /// For `status`: for how much longer.
    pub(in crate::engine) fn disarmed_for(&self, now: Time) -> Option<Duration> {
        Some(self.admin.admin_state.disarmed_left(now)).filter(|left| left.0 > 0)
    }

    /// PROTOCOL, "Leaving and restarting", calls such a host `left`, and no host fences it. A host that an operator keeps out is kept out
    /// even before it has received that order itself.
    pub(in crate::engine) fn keeps_out(&self, host: HostId) -> bool {
        self.is_in_maintenance(host) && !mutant::is_active(Mutant::MaintenanceForgotten)
    }

    /// Whether the last life of that host has reported its own end, or no life of it is a member.
    pub(in crate::engine) fn is_out(&self, host: HostId) -> bool {
        if host == self.me.host {
            return self.membership.presence() == MemberPresence::Left;
        }
        !self.electorate.of_host(host).any(|who| self.electorate.is_living(who))
    }
}

/// The lowest wire version that has room for these orders.
pub(super) fn version_that_tells(has_unmanaged: bool, has_maintenance: bool) -> u8 {
    match () {
        () if has_unmanaged => UNMANAGED_VERSION,
        () if has_maintenance => MAINTENANCE_VERSION,
        () => PROBES_AND_ADMIN_VERSION,
    }
}
