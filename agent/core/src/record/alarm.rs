//! Alarms for programs: which alarm it is, and what it is about. Its sentence is for people, and may change.

use std::fmt;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

/// Which alarm: `code` in the journal and in telemetry. A code keeps its name and its meaning.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AlarmCode {
    /// Another machine has an address of a workload that runs on this host.
    AddressContested,
    /// This host has an address of a workload, and the interface has no network.
    AddressUnreachable,
    /// This host has not become a member.
    NotAdmitted,
    /// This host has no connection to the witness's broker.
    WitnessBrokerFailed,
    /// The fence budget is spent.
    FenceBudgetSpent,
    /// Another machine uses a host's name.
    DuplicateHost,
    /// A cold start waits for a silent host.
    ColdStartWaits,
    /// A probe fails on many hosts at once.
    #[serde(rename = "common_cause")]
    CommonCauseFailure,
    /// A host runs with another configuration.
    #[serde(rename = "other_configuration")]
    ConfigurationMismatch,
    /// An operator has disarmed fencing.
    FencingDisarmed,
    /// An operator has drained a host.
    HostDrained,
    /// A workload failed too often on this host.
    WorkloadFailed,
    /// A storage does not work on this host.
    StorageFailed,
    /// A host cannot be fenced.
    FenceFailed,
    /// This host would fence itself, and does not.
    SelfFenceWithheld,
    /// This host still uses the previous configuration: the new one was refused.
    ConfigurationRefused,
    /// The configuration has a setting that has turned out to be unsafe.
    ConfigurationUnsafe,
    /// An operator has confirmed that a host is dead, and the witness has not agreed yet.
    ConfirmationWaits,
    /// A host is heard, and its packets cannot be read: another key, cluster name or version.
    HostNotUnderstood,
    /// An isolation was begun and not ended.
    IsolationUnfinished,
    /// A workload is held back, since its configuration is unsafe.
    WorkloadHeldBack,
    /// A fence device belongs to another machine.
    #[serde(rename = "device_identity")]
    DeviceIdentityMismatch,
    /// A workload was started without the agent.
    #[serde(rename = "started_outside")]
    StartedOutsideAgent,
    /// A host cannot be isolated.
    IsolationFailed,
    /// The journal cannot be written.
    JournalFailed,
    /// Automatic fencing stands still, since the journal cannot be written.
    FencingSuspended,
    /// A link of this host cannot be opened.
    LinkClosed,
    /// A host is silent on some of its links.
    LinkSilent,
    /// A host is in maintenance.
    HostInMaintenance,
    /// This host has no network.
    NetworkLost,
    /// A workload may run on this host and is not installed there.
    WorkloadNotInstalled,
    /// A fence device cannot be reached or used.
    FencePathFailed,
    /// A workload runs on no host that can be reached: none may start it, or a lost host is not proven dead.
    RunsNowhere,
    /// A host stays powered off.
    HostStaysOff,
    /// The system withholds a privilege from the agent: locked memory, priority or protection.
    PrivilegeMissing,
    /// A probe of this host fails.
    ProbeFailed,
    /// A host was fenced too often.
    HostQuarantined,
    /// A fence device reads off although its host is a member.
    DeviceContradicts,
    /// Nothing is recorded for `palisade replay`.
    RecordingFailed,
    /// A host's network cannot be given back.
    NetworkNotRestored,
    /// A host's power cannot be given back.
    PowerNotRestored,
    /// A host's storage cannot be given back.
    StorageNotRestored,
    /// A host was fenced, and has not come back.
    HostNotBack,
    /// Fencing is in shadow mode.
    FencingShadowed,
    /// The witness answers too slowly to count.
    WitnessSlow,
    /// A workload stays on a host that should give it away.
    #[serde(rename = "workload_stays")]
    WorkloadCannotLeave,
    /// A workload cannot be killed.
    WorkloadNotKilled,
    /// Events do not reach central monitoring, or are not kept for it.
    TelemetryFailed,
    /// This host must not be armed.
    HostNotArmed,
    /// A workload runs that is no longer in the configuration.
    WorkloadUnguarded,
    /// Whether a workload runs here cannot be told.
    #[serde(rename = "state_unknown")]
    WorkloadStateUnknown,
    /// This host's firewall does not keep another host out.
    PeerFirewallFailed,
    /// The hardware watchdog is not armed.
    WatchdogFailed,
    /// The witness does not answer.
    WitnessSilent,
    /// A workload runs and does not answer, or cannot be asked.
    CheckFailed,
    /// Each of two hosts has written without the other one, after an operator accepted a loss there.
    #[serde(rename = "copies_diverged")]
    ReplicasDiverged,
    /// The program that keeps a copy needs a person.
    #[serde(rename = "copy_failed")]
    ReplicaFailed,
    /// No second copy of a workload's data has every acknowledged write.
    #[serde(rename = "copy_missing")]
    ReplicaMissing,
    /// The writes of a workload wait for a copy.
    #[serde(rename = "copy_waits")]
    WritesWaitForReplica,
    /// A drill has failed, or a drill of the schedule could not be carried out.
    DrillFailed,
    /// A plan waits for an operator.
    PlanWaits,
    /// A real recovery took longer than the workload's target.
    #[serde(rename = "target_missed")]
    RecoveryTargetMissed,
    /// No host of the other site is reachable.
    SiteLost,
    /// A copy of a workload's data is further behind than the workload's `target.loss` allows.
    #[serde(rename = "copy_behind")]
    ReplicaBehind,
    /// This host lacks something that a guest needs, or the guest's saved definition may be older than its disks.
    GuestCannotStart,
    /// A running guest differs from its XML file.
    GuestDiffers,
    /// The newest state of a guest does not reach its other hosts.
    GuestNotSaved,
    /// A guest is paused.
    GuestPaused,
    /// A guest does not start, because no host has memory left for it.
    GuestWaitsForMemory,
    /// A guest stays on a drained host, because its live migration has failed.
    MigrationFailed,
    /// Workloads with the same `affinity` run on different hosts.
    WorkloadsApart,
    /// This host stops its workloads, because it is about to shut down.
    PowerDown,
    /// This host has taken a workload over without its last writes.
    DataLost,
    /// A workload has run on two hosts at the same time, or the hosts have formed two clusters.
    SplitBrain,
    /// A workload runs outside its `hosts`, or may.
    #[serde(rename = "workload_outside")]
    WorkloadOutsideItsHosts,
    /// A host was lost and has returned again and again.
    LinkFlaps,
    /// An operator has taken a workload over.
    WorkloadUnmanaged,
    /// A workload is unmanaged for longer than planned.
    UnmanagedOverdue,
    /// The hardware watchdog counts as proof, and has not passed its test on this machine.
    WatchdogUntested,
    /// By the forecast, the loss of a host would not be followed by a failover.
    #[serde(rename = "loss_not_covered")]
    HostLossNotCovered,
    /// A part of this host has a fault, or runs out.
    #[serde(rename = "part_faulty")]
    HostPartFaulty,
    /// A part of this host shows that the host is about to fail.
    HostFailing,
    /// This host cannot read a storage with the disks or the states of guests.
    GuestStorageLost,
    /// A workload answers on its own host, but another host that used to reach it no longer does.
    UnreachableFromPeer,
    /// This host cannot read a CD of a guest, which starts with an empty drive here.
    GuestMediumMissing,
    /// One of a later version.
    #[serde(other)]
    Other,
}

