//! Detects a standby that makes no progress and cannot make any, whatever is wrong with the WAL: a file may
//! be missing or renamed, a history file may be gone, or a record may be damaged.
//!
//! A lack of progress alone proves nothing, because a standby also waits for an idle primary, a query or a
//! slow network. A standby counts as stuck only after several failed attempts to get more WAL. An attempt is
//! counted only if [`check_preconditions`] has just ruled out every cause other than the WAL itself. This
//! module only recommends a remedy. The module `lineage` decides whether the data may be discarded, because
//! acknowledged writes must not be lost (SAFE-13).

use std::fs::{self, File};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use nix::fcntl::{OFlag, posix_fallocate};
use nix::libc::EOPNOTSUPP;
use nix::unistd::Pid;
use palisade_postgres::{Lsn, RunningServer};
use palisade_proto::HostId;

use super::lineage::is_wal_segment;
use super::remote::RemoteServer;
use super::server::{LocalServer, standby_name};
use super::write_probe;
use crate::files::with_path;

/// The number of failed attempts after which a standby counts as stuck. A restart of the primary or a broken
/// connection causes only one.
const FAILED_ATTEMPTS: u32 = 4;
/// The shortest time between two checks of the preconditions, which also spreads the counted attempts over
/// time.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// A WAL receiver that lives this long was not refused. It is on a slow network, or it waits for a primary
/// that hangs.
const SLOW_ATTEMPT_DURATION: Duration = Duration::from_secs(10);
/// A connection that has held the standby's slot for this long is not one of the failing attempts. It may be
/// left from before a reboot.
const SLOT_HOLDER_AGE_S: u32 = 5;

/// How far a standby has replayed the WAL.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ReplayPosition {
    /// A new replica answers no queries yet, so only the number of the segment that it reads is known.
    Segment(u64),
    Exact(Lsn),
}

/// What a standby does to get more WAL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StandbyActivity {
    /// The standby has replayed all the WAL that it can read, and is pausing before its next attempt.
    WaitingToRetry,
    /// This WAL receiver is running.
    Receiving(Pid),
    /// The standby needs no WAL at the moment, for example because a record takes long to replay.
    Replaying,
}

/// One reading of a standby that is configured to stream, and whose replay is neither paused nor blocked by a
/// query.
#[derive(Clone, Copy, Debug)]
pub(super) struct StallSample {
    pub(super) server_pid: Pid,
    pub(super) primary: HostId,
    pub(super) position: ReplayPosition,
    pub(super) activity: StandbyActivity,
}

/// The remedy for a standby that makes no progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StallRemedy {
    Wait,
    /// A restart fetches a damaged local file again, and loads programs and settings that have changed.
    Restart,
    Rebuild,
}

/// Collects the evidence that a standby is stuck.
#[derive(Default)]
pub(super) struct StandbyStallDetector {
    stall: Option<Stall>,
    /// The server that was last told to restart, and its position at that time.
    last_restart: Option<(Pid, ReplayPosition)>,
}

/// A period in which one server has made no progress.
struct Stall {
    first: StallSample,
    /// The last WAL receiver, and when it was first seen.
    receiver: Option<(Pid, Instant)>,
    /// Whether an attempt has failed since the last check of the preconditions began. A standby that is
    /// merely slow causes no checks.
    needs_check: bool,
    next_check: Instant,
    /// Whether the preconditions have been confirmed since the last attempt that was counted.
    are_preconditions_met: bool,
    failed_attempts: u32,
}

impl StandbyStallDetector {
    pub(super) fn handle_sample(&mut self, sample: StallSample, now: Instant) {
        // Only a higher position counts as progress. The position may also decrease, because PostgreSQL reads
        // a record that spans two segments from its start at each attempt.
        self.stall.take_if(|Stall { first, .. }| {
            first.server_pid != sample.server_pid
                || first.primary != sample.primary
                || sample.position > first.position
        });
        self.last_restart.take_if(|(_, position)| sample.position > *position);
        let stall = self.stall.get_or_insert(Stall {
            first: sample,
            receiver: None,
            needs_check: false,
            next_check: now,
            are_preconditions_met: false,
            failed_attempts: 0,
        });
        stall.handle_activity(sample.activity, now);
    }

