//! One fence without an agent: its orders, its records, and its proof or the reasons why there is none.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use palisade_agent::fences::device_access;
use palisade_agent::journal::{DurableRecord, Journal, JournalHealth, JournalWriterOptions};
use palisade_client::duration::decimal_seconds;
use palisade_client::sanitize_line;
use palisade_config::{Cluster, Device, Host};
use palisade_core::record::{
    self, AlarmCode, AlarmSubject, Event, FenceFailure, FenceReason, NamedIncarnation, OrderKind, ProofBasis,
    WithheldReason, WithheldStep,
};
use palisade_devices::scsi::FenceSender;
use palisade_devices::{DeviceHandle, Warrant};
use palisade_ladder::{
    AfterFence, DeviceCommand, DeviceError as DeviceFailure, DeviceId, DeviceReading, DeviceResponse, Fence,
    FenceEffect, FenceLevel, FenceOutcome, FencePlan, FenceProof, FenceStartMode, LadderOrder, OffReading,
    ProofEvidence,
};
use palisade_os::time;
use palisade_proto::{HostId, Incarnation, Time};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::{FenceChain, device_name, effect_name};
use crate::command::{CommandError, CommandResult, print};

/// A disk that has not taken an intent after so long takes none: nothing is sent.
const DURABLE_WAIT: Duration = Duration::from_secs(5);
/// For a life that is not known here.
const NO_LIFE: [u8; 8] = [0; 8];

/// One fence by hand.
pub(super) struct DirectFence<'a> {
    cluster: &'a Cluster,
    victim: Incarnation,
    who: NamedIncarnation,
    handles: BTreeMap<DeviceId, Result<DeviceHandle, String>>,
    journal: Journal,
    durable: mpsc::Receiver<DurableRecord>,
    token: u64,
    begun: Instant,
    under_way: JoinSet<Answered>,
}

/// An order to a fence device, with its answer.
struct Answered {
    order: LadderOrder,
    answer: Result<DeviceResponse, DeviceFailure>,
    took: Duration,
}

impl<'a> DirectFence<'a> {
    pub(super) fn begin(
        cluster: &'a Cluster,
        host: &Host,
        me: Option<HostId>,
        journal: &Path,
        teller: &str,
    ) -> Result<Self, CommandError> {
        let mut life = NO_LIFE;
        ring::rand::SecureRandom::fill(&ring::rand::SystemRandom::new(), &mut life)
            .map_err(|_| CommandError::failed("the kernel provides no random bytes"))?;
        let (journal, durable) =
            Journal::open(JournalWriterOptions::new(journal.to_owned(), teller, life)).map_err(|error| {
                CommandError::failed(format!(
                    "the host was not fenced, because the audit log cannot be opened: {error}. Choose another directory with --journal"
                ))
            })?;
        let by = FenceSender {
            incarnation: Incarnation::new(me.unwrap_or(host.id), life),
            is_first_since_boot: false,
        };
        let handle =
            |device: &Device| device_access(device, cluster, me).map(|access| access.spawn(by, None));
        let devices = (0u16..).map(DeviceId).zip(&cluster.devices);
        let handles = devices
            .filter(|(_, device)| device.target_host == host.id && device.kind.agent_only_reason().is_none())
            .map(|(id, device)| (id, handle(device)))
            .collect();
        let victim = Incarnation::new(host.id, NO_LIFE);
        Ok(Self {
            cluster,
            victim,
            who: NamedIncarnation::new(&host.name, victim),
            handles,
            journal,
            durable,
            token: 0,
            begun: Instant::now(),
            under_way: JoinSet::new(),
        })
    }

