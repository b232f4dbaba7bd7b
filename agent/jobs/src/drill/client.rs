//! The clients of a drill. Each one opens a new connection to its service every 10 ms, also while earlier ones wait.

use std::fmt;
use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::os::fd::{AsFd, AsRawFd};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, poll};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::socket::{AddressFamily, SockFlag, SockType, SockaddrStorage, connect, socket};
use palisade_client::jobs::ms;
use palisade_core::config::{ProbeKind, Workload};

const EVERY: Duration = Duration::from_millis(10);
/// An attempt without an answer by then has failed. After a second, the kernel would repeat its first packet, and hide the outage.
const PATIENCE: Duration = Duration::from_millis(900);
/// A service is back when no attempt of this time has failed.
const STEADY_MS: u64 = 2000;

/// Where clients reach a workload.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Service {
    /// More than one if each site has its own. An answer at any of them counts.
    addresses: Vec<SocketAddr>,
    /// For HTTP. Without it, an accepted connection is the answer.
    path: Option<String>,
}

impl Service {
    /// Its `check`, which is asked at the `client` of its `target` if that has the same port. A check on the host itself is asked at the
    /// workload's address.
    pub(super) fn of(workload: &Workload) -> Option<Self> {
        let checks = || {
            workload.checks().filter_map(|check| {
                if let ProbeKind::Http(http) = &check.probe.kind {
                    Some((http.address, Some(http.path.clone())))
                } else if let ProbeKind::Tcp(tcp) = &check.probe.kind {
                    Some((tcp.address, None))
                } else {
                    None
                }
            })
        };
        let path_at =
            |port| checks().filter(|(address, _)| address.port() == port).find_map(|(_, path)| path);
        let own = workload.target.client.map(|address| (address, path_at(address.port())));
        let mut services = own.into_iter().chain(checks()).map(|(address, path)| {
            let ips = followed(workload, address.ip());
            Self { addresses: ips.into_iter().map(|ip| SocketAddr::new(ip, address.port())).collect(), path }
        });
        services.find(|service| !service.addresses.is_empty())
    }
}

/// The addresses at which a workload that is asked at `ip` can be, on any of its hosts.
fn followed(workload: &Workload, ip: IpAddr) -> Vec<IpAddr> {
    let all = || workload.addresses_at_all_sites();
    let of_sites = || all().filter(|(_, site)| site.is_some()).map(|(ip, _)| ip);
    match all().find(|(_, site)| site.is_none()) {
        Some((everywhere, _)) if ip.is_loopback() => vec![everywhere],
        _ if ip.is_loopback() || of_sites().any(|other| other == ip) => of_sites().collect(),
        _ => vec![ip],
    }
}

impl fmt::Display for Service {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let addresses = self.addresses.iter().map(SocketAddr::to_string).collect::<Vec<_>>().join(" or ");
        match &self.path {
            Some(path) => write!(f, "GET {path} at {addresses}"),
            None => write!(f, "a TCP connection to {addresses}"),
        }
    }
}

/// The attempts of one client that have ended: when each began, and when it got its answer. In ms since the clients began.
#[derive(Clone, Debug, Default)]
pub(super) struct Attempts(pub(super) Vec<(u64, Option<u64>)>);

impl Attempts {
    /// Whether the service has answered every attempt of the last two seconds.
    pub(super) fn is_steady(&self) -> bool {
        let last = |answered: bool| {
            self.0.iter().filter(|(_, answer)| answer.is_some() == answered).map(|(began, _)| *began).max()
        };
        last(true).is_some_and(|good| last(false).is_none_or(|bad| good >= bad + STEADY_MS))
    }

    /// For how long there was no answer: from each failed attempt that follows an answer, until the next answer.
    pub(super) fn outage_ms(&self) -> u64 {
        let mut attempts = self.0.clone();
        attempts.sort_unstable();
        let (mut sum, mut since) = (0, None);
        for (began, answer) in &attempts {
            match answer {
                None => since = since.or(Some(*began)),
                Some(answer) => sum += since.take().map_or(0, |since| answer - since),
            }
        }
        sum + since.zip(attempts.last()).map_or(0, |(since, (last, _))| last - since)
    }
}

