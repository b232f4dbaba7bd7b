//! Machine-readable identifiers for alarms.
//!
//! An alarm's message is meant for operators, and may be reworded in any release. Programs identify an alarm
//! by its [`AlarmCode`] and its [`AlarmSubject`]. `agent/manual/reference/alarms.md` explains each alarm.
//!
//! A *workload* is a service or virtual machine that runs on one host at a time. A *guest* is a virtual
//! machine. The *witness* is a tie-breaker on a third machine, which the hosts reach through an MQTT broker.

use std::fmt;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

/// The kind of an alarm, which appears as `code` in the audit log and in telemetry. A code never changes its
/// serialised name or its meaning.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AlarmCode {
    /// Another machine is using the virtual IP of a workload that runs on this host.
    AddressContested,
    /// The interface that holds a workload's virtual IP has no network connection.
    AddressUnreachable,
    /// This host has not been able to join the cluster.
    NotAdmitted,
    /// This host has no connection to the witness's broker.
    WitnessBrokerFailed,
    /// The limit on the number of fences within a period has been reached.
    FenceBudgetSpent,
    /// A second machine claims to be one of the configured hosts.
    DuplicateHost,
    /// The cluster cannot be formed, because a host is unreachable and not confirmed off.
    ColdStartWaits,
    /// A health probe fails on many hosts at once, which suggests a shared cause.
    #[serde(rename = "common_cause")]
    CommonCauseFailure,
    /// Another host has a different configuration.
    #[serde(rename = "other_configuration")]
    ConfigurationMismatch,
    /// An operator has suspended automatic fencing.
    FencingDisarmed,
    /// An operator has drained a host, so that it runs no workloads.
    HostDrained,
    /// A workload has failed too often on this host.
    WorkloadFailed,
    /// A configured storage has failed on this host.
    StorageFailed,
    /// A host cannot be fenced.
    FenceFailed,
    /// A failed probe requires this host to reboot, but the agent postpones the reboot, for example because
    /// the other hosts would lose their quorum.
    SelfFenceWithheld,
    /// The new configuration was rejected, so this host is still using the previous one.
    ConfigurationRefused,
    /// The configuration has a setting that an earlier release accepted, but that is now known to be unsafe.
    ConfigurationUnsafe,
    /// An operator has confirmed that a host is dead, but the confirmation has not taken effect yet, for
    /// example because it needs the witness's agreement.
    ConfirmationWaits,
    /// A host's packets cannot be decoded, because it uses a different key, cluster name or protocol version.
    HostNotUnderstood,
    /// Cutting a host off from its storage or network was cancelled halfway.
    IsolationUnfinished,
    /// A workload is not started, because its configuration is unsafe.
    WorkloadHeldBack,
    /// A fence device controls a different machine than the configured one.
    #[serde(rename = "device_identity")]
    DeviceIdentityMismatch,
    /// A workload was started without the agent.
    #[serde(rename = "started_outside")]
    StartedOutsideAgent,
    /// A host cannot be cut off from its storage or network.
    IsolationFailed,
    /// The audit log cannot be written.
    JournalFailed,
    /// Automatic fencing is suspended, because the audit log cannot be written.
    FencingSuspended,
    /// This host cannot open one of its network links for heartbeats.
    LinkClosed,
    /// A host's heartbeats are missing on some of the network links.
    LinkSilent,
    /// A host is in maintenance.
    HostInMaintenance,
    /// This host has no network connection.
    NetworkLost,
    /// A workload is configured for this host, but is not installed on it.
    WorkloadNotInstalled,
    /// A fence device cannot be reached or used.
    FencePathFailed,
    /// A workload is not running on any reachable host. Either no host can start it, or an unreachable host
    /// has not been proven dead yet.
    RunsNowhere,
    /// A fenced host could not be powered on again.
    HostStaysOff,
    /// The agent lacks a privilege that it needs, such as locking its memory or real-time priority.
    PrivilegeMissing,
    /// A health probe on this host has failed.
    ProbeFailed,
    /// A host has been fenced too often, and stays off until an operator lets it return.
    HostQuarantined,
    /// A fence device reports `off`, although its host is a running member.
    DeviceContradicts,
    /// The engine's inputs cannot be recorded for `palisade replay`.
    RecordingFailed,
    /// A fenced host's network access cannot be restored.
    NetworkNotRestored,
    /// A fenced host's power cannot be restored.
    PowerNotRestored,
    /// A fenced host's storage access cannot be restored.
    StorageNotRestored,
    /// A fenced host has not rejoined the cluster.
    HostNotBack,
    /// Fencing is in shadow mode, in which decisions are recorded but no device is switched.
    FencingShadowed,
    /// The witness answers too slowly for its vote to count.
    WitnessSlow,
    /// A workload should move off a host, but remains there.
    #[serde(rename = "workload_stays")]
    WorkloadCannotLeave,
    /// A workload cannot be killed.
    WorkloadNotKilled,
    /// Events cannot be delivered to central monitoring, or cannot be stored for later delivery.
    TelemetryFailed,
    /// This host refuses to run a workload, because the workload could start here without the agent.
    HostNotArmed,
    /// A workload is still running, although it has been removed from the configuration.
    WorkloadUnguarded,
    /// The agent cannot determine whether a workload is running on this host.
    #[serde(rename = "state_unknown")]
    WorkloadStateUnknown,
    /// This host's firewall has failed to block a host that must be isolated.
    PeerFirewallFailed,
    /// The hardware watchdog is not armed.
    WatchdogFailed,
    /// The witness does not answer.
    WitnessSilent,
    /// A running workload fails its health check, or the check cannot be run.
    CheckFailed,
    /// Two replicas have each received writes that the other lacks, after an operator accepted a loss of
    /// data.
    #[serde(rename = "copies_diverged")]
    ReplicasDiverged,
    /// A replica has a problem that needs an operator.
    #[serde(rename = "copy_failed")]
    ReplicaFailed,
    /// Fewer than two replicas of a workload's data have every acknowledged write.
    #[serde(rename = "copy_missing")]
    ReplicaMissing,
    /// A workload's writes are blocked until a replica responds.
    #[serde(rename = "copy_waits")]
    WritesWaitForReplica,
    /// A failover drill has failed, or a scheduled drill could not be run.
    DrillFailed,
    /// A plan (an automated runbook) is waiting for an operator.
    PlanWaits,
    /// Recovering from a real failure took longer than the workload's configured target.
    #[serde(rename = "target_missed")]
    RecoveryTargetMissed,
    /// No host of the other site is reachable.
    SiteLost,
    /// A replica is further behind than the workload's `target.loss` allows.
    #[serde(rename = "copy_behind")]
    ReplicaBehind,
    /// This host lacks something that a guest needs, or the guest's saved definition may be older than its disks.
    GuestCannotStart,
    /// A running guest differs from its XML file.
    GuestDiffers,
    /// The latest saved state of a guest is not available to the other hosts.
    GuestNotSaved,
    /// A guest is paused.
    GuestPaused,
    /// A guest cannot start, because no host has enough free memory.
    GuestWaitsForMemory,
    /// A guest stays on a drained host, because its live migration has failed.
    MigrationFailed,
    /// Workloads with the same `affinity` run on different hosts.
    WorkloadsApart,
    /// This host is stopping its workloads, because it is about to shut down.
    PowerDown,
    /// This host has taken over a workload whose latest writes it lacks.
    DataLost,
    /// A workload has run on two hosts at the same time, or the hosts have formed two clusters.
    SplitBrain,
    /// A workload is running, or may be running, on a host that is not in its `hosts` setting.
    #[serde(rename = "workload_outside")]
    WorkloadOutsideItsHosts,
    /// A host has repeatedly become unreachable and returned.
    LinkFlaps,
    /// An operator has taken a workload out of Palisade's control.
    WorkloadUnmanaged,
    /// A workload has been unmanaged for longer than planned.
    UnmanagedOverdue,
    /// Fencing relies on the hardware watchdog, which has not passed its test on this machine.
    WatchdogUntested,
    /// Failover is predicted to fail if a particular host were lost.
    #[serde(rename = "loss_not_covered")]
    HostLossNotCovered,
    /// A component of this host is faulty, or is running out of capacity.
    #[serde(rename = "part_faulty")]
    HostPartFaulty,
    /// A component of this host shows signs that the host is about to fail.
    HostFailing,
    /// This host cannot read storage that holds the disks or saved state of guests.
    GuestStorageLost,
    /// A workload answers on its own host, but another host that used to reach it no longer does.
    UnreachableFromPeer,
    /// This host cannot read a guest's CD image, so the guest would start here with an empty drive.
    GuestMediumMissing,
    /// A code from a later release.
    #[serde(other)]
    Other,
}

