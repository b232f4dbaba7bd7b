//! A drill's HTTP and TCP clients.
//!
//! To time an outage precisely, each client starts a new attempt every 10 ms, even while earlier ones are
//! still waiting. One thread serves all of them with non-blocking sockets.

use std::collections::BTreeMap;
use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream, UdpSocket};
use std::os::fd::{AsFd, AsRawFd};
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, poll};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::socket::{AddressFamily, SockFlag, SockType, SockaddrStorage, connect, socket};

use super::client::{ATTEMPT_TIMEOUT, FinishedAttempt};
use super::client_check::ServiceEndpoint;
use super::ingress::ClientIngress;

const ATTEMPT_INTERVAL: Duration = Duration::from_millis(10);

/// One TCP connection of an attempt. An attempt has a connection for each address of its service, and is
/// identified by its client index and start time.
struct Connection {
    client_index: usize,
    started_at: Instant,
    address: SocketAddr,
    entry_interface: Option<String>,
    stream: TcpStream,
    /// The bytes of the response that have arrived so far, or `None` until the request has been sent.
    response: Option<Vec<u8>>,
}

/// Queries `services`, which are keyed by client index, until `record` returns `false`.
pub(super) fn run_clients(
    services: &BTreeMap<usize, ServiceEndpoint>,
    ingress: Option<&ClientIngress>,
    record: impl Fn(Vec<FinishedAttempt>) -> bool,
) {
    // Each service that hangs ties up 90 sockets, one for each attempt that has not timed out yet. Running
    // out of descriptors would look like an outage.
    let _ = getrlimit(Resource::RLIMIT_NOFILE)
        .and_then(|(_, hard_limit)| setrlimit(Resource::RLIMIT_NOFILE, hard_limit, hard_limit));

    let mut connections = Vec::new();
    let mut next_attempt_at = Instant::now();
    loop {
        let mut finished = Vec::new();
        if Instant::now() >= next_attempt_at {
            next_attempt_at = Instant::now() + ATTEMPT_INTERVAL;
            for (&client_index, service) in services {
                let started_at = Instant::now();
                let open = |&address| Connection::open(client_index, started_at, address, ingress);
                let opened: Vec<Connection> = service.addresses.iter().filter_map(open).collect();
                if opened.is_empty() {
                    finished.push(FinishedAttempt {
                        client_index,
                        started_at,
                        is_answered: false,
                        entry_interface: None,
                    });
                }
                connections.extend(opened);
            }
        }
        finished.append(&mut poll_connections(&mut connections, services, next_attempt_at));
        if !record(finished) {
            return;
        }
    }
}

/// Whether this host has a route to `ip`. The check connects a UDP socket, which sends nothing.
pub(super) fn has_route(ip: IpAddr) -> bool {
    let any: IpAddr = if ip.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let routed = UdpSocket::bind((any, 0)).and_then(|socket| socket.connect((ip, 9)));
    !routed.is_err_and(|error| {
        matches!(error.kind(), ErrorKind::NetworkUnreachable | ErrorKind::HostUnreachable)
    })
}

fn begin_connection(address: SocketAddr) -> Option<TcpStream> {
    let family = if address.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 };
    let socket =
        socket(family, SockType::Stream, SockFlag::SOCK_NONBLOCK | SockFlag::SOCK_CLOEXEC, None).ok()?;
    match connect(socket.as_raw_fd(), &SockaddrStorage::from(address)) {
        Ok(()) | Err(Errno::EINPROGRESS) => Some(socket.into()),
        Err(_) => None,
    }
}

/// Waits until a socket is ready or `deadline` has passed, and returns the attempts that have finished.
fn poll_connections(
    connections: &mut Vec<Connection>,
    services: &BTreeMap<usize, ServiceEndpoint>,
    deadline: Instant,
) -> Vec<FinishedAttempt> {
    let mut readiness = wait_for_sockets(connections, deadline).into_iter();
    let mut finished = Vec::new();
    connections.retain_mut(|connection| {
        let mut result = None;
        if let Some(service) = services.get(&connection.client_index)
            && readiness.next() == Some(true)
        {
            result = connection.advance(service);
        }
        if result.is_none() && connection.started_at.elapsed() <= ATTEMPT_TIMEOUT {
            return true;
        }
        finished.push(FinishedAttempt {
            client_index: connection.client_index,
            started_at: connection.started_at,
            is_answered: result == Some(true),
            entry_interface: connection.entry_interface.take(),
        });
        false
    });

    // An attempt with several connections finishes with its first answer, or else with its last failure.
    finished.sort_unstable_by_key(|attempt| (attempt.client_index, attempt.started_at, !attempt.is_answered));
    finished.dedup_by_key(|attempt| (attempt.client_index, attempt.started_at));
    connections.retain(|connection| {
        !finished.iter().any(|attempt| attempt.is_answered && connection.belongs_to(attempt))
    });
    finished.retain(|attempt| !connections.iter().any(|connection| connection.belongs_to(attempt)));
    finished
}

