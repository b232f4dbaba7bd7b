//! Checks, outside any session, whether a BMC responds at all. If the BMC answers a ping but ignores a
//! session, the BMC has restarted or has closed that session, so waiting longer is pointless.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};

use tokio::net::UdpSocket;

use super::message::{self, GetChannelAuthCapabilities};
use super::rmcp::{self, MAX_DATAGRAM_LEN};

/// Pings a BMC from a separate socket. Some BMCs identify a session by the client's port, and end the session
/// if a packet outside the session arrives from that port.
pub(super) struct BmcPing {
    socket: UdpSocket,
}

impl BmcPing {
    pub(super) async fn new(address: SocketAddr) -> io::Result<Self> {
        Ok(Self { socket: connect_udp(address).await? })
    }

    pub(super) async fn send(&self) -> io::Result<()> {
        let message = message::encode(&GetChannelAuthCapabilities.into(), 0);
        self.socket.send(&rmcp::frame_sessionless(&message)).await.map(drop)
    }

    /// Completes when the BMC answers a ping. Never completes after a socket error.
    pub(super) async fn wait_for_response(&self) {
        let mut buffer = [0; MAX_DATAGRAM_LEN];
        loop {
            let Ok(len) = self.socket.recv(&mut buffer).await else {
                // The BMC is unreachable. The session's socket gets the same error, so the session reports
                // it.
                return std::future::pending().await;
            };
            let datagram = buffer.get(..len).unwrap_or_default();
            let response = rmcp::parse_sessionless(datagram).and_then(message::decode);
            if response.is_ok_and(|response| response.is_response_to(&GetChannelAuthCapabilities.into(), 0)) {
                return;
            }
        }
    }
}

/// Opens a UDP socket that is connected to `address`, so that it receives only that peer's datagrams and
/// reports ICMP errors.
pub(super) async fn connect_udp(address: SocketAddr) -> io::Result<UdpSocket> {
    let local: SocketAddr = match address {
        SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
        SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
    };
    let socket = UdpSocket::bind(local).await?;
    socket.connect(address).await?;
    Ok(socket)
}
