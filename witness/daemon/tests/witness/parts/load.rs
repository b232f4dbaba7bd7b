//! Many clusters that ask at once, over one plain MQTT connection: through a broker, or as a fake one.

use std::io::{BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use nix::poll::poll;
use palisade_proto::seal::{MessageKind, MessageSender, Sealer};
use palisade_proto::wire::{self, MAX_DATAGRAM};
use palisade_proto::{ClockDrift, HostId, Incarnation, IncarnationSet, WitnessRequest, WitnessRequestKind};

use super::host::keyring;
use super::{KEY, LIMIT};

const LEASE_MS: u64 = 1000;
/// Between two bursts of asks.
const TICK_MS: u8 = 1;

/// The name of cluster `n`.
pub(crate) fn cluster(n: usize) -> String {
    format!("site-{n:04}")
}

/// One host of each cluster.
pub(crate) struct Load {
    stream: BufReader<TcpStream>,
    sealers: Vec<(String, Sealer)>,
    seq: u64,
    /// The witness waits for an answer to its ping: only a fake broker is pinged.
    pinged: AtomicBool,
}

impl Load {
    /// A client of the broker at `port`.
    pub(crate) fn connect(port: u16, clusters: usize) -> Self {
        let mut load = Self::new(TcpStream::connect(("127.0.0.1", port)).unwrap(), clusters);
        load.send(&packet(0x10, &[&[0, 4], &b"MQTT"[..], &[4, 2, 0, 60], &[0, 4], b"load"]));
        assert_eq!(load.receive().0, 0x20, "CONNACK");
        let filter = format!("palisade/+/witness/answer/{}", me().host);
        load.send(&packet(0x82, &[&[0, 1], &string(&filter), &[0]]));
        assert_eq!(load.receive().0, 0x90, "SUBACK");
        load
    }

    /// A fake broker, which has the witness for its only client: accepts it and all that it subscribes to.
    pub(crate) fn fake_broker(listener: &TcpListener, clusters: usize) -> Self {
        let mut load = Self::new(listener.accept().unwrap().0, clusters);
        assert_eq!(load.receive().0, 0x10, "CONNECT");
        load.send(&packet(0x20, &[&[0, 0]]));
        let mut subscribed = 0;
        while subscribed < clusters {
            let (kind, body) = load.receive();
            assert_eq!(kind, 0x82, "SUBSCRIBE");
            let (id, mut filters) = body.split_at(2);
            let mut codes = Vec::new();
            while let [high, low, rest @ ..] = filters {
                // A filter, then its QoS.
                filters = &rest[usize::from(u16::from_be_bytes([*high, *low])) + 1..];
                codes.push(0);
            }
            subscribed += codes.len();
            load.send(&packet(0x90, &[id, &codes]));
        }
        load
    }

    fn new(stream: TcpStream, clusters: usize) -> Self {
        stream.set_read_timeout(Some(LIMIT)).unwrap();
        stream.set_nodelay(true).unwrap();
        let from = me();
        let sealers = (0..clusters).map(|n| {
            let ring = keyring(&cluster(n), KEY);
            let sealer =
                Sealer::new(&ring, MessageKind::WitnessRequest, MessageSender::Host(from.host), from.id)
                    .unwrap();
            (format!("palisade/{}/witness/ask/{}", cluster(n), from.host), sealer)
        });
        let (sealers, stream) = (sealers.collect(), BufReader::with_capacity(1 << 16, stream));
        Self { stream, sealers, seq: 0, pinged: AtomicBool::new(false) }
    }

    /// One ask in each cluster, all at once; waits for as many answers.
    pub(crate) fn ask_everywhere(&mut self) {
        self.seq += 1;
        let all: Vec<u8> = self.sealers.iter_mut().flat_map(|sealer| ask(sealer, self.seq)).collect();
        self.send(&all);
        for _ in 0..self.sealers.len() {
            self.answer();
        }
        if self.pinged.swap(false, Relaxed) {
            self.send(&[0xd0, 0]);
        }
    }

    /// `a_second` asks for so long, one cluster after another; how long each waited for its answer, sorted.
    pub(crate) fn ask_steadily(&mut self, a_second: u32, time: Duration) -> Vec<Duration> {
        let (clusters, before) = (self.sealers.len(), self.seq);
        let total = (f64::from(a_second) * time.as_secs_f64()) as usize;
        let mut out = self.stream.get_ref().try_clone().unwrap();
        let mut sealers = std::mem::take(&mut self.sealers);
        let began = Instant::now();
        let now_ns = || u64::try_from(began.elapsed().as_nanos()).unwrap();
        // No cluster asks again before it has its answer, as long as answers take less than a round of all.
        let asked_ns: Vec<AtomicU64> = (0..clusters).map(|_| AtomicU64::new(0)).collect();
        let pinged = std::mem::take(&mut self.pinged);
        let mut waited = Vec::with_capacity(total);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                let mut sent = 0;
                while sent < total {
                    let due = ((began.elapsed().as_secs_f64() * f64::from(a_second)) as usize).min(total);
                    let mut burst = if pinged.swap(false, Relaxed) { vec![0xd0, 0] } else { Vec::new() };
                    for n in sent..due {
                        burst.extend(ask(&mut sealers[n % clusters], before + 1 + (n / clusters) as u64));
                    }
                    (sent..due).for_each(|n| asked_ns[n % clusters].store(now_ns(), Relaxed));
                    out.write_all(&burst).unwrap();
                    sent = due;
                    poll(&mut [], TICK_MS).unwrap();
                }
            });
            for _ in 0..total {
                let topic = loop {
                    match self.receive() {
                        (0xc0, _) => pinged.store(true, Relaxed),
                        (_, body) => break body,
                    }
                };
                // palisade/site-0042/..., after its length
                let n: usize = std::str::from_utf8(&topic[16..20]).unwrap().parse().unwrap();
                waited.push(Duration::from_nanos(now_ns() - asked_ns[n].load(Relaxed)));
            }
        });
        self.seq = before + 1 + (total / clusters) as u64;
        (self.sealers, self.pinged) = (sealers, pinged);
        waited.sort_unstable();
        waited
    }

    fn answer(&mut self) {
        loop {
            let (kind, body) = self.receive();
            match kind {
                0x30 => return,
                0xc0 => self.pinged.store(true, Relaxed),
                _ => panic!("expected an unretained PUBLISH with QoS 0: {kind:#x} {body:?}"),
            }
        }
    }

    fn send(&mut self, bytes: &[u8]) {
        self.stream.get_mut().write_all(bytes).unwrap();
    }

    fn receive(&mut self) -> (u8, Vec<u8>) {
        let mut byte = || {
            let mut byte = [0];
            self.stream.read_exact(&mut byte).unwrap();
            byte[0]
        };
        let kind = byte();
        let (mut len, mut shift) = (0, 0);
        loop {
            let next = byte();
            len |= usize::from(next & 0x7f) << shift;
            shift += 7;
            if next & 0x80 == 0 {
                break;
            }
        }
        let mut body = vec![0; len];
        self.stream.read_exact(&mut body).unwrap();
        (kind, body)
    }
}

