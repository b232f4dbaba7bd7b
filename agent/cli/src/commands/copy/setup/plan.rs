//! Plans `palisade replica setup`: chooses the database and the hosts, and drafts the new cluster.toml.
//!
//! The workload may be new, may start PostgreSQL through a systemd unit, or may already have a `postgres`
//! part whose replicas were never created. Nothing is changed here.

use std::net::IpAddr;

use palisade_client::status::{ReplicaStatus, Status, WorkloadStatus};
use palisade_config::{Cluster, ConfigWithText, PartKind, Workload};
use palisade_postgres::PgCluster as Database;

use super::Options;
use crate::command::CommandError;
use crate::config_change::{ConfigChange, edit_or_advise_manual_push};
use crate::database_unit::DatabaseUnit;
use crate::orders;

/// The `standby_timeout` for a new `postgres` part. Patroni's default `ttl` has the same value.
const STANDBY_TIMEOUT: &str = "30s";

pub(super) struct SetupPlan {
    pub(super) workload: String,
    pub(super) database: Database,
    pub(super) old_config: ConfigWithText,
    pub(super) new_config: ConfigWithText,
    /// The changes to cluster.toml, for the operator.
    pub(super) diff: String,
    /// Whether the agents are running, and so take over the database immediately.
    pub(super) agents_running: bool,
    /// Whether the running agents already know the workload.
    pub(super) is_already_managed: bool,
    /// Whether the agents are currently meant to keep the workload running.
    pub(super) should_run: bool,
    /// Whether the old configuration already has the `postgres` part.
    pub(super) was_replicated: bool,
    /// Whether the operator has agreed to discard the replicas from an earlier setup.
    pub(super) discards_earlier_replicas: bool,
}

/// The part of an existing workload that starts PostgreSQL.
enum DatabasePart {
    /// A systemd unit. `database` is `None` for `postgresql.service`, which starts all databases of the host.
    Unit { unit: String, database: Option<Database> },
    /// A `postgres` part, which is configured for replication.
    Replicated(Database),
}

/// What has to be written into the workload's table in cluster.toml.
struct WorkloadEdit {
    /// The host to add to `hosts`, if one is needed.
    added_host: Option<String>,
    /// The TOML of the `postgres` part.
    postgres_part: String,
    /// The TOML of a new `address` part, if one is needed.
    address_part: Option<String>,
}

/// Makes the plan. `status` is `None` if the agents are not running.
pub(super) fn plan_setup(
    options: &Options,
    old_config: ConfigWithText,
    local_host: &str,
    status: Option<&Status>,
) -> Result<SetupPlan, CommandError> {
    let name = &options.workload;
    let cluster = old_config.cluster();
    let workload = cluster.workload_named(name);
    if let Some(host) = &options.with
        && cluster.host_named(host).is_none()
    {
        let known_hosts: Vec<String> = cluster.hosts.iter().map(|host| host.name.clone()).collect();
        return Err(orders::unknown_host_error(host, &known_hosts));
    }

    let part = workload.map(find_database_part).transpose()?;
    let database = choose_database(options, part.as_ref())?;
    let workload_status =
        status.and_then(|status| status.workloads.iter().find(|workload| workload.name == *name));
    if let Some(workload_status) = workload_status {
        check_local_data_is_current(workload_status, local_host)?;
    }

    let edit = WorkloadEdit {
        added_host: choose_added_host(options, cluster, workload, local_host)?,
        postgres_part: format!(
            "postgres = {{ cluster = \"{database}\", standby_timeout = \"{STANDBY_TIMEOUT}\" }}"
        ),
        address_part: match &options.address {
            Some(address) => new_address_part(address, workload)?,
            None => None,
        },
    };
    let change = match &part {
        Some(part) => edit.change_workload(&old_config, name, part)?,
        None => edit.add_workload(&old_config, name, local_host)?,
    };
    Ok(SetupPlan {
        workload: name.clone(),
        database,
        old_config,
        new_config: change.config,
        diff: change.diff,
        agents_running: status.is_some(),
        is_already_managed: workload_status.is_some(),
        should_run: workload_status.is_some_and(WorkloadStatus::should_run),
        was_replicated: matches!(part, Some(DatabasePart::Replicated(_))),
        discards_earlier_replicas: options.discard_replicas,
    })
}

