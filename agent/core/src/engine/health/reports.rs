//! The facts that the agent finds out about its own host: journal, storages, links, and whether it is fit to run workloads.

use palisade_proto::message::HealthClass;
use palisade_proto::{HostId, Time};

use crate::action::StorageHealth;
use crate::engine::Engine;
use crate::engine::alarms::AlarmScope;
use crate::record::AlarmCode;

impl Engine {
    /// The journal's state: `None`, it takes records; else why not.
    pub fn handle_journal_state(&mut self, failing: Option<String>, now: Time) {
        self.begin_input(now);
        let what = failing.as_ref().map(|error| {
            format!(
                "the audit log cannot be written: {error}. Meanwhile, this host fences no host and starts no workload. Check the disk of /var/lib/palisade"
            )
        });
        self.alarms.set(&mut self.actions, AlarmCode::JournalFailed, what);
        self.health.journal_error = failing;
        self.run_state_machines();
    }

    /// A storage was probed; `storage` is its position in the configuration.
    pub fn handle_storage_health(&mut self, storage: usize, health: StorageHealth, now: Time) {
        self.begin_input(now);
        let name = self.cluster.storages.get(storage).map(|storage| storage.name.clone());
        if let (Some(name), Some(slot)) = (name, self.health.storages.get_mut(storage)) {
            if *slot != health {
                self.has_unsent_changes = true;
            }
            slot.clone_from(&health);
            let what = match health {
                StorageHealth::Healthy | StorageHealth::Unknown => None,
                StorageHealth::Failed(why) => Some(format!(
                    "storage {name} has failed on {}: {why}. Check its mount and its network",
                    self.host_name(self.me.host)
                )),
            };
            self.alarms.set(
                &mut self.actions,
                (AlarmScope::Storage(storage), AlarmCode::StorageFailed),
                what,
            );
        }
        self.run_state_machines();
    }

    /// This host's own verdict on itself.
    pub fn handle_health(&mut self, class: HealthClass, now: Time) {
        self.begin_input(now);
        self.has_unsent_changes |= self.health.class != class;
        self.health.class = class;
        self.run_state_machines();
    }

    /// Replays the input by which earlier releases kept a whole host out of the cluster for the autostart of one workload.
    pub fn handle_must_not_be_armed(&mut self, reasons: Vec<String>, now: Time) {
        self.begin_input(now);
        if reasons != self.health.must_not_arm_reasons {
            let what = (!reasons.is_empty()).then(|| {
                format!(
                    "{} cannot join the cluster or take over workloads until this is repaired: {}",
                    self.host_name(self.me.host),
                    reasons.join("; ")
                )
            });
            self.alarms.set(&mut self.actions, AlarmCode::HostNotArmed, what);
            self.health.must_not_arm_reasons = reasons;
            self.has_unsent_changes = true;
        }
        self.run_state_machines();
    }

    /// On which links a peer is silent that is heard on others: bit 0 is the first. None, also once it is silent on all: then it
    /// is the peer, not its links.
    pub fn handle_silent_links(&mut self, peer: HostId, silent: u32, now: Time) {
        self.begin_input(now);
        let numbers: Vec<String> = (0..u32::BITS)
            .filter(|link| silent >> link & 1 == 1)
            .map(|link| (link + 1).to_string())
            .collect();
        let what = (silent != 0).then(|| {
            format!(
                "{} is unreachable on link {}: check its cable and switch",
                self.host_name(peer),
                numbers.join(", ")
            )
        });
        self.alarms.set(&mut self.actions, (peer, AlarmCode::LinkSilent), what);
        self.run_state_machines();
    }

    /// Whether a part of this host shows that the host is about to fail. It then gets a workload only if no better host can take that.
    pub fn handle_about_to_fail(&mut self, is_so: bool, now: Time) {
        self.begin_input(now);
        self.has_unsent_changes |= self.health.is_about_to_fail != is_so;
        self.health.is_about_to_fail = is_so;
        self.run_state_machines();
    }

    /// Whether the agent has alarms that the engine does not know: of its connections, files and packages.
    pub fn handle_external_alarms(&mut self, alarmed: bool, now: Time) {
        self.begin_input(now);
        self.health.has_external_alarms = alarmed;
        self.run_state_machines();
    }
}
