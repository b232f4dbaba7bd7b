//! Simulates a database administrator with randomly chosen tasks, such as changing settings, loading data,
//! upgrading and restoring snapshots. The cluster must tolerate all of them.

use crate::lab::Lab;
use crate::lab::error::{Context, Result};
use crate::lab::random::Random;
use crate::lab::writers::DatabaseWriters;

const PSQL: &str = "runuser -u postgres -- psql -XAtq -v ON_ERROR_STOP=1";
const CONFIG_DIR: &str = "/etc/postgresql/${PG}/main";
const BIN_DIR: &str = "/usr/lib/postgresql/${PG}/bin";
/// Appended to a command to run it in the background.
pub(super) const BACKGROUND_SUFFIX: &str = ">/dev/null 2>&1 </dev/null &";
/// A load writes about 1 KiB of WAL for each row.
pub(super) const ROWS_PER_MIB: u64 = 1024;
/// The size of a bulk load. This is larger than the replication lag that an idle standby may have, but small
/// enough to keep a round short.
const LOAD_MIB: u64 = 32;

/// Commands that damage files or settings that Palisade manages. They run in PostgreSQL's configuration
/// folder.
const FILE_DAMAGE_COMMANDS: [&str; 10] = [
    "sed -i '/^synchronous_standby_names/d' conf.d/palisade.conf",
    "echo synchronous_commit = off >>conf.d/palisade.conf",
    "rm -f conf.d/palisade.conf",
    "rm -rf palisade*",
    "echo other >palisade.pass",
    "echo '{' >palisade-shared.json",
    "sed -i '/ palisade /d' pg_hba.conf",
    "sed -i '/^# Palisade: end/d' pg_hba.conf",
    "rm -f /var/lib/postgresql/*/main/palisade-*.json",
    "sed -i s/Usable/Partial/ /var/lib/postgresql/*/main/palisade-copy.json",
];

/// Settings with the values that an administrator gives them.
const SETTINGS: [(&str, &[&str]); 6] = [
    ("listen_addresses", &["localhost", "*"]),
    ("synchronous_standby_names", &["", "another"]),
    ("max_connections", &["40", "70", "100", "150"]),
    ("max_locks_per_transaction", &["32", "64", "128"]),
    ("max_standby_streaming_delay", &["-1", "30s"]),
    ("work_mem", &["4MB", "16MB"]),
];

/// A task of the administrator.
#[derive(Clone, Copy, Debug)]
pub(super) enum AdminTask {
    /// Adds a setting to `postgresql.conf`, and reloads.
    EditConfig(&'static str, &'static str),
    AlterSystem(&'static str, &'static str),
    /// Runs one of [`FILE_DAMAGE_COMMANDS`], and reloads.
    DamageManagedFile {
        command: &'static str,
        on_standby: bool,
    },
    /// Takes a snapshot of a host, and restores it later while the workload is stopped.
    RollBack {
        standby: bool,
        reboots_both: bool,
    },
    BulkLoad,
    /// A query on the standby holds up the replay of a `TRUNCATE`.
    RunBlockingReport,
    PauseReplay,
    Restart,
    /// A minor upgrade of both hosts.
    Upgrade,
}

/// Creates the tables that the tasks use.
pub(super) fn prepare(lab: &Lab, primary: &str) -> Result<()> {
    lab.run_shell(
        primary,
        &format!("{PSQL} -c 'create table loaded (n int, t text)' -c 'create table reported ()'"),
    )
}

impl AdminTask {
    pub(super) fn choose(random: &mut Random) -> Result<Self> {
        let (name, values) = *random.choose(&SETTINGS)?;
        let value = *random.choose(values)?;
        let (edit_config, alter_system) = (Self::EditConfig(name, value), Self::AlterSystem(name, value));
        let restart_or_upgrade = *random.choose(&[Self::Restart, Self::Upgrade])?;
        let damage_file = Self::DamageManagedFile {
            command: random.choose(&FILE_DAMAGE_COMMANDS)?,
            on_standby: random.below(2) == 0,
        };
        let rollback = Self::RollBack { standby: random.below(2) == 0, reboots_both: random.below(2) == 0 };
        let weighted_tasks = [
            edit_config,
            edit_config,
            alter_system,
            alter_system,
            alter_system,
            Self::BulkLoad,
            Self::RunBlockingReport,
            Self::PauseReplay,
            restart_or_upgrade,
            damage_file,
            damage_file,
            rollback,
        ];
        random.choose(&weighted_tasks).copied()
    }

    /// Whether the workload may run on the other host afterwards.
    pub(super) fn may_move_workload(self) -> bool {
        matches!(self, Self::Restart | Self::Upgrade | Self::RollBack { .. })
    }

