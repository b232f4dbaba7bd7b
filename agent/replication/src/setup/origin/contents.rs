//! What only the running server knows: whether Palisade can log in, and what a copy will not have.

use std::path::PathBuf;

use palisade_os::program::{self, TimeLimit};
use palisade_postgres::files::ACCEPT_COLLATIONS_FILE;
use palisade_postgres::{OWNER_USER, PgCluster};

use crate::postgres::required_settings::{self, COLLATION_MISMATCH_QUERY, WEAK_COMMIT_MODES};
use crate::setup::SetupFindings;

/// So many names stand in one warning.
const NAMES_MAX: usize = 5;
/// So many databases are searched for unlogged tables. Each takes a connection.
const DATABASES_MAX: usize = 500;
/// From this version on, PostgreSQL can keep logical slots on a standby.
const SLOTS_FAIL_OVER: u32 = 17;

#[derive(Default)]
pub(super) struct Contents {
    pub(super) locales: Vec<String>,
    /// The connections for replication that other programs have.
    pub(super) replication_connections: usize,
    /// The files from which the settings come.
    pub(super) included_files: Vec<PathBuf>,
}

pub(super) fn examine(cluster: &PgCluster, found: &mut SetupFindings) -> Contents {
    if cluster.running_server().is_none() {
        found.warnings.push(format!(
            "PostgreSQL {cluster} is not running, so its login, locales, unlogged tables and replication slots were not checked"
        ));
        return Contents::default();
    }
    read(cluster, found).unwrap_or_else(|why| {
        found.objections.push(format!(
            "Palisade logs in over the socket as the superuser {OWNER_USER}, without a password, and that fails: {why}. Write `local all {OWNER_USER} peer` as the first line of pg_hba.conf, and reload PostgreSQL"
        ));
        Contents::default()
    })
}

fn read(cluster: &PgCluster, found: &mut SetupFindings) -> Result<Contents, String> {
    let ask = |query: &str| ask(cluster, "postgres", query);
    if !ask("select 1 where pg_is_in_recovery()")?.is_empty() {
        found
            .objections
            .push(format!("PostgreSQL {cluster} is a standby. Run this command on the host of its primary"));
    }
    for fault in ask(
        "select 'line ' || line_number || ' of pg_hba.conf: ' || error from pg_hba_file_rules where error is not null limit 5",
    )? {
        found
            .objections
            .push(format!("PostgreSQL would not start again, because of {fault}. Correct the line"));
    }
    if !ask("select rolname from pg_authid where rolname = 'palisade' and not rolreplication")?.is_empty() {
        found.objections.push(
            "the replicas log in as the role palisade, and Palisade would replace the password of the role with this name. Rename that role".to_owned(),
        );
    }
    let accepted = cluster.config_folder().join(ACCEPT_COLLATIONS_FILE);
    for other in ask(COLLATION_MISMATCH_QUERY)?.into_iter().filter(|_| !accepted.exists()) {
        found.objections.push(format!(
            "the C library of this host may sort text in another way than the indexes ({other}). Run `reindexdb --all`, and then `alter database NAME refresh collation version` for each database"
        ));
    }
    let weak = ask(&format!(
        "select coalesce('role ' || rolname, 'all roles') || coalesce(' in database ' || datname, '') \
         from pg_db_role_setting left join pg_roles r on r.oid = setrole left join pg_database d on d.oid = setdatabase \
         where exists (select from unnest(setconfig) one where one ~* '^synchronous_commit=({})$')",
        WEAK_COMMIT_MODES.join("|")
    ))?;
    if !weak.is_empty() {
        found.warnings.push(format!(
            "`synchronous_commit` is switched off or weakened for {}. Such commits do not wait for the replica, and can be lost with this host",
            weak.join(", ")
        ));
    }
    if required_settings::is_forbidden_setting(
        "synchronous_commit",
        &cluster.read_setting("synchronous_commit")?,
    ) {
        found.warnings.push(
            "`synchronous_commit` is switched off or weakened for the whole server. Palisade switches it on, so commits take longer".to_owned(),
        );
    }
    found.warnings.extend(unlogged(cluster)?);
    found.warnings.extend(slots(cluster)?);
    let included = ask("select distinct sourcefile from pg_file_settings where sourcefile is not null")?;
    Ok(Contents {
        locales: ask("select datcollate from pg_database union select datctype from pg_database")?,
        replication_connections: ask("select pid from pg_stat_replication")?.len(),
        included_files: included.into_iter().map(PathBuf::from).collect(),
    })
}

fn unlogged(cluster: &PgCluster) -> Result<Option<String>, String> {
    let databases =
        format!("select datname from pg_database where datallowconn order by 1 limit {DATABASES_MAX}");
    let query = "select format('%I.%I.%I', current_database(), nspname, relname) \
                 from pg_class join pg_namespace n on n.oid = relnamespace where relpersistence = 'u' and relkind = 'r' order by 1";
    let databases = ask(cluster, "postgres", &databases)?;
    // A database that was dropped meanwhile has no tables.
    let tables: Vec<String> =
        databases.iter().flat_map(|database| ask(cluster, database, query).unwrap_or_default()).collect();
    let more = match tables.len().saturating_sub(NAMES_MAX) {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    Ok((!tables.is_empty()).then(|| {
        format!(
            "unlogged tables are not replicated: {}{more}. They keep their rows when PostgreSQL stops cleanly and starts on the same host, and are empty after every failover or move. To have a table replicated, run `alter table NAME set logged`",
            tables.iter().take(NAMES_MAX).map(String::as_str).collect::<Vec<_>>().join(", ")
        )
    }))
}

fn slots(cluster: &PgCluster) -> Result<Vec<String>, String> {
    let (lost, why) = match cluster.version < SLOTS_FAIL_OVER {
        true => (
            "true",
            "PostgreSQL copies logical slots to a standby only from version 17 on. Its subscriber then needs a new slot and a new copy of its tables",
        ),
        false => (
            "not failover",
            "it is not a failover slot. Set `failover = true` for its subscription, or create the slot with `failover => true`",
        ),
    };
    let query = format!(
        "select slot_name from pg_replication_slots where slot_type = 'logical' and not temporary and {lost} order by 1"
    );
    let warning =
        |slot| format!("a move or a failover loses the logical replication slot {slot}, because {why}");
    Ok(ask(cluster, "postgres", &query)?.into_iter().map(warning).collect())
}

/// The rows of a query. The login is that of the program that keeps the copy, which has no password.
fn ask(cluster: &PgCluster, database: &str, query: &str) -> Result<Vec<String>, String> {
    let mut psql = cluster.psql_command(query)?;
    let database = database.replace('\\', r"\\").replace('\'', r"\'");
    psql.env_clear().env("PGPASSFILE", "/nonexistent").env("PGCLIENTENCODING", "UTF8");
    // A database can have a path of its own, with functions of its users.
    psql.env("PGOPTIONS", "-c statement_timeout=30s -c search_path=pg_catalog");
    psql.args([
        "--record-separator-zero",
        "--dbname",
        &format!("dbname='{database}' user={OWNER_USER} connect_timeout=10"),
    ]);
    Ok(program::stdout(&mut psql, TimeLimit::Unlimited)?.split_terminator('\0').map(str::to_owned).collect())
}
