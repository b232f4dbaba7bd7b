//! The SQL that the program sends to the server on this host.

use std::collections::BTreeMap;
use std::time::Duration;

use palisade_client::copies::CopySettings;
use palisade_proto::HostId;
use postgres::{Client, Config, NoTls, SimpleQueryMessage, Statement};
use postgres_protocol::password::scram_sha_256;

use super::server::{ROLE, Server, standby_name};

/// A connection as the superuser `postgres`. Its own writes wait for no other copy.
pub(crate) struct Session {
    client: Client,
    /// The queries that come ten times a second. PostgreSQL needs longer to plan them than to answer them.
    prepared: BTreeMap<&'static str, Statement>,
}

/// A position in the write-ahead log, in bytes.
pub(crate) type Position = u64;

/// A standby as the primary sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Standby {
    pub(crate) host: HostId,
    /// Whether it has the whole log and now receives new writes.
    pub(crate) is_streaming: bool,
    /// The end of what is on its disk.
    pub(crate) flushed: Position,
}

impl Session {
    pub(crate) fn open(server: &Server, application: &str) -> Result<Self, String> {
        let mut config = Config::new();
        config.host("/var/run/postgresql").port(server.port).user("postgres").dbname("postgres");
        config.application_name(application).connect_timeout(Duration::from_secs(3));
        config.options("-c synchronous_commit=local -c statement_timeout=5s");
        let client = config.connect(NoTls).map_err(|error| in_words(&error))?;
        Ok(Self { client, prepared: BTreeMap::new() })
    }

    /// The rows of a query that comes again and again. All its columns are texts.
    fn polled(&mut self, query: &'static str) -> Result<Vec<Vec<String>>, String> {
        let mut ask = || -> Result<_, postgres::Error> {
            let statement = match self.prepared.get(query) {
                Some(statement) => statement.clone(),
                None => self.client.prepare(query)?,
            };
            let rows = self.client.query(&statement, &[])?;
            self.prepared.insert(query, statement);
            rows.iter().map(|row| (0..row.len()).map(|at| row.try_get(at)).collect()).collect()
        };
        ask().map_err(|error| in_words(&error))
    }

    fn rows(&mut self, query: &str) -> Result<Vec<Vec<String>>, String> {
        let messages = self.client.simple_query(query).map_err(|error| in_words(&error))?;
        let rows = messages.into_iter().filter_map(|message| match message {
            SimpleQueryMessage::Row(row) => {
                Some((0..row.len()).map(|at| row.get(at).unwrap_or_default().to_owned()).collect())
            }
            SimpleQueryMessage::CommandComplete(_) | SimpleQueryMessage::RowDescription(_) | _ => None,
        });
        Ok(rows.collect())
    }

    fn value(&mut self, query: &str) -> Result<String, String> {
        first_value(self.rows(query)?)
    }

    /// Whether the server is a standby.
    pub(crate) fn is_standby(&mut self) -> Result<bool, String> {
        Ok(self.value("select pg_is_in_recovery()")? == "t")
    }

    /// Begins the promotion, and does not wait for its end.
    pub(crate) fn promote(&mut self) -> Result<(), String> {
        self.rows("select pg_promote(false)").map(drop)
    }

    /// Writes something. A server that cannot write does not answer, or fails.
    pub(crate) fn write(&mut self) -> Result<(), String> {
        self.rows("select pg_logical_emit_message(true, 'palisade', 'probe')").map(drop)
    }

