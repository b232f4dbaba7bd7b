//! Carries out the lasting orders of operators for hosts (see [`crate::admin`]).

use std::collections::BTreeMap;

use palisade_proto::message::{AdminOrders, MemberPresence};
use palisade_proto::mutant::Mutant;
use palisade_proto::wire::{MAINTENANCE_VERSION, PROBES_AND_ADMIN_VERSION, UNMANAGED_VERSION};
use palisade_proto::{Duration, Heartbeat, HostId, Incarnation, Time, mutant};

use crate::action::RequestRefusedError;
use crate::admin::{MAX_DISARM_DURATION, MAX_MAINTENANCE_DURATION, host_bit};
use crate::engine::Engine;
use crate::engine::alarms::AlarmScope;
use crate::record::{self, AlarmCode, MaintenanceEntry, UnmanagedEntry};

impl Engine {
    /// Whether an operator wants this host to run nothing.
    pub(in crate::engine) fn is_drained(&self, host: HostId) -> bool {
        self.operator_state.admin_state.drained_host_mask & host_bit(host) != 0
            || self.is_in_maintenance(host)
    }

    /// Whether an operator wants this host out: nothing fences it once it has left, and nothing powers it on.
    pub(in crate::engine) fn is_in_maintenance(&self, host: HostId) -> bool {
        self.operator_state.admin_state.maintenance_until.contains_key(&host)
    }

    /// For how much longer it was said to last; zero: it outlasts its time.
    pub(in crate::engine) fn maintenance_time_left(&self, host: HostId, now: Time) -> Option<Duration> {
        self.operator_state.admin_state.maintenance_time_left(host, now)
    }

    /// Whether no host is fenced automatically, because an operator said so a while ago.
    pub(in crate::engine) fn is_disarmed(&self) -> bool {
        self.operator_state.admin_state.disarmed_until.is_some_and(|until| self.now < until)
    }

    pub(super) fn drain_by_hand(
        &mut self,
        host: HostId,
        drain: bool,
        by: &str,
    ) -> Result<String, RequestRefusedError> {
        self.check_admin_change(self.told_by())?;
        let before = self.operator_state.admin_state.drained_host_mask;
        let drained = if drain { before | host_bit(host) } else { before & !host_bit(host) };
        if drained != before {
            self.operator_state.admin_state.drained_host_mask = drained;
            self.change_admin_state(format!("operator {by}"));
        }
        let name = self.host_name(host);
        Ok(if drain {
            format!(
                "the workloads of {name} move to other hosts, if those can run them. {name} takes no new workloads, and stays a member"
            )
        } else {
            format!("{name} may run workloads again. Workloads that moved away do not return by themselves")
        })
    }

    /// PROTOCOL, "Sites", rule 9: all hosts in one order, so that no workload moves to a host that is drained next.
    pub(super) fn set_site_away(
        &mut self,
        name: &str,
        away: bool,
        by: &str,
    ) -> Result<String, RequestRefusedError> {
        self.check_admin_change(self.told_by())?;
        let refuse = |why: String| Err(RequestRefusedError::DeathStatementRejected(why));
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
        let before = self.operator_state.admin_state.drained_host_mask;
        self.operator_state.admin_state.drained_host_mask =
            if away { before | hosts } else { before & !hosts };
        if self.operator_state.admin_state.drained_host_mask != before {
            self.change_admin_state(format!("operator {by}"));
        }
        Ok(match away {
            true => format!("the workloads of site {name} move to the other site. Its hosts stay members"),
            false => format!("site {name} may run workloads again"),
        })
    }

