//! Runs `initdb` and `pg_upgrade` for a major upgrade of PostgreSQL.
//!
//! The data is always copied, never hard-linked, so that the old cluster can still be started afterwards. It
//! is converted in a staging folder, which becomes the new data directory only when it is complete.

use std::fs::{self, File};
use std::path::Path;

use palisade_os::destroy::{OwnershipCheck as _, rename_no_replace};
use palisade_os::program::{self, TimeLimit};
use palisade_postgres::files::ServerMarkerFiles;
use palisade_postgres::{ControlState, PgCluster, PostmasterState, RunningServer};
use palisade_proto::HostId;

use super::marks::mark_upgraded;
use super::{MajorUpgrade, UpgradeRecord, become_data_owner, configuration, with_path};

/// From this version on, `initdb` enables data checksums by default.
const FIRST_VERSION_WITH_DEFAULT_CHECKSUMS: u32 = 18;
/// `initdb` creates these files in the data directory, but Debian keeps them in `/etc`.
const INITIAL_FILES: [&str; 3] = ["postgresql.conf", "pg_hba.conf", "pg_ident.conf"];
/// Options for the temporary servers that `pg_upgrade` starts, which have no standbys and no network clients.
const STANDALONE_OPTIONS: &str = "-c synchronous_standby_names= -c ssl=off";
/// `pg_upgrade` writes this file if extensions have newer versions.
const UPDATE_EXTENSIONS_SCRIPT: &str = "update_extensions.sql";
/// With this file, PostgreSQL starts as a standby.
const STANDBY_SIGNAL: &str = "standby.signal";
/// The maximum number of lines that are quoted from the output of `pg_upgrade`, and from its report files.
const LINES_MAX: usize = 12;

/// Creates an empty data directory that is compatible with the old one. The encoding and the locale do not
/// matter here, because `pg_upgrade` carries them over.
pub(super) fn initialise(record: &UpgradeRecord, data: &Path) -> Result<(), String> {
    let UpgradeRecord { upgrade, folders, .. } = record;
    let control = upgrade.old.read_control_data(&upgrade.old.data_dir()?)?;
    let mut initdb = upgrade.new.command("initdb")?;
    initdb.args(["--no-sync", "--locale=C", "--encoding=UTF8", "--auth=peer", "--pgdata"]).arg(data);
    initdb.arg(format!("--wal-segsize={}", control.segment_bytes >> 20));
    if control.has_checksums {
        initdb.arg("--data-checksums");
    } else if upgrade.new.version >= FIRST_VERSION_WITH_DEFAULT_CHECKSUMS {
        initdb.arg("--no-data-checksums");
    }
    if let Some(wal) = &folders.wal {
        initdb.arg("--waldir").arg(wal);
    }
    program::stdout(&mut initdb, TimeLimit::Unlimited)?;
    INITIAL_FILES.iter().try_for_each(|file| remove(record, &data.join(file)))
}

/// Runs `pg_upgrade --check` while the old server is running. Returns a note if the upgrade may lose
/// replication slots.
pub(super) fn run_upgrade_check(record: &UpgradeRecord) -> Result<Option<String>, String> {
    become_data_owner()?;
    pg_upgrade(record, &record.folders.data, &["--check"])?;
    let slots = program::stdout(
        &mut record.upgrade.old.psql_command(
            "select string_agg(slot_name, ', ') from pg_replication_slots where not temporary",
        )?,
        TimeLimit::Unlimited,
    )?;
    let slots = slots.trim();
    if slots.is_empty() {
        return Ok(None);
    }
    Ok(Some(format!("Check afterwards whether these replication slots still exist: {slots}")))
}

/// Converts the old data, and moves the result into place. Returns a remaining task for the operator, if any.
pub(super) fn convert(record: &UpgradeRecord, local_host: HostId) -> Result<Option<String>, String> {
    let UpgradeRecord { upgrade: MajorUpgrade { old, .. }, folders, .. } = record;
    become_data_owner()?;
    let old_data = old.data_dir()?;
    let staging = folders.staging_folder();
    // An earlier attempt that is still running would write into the folder that this one deletes.
    let lock = File::open(old.config_folder()).map_err(with_path(&old.config_folder()))?;
    let has_server = PostmasterState::find(&staging)?.pid().is_some()
        || RunningServer::processes(&staging).next().is_some();
    if lock.try_lock().is_err() || has_server {
        return Err(format!(
            "another pg_upgrade is running in {}. Wait until it has finished",
            staging.display()
        ));
    }

    record.new_cluster()?.remove_data()?;
    initialise(record, &staging)?;
    configuration::copy_config_in_data_folder(record, &staging)?;
    with_data_as_primary(old, &old_data, || pg_upgrade(record, &staging, &[]))?;

    fs::write(staging.join(STANDBY_SIGNAL), "").map_err(with_path(&staging))?;
    remove(record, &staging.join("delete_old_cluster.sh"))?;
    mark_upgraded(&old_data, &staging, local_host)?;
    rename_no_replace(&staging, &folders.data).map_err(with_path(&folders.data))?;
    let parent = folders.data.parent().unwrap_or(&folders.data);
    File::open(parent).and_then(|folder| folder.sync_all()).map_err(with_path(parent))?;

    let script = folders.data.join(UPDATE_EXTENSIONS_SCRIPT);
    if !script.exists() {
        return Ok(None);
    }
    Ok(Some(format!("To update its extensions, run {} with psql", script.display())))
}

