//! What `pg_controldata` says about a data directory.

use std::collections::BTreeMap;
use std::path::Path;

use crate::{Lsn, PgCluster, run_for_output};

/// A standby that answers queries needs at least the primary's values of these settings (PostgreSQL's manual, "Hot Standby"). Each comes with
/// its name in the output of `pg_controldata`.
pub const STANDBY_MINIMUMS: [(&str, &str); 5] = [
    ("max_connections", "max_connections"),
    ("max_worker_processes", "max_worker_processes"),
    ("max_wal_senders", "max_wal_senders"),
    ("max_prepared_transactions", "max_prepared_xacts"),
    ("max_locks_per_transaction", "max_locks_per_xact"),
];

/// What the last server has done with the data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ControlState {
    /// A primary has stopped cleanly.
    StoppedPrimary,
    /// A primary runs, stops, or has crashed.
    Primary,
    /// A primary that has crashed applies its own WAL.
    CrashRecovery,
    /// A standby runs, has stopped, or has crashed.
    Standby,
}

/// The control file of a data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ControlData {
    /// All copies of a database have the same number.
    pub system_id: String,
    /// What the last server has done.
    pub state: ControlState,
    /// Where the record of the last checkpoint begins.
    pub checkpoint: Lsn,
    /// The values of [`STANDBY_MINIMUMS`] on the primary that wrote this data.
    pub standby_minimums: BTreeMap<&'static str, u32>,
    /// The size of a file of the WAL.
    pub segment_bytes: u64,
    /// Whether the pages of the data have checksums.
    pub has_checksums: bool,
}

impl PgCluster {
    /// Reads the control file in a data directory of this version.
    ///
    /// # Errors
    /// The words of `pg_controldata`.
    pub fn read_control_data(&self, data: &Path) -> Result<ControlData, String> {
        let text = run_for_output(self.command("pg_controldata")?.arg("--pgdata").arg(data))?;
        ControlData::parse(&text)
            .ok_or_else(|| format!("pg_controldata has printed unknown lines about {}", data.display()))
    }
}

impl ControlData {
    /// Reads the English output of `pg_controldata`.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let value = |name: &str| {
            text.lines().find_map(|line| Some(line.strip_prefix(name)?.strip_prefix(':')?.trim()))
        };
        let minimum = |(setting, shown)| Some((setting, value(&format!("{shown} setting"))?.parse().ok()?));
        Some(Self {
            system_id: value("Database system identifier")?.to_owned(),
            state: match value("Database cluster state")? {
                "shut down" => ControlState::StoppedPrimary,
                "shut down in recovery" | "in archive recovery" => ControlState::Standby,
                "in crash recovery" => ControlState::CrashRecovery,
                _ => ControlState::Primary,
            },
            checkpoint: value("Latest checkpoint location")?.parse().ok()?,
            standby_minimums: STANDBY_MINIMUMS.into_iter().map(minimum).collect::<Option<_>>()?,
            segment_bytes: value("Bytes per WAL segment")?.parse().ok()?,
            has_checksums: value("Data page checksum version")? != "0",
        })
    }
}
