//! Explains to operators why a workload cannot move to a host, or why it runs nowhere.
//!
//! This module only produces text. Its checks mirror those of [`Engine::may_place`], and each explanation
//! describes the first check that fails.

use palisade_proto::HostId;
use palisade_proto::message::HealthClass;

use crate::engine::Engine;
use palisade_config::Workload;

// Replies to `palisade workload move`.
impl Engine {
    /// Explains why the workload cannot move to `host`, as far as this host knows.
    pub(super) fn describe_obstacle(&self, workload: &Workload, host: HostId) -> String {
        let host_name = self.host_name(host);
        let workload_name = &workload.name;
        if !workload.hosts.contains(&host) {
            return format!(
                "the configuration does not list {host_name} in `hosts` of workload {workload_name}"
            );
        }
        if let Some(site_restriction) = self.describe_site_pinning(workload, host) {
            return site_restriction;
        }
        if self.is_in_maintenance(host) {
            return format!("{host_name} is in maintenance");
        }
        let Some(member) = self.member_in_view_at(host) else {
            return format!("{host_name} is not connected");
        };
        if self.is_busy_with_workload(member, workload.id) {
            return format!("workload {workload_name} already runs on {host_name}");
        }
        if self.electorate.is_isolated(member) {
            return format!("{host_name} is isolated");
        }
        if self.is_drained(host) {
            return format!(
                "{host_name} is drained: to end the drain, run `palisade host undrain {host_name}`"
            );
        }
        if self.health_of(member) == HealthClass::Failed {
            return format!("a health probe fails on {host_name}: see `palisade status` on {host_name}");
        }
        if self.has_anti_affinity_conflict(workload, member) {
            return format!("{host_name} runs another workload with the same `anti_affinity`");
        }
        if let Some(dependency) = self.unmet_dependency(workload) {
            return format!(
                "workload {workload_name} starts after {}, which is not running",
                self.named_workload(dependency)
            );
        }
        // A heartbeat says only that its sender refuses a workload, and not why.
        format!(
            "{host_name} reports that it cannot start workload {workload_name}: see `palisade status` on {host_name}"
        )
    }

    /// Explains for each of the workload's other hosts why the workload cannot move there.
    pub(super) fn describe_obstacles_elsewhere(&self, workload: &Workload) -> String {
        let obstacles: Vec<String> = workload
            .hosts
            .iter()
            .filter(|host| **host != self.me.host)
            .map(|host| self.describe_obstacle(workload, *host))
            .collect();
        if obstacles.is_empty() {
            return format!("the configuration lists no other host in `hosts` of workload {}", workload.name);
        }
        obstacles.join("; ")
    }

    /// Explains why no host is running a workload that an operator wants to move.
    pub(super) fn not_running_reason(&self, workload: &Workload) -> String {
        let name = &workload.name;
        if self.workloads.is_marked_stopped(workload.id) {
            return format!(
                "an operator has stopped workload {name}. To start it, run `palisade workload start {name}`"
            );
        }
        match self.quorum.view().iter().find(|member| self.is_busy_with_workload(**member, workload.id)) {
            Some(member) => format!(
                "workload {name} is starting or stopping on {}. Repeat the command afterwards",
                self.host_name(member.host)
            ),
            None => format!("workload {name} runs nowhere: see `palisade status`"),
        }
    }
}

// The coordinator's alarm about a workload that runs nowhere.
impl Engine {
    /// Explains why the coordinator has found no host for the workload.
    pub(super) fn describe_unplaceable_workload(&self, workload: &Workload) -> String {
        if let Some(dependency) = self.unmet_dependency(workload) {
            let dependency = self.named_workload(dependency);
            return format!(
                "workload {} runs nowhere: it waits for workload {dependency}, which is not running. Run `palisade why {dependency}` to see why",
                workload.name
            );
        }
        let obstacles: Vec<String> =
            workload.hosts.iter().map(|host| self.describe_placement_obstacle(workload, *host)).collect();
        format!(
            "workload {} runs nowhere: none of its hosts can run it now ({})",
            workload.name,
            obstacles.join("; ")
        )
    }

    /// Explains why the workload cannot start on `host`. Unlike [`Self::describe_obstacle`], this does not
    /// mention drains and failed probes, because they do not keep a host from running a workload that has
    /// nowhere else to go.
    fn describe_placement_obstacle(&self, workload: &Workload, host: HostId) -> String {
        if let Some(site_restriction) = self.describe_site_pinning(workload, host) {
            return site_restriction;
        }
        if host == self.me.host
            && let Some(missing_writes) = self.describe_missing_writes(workload)
        {
            return missing_writes;
        }

        let host_name = self.host_name(host);
        if self.is_in_maintenance(host) {
            return format!("{host_name} is in maintenance");
        }
        let Some(member) = self.member_in_view_at(host) else {
            return format!("{host_name} is not connected");
        };
        if self.electorate.is_isolated(member) {
            return format!("{host_name} is isolated");
        }
        if self.has_anti_affinity_conflict(workload, member) {
            return format!("{host_name} runs another workload with the same `anti_affinity`");
        }
        if member != self.me {
            return format!("{host_name} cannot start it");
        }

        // The remaining reasons are known only for this host.
        if let Some(missing) =
            self.describe_missing_requirement(workload, self.guest_memory_left_for(workload))
        {
            format!("on {host_name}, {missing}")
        } else if self.lacks_data_to_read(workload) {
            format!(
                "{host_name} has neither the primary nor a standby that is recent enough for `reads_from`"
            )
        } else if self.has_failed_too_often(workload.id) {
            format!("it has failed too often on {host_name}")
        } else {
            format!("{host_name} cannot start it")
        }
    }
}
