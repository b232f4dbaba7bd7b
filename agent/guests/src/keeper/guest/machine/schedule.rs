//! Decides when the keeper polls a guest, and when it talks to the agent.
//!
//! A *poll* syncs the guest's state. It may be followed by a *notification*, which tells the agent that
//! libvirt's files have changed, and by a *report* on whether this host could start the guest. A report is
//! expensive, so it is made less often than a poll.

use std::time::{Duration, Instant};

use palisade_core::guest::{GuestReading, GuestStateLocation};

use super::{GuestMachine, START_BURST_GAP};
use crate::keeper::cluster::ReportedLocation;
use crate::libvirt::FileSetStamp;

/// How often a guest is reported although none of its files and disks has changed. A bridge or a secret may
/// have disappeared.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// Replaces [`REPORT_INTERVAL`] while something is wrong, so that a repair is noticed quickly.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The interval between reports is multiplied by the number of guests divided by this value, rounded up.
const GUESTS_PER_REPORT_INTERVAL: usize = 20;
/// How often a guest is polled while it is starting, or is running here without the claim.
const ARRIVAL_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long a notification is delayed. Reverting to a snapshot stops and restarts the guest within this time,
/// which the agent should not notice.
const NOTIFY_DELAY: Duration = Duration::from_secs(1);
/// How long to wait for another host to report the state location of a new guest, before the state is
/// reported as missing.
const LOCATION_GRACE_PERIOD: Duration = Duration::from_secs(5);

pub(crate) struct PollSchedule {
    created_at: Instant,
    /// The stamps of libvirt's files for the guest at the last poll.
    libvirt_stamps: FileSetStamp,
    notify_at: Option<Instant>,
    report_at: Instant,
    has_last_sync_failed: bool,
    /// Whether a start was refused because another host has locked a disk.
    awaits_lock: bool,
}

/// The condition of a guest at the end of a poll.
#[derive(Clone, Copy)]
pub(crate) struct PollResult {
    pub(crate) has_sync_failed: bool,
    pub(crate) holds_claim: bool,
    /// Whether the guest has a QEMU process on this host.
    pub(crate) is_active: bool,
}

/// What the agent is told at the end of a poll.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct AgentUpdates {
    pub(crate) should_notify: bool,
    pub(crate) should_report: bool,
    /// Whether the report includes the error of the sync.
    pub(crate) is_error_persistent: bool,
}

impl PollSchedule {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            created_at: now,
            libvirt_stamps: FileSetStamp::new(),
            notify_at: None,
            report_at: now,
            has_last_sync_failed: false,
            awaits_lock: false,
        }
    }

    pub(super) fn libvirt_stamps(&self) -> &FileSetStamp {
        &self.libvirt_stamps
    }

    /// Begins a poll with the current stamps of libvirt's files.
    pub(crate) fn begin_poll(&mut self, stamps: FileSetStamp, now: Instant) {
        if stamps != self.libvirt_stamps {
            self.libvirt_stamps = stamps;
            self.notify_at.get_or_insert(now + NOTIFY_DELAY);
        }
    }

    /// Returns whether a notification is due, and if so, counts it as sent.
    pub(crate) fn take_due_notification(&mut self, now: Instant) -> bool {
        self.notify_at.take_if(|notify_at| now >= *notify_at).is_some()
    }

    pub(crate) fn request_report(&mut self, now: Instant) {
        self.report_at = now;
    }

    pub(crate) fn is_report_due(&self, now: Instant) -> bool {
        now >= self.report_at
    }

    /// Postpones the report about a guest whose state location is unknown, as long as the other hosts may
    /// still provide it. Returns whether the report was postponed.
    pub(crate) fn postpone_for_state_location(&mut self, now: Instant) -> bool {
        let is_new = now.duration_since(self.created_at) < LOCATION_GRACE_PERIOD;
        if is_new {
            self.report_at = now + ARRIVAL_POLL_INTERVAL;
        }
        is_new
    }

    /// Schedules the report that follows `reading`, on a host with `guest_count` guests.
    pub(crate) fn on_report(&mut self, reading: &GuestReading, guest_count: usize, now: Instant) {
        let has_problem = reading.start_obstacle.is_some() || reading.not_saved_reason.is_some();
        let interval = if has_problem { RETRY_DELAY } else { REPORT_INTERVAL };
        let slowdown = u32::try_from(guest_count.div_ceil(GUESTS_PER_REPORT_INTERVAL)).unwrap_or(1);
        self.awaits_lock = reading.is_disk_locked_elsewhere;
        self.report_at = now + if self.awaits_lock { RETRY_DELAY } else { interval * slowdown };
    }

    pub(super) fn on_start_locked(&mut self, now: Instant) {
        self.awaits_lock = true;
        self.report_at = now;
    }

    pub(crate) fn awaits_lock(&self) -> bool {
        self.awaits_lock
    }

    /// Returns when the next notification or report is due.
    pub(crate) fn next_regular_poll(&self) -> Instant {
        self.notify_at.map_or(self.report_at, |notify_at| notify_at.min(self.report_at))
    }
}

impl GuestMachine {
    /// Ends the poll that began at `began_at`.
    pub(crate) fn end_poll(&mut self, result: PollResult, began_at: Instant, now: Instant) -> AgentUpdates {
        // A single failure is not reported. libvirt's daemon may have restarted, or the guest may have
        // stopped in the middle of a save.
        let is_error_persistent = result.has_sync_failed && self.schedule.has_last_sync_failed;
        self.schedule.has_last_sync_failed = result.has_sync_failed;
        if self.is_save_deferred() && !result.has_sync_failed {
            return AgentUpdates::default();
        }
        AgentUpdates {
            should_notify: self.schedule.take_due_notification(began_at),
            should_report: result.has_sync_failed || self.schedule.is_report_due(now),
            is_error_persistent,
        }
    }

    /// Returns when to poll again, unless a file changes earlier. `last_start` is the last time that any
    /// guest on this host was prepared for a start.
    pub(crate) fn next_poll(&self, result: PollResult, last_start: Option<Instant>, now: Instant) -> Instant {
        if result.has_sync_failed {
            now + RETRY_DELAY
        } else if self.is_save_deferred() && result.is_active {
            let burst_ends_at = last_start.map_or(now, |last_start| last_start + START_BURST_GAP);
            burst_ends_at.max(now + ARRIVAL_POLL_INTERVAL)
        } else if self.is_save_deferred() || (result.is_active && !result.holds_claim) {
            now + ARRIVAL_POLL_INTERVAL
        } else {
            self.schedule.next_regular_poll()
        }
    }
}

/// Whether the state location that another host has `reported` replaces the one that this host has
/// `recorded`.
///
/// Only the host that runs the guest can override a recorded location, and only while the guest still runs
/// there and not here (`runs_only_elsewhere`). Once the guest has stopped, a restore may have moved the
/// state, which would make that host's report outdated.
pub(crate) fn should_adopt_location(
    recorded: Option<&GuestStateLocation>,
    reported: &ReportedLocation,
    runs_only_elsewhere: bool,
) -> bool {
    match recorded {
        Some(recorded) => {
            *recorded != reported.location && reported.is_from_running_host && runs_only_elsewhere
        }
        None => true,
    }
}
