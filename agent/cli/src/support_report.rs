//! Collects one host's files for the support bundle that `palisade report` creates.
//!
//! Only the files and command outputs listed here are included. Each host removes its secrets before the
//! files leave it.

mod redaction;
mod secrets;

use std::fs;
use std::path::{Component, Path, PathBuf};
use std::process::Command;

use palisade_agent::recording::redact_segment;
use palisade_config::RedactedConfig;
use palisade_os::file;
use palisade_os::program::{self, TimeLimit};
use zeroize::Zeroizing;

use self::redaction::Redactor;
use crate::file_bundle::{self, BundledFile};

/// A file's path relative to its host's directory in the archive, and its content.
pub(crate) type ReportFile = (PathBuf, Vec<u8>);

const STATE_DIR: &str = "/var/lib/palisade";
/// The directories below [`STATE_DIR`] that are included. `journal` is the audit log.
const FOLDERS: [&str; 5] = ["journal", "journal/recording", "journal-by-hand", "notes", "jobs"];
/// Each directory contributes only its newest files, up to this total size. The bundle is built in memory, so
/// it needs a bound (SAFE-12 in `agent/ARCHITECTURE.md`).
const FOLDER_BYTES_MAX: u64 = 64 << 20;
/// The generated files, each as a name and the shell script that prints its content. In a script, `$0` is
/// this program.
const OUTPUTS: [(&str, &str); 8] = [
    (
        "versions.txt",
        r#""$0" --version; uname -a; cat /etc/os-release; systemctl --version; uptime
        for name in 'palisade*' 'postgresql*' 'libvirt-daemon*' 'qemu-system*' 'drbd*' restic pgbackrest 'fence-agents*' podman; do
            dpkg-query --show "$name" || rpm -qa "$name"
        done 2>/dev/null"#,
    ),
    // Standard error is discarded, because an error message quotes the faulty line, which may contain a
    // secret.
    ("check-config.txt", r#""$0" check config 2>/dev/null; echo "exit status $?""#),
    ("status.txt", r#""$0" status"#),
    ("status.json", r#""$0" status --json"#),
    ("why.txt", r#""$0" why"#),
    ("log.txt", "journalctl --no-pager --output short-iso-precise --lines 20000 --unit 'palisade*'"),
    (
        "kernel.txt",
        "journalctl --no-pager --output short-iso-precise --lines 2000 --priority warning _TRANSPORT=kernel",
    ),
    (
        "system.txt",
        "date; ip -brief address; ip route; df --local -h; free -m; systemctl --no-pager --all list-units 'palisade*'",
    ),
];

/// Returns this host's files, with secrets removed.
pub(crate) fn collect() -> Vec<ReportFile> {
    let program_path = std::env::current_exe().unwrap_or_else(|_| "palisade".into());
    let run_script = |(name, script): (&str, &str)| {
        let mut shell = Command::new("sh");
        shell.args(["-c", &format!("exec 2>&1; {script}")]).arg(&program_path);
        let output = program::output(&mut shell, TimeLimit::QUICK_QUERY);
        (name.into(), output.map_or_else(|error| error.to_string(), |output| output.stdout).into_bytes())
    };
    let mut files: Vec<ReportFile> = OUTPUTS.into_iter().map(run_script).collect();
    let mut notes = String::new();
    let redactor = secrets::collect();

    for path in secrets::SETTINGS_FILES.map(Path::new) {
        let Some(text) = secrets::read_settings(path) else { continue };
        match RedactedConfig::parse(&text) {
            Some(config) => {
                files.extend(path.file_name().map(|name| (name.into(), config.display_text().into_bytes())))
            }
            None => notes += &format!("{} was omitted: it is not valid TOML\n", path.display()),
        }
    }

    for folder in FOLDERS {
        let mut remaining_bytes = FOLDER_BYTES_MAX;
        for (path, size) in newest_first(&Path::new(STATE_DIR).join(folder)) {
            let content = if size <= remaining_bytes {
                read_state_file(&path, &redactor)
            } else {
                Err("it is too old".to_owned())
            };
            match (content, path.strip_prefix(STATE_DIR)) {
                (Ok(content), Ok(name)) => files.push((name.to_owned(), content)),
                (Ok(_), Err(_)) => {}
                (Err(reason), _) => notes += &format!("{} was omitted: {reason}\n", path.display()),
            }
            remaining_bytes = remaining_bytes.saturating_sub(size);
        }
    }
    files.push(("notes.txt".into(), notes.into_bytes()));
    without_secrets(files)
}

/// Reads a file for the bundle, or returns the reason for leaving it out.
fn read_state_file(path: &Path, redactor: &Redactor) -> Result<Vec<u8>, String> {
    let bytes = fs::read(path).map_err(|error| error.to_string())?;
    let is_recording = path.extension().is_some_and(|extension| extension == "seg");
    if !is_recording {
        return Ok(bytes);
    }
    // A recording of the agent's inputs is binary. Replacing a secret in it would corrupt it, so it is left
    // out instead.
    redact_segment(bytes).filter(|bytes| redactor.redact(bytes).is_none()).ok_or_else(|| {
        "it contains a secret, or cannot be replayed without the settings that are withheld".to_owned()
    })
}

/// Returns the regular files in `folder` with their sizes, newest first.
fn newest_first(folder: &Path) -> Vec<(PathBuf, u64)> {
    // Unreadable entries are skipped, because a report is needed most when a disk is failing.
    let entries = file::entries(folder).flatten();
    let mut files: Vec<_> = entries
        .filter_map(|entry| Some((entry.path(), entry.metadata().ok().filter(fs::Metadata::is_file)?)))
        .collect();
    files.sort_by_key(|(_, file)| std::cmp::Reverse(file.modified().ok()));
    files.into_iter().map(|(path, file)| (path, file.len())).collect()
}

/// Removes the secrets that this host knows.
pub(crate) fn without_secrets(files: Vec<ReportFile>) -> Vec<ReportFile> {
    let redactor = secrets::collect();
    files.into_iter().map(|(name, content)| (name, redactor.redact(&content).unwrap_or(content))).collect()
}

/// Serialises the files for the transfer to another host.
pub(crate) fn pack(files: &[ReportFile]) -> Zeroizing<Vec<u8>> {
    let paths: Vec<PathBuf> = files.iter().map(|(name, _)| Path::new("/").join(name)).collect();
    file_bundle::pack(
        &paths
            .iter()
            .zip(files)
            .map(|(path, (_, content))| BundledFile { path, mode: file_bundle::SECRET_MODE, content })
            .collect::<Vec<_>>(),
    )
}

/// Parses the output of [`pack`]. Components such as `..` are dropped, so that no path can escape the host's
/// directory.
pub(crate) fn unpack(bundle: &[u8]) -> Option<Vec<ReportFile>> {
    let name = |path: &Path| path.components().filter(|part| matches!(part, Component::Normal(_))).collect();
    Some(
        file_bundle::unpack(bundle)?
            .into_iter()
            .map(|file| (name(file.path), file.content.to_vec()))
            .collect(),
    )
}
