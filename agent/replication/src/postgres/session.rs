//! What the keeper asks the server on this host.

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

/// It takes the weakest lock on a row that never changes. Unlike a message or a change, that does not show in logical decoding.
const WRITE: &str = "select from pg_am where amname = 'heap' for key share";
/// It takes another row, because two locks on one row cost a MultiXact.
const CLIENT_WRITE: &str =
    "set synchronous_commit = on; select from pg_am where amname = 'btree' for key share";
/// SQL shows the identifier with a sign, and `pg_controldata` without one.
pub(super) const SYSTEM_IDENTIFIER_QUERY: &str = "select ((system_identifier + 18446744073709551616) % 18446744073709551616)::text from pg_control_system()";
/// For a checkpoint, or a commit that waits for a standby.
pub(super) const LONG_TIMEOUT: Duration = Duration::from_secs(3600);

/// A connection as the superuser `postgres`. Its own writes wait for no other copy.
pub(crate) struct LocalSession {
    client: PostgresClient,
    /// The queries that come ten times a second. PostgreSQL needs longer to plan them than to answer them.
    prepared: BTreeMap<&'static str, Statement>,
}

impl LocalSession {
    pub(crate) fn open(server: &LocalServer, application: &str) -> Result<Self, String> {
        Ok(Self::log_in(server, application)?)
    }

    pub(crate) fn log_in(server: &LocalServer, application: &str) -> Result<Self, PostgresClientError> {
        let target =
            ConnectTarget::Local { data: server.data_folder.clone(), database: "postgres".to_owned() };
        Ok(Self { client: PostgresClient::log_in(&target, application)?, prepared: BTreeMap::new() })
    }

    /// The rows of a query that comes again and again. All its columns are texts.
    pub(super) fn prepared_rows(&mut self, query: &'static str) -> Result<Vec<Vec<String>>, String> {
        self.polled_as(query, || query.to_owned())
    }

    /// The rows of a query that comes again and again, by the names of its columns.
    pub(super) fn typed_rows<T: DeserializeOwned>(&mut self, query: &'static str) -> Result<Vec<T>, String> {
        let rows = self.polled_as(query, || format!("select to_json(one)::text from ({query}) one"))?;
        let read = |row: &String| {
            serde_json::from_str(row)
                .map_err(|error| format!("PostgreSQL has returned an unexpected row: {error}"))
        };
        rows.iter().flatten().map(read).collect()
    }

    /// The only row of such a query.
    pub(super) fn typed_row<T: DeserializeOwned>(&mut self, query: &'static str) -> Result<T, String> {
        self.typed_rows(query)?.pop().ok_or_else(|| "PostgreSQL has returned no row".to_owned())
    }

    /// The answer to a query with one row and one column of the type `boolean`.
    pub(super) fn query_bool(&mut self, query: &str) -> Result<bool, String> {
        Ok(self.client.run(async |client| client.query_one(query, &[]).await?.try_get(0))?)
    }

    fn polled_as(
        &mut self,
        query: &'static str,
        text: impl Fn() -> String,
    ) -> Result<Vec<Vec<String>>, String> {
        let rows = self.client.run(async |client| {
            let statement = match self.prepared.get(query) {
                Some(statement) => statement.clone(),
                None => client.prepare(&text()).await?,
            };
            let rows = client.query(&statement, &[]).await?;
            self.prepared.insert(query, statement);
            rows.iter().map(|row| (0..row.len()).map(|at| row.try_get(at)).collect()).collect()
        });
        Ok(rows?)
    }

    pub(super) fn query_rows(&mut self, query: &str) -> Result<Vec<Vec<String>>, String> {
        let messages = self.client.run(async |client| client.simple_query(query).await)?;
        let rows = messages.into_iter().filter_map(|message| match message {
            SimpleQueryMessage::Row(row) => {
                Some((0..row.len()).map(|at| row.get(at).unwrap_or_default().to_owned()).collect())
            }
            SimpleQueryMessage::CommandComplete(_) | SimpleQueryMessage::RowDescription(_) | _ => None,
        });
        Ok(rows.collect())
    }

    pub(super) fn query_value(&mut self, query: &str) -> Result<String, String> {
        first_value(self.query_rows(query)?)
    }

    /// The only row of a query that comes again and again.
    pub(super) fn prepared_row<const N: usize>(
        &mut self,
        query: &'static str,
    ) -> Result<[String; N], String> {
        let row = self.prepared_rows(query)?.pop().and_then(|row| row.try_into().ok());
        row.ok_or_else(|| "PostgreSQL has returned no row".to_owned())
    }

    /// Commits a transaction that needs the disk. A server that cannot write does not answer, or fails.
    pub(crate) fn test_write(&mut self) -> Result<(), PostgresClientError> {
        self.client.run(async |client| client.batch_execute(WRITE).await)
    }

