//! The sentences about a [`Prediction`], for every command and page. Nothing is decided here.

use palisade_proto::Duration;

use super::{
    Concern, Departure, Fate, FenceObstacle, Obstacle, PredictedFence, PredictedWorkload, Prediction,
    StartRefusal, Votes,
};

/// One condition of a prediction, in words.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// Its subject.
    pub about: Topic,
    /// Whether the condition is met.
    pub holds: bool,
    /// The facts, without the subject.
    pub detail: String,
}

/// The subject of a [`Finding`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Topic {
    /// The quorum of the hosts that stay.
    Quorum,
    /// The proof that the hosts are off.
    Proof,
    /// The workload of this name.
    Workload(String),
    /// The present state of the cluster.
    Cluster,
}

impl std::fmt::Display for Topic {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Quorum => f.write_str("quorum"),
            Self::Proof => f.write_str("proof"),
            Self::Workload(name) => write!(f, "workload {name}"),
            Self::Cluster => f.write_str("cluster"),
        }
    }
}

impl Prediction {
    /// Every condition, for a table.
    #[must_use]
    pub fn findings(&self) -> Vec<Finding> {
        let mut findings = vec![Finding {
            about: Topic::Quorum,
            holds: self.quorum.holds(),
            detail: self.quorum_in_words(),
        }];
        if !self.departure.is_planned() && !matches!(self.quorum.votes, Votes::UnknownOn(_)) {
            findings.push(Finding {
                about: Topic::Proof,
                holds: self.is_proven(),
                detail: self.proof_in_words(),
            });
        }
        findings.extend(self.workloads.iter().map(|workload| Finding {
            about: Topic::Workload(workload.name.clone()),
            holds: workload.holds(),
            detail: workload.in_words(),
        }));
        let objections = self.concerns_in_words(|concern| concern.objects(self.departure));
        let objections = objections.chain(self.unprotected_objections());
        findings.extend(objections.map(|detail| Finding { about: Topic::Cluster, holds: false, detail }));
        findings
    }

    /// The reasons for a "no", a sentence each. Empty if the prediction [holds](Self::holds).
    #[must_use]
    pub fn objections(&self) -> Vec<String> {
        let mut told: Vec<String> = self.quorum_objection().into_iter().collect();
        told.extend((!self.is_proven()).then(|| self.proof_in_words()));
        told.extend(self.workload_objections());
        told.extend(self.concerns_in_words(|concern| concern.objects(self.departure)));
        told.extend(self.unprotected_objections());
        told
    }

    pub(super) fn unprotected_objections(&self) -> impl Iterator<Item = String> {
        let hosts = self.unprotected.iter().filter(|_| self.stops_guests_by_choice());
        hosts.filter_map(|host| host.warning(Some(self.departure)))
    }

    /// The unprotected guests that do not make the answer a "no", in sentences.
    pub fn unprotected_notes(&self) -> impl Iterator<Item = String> {
        let hosts = self.unprotected.iter().filter(|_| !self.stops_guests_by_choice());
        let warnings = hosts.filter_map(|host| host.warning(Some(self.departure)));
        warnings.chain(self.unprotected.iter().filter_map(|host| host.note(self.departure)))
    }

    /// The facts that an operator should know also after a "yes", a sentence each.
    #[must_use]
    pub fn notes(&self) -> Vec<String> {
        let mut told: Vec<String> =
            self.concerns_in_words(|concern| !concern.objects(self.departure)).collect();
        let unproven =
            self.fences.iter().filter(|fence| self.departure.is_planned() && !fence.holds(self.departure));
        told.extend(unproven.map(|fence| {
            format!("if {} hangs while it shuts down, it is not fenced: {}", fence.host, fence.in_words())
        }));
        told.extend(self.unprotected_notes());
        told
    }

    /// Why the hosts that stay have no quorum.
    #[must_use]
    pub fn quorum_objection(&self) -> Option<String> {
        match &self.quorum.votes {
            Votes::Unaffected | Votes::Enough | Votes::WithWitness => None,
            Votes::UnknownOn(_) => Some(self.quorum_in_words()),
            Votes::WitnessFails(_) | Votes::WitnessUnreported(_) | Votes::TooFew(_) => Some(format!(
                "the cluster would lose its quorum without {}, and every workload would stop: {}",
                all_of(&self.hosts),
                self.quorum_in_words()
            )),
        }
    }

    /// Of a crash: that the quorum would be lost from the loss of the hosts' power until a fence has proven it.
    #[must_use]
    pub fn quorum_gap(&self) -> Option<String> {
        match &self.quorum.votes {
            Votes::Unaffected | Votes::Enough | Votes::WithWitness | Votes::UnknownOn(_) => None,
            Votes::WitnessFails(_) | Votes::WitnessUnreported(_) | Votes::TooFew(_) => Some(format!(
                "the cluster loses its quorum until {} is confirmed off: {}. If that fails or is slow, all workloads may stop",
                all_of(&self.hosts),
                self.quorum_in_words()
            )),
        }
    }