/// Returns for each connection whether its socket is ready.
fn wait_for_sockets(connections: &[Connection], deadline: Instant) -> Vec<bool> {
    let mut sockets = Vec::new();
    for connection in connections {
        let events = if connection.response.is_some() { PollFlags::POLLIN } else { PollFlags::POLLOUT };
        sockets.push(PollFd::new(connection.stream.as_fd(), events));
    }
    let wait_ms = deadline.saturating_duration_since(Instant::now()).as_micros().div_ceil(1000);
    // A signal only shortens the wait.
    let _ = poll(&mut sockets, u8::try_from(wait_ms).unwrap_or(u8::MAX));
    sockets.iter().map(|socket| socket.any().unwrap_or(true)).collect()
}

impl Connection {
    /// Starts to connect, through the ingress if the address is on this host.
    fn open(
        client_index: usize,
        started_at: Instant,
        address: SocketAddr,
        ingress: Option<&ClientIngress>,
    ) -> Option<Self> {
        let (stream, entry_interface) = if let Some(ingress) = ingress
            && let Some(interface) = ingress.interface_for(address.ip())
        {
            (ingress.in_namespace(|| begin_connection(address))??, Some(interface.to_owned()))
        } else {
            (begin_connection(address)?, None)
        };
        Some(Self { client_index, started_at, address, entry_interface, stream, response: None })
    }

    fn belongs_to(&self, attempt: &FinishedAttempt) -> bool {
        self.client_index == attempt.client_index && self.started_at == attempt.started_at
    }

    /// Takes the next step on a socket that is ready. Returns whether the service has answered, or `None` if
    /// that is not known yet.
    fn advance(&mut self, service: &ServiceEndpoint) -> Option<bool> {
        let Some(response) = &mut self.response else { return self.send_request(service) };
        let mut buffer = [0; 4096];
        match self.stream.read(&mut buffer) {
            Err(error) if error.kind() == ErrorKind::WouldBlock => return None,
            Ok(0) | Err(_) => return Some(false),
            Ok(length) => response.extend(buffer.iter().take(length)),
        }
        // Byte 9 of `HTTP/1.1 200` is the class of the status. As in a health check, a redirect counts as an
        // answer.
        let status_class = response.get(9)?;
        Some(response.starts_with(b"HTTP/") && b"23".contains(status_class))
    }

    /// Completes the connect, and sends the HTTP request if there is one. The return value has the same
    /// meaning as for [`Self::advance`].
    fn send_request(&mut self, service: &ServiceEndpoint) -> Option<bool> {
        let is_connected = matches!(self.stream.take_error(), Ok(None));
        if !is_connected {
            return Some(false);
        }
        let Some(path) = &service.http_path else { return Some(true) };
        let request = format!(
            "GET {path} HTTP/1.1\r\nhost: {}\r\nuser-agent: palisade-drill\r\nconnection: close\r\n\r\n",
            self.address
        );
        self.response = Some(Vec::new());
        match self.stream.write_all(request.as_bytes()) {
            Ok(()) => None,
            Err(_) => Some(false),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn an_answer_at_one_address_is_enough() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let listening = listener.local_addr().unwrap();
        let refusing = SocketAddr::from(([127, 0, 0, 1], 1));
        for (addresses, is_answered) in [([refusing, listening], true), ([refusing, refusing], false)] {
            let answers = RefCell::new(Vec::new());
            // `run_clients` cannot hang, because each attempt finishes within its timeout.
            run_clients(
                &[(0, ServiceEndpoint { addresses: addresses.to_vec(), http_path: None })].into(),
                None,
                |finished| {
                    answers.borrow_mut().extend(finished.iter().map(|attempt| attempt.is_answered));
                    answers.borrow().len() < 3
                },
            );
            assert!(answers.take().iter().all(|answer| *answer == is_answered));
        }
    }
}