    /// The end of the last write.
    pub(crate) fn position(&mut self) -> Result<Position, String> {
        read_position(&first_value(self.polled("select pg_current_wal_flush_lsn()::text")?)?)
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

    /// The standbys that are connected.
    pub(crate) fn standbys(&mut self) -> Result<Vec<Standby>, String> {
        let rows = self.polled(
            "select application_name, coalesce(state, ''), coalesce(flush_lsn, '0/0')::text from pg_stat_replication \
             where application_name like 'palisade\\_%'",
        )?;
        let read = |row: &[String]| {
            let [name, state, flushed] = row else { return None };
            let host = (0..).map_while(HostId::new).find(|host| *name == standby_name(*host))?;
            Some(Standby { host, is_streaming: state == "streaming", flushed: read_position(flushed).ok()? })
        };
        Ok(rows.iter().filter_map(|row| read(row)).collect())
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

    /// For how many milliseconds the oldest commit has been waiting for a standby.
    pub(crate) fn longest_wait_ms(&mut self) -> Result<u64, String> {
        let waits = first_value(self.polled(
            "select coalesce(max(extract(epoch from clock_timestamp() - state_change) * 1000), 0)::bigint::text \
             from pg_stat_activity where wait_event = 'SyncRep'",
        )?)?;
        waits.parse().map_err(|_| format!("PostgreSQL has returned {waits:?} instead of a number"))
    }

    /// Whether the session with this name waits for a standby.
    pub(crate) fn waits(&mut self, application: &str) -> Result<bool, String> {
        let query = format!(
            "select 1 from pg_stat_activity where application_name = '{application}' and wait_event = 'SyncRep'"
        );
        Ok(!self.rows(&query)?.is_empty())
    }

    /// Until when this standby has all writes, in ms since 1970. After a start, this is known from the last checkpoint.
    pub(crate) fn newest_write_ms(&mut self) -> Result<Option<u64>, String> {
        let time = "select (extract(epoch from coalesce(pg_last_xact_replay_timestamp(), checkpoint_time)) * 1000)::bigint \
                    from pg_control_checkpoint()";
        Ok(self.value(time)?.parse().ok())
    }

    /// Whether this server has to start again before it archives its log.
    pub(crate) fn lacks_archiver(&mut self) -> Result<bool, String> {
        Ok(self.value("show archive_mode")? == "off"
            && self.value("select pending_restart from pg_settings where name = 'archive_mode'")? == "t")
    }

    /// Whether this standby receives writes. A standby with writes that the primary lacks also streams: again and again, it gets its last
    /// segment up to the point where the primary has left it.
    pub(crate) fn is_receiving(&mut self) -> Result<bool, String> {
        let query = "select 1 from pg_stat_wal_receiver where status = 'streaming' and flushed_lsn >= pg_last_wal_replay_lsn()";
        Ok(!self.rows(query)?.is_empty())
    }

    /// How many milliseconds ago this standby had every write of the primary, if it has those of the primary's last message.
    pub(crate) fn age_ms(&mut self) -> Result<Option<u64>, String> {
        let rows = self.rows(
            "select greatest(extract(epoch from clock_timestamp() - last_msg_receipt_time) * 1000, 0)::bigint \
             from pg_stat_wal_receiver where status = 'streaming' and flushed_lsn >= latest_end_lsn",
        )?;
        Ok(rows.first().and_then(|row| row.first()?.parse().ok()))
    }

    /// Writes as an ordinary client does: the write waits for the standbys.
    pub(crate) fn write_and_wait(&mut self) -> Result<(), String> {
        self.rows("set statement_timeout = 0; set synchronous_commit = on")?;
        self.write()
    }
}

fn first_value(rows: Vec<Vec<String>>) -> Result<String, String> {
    rows.into_iter().flatten().next().ok_or_else(|| "PostgreSQL has returned no row".to_owned())
}

/// Whether the server on another host accepts writes.
pub(crate) fn is_primary_there(server: &Server, settings: &CopySettings, address: &str) -> bool {
    ask_there(server, settings, address, "select pg_is_in_recovery()::text")
        .is_ok_and(|is_standby| is_standby == "false")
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
    let query = "select (left(redo_wal_file, 8) = left(pg_walfile_name(pg_current_wal_lsn()), 8))::text from pg_control_checkpoint()";
    Ok(ask_there(server, settings, address, query)? == "true")
}

/// The bytes of all databases of the server on another host.
pub(crate) fn size_there(server: &Server, settings: &CopySettings, address: &str) -> Result<u64, String> {
    let size =
        ask_there(server, settings, address, "select sum(pg_database_size(oid))::text from pg_database")?;
    size.parse().map_err(|_| format!("PostgreSQL has returned {size:?} instead of a number"))
}

/// The tablespaces of the server on another host, each with its number and its location.
pub(crate) fn tablespaces_there(
    server: &Server,
    settings: &CopySettings,
    address: &str,
) -> Result<BTreeMap<String, String>, String> {
    let query = "select coalesce(json_object_agg(oid, pg_tablespace_location(oid)), '{}')::text from pg_tablespace where pg_tablespace_location(oid) like '/%'";
    let all = ask_there(server, settings, address, query)?;
    serde_json::from_str(&all)
        .map_err(|_| format!("PostgreSQL has returned {all:?} instead of its tablespaces"))
}

fn ask_there(server: &Server, settings: &CopySettings, address: &str, query: &str) -> Result<String, String> {
    let mut config = Config::new();
    config.host(address).port(server.port).user(ROLE).password(&settings.password).dbname("postgres");
    config.application_name("palisade").connect_timeout(Duration::from_secs(3));
    let answer = config.connect(NoTls).and_then(|mut client| client.query_one(query, &[])?.try_get(0));
    answer.map_err(|error| in_words(&error))
}

/// PostgreSQL writes a position as two hexadecimal numbers of 32 bits: `16/B374D848`.
fn read_position(text: &str) -> Result<Position, String> {
    let halves = text.split_once('/').and_then(|(high, low)| {
        Some((u64::from_str_radix(high, 16).ok()?, u64::from_str_radix(low, 16).ok()?))
    });
    let (high, low) =
        halves.ok_or_else(|| format!("PostgreSQL has returned {text:?} instead of a position"))?;
    Ok(high << 32 | low)
}

fn in_words(error: &postgres::Error) -> String {
    match error.as_db_error() {
        Some(error) => format!("PostgreSQL: {}", error.message()),
        None => format!("PostgreSQL: {error}"),
    }
}
