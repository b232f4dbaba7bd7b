//! `[[backup]]`: what is saved, how often, and how it is proven. `tool` has the programs that save it, `repository` the places, and `guests` the table for all
//! virtual machines.

mod guests;
mod repository;
mod tool;

use std::path::PathBuf;

use palisade_proto::{Duration, WorkloadId};
use serde::Deserialize;
use toml::Spanned;

use crate::config_reader::{ConfigReader, SeenValues, SpannedNumber, SpannedText};
use crate::error::ConfigError;
use crate::part::PartKind;
use crate::probe::Job;
use crate::schedule::{RawTimes, Schedule};
use crate::setting::{Setting, SettingsTable};
use crate::workload::Workload;
pub use guests::AllGuestsBackup;
use repository::RawRepository;
pub use repository::Repository;
pub use tool::{BackupCommand, BackupTool};
use tool::{RawBackupCommand, RawPgBackRest, RawRestic, RawVirtNbdBackup};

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
pub const CLEAN_UP_JOB: &str = "clean-up";

/// The job that checks whether this host could make and restore the backups of its workloads.
pub const BACKUP_READINESS_JOB: &str = "ready-for-backups";

pub(crate) const TABLE: SettingsTable = SettingsTable::new(
    "[[backup]]",
    "A backup, which `palisade-jobs` makes regularly, and checks with a restore test. Each backup needs `workload`, `guests = true` or `cluster = true`, and one of the tools `restic`, `pgbackrest`, `virtnbdbackup` and `command`.",
    &[
        Setting::required("name", "name", "\"shop\"").with_description("the backup's name in messages and commands"),
        Setting::new("workload", "workload", "needed without `guests` or `cluster`", "\"shop\"")
            .with_description("the backup runs on the host that runs this workload, also after the workload has moved"),
        Setting::new("guests", "true or false", "false", "true").with_description(
            "with `true`, `restic` saves each protected virtual machine that has no [[backup]] of its own, also later ones. Each gets a backup with the name of its workload, and a repository of that name below `repository`. `palisade backup guests` writes such a table",
        ),
        Setting::new("except", "list of guests", "all guests are saved", "[\"scratch\"]")
            .with_description("with `guests`: the virtual machines that are not saved, by their names in libvirt or those of their workloads"),
        Setting::new("cluster", "true or false", "false", "true").with_description(
            "with `true`, each host saves its own configuration, keys and audit log with `restic`: `/etc/palisade`, `/var/lib/palisade/journal`, all key files outside of these directories, and the configuration of PostgreSQL, DRBD and virtual machines that workloads use",
        ),
        Setting::new(
            "restic",
            "table",
            "needed without another tool",
            "{ repository = \"sftp:backup@10.0.0.9:/shop\", paths = [\"/srv/shop\"], password = { file = \"/etc/palisade/shop.pass\" } }",
        )
        .with_description(
            "saves files or a virtual machine: `repository` as restic writes it, the `paths` to save (only with `workload`; without them, the workload's part `libvirt` is saved), the `password` that encrypts the repository, and, if a server needs a login, `environment`: a file with lines such as `AWS_SECRET_ACCESS_KEY=...`. With `append_only = true`, the server deletes old backups, and Palisade checks that it does",
        ),
        Setting::new("pgbackrest", "table", "needed without another tool", "{ repository = \"/mnt/backup/shop\" }").with_description(
            "saves the workload's part `postgres`, so that it can be restored to any second: `repository` is a directory that all hosts share, or `s3:/PATH`, `azure:/PATH` or `gcs:/PATH`. Optional: `password` to encrypt it, `environment` (a file with options such as `repo1-s3-key=...`), and `full_every` (default `7d`)",
        ),
        Setting::new("virtnbdbackup", "table", "needed without another tool", "{ repository = \"/mnt/backup/vm\" }").with_description(
            "saves the disks of the workload's part `libvirt` while it runs: `repository` is a directory that all hosts share. Optional: `full_every` (default `7d`)",
        ),
        Setting::new(
            "command",
            "table",
            "needed without another tool",
            "{ repository = \"tape0\", paths = [\"/srv/shop\"], save = [\"/opt/tape\", \"save\"], list = [\"/opt/tape\", \"list\"], restore = [\"/opt/tape\", \"restore\"] }",
        )
        .with_description("saves `paths` with your own programs `save`, `list` and `restore`. Optional: `delete` and `verify`. /usr/share/doc/palisade/manual/reference/backups.md describes them"),
        Setting::new("second", "table", "only one repository", "{ repository = \"/mnt/other/shop\" }").with_description(
            "a second `repository` for the same tool, with its own `password`, `environment` and `append_only`. Without a `password`, that of the first repository counts. A restore tries both in turn",
        ),
        Setting::new("exclude", "list of patterns", "everything is saved", "[\"/srv/shop/cache\", \"*.tmp\"]")
            .with_description("with `restic`: the files and directories that are not saved, as its option `--exclude` takes them"),
        Setting::new("bandwidth", "size", "no limit", "\"10MiB\"")
            .with_description("with `restic`: the most bytes a second that a backup, a restore test or a check transfers. A restore has no limit"),
        Setting::new("processes", "1 to 999", "as the tool chooses", "4")
            .with_description("with `pgbackrest`: the number of parallel processes (`process-max`). With `restic`: the most processor cores that it uses"),
        Setting::new("before", "command", "no program", "[\"/usr/local/bin/shop-dump\"]")
            .with_description("runs before each backup, for example to write a dump or to mount a snapshot. If it fails, nothing is saved"),
        Setting::new("after", "command", "no program", "[\"/usr/local/bin/shop-unmount\"]")
            .with_description("runs after each backup, also if `before` or the backup has failed, or was interrupted"),
        Setting::new("every", "1min to 31days", "24h", "\"1h\"").with_description("how often the backup runs. With `at`, it is a number of days"),
        Setting::new("at", "HH:MM, or a list of them", "by `every`", "\"02:00\"")
            .with_description("the backup runs at this time of day, in the host's time zone. `prove` and `scrub` can have their own `at` and `days`"),
        Setting::new("days", "list of mon, tue, wed, thu, fri, sat and sun", "every day", "[\"mon\", \"thu\"]")
            .with_description("the days on which `at` counts"),
        Setting::new("timeout", "time", "24h", "\"6h\"")
            .with_description("a backup, restore test or check that takes longer than this time is ended, and counts as failed"),
        Setting::new("keep", "table", "all backups are kept", "{ last = 3, hourly = 24, daily = 30, weekly = 12, monthly = 12, yearly = 7 }")
            .with_description("how many backups are kept: the `last` ones, and the last one of so many hours, days, weeks, months and years. All others are deleted"),
        Setting::new("prove", "table", "every 7 days, with up to 20GiB", "{ every = \"7d\", check = [\"/usr/local/bin/shop-check\"], space = \"20GiB\" }")
            .with_description("the restore test: the newest backup is restored so often (`every`, or `\"never\"`) into `folder` (default `/var/lib/palisade-scratch`), where it may take so much `space`. The program `check` then asks the restored copy. Without a `check`, a virtual machine has to show a sign of life within `boot_timeout` (default `5min`)"),
        Setting::new("verify", "true or false", "true", "false")
            .with_description("whether a part of the repository is read each day, so that all of it is read within four weeks"),
        Setting::new("scrub", "table", "the live data is not checked", "{ every = \"7d\" }")
            .with_description("checks the live data so often: a part `postgres` by `pg_amcheck`, a part `drbd` by `drbdadm verify`, other data by your own `program`"),
    ],
);