/// Chooses the database to replicate. Fails if the workload's unit also starts another database, because
/// nothing would start that database once the unit is replaced.
fn choose_database(options: &Options, part: Option<&DatabasePart>) -> Result<Database, CommandError> {
    let database = match (part, &options.cluster) {
        (Some(DatabasePart::Replicated(database)), _) => database.clone(),
        (_, Some(requested)) => requested.parse().map_err(CommandError::usage)?,
        (Some(DatabasePart::Unit { database: Some(database), .. }), None) => database.clone(),
        (_, None) => only_local_database()?,
    };
    if let Some(DatabasePart::Unit { unit, database: unit_database }) = part {
        let started_by_unit = match unit_database {
            Some(database) => vec![database.clone()],
            None => list_local_databases()?,
        };
        if let Some(other) = started_by_unit.iter().find(|other| **other != database) {
            let name = &options.workload;
            return Err(CommandError::usage(format!(
                "{unit} of workload {name} starts PostgreSQL cluster {other}, which would no longer be started. Give each cluster a workload of its own, with a unit such as postgresql@{}-{}.service",
                other.version, other.name
            )));
        }
    }
    Ok(database)
}

/// Fails if the status of the workload shows that another host may have newer data.
fn check_local_data_is_current(workload: &WorkloadStatus, local_host: &str) -> Result<(), CommandError> {
    let name = &workload.name;
    // SAFE-13: if replicas exist already, the local one may lack writes. Making it the origin would lose
    // them.
    let is_established = |replica: &ReplicaStatus| replica.is_in_sync || replica.state.is_usable();
    if workload
        .replication
        .as_ref()
        .is_some_and(|replication| replication.replicas.iter().any(is_established))
    {
        return Err(CommandError::failed(format!(
            "the data of {name} is already replicated: see `palisade replica list {name}`"
        )));
    }
    if let Some(other) = workload.busy_hosts.iter().find(|host| *host != local_host) {
        return Err(CommandError::failed(format!(
            "{name} runs on {other}, so the data is there. Run this command on {other}"
        )));
    }
    Ok(())
}

impl WorkloadEdit {
    fn add_workload(
        &self,
        config: &ConfigWithText,
        name: &str,
        local_host: &str,
    ) -> Result<ConfigChange, CommandError> {
        let mut hosts = format!("\"{local_host}\"");
        if let Some(host) = &self.added_host {
            hosts = format!("{hosts}, \"{host}\"");
        }
        let postgres = &self.postgres_part;
        let parts = match &self.address_part {
            Some(address) => format!("parts = [\n  {{ {postgres} }},\n  {{ {address} }},\n]"),
            None => postgres.clone(),
        };
        edit_or_advise_manual_push(config, |editor| {
            editor.add_workload(&format!("name = \"{name}\"\nhosts = [{hosts}]\n{parts}\n"));
        })
    }

    fn change_workload(
        &self,
        config: &ConfigWithText,
        name: &str,
        part: &DatabasePart,
    ) -> Result<ConfigChange, CommandError> {
        let postgres = &self.postgres_part;
        let part_key = if matches!(part, DatabasePart::Unit { .. }) { "systemd" } else { "postgres" };
        // The editor can only change parts that are written as a single `key = value`, and returns false
        // otherwise.
        let mut is_editable = true;
        let change = edit_or_advise_manual_push(config, |editor| {
            if let Some(address) = &self.address_part {
                is_editable &= editor.add_part(name, part_key, address);
            }
            if let DatabasePart::Unit { unit, .. } = part {
                is_editable &= editor.replace_part(name, (part_key, unit), postgres);
            }
            if let Some(host) = &self.added_host {
                editor.allow_on_host(name, host);
            }
        })?;
        if !is_editable {
            let address_advice = self
                .address_part
                .as_ref()
                .map(|address| format!(", add the part `{address}`"))
                .unwrap_or_default();
            return Err(CommandError::usage(format!(
                "this command cannot change the part of workload {name} that starts PostgreSQL in cluster.toml. Write `{postgres}` in its place{address_advice}, then run the same command again"
            )));
        }
        Ok(change)
    }
}