    /// As [`LocalSession::test_write`], on a thread that may wait longer.
    pub(super) fn test_write_within(&mut self, limit: Duration) -> Result<(), PostgresClientError> {
        self.execute_within(limit, WRITE)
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

    /// As [`LocalSession::write_as_client`], on a thread that may wait long.
    pub(crate) fn write_and_wait(&mut self) -> Result<(), String> {
        Ok(self.execute_within(LONG_TIMEOUT, CLIENT_WRITE)?)
    }

    /// The identifier that all copies of this database share.
    pub(super) fn system_identifier(&mut self) -> Result<String, String> {
        self.prepared_row(SYSTEM_IDENTIFIER_QUERY).map(|[system]| system)
    }

    /// The end of the last write.
    pub(crate) fn wal_position(&mut self) -> Result<Lsn, String> {
        let [position] = self.prepared_row("select pg_current_wal_flush_lsn()::text")?;
        position.parse()
    }

    /// Creates the role by which the other copies log in, or gives it the password of the cluster's current key. Returns the
    /// role as [`LocalSession::role_fingerprint`] describes it then.
    pub(crate) fn ensure_replication_role(&mut self, settings: &ReplicaSettings) -> Result<String, String> {
        let verb = if self.role_fingerprint()?.is_empty() { "create" } else { "alter" };
        // PostgreSQL may log this statement, so it gets only what it stores of a password.
        let password = scram_sha_256(settings.password.as_bytes());
        // It reads the size of the databases, and what `pg_rewind` reads after a checkpoint (PostgreSQL's manual, "pg_rewind").
        self.query_rows(&format!(
            "{verb} role {REPLICATION_ROLE} login replication password '{password}' valid until 'infinity' connection limit -1; \
             grant pg_read_all_stats, pg_checkpoint to {REPLICATION_ROLE}; grant connect on database postgres to {REPLICATION_ROLE}; \
             grant execute on function pg_ls_dir(text, boolean, boolean), pg_stat_file(text, boolean), pg_read_binary_file(text), \
             pg_read_binary_file(text, bigint, bigint, boolean) to {REPLICATION_ROLE}"
        ))?;
        self.role_fingerprint()
    }

    /// A text that changes with the password and the rights of the role by which the copies log in. Empty if the role does not exist.
    pub(crate) fn role_fingerprint(&mut self) -> Result<String, String> {
        let query = format!("select role::text from pg_authid role where rolname = '{REPLICATION_ROLE}'");
        Ok(self.query_rows(&query)?.concat().concat())
    }

    /// A database whose text this host's glibc sorts in another way than the host where its indexes were made. Queries could miss rows.
    pub(crate) fn collation_mismatch(&mut self) -> Result<Option<String>, String> {
        Ok(self.query_rows(COLLATION_MISMATCH_QUERY)?.concat().pop())
    }

    /// Until when this standby has all writes, in ms since 1970. After a start, this is known from the last checkpoint.
    pub(crate) fn newest_write_ms(&mut self) -> Result<Option<u64>, String> {
        let time = "select (extract(epoch from coalesce(pg_last_xact_replay_timestamp(), checkpoint_time)) * 1000)::bigint \
                    from pg_control_checkpoint()";
        Ok(self.query_value(time)?.parse().ok())
    }

    /// A subscription has its own `synchronous_commit`, which is off by default (PostgreSQL's manual, "CREATE SUBSCRIPTION").
    pub(super) fn weak_subscription(&mut self) -> Result<Option<String>, String> {
        let weak = required_settings::WEAK_COMMIT_MODES.join("|");
        let query = format!(
            "select quote_ident(subname) from pg_subscription where subenabled and subsynccommit ~* '^({weak})$' order by 1 limit 1"
        );
        Ok(self.query_rows(&query)?.concat().pop())
    }

    /// Whether this server has started with a setting with which the copies do not work.
    pub(super) fn has_forbidden_setting(&mut self) -> Result<bool, String> {
        for (name, _) in required_settings::STARTUP_SETTINGS {
            if required_settings::is_forbidden_setting(name, &self.query_value(&format!("show {name}"))?) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Whether this server has to start again before it archives its log.
    pub(crate) fn needs_restart_to_archive(&mut self) -> Result<bool, String> {
        self.query_bool(
            "select setting = 'off' and pending_restart from pg_settings where name = 'archive_mode'",
        )
    }

    /// How many milliseconds ago this standby had every write of the primary, if it has those of the primary's last message.
    pub(crate) fn data_age_ms(&mut self) -> Result<Option<u64>, String> {
        let rows = self.query_rows(
            "select greatest(extract(epoch from clock_timestamp() - last_msg_receipt_time) * 1000, 0)::bigint \
             from pg_stat_wal_receiver where status = 'streaming' and flushed_lsn >= latest_end_lsn",
        )?;
        Ok(rows.first().and_then(|row| row.first()?.parse().ok()))
    }
}

fn first_value(rows: Vec<Vec<String>>) -> Result<String, String> {
    rows.into_iter().flatten().next().ok_or_else(|| "PostgreSQL has returned no row".to_owned())
}
