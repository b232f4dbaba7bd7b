//! Executes the actions of the *engine*, the state machine that makes the agent's decisions.
//!
//! Actions are executed in the order in which the engine returns them, and none of them blocks. Slow work is
//! queued for the I/O thread. If a queue is full, the action fails at once. If the engine is waiting for the
//! result of that action, it is told about the failure.
//!
//! Tags such as SAFE-5 refer to the safety rules in `agent/ARCHITECTURE.md`.

use std::io::{self, Write};
use std::time::Duration;

use palisade_core::EngineInput;
use palisade_core::action::{
    DeviceOrder, DeviceOrderId, EngineAction, JournalTicket, ReplicaOrder, WorkloadAction,
};
use palisade_core::persisted::PersistedState;
use palisade_core::record::{AlarmCode, Event, WorkloadChangeReason};
use palisade_devices::Warrant;
use palisade_ladder::DeviceError;
use palisade_proto::{HostId, WorkloadId};
use tokio::time::Instant;

use super::io_thread::ControlRequest;
use super::{Agent, LoopExit, clock};
use crate::fences::{FenceWork, remote_reading};
use crate::witness::WitnessOutgoing;
use crate::workload::{self, ExecutorMessage};

const SYSRQ_TRIGGER: &str = "/proc/sysrq-trigger";

impl Agent {
    /// Executes one action. Returns `Some` if the run loop has to end.
    pub(super) fn execute_action(&mut self, action: EngineAction) -> Option<LoopExit> {
        match action {
            EngineAction::SaveState(state) => {
                // The next heartbeat may make a promise to the other hosts, such as a vote, that is recorded
                // in this state. If the state is not saved, a restarted agent could break the promise, so the
                // agent exits before it sends the heartbeat.
                if let Err(error) = self.save_state(&state) {
                    return Some(LoopExit::Failed(format!(
                        "the agent is stopping, because it cannot save its state in /run/palisade: {error}"
                    )));
                }
            }
            EngineAction::SendHeartbeat(heartbeat) => self.links.send(&heartbeat),
            EngineAction::AskWitness(request) => {
                self.send_to_witness_broker(WitnessOutgoing::Request(request))
            }
            EngineAction::PublishLeft(seq) => {
                self.send_to_witness_broker(WitnessOutgoing::LeaveAnnouncement(seq))
            }
            EngineAction::Record { ticket, event } => self.record_event(ticket, event),
            EngineAction::SendDeviceOrder(order) => self.send_device_order(order),
            EngineAction::ReadDeviceVia { neighbour, order } => self.read_device_via_peer(neighbour, order),
            EngineAction::CancelDeviceOrder(id) => self.cancel_device_order(id),
            EngineAction::Workload { id, action } => self.send_workload_action(id, action),
            EngineAction::Replica { id, order } => self.send_replica_order(id, order),
            EngineAction::ArmWatchdog => {
                if let Some(report) = self.watchdog.arm(&self.engine) {
                    self.queue_engine_input(report);
                }
            }
            EngineAction::FeedWatchdog => self.feed_watchdog(),
            EngineAction::DisarmWatchdog => self.watchdog.disarm(),
            EngineAction::FlushDisks(requested_at) => {
                // If the queue is full, the flush is never confirmed, and the watchdog resets this host.
                drop(self.io_senders.control.try_send(ControlRequest::FlushDisks(requested_at)));
            }
            // `reboot` returns only if it has failed. The engine ends this host's membership in either case.
            EngineAction::Reboot { reason } => tracing::error!("{}", reboot(&reason)),
            EngineAction::Exit(kind) => return Some(LoopExit::Requested(kind)),
        }
        None
    }

    fn save_state(&self, state: &PersistedState) -> io::Result<()> {
        self.previous_hosts.update(&state.previous_hosts);
        let content = serde_json::to_vec(state).map_err(io::Error::other)?;
        self.state_file.save(&content)
    }

    fn feed_watchdog(&mut self) {
        if let Some(report) = self.watchdog.feed(&self.engine) {
            self.queue_engine_input(report);
        }
        if let Some(device) = self.watchdog.fd_if_feeder_needed(self.engine.now()) {
            // If the queue is full, a later feed repeats the request.
            drop(self.io_senders.control.try_send(ControlRequest::StartWatchdogFeeder(device)));
        }
    }

    fn send_to_witness_broker(&self, message: WitnessOutgoing) {
        let is_queued = match &self.io_senders.witness {
            Some(outbox) if self.witness_connection.is_connected() => outbox.try_send(message).is_ok(),
            Some(_) | None => false,
        };
        if !is_queued {
            self.counters.witness_requests_unsent.increment();
        }
    }

