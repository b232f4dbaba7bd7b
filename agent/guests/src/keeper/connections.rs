//! Finds a guest's TCP connections to the servers of its network disks, by reading `/proc/net/tcp`.

use std::collections::BTreeSet;
use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use palisade_libvirt::definition::NetworkDisk;
use palisade_os::file;

use crate::libvirt;

const ESTABLISHED: &str = "01";
/// The states FIN-WAIT-1, LAST-ACK and CLOSING, in which a closed connection still sends data.
const CLOSING: [&str; 3] = ["04", "09", "0B"];

/// The local and the remote end.
pub(super) type TcpConnection = (SocketAddr, SocketAddr);

/// A line of `/proc/net/tcp`.
struct Socket {
    ends: TcpConnection,
    inode: String,
    /// Whether the socket is closed, but has more left to send than its FIN.
    is_still_sending: bool,
    /// Whether the connection is established and is not retransmitting.
    is_healthy: bool,
}

impl Socket {
    fn parse(line: &str) -> Option<Self> {
        let &[_, local, remote, state, queues, _, retransmissions, _, _, inode, ..] =
            line.split_whitespace().collect::<Vec<_>>().as_slice()
        else {
            return None;
        };
        let unsent = u64::from_str_radix(queues.split_once(':')?.0, 16).ok()?;
        Some(Self {
            ends: (parse_address(local)?, parse_address(remote)?),
            inode: inode.to_owned(),
            is_still_sending: CLOSING.contains(&state) && unsent > 1,
            is_healthy: state == ESTABLISHED && u64::from_str_radix(retransmissions, 16) == Ok(0),
        })
    }

    fn all() -> Vec<Self> {
        // A host without IPv6 lacks the second file.
        let tables =
            ["/proc/net/tcp", "/proc/net/tcp6"].map(|path| fs::read_to_string(path).unwrap_or_default());
        tables.iter().flat_map(|table| table.lines()).filter_map(Self::parse).collect()
    }
}

/// Parses `ADDRESS:PORT`. The kernel prints the address as hexadecimal 32-bit words in native byte order.
fn parse_address(text: &str) -> Option<SocketAddr> {
    let (words, port) = text.split_once(':')?;
    let word =
        |offset: usize| u32::from_str_radix(words.get(offset..offset + 8)?, 16).ok().map(u32::to_ne_bytes);
    let bytes = (0..words.len()).step_by(8).map(word).collect::<Option<Vec<_>>>()?.concat();
    let ip = <[u8; 4]>::try_from(bytes.as_slice())
        .map(IpAddr::from)
        .or_else(|_| <[u8; 16]>::try_from(bytes.as_slice()).map(IpAddr::from));
    Some(SocketAddr::new(ip.ok()?, u16::from_str_radix(port, 16).ok()?))
}

fn sockets_of(pid: u32) -> Vec<Socket> {
    // A process that has ended opens no further connection.
    let links = file::list(Path::new(&format!("/proc/{pid}/fd"))).unwrap_or_default();
    let open_files: BTreeSet<PathBuf> = links.iter().filter_map(|link| fs::read_link(link).ok()).collect();
    let process_sockets = Socket::all()
        .into_iter()
        .filter(|socket| open_files.contains(Path::new(&format!("socket:[{}]", socket.inode))));
    process_sockets.collect()
}

pub(super) fn connections_of(pid: u32) -> Vec<TcpConnection> {
    sockets_of(pid).into_iter().map(|socket| socket.ends).collect()
}

/// Whether a running guest has a healthy connection to one of this disk's server ports.
pub(super) fn is_connected_to(domain: &str, disk: &NetworkDisk) -> bool {
    let is_to_disk_server =
        |socket: &Socket| disk.servers.iter().any(|(_, port)| *port == socket.ends.1.port());
    libvirt::qemu_pid(domain).is_some_and(|pid| {
        sockets_of(pid).iter().any(|socket| socket.is_healthy && is_to_disk_server(socket))
    })
}

pub(super) fn find_still_sending(connections: &BTreeSet<TcpConnection>) -> Option<TcpConnection> {
    Socket::all()
        .into_iter()
        .find(|socket| socket.is_still_sending && connections.contains(&socket.ends))
        .map(|socket| socket.ends)
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::net::{TcpListener, TcpStream};

    use std::time::Duration;

    use palisade_os::wait;

    use super::*;

    #[test]
    fn safe_1_closed_connection_is_found_until_its_data_is_sent() {
        let server = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut client = TcpStream::connect(server.local_addr().unwrap()).unwrap();
        let ends = (client.local_addr().unwrap(), client.peer_addr().unwrap());
        assert!(connections_of(std::process::id()).contains(&ends));
        assert!(sockets_of(std::process::id()).iter().any(|socket| socket.ends == ends && socket.is_healthy));
        client.set_nonblocking(true).unwrap();
        while client.write(&[0; 1 << 16]).is_ok() {}
        drop(client);
        assert_eq!(find_still_sending(&[ends].into()), Some(ends));
        std::io::copy(&mut server.accept().unwrap().0, &mut std::io::sink()).unwrap();
        assert!(wait::until_true(Duration::from_secs(60), Duration::from_millis(20), || find_still_sending(
            &[ends].into()
        )
        .is_none()));
    }
}
