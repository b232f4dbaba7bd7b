//! Generates load for the witness by sending requests on behalf of many clusters.
//!
//! All requests share one connection, which speaks a minimal subset of MQTT 3.1.1 so that the generator
//! itself is cheap. The generator is either a client of a real broker, or takes the broker's place in order
//! to measure the witness alone.

use std::io::{BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use nix::poll::poll;
use palisade_proto::seal::{MessageKind, MessageSender, Sealer};
use palisade_proto::wire::{self, MAX_DATAGRAM};
use palisade_proto::{ClockDrift, HostId, Incarnation, IncarnationSet, WitnessRequest, WitnessRequestKind};

use super::host::keyring;
use super::{CLUSTER_KEY, WAIT_LIMIT};

const LEASE_MS: u64 = 1000;
/// The pause between two bursts of requests.
const BURST_INTERVAL_MS: u8 = 1;

// The first byte of each MQTT packet type.
const CONNECT: u8 = 0x10;
const CONNACK: u8 = 0x20;
/// A PUBLISH packet with QoS 0 that is not retained.
const PUBLISH: u8 = 0x30;
const SUBSCRIBE: u8 = 0x82;
const SUBACK: u8 = 0x90;
const PINGREQ: u8 = 0xc0;
const PINGRESP: u8 = 0xd0;

pub(crate) fn cluster_name(index: usize) -> String {
    format!("site-{index:04}")
}

/// Returns the index of the cluster that the body of a PUBLISH packet is addressed to.
fn cluster_index(publish_body: &[u8]) -> usize {
    // The body starts with two length bytes and a topic such as `palisade/site-0042/...`.
    std::str::from_utf8(&publish_body[16..20]).unwrap().parse().unwrap()
}

/// Simulates one host in each of many clusters.
pub(crate) struct LoadGenerator {
    stream: BufReader<TcpStream>,
    requesters: Vec<Requester>,
    seq: u64,
    /// Whether the witness is waiting for a PINGRESP. Only a fake broker receives pings.
    is_ping_pending: AtomicBool,
}

impl LoadGenerator {
    /// Connects to the broker on `port`, and subscribes to the answers for all clusters.
    pub(crate) fn connect(port: u16, cluster_count: usize) -> Self {
        let mut load = Self::new(TcpStream::connect(("127.0.0.1", port)).unwrap(), cluster_count);
        // The options are protocol level 4, a clean session and a keep-alive of 60 s.
        let options = [4, 2, 0, 60];
        load.send(&packet(CONNECT, &[&mqtt_string("MQTT"), &options, &mqtt_string("load")]));
        assert_eq!(load.receive().0, CONNACK, "CONNACK");

        let packet_id = [0, 1];
        let filter = format!("palisade/+/witness/answer/{}", sender().host);
        let qos = [0];
        load.send(&packet(SUBSCRIBE, &[&packet_id, &mqtt_string(&filter), &qos]));
        assert_eq!(load.receive().0, SUBACK, "SUBACK");
        load
    }

    /// Acts as the broker: accepts the witness's connection and acknowledges its subscriptions.
    pub(crate) fn fake_broker(listener: &TcpListener, cluster_count: usize) -> Self {
        let mut load = Self::new(listener.accept().unwrap().0, cluster_count);
        assert_eq!(load.receive().0, CONNECT, "CONNECT");
        load.send(&packet(CONNACK, &[&[0, 0]]));

        let mut subscription_count = 0;
        while subscription_count < cluster_count {
            let (packet_type, body) = load.receive();
            assert_eq!(packet_type, SUBSCRIBE, "SUBSCRIBE");
            let (packet_id, mut filters) = body.split_at(2);
            let mut return_codes = Vec::new();
            while let [len_high, len_low, rest @ ..] = filters {
                // Skip the topic filter and the QoS byte that follows it.
                filters = &rest[usize::from(u16::from_be_bytes([*len_high, *len_low])) + 1..];
                return_codes.push(0);
            }
            subscription_count += return_codes.len();
            load.send(&packet(SUBACK, &[packet_id, &return_codes]));
        }
        load
    }

    fn new(stream: TcpStream, cluster_count: usize) -> Self {
        stream.set_read_timeout(Some(WAIT_LIMIT)).unwrap();
        stream.set_nodelay(true).unwrap();
        Self {
            stream: BufReader::with_capacity(1 << 16, stream),
            requesters: (0..cluster_count).map(|index| Requester::new(&cluster_name(index))).collect(),
            seq: 0,
            is_ping_pending: AtomicBool::new(false),
        }
    }

    /// Sends one request for each cluster in a single burst, and waits for all answers.
    pub(crate) fn request_from_all_clusters(&mut self) {
        self.seq += 1;
        let burst: Vec<u8> =
            self.requesters.iter_mut().flat_map(|requester| requester.request_packet(self.seq)).collect();
        self.send(&burst);
        for _ in 0..self.requesters.len() {
            self.wait_for_answer();
        }
        if self.is_ping_pending.swap(false, Relaxed) {
            self.send(&[PINGRESP, 0]);
        }
    }

    /// Sends requests at a constant rate for `duration`, with the clusters taking turns. Returns the
    /// latencies of the answers in ascending order.
    pub(crate) fn request_at_rate(&mut self, requests_per_second: u32, duration: Duration) -> Vec<Duration> {
        let cluster_count = self.requesters.len();
        let first_seq = self.seq + 1;
        let requests_in = |time: Duration| (f64::from(requests_per_second) * time.as_secs_f64()) as usize;
        let total = requests_in(duration);

        // The sending thread needs these while this thread borrows `self` to receive.
        let mut writer = self.stream.get_ref().try_clone().unwrap();
        let mut requesters = std::mem::take(&mut self.requesters);
        let is_ping_pending = std::mem::take(&mut self.is_ping_pending);

        let start = Instant::now();
        let now_ns = || u64::try_from(start.elapsed().as_nanos()).unwrap();
        // One timestamp for each cluster is enough, provided that its answer arrives before its next turn.
        let sent_at_ns: Vec<AtomicU64> = (0..cluster_count).map(|_| AtomicU64::new(0)).collect();
        let mut latencies = Vec::with_capacity(total);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                let mut sent_count = 0;
                while sent_count < total {
                    let due_count = requests_in(start.elapsed()).min(total);
                    let mut burst = Vec::new();
                    if is_ping_pending.swap(false, Relaxed) {
                        burst.extend([PINGRESP, 0]);
                    }
                    for index in sent_count..due_count {
                        let seq = first_seq + (index / cluster_count) as u64;
                        burst.extend(requesters[index % cluster_count].request_packet(seq));
                    }
                    for index in sent_count..due_count {
                        sent_at_ns[index % cluster_count].store(now_ns(), Relaxed);
                    }
                    writer.write_all(&burst).unwrap();
                    sent_count = due_count;
                    // Polling no file descriptors sleeps for the timeout.
                    poll(&mut [], BURST_INTERVAL_MS).unwrap();
                }
            });
            for _ in 0..total {
                let answer = loop {
                    match self.receive() {
                        (PINGREQ, _) => is_ping_pending.store(true, Relaxed),
                        (_, body) => break body,
                    }
                };
                let sent_at = &sent_at_ns[cluster_index(&answer)];
                latencies.push(Duration::from_nanos(now_ns() - sent_at.load(Relaxed)));
            }
        });

        self.seq = first_seq + (total / cluster_count) as u64;
        self.requesters = requesters;
        self.is_ping_pending = is_ping_pending;
        latencies.sort_unstable();
        latencies
    }

    fn wait_for_answer(&mut self) {
        loop {
            let (packet_type, body) = self.receive();
            match packet_type {
                PUBLISH => return,
                PINGREQ => self.is_ping_pending.store(true, Relaxed),
                _ => panic!("expected an unretained PUBLISH with QoS 0: {packet_type:#x} {body:?}"),
            }
        }
    }

    fn send(&mut self, bytes: &[u8]) {
        self.stream.get_mut().write_all(bytes).unwrap();
    }

    /// Reads one MQTT packet, and returns its first byte and its body.
    fn receive(&mut self) -> (u8, Vec<u8>) {
        let packet_type = self.read_byte();

        // The length has seven bits in each byte. The top bit is set if another byte follows.
        let mut len = 0;
        let mut shift = 0;
        loop {
            let byte = self.read_byte();
            len |= usize::from(byte & 0x7f) << shift;
            shift += 7;
            if byte & 0x80 == 0 {
                break;
            }
        }

        let mut body = vec![0; len];
        self.stream.read_exact(&mut body).unwrap();
        (packet_type, body)
    }

    fn read_byte(&mut self) -> u8 {
        let mut byte = [0];
        self.stream.read_exact(&mut byte).unwrap();
        byte[0]
    }
}

