//! Builds the status that `palisade status` and monitoring show, and publishes it.
//!
//! Most of the status comes from the *engine*, the state machine that makes the agent's decisions. The engine
//! does no I/O, so this module adds the information that requires I/O, such as alarms about sockets, files
//! and hardware.

use std::fs::File;

use palisade_client::status_watch::TRIGGER_FILE;
use palisade_core::record::{AlarmCode, AlarmSubject};
use palisade_core::status::Status;
use palisade_proto::{Time, WorkloadId};

use super::{Agent, clock};
use crate::systemd;
use crate::telemetry::TelemetryMessage;

impl Agent {
    /// Returns the complete status, and notifies other programs if it has changed.
    pub(super) fn status(&mut self, now: Time) -> Status {
        let mut status = self.engine.status(now);
        status.version = Some(palisade_client::versions::VERSION.to_owned());
        for (code, message) in self.daemon_alarms() {
            status.add_alarm(code, message);
        }
        self.add_component_alarms(&mut status);
        for workload in &mut status.workloads {
            let killed_at = self.killed_at.get(&WorkloadId(workload.id));
            workload.killed_ago_ms = killed_at.map(|killed_at| now.since(*killed_at).0);
            let id = WorkloadId(workload.id);
            if let Some(check) = &mut workload.check
                && check.state == palisade_core::status::CheckState::Waiting
            {
                check.last_failure = self.startup_check_failures.get(&id).cloned();
            } else {
                self.startup_check_failures.remove(&id);
            }
        }
        self.add_replica_details(&mut status, now);
        status.jobs = self.io_receivers.job_statuses.borrow().values().cloned().collect();
        status.add_notes(&self.io_receivers.note_heads.borrow());
        self.add_replica_lag_alarms(&mut status, now);
        self.latched_alarms.add_alarms(&mut status, now);
        self.add_forecast(&mut status, now);
        self.state_ages.update_ages(&mut status, now);
        // Check for changes whenever a status is built, including on request. Otherwise a client could see a
        // state that begins and ends between two periodic checks, and would never be notified that it has
        // ended.
        self.notify_if_changed(&status);
        status
    }

    /// Adds the alarms about this host's components, such as a failing disk.
    fn add_component_alarms(&self, status: &mut Status) {
        for alarm in self.io_receivers.part_alarms.borrow().iter() {
            let subject = AlarmSubject {
                host: Some(status.host.clone()),
                host_part: Some(alarm.part.clone()),
                ..AlarmSubject::default()
            };
            status.add_alarm_about(alarm.code, subject, alarm.message.clone());
        }
    }

    /// If the status has changed, wakes the task that predicts the outcome of failovers, and touches the file
    /// that other programs watch.
    fn notify_if_changed(&mut self, status: &Status) {
        if self.last_notified_status.as_ref().is_none_or(|previous| status.has_changed_since(previous)) {
            self.io_senders.status_changed.notify_one();
            self.last_notified_status = match File::create(TRIGGER_FILE) {
                Ok(_) => Some(status.clone()),
                // The next status will count as changed, so the notification is retried.
                Err(_) => None,
            };
        }
    }

    /// Returns the alarms about this host's connections, files and packages, which the engine cannot detect.
    pub(super) fn daemon_alarms(&self) -> Vec<(AlarmCode, String)> {
        let mut alarms = self.links.alarms();
        alarms.extend(with_code(AlarmCode::NetworkLost, self.network_outage()));
        if self.io_senders.telemetry.is_some() {
            if let Some(error) = self.io_senders.telemetry_session.failure() {
                alarms.push((
                    AlarmCode::TelemetryFailed,
                    format!("no connection to the telemetry broker: {error}"),
                ));
            }
            alarms.extend(with_code(AlarmCode::TelemetryFailed, self.io_senders.spool.alarm()));
        }
        let missed_targets = self.incident_timing.missed_targets(self.state_ages_checked_us);
        alarms.extend(with_code(AlarmCode::RecoveryTargetMissed, missed_targets));
        alarms.extend(with_code(AlarmCode::PrivilegeMissing, self.missing_privilege_alarms.clone()));
        alarms.extend(with_code(AlarmCode::WorkloadNotInstalled, self.not_installed_alarms.clone()));
        alarms.extend(with_code(AlarmCode::ConfigurationRefused, self.config_watch.alarm()));
        alarms.extend(with_code(AlarmCode::RecordingFailed, self.engine.alarm()));
        if self.cluster.witness.is_some() {
            alarms.extend(self.witness_connection.alarm(self.cluster.timing.lease));
        }
        alarms.extend(self.watchdog.alarms());
        alarms.extend(self.addresses.problems.alarms());
        alarms
    }

    /// Returns a message if this host's own network is down, which would explain why its peers are silent.
    pub(super) fn network_outage(&self) -> Option<String> {
        // No outage is reported in two cases. With a direct cable between two hosts, a lost carrier may only
        // mean that the peer is off. And a connection to the witness (the cluster's tie-breaker) proves that
        // the network works.
        if self.cluster.has_direct_cable || self.witness_connection.is_connected() {
            return None;
        }
        self.links.network_outage()
    }

    /// Sends the status to the telemetry broker. The message is dropped if the queue is full.
    pub(super) fn publish_state(&mut self, now_us: u64) {
        self.state_published_us = now_us;
        self.io_senders.spool.report_dropped_events();
        let status = Box::new(self.status(clock::time_from_us(now_us)));
        if let Some(telemetry) = &self.io_senders.telemetry
            && telemetry.try_send(TelemetryMessage::State(status)).is_err()
        {
            self.counters.telemetry_dropped.increment();
        }
    }

    /// Updates the line that `systemctl status` shows.
    pub(super) fn update_systemd_status(&mut self) {
        let now = self.clock.now();
        let connected_hosts: Vec<&str> = self
            .engine
            .view()
            .iter()
            .filter_map(|member| self.cluster.host(member.host))
            .map(|host| host.name.as_str())
            .collect();
        let quorum = if self.engine.is_quorate(now) { "quorate" } else { "not quorate" };
        systemd::notify_status(&format!("{quorum}; connected hosts: {}", connected_hosts.join(", ")));
    }
}

fn with_code(
    code: AlarmCode,
    messages: impl IntoIterator<Item = String>,
) -> impl Iterator<Item = (AlarmCode, String)> {
    messages.into_iter().map(move |message| (code, message))
}
