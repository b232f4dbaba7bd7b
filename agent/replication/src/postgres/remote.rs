//! What a copy asks the server on another host while it joins that server.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use palisade_client::replication::ReplicaSettings;
use palisade_os::program::{self, TimeLimit};
use palisade_os::sync::lock;
use palisade_proto::HostId;
use tokio_postgres::SimpleQueryMessage;

use super::client::{self, ConnectTarget, PostgresClient, PostgresClientError};
use super::server::{LocalServer, REPLICATION_ROLE};
use super::session::{LONG_TIMEOUT, SYSTEM_IDENTIFIER_QUERY};

/// For the size of many files, or the checksum of a piece of one.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);
/// The other server ends a session that is idle for twice this time.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// Each start of a primary may begin another history.
const START: &str = "select extract(epoch from pg_postmaster_start_time())::text";

/// The server on another host. The connection is opened at the first question.
pub(super) struct RemoteServer<'a> {
    own: &'a LocalServer,
    pub(super) host: HostId,
    address: IpAddr,
    target: ConnectTarget,
    /// With the time of its last use.
    client: Option<(PostgresClient, Instant)>,
}

impl<'a> RemoteServer<'a> {
    pub(super) fn new(
        own: &'a LocalServer,
        settings: &ReplicaSettings,
        host: HostId,
    ) -> Result<Self, String> {
        let address = settings.hosts.get(&host).ok_or("the configuration no longer has the primary")?.address;
        let target = ConnectTarget::Remote { address, port: own.port, password: settings.password.clone() };
        Ok(Self { own, host, address, target, client: None })
    }

    /// For `pg_rewind` and `pg_basebackup`.
    pub(super) fn connection_string(&self) -> String {
        self.own.connection_string(self.address, Some(REPLICATION_ROLE))
    }

    /// The one value with which the server answers a query. A null is empty.
    pub(super) fn query_value(&mut self, query: &str) -> Result<String, String> {
        self.ask_within(ANSWER_TIMEOUT, query)
    }

    /// The answer to a query with one value of the type `boolean`.
    pub(super) fn query_bool(&mut self, query: &str) -> Result<bool, String> {
        match self.query_value(query)?.as_str() {
            "t" => Ok(true),
            "f" => Ok(false),
            other => Err(format!("PostgreSQL has returned {other:?} instead of true or false")),
        }
    }

    pub(super) fn start_time(&mut self) -> Result<String, String> {
        self.query_value(START)
    }

    /// As [`RemoteServer::start_time`], for the keeper's loop, which must not wait long.
    pub(super) fn start_time_quickly(&self) -> Result<String, PostgresClientError> {
        PostgresClient::log_in(&self.target, REPLICATION_ROLE)?
            .run(async |client| client.query_one(START, &[]).await?.try_get(0))
    }

    pub(super) fn system_identifier(&mut self) -> Result<String, String> {
        self.query_value(SYSTEM_IDENTIFIER_QUERY)
    }

    pub(super) fn checkpoint(&mut self) -> Result<(), String> {
        self.ask_within(LONG_TIMEOUT, "checkpoint").map(drop)
    }

    /// Runs a command of the replication protocol, with the login that a WAL receiver uses. Columns are separated by `|`.
    pub(super) fn run_replication_command(&self, command: &str) -> Result<String, String> {
        self.run_psql("true", ANSWER_TIMEOUT, command)
    }

    fn ask_within(&mut self, limit: Duration, query: &str) -> Result<String, String> {
        let kept =
            self.client.take().filter(|(client, used)| client.is_open() && used.elapsed() < IDLE_TIMEOUT);
        let mut client = match kept
            .map_or_else(|| PostgresClient::log_in(&self.target, REPLICATION_ROLE), |(client, _)| Ok(client))
        {
            Err(PostgresClientError::TooManyConnections(_)) => return self.ask_as_standby(limit, query),
            logged_in => logged_in?,
        };
        let messages = client.run_within(limit, async |client| client.simple_query(query).await);
        self.client = Some((client, Instant::now()));
        let value = |message: &SimpleQueryMessage| {
            if let SimpleQueryMessage::Row(row) = message { row.get(0).map(str::to_owned) } else { None }
        };
        Ok(messages?.iter().find_map(value).unwrap_or_default())
    }

    /// While clients use all ordinary connections, one for logical replication still takes queries. It counts towards `max_wal_senders`
    /// (PostgreSQL's manual, "Streaming Replication Protocol"). Our library cannot open one.
    fn ask_as_standby(&self, limit: Duration, query: &str) -> Result<String, String> {
        self.run_psql("database", limit, query)
    }

    /// `replication` is the value of the connection parameter with that name.
    fn run_psql(&self, replication: &str, limit: Duration, query: &str) -> Result<String, String> {
        let mut psql = self.own.program("psql");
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
        let printed = program::stdout(&mut psql, TimeLimit::After(limit))?;
        Ok(printed.strip_suffix('\n').unwrap_or(&printed).to_owned())
    }
}

impl LocalServer {
    /// For some seconds, this copy's status says that it needs a connection.
    pub(super) fn note_connection_refused(&self) {
        *lock(&self.connection_refused_at) = Some(Instant::now());
    }

    pub(super) fn needs_free_connection(&self) -> bool {
        let turned_away = lock(&self.connection_refused_at);
        turned_away.is_some_and(|at| at.elapsed() < IDLE_TIMEOUT)
    }
}
