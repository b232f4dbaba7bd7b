//! Why a host cannot take a workload now, or why a workload runs nowhere, in one clause each. It names the one condition that fails, and
//! follows the conditions of [`Engine::may_place`].

use palisade_proto::HostId;
use palisade_proto::message::HealthClass;

use crate::engine::Engine;
use palisade_config::Workload;

impl Engine {
    /// Why this host cannot take the workload, as far as this one knows.
    pub(super) fn describe_obstacle(&self, workload: &Workload, host: HostId) -> String {
        let (name, what) = (self.host_name(host), &workload.name);
        if !workload.hosts.contains(&host) {
            return format!("the configuration does not list {name} in `hosts` of workload {what}");
        }
        if let Some(kept) = self.describe_site_pinning(workload, host) {
            return kept;
        }
        if self.is_in_maintenance(host) {
            return format!("{name} is in maintenance");
        }
        let Some(on) = self.quorum.view().iter().copied().find(|who| who.host == host) else {
            return format!("{name} is not connected");
        };
        if self.is_busy_with_workload(on, workload.id) {
            return format!("workload {what} already runs on {name}");
        }
        if self.electorate.is_isolated(on) {
            return format!("{name} is isolated");
        }
        if self.is_drained(host) {
            return format!("{name} is drained: to end the drain, run `palisade host undrain {name}`");
        }
        let said = self.heartbeat_of(on);
        let health = if on == self.me { Some(self.own_health()) } else { said.map(|said| said.health) };
        if health.is_none_or(|health| health == HealthClass::Failed) {
            return format!("a health probe fails on {name}: see `palisade status` on {name}");
        }
        if self.has_anti_affinity_conflict(workload, on) {
            return format!("{name} runs another workload with the same `anti_affinity`");
        }
        if let Some(earlier) = self.unmet_dependency(workload) {
            return format!(
                "workload {what} starts after {}, which is not running",
                self.named_workload(earlier)
            );
        }
        // Its heartbeat has one bit for every cause.
        format!("{name} reports that it cannot start workload {what}: see `palisade status` on {name}")
    }

    /// Why no other host can take the workload from this one.
    pub(super) fn describe_obstacles_elsewhere(&self, workload: &Workload) -> String {
        let others: Vec<String> = workload
            .hosts
            .iter()
            .filter(|host| **host != self.me.host)
            .map(|host| self.describe_obstacle(workload, *host))
            .collect();
        if others.is_empty() {
            return format!("the configuration lists no other host in `hosts` of workload {}", workload.name);
        }
        others.join("; ")
    }

    /// Why no host runs a workload that is to be moved.
    pub(super) fn not_running_reason(&self, workload: &Workload) -> String {
        let (id, name) = (workload.id, &workload.name);
        if self.workloads.desired_state.stopped.contains(id) {
            return format!(
                "an operator has stopped workload {name}. To start it, run `palisade workload start {name}`"
            );
        }
        match self.quorum.view().iter().find(|who| self.is_busy_with_workload(**who, id)) {
            Some(who) => format!(
                "workload {name} is just starting or stopping on {}. Repeat the command afterwards",
                self.host_name(who.host)
            ),
            None => format!("workload {name} runs nowhere: see `palisade status`"),
        }
    }
}
