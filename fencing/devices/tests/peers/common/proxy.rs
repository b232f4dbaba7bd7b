//! A UDP proxy between the driver and a BMC, which lets a test drop, duplicate, corrupt or delay datagrams.
//!
//! Like a NAT router, the proxy uses a separate port towards the BMC for each client port.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use tokio::net::UdpSocket;
use tokio::task::JoinSet;

/// The direction in which a datagram travels.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Direction {
    ToBmc,
    FromBmc,
}

/// A function that is called for each datagram, and returns the datagrams to forward in its place.
pub type Rule = dyn FnMut(Direction, &[u8]) -> Vec<Vec<u8>> + Send;

/// A running proxy, which stops when it is dropped.
pub struct Proxy {
    pub address: SocketAddr,
    trace: Trace,
    _tasks: JoinSet<()>,
}

/// A log of the most recent datagrams, which is printed if the test fails.
#[derive(Clone)]
struct Trace {
    lines: Arc<Mutex<VecDeque<String>>>,
    started: Instant,
}

const TRACE_LEN: usize = 100;

impl Trace {
    fn record(&self, direction: Direction, datagram: &[u8], copies: usize) {
        let mut lines = self.lines.lock().unwrap();
        if lines.len() == TRACE_LEN {
            lines.pop_front();
        }
        let header = &datagram[4..datagram.len().min(16)];
        let elapsed = self.started.elapsed();
        lines.push_back(format!("{elapsed:?} {direction:?} x{copies} len {} {header:02x?}", datagram.len()));
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for line in self.trace.lines.lock().unwrap().iter() {
                println!("{line}");
            }
        }
    }
}

impl Proxy {
    pub async fn start(bmc: SocketAddr, rule: Box<Rule>) -> Self {
        let client_socket = Arc::new(UdpSocket::bind("127.0.0.1:0").await.unwrap());
        let address = client_socket.local_addr().unwrap();
        let trace = Trace { lines: Arc::default(), started: Instant::now() };
        let relay = Relay { client_socket, rule: Arc::new(Mutex::new(rule)), trace: trace.clone() };
        let mut tasks = JoinSet::new();
        tasks.spawn(relay.forward_requests(bmc));
        Self { address, trace, _tasks: tasks }
    }
}

/// The state that the tasks of a proxy share.
#[derive(Clone)]
struct Relay {
    /// The socket to which all clients send.
    client_socket: Arc<UdpSocket>,
    rule: Arc<Mutex<Box<Rule>>>,
    trace: Trace,
}

impl Relay {
    async fn forward_requests(self, bmc: SocketAddr) {
        let mut bmc_sockets: HashMap<SocketAddr, Arc<UdpSocket>> = HashMap::new();
        let mut response_tasks = JoinSet::new();
        let mut buffer = [0; 2048];
        loop {
            // Receiving can fail with an ICMP error after a client has closed its port.
            let Ok((len, client)) = self.client_socket.recv_from(&mut buffer).await else { continue };
            let bmc_socket = match bmc_sockets.entry(client) {
                Entry::Occupied(entry) => Arc::clone(entry.get()),
                Entry::Vacant(entry) => {
                    let socket = Arc::new(UdpSocket::bind("127.0.0.1:0").await.unwrap());
                    socket.connect(bmc).await.unwrap();
                    response_tasks.spawn(self.clone().forward_responses(Arc::clone(&socket), client));
                    Arc::clone(entry.insert(socket))
                }
            };
            for datagram in self.apply_rule(Direction::ToBmc, &buffer[..len]) {
                let _ = bmc_socket.send(&datagram).await;
            }
        }
    }

    async fn forward_responses(self, bmc_socket: Arc<UdpSocket>, client: SocketAddr) {
        let mut buffer = [0; 2048];
        loop {
            let Ok(len) = bmc_socket.recv(&mut buffer).await else { continue };
            for datagram in self.apply_rule(Direction::FromBmc, &buffer[..len]) {
                let _ = self.client_socket.send_to(&datagram, client).await;
            }
        }
    }

    fn apply_rule(&self, direction: Direction, datagram: &[u8]) -> Vec<Vec<u8>> {
        let forwarded = (self.rule.lock().unwrap())(direction, datagram);
        self.trace.record(direction, datagram, forwarded.len());
        forwarded
    }
}

/// A linear congruential generator, which makes random faults reproducible.
pub struct SeededRng(AtomicU32);

impl SeededRng {
    pub fn new(seed: u32) -> Self {
        Self(AtomicU32::new(seed))
    }

    /// Returns the next number from 0 to 99.
    pub fn percent(&self) -> u32 {
        let next = self.0.load(Ordering::Relaxed).wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        self.0.store(next, Ordering::Relaxed);
        (next >> 8) % 100
    }
}
