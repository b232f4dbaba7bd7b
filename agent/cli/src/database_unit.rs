//! Recognises the systemd units with which Debian starts PostgreSQL.

use palisade_postgres::PgCluster as Database;

/// A unit such as `postgresql@15-main.service`, or `postgresql.service`.
pub(crate) struct DatabaseUnit {
    /// The PostgreSQL cluster that the unit starts. `None` for `postgresql.service`, which starts all clusters.
    pub(crate) database: Option<Database>,
}

impl DatabaseUnit {
    /// Returns `None` for the name of any other unit.
    pub(crate) fn parse(unit: &str) -> Option<Self> {
        let name = unit.strip_suffix(".service").unwrap_or(unit).strip_prefix("postgresql")?;
        let database = match name.strip_prefix('@') {
            Some(instance) => Some(instance.replacen('-', "/", 1).parse().ok()?),
            None if name.is_empty() => None,
            None => return None,
        };
        Some(Self { database })
    }
}

/// Whether this unit starts PostgreSQL as Debian installs it.
pub(crate) fn is_postgres_unit(unit: &str) -> bool {
    DatabaseUnit::parse(unit).is_some()
}
