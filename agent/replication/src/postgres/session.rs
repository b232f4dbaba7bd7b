//! A session on the local server, with the queries that Palisade runs there.

use std::collections::BTreeMap;
use std::time::Duration;

use palisade_client::replication::ReplicaSettings;
use palisade_postgres::Lsn;
use postgres_protocol::password::scram_sha_256;
use serde::de::DeserializeOwned;
use tokio_postgres::{SimpleQueryMessage, Statement};

use super::client::{ConnectTarget, PostgresClient, PostgresClientError};
use super::required_settings::{self, COLLATION_MISMATCH_QUERY};
use super::server::{LocalServer, REPLICATION_ROLE};

/// A minimal write, which takes the weakest lock on a row that never changes. Unlike a logical message or an
/// update, this is invisible to logical decoding.
const LOCAL_WRITE: &str = "select from pg_am where amname = 'heap' for key share";
/// A write that waits for the standbys. It locks a different row, because two locks on one row would create a
/// MultiXact.
const CLIENT_WRITE: &str =
    "set synchronous_commit = on; select from pg_am where amname = 'btree' for key share";
/// A query that returns the system identifier as an unsigned number, as `pg_controldata` prints it. SQL shows
/// it as signed.
pub(super) const SYSTEM_IDENTIFIER_QUERY: &str = "select ((system_identifier + 18446744073709551616) % 18446744073709551616)::text from pg_control_system()";
/// The timeout for a checkpoint, or for a commit that waits for a standby.
pub(super) const LONG_TIMEOUT: Duration = Duration::from_secs(3600);

/// A connection as the superuser `postgres`. By default, its commits do not wait for standbys.
pub(crate) struct LocalSession {
    client: PostgresClient,
    /// The statements for queries that run ten times a second. PostgreSQL takes longer to plan them than to
    /// run them.
    prepared: BTreeMap<&'static str, Statement>,
}

impl LocalSession {
    /// Like [`LocalSession::log_in`], but returns the error as text.
    pub(crate) fn open(server: &LocalServer, application: &str) -> Result<Self, String> {
        Ok(Self::log_in(server, application)?)
    }

    /// Connects to the local server as its superuser.
    pub(crate) fn log_in(server: &LocalServer, application: &str) -> Result<Self, PostgresClientError> {
        let target =
            ConnectTarget::Local { data: server.data_folder.clone(), database: "postgres".to_owned() };
        Ok(Self { client: PostgresClient::log_in(&target, application)?, prepared: BTreeMap::new() })
    }

    /// Runs a frequent query as a prepared statement. All of its columns must be of type `text`.
    pub(super) fn prepared_rows(&mut self, query: &'static str) -> Result<Vec<Vec<String>>, String> {
        self.run_prepared(query, || query.to_owned())
    }

    /// Runs a frequent query as a prepared statement, and deserializes its rows by column name.
    pub(super) fn typed_rows<T: DeserializeOwned>(&mut self, query: &'static str) -> Result<Vec<T>, String> {
        let rows = self.run_prepared(query, || format!("select to_json(one)::text from ({query}) one"))?;
        let parse_row = |row: &String| {
            serde_json::from_str(row)
                .map_err(|error| format!("PostgreSQL returned an unexpected row: {error}"))
        };
        rows.iter().flatten().map(parse_row).collect()
    }

    /// Like [`LocalSession::typed_rows`], for a query that returns one row.
    pub(super) fn typed_row<T: DeserializeOwned>(&mut self, query: &'static str) -> Result<T, String> {
        self.typed_rows(query)?.pop().ok_or_else(|| "PostgreSQL returned no row".to_owned())
    }

    /// Runs a query that returns a single `boolean`.
    pub(super) fn query_bool(&mut self, query: &str) -> Result<bool, String> {
        Ok(self.client.run(async |client| client.query_one(query, &[]).await?.try_get(0))?)
    }

