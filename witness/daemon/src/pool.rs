//! The clusters in memory: allocated once, at the start, in three sizes; nothing grows afterwards.

use std::fmt;

use palisade_proto::seal::KeyringError;
use palisade_proto::{IncarnationId, Time};

use crate::cluster::{FixedSizeCluster, ServedCluster};
use crate::config::ClusterConfig;

/// The hosts of the two smaller size classes; the third serves any cluster.
const SMALL_HOSTS: usize = 4;
const MEDIUM_HOSTS: usize = 8;
const LARGE_HOSTS: usize = palisade_proto::MAX_HOSTS;

/// Lives remembered at once: every host's, and the former life of some of them. More than these within one lease's length
/// are told that there is no room.
type Small = FixedSizeCluster<SMALL_HOSTS, 6>;
type Medium = FixedSizeCluster<MEDIUM_HOSTS, 12>;
type Large = FixedSizeCluster<LARGE_HOSTS, 48>;

/// Every configured cluster, each class sorted by name.
pub(crate) struct ClusterPool {
    small: Box<[Small]>,
    medium: Box<[Medium]>,
    large: Box<[Large]>,
}

impl ClusterPool {
    pub(crate) fn new(
        clusters: Vec<ClusterConfig>,
        start: IncarnationId,
        now: Time,
    ) -> Result<Self, KeyringError> {
        let count = |class| clusters.iter().filter(|cluster| class_of(cluster) == class).count();
        let mut small = Vec::with_capacity(count(Class::Small));
        let mut medium = Vec::with_capacity(count(Class::Medium));
        let mut large = Vec::with_capacity(count(Class::Large));
        for cluster in clusters {
            match class_of(&cluster) {
                Class::Small => small.push(Small::new(cluster, start, now)?),
                Class::Medium => medium.push(Medium::new(cluster, start, now)?),
                Class::Large => large.push(Large::new(cluster, start, now)?),
            }
        }
        Ok(Self { small: sorted(small), medium: sorted(medium), large: sorted(large) })
    }

    /// The cluster with this name.
    pub(crate) fn find(&mut self, name: &str) -> Option<&mut dyn ServedCluster> {
        if let Some(cluster) = find(&mut self.small, name) {
            return Some(cluster);
        }
        match find(&mut self.medium, name) {
            Some(cluster) => Some(cluster),
            None => find(&mut self.large, name).map(|cluster| cluster as &mut dyn ServedCluster),
        }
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

    /// What `old` has granted until `now` in the clusters that are the same in both binds here as well, or is waited out.
    pub(crate) fn inherit_state_from(&mut self, old: &mut Self, now: Time) {
        // SAFE-1: by the old lease, which may be the longer one.
        for cluster in self.iter_mut() {
            if let Some(old) = old.find(cluster.name()) {
                cluster.stay_silent_until(old.grants_expire_at(now));
            }
        }
        take_over(&mut self.small, &mut old.small);
        take_over(&mut self.medium, &mut old.medium);
        take_over(&mut self.large, &mut old.large);
    }
}

/// How many there are, and what they take.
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
enum Class {
    Small,
    Medium,
    Large,
}

fn class_of(cluster: &ClusterConfig) -> Class {
    if cluster.max_hosts <= SMALL_HOSTS {
        Class::Small
    } else if cluster.max_hosts <= MEDIUM_HOSTS {
        Class::Medium
    } else {
        Class::Large
    }
}

fn sorted<C: ServedCluster>(mut clusters: Vec<C>) -> Box<[C]> {
    clusters.sort_unstable_by(|a, b| a.name().cmp(b.name()));
    clusters.into_boxed_slice()
}

fn find<'pool, C: ServedCluster>(clusters: &'pool mut [C], name: &str) -> Option<&'pool mut C> {
    let at = clusters.binary_search_by(|cluster| cluster.name().cmp(name)).ok()?;
    clusters.get_mut(at)
}

fn take_over<const HOSTS: usize, const LIVES: usize>(
    clusters: &mut [FixedSizeCluster<HOSTS, LIVES>],
    old: &mut [FixedSizeCluster<HOSTS, LIVES>],
) {
    for cluster in clusters {
        if let Some(old) = find(old, cluster.name()) {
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

    const START: IncarnationId = IncarnationId([9; 8]);
    const DRIFT: ClockDrift = ClockDrift { ppm: 10_000 };

    fn pool(lease: Duration, hosts: usize, now: Time) -> ClusterPool {
        let config =
            ClusterConfig { name: "a".into(), keyring: keyring(), lease, drift: DRIFT, max_hosts: hosts };
        ClusterPool::new(vec![config], START, now).unwrap()
    }

    fn keyring() -> Keyring {
        Keyring::new("a", [(1, RootKey::new([3; 32]))]).unwrap()
    }

    /// What an incumbent is told.
    fn asked(pool: &mut ClusterPool, lease: Duration, seq: u64, now: Time) -> WitnessVerdict {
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
        let mut text = [0; MAX_DATAGRAM];
        let opened =
            Opener::<2>::new(keyring(), MessageKind::WitnessAnswer).open(&answer[..len], &mut text).unwrap();
        wire::decode_answer(opened.incarnation.0, opened.seq, opened.message).unwrap().verdict
    }

    /// SAFE-1
    #[test]
    fn safe_1_a_reload_with_another_lease_is_silent_for_the_longer_one() {
        let (short, long, reload) = (Duration::secs(1), Duration::secs(10), Time(60_000));
        // The last has more hosts as well, and with them another size.
        for (before, after, hosts) in [(short, long, 4), (long, short, 4), (long, short, 5)] {
            let mut old = pool(before, 4, Time(0));
            assert_eq!(asked(&mut old, before, 1, reload), WitnessVerdict::Granted);
            let mut new = pool(after, hosts, reload);
            new.inherit_state_from(&mut old, reload);
            // A sleep shortens nothing.
            new.iter_mut().for_each(|cluster| cluster.start(reload));
            let over = reload.after(voter_lease(long, DRIFT));
            let verdicts = [Time(over.0 - 1), over].map(|now| asked(&mut new, after, now.0, now));
            assert_eq!(
                verdicts,
                [WitnessVerdict::SilentPeriod, WitnessVerdict::Granted],
                "{before:?} {after:?} {hosts}"
            );
        }
    }
}
