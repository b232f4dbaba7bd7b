//! The clients that ask by HTTP or TCP. Each one opens a new connection to its service every 10 ms, also while earlier ones wait.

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

const EVERY: Duration = Duration::from_millis(10);

/// One connection. An attempt has one for each address of its service.
struct Connection {
    of: usize,
    began: Instant,
    address: SocketAddr,
    entered_by: Option<String>,
    stream: TcpStream,
    /// The beginning of the answer, once the request is sent.
    answer: Option<Vec<u8>>,
}

/// Asks until `note` returns false. Each service has the place of its client.
pub(super) fn run_clients(
    services: &BTreeMap<usize, ServiceEndpoint>,
    entrance: Option<&ClientIngress>,
    note: impl Fn(Vec<FinishedAttempt>) -> bool,
) {
    // Each service that hangs holds 90 sockets. With too few, attempts fail that would have got an answer.
    let _ = getrlimit(Resource::RLIMIT_NOFILE)
        .and_then(|(_, most)| setrlimit(Resource::RLIMIT_NOFILE, most, most));
    let (mut open, mut next) = (Vec::new(), Instant::now());
    loop {
        let mut ended = Vec::new();
        if Instant::now() >= next {
            next = Instant::now() + EVERY;
            for (&of, service) in services {
                let (began, before) = (Instant::now(), open.len());
                open.extend(service.addresses.iter().filter_map(|&address| {
                    let way =
                        entrance.and_then(|entrance| Some((entrance, entrance.interface_for(address.ip())?)));
                    let stream = match way {
                        Some((entrance, _)) => entrance.in_namespace(|| begin_connection(address))?,
                        None => begin_connection(address),
                    }?;
                    let entered_by = way.map(|(_, interface)| interface.to_owned());
                    Some(Connection { of, began, address, entered_by, stream, answer: None })
                }));
                ended.extend((open.len() == before).then_some(FinishedAttempt {
                    client_index: of,
                    started_at: began,
                    is_answered: false,
                    entry_interface: None,
                }));
            }
        }
        ended.append(&mut advance(&mut open, services, next));
        if !note(ended) {
            return;
        }
    }
}

/// Nothing is sent.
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
    let begun = connect(socket.as_raw_fd(), &SockaddrStorage::from(address));
    matches!(begun, Ok(()) | Err(Errno::EINPROGRESS)).then(|| socket.into())
}

/// Waits for the sockets, at most `until`. Returns the attempts that have ended.
fn advance(
    open: &mut Vec<Connection>,
    services: &BTreeMap<usize, ServiceEndpoint>,
    until: Instant,
) -> Vec<FinishedAttempt> {
    let wanted =
        |attempt: &Connection| if attempt.answer.is_some() { PollFlags::POLLIN } else { PollFlags::POLLOUT };
    let mut sockets: Vec<PollFd<'_>> =
        open.iter().map(|attempt| PollFd::new(attempt.stream.as_fd(), wanted(attempt))).collect();
    let wait_ms = until.saturating_duration_since(Instant::now()).as_micros().div_ceil(1000);
    // A signal only shortens the wait.
    let _ = poll(&mut sockets, u8::try_from(wait_ms).unwrap_or(u8::MAX));
    let ready: Vec<bool> = sockets.iter().map(|socket| socket.any().unwrap_or(true)).collect();
    let (mut ready, mut ended) = (ready.into_iter(), Vec::new());
    open.retain_mut(|attempt| {
        let service = services.get(&attempt.of).filter(|_| ready.next().unwrap_or(false));
        let result = service
            .and_then(|service| attempt.go_on(service))
            .or((attempt.began.elapsed() > ATTEMPT_TIMEOUT).then_some(false));
        let (of, began) = (attempt.of, attempt.began);
        ended.extend(result.map(|is_answered| FinishedAttempt {
            client_index: of,
            started_at: began,
            is_answered,
            entry_interface: attempt.entered_by.take(),
        }));
        result.is_none()
    });
    // An attempt ends with its first answer, or with its last failure.
    ended.sort_unstable_by_key(|one| (one.client_index, one.started_at, !one.is_answered));
    ended.dedup_by_key(|one| (one.client_index, one.started_at));
    let is_same = |one: &FinishedAttempt, other: &Connection| {
        (one.client_index, one.started_at) == (other.of, other.began)
    };
    open.retain(|other| !ended.iter().any(|one| one.is_answered && is_same(one, other)));
    ended.retain(|one| !open.iter().any(|other| is_same(one, other)));
    ended
}

impl Connection {
    /// The next step on a socket that is ready. Returns whether the service has answered, once that is known.
    fn go_on(&mut self, service: &ServiceEndpoint) -> Option<bool> {
        let Some(answer) = &mut self.answer else {
            let is_connected = matches!(self.stream.take_error(), Ok(None));
            let Some(path) = service.http_path.as_ref().filter(|_| is_connected) else {
                return Some(is_connected);
            };
            let request = format!(
                "GET {path} HTTP/1.1\r\nhost: {}\r\nuser-agent: palisade-drill\r\nconnection: close\r\n\r\n",
                self.address
            );
            self.answer = Some(Vec::new());
            return self.stream.write_all(request.as_bytes()).err().map(|_| false);
        };
        let mut buffer = [0; 4096];
        match self.stream.read(&mut buffer) {
            Err(error) if error.kind() == ErrorKind::WouldBlock => return None,
            Ok(0) | Err(_) => return Some(false),
            Ok(length) => answer.extend(buffer.iter().take(length)),
        }
        // `HTTP/1.1 200`. As for a check, a redirect is an answer too.
        answer.get(9).map(|digit| answer.starts_with(b"HTTP/") && b"23".contains(digit))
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
        let (listens, refuses) = (listener.local_addr().unwrap(), SocketAddr::from(([127, 0, 0, 1], 1)));
        for (addresses, is_answered) in [([refuses, listens], true), ([refuses, refuses], false)] {
            let answers = RefCell::new(Vec::new());
            // Each attempt ends within its patience.
            run_clients(
                &[(0, ServiceEndpoint { addresses: addresses.to_vec(), http_path: None })].into(),
                None,
                |ended| {
                    answers.borrow_mut().extend(ended.iter().map(|one| one.is_answered));
                    answers.borrow().len() < 3
                },
            );
            assert!(answers.take().iter().all(|answer| *answer == is_answered));
        }
    }
}