    /// The workloads that would not run well on another host, a sentence each.
    #[must_use]
    pub fn workload_objections(&self) -> Vec<String> {
        let told = |workload: &PredictedWorkload| {
            let (name, why) = (&workload.name, workload.trouble.as_ref()?);
            let until = self.until_back();
            Some(match &workload.fate {
                Fate::Starts | Fate::StartsWithLoss(_) => return None,
                Fate::LacksMemory => format!("workload {name} starts elsewhere, but {why}"),
                Fate::InDoubt(_) => format!("workload {name} may not start elsewhere, because {why}"),
                Fate::Waits(_) => {
                    format!("workload {name} stops, and does not start elsewhere, because {why}")
                }
                Fate::Contested(_) => format!("workload {name} may find no other host, because {why}"),
                Fate::Stranded(obstacles) => {
                    let effect = match self.departure {
                        Departure::Drain => format!("stays on {}", one_of(&self.hosts)),
                        Departure::Leave | Departure::Crash | Departure::Drill | Departure::Outage => {
                            format!("stops, and stays stopped {until}")
                        }
                    };
                    match obstacles.first() {
                        None => format!(
                            "workload {name} {effect}, because no other host may run it. To change this, add more `hosts` to the workload in cluster.toml"
                        ),
                        Some((host, obstacle)) => format!(
                            "workload {name} {effect}, because no other host can run it: {why}. {}",
                            obstacle.remedy(host)
                        ),
                    }
                }
            })
        };
        self.workloads.iter().filter_map(told).collect()
    }

    /// The concerns that `is_meant` accepts, a sentence each.
    pub fn concerns_in_words(&self, is_meant: impl Fn(&Concern) -> bool) -> impl Iterator<Item = String> {
        self.concerns
            .iter()
            .filter(move |concern| is_meant(concern))
            .map(|concern| self.concern_in_words(concern))
    }

    fn until_back(&self) -> String {
        format!("until {} is back", one_of(&self.hosts))
    }

    pub(in crate::status) fn quorum_in_words(&self) -> String {
        let survivors = all_of(&self.quorum.survivors);
        match &self.quorum.votes {
            Votes::Unaffected => format!("the other hosts do not count on {}", all_of(&self.hosts)),
            Votes::Enough => format!("the votes of {survivors} are a quorum"),
            Votes::WithWitness => format!("the votes of {survivors} and of the witness are a quorum"),
            Votes::WitnessFails(hosts) => format!(
                "the witness does not answer {}, or cannot vote there. Check the witness, its broker and the network",
                all_of(hosts)
            ),
            Votes::WitnessUnreported(hosts) => format!(
                "a quorum needs the witness, and no status of {} shows that it answers there. Check that TCP reaches the agents on their `links`",
                all_of(hosts)
            ),
            Votes::TooFew(_) if self.quorum.survivors.is_empty() => "no other host is a member".to_owned(),
            Votes::TooFew(needed) => {
                format!(
                    "{} of the {needed} hosts that a quorum needs are connected",
                    self.quorum.survivors.len()
                )
            }
            Votes::UnknownOn(host) => format!(
                "{host} has no quorum, so it does not know what the other hosts can take over. Ask on a host that has one"
            ),
        }
    }

    fn proof_in_words(&self) -> String {
        let unproven = || self.fences.iter().filter(|fence| !fence.holds(self.departure));
        let hosts: Vec<&String> = unproven().map(|fence| &fence.host).collect();
        let longest = self.fences.iter().filter_map(|fence| fence.watchdog_ms).max();
        match (self.departure == Departure::Outage, hosts.is_empty(), longest) {
            _ if self.fences.is_empty() => format!("no proof is needed for {}", all_of(&self.hosts)),
            (true, false, _) => format!(
                "no watchdog is known to reset {}, so an operator would have to run `palisade confirm`. Each host needs an armed [watchdog] with `runs_while_frozen = true`",
                all_of(&hosts)
            ),
            (true, true, Some(ms)) => {
                format!("after {} s, the hosts count as reset by their hardware watchdogs", ms.div_ceil(1000))
            }
            (false, false, _) => {
                let why: Vec<String> = unproven().map(PredictedFence::in_words).collect();
                format!("{} would not be confirmed off: {}", all_of(&hosts), why.join(". "))
            }
            (_, true, _) => {
                self.fences.iter().map(PredictedFence::proof_in_words).collect::<Vec<_>>().join(". ")
            }
        }
    }

