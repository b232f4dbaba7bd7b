//! Reads the files that travel. PostgreSQL names the files that it takes settings, rules and certificates from. It does not name a file that
//! only includes others or has only comments, so all other files beside `postgresql.conf` travel too.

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

/// The largest file that travels. A list of revoked certificates can have some MiB.
pub(super) const FILE_BYTES_MAX: u64 = 8 << 20;
/// The largest file that travels although PostgreSQL has not named it.
const UNNAMED_BYTES_MAX: u64 = 256 << 10;
/// So many entries are read below a folder. All files are looked at twice a second.
const ENTRIES_MAX: usize = 256;
/// The settings that name certificates and keys, with their defaults.
const TLS_FILES: [(&str, &str); 5] = [
    ("ssl_cert_file", "server.crt"),
    ("ssl_key_file", "server.key"),
    ("ssl_ca_file", ""),
    ("ssl_crl_file", ""),
    ("ssl_dh_params_file", ""),
];
/// Debian makes a certificate and a key with this name for each host.
const SNAKEOIL: &str = "ssl-cert-snakeoil";

/// A line of the settings' files.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub(super) struct Line {
    pub(super) sourcefile: PathBuf,
    sourceline: usize,
    name: String,
    setting: String,
}

/// The lines in the order in which the server would read them now.
pub(super) fn read_setting_lines(here: &mut LazyConnection) -> Result<Vec<Line>, String> {
    let query = "select sourcefile, sourceline, lower(name) as name, setting from pg_file_settings \
                 where sourcefile is not null and name is not null and setting is not null order by seqno";
    here.rows(query, &[])
}

/// The settings of this host's own file that a later line overrides.
pub(super) fn describe_overridden(cluster: &LocalCluster, lines: &[Line]) -> Option<String> {
    let host_file = cluster.cluster.config_folder().join(HOST_SETTINGS_FILE);
    let last = |own: &Line| lines.iter().rfind(|line| line.name == own.name);
    let own = lines.iter().filter(|line| line.sourcefile == host_file);
    let winner =
        own.filter_map(last).find(|last| last.sourcefile == cluster.data_folder.join(AUTO_CONF_FILE))?;
    Some(format!(
        "`ALTER SYSTEM` overrides `{0}` in {1}. Run `alter system reset {0}` on the primary, and set it in postgresql.conf",
        winner.name,
        host_file.display()
    ))
}

/// The paths of the rules for logins, which are read whether or not they are valid.
pub(super) fn access_paths(here: &mut LazyConnection) -> Result<Vec<(PathBuf, ConfigFileKind)>, String> {
    // From PostgreSQL 16 on, these files can include others.
    let query = "select path from (select 1, current_setting('hba_file') union select 2, current_setting('ident_file') \
                 union select 2, to_json(one) ->> 'file_name' from pg_hba_file_rules one \
                 union select 2, to_json(one) ->> 'file_name' from pg_ident_file_mappings one) paths (rank, path) \
                 group by path order by min(rank), path";
    let paths = here.query_first_column(query, &[])?.into_iter().enumerate();
    Ok(paths
        .map(|(at, path)| (path.into(), if at == 0 { ConfigFileKind::Hba } else { ConfigFileKind::Other }))
        .collect())
}

pub(super) fn access_files(
    cluster: &LocalCluster,
    paths: &[(PathBuf, ConfigFileKind)],
) -> Result<ConfigFileGroup, String> {
    let mut group = ConfigFileGroup::default();
    for (path, kind) in paths {
        add(&mut group, cluster, path, *kind, &[])?;
    }
    Ok(group)
}

pub(super) fn settings_files(
    cluster: &LocalCluster,
    lines: &[Line],
    access: &[(PathBuf, ConfigFileKind)],
) -> Result<ConfigFileGroup, String> {
    let (folder, main) = (cluster.cluster.config_folder(), cluster.cluster.config_file());
    let shared: Vec<&Line> =
        lines.iter().filter(|line| !is_host_specific(cluster, &line.sourcefile)).collect();
    let value = |name: &str| shared.iter().rfind(|line| line.name == name).map(|line| line.setting.as_str());
    if let Some(why) = required_settings::PATH_SETTINGS.iter().find_map(|name| {
        required_settings::path_problem(&cluster.cluster, &cluster.data_folder, name, value(name)?)
    }) {
        return Err(why);
    }
    let mut group = ConfigFileGroup { preloads: PreloadLibraries::new(value), ..ConfigFileGroup::default() };
    // Such a line is about to become a comment, and must not reach a standby meanwhile.
    let is_forbidden = |line: &Line| {
        required_settings::is_forbidden_setting(&line.name, &line.setting)
            && !is_host_specific(cluster, &line.sourcefile)
    };
    let wins = |(at, line): &(usize, &Line)| {
        lines.iter().skip(*at).filter(|later| later.name == line.name).all(is_forbidden)
    };
    let guarded: Vec<&Line> = lines.iter().enumerate().filter(wins).map(|(_, line)| line).collect();
    let named: BTreeSet<&Path> = shared.iter().map(|line| line.sourcefile.as_path()).collect();
    add(&mut group, cluster, &main, ConfigFileKind::PostgresqlConf, &guarded)?;
    let altered = cluster.data_folder.join(AUTO_CONF_FILE);
    if file::exists(&altered)? {
        add(&mut group, cluster, &altered, ConfigFileKind::AutoConf, &guarded)?;
    }
    group.files.entry(AUTO_CONF_FILE.into()).or_insert(OfferedFile {
        kind: ConfigFileKind::AutoConf,
        content: Vec::new(),
        mode: 0o600,
    });
    for path in named {
        add(&mut group, cluster, path, ConfigFileKind::Other, &guarded)?;
    }

    let revoked = value("ssl_crl_dir").filter(|folder| !folder.is_empty());
    let revoked = revoked.map(|folder| folder_entries(&cluster.data_folder.join(folder))).transpose()?;
    let revoked = revoked.into_iter().flatten().map(|path| ("", path));
    let tls =
        TLS_FILES.map(|(name, default)| (name, cluster.data_folder.join(value(name).unwrap_or(default))));
    // The trial tells of a missing file that PostgreSQL needs.
    for (name, path) in tls.into_iter().chain(revoked).filter(|(_, path)| path.is_file()) {
        if let Some(kind) = tls_kind(cluster, name, &path) {
            // With `ssl = off`, PostgreSQL does not need to read it.
            drop(add(&mut group, cluster, &path, kind, &[]));
        }
    }

    let (mut open, mut left) = (vec![folder], ENTRIES_MAX);
    while let Some(folder) = open.pop() {
        for path in folder_entries(&folder)?.into_iter().take(left).filter(|path| is_wanted(cluster, path)) {
            left = left.saturating_sub(1);
            let Ok(found) = fs::metadata(&path) else { continue };
            if found.is_dir() {
                group.folders.insert(path.clone());
                open.push(path);
            } else if found.len() <= UNNAMED_BYTES_MAX && access.iter().all(|(other, _)| *other != path) {
                // PostgreSQL cannot need a file that its user cannot read.
                let kind =
                    if path.ends_with("pg_hba.conf") { ConfigFileKind::Hba } else { ConfigFileKind::Other };
                drop(add(&mut group, cluster, &path, kind, &[]));
            }
        }
    }
    Ok(group)
}

