//! Keeps the configuration files of a standby in step with those of its primary.
//!
//! The *offer* is the set of configuration files that the primary publishes for its standbys. The standby
//! fetches the offer, and compares its own files with it whenever either side has changed. The *ledger*
//! records which files and replication slots this host has shared with other replicas.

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

/// How often unchanged files are checked again, because a certificate can expire and a package can be
/// removed.
const RECHECK_INTERVAL: Duration = Duration::from_secs(30);
/// The size limit for an offer.
const OFFER_BYTES_MAX: u64 = 8 * collect::FILE_BYTES_MAX;

#[derive(Default)]
pub(in crate::postgres) struct ConfigFollower {
    fetched: Option<FetchedOffer>,
    /// The `application_name` of this host's session on the primary.
    session_name: String,
    /// The state of this host from which `findings` were derived, and the time of that check.
    last_check: Option<(LocalConfigState, Instant)>,
    findings: UpkeepFindings,
}

/// The offer file that was last read from the primary.
struct FetchedOffer {
    version: String,
    /// The start time of the primary's server, to which an offer is tied.
    server_start: String,
    /// `None` if the file is missing or invalid.
    offer: Option<ConfigOffer>,
}

/// The local conditions on which the result of applying an offer depends.
#[derive(PartialEq, Eq)]
struct LocalConfigState {
    stamps: Vec<FileStamp>,
    has_libraries: bool,
    is_server_responding: bool,
}

/// The metadata that reveals a change to a file, or to the permission to replace it.
#[derive(PartialEq, Eq)]
struct FileStamp {
    path: PathBuf,
    /// The inode number, and the change time in seconds and nanoseconds.
    inode_and_ctime: Option<(u64, i64, i64)>,
    folder_owner_and_mode: Option<(u32, u32)>,
}

impl FileStamp {
    fn read(path: PathBuf) -> Self {
        // The change time of a folder is ignored, because Palisade's own files keep updating it.
        let file = fs::metadata(&path).ok().filter(fs::Metadata::is_file);
        let folder = path.parent().and_then(|folder| fs::metadata(folder).ok());
        Self {
            path,
            inode_and_ctime: file.map(|file| (file.ino(), file.ctime(), file.ctime_nsec())),
            folder_owner_and_mode: folder.map(|folder| (folder.uid(), folder.mode())),
        }
    }
}

impl ConfigFollower {
    /// Reads the offer of the primary if it has changed.
    pub(in crate::postgres) fn fetch(
        &mut self,
        remote: &mut LazyConnection,
        settings: &ReplicaSettings,
    ) -> Result<(), String> {
        // Returns the first `bytes` of the offer file, the server's start time, and the session's name.
        let mut read_offer_file = |bytes: u64| -> Result<(Vec<u8>, String, String), String> {
            let query = format!(
                "select coalesce(pg_read_binary_file($1, 0, {bytes}, true), ''), {}, current_setting('application_name') \
                 where not pg_is_in_recovery()",
                sealed_offer::SERVER_START_SQL
            );
            let row = remote
                .query(&query, &[sealed_offer::OFFER_PATH])?
                .pop()
                .ok_or("the other host is not the primary")?;
            let columns = row.try_get(0).and_then(|file| Ok((file, row.try_get(1)?, row.try_get(2)?)));
            columns.map_err(|error| error.to_string())
        };
        let (header, server_start, name) = read_offer_file(sealed_offer::VERSION_BYTES as u64)?;
        self.session_name = name;

        let known = self.fetched.as_ref().map(|fetched| (&fetched.version, &fetched.server_start));
        if known != Some((&sealed_offer::version(&header), &server_start)) {
            let (file, server_start, _) = read_offer_file(OFFER_BYTES_MAX)?;
            let version = sealed_offer::version(&file);
            let offer = sealed_offer::open(file, &settings.password, &server_start);
            self.fetched = Some(FetchedOffer { version, server_start, offer });
            self.last_check = None;
        }
        Ok(())
    }

    /// Whether the primary has published an offer. Palisade 0.3 never does.
    pub(in crate::postgres) fn has_primary_published(&self) -> bool {
        matches!(self.fetched, Some(FetchedOffer { offer: Some(_), .. }))
    }

    /// The logical slots that the primary reports as lost, or `None` if it has published no offer since its
    /// start.
    pub(in crate::postgres) fn lost_slots(&self) -> Option<&BTreeSet<String>> {
        Some(&self.fetched.as_ref()?.offer.as_ref()?.lost_slots)
    }

