//! Finds the locales, libraries, extensions and dictionaries that a standby would lack if it became the
//! primary.
//!
//! PostgreSQL notices most of them only when a client first uses them, which would be after the failover.
//! This module loads nothing. It looks for the files in the same way as PostgreSQL ("Dynamic Loading" in its
//! manual).

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use palisade_os::program::{self, TimeLimit};
use serde::{Deserialize, Serialize};

use super::slots::ReplicationSlot;
use super::upkeep::{LazyConnection, LocalCluster};
use crate::setup::has_locale;

/// How often databases are examined.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// How often the locales of this host are listed while none is missing.
const LOCALES_INTERVAL: Duration = Duration::from_secs(60);
/// The maximum number of databases per poll, because each one costs PostgreSQL a new process.
const DATABASES_MAX: usize = 8;
/// The maximum number of missing items that an alarm lists.
const LISTED_ITEMS_MAX: usize = 5;
/// The settings that list libraries to load.
const LIBRARY_SETTINGS: [&str; 4] =
    ["shared_preload_libraries", "session_preload_libraries", "local_preload_libraries", "archive_library"];

/// The libraries that the primary is configured to load.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PreloadLibraries {
    /// The value of each setting.
    settings: BTreeMap<String, String>,
    /// `dynamic_library_path`.
    search_path: Option<String>,
}

impl PreloadLibraries {
    pub(super) fn new<'a>(value: impl Fn(&str) -> Option<&'a str>) -> Self {
        let settings =
            LIBRARY_SETTINGS.iter().filter_map(|name| Some(((*name).to_owned(), value(name)?.to_owned())));
        Self { settings: settings.collect(), search_path: value("dynamic_library_path").map(str::to_owned) }
    }

    /// Fails with the names of the libraries that this host lacks.
    pub(super) fn check(&self, cluster: &LocalCluster) -> Result<(), String> {
        let search_path = self.search_path.as_deref().unwrap_or("$libdir");
        let missing = self
            .settings
            .iter()
            .flat_map(|(setting, value)| missing_libraries(cluster, search_path, setting, value));
        let missing: Vec<String> = missing.take(LISTED_ITEMS_MAX).collect();
        if missing.is_empty() { Ok(()) } else { Err(format!("{} is not installed", missing.join(", and "))) }
    }
}

/// What the databases of a standby use, and what its host lacks.
#[derive(Default)]
pub(super) struct LibraryInventory {
    last_poll: Option<Instant>,
    /// The database that was examined most recently. The next poll continues after it.
    last_database: String,
    missing_by_database: BTreeMap<String, Vec<String>>,
    /// The missing items that roles, database settings and replication slots need.
    missing_cluster_wide: Vec<String>,
    locales: LocaleCache,
    /// The missing locales without which a database rejects every login.
    missing_for_login: Vec<String>,
}

/// The locales installed on this host, and when they were listed.
#[derive(Default)]
struct LocaleCache(Option<(Instant, Vec<String>)>);

impl LocaleCache {
    /// Describes each requirement whose value is a locale that this host lacks.
    fn missing(&mut self, requirements: &[Requirement]) -> Result<Vec<String>, String> {
        let has_all = |installed: &[String]| {
            requirements.iter().all(|requirement| has_locale(installed, &requirement.value))
        };
        let cached =
            self.0.take().filter(|(time, installed)| time.elapsed() < LOCALES_INTERVAL && has_all(installed));
        let listing = match cached {
            Some(listing) => listing,
            None => {
                let output =
                    program::stdout(&mut program::command("locale", &["-a"]), TimeLimit::QUICK_QUERY)?;
                (Instant::now(), output.lines().map(str::to_owned).collect())
            }
        };
        let (_, installed) = self.0.insert(listing);
        let missing = requirements.iter().filter(|requirement| !has_locale(installed, &requirement.value));
        Ok(missing
            .map(|requirement| format!("the locale {} of {}", requirement.value, requirement.name))
            .collect())
    }
}

/// Something that a database or a role needs. The meaning of the two columns depends on the query.
#[derive(Deserialize)]
struct Requirement {
    name: String,
    value: String,
}

impl LibraryInventory {
    /// Examines the next few databases if that is due. Earlier results are kept while the server does not
    /// answer.
    pub(super) fn poll(
        &mut self,
        cluster: &LocalCluster,
        local: &mut LazyConnection,
        slots: &[ReplicationSlot],
    ) {
        if self.last_poll.is_none_or(|time| time.elapsed() > POLL_INTERVAL)
            && self.examine(cluster, local, slots).is_ok()
        {
            self.last_poll = Some(Instant::now());
        }
    }

