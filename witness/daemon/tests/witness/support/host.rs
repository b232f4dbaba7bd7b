//! Simulates a cluster host that sends requests to the witness through an MQTT broker.
//!
//! Requests and answers are *sealed*, which means encrypted and authenticated with the cluster's key. A host
//! asks for a vote for its *view*, the members that it can reach. Each member is identified by an
//! *incarnation*, which is a host id together with an id that changes when the host reboots or rejoins.

use std::time::{Duration, Instant};

use palisade_proto::seal::{Keyring, MessageKind, MessageSender, Opener, RootKey, Sealer};
use palisade_proto::wire::{self, MAX_DATAGRAM};
use palisade_proto::{
    ClockDrift, HostId, Incarnation, IncarnationSet, WitnessAnswer, WitnessRequest, WitnessRequestKind,
    WitnessVerdict,
};
use rumqttc::{Client, Connection, Event, Incoming, MqttOptions, QoS};

use super::{CLUSTER_KEY, WAIT_LIMIT};

pub(crate) const VOTE: WitnessRequestKind = WitnessRequestKind::QuorumVote { is_incumbent: false };
/// A request for a vote from a host that had the witness's vote recently.
pub(crate) const INCUMBENT_VOTE: WitnessRequestKind = WitnessRequestKind::QuorumVote { is_incumbent: true };

/// The pause before a request is repeated.
const RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// An MQTT client that publishes the requests of one host and receives the answers to them.
pub(crate) struct TestHost {
    pub(crate) identity: Incarnation,
    cluster: String,
    lease: palisade_proto::Duration,
    seq: u64,
    sealer: Sealer,
    opener: Opener<8>,
    client: Client,
    connection: Connection,
}

pub(crate) fn incarnation(host: u8) -> Incarnation {
    Incarnation::new(HostId::new(host).unwrap(), [0x40 + host; 8])
}

pub(crate) fn keyring(cluster: &str, key: [u8; 32]) -> Keyring {
    Keyring::new(cluster, [(1, RootKey::new(key))]).unwrap()
}

impl TestHost {
    /// Connects and subscribes to the answers.
    #[track_caller]
    pub(crate) fn new(port: u16, cluster: &str, host: u8, lease_ms: u64) -> Self {
        Self::with_key(port, cluster, host, lease_ms, CLUSTER_KEY)
    }

    #[track_caller]
    pub(crate) fn with_key(port: u16, cluster: &str, host: u8, lease_ms: u64, key: [u8; 32]) -> Self {
        let identity = incarnation(host);
        let mut options = MqttOptions::new(format!("{cluster}-{host}-{:x}", random_id()), "127.0.0.1", port);
        options.set_max_packet_size(1 << 20, 1 << 20);
        let (client, connection) = Client::new(options, 64);
        let cluster_keys = keyring(cluster, key);
        let mut host = Self {
            identity,
            cluster: cluster.to_owned(),
            lease: palisade_proto::Duration::ms(lease_ms),
            seq: 0,
            sealer: Sealer::new(
                &cluster_keys,
                MessageKind::WitnessRequest,
                MessageSender::Host(identity.host),
                identity.id,
            )
            .unwrap(),
            opener: Opener::new(cluster_keys, MessageKind::WitnessAnswer),
            client,
            connection,
        };
        let topic = format!("palisade/{cluster}/witness/answer/{}", identity.host);
        host.client.subscribe(topic, QoS::AtMostOnce).unwrap();
        host.wait_until(|event| matches!(event, Event::Incoming(Incoming::SubAck(_))));
        host
    }

    /// Returns a sealed request with the next sequence number, without sending it.
    pub(crate) fn seal_request(&mut self, kind: WitnessRequestKind, view: &[Incarnation]) -> Vec<u8> {
        self.seq += 1;
        let request = WitnessRequest {
            from: self.identity,
            seq: self.seq,
            kind,
            view: view.iter().copied().collect::<IncarnationSet>(),
            lease: self.lease,
            drift: ClockDrift { ppm: 10_000 },
        };
        let mut message = [0; MAX_DATAGRAM];
        let mut datagram = [0; MAX_DATAGRAM];
        let len = wire::encode_request(&request, &mut message).unwrap();
        let len = self.sealer.seal(self.seq, &message[..len], &mut datagram).unwrap();
        datagram[..len].to_vec()
    }

