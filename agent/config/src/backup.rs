//! `[[backup]]`: what is saved, how often, and how it is proven. `tool` has the programs that save it, `repository` the places, and `guests` the table for all
//! virtual machines.

mod guests;
mod repository;
mod tool;

use std::path::PathBuf;

use palisade_proto::{Duration, WorkloadId};
use serde::Deserialize;
use toml::Spanned;

use crate::error::ConfigError;
use crate::part::PartKind;
use crate::probe::Job;
use crate::schedule::{RawTimes, Schedule};
use crate::setting::{Setting, Table};
use crate::source::{Number, Occurrences, Source, Text};
use crate::workload::Workload;
pub use guests::GuestBackup;
use repository::RawRepository;
pub use repository::Repository;
pub use tool::{BackupCommand, BackupTool};
use tool::{RawCommand, RawPgBackRest, RawRestic, RawVirtNbdBackup};

/// The most tables (SAFE-12): each has its probes on every host.
pub(crate) const BACKUPS_MAX: usize = 64;
/// A shorter interval would keep a host busy with looking for changed files.
const EVERY_MIN: Duration = Duration::secs(60);
const EVERY_MAX: Duration = Duration::secs(31 * 24 * 3600);
const DAY: Duration = Duration::secs(24 * 3600);
const WEEK: Duration = Duration::secs(7 * 24 * 3600);
/// Windows may install updates while it boots.
const BOOT: Duration = Duration::secs(300);
const GIB: u64 = 1 << 30;
/// Not in Palisade's own folder, which only root may enter: PostgreSQL and QEMU read a restored copy as other users.
const SCRATCH: &str = "/var/lib/palisade-scratch";

/// The job that removes what an interrupted job or restore has left.
pub const CLEAN_UP: &str = "clean-up";

/// The job that checks whether this host could make and restore the backups of its workloads.
pub const READY_FOR_BACKUPS: &str = "ready-for-backups";

