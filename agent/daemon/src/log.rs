//! Non-blocking logging to stderr.
//!
//! A write to stderr can hang when the disk behind the log does, and the agent's main loop must never block
//! (SAFE-5). So messages go through a bounded channel to a dedicated writer thread. If the channel is full, a
//! message is dropped, and the number of dropped messages is logged later.
//!
//! A tag such as SAFE-5, or the test prefix `safe_5`, refers to a safety rule in `agent/ARCHITECTURE.md`.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::mpsc::{self, Receiver, SyncSender};
use std::time::Duration;

use tracing::{Level, Metadata};
use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::fmt::MakeWriter;

use crate::realtime::THREAD_STACK_BYTES;

/// SAFE-12: the limit for messages that are waiting for the writer thread.
const MAX_QUEUED_MESSAGES: usize = 1024;
/// The size at which a message is truncated. This bounds the memory of the queue.
const MAX_MESSAGE_BYTES: usize = 8 * 1024;

/// A handle for sending messages to the writer thread.
#[derive(Clone)]
pub(crate) struct Log {
    sender: SyncSender<LogMessage>,
    dropped_count: Arc<AtomicU64>,
    /// Whether each line gets a priority prefix for journald.
    has_priority_prefix: bool,
}

enum LogMessage {
    Line(Box<[u8]>),
    /// Asks for a reply once all earlier messages have been written.
    Flush(SyncSender<()>),
}

/// Starts the writer thread, and installs the global `tracing` subscriber. Timestamps are omitted if stderr
/// goes to journald, which adds its own.
pub(crate) fn start() -> io::Result<Log> {
    let is_journald = is_journald_stream(std::env::var("JOURNAL_STREAM").ok());
    let log = Log::spawn(io::stderr(), MAX_QUEUED_MESSAGES, is_journald)?;
    let level = std::env::var("PALISADE_LOG").ok().and_then(|level| level.parse().ok());
    let subscriber = tracing_subscriber::fmt().with_writer(log.clone()).with_target(false).with_ansi(false);
    let subscriber = subscriber.with_max_level(level.unwrap_or(LevelFilter::INFO));
    if is_journald {
        subscriber.without_time().init();
    } else {
        subscriber.init();
    }
    Ok(log)
}

/// Whether stderr is the stream that `JOURNAL_STREAM` identifies as `DEVICE:INODE`. The variable alone proves
/// nothing, because a process with a redirected stderr inherits it too.
fn is_journald_stream(stream: Option<String>) -> bool {
    let stderr = io::stderr().as_fd().try_clone_to_owned().and_then(|stderr| File::from(stderr).metadata());
    stderr.is_ok_and(|stderr| stream == Some(format!("{}:{}", stderr.dev(), stderr.ino())))
}

/// Returns the prefix for a level, as defined in sd-daemon(3).
fn priority_prefix(level: Level) -> &'static [u8] {
    match level {
        Level::ERROR => b"<3>",
        Level::WARN => b"<4>",
        Level::INFO => b"<6>",
        Level::DEBUG | Level::TRACE => b"<7>",
    }
}

impl Log {
    fn spawn(
        out: impl Write + Send + 'static,
        capacity: usize,
        has_priority_prefix: bool,
    ) -> io::Result<Self> {
        let (sender, messages) = mpsc::sync_channel(capacity);
        let dropped_count = Arc::new(AtomicU64::new(0));
        let log = Self { sender, dropped_count: dropped_count.clone(), has_priority_prefix };
        let thread = std::thread::Builder::new().name("palisade-log".to_owned());
        thread.stack_size(THREAD_STACK_BYTES).spawn(move || run_writer(out, &messages, &dropped_count))?;
        Ok(log)
    }

    /// Queues `text`, which may have several lines, without formatting it.
    pub(crate) fn write(&self, level: Level, text: &[u8]) {
        let mut message =
            text.get(..MAX_MESSAGE_BYTES).map_or_else(|| text.to_vec(), |start| [start, b"...\n"].concat());
        if self.has_priority_prefix {
            message = message
                .split_inclusive(|byte| *byte == b'\n')
                .flat_map(|line| [priority_prefix(level), line])
                .flatten()
                .copied()
                .collect();
        }
        if self.sender.try_send(LogMessage::Line(message.into())).is_err() {
            self.dropped_count.fetch_add(1, Relaxed);
        }
    }

