//! Whether the settings of the database on this host allow copies, and what it needs of the other hosts.

mod contents;

use std::fs::{File, Permissions};
use std::io::Write as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use palisade_os::destroy::OwnershipCheck as _;
use palisade_postgres::files::GeneratedFiles;
use palisade_postgres::{DataFolders, PgCluster, folder_size, is_mount_point};

use super::requirements::{DatabaseFolder, DatabaseRequirements, SSL_KEY_SETTING, SetupFindings};
use crate::postgres::required_settings::{self, BASE_BACKUP_SENDERS, STARTUP_SETTINGS};

/// Settings that should be on, each with what happens otherwise.
const ADVISED: [(&str, &str); 2] = [
    ("fsync", "a power failure can destroy all replicas"),
    ("full_page_writes", "a lost host that returns always gets a copy of all data"),
];
/// Settings that Palisade writes into `conf.d`, and that take effect only with a start.
const OWN: [(&str, &str); 2] = [("listen_addresses", "*"), ("wal_log_hints", "on")];
/// A setting without a meaning, which shows that a file is read.
const MARK: &str = "palisade.check";
const LIBRARIES: [&str; 2] = ["shared_preload_libraries", "session_preload_libraries"];
const SSL_FILES: [&str; 6] =
    ["ssl_cert_file", SSL_KEY_SETTING, "ssl_ca_file", "ssl_crl_file", "ssl_crl_dir", "ssl_dh_params_file"];
/// The jobs cannot write below these folders (`ProtectSystem=full`).
const READ_ONLY_FOR_JOBS: [&str; 3] = ["/usr", "/etc", "/boot"];

/// The database on this host.
#[derive(Debug, Default)]
pub struct OriginDatabase {
    /// About its settings and its content.
    pub findings: SetupFindings,
    /// What it needs of this host.
    pub local_requirements: DatabaseRequirements,
    /// What it needs of the other hosts.
    pub peer_requirements: DatabaseRequirements,
    /// The locales of its databases and settings.
    pub locales: Vec<String>,
}

/// Looks at the database that is to get so many `copies` on other hosts.
pub fn examine(cluster: &PgCluster, copies: usize) -> Result<OriginDatabase, String> {
    let data = cluster.data_dir()?;
    let mut findings = check_settings(cluster, &data)?;
    findings.objections.extend(overridden(cluster)?);
    let contents = contents::examine(cluster, &mut findings);
    let (senders, needed) = (
        cluster.read_setting("max_wal_senders")?,
        contents.replication_connections + copies * BASE_BACKUP_SENDERS,
    );
    if senders.parse::<usize>().is_ok_and(|senders| senders < needed) {
        findings.objections.push(format!(
            "`max_wal_senders` is {senders}, and the replicas need {needed}. Write `max_wal_senders = {}` in postgresql.conf",
            needed.max(10)
        ));
    }
    let mut locales = contents.locales;
    for name in ["lc_messages", "lc_monetary", "lc_numeric", "lc_time"] {
        locales.extend(
            Some(cluster.read_setting(name)?).filter(|one| !one.is_empty() && !locales.contains(one)),
        );
    }
    let mut needs = needs(cluster, &data)?;
    needs.files.extend(contents.included_files.into_iter().map(|file| ("include".to_owned(), file)));
    let mut needs_there = needs.clone();
    let (config, real) = (cluster.config_folder(), |path: &Path| path.parent()?.canonicalize().ok());
    let is_copied = |file: &Path| {
        let is_in = |folder: &Path| {
            real(file).zip(folder.canonicalize().ok()).is_some_and(|(its, folder)| its.starts_with(folder))
        };
        is_in(&config) || (is_in(&data) && !file.is_symlink())
    };
    needs_there.files.retain(|(_, file)| !is_copied(file));
    Ok(OriginDatabase {
        findings,
        local_requirements: DatabaseRequirements { is_origin: true, ..needs },
        peer_requirements: needs_there,
        locales,
    })
}

fn check_settings(cluster: &PgCluster, data: &Path) -> Result<SetupFindings, String> {
    let mut found = SetupFindings::default();
    for (name, danger) in ADVISED {
        if cluster.read_setting(name)? == "off" {
            found.warnings.push(format!("`{name}` is off, so {danger}"));
        }
    }
    let standbys = cluster.read_setting("synchronous_standby_names")?;
    if !standbys.is_empty() && !standbys.contains("palisade") {
        found.warnings.push(format!(
            "Palisade sets `synchronous_standby_names`, so commits no longer wait for {standbys}"
        ));
    }
    for name in required_settings::PATH_SETTINGS {
        found.objections.extend(required_settings::path_problem(
            cluster,
            data,
            name,
            &cluster.read_setting(name)?,
        ));
    }
    if let Some(folder) = READ_ONLY_FOR_JOBS
        .into_iter()
        .find(|folder| data.canonicalize().is_ok_and(|data| data.starts_with(folder)))
    {
        found.warnings.push(format!(
            "`palisade restore` cannot write below {folder}. Add `ReadWritePaths={}` by `systemctl edit palisade-job@.service` on each host",
            data.parent().unwrap_or(data).display()
        ));
    }
    Ok(found)
}

