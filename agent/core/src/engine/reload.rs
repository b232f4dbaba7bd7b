//! A new configuration, taken while this life goes on.

use std::sync::Arc;

use palisade_proto::{Incarnation, Time, WorkloadId};

use crate::engine::Engine;
use crate::engine::workloads::{WorkloadPhase, has_workload_changed};
use crate::persisted::describe_change_while_running;
use crate::record;
use palisade_config::{Cluster, Workload};

impl Engine {
    /// A new configuration was read and checked.
    ///
    /// # Errors
    /// Why it cannot be taken while this life runs; the old one stays.
    pub fn handle_reload(&mut self, cluster: Arc<Cluster>, now: Time) -> Result<(), String> {
        self.begin_input(now);
        let taken = self.take_cluster(cluster.with_parts_at_site_of(self.me.host));
        let outcome = match &taken {
            Ok(()) => "the new configuration file is now in use".to_owned(),
            Err(why) => {
                format!(
                    "the new configuration file was rejected, and the previous configuration is still in use: {why}"
                )
            }
        };
        self.record(record::Configuration { outcome });
        self.run_state_machines();
        taken
    }

    /// Whether a host was started with a file that differs from the configuration in use only in `[watchdog]`. An operator who changes that
    /// table on all hosts, and then restarts one after the other, would otherwise lose one member with each restart.
    #[must_use]
    pub fn is_watchdog_change_under_way(&self, file: &Cluster) -> bool {
        let digest = file.digest();
        self.cluster.differs_only_in_watchdog(file)
            && digest != self.config_digest
            && self.heard_peers().any(|accepted| accepted.heartbeat.config_digest == digest)
    }

    fn take_cluster(&mut self, new: Arc<Cluster>) -> Result<(), String> {
        let old = Arc::clone(&self.cluster);
        new.check_reload_from(&old)?;
        match new.host(self.me.host) {
            Some(me) if me.machine_id.bytes() == self.machine_id => {}
            Some(_) | None => {
                return Err(
                    "the new configuration does not contain this host, or gives it another `machine`: correct cluster.toml"
                        .to_owned(),
                );
            }
        }
        for gone in old.hosts.iter().filter(|host| new.host(host.id).is_none()) {
            if self.electorate.incarnations_of(gone.id).any(|who| self.electorate.is_living_voter(who)) {
                return Err(format!(
                    "host {} was removed from the configuration while it is a cluster member: first stop its agent, or fence it",
                    gone.name
                ));
            }
        }
        for changed in old
            .hosts
            .iter()
            .filter(|host| new.host(host.id).is_some_and(|other| other.machine_id != host.machine_id))
        {
            if self.electorate.incarnations_of(changed.id).any(|who| self.electorate.is_living_voter(who)) {
                return Err(format!(
                    "the `machine` of host {} was changed while it is a cluster member: first stop its agent, or fence it",
                    changed.name
                ));
            }
        }
        self.keeps_links(&new)?;
        let runs = |id: &&WorkloadId| {
            self.workloads.local_phases().get(*id).is_some_and(|here| *here != WorkloadPhase::NotCheckedYet)
        };
        let is_abandoned =
            |id: &&WorkloadId| new.workload(**id).is_none() && !self.may_hand_back_to_libvirt(**id);
        if let Some(id) = self.workloads.local_phases().keys().filter(runs).find(is_abandoned) {
            return Err(format!(
                "workload {} was removed from the configuration while it runs on this host: first run `palisade workload stop`",
                self.named_workload(*id)
            ));
        }
        for id in self
            .workloads
            .local_phases()
            .keys()
            .filter(runs)
            .filter(|id| has_workload_changed(**id, &old, &new))
        {
            if let Some((old, new)) = old.workload(*id).zip(new.workload(*id)) {
                self.may_change(old, new)?;
            }
        }
        if let Some((id, on)) = self.changes_hands(&old, &new) {
            return Err(format!(
                "a part of workload {} belongs to another workload in the new configuration, but {on} runs the old workload: first run `palisade workload stop`",
                self.named_workload(id)
            ));
        }
        self.apply_site_change(&new)?;
        self.reconfigure_workloads(&old, &new);
        self.forget_devices();
        self.peers.reconfigure(&new, self.me.host, self.next_seq);
        self.health.reconfigure(&old, &new);
        self.forget_removed_probes(&new);
        self.alarms.reconfigure(&mut self.actions, &new);
        // Another configuration may give names to others.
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

    /// Whether this host can give other parts to a workload with which it is busy.
    fn may_change(&self, old: &Workload, new: &Workload) -> Result<(), String> {
        let name = &old.name;
        match new.can_replace_running(old) {
            true if self.workloads_running_locally().contains(old.id) => Ok(()),
            true => Err(format!(
                "parts of workload {name} were added or removed while it starts or stops on this host: run the command again afterwards"
            )),
            // The old one would run on unseen beside the new (SAFE-1).
            false if new.parts.len() == old.parts.len() => Err(describe_change_while_running(name)),
            false => Err(format!(
                "{}. Without a stop, parts can be added or removed only after the first part, the replicated data and the guest",
                describe_change_while_running(name)
            )),
        }
    }

    /// SAFE-1: a workload that runs on a host, which has refused to change it or has yet to stop the removed part. What it is made of would
    /// start as another workload beside itself.
    fn changes_hands(&self, old: &Cluster, new: &Cluster) -> Option<(WorkloadId, &str)> {
        let is_taken = |workload: &&Workload| {
            let others = new.workloads.iter().filter(|other| other.id != workload.id);
            let mut parts = others.flat_map(|workload| &workload.parts);
            has_workload_changed(workload.id, old, new)
                && parts
                    .any(|part| workload.parts.iter().any(|was| was.kind.starts_same_resource(&part.kind)))
        };
        old.workloads.iter().filter(is_taken).find_map(|workload| {
            let mut others = self.electorate.living_voters().filter(|who| *who != self.me);
            let runs =
                |who: &Incarnation| self.heartbeat_of(*who).is_some_and(|said| said.is_running(workload.id));
            let here = self.workloads_running_locally().contains(workload.id).then_some(self.me);
            Some((workload.id, self.host_name(here.or_else(|| others.find(runs))?.host)))
        })
    }

    /// A counted host keeps at least one of its links: it is heard there until its peers have read the new file as well. Without one it
    /// falls silent, and is fenced.
    fn keeps_links(&self, new: &Cluster) -> Result<(), String> {
        for host in &self.cluster.hosts {
            let Some(changed) = new.host(host.id) else { continue };
            let kept = host.link_addresses.iter().any(|link| changed.link_addresses.contains(link));
            if !kept
                && self.electorate.incarnations_of(host.id).any(|who| self.electorate.is_living_voter(who))
            {
                let name = &host.name;
                return Err(format!(
                    "all `links` of {name} were changed at once, so the other hosts could no longer reach it. Add the new address, reload all hosts, then remove the old address. Or put {name} into maintenance first"
                ));
            }
        }
        Ok(())
    }
}