    /// Runs the statement that is cached under `query`. On first use, `build_sql` provides the text to
    /// prepare.
    fn run_prepared(
        &mut self,
        query: &'static str,
        build_sql: impl Fn() -> String,
    ) -> Result<Vec<Vec<String>>, String> {
        let rows = self.client.run(async |client| {
            let statement = match self.prepared.get(query) {
                Some(statement) => statement.clone(),
                None => client.prepare(&build_sql()).await?,
            };
            let rows = client.query(&statement, &[]).await?;
            self.prepared.insert(query, statement);
            rows.iter().map(|row| (0..row.len()).map(|column| row.try_get(column)).collect()).collect()
        });
        Ok(rows?)
    }

    pub(super) fn query_rows(&mut self, query: &str) -> Result<Vec<Vec<String>>, String> {
        let messages = self.client.run(async |client| client.simple_query(query).await)?;
        let rows = messages.into_iter().filter_map(|message| match message {
            SimpleQueryMessage::Row(row) => {
                Some((0..row.len()).map(|column| row.get(column).unwrap_or_default().to_owned()).collect())
            }
            SimpleQueryMessage::CommandComplete(_) | SimpleQueryMessage::RowDescription(_) | _ => None,
        });
        Ok(rows.collect())
    }

    pub(super) fn query_value(&mut self, query: &str) -> Result<String, String> {
        first_value(self.query_rows(query)?)
    }

    /// Like [`LocalSession::prepared_rows`], for a query that returns one row.
    pub(super) fn prepared_row<const N: usize>(
        &mut self,
        query: &'static str,
    ) -> Result<[String; N], String> {
        let row = self.prepared_rows(query)?.pop().and_then(|row| row.try_into().ok());
        row.ok_or_else(|| "PostgreSQL returned no row".to_owned())
    }

    /// Commits a transaction that writes to the disk. The call hangs or fails if the storage is not writable.
    pub(crate) fn test_write(&mut self) -> Result<(), PostgresClientError> {
        self.client.run(async |client| client.batch_execute(LOCAL_WRITE).await)
    }

    /// Like [`LocalSession::test_write`], with a different timeout.
    pub(super) fn test_write_within(&mut self, limit: Duration) -> Result<(), PostgresClientError> {
        self.execute_within(limit, LOCAL_WRITE)
    }

    pub(super) fn execute_within(
        &mut self,
        limit: Duration,
        command: &str,
    ) -> Result<(), PostgresClientError> {
        self.client.run_within(limit, async |client| client.batch_execute(command).await)
    }

    /// Writes as an ordinary client does: the commit waits for the standbys.
    pub(super) fn write_as_client(&mut self) -> Result<(), String> {
        self.query_rows(CLIENT_WRITE).map(drop)
    }

    /// Like [`LocalSession::write_as_client`], but with [`LONG_TIMEOUT`].
    pub(crate) fn write_and_wait(&mut self) -> Result<(), String> {
        Ok(self.execute_within(LONG_TIMEOUT, CLIENT_WRITE)?)
    }

    /// Returns the identifier that all replicas of this database share.
    pub(super) fn system_identifier(&mut self) -> Result<String, String> {
        self.prepared_row(SYSTEM_IDENTIFIER_QUERY).map(|[system]| system)
    }

    /// Returns the position up to which the WAL has been flushed.
    pub(crate) fn wal_position(&mut self) -> Result<Lsn, String> {
        let [position] = self.prepared_row("select pg_current_wal_flush_lsn()::text")?;
        position.parse()
    }

