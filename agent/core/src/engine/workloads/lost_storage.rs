//! Decides what happens to a guest whose disks this host cannot read.
//!
//! Nothing happens until the guest has been without its disks for `storage_timeout` while another host can read them. If the storage
//! returns errors, the guest is killed, and starts elsewhere. If the storage hangs, the kernel keeps the guest's last writes, which must
//! not arrive after that start (SAFE-1). So this host asks to be fenced (`fences/storage_loss.rs`), and first moves what still works.

use std::collections::BTreeMap;

use palisade_proto::wire::POWER_DEBT_VERSION;
use palisade_proto::{Duration, Time, WorkloadId};
use serde::{Deserialize, Serialize};

use super::WorkloadPhase;
use crate::action::{ServiceHealth, StorageHealth};
use crate::engine::Engine;
use crate::guest::{GuestCondition, StorageFault, StorageFaultImpact};
use crate::record::{AlarmCode, WorkloadChangeReason, WorkloadState};
use palisade_config::Workload;

/// After an outage of the storage itself, a host may find it this much later than the others, because its retries have become rare. This
/// is the longest pause between two retransmissions of TCP.
const EXTRA_WAIT_AFTER_SHARED_OUTAGE: Duration = Duration::secs(120);
/// A guest answers its check again within this time after its storage has returned.
const RECOVERY: Duration = Duration::secs(60);
/// An alarm names at most this many guests.
const NAMED_MAX: usize = 3;
const UNKILLABLE: WorkloadPhase = WorkloadPhase::Stopping { is_kill: true, has_kill_failed: true };

/// The course of one guest's loss of its storage.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct GuestStorageLoss {
    /// Since when another host could have taken the guest.
    since: Option<Time>,
    /// Whether there was a time during this loss in which no other host could.
    was_shared: bool,
    /// When the guest last ran here without a disk.
    last: Option<Time>,
    /// When the present loss began.
    #[serde(default)]
    began: Option<Time>,
}

/// How a guest gets to a host that has its storage.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Remedy {
    KillGuest,
    FenceHost,
}

impl Engine {
    fn fault(&self, id: WorkloadId) -> Option<&StorageFault> {
        self.guest(id)?.reading.storage_fault.as_ref()
    }

    /// The fault of a storage on which a guest runs here.
    pub(super) fn storage_fault(&self, id: WorkloadId) -> Option<&StorageFault> {
        self.fault(id).filter(|fault| {
            fault.impact >= StorageFaultImpact::IoStalled && self.workloads.local_phases.contains_key(&id)
        })
    }

    /// Whether a guest runs here without one of its disks.
    pub(in crate::engine) fn has_stranded_guests(&self) -> bool {
        self.workloads.local_phases.keys().any(|id| self.storage_fault(*id).is_some())
    }

    /// Whether its storage may be the reason why a guest does not answer. A restart would then only do harm.
    pub(super) fn is_recovering_from_storage_loss(&self, id: WorkloadId) -> bool {
        self.guest(id)
            .and_then(|guest| guest.storage_loss.last)
            .is_some_and(|last| self.now < last.after(RECOVERY))
    }

    /// The fault that the alarm about storages tells, so that the guest needs none of its own.
    pub(super) fn shared_storage_fault(&self, id: WorkloadId) -> Option<&StorageFault> {
        let fault = self.fault(id)?;
        let is_same = |other: &WorkloadId| {
            *other != id && self.fault(*other).is_some_and(|other| other.name == fault.name)
        };
        (fault.impact > StorageFaultImpact::FileMissing
            || self.workloads.guests.by_workload.keys().any(is_same))
        .then_some(fault)
    }