pub(crate) const TABLE: Table = Table::new(
    "[[backup]]",
    "A backup, which `palisade-jobs` makes regularly, and checks with a restore test. Each backup needs `workload`, `guests = true` or `cluster = true`, and one of the tools `restic`, `pgbackrest`, `virtnbdbackup` and `command`.",
    &[
        Setting::needed("name", "name", "\"shop\"").means("the backup's name in messages and commands"),
        Setting::new("workload", "workload", "needed without `guests` or `cluster`", "\"shop\"")
            .means("the backup runs on the host that runs this workload, also after the workload has moved"),
        Setting::new("guests", "true or false", "false", "true").means(
            "with `true`, `restic` saves each protected virtual machine that has no [[backup]] of its own, also later ones. Each gets a backup with the name of its workload, and a repository of that name below `repository`. `palisade backup guests` writes such a table",
        ),
        Setting::new("except", "list of guests", "all guests are saved", "[\"scratch\"]")
            .means("with `guests`: the virtual machines that are not saved, by their names in libvirt or those of their workloads"),
        Setting::new("cluster", "true or false", "false", "true").means(
            "with `true`, each host saves its own configuration, keys and audit log with `restic`: `/etc/palisade`, `/var/lib/palisade/journal`, all key files outside of these directories, and the configuration of PostgreSQL, DRBD and virtual machines that workloads use",
        ),
        Setting::new(
            "restic",
            "table",
            "needed without another tool",
            "{ repository = \"sftp:backup@10.0.0.9:/shop\", paths = [\"/srv/shop\"], password = { file = \"/etc/palisade/shop.pass\" } }",
        )
        .means(
            "saves files or a virtual machine: `repository` as restic writes it, the `paths` to save (only with `workload`; without them, the workload's part `libvirt` is saved), the `password` that encrypts the repository, and, if a server needs a login, `environment`: a file with lines such as `AWS_SECRET_ACCESS_KEY=...`. With `append_only = true`, the server deletes old backups, and Palisade checks that it does",
        ),
        Setting::new("pgbackrest", "table", "needed without another tool", "{ repository = \"/mnt/backup/shop\" }").means(
            "saves the workload's part `postgres`, so that it can be restored to any second: `repository` is a directory that all hosts share, or `s3:/PATH`, `azure:/PATH` or `gcs:/PATH`. Optional: `password` to encrypt it, `environment` (a file with options such as `repo1-s3-key=...`), and `full_every` (default `7d`)",
        ),
        Setting::new("virtnbdbackup", "table", "needed without another tool", "{ repository = \"/mnt/backup/vm\" }").means(
            "saves the disks of the workload's part `libvirt` while it runs: `repository` is a directory that all hosts share. Optional: `full_every` (default `7d`)",
        ),
        Setting::new(
            "command",
            "table",
            "needed without another tool",
            "{ repository = \"tape0\", paths = [\"/srv/shop\"], save = [\"/opt/tape\", \"save\"], list = [\"/opt/tape\", \"list\"], restore = [\"/opt/tape\", \"restore\"] }",
        )
        .means("saves `paths` with your own programs `save`, `list` and `restore`. Optional: `delete` and `verify`. /usr/share/doc/palisade/manual/reference/backups.md describes them"),
        Setting::new("second", "table", "only one repository", "{ repository = \"/mnt/other/shop\" }").means(
            "a second `repository` for the same tool, with its own `password`, `environment` and `append_only`. Without a `password`, that of the first repository counts. A restore tries both in turn",
        ),
        Setting::new("exclude", "list of patterns", "everything is saved", "[\"/srv/shop/cache\", \"*.tmp\"]")
            .means("with `restic`: the files and directories that are not saved, as its option `--exclude` takes them"),
        Setting::new("bandwidth", "size", "no limit", "\"10MiB\"")
            .means("with `restic`: the most bytes a second that a backup, a restore test or a check transfers. A restore has no limit"),
        Setting::new("processes", "1 to 999", "as the tool chooses", "4")
            .means("with `pgbackrest`: the number of parallel processes (`process-max`). With `restic`: the most processor cores that it uses"),
        Setting::new("before", "command", "no program", "[\"/usr/local/bin/shop-dump\"]")
            .means("runs before each backup, for example to write a dump or to mount a snapshot. If it fails, nothing is saved"),
        Setting::new("after", "command", "no program", "[\"/usr/local/bin/shop-unmount\"]")
            .means("runs after each backup, also if `before` or the backup has failed, or was interrupted"),
        Setting::new("every", "1min to 31days", "24h", "\"1h\"").means("how often the backup runs. With `at`, it is a number of days"),
        Setting::new("at", "HH:MM, or a list of them", "by `every`", "\"02:00\"")
            .means("the backup runs at this time of day, in the host's time zone. `prove` and `scrub` can have their own `at` and `days`"),
        Setting::new("days", "list of mon, tue, wed, thu, fri, sat and sun", "every day", "[\"mon\", \"thu\"]")
            .means("the days on which `at` counts"),
        Setting::new("timeout", "time", "24h", "\"6h\"")
            .means("a backup, restore test or check that takes longer than this time is ended, and counts as failed"),
        Setting::new("keep", "table", "all backups are kept", "{ last = 3, hourly = 24, daily = 30, weekly = 12, monthly = 12, yearly = 7 }")
            .means("how many backups are kept: the `last` ones, and the last one of so many hours, days, weeks, months and years. All others are deleted"),
        Setting::new("prove", "table", "every 7 days, with up to 20GiB", "{ every = \"7d\", check = [\"/usr/local/bin/shop-check\"], space = \"20GiB\" }")
            .means("the restore test: the newest backup is restored so often (`every`, or `\"never\"`) into `folder` (default `/var/lib/palisade-scratch`), where it may take so much `space`. The program `check` then asks the restored copy. Without a `check`, a virtual machine has to show a sign of life within `boot_timeout` (default `5min`)"),
        Setting::new("verify", "true or false", "true", "false")
            .means("whether a part of the repository is read each day, so that all of it is read within four weeks"),
        Setting::new("scrub", "table", "the live data is not checked", "{ every = \"7d\" }")
            .means("checks the live data so often: a part `postgres` by `pg_amcheck`, a part `drbd` by `drbdadm verify`, other data by your own `program`"),
    ],
);