/// Returns the identity that the simulated host has in every cluster.
fn sender() -> Incarnation {
    Incarnation::new(HostId::new(0).unwrap(), *b"loadtest")
}

/// Builds the encrypted requests of one cluster.
struct Requester {
    topic: String,
    sealer: Sealer,
}

impl Requester {
    fn new(cluster: &str) -> Self {
        let from = sender();
        let keys = keyring(cluster, CLUSTER_KEY);
        Self {
            topic: format!("palisade/{cluster}/witness/ask/{}", from.host),
            sealer: Sealer::new(&keys, MessageKind::WitnessRequest, MessageSender::Host(from.host), from.id)
                .unwrap(),
        }
    }

    /// Returns a PUBLISH packet with a request for the witness's vote.
    fn request_packet(&mut self, seq: u64) -> Vec<u8> {
        let from = sender();
        let request = WitnessRequest {
            from,
            seq,
            kind: WitnessRequestKind::QuorumVote { is_incumbent: true },
            view: [from].into_iter().collect::<IncarnationSet>(),
            lease: palisade_proto::Duration::ms(LEASE_MS),
            drift: ClockDrift { ppm: 10_000 },
        };
        let mut message = [0; MAX_DATAGRAM];
        let mut datagram = [0; MAX_DATAGRAM];
        let message_len = wire::encode_request(&request, &mut message).unwrap();
        let datagram_len = self.sealer.seal(seq, &message[..message_len], &mut datagram).unwrap();
        packet(PUBLISH, &[&mqtt_string(&self.topic), &datagram[..datagram_len]])
    }
}

/// Encodes `text` with the two-byte length prefix that MQTT uses.
fn mqtt_string(text: &str) -> Vec<u8> {
    let mut bytes = u16::try_from(text.len()).unwrap().to_be_bytes().to_vec();
    bytes.extend_from_slice(text.as_bytes());
    bytes
}

/// Builds an MQTT packet whose body is the concatenation of `parts`.
fn packet(packet_type: u8, parts: &[&[u8]]) -> Vec<u8> {
    let body = parts.concat();
    let mut bytes = vec![packet_type];
    let mut len = body.len();
    while len > 0x7f {
        bytes.push(u8::try_from(len & 0x7f).unwrap() | 0x80);
        len >>= 7;
    }
    bytes.push(u8::try_from(len).unwrap());
    bytes.extend(body);
    bytes
}
