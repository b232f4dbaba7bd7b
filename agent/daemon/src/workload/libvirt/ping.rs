//! Whether libvirt's daemon answers, without the start of `virsh`, which loads some sixty libraries. The messages are those of
//! `virnetprotocol.x` and `remote_protocol.x` in libvirt's sources.

use std::io;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;

/// Of `virtqemud` and of `libvirtd`, in the order in which `virsh` tries them.
const SOCKETS: [&str; 2] = ["/run/libvirt/virtqemud-sock", "/run/libvirt/libvirt-sock"];
const TIMEOUT: Duration = Duration::from_millis(250);
const PROGRAM: u32 = 0x2000_8086;
/// Each session begins and ends with these calls. They have no arguments, and the same workers answer them as `virsh list`.
const AUTH_LIST: u32 = 66;
const CONNECT_CLOSE: u32 = 2;
const CALL: u32 = 0;
const REPLY: u32 = 1;
/// The length of a message without arguments.
const HEAD_BYTES: u32 = 28;

/// `false` proves nothing: the daemon may be slow, or listen elsewhere.
pub(super) async fn is_responsive() -> bool {
    let Some(socket) = SOCKETS.iter().find(|socket| std::path::Path::new(socket).exists()) else {
        return false;
    };
    let asked = async { session(UnixStream::connect(socket).await?).await };
    matches!(tokio::time::timeout(TIMEOUT, asked).await, Ok(Ok(true)))
}

async fn session(mut stream: UnixStream) -> io::Result<bool> {
    for (serial, procedure) in (0..).zip([AUTH_LIST, CONNECT_CLOSE]) {
        // The version is 1, and the status 0 means success.
        let header = |kind| [PROGRAM, 1, procedure, kind, serial, 0].map(u32::to_be_bytes).concat();
        stream.write_all(&[HEAD_BYTES.to_be_bytes().to_vec(), header(CALL)].concat()).await?;
        let length = u8::try_from(stream.read_u32().await?.saturating_sub(4)).map_err(io::Error::other)?;
        let mut reply = vec![0; length.into()];
        stream.read_exact(&mut reply).await?;
        if !reply.starts_with(&header(REPLY)) {
            return Ok(false);
        }
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn both_calls_need_a_reply_without_an_error() {
        let bytes = |words: &[u32]| words.iter().flat_map(|word| word.to_be_bytes()).collect::<Vec<_>>();
        for (status, expected) in [(0, true), (1, false)] {
            let ((ours, mut daemon), mut calls) = (UnixStream::pair().unwrap(), Vec::new());
            let replies = [36, 0x2000_8086, 1, 66, 1, 0, 0, 1, 0, 28, 0x2000_8086, 1, 2, 1, 1, status];
            daemon.write_all(&bytes(&replies)).await.unwrap();
            assert_eq!(session(ours).await.unwrap(), expected);
            daemon.read_to_end(&mut calls).await.unwrap();
            assert_eq!(calls, bytes(&[28, 0x2000_8086, 1, 66, 0, 0, 0, 28, 0x2000_8086, 1, 2, 0, 1, 0]));
        }
    }
}
