//! Operates the fence devices for `palisade fence --direct`, and records each step in the audit log.
//!
//! The decisions are made by [`Fence`], the same state machine that the agent uses. It does no I/O: it issues
//! orders for devices, receives their answers, and eventually yields a *proof* that the host is off or
//! isolated. This file sends those orders, and feeds the answers and the time back.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use palisade_agent::fences::device_access;
use palisade_agent::journal::{DurableRecord, Journal, JournalHealth, JournalWriterOptions};
use palisade_client::duration::decimal_seconds;
use palisade_client::sanitize_line;
use palisade_config::{Cluster, Host};
use palisade_core::record::{
    self, AlarmCode, AlarmSubject, Event, FenceFailure, FenceReason, NamedIncarnation, OrderKind, ProofBasis,
    WithheldReason, WithheldStep,
};
use palisade_devices::scsi::FenceSender;
use palisade_devices::{DeviceHandle, Warrant};
use palisade_ladder::{
    AfterFence, DeviceCommand, DeviceError, DeviceId, DeviceReading, DeviceResponse, Fence, FenceEffect,
    FenceLevel, FenceOutcome, FencePlan, FenceProof, FenceStartMode, LadderOrder, OffReading, ProofEvidence,
};
use palisade_os::time;
use palisade_proto::{HostId, Incarnation, Time};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::{FenceChain, device_name, effect_name};
use crate::command::{CommandError, CommandResult, print};

/// How long to wait for a record to reach the disk of the audit log.
const JOURNAL_SYNC_TIMEOUT: Duration = Duration::from_secs(5);
/// Stands in for the id of the target's incarnation (its current boot), which only agents know.
const UNKNOWN_INCARNATION_ID: [u8; 8] = [0; 8];

/// A fence of one host that is in progress.
pub(super) struct DirectFence<'a> {
    cluster: &'a Cluster,
    victim: Incarnation,
    /// The victim (the host that is being fenced) in the form that the audit log uses.
    named_victim: NamedIncarnation,
    /// The driver of each device, or the reason why the driver could not be set up.
    handles: BTreeMap<DeviceId, Result<DeviceHandle, String>>,
    journal: Journal,
    /// Receives the token of each record that has reached the disk. A token is a sequence number that
    /// [`Self::record_durably`] assigns.
    durable_records: mpsc::Receiver<DurableRecord>,
    last_token: u64,
    started_at: Instant,
    pending_orders: JoinSet<AnsweredOrder>,
}

/// An order to a fence device, with its answer.
struct AnsweredOrder {
    order: LadderOrder,
    answer: Result<DeviceResponse, DeviceError>,
    duration: Duration,
}

enum ChainOutcome {
    Proven(FenceProof),
    /// Every level has failed. The text gives the reasons.
    Failed(String),
}

impl<'a> DirectFence<'a> {
    /// Opens the audit log, and starts the drivers of the devices that fence `target`.
    pub(super) fn begin(
        cluster: &'a Cluster,
        target: &Host,
        local_host: Option<HostId>,
        journal_dir: &Path,
        journal_author: &str,
    ) -> Result<Self, CommandError> {
        // The audit log and the drivers identify each run of an agent by a random incarnation id, so this
        // command generates one for itself.
        let mut own_incarnation_id = [0; 8];
        ring::rand::SecureRandom::fill(&ring::rand::SystemRandom::new(), &mut own_incarnation_id)
            .map_err(|_| CommandError::failed("the kernel provides no random bytes"))?;
        let journal_options =
            JournalWriterOptions::new(journal_dir.to_owned(), journal_author, own_incarnation_id);
        let (journal, durable_records) = Journal::open(journal_options).map_err(|error| {
            CommandError::failed(format!(
                "the host was not fenced, because the audit log cannot be opened: {error}. Choose another directory with --journal"
            ))
        })?;

        let sender = FenceSender {
            incarnation: Incarnation::new(local_host.unwrap_or(target.id), own_incarnation_id),
            is_first_since_boot: false,
        };
        let mut handles = BTreeMap::new();
        for (id, device) in (0u16..).map(DeviceId).zip(&cluster.devices) {
            if device.target_host == target.id && device.kind.agent_only_reason().is_none() {
                let handle =
                    device_access(device, cluster, local_host).map(|access| access.spawn(sender, None));
                handles.insert(id, handle);
            }
        }

        let victim = Incarnation::new(target.id, UNKNOWN_INCARNATION_ID);
        Ok(Self {
            cluster,
            victim,
            named_victim: NamedIncarnation::new(&target.name, victim),
            handles,
            journal,
            durable_records,
            last_token: 0,
            started_at: Instant::now(),
            pending_orders: JoinSet::new(),
        })
    }

