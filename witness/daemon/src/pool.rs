//! Holds the state of all configured clusters.
//!
//! The state is allocated when the configuration is loaded, and never grows afterwards. Most clusters have
//! few hosts, so there are three size classes, and each cluster gets the smallest one that fits.

use std::fmt;

use palisade_proto::seal::KeyringError;
use palisade_proto::{IncarnationId, Time};

use crate::cluster::{FixedSizeCluster, ServedCluster};
use crate::config::ClusterConfig;

const SMALL_HOSTS: usize = 4;
const MEDIUM_HOSTS: usize = 8;
const LARGE_HOSTS: usize = palisade_proto::MAX_HOSTS;

// The second parameter is the number of incarnations that a cluster can track. A host gets a new incarnation
// whenever it reboots or rejoins, so there is room for 1.5 per host. If more incarnations hold a vote at
// once, further requests are answered with `CapacityExceeded`.
type SmallCluster = FixedSizeCluster<SMALL_HOSTS, 6>;
type MediumCluster = FixedSizeCluster<MEDIUM_HOSTS, 12>;
type LargeCluster = FixedSizeCluster<LARGE_HOSTS, 48>;

/// All clusters, in one slice for each size class. Each slice is sorted by name.
pub(crate) struct ClusterPool {
    small: Box<[SmallCluster]>,
    medium: Box<[MediumCluster]>,
    large: Box<[LargeCluster]>,
}

impl ClusterPool {
    pub(crate) fn new(
        clusters: Vec<ClusterConfig>,
        start_id: IncarnationId,
        now: Time,
    ) -> Result<Self, KeyringError> {
        let count = |class| clusters.iter().filter(|cluster| size_class(cluster) == class).count();
        let mut small = Vec::with_capacity(count(SizeClass::Small));
        let mut medium = Vec::with_capacity(count(SizeClass::Medium));
        let mut large = Vec::with_capacity(count(SizeClass::Large));
        for cluster in clusters {
            match size_class(&cluster) {
                SizeClass::Small => small.push(SmallCluster::new(cluster, start_id, now)?),
                SizeClass::Medium => medium.push(MediumCluster::new(cluster, start_id, now)?),
                SizeClass::Large => large.push(LargeCluster::new(cluster, start_id, now)?),
            }
        }
        Ok(Self {
            small: sorted_by_name(small),
            medium: sorted_by_name(medium),
            large: sorted_by_name(large),
        })
    }

    pub(crate) fn find(&mut self, name: &str) -> Option<&mut dyn ServedCluster> {
        if let Some(cluster) = find_by_name(&mut self.small, name) {
            return Some(cluster);
        }
        if let Some(cluster) = find_by_name(&mut self.medium, name) {
            return Some(cluster);
        }
        Some(find_by_name(&mut self.large, name)?)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &dyn ServedCluster> {
        let small = self.small.iter().map(|cluster| cluster as &dyn ServedCluster);
        let medium = self.medium.iter().map(|cluster| cluster as &dyn ServedCluster);
        small.chain(medium).chain(self.large.iter().map(|cluster| cluster as &dyn ServedCluster))
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = &mut dyn ServedCluster> {
        let small = self.small.iter_mut().map(|cluster| cluster as &mut dyn ServedCluster);
        let medium = self.medium.iter_mut().map(|cluster| cluster as &mut dyn ServedCluster);
        small.chain(medium).chain(self.large.iter_mut().map(|cluster| cluster as &mut dyn ServedCluster))
    }

    /// Carries the votes in `old` over a configuration reload, so that no conflicting vote is granted. If a
    /// cluster's timing or size class has changed, the cluster instead grants nothing until its old votes
    /// have expired.
    pub(crate) fn inherit_state_from(&mut self, old: &mut Self, now: Time) {
        // SAFE-1: the wait depends on the old lease period, which may be longer than the new one.
        for cluster in self.iter_mut() {
            if let Some(old) = old.find(cluster.name()) {
                cluster.stay_silent_until(old.grants_expire_at(now));
            }
        }
        inherit_within_class(&mut self.small, &mut old.small);
        inherit_within_class(&mut self.medium, &mut old.medium);
        inherit_within_class(&mut self.large, &mut old.large);
    }
}

/// Describes the number of clusters and their memory use, for the log.
impl fmt::Display for ClusterPool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let bytes = size_of_val(&*self.small) + size_of_val(&*self.medium) + size_of_val(&*self.large);
        write!(
            f,
            "the witness serves {} clusters, and uses {} KiB of memory for them",
            self.iter().count(),
            bytes / 1024
        )
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum SizeClass {
    Small,
    Medium,
    Large,
}

fn size_class(cluster: &ClusterConfig) -> SizeClass {
    if cluster.max_hosts <= SMALL_HOSTS {
        SizeClass::Small
    } else if cluster.max_hosts <= MEDIUM_HOSTS {
        SizeClass::Medium
    } else {
        SizeClass::Large
    }
}

fn sorted_by_name<C: ServedCluster>(mut clusters: Vec<C>) -> Box<[C]> {
    clusters.sort_unstable_by(|a, b| a.name().cmp(b.name()));
    clusters.into_boxed_slice()
}

fn find_by_name<'pool, C: ServedCluster>(clusters: &'pool mut [C], name: &str) -> Option<&'pool mut C> {
    let index = clusters.binary_search_by(|cluster| cluster.name().cmp(name)).ok()?;
    clusters.get_mut(index)
}