/// Whether PostgreSQL reads Palisade's own settings.
pub(super) fn includes_palisade_file(cluster: &LocalCluster, lines: &[Line]) -> bool {
    let own_file = cluster.cluster.config_folder().join(SETTINGS_FILE);
    lines.iter().any(|line| line.sourcefile == own_file)
}

/// The first entries of a folder, in the order of their names. PostgreSQL cannot need a folder that its user may not read.
pub(super) fn folder_entries(folder: &Path) -> Result<Vec<PathBuf>, ReadError> {
    let mut paths =
        file::list(folder).or_else(ReadError::default_if_denied).or_else(ReadError::default_if_not_folder)?;
    paths.truncate(ENTRIES_MAX);
    Ok(paths)
}

/// Leaves out what editors make, and links such as Debian's `log` and `pgdata`.
fn is_wanted(cluster: &LocalCluster, path: &Path) -> bool {
    let Some(name) = path.file_name().and_then(|name| name.to_str()) else { return false };
    let is_of_editor = name.starts_with(['.', '#']) || name.ends_with('~');
    let is_other_link = path.is_symlink() && !name.ends_with(".conf") && name != "conf.d";
    !is_of_editor && !is_other_link && path != cluster.data_folder && !is_host_specific(cluster, path)
}

/// `None`: each host has its own.
fn tls_kind(cluster: &LocalCluster, setting: &str, path: &Path) -> Option<ConfigFileKind> {
    if path.canonicalize().ok()?.file_stem()? == SNAKEOIL {
        return None;
    }
    let is_inside =
        path.starts_with(cluster.cluster.config_folder()) || path.starts_with(&cluster.data_folder);
    Some(match setting {
        _ if is_inside || fs::metadata(path).ok()?.uid() == geteuid().as_raw() => ConfigFileKind::Certificate,
        "ssl_key_file" => ConfigFileKind::ForeignKey,
        _ => ConfigFileKind::ForeignCertificate,
    })
}

/// Adds a file without its `guarded` lines, unless the group has it already.
fn add(
    group: &mut ConfigFileGroup,
    cluster: &LocalCluster,
    path: &Path,
    kind: ConfigFileKind,
    guarded: &[&Line],
) -> Result<(), String> {
    let name = path.strip_prefix(&cluster.data_folder).unwrap_or(path);
    if is_host_specific(cluster, path) || group.files.contains_key(name) {
        return Ok(());
    }
    let found = fs::metadata(path).map_err(with_path(path))?;
    if !found.is_file() || found.len() > FILE_BYTES_MAX {
        return Err(format!("{} is not a file of at most {} MiB", path.display(), FILE_BYTES_MAX >> 20));
    }
    let whole = if kind == ConfigFileKind::ForeignKey {
        Vec::new()
    } else {
        fs::read(path).map_err(with_path(path))?
    };
    let is_guarded = |number| guarded.iter().any(|line| line.sourceline == number && line.sourcefile == path);
    let kept: Vec<&[u8]> = local_lines::lines(&whole)
        .zip(1..)
        .filter(|(_, number)| !is_guarded(*number))
        .map(|(line, _)| line)
        .collect();
    // On a standby, the file belongs to PostgreSQL's user, who must not share a key with its group.
    let has_other_owner = found.uid() != geteuid().as_raw() || found.gid() != getegid().as_raw();
    let mode = if has_other_owner && found.mode() & 0o004 == 0 {
        found.mode() & 0o700
    } else {
        found.mode() & 0o777
    };
    group.files.insert(
        name.to_owned(),
        OfferedFile { kind, content: local_lines::split(kind, &kept.concat()).0, mode },
    );
    Ok(())
}
