//! Reads the `[[backup]]` tables, which say what is backed up, how often, and how restores are tested.
//!
//! [`tool`] has the settings of each backup program, and [`repository`] those of the places that store
//! backups. [`guests`] expands the table with `guests = true` into one backup per virtual machine.

mod guests;
mod repository;
mod scrub;
mod tool;

use std::path::PathBuf;

use palisade_proto::{Duration, WorkloadId};
use serde::Deserialize;
use toml::Spanned;

use crate::config_reader::{ConfigReader, SeenValues, SpannedNumber, SpannedText};
use crate::error::ConfigError;
use crate::probe::Job;
use crate::schedule::{RawTimes, Schedule};
use crate::setting::{Setting, SettingsTable};
use crate::workload::Workload;
pub use guests::AllGuestsBackup;
use repository::RawRepository;
pub use repository::Repository;
use scrub::RawScrub;
pub use scrub::{Scrub, ScrubTool};
pub use tool::{BackupCommand, BackupTool};
use tool::{RawBackupCommand, RawPgBackRest, RawRestic, RawVirtNbdBackup};

/// SAFE-12: the number of tables is limited, because each one adds probes on every host.
pub(crate) const BACKUPS_MAX: usize = 64;
/// The shortest interval between backups. With less, a host would constantly scan for changed files.
const MIN_INTERVAL: Duration = Duration::secs(60);
const MAX_INTERVAL: Duration = Duration::secs(31 * 24 * 3600);
const DAY: Duration = Duration::secs(24 * 3600);
const WEEK: Duration = Duration::secs(7 * 24 * 3600);
/// How long a restored VM may take to boot by default. Windows may install updates while it boots.
const DEFAULT_BOOT_TIMEOUT: Duration = Duration::secs(300);
const GIB: u64 = 1 << 30;
/// The default directory for restore tests. PostgreSQL and QEMU read the restored data as other users, so it
/// is outside Palisade's own directory, which only root may enter.
const DEFAULT_SCRATCH_DIR: &str = "/var/lib/palisade-scratch";

/// The job that removes the files that an interrupted job or restore has left behind.
pub const CLEAN_UP_JOB: &str = "clean-up";

/// The job that checks whether this host could make and restore the backups of its workloads.
pub const BACKUP_READINESS_JOB: &str = "ready-for-backups";

