//! Tests whether a standby's host can reach PostgreSQL's port on the primary's host.
//!
//! The test runs before PostgreSQL listens on that address, so one host opens a temporary listener while the
//! other connects to it.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::time::{Duration, Instant};

use palisade_os::wait;
use serde::{Deserialize, Serialize};

/// How long each side waits for the other. Both are started over ssh at the same time, but that may be slow
/// on a busy host.
const TIMEOUT: Duration = Duration::from_secs(10);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The network route from a standby to a primary.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct ReplicationRoute {
    /// The standby's address. `pg_hba.conf` will accept no other address of that host.
    pub from: IpAddr,
    /// PostgreSQL's port on the primary's host.
    pub to: SocketAddr,
}

impl ReplicationRoute {
    /// Listens in place of PostgreSQL until the standby's host has connected, or the time is up. Does nothing
    /// if a server is already listening.
    pub fn listen(self) -> Result<(), String> {
        let listen_error = |error| format!("cannot listen on {}: {error}", self.to);
        let listener = match TcpListener::bind(self.to) {
            Err(error) if error.kind() == ErrorKind::AddrInUse => return Ok(()),
            listener => listener.map_err(listen_error)?,
        };
        listener.set_nonblocking(true).map_err(listen_error)?;
        wait::until_true(TIMEOUT, POLL_INTERVAL, || {
            listener.accept().is_ok_and(|(_, peer)| peer.ip() == self.from)
        });
        Ok(())
    }

    /// Connects as a standby would, and checks that the connection comes from the expected address.
    pub fn connect(self) -> Result<(), String> {
        let Self { from, to } = self;
        let started_at = Instant::now();
        loop {
            match TcpStream::connect_timeout(&to, CONNECT_TIMEOUT).and_then(|stream| stream.local_addr()) {
                Ok(source) if source.ip() == from => return Ok(()),
                Ok(source) => {
                    return Err(format!(
                        "connections to {to} come from {}, but PostgreSQL will accept only {from}, the first of this host's `links`. Correct the route, or the order of `links`",
                        source.ip()
                    ));
                }
                Err(error) if started_at.elapsed() > TIMEOUT => {
                    return Err(format!(
                        "cannot connect to PostgreSQL's port at {to}: {error}. Open TCP port {} in the firewalls between the hosts",
                        to.port()
                    ));
                }
                Err(_) => wait::pause(POLL_INTERVAL),
            }
        }
    }
}