/// A backup that is made regularly.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Backup {
    /// Its name in messages and commands.
    pub name: String,
    /// The workload whose data is saved. `None`: each host saves its configuration, keys and journal, or this is a [`GuestBackup`].
    pub workload: Option<WorkloadId>,
    /// The program that saves it.
    pub tool: BackupTool,
    /// One or two, in the order in which a restore tries them.
    pub repositories: Vec<Repository>,
    /// Patterns of the files that restic leaves out.
    pub exclude: Vec<String>,
    /// The most bytes a second that restic transfers in a job.
    pub bandwidth: Option<u64>,
    /// How many processes or cores the tool uses.
    pub processes: Option<u32>,
    /// The program that runs before each backup.
    pub before: Option<Vec<String>>,
    /// The program that runs after each backup, however that has ended.
    pub after: Option<Vec<String>>,
    /// When it runs.
    pub schedule: Schedule,
    /// A run that takes longer is ended.
    pub timeout: Duration,
    /// Which backups are kept; `None`: all.
    pub keep: Option<Keep>,
    /// How it is proven by restoring; `None`: never.
    pub prove: Option<Prove>,
    /// Whether the repositories are read regularly.
    pub verify: bool,
    /// How the live data is checked; `None`: never.
    pub scrub: Option<Scrub>,
}

/// The jobs that a backup can have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackupTask {
    /// Makes the backup.
    Save,
    /// Restores it into a scratch folder.
    Prove,
    /// Reads a part of the repository.
    Verify,
    /// Watches how PostgreSQL archives its log.
    Archive,
    /// Checks the live data.
    Scrub,
}

impl BackupTask {
    /// The name of this job of the named backup.
    #[must_use]
    pub fn job(self, backup: &str) -> String {
        let verb = match self {
            Self::Save => "backup",
            Self::Prove => "prove",
            Self::Verify => "verify",
            Self::Archive => "archive",
            Self::Scrub => "scrub",
        };
        format!("{verb}-{backup}")
    }
}

impl Backup {
    /// The jobs that this backup has.
    pub fn tasks(&self) -> impl Iterator<Item = BackupTask> + use<> {
        let all = [
            (BackupTask::Save, true),
            (BackupTask::Prove, self.prove.is_some()),
            (BackupTask::Verify, self.verify),
            (BackupTask::Archive, self.archives()),
            (BackupTask::Scrub, self.scrub.is_some()),
        ];
        all.into_iter().filter_map(|(task, is_wanted)| is_wanted.then_some(task))
    }

    /// Whether it comes from the table with `guests = true`.
    #[must_use]
    pub fn is_of_guests(&self) -> bool {
        self.repositories.iter().any(|repository| repository.folder.is_some())
    }

    /// Whether PostgreSQL sends its log to the repository.
    #[must_use]
    pub fn archives(&self) -> bool {
        matches!(self.tool, BackupTool::PgBackRest { .. })
    }
}

/// The probes for the jobs of these backups. The guests share theirs, so that a lost server raises one alarm, and not one for each guest.
pub(crate) fn probes(backups: &[Backup], table: Option<&GuestBackup>) -> Vec<Job> {
    let (guests, others): (Vec<&Backup>, Vec<_>) = backups.iter().partition(|backup| backup.is_of_guests());
    let own = others.iter().flat_map(|backup| backup.tasks().map(|task| task.job(&backup.name)));
    let of_host = backups.first().into_iter().flat_map(|_| [READY_FOR_BACKUPS, CLEAN_UP]);
    let mut probes: Vec<Job> = own.chain(of_host.map(str::to_owned)).map(Job::named).collect();
    if let Some(GuestBackup { settings, .. }) = table
        && !guests.is_empty()
    {
        probes.extend(settings.tasks().map(|task| Job {
            job: task.job(&settings.name),
            of_guests: guests.iter().map(|guest| task.job(&guest.name)).collect(),
        }));
    }
    probes
}

/// How a backup is proven by restoring it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Prove {
    /// When it runs.
    pub schedule: Schedule,
    /// The program that asks the restored copy.
    pub check: Option<Vec<String>>,
    /// Without that program, a restored virtual machine has so long to show a sign of life.
    pub boot_timeout: Duration,
    /// The most bytes that the restored copy may take.
    pub space: u64,
    /// Where it is restored.
    pub folder: PathBuf,
}

