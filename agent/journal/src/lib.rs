//! Reads the journals that agents write. A journal is a host's audit log: a series of JSON records, each of
//! which contains the hash of the previous one.
//!
//! This crate finds records, verifies the hash chain, explains incidents, and creates and verifies fence
//! certificates. It never modifies a journal. The agent's writer uses the format in [`mod@line`].

pub mod certificate;
pub mod excerpt;
pub mod files;
#[cfg(feature = "fuzz")]
pub mod fuzz;
pub mod history;
pub mod incident;
pub mod line;
mod marks;
mod read;
#[cfg(any(test, feature = "testing"))]
#[allow(missing_docs, clippy::unwrap_used, clippy::indexing_slicing, reason = "only tests use it")]
pub mod testing;
mod verify;

pub use line::{JournalLine, LineHash, MAX_EVENT_BYTES};
pub use marks::{JournalMarks, NAMES_MAX, find_marks};
pub use read::{last_matching, read_page, read_tail, scan, scan_file, scan_kind, scan_raw};
pub use verify::{ChainError, ChainErrorKind, ChainSummary, verify, verify_line};
