//! `initdb` and `pg_upgrade`. The data is always copied, never linked, so the previous cluster can start again.

use std::fs::{self, File};
use std::path::Path;

use palisade_os::destroy::{OwnershipCheck as _, rename_no_replace};
use palisade_os::program::{self, TimeLimit};
use palisade_postgres::files::ServerMarkerFiles;
use palisade_postgres::{ControlState, PgCluster, PostmasterState, RunningServer};
use palisade_proto::HostId;

use super::marks::mark_upgraded;
use super::{MajorUpgrade, UpgradeRecord, become_data_owner, configuration, with_path};

/// From this version on, `initdb` switches checksums on by itself.
const CHECKSUMS_BY_DEFAULT: u32 = 18;
/// Debian keeps these files of `initdb` outside of the data.
const INITIAL_FILES: [&str; 3] = ["postgresql.conf", "pg_hba.conf", "pg_ident.conf"];
/// No standby follows the servers that `pg_upgrade` starts, and no client reaches them.
const ALONE: &str = "-c synchronous_standby_names= -c ssl=off";
/// `pg_upgrade` writes this file if extensions have newer versions.
const EXTENSIONS: &str = "update_extensions.sql";
/// With this file, PostgreSQL starts as a standby.
const STANDBY_SIGNAL: &str = "standby.signal";
/// So many lines of an error and of its report are shown.
const LINES_MAX: usize = 12;

/// Makes an empty data directory that fits the previous one. `pg_upgrade` brings the encoding and the locale.
pub(super) fn initialise(record: &UpgradeRecord, data: &Path) -> Result<(), String> {
    let UpgradeRecord { upgrade, folders: places, .. } = record;
    let control = upgrade.old.read_control_data(&upgrade.old.data_dir()?)?;
    let mut initdb = upgrade.new.command("initdb")?;
    initdb.args(["--no-sync", "--locale=C", "--encoding=UTF8", "--auth=peer", "--pgdata"]).arg(data);
    initdb.arg(format!("--wal-segsize={}", control.segment_bytes >> 20));
    initdb.args(control.has_checksums.then_some("--data-checksums"));
    initdb.args(
        (!control.has_checksums && upgrade.new.version >= CHECKSUMS_BY_DEFAULT)
            .then_some("--no-data-checksums"),
    );
    if let Some(wal) = &places.wal {
        initdb.arg("--waldir").arg(wal);
    }
    program::stdout(&mut initdb, TimeLimit::Unlimited)?;
    INITIAL_FILES.iter().try_for_each(|file| remove(record, &data.join(file)))
}

/// Runs `pg_upgrade --check` beside the running server. Returns what the upgrade loses, if anything.
pub(super) fn run_upgrade_check(record: &UpgradeRecord) -> Result<Option<String>, String> {
    become_data_owner()?;
    pg_upgrade(record, &record.folders.data, &["--check"])?;
    let slots = program::stdout(
        &mut record.upgrade.old.psql_command(
            "select string_agg(slot_name, ', ') from pg_replication_slots where not temporary",
        )?,
        TimeLimit::Unlimited,
    )?;
    let slots = Some(slots.trim()).filter(|slots| !slots.is_empty());
    Ok(slots.map(|slots| format!("Check afterwards whether these replication slots still exist: {slots}")))
}

/// Upgrades the data. It takes the place of the empty data only when it is complete. Returns what is left for the operator, if anything.
pub(super) fn convert(record: &UpgradeRecord, me: HostId) -> Result<Option<String>, String> {
    let UpgradeRecord { upgrade: MajorUpgrade { old, .. }, folders: places, .. } = record;
    become_data_owner()?;
    let (before, stage) = (old.data_dir()?, places.staging_folder());
    // An earlier run that is still at work would write into the folder that this one deletes.
    let lock = File::open(old.config_folder()).map_err(with_path(&old.config_folder()))?;
    let has_server =
        PostmasterState::find(&stage)?.pid().is_some() || RunningServer::processes(&stage).next().is_some();
    if lock.try_lock().is_err() || has_server {
        return Err(format!("another pg_upgrade is at work in {}. Wait until it has ended", stage.display()));
    }
    record.new_cluster()?.remove_data()?;
    initialise(record, &stage)?;
    configuration::copy_config_in_data_folder(record, &stage)?;
    as_primary(old, &before, || pg_upgrade(record, &stage, &[]))?;
    fs::write(stage.join(STANDBY_SIGNAL), "").map_err(with_path(&stage))?;
    remove(record, &stage.join("delete_old_cluster.sh"))?;
    mark_upgraded(&before, &stage, me)?;
    rename_no_replace(&stage, &places.data).map_err(with_path(&places.data))?;
    let parent = places.data.parent().unwrap_or(&places.data);
    File::open(parent).and_then(|folder| folder.sync_all()).map_err(with_path(parent))?;
    let script = places.data.join(EXTENSIONS);
    Ok(script.exists().then(|| format!("To update its extensions, run {} with psql", script.display())))
}

