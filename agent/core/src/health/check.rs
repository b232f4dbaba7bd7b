//! Whether a workload answers that runs on this host: results of its `check`s in, a verdict out.
//!
//! Decides: how many failures in a row mean that the service hangs, how long a service may take for its first answer, and which results say
//! nothing, because the host stood still. Never: takes a look, or acts on a verdict; the engine does.

use palisade_proto::{Duration, Time};

use super::{ProbeSample, ProbeVerdict};
use crate::action::ServiceHealth;
use palisade_config::{Probe, ProbeKind, Workload};

/// Until the first answer, a check runs this often, so that a workload counts as started soon after it answers.
const SOON: Duration = Duration::secs(1);
/// A guest's `start_timeout` is meant for libvirt. Its system gets this much longer to connect the guest agent.
const BOOT: Duration = Duration::secs(300);

/// One look of a check.
#[derive(Clone, Debug)]
pub struct CheckSample {
    /// The place of the check among those of its workload.
    pub check_index: usize,
    /// When it began.
    pub started_at: Time,
    /// When it ended.
    pub ended_at: Time,
    /// Its result.
    pub sample: ProbeSample,
}

/// The checks of one workload, since it was started here or found to run.
#[derive(Clone, Debug)]
pub struct WorkloadChecks {
    courses: Vec<Course>,
    told: ServiceHealth,
}

/// One of them.
#[derive(Clone, Debug)]
struct Course {
    probe: Probe,
    from: u8,
    /// Whether the agent has started it, rather than found it running.
    started: bool,
    /// Until then it may be without an answer if it has never answered.
    first_answer_until: Time,
    last_ended: Time,
    answered: bool,
    /// When it has last succeeded.
    well: Option<Time>,
    failures: u32,
    untold: u32,
    says: ServiceHealth,
}

impl WorkloadChecks {
    /// Those of a workload that runs since `now`: because the agent has started it, or as far as the agent knows.
    #[must_use]
    pub fn new(workload: &Workload, started: bool, now: Time) -> Self {
        let course = |check: palisade_config::WorkloadCheck<'_>| Course {
            probe: check.probe.clone(),
            from: u8::try_from(check.first_part_to_restart).unwrap_or(u8::MAX),
            started,
            first_answer_until: now.after(check.startup_grace),
            last_ended: now,
            answered: false,
            well: None,
            failures: 0,
            untold: 0,
            says: ServiceHealth::AwaitingFirstAnswer,
        };
        Self { courses: workload.checks().map(course).collect(), told: ServiceHealth::AwaitingFirstAnswer }
    }

    /// The time from the begin of a look to the next one, after so many `failures` in a row. A failed look is repeated when its
    /// time-out has passed, and not within a second: a service that restarts refuses looks at once, and must not fail all of them in that moment.
    #[must_use]
    pub fn interval(probe: &Probe, answered: bool, failures: u32) -> Duration {
        match answered {
            false => probe.interval.min(SOON),
            true if (1..probe.failure_threshold).contains(&failures) => {
                probe.interval.min(probe.timeout.max(SOON))
            }
            true => probe.interval,
        }
    }

    /// The probes, in their order.
    pub fn probes(&self) -> impl Iterator<Item = &Probe> {
        self.courses.iter().map(|course| &course.probe)
    }

    /// Whether another configuration checks the workload in the same way.
    #[must_use]
    pub fn matches_workload(&self, workload: &Workload) -> bool {
        self.probes().eq(workload.checks().map(|check| check.probe))
    }

    /// Takes the result of one look. What the workload is said to do, if that has changed.
    pub fn add_sample(&mut self, look: &CheckSample) -> Option<ServiceHealth> {
        self.courses.get_mut(look.check_index)?.take(look);
        let says = self.says();
        // The words of one failure are enough.
        if std::mem::discriminant(&says) == std::mem::discriminant(&self.told) {
            return None;
        }
        self.told = says.clone();
        Some(says)
    }

    /// Until when all checks are known to have succeeded.
    #[must_use]
    pub fn last_healthy_at(&self) -> Option<Time> {
        self.courses.iter().map(|course| course.well).min()?
    }

    /// The result of all checks together: the worst, and of several that hang, the one with the first part.
    fn says(&self) -> ServiceHealth {
        let rank = |says: &ServiceHealth| match says {
            ServiceHealth::Unresponsive { first_part_to_restart: from, .. } => (0, *from),
            ServiceHealth::LastCheckFailed(_) => (1, 0),
            ServiceHealth::Unknown(_) => (2, 0),
            ServiceHealth::AwaitingFirstAnswer => (3, 0),
            ServiceHealth::Healthy => (4, 0),
        };
        let worst = self.courses.iter().map(|course| &course.says).min_by_key(|says| rank(says));
        worst.cloned().unwrap_or(ServiceHealth::Healthy)
    }
}