/// The name of each code in a snapshot of the agent's state. Such snapshots are stored in the recordings for
/// `palisade replay`.
///
/// The entries must be sorted both by code and by name. The first release processed alarms in the order of
/// these names, and replaying its recordings depends on that order.
const SNAPSHOT_NAMES: [(AlarmCode, &str); 85] = [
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
    // The names of newer codes start with `~` and a number, so that they sort after the existing ones.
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
    /// The alarms that a host raises about one of its own guests.
    pub(crate) const GUEST_ALARMS: [Self; 7] = [
        Self::GuestCannotStart,
        Self::GuestMediumMissing,
        Self::GuestDiffers,
        Self::GuestNotSaved,
        Self::GuestPaused,
        Self::GuestWaitsForMemory,
        Self::MigrationFailed,
    ];

    /// Returns the code in `CamelCase`, such as `LinkClosed`, for use in stored keys. The key is derived from
    /// the serialised name, so it stays the same if a variant is renamed.
    #[must_use]
    pub fn stored_key(self) -> String {
        let snake_case_name = fmt::from_fn(|f| self.serialize(f)).to_string();
        let mut key = String::with_capacity(snake_case_name.len());
        for word in snake_case_name.split('_') {
            let mut letters = word.chars();
            if let Some(first) = letters.next() {
                key.push(first.to_ascii_uppercase());
            }
            key.extend(letters);
        }
        key
    }

    /// Serialises a code as its name in engine snapshots.
    pub(crate) fn to_snapshot<S: Serializer>(code: &Self, serializer: S) -> Result<S::Ok, S::Error> {
        let name =
            SNAPSHOT_NAMES.iter().find(|(candidate, _)| candidate == code).map_or("", |(_, name)| name);
        serializer.serialize_str(name)
    }

    /// Deserialises a code from its name in engine snapshots.
    pub(crate) fn from_snapshot<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let name = String::deserialize(deserializer)?;
        let entry = SNAPSHOT_NAMES.iter().find(|(_, candidate)| *candidate == name);
        entry
            .map(|(code, _)| *code)
            .ok_or_else(|| de::Error::custom(format!("{name:?} is not a valid alarm")))
    }
}