/// `pg_upgrade` carries no statistics over.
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
    // With `synchronous_strict`, it would wait for the copy of all data.
    vacuumdb.arg(running.socket_dir).env("PGOPTIONS", "-c synchronous_commit=local -c statement_timeout=0");
    program::stdout(&mut vacuumdb, TimeLimit::Unlimited)?;
    Ok(())
}

/// Does something with the previous data as that of a primary that has stopped cleanly. Afterwards, a start by hand makes a standby again.
fn as_primary(old: &PgCluster, data: &Path, work: impl FnOnce() -> Result<(), String>) -> Result<(), String> {
    let (state, signal) = (old.read_control_data(data)?.state, data.join(STANDBY_SIGNAL));
    if state == ControlState::Standby {
        return Err(format!(
            "PostgreSQL {old} has run as a standby since its stop. Go back, and begin the upgrade again"
        ));
    }
    ServerMarkerFiles.remove(&signal).map_err(with_path(&signal))?;
    let mut recover = old.command("postgres")?;
    recover.args(["--single", "-D"]).arg(old.config_folder()).arg("postgres");
    // The host may have lost its power during an earlier attempt.
    let recovered = if state == ControlState::StoppedPrimary {
        Ok(())
    } else {
        program::stdout(&mut recover, TimeLimit::Unlimited).map(drop).map_err(String::from)
    };
    recovered.and_then(|()| work()).and(fs::write(&signal, "").map_err(with_path(&signal)))
}

/// Removes a file or a folder of the new cluster.
pub(super) fn remove(record: &UpgradeRecord, path: &Path) -> Result<(), String> {
    record.new_cluster()?.remove_all(path).map_err(with_path(path))
}

fn pg_upgrade(record: &UpgradeRecord, data: &Path, options: &[&str]) -> Result<(), String> {
    let MajorUpgrade { old, new, .. } = &record.upgrade;
    // The new server needs the libraries and limits of its configuration. An agent must not take it for the server that it keeps.
    let quoted =
        |path: &Path| format!("'{}'", path.to_string_lossy().replace('\\', r"\\").replace('\'', "''"));
    let (settings, logins) = (data.join("postgresql.conf"), data.join("palisade-hba.conf"));
    let text = format!(
        "include {}\ndata_directory = {}\nhba_file = {}\nident_file = '/dev/null'\nexternal_pid_file = {}\n",
        quoted(&new.config_file()),
        quoted(data),
        quoted(&logins),
        quoted(&data.join("external.pid"))
    );
    fs::write(&settings, text)
        .and_then(|()| fs::write(&logins, "local all all peer\n"))
        .map_err(with_path(data))?;
    let mut upgrade = new.command("pg_upgrade")?;
    upgrade.current_dir(data).args(options).arg("--old-bindir").arg(old.program_path(""));
    upgrade.arg("--old-datadir").arg(old.config_folder()).arg("--new-datadir").arg(data);
    upgrade.args(["--old-options", ALONE, "--new-options", &format!("{ALONE} -c archive_mode=off")]);
    if let Some(running) = old.running_server() {
        upgrade.args(["--old-port", &running.port.to_string()]);
    }
    let ended = program::output(&mut upgrade, TimeLimit::Unlimited)?;
    if !ended.status.success() {
        let said = ended.stdout + &ended.stderr;
        return Err(format!("pg_upgrade: {}", failure(&said)));
    }
    [data.join("pg_upgrade_output.d"), settings, logins].iter().try_for_each(|file| remove(record, file))
}

/// The check that has failed with the objects that it names, or the end of the output. The reports lie in a folder that may be deleted.
fn failure(said: &str) -> String {
    let words = |line: &str| line.split_whitespace().collect::<Vec<_>>().join(" ");
    let lines: Vec<String> = said.lines().map(words).filter(|line| !line.is_empty()).collect();
    let begin = lines
        .iter()
        .rposition(|line| line.ends_with(" ok") || line.starts_with("---"))
        .map_or(0, |at| at + 1);
    let mut lines = lines.into_iter().skip(begin).take(LINES_MAX);
    let named = said.split(['"', ' ', '\n']).filter(|word| word.contains("/pg_upgrade_output.d/"));
    let report: String = named.filter_map(|file| fs::read_to_string(file).ok()).collect();
    let is_error = |line: &&str| ["FATAL:", "ERROR:", "error:"].iter().any(|level| line.contains(level));
    let has_errors = report.lines().any(|line| is_error(&line));
    let report = report.lines().filter(|line| !has_errors || is_error(line)).map(words).take(LINES_MAX);
    let first = lines.next();
    first.into_iter().chain(report).chain(lines).filter(|line| !line.is_empty()).collect::<Vec<_>>().join(" ")
}
