//! Tries the ports of the agents before any agent runs: one host stands in for its agent, and another one asks it.

use std::fmt;
use std::io;
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::{Duration, Instant};

use palisade_os::wait;
use serde::{Deserialize, Serialize};

use crate::this_host;

/// A stand-in whose command was interrupted frees its ports after this time.
const STAND_IN_LIMIT: Duration = Duration::from_secs(60);
/// Longer than a round trip between two sites.
const ANSWER_LIMIT: Duration = Duration::from_secs(1);
const RETRY_EVERY: Duration = Duration::from_millis(100);
const QUESTION: &[u8] = b"palisade init?";
/// Not the question, so that two stand-ins never keep each other busy.
const REPLY: &[u8] = b"palisade init!";
const END: &[u8] = b"palisade init.";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Protocol {
    Tcp,
    Udp,
}

impl fmt::Display for Protocol {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        to.write_str(match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
        })
    }
}

pub(crate) type ProbeTarget = (SocketAddr, Protocol);

/// Answers at these addresses of this host until [`stop_responder`].
pub(crate) fn start_responder(links: &[SocketAddr]) -> Result<(), String> {
    at_once(links, |link| answer(*link).map_err(|error| format!("cannot listen at {link}: {error}")))?
        .into_iter()
        .collect()
}

pub(crate) fn stop_responder(links: &[SocketAddr]) -> Result<(), String> {
    links.iter().try_for_each(|link| send(*link, END).map(drop).map_err(|error| format!("{link}: {error}")))
}

/// The ports that do not answer this host within the limit.
pub(crate) fn unreachable_ports(ports: &[ProbeTarget], limit: Duration) -> Result<Vec<ProbeTarget>, String> {
    let answered = at_once(ports, |port| wait::until_true(limit, RETRY_EVERY, || ask(*port).is_ok()))?;
    Ok(ports.iter().zip(answered).filter(|(_, answered)| !answered).map(|(port, _)| *port).collect())
}

fn answer(link: SocketAddr) -> io::Result<()> {
    // The kernel completes the connections.
    let _listener = TcpListener::bind(link)?;
    let socket = UdpSocket::bind(link)?;
    socket.set_read_timeout(Some(ANSWER_LIMIT))?;
    let began = Instant::now();
    while began.elapsed() < STAND_IN_LIMIT {
        let mut packet = [0; QUESTION.len()];
        match socket.recv_from(&mut packet) {
            Ok((_, from)) if packet == END && from.ip() == link.ip() => break,
            // The other host reports a reply that is lost.
            Ok((_, from)) if packet == QUESTION => drop(socket.send_to(REPLY, from)),
            Ok(_) | Err(_) => {}
        }
    }
    Ok(())
}

fn ask((address, protocol): ProbeTarget) -> io::Result<()> {
    match protocol {
        Protocol::Tcp => TcpStream::connect_timeout(&address, ANSWER_LIMIT).map(drop),
        Protocol::Udp => send(address, QUESTION)?.recv(&mut [0; REPLY.len()]).map(drop),
    }
}

/// From any port: a firewall would let the packets between two equal ports pass as replies.
fn send(to: SocketAddr, packet: &[u8]) -> io::Result<UdpSocket> {
    let socket = UdpSocket::bind((this_host::source_address_for(to.ip())?, 0))?;
    socket.set_read_timeout(Some(ANSWER_LIMIT))?;
    socket.connect(to)?;
    socket.send(packet)?;
    Ok(socket)
}

fn at_once<T: Sync, A: Send>(all: &[T], work: impl Fn(&T) -> A + Sync) -> Result<Vec<A>, String> {
    std::thread::scope(|scope| {
        let threads: Vec<_> = all.iter().map(|one| scope.spawn(|| work(one))).collect();
        threads
            .into_iter()
            .map(|thread| thread.join().map_err(|_| "internal error: a port was not tried".to_owned()))
            .collect()
    })
}
