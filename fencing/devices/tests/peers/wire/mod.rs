//! Injects network faults between a driver and its device.
//!
//! [`StreamRelay`] forwards TCP or Unix socket connections, and can withhold, truncate, slow down or replace
//! the device's responses. [`FaultState::apply_to_datagram`] does the same for the UDP proxy. Requests always
//! pass unchanged.
#![allow(dead_code, unreachable_pub, reason = "each test or benchmark uses only some of these helpers")]
#![allow(clippy::unwrap_used, clippy::indexing_slicing, clippy::panic, reason = "test helpers may panic")]

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::{fmt, io};

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use tokio::task::JoinSet;

/// The pause after each byte of a slow response. No single pause is long, but no response completes within
/// the timeouts of these tests.
const BYTE_INTERVAL: Duration = Duration::from_millis(20);
/// Bytes that are invalid in every protocol. They end with an empty line, so that a line-based parser does
/// not wait for more.
pub const GARBAGE: &[u8] = b"\xff\xfe\x00 what? \x80\x81\xff\xff\xff\xff\xff\xff\xff\n\n";

/// What happens to the device's responses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// Responses pass unchanged.
    None,
    /// The port is closed.
    Closed,
    /// Requests arrive, but all responses are dropped.
    Silence,
    /// Garbage replaces the response, and then the connection is closed.
    Garbage,
    /// An endless stream of garbage replaces the response.
    Flood,
    /// This many bytes or datagrams pass, and then the connection is closed.
    CloseAfter(usize),
    /// This many bytes or datagrams pass, and then nothing more arrives.
    StallAfter(usize),
    /// Responses arrive one byte at a time.
    Slow,
    /// Each datagram is truncated to its first half.
    Truncate,
}

/// A TCP address or the path of a Unix socket.
#[derive(Clone, Debug)]
pub enum Endpoint {
    Address(SocketAddr),
    Socket(PathBuf),
}

/// Formats the endpoint as it is written in `cluster.toml`.
impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Address(address) => write!(f, "{address}"),
            Self::Socket(path) => write!(f, "{}", path.display()),
        }
    }
}

impl Endpoint {
    /// Returns a loopback address for which the kernel chooses a free port.
    pub fn any() -> Self {
        Self::Address(SocketAddr::from(([127, 0, 0, 1], 0)))
    }

    pub fn address(&self) -> SocketAddr {
        match self {
            Self::Address(address) => *address,
            Self::Socket(path) => panic!("{} is not a network address", path.display()),
        }
    }

    async fn connect(&self) -> io::Result<Box<dyn Stream>> {
        Ok(match self {
            Self::Address(address) => Box::new(TcpStream::connect(address).await?),
            Self::Socket(path) => Box::new(UnixStream::connect(path).await?),
        })
    }
}

pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

enum Listener {
    Address(TcpListener),
    Socket(UnixListener),
}

impl Listener {
    async fn accept(&self) -> io::Result<Box<dyn Stream>> {
        Ok(match self {
            Self::Address(listener) => Box::new(listener.accept().await?.0),
            Self::Socket(listener) => Box::new(listener.accept().await?.0),
        })
    }
}

/// A shared handle to the current fault.
#[derive(Clone)]
pub struct FaultState(Arc<Mutex<FaultStateInner>>);

struct FaultStateInner {
    fault: Fault,
    /// The number of bytes or datagrams that have passed while there was no fault.
    forwarded_count: usize,
}

impl FaultState {
    pub fn new() -> Self {
        Self(Arc::new(Mutex::new(FaultStateInner { fault: Fault::None, forwarded_count: 0 })))
    }

    pub fn set_fault(&self, fault: Fault) {
        self.0.lock().unwrap().fault = fault;
    }

    /// Returns the number of bytes or datagrams that have passed while there was no fault.
    pub fn forwarded_count(&self) -> usize {
        self.0.lock().unwrap().forwarded_count
    }

    fn current(&self) -> Fault {
        self.0.lock().unwrap().fault
    }