fn inherit_within_class<const HOSTS: usize, const INCARNATIONS: usize>(
    clusters: &mut [FixedSizeCluster<HOSTS, INCARNATIONS>],
    old: &mut [FixedSizeCluster<HOSTS, INCARNATIONS>],
) {
    for cluster in clusters {
        if let Some(old) = find_by_name(old, cluster.name()) {
            cluster.inherit_state_from(old);
        }
    }
}

#[cfg(test)]
mod tests {
    use palisade_proto::seal::{Keyring, MessageKind, MessageSender, Opener, RootKey, Sealer};
    use palisade_proto::time::voter_lease;
    use palisade_proto::wire::{self, MAX_DATAGRAM, MAX_MESSAGE};
    use palisade_proto::{
        ClockDrift, Duration, HostId, Incarnation, WitnessRequest, WitnessRequestKind, WitnessVerdict,
    };

    use super::*;

    const START_ID: IncarnationId = IncarnationId([9; 8]);
    const DRIFT: ClockDrift = ClockDrift { ppm: 10_000 };

    fn pool(lease: Duration, hosts: usize, now: Time) -> ClusterPool {
        let config =
            ClusterConfig { name: "a".into(), keyring: keyring(), lease, drift: DRIFT, max_hosts: hosts };
        ClusterPool::new(vec![config], START_ID, now).unwrap()
    }

    fn keyring() -> Keyring {
        Keyring::new("a", [(1, RootKey::new([3; 32]))]).unwrap()
    }

    /// Requests a vote as a host that has had one recently, and returns the verdict.
    fn request_as_incumbent(pool: &mut ClusterPool, lease: Duration, seq: u64, now: Time) -> WitnessVerdict {
        let from = Incarnation::new(HostId::new(0).unwrap(), [1; 8]);
        let view = [from].into_iter().collect();
        let kind = WitnessRequestKind::QuorumVote { is_incumbent: true };
        let (mut message, mut sealed, mut answer) = ([0; MAX_MESSAGE], [0; MAX_DATAGRAM], [0; MAX_DATAGRAM]);
        let len = wire::encode_request(
            &WitnessRequest { from, seq, kind, view, lease, drift: DRIFT },
            &mut message,
        )
        .unwrap();
        let mut sealer =
            Sealer::new(&keyring(), MessageKind::WitnessRequest, MessageSender::Host(from.host), from.id)
                .unwrap();
        let len = sealer.seal(seq, &message[..len], &mut sealed).unwrap();
        let len =
            pool.find("a").unwrap().answer_request(from.host, &sealed[..len], now, seq, &mut answer).unwrap();
        let mut plaintext = [0; MAX_DATAGRAM];
        let opened = Opener::<2>::new(keyring(), MessageKind::WitnessAnswer)
            .open(&answer[..len], &mut plaintext)
            .unwrap();
        wire::decode_answer(opened.incarnation.0, opened.seq, opened.message).unwrap().verdict
    }

    /// SAFE-1: votes granted under the old lease period must expire before new ones are granted.
    #[test]
    fn safe_1_a_changed_lease_delays_votes_by_the_longer_period() {
        let short = Duration::secs(1);
        let long = Duration::secs(10);
        let reload = Time(60_000);
        // The last case also moves the cluster to another size class.
        for (old_lease, new_lease, hosts) in [(short, long, 4), (long, short, 4), (long, short, 5)] {
            let mut old = pool(old_lease, 4, Time(0));
            assert_eq!(request_as_incumbent(&mut old, old_lease, 1, reload), WitnessVerdict::Granted);
            let mut new = pool(new_lease, hosts, reload);
            new.inherit_state_from(&mut old, reload);
            // A restart after a system suspend must not shorten the wait.
            for cluster in new.iter_mut() {
                cluster.restart(reload);
            }
            let silent_until = reload.after(voter_lease(long, DRIFT));
            let verdicts = [Time(silent_until.0 - 1), silent_until]
                .map(|now| request_as_incumbent(&mut new, new_lease, now.0, now));
            assert_eq!(
                verdicts,
                [WitnessVerdict::SilentPeriod, WitnessVerdict::Granted],
                "{old_lease:?} {new_lease:?} {hosts}"
            );
        }
    }
}