/// The names of the codes in snapshots of the engine (recordings since layout 15), in the order of both.
const IN_SNAPSHOTS: [(AlarmCode, &str); 85] = [
    (AlarmCode::AddressContested, "address"),
    (AlarmCode::AddressUnreachable, "address link"),
    (AlarmCode::NotAdmitted, "admission"),
    (AlarmCode::WitnessBrokerFailed, "broker"),
    (AlarmCode::FenceBudgetSpent, "budget"),
    (AlarmCode::DuplicateHost, "clone"),
    (AlarmCode::ColdStartWaits, "cold"),
    (AlarmCode::CommonCauseFailure, "common"),
    (AlarmCode::ConfigurationMismatch, "digest"),
    (AlarmCode::FencingDisarmed, "disarmed"),
    (AlarmCode::HostDrained, "drained"),
    (AlarmCode::WorkloadFailed, "failed"),
    (AlarmCode::StorageFailed, "fails"),
    (AlarmCode::FenceFailed, "fence"),
    (AlarmCode::SelfFenceWithheld, "fences itself"),
    (AlarmCode::ConfigurationRefused, "file"),
    (AlarmCode::ConfigurationUnsafe, "file unsafe"),
    (AlarmCode::ConfirmationWaits, "file waits"),
    (AlarmCode::HostNotUnderstood, "foreign"),
    (AlarmCode::IsolationUnfinished, "half"),
    (AlarmCode::WorkloadHeldBack, "held"),
    (AlarmCode::DeviceIdentityMismatch, "identity"),
    (AlarmCode::StartedOutsideAgent, "intruder"),
    (AlarmCode::IsolationFailed, "isolate"),
    (AlarmCode::JournalFailed, "journal"),
    (AlarmCode::FencingSuspended, "journal fencing"),
    (AlarmCode::LinkClosed, "link"),
    (AlarmCode::LinkSilent, "links"),
    (AlarmCode::HostInMaintenance, "maintenance"),
    (AlarmCode::NetworkLost, "network"),
    (AlarmCode::WorkloadNotInstalled, "not installed"),
    (AlarmCode::FencePathFailed, "path"),
    (AlarmCode::RunsNowhere, "place"),
    (AlarmCode::HostStaysOff, "power"),
    (AlarmCode::PrivilegeMissing, "privilege"),
    (AlarmCode::ProbeFailed, "probe"),
    (AlarmCode::HostQuarantined, "quarantine"),
    (AlarmCode::DeviceContradicts, "reads"),
    (AlarmCode::RecordingFailed, "recording"),
    (AlarmCode::NetworkNotRestored, "restore network"),
    (AlarmCode::PowerNotRestored, "restore power"),
    (AlarmCode::StorageNotRestored, "restore storage"),
    (AlarmCode::HostNotBack, "return"),
    (AlarmCode::FencingShadowed, "shadow"),
    (AlarmCode::WitnessSlow, "slow"),
    (AlarmCode::WorkloadCannotLeave, "stays"),
    (AlarmCode::WorkloadNotKilled, "stop"),
    (AlarmCode::TelemetryFailed, "telemetry"),
    (AlarmCode::HostNotArmed, "unfit"),
    (AlarmCode::WorkloadUnguarded, "unguarded"),
    (AlarmCode::WorkloadStateUnknown, "unknown"),
    (AlarmCode::PeerFirewallFailed, "wall"),
    (AlarmCode::WatchdogFailed, "watchdog"),
    (AlarmCode::WitnessSilent, "witness"),
    (AlarmCode::CheckFailed, "workload check"),
    (AlarmCode::ReplicasDiverged, "workload copies diverged"),
    (AlarmCode::ReplicaFailed, "workload copy failed"),
    (AlarmCode::ReplicaMissing, "workload copy missing"),
    (AlarmCode::WritesWaitForReplica, "workload copy waits"),
    (AlarmCode::DrillFailed, "workload drill"),
    (AlarmCode::PlanWaits, "workload plan"),
    (AlarmCode::RecoveryTargetMissed, "workload target"),
    (AlarmCode::SiteLost, "zone"),
    // The names of later codes begin with `~` and a number, so that they come last.
    (AlarmCode::ReplicaBehind, "~01 copy behind"),
    (AlarmCode::GuestCannotStart, "~02 guest cannot start"),
    (AlarmCode::GuestDiffers, "~03 guest differs"),
    (AlarmCode::GuestNotSaved, "~04 guest not saved"),
    (AlarmCode::GuestPaused, "~05 guest paused"),
    (AlarmCode::GuestWaitsForMemory, "~06 guest memory"),
    (AlarmCode::MigrationFailed, "~07 migration"),
    (AlarmCode::WorkloadsApart, "~08 apart"),
    (AlarmCode::PowerDown, "~09 power down"),
    (AlarmCode::DataLost, "~10 data lost"),
    (AlarmCode::SplitBrain, "~11 split brain"),
    (AlarmCode::WorkloadOutsideItsHosts, "~12 outside"),
    (AlarmCode::LinkFlaps, "~13 link flaps"),
    (AlarmCode::WorkloadUnmanaged, "~14 unmanaged"),
    (AlarmCode::UnmanagedOverdue, "~15 unmanaged overdue"),
    (AlarmCode::WatchdogUntested, "~16 watchdog untested"),
    (AlarmCode::HostLossNotCovered, "~17 loss not covered"),
    (AlarmCode::HostPartFaulty, "~18 part faulty"),
    (AlarmCode::HostFailing, "~19 host failing"),
    (AlarmCode::GuestStorageLost, "~20 guest storage"),
    (AlarmCode::UnreachableFromPeer, "~21 unreachable from peer"),
    (AlarmCode::GuestMediumMissing, "~22 guest medium"),
];

