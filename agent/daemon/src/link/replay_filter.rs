//! Recognises replayed and duplicated heartbeats before they are decoded, by remembering each sender's
//! highest sequence number.
//!
//! Sequence numbers are tracked for each *incarnation*, which is one membership of a host, and lasts until
//! the host reboots or leaves the cluster.

use palisade_proto::{Incarnation, MAX_HOSTS, Seq};

/// The number of incarnations that are tracked for each host. This is enough for the current incarnation, its
/// previous one, and two more whose packets an attacker replays.
const INCARNATIONS_PER_HOST: usize = 4;

/// A fixed-size table of the highest sequence numbers. Each host's entries are ordered from the most to the
/// least recently heard.
#[derive(Debug, Default)]
pub(super) struct ReplayFilter {
    hosts: [[Option<(Incarnation, Seq)>; INCARNATIONS_PER_HOST]; MAX_HOSTS],
}

/// How a packet compares with the earlier ones of the same incarnation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PacketFreshness {
    /// The packet is the newest so far, or the first one.
    New,
    /// The packet repeats the newest one.
    Duplicate,
    /// A newer packet has already arrived. Dropping a packet that was merely reordered is harmless, because
    /// UDP could also have lost it.
    Old,
}

impl ReplayFilter {
    pub(super) fn freshness(&self, from: Incarnation, seq: Seq) -> PacketFreshness {
        let entries = self.hosts.get(from.host.index());
        let known = entries.into_iter().flatten().flatten().find(|(incarnation, _)| *incarnation == from);
        match known {
            Some((_, last)) if seq < *last => PacketFreshness::Old,
            Some((_, last)) if seq == *last => PacketFreshness::Duplicate,
            Some(_) | None => PacketFreshness::New,
        }
    }

    /// Records a new packet. If the host's entries are full, the least recently heard incarnation is evicted.
    pub(super) fn record(&mut self, from: Incarnation, seq: Seq) {
        let Some(entries) = self.hosts.get_mut(from.host.index()) else { return };
        let index =
            entries.iter().position(|entry| entry.is_some_and(|(incarnation, _)| incarnation == from));
        // Move the incarnation's entry, or else the last one, to the front, and overwrite it there.
        let Some(front) = entries.get_mut(..=index.unwrap_or(INCARNATIONS_PER_HOST - 1)) else { return };
        front.rotate_right(1);
        if let Some(first) = front.first_mut() {
            *first = Some((from, seq));
        }
    }
}

#[cfg(test)]
mod tests {
    use palisade_proto::HostId;

    use super::*;

    fn incarnation(host: u8, id: u8) -> Incarnation {
        Incarnation::new(HostId::new(host).unwrap(), [id; 8])
    }

    #[test]
    fn packets_are_classified_by_their_sequence_number() {
        let mut filter = ReplayFilter::default();
        assert_eq!(filter.freshness(incarnation(3, 1), 10), PacketFreshness::New);
        filter.record(incarnation(3, 1), 10);
        assert_eq!(filter.freshness(incarnation(3, 1), 10), PacketFreshness::Duplicate);
        assert_eq!(filter.freshness(incarnation(3, 1), 9), PacketFreshness::Old);
        assert_eq!(filter.freshness(incarnation(3, 1), 11), PacketFreshness::New);
        assert_eq!(filter.freshness(incarnation(4, 1), 9), PacketFreshness::New, "another host");
    }

    #[test]
    fn replayed_old_incarnations_do_not_evict_the_current_one() {
        let mut filter = ReplayFilter::default();
        filter.record(incarnation(0, 1), 100);
        for (old_id, seq) in [(2, 7), (3, 7), (4, 7)] {
            filter.record(incarnation(0, old_id), seq);
            filter.record(incarnation(0, 1), 100 + u64::from(old_id));
        }
        assert_eq!(filter.freshness(incarnation(0, 1), 100), PacketFreshness::Old);
        assert_eq!(filter.freshness(incarnation(0, 2), 7), PacketFreshness::Duplicate);
    }
}
