//! A blocking PostgreSQL client, through which all of this crate's connections are made.
//!
//! Every login and every query has a client-side deadline, because a frozen server cannot enforce its own
//! timeouts.

use std::error::Error as _;
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::net::IpAddr;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::time::Duration;

use palisade_postgres::{OWNER_USER, REPLICATION_ROLE, RunningServer};
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_postgres::error::SqlState;
use tokio_postgres::{Config, Error, NoTls};

const LOGIN_TIMEOUT: Duration = Duration::from_secs(3);
/// The agent expects its keeper (the process that runs this code) to begin executing a command within 10 s,
/// so a login and a query together must take less than that.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// Extra time in which the server can cancel a slow query itself, so that the connection stays usable.
const CANCEL_TIMEOUT: Duration = Duration::from_millis(500);
/// How long to wait for the `Terminate` message to be sent when a connection is closed.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(10);
/// Overrides the session defaults that an administrator may have changed.
pub(super) const SESSION_OPTIONS: &str = "-c synchronous_commit=local -c lock_timeout=0 -c jit=off -c search_path=pg_catalog -c local_preload_libraries= \
                       -c default_transaction_read_only=off -c default_transaction_isolation=read\\ committed";
/// Additional options for local sessions. The preload and logging options need a superuser.
const LOCAL_OPTIONS: &str = "-c idle_session_timeout=0 -c session_preload_libraries= -c log_statement=none -c log_min_duration_statement=-1";
/// Additional options for remote sessions. The timeout lets the primary close the session of a standby whose
/// host has died.
const REMOTE_OPTIONS: &str = "-c idle_session_timeout=10s";
/// Disables `transaction_timeout`, which only exists in PostgreSQL 17 and later.
const NO_TRANSACTION_TIMEOUT: &str = "select set_config('transaction_timeout', '0', false) where current_setting('transaction_timeout', true) is not null";
/// `SSLRequest` (PostgreSQL's manual, "Message Formats").
const SSL_REQUEST: [u8; 8] = [0, 0, 0, 8, 4, 210, 22, 47];
/// The SQLSTATE classes for insufficient resources, operator intervention (a timeout or a shutdown), system
/// errors and internal errors such as corrupt data (PostgreSQL's manual, "Error Codes").
const BROKEN_SERVER_CLASSES: [&str; 4] = ["53", "57", "58", "XX"];

/// A server to connect to, with the credentials for it.
pub(super) enum ConnectTarget {
    /// The server in this data directory, as its superuser.
    Local { data: PathBuf, database: String },
    /// The server on another host, as Palisade's replication role.
    Remote { address: IpAddr, port: u16, password: String },
}

/// Why a login or a query failed. Each variant contains the error message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum PostgresClientError {
    /// The server is working, but rejects this client.
    Refused(String),
    /// The server is working, but all of its connections are in use.
    TooManyConnections(String),
    /// The server is starting, stopping, or recovering from a crash.
    NotReady(String),
    /// The server does not answer, or cannot write.
    Broken(String),
}

/// An open connection.
pub(super) struct PostgresClient {
    /// `None` once the server has missed a deadline.
    client: Option<tokio_postgres::Client>,
    connection_task: JoinHandle<Result<(), Error>>,
    query_timeout: Duration,
    runtime: Runtime,
}

impl PostgresClient {
    pub(super) fn log_in(target: &ConnectTarget, application: &str) -> Result<Self, PostgresClientError> {
        let mut config = Config::new();
        config.application_name(application);
        let options = |extra_options| {
            format!("{SESSION_OPTIONS} {extra_options} -c statement_timeout={}", QUERY_TIMEOUT.as_millis())
        };
        match target {
            ConnectTarget::Remote { address, port, password } => {
                config
                    .hostaddr(*address)
                    .port(*port)
                    .user(REPLICATION_ROLE)
                    .password(password)
                    .dbname("postgres");
                // Enable TCP keepalives, because the remote host may die during a long query.
                config.keepalives_idle(LOGIN_TIMEOUT).keepalives_interval(LOGIN_TIMEOUT);
                Self::connect(config.tcp_user_timeout(LOGIN_TIMEOUT * 3).options(options(REMOTE_OPTIONS)))
            }
            ConnectTarget::Local { data, database } => {
                let running = RunningServer::from_data_dir(data);
                let running = running
                    .ok_or_else(|| PostgresClientError::NotReady("PostgreSQL is not running".to_owned()))?;
                config.host_path(&running.socket_dir).port(running.port).user(OWNER_USER).dbname(database);
                Self::connect(config.options(options(LOCAL_OPTIONS))).map_err(|error| {
                    if running.is_ready { error } else { PostgresClientError::NotReady(error.into()) }
                })
            }
        }
    }