    /// Discards the evidence, because the standby is making progress or has a known reason not to.
    pub(super) fn reset(&mut self) {
        self.stall = None;
    }

    /// Whether to run [`check_preconditions`] now.
    pub(super) fn poll_precondition_check(&mut self, now: Instant) -> bool {
        let Some(stall) = &mut self.stall else { return false };
        if !stall.needs_check || now < stall.next_check {
            return false;
        }
        stall.needs_check = false;
        stall.next_check = now + CHECK_INTERVAL;
        true
    }

    pub(super) fn handle_precondition_result(&mut self, has_passed: bool) {
        let Some(stall) = &mut self.stall else { return };
        stall.are_preconditions_met = has_passed;
        if !has_passed {
            stall.failed_attempts = 0;
        }
    }

    /// Records that the server is about to be restarted because of [`StallRemedy::Restart`].
    pub(super) fn handle_restart(&mut self) {
        self.last_restart = self.stall.take().map(|stall| (stall.first.server_pid, stall.first.position));
    }

    pub(super) fn remedy(&self) -> StallRemedy {
        let Some(stall) = self.stall.as_ref().filter(|stall| stall.failed_attempts >= FAILED_ATTEMPTS) else {
            return StallRemedy::Wait;
        };
        let was_restarted = self.last_restart.is_some_and(|(server, _)| server != stall.first.server_pid);
        // A new replica has only just started, so a restart would not help.
        let is_new = matches!(stall.first.position, ReplayPosition::Segment(_));
        if was_restarted || is_new { StallRemedy::Rebuild } else { StallRemedy::Restart }
    }
}

impl Stall {
    fn handle_activity(&mut self, activity: StandbyActivity, now: Instant) {
        let has_failed = match (activity, self.receiver) {
            (StandbyActivity::WaitingToRetry, _) => true,
            (StandbyActivity::Replaying, _) => false,
            (StandbyActivity::Receiving(pid), Some((previous, since))) if pid == previous => {
                if now >= since + SLOW_ATTEMPT_DURATION {
                    self.failed_attempts = 0;
                }
                false
            }
            // If connecting takes longer than `wal_retrieve_retry_interval`, one receiver follows the other
            // without a pause.
            (StandbyActivity::Receiving(pid), previous) => {
                self.receiver = Some((pid, now));
                previous.is_some()
            }
        };
        if !has_failed {
            return;
        }
        self.needs_check = true;
        if self.are_preconditions_met {
            self.are_preconditions_met = false;
            self.failed_attempts = self.failed_attempts.saturating_add(1);
        }
    }
}

/// Fails if something other than the WAL explains why a standby that has applied everything up to `replayed`
/// gets no further. A rebuild would not repair any of these causes.
pub(super) fn check_preconditions(
    server: &LocalServer,
    primary: &mut RemoteServer<'_>,
    local_host: HostId,
    replayed: Lsn,
) -> Result<(), String> {
    if !primary.query_bool(&format!("select pg_current_wal_flush_lsn() > '{replayed}'"))? {
        return Err("the primary has no newer WAL".to_owned());
    }

    // Palisade itself replaces a slot that is missing, invalidated or held by a dead connection.
    let slot = standby_name(local_host);
    let is_slot_usable = format!(
        "select exists (select from pg_replication_slots left join pg_stat_activity on pid = active_pid \
         where slot_name = '{slot}' and wal_status is distinct from 'lost' \
         and (pid is null or backend_start > now() - interval '{SLOT_HOLDER_AGE_S} s'))"
    );
    if !server.cluster.read_setting("primary_slot_name")?.is_empty()
        && !primary.query_bool(&is_slot_usable)?
    {
        return Err(format!("the replication slot {slot} on the primary is missing, invalidated or in use"));
    }

    // Replication has its own rules in pg_hba.conf, and its own limit on connections.
    let identity = primary.run_replication_command("IDENTIFY_SYSTEM")?;
    let timeline = identity.split('|').nth(1).and_then(|timeline| timeline.parse::<u32>().ok());
    let timeline =
        timeline.ok_or_else(|| format!("the primary returned {identity:?} instead of its timeline"))?;
    if timeline > 1 {
        // `pg_basebackup` needs this file too.
        primary.run_replication_command(&format!("TIMELINE_HISTORY {timeline}"))?;
    }

    write_probe::check_free_space(server)?;
    check_segment_fits(
        &server.data_folder.join("pg_wal"),
        server.cluster.read_control_data(&server.data_folder)?.segment_bytes,
    )
}

