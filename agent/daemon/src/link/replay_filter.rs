//! The newest packet of each life, so that a replayed or twice delivered one is known before it is decoded.

use palisade_proto::{Incarnation, MAX_HOSTS, Seq};

/// Lives remembered for each host: the living one, the one before, and room for two that an attacker replays.
const LIVES: usize = 4;

/// The last heartbeats, by host and life. The table has a fixed size.
#[derive(Debug, Default)]
pub(super) struct ReplayFilter {
    hosts: [[Option<(Incarnation, Seq)>; LIVES]; MAX_HOSTS],
}

/// How a packet compares with what was heard of the same life.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PacketFreshness {
    /// Newer than all, or the first of its life.
    New,
    /// The newest one, again.
    Duplicate,
    /// Older. The engine would drop it whole (PROTOCOL, "Which packets count"); UDP may lose it anyway.
    Old,
}

impl ReplayFilter {
    /// How a packet of `from` with `seq` compares.
    pub(super) fn freshness(&self, from: Incarnation, seq: Seq) -> PacketFreshness {
        let lives = self.hosts.get(from.host.index());
        let known = lives.into_iter().flatten().flatten().find(|(life, _)| *life == from);
        match known {
            Some((_, last)) if seq < *last => PacketFreshness::Old,
            Some((_, last)) if seq == *last => PacketFreshness::Duplicate,
            Some(_) | None => PacketFreshness::New,
        }
    }

    /// Takes a new packet in; it stands first, the life unheard for longest falls out.
    pub(super) fn record(&mut self, from: Incarnation, seq: Seq) {
        if let Some(lives) = self.hosts.get_mut(from.host.index()) {
            let at = lives.iter().position(|life| life.is_some_and(|(life, _)| life == from));
            if let Some(front) = lives.get_mut(..=at.unwrap_or(LIVES - 1)) {
                front.rotate_right(1);
                if let Some(first) = front.first_mut() {
                    *first = Some((from, seq));
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use palisade_proto::HostId;

    use super::*;

    fn life(host: u8, life: u8) -> Incarnation {
        Incarnation::new(HostId::new(host).unwrap(), [life; 8])
    }

    #[test]
    fn a_packet_is_new_once_and_old_for_ever() {
        let mut recent = ReplayFilter::default();
        assert_eq!(recent.freshness(life(3, 1), 10), PacketFreshness::New);
        recent.record(life(3, 1), 10);
        assert_eq!(recent.freshness(life(3, 1), 10), PacketFreshness::Duplicate);
        assert_eq!(recent.freshness(life(3, 1), 9), PacketFreshness::Old);
        assert_eq!(recent.freshness(life(3, 1), 11), PacketFreshness::New);
        assert_eq!(recent.freshness(life(4, 1), 9), PacketFreshness::New, "another host");
    }

    #[test]
    fn a_replayed_earlier_life_does_not_make_the_living_one_forgotten() {
        let mut recent = ReplayFilter::default();
        recent.record(life(0, 1), 100);
        for (dead, seq) in [(2, 7), (3, 7), (4, 7)] {
            recent.record(life(0, dead), seq);
            recent.record(life(0, 1), 100 + u64::from(dead));
        }
        assert_eq!(recent.freshness(life(0, 1), 100), PacketFreshness::Old);
        assert_eq!(recent.freshness(life(0, 2), 7), PacketFreshness::Duplicate);
    }
}
