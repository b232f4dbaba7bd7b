//! Which database is copied, to which hosts, and the new cluster.toml. Nothing is changed here.

use std::net::IpAddr;

use palisade_client::status::{ReplicaStatus, Status};
use palisade_config::{Cluster, ConfigWithText, PartKind, Workload};
use palisade_postgres::PgCluster as Database;

use super::Options;
use crate::command::CommandError;
use crate::config_change::edit_or_advise_manual_push;
use crate::database_unit::DatabaseUnit;
use crate::orders;

/// For new databases. It is also the default `ttl` of Patroni.
const STANDBY_TIMEOUT: &str = "30s";

/// Everything that is known before anything changes.
pub(super) struct SetupPlan {
    pub(super) workload: String,
    pub(super) database: Database,
    /// The previous configuration, the new one, and the lines that differ.
    pub(super) old_config: ConfigWithText,
    pub(super) new_config: ConfigWithText,
    pub(super) diff: String,
    /// Whether the agents run, so that they take over the database at once.
    pub(super) agents_running: bool,
    /// Whether they have the workload already, and whether it is to run.
    pub(super) is_already_managed: bool,
    pub(super) should_run: bool,
    /// Whether the previous configuration has the part `postgres`.
    pub(super) was_replicated: bool,
    /// Whether the operator gives up the earlier replicas on the other hosts.
    pub(super) discards_earlier_replicas: bool,
}

/// Which data, on which hosts, and the new configuration.
pub(super) fn plan_setup(
    options: &Options,
    before: ConfigWithText,
    here: &str,
    status: Option<&Status>,
) -> Result<SetupPlan, CommandError> {
    let (name, cluster) = (&options.workload, before.cluster());
    let workload = cluster.workload_named(name);
    if let Some(with) = options.with.as_deref().filter(|with| cluster.host_named(with).is_none()) {
        let known: Vec<String> = cluster.hosts.iter().map(|host| host.name.clone()).collect();
        return Err(orders::unknown_host_error(with, &known));
    }
    let part = workload.map(database_of).transpose()?;
    let database = match (&part, &options.cluster) {
        (Some(Part::Copied(database)), _) => database.clone(),
        (_, Some(cluster)) => cluster.parse().map_err(CommandError::usage)?,
        (Some(Part::Unit { database: Some(database), .. }), None) => database.clone(),
        (_, None) => only_database()?,
    };
    if let Some(Part::Unit { unit, database: started }) = &part {
        let started = started.clone().map_or_else(all_databases, |one| Ok(vec![one]))?;
        if let Some(other) = started.iter().find(|other| **other != database) {
            return Err(CommandError::usage(format!(
                "{unit} of workload {name} starts PostgreSQL cluster {other}, which would stop for good. Give each cluster a workload of its own, with a unit such as postgresql@{}-{}.service",
                other.version, other.name
            )));
        }
    }
    let state = status.and_then(|status| status.workloads.iter().find(|workload| workload.name == *name));
    if let Some(state) = state {
        // SAFE-13: a copy that Palisade keeps may lack writes, and must not become the origin of all others.
        let is_kept = |copy: &ReplicaStatus| copy.is_in_sync || copy.state.is_usable();
        let has_copy = state.replication.as_ref().is_some_and(|copies| copies.replicas.iter().any(is_kept));
        if has_copy {
            return Err(CommandError::failed(format!(
                "the data of {name} is replicated already: see `palisade replica list {name}`"
            )));
        }
        if let Some(other) = state.busy_hosts.iter().find(|host| *host != here) {
            return Err(CommandError::failed(format!(
                "{name} runs on {other}, so the data is there. Run this command on {other}"
            )));
        }
    }
    let second = second(options, cluster, workload, here)?;
    let address = options.address.as_deref().map(|text| address(text, workload)).transpose()?.flatten();
    let postgres =
        format!("postgres = {{ cluster = \"{database}\", standby_timeout = \"{STANDBY_TIMEOUT}\" }}");
    let mut is_written = true;
    let changed = edit_or_advise_manual_push(&before, |edit| {
        let Some(part) = &part else {
            let hosts =
                second.iter().fold(format!("\"{here}\""), |hosts, host| format!("{hosts}, \"{host}\""));
            let parts = match &address {
                Some(address) => format!("parts = [\n  {{ {postgres} }},\n  {{ {address} }},\n]"),
                None => postgres.clone(),
            };
            edit.add_workload(&format!("name = \"{name}\"\nhosts = [{hosts}]\n{parts}\n"));
            return;
        };
        let only = if matches!(part, Part::Unit { .. }) { "systemd" } else { "postgres" };
        is_written &= address.as_ref().is_none_or(|address| edit.add_part(name, only, address));
        if let Part::Unit { unit, .. } = part {
            is_written &= edit.replace_part(name, (only, unit), &postgres);
        }
        second.iter().for_each(|host| edit.allow_on_host(name, host));
    })?;
    if !is_written {
        let address = address.map(|address| format!(", add the part `{address}`")).unwrap_or_default();
        return Err(CommandError::usage(format!(
            "this command cannot change the part of workload {name} that starts PostgreSQL in cluster.toml. Write `{postgres}` in its place{address}, then run the same command again"
        )));
    }
    Ok(SetupPlan {
        workload: name.clone(),
        database,
        old_config: before,
        new_config: changed.config,
        diff: changed.diff,
        agents_running: status.is_some(),
        is_already_managed: state.is_some(),
        should_run: state.is_some_and(|state| state.should_run()),
        was_replicated: matches!(part, Some(Part::Copied(_))),
        discards_earlier_replicas: options.discard_replicas,
    })
}

