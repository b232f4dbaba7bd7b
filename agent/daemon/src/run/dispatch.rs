//! One input into the engine, and what the shell owes besides: answers to the local socket, signals, its own alarms.

use std::time::{Duration, SystemTime};

use palisade_client::host_off_statement::{
    HostOffStatement, STATEMENT_NAMESPACE, StatementError, UNKNOWN_INCARNATION, verify_signer,
};
use palisade_client::order::UnresolvedOrder;
use palisade_config::Host;
use palisade_core::action::{OrderRequest, VerifiedStatement as Word};
use palisade_core::action::{ServiceHealth, WorkloadReport};
use palisade_core::guest::GuestReport;
use palisade_core::record::{self, AlarmCode, AlarmSubject};
use palisade_core::status::Status;
use palisade_proto::{Time, WorkloadId};

use super::input::{LoopInput, SignalRequest};
use super::io_thread::ControlRequest;
use super::{Agent, replicas};
use crate::api::{
    ApiRequest, ForecastQuery, OperatorOrder, OrderResponse, ReceivedRemoteOrder, UnverifiedStatement,
};
use crate::fences;
use crate::identity::boottime_ms;
use crate::journal::JournalHealth;
use crate::order_deadline::check_deadline;
use crate::systemd::{self, StopKind};

/// A host that shuts down waits for a migration that goes on. This is `TimeoutStopSec=` of the unit, for what follows the migration.
const AFTER_MIGRATION: std::time::Duration = std::time::Duration::from_secs(420);
use crate::telemetry::TelemetryMessage;

/// How often this host's state is told while nothing happens.
const STATE_US: u64 = 10_000_000;
/// How often this shell looks for what has begun or ended: the precision of the times in `palisade status`.
const SINCE_US: u64 = 1_000_000;
/// How long a journal that did not take a record is said to fail, unless it says otherwise itself.
const REFUSED: Duration = Duration::from_secs(1);

impl Agent {
    /// Commands one input to the engine. `now_us` was read after it had arrived.
    pub(super) fn handle_input(&mut self, input: LoopInput, now_us: u64) {
        let now = Time(now_us / 1000);
        match input {
            LoopInput::Engine(input) => {
                if let palisade_core::EngineInput::WorkloadReport(id, report) = &input {
                    tracing::debug!(workload = id.0, ?report, "workload");
                    if let WorkloadReport::KilledAfterFailedStop(_) = report {
                        self.killed_at.insert(*id, now);
                    }
                    if matches!(
                        report,
                        WorkloadReport::Started
                            | WorkloadReport::ServiceHealthChanged(ServiceHealth::Healthy)
                    ) {
                        self.io_senders.workload_started.notify_one();
                    }
                }
                let is_about_neighbours = matches!(&input, palisade_core::EngineInput::Heartbeat(said) if !said.neighbour_info.macs.is_empty());
                // `systemctl stop` cannot ask anybody.
                if let palisade_core::EngineInput::Leave(_) = &input {
                    self.engine.protection_losses_of_stop().iter().for_each(|loss| tracing::warn!("{loss}"));
                }
                let migrates = matches!(
                    input,
                    palisade_core::EngineInput::WorkloadReport(
                        _,
                        WorkloadReport::Guest(GuestReport::Migrating { .. })
                    )
                );
                if migrates && self.engine.is_leaving() {
                    systemd::extend_stop_timeout(AFTER_MIGRATION);
                }
                self.feed_engine(input, now);
                if is_about_neighbours {
                    self.update_peer_macs();
                }
            }
            LoopInput::Request(request) => self.answer(request, now),
            LoopInput::Signal(asked) => self.obey(asked, now),
            LoopInput::ConfigReloaded(setup) => self.finish_reload(setup, now),
            LoopInput::LastHealthyAt(id, time) => drop(self.last_healthy_at.insert(id, time)),
            LoopInput::UninstalledWorkloads(alarms) => {
                alarms.iter().for_each(|alarm| tracing::warn!("{alarm}"));
                self.uninstalled_workloads = alarms;
            }
            LoopInput::StartDoubts(id, doubts) => drop(self.start_doubts.insert(id, doubts)),
            LoopInput::ReplicaDetails(id, details) => self.handle_replica_details(id, *details, now),
        }
    }

    /// Commands the engine an input that nobody waits for the answer to.
    pub(super) fn feed_engine(&mut self, input: palisade_core::EngineInput, now: Time) {
        // Only requests and configurations are ever refused.
        drop(self.engine.handle(input, now));
    }