/// How the live data is checked for corruption.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Scrub {
    /// When it runs.
    pub schedule: Schedule,
    /// By which program.
    pub by: ScrubBy,
}

/// The programs that check live data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ScrubBy {
    /// `pg_amcheck`, on each copy of this cluster.
    Postgres(crate::part::Postgres),
    /// `drbdadm verify` of this resource.
    Drbd(String),
    /// The administrator's own program.
    Program(Vec<String>),
}

/// How many backups are kept; zero: none for that reason.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Keep {
    /// By the name of the setting, which is also restic's.
    pub counts: [(&'static str, u32); 6],
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct RawBackup {
    name: Text,
    workload: Option<Text>,
    #[serde(default)]
    guests: bool,
    except: Option<Spanned<Vec<Text>>>,
    #[serde(default)]
    cluster: bool,
    restic: Option<Spanned<RawRestic>>,
    pgbackrest: Option<Spanned<RawPgBackRest>>,
    virtnbdbackup: Option<Spanned<RawVirtNbdBackup>>,
    command: Option<Spanned<RawCommand>>,
    second: Option<RawRepository>,
    exclude: Option<Spanned<Vec<Text>>>,
    bandwidth: Option<Text>,
    processes: Option<Number>,
    before: Option<Spanned<Vec<Text>>>,
    after: Option<Spanned<Vec<Text>>>,
    every: Option<Text>,
    at: Option<Spanned<RawTimes>>,
    days: Option<Spanned<Vec<Text>>>,
    timeout: Option<Text>,
    keep: Option<Spanned<RawKeep>>,
    #[serde(default)]
    prove: RawProve,
    verify: Option<bool>,
    scrub: Option<Spanned<RawScrub>>,
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
struct RawProve {
    every: Option<Text>,
    at: Option<Spanned<RawTimes>>,
    days: Option<Spanned<Vec<Text>>>,
    check: Option<Spanned<Vec<Text>>>,
    boot_timeout: Option<Text>,
    space: Option<Text>,
    folder: Option<Text>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
struct RawScrub {
    every: Option<Text>,
    at: Option<Spanned<RawTimes>>,
    days: Option<Spanned<Vec<Text>>>,
    program: Option<Spanned<Vec<Text>>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
struct RawKeep {
    last: Option<Number>,
    hourly: Option<Number>,
    daily: Option<Number>,
    weekly: Option<Number>,
    monthly: Option<Number>,
    yearly: Option<Number>,
}

impl Source<'_> {
    /// All backups, and the table from which those of the guests come.
    pub(crate) fn backups(
        &self,
        raw: &[Spanned<RawBackup>],
        workloads: &[Workload],
    ) -> Result<(Vec<Backup>, Option<GuestBackup>), ConfigError> {
        if let Some(one) = raw.get(BACKUPS_MAX) {
            let what = format!("the file has more than {BACKUPS_MAX} tables [[backup]]");
            let help = "save all virtual machines with one table that has `guests = true`, and several paths of a workload with one table";
            return Err(self.error(one.span(), what, help));
        }
        let (mut names, mut chains, mut for_guests) =
            (Occurrences::new(), Occurrences::new(), Occurrences::new());
        let (mut backups, mut table) = (Vec::new(), None);
        for raw in raw.iter().map(Spanned::get_ref) {
            let name = self.label(&raw.name, "backup")?;
            self.once(
                &mut names,
                name.clone(),
                raw.name.span(),
                &format!("backup `{name}`"),
                "write another name",
            )?;
            let backup = self.backup(name, raw, workloads)?;
            let help = "remove one of the two backups. To save the data in two places, add `second` to the other one";
            // PostgreSQL has one archive, and a virtual machine one chain of checkpoints.
            if matches!(backup.tool, BackupTool::PgBackRest { .. } | BackupTool::VirtNbdBackup { .. }) {
                let tool = backup.tool.name();
                self.once(
                    &mut chains,
                    (backup.workload, tool),
                    raw.name.span(),
                    &format!("`{tool}` for this workload"),
                    help,
                )?;
            }
            if raw.guests {
                self.once(&mut for_guests, (), raw.name.span(), "`guests = true`", help)?;
                table = Some(GuestBackup::new(backup, raw));
            } else {
                backups.push(backup);
            }
        }
        if let Some(table) = &table {
            backups.extend(self.backups_of_guests(table, workloads, &backups, &names)?);
        }
        Ok((backups, table))
    }

    fn backup(&self, name: String, raw: &RawBackup, workloads: &[Workload]) -> Result<Backup, ConfigError> {
        let workload = match (&raw.workload, raw.guests, raw.cluster) {
            (Some(workload), false, false) => {
                Some(self.reference(workload, "workload", workloads, |one| &one.name)?)
            }
            (None, true, false) | (None, false, true) => None,
            _ => {
                let what = format!(
                    "backup `{name}` needs exactly one of `workload`, `guests = true` and `cluster = true`"
                );
                let help = "write `workload` with the name of a workload to save its data, `guests = true` to save all virtual machines, or `cluster = true` to save the hosts' configuration";
                return Err(self.error(raw.name.span(), what, help));
            }
        };
        if let Some(except) = &raw.except
            && !raw.guests
        {
            let what = format!("backup `{name}` has `except` without `guests = true`");
            return Err(self.error(
                except.span(),
                what,
                "remove `except`. To leave files out, write `exclude`",
            ));
        }
        let (tool, first) = self.backup_tool(&name, raw, workload)?;
        let repositories = self.repositories(&name, &tool, &first, raw.second.as_ref())?;
        let (deletes, verifies) = match &tool {
            BackupTool::Command(command) => (command.delete.is_some(), command.verify.is_some()),
            BackupTool::Restic { .. }
            | BackupTool::ResticGuest { .. }
            | BackupTool::PgBackRest { .. }
            | BackupTool::VirtNbdBackup { .. } => (true, true),
        };
        if let Some(keep) = raw.keep.as_ref().filter(|_| !deletes) {
            let what = format!("backup `{name}` has `keep`, but no program that deletes a backup");
            return Err(self.error(keep.span(), what, "add `delete` to `command`, or remove `keep`"));
        }
        let is_restic = matches!(tool, BackupTool::Restic { .. } | BackupTool::ResticGuest { .. });
        let has_processes = is_restic || matches!(tool, BackupTool::PgBackRest { .. });
        for (setting, unused) in [
            ("bandwidth", raw.bandwidth.as_ref().filter(|_| !is_restic).map(Spanned::span)),
            ("processes", raw.processes.as_ref().filter(|_| !has_processes).map(Spanned::span)),
        ] {
            if let Some(span) = unused {
                let what = format!("a backup with `{}` cannot have `{setting}`", tool.name());
                return Err(self.error(
                    span,
                    what,
                    format!("remove `{setting}`, because this tool has no such option"),
                ));
            }
        }
        Ok(Backup {
            bandwidth: raw.bandwidth.as_ref().map(|size| self.size(size, 1 << 10..=GIB << 10)).transpose()?,
            processes: raw
                .processes
                .as_ref()
                .map(|count| self.number(count, 1..=999, "processes"))
                .transpose()?,
            workload: workload.map(|workload| workload.id),
            repositories,
            exclude: raw.exclude.as_ref().map_or(Ok(Vec::new()), |list| self.exclude(list, &tool))?,
            before: raw.before.as_ref().map(|words| self.words(words)).transpose()?,
            after: raw.after.as_ref().map(|words| self.words(words)).transpose()?,
            schedule: self.job_schedule(
                self.every(raw.every.as_ref(), DAY)?,
                raw.at.as_ref(),
                raw.days.as_ref(),
                DAY,
            )?,
            // A first backup may take days.
            timeout: self.days_or(raw.timeout.as_ref(), DAY)?,
            keep: raw.keep.as_ref().map(|keep| self.keep(keep)).transpose()?,
            prove: self.prove(&raw.prove, &tool)?,
            verify: verifies && raw.verify.unwrap_or(true),
            scrub: raw.scrub.as_ref().map(|scrub| self.scrub(scrub, workload)).transpose()?,
            name,
            tool,
        })
    }

    fn prove(&self, raw: &RawProve, tool: &BackupTool) -> Result<Option<Prove>, ConfigError> {
        if raw.every.as_ref().is_some_and(|every| every.get_ref().eq_ignore_ascii_case("never")) {
            return Ok(None);
        }
        let folder = raw.folder.as_ref().map_or(Ok(SCRATCH.into()), |folder| self.absolute(folder))?;
        if let Some(written) = &raw.folder
            && let Some(path) = tool.paths().iter().find(|path| folder.starts_with(path))
        {
            let what = format!(
                "the folder for restore tests is inside of `{}`, which the backup saves",
                path.display()
            );
            return Err(self.error(written.span(), what, "write a folder apart from the live data"));
        }
        Ok(Some(Prove {
            schedule: self.job_schedule(
                self.every(raw.every.as_ref(), WEEK)?,
                raw.at.as_ref(),
                raw.days.as_ref(),
                WEEK,
            )?,
            check: raw.check.as_ref().map(|words| self.words(words)).transpose()?,
            boot_timeout: raw
                .boot_timeout
                .as_ref()
                .map_or(Ok(BOOT), |time| self.time_within(time, Duration::secs(1)..=DAY, BOOT))?,
            space: raw.space.as_ref().map_or(Ok(20 * GIB), |space| self.size(space, 1 << 20..=GIB << 20))?,
            folder,
        }))
    }

    fn scrub(&self, raw: &Spanned<RawScrub>, workload: Option<&Workload>) -> Result<Scrub, ConfigError> {
        let of_part = workload.into_iter().flat_map(|workload| &workload.parts).find_map(|part| {
            if let PartKind::Postgres(database) = &part.kind {
                return Some(ScrubBy::Postgres(database.clone()));
            }
            if let PartKind::Drbd(drbd) = &part.kind {
                Some(ScrubBy::Drbd(drbd.resource.clone()))
            } else {
                None
            }
        });
        let own = raw.get_ref().program.as_ref().map(|words| self.words(words)).transpose()?;
        let by = own.map(ScrubBy::Program).or(of_part).ok_or_else(|| {
            let what =
                "`scrub` has no `program`, and the backup has no workload with a part `postgres` or `drbd`";
            self.error(
                raw.span(),
                what,
                "add a program that checks the data, such as program = [\"/usr/local/sbin/scrub-tank\"]",
            )
        })?;
        let RawScrub { every, at, days, .. } = raw.get_ref();
        Ok(Scrub {
            schedule: self.job_schedule(
                self.every(every.as_ref(), WEEK)?,
                at.as_ref(),
                days.as_ref(),
                WEEK,
            )?,
            by,
        })
    }

    fn every(&self, text: Option<&Text>, usual: Duration) -> Result<Option<Spanned<Duration>>, ConfigError> {
        text.map(|text| Ok(Spanned::new(text.span(), self.days_or(Some(text), usual)?))).transpose()
    }

    /// A time of up to a month.
    fn days_or(&self, text: Option<&Text>, usual: Duration) -> Result<Duration, ConfigError> {
        text.map_or(Ok(usual), |text| self.time_within(text, EVERY_MIN..=EVERY_MAX, usual))
    }

    fn keep(&self, raw: &Spanned<RawKeep>) -> Result<Keep, ConfigError> {
        let RawKeep { last, hourly, daily, weekly, monthly, yearly } = raw.get_ref();
        let mut counts =
            [("last", 0), ("hourly", 0), ("daily", 0), ("weekly", 0), ("monthly", 0), ("yearly", 0)];
        for ((name, count), written) in counts.iter_mut().zip([last, hourly, daily, weekly, monthly, yearly])
        {
            if let Some(number) = written {
                *count = self.number(number, 0..=10_000, name)?;
            }
        }
        if counts.iter().all(|(_, count)| *count == 0) {
            let help =
                "write at least one number, such as { daily = 30 }, or remove `keep` to keep all backups";
            return Err(self.error(raw.span(), "`keep` would delete every backup", help));
        }
        Ok(Keep { counts })
    }
}
