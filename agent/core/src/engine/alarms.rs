//! Alarms are for people. Each is recorded once when it begins, and once when it ends.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use palisade_ladder::DeviceId;
use palisade_proto::mutant::{self, Mutant};
use palisade_proto::{HostId, WorkloadId};
use serde::{Deserialize, Serialize};

use crate::action::Action;
use crate::config::{Cluster, ProbeId};
use crate::record::{self, AlarmCode, Event, Subject};
use crate::status::AlarmStatus;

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
pub(crate) enum About {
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

impl From<HostId> for About {
    fn from(host: HostId) -> Self {
        Self::Host(host)
    }
}

impl From<WorkloadId> for About {
    fn from(workload: WorkloadId) -> Self {
        Self::Workload(workload)
    }
}

impl From<ProbeId> for About {
    fn from(probe: ProbeId) -> Self {
        Self::Probe(probe)
    }
}

impl From<DeviceId> for About {
    fn from(device: DeviceId) -> Self {
        Self::Device(device)
    }
}

/// Which alarm, and about what.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Key(
    About,
    #[serde(serialize_with = "AlarmCode::to_snapshot", deserialize_with = "AlarmCode::of_snapshot")]
    AlarmCode,
);

impl From<AlarmCode> for Key {
    fn from(code: AlarmCode) -> Self {
        Self(About::Cluster, code)
    }
}

impl<A: Into<About>> From<(A, AlarmCode)> for Key {
    fn from((about, code): (A, AlarmCode)) -> Self {
        Self(about.into(), code)
    }
}

/// The alarms that stand.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Alarms {
    raised: BTreeMap<Key, String>,
    /// Those of them that are neither recorded nor shown, because the alarm about their site says enough.
    #[serde(default)]
    covered: BTreeSet<Key>,
    /// The names of what they are about.
    #[serde(skip, default = "Cluster::none")]
    cluster: Arc<Cluster>,
    #[serde(skip)]
    me: Option<HostId>,
}

impl Alarms {
    /// None yet. `me` is the host that raises them.
    pub(crate) fn new(cluster: Arc<Cluster>, me: HostId) -> Self {
        Self { raised: BTreeMap::new(), covered: BTreeSet::new(), cluster, me: Some(me) }
    }

    /// Those of a snapshot, which has no names.
    pub(crate) fn configured(self, cluster: Arc<Cluster>, me: HostId) -> Self {
        Self { cluster, me: Some(me), ..self }
    }

