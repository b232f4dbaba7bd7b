//! Decides whether a running workload is responsive, based on the results of its health checks.
//!
//! A service gets a grace period for its first answer. After that, it counts as unresponsive once a check has
//! failed a configured number of times in a row. A result is discarded if the whole host was stalled, because
//! that makes every check time out.
//!
//! The daemon runs the checks, and the engine decides whether to restart the workload.

use palisade_proto::{Duration, Time};

use super::{ProbeSample, ProbeVerdict};
use crate::action::ServiceHealth;
use palisade_config::{Probe, ProbeKind, Workload};

/// The interval between checks until the first answer, so that a completed start is noticed quickly. This is
/// also the shortest interval between retries after a failure.
const FAST_CHECK_INTERVAL: Duration = Duration::secs(1);
/// The extra time that a virtual machine gets to boot and connect its QEMU guest agent. The `start_timeout`
/// setting only covers the time that libvirt takes to launch the machine.
const GUEST_BOOT_TIME: Duration = Duration::secs(300);

/// The result of running one health check once.
#[derive(Clone, Debug)]
pub struct CheckSample {
    /// The index of the check in the workload's list of checks.
    pub check_index: usize,
    /// When the check started.
    pub started_at: Time,
    /// When the check ended.
    pub ended_at: Time,
    /// The result of the check.
    pub sample: ProbeSample,
}

/// The state of all health checks of one workload, since it was started or found running on this host.
#[derive(Clone, Debug)]
pub struct WorkloadChecks {
    checks: Vec<CheckTracker>,
    last_reported: ServiceHealth,
}

/// The state of one health check.
#[derive(Clone, Debug)]
struct CheckTracker {
    probe: Probe,
    first_part_to_restart: u8,
    /// Whether the agent started the workload, rather than finding it already running.
    was_started_by_agent: bool,
    /// Failures before this time are ignored, unless the service has already answered.
    grace_period_end: Time,
    last_check_ended_at: Time,
    has_answered: bool,
    last_success_at: Option<Time>,
    consecutive_failures: u32,
    /// The number of samples in a row that showed neither success nor failure.
    consecutive_inconclusive: u32,
    /// The latest failure during the grace period, which does not count against the service.
    startup_failure: Option<String>,
    health: ServiceHealth,
}

impl WorkloadChecks {
    /// Starts to track the checks of a workload that the agent has just started, or has just found running.
    #[must_use]
    pub fn new(workload: &Workload, was_started_by_agent: bool, now: Time) -> Self {
        let checks = workload.checks().map(|check| CheckTracker {
            probe: check.probe.clone(),
            first_part_to_restart: u8::try_from(check.first_part_to_restart).unwrap_or(u8::MAX),
            was_started_by_agent,
            grace_period_end: now.after(check.startup_grace),
            last_check_ended_at: now,
            has_answered: false,
            last_success_at: None,
            consecutive_failures: 0,
            consecutive_inconclusive: 0,
            startup_failure: None,
            health: ServiceHealth::AwaitingFirstAnswer,
        });
        Self { checks: checks.collect(), last_reported: ServiceHealth::AwaitingFirstAnswer }
    }

    /// Returns the time from the start of one check to the start of the next.
    ///
    /// A failed check is retried early, but not immediately. A restarting service refuses connections at once,
    /// and would otherwise reach the failure threshold within milliseconds.
    #[must_use]
    pub fn interval(probe: &Probe, has_answered: bool, consecutive_failures: u32) -> Duration {
        if !has_answered {
            probe.interval.min(FAST_CHECK_INTERVAL)
        } else if (1..probe.failure_threshold).contains(&consecutive_failures) {
            probe.interval.min(probe.timeout.max(FAST_CHECK_INTERVAL))
        } else {
            probe.interval
        }
    }

    /// Returns the probe of each check, in the order of [`CheckSample::check_index`].
    pub fn probes(&self) -> impl Iterator<Item = &Probe> {
        self.checks.iter().map(|check| &check.probe)
    }

    /// Whether `workload`, which may come from a new configuration, has the same probes.
    #[must_use]
    pub fn matches_workload(&self, workload: &Workload) -> bool {
        self.probes().eq(workload.checks().map(|check| check.probe))
    }

