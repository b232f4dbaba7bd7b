//! Finds data that a workload stores on its host's own disks. Such data does not follow the workload in a
//! failover, so commands warn about it.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use palisade_config::part::{ContainerSet, Systemd};
use palisade_config::{PartKind, Workload};
use palisade_os::file::{self, ReadError};
use palisade_os::host;
use palisade_os::systemd::unit_property;

use crate::containers::{ContainerSource, survey};

/// The text that is reported as the data location of a unit that starts containers, whose volumes are not
/// examined.
pub(crate) const UNKNOWN_VOLUMES_LABEL: &str = "any local volumes of its containers";

/// Well-known stateful services and their default data directories. A service is matched by the part of the
/// unit's name before the first `@`, `-` or `.`.
const KNOWN_DATA_FOLDERS: [(&str, &str); 35] = [
    ("beanstalkd", "/var/lib/beanstalkd"),
    ("cassandra", "/var/lib/cassandra"),
    ("clickhouse", "/var/lib/clickhouse"),
    ("consul", "/var/lib/consul"),
    ("couchdb", "/var/lib/couchdb"),
    ("cyrus", "/var/lib/cyrus"),
    ("dovecot", "/var/mail"),
    ("elasticsearch", "/var/lib/elasticsearch"),
    ("etcd", "/var/lib/etcd"),
    ("exim4", "/var/spool/exim4"),
    ("forgejo", "/var/lib/forgejo"),
    ("gitea", "/var/lib/gitea"),
    ("grafana", "/var/lib/grafana"),
    ("influxdb", "/var/lib/influxdb"),
    ("jenkins", "/var/lib/jenkins"),
    ("mariadb", "/var/lib/mysql"),
    ("mongod", "/var/lib/mongodb"),
    ("mongodb", "/var/lib/mongodb"),
    ("mosquitto", "/var/lib/mosquitto"),
    ("mysql", "/var/lib/mysql"),
    ("mysqld", "/var/lib/mysql"),
    ("neo4j", "/var/lib/neo4j"),
    ("opensearch", "/var/lib/opensearch"),
    ("postfix", "/var/spool/postfix"),
    ("postgresql", "/var/lib/postgresql"),
    ("postgresql", "/var/lib/pgsql"),
    ("proftpd", "/srv/ftp"),
    ("prometheus", "/var/lib/prometheus"),
    ("prosody", "/var/lib/prosody"),
    ("rabbitmq", "/var/lib/rabbitmq"),
    ("redis", "/var/lib/redis"),
    ("slapd", "/var/lib/ldap"),
    ("valkey", "/var/lib/valkey"),
    ("vault", "/var/lib/vault"),
    ("vsftpd", "/srv/ftp"),
];

/// Returns the locations on this host of data that would not move with `workload`.
///
/// A workload that replicates its data or mounts a file system is assumed to have none. While it runs
/// elsewhere, its mount points on this host would be mistaken for local directories.
pub(crate) fn find_for_workload(workload: &Workload) -> Result<Vec<String>, String> {
    let mounts_file_system = workload
        .parts
        .iter()
        .any(|part| matches!(&part.kind, PartKind::Ocf(ocf) if ocf.agent == "Filesystem"));
    if workload.is_replicated() || mounts_file_system {
        return Ok(Vec::new());
    }
    let mut locations = Vec::new();
    for part in &workload.parts {
        if let PartKind::Systemd(Systemd { unit }) = &part.kind {
            locations.extend(unit_data_folder(unit)?.map(|folder| folder.display().to_string()));
            if !survey(&[], std::slice::from_ref(unit))?.wrapper_units.is_empty() {
                locations.push(UNKNOWN_VOLUMES_LABEL.to_owned());
            }
        } else if let Some(containers) = part.kind.containers() {
            locations.extend(container_volumes(&containers)?);
        }
    }
    Ok(locations)
}

/// Returns the directories and volumes of these containers that exist only on this host.
pub(crate) fn container_volumes(containers: &ContainerSet) -> Result<BTreeSet<String>, String> {
    let source = match containers {
        ContainerSet::Single(_, name) => ContainerSource::Container(name.clone()),
        ContainerSet::Project(compose) => ContainerSource::ComposeFile(compose.file.clone()),
    };
    let finding =
        survey(&[source], &[])?.findings.into_iter().find(|finding| finding.engine == containers.engine());
    let finding = finding.ok_or_else(|| format!("{} is not installed", containers.engine()))?;
    finding.obstacle.map_or(Ok(finding.local_data), Err)
}

/// Returns the first data directory of `unit` that is on a local file system.
pub(crate) fn unit_data_folder(unit: &str) -> Result<Option<PathBuf>, String> {
    let state_directory = unit_property(unit, "StateDirectory")?.unwrap_or_default();
    // Unprivileged users can run this check too, so a file that they may not read counts as empty.
    let read = |path: &str| file::read_text_or_empty(Path::new(path)).or_else(ReadError::default_if_denied);
    let folders =
        candidate_folders(unit, &state_directory, &read("/etc/exports")?, &read("/etc/samba/smb.conf")?);
    Ok(folders
        .into_iter()
        .find(|folder| folder.is_dir() && host::is_on_shared_fs(folder).is_ok_and(|is_shared| !is_shared)))
}

/// Returns the directories in which `unit` may store data. The other arguments are its `StateDirectory`, and
/// the contents of `/etc/exports` and `smb.conf`.
fn candidate_folders(unit: &str, state_directory: &str, exports: &str, samba_config: &str) -> Vec<PathBuf> {
    let service = unit.trim_end_matches(".service");
    let name = service.split(['@', '-', '.']).next().unwrap_or(service);
    let known = KNOWN_DATA_FOLDERS
        .iter()
        .filter(|(known, _)| *known == name)
        .map(|(_, folder)| PathBuf::from(folder));
    let mut folders: Vec<PathBuf> = known.collect();
    folders.extend(state_directory.split_whitespace().map(|folder| Path::new("/var/lib").join(folder)));
    match name {
        "nfs" => folders.extend(
            exports
                .lines()
                .filter_map(|line| line.split_whitespace().next())
                .filter(|path| path.starts_with('/'))
                .map(PathBuf::from),
        ),
        "smbd" | "smb" | "samba" => {
            let path = |line: &str| {
                let (key, value) = line.split_once('=')?;
                Some(PathBuf::from(value.trim())).filter(|path| key.trim() == "path" && path.is_absolute())
            };
            folders.extend(samba_config.lines().filter_map(path));
        }
        _ => {}
    }
    folders
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_folders_come_from_known_services_state_directories_and_shares() {
        let exports = "# NFS\n/srv/nfs 10.0.0.0/8(rw)\n";
        let samba_config = "[global]\n  workgroup = X\n[a]\n  path = /srv/smb\n";
        for (unit, state_directory, folder) in [
            ("postgresql.service", "", "/var/lib/postgresql"),
            ("postgresql@15-main.service", "", "/var/lib/postgresql"),
            ("mariadb.service", "", "/var/lib/mysql"),
            ("redis-server.service", "redis", "/var/lib/redis"),
            ("own.service", "own/data other", "/var/lib/other"),
            ("influxdb.service", "", "/var/lib/influxdb"),
            ("nfs-server.service", "", "/srv/nfs"),
            ("smbd.service", "", "/srv/smb"),
        ] {
            let found = candidate_folders(unit, state_directory, exports, samba_config);
            assert!(found.contains(&PathBuf::from(folder)), "{unit}: {found:?}");
        }
        assert!(candidate_folders("nginx.service", "", exports, samba_config).is_empty());
    }
}
