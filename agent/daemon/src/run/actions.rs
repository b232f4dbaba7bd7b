//! Carrying out what the engine wants, in its order and without waiting.

use std::io::{self, Write};

use palisade_core::EngineInput;
use palisade_core::action::{
    DeviceOrder, DeviceOrderId, EngineAction, JournalTicket, ReplicaOrder, WorkloadAction,
};
use palisade_core::persisted::PersistedState;
use palisade_core::record::{AlarmCode, Event};
use palisade_devices::Warrant;
use palisade_ladder::DeviceError;
use palisade_proto::{HostId, Time, WorkloadId};
use tokio::time::Instant;

use super::{Agent, LoopExit};
use crate::{fences, witness, workload};

const SYSRQ: &str = "/proc/sysrq-trigger";

impl Agent {
    /// Does one thing; `Some` ends the loop.
    pub(super) fn execute_action(&mut self, action: EngineAction) -> Option<LoopExit> {
        match action {
            EngineAction::SaveState(saved) => return self.save(&saved),
            EngineAction::SendHeartbeat(heartbeat) => self.links.send(&heartbeat),
            EngineAction::AskWitness(ask) => self.publish(witness::WitnessOutgoing::Request(ask)),
            EngineAction::PublishLeft(seq) => self.publish(witness::WitnessOutgoing::LeaveAnnouncement(seq)),
            EngineAction::Record { ticket, event } => self.record_event(ticket, event),
            EngineAction::SendDeviceOrder(order) => self.device(order),
            EngineAction::ReadDeviceVia { neighbour, order } => self.read_through(neighbour, order),
            EngineAction::CancelDeviceOrder(id) => self.cancel(id),
            EngineAction::Workload { id, action: act } => self.workload(id, act),
            EngineAction::Replica { id, order } => self.copy(id, order),
            EngineAction::ArmWatchdog => {
                self.queued_inputs.extend(self.watchdog.arm(&self.engine).map(Into::into))
            }
            EngineAction::FeedWatchdog => {
                self.queued_inputs.extend(self.watchdog.feed(&self.engine).map(Into::into));
                if let Some(device) = self.watchdog.fd_for_feeder(self.engine.now()) {
                    // Without room for it, a later feed asks again.
                    drop(
                        self.io_senders
                            .control
                            .try_send(super::io_thread::ControlRequest::StartWatchdogFeeder(device)),
                    );
                }
            }
            EngineAction::DisarmWatchdog => self.watchdog.disarm(),
            // Without room for it, the watchdog resets this host.
            EngineAction::FlushDisks(asked) => {
                drop(self.io_senders.control.try_send(super::io_thread::ControlRequest::FlushDisks(asked)))
            }
            // This returns only if the reboot has failed. The engine ends this life either way.
            EngineAction::Reboot { reason: why } => tracing::error!("{}", reboot(&why)),
            EngineAction::Exit(kind) => return Some(LoopExit::Requested(kind)),
        }
        None
    }

    /// Before the heartbeat that says it: what a restart would forget must never have been said.
    fn save(&self, saved: &PersistedState) -> Option<LoopExit> {
        let written = serde_json::to_vec(saved)
            .map_err(std::io::Error::other)
            .and_then(|content| self.state_file.save(&content));
        written.err().map(|error| {
            LoopExit::Failed(format!(
                "the agent stops, because it cannot save its state in /run/palisade: {error}"
            ))
        })
    }

    fn publish(&self, out: witness::WitnessOutgoing) {
        let sent = match &self.io_senders.witness {
            Some(asks) if self.witness_transport.is_connected() => asks.try_send(out).is_ok(),
            Some(_) | None => false,
        };
        if !sent {
            self.counters.witness_requests_unsent.increment();
        }
    }