/// A backup that is made regularly.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Backup {
    /// Its name in messages and commands.
    pub name: String,
    /// The workload whose data is saved. `None`: each host saves its configuration, keys and journal, or this is a [`AllGuestsBackup`].
    pub workload: Option<WorkloadId>,
    /// The program that saves it.
    pub tool: BackupTool,
    /// One or two, in the order in which a restore tries them.
    pub repositories: Vec<Repository>,
    /// Patterns of the files that restic leaves out.
    pub exclude: Vec<String>,
    /// The most bytes a second that restic transfers in a job.
    pub bandwidth_limit: Option<u64>,
    /// How many processes or cores the tool uses.
    pub process_count: Option<u32>,
    /// The program that runs before each backup.
    pub pre_command: Option<Vec<String>>,
    /// The program that runs after each backup, however that has ended.
    pub post_command: Option<Vec<String>>,
    /// When it runs.
    pub schedule: Schedule,
    /// A run that takes longer is ended.
    pub timeout: Duration,
    /// Which backups are kept; `None`: all.
    pub retention: Option<Retention>,
    /// How it is proven by restoring; `None`: never.
    pub restore_test: Option<RestoreTest>,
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
    RestoreTest,
    /// Reads a part of the repository.
    VerifyRepository,
    /// Watches how PostgreSQL archives its log.
    WatchWalArchive,
    /// Checks the live data.
    Scrub,
}