    pub(super) async fn fence(&mut self, by: &str, reason: &str, chains: Vec<FenceChain>) -> CommandResult {
        let name = self.who.host.clone();
        let asked = format!("fence {name} ({reason})");
        let outcome = "fenced by this command itself, without an agent and without a quorum".to_owned();
        let about = AlarmSubject { host: Some(name.clone()), ..AlarmSubject::default() };
        self.intend(record::Operator {
            ordered_by: by.to_owned(),
            order_description: asked,
            outcome,
            statement: None,
            order: Some(OrderKind::Fence),
            refusal: None,
            subject: about,
        })
        .await?;
        let said = format!("{reason} (directly, without a quorum)");
        let because = format!("operator {by}: {said}");
        let reason = Some(FenceReason::Operator { ordered_by: by.to_owned(), reason: said });
        self.intend(record::FenceDecided { victim: self.who.clone(), reason_text: because, reason }).await?;
        let mut failures = Vec::new();
        for (effect, levels) in chains {
            match self.run_chain(effect, &levels).await? {
                Ok(proof) => return Ok(self.proven(&proof)),
                Err(why) => failures.push(why),
            }
        }
        let why = failures.join("; ");
        let victim = self.who.clone();
        self.record(record::FenceFailed {
            victim,
            reason: why.clone(),
            retry_in_ms: 0,
            reason_code: Some(FenceFailure::NotConfirmed),
            device_answers: why.clone(),
        });
        Err(CommandError::failed(format!(
            "host `{name}` is NOT proven to be off: {why}. The host may still be running, so do not start its workloads on other hosts. Make sure \
             yourself that the host has no power, then run `palisade confirm {name} --checked TEXT`"
        )))
    }

    /// One run through the levels; `Err`: why it came to no proof.
    async fn run_chain(
        &mut self,
        effect: FenceEffect,
        levels: &BTreeMap<u8, Vec<DeviceId>>,
    ) -> Result<Result<FenceProof, String>, CommandError> {
        let mut fence = Fence::new(self.victim, self.plan(effect, levels), self.now());
        let mut setbacks = Vec::new();
        loop {
            while let Some(order) = fence.poll_order(self.now()) {
                self.send(&mut fence, order).await?;
            }
            while let Some(outcome) = fence.poll_outcome() {
                match outcome {
                    FenceOutcome::Proven(proof) => {
                        self.under_way.abort_all();
                        return Ok(Ok(proof));
                    }
                    FenceOutcome::Exhausted { .. } => {
                        // The command does not try again by itself: the operator decides.
                        let _ = fence.abandon(self.now());
                        self.under_way.abort_all();
                        let why = if setbacks.is_empty() {
                            "no device confirmed that the host was fenced".to_owned()
                        } else {
                            setbacks.join("; ")
                        };
                        return Ok(Err(format!("{}: {why}", effect_name(effect))));
                    }
                    FenceOutcome::LevelFailed { failures: found, .. } => {
                        let told = found
                            .iter()
                            .map(|(id, setback)| format!("{}: {setback}", device_name(self.cluster, *id)));
                        setbacks.extend(told);
                    }
                    FenceOutcome::WrongIdentity { device, error: failure } => {
                        let what = format!(
                            "{}: {failure}. No command was sent to this device. Correct its address or identity in cluster.toml",
                            device_name(self.cluster, device)
                        );
                        self.say(&what);
                        let about = AlarmSubject {
                            device: Some(device_name(self.cluster, device)),
                            ..AlarmSubject::default()
                        };
                        self.record(record::Alarm {
                            message: what,
                            code: Some(AlarmCode::DeviceIdentityMismatch),
                            subject: about,
                        });
                    }
                    FenceOutcome::AcknowledgedUnverified { device } => {
                        let why = format!(
                            "{} acknowledged the command, but its power state could not be read",
                            device_name(self.cluster, device)
                        );
                        self.record(record::Withheld {
                            action: format!("taking {} for dead", self.who.host),
                            reason_text: why,
                            step: Some(WithheldStep::AcceptProof),
                            reason: Some(WithheldReason::NotConfirmed),
                            subject: AlarmSubject {
                                host: Some(self.who.host.clone()),
                                ..AlarmSubject::default()
                            },
                        });
                    }
                    FenceOutcome::WithheldByBudget { .. }
                    | FenceOutcome::AccessRestored { .. }
                    | FenceOutcome::AccessNotRestored { .. } => {}
                }
            }
            self.wait(&mut fence).await;
        }
    }

