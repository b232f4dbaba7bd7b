//! Reads the control file of a data directory by parsing the output of `pg_controldata`.

use std::collections::BTreeMap;
use std::path::Path;

use crate::{Lsn, PgCluster, run_for_output};

/// The settings that must be at least as high on a hot standby as on its primary (PostgreSQL's manual,
/// "Hot Standby"). Each pair holds the name of the setting and its label in the output of `pg_controldata`.
pub const STANDBY_MINIMUMS: [(&str, &str); 5] = [
    ("max_connections", "max_connections"),
    ("max_worker_processes", "max_worker_processes"),
    ("max_wal_senders", "max_wal_senders"),
    ("max_prepared_transactions", "max_prepared_xacts"),
    ("max_locks_per_transaction", "max_locks_per_xact"),
];

/// The state in which the most recent server left the data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ControlState {
    /// A primary has stopped cleanly.
    StoppedPrimary,
    /// A primary is running, is shutting down, or has crashed.
    Primary,
    /// A primary is replaying its own WAL after a crash.
    CrashRecovery,
    /// A standby is running, has stopped, or has crashed.
    Standby,
}

/// The control file of a data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ControlData {
    /// The system identifier, which is the same on a primary and all its replicas.
    pub system_id: String,
    /// The state in which the most recent server left the data directory.
    pub state: ControlState,
    /// Where the record of the last checkpoint begins.
    pub checkpoint: Lsn,
    /// The values of [`STANDBY_MINIMUMS`] on the primary that wrote this data.
    pub standby_minimums: BTreeMap<&'static str, u32>,
    /// The size of a WAL segment.
    pub segment_bytes: u64,
    /// Whether data checksums are enabled.
    pub has_checksums: bool,
}

impl PgCluster {
    /// Reads the control file in `data`, which must belong to this cluster's major version.
    ///
    /// # Errors
    /// `pg_controldata` fails, or its output cannot be parsed.
    pub fn read_control_data(&self, data: &Path) -> Result<ControlData, String> {
        let text = run_for_output(self.command("pg_controldata")?.arg("--pgdata").arg(data))?;
        ControlData::parse(&text)
            .ok_or_else(|| format!("pg_controldata printed unexpected output for {}", data.display()))
    }
}

impl ControlData {
    /// Parses the English output of `pg_controldata`.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let value = |name: &str| {
            text.lines().find_map(|line| Some(line.strip_prefix(name)?.strip_prefix(':')?.trim()))
        };
        let parse_minimum =
            |(setting, label)| Some((setting, value(&format!("{label} setting"))?.parse().ok()?));
        Some(Self {
            system_id: value("Database system identifier")?.to_owned(),
            state: match value("Database cluster state")? {
                "shut down" => ControlState::StoppedPrimary,
                "shut down in recovery" | "in archive recovery" => ControlState::Standby,
                "in crash recovery" => ControlState::CrashRecovery,
                _ => ControlState::Primary,
            },
            checkpoint: value("Latest checkpoint location")?.parse().ok()?,
            standby_minimums: STANDBY_MINIMUMS.into_iter().map(parse_minimum).collect::<Option<_>>()?,
            segment_bytes: value("Bytes per WAL segment")?.parse().ok()?,
            has_checksums: value("Data page checksum version")? != "0",
        })
    }
}