    pub(super) fn run_lost_storage(&mut self) {
        let cluster = std::sync::Arc::clone(&self.cluster);
        let mut affected = Vec::new();
        for (id, guest) in &mut self.workloads.guests.by_workload {
            if guest.reading.storage_fault.is_some() {
                affected.extend(cluster.workload(*id));
            } else {
                guest.storage_loss =
                    GuestStorageLoss { last: guest.storage_loss.last, ..GuestStorageLoss::default() };
            }
        }
        let mut needs_fence = None;
        for workload in affected {
            match self.due_remedy(workload) {
                Some(Remedy::KillGuest) => self.kill_guest_without_storage(workload),
                Some(Remedy::FenceHost) => needs_fence = needs_fence.or(Some(workload)),
                None => {}
            }
        }

        let local_obstacle = needs_fence.and_then(|workload| self.reason_to_spare_host(workload.id));
        self.set_storage_fence_request(needs_fence.is_some() && local_obstacle.is_none());
        let obstacle = needs_fence.and_then(|_| local_obstacle.or_else(|| self.withdrawal_obstacle()));
        let evacuates_for = needs_fence.filter(|_| obstacle.is_none());
        self.has_unsent_changes |= self.workloads.guests.is_evacuating != evacuates_for.is_some();
        self.workloads.guests.is_evacuating = evacuates_for.is_some();
        let alarm = self.describe_lost_storages(obstacle);
        self.alarms.set(&mut self.actions, AlarmCode::GuestStorageLost, alarm);
        if let Some(workload) = evacuates_for {
            self.evacuate_and_withdraw(workload);
        }
    }

    /// Keeps the time of the guest's loss, and returns the remedy once that time is over.
    fn due_remedy(&mut self, workload: &Workload) -> Option<Remedy> {
        let id = workload.id;
        let now = self.now;
        let remedy = self.remedy(id);
        let is_lost = remedy.is_some() || self.storage_fault(id).is_some();
        let has_destination = self.has_destination(workload);
        let round_trip = self.timing().suspect_after;

        let loss = &mut self.guest_mut(id).storage_loss;
        if is_lost {
            loss.last = Some(now);
        }
        loss.began = if is_lost { loss.began.or(Some(now)) } else { None };
        // A host that lacks only a CD of the guest offers itself when it has heard of the loss.
        let is_known_to_all = loss.began.is_some_and(|began| now >= began.after(round_trip));
        loss.was_shared = is_known_to_all && (loss.was_shared || !has_destination);
        loss.since = if is_lost && has_destination { loss.since.or(Some(now)) } else { None };
        let extra_wait = if loss.was_shared { EXTRA_WAIT_AFTER_SHARED_OUTAGE } else { Duration(0) };
        let due = loss.since?.after(self.cluster.fencing.storage_timeout?).after(extra_wait);
        self.wake_at(due);

        let is_held_back =
            self.is_unmanaged(id) || self.exit_state.has_begun() || self.is_network_disturbed();
        if now < due || is_held_back || !self.is_quorate(now) {
            return None;
        }
        remedy
    }

    fn remedy(&self, id: WorkloadId) -> Option<Remedy> {
        let phase = *self.workloads.local_phases.get(&id)?;
        let impact = self.fault(id)?.impact;
        // An agent of version 0.4 does not read the disks, so it would take the guest even without them.
        if self.workloads.desired_state.stopped.contains(id) || self.hears_older_agent(POWER_DEBT_VERSION) {
            return None;
        }
        if phase == UNKILLABLE {
            return Some(Remedy::FenceHost);
        }
        // A guest that was paused on purpose needs no disk meanwhile.
        let is_paused_on_purpose = matches!(
            self.guest(id)?.pause.as_ref().map(|pause| &pause.cause),
            Some(GuestCondition::PausedByHand | GuestCondition::SelfSuspended | GuestCondition::SavedToFile)
        );
        // A guest that is being stopped can neither shut down nor migrate without its disks.
        let has_process =
            matches!(phase, WorkloadPhase::Running | WorkloadPhase::Stopping { is_kill: false, .. });
        if is_paused_on_purpose || !has_process {
            return None;
        }
        match impact {
            StorageFaultImpact::IoFails => Some(Remedy::KillGuest),
            StorageFaultImpact::IoHangs => Some(Remedy::FenceHost),
            StorageFaultImpact::FileMissing
            | StorageFaultImpact::PreventsStart
            | StorageFaultImpact::IoStalled => None,
        }
    }

    fn kill_guest_without_storage(&mut self, workload: &Workload) {
        let why = WorkloadChangeReason::Evacuated { reason: self.describe_loss(workload), drained: false };
        self.record_workload_state(workload.id, WorkloadState::Stopping, why.to_string(), Some(why));
        self.kill_workload(workload.id);
        // If the kill leaves writes behind, they get the whole timeout to fail before the host is fenced.
        self.guest_mut(workload.id).storage_loss.since = None;
    }

    /// The workloads on this host that the lost storage has not harmed.
    fn working_workloads(&self) -> impl Iterator<Item = &Workload> {
        // A host is also busy with a guest while it only checks whether the guest has arrived.
        let here =
            self.workloads.local_phases.iter().filter(|(_, phase)| **phase != WorkloadPhase::NotCheckedYet);
        here.filter_map(|(id, _)| self.cluster.workload(*id)).filter(|workload| !self.is_hanging(workload))
    }