    /// Raises an alarm; other words under the same key replace the old ones without another record.
    pub(crate) fn raise_for(&mut self, actions: &mut VecDeque<Action>, key: impl Into<Key>, what: String) {
        let key = key.into();
        let full = self.raised.len() >= MAX_ALARMS
            && !matches!(key.1, AlarmCode::StateUnknown | AlarmCode::HostStaysOff | AlarmCode::HostNotArmed);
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
                let event = Box::new(Event::Alarm(record::Alarm { what, code, about }));
                actions.push_back(Action::Record { ticket: None, event });
                if key.1 == AlarmCode::SiteLost {
                    self.cover_earlier(actions);
                }
            }
        }
    }

    /// Alarms about the hosts of a site may be earlier than the one about the site. For the journal, they end.
    fn cover_earlier(&mut self, actions: &mut VecDeque<Action>) {
        let earlier = self.shown().filter(|(key, _)| self.is_covered(**key));
        for (key, what) in earlier.map(|(key, what)| (*key, what.clone())).collect::<Vec<_>>() {
            self.clear(actions, key);
            self.raise_for(actions, key, what);
        }
    }

    /// PROTOCOL, "Sites", rule 8: whether this alarm only repeats that a site is lost.
    fn is_covered(&self, Key(about, code): Key) -> bool {
        let host = match about {
            About::Host(host) => Some(host),
            About::Device(DeviceId(at)) => {
                self.cluster.devices.get(usize::from(at)).map(|device| device.target_host)
            }
            About::Cluster | About::Workload(_) | About::Probe(_) | About::Storage(_) | About::Site(_) => {
                None
            }
        };
        FOLLOW_A_LOST_SITE.contains(&code)
            && host.is_some_and(|host| self.is_site_lost(host))
            && !mutant::is_active(Mutant::SiteAlarmsEach)
    }

    /// Whether the alarm about the site of this host stands.
    pub(crate) fn is_site_lost(&self, host: HostId) -> bool {
        let at = self.cluster.sites.iter().position(|site| site.contains(host));
        at.is_some_and(|at| self.stands((About::Site(at), AlarmCode::SiteLost)))
    }

    /// A site is back. A fence path that failed meanwhile counts only if it fails again.
    fn uncover(&mut self, actions: &mut VecDeque<Action>) {
        for key in std::mem::take(&mut self.covered) {
            if let Some(what) = self.raised.remove(&key).filter(|_| key.1 != AlarmCode::FencePathFailed) {
                self.raise_for(actions, key, what);
            }
        }
    }

    pub(crate) fn clear(&mut self, actions: &mut VecDeque<Action>, key: impl Into<Key>) {
        let key = key.into();
        if let Some(what) = self.raised.remove(&key).filter(|_| !self.covered.remove(&key)) {
            let (code, about) = (Some(key.1), self.subject(key));
            let event = Box::new(Event::AlarmCleared(record::AlarmCleared { what, code, about }));
            actions.push_back(Action::Record { ticket: None, event });
            if key.1 == AlarmCode::SiteLost {
                self.uncover(actions);
            }
        }
    }

    fn subject(&self, Key(about, code): Key) -> Subject {
        let name = |id: HostId| self.cluster.host(id).map(|host| host.name.clone());
        let here = || self.me.and_then(name);
        let nothing = Subject::default();
        match about {
            About::Cluster => {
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
                Subject { host: here().filter(|_| own), ..nothing }
            }
            About::Host(host) => Subject { host: name(host), ..nothing },
            About::Workload(id) => {
                let workload = self.cluster.workload(id).map(|workload| workload.name.clone());
                Subject { host: here().filter(|_| code != AlarmCode::RunsNowhere), workload, ..nothing }
            }
            About::Probe(id) => {
                let probe = self.cluster.probe(id).map(|probe| probe.name.clone());
                Subject { host: here().filter(|_| code != AlarmCode::CommonCause), probe, ..nothing }
            }
            About::Device(DeviceId(at)) => {
                let device = self.cluster.devices.get(usize::from(at));
                let host = device.and_then(|device| name(device.target_host));
                Subject { host, device: device.map(|device| device.name.clone()), ..nothing }
            }
            About::Storage(at) => {
                let storage = self.cluster.storages.get(at).map(|storage| storage.name.clone());
                Subject { host: here(), storage, ..nothing }
            }
            About::Site(at) => {
                Subject { site: self.cluster.sites.get(at).map(|site| site.name.clone()), ..nothing }
            }
        }
    }

    /// Raises or clears.
    pub(crate) fn set(&mut self, actions: &mut VecDeque<Action>, key: impl Into<Key>, what: Option<String>) {
        match what {
            Some(what) => self.raise_for(actions, key, what),
            None => self.clear(actions, key),
        }
    }

    /// Takes another configuration: clears those about what the old one had and `new` has not.
    pub(crate) fn reconfigure(&mut self, actions: &mut VecDeque<Action>, new: &Arc<Cluster>) {
        let old = Arc::clone(&self.cluster);
        let gone = |about: About| match about {
            About::Cluster => false,
            About::Site(at) => {
                let name = |cluster: &Cluster| cluster.sites.get(at).map(|site| site.name.clone());
                name(&old) != name(new)
            }
            About::Host(host) => old.host(host).is_some() && new.host(host).is_none(),
            // One that was missing from the configuration, and is back in it, is guarded again.
            About::Workload(id) => old.workload(id).is_some() != new.workload(id).is_some(),
            About::Probe(id) => old.probe(id).is_some() && new.probe(id).is_none(),
            // Places shift when one is removed: what is wrong with one that moved is found again by its next look.
            About::Device(DeviceId(at)) => {
                let name = |cluster: &Cluster| {
                    cluster.devices.get(usize::from(at)).map(|device| device.name.clone())
                };
                name(&old) != name(new)
            }
            About::Storage(at) => old.storages.get(at) != new.storages.get(at),
        };
        let keys: Vec<Key> = self.raised.keys().filter(|Key(about, _)| gone(*about)).copied().collect();
        keys.into_iter().for_each(|key| self.clear(actions, key));
        self.cluster = Arc::clone(new);
    }

    pub(crate) fn stands(&self, key: impl Into<Key>) -> bool {
        self.raised.contains_key(&key.into())
    }

    /// The sentence of an alarm that stands.
    pub(crate) fn text(&self, key: impl Into<Key>) -> Option<&String> {
        self.raised.get(&key.into())
    }

    pub(crate) fn any(&self) -> bool {
        !self.raised.is_empty()
    }

    /// All that stand, in words and for programs.
    pub(crate) fn all(&self) -> (Vec<String>, Vec<AlarmStatus>) {
        let told = |(key, what): (&Key, &String)| {
            // Since when it has stood is not the engine's to say: an agent that starts again raises it anew.
            (what.clone(), AlarmStatus { code: key.1, about: self.subject(*key), for_ms: None })
        };
        self.shown().map(told).unzip()
    }

    fn shown(&self) -> impl Iterator<Item = (&Key, &String)> {
        self.raised.iter().filter(|(key, _)| !self.covered.contains(key))
    }

    /// Whether one stands that the other hosts do not have as well.
    pub(crate) fn any_of_own(&self) -> bool {
        let shared = [
            AlarmCode::FencingDisarmed,
            AlarmCode::FencingShadowed,
            AlarmCode::HostDrained,
            AlarmCode::HostInMaintenance,
            AlarmCode::SiteLost,
            AlarmCode::UnmanagedOverdue,
            AlarmCode::WorkloadUnmanaged,
        ];
        self.shown().any(|(Key(_, code), _)| !shared.contains(code))
    }
}
