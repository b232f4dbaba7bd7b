//! The set of active alarms, which tell operators about problems that need their attention.
//!
//! An alarm is identified by its code and its scope, such as a host or a workload. The engine may raise or
//! clear the same alarm in every turn. Only the changes are written to the journal: one record when the alarm
//! begins, and one when it ends.
//!
//! When a whole site is lost, each of its hosts and fence devices would cause alarms of its own. These alarms
//! are *covered* by the alarm about the site: they stay active, but are neither recorded nor shown until the
//! site is back.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use palisade_ladder::DeviceId;
use palisade_proto::mutant::{self, Mutant};
use palisade_proto::{HostId, WorkloadId};
use serde::{Deserialize, Serialize};

use crate::action::EngineAction;
use crate::record::{self, AlarmCode, AlarmSubject, Event};
use crate::status::AlarmStatus;
use palisade_config::{Cluster, ProbeId};

/// The maximum number of active alarms. Further alarms are dropped, unless they are in [`NEVER_DROPPED`].
const MAX_ALARMS: usize = 256;

/// The alarms that the engine itself consults when it makes decisions. Dropping one could let a workload run
/// twice (rule SAFE-1 in `agent/ARCHITECTURE.md`). Their number is bounded by the number of workloads and
/// hosts.
const NEVER_DROPPED: [AlarmCode; 3] =
    [AlarmCode::WorkloadStateUnknown, AlarmCode::HostStaysOff, AlarmCode::HostNotArmed];

/// The alarms about a host or its fence devices that are expected when its site is lost.
const CAUSED_BY_SITE_LOSS: [AlarmCode; 7] = [
    AlarmCode::ColdStartWaits,
    AlarmCode::FenceFailed,
    AlarmCode::FencePathFailed,
    AlarmCode::HostNotBack,
    AlarmCode::HostStaysOff,
    AlarmCode::IsolationFailed,
    AlarmCode::PowerNotRestored,
];

/// The subject of an alarm. The alarm ends if its subject is removed from the configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum AlarmScope {
    Cluster,
    Host(HostId),
    Workload(WorkloadId),
    Probe(ProbeId),
    Device(DeviceId),
    /// The index of a storage in the configuration.
    Storage(usize),
    /// The index of a site in the configuration.
    Site(usize),
}

impl From<HostId> for AlarmScope {
    fn from(host: HostId) -> Self {
        Self::Host(host)
    }
}

impl From<WorkloadId> for AlarmScope {
    fn from(workload: WorkloadId) -> Self {
        Self::Workload(workload)
    }
}

impl From<ProbeId> for AlarmScope {
    fn from(probe: ProbeId) -> Self {
        Self::Probe(probe)
    }
}

impl From<DeviceId> for AlarmScope {
    fn from(device: DeviceId) -> Self {
        Self::Device(device)
    }
}

/// The identity of an alarm.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct AlarmKey {
    scope: AlarmScope,
    #[serde(serialize_with = "AlarmCode::to_snapshot", deserialize_with = "AlarmCode::from_snapshot")]
    code: AlarmCode,
}

impl From<AlarmCode> for AlarmKey {
    fn from(code: AlarmCode) -> Self {
        Self { scope: AlarmScope::Cluster, code }
    }
}

impl<S: Into<AlarmScope>> From<(S, AlarmCode)> for AlarmKey {
    fn from((scope, code): (S, AlarmCode)) -> Self {
        Self { scope: scope.into(), code }
    }
}

/// The active alarms of this host.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct AlarmSet {
    /// The message of each active alarm.
    raised: BTreeMap<AlarmKey, String>,
    /// The active alarms that are hidden by the alarm about a lost site.
    #[serde(default)]
    covered: BTreeSet<AlarmKey>,
    /// The configuration, which provides the names of the alarms' subjects.
    #[serde(skip, default = "Cluster::none")]
    cluster: Arc<Cluster>,
    /// The host that raises the alarms. `None` after deserialization, until [`Self::with_cluster`] is called.
    #[serde(skip)]
    local_host: Option<HostId>,
}

impl AlarmSet {
    pub(crate) fn new(cluster: Arc<Cluster>, local_host: HostId) -> Self {
        Self { raised: BTreeMap::new(), covered: BTreeSet::new(), cluster, local_host: Some(local_host) }
    }

    /// Restores the fields that a snapshot leaves out.
    pub(crate) fn with_cluster(self, cluster: Arc<Cluster>, local_host: HostId) -> Self {
        Self { cluster, local_host: Some(local_host), ..self }
    }

