//! Checks whether PostgreSQL would start with the configuration files that this host has now.
//!
//! PostgreSQL's own program does the check, in a scratch data directory, so a running server is not affected.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, symlink};
use std::path::{Path, PathBuf};

use palisade_os::destroy::{OwnershipCheck as _, PrivateFiles};
use palisade_os::file;
use palisade_os::program::{self, TimeLimit};
use palisade_postgres::command_as_owner;

use crate::files::with_path;
use crate::postgres::libraries::split_setting_list;
use crate::postgres::upkeep::{LazyConnection, LocalCluster};

/// The check normally takes a fraction of a second, but a library or `ssl_passphrase_command` can block it.
const TIMEOUT: &str = "10s";
/// PostgreSQL's error message is truncated to this length, because it becomes part of an alarm.
const MESSAGE_CHARS_MAX: usize = 400;
/// The maximum number of reads of the control file. The server may be rewriting it, so it is read until two
/// reads agree.
const CONTROL_READS_MAX: usize = 5;
/// Prefixes of the entries in a data directory that hold the server's own state.
const SERVER_STATE_PREFIXES: [&str; 4] = ["postmaster.", "pg_", "global", "base"];

/// Fails with the reason if the server would not start.
pub(super) fn check_settings(cluster: &LocalCluster) -> Result<(), String> {
    if cluster.data_folder.join("global/pg_control").exists() {
        let needed_mib = load_configuration(cluster)?;
        if let Some(available_mib) = memory_mib().filter(|available_mib| needed_mib > *available_mib) {
            return Err(format!(
                "PostgreSQL would need {needed_mib} MiB of shared memory, but this host has {available_mib} MiB"
            ));
        }
    }

    let sockets = cluster.pg_cluster.read_setting("unix_socket_directories")?;
    match split_setting_list(&sockets).find(|folder| folder.starts_with('/') && !Path::new(folder).is_dir()) {
        Some(folder) => Err(format!("the folder {folder} of `unix_socket_directories` does not exist")),
        None => Ok(()),
    }
}

/// Fails if the configuration points to a data directory other than that of this replica.
pub(super) fn check_data_directory_unchanged(cluster: &LocalCluster) -> Result<(), String> {
    // An unreadable configuration is not an error here, because `check_settings` reports it.
    let Ok(data) = cluster.pg_cluster.read_setting("data_directory").map(PathBuf::from) else {
        return Ok(());
    };
    if data == cluster.data_folder
        || data.canonicalize().is_ok_and(|data| Some(data) == cluster.data_folder.canonicalize().ok())
    {
        return Ok(());
    }
    Err(format!(
        "`data_directory` would be {}, but this host has its data in {}",
        data.display(),
        cluster.data_folder.display()
    ))
}

/// Returns the first error that the running server finds in the current `pg_hba.conf` and `pg_ident.conf`.
pub(super) fn find_access_error(local: &mut LazyConnection) -> Result<Option<String>, String> {
    // A rule that has both an error and a type is accepted but never matches. An example is `hostssl` without
    // TLS.
    let query = "select format('line %s of %s: %s', line_number, coalesce(to_json(one) ->> 'file_name', current_setting('hba_file')), error) \
                 from pg_hba_file_rules one where error is not null and type is null union all \
                 select format('line %s of %s: %s', line_number, coalesce(to_json(one) ->> 'file_name', current_setting('ident_file')), error) \
                 from pg_ident_file_mappings one where error is not null limit 1";
    Ok(local.query_first_column(query, &[])?.pop())
}

/// Makes PostgreSQL load the configuration, and returns the shared memory that it would need, in MiB.
///
/// To compute that size, PostgreSQL reads and cross-checks its settings, and loads its libraries and
/// certificates. It also locks the data directory, which is why it is given a scratch one.
fn load_configuration(cluster: &LocalCluster) -> Result<u64, String> {
    let name = format!("{}-{}.palisade-trial", cluster.pg_cluster.version, cluster.pg_cluster.name);
    let scratch = Path::new("/var/run/postgresql").join(name);
    drop(PrivateFiles.remove_all(&scratch));
    create_scratch_folder(&cluster.data_folder, &scratch).map_err(with_path(&scratch))?;

    let mut postgres = command_as_owner("timeout")?;
    postgres.args(["--signal=KILL", TIMEOUT]).arg(cluster.pg_cluster.program_path("postgres"));
    postgres.args(["-C", "shared_memory_size", "-c", "log_line_prefix=", "-c", "lc_messages=C"]);
    postgres.args(["-c", "log_destination=stderr", "-c", &format!("data_directory={}", scratch.display())]);
    // `timeout` also kills an `ssl_passphrase_command`, even if this process has exited in the meantime.
    let output = program::output(postgres.arg("-D").arg(cluster.config_folder()), TimeLimit::QUICK_QUERY);
    drop(PrivateFiles.remove_all(&scratch));

    let output = output?;
    if output.status.success() {
        return Ok(output.stdout.trim().parse().unwrap_or_default());
    }

    let errors =
        output.stderr.replace(&scratch.display().to_string(), &cluster.data_folder.display().to_string());
    // Strip the timestamp, process ID and severity, which PostgreSQL prints until it has read its settings.
    let messages: Vec<&str> =
        errors.lines().map(|line| line.split_once(":  ").map_or(line, |(_, message)| message)).collect();
    if messages.is_empty() {
        return Err(format!("PostgreSQL did not load its settings within {TIMEOUT} ({})", output.status));
    }
    Err(messages.join(": ").trim_end_matches('.').chars().take(MESSAGE_CHARS_MAX).collect())
}

/// Creates a data directory with a copy of the control file, and with links to everything that the settings
/// may refer to by a relative path.
fn create_scratch_folder(data: &Path, scratch: &Path) -> io::Result<()> {
    DirBuilder::new().mode(0o700).recursive(true).create(scratch.join("global"))?;

    let mut control = Vec::new();
    for _ in 0..CONTROL_READS_MAX {
        let previous = std::mem::replace(&mut control, fs::read(data.join("global/pg_control"))?);
        if previous == control {
            break;
        }
    }
    fs::write(scratch.join("global/pg_control"), control)?;

    for entry in file::entries(data) {
        let name = entry?.file_name();
        let is_file = data.join(&name).is_file() && !name.to_string_lossy().starts_with("postmaster.");
        if is_file || !SERVER_STATE_PREFIXES.iter().any(|prefix| name.to_string_lossy().starts_with(prefix)) {
            symlink(data.join(&name), scratch.join(&name))?;
        }
    }
    Ok(())
}

/// Returns the size of RAM plus swap, which is the most that Linux allows in a single mapping.
fn memory_mib() -> Option<u64> {
    let info = nix::sys::sysinfo::sysinfo().ok()?;
    Some((info.ram_total() + info.swap_total()) >> 20)
}
