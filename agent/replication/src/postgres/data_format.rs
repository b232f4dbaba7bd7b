//! Compares the properties of the control file that can differ between replicas of one database.
//!
//! `pg_rewind` copies only the changed blocks, but it replaces the whole control file with the primary's. It
//! compares only the system identifier and the format versions (`sanityChecks` in PostgreSQL's
//! `pg_rewind.c`). An administrator can change two other properties on a single host, and the WAL carries
//! neither to the standbys: data checksums with `pg_checksums`, and the size of WAL segments with
//! `pg_resetwal`. The remaining sizes in the control file are fixed when PostgreSQL is compiled, and a server
//! refuses data that was written with different sizes.

use palisade_postgres::ControlData;
use serde::Deserialize;

use super::remote::RemoteServer;

/// The properties that must be equal for a rewind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
pub(super) struct DataFormat {
    has_checksums: bool,
    segment_bytes: u64,
}

impl DataFormat {
    /// A query that returns one row with the format of a running server.
    pub(super) const QUERY: &str = "select current_setting('data_checksums') = 'on' as has_checksums, \
        pg_size_bytes(current_setting('wal_segment_size')) as segment_bytes";

    pub(super) fn from_control(control: &ControlData) -> Self {
        Self { has_checksums: control.has_checksums, segment_bytes: control.segment_bytes }
    }

    pub(super) fn read(primary: &mut RemoteServer<'_>) -> Result<Self, String> {
        let row = primary.query_value(&format!("select to_json(one)::text from ({}) one", Self::QUERY))?;
        serde_json::from_str(&row)
            .map_err(|_| format!("PostgreSQL returned {row:?} instead of its data format"))
    }

    /// Describes how this replica differs from the primary, if it does.
    pub(super) fn difference_from(self, primary: Self) -> Option<String> {
        if self.has_checksums != primary.has_checksums {
            let state = |format: Self| if format.has_checksums { "enabled" } else { "disabled" };
            return Some(format!(
                "data checksums are {} on the primary and {} on this replica",
                state(primary),
                state(self)
            ));
        }
        if self.segment_bytes != primary.segment_bytes {
            return Some(format!(
                "WAL segments have {} MiB on the primary and {} MiB on this replica",
                primary.segment_bytes >> 20,
                self.segment_bytes >> 20
            ));
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_difference_is_described_with_both_values() {
        let default_format = DataFormat { has_checksums: false, segment_bytes: 16 << 20 };
        let with_checksums = DataFormat { has_checksums: true, ..default_format };
        let large_segments = DataFormat { segment_bytes: 64 << 20, ..default_format };
        assert_eq!(with_checksums.difference_from(with_checksums), None);
        for (replica, primary, expected) in [
            (
                default_format,
                with_checksums,
                "data checksums are enabled on the primary and disabled on this replica",
            ),
            (
                with_checksums,
                default_format,
                "data checksums are disabled on the primary and enabled on this replica",
            ),
            (
                default_format,
                large_segments,
                "WAL segments have 64 MiB on the primary and 16 MiB on this replica",
            ),
        ] {
            assert_eq!(replica.difference_from(primary).as_deref(), Some(expected));
        }
    }
}