    /// Raises an alarm. If the alarm is already active, its message is replaced and nothing is recorded.
    pub(crate) fn raise(
        &mut self,
        actions: &mut VecDeque<EngineAction>,
        key: impl Into<AlarmKey>,
        message: String,
    ) {
        let key = key.into();
        if let Some(current_message) = self.raised.get_mut(&key) {
            *current_message = message;
            return;
        }
        if self.raised.len() >= MAX_ALARMS && !NEVER_DROPPED.contains(&key.code) {
            return;
        }

        self.raised.insert(key, message.clone());
        if self.should_cover(key) {
            self.covered.insert(key);
            return;
        }

        let alarm = record::Alarm { message, code: Some(key.code), subject: self.subject(key) };
        actions.push_back(EngineAction::Record { ticket: None, event: Box::new(Event::Alarm(alarm)) });
        if key.code == AlarmCode::SiteLost {
            self.cover_earlier_alarms(actions);
        }
    }

    /// Ends an alarm if it is active.
    pub(crate) fn clear(&mut self, actions: &mut VecDeque<EngineAction>, key: impl Into<AlarmKey>) {
        let key = key.into();
        let Some(message) = self.raised.remove(&key) else { return };
        let was_covered = self.covered.remove(&key);
        if was_covered {
            return;
        }

        let cleared = record::AlarmCleared { message, code: Some(key.code), subject: self.subject(key) };
        actions
            .push_back(EngineAction::Record { ticket: None, event: Box::new(Event::AlarmCleared(cleared)) });
        if key.code == AlarmCode::SiteLost {
            self.uncover_alarms(actions);
        }
    }

    /// Raises the alarm if there is a message, and clears it otherwise.
    pub(crate) fn set(
        &mut self,
        actions: &mut VecDeque<EngineAction>,
        key: impl Into<AlarmKey>,
        message: Option<String>,
    ) {
        match message {
            Some(message) => self.raise(actions, key, message),
            None => self.clear(actions, key),
        }
    }

    /// Covers the alarms that were raised before the loss of their site was noticed. The journal shows them
    /// as ended.
    fn cover_earlier_alarms(&mut self, actions: &mut VecDeque<EngineAction>) {
        let earlier_alarms: Vec<(AlarmKey, String)> = self
            .visible()
            .filter(|(key, _)| self.should_cover(**key))
            .map(|(key, message)| (*key, message.clone()))
            .collect();
        for (key, message) in earlier_alarms {
            self.clear(actions, key);
            self.raise(actions, key, message);
        }
    }

    /// Records and shows the covered alarms after their site has returned.
    fn uncover_alarms(&mut self, actions: &mut VecDeque<EngineAction>) {
        for key in std::mem::take(&mut self.covered) {
            let Some(message) = self.raised.remove(&key) else { continue };
            // Tests of fence devices always fail while their site is lost, so that alarm is dropped. The next
            // test raises it again if the device is really broken.
            if key.code != AlarmCode::FencePathFailed {
                self.raise(actions, key, message);
            }
        }
    }

    /// Whether the alarm only repeats that a site is lost (`witness/proto/PROTOCOL.md`, "Sites", rule 8).
    fn should_cover(&self, key: AlarmKey) -> bool {
        let host = match key.scope {
            AlarmScope::Host(host) => Some(host),
            AlarmScope::Device(DeviceId(index)) => {
                self.cluster.devices.get(usize::from(index)).map(|device| device.target_host)
            }
            AlarmScope::Cluster
            | AlarmScope::Workload(_)
            | AlarmScope::Probe(_)
            | AlarmScope::Storage(_)
            | AlarmScope::Site(_) => None,
        };
        CAUSED_BY_SITE_LOSS.contains(&key.code)
            && host.is_some_and(|host| self.is_site_lost(host))
            && !mutant::is_active(Mutant::RaiseAlarmPerHostOfLostSite)
    }

    /// Whether an alarm reports the site of `host` as lost.
    pub(crate) fn is_site_lost(&self, host: HostId) -> bool {
        let site_index = self.cluster.sites.iter().position(|site| site.contains(host));
        site_index.is_some_and(|index| self.is_active((AlarmScope::Site(index), AlarmCode::SiteLost)))
    }

