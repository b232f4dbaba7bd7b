//! Whether all hosts have what the copies rely on. Nothing is changed here.

use std::net::SocketAddr;

use palisade_postgres::PgCluster as Database;
use palisade_replication::setup::{self, DatabaseFacts, OriginDatabase, ReplicationRoute};

use super::plan::SetupPlan;
use super::{DatabasesBeforeSetup, ReplicaHosts};
use crate::command::CommandError;
use crate::hosts::{TargetHost, combine_errors};
use crate::remote_tasks;

/// Earlier minor versions can acknowledge a commit, right after a start, that only one copy has.
const OLDEST_MINORS: [(u32, u32); 5] = [(13, 21), (14, 18), (15, 13), (16, 9), (17, 5)];

/// Returns the database with the warnings of all hosts, or all objections.
pub(super) fn check_prerequisites(
    copies: &ReplicaHosts<'_>,
    plan: &SetupPlan,
    seen: &DatabasesBeforeSetup<'_>,
) -> Result<OriginDatabase, CommandError> {
    let (here, database) = (&copies.local.name, &plan.database);
    let others: Vec<_> = seen.others.iter().map(|(host, facts)| (host.name.as_str(), facts)).collect();
    let mut objections = objections(database, (here, &seen.local), &others);
    if objections.is_empty() && !plan.discards_earlier_replicas {
        objections.extend(seen.earlier_replicas().map(|host| {
            format!(
                "{0} still has an earlier replica of {database}, which may be newer than the data on {here}. If {0} has the right data, run this command there. To keep the data of {here} and set that replica aside, add --discard-replicas",
                host.name
            )
        }));
    }
    // The other checks need PostgreSQL's programs and its user.
    if !objections.is_empty() {
        return Err(combine_errors(&objections));
    }
    let examined = setup::examine(database, others.len());
    let mut origin = examined.map_err(|why| CommandError::failed(format!("{here}: {why}")))?;
    objections.extend(origin.findings.objections.iter().map(|why| format!("{here}: {why}")));
    let is_recovering = |name| origin.local_requirements.data.path.join(name).exists();
    if !seen.local.is_running
        && !plan.was_replicated
        && ["standby.signal", "recovery.signal"].into_iter().any(is_recovering)
    {
        objections.push(format!("{here}: PostgreSQL {database} is a standby, or in the middle of a restore. Start it, and promote it first"));
    }
    objections
        .extend(others.iter().filter_map(|(name, there)| missing_locales(&origin.locales, name, there)));
    for host in copies.all() {
        let needs = if host == copies.local { &origin.local_requirements } else { &origin.peer_requirements };
        let found = copies.connections.ask(host, &remote_tasks::check_database_needs(database, needs))?;
        let named = |text: &String| format!("{}: {text}", host.name);
        objections.extend(found.objections.iter().map(named));
        origin.findings.warnings.extend(found.warnings.iter().map(named));
    }
    if objections.is_empty() {
        let pairs = copies.all().flat_map(|from| copies.all().map(move |to| (from, to)));
        let tried = pairs
            .filter(|(from, to)| from != to)
            .map(|pair| reach(copies, plan, pair, origin.local_requirements.port));
        objections.extend(tried.filter_map(Result::err).map(|failure| failure.message));
    }
    if objections.is_empty() { Ok(origin) } else { Err(combine_errors(&objections)) }
}

/// Whether a standby on one host would reach a primary on the other one.
fn reach(
    copies: &ReplicaHosts<'_>,
    plan: &SetupPlan,
    (from, to): (&TargetHost, &TargetHost),
    port: u16,
) -> Result<(), CommandError> {
    let address = |host: &TargetHost| {
        Some(plan.new_config.cluster().host_named(&host.name)?.link_addresses.first()?.ip())
    };
    let Some((own, other)) = address(from).zip(address(to)) else { return Ok(()) };
    let route = ReplicationRoute { from: own, to: SocketAddr::new(other, port) };
    std::thread::scope(|scope| {
        let listened = scope.spawn(|| copies.connections.ask(to, &remote_tasks::listen(&route)));
        let connected = copies.connections.ask(from, &remote_tasks::connect(&route));
        listened.join().ok().and_then(Result::err).map_or(connected, Err)
    })
}

