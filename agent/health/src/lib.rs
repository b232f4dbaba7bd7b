//! `palisade read-health`: one round of the checks that each host runs on its own parts. The agent starts it, and confirms what it finds
//! (`palisade_client::health`).
//!
//! Each check is one file and one line in `CHECKS`. It finds its parts by itself, lets the kernel or the field's tool judge them, and
//! changes nothing. Each runs in a thread of its own, under a lock: one that hangs delays no other, and is not begun a second time.

mod bmc;
mod btrfs;
mod device_mapper;
mod disk_space;
mod disk_use;
mod ecc;
mod md_raid;
mod network_links;
mod read_only;
mod services;
mod smart;
mod zfs;

use std::fs::{File, TryLockError};
use std::io::{self, BufRead as _, Read as _, Write as _};
use std::os::fd::AsFd as _;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;
use std::thread::{self, JoinHandle};
use std::time::{Duration, SystemTime};

use palisade_client::health::{
    self, BmcProgress, CheckResult, HostCheckRequest, MeasureKind, PartGroup, PartHealth, PartReading,
    SpaceLimits,
};
use palisade_config::ProbeLevel;
use palisade_os::file::{self, ReadError};
use palisade_os::program::{self, TimeLimit};
use palisade_os::sync;
use palisade_os::time::duration_ms;

/// A tool that takes longer is ended.
const TOOL_TIMEOUT: TimeLimit = TimeLimit::After(Duration::from_secs(40));
/// A check that has run for longer counts as not checked.
const HANGS_AFTER: Duration = Duration::from_secs(60);
/// SAFE-12: the longest request.
const REQUEST_MAX: u64 = 1 << 20;

struct Check {
    name: &'static str,
    level: ProbeLevel,
    /// The groups that are not checked if it fails.
    groups: &'static [PartGroup],
    /// It runs in one of so many intervals of its level.
    intervals: u64,
    read: fn(&HostCheckContext) -> HostCheckResult,
}

const fn check(
    name: &'static str,
    level: ProbeLevel,
    groups: &'static [PartGroup],
    intervals: u64,
    read: fn(&HostCheckContext) -> HostCheckResult,
) -> Check {
    Check { name, level, groups, intervals, read }
}

const CHECKS: &[Check] = &[
    check("services", ProbeLevel::Liveness, &[PartGroup::Services], 1, services::read),
    check(
        health::BMC_CHECK,
        ProbeLevel::Readiness,
        &[PartGroup::Power, PartGroup::Cooling, PartGroup::Board],
        1,
        bmc::read,
    ),
    check("ecc", ProbeLevel::Readiness, &[PartGroup::Memory], 1, ecc::read),
    check("smart", ProbeLevel::Readiness, &[PartGroup::Drives], 20, smart::read),
    check("links", ProbeLevel::Readiness, &[PartGroup::Network], 1, network_links::read),
    check("md", ProbeLevel::Readiness, &[PartGroup::Storage], 1, |host| {
        md_raid::read(host).map(track_as_arrays)
    }),
    check("zfs", ProbeLevel::Readiness, &[PartGroup::Storage], 1, |host| {
        zfs::read(host).map(track_as_arrays)
    }),
    check("btrfs", ProbeLevel::Readiness, &[PartGroup::Storage], 1, |host| {
        btrfs::read(host).map(track_as_arrays)
    }),
    check("device-mapper", ProbeLevel::Readiness, &[PartGroup::Storage], 1, |host| {
        device_mapper::read(host).map(track_as_arrays)
    }),
    check("read-only", ProbeLevel::Readiness, &[PartGroup::Storage], 1, read_only::read),
    check("space", ProbeLevel::Capacity, &[PartGroup::Storage], 1, disk_space::read),
];

fn track_as_arrays(parts: Vec<PartReading>) -> Vec<PartReading> {
    parts.into_iter().map(|part| PartReading { tracking: health::PartTracking::Array, ..part }).collect()
}

/// The parts that a check has found. A host that has none of the kind has an empty list.
type HostCheckResult = Result<Vec<PartReading>, HostCheckError>;

/// Why a check has no result.
#[derive(Debug)]
struct HostCheckError {
    reason: String,
    /// The next attempt waits at least so long.
    retry_delay: Duration,
    /// The failure itself, if it is a fault of a part.
    part_fault: Option<Box<PartReading>>,
}

impl From<String> for HostCheckError {
    fn from(why: String) -> Self {
        Self { reason: why, retry_delay: Duration::ZERO, part_fault: None }
    }
}

impl From<ReadError> for HostCheckError {
    fn from(error: ReadError) -> Self {
        error.to_string().into()
    }
}