fn me() -> Incarnation {
    Incarnation::new(HostId::new(0).unwrap(), *b"loadtest")
}

/// The PUBLISH of an ask.
fn ask((topic, sealer): &mut (String, Sealer), seq: u64) -> Vec<u8> {
    let from = me();
    let ask = WitnessRequest {
        from,
        seq,
        kind: WitnessRequestKind::QuorumVote { is_incumbent: true },
        view: [from].into_iter().collect::<IncarnationSet>(),
        lease: palisade_proto::Duration::ms(LEASE_MS),
        drift: ClockDrift { ppm: 10_000 },
    };
    let (mut message, mut datagram) = ([0; MAX_DATAGRAM], [0; MAX_DATAGRAM]);
    let len = wire::encode_request(&ask, &mut message).unwrap();
    let len = sealer.seal(seq, &message[..len], &mut datagram).unwrap();
    packet(0x30, &[&string(topic), &datagram[..len]])
}

/// An MQTT string: its length, then its bytes.
fn string(text: &str) -> Vec<u8> {
    let mut bytes = u16::try_from(text.len()).unwrap().to_be_bytes().to_vec();
    bytes.extend_from_slice(text.as_bytes());
    bytes
}

fn packet(kind: u8, parts: &[&[u8]]) -> Vec<u8> {
    let body = parts.concat();
    let (mut bytes, mut len) = (vec![kind], body.len());
    loop {
        let more = len > 0x7f;
        bytes.push(u8::try_from(len & 0x7f).unwrap() | if more { 0x80 } else { 0 });
        len >>= 7;
        if !more {
            break;
        }
    }
    bytes.extend(body);
    bytes
}