/// Why the data cannot be copied to these hosts.
fn objections(
    database: &Database,
    (here, own): (&str, &DatabaseFacts),
    others: &[(&str, &DatabaseFacts)],
) -> Vec<String> {
    let version = database.version;
    if own.data_folder.is_none() && own.config_error.is_none() {
        return vec![format!(
            "{here} has no PostgreSQL cluster {database}: see `pg_lsclusters`. Run this command on the host that has the data"
        )];
    }
    let mut found = Vec::new();
    for (name, facts) in [(here, own)].iter().chain(others) {
        match &facts.version {
            None => found.push(format!("{name}: PostgreSQL {version} is not installed. Run `apt install postgresql-{version}`")),
            Some(minor) => found.extend(too_old(minor).map(|needed| {
                format!("{name}: PostgreSQL {minor} can lose acknowledged writes right after a start. Upgrade it to {needed} or newer")
            })),
        }
        found.extend(
            facts.config_error.iter().filter(|_| facts.version.is_some()).map(|why| format!("{name}: {why}")),
        );
    }
    if let Some(data) = own.data_folder.as_ref().filter(|_| own.system_identifier.is_none()) {
        found.push(format!(
            "{here}: {} has no data of PostgreSQL {version}. Run this command on the host that has the data",
            data.display()
        ));
    }
    for (name, there) in others {
        if there.libc != own.libc {
            found.push(format!(
                "{name} has {}, and {here} has {}. They sort texts differently, so PostgreSQL would not find all rows on {name}. Install the same release of Debian on both",
                there.libc, own.libc
            ));
        }
        if there.has_user_data
            && there.system_identifier != own.system_identifier
            && !there.is_earlier_replica_of(own)
        {
            found.push(format!(
                "{name} has a PostgreSQL cluster {database} with other data. Give it another name on {name}: `pg_renamecluster {version} {} other`",
                database.name
            ));
        }
        // The cluster that Debian has created with the package is given up.
        let is_chosen =
            |data: &&std::path::PathBuf| there.has_user_data || **data != database.default_data_dir();
        if let Some((its, data)) = there
            .data_folder
            .as_ref()
            .filter(is_chosen)
            .zip(own.data_folder.as_ref())
            .filter(|(its, data)| its != data)
        {
            found.push(format!(
                "{name} has the data of {database} in {}, and {here} in {1}. All hosts need the same `data_directory`. Write {1} on {name} too, which may be a link",
                its.display(),
                data.display()
            ));
        }
    }
    found
}

fn missing_locales(needed: &[String], name: &str, there: &DatabaseFacts) -> Option<String> {
    let has = |locale: &String| palisade_replication::setup::has_locale(&there.locales, locale);
    let missing: Vec<&str> = needed.iter().filter(|locale| !has(locale)).map(String::as_str).collect();
    (!missing.is_empty()).then(|| {
        format!("{name} lacks the locale {}. Add it with `dpkg-reconfigure locales`", missing.join(", "))
    })
}

/// The oldest minor version that is safe, for one that is not.
fn too_old(version: &str) -> Option<String> {
    let (major, minor) = version.split_once('.')?;
    let (major, minor): (u32, u32) = (major.parse().ok()?, minor.parse().ok()?);
    let (_, oldest) = OLDEST_MINORS.into_iter().find(|(known, _)| *known == major)?;
    (minor < oldest).then(|| format!("{major}.{oldest}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn facts() -> DatabaseFacts {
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

    #[test]
    fn safe_13_only_a_finished_replica_or_stopped_data_of_the_same_database_is_an_earlier_replica() {
        let origin = DatabaseFacts { is_running: true, ..facts() };
        let standby = DatabaseFacts { is_standby: true, ..facts() };
        for (there, is_earlier) in [
            (DatabaseFacts { is_finished_replica: Some(true), is_running: true, ..standby.clone() }, true),
            (DatabaseFacts { is_finished_replica: Some(false), ..standby.clone() }, false),
            (standby.clone(), true),
            (DatabaseFacts { is_running: true, ..standby }, false),
            (DatabaseFacts { is_running: true, ..facts() }, true),
            (
                DatabaseFacts { has_user_data: false, system_identifier: Some("2".to_owned()), ..facts() },
                false,
            ),
        ] {
            assert_eq!(there.is_earlier_replica_of(&origin), is_earlier, "{there:?}");
        }
    }

    #[test]
    fn a_host_that_cannot_have_a_copy_says_why() {
        let database = "15/main".parse().unwrap();
        let told = |own: &DatabaseFacts, there: DatabaseFacts| {
            let locales = missing_locales(&["C".to_owned(), "de_DE.UTF-8".to_owned()], "b", &there);
            [objections(&database, ("a", own), &[("b", &there)]), Vec::from_iter(locales)].concat().join("\n")
        };
        let new =
            || DatabaseFacts { has_user_data: false, system_identifier: Some("2".to_owned()), ..facts() };
        assert_eq!(told(&facts(), new()), "");
        assert_eq!(told(&facts(), facts()), "", "an older copy of the same data");
        assert_eq!(told(&DatabaseFacts { data_folder: Some("/srv/pg".into()), ..facts() }, new()), "");
        for (there, words) in [
            (
                DatabaseFacts { version: None, ..new() },
                "b: PostgreSQL 15 is not installed. Run `apt install postgresql-15`",
            ),
            (
                DatabaseFacts { version: Some("15.12".to_owned()), ..new() },
                "b: PostgreSQL 15.12 can lose acknowledged writes",
            ),
            (
                DatabaseFacts { libc: "glibc 2.41".to_owned(), ..new() },
                "b has glibc 2.41, and a has glibc 2.36",
            ),
            (DatabaseFacts { locales: vec!["C.utf8".to_owned()], ..new() }, "b lacks the locale de_DE.UTF-8"),
            (
                DatabaseFacts { data_folder: Some("/srv/pg".into()), ..new() },
                "b has the data of 15/main in /srv/pg",
            ),
            (
                DatabaseFacts { has_user_data: true, ..new() },
                "b has a PostgreSQL cluster 15/main with other data",
            ),
        ] {
            let told = told(&facts(), there);
            assert!(told.starts_with(words) && !told.contains('\n'), "{told}");
        }
        assert!(
            told(&DatabaseFacts { data_folder: None, ..facts() }, new())
                .starts_with("a has no PostgreSQL cluster 15/main")
        );
    }
}
