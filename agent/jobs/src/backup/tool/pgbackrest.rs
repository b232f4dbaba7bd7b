//! pgBackRest, as Palisade calls it. Described by its "Command Reference"; seen with versions 2.45 and 2.55. Each command knows only one
//! repository, so no repository waits for the other one.

mod checks;
mod expire;
mod failure;
mod info;
mod log;
mod owner;
mod periods;
mod recover;
mod settings;
mod stored;
mod supply;
mod timelines;
mod upgrade;

use std::fs;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, SystemTime};

use palisade_client::jobs::JobFailureCause;
use palisade_core::config::{BackupTool, Repository};

use super::{Fetch, Fetched, Identity, Saved, Snapshot, Tool, below, needs_full};
use crate::backup::database::scratch::Scratch;
use crate::backup::database::{Database, as_postgres, give};
use crate::backup::keep::Outdated;
use crate::backup::ledger::Ledger;
use crate::backup::marks::Marks;
use crate::backup::{BackupHere, prove, save};
use crate::job::Stopped;
use crate::run::Run;
use crate::with_path;
use info::{CLUSTER, MACHINE};

pub(in crate::backup) struct PgBackRest<'a> {
    backup: &'a BackupHere,
    repository: &'a Repository,
    /// Of the repository: 1 or 2.
    number: u32,
    pub(in crate::backup) database: Database,
    full_every: Duration,
}

impl<'a> PgBackRest<'a> {
    /// One for each repository of a backup with this tool.
    pub(in crate::backup) fn all(backup: &'a BackupHere) -> impl Iterator<Item = Self> {
        (1..).zip(&backup.settings.repositories).filter_map(move |(number, repository)| {
            let BackupTool::PgBackRest { database, full_every } = &backup.settings.tool else { return None };
            let (database, full_every) = (Database::of(database), Duration::from_millis(full_every.0));
            Some(Self { backup, repository, number, database, full_every })
        })
    }

    fn command(&self, words: &[&str]) -> Result<Command, String> {
        let mut command = as_postgres("pgbackrest")?;
        command
            .arg(format!("--config={}", self.write_settings()?.display()))
            .arg(format!("--stanza={}", self.backup.settings.name))
            .args(words);
        Ok(command)
    }

    /// The options by which a backup names its maker.
    fn annotations(&self) -> [String; 2] {
        let maker = &self.backup.maker;
        [(CLUSTER, &maker.cluster), (MACHINE, &maker.machine)]
            .map(|(name, value)| format!("--annotation={name}={value}"))
    }

    fn too_old(&self) -> String {
        let version = self.database.version;
        format!("This pgBackRest is too old for PostgreSQL {version}. Install a newer one on every host")
    }
}

