//! Checks whether libvirt's daemon responds, by sending it two RPC calls directly. This is much cheaper than
//! running `virsh`, which loads about sixty libraries. The messages are defined in `virnetprotocol.x` and
//! `remote_protocol.x` in libvirt's sources.

use std::io;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;

/// The sockets of `virtqemud` and `libvirtd`, in the order in which `virsh` tries them.
const SOCKETS: [&str; 2] = ["/run/libvirt/virtqemud-sock", "/run/libvirt/libvirt-sock"];
const TIMEOUT: Duration = Duration::from_millis(250);
const REMOTE_PROGRAM: u32 = 0x2000_8086;
const PROTOCOL_VERSION: u32 = 1;
const STATUS_OK: u32 = 0;
/// The size of the length field that begins each message. The length includes this field.
const LENGTH_BYTES: u32 = 4;
/// The procedure numbers of the calls that begin and end every session. They take no arguments, and are
/// handled by the same worker threads as `virsh list`.
const AUTH_LIST: u32 = 66;
const CONNECT_CLOSE: u32 = 2;
const TYPE_CALL: u32 = 0;
const TYPE_REPLY: u32 = 1;
/// The length of a message without arguments.
const EMPTY_MESSAGE_BYTES: u32 = 28;

/// Returns true if the daemon has answered. False proves nothing, because the daemon may be slow or listen on
/// another socket.
pub(super) async fn is_responsive() -> bool {
    let Some(socket) = SOCKETS.iter().find(|socket| std::path::Path::new(socket).exists()) else {
        return false;
    };
    let ping = async { run_session(UnixStream::connect(socket).await?).await };
    matches!(tokio::time::timeout(TIMEOUT, ping).await, Ok(Ok(true)))
}

async fn run_session(mut stream: UnixStream) -> io::Result<bool> {
    for (serial, procedure) in (0..).zip([AUTH_LIST, CONNECT_CLOSE]) {
        let header = |kind| {
            [REMOTE_PROGRAM, PROTOCOL_VERSION, procedure, kind, serial, STATUS_OK]
                .map(u32::to_be_bytes)
                .concat()
        };
        stream.write_all(&[EMPTY_MESSAGE_BYTES.to_be_bytes().to_vec(), header(TYPE_CALL)].concat()).await?;
        let length =
            u8::try_from(stream.read_u32().await?.saturating_sub(LENGTH_BYTES)).map_err(io::Error::other)?;
        let mut reply = vec![0; length.into()];
        stream.read_exact(&mut reply).await?;
        if !reply.starts_with(&header(TYPE_REPLY)) {
            return Ok(false);
        }
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_ping_succeeds_only_if_both_calls_succeed() {
        let bytes = |words: &[u32]| words.iter().flat_map(|word| word.to_be_bytes()).collect::<Vec<_>>();
        for (status, expected) in [(0, true), (1, false)] {
            let (client, mut daemon) = UnixStream::pair().unwrap();
            let mut calls = Vec::new();
            let replies = [36, 0x2000_8086, 1, 66, 1, 0, 0, 1, 0, 28, 0x2000_8086, 1, 2, 1, 1, status];
            daemon.write_all(&bytes(&replies)).await.unwrap();
            assert_eq!(run_session(client).await.unwrap(), expected);
            daemon.read_to_end(&mut calls).await.unwrap();
            assert_eq!(calls, bytes(&[28, 0x2000_8086, 1, 66, 0, 0, 0, 28, 0x2000_8086, 1, 2, 0, 1, 0]));
        }
    }
}
