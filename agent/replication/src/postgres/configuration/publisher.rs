//! Publishes the primary's configuration for its standbys.
//!
//! The published set of files is called the *offer*. While the current files are invalid, the last valid ones
//! stay in the offer. The *ledger* records which files and replication slots this host has shared with other
//! replicas.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt as _;
use std::time::{Duration, Instant};

use palisade_client::replication::ReplicaSettings;

use super::ledger::{SyncLedger, digest_of};
use super::{
    CONFIRMATION_NAME_PREFIX, ConfigFileGroup, ConfigOffer, collect, local_lines, replace, sealed_offer,
    validation,
};
use crate::files::with_path;
use crate::postgres::server::REPLICATION_ROLE;
use crate::postgres::upkeep::{LazyConnection, LocalCluster, SharedUpkeepState, UpkeepFindings};

/// How long to wait before validating rejected files again, in case a missing library or certificate has been
/// installed.
const RETRY_DELAY: Duration = Duration::from_secs(3);
/// How often the files are read even though they look unchanged. File timestamps are coarse, and a newly
/// included file can be anywhere.
const READ_INTERVAL: Duration = Duration::from_secs(5);

/// Metadata that changes when the configuration does, and is cheaper to read than the files.
#[derive(PartialEq, Eq)]
struct ChangeStamps {
    last_reload: String,
    /// The inode number and the change time (seconds and nanoseconds) of each offered file and folder, of the
    /// configuration folder, and of the folder with the replication slots.
    files: Vec<Option<(u64, i64, i64)>>,
}

/// The content of the offer file.
struct WrittenOffer {
    offer: ConfigOffer,
    /// The start time of the server for which the offer is valid.
    server_start: String,
    version: String,
}

#[derive(Default)]
pub(in crate::postgres) struct ConfigPublisher {
    offer: ConfigOffer,
    written: Option<WrittenOffer>,
    /// Whether a standby has confirmed the written offer.
    is_confirmed: bool,
    /// The settings that last failed validation, and the time of that failure.
    rejected: Option<(ConfigFileGroup, Instant)>,
    settings_error: Option<String>,
    access_error: Option<String>,
    /// A warning that `ALTER SYSTEM` overrides one of this host's own settings.
    override_warning: Option<String>,
    /// When the files were last read without an error, and their stamps just before that.
    last_read: Option<(Instant, ChangeStamps)>,
}

impl ConfigPublisher {
    /// Updates the offer. Returns whether all connected standbys have confirmed the current files.
    pub(in crate::postgres) fn publish(
        &mut self,
        cluster: &LocalCluster,
        local: &mut LazyConnection,
        settings: &ReplicaSettings,
        slots: BTreeSet<String>,
        shared: &SharedUpkeepState,
    ) -> Result<bool, String> {
        let times_query =
            format!("select unnest(array[{}, pg_conf_load_time()::text])", sealed_offer::SERVER_START_SQL);
        let [server_start, last_reload]: [String; 2] = local
            .query_first_column(&times_query, &[])?
            .try_into()
            .map_err(|_| "PostgreSQL returned no row")?;
        let stamps = self.stamps(cluster, last_reload);
        self.last_read
            .take_if(|(read_at, previous)| *previous != stamps || read_at.elapsed() > READ_INTERVAL);

        let mut were_files_stable = true;
        if self.last_read.is_none() {
            // A failure is ignored. At worst, settings after the `include_dir` line override this host's own.
            drop(
                shared.permit_file_changes().and_then(|_permit| local_lines::include_host_file_last(cluster)),
            );
            were_files_stable = self.update_offer(cluster, local, shared)?;
            if were_files_stable && self.settings_error.is_none() && self.access_error.is_none() {
                self.last_read = Some((Instant::now(), stamps));
            }
        }

        self.offer.slots = slots;
        let version = self.write_offer(cluster, settings, server_start, shared)?;

        let query = "select application_name from pg_stat_activity where usename = $1 and starts_with(application_name, $2)";
        let standbys =
            local.query_first_column(query, &[REPLICATION_ROLE, CONFIRMATION_NAME_PREFIX.trim_end()])?;
        let confirmations = standbys
            .iter()
            .filter(|name| name.strip_prefix(CONFIRMATION_NAME_PREFIX) == Some(&version))
            .count();
        if confirmations > 0 && !self.is_confirmed {
            // Record the files in the ledger only now that a standby has them. If this host later follows
            // another primary, files that match the ledger are overwritten without a backup, which would lose
            // a change that no standby had received.
            let _permit = shared.permit_file_changes()?;
            let mut ledger = SyncLedger::read(cluster)?;
            let files = self.offer.groups().flat_map(|group| &group.files);
            ledger.file_digests =
                files.map(|(path, file)| (path.clone(), digest_of(&file.content))).collect();
            ledger.write(cluster)?;
            self.is_confirmed = true;
        }
        Ok(were_files_stable && confirmations == standbys.len())
    }

