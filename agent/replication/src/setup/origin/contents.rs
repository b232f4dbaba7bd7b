//! The checks before replication that need a running PostgreSQL server.
//!
//! These checks find out whether Palisade can log in, whether the server could start again, and what a
//! failover would lose, such as unlogged tables and logical replication slots. An *objection* stops the
//! setup, while a warning is only shown.

use std::path::PathBuf;

use palisade_os::program::{self, TimeLimit};
use palisade_postgres::files::ACCEPT_COLLATIONS_FILE;
use palisade_postgres::{OWNER_USER, PgCluster};

use crate::postgres::required_settings::{self, COLLATION_MISMATCH_QUERY, WEAK_COMMIT_MODES};
use crate::setup::SetupFindings;

/// The maximum number of table names that are listed in a warning.
const NAMES_MAX: usize = 5;
/// The maximum number of databases that are searched for unlogged tables. Each search needs its own
/// connection.
const DATABASES_MAX: usize = 500;
/// From this version on, PostgreSQL can keep logical slots on a standby.
const FIRST_VERSION_WITH_FAILOVER_SLOTS: u32 = 17;

#[derive(Default)]
pub(super) struct ServerContents {
    pub(super) locales: Vec<String>,
    /// The number of replication connections that other programs are using.
    pub(super) replication_connections: usize,
    /// The configuration files that the server has read.
    pub(super) included_files: Vec<PathBuf>,
}

/// Queries the server, and adds any objections and warnings to `findings`.
pub(super) fn examine(cluster: &PgCluster, findings: &mut SetupFindings) -> ServerContents {
    if cluster.running_server().is_none() {
        findings.warnings.push(format!(
            "PostgreSQL {cluster} is not running, so its login, locales, unlogged tables and replication slots were not checked"
        ));
        return ServerContents::default();
    }
    query_server(cluster, findings).unwrap_or_else(|reason| {
        findings.objections.push(format!(
            "Palisade logs in over the socket as the superuser {OWNER_USER}, without a password, but the login failed: {reason}. Write `local all {OWNER_USER} peer` as the first line of pg_hba.conf, and reload PostgreSQL"
        ));
        ServerContents::default()
    })
}

fn query_server(cluster: &PgCluster, findings: &mut SetupFindings) -> Result<ServerContents, String> {
    let query = |sql: &str| query_rows(cluster, "postgres", sql);
    if !query("select 1 where pg_is_in_recovery()")?.is_empty() {
        findings
            .objections
            .push(format!("PostgreSQL {cluster} is a standby. Run this command on the host of its primary"));
    }
    for hba_error in query(
        "select 'line ' || line_number || ' of pg_hba.conf: ' || error from pg_hba_file_rules where error is not null limit 5",
    )? {
        findings
            .objections
            .push(format!("PostgreSQL would not start again, because of {hba_error}. Correct the line"));
    }
    if !query("select rolname from pg_authid where rolname = 'palisade' and not rolreplication")?.is_empty() {
        findings.objections.push(
            "the replicas log in as the role palisade, and Palisade would replace the password of the role with this name. Rename that role".to_owned(),
        );
    }

    let accept_collations_file = cluster.config_folder().join(ACCEPT_COLLATIONS_FILE);
    let collation_mismatches = query(COLLATION_MISMATCH_QUERY)?;
    if !accept_collations_file.exists() {
        for mismatch in collation_mismatches {
            findings.objections.push(format!(
                "this host's C library may sort text differently from the indexes ({mismatch}). Run `reindexdb --all`, and then `alter database NAME refresh collation version` for each database"
            ));
        }
    }
    let weak_commit_scopes = query(&format!(
        "select coalesce('role ' || rolname, 'all roles') || coalesce(' in database ' || datname, '') \
         from pg_db_role_setting left join pg_roles r on r.oid = setrole left join pg_database d on d.oid = setdatabase \
         where exists (select from unnest(setconfig) one where one ~* '^synchronous_commit=({})$')",
        WEAK_COMMIT_MODES.join("|")
    ))?;
    if !weak_commit_scopes.is_empty() {
        findings.warnings.push(format!(
            "`synchronous_commit` is switched off or weakened for {}. Such commits do not wait for the replica, and can be lost with this host",
            weak_commit_scopes.join(", ")
        ));
    }
    if required_settings::is_forbidden_setting(
        "synchronous_commit",
        &cluster.read_setting("synchronous_commit")?,
    ) {
        findings.warnings.push(
            "`synchronous_commit` is switched off or weakened for the whole server. Palisade switches it on, so commits take longer".to_owned(),
        );
    }

    findings.warnings.extend(unlogged_tables_warning(cluster)?);
    findings.warnings.extend(lost_slot_warnings(cluster)?);
    let included = query("select distinct sourcefile from pg_file_settings where sourcefile is not null")?;
    Ok(ServerContents {
        locales: query("select datcollate from pg_database union select datctype from pg_database")?,
        replication_connections: query("select pid from pg_stat_replication")?.len(),
        included_files: included.into_iter().map(PathBuf::from).collect(),
    })
}

