//! Guests whose disks this host cannot read. Such a guest leaves only if another host reads its disks.
//!
//! SAFE-1: no write of the guest may arrive after it has started elsewhere. If the storage hangs, the kernel keeps these writes, and only a
//! reboot ends them. The host first gives its other workloads away. Never: a kill while all hosts have lost the storage.

use std::collections::BTreeMap;

use palisade_proto::wire::POWER_DEBT_VERSION;
use palisade_proto::{Duration, Time, WorkloadId};
use serde::{Deserialize, Serialize};

use super::WorkloadPhase;
use crate::engine::Engine;
use crate::guest::{GuestCondition, StorageFault, StorageFaultImpact};
use crate::record::{AlarmCode, WorkloadChangeReason, WorkloadState};
use crate::status::StartRefusal;
use palisade_config::Workload;

/// Within this time, the other hosts have read the storage again, and have noticed that it hangs.
const LOST_HERE_ALONE: Duration = Duration::secs(20);
/// This host has waited for an answer before it reports a hang, and the others have done so at the same time.
const HANGS_HERE_ALONE: Duration = Duration::secs(15);
/// After an outage of the storage itself, a host may find it so much later than the others, because its retries have become rare. This is
/// the longest pause of TCP.
const LOST_AFTER_OTHERS: Duration = Duration::secs(120);
/// A guest answers its check again within this time after its storage has returned.
const RECOVERY: Duration = Duration::secs(60);
/// An alarm names so many guests.
const NAMED_MAX: usize = 3;
const UNKILLABLE: WorkloadPhase = WorkloadPhase::Stopping { is_kill: true, has_kill_failed: true };

/// The course of one guest's loss of its storage.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct GuestStorageLoss {
    /// Since when another host could have taken the guest.
    since: Option<Time>,
    /// Meanwhile, there was a time in which none could.
    was_shared: bool,
    /// When it last ran here without a disk.
    last: Option<Time>,
}