    pub(in crate::status) fn concern_in_words(&self, concern: &Concern) -> String {
        let until = self.until_back();
        match concern {
            Concern::AlreadyOut(host) => format!("{host} runs no workloads, and the others do not count on it"),
            Concern::NotMember(host) => format!(
                "{host} is not a member, and may still run workloads. `palisade why {host}` shows what happened to it"
            ),
            Concern::Unconfirmed(host) => {
                format!("{host} is lost and not confirmed off. `palisade why {host}` shows what happens to it")
            }
            Concern::Unsettled(host) => format!(
                "{host} is joining, leaving or restarting, or does not reach all members. Ask again when `palisade status` shows no change"
            ),
            Concern::ConfigurationsDiffer => {
                "the hosts have different configurations. Run `palisade push` on the host that has the right one".to_owned()
            }
            Concern::GraceTooShort => {
                "the other hosts may kill their workloads before they have a quorum again. Make `grace` in [timing] longer".to_owned()
            }
            Concern::Down(workload) => format!("{workload} is down or does not answer. `palisade status` shows why"),
            Concern::WritesWait(workload) => format!("writes to {workload} wait {until}, because of `synchronous_strict`"),
            Concern::NeedsDisk(workload) => format!(
                "{workload} fails {until}, because it uses the disk of {} in place of its own, which has failed",
                all_of(&self.hosts)
            ),
            Concern::LastCopy { workload, is_lost } => format!(
                "the last in-sync replica of {workload} is on {}{}",
                all_of(&self.hosts),
                if *is_lost { ". Another host would start without the last writes" } else { "" }
            ),
            Concern::NoMargin { missing, in_maintenance } => {
                let effect = match self.quorum.survivors.as_slice() {
                    [last] => format!("{last} is the only host left. If it fails too, every workload stops"),
                    rest => format!(
                        "no other host may fail. If one of {} does, no host has a quorum, and no workload is started elsewhere",
                        rest.join(", ")
                    ),
                };
                let remedy = match in_maintenance.first() {
                    Some(host) => format!(". First end the maintenance of {host}: `palisade maintenance off {host}`"),
                    None if missing.is_empty() => String::new(),
                    None => format!(". First bring back {}", all_of(missing)),
                };
                format!("{until}, {effect}{remedy}")
            }
            Concern::CannotRejoin(alarm) => alarm.clone(),
            Concern::Unreported(host) => format!(
                "{host} has not reported whether it could join again. Check that TCP reaches its agent on its `links`"
            ),
        }
    }
}

impl PredictedWorkload {
    pub(crate) fn new(name: String, starts_on: Option<String>, fate: Fate) -> Self {
        let trouble = match &fate {
            Fate::Starts | Fate::StartsWithLoss(_) => None,
            Fate::LacksMemory => Some(format!(
                "{} has too little memory left for it",
                starts_on.as_deref().unwrap_or_default()
            )),
            Fate::InDoubt(doubt) => Some(format!("on {}, {doubt}", starts_on.as_deref().unwrap_or_default())),
            Fate::Contested(rival) => {
                Some(format!("{rival} has the same `anti_affinity`, and may take its last host"))
            }
            Fate::Waits(earlier) => Some(format!("it starts after {earlier}, which would not run")),
            Fate::Stranded(obstacles) if obstacles.is_empty() => {
                Some("no other host is in its `hosts`".to_owned())
            }
            Fate::Stranded(obstacles) => Some(
                obstacles
                    .iter()
                    .map(|(host, obstacle)| obstacle.in_words(host))
                    .collect::<Vec<_>>()
                    .join(", "),
            ),
        };
        Self { name, starts_on, trouble, fate }
    }

    fn in_words(&self) -> String {
        let on = self.starts_on.as_deref().unwrap_or_default();
        match (&self.trouble, &self.fate) {
            (Some(why), _) => why.clone(),
            (None, Fate::StartsWithLoss(ms)) => {
                format!("starts on {on}, and may lose the writes of {}", Duration(*ms))
            }
            (None, _) => format!("starts on {on}"),
        }
    }
}

impl PredictedFence {
    /// Whether and how the power devices would confirm the host off.
    pub(in crate::status) fn in_words(&self) -> String {
        let (host, by) = (&self.host, self.by.as_deref().unwrap_or("no host"));
        match &self.obstacle {
            None => format!("{by} powers {host} off with {}", all_of(&self.devices)),
            Some(FenceObstacle::Unpowered) => format!("the fence devices of {host} have no power"),
            Some(FenceObstacle::NoDevice) => {
                format!("no fence device can power {host} off and on. Add a [[device]] for it")
            }
            Some(FenceObstacle::OutOfReach) => {
                format!("no other member can reach the power devices of {host}")
            }
            Some(FenceObstacle::Shadow) => "fencing is in shadow mode".to_owned(),
            Some(FenceObstacle::Disarmed) => "fencing is disarmed. To arm it, run `palisade arm`".to_owned(),
            Some(FenceObstacle::Budget) => {
                "the fence budget is spent until `budget_window` has passed".to_owned()
            }
            Some(FenceObstacle::Journal) => format!("{by} cannot write its audit log, so it fences no host"),
            Some(FenceObstacle::Unreported) => {
                format!("{by} has not reported whether it reaches the fence devices of {host}")
            }
            Some(FenceObstacle::Untested(device)) => {
                format!("{by} has not tested the fence device {device} lately")
            }
            Some(FenceObstacle::Fails(device)) => {
                format!("fence device {device} does not work from {by}. Run `palisade check fences` there")
            }
        }
    }