    fn plan(&self, effect: FenceEffect, levels: &BTreeMap<u8, Vec<DeviceId>>) -> FencePlan {
        let device = |id: &DeviceId| self.cluster.devices.get(usize::from(id.0)).map(|device| (*id, device));
        let all = || levels.values().flatten().filter_map(device);
        // No earlier read has shown its state.
        let planned = |(id, device): (DeviceId, &Device)| device.to_planned(id, false);
        let level = |ids: &Vec<DeviceId>| FenceLevel {
            devices: ids.iter().filter_map(device).map(planned).collect(),
        };
        let looks = all().all(|(_, device)| device.kind.has_fast_read());
        FencePlan {
            effect,
            levels: levels.values().map(level).collect(),
            start_mode: if looks { FenceStartMode::ReadFirst } else { FenceStartMode::CutAtOnce },
            // Who gives it back is the cluster's to say, or the operator's.
            after_off: AfterFence::StayOff,
            order_deadline: self.cluster.timing.order_deadline,
            follows_earlier_off: false,
        }
    }

    async fn send(&mut self, fence: &mut Fence, order: LadderOrder) -> Result<(), CommandError> {
        let name = device_name(self.cluster, order.device);
        let handle = match self.handles.get(&order.device) {
            Some(Ok(handle)) => handle.clone(),
            unusable => {
                let why = unusable.and_then(|handle| handle.as_ref().err().cloned());
                self.say(&format!("{name}: {}", why.as_deref().unwrap_or("the fence device cannot be used")));
                let answer = Err(DeviceFailure::Cancelled);
                fence.handle_answer(order.device, order.command, order.attempt, answer, self.now());
                return Ok(());
            }
        };
        match order.command {
            DeviceCommand::Off | DeviceCommand::On => {
                // SAFE-5: the intent is on the disk before the command leaves.
                let victim = self.who.clone();
                let (device, command, attempt) = (name.clone(), order.command, order.attempt);
                self.intend(record::OrderIntended { victim, device, command, attempt, owes_power_on: false })
                    .await?;
                self.say(&format!("{name}: sending off"));
            }
            DeviceCommand::Read | DeviceCommand::VerifyPath => {}
        }
        if self.now() >= order.deadline {
            fence.withdraw(order.device, self.now());
            return Ok(());
        }
        let deadline = self.begun + Duration::from_millis(order.deadline.0);
        self.under_way.spawn(async move {
            let sent = Instant::now();
            // By hand: no quorum to lose.
            let warrant = Warrant::from(tokio::time::Instant::from(deadline));
            let answer = handle.run(order.command, warrant).await;
            Answered { order, answer, took: sent.elapsed() }
        });
        Ok(())
    }

    /// Until a device answers, or the fence has something to do.
    async fn wait(&mut self, fence: &mut Fence) {
        let wake = fence.next_wakeup().map_or(self.begun, |at| self.begun + Duration::from_millis(at.0));
        let answered = tokio::select! {
            Some(answered) = self.under_way.join_next() => answered,
            () = tokio::time::sleep_until(wake.into()) => return fence.handle_time(self.now()),
        };
        let Ok(Answered { order, answer, took }) = answered else { return };
        let (device, words) = (device_name(self.cluster, order.device), in_words(&answer));
        self.say(&format!("{device}: {words}"));
        let took_ms = time::duration_ms(took);
        let (victim, command) = (self.who.clone(), order.command);
        let code = Some((&answer).into());
        self.record(record::OrderAnswered {
            victim,
            device,
            command,
            answer: words,
            took_ms,
            answer_code: code,
        });
        // SAFE-4: what an answer amounts to is the ladder's to say; only a reading after the order is a proof.
        fence.handle_answer(order.device, order.command, order.attempt, answer, self.now());
    }

