//! Reads the state of a systemd unit together with its *member services*, which are the services started by a
//! unit that has no process of its own.
//!
//! Another host may start the workload as soon as this host reports it as stopped. A unit therefore counts as
//! stopped only if it has no processes, mounts or unfinished stop commands left.

use palisade_os::sync::lock;

use super::{UnitDetails, UnitDriver, external_work, is_container_client};
use crate::bus::{ActiveState, BusError, SystemdManager, WorkloadMount};
use crate::workload::cgroup::{Cgroup, mount_point};
use crate::workload::{ObservedState, STATUS_TIMEOUT};

/// What systemd reports about a unit and the units that belong to it.
struct SystemdView {
    active_state: ActiveState,
    cgroup_path: String,
    /// The names of the member services, or `None` if this type of unit cannot have any.
    member_names: Option<Vec<String>>,
    /// The state and cgroup path of each member service, in the order of `member_names`.
    member_states: Vec<(ActiveState, String)>,
    /// The mounts that exist only for this unit and are still mounted.
    active_mounts: Vec<WorkloadMount>,
    is_between_restarts: bool,
    has_stop_command: bool,
    runs_container_client: bool,
    /// Whether the unit has a stop command, and stays active after its start command has exited.
    is_detached: bool,
    /// Whether the unit has failed, and its stop commands must run again to end work that continues without
    /// its processes, such as a container.
    is_stop_unfinished: bool,
}

impl UnitDriver {
    /// Reads the state, and remembers the details that a later kill needs.
    pub(super) async fn read_state(&self) -> ObservedState {
        let view = match self.on_bus(STATUS_TIMEOUT, self.query_systemd()).await {
            Ok(view) => view,
            Err(reason) => {
                lock(&self.last_details).leftover_mounts.clear();
                return ObservedState::Unknown { reason };
            }
        };
        let is_active = view.active_state == ActiveState::Active;

        let mut cgroups = Vec::new();
        let has_processes = inspect_cgroup(&view.cgroup_path, &mut cgroups);
        let own_state = interpret_state(&self.name, &view.active_state, has_processes);
        let mut member_states = Vec::with_capacity(view.member_states.len());
        for (name, (state, cgroup_path)) in view.member_names.iter().flatten().zip(&view.member_states) {
            member_states.push(interpret_state(name, state, inspect_cgroup(cgroup_path, &mut cgroups)));
        }

        let is_active_without_processes =
            view.member_names.as_ref().is_some_and(Vec::is_empty) && is_active && !has_processes;
        if is_active {
            let has_detached_work = view.is_detached && !has_processes && member_states.is_empty();
            self.external_work_marker.set(view.runs_container_client || has_detached_work);
        }
        *lock(&self.last_details) = UnitDetails {
            cgroups,
            members: view.member_names.unwrap_or_default(),
            is_active_without_processes,
            has_stop_command: view.has_stop_command,
            runs_container_client: view.runs_container_client,
            leftover_mounts: Vec::new(),
        };

        if view.is_between_restarts {
            // A unit in a crash loop would otherwise count as running, and would never move to another host.
            return ObservedState::StoppedWithLeftovers {
                description: "systemd is about to restart the unit".to_owned(),
            };
        }
        let state = combine_with_members(own_state, is_active, member_states);
        if state == ObservedState::Running {
            self.run_marker.set(true);
        }
        if state != ObservedState::Stopped {
            return state;
        }
        if view.is_stop_unfinished {
            return ObservedState::StoppedWithLeftovers { description: self.describe_unfinished_stop() };
        }
        self.external_work_marker.set(false);
        if !view.active_mounts.is_empty() {
            let names: Vec<&str> = view.active_mounts.iter().map(|mount| mount.unit.as_str()).collect();
            let description = format!("{} is still mounted", names.join(", "));
            lock(&self.last_details).leftover_mounts = view.active_mounts;
            return ObservedState::StoppedWithLeftovers { description };
        }
        self.run_marker.set(false);
        ObservedState::Stopped
    }

    async fn query_systemd(&self) -> Result<SystemdView, BusError> {
        let systemd = self.shared.systemd().await?;
        let (active_state, cgroup_path) = systemd.state_with_job(&self.name).await?;
        let member_names = systemd.member_services(&self.name).await?;
        let mut member_states = Vec::new();
        for member in member_names.iter().flatten() {
            member_states.push(systemd.state_with_job(member).await?);
        }
        let active_mounts = self.active_mounts(&systemd).await?;
        let is_between_restarts =
            active_state == ActiveState::Activating && systemd.is_between_restarts(&self.name).await?;
        let has_stop_command = systemd.has_stop_command(&self.name).await?;
        let runs_container_client =
            has_stop_command && is_container_client(&systemd.start_command(&self.name).await?);
        let is_detached = has_stop_command && systemd.remains_after_exit(&self.name).await?;
        let is_stop_unfinished = active_state == ActiveState::Failed
            && (runs_container_client || self.external_work_marker.is_set())
            && external_work::is_stop_unfinished(&systemd, &self.name).await?;
        Ok(SystemdView {
            active_state,
            cgroup_path,
            member_names,
            member_states,
            active_mounts,
            is_between_restarts,
            has_stop_command,
            runs_container_client,
            is_detached,
            is_stop_unfinished,
        })
    }