    /// Why a takeover would leave a whole database unusable.
    pub(super) fn takeover_obstacle(&self) -> Option<String> {
        self.missing_for_login.first().map(|missing| format!("this host is missing {missing}"))
    }

    pub(super) fn problem(&self, cluster: &LocalCluster) -> Option<String> {
        let missing = self
            .missing_for_login
            .iter()
            .chain(&self.missing_cluster_wide)
            .chain(self.missing_by_database.values().flatten());
        let missing: Vec<&str> = missing.map(String::as_str).collect();
        if missing.is_empty() {
            return None;
        }
        let unnamed_count = missing.len().saturating_sub(LISTED_ITEMS_MAX);
        let suffix = if unnamed_count > 0 { format!(", and {unnamed_count} more") } else { String::new() };
        Some(format!(
            "after a failover to this host, PostgreSQL would be missing: {}{}. Install the same packages for PostgreSQL {} as on the primary, and the same locales",
            missing.iter().copied().take(LISTED_ITEMS_MAX).collect::<Vec<_>>().join(", "),
            suffix,
            cluster.pg_cluster.version
        ))
    }

    fn examine(
        &mut self,
        cluster: &LocalCluster,
        local: &mut LazyConnection,
        slots: &[ReplicationSlot],
    ) -> Result<(), String> {
        let search_path =
            local.query_first_column("select current_setting('dynamic_library_path')", &[])?.concat();
        let query = "select distinct split_part(one, '=', 1) as name, substr(one, strpos(one, '=') + 1) as value \
                     from pg_db_role_setting, unnest(setconfig) one where one ~ '^(session|local)_preload_libraries=' order by 1, 2";
        let role_libraries: Vec<Requirement> = local.rows(query, &[])?;
        let role_libraries = role_libraries.iter().flat_map(|requirement| {
            missing_libraries(cluster, &search_path, &requirement.name, &requirement.value)
        });
        let plugins = slots.iter().filter_map(|slot| Some((slot.plugin.as_ref()?, &slot.slot_name)));
        let plugins = plugins.filter(|(plugin, _)| !is_installed(cluster, &search_path, plugin));
        self.missing_cluster_wide =
            role_libraries
                .map(|missing| format!("{missing} for a role or a database"))
                .chain(plugins.map(|(plugin, slot)| {
                    format!("the output plugin {plugin} of the replication slot {slot}")
                }))
                .collect();

        let query = "select distinct 'database ' || datname as name, value from pg_database, unnest(array[datcollate, datctype]) value \
                     where datallowconn order by 1, 2";
        self.missing_for_login = self.locales.missing(&local.rows(query, &[])?)?;
        let query = "select distinct 'a role or a database' as name, substr(one, strpos(one, '=') + 1) as value \
                     from pg_db_role_setting, unnest(setconfig) one where one ~ '^lc_[a-z]+=.' order by 2";
        self.missing_cluster_wide.extend(self.locales.missing(&local.rows(query, &[])?)?);

        let query = "select datname::text from pg_database where datallowconn and datconnlimit <> -2";
        let databases: BTreeSet<String> = local.query_first_column(query, &[])?.into_iter().collect();
        self.missing_by_database.retain(|name, _| databases.contains(name));
        let (already_examined, not_yet_examined): (Vec<_>, Vec<_>) =
            databases.into_iter().partition(|name| *name <= self.last_database);
        for name in not_yet_examined.into_iter().chain(already_examined).take(DATABASES_MAX) {
            // An error is ignored, because the database may have been dropped, or `pg_hba.conf` may deny
            // access to it.
            if let Ok(missing) = missing_in_database(cluster, &search_path, &name, &mut self.locales) {
                self.missing_by_database.insert(name.clone(), missing);
            }
            self.last_database = name;
        }
        Ok(())
    }
}

