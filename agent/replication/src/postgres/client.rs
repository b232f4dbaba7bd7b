//! The one way to connect to PostgreSQL. Each login and each query has a deadline here, because a frozen server keeps no time limit of its own.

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
/// A query and a login together take less than the 10 s in which the agent expects a keeper to begin with a command.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// The server gets so much longer to cancel a slow query itself, which keeps the connection.
const CANCEL_TIMEOUT: Duration = Duration::from_millis(500);
/// For the message by which a client leaves.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(10);
/// Whatever an administrator has set for other sessions.
pub(super) const SESSION_OPTIONS: &str = "-c synchronous_commit=local -c lock_timeout=0 -c jit=off -c search_path=pg_catalog -c local_preload_libraries= \
                       -c default_transaction_read_only=off -c default_transaction_isolation=read\\ committed";
/// Only a superuser can set the last ones.
const OPTIONS_HERE: &str = "-c idle_session_timeout=0 -c session_preload_libraries= -c log_statement=none -c log_min_duration_statement=-1";
/// The primary ends the session of a standby whose host has died.
const OPTIONS_THERE: &str = "-c idle_session_timeout=10s";
/// PostgreSQL has this setting from version 17 on.
const NO_TRANSACTION_TIMEOUT: &str = "select set_config('transaction_timeout', '0', false) where current_setting('transaction_timeout', true) is not null";
/// `SSLRequest` (PostgreSQL's manual, "Message Formats").
const SSL_REQUEST: [u8; 8] = [0, 0, 0, 8, 4, 210, 22, 47];

/// A server, and how to log in there.
pub(super) enum ConnectTarget {
    /// The server in this data directory, as its superuser.
    Local { data: PathBuf, database: String },
    /// The server on another host, with the role of the copies.
    Remote { address: IpAddr, port: u16, password: String },
}

/// Why a login or a query has failed, with PostgreSQL's words.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum PostgresClientError {
    /// The server works, and rejects this client.
    Refused(String),
    /// The server works, and other clients use all of its connections.
    TooManyConnections(String),
    /// The server starts, stops, or recovers from a crash.
    NotReady(String),
    /// The server does not answer, or cannot write.
    Broken(String),
}

/// An open connection.
pub(super) struct PostgresClient {
    /// `None`: the server has missed a deadline.
    open: Option<tokio_postgres::Client>,
    socket: JoinHandle<Result<(), Error>>,
    limit: Duration,
    runtime: Runtime,
}

impl PostgresClient {
    pub(super) fn log_in(target: &ConnectTarget, application: &str) -> Result<Self, PostgresClientError> {
        let mut config = Config::new();
        config.application_name(application);
        let options =
            |own| format!("{SESSION_OPTIONS} {own} -c statement_timeout={}", QUERY_TIMEOUT.as_millis());
        match target {
            ConnectTarget::Remote { address, port, password } => {
                config
                    .hostaddr(*address)
                    .port(*port)
                    .user(REPLICATION_ROLE)
                    .password(password)
                    .dbname("postgres");
                // That host may die during a long query.
                config.keepalives_idle(LOGIN_TIMEOUT).keepalives_interval(LOGIN_TIMEOUT);
                Self::connect(config.tcp_user_timeout(LOGIN_TIMEOUT * 3).options(options(OPTIONS_THERE)))
            }
            ConnectTarget::Local { data, database } => {
                let running = RunningServer::from_data_dir(data);
                let running = running
                    .ok_or_else(|| PostgresClientError::NotReady("PostgreSQL is not running".to_owned()))?;
                config.host_path(&running.socket_dir).port(running.port).user(OWNER_USER).dbname(database);
                Self::connect(config.options(options(OPTIONS_HERE))).map_err(|failure| match failure {
                    _ if !running.is_ready => PostgresClientError::NotReady(failure.into()),
                    PostgresClientError::Refused(_)
                    | PostgresClientError::TooManyConnections(_)
                    | PostgresClientError::NotReady(_)
                    | PostgresClientError::Broken(_) => failure,
                })
            }
        }
    }

