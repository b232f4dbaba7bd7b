//! Periodic work that the run loop does after each input.
//!
//! Some conditions produce no event of their own, such as a disk that has stalled or a link that has gone
//! silent. They are polled here. Each change is queued as an input for the *engine*, the state machine that
//! makes the agent's decisions.
//!
//! Tags such as SAFE-5 refer to the safety rules in `agent/ARCHITECTURE.md`.

use std::time::Duration;

use palisade_core::EngineInput;
use palisade_core::status::{NoteHead, Status};
use palisade_proto::Time;

use super::{Agent, clock};
use crate::fences::FenceWork;
use crate::journal::JournalHealth;
use crate::systemd;

/// The interval for publishing the status to the telemetry broker, and for checking the alarms that are
/// raised outside the engine.
const REPORT_INTERVAL_US: u64 = 10_000_000;
/// How often the status is checked for alarms and outages that have begun or ended. This is the precision of
/// their ages in `palisade status`.
const STATE_AGES_INTERVAL_US: u64 = 1_000_000;
/// How long the journal (the audit log) is reported as failing after an append has failed. The engine retries
/// once the error clears, so this limits it to one retry per second.
const APPEND_ERROR_LIFETIME: Duration = Duration::from_secs(1);

impl Agent {
    pub(super) fn run_housekeeping(&mut self) {
        self.links.retry_binds();
        self.counters.loop_turns.increment();
        self.report_journal_health();
        if let Some(info) = self.addresses.neighbours.take_local_update(&self.cluster) {
            self.queue_engine_input(EngineInput::OwnNeighbourInfo(info));
        }
        if let Some((peer, silent_links)) = self.links.poll_silent_links() {
            self.queue_engine_input(EngineInput::SilentLinks(peer, silent_links));
        }
        self.update_device_sessions();

        let now_us = self.clock.now_us();
        let now = clock::time_from_us(now_us);
        if self.service_watchdog.is_feed_due(now, &mut self.io_receivers.signs_of_life) {
            systemd::feed_watchdog();
        }
        self.watchdog.retry_disarm(now);
        if now_us.saturating_sub(self.alarms_checked_us) >= REPORT_INTERVAL_US {
            self.alarms_checked_us = now_us;
            self.update_peer_macs();
            self.report_daemon_alarms(now);
        }
        if now_us / STATE_AGES_INTERVAL_US != self.state_ages_checked_us / STATE_AGES_INTERVAL_US {
            self.state_ages_checked_us = now_us;
            // As a side effect, building the status records which alarms and outages have begun or ended.
            let status = self.status(now);
            self.incident_timing.forget_resolved(&status);
            self.report_facts_for_peers(&status);
        }
        if self.io_senders.telemetry.is_some()
            && now_us.saturating_sub(self.state_published_us) >= REPORT_INTERVAL_US
        {
            self.publish_state(now_us);
        }
    }

    /// Passes the parts of `status` that belong in heartbeats to the engine, if they have changed.
    fn report_facts_for_peers(&mut self, status: &Status) {
        let doubts = super::doubts::updated_doubts(&self.reported_doubts, status);
        if doubts != self.reported_doubts {
            self.reported_doubts = doubts;
            self.queue_engine_input(EngineInput::Doubts(doubts));
        }
        let version = NoteHead::restore_notes_version(&status.notes);
        if version != self.reported_restore_notes_version {
            self.reported_restore_notes_version = version;
            self.queue_engine_input(EngineInput::RestoreNotesVersion(version));
        }
    }

    /// Tells the engine when the journal starts or stops failing. A hung disk returns no error, so a write
    /// that takes too long also counts as a failure. The engine needs to know, because it waits for a journal
    /// record before it powers a host off (SAFE-5).
    fn report_journal_health(&mut self) {
        self.last_append_error.take_if(|(_, failed_at)| failed_at.elapsed() >= APPEND_ERROR_LIFETIME);
        let journal_error = match self.journal.health() {
            JournalHealth::Ok => self.last_append_error.as_ref().map(|(error, _)| error.clone()),
            JournalHealth::Failing { error } => Some(error),
            // The message leaves out the length of the stall, or it would change with every poll.
            JournalHealth::Stalled { .. } => Some("the disk has not responded for more than 2 s".to_owned()),
        };
        if journal_error != self.reported_journal_error {
            self.reported_journal_error.clone_from(&journal_error);
            self.queue_engine_input(EngineInput::JournalState(journal_error));
        }
    }

    /// Keeps the sessions with the fence devices open while this host may have to use them. If the queue is
    /// full, the next iteration tries again.
    fn update_device_sessions(&mut self) {
        let keep_warm = self.engine.should_keep_device_sessions();
        if keep_warm != self.keeps_device_sessions_open
            && self.io_senders.devices.try_send(FenceWork::KeepSessionsWarm(keep_warm)).is_ok()
        {
            self.keeps_device_sessions_open = keep_warm;
        }
    }

    /// Reports to the engine whether the daemon has any alarm, so that the heartbeats can show the other
    /// hosts that this one needs attention.
    fn report_daemon_alarms(&mut self, now: Time) {
        let has_alarms = self.has_replica_lag_alarm
            || self.latched_alarms.has_active(now)
            || !self.io_receivers.part_alarms.borrow().is_empty()
            || !self.daemon_alarms().is_empty();
        if has_alarms != self.has_reported_daemon_alarms {
            self.has_reported_daemon_alarms = has_alarms;
            self.queue_engine_input(EngineInput::ExternalAlarms(has_alarms));
        }
    }
}
