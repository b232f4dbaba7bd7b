//! The primary offers its files. While they are broken, it goes on offering the last ones that worked.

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

/// Broken files are tried again so often, because a missing library or certificate may have been installed.
const RETRY_DELAY: Duration = Duration::from_secs(3);
/// Files that look unchanged are read so often all the same, because the time of a file is coarse, and a new one may lie anywhere.
const READ_INTERVAL: Duration = Duration::from_secs(5);

/// The server's last reload, and the number and the last change of each offered file and folder, and of the folder of the slots.
type Stamps = (String, Vec<Option<(u64, i64, i64)>>);

#[derive(Default)]
pub(in crate::postgres) struct ConfigPublisher {
    offer: ConfigOffer,
    /// The offer in the file, the start of the server for which it is valid, and its version.
    written: Option<(ConfigOffer, String, String)>,
    /// Whether a standby has dealt with that offer.
    is_confirmed: bool,
    /// The settings that have failed their trial, and when.
    rejected: Option<(ConfigFileGroup, Instant)>,
    settings_fault: Option<String>,
    access_fault: Option<String>,
    overridden: Option<String>,
    /// When the files were last read without a fault, and how they looked just before.
    read: Option<(Instant, Stamps)>,
}

impl ConfigPublisher {
    /// Returns whether all standbys that are connected have dealt with the present files.
    pub(in crate::postgres) fn publish(
        &mut self,
        cluster: &LocalCluster,
        here: &mut LazyConnection,
        settings: &ReplicaSettings,
        slots: BTreeSet<String>,
        shared: &SharedUpkeepState,
    ) -> Result<bool, String> {
        let times =
            format!("select unnest(array[{}, pg_conf_load_time()::text])", sealed_offer::SERVER_START_SQL);
        let [start, loaded]: [String; 2] =
            here.query_first_column(&times, &[])?.try_into().map_err(|_| "PostgreSQL has returned no row")?;
        let (stamps, mut is_settled) = (self.stamps(cluster, loaded), true);
        self.read.take_if(|(at, before)| *before != stamps || at.elapsed() > READ_INTERVAL);
        if self.read.is_none() {
            // Without this line, only a setting that comes after `conf.d` wins over the host's own.
            drop(
                shared.permit_file_changes().and_then(|_permit| local_lines::include_host_file_last(cluster)),
            );
            is_settled = self.read(cluster, here, shared)?;
            let is_sound = is_settled && self.settings_fault.is_none() && self.access_fault.is_none();
            self.read = is_sound.then(|| (Instant::now(), stamps));
        }
        self.offer.slots = slots;
        let path = cluster.data_folder.join(sealed_offer::OFFER_PATH);
        let version = match &self.written {
            Some((offer, valid, version)) if *offer == self.offer && *valid == start && path.exists() => {
                version.clone()
            }
            Some(_) | None => {
                let (file, _permit) = (
                    sealed_offer::seal(&self.offer, &settings.password, &start)?,
                    shared.permit_file_changes()?,
                );
                replace::write(&path, &file, 0o600).map_err(with_path(&path))?;
                let mut ledger = SyncLedger::read(cluster)?;
                ledger.slots.clone_from(&self.offer.slots);
                ledger.write(cluster)?;
                self.written = Some((self.offer.clone(), start, sealed_offer::version(&file)));
                self.is_confirmed = false;
                sealed_offer::version(&file)
            }
        };
        let query = "select application_name from pg_stat_activity where usename = $1 and starts_with(application_name, $2)";
        let standbys =
            here.query_first_column(query, &[REPLICATION_ROLE, CONFIRMATION_NAME_PREFIX.trim_end()])?;
        let confirmations = standbys
            .iter()
            .filter(|name| name.strip_prefix(CONFIRMATION_NAME_PREFIX) == Some(&version))
            .count();
        if confirmations > 0 && !self.is_confirmed {
            // A change that has reached no standby is kept aside when this host follows another one.
            let (_permit, mut ledger) = (shared.permit_file_changes()?, SyncLedger::read(cluster)?);
            let files = self.offer.groups().flat_map(|group| &group.files);
            ledger.file_digests =
                files.map(|(path, file)| (path.clone(), digest_of(&file.content))).collect();
            ledger.write(cluster)?;
            self.is_confirmed = true;
        }
        Ok(is_settled && confirmations == standbys.len())
    }

