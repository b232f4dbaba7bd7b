//! A minimal `tracing` subscriber that writes one line to stderr for each event. Unlike `tracing-subscriber`,
//! it adds almost nothing to the size of the binary.

use std::fmt::{self, Write as _};
use std::io::Write as _;

use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Metadata, Subscriber};

/// Logs all events of level INFO and above to stderr. Under journald, each line gets a priority prefix.
pub(crate) fn init() {
    let is_journald = std::env::var_os("JOURNAL_STREAM").is_some();
    // Only a second call could fail.
    let _ = tracing::subscriber::set_global_default(StderrSubscriber { is_journald });
}

struct StderrSubscriber {
    is_journald: bool,
}

impl Subscriber for StderrSubscriber {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        *metadata.level() <= Level::INFO
    }

    fn event(&self, event: &Event<'_>) {
        let level = *event.metadata().level();
        let mut line =
            if self.is_journald { journald_prefix(level).to_owned() } else { format!("{level}: ") };
        event.record(&mut LineWriter(&mut line));
        line.push('\n');
        // There is no other place to report a failure to write the log.
        let _ = std::io::stderr().write_all(line.as_bytes());
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}

/// Returns the priority prefix for `level`, as defined in sd-daemon(3).
fn journald_prefix(level: Level) -> &'static str {
    if level == Level::ERROR {
        "<3>"
    } else if level == Level::WARN {
        "<4>"
    } else {
        "<6>"
    }
}

struct LineWriter<'line>(&'line mut String);

impl Visit for LineWriter<'_> {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        // Writing to a string does not fail.
        let _ = if field.name() == "message" {
            write!(self.0, "{value:?}")
        } else {
            write!(self.0, " {field}={value:?}")
        };
    }
}
