//! Raises the alarms about this host's relations with the rest of the cluster: that it has not been admitted
//! as a member, that a peer has a different configuration, and that the witness (the external tie-breaker)
//! does not answer.
//!
//! Each of these conditions also occurs briefly in normal operation, so its alarm is raised only after a
//! delay.

use std::sync::Arc;

use palisade_config::Host;
use palisade_proto::message::MemberPresence;
use palisade_proto::{Duration, Heartbeat};

use crate::engine::Engine;
use crate::engine::quorum::MAX_WITNESS_SILENCE;
use crate::record::AlarmCode;

/// A host normally joins the cluster within this time after its agent has started.
const NOT_ADMITTED_ALARM_DELAY: Duration = Duration::secs(60);

/// `palisade push` reloads the hosts one after the other, so their configurations may differ for this long.
const CONFIG_MISMATCH_ALARM_DELAY: Duration = Duration::secs(10);

impl Engine {
    pub(super) fn update_peer_alarms(&mut self) {
        self.forget_duplicate_hosts();
        self.update_not_admitted_alarm();
        let cluster = Arc::clone(&self.cluster);
        for host in &cluster.hosts {
            if host.id != self.me.host {
                self.update_config_mismatch_alarm(host);
            }
        }
        self.update_witness_silent_alarm();
    }

    fn update_not_admitted_alarm(&mut self) {
        let is_overdue = !self.is_admitted()
            && !self.has_left_with_process_running()
            && self.now >= self.started_at.after(NOT_ADMITTED_ALARM_DELAY);
        if is_overdue {
            let message = self.explain_missing_admission();
            self.alarms.raise(&mut self.actions, AlarmCode::NotAdmitted, message);
        } else {
            self.alarms.clear(&mut self.actions, AlarmCode::NotAdmitted);
        }
    }

    fn update_config_mismatch_alarm(&mut self, peer: &Host) {
        let key = (peer.id, AlarmCode::ConfigurationMismatch);
        let name = &peer.name;
        let Some(heartbeat) = self.current_heartbeat(peer.id) else {
            // A silent peer that is still a member is assumed to have kept its configuration, so its alarm is
            // left unchanged.
            if !self.is_host_living_voter(peer.id) {
                self.alarms.clear(&mut self.actions, key);
            }
            return;
        };

        // Hosts with different timing settings do not vote for each other, so this is reported at once.
        if heartbeat.lease != self.timing().lease || heartbeat.drift != self.timing().clock_drift {
            let message = format!(
                "{name} does not use the same `lease` or `drift` as this host, so they do not vote for each other. Write the same values into [timing] on both hosts"
            );
            self.alarms.raise(&mut self.actions, key, message);
            return;
        }

        let differs = heartbeat.config_digest != self.config_digest;
        let Some(differs_since) = self.peers.track_config_mismatch(peer.id, differs, self.now) else {
            self.alarms.clear(&mut self.actions, key);
            return;
        };
        let alarm_at = differs_since.after(CONFIG_MISMATCH_ALARM_DELAY);
        if self.now < alarm_at {
            self.wake_at(alarm_at);
            return;
        }
        let message = format!(
            "{name} and this host have different configurations: run `palisade push` on the host that has the right cluster.toml"
        );
        self.alarms.raise(&mut self.actions, key, message);
    }

    fn update_witness_silent_alarm(&mut self) {
        let is_silent = self.cluster.witness.is_some()
            && self
                .witness
                .unanswered_since()
                .is_some_and(|since| self.now >= since.after(MAX_WITNESS_SILENCE));
        if is_silent && self.is_quorate(self.now) {
            let message =
                "the witness does not answer. Check the witness, its broker and the network".to_owned();
            self.alarms.raise(&mut self.actions, AlarmCode::WitnessSilent, message);
        } else {
            self.alarms.clear(&mut self.actions, AlarmCode::WitnessSilent);
        }
    }

    /// Returns a message that explains what keeps this host from joining the cluster. Causes on this host are
    /// checked first.
    fn explain_missing_admission(&self) -> String {
        let name = self.host_name(self.me.host);
        if !self.health.must_not_arm_reasons().is_empty() {
            return format!(
                "{name} has not joined the cluster, because a workload may start there without the agent: {}",
                self.health.must_not_arm_reasons().join("; ")
            );
        }
        if self.must_unfence_self() {
            return format!(
                "{name} has not joined the cluster, because it has no access to its shared storage yet: check the storage"
            );
        }
        if !self.workloads.not_checked_yet().is_empty() || !self.is_host_idle() {
            return format!(
                "{name} has not joined the cluster, because a workload may still run on it: see `palisade workload list`"
            );
        }
        if self.is_single_host_with_witness() {
            return format!(
                "{name} has not joined the cluster, because it is the only host and the witness does not answer: repair the witness, or remove \
                 [witness] from the configuration"
            );
        }

        let missing_hosts = self.silent_hosts_needed_for_admission();
        if !missing_hosts.is_empty() {
            return format!(
                "{name} has not joined the cluster yet. It is waiting for {}",
                missing_hosts.join(", ")
            );
        }
        let differing_peers =
            self.list_heard_peers(|heartbeat| heartbeat.config_digest != self.config_digest);
        if !differing_peers.is_empty() {
            return format!(
                "{name} has not joined the cluster, because its configuration differs from that of {differing_peers}: run `palisade push` on the host that has the right cluster.toml"
            );
        }
        let unreached_peers = self.list_heard_peers(|heartbeat| !heartbeat.recently_heard.contains(self.me));
        if !unreached_peers.is_empty() {
            return format!(
                "{name} has not joined the cluster, because its heartbeats do not reach {unreached_peers}: check the firewalls and the network between them"
            );
        }
        format!(
            "{name} has not joined the cluster, because the other hosts have not admitted it: run `palisade status` on them to see why"
        )
    }

    /// Returns the names of the silent hosts that this host must hear before it can join.
    ///
    /// To join a running cluster, this host must hear the connected members. To form a new cluster, it waits
    /// for all configured hosts.
    fn silent_hosts_needed_for_admission(&self) -> Vec<&str> {
        let member_heartbeat = self
            .heard_peers()
            .map(|accepted| &accepted.heartbeat)
            .find(|heartbeat| heartbeat.presence == MemberPresence::Admitted);
        let is_needed = |host: &Host| match member_heartbeat {
            Some(heartbeat) => heartbeat.view.iter().any(|member| member.host == host.id),
            None => true,
        };
        let is_heard = |host: &Host| self.heard_peers().any(|last| last.heartbeat.from.host == host.id);

        self.cluster
            .hosts
            .iter()
            .filter(|host| host.id != self.me.host && is_needed(host) && !is_heard(host))
            .map(|host| host.name.as_str())
            .collect()
    }

    /// Returns the comma-separated names of the peers whose recent heartbeat satisfies `predicate`.
    fn list_heard_peers(&self, predicate: impl Fn(&Heartbeat) -> bool) -> String {
        let names: Vec<&str> = self
            .heard_peers()
            .filter(|accepted| predicate(&accepted.heartbeat))
            .map(|accepted| self.host_name(accepted.heartbeat.from.host))
            .collect();
        names.join(", ")
    }
}