    /// Waits for at most `timeout` until all queued messages have been written.
    pub(crate) fn flush(&self, timeout: Duration) {
        let (reply, flushed) = mpsc::sync_channel(1);
        if self.sender.try_send(LogMessage::Flush(reply)).is_ok() {
            // After a timeout, there is nothing more that can be done.
            let _ = flushed.recv_timeout(timeout);
        }
    }
}

fn run_writer(mut out: impl Write, messages: &Receiver<LogMessage>, dropped_count: &AtomicU64) {
    while let Ok(message) = messages.recv() {
        match message {
            // A write error is ignored, because there is nowhere to report it.
            LogMessage::Line(line) => drop(out.write_all(&line)),
            LogMessage::Flush(reply) => drop(reply.try_send(())),
        }
        let dropped_count = dropped_count.swap(0, Relaxed);
        if dropped_count > 0 {
            let notice = format!(
                "palisade: {dropped_count} log lines were lost, because the system's log was too slow\n"
            );
            drop(out.write_all(notice.as_bytes()));
        }
    }
}

impl<'log> MakeWriter<'log> for Log {
    type Writer = EventWriter<'log>;

    fn make_writer(&'log self) -> EventWriter<'log> {
        EventWriter { log: self, level: Level::INFO }
    }

    fn make_writer_for(&'log self, metadata: &Metadata<'_>) -> EventWriter<'log> {
        EventWriter { log: self, level: *metadata.level() }
    }
}

/// The writer for one `tracing` event.
pub(crate) struct EventWriter<'log> {
    log: &'log Log,
    level: Level,
}

/// The `tracing` subscriber passes each event to `write` in a single call, so no buffering is needed.
impl Write for EventWriter<'_> {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.log.write(self.level, line);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEST_TIMEOUT: Duration = Duration::from_secs(60);

    /// A fake stderr that reports each write, and then blocks until the test releases it.
    struct HangingStderr {
        write_sender: SyncSender<Vec<u8>>,
        released: Receiver<()>,
    }

    impl Write for HangingStderr {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.write_sender.send(bytes.to_vec()).map_err(io::Error::other)?;
            // Once the test has dropped the sender, this no longer blocks.
            let _ = self.released.recv();
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn safe_5_logging_does_not_block_and_dropped_messages_are_reported() {
        let (write_sender, writes) = mpsc::sync_channel(64);
        let (release, released) = mpsc::channel();
        let log = Log::spawn(HangingStderr { write_sender, released }, 2, false).unwrap();
        log.write(Level::INFO, b"hangs\n");
        assert_eq!(writes.recv_timeout(TEST_TIMEOUT).unwrap(), b"hangs\n");
        // Two messages are queued and three are dropped. None of the calls may block.
        for _ in 0..5 {
            log.write(Level::INFO, b"more\n");
        }
        log.flush(Duration::from_millis(1));
        drop(release);
        let mut output = Vec::new();
        while !output.ends_with(b"too slow\nmore\nmore\n") {
            output.extend(writes.recv_timeout(TEST_TIMEOUT).unwrap());
        }
        let output = String::from_utf8(output).unwrap();
        assert_eq!(
            output,
            "palisade: 3 log lines were lost, because the system's log was too slow\nmore\nmore\n"
        );
        log.write(Level::INFO, &[b'x'; MAX_MESSAGE_BYTES + 1]);
        log.flush(TEST_TIMEOUT);
        let truncated = writes.try_recv().unwrap();
        assert_eq!((truncated.len(), truncated.ends_with(b"x...\n")), (MAX_MESSAGE_BYTES + 4, true));
    }

    #[test]
    fn each_line_for_journald_has_a_priority_prefix() {
        let (write_sender, writes) = mpsc::sync_channel(64);
        let (release, released) = mpsc::channel();
        drop(release);
        let log = Log::spawn(HangingStderr { write_sender, released }, 2, true).unwrap();
        let subscriber = tracing_subscriber::fmt()
            .with_writer(log.clone())
            .with_target(false)
            .with_ansi(false)
            .without_time();
        tracing::subscriber::with_default(subscriber.finish(), || tracing::warn!("ALARM: it is late"));
        assert_eq!(writes.recv_timeout(TEST_TIMEOUT).unwrap(), b"<4> WARN ALARM: it is late\n");
        log.write(Level::ERROR, b"palisade: line 3\n  | here\n");
        assert_eq!(writes.recv_timeout(TEST_TIMEOUT).unwrap(), b"<3>palisade: line 3\n<3>  | here\n");
        // The variable is ignored if it refers to a stream other than stderr.
        assert!(!is_journald_stream(Some("0:0".to_owned())) && !is_journald_stream(None));
    }
}