/// Why the settings of Palisade would not take effect. A file lies beside the place of those settings while PostgreSQL is asked.
fn overridden(cluster: &PgCluster) -> Result<Vec<String>, String> {
    let trial = cluster.config_folder().join(palisade_postgres::files::INCLUDE_TEST_SETTINGS_FILE);
    let text: String =
        OWN.iter().chain(&[(MARK, "on")]).map(|(name, value)| format!("{name} = '{value}'\n")).collect();
    drop(GeneratedFiles(&cluster.config_folder()).remove(&trial));
    let written = File::create_new(&trial).and_then(|mut file| {
        file.set_permissions(Permissions::from_mode(0o644))?;
        file.write_all(text.as_bytes())
    });
    let (is_read, values) =
        (cluster.read_setting(MARK).is_ok(), STARTUP_SETTINGS.map(|(name, _)| cluster.read_setting(name)));
    drop(GeneratedFiles(&cluster.config_folder()).remove(&trial));
    if let Some(error) = written.err().filter(|error| error.kind() != std::io::ErrorKind::NotFound) {
        return Err(format!("{}: {error}", trial.display()));
    }
    if !is_read {
        return Ok(vec![format!(
            "PostgreSQL {cluster} does not read the folder conf.d. Create it beside postgresql.conf, and add the line `include_dir = 'conf.d'` at the end of that file"
        )]);
    }
    let mut found = Vec::new();
    for ((name, wanted), value) in STARTUP_SETTINGS.into_iter().zip(values) {
        let value = value?;
        if required_settings::is_forbidden_setting(name, &value) {
            found.push(format!(
                "Palisade needs `{name} = '{wanted}'`, but a line sets it to '{value}'. Remove that line. `select * from pg_file_settings where name = '{name}'` shows its file"
            ));
        }
    }
    Ok(found)
}

fn needs(cluster: &PgCluster, data: &Path) -> Result<DatabaseRequirements, String> {
    let places = DataFolders::read(data)?;
    let port = cluster
        .read_setting("port")?
        .parse()
        .map_err(|error| format!("the port of PostgreSQL {cluster}: {error}"))?;
    let wal = data.join("pg_wal");
    let (wal_bytes, is_apart) = (folder_size(&wal), places.wal.is_some() || is_mount_point(&wal));
    let mut tablespaces = Vec::new();
    for location in places.tablespaces.values() {
        let bytes = cluster.tablespace_folders(location)?.iter().map(|folder| folder_size(folder)).sum();
        tablespaces.push(DatabaseFolder { path: location.clone(), bytes });
    }
    let list = |name: &str| -> Result<Vec<String>, String> {
        let text = cluster.read_setting(name)?;
        Ok(text
            .split(',')
            .map(|one| one.trim().trim_matches('"').to_owned())
            .filter(|one| !one.is_empty())
            .collect())
    };
    let (mut files, mut folders) = (Vec::new(), Vec::new());
    for name in LIBRARIES {
        files.extend(list(name)?.iter().map(|library| (name.to_owned(), library_file(cluster, library))));
    }
    let has_ssl = cluster.read_setting("ssl")? == "on";
    for name in SSL_FILES.into_iter().filter(|_| has_ssl) {
        let file = cluster.read_setting(name)?;
        files.extend((!file.is_empty()).then(|| (name.to_owned(), data.join(file))));
    }
    let logs = (cluster.read_setting("logging_collector")? == "on").then_some("log_directory");
    for name in logs.into_iter().chain(["unix_socket_directories"]) {
        let outside = list(name)?
            .into_iter()
            .map(PathBuf::from)
            .filter(|one| one.is_absolute() && !one.starts_with(data));
        folders.extend(outside.map(|folder| (name.to_owned(), folder)));
    }
    Ok(DatabaseRequirements {
        port,
        data: DatabaseFolder {
            path: cluster.read_setting("data_directory")?.into(),
            bytes: folder_size(data).saturating_sub(if is_apart { 0 } else { wal_bytes }),
        },
        wal_bytes,
        tablespaces,
        wal_folder: places.wal,
        files,
        folders,
        is_origin: false,
    })
}

/// The file that PostgreSQL loads for the name of a library (PostgreSQL's manual, "Dynamic Loading").
fn library_file(cluster: &PgCluster, library: &str) -> PathBuf {
    let own = format!("/usr/lib/postgresql/{}/lib", cluster.version);
    let path = cluster.read_setting("dynamic_library_path").unwrap_or_default();
    let folders = if library.contains('/') { vec![""] } else { path.split(':').collect() };
    let file = |folder: &str, ending: &str| {
        Path::new(&folder.replace("$libdir", &own)).join(library.replace("$libdir", &own) + ending)
    };
    let mut files =
        ["", ".so"].into_iter().flat_map(|ending| folders.iter().map(move |folder| (*folder, ending)));
    files
        .find_map(|(folder, ending)| Some(file(folder, ending)).filter(|file| file.is_file()))
        .unwrap_or_else(|| file(&own, ".so"))
}
