//! Collects the configuration files that the primary shares with its standbys.
//!
//! PostgreSQL reports the files from which it reads settings, access rules and certificates. It does not
//! report a file that contains only comments or `include` lines, so all other files in the configuration
//! folder are collected too. Host-specific files and lines are left out.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use nix::unistd::{getegid, geteuid};
use palisade_os::file::{self, ReadError};
use serde::Deserialize;

use palisade_postgres::files::{AUTO_CONF_FILE, HOST_SETTINGS_FILE, SETTINGS_FILE};

use super::{ConfigFileGroup, ConfigFileKind, OfferedFile, is_host_specific, local_lines};
use crate::files::with_path;
use crate::postgres::libraries::PreloadLibraries;
use crate::postgres::required_settings;
use crate::postgres::upkeep::{LazyConnection, LocalCluster};

/// The size limit for a shared file. A certificate revocation list can be several MiB long.
pub(super) const FILE_BYTES_MAX: u64 = 8 << 20;
/// The size limit for a file that PostgreSQL has not reported as part of its configuration.
const UNREPORTED_BYTES_MAX: u64 = 256 << 10;
/// The maximum number of entries that are read below a folder. It is low because the files are checked twice
/// a second.
const ENTRIES_MAX: usize = 256;
/// The settings that hold the paths of certificates and keys, with their defaults.
const TLS_FILES: [(&str, &str); 5] = [
    ("ssl_cert_file", "server.crt"),
    ("ssl_key_file", "server.key"),
    ("ssl_ca_file", ""),
    ("ssl_crl_file", ""),
    ("ssl_dh_params_file", ""),
];
/// The name of the self-signed certificate and key that Debian generates separately on each host.
const SNAKEOIL: &str = "ssl-cert-snakeoil";

/// A line of a settings file, as `pg_file_settings` reports it.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub(super) struct SettingLine {
    pub(super) sourcefile: PathBuf,
    sourceline: usize,
    name: String,
    setting: String,
}

/// Returns the lines of all settings files, in the order in which the server would read them now.
pub(super) fn read_setting_lines(local: &mut LazyConnection) -> Result<Vec<SettingLine>, String> {
    let query = "select sourcefile, sourceline, lower(name) as name, setting from pg_file_settings \
                 where sourcefile is not null and name is not null and setting is not null order by seqno";
    local.rows(query, &[])
}

/// Returns a warning if `ALTER SYSTEM` overrides a setting in this host's own settings file.
pub(super) fn describe_overridden(cluster: &LocalCluster, lines: &[SettingLine]) -> Option<String> {
    let host_file = cluster.config_folder().join(HOST_SETTINGS_FILE);
    let overriding_line = lines
        .iter()
        .filter(|line| line.sourcefile == host_file)
        .filter_map(|host_line| lines.iter().rfind(|line| line.name == host_line.name))
        .find(|last_line| last_line.sourcefile == cluster.data_folder.join(AUTO_CONF_FILE))?;
    Some(format!(
        "`ALTER SYSTEM` overrides `{0}` in {1}. Run `alter system reset {0}` on the primary, and set it in postgresql.conf",
        overriding_line.name,
        host_file.display()
    ))
}

/// Returns the paths of all files with access rules, starting with `pg_hba.conf`. This works even if the
/// rules are invalid.
pub(super) fn access_paths(local: &mut LazyConnection) -> Result<Vec<(PathBuf, ConfigFileKind)>, String> {
    // From PostgreSQL 16 on, these files can include others.
    let query = "select path from (select 1, current_setting('hba_file') union select 2, current_setting('ident_file') \
                 union select 2, to_json(one) ->> 'file_name' from pg_hba_file_rules one \
                 union select 2, to_json(one) ->> 'file_name' from pg_ident_file_mappings one) paths (rank, path) \
                 group by path order by min(rank), path";
    let paths = local.query_first_column(query, &[])?.into_iter().enumerate();
    Ok(paths
        .map(|(index, path)| {
            (path.into(), if index == 0 { ConfigFileKind::Hba } else { ConfigFileKind::Other })
        })
        .collect())
}

/// Reads the files that [`access_paths`] has returned.
pub(super) fn access_files(
    cluster: &LocalCluster,
    paths: &[(PathBuf, ConfigFileKind)],
) -> Result<ConfigFileGroup, String> {
    let mut group = ConfigFileGroup::default();
    for (path, kind) in paths {
        add_file(&mut group, cluster, path, *kind, &[])?;
    }
    Ok(group)
}

