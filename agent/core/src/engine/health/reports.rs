//! Receives the daemon's findings about this host: the state of its journal, its storages and its network
//! links, and its fitness to run workloads.
//!
//! Each handler stores the finding, and raises or clears the matching alarm. A finding that the peers need to
//! know sets `has_unsent_changes`, so that the next heartbeat is sent early.

use palisade_proto::message::HealthClass;
use palisade_proto::{HostId, Time};

use crate::action::StorageHealth;
use crate::engine::Engine;
use crate::engine::alarms::AlarmScope;
use crate::record::AlarmCode;

impl Engine {
    /// Handles a change in the state of the journal. `error` is `None` if the journal can be written.
    pub fn handle_journal_state(&mut self, error: Option<String>, now: Time) {
        self.begin_input(now);
        let message = error.as_ref().map(|error| {
            format!(
                "the audit log cannot be written: {error}. Meanwhile, this host fences no host and starts no workload. Check the disk of /var/lib/palisade"
            )
        });
        self.alarms.set(&mut self.actions, AlarmCode::JournalFailed, message);
        self.health.journal_error = error;
        self.run_state_machines();
    }

    /// Handles the result of a storage check. `index` is the storage's position in the configuration.
    pub fn handle_storage_health(&mut self, index: usize, health: StorageHealth, now: Time) {
        self.begin_input(now);
        if let Some(storage) = self.cluster.storages.get(index)
            && let Some(stored_health) = self.health.storages.get_mut(index)
        {
            self.has_unsent_changes |= *stored_health != health;
            stored_health.clone_from(&health);

            let name = &storage.name;
            let message = match health {
                StorageHealth::Healthy | StorageHealth::Unknown => None,
                StorageHealth::Failed(reason) => Some(format!(
                    "storage {name} has failed on {}: {reason}. Check its mount and its network",
                    self.host_name(self.me.host)
                )),
            };
            self.alarms.set(
                &mut self.actions,
                (AlarmScope::Storage(index), AlarmCode::StorageFailed),
                message,
            );
        }
        self.run_state_machines();
    }

    /// Handles the daemon's assessment of the overall health of this host.
    pub fn handle_health(&mut self, class: HealthClass, now: Time) {
        self.begin_input(now);
        self.has_unsent_changes |= self.health.class != class;
        self.health.class = class;
        self.run_state_machines();
    }

    /// Keeps this host from being *armed* (joining the cluster) for as long as `reasons` is not empty.
    ///
    /// The daemon no longer sends this input. The handler exists so that recordings of earlier releases can
    /// be replayed.
    pub fn handle_must_not_be_armed(&mut self, reasons: Vec<String>, now: Time) {
        self.begin_input(now);
        if reasons != self.health.must_not_arm_reasons {
            if reasons.is_empty() {
                self.alarms.clear(&mut self.actions, AlarmCode::HostNotArmed);
            } else {
                let message = format!(
                    "{} cannot join the cluster or take over workloads until this is fixed: {}",
                    self.host_name(self.me.host),
                    reasons.join("; ")
                );
                self.alarms.raise(&mut self.actions, AlarmCode::HostNotArmed, message);
            }
            self.health.must_not_arm_reasons = reasons;
            self.has_unsent_changes = true;
        }
        self.run_state_machines();
    }

    /// Handles a change in the set of network links on which `peer` is silent while it is still heard on
    /// another link.
    ///
    /// Bit 0 of `silent_link_mask` stands for the first link. The mask is zero if the peer is silent on all
    /// links, because the fault then probably lies with the peer itself.
    pub fn handle_silent_links(&mut self, peer: HostId, silent_link_mask: u32, now: Time) {
        self.begin_input(now);
        let key = (peer, AlarmCode::LinkSilent);
        if silent_link_mask == 0 {
            self.alarms.clear(&mut self.actions, key);
        } else {
            // Operators count links from 1.
            let link_numbers: Vec<String> = (0..u32::BITS)
                .filter(|index| silent_link_mask & (1 << index) != 0)
                .map(|index| (index + 1).to_string())
                .collect();
            let message = format!(
                "{} is unreachable on link {}: check its cable and switch",
                self.host_name(peer),
                link_numbers.join(", ")
            );
            self.alarms.raise(&mut self.actions, key, message);
        }
        self.run_state_machines();
    }

    /// Handles a report of whether a hardware component shows signs of imminent failure. If so, this host
    /// gets a workload only if no healthier host can take it.
    pub fn handle_about_to_fail(&mut self, is_about_to_fail: bool, now: Time) {
        self.begin_input(now);
        self.has_unsent_changes |= self.health.is_about_to_fail != is_about_to_fail;
        self.health.is_about_to_fail = is_about_to_fail;
        self.run_state_machines();
    }

    /// Handles a report of whether the daemon has alarms of its own, for example about its connections, files
    /// or packages.
    pub fn handle_external_alarms(&mut self, has_alarms: bool, now: Time) {
        self.begin_input(now);
        self.health.has_external_alarms = has_alarms;
        self.run_state_machines();
    }
}