/// The part for the option `--address`, unless the workload has this address.
fn address(text: &str, workload: Option<&Workload>) -> Result<Option<String>, CommandError> {
    let read = |(ip, prefix): (&str, &str)| Some((ip.parse::<IpAddr>().ok()?, prefix.parse::<u8>().ok()?));
    let (ip, prefix) = text.split_once('/').and_then(read).ok_or_else(|| {
        CommandError::usage(format!(
            "{text:?} is not a valid address. Write it with the prefix length of its network, such as --address 10.0.0.50/24"
        ))
    })?;
    let has_it = workload.is_some_and(|workload| workload.addresses().any(|own| own == ip));
    Ok((!has_it).then(|| format!("address = \"{ip}/{prefix}\"")))
}

/// The part of an existing workload that is the database.
enum Part {
    /// A unit of systemd. The unit of all clusters does not tell which one.
    Unit { unit: String, database: Option<Database> },
    /// The data is to be copied already, and no host has a copy yet.
    Copied(Database),
}

fn database_of(workload: &Workload) -> Result<Part, CommandError> {
    let found = workload.parts.iter().find_map(|part| {
        if let PartKind::Postgres(own) = &part.kind {
            return Some(Part::Copied(Database { version: own.version, name: own.name.clone() }));
        }
        if let PartKind::Systemd(systemd) = &part.kind { of_unit(&systemd.unit) } else { None }
    });
    found.ok_or_else(|| {
        CommandError::usage(format!(
            "workload {} has no part that starts PostgreSQL, such as `systemd = \"postgresql@15-main.service\"`",
            workload.name
        ))
    })
}

/// The part for a unit that starts PostgreSQL.
fn of_unit(unit: &str) -> Option<Part> {
    let DatabaseUnit { database } = DatabaseUnit::parse(unit)?;
    Some(Part::Unit { unit: unit.to_owned(), database })
}

fn all_databases() -> Result<Vec<Database>, CommandError> {
    Database::list().map_err(|error| CommandError::failed(error.to_string()))
}

fn only_database() -> Result<Database, CommandError> {
    let all = all_databases()?;
    match all.as_slice() {
        [] => Err(CommandError::failed(
            "this host has no PostgreSQL cluster of Debian (`pg_lsclusters` lists none). Run this command on the host that has the data",
        )),
        [one] => Ok(one.clone()),
        several => {
            let titles: Vec<String> = several.iter().map(Database::to_string).collect();
            let what = format!(
                "this host has several PostgreSQL clusters. Name one: --cluster {}",
                titles.join(" or ")
            );
            Err(CommandError::usage(what))
        }
    }
}

/// The host that is added to `hosts` of the workload, if it needs one.
fn second(
    options: &Options,
    cluster: &Cluster,
    workload: Option<&Workload>,
    here: &str,
) -> Result<Option<String>, CommandError> {
    let name = |id| cluster.host(id).map(|host| host.name.clone());
    let listed: Vec<String> = workload
        .map(|workload| workload.hosts.iter().filter_map(|host| name(*host)).collect())
        .unwrap_or_default();
    if workload.is_some() && !listed.iter().any(|host| host == here) {
        let what = format!(
            "`hosts` of workload {} does not contain {here}. Run this command on the host that has the data",
            options.workload
        );
        return Err(CommandError::usage(what));
    }
    if let Some(with) = &options.with {
        return Ok(Some(with.clone()).filter(|with| !listed.contains(with)));
    }
    if listed.len() > 1 {
        return Ok(None);
    }
    let others: Vec<&str> =
        cluster.hosts.iter().map(|host| host.name.as_str()).filter(|host| *host != here).collect();
    match others.as_slice() {
        [one] => Ok(Some((*one).to_owned())),
        [] => Err(CommandError::usage("the cluster has no other host. Add one with `palisade host add`")),
        several => Err(CommandError::usage(format!(
            "name the host that gets the replica: --with {}",
            several.join(" or ")
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_unit_of_a_database_tells_which_one_it_is() {
        let title = |unit: &str| match of_unit(unit)? {
            Part::Unit { database, .. } => Some(database.map(|database| database.to_string())),
            Part::Copied(_) => None,
        };
        assert_eq!(title("postgresql@15-my-shop.service"), Some(Some("15/my-shop".to_owned())));
        assert_eq!(title("postgresql.service"), Some(None));
        assert_eq!([title("postgresql-backup.service"), title("web.service")], [None, None]);
    }
}