    /// Processes the result of one check. Returns the workload's health if it has changed.
    pub fn add_sample(&mut self, result: &CheckSample) -> Option<ServiceHealth> {
        self.checks.get_mut(result.check_index)?.add_sample(result);
        let health = self.combined_health();
        // A different error message alone is not worth another report.
        if std::mem::discriminant(&health) == std::mem::discriminant(&self.last_reported) {
            return None;
        }
        self.last_reported = health.clone();
        Some(health)
    }

    /// Returns when the workload was last known to be healthy. Each check has a time of its last success, and
    /// the result is the earliest of these times. Returns `None` if a check has never succeeded.
    #[must_use]
    pub fn last_healthy_at(&self) -> Option<Time> {
        self.checks.iter().map(|check| check.last_success_at).min()?
    }

    /// Returns the latest failure of a check that has not passed yet, and is still in its grace period.
    #[must_use]
    pub fn startup_failure(&self) -> Option<&str> {
        let mut waiting =
            self.checks.iter().filter(|check| check.health == ServiceHealth::AwaitingFirstAnswer);
        waiting.find_map(|check| check.startup_failure.as_deref())
    }

    /// Returns the worst result of any check. A workload consists of ordered parts, and restarting one part
    /// also restarts all later ones. So if several checks are unresponsive, the check for the earliest part
    /// wins.
    fn combined_health(&self) -> ServiceHealth {
        let rank = |health: &ServiceHealth| match health {
            ServiceHealth::Unresponsive { first_part_to_restart, .. } => (0, *first_part_to_restart),
            ServiceHealth::LastCheckFailed(_) => (1, 0),
            ServiceHealth::Unknown(_) => (2, 0),
            ServiceHealth::AwaitingFirstAnswer => (3, 0),
            ServiceHealth::Healthy => (4, 0),
        };
        let worst = self.checks.iter().map(|check| &check.health).min_by_key(|health| rank(health));
        worst.cloned().unwrap_or(ServiceHealth::Healthy)
    }
}

impl CheckTracker {
    fn add_sample(&mut self, result: &CheckSample) {
        let now = result.ended_at;
        let delay = self.unexpected_delay(result);
        self.last_check_ended_at = now;
        let was_host_stalled = delay > self.probe.interval;
        if was_host_stalled {
            // The service was stalled too, so this sample and the earlier ones say nothing about its health.
            self.consecutive_failures = 0;
            self.consecutive_inconclusive = 0;
            self.grace_period_end = self.grace_period_end.after(delay);
            return;
        }

        let finding = self.probe.grade_as_check(&result.sample);
        let has_exit_status_1 = matches!(result.sample, ProbeSample::Exit { code: Some(1), .. });
        match finding.verdict {
            ProbeVerdict::Degraded if has_exit_status_1 => self.handle_exit_status_1(&finding.reason, now),
            ProbeVerdict::Healthy | ProbeVerdict::Degraded => self.handle_success(now),
            ProbeVerdict::Unknown => self.handle_unknown_result(finding.reason, now),
            ProbeVerdict::Failed => self.handle_failure(&finding.reason, now),
        }
    }

    /// Returns by how much the check overran its timeout or started late, whichever is longer.
    fn unexpected_delay(&self, result: &CheckSample) -> Duration {
        let run_time = result.ended_at.since(result.started_at);
        let idle_time = result.started_at.since(self.last_check_ended_at);
        let overrun_ms = run_time.0.saturating_sub(self.probe.timeout.0);
        let late_start_ms = idle_time.0.saturating_sub(self.probe.interval.0);
        Duration(overrun_ms.max(late_start_ms))
    }

    /// Records that the check's program has exited with status 1. The result is reported, but never causes a
    /// restart, because the status is ambiguous: it means a warning for a Nagios plug-in, and a failure for
    /// most other programs. As in earlier releases, it counts as an answer from the service.
    fn handle_exit_status_1(&mut self, reason: &str, now: Time) {
        self.has_answered = true;
        self.consecutive_failures = 0;
        self.consecutive_inconclusive = self.consecutive_inconclusive.saturating_add(1);
        if self.health == ServiceHealth::AwaitingFirstAnswer && now < self.grace_period_end {
            return;
        }
        self.health = if self.consecutive_inconclusive < self.probe.failure_threshold {
            ServiceHealth::LastCheckFailed(self.describe_failure(reason))
        } else {
            ServiceHealth::Unknown(format!(
                "{reason} (with `command`, exit status 1 restarts nothing, and with `exec` it does)"
            ))
        };
    }