    pub(super) fn record_event(&mut self, ticket: Option<JournalTicket>, mut event: Box<Event>) {
        if let Event::Workload(record) = &mut *event
            && let Some(well) = self.last_healthy_at.remove(&record.workload.id)
            && matches!(record.reason, Some(palisade_core::record::WorkloadChangeReason::Failed { .. }))
        {
            record.last_healthy_ago_ms = Some(self.clock.now().since(well).0);
        }
        if matches!(&*event, Event::Alarm { .. } | Event::FenceFailed { .. } | Event::SelfFenced { .. }) {
            tracing::warn!("{event}");
        } else {
            tracing::info!("{event}");
        }
        // One time for the journal and for telemetry, so that either leads to the other.
        let boot_us = self.io_senders.spool.next_timestamp_us();
        let token = ticket.map(|JournalTicket(token)| token);
        if let Err(error) = self.journal.try_append_at(&*event, token, boot_us / 1000) {
            tracing::error!("{error}");
            // SAFE-5: what waits for this record would wait for ever; the engine hears of it when this turn ends.
            self.last_append_error = Some((error.to_string(), Instant::now()));
        }
        if matches!(&*event, Event::SelfFenced { .. }) {
            // In place of a watchdog's pretimeout, which ends the host early and whose words few drivers have.
            let bites = self.cluster.watchdog.as_ref().map(|watchdog| {
                format!(
                    ". Unless the quorum returns, the watchdog resets this host within {}",
                    watchdog.timeout
                )
            });
            last_words(&format!("{event}{}", bites.unwrap_or_default()));
        }
        if matches!(&*event, Event::AdminChange { .. } | Event::Started { .. }) {
            let is_disarmed = self.engine.admin_state().disarmed_until.is_some();
            let work = workload::ExecutorMessage::SetUnmanaged {
                unmanaged: self.engine.unmanaged_workloads(),
                is_disarmed,
            };
            if self.io_senders.workloads.try_send(work).is_err() {
                self.counters.work_refused_queue_full.increment();
            }
        }
        if matches!(&*event, Event::Alarm(alarm) if alarm.code == Some(AlarmCode::ConfigurationMismatch)) {
            // If it cannot begin, the alarm says what to do.
            let _ = self.begin_reload(super::reload::ReloadCause::PeerConfigDiffers);
        }
        if matches!(&*event, Event::Quorum { .. } | Event::View { .. }) {
            self.update_systemd_status();
        }
        let now_us = self.clock.now_us();
        self.latched_alarms.observe(&event, Time(now_us / 1000));
        let last_ran = |host: &str| {
            let status = self.engine.status(Time(now_us / 1000));
            status.host_named(host).map(|host| host.last_workloads.clone()).unwrap_or_default()
        };
        let recovery = self.incident_timing.observe(&event, now_us, &self.counters, last_ran);
        // A drill measures its recovery by itself.
        let recovery = recovery.filter(|_| self.engine.status(self.clock.now()).budget_exemption.is_none());
        if let Some((workload, took_us)) =
            recovery.and_then(|(id, took_us)| Some((self.cluster.workload(id)?, took_us)))
        {
            self.incident_timing.check_recovery_target(workload, took_us, now_us);
        }
        let changes_state =
            matches!(&*event, Event::Quorum { .. } | Event::Admitted { .. } | Event::Left { .. });
        if self.io_senders.telemetry.is_some() {
            self.io_senders.spool.push_event(boot_us, event);
        }
        if changes_state && self.io_senders.telemetry.is_some() {
            self.publish_state(now_us);
        }
    }

    /// The intent is durable and the quorum was checked a moment ago (SAFE-2, SAFE-5): at once, or not at all.
    fn device(&mut self, order: DeviceOrder) {
        let DeviceOrder { id, device, host, command, deadline, send_until } = order;
        let now = Time(self.clock.now_us() / 1000);
        if send_until.is_some_and(|until| now >= until) {
            // SAFE-2: what held up this loop since the engine's check has used up the time to send.
            return self
                .queued_inputs
                .push_back(EngineInput::DeviceAnswer(id, Err(DeviceError::Cancelled)).into());
        }
        let send_deadline = send_until.map(|until| self.power_orders.begin(id, until, deadline));
        let left = std::time::Duration::from_millis(deadline.since(now).0);
        let warrant = Warrant {
            deadline: Instant::now() + left,
            send_deadline,
            target_incarnation: self.engine.order_target(id),
            has_other_members: self.engine.has_other_members(),
            protected_writers: self.engine.allowed_writers(),
        };
        let work = fences::FenceWork::Order { id, device, host, command, warrant };
        if self.io_senders.devices.try_send(work).is_err() {
            self.counters.work_refused_queue_full.increment();
            self.queued_inputs
                .push_back(EngineInput::DeviceAnswer(id, Err(DeviceError::NoAnswer { waited_ms: 0 })).into());
        }
    }

