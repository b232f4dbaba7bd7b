//! Switches the running engine to a new configuration.
//!
//! A configuration that is valid by itself can still be unsafe to switch to. For example, if it removes a
//! workload that is running, the agent would lose track of that workload. So a reload first checks the
//! changes against the current state of the cluster, and either applies all of them or none.
//!
//! A workload consists of *parts*, such as a systemd unit, an IP address or a virtual machine (a *guest*).

use std::sync::Arc;

use palisade_proto::message::MemberPresence;
use palisade_proto::{HostId, Time, WorkloadId};

use crate::engine::Engine;
use crate::engine::workloads::{WorkloadPhase, has_workload_changed};
use crate::host_removal::check_removed_hosts;
use crate::persisted::{check_member_changes, describe_change_while_running};
use crate::record;
use palisade_config::{Cluster, Workload};

impl Engine {
    /// Switches to a configuration that has already been parsed and validated, and records the outcome in the
    /// journal.
    ///
    /// # Errors
    /// Returns the reason if the change is unsafe in the current state of the cluster. The previous
    /// configuration then stays in use.
    pub fn handle_reload(&mut self, cluster: Arc<Cluster>, now: Time) -> Result<(), String> {
        self.begin_input(now);
        let result = self.switch_configuration(cluster.with_parts_at_site_of(self.me.host));
        let outcome = match &result {
            Ok(()) => "the new configuration file is now in use".to_owned(),
            Err(reason) => format!(
                "the new configuration file was rejected, and the previous configuration is still in use: {reason}"
            ),
        };
        self.record(record::Configuration { outcome });
        self.run_state_machines();
        result
    }

    /// Whether `file` differs from the configuration in use only in `[watchdog]`, and a peer already runs
    /// with it.
    ///
    /// This happens when an operator changes the `[watchdog]` section on all hosts, and then restarts the
    /// hosts one by one. The remaining hosts should then reload the file, because a restarted host cannot
    /// rejoin members that have a different configuration.
    #[must_use]
    pub fn is_watchdog_change_under_way(&self, file: &Cluster) -> bool {
        let digest = file.digest();
        self.cluster.differs_only_in_watchdog(file)
            && digest != self.config_digest
            && self.heard_peers().any(|accepted| accepted.heartbeat.config_digest == digest)
    }

    /// Whether `file` lacks a host of the configuration in use, and a member already runs with it.
    ///
    /// This happens if the host was removed by hand while this agent was stopped. The agent has then started
    /// with its previous configuration, and has to reload the file before it can join. A joining peer is not
    /// followed, because it may return to our configuration at the same moment.
    #[must_use]
    pub fn has_missed_host_removal(&self, file: &Cluster) -> bool {
        let digest = file.digest();
        !self.is_admitted()
            && self.cluster.hosts.iter().any(|host| file.host(host.id).is_none())
            && self.heard_peers().map(|accepted| &accepted.heartbeat).any(|heartbeat| {
                heartbeat.presence == MemberPresence::Admitted && heartbeat.config_digest == digest
            })
    }

    /// Whether no cluster is running, and a host that is waiting to form one uses the configuration `other`
    /// instead of ours. Hosts with different configurations never form a cluster, so one of them has to
    /// switch.
    #[must_use]
    pub fn is_cold_start_waiting_for(&self, other: &Arc<Cluster>) -> bool {
        let digest = other.with_parts_at_site_of(self.me.host).digest();
        let heartbeats = || self.heard_peers().map(|accepted| &accepted.heartbeat);
        let is_running =
            |presence| matches!(presence, MemberPresence::Admitted | MemberPresence::AgentRestarting);
        self.membership.presence() == MemberPresence::Joining
            && digest != self.config_digest
            && !heartbeats().any(|heartbeat| is_running(heartbeat.presence))
            && heartbeats().any(|heartbeat| heartbeat.config_digest == digest)
    }

    fn switch_configuration(&mut self, new: Arc<Cluster>) -> Result<(), String> {
        let old = Arc::clone(&self.cluster);
        new.check_reload_from(&old)?;
        self.check_local_host_remains(&new)?;
        check_member_changes(&old, &new, |host| self.is_host_living_voter(host))?;
        if !self.is_admitted() && !self.is_used_by_peer(&new) {
            check_removed_hosts(&old, &new, |host| self.is_reported_out_of_cluster(host.id))?;
        }
        self.check_workload_changes(&old, &new)?;
        // This check comes last, because it also changes the engine if it succeeds.
        self.apply_site_change(&new)?;

        self.reconfigure_workloads(&old, &new);
        self.forget_devices();
        self.peers.reconfigure(&new, self.me.host, self.next_seq);
        self.health.reconfigure(&old, &new);
        self.forget_removed_probes_and_workloads(&new);
        self.alarms.reconfigure(&mut self.actions, &new);
        self.operator_state.reset_alarmed_hosts();
        if new.watchdog != old.watchdog {
            self.watchdog.mark_settings_outdated();
        }

        self.config_digest = new.digest();
        self.cluster = new;
        self.report_unsafe_settings();
        self.has_unsent_changes = true;
        Ok(())
    }

