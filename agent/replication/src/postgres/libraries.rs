//! The locales, libraries, extensions and dictionaries that a standby would need as the primary. PostgreSQL misses most of them only when a client first uses them.
//! Nothing is loaded here: the files are looked for as PostgreSQL does ("Dynamic Loading" in its manual).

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
/// So many databases are examined at a time, because each costs PostgreSQL a new process.
const DATABASES_MAX: usize = 8;
/// So many missing things are named in the alarm.
const NAMED_MAX: usize = 5;
/// The settings that name libraries.
const SETTINGS: [&str; 4] =
    ["shared_preload_libraries", "session_preload_libraries", "local_preload_libraries", "archive_library"];

/// The libraries that the settings of the primary name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PreloadLibraries {
    /// The value of each setting.
    settings: BTreeMap<String, String>,
    /// `dynamic_library_path`.
    search_path: Option<String>,
}

impl PreloadLibraries {
    pub(super) fn new<'a>(value: impl Fn(&str) -> Option<&'a str>) -> Self {
        let settings = SETTINGS.iter().filter_map(|name| Some(((*name).to_owned(), value(name)?.to_owned())));
        Self { settings: settings.collect(), search_path: value("dynamic_library_path").map(str::to_owned) }
    }

    /// An error names the libraries that this host lacks.
    pub(super) fn check(&self, cluster: &LocalCluster) -> Result<(), String> {
        let path = self.search_path.as_deref().unwrap_or("$libdir");
        let missing =
            self.settings.iter().flat_map(|(setting, value)| missing_of(cluster, path, setting, value));
        let missing: Vec<String> = missing.take(NAMED_MAX).collect();
        if missing.is_empty() { Ok(()) } else { Err(format!("{} is not installed", missing.join(", and "))) }
    }
}

/// What the databases of a standby use, and what its host lacks.
#[derive(Default)]
pub(super) struct LibraryInventory {
    polled: Option<Instant>,
    /// The database that was examined last.
    last: String,
    of_databases: BTreeMap<String, Vec<String>>,
    of_cluster: Vec<String>,
    locales: Locales,
    /// The locales without which a database rejects every login.
    of_logins: Vec<String>,
}

/// The locales of this host, with the time of their listing.
#[derive(Default)]
struct Locales(Option<(Instant, Vec<String>)>);

impl Locales {
    /// The needs whose values are locales that this host lacks, in words.
    fn missing(&mut self, needs: &[Need]) -> Result<Vec<String>, String> {
        let has_all = |installed: &[String]| needs.iter().all(|need| has_locale(installed, &need.value));
        let known =
            self.0.take().filter(|(at, installed)| at.elapsed() < LOCALES_INTERVAL && has_all(installed));
        let list = || {
            let listed = program::stdout(&mut program::command("locale", &["-a"]), TimeLimit::QUICK_QUERY)?;
            Ok::<_, String>((Instant::now(), listed.lines().map(str::to_owned).collect()))
        };
        let (_, installed) = self.0.insert(known.map_or_else(list, Ok)?);
        let missing = needs.iter().filter(|need| !has_locale(installed, &need.value));
        Ok(missing.map(|need| format!("the locale {} of {}", need.value, need.name)).collect())
    }
}

/// Something that a database or a role needs.
#[derive(Deserialize)]
struct Need {
    name: String,
    value: String,
}

impl LibraryInventory {
    /// Examines some databases when the time has come. What is known stays while the server does not answer.
    pub(super) fn poll(
        &mut self,
        cluster: &LocalCluster,
        here: &mut LazyConnection,
        slots: &[ReplicationSlot],
    ) {
        if self.polled.is_none_or(|at| at.elapsed() > POLL_INTERVAL)
            && self.examine(cluster, here, slots).is_ok()
        {
            self.polled = Some(Instant::now());
        }
    }

    /// Why a takeover would leave a whole database unusable.
    pub(super) fn takeover_obstacle(&self) -> Option<String> {
        self.of_logins.first().map(|missing| format!("this host lacks {missing}"))
    }

    pub(super) fn problem(&self, cluster: &LocalCluster) -> Option<String> {
        let missing =
            self.of_logins.iter().chain(&self.of_cluster).chain(self.of_databases.values().flatten());
        let missing: Vec<&str> = missing.map(String::as_str).collect();
        let more = missing.len().checked_sub(NAMED_MAX).filter(|more| *more > 0);
        (!missing.is_empty()).then(|| {
            format!(
                "after a failover, PostgreSQL would lack on this host: {}{}. Install the same packages for PostgreSQL {} as on the primary, and the same locales",
                missing.iter().copied().take(NAMED_MAX).collect::<Vec<_>>().join(", "),
                more.map(|more| format!(", and {more} more")).unwrap_or_default(),
                cluster.cluster.version
            )
        })
    }