    /// Writes the offer file unless it is up to date, and returns its version.
    fn write_offer(
        &mut self,
        cluster: &LocalCluster,
        settings: &ReplicaSettings,
        server_start: String,
        shared: &SharedUpkeepState,
    ) -> Result<String, String> {
        let path = cluster.data_folder.join(sealed_offer::OFFER_PATH);
        if let Some(written) = &self.written
            && written.offer == self.offer
            && written.server_start == server_start
            && path.exists()
        {
            return Ok(written.version.clone());
        }

        let file = sealed_offer::seal(&self.offer, &settings.password, &server_start)?;
        let _permit = shared.permit_file_changes()?;
        replace::write(&path, &file, 0o600).map_err(with_path(&path))?;
        let mut ledger = SyncLedger::read(cluster)?;
        ledger.slots.clone_from(&self.offer.slots);
        ledger.write(cluster)?;

        let version = sealed_offer::version(&file);
        self.written =
            Some(WrittenOffer { offer: self.offer.clone(), server_start, version: version.clone() });
        self.is_confirmed = false;
        Ok(version)
    }

    pub(in crate::postgres) fn findings(&self) -> UpkeepFindings {
        let settings = self.settings_error.iter().map(|error| {
            format!("PostgreSQL would not start with its settings, so the standbys keep the previous ones: {error}. Correct this on the primary")
        });
        let access = self.access_error.iter().map(|error| {
            format!("PostgreSQL's authentication rules are not valid, so the standbys keep the previous ones: {error}. Correct this on the primary")
        });
        UpkeepFindings {
            problems: settings.chain(access).collect(),
            notes: self.override_warning.iter().cloned().collect(),
            takeover_obstacle: None,
        }
    }

    /// Adds the names of the lost logical slots to the next offer.
    pub(in crate::postgres) fn set_lost_slots(&mut self, names: &BTreeSet<String>) {
        self.offer.lost_slots.clone_from(names);
    }

    pub(in crate::postgres) fn forget_cached_files(&mut self) {
        self.last_read = None;
    }

    /// Whether a standby has confirmed the offer, and there has been no file change and no reload since the
    /// files were last read.
    pub(in crate::postgres) fn is_offer_current(
        &self,
        cluster: &LocalCluster,
        local: &mut LazyConnection,
    ) -> bool {
        let Ok(last_reload) = local.query_first_column("select pg_conf_load_time()::text", &[]) else {
            return false;
        };
        let is_unchanged = |(checked_at, previous): &(Instant, ChangeStamps)| {
            checked_at.elapsed() <= READ_INTERVAL && *previous == self.stamps(cluster, last_reload.concat())
        };
        self.is_confirmed
            && self.last_read.as_ref().is_some_and(is_unchanged)
            && cluster.data_folder.join(sealed_offer::OFFER_PATH).exists()
    }

    fn stamps(&self, cluster: &LocalCluster, last_reload: String) -> ChangeStamps {
        let paths = self.offer.groups().flat_map(|group| group.files.keys().chain(&group.folders));
        let metadata = paths
            .map(|path| cluster.data_folder.join(path))
            .chain([cluster.config_folder(), cluster.data_folder.join("pg_replslot")])
            .map(std::fs::metadata);
        ChangeStamps {
            last_reload,
            files: metadata
                .map(|file| file.ok().map(|file| (file.ino(), file.ctime(), file.ctime_nsec())))
                .collect(),
        }
    }

    /// Reads the files, and puts the valid ones into the offer. Returns `false` if they changed during the
    /// validation.
    fn update_offer(
        &mut self,
        cluster: &LocalCluster,
        local: &mut LazyConnection,
        shared: &SharedUpkeepState,
    ) -> Result<bool, String> {
        let lines = collect::read_setting_lines(local)?;
        self.override_warning = collect::describe_overridden(cluster, &lines);
        let mut were_files_stable = true;
        let paths = collect::access_paths(local)?;
        match collect::access_files(cluster, &paths) {
            Ok(group) if self.offer.access_rules.as_ref() == Some(&group) => self.access_error = None,
            Ok(group) => {
                self.access_error = validation::find_access_error(local)?;
                were_files_stable =
                    collect::access_files(cluster, &collect::access_paths(local)?).as_ref() == Ok(&group);
                if were_files_stable && self.access_error.is_none() {
                    self.offer.access_rules = Some(group);
                }
            }
            Err(error) => self.access_error = Some(error),
        }

        let group = match collect::settings_files(cluster, &lines, &paths) {
            Ok(group) => group,
            Err(error) => {
                self.settings_error = Some(error);
                return Ok(were_files_stable);
            }
        };
        let is_rejected = |(rejected, checked_at): &(ConfigFileGroup, Instant)| {
            *rejected == group && checked_at.elapsed() < RETRY_DELAY
        };
        if self.offer.settings.as_ref() == Some(&group) {
            self.settings_error = None;
            self.rejected = None;
        } else if !self.rejected.as_ref().is_some_and(is_rejected) {
            let mut validation_result =
                shared.permit_file_changes().and_then(|_permit| validation::check_settings(cluster));
            validation_result = validation_result.and_then(|()| group.preloads.check(cluster));
            if validation_result.is_ok() && !collect::includes_palisade_file(cluster, &lines) {
                validation_result =
                    Err("postgresql.conf is missing the line `include_dir = 'conf.d'`".to_owned());
            }
            if collect::read_setting_lines(local)? != lines
                || collect::settings_files(cluster, &lines, &paths).as_ref() != Ok(&group)
            {
                return Ok(false);
            }
            self.settings_error = validation_result.err();
            match self.settings_error {
                None => self.offer.settings = Some(group),
                Some(_) => self.rejected = Some((group, Instant::now())),
            }
        }
        Ok(were_files_stable)
    }
}