/// Fails if a file of the size of a WAL segment cannot be created in `folder`. Checking the free space would
/// not reveal a quota, a lack of inodes or a read-only folder. The test file has no name, so it is never left
/// behind.
fn check_segment_fits(folder: &Path, segment_bytes: u64) -> Result<(), String> {
    let opened = File::options().write(true).custom_flags(OFlag::O_TMPFILE.bits()).open(folder);
    let file = match opened {
        Ok(file) => file,
        // Some file systems, such as NFS, have no unnamed files.
        Err(error) if error.raw_os_error() == Some(EOPNOTSUPP) => return Ok(()),
        Err(error) => return Err(with_path(folder)(error)),
    };
    let length =
        segment_bytes.try_into().map_err(|_| format!("{segment_bytes} is not a valid segment size"))?;
    posix_fallocate(&file, 0, length).map_err(|error| format!("{}: {error}", folder.display()))
}

/// Returns the activity of a standby that answers queries. `is_at_end` means that it has reported that it is
/// waiting to retry.
pub(super) fn read_activity(data: &Path, is_at_end: bool) -> StandbyActivity {
    if is_at_end {
        return StandbyActivity::WaitingToRetry;
    }
    find_process(data, "walreceiver")
        .map_or(StandbyActivity::Replaying, |(pid, _)| StandbyActivity::Receiving(pid))
}

/// Reads the processes of a standby that answers no queries yet. Returns `None` if they do not show a
/// position.
pub(super) fn read_starting_standby(data: &Path) -> Option<(ReplayPosition, StandbyActivity)> {
    let (startup, title) = find_process(data, "startup")?;
    let position = segment_in_title(&title)?;
    let activity = match find_process(data, "walreceiver") {
        Some((receiver, _)) => StandbyActivity::Receiving(receiver),
        // Before the data is consistent, neither a query nor a pause can block the replay, and a process that
        // waits for a disk is in uninterruptible sleep. So a sleeping process can only be waiting to retry.
        None if is_sleeping(startup) => StandbyActivity::WaitingToRetry,
        None => StandbyActivity::Replaying,
    };
    Some((position, activity))
}

/// Finds a process by the kind in its title, such as `postgres: palisade_1: startup recovering
/// 000000010000000000000003`.
fn find_process(data: &Path, kind: &str) -> Option<(Pid, String)> {
    RunningServer::process_titles(data)
        .find(|(_, title)| title.splitn(3, ": ").nth(2).and_then(|rest| rest.split(' ').next()) == Some(kind))
}

fn segment_in_title(title: &str) -> Option<ReplayPosition> {
    let name = title.split(' ').find(|word| is_wal_segment(word))?;
    // The first eight digits are the timeline.
    u64::from_str_radix(name.get(8..)?, 16).ok().map(ReplayPosition::Segment)
}

