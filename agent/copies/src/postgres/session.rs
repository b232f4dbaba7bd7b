//! Connections to the server on this host, and to the one on another host.

use std::collections::BTreeMap;
use std::error::Error as _;
use std::io::{self, ErrorKind};
use std::sync::mpsc::channel;
use std::time::Duration;

use palisade_client::copies::CopySettings;
use palisade_postgres::{Lsn, OWNER};
use postgres::error::SqlState;
use postgres::types::FromSqlOwned;
use postgres::{Client, Config, NoTls, SimpleQueryMessage, Statement};
use postgres_protocol::password::scram_sha_256;
use serde::de::DeserializeOwned;

use super::server::{ROLE, Server};

/// How long a login may take.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(3);
/// Whatever an administrator has set for other sessions.
const OPTIONS: &str = "-c synchronous_commit=local -c statement_timeout=5s -c lock_timeout=0 -c idle_session_timeout=0 \
                       -c default_transaction_read_only=off -c default_transaction_isolation=read\\ committed \
                       -c search_path=pg_catalog -c log_statement=none -c log_min_duration_statement=-1";

/// A connection as the superuser `postgres`. Its own writes wait for no other copy.
pub(crate) struct Session {
    client: Client,
    /// The queries that come ten times a second. PostgreSQL needs longer to plan them than to answer them.
    prepared: BTreeMap<&'static str, Statement>,
}

/// Why a login or a write has failed, with PostgreSQL's words.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Failure {
    /// The server works, and rejects this client: its login, for example, or one connection too many.
    Refused(String),
    /// The server starts, stops, or recovers from a crash.
    NotReady(String),
    /// The server does not answer, or cannot write.
    Broken(String),
}

