//! The lines of a file that stay on their host.

use std::fs::{self, OpenOptions};
use std::io::Write as _;

use palisade_postgres::files::HOST_SETTINGS_FILE;

use super::ConfigFileKind;
use crate::files::with_path;
use crate::postgres::settings::{HBA_BEGIN, HBA_END};
use crate::postgres::settings_guard;
use crate::postgres::upkeep::LocalCluster;

/// A line of `pg_hba.conf` that ends with this comment stays on its host.
const OF_HOST: &str = "# palisade-host";
/// Administrators append to `postgresql.conf`, after the line that includes `conf.d`. This line lets the host's own settings win there too.
const READS_HOST_FILE: &str =
    "include_if_exists = 'conf.d/palisade-host.conf' # Palisade: this host's own settings come last\n";

/// Splits the content of a file into what travels and what stays.
pub(super) fn split(kind: ConfigFileKind, content: &[u8]) -> (Vec<u8>, Vec<u8>) {
    let (mut travels, mut stays, mut is_in_block) = (Vec::new(), Vec::new(), false);
    let has_end = lines(content).any(|line| line.trim_ascii_end() == HBA_END.as_bytes());
    for line in lines(content) {
        let text = line.trim_ascii_end();
        let is_own = match kind {
            ConfigFileKind::PostgresqlConf => line == READS_HOST_FILE.as_bytes(),
            ConfigFileKind::AutoConf => settings_guard::is_removed_setting(&String::from_utf8_lossy(line)),
            ConfigFileKind::Hba => {
                let is_own = is_in_block || (has_end && text == HBA_BEGIN.as_bytes());
                is_in_block = is_own && text != HBA_END.as_bytes();
                is_own || text.ends_with(OF_HOST.as_bytes())
            }
            ConfigFileKind::Certificate
            | ConfigFileKind::ForeignCertificate
            | ConfigFileKind::ForeignKey
            | ConfigFileKind::Other => {
                return (content.to_vec(), Vec::new());
            }
        };
        let to = if is_own { &mut stays } else { &mut travels };
        to.extend_from_slice(line.strip_suffix(b"\n").unwrap_or(line));
        to.push(b'\n');
    }
    // Each host switches the name off for itself, and one of release 0.4 does not.
    (
        if kind == ConfigFileKind::PostgresqlConf {
            settings_guard::with_cluster_name(&travels, true)
        } else {
            travels
        },
        stays,
    )
}

/// The file for this host, from what has travelled and from what stays of the previous file.
pub(super) fn join(cluster: &LocalCluster, kind: ConfigFileKind, travelled: &[u8], stays: &[u8]) -> Vec<u8> {
    match kind {
        ConfigFileKind::PostgresqlConf => {
            let own = if has_host_file(cluster) { READS_HOST_FILE } else { "" };
            [&settings_guard::with_cluster_name(travelled, false), own.as_bytes()].concat()
        }
        ConfigFileKind::Hba => [stays, travelled].concat(),
        ConfigFileKind::AutoConf
        | ConfigFileKind::Certificate
        | ConfigFileKind::ForeignCertificate
        | ConfigFileKind::ForeignKey
        | ConfigFileKind::Other => travelled.to_vec(),
    }
}

/// Has PostgreSQL read the host's own settings after all of `postgresql.conf`. It only appends, because an administrator may write the file
/// at the same time. Returns whether the file has changed.
pub(super) fn include_host_file_last(cluster: &LocalCluster) -> Result<bool, String> {
    if !has_host_file(cluster) {
        return Ok(false);
    }
    let path = cluster.cluster.config_file();
    let content = fs::read(&path).map_err(with_path(&path))?;
    if content.is_empty() || content.ends_with(READS_HOST_FILE.as_bytes()) {
        return Ok(false);
    }
    let line =
        if content.ends_with(b"\n") { READS_HOST_FILE.to_owned() } else { format!("\n{READS_HOST_FILE}") };
    let file = OpenOptions::new().append(true).open(&path);
    file.and_then(|mut file| file.write_all(line.as_bytes())).map(|()| true).map_err(with_path(&path))
}

fn has_host_file(cluster: &LocalCluster) -> bool {
    cluster.cluster.config_folder().join(HOST_SETTINGS_FILE).exists()
}

pub(super) fn lines(content: &[u8]) -> impl Iterator<Item = &[u8]> {
    content.split_inclusive(|byte| *byte == b'\n')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_block_of_palisade_and_the_lines_of_a_host_stay() {
        let block = format!("{HBA_BEGIN}\nhost replication\n{HBA_END}\n");
        let file = format!("local first\n{block}host mine {OF_HOST}\r\nhost last");
        let (travels, stays) = split(ConfigFileKind::Hba, file.as_bytes());
        assert_eq!(travels, b"local first\nhost last\n");
        assert_eq!(stays, format!("{block}host mine {OF_HOST}\r\n").as_bytes());
        let without_end = format!("{HBA_BEGIN}\nhost all\n");
        assert_eq!(split(ConfigFileKind::Hba, without_end.as_bytes()).0, without_end.as_bytes());
        assert_eq!(
            split(ConfigFileKind::PostgresqlConf, format!("a = 1\n{READS_HOST_FILE}b = 2\n").as_bytes()).0,
            b"a = 1\nb = 2\n"
        );
        let named = b"cluster_name = '15/main'\n";
        let switched_off = settings_guard::with_cluster_name(named, false);
        assert!(switched_off.starts_with(b"# "));
        assert_eq!(split(ConfigFileKind::PostgresqlConf, &switched_off).0, named);
    }
}