impl Course {
    fn take(&mut self, look: &CheckSample) {
        let (every, timeout) = (self.probe.interval, self.probe.timeout);
        let paused = look.started_at.since(self.last_ended);
        let took = look.ended_at.since(look.started_at);
        self.last_ended = look.ended_at;
        // A host that stood still finds every time-out exceeded, and has seen nothing of the time before.
        let stood_still = took.0.saturating_sub(timeout.0).max(paused.0.saturating_sub(every.0));
        if stood_still > every.0 {
            (self.failures, self.untold) = (0, 0);
            self.first_answer_until = self.first_answer_until.after(Duration(stood_still));
            return;
        }
        let found = self.probe.grade_as_check(&look.sample);
        let why = || format!("the {} check failed: {}", self.probe.kind.name(), found.reason);
        match found.verdict {
            // A plug-in warns by this status, and most other programs fail by it. Earlier releases took it for an answer, so nothing restarts.
            ProbeVerdict::Degraded if matches!(look.sample, ProbeSample::Exit { code: Some(1), .. }) => {
                (self.answered, self.failures, self.untold) = (true, 0, self.untold.saturating_add(1));
                if self.says == ServiceHealth::AwaitingFirstAnswer && look.ended_at < self.first_answer_until
                {
                    return;
                }
                self.says = match self.untold < self.probe.failure_threshold {
                    true => ServiceHealth::LastCheckFailed(why()),
                    false => ServiceHealth::Unknown(format!(
                        "{} (with `command`, exit status 1 restarts nothing, and with `exec` it does)",
                        found.reason
                    )),
                };
            }
            ProbeVerdict::Healthy | ProbeVerdict::Degraded => {
                (self.answered, self.failures, self.untold) = (true, 0, 0);
                (self.says, self.well) = (ServiceHealth::Healthy, Some(look.ended_at));
            }
            ProbeVerdict::Unknown => {
                (self.failures, self.untold) = (0, self.untold.saturating_add(1));
                // Until a guest has booted, libvirt reports the same as for a guest without an agent.
                let may_boot = matches!(self.probe.kind, ProbeKind::GuestAgent(_))
                    && !self.answered
                    && look.ended_at
                        < self.first_answer_until.after(if self.started { BOOT } else { Duration(0) });
                if self.untold >= self.probe.failure_threshold && !may_boot {
                    self.says = ServiceHealth::Unknown(found.reason);
                }
            }
            ProbeVerdict::Failed if !self.answered && look.ended_at < self.first_answer_until => {}
            ProbeVerdict::Failed => {
                (self.failures, self.untold) = (self.failures.saturating_add(1), 0);
                let never = self.started && !self.answered;
                self.says = if never || self.failures >= self.probe.failure_threshold {
                    ServiceHealth::Unresponsive {
                        first_part_to_restart: self.from,
                        reason: why(),
                        has_answered: !never,
                    }
                } else {
                    ServiceHealth::LastCheckFailed(why())
                };
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use palisade_proto::WorkloadId;

    use super::*;
    use palisade_config::Cluster;

    /// A workload that may take 10 s for its first answer, and is checked every 2 s.
    fn checks(started: bool) -> WorkloadChecks {
        let text = "[cluster]\nname = \"t\"\nkeys = [ { id = 1, file = \"/k\" } ]\n\
            [[host]]\nid = 0\nname = \"a\"\nmachine = \"00000001-0000-0000-0000-000000000001\"\nlinks = [\"127.0.0.1:1\"]\n\
            [[workload]]\nid = 0\nname = \"w\"\nhosts = [\"a\"]\nstart_timeout = \"10s\"\nparts = [\n\
            { systemd = \"db.service\" },\n\
            { systemd = \"web.service\", check = { tcp = \"127.0.0.1:80\", every = \"2s\", timeout = \"1s\", after = 3 } },\n]\n";
        let cluster = Cluster::parse(text, "t").unwrap();
        WorkloadChecks::new(cluster.workload(WorkloadId(0)).unwrap(), started, Time(0))
    }

    #[test]
    fn a_failed_look_is_repeated_sooner_until_the_service_counts_as_hung() {
        let checks = checks(false);
        let probe = checks.probes().next().unwrap();
        let intervals = [0, 1, 2, 3, 4].map(|failures| WorkloadChecks::interval(probe, true, failures).0);
        assert_eq!(intervals, [2000, 1000, 1000, 2000, 2000]);
        assert_eq!(WorkloadChecks::interval(probe, false, 9).0, 1000);
    }

    /// The course of looks that begin every 2 s: `y` an answer, `n` none within 1 s, `r` refused, `1` exit status 1, `?` not to be told, `z` the host stood
    /// still for 20 s.
    fn course(mut checks: WorkloadChecks, looks: &str) -> String {
        let mut now = 0;
        let mut letter = '.';
        let mut see = |look| {
            let begun = now;
            let (took, sample) = match look {
                'y' => (1, ProbeSample::Answered { took_us: 1000 }),
                'n' => (1000, ProbeSample::Refused("no answer".to_owned())),
                'r' => (1, ProbeSample::Refused("refused".to_owned())),
                '1' => (1, ProbeSample::Exit { code: Some(1), took_us: 1000, first_line: String::new() }),
                'z' => (20_000, ProbeSample::Refused("no answer".to_owned())),
                _ => (1, ProbeSample::NotMeasurable("no such program".to_owned())),
            };
            now = begun + took.max(2000);
            let look =
                CheckSample { check_index: 0, started_at: Time(begun), ended_at: Time(begun + took), sample };
            letter = match checks.add_sample(&look) {
                None => letter,
                Some(ServiceHealth::AwaitingFirstAnswer) => '.',
                Some(ServiceHealth::Healthy) => 'y',
                Some(ServiceHealth::LastCheckFailed(_)) => 'f',
                Some(ServiceHealth::Unknown(_)) => '?',
                Some(ServiceHealth::Unresponsive {
                    first_part_to_restart: 1, has_answered: true, ..
                }) => 'H',
                Some(ServiceHealth::Unresponsive { has_answered: answered, .. }) => {
                    assert!(!answered);
                    'S'
                }
            };
            letter
        };
        looks.chars().map(&mut see).collect()
    }

    #[test]
    fn a_service_hangs_after_so_many_failures_in_a_row() {
        for (looks, says) in [
            ("yynnny", "yyffHy"),
            ("ynnynn", "yffyff"),
            // One that does not answer in time has not started, and until then nothing is held against it.
            ("rrrrrr", ".....S"),
            ("rrrryrrr", "....yffH"),
            // Neither an answer nor a failure.
            ("ynn?nn", "yfffff"),
            ("y???y", "yyy?y"),
            ("y1111y", "yff??y"),
            ("1111111", ".....??"),
            // Samples from before a standstill of the host do not count.
            ("ynnznnn", "yfffffH"),
            ("rrrzrrr", "......S"),
        ] {
            assert_eq!(course(checks(true), looks), says, "{looks}");
        }
        // The agent does not know whether it has answered before: it is not taken for a failed start.
        assert_eq!(course(checks(false), "rrrrrrrr"), ".....ffH");
    }

    #[test]
    fn a_guest_has_the_time_of_a_boot_to_connect_its_agent() {
        let mut guest = checks(true);
        guest.courses[0].probe.kind = ProbeKind::GuestAgent(palisade_config::probe::GuestAgent);
        assert_eq!(course(guest.clone(), "????y???"), "....yyy?");
        assert_eq!(course(guest, &"?".repeat(157)), ".".repeat(155) + "??");
        assert_eq!(course(checks(true), "????"), "..??");
    }
}
