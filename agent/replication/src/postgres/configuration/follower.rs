//! A standby fetches the offer of its primary, and compares its own files with it whenever either has changed.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use palisade_client::replication::ReplicaSettings;
use palisade_postgres::files::HOST_SETTINGS_FILE;

use super::ledger::SyncLedger;
use super::sync_pass::ConfigSyncPass;
use super::{CONFIRMATION_NAME_PREFIX, ConfigOffer, collect, is_host_specific, local_lines, sealed_offer};
use crate::postgres::upkeep::{LazyConnection, LocalCluster, SharedUpkeepState, UpkeepFindings};

/// Files that have not changed are examined again so often, because a certificate expires and a package is removed.
const EXAMINE_INTERVAL: Duration = Duration::from_secs(30);
/// The largest offer that is read.
const OFFER_BYTES_MAX: u64 = 8 * collect::FILE_BYTES_MAX;

/// What shows that a file has changed: its inode and the time of its last change, and who may write its folder.
type Stamp = (PathBuf, Option<(u64, i64, i64)>, Option<(u32, u32)>);

#[derive(Default)]
pub(in crate::postgres) struct ConfigFollower {
    /// The version of the primary's file, the start of its server, and what the file offers if it is valid.
    fetched: Option<(String, String, Option<ConfigOffer>)>,
    /// The name of the session on the primary.
    session_name: String,
    /// The state of this host that `findings` are about.
    examined: Option<(State, Instant)>,
    findings: UpkeepFindings,
}

#[derive(PartialEq, Eq)]
struct State {
    stamps: Vec<Stamp>,
    has_libraries: bool,
    answers: bool,
}

impl ConfigFollower {
    /// Reads the offer of the primary if it has changed.
    pub(in crate::postgres) fn fetch(
        &mut self,
        there: &mut LazyConnection,
        settings: &ReplicaSettings,
    ) -> Result<(), String> {
        let mut read = |bytes: u64| -> Result<(Vec<u8>, String, String), String> {
            let query = format!(
                "select coalesce(pg_read_binary_file($1, 0, {bytes}, true), ''), {}, current_setting('application_name') \
                 where not pg_is_in_recovery()",
                sealed_offer::SERVER_START_SQL
            );
            let row = there
                .query(&query, &[sealed_offer::OFFER_PATH])?
                .pop()
                .ok_or("the other host is not the primary")?;
            let columns = row.try_get(0).and_then(|file| Ok((file, row.try_get(1)?, row.try_get(2)?)));
            columns.map_err(|error| error.to_string())
        };
        let (head, start, name) = read(sealed_offer::VERSION_BYTES as u64)?;
        self.session_name = name;
        let known = self.fetched.as_ref().map(|(version, start, _)| (version, start));
        if known != Some((&sealed_offer::version(&head), &start)) {
            let (file, start, _) = read(OFFER_BYTES_MAX)?;
            let version = sealed_offer::version(&file);
            let offer = sealed_offer::open(file, &settings.password, &start);
            (self.fetched, self.examined) = (Some((version, start, offer)), None);
        }
        Ok(())
    }

    /// Whether the primary offers its files. Version 0.3 does not.
    pub(in crate::postgres) fn has_primary_published(&self) -> bool {
        matches!(self.fetched, Some((_, _, Some(_))))
    }

    /// The logical slots that the primary reports as lost, or `None` if it has published no offer since its start.
    pub(in crate::postgres) fn lost_slots(&self) -> Option<&BTreeSet<String>> {
        let (_, _, offer) = self.fetched.as_ref()?;
        Some(&offer.as_ref()?.lost_slots)
    }