pub(crate) const TABLE: SettingsTable = SettingsTable::new(
    "[[backup]]",
    "A scheduled backup, which `palisade-jobs` runs and tests. It needs `workload`, `guests = true` or `cluster = true`, and one of `restic`, `pgbackrest`, `virtnbdbackup` and `command`.",
    &[
        Setting::required("name", "name", "\"shop\"").with_description("the backup's name"),
        Setting::new("workload", "workload", "needed without `guests` or `cluster`", "\"shop\"")
            .with_description("the backup runs on this workload's current host"),
        Setting::new("guests", "true or false", "false", "true").with_description(
            "`restic` saves every current and future protected VM without its own [[backup]]. Each gets a backup, and a repository below `repository`, named after its workload. `palisade backup guests` writes this table",
        ),
        Setting::new("except", "list of guests", "all guests are saved", "[\"scratch\"]")
            .with_description("with `guests`: VMs to skip, by libvirt or workload name"),
        Setting::new("cluster", "true or false", "false", "true").with_description(
            "each host saves with `restic`: `/etc/palisade`, its audit log in `/var/lib/palisade/journal`, key files elsewhere, and the workloads' PostgreSQL, DRBD and VM configuration",
        ),
        Setting::new(
            "restic",
            "table",
            "needed without another tool",
            "{ repository = \"sftp:backup@10.0.0.9:/shop\", paths = [\"/srv/shop\"], password = { file = \"/etc/palisade/shop.pass\" } }",
        )
        .with_description(
            "saves `paths` (only with `workload`; default: its `libvirt` VM) to a restic `repository`, encrypted with `password`. `environment` names a file with a server's login, such as `AWS_SECRET_ACCESS_KEY=...`. With `append_only = true`, the server deletes old backups, and Palisade checks that it does",
        ),
        Setting::new("pgbackrest", "table", "needed without another tool", "{ repository = \"/mnt/backup/shop\" }").with_description(
            "saves the `postgres` part for point-in-time recovery. `repository` is a shared directory, `s3:/PATH`, `azure:/PATH` or `gcs:/PATH`. Optional: `password` for encryption, `environment` (a file of options such as `repo1-s3-key=...`), `full_every` (default `7d`)",
        ),
        Setting::new("virtnbdbackup", "table", "needed without another tool", "{ repository = \"/mnt/backup/vm\" }").with_description(
            "saves the running `libvirt` VM's disks to `repository`, a shared directory. Optional: `full_every` (default `7d`)",
        ),
        Setting::new(
            "command",
            "table",
            "needed without another tool",
            "{ repository = \"tape0\", paths = [\"/srv/shop\"], save = [\"/opt/tape\", \"save\"], list = [\"/opt/tape\", \"list\"], restore = [\"/opt/tape\", \"restore\"] }",
        )
        .with_description("saves `paths` with your own `save`, `list` and `restore` programs. Optional: `delete`, `verify`. See /usr/share/doc/palisade/manual/reference/backups.md"),
        Setting::new("second", "table", "only one repository", "{ repository = \"/mnt/other/shop\" }").with_description(
            "a second `repository` for the same tool, with its own `password` (default: the first's), `environment` and `append_only`. Restores try both in turn",
        ),
        Setting::new("exclude", "list of patterns", "everything is saved", "[\"/srv/shop/cache\", \"*.tmp\"]")
            .with_description("with `restic`: patterns for its `--exclude`"),
        Setting::new("bandwidth", "size", "no limit", "\"10MiB\"")
            .with_description("with `restic`: bytes per second for backups, restore tests and checks. Restores are unlimited"),
        Setting::new("processes", "1 to 999", "as the tool chooses", "4")
            .with_description("`process-max` for `pgbackrest`, or the CPU core limit for `restic`"),
        Setting::new("before", "command", "no program", "[\"/usr/local/bin/shop-dump\"]")
            .with_description("runs before each backup, for example to dump data or mount a snapshot. If it fails, nothing is saved"),
        Setting::new("after", "command", "no program", "[\"/usr/local/bin/shop-unmount\"]")
            .with_description("runs after each backup, even if `before` or the backup failed or was interrupted"),
        Setting::new("every", "1min to 31days", "24h", "\"1h\"").with_description("the backup interval. Whole days with `at`"),
        Setting::new("at", "HH:MM, or a list of them", "by `every`", "\"02:00\"")
            .with_description("the start time, in the host's time zone. `prove` and `scrub` can have their own `at` and `days`"),
        Setting::new("days", "list of mon, tue, wed, thu, fri, sat and sun", "every day", "[\"mon\", \"thu\"]")
            .with_description("the days when `at` applies"),
        Setting::new("timeout", "time", "24h", "\"6h\"")
            .with_description("a backup, restore test or check that takes longer is aborted and fails"),
        Setting::new("keep", "table", "all backups are kept", "{ last = 3, hourly = 24, daily = 30, weekly = 12, monthly = 12, yearly = 7 }")
            .with_description("retention: keeps the `last` backups, and the newest of that many hours, days, weeks, months and years. Deletes the rest"),
        Setting::new("prove", "table", "every 7 days, with up to 20GiB", "{ every = \"7d\", check = [\"/usr/local/bin/shop-check\"], space = \"20GiB\" }")
            .with_description("the restore test. At the interval `every` (or `\"never\"`), restores the newest backup into `folder` (default `/var/lib/palisade-scratch`), using at most `space`, and runs `check` on it. Without `check`, a VM must show activity within `boot_timeout` (default `5min`)"),
        Setting::new("verify", "true or false", "true", "false")
            .with_description("read part of the repository daily, covering all of it in four weeks"),
        Setting::new("scrub", "table", "the live data is not checked", "{ every = \"7d\" }")
            .with_description("checks the live data regularly: `postgres` with `pg_amcheck`, `drbd` with `drbdadm verify`, other data with your `program`"),
    ],
);

/// A backup that is made regularly.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Backup {
    /// The backup's name in messages and commands.
    pub name: String,
    /// The workload whose data is saved. `None` if the backup saves each host's configuration, keys and audit
    /// log, or is the template in an [`AllGuestsBackup`].
    pub workload: Option<WorkloadId>,
    /// The program that makes the backup.
    pub tool: BackupTool,
    /// One or two repositories, in the order in which a restore tries them.
    pub repositories: Vec<Repository>,
    /// Patterns for the files that restic excludes.
    pub exclude: Vec<String>,
    /// The limit on restic's transfer rate in a job, in bytes per second.
    pub bandwidth_limit: Option<u64>,
    /// How many processes or cores the tool uses.
    pub process_count: Option<u32>,
    /// The program that runs before each backup.
    pub pre_command: Option<Vec<String>>,
    /// The program that runs after each backup, whether or not the backup has succeeded.
    pub post_command: Option<Vec<String>>,
    /// When the backup runs.
    pub schedule: Schedule,
    /// The time after which a job of this backup is aborted.
    pub timeout: Duration,
    /// Which backups are kept. With `None`, all are.
    pub retention: Option<Retention>,
    /// The regular restore test, unless it is disabled.
    pub restore_test: Option<RestoreTest>,
    /// Whether the integrity of the repositories is checked regularly.
    pub verify: bool,
    /// The regular check of the live data, if one is configured.
    pub scrub: Option<Scrub>,
}

