//! Journals in the making.

use std::path::Path;

use palisade_core::record::{
    self, AlarmSubject, Event, LostHost, NamedIncarnation, NamedWorkload, WorkloadState,
};
use palisade_ladder::DeviceCommand;
use palisade_proto::WorkloadId;
use serde::Deserialize as _;

use crate::files;
use crate::incident::event;
use crate::line::{Draft, Line, LineHash, encode};

/// The records of one host as the first release wrote them, each some milliseconds after the one before.
pub struct Journal {
    pub(crate) host: &'static str,
    pub(crate) life: String,
    pub(crate) ms: u64,
    pub entries: Vec<Line>,
}

pub fn who(host: &str) -> NamedIncarnation {
    NamedIncarnation { host: host.to_owned(), life: format!("{host}111111111111111") }
}

pub fn what(name: &str) -> NamedWorkload {
    NamedWorkload { id: WorkloadId(1), name: name.to_owned() }
}

pub fn all(hosts: &[&str]) -> Vec<NamedIncarnation> {
    hosts.iter().map(|host| who(host)).collect()
}

impl Journal {
    pub fn of(host: &'static str) -> Self {
        Self { host, life: who(host).life, ms: 10_000, entries: Vec::new() }
    }

    pub fn says(mut self, after_ms: u64, event: impl Into<Event>) -> Self {
        self.ms += after_ms;
        let zero = humantime::parse_rfc3339("2026-11-30T14:03:00Z").unwrap();
        let time =
            humantime::format_rfc3339_millis(zero + std::time::Duration::from_millis(self.ms)).to_string();
        self.entries.push(Line {
            n: self.entries.len() as u64 + 1,
            time,
            boot_ms: self.ms,
            host: self.host.to_owned(),
            life: self.life.clone(),
            event: serde_json::to_value(event.into()).unwrap(),
        });
        self
    }

    pub fn stands(self, after_ms: u64, quorate: bool, votes: &[&str], needed: &str) -> Self {
        let (votes, needed) = (all(votes), format!("{needed} votes"));
        self.says(
            after_ms,
            record::Quorum {
                quorate,
                votes,
                has_witness_vote: false,
                needed_votes_text: needed,
                electorate_size: None,
            },
        )
    }

    pub fn views(self, after_ms: u64, view: &[&str]) -> Self {
        self.says(after_ms, record::View { view: all(view), lost: Vec::new() })
    }

    pub fn loses(self, after_ms: u64, host: &str, silent_ms: u64, view: &[&str]) -> Self {
        self.says(
            after_ms,
            record::View { view: all(view), lost: vec![LostHost { incarnation: who(host), silent_ms }] },
        )
    }

    pub fn decides(self, after_ms: u64, host: &str, because: &str) -> Self {
        let (victim, because) = (who(host), because.to_owned());
        self.says(after_ms, record::FenceDecided { victim, reason_text: because, reason: None })
    }