impl From<postgres::Error> for Failure {
    fn from(error: postgres::Error) -> Self {
        let why = in_words(&error);
        let io = error.source().and_then(|source| source.downcast_ref::<io::Error>()).map(io::Error::kind);
        match (error.code(), io) {
            (Some(&SqlState::CANNOT_CONNECT_NOW), _) => Self::NotReady(why),
            (Some(&SqlState::TOO_MANY_CONNECTIONS), _) => Self::Refused(why),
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

impl From<Failure> for String {
    fn from(failure: Failure) -> Self {
        let (Failure::Refused(why) | Failure::NotReady(why) | Failure::Broken(why)) = failure;
        why
    }
}

impl Session {
    pub(crate) fn open(server: &Server, application: &str) -> Result<Self, String> {
        Ok(Self::log_in(server, application)?)
    }

    pub(crate) fn log_in(server: &Server, application: &str) -> Result<Self, Failure> {
        let running =
            server.running().ok_or_else(|| Failure::NotReady("PostgreSQL is not running".to_owned()))?;
        let mut config = Config::new();
        config.host_path(running.sockets).port(running.port).user(OWNER).dbname("postgres");
        config.application_name(application).options(OPTIONS);
        let (sender, connected) = channel();
        // The library limits only the time for the socket, which a server that hangs still accepts.
        std::thread::spawn(move || drop(sender.send(config.connect(NoTls))));
        match connected.recv_timeout(LOGIN_TIMEOUT) {
            Ok(Ok(client)) => Ok(Self { client, prepared: BTreeMap::new() }),
            Ok(Err(error)) if running.is_ready => Err(error.into()),
            Ok(Err(error)) => Err(Failure::NotReady(in_words(&error))),
            Err(_) => Err(Failure::Broken("PostgreSQL does not answer a new connection".to_owned())),
        }
    }

    /// The rows of a query that comes again and again. All its columns are texts.
    pub(super) fn polled(&mut self, query: &'static str) -> Result<Vec<Vec<String>>, String> {
        self.polled_as(query, || query.to_owned())
    }

    /// The rows of a query that comes again and again, by the names of its columns.
    pub(super) fn typed<T: DeserializeOwned>(&mut self, query: &'static str) -> Result<Vec<T>, String> {
        let rows = self.polled_as(query, || format!("select to_json(one)::text from ({query}) one"))?;
        let read = |row: &String| {
            serde_json::from_str(row)
                .map_err(|error| format!("PostgreSQL has returned an unexpected row: {error}"))
        };
        rows.iter().flatten().map(read).collect()
    }

    /// The only row of such a query.
    pub(super) fn typed_row<T: DeserializeOwned>(&mut self, query: &'static str) -> Result<T, String> {
        self.typed(query)?.pop().ok_or_else(|| "PostgreSQL has returned no row".to_owned())
    }

    /// The answer to a query with one row and one column of the type `boolean`.
    pub(super) fn is(&mut self, query: &str) -> Result<bool, String> {
        self.client.query_one(query, &[]).and_then(|row| row.try_get(0)).map_err(|error| in_words(&error))
    }

    fn polled_as(
        &mut self,
        query: &'static str,
        text: impl Fn() -> String,
    ) -> Result<Vec<Vec<String>>, String> {
        let mut ask = || -> Result<_, postgres::Error> {
            let statement = match self.prepared.get(query) {
                Some(statement) => statement.clone(),
                None => self.client.prepare(&text())?,
            };
            let rows = self.client.query(&statement, &[])?;
            self.prepared.insert(query, statement);
            rows.iter().map(|row| (0..row.len()).map(|at| row.try_get(at)).collect()).collect()
        };
        ask().map_err(|error| in_words(&error))
    }

    pub(super) fn rows(&mut self, query: &str) -> Result<Vec<Vec<String>>, String> {
        let messages = self.client.simple_query(query).map_err(|error| in_words(&error))?;
        let rows = messages.into_iter().filter_map(|message| match message {
            SimpleQueryMessage::Row(row) => {
                Some((0..row.len()).map(|at| row.get(at).unwrap_or_default().to_owned()).collect())
            }
            SimpleQueryMessage::CommandComplete(_) | SimpleQueryMessage::RowDescription(_) | _ => None,
        });
        Ok(rows.collect())
    }

    pub(super) fn value(&mut self, query: &str) -> Result<String, String> {
        first_value(self.rows(query)?)
    }

    /// The only row of a query that comes again and again.
    pub(super) fn polled_row<const N: usize>(&mut self, query: &'static str) -> Result<[String; N], String> {
        let row = self.polled(query)?.pop().and_then(|row| row.try_into().ok());
        row.ok_or_else(|| "PostgreSQL has returned no row".to_owned())
    }

    /// Commits a transaction that needs the disk. A server that cannot write does not answer, or fails.
    ///
    /// It takes the weakest lock on a row that never changes. Unlike a message or a change, that does not show in logical decoding.
    pub(crate) fn write(&mut self) -> Result<(), Failure> {
        Ok(self.client.batch_execute("select from pg_am where amname = 'heap' for key share")?)
    }

    /// Writes as an ordinary client does: the commit waits for the standbys.
    pub(crate) fn write_and_wait(&mut self) -> Result<(), String> {
        self.rows("set statement_timeout = 0; set synchronous_commit = on")?;
        // Another row, because two locks on one row cost a MultiXact.
        self.rows("select from pg_am where amname = 'btree' for key share").map(drop)
    }

    /// The end of the last write.
    pub(crate) fn position(&mut self) -> Result<Lsn, String> {
        let [position] = self.polled_row("select pg_current_wal_flush_lsn()::text")?;
        position.parse()
    }

    /// Creates the role by which the other copies log in, or gives it the password of the cluster's current key. Returns the
    /// role as [`Session::role`] describes it then.
    pub(crate) fn allow_copies(&mut self, settings: &CopySettings) -> Result<String, String> {
        let verb = if self.role()?.is_empty() { "create" } else { "alter" };
        // PostgreSQL may log this statement, so it gets only what it stores of a password.
        let password = scram_sha_256(settings.password.as_bytes());
        self.rows(&format!(
            "{verb} role {ROLE} login replication password '{password}' valid until 'infinity'"
        ))?;
        // For the size of the databases.
        self.rows(&format!("grant pg_read_all_stats to {ROLE}"))?;
        // What `pg_rewind` reads (PostgreSQL's manual, "pg_rewind").
        for function in [
            "pg_ls_dir(text, boolean, boolean)",
            "pg_stat_file(text, boolean)",
            "pg_read_binary_file(text)",
            "pg_read_binary_file(text, bigint, bigint, boolean)",
        ] {
            self.rows(&format!("grant execute on function pg_catalog.{function} to {ROLE}"))?;
        }
        self.role()
    }

    /// A text that changes with the password and the rights of the role by which the copies log in. Empty if the role does not exist.
    pub(crate) fn role(&mut self) -> Result<String, String> {
        let query = format!("select role::text from pg_authid role where rolname = '{ROLE}'");
        Ok(self.rows(&query)?.concat().concat())
    }

    /// A database whose text this host's glibc sorts in another way than the host where its indexes were made. Queries could miss rows.
    pub(crate) fn other_collation(&mut self) -> Result<Option<String>, String> {
        let rows = self.rows(
            "select datname, datcollversion, pg_database_collation_actual_version(oid) from pg_database \
             where datcollversion <> pg_database_collation_actual_version(oid) order by datname limit 1",
        )?;
        Ok(rows.first().and_then(|row| match &row[..] {
            [name, there, here] => {
                Some(format!("database {name} was made with version {there}, and this host has {here}"))
            }
            _ => None,
        }))
    }

    /// Until when this standby has all writes, in ms since 1970. After a start, this is known from the last checkpoint.
    pub(crate) fn newest_write_ms(&mut self) -> Result<Option<u64>, String> {
        let time = "select (extract(epoch from coalesce(pg_last_xact_replay_timestamp(), checkpoint_time)) * 1000)::bigint \
                    from pg_control_checkpoint()";
        Ok(self.value(time)?.parse().ok())
    }

    /// Whether this server has to start again before it archives its log.
    pub(crate) fn lacks_archiver(&mut self) -> Result<bool, String> {
        self.is("select setting = 'off' and pending_restart from pg_settings where name = 'archive_mode'")
    }

    /// How many milliseconds ago this standby had every write of the primary, if it has those of the primary's last message.
    pub(crate) fn age_ms(&mut self) -> Result<Option<u64>, String> {
        let rows = self.rows(
            "select greatest(extract(epoch from clock_timestamp() - last_msg_receipt_time) * 1000, 0)::bigint \
             from pg_stat_wal_receiver where status = 'streaming' and flushed_lsn >= latest_end_lsn",
        )?;
        Ok(rows.first().and_then(|row| row.first()?.parse().ok()))
    }
}

fn first_value(rows: Vec<Vec<String>>) -> Result<String, String> {
    rows.into_iter().flatten().next().ok_or_else(|| "PostgreSQL has returned no row".to_owned())
}

/// When the server on another host has started. Each start of a primary begins a timeline.
pub(crate) fn start_there(server: &Server, settings: &CopySettings, address: &str) -> Result<String, String> {
    ask_there(server, settings, address, "select extract(epoch from pg_postmaster_start_time())::text")
}

/// Whether the last checkpoint of the primary on another host is on its present timeline.
pub(crate) fn has_checkpoint_there(
    server: &Server,
    settings: &CopySettings,
    address: &str,
) -> Result<bool, String> {
    let query = "select left(redo_wal_file, 8) = left(pg_walfile_name(pg_current_wal_lsn()), 8) from pg_control_checkpoint()";
    ask_there(server, settings, address, query)
}

/// The one value with which the server on another host answers a query.
pub(super) fn ask_there<T: FromSqlOwned>(
    server: &Server,
    settings: &CopySettings,
    address: &str,
    query: &str,
) -> Result<T, String> {
    let mut config = Config::new();
    config.host(address).port(server.port).user(ROLE).password(&settings.password).dbname("postgres");
    config.application_name("palisade").connect_timeout(LOGIN_TIMEOUT);
    // That host may die before it answers.
    config
        .keepalives_idle(LOGIN_TIMEOUT)
        .keepalives_interval(LOGIN_TIMEOUT)
        .tcp_user_timeout(LOGIN_TIMEOUT * 3);
    let answer = config.connect(NoTls).and_then(|mut client| client.query_one(query, &[])?.try_get(0));
    answer.map_err(|error| in_words(&error))
}

fn in_words(error: &postgres::Error) -> String {
    match error.as_db_error() {
        Some(error) => format!("PostgreSQL: {}", error.message()),
        None => format!(
            "PostgreSQL: {error}{}",
            error.source().map(|cause| format!(": {cause}")).unwrap_or_default()
        ),
    }
}
