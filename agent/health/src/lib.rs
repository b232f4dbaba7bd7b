//! Implements `palisade read-health`, which runs one round of checks on this host's hardware, storage and
//! services. The agent starts it, and raises an alarm only for problems (*findings*) that persist over
//! several rounds (`palisade_client::health`).
//!
//! Each check has one module and one entry in `CHECKS`. A check discovers its *parts*, such as drives or
//! fans, relies on the kernel or the standard tool to judge them, and changes nothing. Each check runs in its
//! own thread under a file lock, so one that hangs neither delays the others nor is started a second time.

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

/// An external tool is killed after this time.
const TOOL_TIMEOUT: TimeLimit = TimeLimit::After(Duration::from_secs(40));
/// A check that has been running for this long is reported as "not checked".
const HANG_THRESHOLD: Duration = Duration::from_secs(60);
/// The size limit of the agent's request, which bounds memory use (SAFE-12).
const MAX_REQUEST_BYTES: u64 = 1 << 20;

struct Check {
    name: &'static str,
    level: ProbeLevel,
    /// The groups that are reported as "not checked" if the check fails.
    groups: &'static [PartGroup],
    /// The check's interval is this multiple of the interval that is configured for its `level`.
    interval_multiplier: u64,
    read: fn(&HostCheckContext) -> HostCheckResult,
}