    fn obey(&mut self, asked: SignalRequest, now: Time) {
        tracing::info!(?asked, "signal");
        match asked {
            // A second signal hurries nothing: the workloads have their stop time-outs.
            SignalRequest::Terminate | SignalRequest::Restart if self.is_leaving => {}
            SignalRequest::Terminate => {
                self.is_leaving = true;
                if self.io_senders.control.try_send(ControlRequest::QueryStopKind).is_err() {
                    // Nobody to ask: a stop is always right, and merely slower for the workloads.
                    self.queued_inputs.push_back(LoopInput::stop(StopKind::Stop));
                }
            }
            SignalRequest::Restart => {
                self.is_leaving = true;
                self.feed_engine(palisade_core::EngineInput::Restart, now);
            }
            // Whoever sends a signal reads in the log what came of it.
            SignalRequest::Reload => drop(self.begin_reload(super::reload::ReloadCause::OperatorRequest)),
        }
    }

    fn answer(&mut self, request: ApiRequest, now: Time) {
        match request {
            ApiRequest::Status { reply } => drop(reply.send(self.status(now))),
            ApiRequest::Order(order) => {
                let outcome = match check_deadline(order.received_at, Time(boottime_ms())) {
                    Ok(()) => self.order(&order, now),
                    Err(message) => {
                        tracing::warn!(order = ?order.action, "an operator's command was not carried out: {message}");
                        OrderResponse::refused(message)
                    }
                };
                // Whoever asked may have gone.
                drop(order.reply.send(outcome));
            }
            ApiRequest::PreviewLosses { order: wanted, statuses: reports, reply } => {
                // The order itself is told that there is nothing of that name.
                let request = wanted.into_request(&self.cluster, String::new()).ok();
                let losses = request.map(|request| {
                    if let OrderRequest::AcceptLoss { workload, .. } = request {
                        return replicas::describe_lost_writes(
                            &self.status(now),
                            workload,
                            SystemTime::now(),
                        );
                    }
                    self.engine.protection_losses(&request, Some(&reports), now)
                });
                drop(reply.send(losses.unwrap_or_default()));
            }
            ApiRequest::FindExecutingHost { order: wanted, reply } => {
                let request = wanted.into_request(&self.cluster, String::new()).ok();
                let executing_host = request.and_then(|request| self.engine.executing_host(&request, now));
                let name =
                    executing_host.and_then(|host| self.cluster.host(host)).map(|host| host.name.clone());
                drop(reply.send(name));
            }
            ApiRequest::Forecast { query: ForecastQuery::EachMemberCrash, statuses: reports, reply } => {
                drop(reply.send(self.renew_forecast(&reports, now)));
            }
            ApiRequest::Forecast {
                query: ForecastQuery::Departure { host, site, departure },
                statuses: reports,
                reply,
            } => {
                let is_lost =
                    |one: &&Host| Some(&one.name) == host.as_ref() || (site.is_some() && one.site == site);
                let lost: Vec<_> = self.cluster.hosts.iter().filter(is_lost).map(|one| one.id).collect();
                let prediction =
                    (!lost.is_empty()).then(|| self.engine.forecast(&lost, departure, &reports, now));
                drop(reply.send(prediction.into_iter().collect()));
            }
            ApiRequest::RecordEvent(event) => self.record_event(None, event),
            ApiRequest::Reload { reason, reply } => {
                match self.begin_reload(super::reload::ReloadCause::OperatorRequest) {
                    Ok(()) => {
                        self.reload_reply = Some(reply);
                        if let Some(outcome) = reason {
                            self.record_event(None, Box::new(record::Configuration { outcome }.into()));
                        }
                    }
                    Err(message) => drop(reply.send(OrderResponse::refused(message))),
                }
            }
            ApiRequest::RemoteOrder(ReceivedRemoteOrder {
                action: wanted,
                signer: by,
                description: order,
                signed_text: text,
                received_at: given,
                reply,
            }) => {
                let wanted =
                    wanted.and_then(|wanted| check_deadline(given, Time(boottime_ms())).map(|()| wanted));
                let request = wanted.and_then(|wanted| {
                    wanted.into_request(&self.cluster, by.clone()).map_err(OrderResponse::message)
                });
                let order = palisade_core::action::ReceivedRemoteOrder {
                    request,
                    signed_by: by,
                    description: order,
                    signed_text: text,
                };
                let outcome = self.outcome(palisade_core::EngineInput::RemoteOrder(order), now);
                drop(reply.send(outcome));
            }
        }
    }

    fn order(&mut self, order: &OperatorOrder, now: Time) -> OrderResponse {
        let mut request = match order.action.clone().into_request(&self.cluster, order.caller.to_string()) {
            Ok(request) => request,
            Err(unknown) => return unknown,
        };
        if let OrderRequest::AcceptLoss { generation_nonce: loss, .. } = &mut request {
            match replicas::new_data_loss_id() {
                Ok(new) => *loss = new,
                Err(why) => return OrderResponse::refused(why),
            }
        }
        if let OrderRequest::ConfirmDead { host, reason, statement, .. } = &mut request {
            *statement = self.check_confirmation(*host, order, now);
            if let Some(overridden) = order.power_check.describe_override() {
                *reason = format!("{reason}; {overridden}");
            }
        }
        self.request(request, now)
    }