impl BackupTask {
    /// The name of this job of the named backup.
    #[must_use]
    pub fn job_name(self, backup: &str) -> String {
        let verb = match self {
            Self::Save => "backup",
            Self::RestoreTest => "prove",
            Self::VerifyRepository => "verify",
            Self::WatchWalArchive => "archive",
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
            (BackupTask::RestoreTest, self.restore_test.is_some()),
            (BackupTask::VerifyRepository, self.verify),
            (BackupTask::WatchWalArchive, self.archives_wal()),
            (BackupTask::Scrub, self.scrub.is_some()),
        ];
        all.into_iter().filter_map(|(task, is_wanted)| is_wanted.then_some(task))
    }

    /// Whether it comes from the table with `guests = true`.
    #[must_use]
    pub fn is_guest_backup(&self) -> bool {
        self.repositories.iter().any(|repository| repository.folder.is_some())
    }

    /// Whether PostgreSQL sends its log to the repository.
    #[must_use]
    pub fn archives_wal(&self) -> bool {
        matches!(self.tool, BackupTool::PgBackRest { .. })
    }
}

/// The probes for the jobs of these backups. The guests share theirs, so that a lost server raises one alarm, and not one for each guest.
pub(crate) fn job_probes(backups: &[Backup], table: Option<&AllGuestsBackup>) -> Vec<Job> {
    let (guests, others): (Vec<&Backup>, Vec<_>) =
        backups.iter().partition(|backup| backup.is_guest_backup());
    let own = others.iter().flat_map(|backup| backup.tasks().map(|task| task.job_name(&backup.name)));
    let of_host = backups.first().into_iter().flat_map(|_| [BACKUP_READINESS_JOB, CLEAN_UP_JOB]);
    let mut probes: Vec<Job> = own.chain(of_host.map(str::to_owned)).map(Job::named).collect();
    if let Some(AllGuestsBackup { settings, .. }) = table
        && !guests.is_empty()
    {
        probes.extend(settings.tasks().map(|task| Job {
            name: task.job_name(&settings.name),
            guest_jobs: guests.iter().map(|guest| task.job_name(&guest.name)).collect(),
        }));
    }
    probes
}

/// How a backup is proven by restoring it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RestoreTest {
    /// When it runs.
    pub schedule: Schedule,
    /// The program that asks the restored copy.
    pub check_command: Option<Vec<String>>,
    /// Without that program, a restored virtual machine has so long to show a sign of life.
    pub boot_timeout: Duration,
    /// The most bytes that the restored copy may take.
    pub max_bytes: u64,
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
    pub tool: ScrubTool,
}