    fn connect(config: &Config) -> Result<Self, PostgresClientError> {
        let runtime = Builder::new_current_thread().enable_io().enable_time().build();
        let runtime = runtime
            .map_err(|error| PostgresClientError::Refused(format!("cannot open a connection: {error}")))?;
        let connected = runtime.block_on(async { timeout(LOGIN_TIMEOUT, config.connect(NoTls)).await });
        let (client, socket) = connected.map_err(|_| {
            PostgresClientError::Broken("PostgreSQL does not answer a new connection".to_owned())
        })??;
        Ok(Self { open: Some(client), socket: runtime.spawn(socket), limit: QUERY_TIMEOUT, runtime })
    }

    /// Runs a request. If the server misses the deadline, all later requests fail at once.
    pub(super) fn run<T>(
        &mut self,
        request: impl AsyncFnOnce(&tokio_postgres::Client) -> Result<T, Error>,
    ) -> Result<T, PostgresClientError> {
        let limit = self.limit;
        let silent =
            || PostgresClientError::Broken(format!("PostgreSQL has not answered for {} s", limit.as_secs()));
        let client = self.open.take().ok_or_else(silent)?;
        let answer = self.runtime.block_on(async { timeout(limit + CANCEL_TIMEOUT, request(&client)).await });
        let answer = answer.map_err(|_| silent())?;
        self.open = Some(client);
        Ok(answer?)
    }

    /// Runs a request that may take longer than others.
    pub(super) fn run_within<T>(
        &mut self,
        limit: Duration,
        request: impl AsyncFnOnce(&tokio_postgres::Client) -> Result<T, Error>,
    ) -> Result<T, PostgresClientError> {
        self.limit = limit;
        let answer = self.run(async |client| {
            client
                .batch_execute(&format!(
                    "set statement_timeout = {}; {NO_TRANSACTION_TIMEOUT}",
                    limit.as_millis()
                ))
                .await?;
            let answer = request(client).await;
            // If this fails, the connection is lost.
            drop(client.batch_execute("reset statement_timeout").await);
            answer
        });
        self.limit = QUERY_TIMEOUT;
        answer
    }

    pub(super) fn is_open(&self) -> bool {
        self.open.as_ref().is_some_and(|client| !client.is_closed())
    }
}

/// Without a last message, PostgreSQL would count the session as abandoned.
impl Drop for PostgresClient {
    fn drop(&mut self) {
        self.open = None;
        drop(self.runtime.block_on(async { timeout(CLOSE_TIMEOUT, &mut self.socket).await }));
    }
}

/// Whether the server starts a process for a new client. That process answers before it asks who the client is.
pub(super) fn accepts_connections(running: &RunningServer) -> bool {
    let greet = || {
        let mut stream = UnixStream::connect(running.socket_dir.join(format!(".s.PGSQL.{}", running.port)))?;
        stream.set_read_timeout(Some(LOGIN_TIMEOUT))?;
        stream.write_all(&SSL_REQUEST)?;
        stream.read_exact(&mut [0])
    };
    greet().is_ok()
}

impl From<Error> for PostgresClientError {
    fn from(error: Error) -> Self {
        let why = match (error.as_db_error(), error.source()) {
            (Some(error), _) => format!("PostgreSQL: {}", error.message()),
            (None, Some(cause)) => format!("PostgreSQL: {error}: {cause}"),
            (None, None) => format!("PostgreSQL: {error}"),
        };
        let io = error.source().and_then(|source| source.downcast_ref::<io::Error>()).map(io::Error::kind);
        match (error.code(), io) {
            (Some(&SqlState::CANNOT_CONNECT_NOW), _) => Self::NotReady(why),
            (Some(&SqlState::TOO_MANY_CONNECTIONS), _) => Self::TooManyConnections(why),
            // Lack of resources, a time limit or a stop, errors of the disk, and damaged data (PostgreSQL's manual, "Error Codes").
            (Some(state), _)
                if ["53", "57", "58", "XX"].iter().any(|class| state.code().starts_with(class)) =>
            {
                Self::Broken(why)
            }
            (Some(_), _) | (None, Some(ErrorKind::NotFound | ErrorKind::PermissionDenied)) => {
                Self::Refused(why)
            }
            // The server asks for a password.
            (None, None) if !error.is_closed() => Self::Refused(why),
            (None, _) => Self::Broken(why),
        }
    }
}

impl From<PostgresClientError> for String {
    fn from(failure: PostgresClientError) -> Self {
        let (PostgresClientError::Refused(why)
        | PostgresClientError::TooManyConnections(why)
        | PostgresClientError::NotReady(why)
        | PostgresClientError::Broken(why)) = failure;
        why
    }
}
