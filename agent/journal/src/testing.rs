//! Builds journals for tests.

use std::path::Path;

use palisade_core::record::{
    self, AlarmSubject, Event, LostHost, NamedIncarnation, NamedWorkload, WorkloadState,
};
use palisade_ladder::DeviceCommand;
use palisade_proto::WorkloadId;
use serde::Deserialize as _;

use crate::files;
use crate::incident::parse_event;
use crate::line::{DraftRecord, JournalLine, LineHash, encode};

/// Builds the journal of one host. Each `with_` method appends a record `after_ms` after the previous one.
///
/// The records have the form of the first release, with sentences but no codes.
/// [`JournalBuilder::with_codes`] converts them to the current form.
pub struct JournalBuilder {
    pub(crate) host: &'static str,
    pub(crate) incarnation: String,
    pub(crate) now_ms: u64,
    pub entries: Vec<JournalLine>,
}

pub fn named_incarnation(host: &str) -> NamedIncarnation {
    NamedIncarnation { host: host.to_owned(), life: format!("{host}111111111111111") }
}

pub fn named_workload(name: &str) -> NamedWorkload {
    NamedWorkload { id: WorkloadId(1), name: name.to_owned() }
}

pub fn named_incarnations(hosts: &[&str]) -> Vec<NamedIncarnation> {
    hosts.iter().map(|host| named_incarnation(host)).collect()
}

impl JournalBuilder {
    pub fn for_host(host: &'static str) -> Self {
        Self { host, incarnation: named_incarnation(host).life, now_ms: 10_000, entries: Vec::new() }
    }

    pub fn with_event(mut self, after_ms: u64, event: impl Into<Event>) -> Self {
        self.now_ms += after_ms;
        let zero = humantime::parse_rfc3339("2026-11-30T14:03:00Z").unwrap();
        let time = humantime::format_rfc3339_millis(zero + std::time::Duration::from_millis(self.now_ms))
            .to_string();
        self.entries.push(JournalLine {
            number: self.entries.len() as u64 + 1,
            time,
            boot_ms: self.now_ms,
            host: self.host.to_owned(),
            incarnation: self.incarnation.clone(),
            event: serde_json::to_value(event.into()).unwrap(),
        });
        self
    }

    pub fn with_quorum(self, after_ms: u64, quorate: bool, votes: &[&str], needed_votes_text: &str) -> Self {
        let votes = named_incarnations(votes);
        let needed_votes_text = format!("{needed_votes_text} votes");
        self.with_event(
            after_ms,
            record::Quorum {
                quorate,
                votes,
                has_witness_vote: false,
                needed_votes_text,
                electorate_size: None,
            },
        )
    }

    pub fn with_view(self, after_ms: u64, view: &[&str]) -> Self {
        self.with_event(after_ms, record::View { view: named_incarnations(view), lost: Vec::new() })
    }

    pub fn with_lost_host(self, after_ms: u64, host: &str, silent_ms: u64, view: &[&str]) -> Self {
        self.with_event(
            after_ms,
            record::View {
                view: named_incarnations(view),
                lost: vec![LostHost { incarnation: named_incarnation(host), silent_ms }],
            },
        )
    }

    pub fn with_fence_decision(self, after_ms: u64, host: &str, reason_text: &str) -> Self {
        let victim = named_incarnation(host);
        let reason_text = reason_text.to_owned();
        self.with_event(after_ms, record::FenceDecided { victim, reason_text, reason: None })
    }

    pub fn with_off_order(self, after_ms: u64, host: &str, device: &str) -> Self {
        let victim = named_incarnation(host);
        let device = device.to_owned();
        self.with_event(
            after_ms,
            record::OrderIntended {
                victim,
                device,
                command: DeviceCommand::Off,
                attempt: 1,
                owes_power_on: false,
            },
        )
    }

    pub fn with_device_answer(
        self,
        after_ms: u64,
        host: &str,
        device: &str,
        command: DeviceCommand,
        answer: &str,
    ) -> Self {
        let victim = named_incarnation(host);
        let device = device.to_owned();
        let answer = answer.to_owned();
        let answered = Event::OrderAnswered(record::OrderAnswered {
            victim,
            device,
            command,
            answer,
            took_ms: after_ms,
            answer_code: None,
        });
        self.with_event(after_ms, answered)
    }

    pub fn with_proof(self, after_ms: u64, host: &str, proof_kind: &str, evidence: &str) -> Self {
        let victim = named_incarnation(host);
        let proof_kind = proof_kind.to_owned();
        let evidence = evidence.to_owned();
        self.with_event(after_ms, record::Dead { victim, proof_kind, evidence, basis: None })
    }

