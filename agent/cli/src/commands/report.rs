//! `palisade report`: writes a support bundle, which is a tar archive with the logs and the state of all
//! hosts.
//!
//! The bundle is most needed when something is broken. An invalid configuration or an unreachable host
//! therefore only adds a note to the bundle, and does not fail the command.

use std::fs::OpenOptions;
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::time::SystemTime;

use clap::Args;
use palisade_client::{AGENT_SOCKET, routes};
use palisade_os::destroy::{CreatedFile, OwnershipCheck as _};

use crate::command::{CommandError, CommandResult, io_error, print};
use crate::config_files::{CONFIG_PATH, load_config};
use crate::hosts::{HostConnections, TargetHost, from_cluster};
use crate::support_report::{self, ReportFile};
use crate::{agent_socket, remote_tasks, this_host};

/// Write a support bundle with the logs and state of all hosts.
///
/// The archive contains each host's versions, non-sensitive settings, status, logs, audit log and recordings.
/// It contains no key or password files, but it does contain names, addresses, the reasons given for
/// commands, and the output of programs. The other hosts are contacted over ssh. If ssh fails, the host's
/// agent supplies only its status and latest audit records.
#[derive(Debug, Args)]
#[command(after_help = examples!("report --out support.tar.gz"))]
pub(crate) struct Options {
    /// The file to write. By default, palisade-report-TIME.tar.gz in the current directory.
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
    /// Include only this host.
    #[arg(long)]
    local: bool,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    let connections = HostConnections::connect_all(Vec::new())?;
    let time = humantime::format_rfc3339_seconds(SystemTime::now()).to_string().replace([':', '-'], "");
    let folder = format!("palisade-report-{time}");
    let path = options.out.clone().unwrap_or_else(|| format!("{folder}.tar.gz").into());
    let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path);
    let file = file.map_err(|error| {
        CommandError::failed(format!("{}: {error}. Choose another file with --out", path.display()))
    })?;
    let created_file = CreatedFile::from_path(&path).map_err(|error| io_error(path.display(), &error))?;

    let mut notes = Vec::new();
    let mut hosts = configured_hosts_or_this_one(&mut notes);
    hosts.retain(|host| host.ssh_destination.is_none() || !options.local);
    let write_result = write_compressed_archive(file, |archive| {
        for host in &hosts {
            for (name, content) in collect_host_files(&connections, host, &mut notes) {
                append(archive, &Path::new(&folder).join(&host.name).join(name), &content)?;
            }
        }
        append(
            archive,
            &Path::new(&folder).join("notes.txt"),
            notes.iter().map(|note| format!("{note}\n")).collect::<String>().as_bytes(),
        )
    });
    write_result.map_err(|error| {
        drop(created_file.remove(&path));
        io_error(path.display(), &error)
    })?;

    for note in &notes {
        print(&format!("note: {note}\n"));
    }
    print(&format!(
        "{} was written. It includes only those settings that are known to be safe to share. Review its logs before you send it: they contain names, addresses and the output of your programs\n",
        path.display()
    ));
    Ok(ExitCode::SUCCESS)
}

fn configured_hosts_or_this_one(notes: &mut Vec<String>) -> Vec<TargetHost> {
    if let Ok(hosts) = load_config(Path::new(CONFIG_PATH)).and_then(|cluster| from_cluster(&cluster)) {
        return hosts;
    }
    notes.push("only this host is in the report, because `palisade check config` fails on it".to_owned());
    let name = this_host::host_name().unwrap_or_else(|_| "host".to_owned());
    vec![TargetHost { name, ssh_destination: None }]
}

/// Collects the files of one host. If ssh fails, the local agent fetches the host's status and recent audit
/// records from the agent of that host, and a note explains what is missing.
fn collect_host_files(
    connections: &HostConnections,
    host: &TargetHost,
    notes: &mut Vec<String>,
) -> Vec<ReportFile> {
    if host.ssh_destination.is_none() {
        return support_report::collect();
    }
    let name = &host.name;
    let ssh_error =
        match remote_tasks::collect_report().run_with(|argv, _| connections.open_connection(host, argv)) {
            Ok(files) => return files,
            Err(ssh_error) => ssh_error,
        };

    let socket = Path::new(AGENT_SOCKET);
    let status = agent_socket::send(socket, &routes::cached_verdict().for_host(name))
        .map(|(_, json)| ("status.json", json));
    let records =
        agent_socket::send(socket, &routes::recent_records::<serde_json::Value>(None, None).for_host(name))
            .map(|json| ("records.json", json.to_string()));
    let files: Vec<ReportFile> = [status, records]
        .into_iter()
        .flatten()
        .map(|(name, text)| (name.into(), text.into_bytes()))
        .collect();
    let coverage = if files.is_empty() {
        "is not in the report"
    } else {
        "has only its status and its newest records in the report"
    };
    notes.push(format!("{name} {coverage}: {ssh_error}. Or run `palisade report --local` on {name}"));
    support_report::without_secrets(files)
}

type Archive = tar::Builder<std::process::ChildStdin>;

/// Pipes a tar archive through `gzip` into `file`. `fill` adds the entries.
fn write_compressed_archive(
    file: std::fs::File,
    fill: impl FnOnce(&mut Archive) -> io::Result<()>,
) -> io::Result<()> {
    let gzip = Command::new("gzip").stdin(Stdio::piped()).stdout(file).spawn();
    let mut gzip = gzip.map_err(|error| io::Error::other(format!("gzip: {error}")))?;
    let mut archive = tar::Builder::new(gzip.stdin.take().ok_or(io::ErrorKind::BrokenPipe)?);
    let fill_result = fill(&mut archive).and_then(|()| archive.finish());
    // This closes gzip's standard input, so that gzip exits.
    drop(archive);
    if gzip.wait()?.success() {
        fill_result
    } else {
        Err(io::Error::other("gzip failed. Check that the disk has free space"))
    }
}

fn append(archive: &mut Archive, path: &Path, content: &[u8]) -> io::Result<()> {
    let mut header = tar::Header::new_gnu();
    header.set_size(content.len() as u64);
    header.set_mode(0o600);
    header.set_mtime(palisade_client::time::now_ms() / 1000);
    archive.append_data(&mut header, path, content)
}
