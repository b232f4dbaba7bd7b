//! Turns a message from the MQTT broker into the answer to publish.
//!
//! A host publishes its request on `palisade/<cluster>/witness/ask/<host id>`, and gets the answer on
//! `palisade/<cluster>/witness/answer/<host id>`. [`Witness`] finds the cluster by the topic, and lets it
//! decide the request. Any message that gets no answer is counted by its reason.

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

/// The state of the witness process.
pub(crate) struct Witness {
    clusters: ClusterPool,
    clock: LeaseClock,
    /// A random id for this process. The encryption keys for answers are derived from it, so it is safe for
    /// `seq`, which is the nonce, to start from zero after a restart.
    start_id: IncarnationId,
    /// The sequence number of the last answer, counted across all clusters.
    seq: Seq,
    drop_counters: DropCounters,
    reply_buffer: Box<Datagram>,
}

/// An answer to publish.
#[derive(Debug)]
pub(crate) struct Reply<'witness> {
    pub(crate) topic: String,
    pub(crate) payload: &'witness [u8],
}

/// The reason why the witness cannot start, or cannot apply a new configuration.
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
        let mut start_id = IncarnationId([0; 8]);
        SystemRandom::new().fill(&mut start_id.0).map_err(|_| StartError::Random)?;
        let clusters = ClusterPool::new(clusters, start_id, clock.now())?;
        tracing::info!("started ({start_id}): {clusters}");
        Ok(Self {
            clusters,
            clock,
            start_id,
            seq: 0,
            drop_counters: DropCounters::new(),
            reply_buffer: Box::new([0; MAX_DATAGRAM]),
        })
    }

    /// Replaces the set of clusters. An unchanged cluster keeps the votes that it was granted. A new or
    /// changed one gets no votes for one lease period, as if the process had just started.
    pub(crate) fn reload(&mut self, clusters: Vec<ClusterConfig>) -> Result<(), StartError> {
        let now = self.clock.now();
        let mut clusters = ClusterPool::new(clusters, self.start_id, now)?;
        clusters.inherit_state_from(&mut self.clusters, now);
        self.clusters = clusters;
        tracing::info!("reloaded: {}", self.clusters);
        Ok(())
    }

    pub(crate) const fn start_id(&self) -> IncarnationId {
        self.start_id
    }

    /// Handles a message that has just arrived, and returns the answer, if any.
    pub(crate) fn handle(&mut self, topic: &str, payload: &[u8], retained: bool) -> Option<Reply<'_>> {
        self.restart_clusters_after_suspend();
        match self.answer(topic, payload, retained) {
            Ok((topic, len)) => self.reply_buffer.get(..len).map(|payload| Reply { topic, payload }),
            Err(reason) => {
                self.drop_counters.count(reason);
                None
            }
        }
    }

    /// Counts a message that was skipped because of its size.
    pub(crate) fn count_oversized_message(&mut self, message: OversizedMessage) {
        self.drop_counters.count_too_large(message);
    }

    /// Writes the answer into `reply_buffer`, and returns its topic and its length.
    fn answer(&mut self, topic: &str, payload: &[u8], retained: bool) -> Result<(String, usize), DropReason> {
        let (cluster, host) = parse_request_topic(topic).ok_or(DropReason::UnknownTopic)?;
        // SAFE-11: a retained message may be arbitrarily old.
        if retained {
            return Err(DropReason::Retained);
        }
        let reply_topic = format!("palisade/{cluster}/witness/answer/{host}");
        let cluster = self.clusters.find(cluster).ok_or(DropReason::UnknownCluster)?;
        // The host measures a vote's lifetime from before it sent the request. Reading the clock only now
        // ensures that the witness honours the vote for at least as long as the host relies on it.
        let now = self.clock.now();
        self.seq += 1;
        let len = cluster.answer_request(host, payload, now, self.seq, &mut self.reply_buffer)?;
        Ok((reply_topic, len))
    }

    /// Records that the connection to the broker is up, and all clusters are subscribed.
    pub(crate) fn note_reconnect(&mut self) {
        let now = self.clock.now();
        for cluster in self.clusters.iter_mut() {
            cluster.note_reconnect(now);
        }
    }

    pub(crate) fn run_housekeeping(&mut self) {
        self.restart_clusters_after_suspend();
        self.drop_counters.log_when_due();
    }

    pub(crate) fn log_drop_counts(&mut self) {
        self.drop_counters.log();
    }

    /// Returns the MQTT topic filter for each cluster's requests.
    pub(crate) fn topic_filters(&self) -> impl Iterator<Item = String> {
        self.clusters.iter().map(|cluster| format!("palisade/{}/witness/ask/+", cluster.name()))
    }

    /// Resets all clusters if the machine has been suspended. The lease clock stands still during a suspend,
    /// so the recorded times are wrong afterwards.
    fn restart_clusters_after_suspend(&mut self) {
        if self.clock.detect_suspend() {
            tracing::warn!(
                "the machine was suspended. As after a restart, the witness waits for the duration of one lease before it grants a request"
            );
            let now = self.clock.now();
            for cluster in self.clusters.iter_mut() {
                cluster.restart(now);
            }
        }
    }
}

/// Extracts the cluster name and the host id from `palisade/<cluster>/witness/ask/<host id>`.
fn parse_request_topic(topic: &str) -> Option<(&str, HostId)> {
    let (cluster, host) = topic.strip_prefix("palisade/")?.split_once("/witness/ask/")?;
    // Each host has exactly one topic, so a sign or a leading zero is rejected.
    let has_leading_zero = host.len() > 1 && host.starts_with('0');
    let is_digits = host.bytes().all(|byte| byte.is_ascii_digit());
    if has_leading_zero || !is_digits || cluster.contains('/') {
        return None;
    }
    Some((cluster, HostId::new(host.parse().ok()?)?))
}

#[cfg(feature = "fuzz")]
pub(crate) mod fuzz;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_canonical_request_topics_are_parsed() {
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
