//! Checks that the hosts can reach each other's agent ports before any agent runs, so that a firewall is
//! noticed during setup.
//!
//! One host runs a temporary *responder* on the agent's TCP and UDP ports, and the others probe it.

use std::fmt;
use std::io;
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::{Duration, Instant};

use palisade_os::wait;
use serde::{Deserialize, Serialize};

use crate::this_host;

/// A responder exits after this time, so that it frees the ports even if the command was interrupted.
const RESPONDER_LIFETIME: Duration = Duration::from_secs(60);
/// How long to wait for a reply. This is longer than a round trip between two sites.
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
const REQUEST: &[u8] = b"palisade init?";
/// The reply differs from the request, so that two responders cannot bounce packets between each other
/// forever.
const REPLY: &[u8] = b"palisade init!";
const STOP: &[u8] = b"palisade init.";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Protocol {
    Tcp,
    Udp,
}

impl fmt::Display for Protocol {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
        })
    }
}

pub(crate) type ProbeTarget = (SocketAddr, Protocol);

/// Runs a responder on each of these local addresses. Blocks until [`stop_responder`] is called or the
/// responders time out.
pub(crate) fn start_responder(links: &[SocketAddr]) -> Result<(), String> {
    map_in_parallel(links, |link| {
        respond(*link).map_err(|error| format!("cannot listen at {link}: {error}"))
    })?
    .into_iter()
    .collect()
}

pub(crate) fn stop_responder(links: &[SocketAddr]) -> Result<(), String> {
    links.iter().try_for_each(|link| send(*link, STOP).map(drop).map_err(|error| format!("{link}: {error}")))
}

/// Returns the ports that do not answer this host within `timeout`.
pub(crate) fn unreachable_ports(
    ports: &[ProbeTarget],
    timeout: Duration,
) -> Result<Vec<ProbeTarget>, String> {
    let is_reachable =
        map_in_parallel(ports, |port| wait::until_true(timeout, RETRY_INTERVAL, || probe(*port).is_ok()))?;
    Ok(ports
        .iter()
        .zip(is_reachable)
        .filter(|(_, is_reachable)| !is_reachable)
        .map(|(port, _)| *port)
        .collect())
}

fn respond(link: SocketAddr) -> io::Result<()> {
    // There is no need to accept connections, because the kernel completes the handshake.
    let _listener = TcpListener::bind(link)?;
    let socket = UdpSocket::bind(link)?;
    socket.set_read_timeout(Some(REPLY_TIMEOUT))?;
    let started_at = Instant::now();
    while started_at.elapsed() < RESPONDER_LIFETIME {
        let mut packet = [0; REQUEST.len()];
        match socket.recv_from(&mut packet) {
            Ok((_, from)) if packet == STOP && from.ip() == link.ip() => break,
            // A failure to reply is ignored here. The probing host reports the port as unreachable.
            Ok((_, from)) if packet == REQUEST => drop(socket.send_to(REPLY, from)),
            Ok(_) | Err(_) => {}
        }
    }
    Ok(())
}

fn probe((address, protocol): ProbeTarget) -> io::Result<()> {
    match protocol {
        Protocol::Tcp => TcpStream::connect_timeout(&address, REPLY_TIMEOUT).map(drop),
        Protocol::Udp => send(address, REQUEST)?.recv(&mut [0; REPLY.len()]).map(drop),
    }
}

/// Sends `packet` from an ephemeral port. If both hosts used the agent's port, a stateful firewall could
/// mistake the probe for a reply and let it pass.
fn send(destination: SocketAddr, packet: &[u8]) -> io::Result<UdpSocket> {
    let socket = UdpSocket::bind((this_host::source_address_for(destination.ip())?, 0))?;
    socket.set_read_timeout(Some(REPLY_TIMEOUT))?;
    socket.connect(destination)?;
    socket.send(packet)?;
    Ok(socket)
}

fn map_in_parallel<T: Sync, A: Send>(items: &[T], work: impl Fn(&T) -> A + Sync) -> Result<Vec<A>, String> {
    std::thread::scope(|scope| {
        let threads: Vec<_> = items.iter().map(|item| scope.spawn(|| work(item))).collect();
        threads
            .into_iter()
            .map(|thread| thread.join().map_err(|_| "internal error: a port was not tried".to_owned()))
            .collect()
    })
}