impl AlarmCode {
    /// The alarms of a host about one of its guests.
    pub(crate) const GUEST_ALARMS: [Self; 7] = [
        Self::GuestCannotStart,
        Self::GuestMediumMissing,
        Self::GuestDiffers,
        Self::GuestNotSaved,
        Self::GuestPaused,
        Self::GuestWaitsForMemory,
        Self::MigrationFailed,
    ];

    /// The code in stored keys, such as `LinkClosed`. It follows from the name in JSON, which never changes.
    #[must_use]
    pub fn stored_key(self) -> String {
        let name = fmt::from_fn(|f| self.serialize(f)).to_string();
        let capitalised = |word: &str| {
            let mut letters = word.chars();
            letters
                .next()
                .map(|first| first.to_ascii_uppercase())
                .into_iter()
                .chain(letters)
                .collect::<String>()
        };
        name.split('_').map(capitalised).collect()
    }

    /// As snapshots write it.
    pub(crate) fn to_snapshot<S: Serializer>(code: &Self, serializer: S) -> Result<S::Ok, S::Error> {
        let name = IN_SNAPSHOTS.iter().find(|(known, _)| known == code).map_or("", |(_, name)| name);
        serializer.serialize_str(name)
    }

    /// As snapshots tell it.
    pub(crate) fn of_snapshot<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let name = String::deserialize(deserializer)?;
        let known = IN_SNAPSHOTS.iter().find(|(_, known)| *known == name);
        known
            .map(|(code, _)| *code)
            .ok_or_else(|| de::Error::custom(format!("{name:?} is not a valid alarm")))
    }
}