    /// Updates this host's files to match the offer. Returns whether any file has changed.
    pub(in crate::postgres) fn apply_offer(
        &mut self,
        cluster: &LocalCluster,
        local: &mut LazyConnection,
        primary_host: &str,
        shared: &SharedUpkeepState,
    ) -> Result<bool, String> {
        let Some(FetchedOffer { offer: Some(offer), .. }) = &self.fetched else { return Ok(false) };
        let is_server_responding = local.query("select", &[]).is_ok();
        let is_unchanged = |(known, checked_at): &(LocalConfigState, Instant)| {
            checked_at.elapsed() < RECHECK_INTERVAL
                && *known == read_local_state(cluster, offer, is_server_responding)
        };
        if self.last_check.as_ref().is_some_and(is_unchanged) {
            return Ok(false);
        }

        let lines = collect::read_setting_lines(local).unwrap_or_default();
        let permit = shared.permit_file_changes()?;
        let mut pass = ConfigSyncPass {
            cluster,
            primary_host,
            ledger: SyncLedger::read(cluster)?,
            findings: UpkeepFindings::default(),
            needs_reload: false,
        };
        let files_in_use: Vec<&Path> = lines.iter().map(|line| line.sourcefile.as_path()).collect();
        let surplus = surplus_files(cluster, offer, &pass.ledger, &files_in_use);
        let settings_result = match &offer.settings {
            Some(group) => pass.sync_settings(group, &surplus),
            None => Ok(()),
        };
        let access_result = match &offer.access_rules {
            Some(group) => pass.sync_access_rules(group, local),
            None => Ok(()),
        };
        pass.needs_reload |= local_lines::include_host_file_last(cluster).unwrap_or_default();
        if pass.needs_reload {
            cluster.reload();
        }

        if let Err(error) = settings_result.and(access_result).and(pass.ledger.write(cluster)) {
            pass.findings.problems.push(format!(
                "Palisade cannot change the configuration of PostgreSQL on this host: {error}"
            ));
        }
        drop(permit);

        self.last_check = Some((read_local_state(cluster, offer, is_server_responding), Instant::now()));
        self.findings = pass.findings;
        self.findings.notes.extend(collect::describe_overridden(
            cluster,
            &collect::read_setting_lines(local).unwrap_or_default(),
        ));
        Ok(pass.needs_reload)
    }

    /// Tells the primary that this host has processed its offer.
    pub(in crate::postgres) fn confirm_offer(&mut self, remote: &mut LazyConnection) -> Result<(), String> {
        let Some(FetchedOffer { version, offer: Some(_), .. }) = &self.fetched else { return Ok(()) };
        let name = format!("{CONFIRMATION_NAME_PREFIX}{version}");
        if name != self.session_name {
            remote.query("select set_config('application_name', $1, false)", &[&name])?;
        }
        Ok(())
    }

    pub(in crate::postgres) fn findings(&self) -> UpkeepFindings {
        self.findings.clone()
    }
}

fn read_local_state(
    cluster: &LocalCluster,
    offer: &ConfigOffer,
    is_server_responding: bool,
) -> LocalConfigState {
    let folder = cluster.config_folder();
    let files =
        offer.groups().flat_map(|group| group.files.keys()).map(|path| cluster.data_folder.join(path));
    let folders = offer.groups().flat_map(|group| &group.folders).chain([&folder]);
    // A folder that has become unreadable yields no entries, which also counts as a change.
    let other_files = folders
        .flat_map(|folder| collect::folder_entries(folder).unwrap_or_default())
        .filter(|path| !is_host_specific(cluster, path));
    LocalConfigState {
        stamps: files
            .chain(other_files)
            .chain([folder.join(HOST_SETTINGS_FILE)])
            .map(FileStamp::read)
            .collect(),
        has_libraries: offer.groups().all(|group| group.preloads.check(cluster).is_ok()),
        is_server_responding,
    }
}

/// Returns the local files that the primary does not have, and that either came from a primary or would be
/// read by PostgreSQL.
fn surplus_files(
    cluster: &LocalCluster,
    offer: &ConfigOffer,
    ledger: &SyncLedger,
    files_in_use: &[&Path],
) -> BTreeSet<PathBuf> {
    let folder = cluster.config_folder();
    // If the folder cannot be listed, none of its files is removed, which is the safe outcome.
    let included = collect::folder_entries(&folder.join("conf.d")).unwrap_or_default().into_iter();
    let included = included.filter(|path| path.extension().is_some_and(|extension| extension == "conf"));
    let mut candidates: Vec<PathBuf> = included.collect();
    // The ledger also lists the files with access rules, such as `pg_hba.conf`. An offer without access rules
    // omits those files, and they must not be removed for that reason.
    if offer.access_rules.is_some() {
        candidates.extend(ledger.file_digests.keys().cloned());
    }
    candidates.extend(files_in_use.iter().map(|path| path.to_path_buf()));

    let is_offered = |path: &PathBuf| offer.groups().any(|group| group.files.contains_key(path));
    let is_managed = |path: &PathBuf| {
        path.starts_with(&folder)
            && !path.starts_with(&cluster.data_folder)
            && !is_host_specific(cluster, path)
    };
    candidates.into_iter().filter(|path| is_managed(path) && !is_offered(path) && path.is_file()).collect()
}