impl From<program::ProgramError> for HostCheckError {
    fn from(error: program::ProgramError) -> Self {
        error.to_string().into()
    }
}

/// What the checks of a round share.
struct HostCheckContext {
    request: HostCheckRequest,
    /// Where sysfs is.
    sysfs: PathBuf,
    /// For locks, and for what a check keeps until the next boot.
    runtime_dir: PathBuf,
    /// Threads that a check has left behind. The program stays for them, and so keeps their locks.
    leftover_threads: Mutex<Vec<JoinHandle<()>>>,
    /// The check of the BMC leaves this for its result, also if it fails.
    bmc_progress: Mutex<Option<BmcProgress>>,
}

/// Reads a [`HostCheckRequest`] from the socket that is the standard input. Answers with an empty line, and a line for each [`CheckResult`].
///
/// # Errors
///
/// Fails if standard input does not deliver a valid request, as when a person runs the command.
pub fn run() -> Result<(), String> {
    let agent =
        UnixStream::from(io::stdin().as_fd().try_clone_to_owned().map_err(|error| error.to_string())?);
    let mut request = String::new();
    let read = io::BufReader::new(&agent).take(REQUEST_MAX).read_line(&mut request);
    let round = read.ok().and_then(|_| serde_json::from_str(&request).ok());
    let round = round.ok_or("only the agent runs this command. To see its results, run `palisade health`")?;
    let host = HostCheckContext {
        request: round,
        sysfs: "/sys".into(),
        runtime_dir: health::STATE_FOLDER.into(),
        leftover_threads: Mutex::default(),
        bmc_progress: Mutex::default(),
    };
    let agent = Mutex::new(agent);
    let send = |mut line: Vec<u8>| {
        line.push(b'\n');
        // An agent that has ended needs no answer.
        drop(sync::lock(&agent).write_all(&line));
    };
    send(Vec::new());
    thread::scope(|scope| {
        for check in
            CHECKS.iter().filter(|check| !host.request.skipped_checks.iter().any(|name| name == check.name))
        {
            scope.spawn(|| host.run(check).and_then(|result| serde_json::to_vec(&result).ok()).map(send));
        }
    });
    drop(sync::into_inner(agent).shutdown(std::net::Shutdown::Write));
    for straggler in sync::into_inner(host.leftover_threads) {
        drop(straggler.join());
    }
    Ok(())
}

impl HostCheckContext {
    /// `None`: an earlier round is still at it.
    fn run(&self, check: &Check) -> Option<CheckResult> {
        let reading = match self.lock(check.name) {
            Ok(LockOutcome::Acquired(_lock)) => (check.read)(self),
            Ok(LockOutcome::TakenFor(time)) if time < HANGS_AFTER => return None,
            Ok(LockOutcome::TakenFor(time)) => Err(format!(
                "the check `{}` has not ended after {}",
                check.name,
                palisade_client::format_duration(duration_ms(time))
            )
            .into()),
            Err(why) => Err(why),
        };
        let interval = if check.level == ProbeLevel::Capacity {
            self.request.capacity_interval_ms
        } else {
            self.request.interval_ms
        };
        let (every_ms, is_complete) = (interval.saturating_mul(check.intervals), reading.is_ok());
        let (items, pause) = match reading {
            Ok(items) => (items, Duration::ZERO),
            Err(HostCheckError { reason: why, retry_delay: pause, part_fault: fault }) => {
                let unread = |group: &PartGroup| {
                    PartReading::ok(*group, &format!("{} {}", check.name, group.name()), "").not_checked(&why)
                };
                (check.groups.iter().map(unread).chain(fault.map(|fault| *fault)).collect(), pause)
            }
        };
        Some(CheckResult {
            check: check.name.to_owned(),
            level: check.level,
            next_run_in_ms: every_ms.max(duration_ms(pause)),
            is_complete,
            parts: items,
            bmc_progress: if check.name == health::BMC_CHECK {
                sync::lock(&self.bmc_progress).take()
            } else {
                None
            },
        })
    }

    fn lock(&self, name: &str) -> Result<LockOutcome, HostCheckError> {
        let path = self.runtime_dir.join(format!("{name}.lock"));
        let turn = || {
            let file = File::options().write(true).create(true).truncate(false).open(&path)?;
            match file.try_lock() {
                Ok(()) => file.set_modified(SystemTime::now()).map(|()| LockOutcome::Acquired(file)),
                Err(TryLockError::WouldBlock) => {
                    Ok(LockOutcome::TakenFor(file.metadata()?.modified()?.elapsed().unwrap_or_default()))
                }
                Err(TryLockError::Error(error)) => Err(error),
            }
        };
        Ok(turn().map_err(file::with_path(&path))?)
    }