/// The programs that check live data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ScrubTool {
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
pub struct Retention {
    /// By the name of the setting, which is also restic's.
    pub counts: [(&'static str, u32); 6],
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct RawBackup {
    name: SpannedText,
    workload: Option<SpannedText>,
    #[serde(default)]
    guests: bool,
    except: Option<Spanned<Vec<SpannedText>>>,
    #[serde(default)]
    cluster: bool,
    restic: Option<Spanned<RawRestic>>,
    pgbackrest: Option<Spanned<RawPgBackRest>>,
    virtnbdbackup: Option<Spanned<RawVirtNbdBackup>>,
    command: Option<Spanned<RawBackupCommand>>,
    second: Option<RawRepository>,
    exclude: Option<Spanned<Vec<SpannedText>>>,
    bandwidth: Option<SpannedText>,
    processes: Option<SpannedNumber>,
    before: Option<Spanned<Vec<SpannedText>>>,
    after: Option<Spanned<Vec<SpannedText>>>,
    every: Option<SpannedText>,
    at: Option<Spanned<RawTimes>>,
    days: Option<Spanned<Vec<SpannedText>>>,
    timeout: Option<SpannedText>,
    keep: Option<Spanned<RawKeep>>,
    #[serde(default)]
    prove: RawProve,
    verify: Option<bool>,
    scrub: Option<Spanned<RawScrub>>,
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
struct RawProve {
    every: Option<SpannedText>,
    at: Option<Spanned<RawTimes>>,
    days: Option<Spanned<Vec<SpannedText>>>,
    check: Option<Spanned<Vec<SpannedText>>>,
    boot_timeout: Option<SpannedText>,
    space: Option<SpannedText>,
    folder: Option<SpannedText>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
struct RawScrub {
    every: Option<SpannedText>,
    at: Option<Spanned<RawTimes>>,
    days: Option<Spanned<Vec<SpannedText>>>,
    program: Option<Spanned<Vec<SpannedText>>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
struct RawKeep {
    last: Option<SpannedNumber>,
    hourly: Option<SpannedNumber>,
    daily: Option<SpannedNumber>,
    weekly: Option<SpannedNumber>,
    monthly: Option<SpannedNumber>,
    yearly: Option<SpannedNumber>,
}

impl ConfigReader<'_> {
    /// All backups, and the table from which those of the guests come.
    pub(crate) fn read_backups(
        &self,
        raw: &[Spanned<RawBackup>],
        workloads: &[Workload],
    ) -> Result<(Vec<Backup>, Option<AllGuestsBackup>), ConfigError> {
        if let Some(one) = raw.get(BACKUPS_MAX) {
            let what = format!("the file has more than {BACKUPS_MAX} tables [[backup]]");
            let help = "save all virtual machines with one table that has `guests = true`, and several paths of a workload with one table";
            return Err(self.error(one.span(), what, help));
        }
        let (mut names, mut chains, mut for_guests) =
            (SeenValues::new(), SeenValues::new(), SeenValues::new());
        let (mut backups, mut table) = (Vec::new(), None);
        for raw in raw.iter().map(Spanned::get_ref) {
            let name = self.read_safe_name(&raw.name, "backup")?;
            self.check_unique(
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
                self.check_unique(
                    &mut chains,
                    (backup.workload, tool),
                    raw.name.span(),
                    &format!("`{tool}` for this workload"),
                    help,
                )?;
            }
            if raw.guests {
                self.check_unique(&mut for_guests, (), raw.name.span(), "`guests = true`", help)?;
                table = Some(AllGuestsBackup::new(backup, raw));
            } else {
                backups.push(backup);
            }
        }
        if let Some(table) = &table {
            backups.extend(self.expand_guest_backups(table, workloads, &backups, &names)?);
        }
        Ok((backups, table))
    }

    fn backup(&self, name: String, raw: &RawBackup, workloads: &[Workload]) -> Result<Backup, ConfigError> {
        let workload = match (&raw.workload, raw.guests, raw.cluster) {
            (Some(workload), false, false) => {
                Some(self.resolve_name(workload, "workload", workloads, |one| &one.name)?)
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
        let (tool, first) = self.read_backup_tool(&name, raw, workload)?;
        let repositories = self.read_repositories(&name, &tool, &first, raw.second.as_ref())?;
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
            bandwidth_limit: raw
                .bandwidth
                .as_ref()
                .map(|size| self.read_size(size, 1 << 10..=GIB << 10))
                .transpose()?,
            process_count: raw
                .processes
                .as_ref()
                .map(|count| self.read_number(count, 1..=999, "processes"))
                .transpose()?,
            workload: workload.map(|workload| workload.id),
            repositories,
            exclude: raw
                .exclude
                .as_ref()
                .map_or(Ok(Vec::new()), |list| self.read_exclude_patterns(list, &tool))?,
            pre_command: raw.before.as_ref().map(|words| self.read_command(words)).transpose()?,
            post_command: raw.after.as_ref().map(|words| self.read_command(words)).transpose()?,
            schedule: self.read_schedule(
                self.every(raw.every.as_ref(), DAY)?,
                raw.at.as_ref(),
                raw.days.as_ref(),
                DAY,
            )?,
            // A first backup may take days.
            timeout: self.read_long_duration_or(raw.timeout.as_ref(), DAY)?,
            retention: raw.keep.as_ref().map(|keep| self.keep(keep)).transpose()?,
            restore_test: self.prove(&raw.prove, &tool)?,
            verify: verifies && raw.verify.unwrap_or(true),
            scrub: raw.scrub.as_ref().map(|scrub| self.scrub(scrub, workload)).transpose()?,
            name,
            tool,
        })
    }

    fn prove(&self, raw: &RawProve, tool: &BackupTool) -> Result<Option<RestoreTest>, ConfigError> {
        if raw.every.as_ref().is_some_and(|every| every.get_ref().eq_ignore_ascii_case("never")) {
            return Ok(None);
        }
        let folder =
            raw.folder.as_ref().map_or(Ok(SCRATCH.into()), |folder| self.read_absolute_path(folder))?;
        if let Some(written) = &raw.folder
            && let Some(path) = tool.paths().iter().find(|path| folder.starts_with(path))
        {
            let what = format!(
                "the folder for restore tests is inside of `{}`, which the backup saves",
                path.display()
            );
            return Err(self.error(written.span(), what, "write a folder apart from the live data"));
        }
        Ok(Some(RestoreTest {
            schedule: self.read_schedule(
                self.every(raw.every.as_ref(), WEEK)?,
                raw.at.as_ref(),
                raw.days.as_ref(),
                WEEK,
            )?,
            check_command: raw.check.as_ref().map(|words| self.read_command(words)).transpose()?,
            boot_timeout: raw
                .boot_timeout
                .as_ref()
                .map_or(Ok(BOOT), |time| self.read_duration_within(time, Duration::secs(1)..=DAY, BOOT))?,
            max_bytes: raw
                .space
                .as_ref()
                .map_or(Ok(20 * GIB), |space| self.read_size(space, 1 << 20..=GIB << 20))?,
            folder,
        }))
    }

    fn scrub(&self, raw: &Spanned<RawScrub>, workload: Option<&Workload>) -> Result<Scrub, ConfigError> {
        let of_part = workload.into_iter().flat_map(|workload| &workload.parts).find_map(|part| {
            if let PartKind::Postgres(database) = &part.kind {
                return Some(ScrubTool::Postgres(database.clone()));
            }
            if let PartKind::Drbd(drbd) = &part.kind {
                Some(ScrubTool::Drbd(drbd.resource.clone()))
            } else {
                None
            }
        });
        let own = raw.get_ref().program.as_ref().map(|words| self.read_command(words)).transpose()?;
        let by = own.map(ScrubTool::Program).or(of_part).ok_or_else(|| {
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
            schedule: self.read_schedule(
                self.every(every.as_ref(), WEEK)?,
                at.as_ref(),
                days.as_ref(),
                WEEK,
            )?,
            tool: by,
        })
    }

    fn every(
        &self,
        text: Option<&SpannedText>,
        usual: Duration,
    ) -> Result<Option<Spanned<Duration>>, ConfigError> {
        text.map(|text| Ok(Spanned::new(text.span(), self.read_long_duration_or(Some(text), usual)?)))
            .transpose()
    }

    /// A time of up to a month.
    fn read_long_duration_or(
        &self,
        text: Option<&SpannedText>,
        usual: Duration,
    ) -> Result<Duration, ConfigError> {
        text.map_or(Ok(usual), |text| self.read_duration_within(text, EVERY_MIN..=EVERY_MAX, usual))
    }

    fn keep(&self, raw: &Spanned<RawKeep>) -> Result<Retention, ConfigError> {
        let RawKeep { last, hourly, daily, weekly, monthly, yearly } = raw.get_ref();
        let mut counts =
            [("last", 0), ("hourly", 0), ("daily", 0), ("weekly", 0), ("monthly", 0), ("yearly", 0)];
        for ((name, count), written) in counts.iter_mut().zip([last, hourly, daily, weekly, monthly, yearly])
        {
            if let Some(number) = written {
                *count = self.read_number(number, 0..=10_000, name)?;
            }
        }
        if counts.iter().all(|(_, count)| *count == 0) {
            let help =
                "write at least one number, such as { daily = 30 }, or remove `keep` to keep all backups";
            return Err(self.error(raw.span(), "`keep` would delete every backup", help));
        }
        Ok(Retention { counts })
    }
}