    fn read_through(&mut self, neighbour: HostId, DeviceOrder { id, device, deadline, .. }: DeviceOrder) {
        let within = std::time::Duration::from_millis(deadline.since(self.clock.now()).0);
        let request =
            self.cluster.host(neighbour).zip(fences::remote_reading::request_path(&self.cluster, device));
        let work = request.map(|(host, path)| fences::FenceWork::ReadViaPeer {
            id,
            via_host: host.name.clone(),
            path,
            timeout: within,
        });
        if work.is_none_or(|work| self.io_senders.devices.try_send(work).is_err()) {
            self.queued_inputs
                .push_back(EngineInput::DeviceAnswer(id, Err(DeviceError::NoAnswer { waited_ms: 0 })).into());
        }
    }

    fn cancel(&self, id: DeviceOrderId) {
        // A full queue: the answer comes, and the engine does not know the order any more.
        let _ = self.io_senders.devices.try_send(fences::FenceWork::Cancel(id));
    }

    fn copy(&self, id: WorkloadId, order: ReplicaOrder) {
        if self.io_senders.workloads.try_send(workload::ExecutorMessage::ReplicaOrder(id, order)).is_err() {
            self.counters.work_refused_queue_full.increment();
        }
    }

    fn workload(&mut self, id: WorkloadId, act: WorkloadAction) {
        if act == WorkloadAction::Start {
            // The engine has just made sure that no other host runs it.
            self.update_peer_macs();
        }
        if self.io_senders.workloads.try_send(workload::ExecutorMessage::WorkloadOrder(id, act)).is_err() {
            self.counters.work_refused_queue_full.increment();
            let report =
                workload::not_begun_report(act, "too many operations on workloads are waiting".to_owned());
            self.queued_inputs.push_back(EngineInput::WorkloadReport(id, report).into());
        }
    }
}

/// Reboots at once, without a shutdown: nothing of this life may go on, and a shutdown could hang. Returns only if it failed.
pub(super) fn reboot(why: &str) -> String {
    last_words(&format!("reboots this host: {why}"));
    // SAFE-5: before the log, which nothing of this may wait for; the caller logs what this returns.
    let trigger = std::fs::OpenOptions::new().write(true).open(SYSRQ);
    let error = match trigger.and_then(|mut trigger| trigger.write_all(b"b")) {
        Ok(()) => return format!("rebooting this host: {why}"),
        Err(error) => error,
    };
    let also = if is_withheld(&error) { ask_the_kernel() } else { String::new() };
    format!(
        "this host must reboot: {why}. The automatic reboot failed, so reboot this host by hand now ({SYSRQ}: {error}{also})"
    )
}

/// The kernel's log outlives us on a console, in pstore or at a netconsole; without it all is as it would be.
fn last_words(words: &str) {
    let log = std::fs::OpenOptions::new().append(true).open("/dev/kmsg");
    if let Ok(mut log) = log {
        // One write is one line.
        let _ = log.write_all(format!("<2>palisade: {words}\n").as_bytes());
    }
}

/// Whether the trigger is there and only kept from us: masked in a container, or by `ProtectKernelTunables=`.
fn is_withheld(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem)
}

/// The other way to the same end; says why if this returns.
#[cfg(not(test))]
fn ask_the_kernel() -> String {
    let Err(error) = nix::sys::reboot::reboot(nix::sys::reboot::RebootMode::RB_AUTOBOOT);
    format!("; reboot(2): {error}")
}

/// No test may come near the real one.
#[cfg(test)]
fn ask_the_kernel() -> String {
    "; reboot(2): not in a test".to_owned()
}

#[cfg(test)]
mod tests {
    use nix::libc;

    use super::*;

    #[test]
    fn only_a_trigger_that_is_there_and_kept_from_us_leads_to_the_other_way() {
        for (code, withheld) in [
            (libc::EACCES, true),
            (libc::EPERM, true),
            (libc::EROFS, true),
            (libc::ENOENT, false),
            (libc::EIO, false),
        ] {
            let error = io::Error::from_raw_os_error(code);
            assert_eq!(is_withheld(&error), withheld, "{error}");
        }
    }
}
