//! The log. Whoever speaks never waits (SAFE-5): lines go over a bounded channel to a thread of its own, and only that one
//! waits for stderr, which hangs when the disk that the log lies on does. What finds no room is counted and told later.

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

/// Lines that may wait for the thread (SAFE-12).
const LINES_MAX: usize = 1024;
/// A longer line is cut: it bounds what the lines that wait may hold.
const LINE_BYTES: usize = 8 * 1024;

/// The way to the thread.
#[derive(Clone)]
pub(crate) struct Log {
    to: SyncSender<LogMessage>,
    lost: Arc<AtomicU64>,
    /// Each line begins with its priority, as journald reads it.
    priorities: bool,
}

enum LogMessage {
    Line(Box<[u8]>),
    /// Everything before this is written.
    End(SyncSender<()>),
}

/// Logs from here on; to the journal as it is (it keeps the time itself), else with the time.
pub(crate) fn start() -> io::Result<Log> {
    let journald = is_journal(std::env::var("JOURNAL_STREAM").ok());
    let log = Log::to(io::stderr(), LINES_MAX, journald)?;
    let level = std::env::var("PALISADE_LOG").ok().and_then(|level| level.parse().ok());
    let subscriber = tracing_subscriber::fmt().with_writer(log.clone()).with_target(false).with_ansi(false);
    let subscriber = subscriber.with_max_level(level.unwrap_or(LevelFilter::INFO));
    if journald {
        subscriber.without_time().init();
    } else {
        subscriber.init();
    }
    Ok(log)
}

/// Whether stderr is the stream to journald that this variable names, `DEVICE:INODE`: it is inherited by programs whose stderr is another.
fn is_journal(stream: Option<String>) -> bool {
    let stderr = io::stderr().as_fd().try_clone_to_owned().and_then(|stderr| File::from(stderr).metadata());
    stderr.is_ok_and(|stderr| stream == Some(format!("{}:{}", stderr.dev(), stderr.ino())))
}

/// The priorities of sd-daemon(3).
fn priority(level: Level) -> &'static [u8] {
    match level {
        Level::ERROR => b"<3>",
        Level::WARN => b"<4>",
        Level::INFO => b"<6>",
        Level::DEBUG | Level::TRACE => b"<7>",
    }
}

impl Log {
    fn to(out: impl Write + Send + 'static, lines_max: usize, priorities: bool) -> io::Result<Self> {
        let (to, said) = mpsc::sync_channel(lines_max);
        let lost = Arc::new(AtomicU64::new(0));
        let log = Self { to, lost: lost.clone(), priorities };
        let thread = std::thread::Builder::new().name("palisade-log".to_owned());
        thread.stack_size(THREAD_STACK_BYTES).spawn(move || write_out(out, &said, &lost))?;
        Ok(log)
    }

    /// Says it as it is, in one line or several.
    pub(crate) fn write(&self, level: Level, text: &[u8]) {
        let mut kept =
            text.get(..LINE_BYTES).map_or_else(|| text.to_vec(), |start| [start, b"...\n"].concat());
        if self.priorities {
            kept = kept
                .split_inclusive(|byte| *byte == b'\n')
                .flat_map(|line| [priority(level), line])
                .flatten()
                .copied()
                .collect();
        }
        if self.to.try_send(LogMessage::Line(kept.into())).is_err() {
            self.lost.fetch_add(1, Relaxed);
        }
    }

    /// Waits until everything said is written, but no longer than `limit`.
    pub(crate) fn flush(&self, limit: Duration) {
        let (end, ended) = mpsc::sync_channel(1);
        if self.to.try_send(LogMessage::End(end)).is_ok() {
            // In time or not: nothing more can be done for it.
            let _ = ended.recv_timeout(limit);
        }
    }
}

fn write_out(mut out: impl Write, said: &Receiver<LogMessage>, lost: &AtomicU64) {
    while let Ok(said) = said.recv() {
        match said {
            // There is nowhere to say that nothing can be said.
            LogMessage::Line(line) => drop(out.write_all(&line)),
            LogMessage::End(end) => drop(end.try_send(())),
        }
        let lost = lost.swap(0, Relaxed);
        if lost > 0 {
            let told =
                format!("palisade: {lost} log lines were lost, because the system's log was too slow\n");
            drop(out.write_all(told.as_bytes()));
        }
    }
}

impl<'log> MakeWriter<'log> for Log {
    type Writer = Event<'log>;

    fn make_writer(&'log self) -> Event<'log> {
        Event { log: self, level: Level::INFO }
    }

    fn make_writer_for(&'log self, about: &Metadata<'_>) -> Event<'log> {
        Event { log: self, level: *about.level() }
    }
}

pub(crate) struct Event<'log> {
    log: &'log Log,
    level: Level,
}

/// The subscriber writes each event in one piece.
impl Write for Event<'_> {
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

    const LIMIT: Duration = Duration::from_secs(60);

    /// Stderr of a test: says that a line arrives, and then hangs until it is let go on.
    struct Hanging {
        arrived: SyncSender<Vec<u8>>,
        go_on: Receiver<()>,
    }

    impl Write for Hanging {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.arrived.send(bytes.to_vec()).map_err(io::Error::other)?;
            // Let go for good when the test drops the other end.
            let _ = self.go_on.recv();
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn safe_5_who_logs_never_waits_for_stderr_and_what_is_lost_is_told() {
        let (arrived, arrives) = mpsc::sync_channel(64);
        let (let_go, go_on) = mpsc::channel();
        let log = Log::to(Hanging { arrived, go_on }, 2, false).unwrap();
        log.write(Level::INFO, b"hangs\n");
        assert_eq!(arrives.recv_timeout(LIMIT).unwrap(), b"hangs\n");
        // Two wait, three find no room; that this returns is the promise.
        (0..5).for_each(|_| log.write(Level::INFO, b"more\n"));
        log.flush(Duration::from_millis(1));
        drop(let_go);
        let mut rest = Vec::new();
        while !rest.ends_with(b"too slow\nmore\nmore\n") {
            rest.extend(arrives.recv_timeout(LIMIT).unwrap());
        }
        let rest = String::from_utf8(rest).unwrap();
        assert_eq!(
            rest,
            "palisade: 3 log lines were lost, because the system's log was too slow\nmore\nmore\n"
        );
        log.write(Level::INFO, &[b'x'; LINE_BYTES + 1]);
        log.flush(LIMIT);
        let cut = arrives.try_recv().unwrap();
        assert_eq!((cut.len(), cut.ends_with(b"x...\n")), (LINE_BYTES + 4, true));
    }

    #[test]
    fn journald_is_told_the_priority_of_each_line() {
        let (arrived, arrives) = mpsc::sync_channel(64);
        let (let_go, go_on) = mpsc::channel();
        drop(let_go);
        let log = Log::to(Hanging { arrived, go_on }, 2, true).unwrap();
        let subscriber = tracing_subscriber::fmt()
            .with_writer(log.clone())
            .with_target(false)
            .with_ansi(false)
            .without_time();
        tracing::subscriber::with_default(subscriber.finish(), || tracing::warn!("ALARM: it is late"));
        assert_eq!(arrives.recv_timeout(LIMIT).unwrap(), b"<4> WARN ALARM: it is late\n");
        log.write(Level::ERROR, b"palisade: line 3\n  | here\n");
        assert_eq!(arrives.recv_timeout(LIMIT).unwrap(), b"<3>palisade: line 3\n<3>  | here\n");
        // An inherited variable, and a stderr of one's own.
        assert!(!is_journal(Some("0:0".to_owned())) && !is_journal(None));
    }
}