    fn handle_success(&mut self, now: Time) {
        self.has_answered = true;
        self.consecutive_failures = 0;
        self.consecutive_inconclusive = 0;
        self.health = ServiceHealth::Healthy;
        self.last_success_at = Some(now);
    }

    fn handle_unknown_result(&mut self, reason: String, now: Time) {
        self.consecutive_failures = 0;
        self.consecutive_inconclusive = self.consecutive_inconclusive.saturating_add(1);
        if self.consecutive_inconclusive >= self.probe.failure_threshold && !self.may_guest_be_booting(now) {
            self.health = ServiceHealth::Unknown(reason);
        }
    }

    /// Whether this check queries a virtual machine that may still be booting. This is judged by the elapsed
    /// time, because libvirt reports the same error for a booting machine as for one without a guest agent.
    fn may_guest_be_booting(&self, now: Time) -> bool {
        let boot_time = if self.was_started_by_agent { GUEST_BOOT_TIME } else { Duration(0) };
        matches!(self.probe.kind, ProbeKind::GuestAgent(_))
            && !self.has_answered
            && now < self.grace_period_end.after(boot_time)
    }

    fn handle_failure(&mut self, reason: &str, now: Time) {
        if !self.has_answered && now < self.grace_period_end {
            self.startup_failure = Some(self.describe_failure(reason));
            return;
        }
        self.consecutive_failures = self.consecutive_failures.saturating_add(1);
        self.consecutive_inconclusive = 0;

        let reason = self.describe_failure(reason);
        let has_start_failed = self.was_started_by_agent && !self.has_answered;
        self.health = if has_start_failed || self.consecutive_failures >= self.probe.failure_threshold {
            ServiceHealth::Unresponsive {
                first_part_to_restart: self.first_part_to_restart,
                reason,
                has_answered: !has_start_failed,
            }
        } else {
            ServiceHealth::LastCheckFailed(reason)
        };
    }

    fn describe_failure(&self, reason: &str) -> String {
        format!("the {} check failed: {reason}", self.probe.kind.name())
    }
}

#[cfg(test)]
mod tests {
    use palisade_proto::WorkloadId;

    use super::*;
    use palisade_config::Cluster;

    /// Returns the checks of a workload that has a grace period of 10 s, and is checked every 2 s.
    fn checks(was_started_by_agent: bool) -> WorkloadChecks {
        let text = "[cluster]\nname = \"t\"\nkeys = [ { id = 1, file = \"/k\" } ]\n\
            [[host]]\nid = 0\nname = \"a\"\nmachine = \"00000001-0000-0000-0000-000000000001\"\nlinks = [\"127.0.0.1:1\"]\n\
            [[workload]]\nid = 0\nname = \"w\"\nhosts = [\"a\"]\nstart_timeout = \"10s\"\nparts = [\n\
            { systemd = \"db.service\" },\n\
            { systemd = \"web.service\", check = { tcp = \"127.0.0.1:80\", every = \"2s\", timeout = \"1s\", after = 3 } },\n]\n";
        let cluster = Cluster::parse(text, "t").unwrap();
        WorkloadChecks::new(cluster.workload(WorkloadId(0)).unwrap(), was_started_by_agent, Time(0))
    }

    #[test]
    fn failed_check_is_retried_early_until_the_threshold_is_reached() {
        let checks = checks(false);
        let probe = checks.probes().next().unwrap();
        let intervals = [0, 1, 2, 3, 4].map(|failures| WorkloadChecks::interval(probe, true, failures).0);
        assert_eq!(intervals, [2000, 1000, 1000, 2000, 2000]);
        assert_eq!(WorkloadChecks::interval(probe, false, 9).0, 1000);
    }