/// Collects planner statistics for all databases, because `pg_upgrade` does not carry them over.
pub fn analyze(cluster: &PgCluster) -> Result<(), String> {
    let running = cluster.running_server().ok_or_else(|| format!("PostgreSQL {cluster} is not running"))?;
    let mut vacuumdb = cluster.command("vacuumdb")?;
    vacuumdb.args([
        "--all",
        "--analyze-in-stages",
        "--no-password",
        "--port",
        &running.port.to_string(),
        "--host",
    ]);
    // With `synchronous_strict`, a normal commit would wait until a standby has copied all the data.
    vacuumdb.arg(running.socket_dir).env("PGOPTIONS", "-c synchronous_commit=local -c statement_timeout=0");
    program::stdout(&mut vacuumdb, TimeLimit::Unlimited)?;
    Ok(())
}

/// Runs `work` while the old data looks like that of a cleanly stopped primary, as `pg_upgrade` requires.
/// Afterwards, `standby.signal` is restored, so that starting the server by hand gives a standby.
fn with_data_as_primary(
    old: &PgCluster,
    data: &Path,
    work: impl FnOnce() -> Result<(), String>,
) -> Result<(), String> {
    let state = old.read_control_data(data)?.state;
    let signal = data.join(STANDBY_SIGNAL);
    if state == ControlState::Standby {
        return Err(format!(
            "PostgreSQL {old} has run as a standby since it was stopped. Go back, and start the upgrade again"
        ));
    }

    ServerMarkerFiles.remove(&signal).map_err(with_path(&signal))?;
    let mut recover = old.command("postgres")?;
    recover.args(["--single", "-D"]).arg(old.config_folder()).arg("postgres");
    // If the host lost power during an earlier attempt, single-user mode performs the crash recovery.
    let recovered = if state == ControlState::StoppedPrimary {
        Ok(())
    } else {
        program::stdout(&mut recover, TimeLimit::Unlimited).map(drop).map_err(String::from)
    };
    let work_result = recovered.and_then(|()| work());
    let restore_result = fs::write(&signal, "").map_err(with_path(&signal));
    work_result.and(restore_result)
}

/// Removes a file or a folder of the new cluster.
pub(super) fn remove(record: &UpgradeRecord, path: &Path) -> Result<(), String> {
    record.new_cluster()?.remove_all(path).map_err(with_path(path))
}

fn pg_upgrade(record: &UpgradeRecord, data: &Path, options: &[&str]) -> Result<(), String> {
    let MajorUpgrade { old, new, .. } = &record.upgrade;
    // The temporary server needs the libraries and limits of the new configuration. The server is started
    // with a separate file that includes that configuration. Palisade's agent identifies servers by their
    // configuration file, and would otherwise mistake this one for the server that it manages.
    let quoted =
        |path: &Path| format!("'{}'", path.to_string_lossy().replace('\\', r"\\").replace('\'', "''"));
    let settings = data.join("postgresql.conf");
    let hba_file = data.join("palisade-hba.conf");
    let text = format!(
        "include {}\ndata_directory = {}\nhba_file = {}\nident_file = '/dev/null'\nexternal_pid_file = {}\n",
        quoted(&new.config_file()),
        quoted(data),
        quoted(&hba_file),
        quoted(&data.join("external.pid"))
    );
    fs::write(&settings, text)
        .and_then(|()| fs::write(&hba_file, "local all all peer\n"))
        .map_err(with_path(data))?;

    let mut upgrade = new.command("pg_upgrade")?;
    upgrade.current_dir(data).args(options).arg("--old-bindir").arg(old.program_path(""));
    upgrade.arg("--old-datadir").arg(old.config_folder()).arg("--new-datadir").arg(data);
    upgrade.args([
        "--old-options",
        STANDALONE_OPTIONS,
        "--new-options",
        &format!("{STANDALONE_OPTIONS} -c archive_mode=off"),
    ]);
    if let Some(running) = old.running_server() {
        upgrade.args(["--old-port", &running.port.to_string()]);
    }

    let output = program::output(&mut upgrade, TimeLimit::Unlimited)?;
    if !output.status.success() {
        let text = output.stdout + &output.stderr;
        return Err(format!("pg_upgrade: {}", summarise_failure(&text)));
    }
    [data.join("pg_upgrade_output.d"), settings, hba_file].iter().try_for_each(|file| remove(record, file))
}

/// Summarises the output of a failed `pg_upgrade` in one line: the failed check, the content of the report
/// files that it names, and the rest of the output. The reports are quoted because their folder may be
/// deleted.
fn summarise_failure(output: &str) -> String {
    let collapse_spaces = |line: &str| line.split_whitespace().collect::<Vec<_>>().join(" ");
    let lines: Vec<String> = output.lines().map(collapse_spaces).filter(|line| !line.is_empty()).collect();
    let last_success = lines.iter().rposition(|line| line.ends_with(" ok") || line.starts_with("---"));
    let failure_start = last_success.map_or(0, |index| index + 1);
    let mut failure_lines = lines.into_iter().skip(failure_start).take(LINES_MAX);

    let report_files = output.split(['"', ' ', '\n']).filter(|word| word.contains("/pg_upgrade_output.d/"));
    let report: String = report_files.filter_map(|file| fs::read_to_string(file).ok()).collect();
    let is_error = |line: &str| ["FATAL:", "ERROR:", "error:"].iter().any(|level| line.contains(level));
    let has_errors = report.lines().any(is_error);
    let report_lines = report.lines().filter(|line| !has_errors || is_error(line));

    let mut summary = Vec::new();
    summary.extend(failure_lines.next());
    summary.extend(report_lines.map(collapse_spaces).take(LINES_MAX));
    summary.extend(failure_lines);
    summary.retain(|line| !line.is_empty());
    summary.join(" ")
}