    fn examine(
        &mut self,
        cluster: &LocalCluster,
        here: &mut LazyConnection,
        slots: &[ReplicationSlot],
    ) -> Result<(), String> {
        let path = here.query_first_column("select current_setting('dynamic_library_path')", &[])?.concat();
        let query = "select distinct split_part(one, '=', 1) as name, substr(one, strpos(one, '=') + 1) as value \
                     from pg_db_role_setting, unnest(setconfig) one where one ~ '^(session|local)_preload_libraries=' order by 1, 2";
        let of_roles: Vec<Need> = here.rows(query, &[])?;
        let of_roles = of_roles.iter().flat_map(|need| missing_of(cluster, &path, &need.name, &need.value));
        let plugins = slots.iter().filter_map(|slot| Some((slot.plugin.as_ref()?, &slot.slot_name)));
        let plugins = plugins.filter(|(plugin, _)| !is_installed(cluster, &path, plugin));
        self.of_cluster =
            of_roles
                .map(|missing| format!("{missing} for a role or a database"))
                .chain(plugins.map(|(plugin, slot)| {
                    format!("the output plugin {plugin} of the replication slot {slot}")
                }))
                .collect();
        let query = "select distinct 'database ' || datname as name, value from pg_database, unnest(array[datcollate, datctype]) value \
                     where datallowconn order by 1, 2";
        self.of_logins = self.locales.missing(&here.rows(query, &[])?)?;
        let query = "select distinct 'a role or a database' as name, substr(one, strpos(one, '=') + 1) as value \
                     from pg_db_role_setting, unnest(setconfig) one where one ~ '^lc_[a-z]+=.' order by 2";
        self.of_cluster.extend(self.locales.missing(&here.rows(query, &[])?)?);
        let query = "select datname::text from pg_database where datallowconn and datconnlimit <> -2";
        let databases: BTreeSet<String> = here.query_first_column(query, &[])?.into_iter().collect();
        self.of_databases.retain(|name, _| databases.contains(name));
        let (before, after): (Vec<_>, Vec<_>) = databases.into_iter().partition(|name| *name <= self.last);
        for name in after.into_iter().chain(before).take(DATABASES_MAX) {
            // A database may be dropped meanwhile, and `pg_hba.conf` may close it.
            if let Ok(missing) = missing_in(cluster, &path, &name, &mut self.locales) {
                self.of_databases.insert(name.clone(), missing);
            }
            self.last = name;
        }
        Ok(())
    }
}

fn missing_in(
    cluster: &LocalCluster,
    path: &str,
    database: &str,
    locales: &mut Locales,
) -> Result<Vec<String>, String> {
    let mut session = LazyConnection::local(cluster, database);
    // A package knows a version that it cannot install any more by the script that updates it. `case` keeps the cheap questions first.
    let query = "select extname as name, extversion as value from pg_extension where case \
                 when extname = 'plpgsql' then false \
                 when (extname, extversion) in (select name, default_version from pg_available_extensions) then false \
                 when extname not in (select name from pg_available_extensions) then true \
                 when (extname, extversion) in (select name, version from pg_available_extension_versions) then false \
                 else not exists (select from pg_extension_update_paths(extname) where source = extversion) end order by 1";
    let extensions: Vec<Need> = session.rows(query, &[])?;
    let query = "select distinct probin from pg_proc where probin is not null \
                 and prolang = (select oid from pg_language where lanname = 'c') order by 1";
    let libraries =
        session.query_first_column(query, &[])?.into_iter().filter(|name| !is_installed(cluster, path, name));
    let extensions =
        extensions.iter().map(|one| format!("version {} of the extension {}", one.value, one.name));
    let query = "select distinct 'the collation ' || collname as name, value from pg_collation, unnest(array[collcollate, collctype]) value \
                 where collprovider = 'c' and value <> '' \
                 and oid in (select refobjid from pg_depend where refclassid = 'pg_collation'::regclass) order by 1, 2";
    let collations = locales.missing(&session.rows(query, &[])?)?;
    // The endings are those of "Dictionaries" in PostgreSQL's manual. The objects of `initdb` have numbers below 16384.
    let query = "select distinct one[2] || case one[1] when 'afffile' then '.affix' when 'stopwords' then '.stop' when 'synonyms' then '.syn' \
                 when 'rules' then '.rules' else case when dictinitoption ~ 'dictionary = ' then '.ths' else '.dict' end end from pg_ts_dict, \
                 regexp_matches(dictinitoption, '(dictfile|afffile|stopwords|synonyms|rules) = .([a-z0-9_]+)', 'g') one where oid >= 16384 order by 1";
    let folder = PathBuf::from(format!("/usr/share/postgresql/{}/tsearch_data", cluster.cluster.version));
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

fn missing_of(cluster: &LocalCluster, path: &str, setting: &str, value: &str) -> Vec<String> {
    let is_there = |name: &str| match setting {
        "local_preload_libraries" if !name.contains('/') => {
            is_installed(cluster, path, &format!("$libdir/plugins/{name}"))
        }
        _ => is_installed(cluster, path, name),
    };
    split_setting_list(value)
        .filter(|name| !is_there(name))
        .map(|name| format!("the library {name} of `{setting}`"))
        .collect()
}

/// The names in the value of a setting that is a list.
pub(super) fn split_setting_list(list: &str) -> impl Iterator<Item = &str> {
    let mut is_quoted = false;
    let names = list.split(move |one| {
        is_quoted ^= one == '"';
        one == ',' && !is_quoted
    });
    names.map(|name| name.trim().trim_matches('"')).filter(|name| !name.is_empty())
}

fn is_installed(cluster: &LocalCluster, search_path: &str, name: &str) -> bool {
    let program = cluster.cluster.program_path("postgres");
    let libdir = program.parent().unwrap_or(&program).with_file_name("lib");
    let expand = |name: &str| -> PathBuf {
        Path::new(name)
            .strip_prefix("$libdir")
            .map_or_else(|_| cluster.data_folder.join(name), |rest| libdir.join(rest))
    };
    // From PostgreSQL 18 on, such a name is also looked for on the search path.
    let searched = name.strip_prefix("$libdir/").filter(|_| cluster.cluster.version >= 18).unwrap_or(name);
    let folders = search_path.split(':').filter(|_| !searched.contains('/'));
    let mut places = folders.map(|folder| expand(folder).join(searched)).chain([expand(name)]);
    places.any(|place| place.is_file() || place.with_added_extension("so").is_file())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_has_names_with_and_without_quotes() {
        let names: Vec<&str> = split_setting_list(r#" a,"$libdir/b, c" , "","#).collect();
        assert_eq!(names, ["a", "$libdir/b, c"]);
    }
}