    /// Returns the configured names of the things that an alarm is about. If the problem exists only on this
    /// host, the result includes this host's name.
    fn subject(&self, AlarmKey { scope, code }: AlarmKey) -> AlarmSubject {
        let host_name = |id: HostId| self.cluster.host(id).map(|host| host.name.clone());
        let local_host_name = || self.local_host.and_then(host_name);

        let mut subject = AlarmSubject::default();
        match scope {
            AlarmScope::Cluster => {
                let is_about_local_host = matches!(
                    code,
                    AlarmCode::NotAdmitted
                        | AlarmCode::SelfFenceWithheld
                        | AlarmCode::JournalFailed
                        | AlarmCode::HostNotArmed
                        | AlarmCode::PowerDown
                        | AlarmCode::GuestStorageLost
                        | AlarmCode::WatchdogFailed
                );
                if is_about_local_host {
                    subject.host = local_host_name();
                }
            }
            AlarmScope::Host(host) => subject.host = host_name(host),
            AlarmScope::Workload(id) => {
                subject.workload = self.cluster.workload(id).map(|workload| workload.name.clone());
                if code != AlarmCode::RunsNowhere {
                    subject.host = local_host_name();
                }
            }
            AlarmScope::Probe(id) => {
                subject.probe = self.cluster.probe(id).map(|probe| probe.name.clone());
                if code != AlarmCode::CommonCauseFailure {
                    subject.host = local_host_name();
                }
            }
            AlarmScope::Device(DeviceId(index)) => {
                if let Some(device) = self.cluster.devices.get(usize::from(index)) {
                    subject.device = Some(device.name.clone());
                    subject.host = host_name(device.target_host);
                }
            }
            AlarmScope::Storage(index) => {
                subject.storage = self.cluster.storages.get(index).map(|storage| storage.name.clone());
                subject.host = local_host_name();
            }
            AlarmScope::Site(index) => {
                subject.site = self.cluster.sites.get(index).map(|site| site.name.clone());
            }
        }
        subject
    }

    /// Switches to a new configuration, and clears the alarms whose subjects it has removed or replaced.
    pub(crate) fn reconfigure(&mut self, actions: &mut VecDeque<EngineAction>, new: &Arc<Cluster>) {
        let obsolete_keys: Vec<AlarmKey> = self
            .raised
            .keys()
            .copied()
            .filter(|key| is_scope_obsolete(key.scope, &self.cluster, new))
            .collect();
        // The records of these alarms need the names from the old configuration.
        for key in obsolete_keys {
            self.clear(actions, key);
        }
        self.cluster = Arc::clone(new);
    }

    pub(crate) fn is_active(&self, key: impl Into<AlarmKey>) -> bool {
        self.raised.contains_key(&key.into())
    }

    /// Returns the message of the alarm if it is active.
    pub(crate) fn message_of(&self, key: impl Into<AlarmKey>) -> Option<&String> {
        self.raised.get(&key.into())
    }

    pub(crate) fn has_any(&self) -> bool {
        !self.raised.is_empty()
    }

    /// Returns the messages of the visible alarms, and their machine-readable forms in the same order.
    pub(crate) fn messages_and_statuses(&self) -> (Vec<String>, Vec<AlarmStatus>) {
        self.visible()
            .map(|(key, message)| {
                // The engine cannot know the age of an alarm, because it raises all alarms anew after a
                // restart of the agent.
                let status = AlarmStatus { code: key.code, subject: self.subject(*key), active_for_ms: None };
                (message.clone(), status)
            })
            .unzip()
    }

    /// Returns the active alarms that are not covered.
    fn visible(&self) -> impl Iterator<Item = (&AlarmKey, &String)> {
        self.raised.iter().filter(|(key, _)| !self.covered.contains(key))
    }

    /// Whether there is a visible alarm other than those that every host raises.
    pub(crate) fn has_host_specific_alarm(&self) -> bool {
        let cluster_wide_codes = [
            AlarmCode::FencingDisarmed,
            AlarmCode::FencingShadowed,
            AlarmCode::HostDrained,
            AlarmCode::HostInMaintenance,
            AlarmCode::SiteLost,
            AlarmCode::UnmanagedOverdue,
            AlarmCode::WorkloadUnmanaged,
        ];
        self.visible().any(|(key, _)| !cluster_wide_codes.contains(&key.code))
    }
}

/// Whether the alarms with this scope no longer apply after the configuration has changed from `old` to
/// `new`.
///
/// Sites, devices and storages are identified by their indices, which shift when an entry is removed. The
/// alarms about a shifted entry are cleared too. If the problem persists, the next check raises them again
/// under the new index.
fn is_scope_obsolete(scope: AlarmScope, old: &Cluster, new: &Cluster) -> bool {
    match scope {
        AlarmScope::Cluster => false,
        AlarmScope::Host(host) => old.host(host).is_some() && new.host(host).is_none(),
        // An alarm may report that a workload is missing from the configuration. That alarm ends when the
        // workload is added again.
        AlarmScope::Workload(id) => old.workload(id).is_some() != new.workload(id).is_some(),
        AlarmScope::Probe(id) => old.probe(id).is_some() && new.probe(id).is_none(),
        AlarmScope::Device(DeviceId(index)) => {
            let name_in =
                |cluster: &Cluster| cluster.devices.get(usize::from(index)).map(|device| device.name.clone());
            name_in(old) != name_in(new)
        }
        AlarmScope::Storage(index) => old.storages.get(index) != new.storages.get(index),
        AlarmScope::Site(index) => {
            let name_in = |cluster: &Cluster| cluster.sites.get(index).map(|site| site.name.clone());
            name_in(old) != name_in(new)
        }
    }
}
