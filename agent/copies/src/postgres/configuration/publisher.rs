//! The primary offers its files. While they are broken, it goes on offering the last ones that worked.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt as _;
use std::time::{Duration, Instant};

use palisade_client::replication::ReplicaSettings;

use super::ledger::{Ledger, digest_of};
use super::{CONFIRMS, Group, Offer, collect, own_lines, replace, sealed, trial};
use crate::files::with_path;
use crate::postgres::server::ROLE;
use crate::postgres::upkeep::{Connection, Findings, Instance, Shared};

/// Broken files are tried again so often, because a missing library or certificate may have been installed.
const RETRY_DELAY: Duration = Duration::from_secs(3);
/// Files that look unchanged are read so often all the same, because the time of a file is coarse, and a new one may lie anywhere.
const READ_INTERVAL: Duration = Duration::from_secs(5);

/// The server's last reload, and the number and the last change of each offered file and folder, and of the folder of the slots.
type Stamps = (String, Vec<Option<(u64, i64, i64)>>);

#[derive(Default)]
pub(in crate::postgres) struct Publisher {
    offer: Offer,
    /// The offer in the file, the start of the server for which it is valid, and its version.
    written: Option<(Offer, String, String)>,
    /// Whether a standby has dealt with that offer.
    is_confirmed: bool,
    /// The settings that have failed their trial, and when.
    rejected: Option<(Group, Instant)>,
    settings_fault: Option<String>,
    access_fault: Option<String>,
    overridden: Option<String>,
    /// When the files were last read without a fault, and how they looked just before.
    read: Option<(Instant, Stamps)>,
}

impl Publisher {
    /// Returns whether all standbys that are connected have dealt with the present files.
    pub(in crate::postgres) fn publish(
        &mut self,
        site: &Instance,
        here: &mut Connection,
        settings: &ReplicaSettings,
        slots: BTreeSet<String>,
        shared: &Shared,
    ) -> Result<bool, String> {
        let times = format!("select unnest(array[{}, pg_conf_load_time()::text])", sealed::START);
        let [start, loaded]: [String; 2] =
            here.texts(&times, &[])?.try_into().map_err(|_| "PostgreSQL has returned no row")?;
        let (stamps, mut is_settled) = (self.stamps(site, loaded), true);
        self.read.take_if(|(at, before)| *before != stamps || at.elapsed() > READ_INTERVAL);
        if self.read.is_none() {
            // Without this line, only a setting that comes after `conf.d` wins over the host's own.
            drop(shared.permit().and_then(|_permit| own_lines::read_host_file_last(site)));
            is_settled = self.read(site, here, shared)?;
            let is_sound = is_settled && self.settings_fault.is_none() && self.access_fault.is_none();
            self.read = is_sound.then(|| (Instant::now(), stamps));
        }
        self.offer.slots = slots;
        let path = site.data.join(sealed::PATH);
        let version = match &self.written {
            Some((offer, valid, version)) if *offer == self.offer && *valid == start && path.exists() => {
                version.clone()
            }
            Some(_) | None => {
                let (file, _permit) =
                    (sealed::seal(&self.offer, &settings.password, &start)?, shared.permit()?);
                replace::write(&path, &file, 0o600).map_err(with_path(&path))?;
                let mut ledger = Ledger::read(site)?;
                ledger.slots.clone_from(&self.offer.slots);
                ledger.write(site)?;
                self.written = Some((self.offer.clone(), start, sealed::version(&file)));
                self.is_confirmed = false;
                sealed::version(&file)
            }
        };
        let query = "select application_name from pg_stat_activity where usename = $1 and starts_with(application_name, $2)";
        let standbys = here.texts(query, &[ROLE, CONFIRMS.trim_end()])?;
        let confirmations =
            standbys.iter().filter(|name| name.strip_prefix(CONFIRMS) == Some(&version)).count();
        if confirmations > 0 && !self.is_confirmed {
            // A change that has reached no standby is kept aside when this host follows another one.
            let (_permit, mut ledger) = (shared.permit()?, Ledger::read(site)?);
            let files = self.offer.groups().flat_map(|group| &group.files);
            ledger.files = files.map(|(path, file)| (path.clone(), digest_of(&file.content))).collect();
            ledger.write(site)?;
            self.is_confirmed = true;
        }
        Ok(is_settled && confirmations == standbys.len())
    }

