//! The files of one host for `palisade report`. Only what is listed here is taken, and each host removes its own secrets from it.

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

use crate::file_bundle::{self, BundledFile};

/// A file with its name in the archive, below the folder of its host.
pub(crate) type ReportFile = (PathBuf, Vec<u8>);

const STATE: &str = "/var/lib/palisade";
const FOLDERS: [&str; 5] = ["journal", "journal/recording", "journal-by-hand", "notes", "jobs"];
/// SAFE-12: of each of these folders, the newest files up to this size are taken.
const FOLDER_MAX: u64 = 64 << 20;
/// The files that are the output of shell commands. `$0` is this program.
const OUTPUTS: [(&str, &str); 8] = [
    (
        "versions.txt",
        r#""$0" --version; uname -a; cat /etc/os-release; systemctl --version; uptime
        for name in 'palisade*' 'postgresql*' 'libvirt-daemon*' 'qemu-system*' 'drbd*' restic pgbackrest 'fence-agents*' podman; do
            dpkg-query --show "$name" || rpm -qa "$name"
        done 2>/dev/null"#,
    ),
    // An error quotes its line.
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

/// The files of this host.
pub(crate) fn collect() -> Vec<ReportFile> {
    let own = std::env::current_exe().unwrap_or_else(|_| "palisade".into());
    let output = |(name, script): (&str, &str)| {
        let mut shell = Command::new("sh");
        shell.args(["-c", &format!("exec 2>&1; {script}")]).arg(&own);
        let output = program::output(&mut shell, TimeLimit::QUICK_QUERY);
        (name.into(), output.map_or_else(|error| error.to_string(), |output| output.stdout).into_bytes())
    };
    let mut files: Vec<ReportFile> = OUTPUTS.into_iter().map(output).collect();
    let (mut notes, redaction) = (String::new(), secrets::collect());
    for path in secrets::SETTINGS_FILES.map(Path::new) {
        match secrets::read_settings(path).map(|text| Some(RedactedConfig::parse(&text)?.display_text())) {
            Some(Some(text)) => files.extend(path.file_name().map(|name| (name.into(), text.into_bytes()))),
            Some(None) => notes += &format!("{} is left out: it is not valid TOML\n", path.display()),
            None => {}
        }
    }
    for folder in FOLDERS {
        let mut room = FOLDER_MAX;
        for (path, size) in newest_first(&Path::new(STATE).join(folder)) {
            let content = room.checked_sub(size).ok_or_else(|| "it is too old".to_owned());
            let content = content.and_then(|_| fs::read(&path).map_err(|error| error.to_string()));
            let is_recording = path.extension().is_some_and(|end| end == "seg");
            let content = content.and_then(|bytes| match is_recording {
                true => {
                    redact_segment(bytes).filter(|bytes| redaction.redact(bytes).is_none()).ok_or_else(|| {
                        "it contains a secret, or cannot be replayed without the settings that are withheld"
                            .to_owned()
                    })
                }
                false => Ok(bytes),
            });
            match (content, path.strip_prefix(STATE)) {
                (Ok(content), Ok(name)) => files.push((name.to_owned(), content)),
                (Ok(_), Err(_)) => {}
                (Err(why), _) => notes += &format!("{} is left out: {why}\n", path.display()),
            }
            room = room.saturating_sub(size);
        }
    }
    files.push(("notes.txt".into(), notes.into_bytes()));
    without_secrets(files)
}

/// The regular files of a folder with their sizes.
fn newest_first(folder: &Path) -> Vec<(PathBuf, u64)> {
    // A report is needed most when a disk fails, and has what can still be read.
    let entries = file::entries(folder).flatten();
    let mut files: Vec<_> = entries
        .filter_map(|entry| Some((entry.path(), entry.metadata().ok().filter(fs::Metadata::is_file)?)))
        .collect();
    files.sort_by_key(|(_, file)| std::cmp::Reverse(file.modified().ok()));
    files.into_iter().map(|(path, file)| (path, file.len())).collect()
}

/// Removes the secrets that this host knows.
pub(crate) fn without_secrets(files: Vec<ReportFile>) -> Vec<ReportFile> {
    let redaction = secrets::collect();
    files.into_iter().map(|(name, content)| (name, redaction.redact(&content).unwrap_or(content))).collect()
}

/// The files on their way to another host.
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

/// No name leads out of the folder of its host.
pub(crate) fn unpack(sent: &[u8]) -> Option<Vec<ReportFile>> {
    let name = |path: &Path| path.components().filter(|part| matches!(part, Component::Normal(_))).collect();
    Some(
        file_bundle::unpack(sent)?.into_iter().map(|file| (name(file.path), file.content.to_vec())).collect(),
    )
}
