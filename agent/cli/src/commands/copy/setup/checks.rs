//! Checks that all hosts meet the prerequisites for replicating a PostgreSQL database. Nothing is changed
//! here.
//!
//! Each failed check yields an *objection*, a sentence that tells the operator what to fix. Objections are
//! collected in stages, because the later checks can only run once the earlier ones have passed.

use std::net::SocketAddr;

use palisade_postgres::PgCluster as Database;
use palisade_replication::setup::{self, DatabaseFacts, OriginDatabase, ReplicationRoute};

use super::plan::SetupPlan;
use super::{DatabasesBeforeSetup, ReplicaHosts};
use crate::command::CommandError;
use crate::hosts::{TargetHost, combine_errors};
use crate::remote_tasks;

/// The oldest safe minor version of each major version. Right after starting, older versions can acknowledge
/// a commit that no standby has received yet.
const OLDEST_SAFE_VERSIONS: [(u32, u32); 5] = [(13, 21), (14, 18), (15, 13), (16, 9), (17, 5)];

/// The state of PostgreSQL on a host, with the host's name for messages.
#[derive(Clone, Copy)]
struct HostDatabase<'a> {
    host: &'a str,
    facts: &'a DatabaseFacts,
}

/// Runs all checks. Returns the description of the local database, with the warnings of all hosts added to
/// it.
pub(super) fn check_prerequisites(
    hosts: &ReplicaHosts<'_>,
    plan: &SetupPlan,
    databases: &DatabasesBeforeSetup<'_>,
) -> Result<OriginDatabase, CommandError> {
    let local_host = &hosts.local.name;
    let database = &plan.database;
    let local = HostDatabase { host: local_host, facts: &databases.local };
    let peers: Vec<_> =
        databases.others.iter().map(|(host, facts)| HostDatabase { host: &host.name, facts }).collect();

    let mut objections = installation_objections(database, local, &peers);
    if objections.is_empty() && !plan.discards_earlier_replicas {
        for host in databases.earlier_replicas() {
            objections.push(format!(
                "{0} still has an earlier replica of {database}, which may be newer than the data on {local_host}. If {0} has the right data, run this command there. To keep the data of {local_host} and set that replica aside, add --discard-replicas",
                host.name
            ));
        }
    }
    // The remaining checks need PostgreSQL's programs and its system user.
    if !objections.is_empty() {
        return Err(combine_errors(&objections));
    }

    let mut origin = setup::examine(database, peers.len())
        .map_err(|error| CommandError::failed(format!("{local_host}: {error}")))?;
    objections
        .extend(origin.findings.objections.iter().map(|objection| format!("{local_host}: {objection}")));
    if !databases.local.is_running && !plan.was_replicated && has_recovery_signal(&origin) {
        objections.push(format!(
            "{local_host}: PostgreSQL {database} is a standby, or in the middle of a restore. Start it, and promote it first"
        ));
    }
    objections.extend(peers.iter().filter_map(|peer| locale_objection(&origin.locales, *peer)));
    for host in hosts.all() {
        let requirements =
            if host == hosts.local { &origin.local_requirements } else { &origin.peer_requirements };
        let findings =
            hosts.connections.ask(host, &remote_tasks::check_database_needs(database, requirements))?;
        let with_host_name = |text: &String| format!("{}: {text}", host.name);
        objections.extend(findings.objections.iter().map(with_host_name));
        origin.findings.warnings.extend(findings.warnings.iter().map(with_host_name));
    }

    if objections.is_empty() {
        objections = connectivity_objections(hosts, plan, origin.local_requirements.port);
    }
    if objections.is_empty() { Ok(origin) } else { Err(combine_errors(&objections)) }
}

/// Whether PostgreSQL would start this database as a standby, or continue a restore.
fn has_recovery_signal(origin: &OriginDatabase) -> bool {
    let data_dir = &origin.local_requirements.data.path;
    ["standby.signal", "recovery.signal"].into_iter().any(|file| data_dir.join(file).exists())
}

/// Tests the connection in both directions between all hosts, because any of them can become the primary.
fn connectivity_objections(hosts: &ReplicaHosts<'_>, plan: &SetupPlan, port: u16) -> Vec<String> {
    let mut objections = Vec::new();
    for standby in hosts.all() {
        for primary in hosts.all().filter(|primary| *primary != standby) {
            if let Err(error) = test_connection(hosts, plan, standby, primary, port) {
                objections.push(error.message);
            }
        }
    }
    objections
}