    fn is_used_by_peer(&self, cluster: &Cluster) -> bool {
        let digest = cluster.digest();
        self.heard_peers().any(|accepted| accepted.heartbeat.config_digest == digest)
    }

    /// Whether `host` itself, or a member of a running cluster, reports that `host` is not a member.
    fn is_reported_out_of_cluster(&self, host: HostId) -> bool {
        self.heard_peers().map(|accepted| &accepted.heartbeat).any(|heartbeat| match heartbeat.presence {
            MemberPresence::Joining | MemberPresence::Left => heartbeat.from.host == host,
            MemberPresence::Admitted | MemberPresence::AgentRestarting => !heartbeat
                .electorate
                .iter()
                .any(|voter| voter.host == host && !heartbeat.dead.contains(voter)),
        })
    }

    /// Rejects a configuration that removes this host, or changes its machine id.
    fn check_local_host_remains(&self, new: &Cluster) -> Result<(), String> {
        if new.host(self.me.host).is_none_or(|host| host.machine_id.bytes() != self.machine_id) {
            return Err(
                "the new configuration does not contain this host, or gives it another `machine`: correct cluster.toml"
                    .to_owned(),
            );
        }
        Ok(())
    }

    /// Rejects a configuration under which the agents would lose track of something that is running.
    fn check_workload_changes(&self, old: &Cluster, new: &Cluster) -> Result<(), String> {
        let active_workloads: Vec<WorkloadId> = self
            .workloads
            .local_phases()
            .iter()
            .filter(|(_, phase)| **phase != WorkloadPhase::NotCheckedYet)
            .map(|(id, _)| *id)
            .collect();

        for &id in &active_workloads {
            if new.workload(id).is_none() && self.workloads.is_stopped_for_job(id) {
                return Err(format!(
                    "workload {} cannot be removed while a job uses its file system on this host: wait until that job has ended",
                    self.named_workload(id)
                ));
            }
            if new.workload(id).is_none() && !self.may_hand_back_to_libvirt(id) {
                return Err(format!(
                    "workload {} was removed from the configuration while it runs on this host: first run `palisade workload stop`",
                    self.named_workload(id)
                ));
            }
        }
        for &id in &active_workloads {
            if has_workload_changed(id, old, new)
                && let (Some(old_workload), Some(new_workload)) = (old.workload(id), new.workload(id))
            {
                self.check_active_workload_change(old_workload, new_workload)?;
            }
        }
        self.check_no_running_part_is_reassigned(old, new)
    }

    /// Rejects an unsafe change to the parts of a workload that is starting, running or stopping on this
    /// host.
    fn check_active_workload_change(&self, old: &Workload, new: &Workload) -> Result<(), String> {
        let name = &old.name;
        if !new.can_replace_running(old) {
            // SAFE-1: the old parts would keep running unnoticed, while the new ones could start elsewhere.
            if new.parts.len() == old.parts.len() {
                return Err(describe_change_while_running(name));
            }
            return Err(format!(
                "{}. Without a stop, parts can be added or removed only after the first part, the replicated data and the guest",
                describe_change_while_running(name)
            ));
        }
        if !self.workloads_running_locally().contains(old.id) {
            return Err(format!(
                "parts of workload {name} were added or removed while it starts or stops on this host: run the command again afterwards"
            ));
        }
        Ok(())
    }

    /// Rejects a configuration that moves a part from a running workload to another workload.
    ///
    /// SAFE-1: the host that runs the old workload may have rejected the change, or may not have stopped the
    /// part yet. The other workload would then start a second instance of that part.
    fn check_no_running_part_is_reassigned(&self, old: &Cluster, new: &Cluster) -> Result<(), String> {
        for workload in &old.workloads {
            if has_workload_changed(workload.id, old, new)
                && shares_part_with_other_workload(workload, new)
                && let Some(host) = self.last_known_host_of(workload.id)
            {
                return Err(format!(
                    "a part of workload {} belongs to another workload in the new configuration, but {host_name} runs the old workload: first run `palisade workload stop`",
                    self.named_workload(workload.id),
                    host_name = self.host_name(host)
                ));
            }
        }
        Ok(())
    }

    /// Returns this host if it runs the workload, or else a living member that ran it at its last heartbeat.
    fn last_known_host_of(&self, id: WorkloadId) -> Option<HostId> {
        if self.workloads_running_locally().contains(id) {
            return Some(self.me.host);
        }
        self.electorate
            .living_voters()
            .filter(|voter| *voter != self.me)
            .find(|voter| self.heartbeat_of(*voter).is_some_and(|heartbeat| heartbeat.is_running(id)))
            .map(|voter| voter.host)
    }
}

/// Whether another workload in `cluster` starts one of the resources that `workload` starts.
fn shares_part_with_other_workload(workload: &Workload, cluster: &Cluster) -> bool {
    cluster
        .workloads
        .iter()
        .filter(|other| other.id != workload.id)
        .flat_map(|other| &other.parts)
        .any(|other_part| workload.parts.iter().any(|part| part.kind.starts_same_resource(&other_part.kind)))
}