    /// Whether the other hosts cannot be heard because of this one.
    pub(super) fn network_outage(&self) -> Option<String> {
        let elsewhere = self.cluster.has_direct_cable || self.witness_transport.is_connected();
        if elsewhere { None } else { self.links.network_outage() }
    }

    /// The statement of a confirmation, and which of the configured operators has signed it.
    pub(super) fn verify_statement(
        &self,
        order: &OperatorOrder,
        now: Time,
    ) -> Result<Option<Word>, StatementError> {
        let Some(UnverifiedStatement { text, signature }) = &order.statement else { return Ok(None) };
        let status = self.engine.status(now);
        let UnresolvedOrder { subject: name, reason, .. } = &order.action;
        let life = status.hosts.iter().find(|host| host.name == *name);
        let life = life.and_then(|host| host.incarnation.as_deref()).unwrap_or(UNKNOWN_INCARNATION);
        let statement = HostOffStatement::parse(text)?;
        statement.check_matches([&self.cluster.name, name, life, reason], SystemTime::now())?;
        let operators = &self.cluster.operators;
        // Where none is named, nobody here knows whose a signature is; it is kept.
        let signature = signature.as_deref().unwrap_or_default();
        let signer = (!signature.is_empty() && !operators.is_empty())
            .then(|| verify_signer(STATEMENT_NAMESPACE, operators, text, signature))
            .transpose()?
            .map(|operator| operator.name.clone());
        Ok(Some(Word { text: format!("{text}{signature}"), evidence: statement.evidence, signer }))
    }

    fn request(&mut self, request: OrderRequest, now: Time) -> OrderResponse {
        self.outcome(palisade_core::EngineInput::Request(request), now)
    }

    fn outcome(&mut self, asked: palisade_core::EngineInput, now: Time) -> OrderResponse {
        match self.engine.handle(asked, now) {
            Ok(message) => OrderResponse::Accepted { message },
            Err(message) => OrderResponse::refused(message),
        }
    }

    /// The engine's view, and what only the shell knows.
    pub(super) fn status(&mut self, now: Time) -> Status {
        let mut status = self.engine.status(now);
        status.version = Some(palisade_client::versions::VERSION.to_owned());
        self.own_alarms().into_iter().for_each(|(code, what)| status.add_alarm(code, what));
        for alarm in self.io_receivers.part_alarms.borrow().iter() {
            let about = AlarmSubject {
                host: Some(status.host.clone()),
                host_part: Some(alarm.part.clone()),
                ..AlarmSubject::default()
            };
            status.add_alarm_about(alarm.code, about, alarm.message.clone());
        }
        for workload in &mut status.workloads {
            workload.killed_ago_ms = self.killed_at.get(&WorkloadId(workload.id)).map(|at| now.since(*at).0);
        }
        self.add_replica_details(&mut status, now);
        status.jobs = self.io_receivers.job_statuses.borrow().values().cloned().collect();
        status.add_notes(&self.io_receivers.note_heads.borrow());
        self.add_replica_lag_alarms(&mut status, now);
        self.latched_alarms.add_alarms(&mut status, now);
        self.add_forecast(&mut status, now);
        self.state_ages.add_times(&mut status, now);
        // Each status counts, so that a program also learns the end of a state that only it has seen.
        if self.announced_status.as_ref().is_none_or(|before| status.has_changed_since(before)) {
            self.io_senders.status_changed.notify_one();
            self.announced_status = std::fs::File::create(palisade_client::status_watch::TRIGGER_FILE)
                .is_ok()
                .then(|| status.clone());
        }
        status
    }

    /// The alarms that the engine cannot know: about this host's connections, files and packages.
    fn own_alarms(&self) -> Vec<(AlarmCode, String)> {
        let mut alarms = self.links.alarms();
        let mut add = |code, what: Vec<String>| alarms.extend(what.into_iter().map(|what| (code, what)));
        add(AlarmCode::NetworkLost, self.network_outage().into_iter().collect());
        if self.io_senders.telemetry.is_some() {
            let trouble = self.io_senders.telemetry_session.failure();
            let trouble = trouble.map(|trouble| format!("no connection to the telemetry broker: {trouble}"));
            add(
                AlarmCode::TelemetryFailed,
                trouble.into_iter().chain(self.io_senders.spool.alarm()).collect(),
            );
        }
        add(AlarmCode::RecoveryTargetMissed, self.incident_timing.missed_targets(self.state_ages_checked_us));
        add(AlarmCode::PrivilegeMissing, self.missing_privileges.clone());
        add(AlarmCode::WorkloadNotInstalled, self.uninstalled_workloads.clone());
        add(AlarmCode::ConfigurationRefused, self.config_watch.alarm().into_iter().collect());
        add(AlarmCode::RecordingFailed, self.engine.alarm().into_iter().collect());
        let witness = self
            .cluster
            .witness
            .as_ref()
            .and_then(|_| self.witness_transport.alarm(self.cluster.timing.lease));
        alarms.extend(witness);
        alarms.extend(self.watchdog.alarms());
        alarms.extend(self.addresses.problems.alarms());
        alarms
    }