    pub fn with_withheld(self, after_ms: u64, action: &str, reason_text: &str) -> Self {
        let action = action.to_owned();
        let reason_text = reason_text.to_owned();
        self.with_event(
            after_ms,
            Event::Withheld(record::Withheld {
                action,
                reason_text,
                step: None,
                reason: None,
                subject: AlarmSubject::default(),
            }),
        )
    }

    pub fn with_fence_failure(self, after_ms: u64, host: &str, reason: &str) -> Self {
        let victim = named_incarnation(host);
        let reason = reason.to_owned();
        self.with_event(
            after_ms,
            Event::FenceFailed(record::FenceFailed {
                victim,
                reason,
                retry_in_ms: 1_000,
                reason_code: None,
                device_answers: String::new(),
            }),
        )
    }

    pub fn with_running(self, after_ms: u64, workload: &str) -> Self {
        self.with_workload_state(after_ms, workload, WorkloadState::Running, "")
    }

    pub fn with_workload_state(
        self,
        after_ms: u64,
        workload: &str,
        state: WorkloadState,
        detail: &str,
    ) -> Self {
        let workload = named_workload(workload);
        let detail = detail.to_owned();
        self.with_event(
            after_ms,
            record::Workload {
                workload,
                state,
                detail,
                reason: None,
                is_live_migration: false,
                last_healthy_ago_ms: None,
            },
        )
    }

    pub fn with_operator_order(self, after_ms: u64, description: &str, outcome: &str) -> Self {
        self.with_event(
            after_ms,
            Event::Operator(record::Operator {
                ordered_by: "root (process 12)".to_owned(),
                order_description: description.to_owned(),
                outcome: outcome.to_owned(),
                statement: None,
                order: None,
                refusal: None,
                subject: AlarmSubject::default(),
            }),
        )
    }

    pub fn with_alarm(self, after_ms: u64, message: &str) -> Self {
        self.with_event(
            after_ms,
            record::Alarm { message: message.to_owned(), code: None, subject: AlarmSubject::default() },
        )
    }

    /// Appends `count` records that belong to no incident, one minute apart.
    pub fn with_idle_records(mut self, count: usize) -> Self {
        for _ in 0..count {
            self = self.with_event(60_000, record::Configuration { outcome: String::new() });
        }
        self
    }

    /// Continues with the records of `later`.
    pub fn followed_by(mut self, later: Self) -> Self {
        let mut previous_ms = 0;
        for entry in later.entries {
            let event = Event::deserialize(&entry.event).unwrap();
            self = self.in_incarnation(&entry.incarnation).with_event(entry.boot_ms - previous_ms, event);
            previous_ms = entry.boot_ms;
        }
        self
    }

    /// Stores the records as an agent does, with `per_file` records in each file.
    pub fn write(&self, dir: &Path, per_file: usize) {
        let mut previous_hash = LineHash::NONE;
        for entries in self.entries.chunks(per_file) {
            let mut file = Vec::new();
            for JournalLine { number, time, boot_ms, host, incarnation, event } in entries {
                // Serialise the typed event to get the agent's field order. A `Value` would sort the fields
                // by name.
                let event = serde_json::to_vec(&Event::deserialize(event).unwrap()).unwrap();
                let draft =
                    DraftRecord { time: humantime::parse_rfc3339(time).unwrap(), boot_ms: *boot_ms, event };
                previous_hash = encode(&mut file, *number, &draft, host, incarnation, previous_hash);
            }
            std::fs::write(dir.join(files::file_name(entries[0].number)), file).unwrap();
        }
    }

    pub fn in_incarnation(mut self, incarnation: &str) -> Self {
        self.incarnation = incarnation.to_owned();
        self
    }

    /// Adds the codes that a current agent writes.
    pub fn with_codes(mut self) -> Self {
        for entry in &mut self.entries {
            entry.event = serde_json::to_value(parse_event(entry).unwrap()).unwrap();
        }
        self
    }
}

/// The journal of host `a`, which has a quorum in a cluster of three.
pub fn three_host_journal() -> JournalBuilder {
    JournalBuilder::for_host("a").with_view(0, &["a", "b", "c"]).with_quorum(0, true, &["a", "b"], "2 of 3")
}

/// The journal of host `a`, which loses `b` and decides to fence it.
pub fn with_b_silent() -> JournalBuilder {
    lose_b(three_host_journal())
}

/// Appends the records in which `b` is lost and its fence is decided.
pub fn lose_b(journal: JournalBuilder) -> JournalBuilder {
    journal
        .with_lost_host(60_000, "b", 1_020, &["a", "c"])
        .with_quorum(0, false, &["a"], "1 of 3")
        .with_quorum(10, true, &["a", "c"], "2 of 3")
        .with_fence_decision(0, "b", "not heard for 1030 ms")
}