impl Tool for PgBackRest<'_> {
    fn repository(&self) -> &Repository {
        self.repository
    }

    fn sources(&self, _: &Run<'_>) -> Result<Vec<PathBuf>, Stopped> {
        Ok(vec![self.database.data()?])
    }

    fn identity(&self, run: &Run<'_>) -> Result<Identity, Stopped> {
        if self.info_if_there(&[], run)?.is_none() {
            return Ok(Identity::Missing);
        }
        Ok(self.owner(run)?.map_or(Identity::Unnamed, |owner| Identity::Id(owner.id)))
    }

    fn check_host(&self, run: &Run<'_>) -> Result<(), Stopped> {
        self.check_programs(run)?;
        self.check_permissions(run)?;
        self.info(run)?;
        self.owner(run)?.map_or(Ok(()), |owner| Ok(self.may_write(&owner)?))
    }

    fn create(&self, run: &Run<'_>) -> Result<(), Stopped> {
        if let Some(directory) = self.repository.local_directory().filter(|one| !one.exists()) {
            fs::create_dir(directory).map_err(with_path(directory))?;
            give(directory)?;
        }
        self.ask(&mut self.command(&["stanza-create"])?, run)?;
        self.claim(run)
    }

    fn snapshots(&self, run: &Run<'_>) -> Result<Vec<Snapshot>, Stopped> {
        let data = self.database.data()?;
        Ok(self.info(run)?.backup.iter().filter_map(|one| one.snapshot(&data, self.repository)).collect())
    }

    fn leading_to(
        &self,
        at: Option<SystemTime>,
        mut snapshots: Vec<Snapshot>,
        run: &Run<'_>,
    ) -> Result<Vec<Snapshot>, Stopped> {
        if let Some(labels) = self.labels_leading_to(at, &snapshots, run)? {
            snapshots.retain(|one| labels.contains(&one.id));
        }
        Ok(snapshots)
    }

    fn save(&self, earlier: &[Snapshot], run: &Run<'_>) -> Result<Saved, Stopped> {
        self.archives(run)?;
        self.claim(run)?;
        // The backup does not need the earlier log, and it ends a gap.
        if let Err(elsewhere @ Stopped::NotHere(_)) = self.fill_gaps(run) {
            return Err(elsewhere);
        }
        let (before, live) = (self.info(run)?, self.live(run)?);
        // pgBackRest builds on the last backup of the stanza, also if another cluster has made it, or if a restore has given up its data.
        let builds_on_last = before.backup.last().is_some_and(|last| {
            earlier.iter().any(|own| own.id == last.label && own.complete)
                && last.maker().is_some()
                && last.end().is_some_and(|end| live.history.passes(end))
        });
        let damaged_ms = Ledger::read(self.backup).damage(self.backup, self).map(|damage| damage.found_ms);
        let is_sound =
            |full: &Snapshot| full.chain.as_ref() == Some(&full.id) && Some(full.time_ms()) > damaged_ms;
        let is_full =
            !builds_on_last || !earlier.iter().any(is_sound) || needs_full(earlier, self.full_every);
        let total = self
            .database
            .ask("select sum(pg_database_size(oid)) from pg_database", run)?
            .parse()
            .unwrap_or(0);
        run.step("waiting for a checkpoint");
        // Until the first checkpoint after a promotion, `pg_control` has the previous timeline, and pgBackRest refuses a backup.
        self.database.checkpoint(run)?;
        let kind = if is_full { "--type=full" } else { "--type=incr" };
        // By default, PostgreSQL spreads the checkpoint over 4.5 minutes.
        let mut command = self.command(&["backup", kind, "--start-fast", "--log-level-console=detail"])?;
        let ended = run.program(command.args(self.annotations()), &mut |line| {
            done_permille(line)
                .into_iter()
                .for_each(|done| run.count(save::SAVING, total * done / 1000, total));
        })?;
        self.succeeded(&ended)?;
        let mut after = self.info(run)?.backup.into_iter();
        let made = after
            .rfind(|one| {
                before.named(&one.label).is_none() && one.maker().as_ref() == Some(&self.backup.maker)
            })
            .ok_or_else(|| "pgBackRest does not list the backup that it has made".to_owned())?;
        if made.error == Some(true) {
            let why = format!(
                "the live data is corrupt: backup {} has pages with a wrong checksum. Run `pg_amcheck --all`, and restore an earlier backup if the other replica is corrupt too",
                made.label
            );
            return Err(Stopped::failed(JobFailureCause::Corrupt, why));
        }
        Ok(Saved {
            id: made.label,
            bytes: made.info.size,
            new_bytes: Some(made.info.delta),
            ..Saved::default()
        })
    }

    fn adopt(&self, snapshots: &[Snapshot], run: &Run<'_>) -> Result<(), Stopped> {
        self.take_stanza(snapshots, run)?;
        for snapshot in snapshots {
            let mut annotate = self.command(&["annotate", &format!("--set={}", snapshot.id)])?;
            self.ask(annotate.args(self.annotations()), run)?;
        }
        let after = self.info(run)?;
        let maker = |one: &Snapshot| after.named(&one.id)?.maker();
        match snapshots.iter().find(|one| maker(one).as_ref() != Some(&self.backup.maker)) {
            Some(one) => Err(format!(
                "pgBackRest has not noted the cluster in backup {}. Run the command again",
                one.id
            )
            .into()),
            None => Ok(()),
        }
    }

    fn end_of_log(&self, run: &Run<'_>) -> Option<String> {
        let info = self.info(run).ok()?;
        info.archive.iter().find(|archive| archive.database.id == info.present())?.max.clone()
    }

    fn mark(&self, snapshots: &[Snapshot], marks: Marks, run: &Run<'_>) -> Result<(), Stopped> {
        let annotations = marks.by_name().map(|(name, has_it)| format!("--annotation={name}={has_it}"));
        snapshots.iter().try_for_each(|snapshot| {
            let mut annotate = self.command(&["annotate", &format!("--set={}", snapshot.id)])?;
            self.ask(annotate.args(&annotations), run).map(drop)
        })
    }

    fn needed_for_log(&self, run: &Run<'_>) -> Result<Vec<String>, Stopped> {
        Ok(self.promised(&self.info(run)?, run)?.into_iter().map(|one| one.label.clone()).collect())
    }

    fn periods_with_log(&self, run: &Run<'_>) -> Result<Vec<RangeInclusive<u64>>, Stopped> {
        self.periods(run)
    }

    fn delete(&self, outdated: &Outdated, run: &Run<'_>) -> Result<(), Stopped> {
        self.expire(outdated, run)
    }

    fn fetch(&self, fetch: &Fetch<'_>, run: &Run<'_>) -> Result<Fetched, Stopped> {
        self.recover(fetch, run)
    }

    fn try_out(
        &self,
        _: &Snapshot,
        scratch: &Path,
        check: &prove::Check<'_>,
        run: &Run<'_>,
    ) -> Result<(), Stopped> {
        let data = below(scratch, &self.database.data()?);
        let copy = Scratch::new(&self.database, scratch, &data)?;
        let server = copy.start(run)?;
        server.ask("select count(*) from pg_class", run)?;
        check.ask(&copy.with_socket(scratch), &Scratch::variables(), run)
    }

    fn verify(&self, part: Option<u64>, run: &Run<'_>) -> Result<bool, Stopped> {
        // pgBackRest reads all or nothing, so it does that every two weeks.
        if part.is_some_and(|part| part % 14 != 0) {
            return Ok(false);
        }
        self.check_files(run).and_then(|()| self.check_log(run)).map(|()| true)
    }
}

/// `P01 DETAIL: backup file /var/lib/postgresql/15/main/base/1/1249 (456KB, 12.34%) checksum 4e1f…`
fn done_permille(line: &str) -> Option<u64> {
    let percent = line.rsplit_once("%)")?.0.rsplit(' ').next()?;
    let (whole, fraction) = percent.split_once('.').unwrap_or((percent, "0"));
    Some(
        (whole.parse::<u64>().ok()?.min(100) * 10 + u64::from(fraction.chars().next()?.to_digit(10)?))
            .min(1000),
    )
}
