//! Whether PostgreSQL would start with the files that this host has now. PostgreSQL itself answers, and no running server notices it.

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

/// A trial takes some hundredths of a second, unless a library or `ssl_passphrase_command` waits for something.
const TIMEOUT: &str = "10s";
/// PostgreSQL's words are cut off after so many characters, because they go into an alarm.
const WORDS_MAX: usize = 400;
/// How often the control file is read to get it whole while the server rewrites it.
const CONTROL_READS: usize = 5;
/// Entries of a data directory that belong to its own server.
const OF_SERVER: [&str; 4] = ["postmaster.", "pg_", "global", "base"];

/// An error says why the server would not start.
pub(super) fn check_settings(cluster: &LocalCluster) -> Result<(), String> {
    if cluster.data_folder.join("global/pg_control").exists() {
        let needed_mib = load(cluster)?;
        if let Some(has_mib) = memory_mib().filter(|has_mib| needed_mib > *has_mib) {
            return Err(format!(
                "PostgreSQL would need {needed_mib} MiB of shared memory, and this host has {has_mib} MiB"
            ));
        }
    }
    let sockets = cluster.cluster.read_setting("unix_socket_directories")?;
    match split_setting_list(&sockets).find(|folder| folder.starts_with('/') && !Path::new(folder).is_dir()) {
        Some(folder) => Err(format!("the folder {folder} of `unix_socket_directories` does not exist")),
        None => Ok(()),
    }
}

/// An error if the files lead to other data than this copy's.
pub(super) fn check_same_data(cluster: &LocalCluster) -> Result<(), String> {
    // `settings` tells of files that cannot be read.
    let Ok(data) = cluster.cluster.read_setting("data_directory").map(PathBuf::from) else { return Ok(()) };
    if data == cluster.data_folder
        || data.canonicalize().is_ok_and(|data| Some(data) == cluster.data_folder.canonicalize().ok())
    {
        return Ok(());
    }
    Err(format!(
        "`data_directory` would be {}, and this host has its data in {}",
        data.display(),
        cluster.data_folder.display()
    ))
}

/// The first fault that the running server finds in `pg_hba.conf` and `pg_ident.conf` as they are now.
pub(super) fn find_access_error(here: &mut LazyConnection) -> Result<Option<String>, String> {
    // A rule with an error and a type is valid, but never matches, such as `hostssl` without TLS.
    let query = "select format('line %s of %s: %s', line_number, coalesce(to_json(one) ->> 'file_name', current_setting('hba_file')), error) \
                 from pg_hba_file_rules one where error is not null and type is null union all \
                 select format('line %s of %s: %s', line_number, coalesce(to_json(one) ->> 'file_name', current_setting('ident_file')), error) \
                 from pg_ident_file_mappings one where error is not null limit 1";
    Ok(here.query_first_column(query, &[])?.pop())
}

/// To compute its shared memory, PostgreSQL reads its settings, checks them against each other, and loads its libraries and certificates. It
/// locks the data directory for that, so it gets an empty one. Returns the memory in MiB.
fn load(cluster: &LocalCluster) -> Result<u64, String> {
    let name = format!("{}-{}.palisade-trial", cluster.cluster.version, cluster.cluster.name);
    let scratch = Path::new("/var/run/postgresql").join(name);
    drop(PrivateFiles.remove_all(&scratch));
    lay_out(&cluster.data_folder, &scratch).map_err(with_path(&scratch))?;
    let mut postgres = command_as_owner("timeout")?;
    postgres.args(["--signal=KILL", TIMEOUT]).arg(cluster.cluster.program_path("postgres"));
    postgres.args(["-C", "shared_memory_size", "-c", "log_line_prefix=", "-c", "lc_messages=C"]);
    postgres.args(["-c", "log_destination=stderr", "-c", &format!("data_directory={}", scratch.display())]);
    // `timeout` also ends an `ssl_passphrase_command`, and does so even if the keeper has ended.
    let ended =
        program::output(postgres.arg("-D").arg(cluster.cluster.config_folder()), TimeLimit::QUICK_QUERY);
    drop(PrivateFiles.remove_all(&scratch));
    let ended = ended?;
    if ended.status.success() {
        return Ok(ended.stdout.trim().parse().unwrap_or_default());
    }
    let errors =
        ended.stderr.replace(&scratch.display().to_string(), &cluster.data_folder.display().to_string());
    // The lines begin with a time and a process until PostgreSQL has read its settings.
    let words: Vec<&str> =
        errors.lines().map(|line| line.split_once(":  ").map_or(line, |(_, words)| words)).collect();
    if words.is_empty() {
        return Err(format!("PostgreSQL has not loaded its settings within {TIMEOUT} ({})", ended.status));
    }
    Err(words.join(": ").trim_end_matches('.').chars().take(WORDS_MAX).collect())
}

/// A data directory with the control file, and with links to what the settings may name by a relative path.
fn lay_out(data: &Path, scratch: &Path) -> io::Result<()> {
    DirBuilder::new().mode(0o700).recursive(true).create(scratch.join("global"))?;
    let mut control = Vec::new();
    for _ in 0..CONTROL_READS {
        let before = std::mem::replace(&mut control, fs::read(data.join("global/pg_control"))?);
        if before == control {
            break;
        }
    }
    fs::write(scratch.join("global/pg_control"), control)?;
    for entry in file::entries(data) {
        let name = entry?.file_name();
        let is_file = data.join(&name).is_file() && !name.to_string_lossy().starts_with("postmaster.");
        if is_file || !OF_SERVER.iter().any(|own| name.to_string_lossy().starts_with(own)) {
            symlink(data.join(&name), scratch.join(&name))?;
        }
    }
    Ok(())
}

/// Linux does not map more than its memory and its swap space at once.
fn memory_mib() -> Option<u64> {
    let info = nix::sys::sysinfo::sysinfo().ok()?;
    Some((info.ram_total() + info.swap_total()) >> 20)
}