    /// Records the operator's decision, and tries each chain (the devices that cut power, storage or network)
    /// in turn until one yields a proof.
    pub(super) async fn fence(
        &mut self,
        operator: &str,
        reason: &str,
        chains: Vec<FenceChain>,
    ) -> CommandResult {
        let name = self.named_victim.host.clone();
        self.record_durably(record::Operator {
            ordered_by: operator.to_owned(),
            order_description: format!("fence {name} ({reason})"),
            outcome: "fenced by this command itself, without an agent and without a quorum".to_owned(),
            statement: None,
            order: Some(OrderKind::Fence),
            refusal: None,
            subject: AlarmSubject { host: Some(name.clone()), ..AlarmSubject::default() },
        })
        .await?;
        let full_reason = format!("{reason} (directly, without a quorum)");
        self.record_durably(record::FenceDecided {
            victim: self.named_victim.clone(),
            reason_text: format!("operator {operator}: {full_reason}"),
            reason: Some(FenceReason::Operator { ordered_by: operator.to_owned(), reason: full_reason }),
        })
        .await?;

        let mut failures = Vec::new();
        for (effect, levels) in chains {
            match self.run_chain(effect, &levels).await? {
                ChainOutcome::Proven(proof) => return Ok(self.report_proof(&proof)),
                ChainOutcome::Failed(failure) => failures.push(failure),
            }
        }

        let failures = failures.join("; ");
        self.record(record::FenceFailed {
            victim: self.named_victim.clone(),
            reason: failures.clone(),
            retry_in_ms: 0,
            reason_code: Some(FenceFailure::NotConfirmed),
            device_answers: failures.clone(),
        });
        Err(CommandError::failed(format!(
            "host `{name}` is NOT confirmed off: {failures}. The host may still be running, so do not start its workloads on other hosts. Check for yourself that the host has no power, then run `palisade confirm {name} --checked TEXT`"
        )))
    }

    /// Tries the levels of one chain once. Returns an error only if the audit log cannot be written.
    async fn run_chain(
        &mut self,
        effect: FenceEffect,
        levels: &BTreeMap<u8, Vec<DeviceId>>,
    ) -> Result<ChainOutcome, CommandError> {
        let mut fence = Fence::new(self.victim, self.plan(effect, levels), self.now());
        let mut device_failures = Vec::new();
        loop {
            while let Some(order) = fence.poll_order(self.now()) {
                self.send_order(&mut fence, order).await?;
            }
            while let Some(outcome) = fence.poll_outcome() {
                match outcome {
                    FenceOutcome::Proven(proof) => {
                        self.pending_orders.abort_all();
                        return Ok(ChainOutcome::Proven(proof));
                    }
                    FenceOutcome::Exhausted { .. } => {
                        // An agent would start over after a pause. Here the operator decides whether to
                        // retry.
                        let _ = fence.abandon(self.now());
                        self.pending_orders.abort_all();
                        let reason = if device_failures.is_empty() {
                            "no device confirmed that the host was fenced".to_owned()
                        } else {
                            device_failures.join("; ")
                        };
                        return Ok(ChainOutcome::Failed(format!("{}: {reason}", effect_name(effect))));
                    }
                    FenceOutcome::LevelFailed { failures, .. } => {
                        for (device, failure) in &failures {
                            device_failures
                                .push(format!("{}: {failure}", device_name(self.cluster, *device)));
                        }
                    }
                    FenceOutcome::WrongIdentity { device, error } => {
                        self.report_wrong_identity(device, &error)
                    }
                    FenceOutcome::AcknowledgedUnverified { device } => self.record_unverified_off(device),
                    FenceOutcome::WithheldByBudget { .. }
                    | FenceOutcome::AccessRestored { .. }
                    | FenceOutcome::AccessNotRestored { .. } => {}
                }
            }
            self.handle_next_event(&mut fence).await;
        }
    }