    /// The peers hear from the engine whether somebody should look at this host.
    fn tell_own_alarms(&mut self, now_us: u64) {
        self.alarms_checked_us = now_us;
        self.update_peer_macs();
        let alarmed = self.is_replica_behind
            || self.latched_alarms.has_active(Time(now_us / 1000))
            || !self.io_receivers.part_alarms.borrow().is_empty()
            || !self.own_alarms().is_empty();
        if alarmed != self.has_alarms {
            self.has_alarms = alarmed;
            self.queued_inputs.push_back(palisade_core::EngineInput::ExternalAlarms(alarmed).into());
        }
    }

    /// Which MAC addresses belong to other hosts.
    pub(super) fn update_peer_macs(&self) {
        self.addresses.neighbours.update_from_reports(&self.cluster, self.engine.neighbours());
    }

    /// After each turn: what announces nothing by itself.
    pub(super) fn run_housekeeping(&mut self) {
        self.links.retry_binds();
        self.counters.loop_turns.increment();
        // A record that was not taken is held against the journal for a while: a retry a second, not one a turn.
        self.last_append_error.take_if(|(_, since)| since.elapsed() >= REFUSED);
        // SAFE-5: a stuck disk is noticed by its silence.
        let trouble = match self.journal.health() {
            JournalHealth::Ok => self.last_append_error.as_ref().map(|(error, _)| error.clone()),
            JournalHealth::Failing { error } => Some(error),
            // Without its age, which would be news at each look.
            JournalHealth::Stalled { .. } => Some("the disk has not responded for more than 2 s".to_owned()),
        };
        if trouble != self.journal_error {
            self.journal_error.clone_from(&trouble);
            self.queued_inputs.push_back(palisade_core::EngineInput::JournalState(trouble).into());
        }
        if let Some(own) = self.addresses.neighbours.take_local_update(&self.cluster) {
            self.queued_inputs.push_back(palisade_core::EngineInput::OwnNeighbourInfo(own).into());
        }
        if let Some((peer, silent)) = self.links.poll_silent_links() {
            self.queued_inputs.push_back(palisade_core::EngineInput::SilentLinks(peer, silent).into());
        }
        let warm = self.engine.should_keep_device_sessions();
        if warm != self.are_sessions_warm
            && self.io_senders.devices.try_send(fences::FenceWork::KeepSessionsWarm(warm)).is_ok()
        {
            self.are_sessions_warm = warm;
        }
        let now_us = self.clock.now_us();
        if self.service_watchdog.is_feed_due(Time(now_us / 1000), &mut self.io_receivers.signs_of_life) {
            crate::systemd::feed_watchdog();
        }
        self.watchdog.retry_disarm(Time(now_us / 1000));
        if now_us.saturating_sub(self.alarms_checked_us) >= STATE_US {
            self.tell_own_alarms(now_us);
        }
        if now_us / SINCE_US != self.state_ages_checked_us / SINCE_US {
            self.state_ages_checked_us = now_us;
            let status = self.status(Time(now_us / 1000));
            self.incident_timing.forget_resolved(&status);
        }
        if self.io_senders.telemetry.is_some() && now_us.saturating_sub(self.state_published_us) >= STATE_US {
            self.publish_state(now_us);
        }
    }

    /// Tells central monitoring this host's state; shed if the queue is full.
    pub(super) fn publish_state(&mut self, now_us: u64) {
        self.state_published_us = now_us;
        self.io_senders.spool.report_dropped_events();
        let status = Box::new(self.status(Time(now_us / 1000)));
        if let Some(telemetry) = &self.io_senders.telemetry
            && telemetry.try_send(TelemetryMessage::State(status)).is_err()
        {
            self.counters.telemetry_dropped.increment();
        }
    }

    /// One line for `systemctl status`.
    pub(super) fn update_systemd_status(&mut self) {
        let now = self.clock.now();
        let view: Vec<&str> = self
            .engine
            .view()
            .iter()
            .filter_map(|who| self.cluster.host(who.host))
            .map(|host| host.name.as_str())
            .collect();
        let quorum = if self.engine.is_quorate(now) { "quorate" } else { "not quorate" };
        systemd::notify_status(&format!("{quorum}; connected hosts: {}", view.join(", ")));
    }
}