fn unlogged_tables_warning(cluster: &PgCluster) -> Result<Option<String>, String> {
    let databases =
        format!("select datname from pg_database where datallowconn order by 1 limit {DATABASES_MAX}");
    let query = "select format('%I.%I.%I', current_database(), nspname, relname) \
                 from pg_class join pg_namespace n on n.oid = relnamespace where relpersistence = 'u' and relkind = 'r' order by 1";
    let databases = query_rows(cluster, "postgres", &databases)?;
    // A database that was dropped meanwhile has no tables.
    let tables: Vec<String> = databases
        .iter()
        .flat_map(|database| query_rows(cluster, database, query).unwrap_or_default())
        .collect();
    if tables.is_empty() {
        return Ok(None);
    }

    let more = match tables.len().saturating_sub(NAMES_MAX) {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    let names = tables.iter().take(NAMES_MAX).map(String::as_str).collect::<Vec<_>>().join(", ");
    Ok(Some(format!(
        "unlogged tables are not replicated: {names}{more}. They keep their rows when PostgreSQL stops cleanly and starts on the same host, and are empty after every failover or move. To replicate a table, run `alter table NAME set logged`"
    )))
}

fn lost_slot_warnings(cluster: &PgCluster) -> Result<Vec<String>, String> {
    let (lost_condition, reason) = if cluster.version < FIRST_VERSION_WITH_FAILOVER_SLOTS {
        (
            "true",
            "PostgreSQL copies logical slots to a standby only from version 17 on. Its subscriber then needs a new slot and a new copy of its tables",
        )
    } else {
        (
            "not failover",
            "it is not a failover slot. Set `failover = true` for its subscription, or create the slot with `failover => true`",
        )
    };
    let query = format!(
        "select slot_name from pg_replication_slots where slot_type = 'logical' and not temporary and {lost_condition} order by 1"
    );
    let warning =
        |slot| format!("a move or a failover loses the logical replication slot {slot}, because {reason}");
    Ok(query_rows(cluster, "postgres", &query)?.into_iter().map(warning).collect())
}

/// Runs a query, and returns its rows. This logs in without a password, exactly as Palisade will when it
/// manages the replica.
fn query_rows(cluster: &PgCluster, database: &str, query: &str) -> Result<Vec<String>, String> {
    let mut psql = cluster.psql_command(query)?;
    let database = database.replace('\\', r"\\").replace('\'', r"\'");
    psql.env_clear().env("PGPASSFILE", "/nonexistent").env("PGCLIENTENCODING", "UTF8");
    // A database can set its own `search_path`, which could make the superuser call a user's functions.
    psql.env("PGOPTIONS", "-c statement_timeout=30s -c search_path=pg_catalog");
    psql.args([
        "--record-separator-zero",
        "--dbname",
        &format!("dbname='{database}' user={OWNER_USER} connect_timeout=10"),
    ]);
    Ok(program::stdout(&mut psql, TimeLimit::Unlimited)?.split_terminator('\0').map(str::to_owned).collect())
}
