//! Whether an order has taken effect. Commands, the steps of plans and the page all ask here.
//!
//! Decides: from a status, whether the effect is there. Never: gives an order, takes one back, or waits.

mod fence;
mod kills;
mod service_health;
mod transitions;

use std::path::Path;
use std::time::Duration;

use palisade_config::OrderKind;
use palisade_core::record::AlarmCode;

use crate::order::UnresolvedOrder;
use crate::routes::{self, AgentError};
use crate::status::{DesiredState, HostState, HostStatus, MigrationStatus, PinnedTo, Status, WorkloadStatus};
use crate::wording::join_with_and;
pub use fence::AcceptedFenceOrder;

/// For so long, an order is followed. By default, a guest may take half of it to shut down, and then has to start and answer.
pub const EFFECT_TIMEOUT: Duration = Duration::from_secs(600);

/// The advice while a host has not acknowledged that fencing is disarmed.
pub const DISARM_PENDING_WARNING: &str = "Do not work on the network yet";

/// What an order is to bring about.
#[derive(Debug)]
pub enum OrderEffect<'a> {
    /// No host runs this workload.
    Stopped(&'a str),
    /// A host runs this workload.
    Runs(&'a str),
    /// This host runs this workload.
    RunsOn {
        /// The workload.
        workload: &'a str,
        /// The host.
        host: &'a str,
    },
    /// Another host than before runs this workload.
    Moved {
        /// The workload.
        workload: &'a str,
        /// The host that ran it before the order.
        from_host: Option<String>,
        /// The host that the operator has named.
        to_host: Option<&'a str>,
        /// Whether the previous host was seen without it since the order.
        has_left_source: bool,
    },
    /// This host runs no workload that another host could run.
    Drained(&'a str),
    /// This host may run workloads again.
    Undrained(&'a str),
    /// This host is a member.
    Member(&'a str),
    /// This host is out of the cluster.
    OutOfCluster(&'a str),
    /// A fence has proven a host off, or isolated.
    Fenced(AcceptedFenceOrder<'a>),
    /// A host that may return reads `on`, if a device can power it on.
    PoweredOn(AcceptedFenceOrder<'a>),
    /// A host that may return is a member.
    Returned(AcceptedFenceOrder<'a>),
    /// A host is off by an operator's word. It does not matter that its fence has failed.
    ConfirmedOff {
        /// The host.
        host: &'a str,
        /// Its life before the order.
        incarnation: Option<String>,
    },
    /// Automatic fencing is armed, or is not.
    FencingArmed(bool),
    /// The host of this workload leaves it alone.
    Unmanaged(&'a str),
    /// The host of this workload looks after it again.
    Managed(&'a str),
    /// The hosts of this site may run workloads again.
    SiteUndrained(&'a str),
    /// This site runs no workload that the other site could run, and those that have left it run.
    SiteDrained(&'a str),
    /// A host of a site could take a workload over now.
    SiteCanTakeOver {
        /// The workload.
        workload: &'a str,
        /// The site.
        site: &'a str,
        /// The host that runs the workload, and decides about a move.
        current_host: &'a str,
    },
}

/// What a status says about an effect, with a sentence for the operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EffectProgress {
    /// The effect is there.
    Done(String),
    /// The order has ended without its effect.
    Failed(String),
    /// The effect is not there yet.
    Pending(String),
    /// Nothing is under way. The news of the order may not have reached all hosts yet.
    Stuck(String),
}

impl EffectProgress {
    /// Whether the effect is there.
    #[must_use]
    pub fn is_done(&self) -> bool {
        matches!(self, Self::Done(_))
    }
}

impl<'a> OrderEffect<'a> {
    /// The effect of an order. `before` is the host that ran its workload, or [the life](AcceptedFenceOrder::incarnation_of) of its host. `None`: a status does not
    /// show the effect of this order.
    #[must_use]
    pub fn from_order(wanted: &'a UnresolvedOrder, before: Option<String>) -> Option<Self> {
        let (name, to) =
            (wanted.subject.as_str(), Some(wanted.target_host.as_str()).filter(|to| !to.is_empty()));
        let moved =
            || Self::Moved { workload: name, from_host: before.clone(), to_host: to, has_left_source: false };
        let effects = [
            (OrderKind::Stop, Self::Stopped(name)),
            (OrderKind::Start, Self::Runs(name)),
            (OrderKind::MoveOrRestart, moved()),
            (OrderKind::Move, moved()),
            (OrderKind::Drain, Self::Drained(name)),
            (OrderKind::Undrain, Self::Undrained(name)),
            (OrderKind::MaintenanceOn, Self::OutOfCluster(name)),
            (OrderKind::MaintenanceOff, Self::Member(name)),
            (OrderKind::Fence, Self::Fenced(AcceptedFenceOrder::new(name, before.clone()))),
            (OrderKind::Confirm, Self::ConfirmedOff { host: name, incarnation: before.clone() }),
            (OrderKind::Unfence, Self::Returned(AcceptedFenceOrder::new(name, None))),
            (OrderKind::Arm, Self::FencingArmed(true)),
            (OrderKind::Disarm, Self::FencingArmed(false)),
            (OrderKind::Unmanage, Self::Unmanaged(name)),
            (OrderKind::Manage, Self::Managed(name)),
            (OrderKind::SiteAway, Self::SiteDrained(name)),
            (OrderKind::SiteBack, Self::SiteUndrained(name)),
        ];
        effects.into_iter().find_map(|(known, effect)| (known == wanted.kind).then_some(effect))
    }

    /// A move, by the status before the order.
    #[must_use]
    pub fn for_move(workload: &'a str, to: Option<&'a str>, before: Option<&Status>) -> Self {
        let from =
            before.and_then(|status| status.workload_named(workload)?.running_host()).map(str::to_owned);
        Self::Moved { workload, from_host: from, to_host: to, has_left_source: false }
    }

    /// Says how long ago the order was sent. This tells its fence from an earlier one.
    pub fn set_age(&mut self, age: Duration) {
        if let Self::Fenced(order) | Self::PoweredOn(order) | Self::Returned(order) = self {
            order.age = age;
        }
    }

    /// The order, if it is a `fence` or an `unfence`. Only the host that carries it out knows how it goes.
    #[must_use]
    pub fn fence_order(&self) -> Option<&AcceptedFenceOrder<'a>> {
        if let Self::Fenced(order) | Self::PoweredOn(order) | Self::Returned(order) = self {
            return Some(order);
        }
        None
    }

    /// Reads the status of the host that knows about this effect, through the agent at `socket`.
    ///
    /// # Errors
    /// That host or the local agent does not answer.
    pub fn read_status(&self, socket: &Path) -> Result<Status, AgentError> {
        if let Self::SiteCanTakeOver { current_host: from, .. } = self {
            return routes::status().for_host(from).send(socket);
        }
        let own = routes::status().send(socket)?;
        if let Some(order) = self.fence_order()
            && !order.is_handled_by(&own)
        {
            let mut others = order
                .forwarding_candidates(&own)
                .filter_map(|host| routes::status().for_host(host).send(socket).ok());
            let there = others.find(|there| order.is_handled_by(there));
            drop(others);
            return Ok(there.unwrap_or(own));
        }
        if let Self::Unmanaged(name) | Self::Managed(name) = self
            && let Some(host) = own.workload_named(name).and_then(WorkloadStatus::running_host)
            && host != own.host
        {
            return routes::status().for_host(host).send(socket);
        }
        // A host that goes into maintenance stops answering.
        let there = self
            .migration_source(&own)
            .filter(|host| *host != own.host)
            .map(|host| routes::status().for_host(host).send(socket));
        Ok(there.and_then(Result::ok).unwrap_or(own))
    }

    /// The host that still has a guest which the order moves. Only that host knows how its migration goes.
    #[must_use]
    pub fn migration_source(&self, status: &Status) -> Option<&str> {
        let (host, only) = match self {
            Self::Moved { workload, from_host: from, .. } => (from.as_deref()?, Some(*workload)),
            Self::Drained(host) | Self::OutOfCluster(host) => (*host, None),
            Self::Stopped(_)
            | Self::Runs(_)
            | Self::RunsOn { .. }
            | Self::Undrained(_)
            | Self::Member(_)
            | Self::Fenced(_)
            | Self::PoweredOn(_)
            | Self::Returned(_)
            | Self::ConfirmedOff { .. }
            | Self::FencingArmed(_)
            | Self::Unmanaged(_)
            | Self::Managed(_)
            | Self::SiteUndrained(_)
            | Self::SiteDrained(_)
            | Self::SiteCanTakeOver { .. } => return None,
        };
        let mut guests = status
            .workloads
            .iter()
            .filter(|one| one.guest.is_some() && only.is_none_or(|name| name == one.name));
        guests.any(|one| one.busy_hosts.iter().any(|on| on == host)).then_some(host)
    }

    /// The live migrations that the order waits for, each with its workload.
    #[must_use]
    pub fn migrations<'s>(&self, status: &'s Status) -> Vec<(&'s str, &'s MigrationStatus)> {
        let is_meant = |name: &str| !matches!(self, Self::Moved { workload, .. } if *workload != name);
        let guests = status
            .workloads
            .iter()
            .filter(|one| is_meant(&one.name) && self.migration_source(status).is_some());
        guests.filter_map(|one| Some((one.name.as_str(), one.guest.as_ref()?.migration.as_ref()?))).collect()
    }

    /// Why a guest goes on running where it was, once no other one migrates.
    fn not_migrated(&self, status: &Status) -> Option<String> {
        let host = self.migration_source(status).filter(|_| self.migrations(status).is_empty())?;
        if let Self::Moved { workload: name, .. } = self {
            let why = status.workload_named(name)?.guest.as_ref()?.move_failure.as_ref()?;
            return Some(format!(
                "guest {name} was not moved, and goes on running on {host}: {why}. Repair the cause, or add --restart to accept a restart of the guest"
            ));
        }
        let failed: Vec<&str> = status
            .active_alarms()
            .filter(|alarm| alarm.code == AlarmCode::MigrationFailed)
            .map(|alarm| alarm.message)
            .collect();
        (!failed.is_empty()).then(|| failed.join(". "))
    }

    /// Why a workload that is to run does not, once its hosts have tried.
    #[must_use]
    pub fn start_failure<'s>(&self, status: &'s Status) -> Option<&'s str> {
        let (Self::Runs(name) | Self::Moved { workload: name, .. }) = self else { return None };
        status.workload_named(name).filter(|workload| workload.busy_hosts.is_empty())?;
        let failed = status.active_alarms().find(|alarm| {
            matches!(
                alarm.code,
                AlarmCode::WorkloadFailed | AlarmCode::RunsNowhere | AlarmCode::WorkloadOutsideItsHosts
            ) && alarm.is_about_workload(name)
        });
        failed.map(|alarm| alarm.message)
    }

    /// Whether the hosts have done their part. [`Self::overall_progress`] also waits for the answers of the workloads. A move remembers the earlier
    /// statuses that it was given.
    pub fn progress(&mut self, status: &Status) -> EffectProgress {
        // A host that goes into maintenance gives up its quorum itself, and a fence can take it away.
        let knows_fence = self.fence_order().is_some_and(|order| order.is_handled_by(status));
        if !status.quorate && !matches!(self, Self::OutOfCluster(_)) && !knows_fence {
            return EffectProgress::Pending(format!(
                "{} has no quorum, and cannot tell what the other hosts run",
                status.host
            ));
        }
        if let Some(why) = self.not_migrated(status) {
            return EffectProgress::Failed(why);
        }
        let runs_on = |name: &str| status.workload_named(name).and_then(WorkloadStatus::running_host);
        match self {
            Self::Stopped(name) => stopped(status, name),
            Self::Runs(name) => runs(name, runs_on(name), |_| true),
            Self::RunsOn { workload, host } => runs(workload, runs_on(workload), |on| on == *host),
            Self::Moved { workload: name, from_host: from, to_host: to, has_left_source: left } => {
                let on = runs_on(name);
                *left |= on.is_none();
                match (on, *to) {
                    (Some(host), _) if Some(host) == from.as_deref() && *left => {
                        EffectProgress::Failed(format!(
                            "workload {name} was not moved, and runs on {host} again. To see the cause, run `palisade why {name}`"
                        ))
                    }
                    (Some(host), Some(to))
                        if host != to && from.as_deref().is_some_and(|from| from != host) =>
                    {
                        EffectProgress::Failed(format!(
                            "workload {name} runs on {host}, and not on {to}. To see the cause, run `palisade why {name}`"
                        ))
                    }
                    (_, Some(to)) => runs(name, on, |host| host == to),
                    (_, None) => runs(name, on, |host| Some(host) != from.as_deref()),
                }
            }
            Self::Drained(name) => drained(status, name),
            Self::Undrained(name) => match status.host_named(name).is_some_and(|host| !host.drained) {
                true => EffectProgress::Done(format!("{name} may run workloads again")),
                false => EffectProgress::Pending(format!("{name} is still drained")),
            },
            Self::Member(name) if status.view.iter().any(|member| member == name) => {
                EffectProgress::Done(format!("{name} is a member"))
            }
            Self::OutOfCluster(name)
                if status.host_named(name).is_some_and(|host| host.state == HostState::Maintenance) =>
            {
                EffectProgress::Done(format!("{name} is out of the cluster: you may switch it off"))
            }
            Self::Member(name) | Self::OutOfCluster(name) => {
                let state = status.host_named(name).map_or("unknown", |host| host.state.name());
                EffectProgress::Pending(format!("the state of {name} is `{state}`"))
            }
            Self::Fenced(order) => order.fence_progress(status),
            Self::PoweredOn(order) => order.power_on_progress(status),
            Self::Returned(order) => order.return_progress(status),
            Self::ConfirmedOff { host, incarnation: life } => power_off_progress(status, host, life.as_ref()),
            Self::FencingArmed(true) if status.disarmed_remaining_ms.is_none() => {
                EffectProgress::Done("automatic fencing is armed".to_owned())
            }
            Self::FencingArmed(true) => EffectProgress::Pending("automatic fencing is disarmed".to_owned()),
            Self::FencingArmed(false) => disarm_progress(status),
            Self::Unmanaged(name) => match is_unmanaged(status, name) {
                true => EffectProgress::Done(format!(
                    "workload {name} is unmanaged: you may work on it. Afterwards, run `palisade workload manage {name}`"
                )),
                false => EffectProgress::Pending(format!("workload {name} is still managed")),
            },
            Self::Managed(name) => match is_unmanaged(status, name) {
                true => EffectProgress::Pending(format!("workload {name} is still unmanaged")),
                false => EffectProgress::Done(format!("workload {name} is managed again")),
            },
            Self::SiteUndrained(site) => match status.hosts_at(site).find(|host| host.drained) {
                Some(host) => EffectProgress::Pending(format!("{} is still drained", host.name)),
                None => EffectProgress::Done(format!("site {site} may run workloads again")),
            },
            Self::SiteDrained(site) => away(status, site),
            Self::SiteCanTakeOver { workload: name, site, .. } => {
                let is_there = |host: &str| status.site_of(host) == Some(site);
                match status.workload_named(name) {
                    Some(one) if can_run(one, is_there) => {
                        EffectProgress::Done(format!("workload {name} can run at site {site}"))
                    }
                    Some(one) if is_copied_to(status, one, is_there) => EffectProgress::Pending(format!(
                        "the replica of {name} at site {site} is not in sync yet"
                    )),
                    Some(_) | None => EffectProgress::Stuck(format!(
                        "no host of site {site} can run workload {name}. To see the cause, run `palisade status`"
                    )),
                }
            }
        }
    }
}

/// How far the order to disarm is. It does not wait for a host that is unreachable, and names that host.
#[must_use]
pub fn disarm_progress(status: &Status) -> EffectProgress {
    if status.disarmed_remaining_ms.is_none() {
        return EffectProgress::Pending("automatic fencing is armed".to_owned());
    }
    let awaited = &status.disarm_unacknowledged_by;
    let (hosts, (is, has)) =
        (join_with_and(awaited), if awaited.len() == 1 { ("is", "has") } else { ("are", "have") });
    match () {
        () if awaited.is_empty() => EffectProgress::Done("automatic fencing is disarmed".to_owned()),
        () if awaited.iter().any(|host| status.view.contains(host)) => {
            EffectProgress::Pending(format!("{hosts} {has} not acknowledged it. {DISARM_PENDING_WARNING}"))
        }
        () => EffectProgress::Done(format!(
            "automatic fencing is disarmed, but {hosts} {is} unreachable, and {has} not acknowledged it. {DISARM_PENDING_WARNING}"
        )),
    }
}

fn is_unmanaged(status: &Status, name: &str) -> bool {
    status.workload_named(name).is_some_and(|workload| workload.unmanaged_remaining_ms.is_some())
}

fn runs(name: &str, on: Option<&str>, is_meant: impl Fn(&str) -> bool) -> EffectProgress {
    match on {
        Some(host) if is_meant(host) => EffectProgress::Done(format!("workload {name} runs on {host}")),
        Some(host) => EffectProgress::Pending(format!("workload {name} still runs on {host}")),
        None => EffectProgress::Pending(format!("workload {name} does not run yet")),
    }
}

/// A host that was powered on again may be back before the next status.
fn power_off_progress(status: &Status, name: &str, life: Option<&String>) -> EffectProgress {
    match status.host_named(name) {
        Some(host) if host.is_out_of_cluster() => EffectProgress::Done(format!("{name} is confirmed off")),
        Some(host) if life.is_some() && host.incarnation.as_ref() != life => {
            EffectProgress::Done(format!("{name} was off, and has started again"))
        }
        Some(_) | None => EffectProgress::Pending(format!("{name} is not confirmed off yet")),
    }
}

fn stopped(status: &Status, name: &str) -> EffectProgress {
    let Some(workload) = status.workload_named(name) else {
        return EffectProgress::Stuck(format!("the agent no longer knows workload {name}"));
    };
    let lost = unconfirmed(status).find(|host| host.last_workloads.contains(&workload.name));
    if !workload.busy_hosts.is_empty() {
        EffectProgress::Pending(format!("workload {name} still stops on {}", workload.busy_hosts.join(", ")))
    } else if workload.desired != DesiredState::Stopped {
        EffectProgress::Pending(format!("workload {name} is still set to run"))
    } else if let Some(HostStatus { name: host, .. }) = lost {
        EffectProgress::Pending(format!(
            "workload {name} may still run on {host}, which is unreachable and not confirmed off"
        ))
    } else {
        EffectProgress::Done(format!("workload {name} is stopped"))
    }
}

fn drained(status: &Status, name: &str) -> EffectProgress {
    if !status.host_named(name).is_some_and(|host| host.drained) {
        return EffectProgress::Pending(format!("{name} is not drained"));
    }
    if let Some(lost) = unconfirmed(status).find(|host| host.name == name && !host.last_workloads.is_empty())
    {
        return EffectProgress::Pending(format!(
            "{name} is unreachable, and may still run {}",
            lost.last_workloads.join(", ")
        ));
    }
    let there = status.workloads.iter().filter(|workload| workload.busy_hosts.iter().any(|on| on == name));
    let (unmanaged, there): (Vec<_>, Vec<_>) =
        there.partition(|workload| workload.unmanaged_remaining_ms.is_some());
    // A host that takes a guest over live is busy with it, too, and is not among those that could.
    let (stays, leaves): (Vec<_>, Vec<_>) = there.into_iter().partition(|workload| {
        workload.busy_hosts.len() == 1 && workload.takeover_candidates.as_ref().is_some_and(Vec::is_empty)
    });
    let (stays, stuck): (Vec<_>, Vec<_>) =
        stays.into_iter().partition(|one| one.pinned_to == Some(PinnedTo::Host));
    match (leaves.as_slice(), stays.as_slice()) {
        ([], _) if !stuck.is_empty() => EffectProgress::Stuck(format!(
            "{name} is drained, but keeps what no other host can run now: {}. `palisade status` shows why. To end the drain, run `palisade host undrain {name}`",
            names(&stuck)
        )),
        ([], _) if !unmanaged.is_empty() => EffectProgress::Done(format!(
            "{name} is drained, but these workloads stay there, because they are unmanaged: {}",
            names(&unmanaged)
        )),
        ([], []) => EffectProgress::Done(format!("{name} runs no workloads")),
        ([], stays) => EffectProgress::Done(format!(
            "{name} runs only workloads that have no other host: {}",
            names(stays)
        )),
        (leaves, _) => EffectProgress::Pending(format!("{name} still runs {}", names(leaves))),
    }
}

/// The unreachable hosts that are neither confirmed off nor isolated. A status does not list them among the hosts that run a workload.
fn unconfirmed(status: &Status) -> impl Iterator<Item = &HostStatus> {
    status.hosts.iter().filter(|host| matches!(host.state, HostState::Suspect | HostState::Fencing))
}

fn away(status: &Status, site: &str) -> EffectProgress {
    let is_elsewhere = |host: &str| status.site_of(host) != Some(site);
    let has_arrived = |workload: &WorkloadStatus| workload.running_host().is_some_and(is_elsewhere);
    let is_concerned =
        |one: &&WorkloadStatus| !one.busy_hosts.is_empty() || one.home_site.as_deref() == Some(site);
    let concerned =
        status.workloads.iter().filter(is_concerned).filter(|one| one.should_run() && !has_arrived(one));
    let (moving, stuck): (Vec<_>, Vec<_>) = concerned.partition(|one| {
        let is_taken = one.busy_hosts.iter().any(|host| is_elsewhere(host));
        let may_follow = can_run(one, is_elsewhere)
            || (!one.busy_hosts.is_empty() && is_copied_to(status, one, is_elsewhere));
        is_taken || (may_follow && one.unmanaged_remaining_ms.is_none())
    });
    let may_stay = |one: &&WorkloadStatus| {
        one.running_host().is_some() && (one.pinned_to.is_some() || one.unmanaged_remaining_ms.is_some())
    };
    match (moving.as_slice(), stuck.as_slice()) {
        ([], []) => EffectProgress::Done(format!("site {site} runs no workloads")),
        ([], stuck) if stuck.iter().all(may_stay) => EffectProgress::Done(format!(
            "site {site} runs only workloads that the other site cannot run: {}",
            names(stuck)
        )),
        ([], stuck) => EffectProgress::Stuck(format!(
            "the command was accepted, but the other site does not run {}. To see the cause, run `palisade status`",
            names(stuck)
        )),
        (moving, _) => EffectProgress::Pending(format!("the other site does not run {} yet", names(moving))),
    }
}

fn can_run(workload: &WorkloadStatus, is_meant: impl Fn(&str) -> bool) -> bool {
    workload.takeover_candidates.iter().flatten().any(|host| is_meant(host))
}

/// Whether such a member has a copy of the workload's data, which may still be catching up.
fn is_copied_to(status: &Status, workload: &WorkloadStatus, is_meant: impl Fn(&str) -> bool) -> bool {
    let mut copies = workload.replication.iter().flat_map(|copies| &copies.replicas);
    copies.any(|copy| is_meant(&copy.host) && status.view.contains(&copy.host))
}

fn names(workloads: &[&WorkloadStatus]) -> String {
    workloads.iter().map(|workload| workload.name.as_str()).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests;