    fn plan(&self, effect: FenceEffect, levels: &BTreeMap<u8, Vec<DeviceId>>) -> FencePlan {
        let look_up = |id: &DeviceId| self.cluster.devices.get(usize::from(id.0)).map(|device| (*id, device));
        // Unlike an agent, this command has no earlier reading of any device.
        let was_read_on = false;
        let plan_level = |ids: &Vec<DeviceId>| FenceLevel {
            devices: ids
                .iter()
                .filter_map(look_up)
                .map(|(id, device)| device.to_planned(id, was_read_on))
                .collect(),
        };
        let all_have_fast_read =
            levels.values().flatten().filter_map(look_up).all(|(_, device)| device.kind.has_fast_read());
        FencePlan {
            effect,
            levels: levels.values().map(plan_level).collect(),
            start_mode: if all_have_fast_read {
                FenceStartMode::ReadFirst
            } else {
                FenceStartMode::CutAtOnce
            },
            // Powering the host on again is left to the cluster or the operator.
            after_off: AfterFence::StayOff,
            order_deadline: self.cluster.timing.order_deadline,
            follows_earlier_off: false,
        }
    }

    /// Sends `order` to its device in the background. [`Self::handle_next_event`] receives the answer.
    async fn send_order(&mut self, fence: &mut Fence, order: LadderOrder) -> Result<(), CommandError> {
        let name = device_name(self.cluster, order.device);
        let handle = match self.handles.get(&order.device) {
            Some(Ok(handle)) => handle.clone(),
            unusable => {
                let error = unusable.and_then(|handle| handle.as_ref().err().cloned());
                self.print_progress(&format!(
                    "{name}: {}",
                    error.as_deref().unwrap_or("the fence device cannot be used")
                ));
                let answer = Err(DeviceError::Cancelled);
                fence.handle_answer(order.device, order.command, order.attempt, answer, self.now());
                return Ok(());
            }
        };
        match order.command {
            DeviceCommand::Off | DeviceCommand::On => {
                // SAFE-5: the audit log must have the order on disk before the device receives it.
                self.record_durably(record::OrderIntended {
                    victim: self.named_victim.clone(),
                    device: name.clone(),
                    command: order.command,
                    attempt: order.attempt,
                    owes_power_on: false,
                })
                .await?;
                self.print_progress(&format!("{name}: sending off"));
            }
            DeviceCommand::Read | DeviceCommand::VerifyPath => {}
        }
        if self.now() >= order.deadline {
            fence.withdraw(order.device, self.now());
            return Ok(());
        }
        let deadline = self.started_at + Duration::from_millis(order.deadline.0);
        self.pending_orders.spawn(async move {
            let sent_at = Instant::now();
            // A warrant is the driver's time-limited permission to send a command. An agent's warrant ends
            // when the agent loses its quorum. This command has no quorum to lose, so its warrant lasts until
            // the deadline.
            let warrant = Warrant::from(tokio::time::Instant::from(deadline));
            let answer = handle.run(order.command, warrant).await;
            AnsweredOrder { order, answer, duration: sent_at.elapsed() }
        });
        Ok(())
    }