/// The objects that an alarm is about, by their configured names. If no field is set, the alarm is about the
/// whole cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AlarmSubject {
    /// The affected host. For an alarm about a fence device, this is the host that the device controls.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
    /// The affected workload.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub workload: Option<String>,
    /// The affected fence device.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub device: Option<String>,
    /// The affected health probe.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub probe: Option<String>,
    /// The affected storage.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub storage: Option<String>,
    /// The affected site.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub site: Option<String>,
    /// The name under which the affected plan or drill is stored, such as `drill-7`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "note")]
    pub plan_or_drill: Option<String>,
    /// The affected component of the host, identified by the id that is passed to `palisade health accept`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "part")]
    pub host_part: Option<String>,
}

impl AlarmSubject {
    /// Whether the subject is `host`, or is the `site` at which that host is located.
    #[must_use]
    pub fn includes_host(&self, host: &str, site: Option<&str>) -> bool {
        self.host.as_deref() == Some(host) || (site.is_some() && self.site.as_deref() == site)
    }

    /// Whether the alarm is about the whole cluster rather than a particular object.
    #[must_use]
    pub fn is_whole_cluster(&self) -> bool {
        *self == Self::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshot_names_are_sorted_and_cover_every_code() {
        assert!(SNAPSHOT_NAMES.is_sorted_by(|previous, next| previous.0 < next.0 && previous.1 < next.1));
        let last = SNAPSHOT_NAMES.last().map(|(code, _)| *code);
        assert_eq!(
            (last, SNAPSHOT_NAMES.len()),
            (Some(AlarmCode::GuestMediumMissing), AlarmCode::Other as usize)
        );
    }
}
