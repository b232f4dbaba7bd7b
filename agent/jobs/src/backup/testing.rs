//! Builds clusters, backups and snapshots for unit tests.

use std::time::SystemTime;

use palisade_config::Cluster;

use super::{BackupSnapshot, LocalBackup, SnapshotOwner};

/// Returns a cluster with the single host `a`. `tables` is appended to its configuration.
pub(crate) fn cluster(tables: &str) -> Cluster {
    let text = format!(
        "[cluster]\nname = \"t\"\nkeys = [{{ id = 1, file = \"/k\" }}]\n\
         [[host]]\nid = 0\nname = \"a\"\nmachine = \"00000001-0000-0000-0000-000000000001\"\nlinks = [\"10.0.0.1:1\"]\n{tables}"
    );
    Cluster::parse(&text, "t").unwrap()
}

/// Returns a backup of /srv/shop to the repositories /first and /second, with additional `settings`.
pub(crate) fn backup(settings: &str) -> LocalBackup {
    let text = format!(
        "[[workload]]\nid = 1\nname = \"shop\"\nhosts = [\"a\"]\nsystemd = \"shop.service\"\n\
         [[backup]]\nname = \"shop\"\nworkload = \"shop\"\nsecond = {{ repository = \"/second\" }}\n{settings}\n\
         restic = {{ repository = \"/first\", paths = [\"/srv/shop\"], password = {{ file = \"/p\" }} }}\n"
    );
    let cluster = cluster(&text);
    LocalBackup::new(&cluster, &cluster.backups[0], "a")
}

/// Returns a complete snapshot in /first that belongs to the test cluster.
pub(super) fn snapshot(id: &str, time: SystemTime) -> BackupSnapshot {
    thread_local!(static BACKUP: LocalBackup = backup(""));
    let new = |backup: &LocalBackup| {
        BackupSnapshot::new(id.to_owned(), time, backup.paths.clone(), &backup.settings.repositories[0])
    };
    BackupSnapshot { owner: SnapshotOwner::Own, ..BACKUP.with(new) }
}