    #[test]
    fn failure_during_the_grace_period_is_kept_until_the_check_passes() {
        let mut checks = checks(true);
        let result = |sample| CheckSample { check_index: 0, started_at: Time(0), ended_at: Time(1), sample };
        assert_eq!(checks.add_sample(&result(ProbeSample::Refused("refused".to_owned()))), None);
        assert_eq!(checks.startup_failure(), Some("the tcp check failed: refused"));
        checks.add_sample(&result(ProbeSample::Answered { took_us: 1000 }));
        assert_eq!(checks.startup_failure(), None);
    }

    /// Feeds `checks` one sample every 2 s, and returns the workload's health after each sample.
    ///
    /// The samples are `y` (answer), `n` (timeout), `r` (connection refused), `1` (exit status 1),
    /// `?` (inconclusive) and `z` (the host stalls for 20 s).
    ///
    /// The results are `.` (awaiting the first answer), `y` (healthy), `f` (last check failed), `?` (unknown),
    /// `H` (hung) and `S` (start failed).
    fn health_after(mut checks: WorkloadChecks, samples: &str) -> String {
        let mut now_ms = 0;
        let mut health_letter = '.';
        let mut results = String::new();
        for sample_letter in samples.chars() {
            let (took_ms, sample) = match sample_letter {
                'y' => (1, ProbeSample::Answered { took_us: 1000 }),
                'n' => (1000, ProbeSample::Refused("no answer".to_owned())),
                'r' => (1, ProbeSample::Refused("refused".to_owned())),
                '1' => (1, ProbeSample::Exit { code: Some(1), took_us: 1000, first_line: String::new() }),
                'z' => (20_000, ProbeSample::Refused("no answer".to_owned())),
                _ => (1, ProbeSample::NotMeasurable("no such program".to_owned())),
            };
            let result = CheckSample {
                check_index: 0,
                started_at: Time(now_ms),
                ended_at: Time(now_ms + took_ms),
                sample,
            };
            now_ms += took_ms.max(2000);
            health_letter = match checks.add_sample(&result) {
                None => health_letter,
                Some(ServiceHealth::AwaitingFirstAnswer) => '.',
                Some(ServiceHealth::Healthy) => 'y',
                Some(ServiceHealth::LastCheckFailed(_)) => 'f',
                Some(ServiceHealth::Unknown(_)) => '?',
                Some(ServiceHealth::Unresponsive {
                    first_part_to_restart: 1, has_answered: true, ..
                }) => 'H',
                Some(ServiceHealth::Unresponsive { has_answered, .. }) => {
                    assert!(!has_answered);
                    'S'
                }
            };
            results.push(health_letter);
        }
        results
    }

    #[test]
    fn service_is_unresponsive_after_three_consecutive_failures() {
        for (samples, expected) in [
            ("yynnny", "yyffHy"),
            ("ynnynn", "yffyff"),
            // Failures are ignored during the grace period. Without an answer by its end, the start has
            // failed.
            ("rrrrrr", ".....S"),
            ("rrrryrrr", "....yffH"),
            // Inconclusive samples count neither as answers nor as failures.
            ("ynn?nn", "yfffff"),
            ("y???y", "yyy?y"),
            ("y1111y", "yff??y"),
            ("1111111", ".....??"),
            // Samples from before a stall of the host do not count.
            ("ynnznnn", "yfffffH"),
            ("rrrzrrr", "......S"),
        ] {
            assert_eq!(health_after(checks(true), samples), expected, "{samples}");
        }
        // A workload that was found running may have answered before, so its failed checks do not count as a
        // failed start.
        assert_eq!(health_after(checks(false), "rrrrrrrr"), ".....ffH");
    }

    #[test]
    fn guest_agent_check_allows_extra_time_for_booting() {
        let mut guest = checks(true);
        guest.checks[0].probe.kind = ProbeKind::GuestAgent(palisade_config::probe::GuestAgent);
        assert_eq!(health_after(guest.clone(), "????y???"), "....yyy?");
        assert_eq!(health_after(guest, &"?".repeat(157)), ".".repeat(155) + "??");
        assert_eq!(health_after(checks(true), "????"), "..??");
    }
}
