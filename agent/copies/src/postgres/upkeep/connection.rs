//! The connections of the thread. They stay open, so that they also work when clients have used up all others.

use std::net::IpAddr;
use std::time::Duration;

use palisade_postgres::OWNER;
use postgres::types::{ToSql, Type};
use postgres::{Client, Config, NoTls, Row};
use serde::de::DeserializeOwned;

use super::Instance;
use crate::postgres::server::ROLE;

/// After so long, a server counts as unreachable.
const TIMEOUT: Duration = Duration::from_secs(3);
/// A user's objects and settings have no say in these sessions.
const OPTIONS: &str = "-c search_path=pg_catalog -c statement_timeout=5s -c lock_timeout=0 -c jit=off \
                       -c default_transaction_isolation=read\\ committed -c local_preload_libraries=";
/// Only a superuser can set the last ones.
const OPTIONS_HERE: &str = "-c idle_session_timeout=0 -c session_preload_libraries= -c log_statement=none -c log_min_duration_statement=-1";
/// The primary ends the session of a standby whose host has died.
const OPTIONS_THERE: &str = "-c idle_session_timeout=10s";

/// A session that is opened at its first query, and again after it was lost.
pub(in crate::postgres) struct Connection {
    to: Target,
    client: Option<Client>,
}

enum Target {
    Here(Instance, String),
    There(Box<Config>),
}

impl Connection {
    /// As the superuser, to a database on this host.
    pub(in crate::postgres) fn here(site: &Instance, database: &str) -> Self {
        Self { to: Target::Here(site.clone(), database.to_owned()), client: None }
    }

    /// With the role of the copies, to another host.
    pub(super) fn there(address: IpAddr, port: u16, password: &str) -> Self {
        let mut config = Config::new();
        config.hostaddr(address).port(port).user(ROLE).password(password).dbname("postgres");
        config.options(&format!("{OPTIONS} {OPTIONS_THERE}"));
        config.tcp_user_timeout(TIMEOUT).keepalives_idle(TIMEOUT).keepalives_interval(TIMEOUT);
        Self { to: Target::There(Box::new(config)), client: None }
    }

    /// The rows of a query, by the names of its columns. The parameters are texts.
    pub(in crate::postgres) fn rows<T: DeserializeOwned>(
        &mut self,
        query: &str,
        parameters: &[&str],
    ) -> Result<Vec<T>, String> {
        let rows = self.query(&format!("select to_json(one)::text from ({query}) one"), parameters)?;
        let read = |row: &Row| {
            serde_json::from_str(row.try_get(0).map_err(|error| in_words(&error))?)
                .map_err(|error| format!("PostgreSQL has returned an unexpected row: {error}"))
        };
        rows.iter().map(read).collect()
    }

    /// The texts in the first column of a query, without nulls.
    pub(in crate::postgres) fn texts(
        &mut self,
        query: &str,
        parameters: &[&str],
    ) -> Result<Vec<String>, String> {
        let rows = self.query(query, parameters)?;
        let texts = rows.iter().filter_map(|row| row.try_get::<_, Option<String>>(0).transpose());
        texts.collect::<Result<_, _>>().map_err(|error| in_words(&error))
    }

    pub(in crate::postgres) fn query(
        &mut self,
        query: &str,
        parameters: &[&str],
    ) -> Result<Vec<Row>, String> {
        let mut client = self.client.take().map_or_else(|| self.open(), Ok)?;
        let typed: Vec<(&(dyn ToSql + Sync), Type)> =
            parameters.iter().map(|text| (text as &(dyn ToSql + Sync), Type::TEXT)).collect();
        let rows = client.query_typed(query, &typed);
        self.client = Some(client).filter(|client| !client.is_closed());
        rows.map_err(|error| in_words(&error))
    }

    fn open(&self) -> Result<Client, String> {
        let mut config = match &self.to {
            Target::There(config) => (**config).clone(),
            Target::Here(site, database) => {
                let running = site.running().ok_or("PostgreSQL is not running")?;
                let mut config = Config::new();
                config.host_path(running.sockets).port(running.port).user(OWNER).dbname(database);
                config.options(&format!("{OPTIONS} {OPTIONS_HERE}"));
                config
            }
        };
        config.application_name("palisade upkeep").connect_timeout(TIMEOUT);
        config.connect(NoTls).map_err(|error| in_words(&error))
    }
}

fn in_words(error: &postgres::Error) -> String {
    error.as_db_error().map_or_else(|| error.to_string(), |error| error.message().to_owned())
}