    /// Queues a message, which is sent the next time that this host waits for an event.
    pub(crate) fn publish(&mut self, topic: &str, retain: bool, payload: Vec<u8>) {
        self.client.publish(topic, QoS::AtMostOnce, retain, payload).unwrap();
    }

    /// Publishes a message, and waits until the broker acknowledges it.
    #[track_caller]
    pub(crate) fn publish_and_wait(&mut self, topic: &str, retain: bool, payload: Vec<u8>) {
        self.client.publish(topic, QoS::AtLeastOnce, retain, payload).unwrap();
        self.wait_until(|event| matches!(event, Event::Incoming(Incoming::PubAck(_))));
    }

    pub(crate) fn request_topic(&self) -> String {
        format!("palisade/{}/witness/ask/{}", self.cluster, self.identity.host)
    }

    /// Sends a request and returns the witness's verdict. Panics if the next answer is for another request.
    #[track_caller]
    pub(crate) fn request(&mut self, kind: WitnessRequestKind, view: &[Incarnation]) -> WitnessVerdict {
        let sealed = self.seal_request(kind, view);
        let topic = self.request_topic();
        self.publish(&topic, false, sealed);
        let answer = self.next_answer();
        assert_eq!(
            (answer.requester, answer.request_seq),
            (self.identity, self.seq),
            "the answer belongs to another request: {answer:?}"
        );
        answer.verdict
    }

    /// Repeats a request until the witness answers with `expected`. Returns the earlier verdicts, without
    /// consecutive duplicates.
    #[track_caller]
    pub(crate) fn request_until(
        &mut self,
        kind: WitnessRequestKind,
        view: &[Incarnation],
        expected: WitnessVerdict,
    ) -> Vec<WitnessVerdict> {
        let deadline = Instant::now() + WAIT_LIMIT;
        let mut earlier_verdicts = Vec::new();
        loop {
            let verdict = self.request(kind, view);
            if verdict == expected {
                return earlier_verdicts;
            }
            if earlier_verdicts.last() != Some(&verdict) {
                earlier_verdicts.push(verdict);
            }
            assert!(
                Instant::now() < deadline,
                "timed out waiting for {expected:?} after {earlier_verdicts:?}"
            );
            // The pause leaves CPU time for the tests that run in parallel.
            let _ = self.connection.recv_timeout(RETRY_INTERVAL);
        }
    }

    /// Waits for the next answer, no matter which request it belongs to.
    #[track_caller]
    pub(crate) fn next_answer(&mut self) -> WitnessAnswer {
        let mut payload = Vec::new();
        self.wait_until(|event| {
            let Event::Incoming(Incoming::Publish(publish)) = event else { return false };
            assert!(!publish.retain, "answers must not be retained");
            payload = publish.payload.to_vec();
            true
        });
        let mut out = [0; MAX_DATAGRAM];
        let opened = self.opener.open(&payload, &mut out).unwrap();
        wire::decode_answer(opened.incarnation.0, opened.seq, opened.message).unwrap()
    }

    /// Polls the connection until an event satisfies `is_expected`. Connection errors are ignored, because
    /// the client reconnects by itself.
    #[track_caller]
    pub(crate) fn wait_until(&mut self, mut is_expected: impl FnMut(&Event) -> bool) {
        let deadline = Instant::now() + WAIT_LIMIT;
        while Instant::now() < deadline {
            if let Ok(Ok(event)) = self.connection.recv_timeout(Duration::from_millis(100))
                && is_expected(&event)
            {
                return;
            }
        }
        panic!("the expected event did not arrive within {WAIT_LIMIT:?}");
    }
}

fn random_id() -> u64 {
    use std::hash::{BuildHasher as _, Hasher as _};
    std::hash::RandomState::new().build_hasher().finish()
}
