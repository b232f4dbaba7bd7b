//! The UDP socket for heartbeats on one of this host's addresses. The address may not exist yet when the
//! agent starts, so binding is retried with an exponential back-off.

use std::io;
use std::net::SocketAddr;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use tokio::io::ReadBuf;
use tokio::net::UdpSocket;

/// The delay before the first retry. The delay doubles up to [`MAX_RETRY_DELAY`].
const MIN_RETRY_DELAY: Duration = Duration::from_millis(200);
/// The longest delay between retries. This is short, so that an address is used within seconds after it
/// appears.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(3);

/// A socket that is either bound, or waiting for its next attempt to bind.
pub(super) struct LinkSocket {
    address: SocketAddr,
    state: SocketState,
}

enum SocketState {
    Bound {
        receiver: UdpSocket,
        /// A second handle to the same socket, for sending without the runtime. tokio's `try_send_to` would
        /// fail until the runtime has seen the socket become writable.
        sender: std::net::UdpSocket,
    },
    Unbound {
        error: Option<io::Error>,
        next_attempt_at: Instant,
        retry_delay: Duration,
    },
}

impl LinkSocket {
    /// Creates an unbound socket. Call [`Self::retry_bind`] to bind it.
    pub(super) fn new(address: SocketAddr) -> Self {
        Self {
            address,
            state: SocketState::Unbound {
                error: None,
                next_attempt_at: Instant::now(),
                retry_delay: MIN_RETRY_DELAY,
            },
        }
    }

    /// The configured address.
    pub(super) fn address(&self) -> SocketAddr {
        self.address
    }

    /// Tries to bind the socket, unless it is already bound or the next attempt is not due yet.
    pub(super) fn retry_bind(&mut self) {
        let SocketState::Unbound { error, next_attempt_at, retry_delay } = &mut self.state else {
            return;
        };
        if Instant::now() < *next_attempt_at {
            return;
        }
        match bind(self.address) {
            Ok((receiver, sender)) => {
                tracing::info!(address = %self.address, "link open");
                self.state = SocketState::Bound { receiver, sender };
            }
            Err(new_error) => {
                if error.is_none() {
                    tracing::warn!(address = %self.address, "cannot bind to a link's address, will retry: {new_error}");
                }
                *error = Some(new_error);
                *next_attempt_at = Instant::now() + *retry_delay;
                *retry_delay = (*retry_delay * 2).min(MAX_RETRY_DELAY);
            }
        }
    }

    /// Sends a datagram without blocking.
    pub(super) fn send(&self, datagram: &[u8], to: SocketAddr) -> io::Result<()> {
        match &self.state {
            SocketState::Bound { sender, .. } => sender.send_to(datagram, to).map(|_| ()),
            SocketState::Unbound { .. } => Err(io::ErrorKind::AddrNotAvailable.into()),
        }
    }

    /// Receives one datagram into `buffer`. Returns its source address, or `None` after a socket error.
    pub(super) fn poll_recv(
        &self,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<Option<SocketAddr>> {
        match &self.state {
            SocketState::Bound { receiver, .. } => receiver.poll_recv_from(context, buffer).map(Result::ok),
            SocketState::Unbound { .. } => Poll::Pending,
        }
    }

    /// Returns the text of an alarm if the socket is not bound.
    pub(super) fn bind_error(&self) -> Option<String> {
        match &self.state {
            SocketState::Bound { .. } => None,
            SocketState::Unbound { error, .. } => {
                let error = error.as_ref().map_or_else(|| "not tried yet".to_owned(), ToString::to_string);
                Some(format!("link {} of this host is not open: {error}", self.address))
            }
        }
    }
}

fn bind(address: SocketAddr) -> io::Result<(UdpSocket, std::net::UdpSocket)> {
    let sender = std::net::UdpSocket::bind(address)?;
    sender.set_nonblocking(true)?;
    Ok((UdpSocket::from_std(sender.try_clone()?)?, sender))
}