    pub(super) fn run(
        self,
        lab: &mut Lab,
        writers: &DatabaseWriters,
        primary: &str,
        standby: &str,
    ) -> Result<()> {
        let reload = format!("{PSQL} -c 'select pg_reload_conf()'");
        // A standby may be restarting for a changed setting.
        let run_with_retries = |lab: &mut Lab, host: &str, command: &str| {
            lab.wait_until(super::RECOVERY_TIMEOUT, "an answer of PostgreSQL", |lab| {
                lab.run_shell(host, command)
            })
        };
        match self {
            Self::EditConfig(name, value) => lab.run_shell(
                primary,
                &format!("echo \"{name} = '{value}'\" >>{CONFIG_DIR}/postgresql.conf && {reload}"),
            ),
            Self::AlterSystem(name, value) => lab.run_shell(
                primary,
                &format!("{PSQL} -c \"alter system set {name} = '{value}'\" && {reload}"),
            ),
            Self::DamageManagedFile { command, on_standby } => {
                let host = if on_standby { standby } else { primary };
                lab.run_shell(host, &format!("cd {CONFIG_DIR} && {command}"))?;
                run_with_retries(lab, host, &reload)
            }
            Self::RollBack { standby: true, reboots_both } => {
                roll_back(lab, writers, standby, primary, reboots_both)
            }
            Self::RollBack { standby: false, reboots_both } => {
                roll_back(lab, writers, primary, standby, reboots_both)
            }
            Self::BulkLoad => {
                let rows = rows_query(LOAD_MIB * ROWS_PER_MIB);
                lab.run_shell(
                    primary,
                    &format!("{PSQL} -c 'truncate loaded; insert into loaded {rows}' {BACKGROUND_SUFFIX}"),
                )
            }
            Self::RunBlockingReport => start_blocking_report(lab, primary, standby),
            Self::PauseReplay => {
                run_with_retries(lab, standby, &format!("{PSQL} -c 'select pg_wal_replay_pause()'"))
            }
            Self::Restart => restart(lab, primary),
            Self::Upgrade => upgrade(lab, primary),
        }
    }
}

/// Returns a query that generates `count` rows of about 1 KiB.
pub(super) fn rows_query(count: u64) -> String {
    format!("select n, repeat($$x$$, 980) from generate_series(1, {count}) n")
}

fn roll_back(
    lab: &mut Lab,
    writers: &DatabaseWriters,
    host: &str,
    other: &str,
    reboots_both: bool,
) -> Result<()> {
    let snapshot = super::folder().join("snapshot").display().to_string();
    let workload_command = |verb| format!("palisade workload {verb} {} --reason 'a test'", super::WORKLOAD);
    super::repair_all(lab, writers)?;
    lab.run_shell(host, &format!("{snapshot} take"))?;
    super::repair_all(lab, writers)?;
    lab.run_shell(other, &workload_command("stop --yes"))?;
    lab.run_shell(host, &format!("{snapshot} restore"))?;
    lab.machine(host)?.switch_off()?;
    if reboots_both {
        lab.machine(other)?.switch_off()?;
    }
    lab.wait_until(super::RECOVERY_TIMEOUT, "the order to start", |lab| {
        for machine in
            [lab.machine(host)?, lab.machine(other)?].into_iter().filter(|machine| !machine.is_on())
        {
            machine.switch_on()?;
        }
        lab.run_shell(host, &workload_command("start --no-wait"))
    })
}

fn start_blocking_report(lab: &Lab, primary: &str, standby: &str) -> Result<()> {
    let query = "select pg_sleep(600), (select count(*) from reported)";
    lab.run_shell(standby, &format!("PGAPPNAME=report {PSQL} -c '{query}' {BACKGROUND_SUFFIX}"))?;
    let is_running = format!(
        "{PSQL} -c \"select 1 from pg_stat_activity where application_name = 'report' and wait_event is not null\" | grep -q ''"
    );
    lab.wait_until(super::RECOVERY_TIMEOUT, "the report", |lab| lab.run_shell(standby, &is_running))?;
    lab.run_shell(primary, &format!("{PSQL} -c 'truncate reported' {BACKGROUND_SUFFIX}"))
}

/// Terminates the report queries, and resumes WAL replay. Errors are ignored, because a host that is off or
/// whose server is down has nothing to clean up.
pub(super) fn clean_up(lab: &Lab) {
    let end_reports =
        "select pg_terminate_backend(pid) from pg_stat_activity where application_name = 'report'";
    let resume_replay = "select pg_wal_replay_resume() where pg_is_in_recovery()";
    for host in &lab.hardware.hosts {
        drop(lab.run_shell(host, &format!("timeout 5 {PSQL} -c \"{end_reports}\" -c '{resume_replay}'")));
    }
}

/// Restarts both servers, and checks that the primary has applied the configured `max_connections`.
fn restart(lab: &Lab, host: &str) -> Result<()> {
    lab.run_shell(host, &format!("palisade copy restart {} --reason 'a test' --yes", super::WORKLOAD))?;
    let mut primary = None;
    lab.wait_until(super::RECOVERY_TIMEOUT, "a primary", |lab| {
        super::primary_and_standby(lab).map(|(current, _)| primary = Some(current))
    })?;
    let configured_value =
        format!("runuser -u postgres -- {BIN_DIR}/postgres -D {CONFIG_DIR} -C max_connections");
    let is_in_effect = format!("test \"$({PSQL} -c 'show max_connections')\" = \"$({configured_value})\"");
    lab.run_shell(&primary.context("the primary")?, &is_in_effect)
}

/// Replaces the server's executable as dpkg does, restarts, and checks that both servers run the new file.
pub(super) fn upgrade(lab: &Lab, host: &str) -> Result<()> {
    let replace = format!("cd {BIN_DIR} && cp -p postgres postgres.new && mv postgres.new postgres");
    lab.hardware.hosts.iter().try_for_each(|host| lab.run_shell(host, &replace))?;
    restart(lab, host)?;
    let server = "$(head -n 1 /var/lib/postgresql/${PG}/main/postmaster.pid)";
    let is_new = format!("test \"$(readlink /proc/{server}/exe)\" = {BIN_DIR}/postgres");
    lab.hardware.hosts.iter().try_for_each(|host| lab.run_shell(host, &is_new))
}