    /// Writes an event to the log, the journal (the audit log) and telemetry, and updates the state that
    /// depends on it. If there is a `ticket`, the engine is notified once the journal record is on the disk.
    pub(super) fn record_event(&mut self, ticket: Option<JournalTicket>, mut event: Box<Event>) {
        self.add_last_healthy_time(&mut event);
        if matches!(&*event, Event::Alarm { .. } | Event::FenceFailed { .. } | Event::SelfFenced { .. }) {
            tracing::warn!("{event}");
        } else {
            tracing::info!("{event}");
        }
        // The journal and telemetry get the same timestamp, so that their entries can be matched.
        let boot_us = self.io_senders.spool.next_timestamp_us();
        let token = ticket.map(|JournalTicket(token)| token);
        if let Err(error) = self.journal.try_append_at(&*event, token, boot_us / 1000) {
            tracing::error!("{error}");
            // SAFE-5: the engine may be waiting for this record. `run_housekeeping` reports the stored error
            // to the engine at the end of this loop iteration.
            self.last_append_error = Some((error.to_string(), Instant::now()));
        }
        self.react_to_event(&event);

        let now_us = self.clock.now_us();
        self.latched_alarms.observe(&event, clock::time_from_us(now_us));
        self.update_incident_timing(&event, now_us);
        if self.io_senders.telemetry.is_some() {
            let changes_membership =
                matches!(&*event, Event::Quorum { .. } | Event::Admitted { .. } | Event::Left { .. });
            self.io_senders.spool.push_event(boot_us, event);
            if changes_membership {
                self.publish_state(now_us);
            }
        }
    }

    /// Adds to the record of a workload's failure how long ago the workload was last healthy.
    fn add_last_healthy_time(&mut self, event: &mut Event) {
        if let Event::Workload(record) = event
            && let Some(healthy_at) = self.last_healthy_at.remove(&record.workload.id)
            && matches!(record.reason, Some(WorkloadChangeReason::Failed { .. }))
        {
            record.last_healthy_ago_ms = Some(self.clock.now().since(healthy_at).0);
        }
    }

    fn react_to_event(&mut self, event: &Event) {
        if matches!(event, Event::SelfFenced { .. }) {
            // Explain the coming reset in the kernel log. A watchdog pretimeout is not used for this, because
            // it would halt the host early, and few drivers support it.
            let reset_warning = self.cluster.watchdog.as_ref().map(|watchdog| {
                format!(
                    ". Unless quorum returns, the watchdog will reset this host within {}",
                    watchdog.timeout
                )
            });
            write_kernel_log(&format!("{event}{}", reset_warning.unwrap_or_default()));
        }
        if matches!(event, Event::AdminChange { .. } | Event::Started { .. }) {
            let is_disarmed = self.engine.admin_state().known_disarm_end().is_some();
            let message =
                ExecutorMessage::SetUnmanaged { unmanaged: self.engine.unmanaged_workloads(), is_disarmed };
            if self.io_senders.workloads.try_send(message).is_err() {
                self.counters.work_refused_queue_full.increment();
            }
        }
        if matches!(event, Event::Alarm(alarm) if alarm.code == Some(AlarmCode::ConfigurationMismatch)) {
            // If the reload cannot start, the alarm still tells the operator what to do.
            let _ = self.begin_reload(self.cause_for_config_mismatch());
        }
        if matches!(event, Event::Admitted { .. }) && self.untried_edit.take().is_some() {
            self.config_watch.confirm();
        }
        if matches!(event, Event::Quorum { .. } | Event::View { .. }) {
            self.update_systemd_status();
        }
    }

    /// Updates the failover metrics, and checks a completed failover against the workload's recovery target.
    fn update_incident_timing(&mut self, event: &Event, now_us: u64) {
        let last_workloads_of = |host: &str| {
            let status = self.engine.status(clock::time_from_us(now_us));
            status.host_named(host).map(|host| host.last_workloads.clone()).unwrap_or_default()
        };
        let Some(recovery) = self.incident_timing.observe(event, now_us, &self.counters, last_workloads_of)
        else {
            return;
        };
        // Skip the check during a drill (a rehearsed failure), which measures the recovery time itself. Only
        // a drill exempts a host from the limit on fences, so `budget_exemption` shows that one is running.
        let is_drill = self.engine.status(self.clock.now()).budget_exemption.is_some();
        if !is_drill && let Some(workload) = self.cluster.workload(recovery.workload) {
            self.incident_timing.check_recovery_target(workload, recovery.duration_us, now_us);
        }
    }

    /// Queues an order for a fence device.
    ///
    /// The engine has just checked the quorum (SAFE-2), and has recorded the order in the audit log (SAFE-5).
    /// The quorum check soon becomes stale, so if the queue is full, the order fails instead of waiting.
    fn send_device_order(&mut self, order: DeviceOrder) {
        let DeviceOrder { id, device, host, command, deadline, send_until } = order;
        let now = self.clock.now();
        if send_until.is_some_and(|until| now >= until) {
            // SAFE-2: this loop has been delayed for so long that the engine's quorum check has expired.
            self.fail_device_order(id, DeviceError::Cancelled);
            return;
        }
        let send_deadline = send_until.map(|until| self.power_orders.begin(id, until, deadline));
        let time_left = Duration::from_millis(deadline.since(now).0);
        let warrant = Warrant {
            deadline: Instant::now() + time_left,
            send_deadline,
            target_incarnation: self.engine.order_target(id),
            has_other_members: self.engine.has_other_members(),
            protected_writers: self.engine.allowed_writers(),
        };
        let work = FenceWork::Order { id, device, host, command, warrant };
        if self.io_senders.devices.try_send(work).is_err() {
            self.counters.work_refused_queue_full.increment();
            self.fail_device_order(id, DeviceError::NoAnswer { waited_ms: 0 });
        }
    }