    fn is_hanging(&self, workload: &Workload) -> bool {
        let mut storages = self.cluster.storages.iter().zip(self.health.storages());
        let has_failed_storage = storages.any(|(storage, health)| {
            matches!(health, StorageHealth::Failed(_)) && workload.required_storages.contains(&storage.name)
        });
        has_failed_storage
            || self.storage_fault(workload.id).is_some()
            || self.workloads.local_phases.get(&workload.id) == Some(&UNKILLABLE)
            || matches!(self.service_health(workload.id), Some(ServiceHealth::Unresponsive { .. }))
    }

    /// Names something that still works on this host, and that a fence would end for good. `id` is the guest that needs the fence.
    fn reason_to_spare_host(&self, id: WorkloadId) -> Option<String> {
        if let Some(name) = self.fault(id).and_then(|fault| fault.unprotected_guest.as_ref()) {
            return Some(format!("that would end the unprotected guest {name}"));
        }
        let stuck = self
            .working_workloads()
            .find(|one| !self.has_sent_guest(one.id) && !self.has_destination(one))?;
        Some(format!("no other host can run {}", stuck.name))
    }

    fn evacuate_and_withdraw(&mut self, hanging: &Workload) {
        let why = format!(
            "{}, and only a fence ends the writes that this host still holds",
            self.describe_loss(hanging)
        );
        let working: Vec<WorkloadId> = self.working_workloads().map(|workload| workload.id).collect();
        if working.is_empty() {
            return self.withdraw_for_storage_fence(&why);
        }
        for id in working {
            self.evacuate_workload(
                id,
                WorkloadChangeReason::Evacuated { reason: why.clone(), drained: false },
            );
        }
    }

    fn describe_loss(&self, workload: &Workload) -> String {
        let fault = self.fault(workload.id).map(|fault| format!(" ({})", fault.reason)).unwrap_or_default();
        format!("this host has lost the storage of {}{fault}", workload.name)
    }

    /// `fence_obstacle` is the reason why this host is not fenced although that is due.
    fn describe_lost_storages(&self, fence_obstacle: Option<String>) -> Option<String> {
        let (host, mut storages) = (self.host_name(self.me.host), BTreeMap::<&str, Vec<_>>::new());
        for id in self.workloads.guests.by_workload.keys().copied() {
            if let Some(fault) = self.shared_storage_fault(id) {
                storages.entry(&fault.name).or_default().push((id, fault));
            }
        }
        let each = storages.iter().filter_map(|(name, guests)| {
            let (_, worst) = guests.iter().max_by_key(|(_, fault)| fault.impact)?;
            let (running, others): (Vec<_>, Vec<_>) =
                guests.iter().map(|(id, _)| *id).partition(|id| self.storage_fault(*id).is_some());
            let running = self.some_of(&running).map(|names| format!(". Without a disk there: {names}"));
            let others = self.some_of(&others).map(|names| format!(". Cannot start there: {names}"));
            let guests: String = running.into_iter().chain(others).collect();
            Some(format!("{host} cannot read the storage {name}: {}{guests}", worst.reason))
        });
        let all = each.reduce(|all, one| format!("{all}. {one}"))?;
        if let Some(why) = fence_obstacle {
            return Some(format!(
                "{all}. Another host can take over only after {host} is fenced, but {why}. Repair the storage, or run `palisade fence {host}` on another host"
            ));
        }
        let outlook = match self.cluster.fencing.storage_timeout {
            _ if !self.has_stranded_guests() => String::new(),
            Some(timeout) => format!(
                ". The guests without a disk fail over if this lasts for {timeout} while another host can read the storage"
            ),
            None => ". The guests without a disk do not fail over, because `storage_timeout` is \"never\""
                .to_owned(),
        };
        Some(format!("{all}. Check the storage, and its mount or its paths on {host}{outlook}"))
    }

    fn some_of(&self, guests: &[WorkloadId]) -> Option<String> {
        let named = guests.iter().take(NAMED_MAX).map(|id| self.named_workload(*id).name);
        let named = named.reduce(|all, one| format!("{all}, {one}"))?;
        Some(match guests.len().saturating_sub(NAMED_MAX) {
            0 => named,
            more => format!("{named} and {more} more"),
        })
    }
}
