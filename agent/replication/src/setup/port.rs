//! Whether one host reaches the port of PostgreSQL on another one, before PostgreSQL listens there.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::time::{Duration, Instant};

use palisade_os::wait;
use serde::{Deserialize, Serialize};

/// Both ends begin at the same time, but ssh may be late on a busy host.
const TIMEOUT: Duration = Duration::from_secs(10);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The way from a standby to a primary.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct ReplicationRoute {
    /// The only address of the standby's host that `pg_hba.conf` lets in.
    pub from: IpAddr,
    /// PostgreSQL's port on the primary's host.
    pub to: SocketAddr,
}

impl ReplicationRoute {
    /// Stands in for PostgreSQL until the other host has connected, unless a server listens there.
    pub fn listen(self) -> Result<(), String> {
        let failed = |error| format!("cannot listen on {}: {error}", self.to);
        let listener = match TcpListener::bind(self.to) {
            Err(error) if error.kind() == ErrorKind::AddrInUse => return Ok(()),
            listener => listener.map_err(failed)?,
        };
        listener.set_nonblocking(true).map_err(failed)?;
        wait::until_true(TIMEOUT, POLL_INTERVAL, || {
            listener.accept().is_ok_and(|(_, peer)| peer.ip() == self.from)
        });
        Ok(())
    }

    /// Connects as a standby would.
    pub fn connect(self) -> Result<(), String> {
        let (Self { from, to }, begun) = (self, Instant::now());
        loop {
            match TcpStream::connect_timeout(&to, CONNECT_TIMEOUT).and_then(|stream| stream.local_addr()) {
                Ok(own) if own.ip() == from => return Ok(()),
                Ok(own) => {
                    return Err(format!(
                        "connections to {to} come from {}, and PostgreSQL will accept only {from}, the first of this host's `links`. Correct the route, or the order of `links`",
                        own.ip()
                    ));
                }
                Err(error) if begun.elapsed() > TIMEOUT => {
                    return Err(format!(
                        "cannot connect to PostgreSQL's port at {to}: {error}. Let TCP port {} pass the firewalls between the hosts",
                        to.port()
                    ));
                }
                Err(_) => wait::pause(POLL_INTERVAL),
            }
        }
    }
}
