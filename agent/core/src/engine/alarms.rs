//! Alarms are for people. Each is recorded once when it begins, and once when it ends.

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

/// The most alarms at once: two of each kind for each host. Further ones are dropped; those that stand say enough. SAFE-1: the
/// alarms by which the engine decides are never dropped. There are at most two of them for each workload, and one for each host.
const MAX_ALARMS: usize = 256;

/// The alarms about a host, or about its fence devices, that the loss of its site causes.
const FOLLOW_A_LOST_SITE: [AlarmCode; 7] = [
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
    /// By its place in the configuration.
    Storage(usize),
    /// By its place in the configuration.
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

/// Which alarm, and about what.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct AlarmKey(
    AlarmScope,
    #[serde(serialize_with = "AlarmCode::to_snapshot", deserialize_with = "AlarmCode::of_snapshot")]
    AlarmCode,
);

impl From<AlarmCode> for AlarmKey {
    fn from(code: AlarmCode) -> Self {
        Self(AlarmScope::Cluster, code)
    }
}

impl<A: Into<AlarmScope>> From<(A, AlarmCode)> for AlarmKey {
    fn from((about, code): (A, AlarmCode)) -> Self {
        Self(about.into(), code)
    }
}

/// The alarms that stand.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct AlarmSet {
    raised: BTreeMap<AlarmKey, String>,
    /// Those of them that are neither recorded nor shown, because the alarm about their site says enough.
    #[serde(default)]
    covered: BTreeSet<AlarmKey>,
    /// The names of what they are about.
    #[serde(skip, default = "Cluster::none")]
    cluster: Arc<Cluster>,
    #[serde(skip)]
    me: Option<HostId>,
}

impl AlarmSet {
    /// None yet. `me` is the host that raises them.
    pub(crate) fn new(cluster: Arc<Cluster>, me: HostId) -> Self {
        Self { raised: BTreeMap::new(), covered: BTreeSet::new(), cluster, me: Some(me) }
    }

    /// Those of a snapshot, which has no names.
    pub(crate) fn with_cluster(self, cluster: Arc<Cluster>, me: HostId) -> Self {
        Self { cluster, me: Some(me), ..self }
    }

    /// Raises an alarm; other words under the same key replace the old ones without another record.
    pub(crate) fn raise(
        &mut self,
        actions: &mut VecDeque<EngineAction>,
        key: impl Into<AlarmKey>,
        what: String,
    ) {
        let key = key.into();
        let full = self.raised.len() >= MAX_ALARMS
            && !matches!(
                key.1,
                AlarmCode::WorkloadStateUnknown | AlarmCode::HostStaysOff | AlarmCode::HostNotArmed
            );
        match self.raised.get_mut(&key) {
            Some(raised) => *raised = what,
            None if full => {}
            None => {
                self.raised.insert(key, what.clone());
                if self.is_covered(key) {
                    self.covered.insert(key);
                    return;
                }
                let (code, about) = (Some(key.1), self.subject(key));
                let event = Box::new(Event::Alarm(record::Alarm { message: what, code, subject: about }));
                actions.push_back(EngineAction::Record { ticket: None, event });
                if key.1 == AlarmCode::SiteLost {
                    self.cover_earlier(actions);
                }
            }
        }
    }

    /// Alarms about the hosts of a site may be earlier than the one about the site. For the journal, they end.
    fn cover_earlier(&mut self, actions: &mut VecDeque<EngineAction>) {
        let earlier = self.shown().filter(|(key, _)| self.is_covered(**key));
        for (key, what) in earlier.map(|(key, what)| (*key, what.clone())).collect::<Vec<_>>() {
            self.clear(actions, key);
            self.raise(actions, key, what);
        }
    }

    /// PROTOCOL, "Sites", rule 8: whether this alarm only repeats that a site is lost.
    fn is_covered(&self, AlarmKey(about, code): AlarmKey) -> bool {
        let host = match about {
            AlarmScope::Host(host) => Some(host),
            AlarmScope::Device(DeviceId(at)) => {
                self.cluster.devices.get(usize::from(at)).map(|device| device.target_host)
            }
            AlarmScope::Cluster
            | AlarmScope::Workload(_)
            | AlarmScope::Probe(_)
            | AlarmScope::Storage(_)
            | AlarmScope::Site(_) => None,
        };
        FOLLOW_A_LOST_SITE.contains(&code)
            && host.is_some_and(|host| self.is_site_lost(host))
            && !mutant::is_active(Mutant::SiteAlarmsEach)
    }

    /// Whether the alarm about the site of this host stands.
    pub(crate) fn is_site_lost(&self, host: HostId) -> bool {
        let at = self.cluster.sites.iter().position(|site| site.contains(host));
        at.is_some_and(|at| self.is_active((AlarmScope::Site(at), AlarmCode::SiteLost)))
    }

    /// A site is back. A fence path that failed meanwhile counts only if it fails again.
    fn uncover(&mut self, actions: &mut VecDeque<EngineAction>) {
        for key in std::mem::take(&mut self.covered) {
            if let Some(what) = self.raised.remove(&key).filter(|_| key.1 != AlarmCode::FencePathFailed) {
                self.raise(actions, key, what);
            }
        }
    }

    pub(crate) fn clear(&mut self, actions: &mut VecDeque<EngineAction>, key: impl Into<AlarmKey>) {
        let key = key.into();
        if let Some(what) = self.raised.remove(&key).filter(|_| !self.covered.remove(&key)) {
            let (code, about) = (Some(key.1), self.subject(key));
            let event =
                Box::new(Event::AlarmCleared(record::AlarmCleared { message: what, code, subject: about }));
            actions.push_back(EngineAction::Record { ticket: None, event });
            if key.1 == AlarmCode::SiteLost {
                self.uncover(actions);
            }
        }
    }