/// The clients of several services. They end when this is dropped.
pub(super) struct Clients(Arc<Mutex<Vec<Attempts>>>);

/// One connection. An attempt has one for each address of its service.
struct Connection {
    of: usize,
    began: Instant,
    address: SocketAddr,
    stream: TcpStream,
    /// The beginning of the answer, once the request is sent.
    answer: Option<Vec<u8>>,
}

impl Clients {
    pub(super) fn start(services: Vec<Service>) -> Self {
        // Each service that hangs holds 90 sockets. With too few, attempts fail that would have got an answer.
        let _ = getrlimit(Resource::RLIMIT_NOFILE)
            .and_then(|(_, most)| setrlimit(Resource::RLIMIT_NOFILE, most, most));
        let all = Arc::new(Mutex::new(vec![Attempts::default(); services.len()]));
        let (shared, begin) = (Arc::downgrade(&all), Instant::now());
        std::thread::spawn(move || {
            let (mut open, mut next) = (Vec::new(), begin);
            while let Some(all) = shared.upgrade() {
                let mut ended = Vec::new();
                if Instant::now() >= next {
                    next = Instant::now() + EVERY;
                    for (of, service) in services.iter().enumerate() {
                        let began = Instant::now();
                        let before = open.len();
                        open.extend(service.addresses.iter().filter_map(|&address| {
                            Some(Connection {
                                of,
                                began,
                                address,
                                stream: begin_connection(address)?,
                                answer: None,
                            })
                        }));
                        ended.extend((open.len() == before).then_some((of, began, false)));
                    }
                }
                ended.append(&mut advance(&mut open, &services, next));
                let mut all = all.lock().unwrap_or_else(PoisonError::into_inner);
                for (of, began, is_answered) in ended {
                    let attempt = (ms(began - begin), is_answered.then(|| ms(begin.elapsed())));
                    all.get_mut(of).into_iter().for_each(|attempts| attempts.0.push(attempt));
                }
            }
        });
        Self(all)
    }

    /// Looks at the attempts of each service, in their order.
    pub(super) fn each<T>(&self, look: impl Fn(&Attempts) -> T) -> Vec<T> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).iter().map(look).collect()
    }

    /// Forgets the attempts so far.
    pub(super) fn begin_anew(&self) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).fill(Attempts::default());
    }
}

fn begin_connection(address: SocketAddr) -> Option<TcpStream> {
    let family = if address.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 };
    let socket =
        socket(family, SockType::Stream, SockFlag::SOCK_NONBLOCK | SockFlag::SOCK_CLOEXEC, None).ok()?;
    let begun = connect(socket.as_raw_fd(), &SockaddrStorage::from(address));
    matches!(begun, Ok(()) | Err(Errno::EINPROGRESS)).then(|| socket.into())
}

/// Waits for the sockets, at most `until`. Returns the attempts that have ended: their service, their begin, and whether they got an answer.
fn advance(open: &mut Vec<Connection>, services: &[Service], until: Instant) -> Vec<(usize, Instant, bool)> {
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
        let service = services.get(attempt.of).filter(|_| ready.next().unwrap_or(false));
        let result = service
            .and_then(|service| attempt.go_on(service))
            .or((attempt.began.elapsed() > PATIENCE).then_some(false));
        ended.extend(result.map(|is_answered| (attempt.of, attempt.began, is_answered)));
        result.is_none()
    });
    // An attempt ends with its first answer, or with its last failure.
    ended.sort_unstable_by_key(|&(of, began, is_answered)| (of, began, !is_answered));
    ended.dedup_by_key(|&mut (of, began, _)| (of, began));
    open.retain(|other| !ended.contains(&(other.of, other.began, true)));
    ended.retain(|&(of, began, _)| open.iter().all(|other| (other.of, other.began) != (of, began)));
    ended
}