/// Checks that `standby` can open a TCP connection to `port` on `primary`.
fn test_connection(
    hosts: &ReplicaHosts<'_>,
    plan: &SetupPlan,
    standby: &TargetHost,
    primary: &TargetHost,
    port: u16,
) -> Result<(), CommandError> {
    let first_link_ip = |host: &TargetHost| {
        Some(plan.new_config.cluster().host_named(&host.name)?.link_addresses.first()?.ip())
    };
    let (Some(standby_ip), Some(primary_ip)) = (first_link_ip(standby), first_link_ip(primary)) else {
        return Ok(());
    };
    let route = ReplicationRoute { from: standby_ip, to: SocketAddr::new(primary_ip, port) };
    std::thread::scope(|scope| {
        let listener = scope.spawn(|| hosts.connections.ask(primary, &remote_tasks::listen(&route)));
        let connect_result = hosts.connections.ask(standby, &remote_tasks::connect(&route));
        // If the listener has failed, its error also explains a failure to connect.
        match listener.join() {
            Ok(Err(listen_error)) => Err(listen_error),
            Ok(Ok(_)) | Err(_) => connect_result,
        }
    })
}

/// Checks that the local host has the data, and that all hosts have a compatible installation of PostgreSQL.
fn installation_objections(
    database: &Database,
    local: HostDatabase<'_>,
    peers: &[HostDatabase<'_>],
) -> Vec<String> {
    let version = database.version;
    let local_host = local.host;
    if local.facts.data_folder.is_none() && local.facts.config_error.is_none() {
        return vec![format!(
            "{local_host} has no PostgreSQL cluster {database}: see `pg_lsclusters`. Run this command on the host that has the data"
        )];
    }

    let mut objections = Vec::new();
    for HostDatabase { host, facts } in std::iter::once(&local).chain(peers) {
        let Some(installed) = &facts.version else {
            objections.push(format!(
                "{host}: PostgreSQL {version} is not installed. Run `apt install postgresql-{version}`"
            ));
            continue;
        };
        if let Some(required) = required_minor_upgrade(installed) {
            objections.push(format!(
                "{host}: PostgreSQL {installed} can lose acknowledged writes right after a start. Upgrade it to {required} or newer"
            ));
        }
        if let Some(error) = &facts.config_error {
            objections.push(format!("{host}: {error}"));
        }
    }
    if let Some(data_dir) = &local.facts.data_folder
        && local.facts.system_identifier.is_none()
    {
        objections.push(format!(
            "{local_host}: {} contains no PostgreSQL {version} data. Run this command on the host that has the data",
            data_dir.display()
        ));
    }
    for peer in peers {
        objections.extend(peer_objections(database, local, *peer));
    }
    objections
}

/// Checks that `peer` can hold a replica of the data on `local` without losing data of its own.
fn peer_objections(database: &Database, local: HostDatabase<'_>, peer: HostDatabase<'_>) -> Vec<String> {
    let version = database.version;
    let local_host = local.host;
    let peer_host = peer.host;
    let mut objections = Vec::new();

    if peer.facts.libc != local.facts.libc {
        objections.push(format!(
            "{peer_host} has {}, and {local_host} has {}. They sort text differently, so PostgreSQL would not find all rows on {peer_host}. Install the same release of Debian on both",
            peer.facts.libc, local.facts.libc
        ));
    }

    let has_unrelated_data = peer.facts.has_user_data
        && peer.facts.system_identifier != local.facts.system_identifier
        && !peer.facts.is_earlier_replica_of(local.facts);
    if has_unrelated_data {
        objections.push(format!(
            "{peer_host} has a PostgreSQL cluster {database} with different data. Rename it on {peer_host}: `pg_renamecluster {version} {} other`",
            database.name
        ));
    }

    if let (Some(peer_dir), Some(local_dir)) = (&peer.facts.data_folder, &local.facts.data_folder) {
        // Debian's package creates an empty database in the default directory. The replica does not use that
        // database, so its location does not matter.
        let is_package_default = !peer.facts.has_user_data && *peer_dir == database.default_data_dir();
        if !is_package_default && peer_dir != local_dir {
            objections.push(format!(
                "{peer_host} has the data of {database} in {}, and {local_host} in {1}. All hosts need the same `data_directory`. Set it to {1} on {peer_host} too. A symbolic link is fine",
                peer_dir.display(),
                local_dir.display()
            ));
        }
    }
    objections
}

fn locale_objection(
    required_locales: &[String],
    HostDatabase { host, facts }: HostDatabase<'_>,
) -> Option<String> {
    let missing: Vec<&str> = required_locales
        .iter()
        .map(String::as_str)
        .filter(|locale| !setup::has_locale(&facts.locales, locale))
        .collect();
    if missing.is_empty() {
        return None;
    }
    Some(format!("{host} lacks the locale {}. Add it with `dpkg-reconfigure locales`", missing.join(", ")))
}

/// If `version` is older than the oldest safe version of its major release, returns that safe version.
fn required_minor_upgrade(version: &str) -> Option<String> {
    let (major, minor) = version.split_once('.')?;
    let major: u32 = major.parse().ok()?;
    let minor: u32 = minor.parse().ok()?;
    let (_, safe_minor) = OLDEST_SAFE_VERSIONS.into_iter().find(|(known_major, _)| *known_major == major)?;
    if minor < safe_minor { Some(format!("{major}.{safe_minor}")) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample_facts() -> DatabaseFacts {
        DatabaseFacts {
            version: Some("15.13".to_owned()),
            libc: "glibc 2.36".to_owned(),
            locales: vec!["C.utf8".to_owned(), "de_DE.utf8".to_owned()],
            data_folder: Some("/var/lib/postgresql/15/main".into()),
            system_identifier: Some("1".to_owned()),
            has_user_data: true,
            ..DatabaseFacts::default()
        }
    }

    /// SAFE-13: an earlier replica may have writes that the local database lacks, so the setup must not
    /// overlook it.
    #[test]
    fn safe_13_an_earlier_replica_is_recognised() {
        let origin = DatabaseFacts { is_running: true, ..sample_facts() };
        let standby = DatabaseFacts { is_standby: true, ..sample_facts() };
        for (peer, is_earlier) in [
            (DatabaseFacts { is_finished_replica: Some(true), is_running: true, ..standby.clone() }, true),
            (DatabaseFacts { is_finished_replica: Some(false), ..standby.clone() }, false),
            (standby.clone(), true),
            (DatabaseFacts { is_running: true, ..standby }, false),
            (DatabaseFacts { is_running: true, ..sample_facts() }, true),
            (
                DatabaseFacts {
                    has_user_data: false,
                    system_identifier: Some("2".to_owned()),
                    ..sample_facts()
                },
                false,
            ),
        ] {
            assert_eq!(peer.is_earlier_replica_of(&origin), is_earlier, "{peer:?}");
        }
    }

    #[test]
    fn each_unsuitable_peer_causes_one_objection() {
        let database = "15/main".parse().unwrap();
        let objections_for = |local: &DatabaseFacts, peer: DatabaseFacts| {
            let locales = locale_objection(
                &["C".to_owned(), "de_DE.UTF-8".to_owned()],
                HostDatabase { host: "b", facts: &peer },
            );
            let peers = [HostDatabase { host: "b", facts: &peer }];
            let objections =
                installation_objections(&database, HostDatabase { host: "a", facts: local }, &peers);
            [objections, Vec::from_iter(locales)].concat().join("\n")
        };
        let empty_peer = || DatabaseFacts {
            has_user_data: false,
            system_identifier: Some("2".to_owned()),
            ..sample_facts()
        };
        assert_eq!(objections_for(&sample_facts(), empty_peer()), "");
        assert_eq!(objections_for(&sample_facts(), sample_facts()), "", "an older copy of the same data");
        assert_eq!(
            objections_for(
                &DatabaseFacts { data_folder: Some("/srv/pg".into()), ..sample_facts() },
                empty_peer()
            ),
            ""
        );
        for (peer, expected) in [
            (
                DatabaseFacts { version: None, ..empty_peer() },
                "b: PostgreSQL 15 is not installed. Run `apt install postgresql-15`",
            ),
            (
                DatabaseFacts { version: Some("15.12".to_owned()), ..empty_peer() },
                "b: PostgreSQL 15.12 can lose acknowledged writes",
            ),
            (
                DatabaseFacts { libc: "glibc 2.41".to_owned(), ..empty_peer() },
                "b has glibc 2.41, and a has glibc 2.36",
            ),
            (
                DatabaseFacts { locales: vec!["C.utf8".to_owned()], ..empty_peer() },
                "b lacks the locale de_DE.UTF-8",
            ),
            (
                DatabaseFacts { data_folder: Some("/srv/pg".into()), ..empty_peer() },
                "b has the data of 15/main in /srv/pg",
            ),
            (
                DatabaseFacts { has_user_data: true, ..empty_peer() },
                "b has a PostgreSQL cluster 15/main with different data",
            ),
        ] {
            let text = objections_for(&sample_facts(), peer);
            assert!(text.starts_with(expected) && !text.contains('\n'), "{text}");
        }
        assert!(
            objections_for(&DatabaseFacts { data_folder: None, ..sample_facts() }, empty_peer())
                .starts_with("a has no PostgreSQL cluster 15/main")
        );
    }
}
