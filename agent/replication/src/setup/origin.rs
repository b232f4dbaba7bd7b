//! Examines the *origin*, the existing PostgreSQL database that is about to be replicated.
//!
//! This checks whether the origin's settings allow replication, and works out what the database requires of
//! each host: a port, disk space, libraries, certificates and folders. An *objection* stops the setup, while
//! a warning is only shown.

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

/// Settings that should be on, each with the risk of turning it off.
const RECOMMENDED_SETTINGS: [(&str, &str); 2] = [
    ("fsync", "a power failure can destroy all replicas"),
    ("full_page_writes", "a failed host always needs a full copy of the data when it returns"),
];
/// Settings that Palisade writes into `conf.d`, and that take effect only when the server starts.
const PALISADE_SETTINGS: [(&str, &str); 2] = [("listen_addresses", "*"), ("wal_log_hints", "on")];
/// A dummy setting. If PostgreSQL knows its value, it has read the file that sets it.
const PROBE_SETTING: &str = "palisade.check";
const LIBRARY_SETTINGS: [&str; 2] = ["shared_preload_libraries", "session_preload_libraries"];
const SSL_FILE_SETTINGS: [&str; 6] =
    ["ssl_cert_file", SSL_KEY_SETTING, "ssl_ca_file", "ssl_crl_file", "ssl_crl_dir", "ssl_dh_params_file"];
/// Palisade's background jobs cannot write below these folders, because their units have
/// `ProtectSystem=full`.
const READ_ONLY_FOR_JOBS: [&str; 3] = ["/usr", "/etc", "/boot"];

/// The result of [`examine`].
#[derive(Debug, Default)]
pub struct OriginDatabase {
    /// Objections and warnings about the database's settings and content.
    pub findings: SetupFindings,
    /// What the database requires of this host.
    pub local_requirements: DatabaseRequirements,
    /// What the database requires of the other hosts.
    pub peer_requirements: DatabaseRequirements,
    /// The locales that its databases and settings use.
    pub locales: Vec<String>,
}

/// Examines the database on this host, which is to get `replica_count` replicas on other hosts.
pub fn examine(cluster: &PgCluster, replica_count: usize) -> Result<OriginDatabase, String> {
    let data = cluster.data_dir()?;
    let mut findings = check_settings(cluster, &data)?;
    findings.objections.extend(find_overridden_settings(cluster)?);
    let contents = contents::examine(cluster, &mut findings);

    let senders = cluster.read_setting("max_wal_senders")?;
    let needed = contents.replication_connections + replica_count * BASE_BACKUP_SENDERS;
    if senders.parse::<usize>().is_ok_and(|senders| senders < needed) {
        findings.objections.push(format!(
            "`max_wal_senders` is {senders}, but the replicas need {needed}. Set `max_wal_senders = {}` in postgresql.conf",
            needed.max(10)
        ));
    }

    let mut locales = contents.locales;
    for name in ["lc_messages", "lc_monetary", "lc_numeric", "lc_time"] {
        let locale = cluster.read_setting(name)?;
        if !locale.is_empty() && !locales.contains(&locale) {
            locales.push(locale);
        }
    }

    let mut requirements = read_requirements(cluster, &data)?;
    requirements.files.extend(contents.included_files.into_iter().map(|file| ("include".to_owned(), file)));
    // Files in the configuration folder or the data directory are copied, so the other hosts need not have
    // them yet.
    let config = cluster.config_folder();
    let is_copied = |file: &Path| is_inside(file, &config) || (is_inside(file, &data) && !file.is_symlink());
    let mut peer_requirements = requirements.clone();
    peer_requirements.files.retain(|(_, file)| !is_copied(file));

    Ok(OriginDatabase {
        findings,
        local_requirements: DatabaseRequirements { is_origin: true, ..requirements },
        peer_requirements,
        locales,
    })
}

/// Whether `file` is below `folder`, after resolving all links except the file itself.
fn is_inside(file: &Path, folder: &Path) -> bool {
    let Some(Ok(parent)) = file.parent().map(Path::canonicalize) else { return false };
    folder.canonicalize().is_ok_and(|folder| parent.starts_with(folder))
}

