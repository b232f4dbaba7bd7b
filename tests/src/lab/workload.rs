//! The workload that lab clusters run: a process that appends a line to a shared log every 20 ms. If two
//! hosts run it at once, their lines interleave, which is how the lab detects a double run.
//!
//! The process also answers clients ([`super::client`]) and HTTP requests. Marker files on the host inject
//! faults. While `/run/NAME.mute` exists, HTTP requests get no response. While `/run/NAME.broken` exists, the
//! workload fails to start. If `/run/NAME.slow` exists at startup, it responds with 503 at first. With
//! `/run/NAME.local`, it listens only on the loopback interface.

use std::fs;
use std::io::{Read as _, Seek as _, SeekFrom, Write as _};
use std::net::{Ipv4Addr, TcpListener};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::error::{Context, LabError, Result};
use super::host_init::SHARED_DIR;
use super::shell;
use super::wait;

/// The TCP port for clients. If a host runs several workloads, only the first gets the port.
pub const CLIENT_PORT: u16 = 7700;
/// The TCP port for HTTP requests.
pub const HTTP_PORT: u16 = 7701;
const LINE_INTERVAL: Duration = Duration::from_millis(20);
/// How long a workload with the `slow` marker responds with 503.
const WARM_UP: Duration = Duration::from_secs(5);
/// How long the process may take to exit after SIGTERM.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// The LSB exit code of `status` for a service that is not running.
const NOT_RUNNING: i32 = 3;

/// Implements `lab workload NAME start|stop|status|run`, which the cluster file uses to control the workload.
/// Returns the exit code.
///
/// # Errors
/// The action is unknown, or the process cannot be started or stopped.
pub fn main(name: &str, action: &str) -> Result<i32> {
    let pid_file = PathBuf::from(format!("/run/{name}.pid"));
    match action {
        "start" => {
            if running_pid(&pid_file).is_some() {
                return Ok(0);
            }
            if pid_file.with_extension("broken").exists() {
                return Ok(1);
            }
            let lab = shell::own_program()?;
            let mut process = Command::new(lab);
            process.args(["workload", name, "run"]).process_group(0);
            process.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
            let process = process.spawn().context("starting the writer")?;
            shell::write(&pid_file, &process.id().to_string(), 0o644)?;
            Ok(0)
        }
        "stop" => {
            let Some(pid) = running_pid(&pid_file) else { return Ok(0) };
            kill(pid, Signal::SIGTERM).context("stopping the writer")?;
            let gone = wait::poll_quickly(wait::deadline(STOP_TIMEOUT), || running_pid(&pid_file).is_none());
            Ok(i32::from(!gone))
        }
        "status" => Ok(if running_pid(&pid_file).is_some() { 0 } else { NOT_RUNNING }),
        "run" => write_lines(name),
        _ => Err(LabError::new(format!("workload: {action}: start, stop, status or run"))),
    }
}

fn running_pid(pid_file: &Path) -> Option<Pid> {
    let pid: i32 = fs::read_to_string(pid_file).ok()?.trim().parse().ok()?;
    let status = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // A zombie counts as stopped. The state follows the command name, which is in parentheses.
    let state = status.rsplit(") ").next()?.chars().next()?;
    (state != 'Z').then(|| Pid::from_raw(pid))
}

fn write_lines(name: &str) -> Result<i32> {
    let path = format!("{SHARED_DIR}/{name}.log");
    let mut log = fs::OpenOptions::new().create(true).append(true).open(&path).context(&path)?;
    let host = fs::read_to_string("/proc/sys/kernel/hostname").context("host name")?;
    let boot_id = fs::read_to_string("/proc/sys/kernel/random/boot_id").context("boot id")?;
    let run_id = format!("{} {} {}", host.trim(), boot_id.trim(), std::process::id());
    let has_marker = |marker: &str| Path::new(&format!("/run/{name}.{marker}")).exists();
    let ready_at = Instant::now() + if has_marker("slow") { WARM_UP } else { Duration::ZERO };
    let listen = |port| {
        let address = if has_marker("local") { Ipv4Addr::LOCALHOST } else { Ipv4Addr::UNSPECIFIED };
        let listener = TcpListener::bind((address, port)).ok();
        listener.filter(|listener| listener.set_nonblocking(true).is_ok())
    };
    let (listener, http_listener) = (listen(CLIENT_PORT), listen(HTTP_PORT));
    let mut unanswered = Vec::new();
    loop {
        // Use a single write per line, so that concurrent lines from two hosts cannot be mixed up.
        let line = format!("{} {run_id}\n", super::clock_ms());
        log.write_all(line.as_bytes()).context(&path)?;
        while let Some((mut client, _)) = listener.as_ref().and_then(|listener| listener.accept().ok()) {
            // Ignore errors: the client may already have disconnected.
            let _ = client.write_all(format!("{name} {}\n", host.trim()).as_bytes());
        }
        while let Some((mut client, _)) =
            http_listener.as_ref().and_then(|http_listener| http_listener.accept().ok())
        {
            if has_marker("mute") {
                unanswered.push(client);
            } else {
                // Read the request first. Closing with unread data would reset the connection and discard the
                // response.
                let _ =
                    client.set_read_timeout(Some(LINE_INTERVAL)).and_then(|()| client.read(&mut [0; 1024]));
                let status = if Instant::now() < ready_at { "503 Starting" } else { "204 No Content" };
                let _ =
                    client.write_all(format!("HTTP/1.1 {status}\r\nconnection: close\r\n\r\n").as_bytes());
            }
        }
        wait::pause(LINE_INTERVAL);
    }
}

