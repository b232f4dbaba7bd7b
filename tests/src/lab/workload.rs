//! A workload that tells on itself: a process that appends a line to a file which all hosts share, every 20 ms.
//!
//! Two hosts that run it at the same time leave lines that overlap; that is how the lab knows that something ran twice.
//! It also answers clients ([`super::client`]), as a service does, and HTTP requests, unless `/run/NAME.mute` is there: then it takes no
//! notice of them. While `/run/NAME.broken` is there, it does not start. If `/run/NAME.slow` is there when it starts, it answers 503 at
//! first. With `/run/NAME.local`, it listens only on the loopback interface.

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

/// Where it answers clients. Of several on one host the first one does.
pub const CLIENT_PORT: u16 = 7700;
/// Where it answers HTTP requests.
pub const HTTP_PORT: u16 = 7701;
/// Between two lines.
const LINE_EVERY: Duration = Duration::from_millis(20);
/// A slow one answers 503 for so long.
const WARM_UP: Duration = Duration::from_secs(5);
/// A process that was told to stop is gone sooner.
const STOP_LIMIT: Duration = Duration::from_secs(5);
/// What `status` exits with when the workload does not run (LSB).
const NOT_RUNNING: i32 = 3;

/// `lab workload NAME start|stop|status|run`: what the cluster file names as commands. Gives the exit code.
///
/// # Errors
/// The process cannot be started or ended.
pub fn main(name: &str, order: &str) -> Result<i32> {
    let pid_file = PathBuf::from(format!("/run/{name}.pid"));
    match order {
        "start" => {
            if running(&pid_file).is_some() {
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
            let Some(pid) = running(&pid_file) else { return Ok(0) };
            kill(pid, Signal::SIGTERM).context("stopping the writer")?;
            let gone = wait::poll_quickly(wait::deadline(STOP_LIMIT), || running(&pid_file).is_none());
            Ok(i32::from(!gone))
        }
        "status" => Ok(if running(&pid_file).is_some() { 0 } else { NOT_RUNNING }),
        "run" => write_lines(name),
        _ => Err(LabError::new(format!("workload: {order}: start, stop, status or run"))),
    }
}

fn running(pid_file: &Path) -> Option<Pid> {
    let pid: i32 = fs::read_to_string(pid_file).ok()?.trim().parse().ok()?;
    let status = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // A zombie runs nothing; its state stands after the name in brackets.
    let state = status.rsplit(") ").next()?.chars().next()?;
    (state != 'Z').then(|| Pid::from_raw(pid))
}

fn write_lines(name: &str) -> Result<i32> {
    let path = format!("{SHARED_DIR}/{name}.log");
    let mut log = fs::OpenOptions::new().create(true).append(true).open(&path).context(&path)?;
    let host = fs::read_to_string("/proc/sys/kernel/hostname").context("host name")?;
    let boot_id = fs::read_to_string("/proc/sys/kernel/random/boot_id").context("boot id")?;
    let life = format!("{} {} {}", host.trim(), boot_id.trim(), std::process::id());
    let is = |habit: &str| Path::new(&format!("/run/{name}.{habit}")).exists();
    let ready = Instant::now() + if is("slow") { WARM_UP } else { Duration::ZERO };
    let listen = |port| {
        let address = if is("local") { Ipv4Addr::LOCALHOST } else { Ipv4Addr::UNSPECIFIED };
        let clients = TcpListener::bind((address, port)).ok();
        clients.filter(|clients| clients.set_nonblocking(true).is_ok())
    };
    let (clients, pages) = (listen(CLIENT_PORT), listen(HTTP_PORT));
    let mut unanswered = Vec::new();
    loop {
        // One write a line: lines of two hosts never mix.
        let line = format!("{} {life}\n", super::clock_ms());
        log.write_all(line.as_bytes()).context(&path)?;
        while let Some((mut client, _)) = clients.as_ref().and_then(|clients| clients.accept().ok()) {
            // One that hangs up early loses its answer.
            let _ = client.write_all(format!("{name} {}\n", host.trim()).as_bytes());
        }
        while let Some((mut client, _)) = pages.as_ref().and_then(|pages| pages.accept().ok()) {
            if is("mute") {
                unanswered.push(client);
            } else {
                // Closed with a request unread, the connection would lose the answer.
                let _ = client.set_read_timeout(Some(LINE_EVERY)).and_then(|()| client.read(&mut [0; 1024]));
                let status = if Instant::now() < ready { "503 Starting" } else { "204 No Content" };
                let _ =
                    client.write_all(format!("HTTP/1.1 {status}\r\nconnection: close\r\n\r\n").as_bytes());
            }
        }
        wait::pause(LINE_EVERY);
    }
}

/// One uninterrupted run of a workload, as its lines show it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WorkloadRun {
    /// The host that it ran on.
    pub host: String,
    /// That host's boot.
    pub boot_id: String,
    /// The writer's process number in the host.
    pub pid: u32,
    /// Time of the first line, [`super::clock_ms`].
    pub first_line_at_ms: u64,
    /// Time of the last line.
    pub last_line_at_ms: u64,
}

/// The lines of one workload, as far as they have been read. The lab asks fifty times a second, so each line is read only once.
#[derive(Debug, Default)]
pub struct WorkloadLog {
    bytes: u64,
    runs: Vec<WorkloadRun>,
}

impl WorkloadLog {
    /// Every run in this file so far, by its first line.
    pub fn read_runs(&mut self, path: &Path) -> Vec<WorkloadRun> {
        let mut new = String::new();
        // The file is missing until the first start.
        let _ = fs::File::open(path).and_then(|mut file| {
            file.seek(SeekFrom::Start(self.bytes))?;
            file.read_to_string(&mut new)
        });
        for line in new.split_inclusive('\n').filter(|line| line.ends_with('\n')) {
            self.bytes += line.len() as u64;
            self.add(line);
        }
        self.runs.sort_by_key(|run| run.first_line_at_ms);
        self.runs.clone()
    }

    fn add(&mut self, line: &str) -> Option<()> {
        let mut words = line.split_whitespace();
        let time_ms = words.next()?.parse().ok()?;
        let (host, boot_id, pid) = (words.next()?, words.next()?, words.next()?.parse().ok()?);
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

/// Two runs that overlap, if there are any: the one thing that must never happen (I2).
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
    fn half_a_line_is_read_when_it_is_whole() {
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
    fn runs_one_after_another_are_not_twice() {
        assert_eq!(find_overlap(&[run("a", 0, 100), run("b", 101, 200)]), None);
    }

    #[test]
    fn a_run_that_begins_before_the_last_one_ended_is_twice() {
        let runs = [run("a", 0, 100), run("b", 100, 200)];
        assert_eq!(
            find_overlap(&runs).map(|(earlier, later)| (earlier.host.as_str(), later.host.as_str())),
            Some(("a", "b"))
        );
    }
}