/// The jobs that a backup can have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackupTask {
    /// Makes the backup.
    Save,
    /// Restores the backup into a scratch directory.
    RestoreTest,
    /// Checks the integrity of a part of the repository.
    VerifyRepository,
    /// Watches how PostgreSQL archives its log.
    WatchWalArchive,
    /// Checks the live data.
    Scrub,
}

impl BackupTask {
    /// Returns the name of the job that does this task for the backup named `backup`.
    #[must_use]
    pub fn job_name(self, backup: &str) -> String {
        let prefix = match self {
            Self::Save => "backup",
            Self::RestoreTest => "prove",
            Self::VerifyRepository => "verify",
            Self::WatchWalArchive => "archive",
            Self::Scrub => "scrub",
        };
        format!("{prefix}-{backup}")
    }
}

impl Backup {
    /// Returns the tasks that are enabled for this backup.
    pub fn tasks(&self) -> impl Iterator<Item = BackupTask> + use<> {
        let tasks = [
            (BackupTask::Save, true),
            (BackupTask::RestoreTest, self.restore_test.is_some()),
            (BackupTask::VerifyRepository, self.verify),
            (BackupTask::WatchWalArchive, self.archives_wal()),
            (BackupTask::Scrub, self.scrub.is_some()),
        ];
        tasks.into_iter().filter(|(_, is_enabled)| *is_enabled).map(|(task, _)| task)
    }

    /// Whether this backup was generated from the table with `guests = true`.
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

/// Returns the probes that monitor the jobs of `backups`. The backups of guests share one probe per task, so
/// that an unreachable server raises one alarm instead of one per guest.
pub(crate) fn job_probes(backups: &[Backup], all_guests: Option<&AllGuestsBackup>) -> Vec<Job> {
    let (guest_backups, other_backups): (Vec<&Backup>, Vec<_>) =
        backups.iter().partition(|backup| backup.is_guest_backup());

    let mut probes = Vec::new();
    for backup in other_backups {
        probes.extend(backup.tasks().map(|task| Job::named(task.job_name(&backup.name))));
    }
    if !backups.is_empty() {
        probes.push(Job::named(BACKUP_READINESS_JOB.to_owned()));
        probes.push(Job::named(CLEAN_UP_JOB.to_owned()));
    }
    if let Some(AllGuestsBackup { settings, .. }) = all_guests
        && !guest_backups.is_empty()
    {
        probes.extend(settings.tasks().map(|task| Job {
            name: task.job_name(&settings.name),
            guest_jobs: guest_backups.iter().map(|backup| task.job_name(&backup.name)).collect(),
        }));
    }
    probes
}

/// The settings of a restore test, which checks a backup by restoring it into a scratch directory.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RestoreTest {
    /// When the test runs.
    pub schedule: Schedule,
    /// The program that checks the restored data.
    pub check_command: Option<Vec<String>>,
    /// How long a restored virtual machine may take to show a sign of life, if there is no `check_command`.
    pub boot_timeout: Duration,
    /// The maximum size of the restored copy.
    pub max_bytes: u64,
    /// The directory into which the backup is restored.
    pub folder: PathBuf,
}