/// Reads the settings files, the TLS files, and the remaining files in the configuration folder except those
/// in `access_paths`.
pub(super) fn settings_files(
    cluster: &LocalCluster,
    lines: &[SettingLine],
    access_paths: &[(PathBuf, ConfigFileKind)],
) -> Result<ConfigFileGroup, String> {
    let shared_lines: Vec<&SettingLine> =
        lines.iter().filter(|line| !is_host_specific(cluster, &line.sourcefile)).collect();
    let value_of =
        |name: &str| shared_lines.iter().rfind(|line| line.name == name).map(|line| line.setting.as_str());
    if let Some(problem) = required_settings::PATH_SETTINGS.iter().find_map(|name| {
        required_settings::path_problem(&cluster.pg_cluster, &cluster.data_folder, name, value_of(name)?)
    }) {
        return Err(problem);
    }

    let mut group =
        ConfigFileGroup { preloads: PreloadLibraries::new(value_of), ..ConfigFileGroup::default() };
    let omitted_lines = forbidden_lines(cluster, lines);
    let main_path = cluster.pg_cluster.config_file();
    add_file(&mut group, cluster, &main_path, ConfigFileKind::PostgresqlConf, &omitted_lines)?;

    let auto_conf_path = cluster.data_folder.join(AUTO_CONF_FILE);
    if file::exists(&auto_conf_path)? {
        add_file(&mut group, cluster, &auto_conf_path, ConfigFileKind::AutoConf, &omitted_lines)?;
    }
    group.files.entry(AUTO_CONF_FILE.into()).or_insert(OfferedFile {
        kind: ConfigFileKind::AutoConf,
        content: Vec::new(),
        mode: 0o600,
    });

    let reported_paths: BTreeSet<&Path> = shared_lines.iter().map(|line| line.sourcefile.as_path()).collect();
    for path in reported_paths {
        add_file(&mut group, cluster, path, ConfigFileKind::Other, &omitted_lines)?;
    }

    add_tls_files(&mut group, cluster, value_of)?;
    add_unreported_files(&mut group, cluster, access_paths)?;
    Ok(group)
}

/// Returns the lines that `settings_guard` is about to comment out, because they set a forbidden value and no
/// permitted line overrides them. They must not reach a standby in the meantime.
fn forbidden_lines<'a>(cluster: &LocalCluster, lines: &'a [SettingLine]) -> Vec<&'a SettingLine> {
    let is_forbidden = |line: &SettingLine| {
        required_settings::is_forbidden_setting(&line.name, &line.setting)
            && !is_host_specific(cluster, &line.sourcefile)
    };
    let mut forbidden = Vec::new();
    for (index, line) in lines.iter().enumerate() {
        if lines.iter().skip(index).filter(|later| later.name == line.name).all(is_forbidden) {
            forbidden.push(line);
        }
    }
    forbidden
}

/// Adds the certificates, keys and revocation lists. `value_of` looks up a setting.
fn add_tls_files<'a>(
    group: &mut ConfigFileGroup,
    cluster: &LocalCluster,
    value_of: impl Fn(&str) -> Option<&'a str>,
) -> Result<(), String> {
    let crl_paths = match value_of("ssl_crl_dir") {
        Some(folder) if !folder.is_empty() => folder_entries(&cluster.data_folder.join(folder))?,
        Some(_) | None => Vec::new(),
    };
    let crl_files = crl_paths.into_iter().map(|path| ("", path));
    let tls_files = TLS_FILES
        .map(|(setting, default)| (setting, cluster.data_folder.join(value_of(setting).unwrap_or(default))));

    // If PostgreSQL needs a file that is missing, the validation reports it.
    for (setting, path) in tls_files.into_iter().chain(crl_files).filter(|(_, path)| path.is_file()) {
        if let Some(kind) = tls_kind(cluster, setting, &path) {
            // An unreadable file is not an error, because PostgreSQL does not read it with `ssl = off`.
            drop(add_file(group, cluster, &path, kind, &[]));
        }
    }
    Ok(())
}

/// Adds the files and folders in the configuration folder that PostgreSQL has not reported.
fn add_unreported_files(
    group: &mut ConfigFileGroup,
    cluster: &LocalCluster,
    access_paths: &[(PathBuf, ConfigFileKind)],
) -> Result<(), String> {
    let mut pending_folders = vec![cluster.config_folder()];
    let mut entries_left = ENTRIES_MAX;
    while let Some(folder) = pending_folders.pop() {
        for path in
            folder_entries(&folder)?.into_iter().take(entries_left).filter(|path| should_share(cluster, path))
        {
            entries_left = entries_left.saturating_sub(1);
            let Ok(metadata) = fs::metadata(&path) else { continue };
            if metadata.is_dir() {
                group.folders.insert(path.clone());
                pending_folders.push(path);
            } else if metadata.len() <= UNREPORTED_BYTES_MAX
                && access_paths.iter().all(|(other, _)| *other != path)
            {
                let kind =
                    if path.ends_with("pg_hba.conf") { ConfigFileKind::Hba } else { ConfigFileKind::Other };
                // A file that PostgreSQL's user cannot read is not part of a working configuration.
                drop(add_file(group, cluster, &path, kind, &[]));
            }
        }
    }
    Ok(())
}