/// How a guest gets to a host that has its storage.
enum Remedy {
    /// With QEMU's error.
    Stop(String),
    Kill,
    Reboot,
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
        let guests = self.workloads.guests.by_workload.iter_mut();
        let concerned = guests.filter_map(|(id, guest)| {
            if guest.reading.storage_fault.is_none() && guest.pause.is_none() {
                guest.storage_loss =
                    GuestStorageLoss { last: guest.storage_loss.last, ..GuestStorageLoss::default() };
                return None;
            }
            cluster.workload(*id)
        });
        let mut reboots_for = None;
        for workload in concerned.collect::<Vec<_>>() {
            let id = workload.id;
            let lost =
                self.fault(id).map(|fault| format!("{}: {}", fault.name, fault.reason)).unwrap_or_default();
            let reason = |why| WorkloadChangeReason::Evacuated { reason: why, drained: false };
            match self.due_remedy(workload) {
                Some(Remedy::Stop(error)) => self.stop_workload(
                    id,
                    reason(format!(
                        "the guest is paused, because only this host has lost its storage ({error})"
                    )),
                ),
                Some(Remedy::Kill) => {
                    let why = reason(format!("only this host has lost its storage ({lost})"));
                    self.record_workload_state(id, WorkloadState::Stopping, why.to_string(), Some(why));
                    self.kill_workload(id);
                }
                Some(Remedy::Reboot) => reboots_for = reboots_for.or(Some((workload, lost))),
                None => {}
            }
        }
        let withheld = reboots_for.as_ref().and_then(|(workload, _)| self.why_it_stays_up(workload.id));
        let reboots_for = reboots_for.filter(|_| withheld.is_none());
        self.has_unsent_changes |= self.workloads.guests.is_evacuating != reboots_for.is_some();
        self.workloads.guests.is_evacuating = reboots_for.is_some();
        let what = self.lost_storages_in_words(withheld);
        self.alarms.set(&mut self.actions, AlarmCode::GuestStorageLost, what);
        if let Some((workload, lost)) = reboots_for {
            self.evacuate(format!(
                "only this host has lost the storage of {} ({lost}), and only a reboot ends the writes that it still holds",
                workload.name
            ));
        }
    }

    /// The remedy, once this host has lacked the storage for long enough while another host has it.
    fn due_remedy(&mut self, workload: &Workload) -> Option<Remedy> {
        let (id, now) = (workload.id, self.now);
        let is_held = self.is_network_disturbed() || self.is_unmanaged(id) || self.exit_state.has_begun();
        let may_act = self.is_quorate(now) && !is_held;
        let (remedy, has_elsewhere) = (self.remedy(workload), self.has_destination(workload));
        let is_lost = remedy.is_some() || self.storage_fault(id).is_some();
        let hangs = self.fault(id).is_some_and(|fault| fault.impact == StorageFaultImpact::IoHangs);
        let alone = if hangs { HANGS_HERE_ALONE } else { LOST_HERE_ALONE };
        let loss = &mut self.guest_mut(id).storage_loss;
        loss.last = is_lost.then_some(now).or(loss.last);
        loss.was_shared = is_lost && (loss.was_shared || !has_elsewhere);
        loss.since = (remedy.is_some() && has_elsewhere && may_act).then(|| loss.since.unwrap_or(now));
        // A guest that QEMU has paused has had its answer from the storage.
        let may_return = loss.was_shared && !matches!(remedy, Some(Remedy::Stop(_)));
        let due = loss.since?.after(if may_return { LOST_AFTER_OTHERS } else { alone });
        loss.since.take_if(|_| now >= due && matches!(remedy, Some(Remedy::Kill)));
        self.wake_at(due);
        remedy.filter(|_| now >= due)
    }

    fn remedy(&self, workload: &Workload) -> Option<Remedy> {
        let (guest, here) = (self.guest(workload.id)?, *self.workloads.local_phases.get(&workload.id)?);
        // An earlier release does not read the disks, and so takes a guest also without them.
        let impact = self
            .fault(workload.id)
            .filter(|_| !self.hears_older_agent(POWER_DEBT_VERSION))
            .map(|fault| fault.impact);
        // It cannot shut down, or migrate, without its disks.
        let has_process =
            matches!(here, WorkloadPhase::Running | WorkloadPhase::Stopping { is_kill: false, .. });
        if self.workloads.desired_state.stopped.contains(workload.id) {
            return None;
        }
        let lacks_files = || {
            guest.reading.has_lost_storage
                || self.start_refusals(workload).any(|refusal| refusal == StartRefusal::StorageNotHealthy)
        };
        match (impact, guest.pause.as_ref().map(|pause| &pause.cause)) {
            (Some(_), _) if here == UNKILLABLE => Some(Remedy::Reboot),
            // A person has stopped it for a purpose, and it needs no disk meanwhile.
            (
                _,
                Some(
                    GuestCondition::PausedByHand
                    | GuestCondition::SelfSuspended
                    | GuestCondition::SavedToFile,
                ),
            ) => None,
            (Some(StorageFaultImpact::IoHangs), _) if has_process => Some(Remedy::Reboot),
            (Some(StorageFaultImpact::IoFails), _) if has_process => Some(Remedy::Kill),
            (_, Some(GuestCondition::StorageFailed(error)))
                if here == WorkloadPhase::Running && lacks_files() =>
            {
                Some(Remedy::Stop(error.clone()))
            }
            (Some(_) | None, Some(_) | None) => None,
        }
    }

    /// The workloads of this host. It is also busy with a guest while it looks whether that has arrived.
    fn kept_here(&self) -> impl Iterator<Item = (WorkloadId, WorkloadPhase)> {
        let here = self.workloads.local_phases.iter().map(|(id, here)| (*id, *here));
        here.filter(|(_, here)| *here != WorkloadPhase::NotCheckedYet)
    }

    /// What stands against a reboot for this guest.
    fn why_it_stays_up(&mut self, id: WorkloadId) -> Option<String> {
        let of_cluster = self.reboot_obstacle().map(str::to_owned);
        let bystander = self.fault(id).and_then(|fault| fault.unprotected_guest.as_ref());
        let mut here = self
            .kept_here()
            .filter(|(id, _)| !self.has_sent_guest(*id))
            .filter_map(|(id, _)| self.cluster.workload(id));
        of_cluster
            .or_else(|| bystander.map(|name| format!("that would end the unprotected guest {name}")))
            .or_else(|| {
                Some(format!("no other host can run {}", here.find(|one| !self.has_destination(one))?.name))
            })
    }

    /// Gives away what still works, and then reboots.
    fn evacuate(&mut self, why: String) {
        let works = |(id, here): &(WorkloadId, WorkloadPhase)| {
            *here != UNKILLABLE && self.storage_fault(*id).is_none()
        };
        let working: Vec<_> = self.kept_here().filter(works).collect();
        if working.is_empty() {
            return self.reboot_now(why);
        }
        for (id, _) in working {
            self.evacuate_workload(
                id,
                WorkloadChangeReason::Evacuated { reason: why.clone(), drained: false },
            );
        }
    }

    /// `withheld`: why this host does not reboot.
    fn lost_storages_in_words(&self, withheld: Option<String>) -> Option<String> {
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
        Some(match withheld {
            Some(why) => format!(
                "{all}. Only a reboot of {host} lets another host take over, but {why}. Repair the storage, or run `palisade fence {host}` on another host"
            ),
            None => format!("{all}. Check the storage, and its mount or its paths on {host}"),
        })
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
