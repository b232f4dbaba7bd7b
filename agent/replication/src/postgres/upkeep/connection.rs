//! The connections of the thread. They stay open, so that they also work when clients have used up all others.

use std::net::IpAddr;

use serde::de::DeserializeOwned;
use tokio_postgres::Row;
use tokio_postgres::types::{ToSql, Type};

use super::LocalCluster;
use crate::postgres::client::{ConnectTarget, PostgresClient, PostgresClientError};

/// A session that is opened at its first query, and again after it was lost.
pub(in crate::postgres) struct LazyConnection {
    to: ConnectTarget,
    client: Option<PostgresClient>,
}

impl LazyConnection {
    /// As the superuser, to a database on this host.
    pub(in crate::postgres) fn local(cluster: &LocalCluster, database: &str) -> Self {
        Self {
            to: ConnectTarget::Local { data: cluster.data_folder.clone(), database: database.to_owned() },
            client: None,
        }
    }

    /// With the role of the copies, to another host.
    pub(super) fn remote(address: IpAddr, port: u16, password: &str) -> Self {
        Self { to: ConnectTarget::Remote { address, port, password: password.to_owned() }, client: None }
    }

    /// The rows of a query, by the names of its columns. The parameters are texts.
    pub(in crate::postgres) fn rows<T: DeserializeOwned>(
        &mut self,
        query: &str,
        parameters: &[&str],
    ) -> Result<Vec<T>, String> {
        let rows = self.query(&format!("select to_json(one)::text from ({query}) one"), parameters)?;
        let read = |row: &Row| {
            serde_json::from_str(row.try_get(0).map_err(PostgresClientError::from)?)
                .map_err(|error| format!("PostgreSQL has returned an unexpected row: {error}"))
        };
        rows.iter().map(read).collect()
    }

    /// The texts in the first column of a query, without nulls.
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
            self.client.take().map_or_else(|| PostgresClient::log_in(&self.to, "palisade upkeep"), Ok)?;
        let typed: Vec<(&(dyn ToSql + Sync), Type)> =
            parameters.iter().map(|text| (text as &(dyn ToSql + Sync), Type::TEXT)).collect();
        let rows = client.run(async |client| client.query_typed(query, &typed).await);
        self.client = Some(client).filter(PostgresClient::is_open);
        Ok(rows?)
    }
}