/// The retention policy: how many backups each rule keeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Retention {
    /// The name of each rule, as in the file and in restic, with its count. A rule with zero keeps nothing.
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
    keep: Option<Spanned<RawRetention>>,
    #[serde(default)]
    prove: RawRestoreTest,
    verify: Option<bool>,
    scrub: Option<Spanned<RawScrub>>,
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
struct RawRestoreTest {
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
struct RawRetention {
    last: Option<SpannedNumber>,
    hourly: Option<SpannedNumber>,
    daily: Option<SpannedNumber>,
    weekly: Option<SpannedNumber>,
    monthly: Option<SpannedNumber>,
    yearly: Option<SpannedNumber>,
}

impl ConfigReader<'_> {
    /// Returns all backups, including those generated for guests, and the table with `guests = true`.
    pub(crate) fn read_backups(
        &self,
        raw: &[Spanned<RawBackup>],
        workloads: &[Workload],
    ) -> Result<(Vec<Backup>, Option<AllGuestsBackup>), ConfigError> {
        if let Some(excess) = raw.get(BACKUPS_MAX) {
            let message = format!("the file has more than {BACKUPS_MAX} [[backup]] tables");
            let help = "save all virtual machines with one table that has `guests = true`, and several paths of a workload with one table";
            return Err(self.error(excess.span(), message, help));
        }

        let mut seen_names = SeenValues::new();
        let mut seen_exclusive_tools = SeenValues::new();
        let mut seen_guest_tables = SeenValues::new();
        let mut backups = Vec::new();
        let mut all_guests = None;
        for raw in raw.iter().map(Spanned::get_ref) {
            let name = self.read_safe_name(&raw.name, "backup")?;
            let subject = format!("backup `{name}`");
            self.check_unique(
                &mut seen_names,
                name.clone(),
                raw.name.span(),
                &subject,
                "choose another name",
            )?;
            let backup = self.read_backup(name, raw, workloads)?;

            let help = "remove one of the two backups. To save the data in two places, add `second` to the other one";
            // PostgreSQL has only one WAL archive, and a virtual machine only one chain of checkpoints.
            if matches!(backup.tool, BackupTool::PgBackRest { .. } | BackupTool::VirtNbdBackup { .. }) {
                let tool = backup.tool.name();
                let subject = format!("`{tool}` for this workload");
                self.check_unique(
                    &mut seen_exclusive_tools,
                    (backup.workload, tool),
                    raw.name.span(),
                    &subject,
                    help,
                )?;
            }
            if raw.guests {
                self.check_unique(&mut seen_guest_tables, (), raw.name.span(), "`guests = true`", help)?;
                all_guests = Some(AllGuestsBackup::new(backup, raw));
            } else {
                backups.push(backup);
            }
        }

        if let Some(all_guests) = &all_guests {
            backups.extend(self.expand_guest_backups(all_guests, workloads, &backups, &seen_names)?);
        }
        Ok((backups, all_guests))
    }