    /// Creates the replication role, or updates its password and privileges. Returns the role's new
    /// [fingerprint](LocalSession::role_fingerprint).
    pub(crate) fn ensure_replication_role(&mut self, settings: &ReplicaSettings) -> Result<String, String> {
        let verb = if self.role_fingerprint()?.is_empty() { "create" } else { "alter" };
        // The password is hashed here, because PostgreSQL may log this statement.
        let password = scram_sha_256(settings.password.as_bytes());
        // The role needs to read database sizes, to request a checkpoint, and to call the functions that
        // `pg_rewind` uses (PostgreSQL's manual, "pg_rewind").
        self.query_rows(&format!(
            "{verb} role {REPLICATION_ROLE} login replication password '{password}' valid until 'infinity' connection limit -1; \
             grant pg_read_all_stats, pg_checkpoint to {REPLICATION_ROLE}; grant connect on database postgres to {REPLICATION_ROLE}; \
             grant execute on function pg_ls_dir(text, boolean, boolean), pg_stat_file(text, boolean), pg_read_binary_file(text), \
             pg_read_binary_file(text, bigint, bigint, boolean) to {REPLICATION_ROLE}"
        ))?;
        self.role_fingerprint()
    }

    /// Returns a string that changes with the password and the attributes of the replication role. It is
    /// empty if the role does not exist.
    pub(crate) fn role_fingerprint(&mut self) -> Result<String, String> {
        let query = format!("select role::text from pg_authid role where rolname = '{REPLICATION_ROLE}'");
        Ok(self.query_rows(&query)?.concat().concat())
    }

    /// Describes a database whose indexes were built with a different collation version than this host's
    /// glibc provides. Queries could miss rows in it.
    pub(crate) fn collation_mismatch(&mut self) -> Result<Option<String>, String> {
        Ok(self.query_rows(COLLATION_MISMATCH_QUERY)?.concat().pop())
    }

    /// Returns the time up to which this standby has all writes, in Unix milliseconds. Right after a start,
    /// this is the time of the last checkpoint.
    pub(crate) fn newest_write_ms(&mut self) -> Result<Option<u64>, String> {
        let query = "select (extract(epoch from coalesce(pg_last_xact_replay_timestamp(), checkpoint_time)) * 1000)::bigint \
                    from pg_control_checkpoint()";
        Ok(self.query_value(query)?.parse().ok())
    }

    /// Returns the name of a subscription whose commits do not wait for a standby. Each subscription has its
    /// own `synchronous_commit`, which is off by default (PostgreSQL's manual, "CREATE SUBSCRIPTION").
    pub(super) fn weak_subscription(&mut self) -> Result<Option<String>, String> {
        let weak_modes = required_settings::WEAK_COMMIT_MODES.join("|");
        let query = format!(
            "select quote_ident(subname) from pg_subscription where subenabled and subsynccommit ~* '^({weak_modes})$' order by 1 limit 1"
        );
        Ok(self.query_rows(&query)?.concat().pop())
    }

    /// Whether the server was started with a setting that breaks replication.
    pub(super) fn has_forbidden_setting(&mut self) -> Result<bool, String> {
        for (name, _) in required_settings::STARTUP_SETTINGS {
            if required_settings::is_forbidden_setting(name, &self.query_value(&format!("show {name}"))?) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Whether the server needs a restart before it archives its WAL.
    pub(crate) fn needs_restart_to_archive(&mut self) -> Result<bool, String> {
        self.query_bool(
            "select setting = 'off' and pending_restart from pg_settings where name = 'archive_mode'",
        )
    }

    /// Returns how many milliseconds ago this standby last had all of the primary's writes. Returns `None`
    /// unless it has flushed everything that the primary's last message announced.
    pub(crate) fn data_age_ms(&mut self) -> Result<Option<u64>, String> {
        let rows = self.query_rows(
            "select greatest(extract(epoch from clock_timestamp() - last_msg_receipt_time) * 1000, 0)::bigint \
             from pg_stat_wal_receiver where status = 'streaming' and flushed_lsn >= latest_end_lsn",
        )?;
        Ok(rows.first().and_then(|row| row.first()?.parse().ok()))
    }
}

fn first_value(rows: Vec<Vec<String>>) -> Result<String, String> {
    rows.into_iter().flatten().next().ok_or_else(|| "PostgreSQL returned no row".to_owned())
}
