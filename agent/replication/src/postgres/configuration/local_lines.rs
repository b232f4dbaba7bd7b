//! Separates the shared lines of a configuration file from the local ones.
//!
//! Shared lines are copied from the primary to its standbys. Local lines are written by Palisade or marked by
//! an administrator, and stay on their host.

use std::fs::{self, OpenOptions};
use std::io::Write as _;

use palisade_postgres::files::HOST_SETTINGS_FILE;

use super::ConfigFileKind;
use crate::files::with_path;
use crate::postgres::settings::{HBA_BEGIN, HBA_END};
use crate::postgres::settings_guard::{self, ClusterNameLine};
use crate::postgres::upkeep::LocalCluster;

/// A line of `pg_hba.conf` that ends with this comment stays on its host.
const HOST_ONLY_COMMENT: &str = "# palisade-host";
/// Includes the host's own settings once more at the end of `postgresql.conf`. Administrators tend to append
/// settings after the line that includes `conf.d`, and those would otherwise override the host's own.
const INCLUDE_HOST_FILE: &str =
    "include_if_exists = 'conf.d/palisade-host.conf' # Palisade: this host's own settings come last\n";

/// The two parts of a configuration file.
#[derive(Default)]
pub(super) struct SplitContent {
    pub(super) shared: Vec<u8>,
    pub(super) local: Vec<u8>,
}

pub(super) fn split(kind: ConfigFileKind, content: &[u8]) -> SplitContent {
    let mut shared = Vec::new();
    let mut local = Vec::new();
    let mut is_in_block = false;
    let has_block_end = lines(content).any(|line| line.trim_ascii_end() == HBA_END.as_bytes());
    for line in lines(content) {
        let text = line.trim_ascii_end();
        let is_local = match kind {
            ConfigFileKind::PostgresqlConf => line == INCLUDE_HOST_FILE.as_bytes(),
            ConfigFileKind::AutoConf => settings_guard::is_removed_setting(&String::from_utf8_lossy(line)),
            ConfigFileKind::Hba => {
                let is_local = is_in_block || (has_block_end && text == HBA_BEGIN.as_bytes());
                is_in_block = is_local && text != HBA_END.as_bytes();
                is_local || text.ends_with(HOST_ONLY_COMMENT.as_bytes())
            }
            ConfigFileKind::Certificate
            | ConfigFileKind::ForeignCertificate
            | ConfigFileKind::ForeignKey
            | ConfigFileKind::Other => {
                return SplitContent { shared: content.to_vec(), local: Vec::new() };
            }
        };
        let part = if is_local { &mut local } else { &mut shared };
        part.extend_from_slice(line.strip_suffix(b"\n").unwrap_or(line));
        part.push(b'\n');
    }

    // Share the `cluster_name` line uncommented, because a host that runs Palisade 0.4 needs it. Later
    // releases comment it out when they write the file.
    if kind == ConfigFileKind::PostgresqlConf {
        shared = settings_guard::with_cluster_name(&shared, ClusterNameLine::Enabled);
    }
    SplitContent { shared, local }
}

/// Builds this host's file from the primary's shared lines and the local lines of the previous file.
pub(super) fn join(cluster: &LocalCluster, kind: ConfigFileKind, shared: &[u8], local: &[u8]) -> Vec<u8> {
    match kind {
        ConfigFileKind::PostgresqlConf => {
            let include_line = if has_host_file(cluster) { INCLUDE_HOST_FILE } else { "" };
            [
                &settings_guard::with_cluster_name(shared, ClusterNameLine::CommentedOut),
                include_line.as_bytes(),
            ]
            .concat()
        }
        ConfigFileKind::Hba => [local, shared].concat(),
        ConfigFileKind::AutoConf
        | ConfigFileKind::Certificate
        | ConfigFileKind::ForeignCertificate
        | ConfigFileKind::ForeignKey
        | ConfigFileKind::Other => shared.to_vec(),
    }
}

/// Makes PostgreSQL read the host's own settings after the rest of `postgresql.conf`, and returns whether the
/// file has changed. The file is only appended to, because an administrator may be editing it.
pub(super) fn include_host_file_last(cluster: &LocalCluster) -> Result<bool, String> {
    if !has_host_file(cluster) {
        return Ok(false);
    }
    let path = cluster.pg_cluster.config_file();
    let content = fs::read(&path).map_err(with_path(&path))?;
    if content.is_empty() || content.ends_with(INCLUDE_HOST_FILE.as_bytes()) {
        return Ok(false);
    }

    let line = if content.ends_with(b"\n") {
        INCLUDE_HOST_FILE.to_owned()
    } else {
        format!("\n{INCLUDE_HOST_FILE}")
    };
    let file = OpenOptions::new().append(true).open(&path);
    file.and_then(|mut file| file.write_all(line.as_bytes())).map(|()| true).map_err(with_path(&path))
}

fn has_host_file(cluster: &LocalCluster) -> bool {
    cluster.config_folder().join(HOST_SETTINGS_FILE).exists()
}

pub(super) fn lines(content: &[u8]) -> impl Iterator<Item = &[u8]> {
    content.split_inclusive(|byte| *byte == b'\n')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn palisade_lines_and_host_only_lines_are_not_shared() {
        let block = format!("{HBA_BEGIN}\nhost replication\n{HBA_END}\n");
        let file = format!("local first\n{block}host mine {HOST_ONLY_COMMENT}\r\nhost last");
        let SplitContent { shared, local } = split(ConfigFileKind::Hba, file.as_bytes());
        assert_eq!(shared, b"local first\nhost last\n");
        assert_eq!(local, format!("{block}host mine {HOST_ONLY_COMMENT}\r\n").as_bytes());
        let without_end = format!("{HBA_BEGIN}\nhost all\n");
        assert_eq!(split(ConfigFileKind::Hba, without_end.as_bytes()).shared, without_end.as_bytes());
        assert_eq!(
            split(ConfigFileKind::PostgresqlConf, format!("a = 1\n{INCLUDE_HOST_FILE}b = 2\n").as_bytes())
                .shared,
            b"a = 1\nb = 2\n"
        );
        let name_line = b"cluster_name = '15/main'\n";
        let commented_out = settings_guard::with_cluster_name(name_line, ClusterNameLine::CommentedOut);
        assert!(commented_out.starts_with(b"# "));
        assert_eq!(split(ConfigFileKind::PostgresqlConf, &commented_out).shared, name_line);
    }
}
