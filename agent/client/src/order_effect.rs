//! Determines from a cluster's status whether an operator's order has taken effect.
//!
//! An agent accepts an order, such as a move or a drain, long before the work is done. Commands, plans and
//! the web UI therefore poll the status, and use [`OrderEffect`] to interpret it. This module neither gives
//! orders nor waits.
//!
//! An *incarnation* is one run of a host, until it reboots or its agent is stopped.

mod drain;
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
use crate::status::{DesiredState, HostState, HostStatus, MigrationStatus, Status, WorkloadStatus};
use crate::wording::join_with_and;
pub use fence::AcceptedFenceOrder;

/// How long callers wait for an order to take effect. With the default settings, a guest may take half of
/// this time to shut down, and then still has to start and pass its health check.
pub const EFFECT_TIMEOUT: Duration = Duration::from_secs(600);

/// The advice while a host has not acknowledged that fencing is disarmed.
pub const DISARM_PENDING_WARNING: &str = "Do not work on the network yet";

/// The state that an order is meant to bring about.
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
    /// The workload runs on a different host than before.
    Moved {
        /// The workload.
        workload: &'a str,
        /// The host that ran the workload before the order.
        from_host: Option<String>,
        /// The target host, if the operator has chosen one.
        to_host: Option<&'a str>,
        /// Whether any status since the order has shown the workload as not running.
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
    /// A fence has confirmed that a host is off or isolated.
    Fenced(AcceptedFenceOrder<'a>),
    /// An unfenced host is powered on, if a fence device can do that.
    PoweredOn(AcceptedFenceOrder<'a>),
    /// An unfenced host is a member again.
    Returned(AcceptedFenceOrder<'a>),
    /// An operator has confirmed that a host is off. This succeeds even if an earlier fence of that host has
    /// failed.
    ConfirmedOff {
        /// The host.
        host: &'a str,
        /// The host's incarnation before the order.
        incarnation: Option<String>,
    },
    /// Automatic fencing is armed (`true`) or disarmed (`false`).
    FencingArmed(bool),
    /// This workload is no longer checked, restarted or moved.
    Unmanaged(&'a str),
    /// This workload is managed again.
    Managed(&'a str),
    /// The hosts of this site may run workloads again.
    SiteUndrained(&'a str),
    /// All workloads of this site that can run at the other site are running there.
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

/// The progress of an order, with a message for the operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EffectProgress {
    /// The order has taken effect.
    Done(String),
    /// The order has ended without taking effect.
    Failed(String),
    /// The order has not taken effect yet.
    Pending(String),
    /// The order has not taken effect, and nothing is working towards it. This can be temporary, because the
    /// order may not have reached all hosts yet.
    Stuck(String),
}

impl EffectProgress {
    /// Whether the order has taken effect.
    #[must_use]
    pub fn is_done(&self) -> bool {
        matches!(self, Self::Done(_))
    }
}

impl<'a> OrderEffect<'a> {
    /// Returns the intended effect of `order`, or `None` if a status cannot show that effect.
    ///
    /// `before` describes the state before the order. For a move, it is the host that ran the workload. For a
    /// fence or a confirmation, it is the host's [incarnation](AcceptedFenceOrder::incarnation_of).
    #[must_use]
    pub fn from_order(order: &'a UnresolvedOrder, before: Option<String>) -> Option<Self> {
        let name = order.subject.as_str();
        let to_host = Some(order.target_host.as_str()).filter(|host| !host.is_empty());
        let moved =
            || Self::Moved { workload: name, from_host: before.clone(), to_host, has_left_source: false };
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
        effects.into_iter().find(|(kind, _)| *kind == order.kind).map(|(_, effect)| effect)
    }

    /// Returns the effect of a move, given the status before the order.
    #[must_use]
    pub fn for_move(workload: &'a str, to_host: Option<&'a str>, before: Option<&Status>) -> Self {
        let from_host =
            before.and_then(|status| status.workload_named(workload)?.running_host()).map(str::to_owned);
        Self::Moved { workload, from_host, to_host, has_left_source: false }
    }

    /// Sets how long ago the order was sent, which distinguishes this order's fence from an earlier one.
    pub fn set_age(&mut self, age: Duration) {
        if let Self::Fenced(order) | Self::PoweredOn(order) | Self::Returned(order) = self {
            order.age = age;
        }
    }

    /// Returns the order if it is a `fence` or an `unfence`. Only the host that executes such an order knows
    /// its progress.
    #[must_use]
    pub fn fence_order(&self) -> Option<&AcceptedFenceOrder<'a>> {
        if let Self::Fenced(order) | Self::PoweredOn(order) | Self::Returned(order) = self {
            return Some(order);
        }
        None
    }

    /// Reads the status of the host that knows best about this effect, through the agent at `socket`.
    ///
    /// # Errors
    /// Fails if the local agent does not answer, or if the effect depends on another host's status and that
    /// host does not answer.
    pub fn read_status(&self, socket: &Path) -> Result<Status, AgentError> {
        if let Self::SiteCanTakeOver { current_host, .. } = self {
            return routes::status().for_host(current_host).send(socket);
        }
        let local_status = routes::status().send(socket)?;
        if let Some(order) = self.fence_order()
            && !order.is_handled_by(&local_status)
        {
            let mut remote_statuses = order
                .forwarding_candidates(&local_status)
                .filter_map(|host| routes::status().for_host(host).send(socket).ok());
            let handler_status = remote_statuses.find(|handler_status| order.is_handled_by(handler_status));
            drop(remote_statuses);
            return Ok(handler_status.unwrap_or(local_status));
        }
        if let Self::Unmanaged(name) | Self::Managed(name) = self
            && let Some(host) = local_status.workload_named(name).and_then(WorkloadStatus::running_host)
            && host != local_status.host
        {
            return routes::status().for_host(host).send(socket);
        }
        if let Self::Drained(host) = self
            && let Some(sender_status) = drain::read_status_of_sender(&local_status, host, socket)
        {
            return Ok(sender_status);
        }
        // Fall back to the local status, because a host that enters maintenance stops answering.
        if let Some(source) = self.migration_source(&local_status)
            && source != local_status.host
            && let Ok(source_status) = routes::status().for_host(source).send(socket)
        {
            return Ok(source_status);
        }
        Ok(local_status)
    }

    /// Returns the host that still runs a guest which the order moves. Only that host knows the progress of
    /// the migration.
    #[must_use]
    pub fn migration_source(&self, status: &Status) -> Option<&str> {
        let (host, only_workload) = match self {
            Self::Moved { workload, from_host, .. } => (from_host.as_deref()?, Some(*workload)),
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
        let mut guests = status.workloads.iter().filter(|workload| {
            workload.guest.is_some() && only_workload.is_none_or(|name| name == workload.name)
        });
        let has_guest = guests.any(|guest| guest.busy_hosts.iter().any(|busy_host| busy_host == host));
        if has_guest { Some(host) } else { None }
    }

    /// Returns the live migrations that the order waits for, each with the name of its workload.
    #[must_use]
    pub fn migrations<'s>(&self, status: &'s Status) -> Vec<(&'s str, &'s MigrationStatus)> {
        if self.migration_source(status).is_none() {
            return Vec::new();
        }
        let only_workload = if let Self::Moved { workload, .. } = self { Some(*workload) } else { None };
        status
            .workloads
            .iter()
            .filter(|workload| only_workload.is_none_or(|name| name == workload.name))
            .filter_map(|workload| {
                Some((workload.name.as_str(), workload.guest.as_ref()?.migration.as_ref()?))
            })
            .collect()
    }

    /// Returns why a guest that the order should have migrated is still on its old host. A failure is
    /// reported only once all migrations have ended.
    fn migration_failure(&self, status: &Status) -> Option<String> {
        let host = self.migration_source(status)?;
        if !self.migrations(status).is_empty() {
            return None;
        }
        if let Self::Moved { workload: name, .. } = self {
            let reason = status.workload_named(name)?.guest.as_ref()?.move_failure.as_ref()?;
            return Some(format!(
                "guest {name} was not moved, and is still running on {host}: {reason}. Fix the cause, or add --restart to accept a restart of the guest"
            ));
        }
        let failures: Vec<&str> = status
            .active_alarms()
            .filter(|alarm| alarm.code == AlarmCode::MigrationFailed)
            .map(|alarm| alarm.message)
            .collect();
        if failures.is_empty() { None } else { Some(failures.join(". ")) }
    }

    /// Returns why the order's workload could not be started, once no host is trying any more.
    #[must_use]
    pub fn start_failure<'s>(&self, status: &'s Status) -> Option<&'s str> {
        let (Self::Runs(name) | Self::Moved { workload: name, .. }) = self else { return None };
        if !status.workload_named(name)?.busy_hosts.is_empty() {
            return None;
        }
        let failure_alarm = status.active_alarms().find(|alarm| {
            matches!(
                alarm.code,
                AlarmCode::WorkloadFailed | AlarmCode::RunsNowhere | AlarmCode::WorkloadOutsideItsHosts
            ) && alarm.is_about_workload(name)
        });
        failure_alarm.map(|alarm| alarm.message)
    }

    /// Returns the progress of the order, without considering the workloads' health checks.
    /// [`Self::overall_progress`] includes those.
    ///
    /// For a move, this remembers earlier statuses, in order to notice a workload that has stopped and then
    /// restarted on its old host.
    pub fn progress(&mut self, status: &Status) -> EffectProgress {
        // A status without a quorum is normally unreliable. However, a host that enters maintenance gives up
        // its quorum on purpose, and a fence can cost the fencing host its quorum.
        let is_fencing_host = self.fence_order().is_some_and(|order| order.is_handled_by(status));
        if !status.quorate && !matches!(self, Self::OutOfCluster(_)) && !is_fencing_host {
            return EffectProgress::Pending(format!(
                "{} has no quorum, and cannot tell what the other hosts run",
                status.host
            ));
        }
        if let Some(reason) = self.migration_failure(status) {
            return EffectProgress::Failed(reason);
        }
        match self {
            Self::Stopped(name) => stop_progress(status, name),
            Self::Runs(name) => start_progress(name, running_host(status, name), |_| true),
            Self::RunsOn { workload, host } => {
                start_progress(workload, running_host(status, workload), |current_host| current_host == *host)
            }
            Self::Moved { workload, from_host, to_host, has_left_source } => {
                *has_left_source |= running_host(status, workload).is_none();
                move_progress(status, workload, from_host.as_deref(), *to_host, *has_left_source)
            }
            Self::Drained(name) => drain::host_progress(status, name),
            Self::Undrained(name) if status.host_named(name).is_some_and(|host| !host.drained) => {
                EffectProgress::Done(format!("{name} may run workloads again"))
            }
            Self::Undrained(name) => EffectProgress::Pending(format!("{name} is still drained")),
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
            Self::Returned(order) => order.rejoin_progress(status),
            Self::ConfirmedOff { host, incarnation } => {
                power_off_progress(status, host, incarnation.as_ref())
            }
            Self::FencingArmed(true) if status.disarmed_remaining_ms.is_none() => {
                EffectProgress::Done("automatic fencing is armed".to_owned())
            }
            Self::FencingArmed(true) => EffectProgress::Pending("automatic fencing is disarmed".to_owned()),
            Self::FencingArmed(false) => disarm_progress(status),
            Self::Unmanaged(name) if is_unmanaged(status, name) => EffectProgress::Done(format!(
                "workload {name} is unmanaged: you may work on it. Afterwards, run `palisade workload manage {name}`"
            )),
            Self::Unmanaged(name) => EffectProgress::Pending(format!("workload {name} is still managed")),
            Self::Managed(name) if is_unmanaged(status, name) => {
                EffectProgress::Pending(format!("workload {name} is still unmanaged"))
            }
            Self::Managed(name) => EffectProgress::Done(format!("workload {name} is managed again")),
            Self::SiteUndrained(site) => match status.hosts_at(site).find(|host| host.drained) {
                Some(host) => EffectProgress::Pending(format!("{} is still drained", host.name)),
                None => EffectProgress::Done(format!("site {site} may run workloads again")),
            },
            Self::SiteDrained(site) => drain::site_progress(status, site),
            Self::SiteCanTakeOver { workload, site, .. } => {
                drain::site_takeover_progress(status, workload, site)
            }
        }
    }
}

/// Returns the progress of an order to disarm fencing. An unreachable host does not delay the result, but is
/// mentioned in the message.
#[must_use]
pub fn disarm_progress(status: &Status) -> EffectProgress {
    if status.disarmed_remaining_ms.is_none() {
        return EffectProgress::Pending("automatic fencing is armed".to_owned());
    }
    let unacknowledged_by = &status.disarm_unacknowledged_by;
    if unacknowledged_by.is_empty() {
        return EffectProgress::Done("automatic fencing is disarmed".to_owned());
    }

    let hosts = join_with_and(unacknowledged_by);
    let (is, has) = if unacknowledged_by.len() == 1 { ("is", "has") } else { ("are", "have") };
    if unacknowledged_by.iter().any(|host| status.view.contains(host)) {
        EffectProgress::Pending(format!("{hosts} {has} not acknowledged it. {DISARM_PENDING_WARNING}"))
    } else {
        EffectProgress::Done(format!(
            "automatic fencing is disarmed, but {hosts} {is} unreachable, and {has} not acknowledged it. {DISARM_PENDING_WARNING}"
        ))
    }
}

fn is_unmanaged(status: &Status, name: &str) -> bool {
    status.workload_named(name).is_some_and(|workload| workload.unmanaged_remaining_ms.is_some())
}

fn running_host<'a>(status: &'a Status, workload: &str) -> Option<&'a str> {
    status.workload_named(workload).and_then(WorkloadStatus::running_host)
}

fn start_progress(
    name: &str,
    current_host: Option<&str>,
    is_target: impl Fn(&str) -> bool,
) -> EffectProgress {
    match current_host {
        Some(host) if is_target(host) => EffectProgress::Done(format!("workload {name} runs on {host}")),
        Some(host) => EffectProgress::Pending(format!("workload {name} still runs on {host}")),
        None => EffectProgress::Pending(format!("workload {name} does not run yet")),
    }
}

fn move_progress(
    status: &Status,
    name: &str,
    from_host: Option<&str>,
    to_host: Option<&str>,
    has_left_source: bool,
) -> EffectProgress {
    let current_host = running_host(status, name);
    if let Some(host) = current_host {
        if has_left_source && from_host == Some(host) {
            return EffectProgress::Failed(format!(
                "workload {name} was not moved, and runs on {host} again. To see the cause, run `palisade why {name}`"
            ));
        }
        let has_moved = from_host.is_some_and(|source| source != host);
        if has_moved
            && let Some(target) = to_host
            && host != target
        {
            return EffectProgress::Failed(format!(
                "workload {name} runs on {host}, and not on {target}. To see the cause, run `palisade why {name}`"
            ));
        }
    }
    match to_host {
        Some(target) => start_progress(name, current_host, |host| host == target),
        None => start_progress(name, current_host, |host| Some(host) != from_host),
    }
}

/// Returns `Done` once the host `name` has been powered off. A new incarnation also shows that, because the
/// host can be switched off and come back between two polls.
fn power_off_progress(status: &Status, name: &str, old_incarnation: Option<&String>) -> EffectProgress {
    match status.host_named(name) {
        Some(host) if host.is_out_of_cluster() => EffectProgress::Done(format!("{name} is confirmed off")),
        Some(host) if old_incarnation.is_some() && host.incarnation.as_ref() != old_incarnation => {
            EffectProgress::Done(format!("{name} was off, and has started again"))
        }
        Some(_) | None => EffectProgress::Pending(format!("{name} is not confirmed off yet")),
    }
}

fn stop_progress(status: &Status, name: &str) -> EffectProgress {
    let Some(workload) = status.workload_named(name) else {
        return EffectProgress::Stuck(format!("the agent no longer knows workload {name}"));
    };
    let lost_host = lost_hosts(status).find(|host| host.last_workloads.contains(&workload.name));
    if !workload.busy_hosts.is_empty() {
        EffectProgress::Pending(format!(
            "workload {name} is still stopping on {}",
            workload.busy_hosts.join(", ")
        ))
    } else if workload.desired != DesiredState::Stopped {
        EffectProgress::Pending(format!("workload {name} is still set to run"))
    } else if let Some(HostStatus { name: host, .. }) = lost_host {
        EffectProgress::Pending(format!(
            "workload {name} may still run on {host}, which is unreachable and not confirmed off"
        ))
    } else {
        EffectProgress::Done(format!("workload {name} is stopped"))
    }
}

/// Returns the unreachable hosts that are neither confirmed off nor isolated. They may still run workloads,
/// although a status does not list them in `busy_hosts`.
fn lost_hosts(status: &Status) -> impl Iterator<Item = &HostStatus> {
    status.hosts.iter().filter(|host| matches!(host.state, HostState::Suspect | HostState::Fencing))
}

#[cfg(test)]
mod tests;