    /// Waits for a device's answer or for the next timer of `fence`, and passes that event to `fence`.
    async fn handle_next_event(&mut self, fence: &mut Fence) {
        let wake_at = fence
            .next_wakeup()
            .map_or(self.started_at, |time| self.started_at + Duration::from_millis(time.0));
        let task_result = tokio::select! {
            Some(task_result) = self.pending_orders.join_next() => task_result,
            () = tokio::time::sleep_until(wake_at.into()) => return fence.handle_time(self.now()),
        };
        let Ok(AnsweredOrder { order, answer, duration }) = task_result else { return };

        let device = device_name(self.cluster, order.device);
        let description = describe_answer(&answer);
        self.print_progress(&format!("{device}: {description}"));
        self.record(record::OrderAnswered {
            victim: self.named_victim.clone(),
            device,
            command: order.command,
            answer: description,
            took_ms: time::duration_ms(duration),
            answer_code: Some((&answer).into()),
        });
        // SAFE-4: only the state machine interprets answers. An acknowledgement proves nothing without a
        // later reading of "off".
        fence.handle_answer(order.device, order.command, order.attempt, answer, self.now());
    }

    fn report_wrong_identity(&mut self, device: DeviceId, error: &DeviceError) {
        let name = device_name(self.cluster, device);
        let message = format!(
            "{}: {error}. No command was sent to this device. Correct its address or identity in cluster.toml",
            name
        );
        self.print_progress(&message);
        self.record(record::Alarm {
            message,
            code: Some(AlarmCode::DeviceIdentityMismatch),
            subject: AlarmSubject { device: Some(name), ..AlarmSubject::default() },
        });
    }

    /// Records that the host does not count as off, because `device` acknowledged the order but could not be
    /// read.
    fn record_unverified_off(&mut self, device: DeviceId) {
        let host = self.named_victim.host.clone();
        self.record(record::Withheld {
            action: format!("taking {host} for dead"),
            reason_text: format!(
                "{} acknowledged the command, but its power state could not be read",
                device_name(self.cluster, device)
            ),
            step: Some(WithheldStep::AcceptProof),
            reason: Some(WithheldReason::NotConfirmed),
            subject: AlarmSubject { host: Some(host), ..AlarmSubject::default() },
        });
    }

    /// Records and prints that the host is off, or that it is only isolated.
    fn report_proof(&mut self, proof: &FenceProof) -> ExitCode {
        let name = self.named_victim.host.clone();
        let (evidence, basis) = self.describe_evidence(proof);
        let victim = self.named_victim.clone();
        let kind = proof.kind().name().to_owned();
        if proof.proves_death() {
            self.record(record::Dead { victim, proof_kind: kind.clone(), evidence: evidence.clone(), basis });
            print(&format!(
                "\nPROVEN {kind}: {evidence}\nHost `{name}` is off, and stays off until you power it on. The cluster does not know this yet.\n\
                 To tell the cluster, run `palisade confirm {name} --checked TEXT` on a running host.\n"
            ));
        } else {
            self.record(record::Isolated {
                victim,
                proof_kind: kind.clone(),
                evidence: evidence.clone(),
                freed_workloads: Vec::new(),
                basis,
            });
            print(&format!(
                "\nPROVEN {kind}: {evidence}\nHost `{name}` is isolated, but NOT confirmed off. The host may still be running, so power it off by hand.\n"
            ));
        }
        ExitCode::SUCCESS
    }