    /// Asks the agent on `peer` to read a fence device that this host cannot reach.
    fn read_device_via_peer(&mut self, peer: HostId, order: DeviceOrder) {
        let DeviceOrder { id, device, deadline, .. } = order;
        let timeout = Duration::from_millis(deadline.since(self.clock.now()).0);
        if let Some(host) = self.cluster.host(peer)
            && let Some(path) = remote_reading::request_path(&self.cluster, device)
        {
            let work = FenceWork::ReadViaPeer { id, via_host: host.name.clone(), path, timeout };
            if self.io_senders.devices.try_send(work).is_ok() {
                return;
            }
        }
        self.fail_device_order(id, DeviceError::NoAnswer { waited_ms: 0 });
    }

    fn fail_device_order(&mut self, id: DeviceOrderId, error: DeviceError) {
        self.queue_engine_input(EngineInput::DeviceAnswer(id, Err(error)));
    }

    fn cancel_device_order(&self, id: DeviceOrderId) {
        // If the queue is full, the device's answer still arrives, and the engine ignores it.
        let _ = self.io_senders.devices.try_send(FenceWork::Cancel(id));
    }

    fn send_replica_order(&self, id: WorkloadId, order: ReplicaOrder) {
        if self.io_senders.workloads.try_send(ExecutorMessage::ReplicaOrder(id, order)).is_err() {
            self.counters.work_refused_queue_full.increment();
        }
    }

    fn send_workload_action(&mut self, id: WorkloadId, action: WorkloadAction) {
        if action == WorkloadAction::Start {
            // If the workload has a virtual IP, starting it checks whether another machine already answers on
            // that address. That check needs the engine's latest information about the other hosts' MAC
            // addresses.
            self.update_peer_macs();
        }
        if self.io_senders.workloads.try_send(ExecutorMessage::WorkloadOrder(id, action)).is_err() {
            self.counters.work_refused_queue_full.increment();
            let report =
                workload::not_begun_report(action, "too many operations on workloads are waiting".to_owned());
            self.queue_engine_input(EngineInput::WorkloadReport(id, report));
        }
    }
}

/// Reboots this host immediately. There is no orderly shutdown, because it could hang while workloads keep
/// running. If the function returns, the result is a message for the caller to log.
pub(super) fn reboot(reason: &str) -> String {
    write_kernel_log(&format!("reboots this host: {reason}"));
    // SAFE-5: the reboot must never wait for a disk, so nothing is written to the normal log before it.
    let trigger = std::fs::OpenOptions::new().write(true).open(SYSRQ_TRIGGER);
    let error = match trigger.and_then(|mut trigger| trigger.write_all(b"b")) {
        Ok(()) => return format!("rebooting this host: {reason}"),
        Err(error) => error,
    };
    let syscall_error = if is_access_denied(&error) { reboot_by_syscall() } else { String::new() };
    format!(
        "this host must reboot: {reason}. The automatic reboot failed, so reboot this host by hand now ({SYSRQ_TRIGGER}: {error}{syscall_error})"
    )
}

/// Writes a critical message to the kernel log, which can survive a reset on a console, in pstore or through
/// netconsole. Errors are ignored.
fn write_kernel_log(message: &str) {
    if let Ok(mut log) = std::fs::OpenOptions::new().append(true).open("/dev/kmsg") {
        // The kernel makes one line of each write.
        let _ = log.write_all(format!("<2>palisade: {message}\n").as_bytes());
    }
}

/// Whether the SysRq trigger exists but may not be written, as in a container or with
/// `ProtectKernelTunables=`.
fn is_access_denied(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem)
}

/// Reboots with reboot(2). Returns only on failure, with the text to append to the error message.
#[cfg(not(test))]
fn reboot_by_syscall() -> String {
    let Err(error) = nix::sys::reboot::reboot(nix::sys::reboot::RebootMode::RB_AUTOBOOT);
    format!("; reboot(2): {error}")
}

/// A stub, so that no test can reach the real system call.
#[cfg(test)]
fn reboot_by_syscall() -> String {
    "; reboot(2): not in a test".to_owned()
}

#[cfg(test)]
mod tests {
    use nix::libc;

    use super::*;

    #[test]
    fn reboot_falls_back_to_the_syscall_only_if_access_to_sysrq_is_denied() {
        for (errno, is_denied) in [
            (libc::EACCES, true),
            (libc::EPERM, true),
            (libc::EROFS, true),
            (libc::ENOENT, false),
            (libc::EIO, false),
        ] {
            let error = io::Error::from_raw_os_error(errno);
            assert_eq!(is_access_denied(&error), is_denied, "{error}");
        }
    }
}