/// Whether the process is in an interruptible sleep. Returns `false` if its state cannot be read.
fn is_sleeping(pid: Pid) -> bool {
    fs::read_to_string(format!("/proc/{pid}/status")).is_ok_and(|status| status.contains("\nState:\tS"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const POSITION: ReplayPosition = ReplayPosition::Exact(Lsn(100));

    /// Takes one sample a second for ten minutes, and restarts the server when told to. Returns the remedies
    /// in their order.
    fn remedies(
        position: impl Fn(i32) -> ReplayPosition,
        activity: impl Fn(i32) -> StandbyActivity,
        passes_check: impl Fn(i32) -> bool,
    ) -> Vec<StallRemedy> {
        let mut detector = StandbyStallDetector::default();
        let mut now = Instant::now();
        let mut server = 1;
        let mut remedies = Vec::new();
        for second in 0..600 {
            now += Duration::from_secs(1);
            let sample = StallSample {
                server_pid: Pid::from_raw(server),
                primary: HostId::new(0).unwrap(),
                position: position(second),
                activity: activity(second),
            };
            detector.handle_sample(sample, now);
            if detector.poll_precondition_check(now) {
                detector.handle_precondition_result(passes_check(second));
            }
            match detector.remedy() {
                StallRemedy::Wait => {}
                StallRemedy::Restart => {
                    remedies.push(StallRemedy::Restart);
                    detector.handle_restart();
                    server += 1;
                }
                StallRemedy::Rebuild => {
                    remedies.push(StallRemedy::Rebuild);
                    break;
                }
            }
        }
        remedies
    }

    fn receiver(pid: i32) -> StandbyActivity {
        StandbyActivity::Receiving(Pid::from_raw(pid))
    }

    #[test]
    fn a_standby_whose_attempts_keep_failing_is_restarted_and_then_rebuilt() {
        let expected = [StallRemedy::Restart, StallRemedy::Rebuild];
        assert_eq!(remedies(|_| POSITION, |_| StandbyActivity::WaitingToRetry, |_| true), expected);
        assert_eq!(remedies(|_| POSITION, |second| receiver(second / 3), |_| true), expected);
    }

    #[test]
    fn a_new_replica_that_is_stuck_between_two_segments_is_rebuilt_without_a_restart() {
        let position = |second| ReplayPosition::Segment(3 + u64::from(second % 2 == 1));
        assert_eq!(remedies(position, |_| StandbyActivity::WaitingToRetry, |_| true), [StallRemedy::Rebuild]);
    }

    #[test]
    fn safe_14_a_standby_that_only_waits_is_left_alone() {
        let retries = |_| StandbyActivity::WaitingToRetry;
        assert_eq!(remedies(|_| POSITION, retries, |_| false), [], "the primary refuses the login");
        assert_eq!(
            remedies(|_| POSITION, retries, |second| second % 8 < 6),
            [],
            "the primary comes and goes"
        );
        assert_eq!(
            remedies(|_| POSITION, |_| StandbyActivity::Replaying, |_| true),
            [],
            "a record takes long"
        );
        assert_eq!(remedies(|_| POSITION, |_| receiver(7), |_| true), [], "the network is slow");
        assert_eq!(
            remedies(|_| POSITION, |second| receiver(second / 60), |_| true),
            [],
            "the stream times out"
        );
        let slowly_advancing = |second: i32| ReplayPosition::Exact(Lsn((second / 5).try_into().unwrap()));
        assert_eq!(
            remedies(slowly_advancing, retries, |_| true),
            [],
            "connections break, but it makes progress"
        );
    }

    #[test]
    fn safe_14_progress_after_a_restart_prevents_a_rebuild() {
        let position = |second: i32| ReplayPosition::Exact(Lsn((second / 14).try_into().unwrap()));
        let remedies = remedies(position, |_| StandbyActivity::WaitingToRetry, |_| true);
        assert!(remedies.len() > 1 && !remedies.contains(&StallRemedy::Rebuild), "{remedies:?}");
    }

    #[test]
    fn the_segment_is_parsed_from_the_startup_process_title() {
        let title = "postgres: palisade_1: startup waiting for 0000000200000001000000A3";
        assert_eq!(segment_in_title(title), Some(ReplayPosition::Segment(0x1_0000_00A3)));
        assert_eq!(segment_in_title("postgres: palisade_1: startup"), None);
    }
}