    /// Brings the files of this host in line with the offer. Returns whether any has changed.
    pub(in crate::postgres) fn apply_offer(
        &mut self,
        cluster: &LocalCluster,
        here: &mut LazyConnection,
        primary: &str,
        shared: &SharedUpkeepState,
    ) -> Result<bool, String> {
        let Some((_, _, Some(offer))) = &self.fetched else { return Ok(false) };
        let answers = here.query("select", &[]).is_ok();
        let is_known = |(known, at): &(State, Instant)| {
            at.elapsed() < EXAMINE_INTERVAL && *known == state(cluster, offer, answers)
        };
        if self.examined.as_ref().is_some_and(is_known) {
            return Ok(false);
        }
        let lines = collect::read_setting_lines(here).unwrap_or_default();
        let permit = shared.permit_file_changes()?;
        let mut pass = ConfigSyncPass {
            cluster,
            primary_host: primary,
            ledger: SyncLedger::read(cluster)?,
            findings: UpkeepFindings::default(),
            needs_reload: false,
        };
        let read: Vec<&Path> = lines.iter().map(|line| line.sourcefile.as_path()).collect();
        let surplus = surplus(cluster, offer, &pass.ledger, &read);
        let settings = offer.settings.as_ref().map_or(Ok(()), |group| pass.sync_settings(group, &surplus));
        let access = offer.access_rules.as_ref().map_or(Ok(()), |group| pass.sync_access_rules(group, here));
        pass.needs_reload |= local_lines::include_host_file_last(cluster).unwrap_or_default();
        if pass.needs_reload {
            cluster.reload();
        }
        if let Err(why) = settings.and(access).and(pass.ledger.write(cluster)) {
            pass.findings
                .problems
                .push(format!("Palisade cannot change the configuration of PostgreSQL on this host: {why}"));
        }
        drop(permit);
        self.examined = Some((state(cluster, offer, answers), Instant::now()));
        self.findings = pass.findings;
        self.findings.notes.extend(collect::describe_overridden(
            cluster,
            &collect::read_setting_lines(here).unwrap_or_default(),
        ));
        Ok(pass.needs_reload)
    }

    /// Tells the primary that this host has dealt with its offer.
    pub(in crate::postgres) fn confirm_offer(&mut self, there: &mut LazyConnection) -> Result<(), String> {
        let Some((version, _, Some(_))) = &self.fetched else { return Ok(()) };
        let name = format!("{CONFIRMATION_NAME_PREFIX}{version}");
        if name != self.session_name {
            there.query("select set_config('application_name', $1, false)", &[&name])?;
        }
        Ok(())
    }

    pub(in crate::postgres) fn findings(&self) -> UpkeepFindings {
        self.findings.clone()
    }
}

fn state(cluster: &LocalCluster, offer: &ConfigOffer, answers: bool) -> State {
    let folder = cluster.cluster.config_folder();
    let files =
        offer.groups().flat_map(|group| group.files.keys()).map(|path| cluster.data_folder.join(path));
    let folders = offer.groups().flat_map(|group| &group.folders).chain([&folder]);
    // A folder that can no longer be read is a change too.
    let others = folders
        .flat_map(|folder| collect::folder_entries(folder).unwrap_or_default())
        .filter(|path| !is_host_specific(cluster, path));
    let stamp = |path: PathBuf| {
        // Palisade's own files change the time of a folder.
        let found = fs::metadata(&path).ok().filter(fs::Metadata::is_file);
        let folder = path.parent().and_then(|folder| fs::metadata(folder).ok());
        let rights = folder.map(|folder| (folder.uid(), folder.mode()));
        (path, found.map(|found| (found.ino(), found.ctime(), found.ctime_nsec())), rights)
    };
    State {
        stamps: files.chain(others).chain([folder.join(HOST_SETTINGS_FILE)]).map(stamp).collect(),
        has_libraries: offer.groups().all(|group| group.preloads.check(cluster).is_ok()),
        answers,
    }
}

/// The files of this host that the primary lacks, and that came from a primary, or that PostgreSQL would `read`.
fn surplus(
    cluster: &LocalCluster,
    offer: &ConfigOffer,
    ledger: &SyncLedger,
    read: &[&Path],
) -> BTreeSet<PathBuf> {
    let folder = cluster.cluster.config_folder();
    // A file that is not listed is not removed.
    let included = collect::folder_entries(&folder.join("conf.d")).unwrap_or_default().into_iter();
    let included = included.filter(|path| path.extension().is_some_and(|end| end == "conf"));
    // Without the primary's rules for logins, it is not known which files are theirs.
    let shared = ledger.file_digests.keys().filter(|_| offer.access_rules.is_some()).cloned();
    let all = included.chain(shared).chain(read.iter().map(|path| path.to_path_buf()));
    let is_offered = |path: &PathBuf| offer.groups().any(|group| group.files.contains_key(path));
    let is_ours = |path: &PathBuf| {
        path.starts_with(&folder)
            && !path.starts_with(&cluster.data_folder)
            && !is_host_specific(cluster, path)
    };
    all.filter(|path| is_ours(path) && !is_offered(path) && path.is_file()).collect()
}