    /// Returns the evidence of `proof` as text, and in the structured form for the audit log.
    fn describe_evidence(&self, proof: &FenceProof) -> (String, Option<ProofBasis>) {
        match proof.evidence() {
            ProofEvidence::PowerOff { readings, has_cut_power: has_switched }
            | ProofEvidence::Isolated { readings, has_cut_path: has_switched } => {
                let name_of = |reading: &OffReading| device_name(self.cluster, reading.device);
                let mut clauses = Vec::new();
                for reading in readings {
                    let answer = if reading.already_off {
                        "reported that the host was already off"
                    } else {
                        "acknowledged the command"
                    };
                    clauses.push(format!("{} {answer} and then reported `off`", name_of(reading)));
                }
                let suffix = if *has_switched { "" } else { " (the host was off before)" };
                let basis = ProofBasis::DevicesReadOff {
                    devices: readings.iter().map(name_of).collect(),
                    was_already_off: !has_switched,
                };
                (format!("{}{suffix}", clauses.join(", ")), Some(basis))
            }
            ProofEvidence::FoundOff { .. }
            | ProofEvidence::Left
            | ProofEvidence::NewIncarnation { .. }
            | ProofEvidence::WatchdogExpired { .. }
            | ProofEvidence::Operator { .. }
            | ProofEvidence::Gossiped { .. } => (proof.to_string(), None),
        }
    }

    /// Returns the time since the start of this fence, which serves as the state machine's clock.
    fn now(&self) -> Time {
        Time(time::duration_ms(self.started_at.elapsed()))
    }

    fn print_progress(&self, text: &str) {
        let elapsed_ms = self.now().0;
        print(&format!("{:>9} s  {}\n", decimal_seconds(elapsed_ms), sanitize_line(text)));
    }

    /// Appends a record to the audit log without waiting. The record reaches the disk in [`Self::finish`] at
    /// the latest.
    fn record(&mut self, event: impl Into<Event>) {
        if let Err(error) = self.journal.try_append(&event.into(), None) {
            self.print_progress(&format!("cannot write this step of the fence to the audit log: {error}"));
        }
    }

    /// Appends a record to the audit log, and waits until it is on the disk.
    ///
    /// SAFE-5: if this fails, the caller must not send any further command to a device.
    async fn record_durably(&mut self, event: impl Into<Event>) -> Result<(), CommandError> {
        self.last_token += 1;
        let journal_error = |reason: String| {
            CommandError::failed(format!(
                "nothing more was sent to a fence device, because the audit log cannot be written: {reason}. Choose another directory with --journal"
            ))
        };
        self.journal
            .try_append(&event.into(), Some(self.last_token))
            .map_err(|error| journal_error(error.to_string()))?;
        let token = self.last_token;
        let wait_for_sync = async {
            while let Some(durable) = self.durable_records.recv().await {
                if durable.token == token {
                    return true;
                }
            }
            false
        };
        match tokio::time::timeout(JOURNAL_SYNC_TIMEOUT, wait_for_sync).await {
            Ok(true) => Ok(()),
            Ok(false) | Err(_) => Err(journal_error(match self.journal.health() {
                JournalHealth::Failing { error } => error,
                JournalHealth::Stalled { .. } | JournalHealth::Ok => {
                    "the audit log's disk does not respond".to_owned()
                }
            })),
        }
    }

    /// Stops the drivers, and flushes the audit log.
    pub(super) async fn finish(self) {
        drop(self.handles);
        if tokio::time::timeout(JOURNAL_SYNC_TIMEOUT, self.journal.close()).await.is_err() {
            print("the audit log's disk does not respond. The last records may be lost\n");
        }
    }
}

fn describe_answer(answer: &Result<DeviceResponse, DeviceError>) -> String {
    match answer {
        Ok(DeviceResponse::Acknowledged) => "acknowledged".to_owned(),
        Ok(DeviceResponse::AlreadyInState) => "already off".to_owned(),
        Ok(DeviceResponse::Reading(DeviceReading::On)) => "reads on".to_owned(),
        Ok(DeviceResponse::Reading(DeviceReading::Off)) => "reads off".to_owned(),
        Ok(DeviceResponse::Reading(DeviceReading::Unknown)) => "reads unknown".to_owned(),
        Ok(DeviceResponse::PathVerified(verified)) => format!("works, identity {}", verified.identity),
        Err(error) => error.to_string(),
    }
}