/// The subject of an alarm, by its configured name. Empty: the whole cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AlarmSubject {
    /// The host: the one that is lost or cut off, the one that a device fences, or the one where a workload, storage or probe fails.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
    /// The workload.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub workload: Option<String>,
    /// The fence device.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub device: Option<String>,
    /// The probe.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub probe: Option<String>,
    /// The storage.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub storage: Option<String>,
    /// The site.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub site: Option<String>,
    /// The note of a plan or a drill.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "note")]
    pub plan_or_drill: Option<String>,
    /// The part of the host, as `palisade health accept` names it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "part")]
    pub host_part: Option<String>,
}

impl AlarmSubject {
    /// Whether it names this host, or the site at which the host stands.
    #[must_use]
    pub fn includes_host(&self, host: &str, site: Option<&str>) -> bool {
        self.host.as_deref() == Some(host) || (site.is_some() && self.site.as_deref() == site)
    }

    /// Whether it is the whole cluster.
    #[must_use]
    pub fn is_whole_cluster(&self) -> bool {
        *self == Self::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Recordings compare decisions in the order of the old names.
    #[test]
    fn codes_and_their_names_in_snapshots_have_one_order() {
        assert!(IN_SNAPSHOTS.is_sorted_by(|one, next| one.0 < next.0 && one.1 < next.1));
        let last = IN_SNAPSHOTS.last().map(|(code, _)| *code);
        assert_eq!(
            (last, IN_SNAPSHOTS.len()),
            (Some(AlarmCode::GuestMediumMissing), AlarmCode::Other as usize)
        );
    }
}