/// One uninterrupted run of a workload, reconstructed from its log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WorkloadRun {
    /// The host on which the workload ran.
    pub host: String,
    /// The host's boot id during the run.
    pub boot_id: String,
    /// The workload's PID in the host's PID namespace.
    pub pid: u32,
    /// The time of the first line, by [`super::clock_ms`].
    pub first_line_at_ms: u64,
    /// Time of the last line.
    pub last_line_at_ms: u64,
}

/// An incremental reader for a workload's log. The lab polls the log about fifty times a second, so this
/// reader avoids parsing a line twice.
#[derive(Debug, Default)]
pub struct WorkloadLog {
    bytes_read: u64,
    runs: Vec<WorkloadRun>,
}

impl WorkloadLog {
    /// Reads any new lines, and returns all runs so far, ordered by start time.
    pub fn read_runs(&mut self, path: &Path) -> Vec<WorkloadRun> {
        let mut new_text = String::new();
        // The file is missing until the first start.
        let _ = fs::File::open(path).and_then(|mut file| {
            file.seek(SeekFrom::Start(self.bytes_read))?;
            file.read_to_string(&mut new_text)
        });
        for line in new_text.split_inclusive('\n').filter(|line| line.ends_with('\n')) {
            self.bytes_read += line.len() as u64;
            self.add_line(line);
        }
        self.runs.sort_by_key(|run| run.first_line_at_ms);
        self.runs.clone()
    }

    fn add_line(&mut self, line: &str) -> Option<()> {
        let mut fields = line.split_whitespace();
        let time_ms = fields.next()?.parse().ok()?;
        let (host, boot_id, pid) = (fields.next()?, fields.next()?, fields.next()?.parse().ok()?);
        match self.runs.iter_mut().find(|run| run.pid == pid && run.host == host && run.boot_id == boot_id) {
            Some(run) => run.last_line_at_ms = time_ms,
            None => self.runs.push(WorkloadRun {
                host: host.into(),
                boot_id: boot_id.into(),
                pid,
                first_line_at_ms: time_ms,
                last_line_at_ms: time_ms,
            }),
        }
        Some(())
    }
}

/// Finds two runs that overlap in time, which would break the rule that a workload never runs twice at once
/// (invariant I2 in `witness/proto/PROTOCOL.md`). `runs` must be ordered by start time.
#[must_use]
pub fn find_overlap(runs: &[WorkloadRun]) -> Option<(&WorkloadRun, &WorkloadRun)> {
    runs.iter()
        .zip(runs.iter().skip(1))
        .find(|(earlier, later)| later.first_line_at_ms <= earlier.last_line_at_ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(host: &str, first_ms: u64, last_ms: u64) -> WorkloadRun {
        WorkloadRun {
            host: host.into(),
            boot_id: "boot".into(),
            pid: 7,
            first_line_at_ms: first_ms,
            last_line_at_ms: last_ms,
        }
    }

    #[test]
    fn an_incomplete_line_is_read_once_it_is_complete() {
        let path = std::env::temp_dir().join(format!("palisade-lines-{}", std::process::id()));
        let mut log = WorkloadLog::default();
        assert_eq!(log.read_runs(&path), []);
        fs::write(&path, "10 a boot 7\n30 a boot 7\n50 b boot").unwrap();
        assert_eq!(log.read_runs(&path), [run("a", 10, 30)]);
        fs::write(&path, "10 a boot 7\n30 a boot 7\n50 b boot 7\n70 a boot 7\n").unwrap();
        assert_eq!(log.read_runs(&path), [run("a", 10, 70), run("b", 50, 50)]);
        fs::remove_file(path).unwrap();
    }

    #[test]
    fn consecutive_runs_do_not_overlap() {
        assert_eq!(find_overlap(&[run("a", 0, 100), run("b", 101, 200)]), None);
    }

    #[test]
    fn a_run_that_starts_as_the_previous_one_ends_overlaps() {
        let runs = [run("a", 0, 100), run("b", 100, 200)];
        assert_eq!(
            find_overlap(&runs).map(|(earlier, later)| (earlier.host.as_str(), later.host.as_str())),
            Some(("a", "b"))
        );
    }
}