    pub fn orders(self, after_ms: u64, host: &str, device: &str) -> Self {
        let (victim, device) = (who(host), device.to_owned());
        self.says(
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

    pub fn answers(
        self,
        after_ms: u64,
        host: &str,
        device: &str,
        command: DeviceCommand,
        answer: &str,
    ) -> Self {
        let (victim, device, answer) = (who(host), device.to_owned(), answer.to_owned());
        let answered = Event::OrderAnswered(record::OrderAnswered {
            victim,
            device,
            command,
            answer,
            took_ms: after_ms,
            answer_code: None,
        });
        self.says(after_ms, answered)
    }

    pub fn proves(self, after_ms: u64, host: &str, proof: &str, evidence: &str) -> Self {
        let (victim, proof, evidence) = (who(host), proof.to_owned(), evidence.to_owned());
        self.says(after_ms, record::Dead { victim, proof_kind: proof, evidence, basis: None })
    }

    pub fn withholds(self, after_ms: u64, what: &str, why: &str) -> Self {
        let (what, why) = (what.to_owned(), why.to_owned());
        self.says(
            after_ms,
            Event::Withheld(record::Withheld {
                action: what,
                reason_text: why,
                step: None,
                reason: None,
                subject: AlarmSubject::default(),
            }),
        )
    }

    pub fn fails(self, after_ms: u64, host: &str, why: &str) -> Self {
        let (victim, why) = (who(host), why.to_owned());
        self.says(
            after_ms,
            Event::FenceFailed(record::FenceFailed {
                victim,
                reason: why,
                retry_in_ms: 1_000,
                reason_code: None,
                device_answers: String::new(),
            }),
        )
    }

    pub fn runs(self, after_ms: u64, workload: &str) -> Self {
        self.workload(after_ms, workload, WorkloadState::Running, "")
    }

    pub fn workload(self, after_ms: u64, workload: &str, state: WorkloadState, detail: &str) -> Self {
        let (workload, detail) = (what(workload), detail.to_owned());
        self.says(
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

    pub fn asked(self, after_ms: u64, asked: &str, outcome: &str) -> Self {
        self.says(
            after_ms,
            Event::Operator(record::Operator {
                ordered_by: "root (process 12)".to_owned(),
                order_description: asked.to_owned(),
                outcome: outcome.to_owned(),
                statement: None,
                order: None,
                refusal: None,
                subject: AlarmSubject::default(),
            }),
        )
    }

    pub fn alarms(self, after_ms: u64, what: &str) -> Self {
        self.says(
            after_ms,
            record::Alarm { message: what.to_owned(), code: None, subject: AlarmSubject::default() },
        )
    }

    /// So many records that are part of no incident, a minute apart.
    pub fn idles(self, count: usize) -> Self {
        (0..count)
            .fold(self, |journal, _| journal.says(60_000, record::Configuration { outcome: String::new() }))
    }

    /// Continues with the records of `later`.
    pub fn then(mut self, later: Self) -> Self {
        let mut before_ms = 0;
        for entry in later.entries {
            let event = Event::deserialize(&entry.event).unwrap();
            self = self.in_life(&entry.life).says(entry.boot_ms - before_ms, event);
            before_ms = entry.boot_ms;
        }
        self
    }

    /// Stores the records as an agent does, with `per_file` records in each file.
    pub fn write(&self, dir: &Path, per_file: usize) {
        let mut prev = LineHash::NONE;
        for entries in self.entries.chunks(per_file) {
            let mut file = Vec::new();
            for Line { n, time, boot_ms, host, life, event } in entries {
                // A `Value` sorts the fields, and an agent does not.
                let event = serde_json::to_vec(&Event::deserialize(event).unwrap()).unwrap();
                let draft = Draft { time: humantime::parse_rfc3339(time).unwrap(), boot_ms: *boot_ms, event };
                prev = encode(&mut file, *n, &draft, host, life, prev);
            }
            std::fs::write(dir.join(files::name(entries[0].n)), file).unwrap();
        }
    }

    pub fn in_life(mut self, life: &str) -> Self {
        self.life = life.to_owned();
        self
    }

    /// As an agent of now writes it.
    pub fn typed(mut self) -> Self {
        for entry in &mut self.entries {
            entry.event = serde_json::to_value(event(entry).unwrap()).unwrap();
        }
        self
    }
}

/// `a` among three, quorate.
pub fn three() -> Journal {
    Journal::of("a").views(0, &["a", "b", "c"]).stands(0, true, &["a", "b"], "2 of 3")
}

/// `a` among three, and `b` falls silent.
pub fn silent_b() -> Journal {
    lost_b(three())
}

/// `b` falls silent, and is to be fenced.
pub fn lost_b(journal: Journal) -> Journal {
    journal
        .loses(60_000, "b", 1_020, &["a", "c"])
        .stands(0, false, &["a"], "1 of 3")
        .stands(10, true, &["a", "c"], "2 of 3")
        .decides(0, "b", "not heard for 1030 ms")
}