    fn proven(&mut self, proof: &FenceProof) -> ExitCode {
        let name = self.who.host.clone();
        let (evidence, basis) = self.evidence(proof);
        let victim = self.who.clone();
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

    /// The evidence of a proof, in words and as a code.
    fn evidence(&self, proof: &FenceProof) -> (String, Option<ProofBasis>) {
        match proof.evidence() {
            ProofEvidence::PowerOff { readings, has_cut_power: cut }
            | ProofEvidence::Isolated { readings, has_cut_path: cut } => {
                let name = |reading: &OffReading| device_name(self.cluster, reading.device);
                let read = readings.iter().map(|reading| {
                    let answer = if reading.already_off {
                        "reported that the host was already off"
                    } else {
                        "acknowledged the command"
                    };
                    format!("{} {answer} and then reported `off`", name(reading))
                });
                let before = if *cut { "" } else { " (the host was off before)" };
                let told = format!("{}{before}", read.collect::<Vec<_>>().join(", "));
                (
                    told,
                    Some(ProofBasis::DevicesReadOff {
                        devices: readings.iter().map(name).collect(),
                        was_already_off: !cut,
                    }),
                )
            }
            ProofEvidence::FoundOff { .. }
            | ProofEvidence::Left
            | ProofEvidence::NewIncarnation { .. }
            | ProofEvidence::WatchdogExpired { .. }
            | ProofEvidence::Operator { .. }
            | ProofEvidence::Gossiped { .. } => (proof.to_string(), None),
        }
    }

    /// Milliseconds since this fence began.
    fn now(&self) -> Time {
        Time(time::duration_ms(self.begun.elapsed()))
    }

    fn say(&self, text: &str) {
        let ms = self.now().0;
        print(&format!("{:>9} s  {}\n", decimal_seconds(ms), sanitize_line(text)));
    }

    /// Writes a record that nothing waits for. It reaches the disk when the journal is closed, at the latest.
    fn record(&mut self, event: impl Into<Event>) {
        if let Err(error) = self.journal.try_append(&event.into(), None) {
            self.say(&format!("cannot write this step of the fence to the audit log: {error}"));
        }
    }

    /// SAFE-5: durable, or nothing is sent.
    async fn intend(&mut self, event: impl Into<Event>) -> Result<(), CommandError> {
        self.token += 1;
        let lost = |what: String| {
            CommandError::failed(format!(
                "nothing more was sent to a fence device, because the audit log cannot be written: {what}. Choose another directory with --journal"
            ))
        };
        self.journal.try_append(&event.into(), Some(self.token)).map_err(|error| lost(error.to_string()))?;
        let token = self.token;
        let durable = async {
            while let Some(done) = self.durable.recv().await {
                if done.token == token {
                    return true;
                }
            }
            false
        };
        match tokio::time::timeout(DURABLE_WAIT, durable).await {
            Ok(true) => Ok(()),
            Ok(false) | Err(_) => Err(lost(match self.journal.health() {
                JournalHealth::Failing { error } => error,
                JournalHealth::Stalled { .. } | JournalHealth::Ok => {
                    "the audit log's disk does not respond".to_owned()
                }
            })),
        }
    }

    pub(super) async fn finish(self) {
        drop(self.handles);
        if tokio::time::timeout(DURABLE_WAIT, self.journal.close()).await.is_err() {
            print("the audit log's disk does not respond. The last records may be lost\n");
        }
    }
}

fn in_words(answer: &Result<DeviceResponse, DeviceFailure>) -> String {
    match answer {
        Ok(DeviceResponse::Acknowledged) => "acknowledged".to_owned(),
        Ok(DeviceResponse::AlreadyInState) => "already off".to_owned(),
        Ok(DeviceResponse::Reading(DeviceReading::On)) => "reads on".to_owned(),
        Ok(DeviceResponse::Reading(DeviceReading::Off)) => "reads off".to_owned(),
        Ok(DeviceResponse::Reading(DeviceReading::Unknown)) => "reads unknown".to_owned(),
        Ok(DeviceResponse::PathVerified(proven)) => format!("works, identity {}", proven.identity),
        Err(failure) => failure.to_string(),
    }
}
