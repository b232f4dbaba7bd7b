//! The database connections of the background thread that synchronizes configuration files and replication
//! slots.
//!
//! The connections stay open, so that they keep working when clients have used up all others.

use std::net::IpAddr;

use serde::de::DeserializeOwned;
use tokio_postgres::Row;
use tokio_postgres::types::{ToSql, Type};

use super::LocalCluster;
use crate::postgres::client::{ConnectTarget, PostgresClient, PostgresClientError};

/// A session that is opened at its first query, and again after it was lost.
pub(in crate::postgres) struct LazyConnection {
    target: ConnectTarget,
    client: Option<PostgresClient>,
}

impl LazyConnection {
    /// Connects as the superuser to a database on this host.
    pub(in crate::postgres) fn local(cluster: &LocalCluster, database: &str) -> Self {
        Self {
            target: ConnectTarget::Local { data: cluster.data_folder.clone(), database: database.to_owned() },
            client: None,
        }
    }

    /// Connects as Palisade's replication role to another host.
    pub(super) fn remote(address: IpAddr, port: u16, password: &str) -> Self {
        Self { target: ConnectTarget::Remote { address, port, password: password.to_owned() }, client: None }
    }

    /// Runs a query with `text` parameters, and deserializes its rows by column name.
    pub(in crate::postgres) fn rows<T: DeserializeOwned>(
        &mut self,
        query: &str,
        parameters: &[&str],
    ) -> Result<Vec<T>, String> {
        let rows = self.query(&format!("select to_json(one)::text from ({query}) one"), parameters)?;
        let parse_row = |row: &Row| {
            serde_json::from_str(row.try_get(0).map_err(PostgresClientError::from)?)
                .map_err(|error| format!("PostgreSQL returned an unexpected row: {error}"))
        };
        rows.iter().map(parse_row).collect()
    }

    /// Returns the first column of a query, which must be of type `text`. `NULL`s are skipped.
    pub(in crate::postgres) fn query_first_column(
        &mut self,
        query: &str,
        parameters: &[&str],
    ) -> Result<Vec<String>, String> {
        let rows = self.query(query, parameters)?;
        let texts = rows.iter().filter_map(|row| row.try_get::<_, Option<String>>(0).transpose());
        Ok(texts.collect::<Result<_, _>>().map_err(PostgresClientError::from)?)
    }

    pub(in crate::postgres) fn query(
        &mut self,
        query: &str,
        parameters: &[&str],
    ) -> Result<Vec<Row>, String> {
        let mut client =
            self.client.take().map_or_else(|| PostgresClient::log_in(&self.target, "palisade upkeep"), Ok)?;
        let typed_parameters: Vec<(&(dyn ToSql + Sync), Type)> =
            parameters.iter().map(|text| (text as &(dyn ToSql + Sync), Type::TEXT)).collect();
        let rows = client.run(async |client| client.query_typed(query, &typed_parameters).await);
        self.client = Some(client).filter(PostgresClient::is_open);
        Ok(rows?)
    }
}
