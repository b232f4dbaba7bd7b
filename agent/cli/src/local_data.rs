//! Finds the data that a systemd service keeps on the disks of its host. Another host has other data, or none.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use palisade_config::part::{ContainerSet, Systemd};
use palisade_config::{PartKind, Workload};
use palisade_os::file::{self, ReadError};
use palisade_os::host;
use palisade_os::systemd::unit_property;

use crate::containers::{ContainerSource, survey};

/// The place of the data behind a unit that starts containers.
pub(crate) const UNKNOWN_VOLUMES_LABEL: &str = "any local volumes of its containers";

/// Services that keep data, and where their packages put them. The part of the unit's name before `@`, `-` or `.` counts.
const FOLDERS: [(&str, &str); 35] = [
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

/// The places on this host with data of a workload that would not move with it.
///
/// A workload that replicates its data, or mounts a file system, brings its data along. On a spare host, its directories only look local.
pub(crate) fn find_for_workload(workload: &Workload) -> Result<Vec<String>, String> {
    let mounts = workload
        .parts
        .iter()
        .any(|part| matches!(&part.kind, PartKind::Ocf(ocf) if ocf.agent == "Filesystem"));
    if workload.is_replicated() || mounts {
        return Ok(Vec::new());
    }
    let mut places = Vec::new();
    for part in &workload.parts {
        if let PartKind::Systemd(Systemd { unit }) = &part.kind {
            places.extend(unit_data_folder(unit)?.map(|folder| folder.display().to_string()));
            if !survey(&[], std::slice::from_ref(unit))?.wrapper_units.is_empty() {
                places.push(UNKNOWN_VOLUMES_LABEL.to_owned());
            }
        } else if let Some(containers) = part.kind.containers() {
            places.extend(container_volumes(&containers)?);
        }
    }
    Ok(places)
}

/// The folders and volumes of these containers that only this host has.
pub(crate) fn container_volumes(containers: &ContainerSet) -> Result<BTreeSet<String>, String> {
    let subject = match containers {
        ContainerSet::Single(_, name) => ContainerSource::Container(name.clone()),
        ContainerSet::Project(compose) => ContainerSource::ComposeFile(compose.file.clone()),
    };
    let finding =
        survey(&[subject], &[])?.findings.into_iter().find(|finding| finding.engine == containers.engine());
    let finding = finding.ok_or_else(|| format!("{} is not installed", containers.engine()))?;
    finding.obstacle.map_or(Ok(finding.local_data), Err)
}

/// The first folder with data of this unit that lies on a file system of this host alone.
pub(crate) fn unit_data_folder(unit: &str) -> Result<Option<PathBuf>, String> {
    let state = unit_property(unit, "StateDirectory")?.unwrap_or_default();
    // A user other than root may ask too.
    let read = |path: &str| file::read_text_or_empty(Path::new(path)).or_else(ReadError::default_if_denied);
    let folders = folders(unit, &state, &read("/etc/exports")?, &read("/etc/samba/smb.conf")?);
    Ok(folders
        .into_iter()
        .find(|folder| folder.is_dir() && host::is_on_shared_fs(folder).is_ok_and(|is_shared| !is_shared)))
}

/// Where a unit may have data. `state` is its `StateDirectory`; `exports` and `shares` are the files of the NFS and the Samba server.
fn folders(unit: &str, state: &str, exports: &str, shares: &str) -> Vec<PathBuf> {
    let service = unit.trim_end_matches(".service");
    let name = service.split(['@', '-', '.']).next().unwrap_or(service);
    let known = FOLDERS.iter().filter(|(known, _)| *known == name).map(|(_, folder)| PathBuf::from(folder));
    let mut folders: Vec<PathBuf> = known.collect();
    folders.extend(state.split_whitespace().map(|folder| Path::new("/var/lib").join(folder)));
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
            folders.extend(shares.lines().filter_map(path));
        }
        _ => {}
    }
    folders
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_data_of_a_service_are_found() {
        let (exports, shares) =
            ("# NFS\n/srv/nfs 10.0.0.0/8(rw)\n", "[global]\n  workgroup = X\n[a]\n  path = /srv/smb\n");
        for (unit, state, folder) in [
            ("postgresql.service", "", "/var/lib/postgresql"),
            ("postgresql@15-main.service", "", "/var/lib/postgresql"),
            ("mariadb.service", "", "/var/lib/mysql"),
            ("redis-server.service", "redis", "/var/lib/redis"),
            ("own.service", "own/data other", "/var/lib/other"),
            ("influxdb.service", "", "/var/lib/influxdb"),
            ("nfs-server.service", "", "/srv/nfs"),
            ("smbd.service", "", "/srv/smb"),
        ] {
            let found = folders(unit, state, exports, shares);
            assert!(found.contains(&PathBuf::from(folder)), "{unit}: {found:?}");
        }
        assert!(folders("nginx.service", "", exports, shares).is_empty());
    }
}