    pub(in crate::postgres) fn findings(&self) -> Findings {
        let settings = self.settings_fault.iter().map(|why| {
            format!("PostgreSQL would not start with its settings, so the standbys keep the previous ones: {why}. Correct this on the primary")
        });
        let access = self.access_fault.iter().map(|why| {
            format!("the rules for logins to PostgreSQL are not valid, so the standbys keep the previous ones: {why}. Correct this on the primary")
        });
        Findings {
            problems: settings.chain(access).collect(),
            notes: self.overridden.iter().cloned().collect(),
            cannot_take_over: None,
        }
    }

    /// Adds the names of the lost logical slots to the next offer.
    pub(in crate::postgres) fn set_lost_slots(&mut self, names: &BTreeSet<String>) {
        self.offer.lost_slots.clone_from(names);
    }

    pub(in crate::postgres) fn forget_reading(&mut self) {
        self.read = None;
    }

    /// Whether a standby has the offer, and neither the files have changed nor the server has reloaded since they were last read.
    pub(in crate::postgres) fn is_current(&self, site: &Instance, here: &mut Connection) -> bool {
        let Ok(loaded) = here.texts("select pg_conf_load_time()::text", &[]) else { return false };
        let is_same = |(at, before): &(Instant, Stamps)| {
            at.elapsed() <= READ_INTERVAL && *before == self.stamps(site, loaded.concat())
        };
        self.is_confirmed && self.read.as_ref().is_some_and(is_same) && site.data.join(sealed::PATH).exists()
    }

    fn stamps(&self, site: &Instance, loaded: String) -> Stamps {
        let paths = self.offer.groups().flat_map(|group| group.files.keys().chain(&group.folders));
        let found = paths
            .map(|path| site.data.join(path))
            .chain([site.cluster.config_folder(), site.data.join("pg_replslot")])
            .map(std::fs::metadata);
        (
            loaded,
            found.map(|file| file.ok().map(|file| (file.ino(), file.ctime(), file.ctime_nsec()))).collect(),
        )
    }

    /// Takes the files that work into the offer. Returns `false` if they have changed while they were tried.
    fn read(&mut self, site: &Instance, here: &mut Connection, shared: &Shared) -> Result<bool, String> {
        let (lines, mut is_settled) = (collect::lines(here)?, true);
        self.overridden = collect::overridden(site, &lines);
        let paths = collect::access_paths(here)?;
        match collect::access(site, &paths) {
            Ok(group) if self.offer.access.as_ref() == Some(&group) => self.access_fault = None,
            Ok(group) => {
                self.access_fault = trial::access(here)?;
                is_settled = collect::access(site, &collect::access_paths(here)?).as_ref() == Ok(&group);
                if is_settled && self.access_fault.is_none() {
                    self.offer.access = Some(group);
                }
            }
            Err(why) => self.access_fault = Some(why),
        }
        let group = match collect::settings(site, &lines, &paths) {
            Ok(group) => group,
            Err(why) => {
                self.settings_fault = Some(why);
                return Ok(is_settled);
            }
        };
        let is_rejected =
            |(rejected, at): &(Group, Instant)| *rejected == group && at.elapsed() < RETRY_DELAY;
        if self.offer.settings.as_ref() == Some(&group) {
            (self.settings_fault, self.rejected) = (None, None);
        } else if !self.rejected.as_ref().is_some_and(is_rejected) {
            let mut tried = shared.permit().and_then(|_permit| trial::settings(site));
            tried = tried.and_then(|()| group.preloads.check(site));
            if tried.is_ok() && !collect::reads_own_file(site, &lines) {
                tried = Err("postgresql.conf lacks the line `include_dir = 'conf.d'`".to_owned());
            }
            if collect::lines(here)? != lines
                || collect::settings(site, &lines, &paths).as_ref() != Ok(&group)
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