    /// How the host would be confirmed off, with the proof that takes the place of the power devices.
    fn proof_in_words(&self) -> String {
        let (power, host) = (self.in_words(), &self.host);
        match (&self.obstacle, self.watchdog_ms) {
            (None, _) => power,
            (Some(_), Some(ms)) if !self.isolation_suffices => {
                format!(
                    "{power}. After {} s, {host} counts as reset by its hardware watchdog",
                    ms.div_ceil(1000)
                )
            }
            (Some(_), _) => format!("{power}. {host} is isolated instead"),
        }
    }
}

impl Obstacle {
    pub(in crate::status) fn in_words(&self, host: &str) -> String {
        match self {
            Self::KeptAt(site) => {
                format!("{host} takes it only after `palisade site away {site}`, because of `other_site`")
            }
            Self::Maintenance => format!("{host} is in maintenance"),
            Self::NotMember => format!("{host} is not a member"),
            Self::Drained => format!("{host} is drained"),
            Self::AntiAffinity => format!("{host} runs another workload with the same `anti_affinity`"),
            Self::Refuses(refusal) => format!("{host} {}", refusal.in_words()),
            Self::TakeoverFails(why) => format!("{host} cannot take over ({why})"),
            Self::Unreported => format!("{host} has not reported whether it can take over"),
            Self::BeyondMaxLoss(ms) => format!(
                "{host} could lack the writes of {} s by the time of the proof, which is more than `max_loss`",
                ms.div_ceil(1000)
            ),
        }
    }

    fn remedy(&self, host: &str) -> String {
        match self {
            Self::KeptAt(_) | Self::AntiAffinity | Self::BeyondMaxLoss(_) => {
                "To change this, edit the workload in cluster.toml".to_owned()
            }
            Self::Maintenance => format!("First end its maintenance with `palisade maintenance off {host}`"),
            Self::NotMember => {
                format!("First repair {host}. `palisade why {host}` shows what happened to it")
            }
            Self::Drained => format!("First end its drain with `palisade host undrain {host}`"),
            Self::Refuses(_) | Self::TakeoverFails(_) | Self::Unreported => {
                format!("`palisade status` on {host} shows more")
            }
        }
    }
}

impl StartRefusal {
    /// Follows the name of the host.
    fn in_words(self) -> &'static str {
        match self {
            Self::Leaving => "is leaving the cluster",
            Self::Moving => "has just moved it away",
            Self::NotArmed => "may start it without the agent, such as at boot",
            Self::Journal => "cannot write its audit log",
            Self::Drained => "is drained",
            Self::Probe => "has a health probe that does not pass",
            Self::Storage => "lacks a storage of it",
            Self::Unmanaged => "leaves it alone, because it is unmanaged",
            Self::HeldBack => "holds it back because of an unsafe setting",
            Self::StateUnknown => "cannot find out whether it runs there",
            Self::LacksWrites => "has no in-sync replica",
            Self::LacksDataToRead => "has no replica that is recent enough for `reads_from`",
            Self::FailedTooOften => "has failed too often to run it",
            Self::Lacks => "lacks something that it needs",
            Self::Unread => "has not read yet what it needs",
            Self::Memory => "has too little memory left for it",
            Self::Other => "cannot run it now",
        }
    }
}

/// Names in a sentence: `a`, `a and b`, `a, b and c`.
#[must_use]
pub fn all_of<T: AsRef<str>>(names: &[T]) -> String {
    joined(names, "and")
}

/// Alternatives in a sentence: `a`, `a or b`, `a, b or c`.
#[must_use]
pub fn one_of<T: AsRef<str>>(names: &[T]) -> String {
    joined(names, "or")
}

fn joined<T: AsRef<str>>(names: &[T], last_word: &str) -> String {
    match names {
        [] => "none".to_owned(),
        [one] => one.as_ref().to_owned(),
        [first @ .., last] => {
            let first: Vec<&str> = first.iter().map(AsRef::as_ref).collect();
            format!("{} {last_word} {}", first.join(", "), last.as_ref())
        }
    }
}