const fn check(
    name: &'static str,
    level: ProbeLevel,
    groups: &'static [PartGroup],
    interval_multiplier: u64,
    read: fn(&HostCheckContext) -> HostCheckResult,
) -> Check {
    Check { name, level, groups, interval_multiplier, read }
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

/// The parts that a check has found. The list is empty if the host has no parts of that kind.
type HostCheckResult = Result<Vec<PartReading>, HostCheckError>;

/// Why a check has no result.
#[derive(Debug)]
struct HostCheckError {
    reason: String,
    /// The minimum delay before the next attempt.
    retry_delay: Duration,
    /// Set if the failure is itself a finding about a part, such as a BMC that has stopped answering.
    part_fault: Option<Box<PartReading>>,
}

impl From<String> for HostCheckError {
    fn from(reason: String) -> Self {
        Self { reason, retry_delay: Duration::ZERO, part_fault: None }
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
    /// The mount point of sysfs, which tests replace.
    sysfs: PathBuf,
    /// For locks, and for what a check keeps until the next boot.
    runtime_dir: PathBuf,
    /// Threads that may outlive their check. The process waits for them, so that their locks stay held.
    leftover_threads: Mutex<Vec<JoinHandle<()>>>,
    /// The BMC check stores its progress here, so that it reaches the agent even if the check fails.
    bmc_progress: Mutex<Option<BmcProgress>>,
}

/// Reads a [`HostCheckRequest`] from the socket that is the standard input. Answers with an empty line,
/// followed by one line for each [`CheckResult`].
///
/// # Errors
///
/// Fails if standard input does not deliver a valid request, as when a person runs the command.
pub fn run() -> Result<(), String> {
    let agent =
        UnixStream::from(io::stdin().as_fd().try_clone_to_owned().map_err(|error| error.to_string())?);
    let mut line = String::new();
    let bytes_read = io::BufReader::new(&agent).take(MAX_REQUEST_BYTES).read_line(&mut line);
    let (Ok(_), Ok(request)) = (bytes_read, serde_json::from_str(&line)) else {
        return Err("only the agent runs this command. To see its results, run `palisade health`".to_owned());
    };
    let host = HostCheckContext {
        request,
        sysfs: "/sys".into(),
        runtime_dir: health::STATE_FOLDER.into(),
        leftover_threads: Mutex::default(),
        bmc_progress: Mutex::default(),
    };

    let agent = Mutex::new(agent);
    let send = |mut line: Vec<u8>| {
        line.push(b'\n');
        // Writing fails if the agent has exited, and then nobody needs the answer.
        drop(sync::lock(&agent).write_all(&line));
    };
    send(Vec::new());
    thread::scope(|scope| {
        for check in CHECKS {
            if host.request.skipped_checks.iter().any(|name| name == check.name) {
                continue;
            }
            scope.spawn(|| {
                if let Some(result) = host.run(check)
                    && let Ok(json) = serde_json::to_vec(&result)
                {
                    send(json);
                }
            });
        }
    });

    // End the round for the agent first, because a leftover thread may hang for a long time.
    drop(sync::into_inner(agent).shutdown(std::net::Shutdown::Write));
    for thread in sync::into_inner(host.leftover_threads) {
        drop(thread.join());
    }
    Ok(())
}

impl HostCheckContext {
    /// Runs one check. Returns `None` if an earlier round is still running it, but not yet for longer than
    /// [`HANG_THRESHOLD`].
    fn run(&self, check: &Check) -> Option<CheckResult> {
        let reading = match self.lock(check.name) {
            Ok(LockOutcome::Acquired(_lock)) => (check.read)(self),
            Ok(LockOutcome::HeldFor(duration)) if duration < HANG_THRESHOLD => return None,
            Ok(LockOutcome::HeldFor(duration)) => Err(format!(
                "the check `{}` is still running after {}",
                check.name,
                palisade_client::format_duration(duration_ms(duration))
            )
            .into()),
            Err(error) => Err(error),
        };
        let interval = if check.level == ProbeLevel::Capacity {
            self.request.capacity_interval_ms
        } else {
            self.request.interval_ms
        };
        let is_complete = reading.is_ok();
        let (parts, retry_delay) = match reading {
            Ok(parts) => (parts, Duration::ZERO),
            Err(HostCheckError { reason, retry_delay, part_fault }) => {
                let not_checked = |group: &PartGroup| {
                    PartReading::ok(*group, &format!("{} {}", check.name, group.name()), "")
                        .not_checked(&reason)
                };
                let mut parts: Vec<PartReading> = check.groups.iter().map(not_checked).collect();
                parts.extend(part_fault.map(|fault| *fault));
                (parts, retry_delay)
            }
        };
        Some(CheckResult {
            check: check.name.to_owned(),
            level: check.level,
            next_run_in_ms: interval.saturating_mul(check.interval_multiplier).max(duration_ms(retry_delay)),
            is_complete,
            parts,
            bmc_progress: if check.name == health::BMC_CHECK {
                sync::lock(&self.bmc_progress).take()
            } else {
                None
            },
        })
    }

    /// Tries to take a lock that is shared between rounds. The file's modification time records when it was
    /// taken.
    fn lock(&self, name: &str) -> Result<LockOutcome, HostCheckError> {
        let path = self.runtime_dir.join(format!("{name}.lock"));
        let try_lock = || {
            let file = File::options().write(true).create(true).truncate(false).open(&path)?;
            match file.try_lock() {
                Ok(()) => file.set_modified(SystemTime::now()).map(|()| LockOutcome::Acquired(file)),
                Err(TryLockError::WouldBlock) => {
                    Ok(LockOutcome::HeldFor(file.metadata()?.modified()?.elapsed().unwrap_or_default()))
                }
                Err(TryLockError::Error(error)) => Err(error),
            }
        };
        Ok(try_lock().map_err(file::with_path(&path))?)
    }

    /// The entries of a folder in sysfs whose names begin with `prefix`, each with its name.
    fn list_sysfs(&self, folder: &str, prefix: &str) -> Result<Vec<(String, PathBuf)>, ReadError> {
        list_entries(&self.sysfs.join(folder), prefix)
    }
}

enum LockOutcome {
    /// The lock is held until the file is closed.
    Acquired(File),
    /// An earlier round has been holding the lock for this long.
    HeldFor(Duration),
}

fn list_entries(folder: &Path, prefix: &str) -> Result<Vec<(String, PathBuf)>, ReadError> {
    let names = file::list_names(folder)
        .or_else(ReadError::default_if_not_folder)?
        .into_iter()
        .filter(|name| name.starts_with(prefix));
    Ok(names.map(|name| (name.clone(), folder.join(name))).collect())
}

/// Reads a sysfs attribute. The result is empty if this kernel or device does not have it.
fn read_attribute(folder: &Path, name: &str) -> Result<String, ReadError> {
    Ok(file::read_text_or_empty(&folder.join(name))
        .or_else(ReadError::default_if_not_folder)?
        .trim()
        .to_owned())
}

/// Builds a command for an optional tool. If it is missing, the error says which package to install.
fn tool_command(name: &str, package: &str, arguments: &[&str]) -> Result<Command, HostCheckError> {
    let path =
        program::find(name).ok_or_else(|| format!("{name} is missing. Install the package {package}"))?;
    let mut command = Command::new(path);
    command.args(arguments);
    Ok(command)
}

/// How much of a resource is used, in any unit.
#[derive(Clone, Copy)]
struct FillLevel {
    used: u64,
    total: u64,
}

impl FillLevel {
    /// The used share, rounded down.
    fn percent(self) -> u64 {
        self.used.saturating_mul(100) / self.total.max(1)
    }
}

/// Records the fill level of one resource of a part, and adds a finding if it exceeds `limits`. `subject`
/// begins the finding's sentence, such as "the file system /srv is".
fn with_fill_level(
    part: PartReading,
    metric: &str,
    FillLevel { used, total }: FillLevel,
    limits: SpaceLimits,
    subject: &str,
    consequence: &str,
) -> PartReading {
    // The precision that these casts lose is too small to show in a percentage.
    let percent = 100.0 * used as f64 / total as f64;
    let permille = (percent * 10.0) as u32;
    // A warning limit of 100 % means that the fill level is only recorded.
    let kind = if limits.warning_permille < 1000 { MeasureKind::FillPercent } else { MeasureKind::Plain };
    let part = part.with_measurement(metric, percent, kind);
    if total == 0 || permille <= limits.warning_permille {
        return part;
    }

    let state = if permille > limits.fault_permille { PartHealth::Fault } else { PartHealth::Warning };
    // An operator can accept a finding, which silences it until its key changes. The key changes every 5 %,
    // so the alarm returns if the level keeps rising.
    part.with_finding(
        state,
        &format!("{metric} {}", permille / 50),
        &format!("{subject} {} % full. {consequence}", permille / 10),
    )
}

/// Creates a test context whose sysfs contains `files`.
#[cfg(test)]
fn fake_host(files: &[(&str, &str)]) -> (tempfile::TempDir, HostCheckContext) {
    let folder = tempfile::tempdir().unwrap();
    for (path, content) in files {
        let path = folder.path().join(path);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, format!("{content}\n")).unwrap();
    }
    let request = HostCheckRequest {
        space_limits: SpaceLimits { warning_permille: 900, fault_permille: 990 },
        ..HostCheckRequest::default()
    };
    let host = HostCheckContext {
        request,
        sysfs: folder.path().into(),
        runtime_dir: folder.path().into(),
        leftover_threads: Mutex::default(),
        bmc_progress: Mutex::default(),
    };
    (folder, host)
}

/// Formats each part as `id state`, for tests.
#[cfg(test)]
fn format_states(parts: &[PartReading]) -> String {
    parts.iter().map(|part| format!("{} {}", part.id, part.state.name())).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hanging_check_and_missing_tool_are_reported_as_not_checked() {
        let (_folder, host) = fake_host(&[]);
        let check = check("x", ProbeLevel::Readiness, &[PartGroup::Drives], 1, |_| {
            tool_command("no-such-tool", "tools", &[]).map(|_| Vec::new())
        });
        let Ok(LockOutcome::Acquired(lock)) = host.lock("x") else { panic!() };
        assert_eq!(host.run(&check), None);
        lock.set_modified(SystemTime::now() - 2 * HANG_THRESHOLD).unwrap();
        let finding = || {
            let result = host.run(&check).unwrap();
            assert_eq!(
                (result.is_complete, format_states(&result.parts).as_str()),
                (false, "x-drives not checked")
            );
            result.parts[0].finding.clone()
        };
        assert_eq!(finding(), "the check `x` is still running after 2 min");
        // Unlock explicitly. Closing the file is not enough if another test is just forking a child, which
        // shares the descriptor.
        lock.unlock().unwrap();
        assert_eq!(finding(), "no-such-tool is missing. Install the package tools");
    }
}