    pub(super) fn set_disarm_duration(
        &mut self,
        disarmed: Duration,
        by: &str,
    ) -> Result<String, RequestRefusedError> {
        self.check_admin_change(self.told_by())?;
        if disarmed > MAX_DISARM_DURATION {
            return Err(RequestRefusedError::DurationTooLong { max: MAX_DISARM_DURATION });
        }
        self.operator_state.admin_state.disarmed_until = (disarmed.0 > 0).then(|| self.now.after(disarmed));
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
    pub(in crate::engine) fn members_unaware_of_disarm(&self) -> impl Iterator<Item = Incarnation> {
        let has_acknowledged = |who: Incarnation| match who == self.me {
            true => self.has_acknowledged_disarm(),
            false => self.heartbeat_of(who).is_some_and(|said| {
                said.admin_orders.is_disarm_acknowledged
                    && said.admin_orders.version >= self.operator_state.admin_state.version
            }),
        };
        let can_tell = self.is_disarmed() && !self.knows_older_agent(UNMANAGED_VERSION);
        self.electorate.living_voters().filter(move |who| can_tell && !has_acknowledged(*who))
    }

    pub(super) fn begin_maintenance(
        &mut self,
        host: HostId,
        length: Duration,
        by: &str,
    ) -> Result<String, RequestRefusedError> {
        self.check_admin_change(self.told_by().max(MAINTENANCE_VERSION))?;
        if length > MAX_MAINTENANCE_DURATION {
            return Err(RequestRefusedError::DurationTooLong { max: MAX_MAINTENANCE_DURATION });
        }
        if !self.quorum.view().iter().any(|who| who.host != host && !self.is_in_maintenance(who.host)) {
            return Err(RequestRefusedError::LastHost);
        }
        self.check_no_unmanaged_on(host)?;
        self.operator_state.admin_state.maintenance_until.insert(host, self.now.after(length));
        self.change_admin_state(format!("operator {by}"));
        let name = self.host_name(host);
        let does = match self.electorate.incarnations_of(host).any(|who| self.electorate.is_living_voter(who))
        {
            true => format!("{name} stops its workloads and leaves the cluster"),
            false => format!("{name} is not a member, and stays out of the cluster"),
        };
        Ok(format!(
            "{does}. The host is not fenced or powered on until you run `palisade maintenance off {name}`. After {length}, an alarm reminds you to end the maintenance"
        ))
    }

    /// Allowed without a quorum: a host that returns by the rules harms no other, and the remaining hosts may need it for a quorum.
    pub(super) fn end_maintenance(&mut self, host: HostId, by: &str) -> Result<String, RequestRefusedError> {
        self.check_journal_writable()?;
        let name = self.host_name(host).to_owned();
        if !self.is_in_maintenance(host) {
            return Ok(format!("{name} is not in maintenance"));
        }
        // An order that no other host may be told takes effect on this host alone.
        let state = &self.operator_state.admin_state;
        let needed = min_wire_version(!state.unmanaged_until.is_empty(), state.maintenance_until.len() > 1);
        if host != self.me.host && self.hears_older_agent(needed) {
            return Err(RequestRefusedError::OlderAgentsPresent);
        }
        self.operator_state.admin_state.maintenance_until.remove(&host);
        self.change_admin_state(format!("operator {by}"));
        Ok(format!(
            "{name} is no longer in maintenance, and joins the cluster when its agent answers. If {name} is off, power it on by hand. Its workloads do not return by themselves"
        ))
    }

    pub(super) fn check_admin_change(&self, version: u8) -> Result<(), RequestRefusedError> {
        if !self.is_quorate(self.now) {
            return Err(RequestRefusedError::NotQuorate);
        }
        self.check_journal_writable()?;
        if self.hears_older_agent(version) {
            return Err(RequestRefusedError::OlderAgentsPresent);
        }
        Ok(())
    }

    pub(in crate::engine) fn check_journal_writable(&self) -> Result<(), RequestRefusedError> {
        self.health
            .journal_error()
            .cloned()
            .map_or(Ok(()), |error| Err(RequestRefusedError::JournalFailing(error)))
    }

    pub(super) fn change_admin_state(&mut self, by: String) {
        self.operator_state.admin_state.version = self.operator_state.admin_state.version.saturating_add(1);
        self.operator_state.admin_state.is_disarm_time_unknown = false;
        self.has_unsent_changes = true;
        self.record_admin_orders(by);
    }

    fn record_admin_orders(&mut self, by: String) {
        let hosts = || self.cluster.hosts.iter();
        let drained =
            hosts().filter(|host| self.operator_state.admin_state.drained_host_mask & host_bit(host.id) != 0);
        let maintained = hosts().filter_map(|host| {
            let left = self.maintenance_time_left(host.id, self.now)?;
            Some(MaintenanceEntry { host: host.name.clone(), remaining_ms: left.0 })
        });
        let unmanaged = self.cluster.workloads.iter().filter_map(|workload| {
            let left = self.operator_state.admin_state.unmanaged_time_left(workload.id, self.now)?;
            Some(UnmanagedEntry { workload: workload.name.clone(), remaining_ms: left.0 })
        });
        let event = record::AdminChange {
            version: self.operator_state.admin_state.version,
            drained: drained.map(|host| host.name.clone()).collect(),
            disarmed_remaining_ms: self.operator_state.admin_state.disarm_time_left(self.now).0,
            ordered_by: by,
            maintenance: maintained.collect(),
            unmanaged: unmanaged.collect(),
        };
        self.record(event);
    }

    /// Empty while a host is reachable that could not read it, or that would pass on only a part of it.
    pub(in crate::engine) fn admin_orders_to_send(&self) -> AdminOrders {
        if self.hears_older_agent(self.told_by()) {
            return AdminOrders::default();
        }
        let is_acknowledged = self.has_acknowledged_disarm() && !self.knows_older_agent(UNMANAGED_VERSION);
        AdminOrders {
            is_disarm_acknowledged: is_acknowledged,
            ..self.operator_state.admin_state.to_admin_orders(self.now)
        }
    }

    /// The wire version that tells all of the operators' present orders.
    fn told_by(&self) -> u8 {
        let state = &self.operator_state.admin_state;
        min_wire_version(!state.unmanaged_until.is_empty(), !state.maintenance_until.is_empty())
    }

    pub(in crate::engine) fn merge_admin_orders(&mut self, heartbeat: &Heartbeat) {
        if self.operator_state.admin_state.merge(
            &heartbeat.admin_orders,
            heartbeat.max_wire_version,
            self.now,
        ) {
            self.has_unsent_changes = true;
            self.record_admin_orders(format!("host {}", self.host_name(heartbeat.from.host)));
        }
    }

    /// A disarmed cluster, a drained host and one in maintenance cannot be forgotten: each is an alarm for as long as it lasts.
    pub(in crate::engine) fn run_admin_orders(&mut self) {
        if let Some(until) = self.operator_state.admin_state.disarmed_until {
            if self.now < until {
                self.wake_at(until);
            } else {
                self.operator_state.admin_state.disarmed_until = None;
                self.operator_state.admin_state.is_disarm_time_unknown = false;
                self.has_unsent_changes = true;
                self.record_admin_orders(
                    "the agent (the time for which fencing was disarmed is over)".to_owned(),
                );
            }
        }
        let what = self.operator_state.admin_state.disarmed_until.map(|_| {
            "fencing is disarmed by an operator: workloads of a lost host stay stopped. To arm it, run `palisade arm`".to_owned()
        });
        self.alarms.set(&mut self.actions, AlarmCode::FencingDisarmed, what);
        self.run_unmanaged();
        let ends: Vec<Time> = self.operator_state.admin_state.maintenance_until.values().copied().collect();
        ends.into_iter().for_each(|until| self.wake_at(until));
        let overdue: BTreeMap<HostId, bool> = self
            .operator_state
            .admin_state
            .maintenance_until
            .iter()
            .map(|(host, until)| (*host, self.now >= *until))
            .collect();
        let told = (self.operator_state.admin_state.drained_host_mask, overdue);
        if self.operator_state.alarmed_hosts != told {
            self.raise_admin_alarms(&told.1);
            self.operator_state.alarmed_hosts = told;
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
            let site_is_away = cluster.site_of(id).is_some_and(|site| self.is_site_away(site));
            let drained = (self.operator_state.admin_state.drained_host_mask & host_bit(id) != 0 && !site_is_away)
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
            let what = self.is_site_away(site).then(|| {
                format!("site {name} is drained by an operator and takes no workloads. To fail its workloads back, run `palisade site back {name}`")
            });
            self.alarms.set(&mut self.actions, (AlarmScope::Site(at), AlarmCode::HostDrained), what);
        }
    }

    /// For `status`: for how much longer.
    pub(in crate::engine) fn disarm_time_left(&self, now: Time) -> Option<Duration> {
        Some(self.operator_state.admin_state.disarm_time_left(now)).filter(|left| left.0 > 0)
    }

    /// PROTOCOL, "Leaving and restarting", calls such a host `left`, and no host fences it. A host that an operator keeps out is kept out
    /// even before it has received that order itself.
    pub(in crate::engine) fn is_kept_out_for_maintenance(&self, host: HostId) -> bool {
        self.is_in_maintenance(host) && !mutant::is_active(Mutant::MaintenanceForgotten)
    }

    /// Whether the last life of that host has reported its own end, or no life of it is a member.
    pub(in crate::engine) fn is_out_of_cluster(&self, host: HostId) -> bool {
        if host == self.me.host {
            return self.membership.presence() == MemberPresence::Left;
        }
        !self.electorate.incarnations_of(host).any(|who| self.electorate.is_living_voter(who))
    }
}

/// The lowest wire version that has room for these orders.
pub(super) fn min_wire_version(has_unmanaged: bool, has_maintenance: bool) -> u8 {
    match () {
        () if has_unmanaged => UNMANAGED_VERSION,
        () if has_maintenance => MAINTENANCE_VERSION,
        () => PROBES_AND_ADMIN_VERSION,
    }
}