fn check_settings(cluster: &PgCluster, data: &Path) -> Result<SetupFindings, String> {
    let mut findings = SetupFindings::default();
    for (name, risk) in RECOMMENDED_SETTINGS {
        if cluster.read_setting(name)? == "off" {
            findings.warnings.push(format!("`{name}` is off, so {risk}"));
        }
    }

    let standbys = cluster.read_setting("synchronous_standby_names")?;
    if !standbys.is_empty() && !standbys.contains("palisade") {
        findings.warnings.push(format!(
            "Palisade sets `synchronous_standby_names`, so commits no longer wait for {standbys}"
        ));
    }

    for name in required_settings::PATH_SETTINGS {
        findings.objections.extend(required_settings::path_problem(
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
        findings.warnings.push(format!(
            "`palisade restore` cannot write below {folder}. Add `ReadWritePaths={}` with `systemctl edit palisade-job@.service` on each host",
            data.parent().unwrap_or(data).display()
        ));
    }
    Ok(findings)
}

/// Returns an objection for each reason why Palisade's settings would not take effect. To find out, this
/// writes them to a temporary file in `conf.d`, and asks PostgreSQL for the resulting values.
fn find_overridden_settings(cluster: &PgCluster) -> Result<Vec<String>, String> {
    let probe_file = cluster.config_folder().join(palisade_postgres::files::INCLUDE_TEST_SETTINGS_FILE);
    let text: String = PALISADE_SETTINGS
        .iter()
        .chain(&[(PROBE_SETTING, "on")])
        .map(|(name, value)| format!("{name} = '{value}'\n"))
        .collect();
    drop(GeneratedFiles(&cluster.config_folder()).remove(&probe_file));
    let write_result = File::create_new(&probe_file).and_then(|mut file| {
        file.set_permissions(Permissions::from_mode(0o644))?;
        file.write_all(text.as_bytes())
    });
    let is_conf_d_included = cluster.read_setting(PROBE_SETTING).is_ok();
    let values = STARTUP_SETTINGS.map(|(name, _)| cluster.read_setting(name));
    drop(GeneratedFiles(&cluster.config_folder()).remove(&probe_file));

    // `NotFound` means that `conf.d` is missing, which is reported below.
    if let Err(error) = write_result
        && error.kind() != std::io::ErrorKind::NotFound
    {
        return Err(format!("{}: {error}", probe_file.display()));
    }
    if !is_conf_d_included {
        return Ok(vec![format!(
            "PostgreSQL {cluster} does not read the folder conf.d. Create it beside postgresql.conf, and add the line `include_dir = 'conf.d'` at the end of that file"
        )]);
    }

    let mut objections = Vec::new();
    for ((name, wanted), value) in STARTUP_SETTINGS.into_iter().zip(values) {
        let value = value?;
        if required_settings::is_forbidden_setting(name, &value) {
            objections.push(format!(
                "Palisade needs `{name} = '{wanted}'`, but a line sets it to '{value}'. Remove that line. Run `select * from pg_file_settings where name = '{name}'` to find its file"
            ));
        }
    }
    Ok(objections)
}

fn read_requirements(cluster: &PgCluster, data: &Path) -> Result<DatabaseRequirements, String> {
    let data_folders = DataFolders::read(data)?;
    let port = cluster
        .read_setting("port")?
        .parse()
        .map_err(|error| format!("the port of PostgreSQL {cluster}: {error}"))?;

    let wal = data.join("pg_wal");
    let wal_bytes = folder_size(&wal);
    let is_wal_separate = data_folders.wal.is_some() || is_mount_point(&wal);
    let mut tablespaces = Vec::new();
    for location in data_folders.tablespaces.values() {
        let bytes = cluster.tablespace_folders(location)?.iter().map(|folder| folder_size(folder)).sum();
        tablespaces.push(DatabaseFolder { path: location.clone(), bytes });
    }

    let files = required_files(cluster, data)?;
    let folders = required_folders(cluster, data)?;
    Ok(DatabaseRequirements {
        port,
        data: DatabaseFolder {
            path: cluster.read_setting("data_directory")?.into(),
            bytes: folder_size(data).saturating_sub(if is_wal_separate { 0 } else { wal_bytes }),
        },
        wal_bytes,
        tablespaces,
        wal_folder: data_folders.wal,
        files,
        folders,
        is_origin: false,
    })
}

/// Returns the libraries and TLS files that the server reads, each with the setting that refers to it.
fn required_files(cluster: &PgCluster, data: &Path) -> Result<Vec<(String, PathBuf)>, String> {
    let mut files = Vec::new();
    for name in LIBRARY_SETTINGS {
        for library in read_list_setting(cluster, name)? {
            files.push((name.to_owned(), library_file(cluster, &library)));
        }
    }
    if cluster.read_setting("ssl")? == "on" {
        for name in SSL_FILE_SETTINGS {
            let file = cluster.read_setting(name)?;
            if !file.is_empty() {
                files.push((name.to_owned(), data.join(file)));
            }
        }
    }
    Ok(files)
}

/// Returns the folders outside the data directory that the server writes to, each with the setting that
/// refers to it.
fn required_folders(cluster: &PgCluster, data: &Path) -> Result<Vec<(String, PathBuf)>, String> {
    let mut settings = Vec::new();
    if cluster.read_setting("logging_collector")? == "on" {
        settings.push("log_directory");
    }
    settings.push("unix_socket_directories");

    let mut folders = Vec::new();
    for name in settings {
        for folder in read_list_setting(cluster, name)?.into_iter().map(PathBuf::from) {
            if folder.is_absolute() && !folder.starts_with(data) {
                folders.push((name.to_owned(), folder));
            }
        }
    }
    Ok(folders)
}

/// Reads a setting whose value is a comma-separated list.
fn read_list_setting(cluster: &PgCluster, name: &str) -> Result<Vec<String>, String> {
    let value = cluster.read_setting(name)?;
    let items = value.split(',').map(|item| item.trim().trim_matches('"').to_owned());
    Ok(items.filter(|item| !item.is_empty()).collect())
}

/// Returns the file that PostgreSQL loads for `library`, following "Dynamic Loading" in its manual.
fn library_file(cluster: &PgCluster, library: &str) -> PathBuf {
    let libdir = format!("/usr/lib/postgresql/{}/lib", cluster.version);
    let search_path = cluster.read_setting("dynamic_library_path").unwrap_or_default();
    let folders = if library.contains('/') { vec![""] } else { search_path.split(':').collect() };
    let candidate = |folder: &str, suffix: &str| {
        Path::new(&folder.replace("$libdir", &libdir)).join(library.replace("$libdir", &libdir) + suffix)
    };

    for suffix in ["", ".so"] {
        for folder in &folders {
            let file = candidate(folder, suffix);
            if file.is_file() {
                return file;
            }
        }
    }
    candidate(&libdir, ".so")
}