/// Parses the argument of `--address`, and returns the TOML of its part. Returns `None` if the workload
/// already has this address.
fn new_address_part(text: &str, workload: Option<&Workload>) -> Result<Option<String>, CommandError> {
    let parse = |(ip, prefix): (&str, &str)| Some((ip.parse::<IpAddr>().ok()?, prefix.parse::<u8>().ok()?));
    let (ip, prefix) = text.split_once('/').and_then(parse).ok_or_else(|| {
        CommandError::usage(format!(
            "{text:?} is not a valid address. Write it with the prefix length of its network, such as --address 10.0.0.50/24"
        ))
    })?;
    let is_configured = workload.is_some_and(|workload| workload.addresses().any(|address| address == ip));
    if is_configured {
        return Ok(None);
    }
    Ok(Some(format!("address = \"{ip}/{prefix}\"")))
}

fn find_database_part(workload: &Workload) -> Result<DatabasePart, CommandError> {
    for part in &workload.parts {
        if let PartKind::Postgres(postgres) = &part.kind {
            return Ok(DatabasePart::Replicated(Database {
                version: postgres.version,
                name: postgres.name.clone(),
            }));
        }
        if let PartKind::Systemd(systemd) = &part.kind
            && let Some(database_part) = parse_database_unit(&systemd.unit)
        {
            return Ok(database_part);
        }
    }
    Err(CommandError::usage(format!(
        "workload {} has no part that starts PostgreSQL, such as `systemd = \"postgresql@15-main.service\"`",
        workload.name
    )))
}

/// Returns `None` if `unit` is not one of PostgreSQL's systemd units.
fn parse_database_unit(unit: &str) -> Option<DatabasePart> {
    let DatabaseUnit { database } = DatabaseUnit::parse(unit)?;
    Some(DatabasePart::Unit { unit: unit.to_owned(), database })
}

fn list_local_databases() -> Result<Vec<Database>, CommandError> {
    Database::list().map_err(|error| CommandError::failed(error.to_string()))
}

fn only_local_database() -> Result<Database, CommandError> {
    let databases = list_local_databases()?;
    match databases.as_slice() {
        [] => Err(CommandError::failed(
            "this host has no Debian-style PostgreSQL cluster (`pg_lsclusters` lists none). Run this command on the host that has the data",
        )),
        [database] => Ok(database.clone()),
        several => {
            let names: Vec<String> = several.iter().map(Database::to_string).collect();
            let message = format!(
                "this host has several PostgreSQL clusters. Choose one: --cluster {}",
                names.join(" or ")
            );
            Err(CommandError::usage(message))
        }
    }
}

/// Chooses the host to add to the workload's `hosts`. Returns `None` if the list needs no further host.
fn choose_added_host(
    options: &Options,
    cluster: &Cluster,
    workload: Option<&Workload>,
    local_host: &str,
) -> Result<Option<String>, CommandError> {
    let host_name = |id| cluster.host(id).map(|host| host.name.clone());
    let listed_hosts: Vec<String> = workload
        .map(|workload| workload.hosts.iter().filter_map(|host| host_name(*host)).collect())
        .unwrap_or_default();
    if workload.is_some() && !listed_hosts.iter().any(|host| host == local_host) {
        let message = format!(
            "the hosts of workload {} do not include {local_host}. Run this command on the host that has the data",
            options.workload
        );
        return Err(CommandError::usage(message));
    }
    if let Some(requested) = &options.with {
        return Ok(if listed_hosts.contains(requested) { None } else { Some(requested.clone()) });
    }
    if listed_hosts.len() > 1 {
        return Ok(None);
    }
    let other_hosts: Vec<&str> =
        cluster.hosts.iter().map(|host| host.name.as_str()).filter(|host| *host != local_host).collect();
    match other_hosts.as_slice() {
        [only] => Ok(Some((*only).to_owned())),
        [] => Err(CommandError::usage("the cluster has no other host. Add one with `palisade host add`")),
        several => Err(CommandError::usage(format!(
            "choose the host for the replica: --with {}",
            several.join(" or ")
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_database_is_derived_from_the_unit_name() {
        let database_name = |unit: &str| match parse_database_unit(unit)? {
            DatabasePart::Unit { database, .. } => Some(database.map(|database| database.to_string())),
            DatabasePart::Replicated(_) => None,
        };
        assert_eq!(database_name("postgresql@15-my-shop.service"), Some(Some("15/my-shop".to_owned())));
        assert_eq!(database_name("postgresql.service"), Some(None));
        assert_eq!([database_name("postgresql-backup.service"), database_name("web.service")], [None, None]);
    }
}