    /// Returns how many of `amount` bytes or datagrams may pass, and counts them.
    fn admit(&self, amount: usize) -> usize {
        let FaultStateInner { fault, forwarded_count } = &mut *self.0.lock().unwrap();
        match fault {
            Fault::None => *forwarded_count += amount,
            Fault::CloseAfter(remaining) | Fault::StallAfter(remaining) => {
                let admitted = amount.min(*remaining);
                *remaining -= admitted;
                return admitted;
            }
            Fault::Slow | Fault::Truncate => {}
            Fault::Closed | Fault::Silence | Fault::Garbage | Fault::Flood => return 0,
        }
        amount
    }

    /// Returns the datagrams to forward in place of `response`.
    pub fn apply_to_datagram(&self, response: &[u8]) -> Vec<Vec<u8>> {
        match self.current() {
            Fault::Garbage | Fault::Flood => vec![GARBAGE.to_vec()],
            Fault::Slow => response.iter().map(|byte| vec![*byte]).collect(),
            Fault::Truncate => vec![response[..response.len() / 2].to_vec()],
            Fault::None | Fault::Closed | Fault::Silence | Fault::CloseAfter(_) | Fault::StallAfter(_) => {
                vec![response.to_vec(); self.admit(1)]
            }
        }
    }
}

/// A relay for stream connections that applies the current fault to all responses.
pub struct StreamRelay {
    pub endpoint: Endpoint,
    pub faults: FaultState,
    accept_task: JoinSet<()>,
}

impl StreamRelay {
    /// Listens at `listen_at`, and forwards each connection to `peer`.
    pub async fn start(listen_at: &Endpoint, peer: &Endpoint) -> Self {
        let (listener, endpoint) = match listen_at {
            Endpoint::Address(address) => {
                let listener = TcpListener::bind(address).await.unwrap();
                let address = listener.local_addr().unwrap();
                (Listener::Address(listener), Endpoint::Address(address))
            }
            Endpoint::Socket(path) => {
                #[expect(clippy::disallowed_methods, reason = "the test created this file")]
                drop(std::fs::remove_file(path));
                (Listener::Socket(UnixListener::bind(path).unwrap()), listen_at.clone())
            }
        };
        let faults = FaultState::new();
        let peer = peer.clone();
        let mut accept_task = JoinSet::new();
        let relay_faults = faults.clone();
        accept_task.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok(client) = listener.accept().await {
                connections.spawn(relay(client, peer.clone(), relay_faults.clone()));
            }
        });
        Self { endpoint, faults, accept_task }
    }

    pub async fn set_fault(&mut self, fault: Fault) {
        self.faults.set_fault(fault);
        if fault == Fault::Closed {
            self.accept_task.shutdown().await;
        }
    }
}

/// Relays one connection until either side closes it.
async fn relay(client: Box<dyn Stream>, peer: Endpoint, faults: FaultState) {
    let Ok(server) = peer.connect().await else { return };
    let (mut client_reader, mut client_writer) = tokio::io::split(client);
    let (mut server_reader, mut server_writer) = tokio::io::split(server);
    tokio::select! {
        _ = tokio::io::copy(&mut client_reader, &mut server_writer) => {}
        _ = forward_responses(&mut server_reader, &mut client_writer, &faults) => {}
    }
}

async fn forward_responses(
    server: &mut (impl AsyncRead + Unpin),
    client: &mut (impl AsyncWrite + Unpin),
    faults: &FaultState,
) -> io::Result<()> {
    let mut buffer = vec![0; 65_536];
    loop {
        let len = server.read(&mut buffer).await.unwrap_or(0);
        let bytes = &buffer[..faults.admit(len)];
        match faults.current() {
            Fault::Silence => {}
            Fault::StallAfter(0) if bytes.is_empty() => {}
            Fault::Garbage => return client.write_all(GARBAGE).await,
            Fault::Flood => loop {
                client.write_all(GARBAGE).await?;
            },
            Fault::Slow => {
                for byte in bytes {
                    client.write_all(&[*byte]).await?;
                    tokio::time::sleep(BYTE_INTERVAL).await;
                }
            }
            Fault::CloseAfter(0) => return client.write_all(bytes).await,
            Fault::None | Fault::Closed | Fault::CloseAfter(_) | Fault::StallAfter(_) | Fault::Truncate => {
                client.write_all(bytes).await?;
            }
        }
        if len == 0 {
            // The device has closed the connection. A silent relay must not reveal even that.
            if matches!(faults.current(), Fault::Silence | Fault::StallAfter(0)) {
                std::future::pending::<()>().await;
            }
            return Ok(());
        }
    }
}