    fn connect(config: &Config) -> Result<Self, PostgresClientError> {
        let runtime = Builder::new_current_thread().enable_io().enable_time().build();
        let runtime = runtime
            .map_err(|error| PostgresClientError::Refused(format!("cannot open a connection: {error}")))?;
        let connected = runtime.block_on(async { timeout(LOGIN_TIMEOUT, config.connect(NoTls)).await });
        let (client, connection) = connected.map_err(|_| {
            PostgresClientError::Broken("PostgreSQL is not responding to new connections".to_owned())
        })??;
        Ok(Self {
            client: Some(client),
            connection_task: runtime.spawn(connection),
            query_timeout: QUERY_TIMEOUT,
            runtime,
        })
    }

    /// Runs a request. If the server misses the deadline, all later requests fail at once.
    pub(super) fn run<T>(
        &mut self,
        request: impl AsyncFnOnce(&tokio_postgres::Client) -> Result<T, Error>,
    ) -> Result<T, PostgresClientError> {
        let limit = self.query_timeout;
        let timeout_error =
            || PostgresClientError::Broken(format!("PostgreSQL has not responded for {} s", limit.as_secs()));
        let client = self.client.take().ok_or_else(timeout_error)?;
        let answer = self.runtime.block_on(async { timeout(limit + CANCEL_TIMEOUT, request(&client)).await });
        let answer = answer.map_err(|_| timeout_error())?;
        self.client = Some(client);
        Ok(answer?)
    }

    /// Runs a request with `limit` in place of the default timeout.
    pub(super) fn run_within<T>(
        &mut self,
        limit: Duration,
        request: impl AsyncFnOnce(&tokio_postgres::Client) -> Result<T, Error>,
    ) -> Result<T, PostgresClientError> {
        self.query_timeout = limit;
        let answer = self.run(async |client| {
            client
                .batch_execute(&format!(
                    "set statement_timeout = {}; {NO_TRANSACTION_TIMEOUT}",
                    limit.as_millis()
                ))
                .await?;
            let answer = request(client).await;
            // A failure here means that the connection is lost, which the next request will report.
            drop(client.batch_execute("reset statement_timeout").await);
            answer
        });
        self.query_timeout = QUERY_TIMEOUT;
        answer
    }

    pub(super) fn is_open(&self) -> bool {
        self.client.as_ref().is_some_and(|client| !client.is_closed())
    }
}

/// Closes the connection cleanly, so that PostgreSQL does not count the session as abandoned.
impl Drop for PostgresClient {
    fn drop(&mut self) {
        self.client = None;
        drop(self.runtime.block_on(async { timeout(CLOSE_TIMEOUT, &mut self.connection_task).await }));
    }
}

/// Whether the server still starts a backend for a new client. The backend answers an `SSLRequest` before any
/// authentication, so this also works while logins are refused.
pub(super) fn accepts_connections(running: &RunningServer) -> bool {
    let send_ssl_request = || {
        let mut stream = UnixStream::connect(running.socket_dir.join(format!(".s.PGSQL.{}", running.port)))?;
        stream.set_read_timeout(Some(LOGIN_TIMEOUT))?;
        stream.write_all(&SSL_REQUEST)?;
        stream.read_exact(&mut [0])
    };
    send_ssl_request().is_ok()
}

impl From<Error> for PostgresClientError {
    fn from(error: Error) -> Self {
        let message = match (error.as_db_error(), error.source()) {
            (Some(error), _) => format!("PostgreSQL: {}", error.message()),
            (None, Some(cause)) => format!("PostgreSQL: {error}: {cause}"),
            (None, None) => format!("PostgreSQL: {error}"),
        };

        let io_error_kind =
            error.source().and_then(|source| source.downcast_ref::<io::Error>()).map(io::Error::kind);
        match (error.code(), io_error_kind) {
            (Some(&SqlState::CANNOT_CONNECT_NOW), _) => Self::NotReady(message),
            (Some(&SqlState::TOO_MANY_CONNECTIONS), _) => Self::TooManyConnections(message),
            (Some(state), _) if BROKEN_SERVER_CLASSES.iter().any(|class| state.code().starts_with(class)) => {
                Self::Broken(message)
            }
            (Some(_), _) | (None, Some(ErrorKind::NotFound | ErrorKind::PermissionDenied)) => {
                Self::Refused(message)
            }
            // This is how the client library reports that the server wants a password.
            (None, None) if !error.is_closed() => Self::Refused(message),
            (None, _) => Self::Broken(message),
        }
    }
}

impl From<PostgresClientError> for String {
    fn from(error: PostgresClientError) -> Self {
        let (PostgresClientError::Refused(message)
        | PostgresClientError::TooManyConnections(message)
        | PostgresClientError::NotReady(message)
        | PostgresClientError::Broken(message)) = error;
        message
    }
}