impl Connection {
    /// The next step on a socket that is ready. Returns whether the service has answered, once that is known.
    fn go_on(&mut self, service: &Service) -> Option<bool> {
        let Some(answer) = &mut self.answer else {
            let is_connected = matches!(self.stream.take_error(), Ok(None));
            let Some(path) = service.path.as_ref().filter(|_| is_connected) else {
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
pub(super) mod tests {
    use std::net::TcpListener;

    use palisade_core::config::Cluster;

    use super::*;

    /// Its hosts are at two sites.
    pub(in crate::drill) fn workload(settings: &str) -> Workload {
        let mut text =
            "[cluster]\nname = \"x\"\nkeys = [ { id = 1, file = \"/k\" } ]\npreferred_site = \"north\"\n"
                .to_owned();
        text += "[witness]\nbroker = \"mqtt://10.0.3.1:1883\"\nkeys = [ { id = 1, file = \"/w\" } ]\n";
        for (id, (name, site)) in [("a", "north"), ("b", "south")].iter().enumerate() {
            text += &format!(
                "[[host]]\nid = {id}\nname = \"{name}\"\nsite = \"{site}\"\nmachine = \"4c4c4544-0051-3510-8052-b4c04f4d313{id}\"\nlinks = [\"10.0.0.1{id}:1\"]\n"
            );
        }
        let parts =
            r#"{ site = "north", address = "10.0.1.5/24" }, { site = "south", address = "10.0.2.5/24" }"#;
        text += &format!(
            "[[workload]]\nid = 1\nname = \"web\"\nhosts = [\"a\", \"b\"]\nparts = [ {{ systemd = \"web.service\" }}, {parts} ]\n{settings}"
        );
        Cluster::parse(&text, "test").unwrap().workloads.remove(0)
    }

    #[test]
    fn a_client_asks_the_real_check_wherever_the_workload_can_be() {
        let check = r#"check = { http = "http://127.0.0.1:8080/well" }"#;
        for (client, asked) in [
            ("", "GET /well at 10.0.1.5:8080 or 10.0.2.5:8080"),
            ("10.0.9.9:8080", "GET /well at 10.0.9.9:8080"),
            ("10.0.2.5:443", "a TCP connection to 10.0.1.5:443 or 10.0.2.5:443"),
        ] {
            let target = if client.is_empty() {
                String::new()
            } else {
                format!("target = {{ client = \"{client}\" }}")
            };
            assert_eq!(Service::of(&workload(&format!("{check}\n{target}"))).unwrap().to_string(), asked);
        }
    }

    #[test]
    fn an_answer_at_one_address_is_enough() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let (listens, refuses) = (listener.local_addr().unwrap(), SocketAddr::from(([127, 0, 0, 1], 1)));
        for (addresses, is_answered) in [([refuses, listens], true), ([refuses, refuses], false)] {
            let clients = Clients::start(vec![Service { addresses: addresses.to_vec(), path: None }]);
            while clients.each(|attempts| attempts.0.len()) < vec![3] {
                std::thread::yield_now();
            }
            let attempts = clients.each(Attempts::clone).remove(0).0;
            assert!(attempts.iter().all(|(_, answer)| answer.is_some() == is_answered), "{attempts:?}");
        }
    }

    #[test]
    fn an_outage_lasts_from_the_first_failed_attempt_until_the_next_answer() {
        // Attempts end in another order than they began.
        for (attempts, outage_ms, is_steady) in [
            (&[][..], 0, false),
            (&[(0, Some(1)), (10, Some(12))], 0, true),
            (&[(0, Some(1)), (1400, Some(1420)), (10, None), (1390, None), (3390, Some(3391))], 1410, true),
            (&[(10, None), (20, Some(25)), (100, None), (110, None), (120, Some(121))], 36, false),
            (&[(0, Some(1)), (10, None), (5000, None)], 4990, false),
        ] {
            let attempts = Attempts(attempts.to_vec());
            assert_eq!((attempts.outage_ms(), attempts.is_steady()), (outage_ms, is_steady), "{attempts:?}");
        }
    }
}