    /// The entries of a folder in sysfs whose names begin with `prefix`, each with its name.
    fn list_sysfs(&self, folder: &str, prefix: &str) -> Result<Vec<(String, PathBuf)>, ReadError> {
        list_entries(&self.sysfs.join(folder), prefix)
    }
}

enum LockOutcome {
    /// Until the file is closed.
    Acquired(File),
    /// An earlier round has had it for so long.
    TakenFor(Duration),
}

fn list_entries(folder: &Path, prefix: &str) -> Result<Vec<(String, PathBuf)>, ReadError> {
    let names = file::list_names(folder)
        .or_else(ReadError::default_if_not_folder)?
        .into_iter()
        .filter(|name| name.starts_with(prefix));
    Ok(names.map(|name| (name.clone(), folder.join(name))).collect())
}

/// An attribute in sysfs. It is empty if this kernel, or this device, does not have it.
fn read_attribute(folder: &Path, name: &str) -> Result<String, ReadError> {
    Ok(file::read_text_or_empty(&folder.join(name))
        .or_else(ReadError::default_if_not_folder)?
        .trim()
        .to_owned())
}

/// A tool of a package that the host may lack.
fn tool_command(name: &str, package: &str, arguments: &[&str]) -> Result<Command, HostCheckError> {
    let path =
        program::find(name).ok_or_else(|| format!("{name} is missing. Install the package {package}"))?;
    let mut command = Command::new(path);
    command.args(arguments);
    Ok(command)
}

/// Adds how full one resource of a part is. `subject` begins a sentence, such as "the inodes of /srv are".
fn with_fill_level(
    item: PartReading,
    metric: &str,
    (used, total): (u64, u64),
    limits: SpaceLimits,
    subject: &str,
    consequence: &str,
) -> PartReading {
    // The casts lose nothing that a percentage shows.
    let percent = 100.0 * used as f64 / total as f64;
    let permille = (percent * 10.0) as u32;
    // A limit of 100 % says that fullness does not matter here.
    let item = item.with_measurement(
        metric,
        percent,
        if limits.warning_permille < 1000 { MeasureKind::FillPercent } else { MeasureKind::Plain },
    );
    let state = match () {
        () if total == 0 || permille <= limits.warning_permille => return item,
        () if permille > limits.fault_permille => PartHealth::Fault,
        () => PartHealth::Warning,
    };
    // An acceptance ends at the next 5 %.
    item.with_finding(
        state,
        &format!("{metric} {}", permille / 50),
        &format!("{subject} {} % full. {consequence}", permille / 10),
    )
}

/// A host whose sysfs has these files, for tests.
#[cfg(test)]
fn fake_host(files: &[(&str, &str)]) -> (tempfile::TempDir, HostCheckContext) {
    let folder = tempfile::tempdir().unwrap();
    for (path, content) in files {
        let path = folder.path().join(path);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, format!("{content}\n")).unwrap();
    }
    let round = HostCheckRequest {
        space_limits: SpaceLimits { warning_permille: 900, fault_permille: 990 },
        ..HostCheckRequest::default()
    };
    let host = HostCheckContext {
        request: round,
        sysfs: folder.path().into(),
        runtime_dir: folder.path().into(),
        leftover_threads: Mutex::default(),
        bmc_progress: Mutex::default(),
    };
    (folder, host)
}

/// Each part as `id state`, for tests.
#[cfg(test)]
fn format_states(items: &[PartReading]) -> String {
    items.iter().map(|item| format!("{} {}", item.id, item.state.name())).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_check_that_hangs_is_not_begun_again_and_a_missing_tool_does_not_pass() {
        let (_folder, host) = fake_host(&[]);
        let check = check("x", ProbeLevel::Readiness, &[PartGroup::Drives], 1, |_| {
            tool_command("no-such-tool", "tools", &[]).map(|_| Vec::new())
        });
        let Ok(LockOutcome::Acquired(lock)) = host.lock("x") else { panic!() };
        assert_eq!(host.run(&check), None);
        lock.set_modified(SystemTime::now() - 2 * HANGS_AFTER).unwrap();
        let finding = || {
            let result = host.run(&check).unwrap();
            assert_eq!(
                (result.is_complete, format_states(&result.parts).as_str()),
                (false, "x-drives not checked")
            );
            result.parts[0].finding.clone()
        };
        assert_eq!(finding(), "the check `x` has not ended after 2 min");
        // A program that another test is just starting may share the open file.
        lock.unlock().unwrap();
        assert_eq!(finding(), "no-such-tool is missing. Install the package tools");
    }
}
