//! Finds the WAL senders that hold up a shutdown.
//!
//! PostgreSQL exits only after every connected standby has confirmed the shutdown checkpoint. If a standby is
//! dead, frozen or cut off, that takes until `wal_sender_timeout`. The server answers no queries during a
//! shutdown, so the progress of a sender is read from its process title and its socket. A sender that makes
//! progress is never reported, however far its standby is behind.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use nix::unistd::Pid;
use palisade_os::{file, host};

/// A sender that makes no progress for this long is stalled. This is longer than a running primary waits for
/// a standby with a slow disk.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);

/// The observable state of a sender. Any change counts as progress.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct SenderProgress {
    /// The process title, which contains the position up to which the WAL has been sent.
    pub(super) process_title: String,
    /// The bytes in the socket that the standby's host has not acknowledged, or `None` if that is unknown.
    pub(super) queued_bytes: Option<u64>,
    /// Whether the server has written its last WAL record.
    pub(super) is_wal_complete: bool,
}

impl SenderProgress {
    /// Until the shutdown checkpoint is written, the sender of a healthy standby may simply have nothing to
    /// send.
    fn waits_for_standby(&self) -> bool {
        self.is_wal_complete || self.queued_bytes.is_some_and(|bytes| bytes > 0)
    }
}

/// Remembers when each sender last made progress during one shutdown.
#[derive(Default)]
pub(super) struct SenderStallDetector {
    last_progress: BTreeMap<Pid, (SenderProgress, Instant)>,
}

impl SenderStallDetector {
    /// Records a reading of a sender, and returns whether that sender is stalled.
    pub(super) fn observe(&mut self, sender: Pid, progress: SenderProgress, now: Instant) -> bool {
        if let Some((previous, since)) = self.last_progress.get(&sender)
            && *previous == progress
        {
            return progress.waits_for_standby() && now >= *since + STALL_TIMEOUT;
        }
        self.last_progress.insert(sender, (progress, now));
        false
    }
}

/// Returns the length of the send queue of a process's TCP connection. A process that has exited, or cannot
/// be inspected, yields `None`.
pub(super) fn queued_bytes(process: Pid) -> Option<u64> {
    let mut inodes = Vec::new();
    for descriptor in file::list(Path::new(&format!("/proc/{process}/fd"))).ok()? {
        if let Ok(Some(target)) = file::link_target(&descriptor)
            && let Some(inode) = target.to_string_lossy().strip_prefix("socket:[")
        {
            inodes.push(inode.trim_end_matches(']').to_owned());
        }
    }
    for table in ["net/tcp", "net/tcp6"] {
        for row in host::read_process_file(process.as_raw(), table).ok()?.lines() {
            // The fifth column is `tx_queue:rx_queue`, and the tenth is the inode (Linux,
            // Documentation/networking/proc_net_tcp.rst).
            let columns: Vec<&str> = row.split_whitespace().collect();
            if let [_, _, _, _, queues, _, _, _, _, inode, ..] = columns[..]
                && inodes.iter().any(|own| own == inode)
            {
                return u64::from_str_radix(queues.split_once(':')?.0, 16).ok();
            }
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::net::{TcpListener, TcpStream};
    use std::os::fd::OwnedFd;
    use std::process::{Command, Stdio};

    use super::*;

    /// Takes one reading a second, and returns the first second in which the sender counts as stalled.
    fn first_stall(reading: impl Fn(u64) -> (u64, Option<u64>, bool)) -> Option<u64> {
        let start = Instant::now();
        let mut detector = SenderStallDetector::default();
        (0..60).find(|second| {
            let (sent, queued_bytes, is_wal_complete) = reading(*second);
            let progress = SenderProgress {
                process_title: format!("streaming 0/{sent}"),
                queued_bytes,
                is_wal_complete,
            };
            detector.observe(Pid::from_raw(7), progress, start + Duration::from_secs(*second))
        })
    }

    #[test]
    fn a_sender_is_stalled_only_if_it_waits_for_its_standby_without_progress() {
        assert_eq!(first_stall(|_| (1, Some(4096), false)), Some(5), "a full socket delays the checkpoint");
        assert_eq!(first_stall(|_| (1, Some(0), true)), Some(5), "a frozen standby never confirms");
        assert_eq!(first_stall(|_| (1, None, true)), Some(5), "the socket cannot be inspected");
        assert_eq!(first_stall(|second| (1, Some(0), second >= 20)), Some(25), "a long checkpoint");
        assert_eq!(first_stall(|_| (1, None, false)), None, "an unknown queue proves nothing");
        assert_eq!(first_stall(|second| (second / 4, Some(4096), true)), None, "a standby catches up");
        assert_eq!(first_stall(|second| (1, Some(99 - second), true)), None, "a slow link drains the socket");
    }

    #[test]
    fn the_send_queue_of_a_process_is_read() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut stream = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let socket = OwnedFd::from(stream.try_clone().unwrap());
        let mut holder =
            Command::new("cat").stdin(Stdio::piped()).stdout(socket).stderr(Stdio::null()).spawn().unwrap();
        let pid = Pid::from_raw(holder.id().try_into().unwrap());
        assert_eq!(queued_bytes(pid), Some(0));

        stream.set_nonblocking(true).unwrap();
        while stream.write(&[0; 4096]).is_ok() {}
        assert!(queued_bytes(pid).unwrap() > 0);

        holder.wait().unwrap();
        assert_eq!(queued_bytes(pid), None);
    }
}