    fn subject(&self, AlarmKey(about, code): AlarmKey) -> AlarmSubject {
        let name = |id: HostId| self.cluster.host(id).map(|host| host.name.clone());
        let here = || self.me.and_then(name);
        let nothing = AlarmSubject::default();
        match about {
            AlarmScope::Cluster => {
                let own = matches!(
                    code,
                    AlarmCode::NotAdmitted
                        | AlarmCode::SelfFenceWithheld
                        | AlarmCode::JournalFailed
                        | AlarmCode::HostNotArmed
                        | AlarmCode::PowerDown
                        | AlarmCode::GuestStorageLost
                        | AlarmCode::WatchdogFailed
                );
                AlarmSubject { host: here().filter(|_| own), ..nothing }
            }
            AlarmScope::Host(host) => AlarmSubject { host: name(host), ..nothing },
            AlarmScope::Workload(id) => {
                let workload = self.cluster.workload(id).map(|workload| workload.name.clone());
                AlarmSubject { host: here().filter(|_| code != AlarmCode::RunsNowhere), workload, ..nothing }
            }
            AlarmScope::Probe(id) => {
                let probe = self.cluster.probe(id).map(|probe| probe.name.clone());
                AlarmSubject {
                    host: here().filter(|_| code != AlarmCode::CommonCauseFailure),
                    probe,
                    ..nothing
                }
            }
            AlarmScope::Device(DeviceId(at)) => {
                let device = self.cluster.devices.get(usize::from(at));
                let host = device.and_then(|device| name(device.target_host));
                AlarmSubject { host, device: device.map(|device| device.name.clone()), ..nothing }
            }
            AlarmScope::Storage(at) => {
                let storage = self.cluster.storages.get(at).map(|storage| storage.name.clone());
                AlarmSubject { host: here(), storage, ..nothing }
            }
            AlarmScope::Site(at) => {
                AlarmSubject { site: self.cluster.sites.get(at).map(|site| site.name.clone()), ..nothing }
            }
        }
    }

    /// Raises or clears.
    pub(crate) fn set(
        &mut self,
        actions: &mut VecDeque<EngineAction>,
        key: impl Into<AlarmKey>,
        what: Option<String>,
    ) {
        match what {
            Some(what) => self.raise(actions, key, what),
            None => self.clear(actions, key),
        }
    }

    /// Takes another configuration: clears those about what the old one had and `new` has not.
    pub(crate) fn reconfigure(&mut self, actions: &mut VecDeque<EngineAction>, new: &Arc<Cluster>) {
        let old = Arc::clone(&self.cluster);
        let gone = |about: AlarmScope| match about {
            AlarmScope::Cluster => false,
            AlarmScope::Site(at) => {
                let name = |cluster: &Cluster| cluster.sites.get(at).map(|site| site.name.clone());
                name(&old) != name(new)
            }
            AlarmScope::Host(host) => old.host(host).is_some() && new.host(host).is_none(),
            // One that was missing from the configuration, and is back in it, is guarded again.
            AlarmScope::Workload(id) => old.workload(id).is_some() != new.workload(id).is_some(),
            AlarmScope::Probe(id) => old.probe(id).is_some() && new.probe(id).is_none(),
            // Places shift when one is removed: what is wrong with one that moved is found again by its next look.
            AlarmScope::Device(DeviceId(at)) => {
                let name = |cluster: &Cluster| {
                    cluster.devices.get(usize::from(at)).map(|device| device.name.clone())
                };
                name(&old) != name(new)
            }
            AlarmScope::Storage(at) => old.storages.get(at) != new.storages.get(at),
        };
        let keys: Vec<AlarmKey> =
            self.raised.keys().filter(|AlarmKey(about, _)| gone(*about)).copied().collect();
        keys.into_iter().for_each(|key| self.clear(actions, key));
        self.cluster = Arc::clone(new);
    }

    pub(crate) fn is_active(&self, key: impl Into<AlarmKey>) -> bool {
        self.raised.contains_key(&key.into())
    }

    /// The sentence of an alarm that stands.
    pub(crate) fn message_of(&self, key: impl Into<AlarmKey>) -> Option<&String> {
        self.raised.get(&key.into())
    }

    pub(crate) fn has_any(&self) -> bool {
        !self.raised.is_empty()
    }

    /// All that stand, in words and for programs.
    pub(crate) fn messages_and_statuses(&self) -> (Vec<String>, Vec<AlarmStatus>) {
        let told = |(key, what): (&AlarmKey, &String)| {
            // Since when it has stood is not the engine's to say: an agent that starts again raises it anew.
            (what.clone(), AlarmStatus { code: key.1, subject: self.subject(*key), active_for_ms: None })
        };
        self.shown().map(told).unzip()
    }

    fn shown(&self) -> impl Iterator<Item = (&AlarmKey, &String)> {
        self.raised.iter().filter(|(key, _)| !self.covered.contains(key))
    }

    /// Whether one stands that the other hosts do not have as well.
    pub(crate) fn has_host_specific_alarm(&self) -> bool {
        let shared = [
            AlarmCode::FencingDisarmed,
            AlarmCode::FencingShadowed,
            AlarmCode::HostDrained,
            AlarmCode::HostInMaintenance,
            AlarmCode::SiteLost,
            AlarmCode::UnmanagedOverdue,
            AlarmCode::WorkloadUnmanaged,
        ];
        self.shown().any(|(AlarmKey(_, code), _)| !shared.contains(code))
    }
}