    fn read_backup(
        &self,
        name: String,
        raw: &RawBackup,
        workloads: &[Workload],
    ) -> Result<Backup, ConfigError> {
        let workload = self.read_backed_up_workload(&name, raw, workloads)?;
        let (tool, first_repository) = self.read_backup_tool(&name, raw, workload)?;
        let repositories = self.read_repositories(&name, &tool, &first_repository, raw.second.as_ref())?;
        self.check_tool_supports_settings(&name, raw, &tool)?;
        let can_verify = !matches!(&tool, BackupTool::Command(command) if command.verify.is_none());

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
            exclude: match &raw.exclude {
                Some(patterns) => self.read_exclude_patterns(patterns, &tool)?,
                None => Vec::new(),
            },
            pre_command: raw.before.as_ref().map(|words| self.read_command(words)).transpose()?,
            post_command: raw.after.as_ref().map(|words| self.read_command(words)).transpose()?,
            schedule: self.read_schedule(
                self.read_job_interval(raw.every.as_ref(), DAY)?,
                raw.at.as_ref(),
                raw.days.as_ref(),
                DAY,
            )?,
            // A first backup may take days.
            timeout: self.read_long_duration_or(raw.timeout.as_ref(), DAY)?,
            retention: raw.keep.as_ref().map(|keep| self.read_retention(keep)).transpose()?,
            restore_test: self.read_restore_test(&raw.prove, &tool)?,
            verify: can_verify && raw.verify.unwrap_or(true),
            scrub: raw.scrub.as_ref().map(|scrub| self.read_scrub(scrub, workload)).transpose()?,
            name,
            tool,
        })
    }

    /// Checks the settings that select what is backed up. Returns `None` for `guests` and `cluster`.
    fn read_backed_up_workload<'w>(
        &self,
        name: &str,
        raw: &RawBackup,
        workloads: &'w [Workload],
    ) -> Result<Option<&'w Workload>, ConfigError> {
        let workload = match (&raw.workload, raw.guests, raw.cluster) {
            (Some(text), false, false) => {
                Some(self.resolve_name(text, "workload", workloads, |workload| &workload.name)?)
            }
            (None, true, false) | (None, false, true) => None,
            _ => {
                let message = format!(
                    "backup `{name}` needs exactly one of `workload`, `guests = true` and `cluster = true`"
                );
                let help = "set `workload` to the name of a workload to save its data, `guests = true` to save all virtual machines, or `cluster = true` to save the hosts' configuration";
                return Err(self.error(raw.name.span(), message, help));
            }
        };
        if let Some(except) = &raw.except
            && !raw.guests
        {
            let message = format!("backup `{name}` has `except` without `guests = true`");
            let help = "remove `except`. To skip files, use `exclude`";
            return Err(self.error(except.span(), message, help));
        }
        Ok(workload)
    }

    fn check_tool_supports_settings(
        &self,
        name: &str,
        raw: &RawBackup,
        tool: &BackupTool,
    ) -> Result<(), ConfigError> {
        let can_delete = match tool {
            BackupTool::Command(command) => command.delete.is_some(),
            BackupTool::Restic { .. }
            | BackupTool::ResticGuest { .. }
            | BackupTool::PgBackRest { .. }
            | BackupTool::VirtNbdBackup { .. } => true,
        };
        if let Some(keep) = &raw.keep
            && !can_delete
        {
            let message = format!("backup `{name}` has `keep`, but no program that deletes a backup");
            return Err(self.error(keep.span(), message, "add `delete` to `command`, or remove `keep`"));
        }

        let is_restic = matches!(tool, BackupTool::Restic { .. } | BackupTool::ResticGuest { .. });
        let supports_processes = is_restic || matches!(tool, BackupTool::PgBackRest { .. });
        for (setting, span, is_supported) in [
            ("bandwidth", raw.bandwidth.as_ref().map(Spanned::span), is_restic),
            ("processes", raw.processes.as_ref().map(Spanned::span), supports_processes),
        ] {
            if let Some(span) = span
                && !is_supported
            {
                let message = format!("a backup with `{}` cannot have `{setting}`", tool.name());
                let help = format!("remove `{setting}`, because this tool has no such option");
                return Err(self.error(span, message, help));
            }
        }
        Ok(())
    }

    fn read_restore_test(
        &self,
        raw: &RawRestoreTest,
        tool: &BackupTool,
    ) -> Result<Option<RestoreTest>, ConfigError> {
        if raw.every.as_ref().is_some_and(|every| every.get_ref().eq_ignore_ascii_case("never")) {
            return Ok(None);
        }
        let folder = match &raw.folder {
            Some(text) => self.read_absolute_path(text)?,
            None => PathBuf::from(DEFAULT_SCRATCH_DIR),
        };
        if let Some(text) = &raw.folder
            && let Some(path) = tool.paths().iter().find(|path| folder.starts_with(path))
        {
            let message = format!(
                "the directory for restore tests is inside `{}`, which the backup saves",
                path.display()
            );
            return Err(self.error(text.span(), message, "choose a directory outside the live data"));
        }
        Ok(Some(RestoreTest {
            schedule: self.read_schedule(
                self.read_job_interval(raw.every.as_ref(), WEEK)?,
                raw.at.as_ref(),
                raw.days.as_ref(),
                WEEK,
            )?,
            check_command: raw.check.as_ref().map(|words| self.read_command(words)).transpose()?,
            boot_timeout: match &raw.boot_timeout {
                Some(text) => {
                    self.read_duration_within(text, Duration::secs(1)..=DAY, DEFAULT_BOOT_TIMEOUT)?
                }
                None => DEFAULT_BOOT_TIMEOUT,
            },
            max_bytes: match &raw.space {
                Some(text) => self.read_size(text, 1 << 20..=GIB << 20)?,
                None => 20 * GIB,
            },
            folder,
        }))
    }

    /// Reads the setting `every`. `typical` only serves as an example in error messages.
    fn read_job_interval(
        &self,
        text: Option<&SpannedText>,
        typical: Duration,
    ) -> Result<Option<Spanned<Duration>>, ConfigError> {
        let Some(text) = text else { return Ok(None) };
        let interval = self.read_long_duration_or(Some(text), typical)?;
        Ok(Some(Spanned::new(text.span(), interval)))
    }

    /// Reads a duration between a minute and a month.
    fn read_long_duration_or(
        &self,
        text: Option<&SpannedText>,
        default: Duration,
    ) -> Result<Duration, ConfigError> {
        text.map_or(Ok(default), |text| self.read_duration_within(text, MIN_INTERVAL..=MAX_INTERVAL, default))
    }

    fn read_retention(&self, raw: &Spanned<RawRetention>) -> Result<Retention, ConfigError> {
        let RawRetention { last, hourly, daily, weekly, monthly, yearly } = raw.get_ref();
        let mut counts =
            [("last", 0), ("hourly", 0), ("daily", 0), ("weekly", 0), ("monthly", 0), ("yearly", 0)];
        for ((name, count), number) in counts.iter_mut().zip([last, hourly, daily, weekly, monthly, yearly]) {
            if let Some(number) = number {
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
