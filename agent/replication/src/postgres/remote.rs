//! Queries the server on another host. That is usually the primary, for a replica that is about to follow it
//! or be rebuilt from it.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use palisade_client::replication::ReplicaSettings;
use palisade_core::status::WalPosition;
use palisade_os::program::{self, TimeLimit};
use palisade_os::sync::lock;
use palisade_postgres::Lsn;
use palisade_proto::HostId;
use tokio_postgres::SimpleQueryMessage;

use super::client::{self, ConnectTarget, PostgresClient, PostgresClientError};
use super::server::{LocalServer, REPLICATION_ROLE};
use super::session::{LONG_TIMEOUT, SYSTEM_IDENTIFIER_QUERY};

/// The query timeout. It is long enough to sum the sizes of many files, or to hash a part of one.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);
/// The timeout for reading a WAL position. It is short, because the next primary waits for the answer.
const POSITION_TIMEOUT: Duration = Duration::from_secs(1);
/// A connection is not reused after being idle for this long, because the remote server closes it after twice
/// this time.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// Makes `pg_basebackup` and `pg_rewind` notice that the primary's host has died. They only receive while they
/// copy, so with the kernel's defaults they would wait for more than two hours. A rebooted host resets the
/// connection at the next keepalive. A silent one gets a minute, like PostgreSQL's own `wal_sender_timeout`,
/// so that a short network outage does not abort a long copy.
const KEEPALIVE_PARAMETERS: &str = "keepalives_idle=5 keepalives_interval=5 tcp_user_timeout=60000";
/// Identifies one run of the server. After a restart, its WAL may have a different history.
const START_TIME_QUERY: &str = "select extract(epoch from pg_postmaster_start_time())::text";

/// The server on another host. The connection is opened by the first query.
pub(super) struct RemoteServer<'a> {
    local_server: &'a LocalServer,
    pub(super) host: HostId,
    address: IpAddr,
    target: ConnectTarget,
    /// The open connection, and when it was last used.
    client: Option<(PostgresClient, Instant)>,
}

impl<'a> RemoteServer<'a> {
    pub(super) fn new(
        local_server: &'a LocalServer,
        settings: &ReplicaSettings,
        host: HostId,
    ) -> Result<Self, String> {
        let address = settings.hosts.get(&host).ok_or("the configuration no longer has the primary")?.address;
        let target =
            ConnectTarget::Remote { address, port: local_server.port, password: settings.password.clone() };
        Ok(Self { local_server, host, address, target, client: None })
    }

    /// Returns the connection string for `pg_rewind` and `pg_basebackup`.
    pub(super) fn connection_string(&self) -> String {
        let login = self.local_server.connection_string(self.address, Some(REPLICATION_ROLE));
        format!("{login} {KEEPALIVE_PARAMETERS}")
    }

    /// Runs a query that returns a single value. `NULL` becomes an empty string.
    pub(super) fn query_value(&mut self, query: &str) -> Result<String, String> {
        self.query_within(ANSWER_TIMEOUT, query)
    }

    /// Runs a query that returns a single `boolean`.
    pub(super) fn query_bool(&mut self, query: &str) -> Result<bool, String> {
        match self.query_value(query)?.as_str() {
            "t" => Ok(true),
            "f" => Ok(false),
            other => Err(format!("PostgreSQL returned {other:?} instead of true or false")),
        }
    }

    pub(super) fn start_time(&mut self) -> Result<String, String> {
        self.query_value(START_TIME_QUERY)
    }

    /// Like [`RemoteServer::start_time`], but with a short timeout, for callers that must not block for long.
    pub(super) fn start_time_with_short_timeout(&self) -> Result<String, PostgresClientError> {
        PostgresClient::log_in(&self.target, REPLICATION_ROLE)?
            .run(async |client| client.query_one(START_TIME_QUERY, &[]).await?.try_get(0))
    }

    pub(super) fn system_identifier(&mut self) -> Result<String, String> {
        self.query_value(SYSTEM_IDENTIFIER_QUERY)
    }

    /// Returns the end of the WAL that the server has flushed.
    pub(super) fn wal_position(&self) -> Result<WalPosition, String> {
        let identity = self.run_psql("true", POSITION_TIMEOUT, "IDENTIFY_SYSTEM")?;
        let mut columns = identity.split('|');
        let mut parse = || {
            Some(WalPosition {
                system_identifier: columns.next()?.to_owned(),
                timeline: columns.next()?.parse().ok()?,
                lsn: columns.next()?.parse::<Lsn>().ok()?.0,
            })
        };
        parse().ok_or_else(|| format!("PostgreSQL returned {identity:?} instead of its WAL position"))
    }

    pub(super) fn checkpoint(&mut self) -> Result<(), String> {
        self.query_within(LONG_TIMEOUT, "checkpoint").map(drop)
    }

    /// Runs a command of the replication protocol, with the login that a WAL receiver uses. Columns are
    /// separated by `|`.
    pub(super) fn run_replication_command(&self, command: &str) -> Result<String, String> {
        self.run_psql("true", ANSWER_TIMEOUT, command)
    }

    fn query_within(&mut self, limit: Duration, query: &str) -> Result<String, String> {
        let reusable = self
            .client
            .take()
            .filter(|(client, last_used)| client.is_open() && last_used.elapsed() < IDLE_TIMEOUT);
        let connection = match reusable {
            Some((client, _)) => Ok(client),
            None => PostgresClient::log_in(&self.target, REPLICATION_ROLE),
        };
        let mut client = match connection {
            Err(PostgresClientError::TooManyConnections(_)) => {
                return self.query_over_replication_connection(limit, query);
            }
            logged_in => logged_in?,
        };

        let messages = client.run_within(limit, async |client| client.simple_query(query).await);
        self.client = Some((client, Instant::now()));
        let value = |message: &SimpleQueryMessage| {
            if let SimpleQueryMessage::Row(row) = message { row.get(0).map(str::to_owned) } else { None }
        };
        Ok(messages?.iter().find_map(value).unwrap_or_default())
    }

    /// Runs a query over a logical replication connection, which is still available when clients use all
    /// ordinary ones, because it counts towards `max_wal_senders` (PostgreSQL's manual, "Streaming
    /// Replication Protocol"). `tokio_postgres` cannot open such a connection, so this uses `psql`.
    fn query_over_replication_connection(&self, limit: Duration, query: &str) -> Result<String, String> {
        self.run_psql("database", limit, query)
    }

    /// Runs a query with `psql`. `replication` is the value of the connection parameter with that name.
    fn run_psql(&self, replication: &str, limit: Duration, query: &str) -> Result<String, String> {
        let mut psql = self.local_server.program("psql");
        psql.args([
            "--no-psqlrc",
            "--no-password",
            "--quiet",
            "--tuples-only",
            "--no-align",
            "--command",
            query,
        ]);
        psql.arg(format!("{} replication={replication}", self.connection_string()))
            .env("PGOPTIONS", client::SESSION_OPTIONS);
        let output = program::stdout(&mut psql, TimeLimit::After(limit))?;
        Ok(output.strip_suffix('\n').unwrap_or(&output).to_owned())
    }
}

impl LocalServer {
    /// Records that the primary refused a connection. For the next few seconds, this replica's status asks
    /// the primary to free one.
    pub(super) fn note_connection_refused(&self) {
        *lock(&self.connection_refused_at) = Some(Instant::now());
    }

    pub(super) fn needs_free_connection(&self) -> bool {
        let refused_at = lock(&self.connection_refused_at);
        refused_at.is_some_and(|time| time.elapsed() < IDLE_TIMEOUT)
    }
}