/// Describes the extensions, libraries, collations and dictionaries that a database uses and this host lacks.
fn missing_in_database(
    cluster: &LocalCluster,
    search_path: &str,
    database: &str,
    locales: &mut LocaleCache,
) -> Result<Vec<String>, String> {
    let mut session = LazyConnection::local(cluster, database);
    // An extension version also counts as available if the package has an update script for it. The `case`
    // runs the cheap tests first.
    let query = "select extname as name, extversion as value from pg_extension where case \
                 when extname = 'plpgsql' then false \
                 when (extname, extversion) in (select name, default_version from pg_available_extensions) then false \
                 when extname not in (select name from pg_available_extensions) then true \
                 when (extname, extversion) in (select name, version from pg_available_extension_versions) then false \
                 else not exists (select from pg_extension_update_paths(extname) where source = extversion) end order by 1";
    let extensions: Vec<Requirement> = session.rows(query, &[])?;

    let query = "select distinct probin from pg_proc where probin is not null \
                 and prolang = (select oid from pg_language where lanname = 'c') order by 1";
    let libraries = session
        .query_first_column(query, &[])?
        .into_iter()
        .filter(|name| !is_installed(cluster, search_path, name));
    let extensions = extensions
        .iter()
        .map(|extension| format!("version {} of the extension {}", extension.value, extension.name));

    let query = "select distinct 'the collation ' || collname as name, value from pg_collation, unnest(array[collcollate, collctype]) value \
                 where collprovider = 'c' and value <> '' \
                 and oid in (select refobjid from pg_depend where refclassid = 'pg_collation'::regclass) order by 1, 2";
    let collations = locales.missing(&session.rows(query, &[])?)?;

    // The file extensions are from "Dictionaries" in PostgreSQL's manual. OIDs below 16384 belong to built-in
    // objects.
    let query = "select distinct one[2] || case one[1] when 'afffile' then '.affix' when 'stopwords' then '.stop' when 'synonyms' then '.syn' \
                 when 'rules' then '.rules' else case when dictinitoption ~ 'dictionary = ' then '.ths' else '.dict' end end from pg_ts_dict, \
                 regexp_matches(dictinitoption, '(dictfile|afffile|stopwords|synonyms|rules) = .([a-z0-9_]+)', 'g') one where oid >= 16384 order by 1";
    let folder = PathBuf::from(format!("/usr/share/postgresql/{}/tsearch_data", cluster.pg_cluster.version));
    let dictionaries = session
        .query_first_column(query, &[])?
        .into_iter()
        .map(|name| folder.join(name))
        .filter(|file| !file.exists());

    let missing = extensions.chain(libraries.map(|name| format!("the library {name}"))).chain(collations);
    let missing =
        missing.chain(dictionaries.map(|file| format!("the file {} of a dictionary", file.display())));
    Ok(missing.map(|missing| format!("{missing} in database {database}")).collect())
}

/// Describes the libraries in the value of a setting that this host lacks.
fn missing_libraries(cluster: &LocalCluster, search_path: &str, setting: &str, value: &str) -> Vec<String> {
    let is_available = |name: &str| match setting {
        "local_preload_libraries" if !name.contains('/') => {
            is_installed(cluster, search_path, &format!("$libdir/plugins/{name}"))
        }
        _ => is_installed(cluster, search_path, name),
    };
    split_setting_list(value)
        .filter(|name| !is_available(name))
        .map(|name| format!("the library {name} of `{setting}`"))
        .collect()
}

/// Splits a comma-separated setting into its entries, which may be quoted.
pub(super) fn split_setting_list(list: &str) -> impl Iterator<Item = &str> {
    let mut is_quoted = false;
    let names = list.split(move |character| {
        is_quoted ^= character == '"';
        character == ',' && !is_quoted
    });
    names.map(|name| name.trim().trim_matches('"')).filter(|name| !name.is_empty())
}

fn is_installed(cluster: &LocalCluster, search_path: &str, name: &str) -> bool {
    let program = cluster.pg_cluster.program_path("postgres");
    let libdir = program.parent().unwrap_or(&program).with_file_name("lib");
    let expand = |name: &str| -> PathBuf {
        Path::new(name)
            .strip_prefix("$libdir")
            .map_or_else(|_| cluster.data_folder.join(name), |rest| libdir.join(rest))
    };
    // From PostgreSQL 18 on, a name that starts with `$libdir/` is also looked up on the search path.
    let search_name = match name.strip_prefix("$libdir/") {
        Some(rest) if cluster.pg_cluster.version >= 18 => rest,
        Some(_) | None => name,
    };

    let mut candidates = Vec::new();
    if !search_name.contains('/') {
        candidates.extend(search_path.split(':').map(|folder| expand(folder).join(search_name)));
    }
    candidates.push(expand(name));
    candidates.iter().any(|path| path.is_file() || path.with_added_extension("so").is_file())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_is_split_into_quoted_and_unquoted_entries() {
        let names: Vec<&str> = split_setting_list(r#" a,"$libdir/b, c" , "","#).collect();
        assert_eq!(names, ["a", "$libdir/b, c"]);
    }
}