    pub(in crate::postgres) fn findings(&self) -> UpkeepFindings {
        let settings = self.settings_fault.iter().map(|why| {
            format!("PostgreSQL would not start with its settings, so the standbys keep the previous ones: {why}. Correct this on the primary")
        });
        let access = self.access_fault.iter().map(|why| {
            format!("the rules for logins to PostgreSQL are not valid, so the standbys keep the previous ones: {why}. Correct this on the primary")
        });
        UpkeepFindings {
            problems: settings.chain(access).collect(),
            notes: self.overridden.iter().cloned().collect(),
            takeover_obstacle: None,
        }
    }

    /// Adds the names of the lost logical slots to the next offer.
    pub(in crate::postgres) fn set_lost_slots(&mut self, names: &BTreeSet<String>) {
        self.offer.lost_slots.clone_from(names);
    }

    pub(in crate::postgres) fn forget_cached_files(&mut self) {
        self.read = None;
    }

    /// Whether a standby has the offer, and neither the files have changed nor the server has reloaded since they were last read.
    pub(in crate::postgres) fn is_offer_current(
        &self,
        cluster: &LocalCluster,
        here: &mut LazyConnection,
    ) -> bool {
        let Ok(loaded) = here.query_first_column("select pg_conf_load_time()::text", &[]) else {
            return false;
        };
        let is_same = |(at, before): &(Instant, Stamps)| {
            at.elapsed() <= READ_INTERVAL && *before == self.stamps(cluster, loaded.concat())
        };
        self.is_confirmed
            && self.read.as_ref().is_some_and(is_same)
            && cluster.data_folder.join(sealed_offer::OFFER_PATH).exists()
    }

    fn stamps(&self, cluster: &LocalCluster, loaded: String) -> Stamps {
        let paths = self.offer.groups().flat_map(|group| group.files.keys().chain(&group.folders));
        let found = paths
            .map(|path| cluster.data_folder.join(path))
            .chain([cluster.cluster.config_folder(), cluster.data_folder.join("pg_replslot")])
            .map(std::fs::metadata);
        (
            loaded,
            found.map(|file| file.ok().map(|file| (file.ino(), file.ctime(), file.ctime_nsec()))).collect(),
        )
    }

    /// Takes the files that work into the offer. Returns `false` if they have changed while they were tried.
    fn read(
        &mut self,
        cluster: &LocalCluster,
        here: &mut LazyConnection,
        shared: &SharedUpkeepState,
    ) -> Result<bool, String> {
        let (lines, mut is_settled) = (collect::read_setting_lines(here)?, true);
        self.overridden = collect::describe_overridden(cluster, &lines);
        let paths = collect::access_paths(here)?;
        match collect::access_files(cluster, &paths) {
            Ok(group) if self.offer.access_rules.as_ref() == Some(&group) => self.access_fault = None,
            Ok(group) => {
                self.access_fault = validation::find_access_error(here)?;
                is_settled =
                    collect::access_files(cluster, &collect::access_paths(here)?).as_ref() == Ok(&group);
                if is_settled && self.access_fault.is_none() {
                    self.offer.access_rules = Some(group);
                }
            }
            Err(why) => self.access_fault = Some(why),
        }
        let group = match collect::settings_files(cluster, &lines, &paths) {
            Ok(group) => group,
            Err(why) => {
                self.settings_fault = Some(why);
                return Ok(is_settled);
            }
        };
        let is_rejected =
            |(rejected, at): &(ConfigFileGroup, Instant)| *rejected == group && at.elapsed() < RETRY_DELAY;
        if self.offer.settings.as_ref() == Some(&group) {
            (self.settings_fault, self.rejected) = (None, None);
        } else if !self.rejected.as_ref().is_some_and(is_rejected) {
            let mut tried =
                shared.permit_file_changes().and_then(|_permit| validation::check_settings(cluster));
            tried = tried.and_then(|()| group.preloads.check(cluster));
            if tried.is_ok() && !collect::includes_palisade_file(cluster, &lines) {
                tried = Err("postgresql.conf lacks the line `include_dir = 'conf.d'`".to_owned());
            }
            if collect::read_setting_lines(here)? != lines
                || collect::settings_files(cluster, &lines, &paths).as_ref() != Ok(&group)
            {
                return Ok(false);
            }
            self.settings_fault = tried.err();
            match self.settings_fault {
                None => self.offer.settings = Some(group),
                Some(_) => self.rejected = Some((group, Instant::now())),
            }
        }
        Ok(is_settled)
    }
}
