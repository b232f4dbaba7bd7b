//! From a published ask to the answer to publish.

use std::fmt;

use palisade_mqtt::OversizedMessage;
use palisade_proto::seal::KeyringError;
use palisade_proto::wire::MAX_DATAGRAM;
use palisade_proto::{HostId, IncarnationId, Seq};
use ring::rand::{SecureRandom as _, SystemRandom};

use crate::clock::LeaseClock;
use crate::cluster::Datagram;
use crate::config::ClusterConfig;
use crate::drop_counters::{DropCounters, DropReason};
use crate::pool::ClusterPool;

/// The witness process: its clusters, its clock and its counters.
pub(crate) struct Witness {
    clusters: ClusterPool,
    clock: LeaseClock,
    start_id: IncarnationId,
    /// One counter for all clusters; a seq never repeats within a start.
    seq: Seq,
    drop_counters: DropCounters,
    reply_buffer: Box<Datagram>,
}

/// What to publish.
#[derive(Debug)]
pub(crate) struct Reply<'witness> {
    pub(crate) topic: String,
    pub(crate) payload: &'witness [u8],
}

/// Why the witness cannot start.
#[derive(Debug)]
pub(crate) enum StartError {
    Clock(nix::Error),
    Random,
    Keys(KeyringError),
}

impl From<KeyringError> for StartError {
    fn from(error: KeyringError) -> Self {
        Self::Keys(error)
    }
}

impl fmt::Display for StartError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Clock(error) => write!(f, "cannot read the system's clocks: {error}"),
            Self::Random => f.write_str("the kernel provides no random bytes"),
            Self::Keys(error) => write!(f, "the keys cannot be used: {error}"),
        }
    }
}

impl std::error::Error for StartError {}

impl Witness {
    pub(crate) fn start(clusters: Vec<ClusterConfig>) -> Result<Self, StartError> {
        let clock = LeaseClock::start().map_err(StartError::Clock)?;
        // Names this start and, as part of every key, keeps nonces from repeating after a restart.
        let mut start = IncarnationId([0; 8]);
        SystemRandom::new().fill(&mut start.0).map_err(|_| StartError::Random)?;
        let clusters = ClusterPool::new(clusters, start, clock.now())?;
        tracing::info!("started ({start}): {clusters}");
        let (dropped, out) = (DropCounters::new(), Box::new([0; MAX_DATAGRAM]));
        Ok(Self { clusters, clock, start_id: start, seq: 0, drop_counters: dropped, reply_buffer: out })
    }

    /// Serves these clusters from now on. One that it has served already keeps its leases; any other finds it silent, as after a
    /// start.
    pub(crate) fn reload(&mut self, clusters: Vec<ClusterConfig>) -> Result<(), StartError> {
        let now = self.clock.now();
        let mut clusters = ClusterPool::new(clusters, self.start_id, now)?;
        clusters.inherit_state_from(&mut self.clusters, now);
        self.clusters = clusters;
        tracing::info!("reloaded: {}", self.clusters);
        Ok(())
    }

    /// The id of this start.
    pub(crate) const fn start_id(&self) -> IncarnationId {
        self.start_id
    }

    /// Handles what the broker delivered just now.
    pub(crate) fn handle(&mut self, topic: &str, payload: &[u8], retained: bool) -> Option<Reply<'_>> {
        self.notice_sleep();
        match self.answer(topic, payload, retained) {
            Ok((topic, len)) => self.reply_buffer.get(..len).map(|payload| Reply { topic, payload }),
            Err(drop) => {
                self.drop_counters.count(drop);
                None
            }
        }
    }

    /// What the broker delivered was too large to be read.
    pub(crate) fn drop_too_large(&mut self, message: OversizedMessage) {
        self.drop_counters.count_too_large(message);
    }

    fn answer(&mut self, topic: &str, payload: &[u8], retained: bool) -> Result<(String, usize), DropReason> {
        let (cluster, host) = parse_request_topic(topic).ok_or(DropReason::UnknownTopic)?;
        // SAFE-11: a retained message is never evidence of anything.
        if retained {
            return Err(DropReason::Retained);
        }
        let reply = format!("palisade/{cluster}/witness/answer/{host}");
        let cluster = self.clusters.find(cluster).ok_or(DropReason::UnknownCluster)?;
        // Read after the ask has left the socket: a voter's time is late rather than early.
        let now = self.clock.now();
        self.seq += 1;
        let len = cluster.answer_request(host, payload, now, self.seq, &mut self.reply_buffer)?;
        Ok((reply, len))
    }

    /// The connection stands and every cluster is subscribed to, after a time without.
    pub(crate) fn note_reconnect(&mut self) {
        let now = self.clock.now();
        self.clusters.iter_mut().for_each(|cluster| cluster.note_reconnect(now));
    }

    pub(crate) fn run_housekeeping(&mut self) {
        self.notice_sleep();
        self.drop_counters.log_when_due();
    }

    pub(crate) fn log_dropped(&mut self) {
        self.drop_counters.log();
    }

    /// What to subscribe to.
    pub(crate) fn topic_filters(&self) -> impl Iterator<Item = String> {
        self.clusters.iter().map(|cluster| format!("palisade/{}/witness/ask/+", cluster.name()))
    }

    fn notice_sleep(&mut self) {
        if self.clock.has_slept() {
            tracing::warn!(
                "the machine was suspended. As after a restart, the witness waits for the duration of one lease before it grants a request"
            );
            let now = self.clock.now();
            self.clusters.iter_mut().for_each(|cluster| cluster.start(now));
        }
    }
}

/// Cluster and host of `palisade/<cluster>/witness/ask/<host>`.
fn parse_request_topic(topic: &str) -> Option<(&str, HostId)> {
    let (cluster, host) = topic.strip_prefix("palisade/")?.split_once("/witness/ask/")?;
    let canonical = host.len() == 1 || !host.starts_with('0');
    let number = if canonical && host.bytes().all(|byte| byte.is_ascii_digit()) {
        host.parse().ok()?
    } else {
        return None;
    };
    (!cluster.contains('/')).then_some((cluster, HostId::new(number)?))
}

#[cfg(feature = "fuzz")]
pub(crate) mod fuzz;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_topics_of_asks_are_read() {
        let host = |id| HostId::new(id).unwrap();
        assert_eq!(parse_request_topic("palisade/edge-a/witness/ask/0"), Some(("edge-a", host(0))));
        assert_eq!(parse_request_topic("palisade/edge-a/witness/ask/31"), Some(("edge-a", host(31))));
        for topic in [
            "",
            "palisade/edge-a/witness/ask/32",
            "palisade/edge-a/witness/ask/",
            "palisade/edge-a/witness/ask/01",
            "palisade/edge-a/witness/ask/+1",
            "palisade/edge-a/witness/ask/1/2",
            "palisade/edge-a/witness/answer/1",
            "palisade/a/b/witness/ask/1",
            "edge-a/witness/ask/1",
        ] {
            assert_eq!(parse_request_topic(topic), None, "{topic}");
        }
    }
}