/// Whether the configuration includes Palisade's own settings file.
pub(super) fn includes_palisade_file(cluster: &LocalCluster, lines: &[SettingLine]) -> bool {
    let palisade_file = cluster.config_folder().join(SETTINGS_FILE);
    lines.iter().any(|line| line.sourcefile == palisade_file)
}

/// Returns up to [`ENTRIES_MAX`] entries of a folder, sorted by name. A folder that PostgreSQL's user may not
/// read counts as empty, because the server cannot depend on it.
pub(super) fn folder_entries(folder: &Path) -> Result<Vec<PathBuf>, ReadError> {
    let mut paths =
        file::list(folder).or_else(ReadError::default_if_denied).or_else(ReadError::default_if_not_folder)?;
    paths.truncate(ENTRIES_MAX);
    Ok(paths)
}

/// Whether an entry of the configuration folder is copied to the standbys. This excludes the temporary files
/// of editors, links such as Debian's `log` and `pgdata`, the data directory, and host-specific files.
fn should_share(cluster: &LocalCluster, path: &Path) -> bool {
    let Some(name) = path.file_name().and_then(|name| name.to_str()) else { return false };
    let is_editor_file = name.starts_with(['.', '#']) || name.ends_with('~');
    let is_non_config_link = path.is_symlink() && !name.ends_with(".conf") && name != "conf.d";
    !is_editor_file && !is_non_config_link && path != cluster.data_folder && !is_host_specific(cluster, path)
}

/// Classifies a TLS file. Returns `None` if it cannot be inspected, or if each host has its own.
fn tls_kind(cluster: &LocalCluster, setting: &str, path: &Path) -> Option<ConfigFileKind> {
    if path.canonicalize().ok()?.file_stem()? == SNAKEOIL {
        return None;
    }
    let is_in_postgres_folder =
        path.starts_with(cluster.config_folder()) || path.starts_with(&cluster.data_folder);
    if is_in_postgres_folder || fs::metadata(path).ok()?.uid() == geteuid().as_raw() {
        Some(ConfigFileKind::Certificate)
    } else if setting == "ssl_key_file" {
        Some(ConfigFileKind::ForeignKey)
    } else {
        Some(ConfigFileKind::ForeignCertificate)
    }
}

/// Adds a file without its `omitted_lines`, unless it is host-specific or already in the group.
fn add_file(
    group: &mut ConfigFileGroup,
    cluster: &LocalCluster,
    path: &Path,
    kind: ConfigFileKind,
    omitted_lines: &[&SettingLine],
) -> Result<(), String> {
    let name = path.strip_prefix(&cluster.data_folder).unwrap_or(path);
    if is_host_specific(cluster, path) || group.files.contains_key(name) {
        return Ok(());
    }

    let metadata = fs::metadata(path).map_err(with_path(path))?;
    if !metadata.is_file() || metadata.len() > FILE_BYTES_MAX {
        return Err(format!("{} is not a file of at most {} MiB", path.display(), FILE_BYTES_MAX >> 20));
    }

    let raw_content = if kind == ConfigFileKind::ForeignKey {
        Vec::new()
    } else {
        fs::read(path).map_err(with_path(path))?
    };
    let is_omitted =
        |number| omitted_lines.iter().any(|line| line.sourceline == number && line.sourcefile == path);
    let kept_lines: Vec<&[u8]> = local_lines::lines(&raw_content)
        .zip(1..)
        .filter(|(_, number)| !is_omitted(*number))
        .map(|(line, _)| line)
        .collect();

    // On a standby, the file will belong to PostgreSQL's user and group. The group must not gain access to a
    // private key that way.
    let has_other_owner = metadata.uid() != geteuid().as_raw() || metadata.gid() != getegid().as_raw();
    let is_world_readable = metadata.mode() & 0o004 != 0;
    let mode =
        if has_other_owner && !is_world_readable { metadata.mode() & 0o700 } else { metadata.mode() & 0o777 };
    let content = local_lines::split(kind, &kept_lines.concat()).shared;
    group.files.insert(name.to_owned(), OfferedFile { kind, content, mode });
    Ok(())
}