    async fn active_mounts(&self, systemd: &SystemdManager) -> Result<Vec<WorkloadMount>, BusError> {
        let mounts = self.exclusive_mounts(systemd).await?;
        // A unit that requires one of the mounts also keeps its parents mounted.
        if mounts.iter().any(|mount| mount.is_required_by_other_unit() && !self.is_responsible_for(mount)) {
            return Ok(Vec::new());
        }
        let mut active_mounts = Vec::new();
        for mount in mounts {
            if self.is_responsible_for(&mount) && systemd.is_active(&mount.unit).await? {
                active_mounts.push(mount);
            }
        }
        Ok(active_mounts)
    }
}

/// Adds the cgroup at `path` to `cgroups`, and returns whether it has processes. An unreadable cgroup is
/// assumed to have some. systemd reports an empty path for a unit without a cgroup.
fn inspect_cgroup(path: &str, cgroups: &mut Vec<Cgroup>) -> bool {
    let Some(mount) = mount_point() else { return false };
    if path.is_empty() {
        return false;
    }
    let cgroup = Cgroup::new(mount.join(path.trim_start_matches('/')));
    let has_processes = cgroup.is_populated().unwrap_or(true);
    cgroups.push(cgroup);
    has_processes
}

/// Combines the state of a unit with those of its member services. Such a unit stays active when its members
/// exit, so their states decide.
fn combine_with_members(
    own_state: ObservedState,
    is_active: bool,
    members: Vec<ObservedState>,
) -> ObservedState {
    if members.contains(&ObservedState::Running) {
        return ObservedState::Running;
    }
    let is_starting_or_stopping = own_state == ObservedState::Running && !is_active;
    if members.is_empty() || is_starting_or_stopping {
        return own_state;
    }
    let mut states = members.into_iter().chain([own_state]);
    states.find(|state| matches!(state, ObservedState::Unknown { .. })).unwrap_or(ObservedState::Stopped)
}

/// Maps systemd's state of a unit to an [`ObservedState`]. A unit counts as running in every state in which
/// it may have processes.
fn interpret_state(unit: &str, state: &ActiveState, has_processes: bool) -> ObservedState {
    match state {
        ActiveState::Active
        | ActiveState::Reloading
        | ActiveState::Refreshing
        | ActiveState::Activating
        | ActiveState::Deactivating
        | ActiveState::Maintenance => ObservedState::Running,
        ActiveState::Inactive | ActiveState::Failed if has_processes => {
            ObservedState::Unknown { reason: format!("{unit} is {state}, but still has processes") }
        }
        ActiveState::Inactive | ActiveState::Failed => ObservedState::Stopped,
        ActiveState::Other(other) => {
            ObservedState::Unknown { reason: format!("{unit} has the unknown state {other:?}") }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_unit_that_may_have_processes_is_not_stopped() {
        for state in ["active", "reloading", "activating", "deactivating"] {
            assert_eq!(interpret_state("x.service", &state.into(), false), ObservedState::Running);
        }
        assert_eq!(interpret_state("x.service", &"inactive".into(), false), ObservedState::Stopped);
        assert_eq!(interpret_state("x.service", &"failed".into(), false), ObservedState::Stopped);
        assert!(matches!(
            interpret_state("x.service", &"failed".into(), true),
            ObservedState::Unknown { .. }
        ));
        assert!(matches!(
            interpret_state("x.service", &"new-word".into(), false),
            ObservedState::Unknown { .. }
        ));
    }

    /// Debian's `postgresql.service` starts `postgresql@15-main.service` and has no process of its own.
    #[test]
    fn a_parent_unit_takes_its_state_from_its_member_services() {
        let running = ObservedState::Running;
        let stopped = ObservedState::Stopped;
        let unknown = ObservedState::Unknown { reason: "x".to_owned() };
        for (own_state, is_active, members, expected) in [
            (&running, true, vec![], &running),
            (&running, true, vec![&stopped, &running], &running),
            (&running, true, vec![&stopped, &stopped], &stopped),
            (&running, true, vec![&stopped, &unknown], &unknown),
            // The unit is starting or stopping.
            (&running, false, vec![&stopped], &running),
            (&stopped, false, vec![&running], &running),
            (&stopped, false, vec![&stopped], &stopped),
            (&unknown, false, vec![&stopped], &unknown),
        ] {
            let member_states = members.iter().map(|member| (*member).clone()).collect();
            let combined = combine_with_members(own_state.clone(), is_active, member_states);
            assert_eq!(&combined, expected, "{own_state:?} {is_active} {members:?}");
        }
    }
}
