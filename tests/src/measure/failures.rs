//! Measures how soon a service answers again after various failures, and how long a cable may be unplugged
//! before the cluster disturbs the service.

use std::time::Duration;

use super::clients::{self, SERVICE_NAME, TIMEOUT};
use super::databases::{self, DatabaseFault, MAX_FENCE_BUDGET, RECOVERY_TIMEOUT};
use super::{bench, start_ready_lab, test_watchdog};
use crate::lab::error::{Context, Result};
use crate::lab::hardware::{LabHardware, SystemdSpec};
use crate::lab::{Lab, client, clock_ms, wait};
use crate::scenario::check::{LabMark, check};
use crate::scenario::play_text;
use crate::scenario::step::Condition;
use crate::suite::run::print_measurement;

/// The delay before a failure grows by this step in each run. The step divides no heartbeat interval, so the
/// failures hit different points of the interval.
const PHASE_STEP: Duration = Duration::from_millis(37);
const SLOW_BMC_STEP: &str = "bmc a switches after 7s";
/// The lengths of the cable pulls in seconds, which are tried in this order on the same cluster.
const CABLE_PULLS_S: [u64; 3] = [5, 8, 9];
/// How long to observe a cluster after a cable is pulled. By then, both Palisade and Pacemaker have decided
/// whether to fence the host.
const PULL_OBSERVATION_TIME: Duration = Duration::from_secs(20);
/// Limits the repetitions of the cable test, because each cluster takes a minute.
const MAX_CABLE_CLUSTERS: usize = 3;

/// A failure to measure.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum FailureKind {
    /// The unit of a service is stopped.
    Unit,
    /// The disk of a primary hangs.
    Disk,
    /// A host loses its power together with its BMC.
    Cord,
    /// A whole site does.
    Site,
    /// A host hangs, and its BMC needs 7 s. Beside Pacemaker.
    SlowBmc,
    /// A host loses its power, and its BMC answers. Beside Pacemaker.
    Power,
    /// The cable of a host is out for some seconds. Beside Pacemaker.
    Cable,
}

/// Measures each failure in `only`, or every failure if it is empty, `times` times. Returns whether all
/// medians are within their budgets.
///
/// # Errors
/// A cluster did not come up, or the service never answered again.
pub fn run(times: usize, only: &[FailureKind]) -> Result<bool> {
    println!("\nfailure -> first answer to a client, ms");
    let failures = if only.is_empty() { <FailureKind as clap::ValueEnum>::value_variants() } else { only };
    failures
        .iter()
        .try_fold(true, |is_within_budget, failure| Ok(is_within_budget & measure(*failure, times)?))
}

fn measure(failure: FailureKind, times: usize) -> Result<bool> {
    let measure_row = |name: &str, budget_ms, measure_once: &dyn Fn(Duration) -> Result<u64>| {
        let samples = (0..).take(times).map(|turn| measure_once(PHASE_STEP * turn)).collect::<Result<_>>();
        samples.map(|samples| bench::report_case(name, samples, budget_ms))
    };
    let with_watchdog =
        LabHardware { watchdog: Some(toml::Table::new()), ..LabHardware::with_defaults(3, false, "default") };
    let without_fence_delay = clients::with_parts(&LabHardware::with_defaults(3, false, "default"));
    let with_delay = without_fence_delay.clone().with_fence_delay();
    Ok(match failure {
        FailureKind::Unit => bench::report_case("unit stopped", measure_stopped_unit(times)?, Some(500)),
        FailureKind::Disk => {
            bench::report_case("disk hangs", measure_hung_disk(times, "10s")?, Some(15_000))
                & bench::report_case("disk hangs, shortest", measure_hung_disk(times, "5s")?, Some(8000))
        }
        FailureKind::Cord => {
            let with_minimal_timeouts = LabHardware {
                watchdog: Some(toml::toml! { timeout = "6s" device_timeout = "1s" margin = "1s" }),
                timing: toml::toml! { grace = "900ms" },
                ..LabHardware::with_defaults(3, false, "fast")
            };
            measure_row("cord pulled", Some(17_000), &|phase| {
                measure_power_cord_pull(&with_watchdog, &["a"], phase)
            })? & measure_row("cord pulled, shortest", Some(8000), &|phase| {
                measure_power_cord_pull(&with_minimal_timeouts, &["a"], phase)
            })?
        }
        FailureKind::Site => {
            let mut sites = LabHardware::read(&databases::folder().join("two-sites.toml"))?;
            (sites.workload, sites.folders, sites.disk) =
                (with_watchdog.workload, with_watchdog.folders, with_watchdog.disk);
            sites.fencing.clear();
            // Keep the timing profile of the sites instead of `fast`. With `fast`, one retransmission to the
            // witness takes longer than its lease, which restarts the wait for the lost hosts' watchdogs.
            let with_minimal_timeouts = LabHardware {
                watchdog: Some(toml::toml! { timeout = "7s" device_timeout = "1s" margin = "1s" }),
                timing: toml::toml! { grace = "1900ms" },
                ..sites.clone()
            };
            measure_row("site lost", Some(18_000), &|phase| {
                measure_power_cord_pull(&sites, &["a", "b"], phase)
            })? & measure_row("site lost, shortest", None, &|phase| {
                measure_power_cord_pull(&with_minimal_timeouts, &["a", "b"], phase)
            })?
        }
        FailureKind::SlowBmc => {
            let steps = format!("{SLOW_BMC_STEP}\nfreeze a");
            // The budget is 10 s of `fence_delay`, 7 s for the BMC, and a margin of 2 s.
            measure_row("BMC of 7 s", Some(19_000), &|phase| {
                measure_recovery(&mut start_ready_lab(&with_delay)?, phase, &steps)
            })? & measure_row("BMC of 7 s, no fence_delay", Some(9000), &|phase| {
                measure_recovery(&mut start_ready_lab(&without_fence_delay)?, phase, &steps)
            })? & measure_row("BMC of 7 s, Pacemaker", None, &|phase| {
                measure_recovery(&mut start_ready_pacemaker()?, phase, &steps)
            })?
        }
        FailureKind::Power => {
            let measure_once = |lab: Lab, phase: Duration| -> Result<u64> {
                client::query_until_answered(&lab, SERVICE_NAME, TIMEOUT)?;
                wait::pause(phase);
                clients::measure_host_crash(&lab, "a")
            };
            measure_row("power lost", Some(1400), &|phase| {
                measure_once(start_ready_lab(&with_delay)?, phase)
            })? & measure_row("power lost, no fence_delay", Some(1400), &|phase| {
                measure_once(start_ready_lab(&without_fence_delay)?, phase)
            })? & measure_row("power lost, Pacemaker", None, &|phase| {
                measure_once(start_ready_pacemaker()?, phase)
            })?
        }
        FailureKind::Cable => {
            let palisade_s =
                report_tolerated_pull_s("cable pull borne", times, || start_ready_lab(&with_delay))?;
            let pacemaker_s =
                report_tolerated_pull_s("cable pull borne, Pacemaker", times, start_ready_pacemaker)?;
            CABLE_PULLS_S.last() == Some(&palisade_s) && palisade_s > pacemaker_s
        }
    })
}

/// Starts three hosts with Pacemaker's defaults, and waits until `a` runs the service.
fn start_ready_pacemaker() -> Result<Lab> {
    let lab = clients::start_pacemaker_cluster(&[])?;
    lab.run_shell("a", &clients::pacemaker_config(&format!("systemd:{SERVICE_NAME}")))?;
    while client::query_until_answered(&lab, SERVICE_NAME, TIMEOUT)?.host != "a" {
        wait::pause(PHASE_STEP);
    }
    Ok(lab)
}

/// Prints and returns the longest cable pull that all of several clusters tolerate.
fn report_tolerated_pull_s(name: &str, times: usize, start: impl Fn() -> Result<Lab>) -> Result<u64> {
    let mut samples = Vec::new();
    for _ in 0..times.min(MAX_CABLE_CLUSTERS) {
        samples.push(longest_tolerated_pull_s(&mut start()?)?);
    }
    let shortest = samples.iter().copied().min().unwrap_or(0);
    println!("{name:<28} {shortest:>6} s, of pulls of {CABLE_PULLS_S:?} s. Each cluster: {samples:?}");
    print_measurement(name, format_args!("{shortest} s"));
    Ok(shortest)
}

/// Returns the longest cable pull that neither got a host fenced nor restarted the service, or 0 if even the
/// shortest one did.
fn longest_tolerated_pull_s(lab: &mut Lab) -> Result<u64> {
    client::query_until_answered(lab, SERVICE_NAME, TIMEOUT)?;
    let mark = LabMark::now(lab)?;
    let unharmed = [
        Condition::NotFenced(lab.hardware.hosts.clone()),
        Condition::WorkloadUndisturbed(SERVICE_NAME.into()),
    ];
    let mut tolerated_s = 0;
    for pull_s in CABLE_PULLS_S {
        play_text(lab, &format!("unplug a\npass {pull_s}s\nheal"))?;
        wait::pause(PULL_OBSERVATION_TIME.saturating_sub(Duration::from_secs(pull_s)));
        if let Err(disturbance) = unharmed.iter().try_for_each(|condition| check(lab, &mark, condition)) {
            println!("    after a pull of {pull_s} s: {disturbance}");
            break;
        }
        tolerated_s = pull_s;
    }
    Ok(tolerated_s)
}

fn measure_power_cord_pull(hardware: &LabHardware, hosts: &[&str], phase: Duration) -> Result<u64> {
    let mut lab = start_ready_lab(hardware)?;
    hosts.iter().try_for_each(|host| test_watchdog(&mut lab, host))?;
    if client::query_until_answered(&lab, SERVICE_NAME, TIMEOUT)?.host != "a" {
        lab.run_shell("a", "palisade workload move db --to a")?;
    }
    hosts.iter().try_for_each(|host| play_text(&mut lab, &format!("bmc {host} unplug")))?;
    measure_recovery(&mut lab, phase, &format!("kill {}", hosts.join(" ")))
}

/// Plays scenario steps, and returns the milliseconds from the last step to the service's next answer.
fn measure_recovery(lab: &mut Lab, phase: Duration, steps: &str) -> Result<u64> {
    client::query_until_answered(lab, SERVICE_NAME, TIMEOUT)?;
    wait::pause(phase);
    play_text(lab, steps)?;
    let since_ms = clock_ms();
    Ok(client::query_until_answered(lab, SERVICE_NAME, TIMEOUT)?.at_ms.saturating_sub(since_ms))
}

/// Hangs the disk of a replicated database's primary `times` times. Returns how long clients could not write
/// each time.
fn measure_hung_disk(times: usize, hang_timeout: &str) -> Result<Vec<u64>> {
    let mut hardware = LabHardware::read(&databases::folder().join("hardware.toml"))?;
    let part = hardware.workload.first_mut().and_then(|database| database.parts_before.first_mut());
    let part = part.and_then(|part| part.get_mut("postgres")).context("the database")?;
    let cluster = part.clone();
    *part = toml::toml! { cluster = cluster hang_timeout = hang_timeout }.into();
    let (mut lab, writers) = databases::start_lab_on(hardware, Some(MAX_FENCE_BUDGET))?;
    let measure_once = |_| {
        let ((primary, standby), started_at) = (databases::primary_and_standby(&lab)?, clock_ms());
        databases::inject(&mut lab, DatabaseFault::DiskHangs, &primary, &standby)?;
        lab.wait_until(RECOVERY_TIMEOUT, "a write on the other host", |lab| {
            let started = lab
                .workload_runs(SERVICE_NAME)
                .pop()
                .filter(|run| run.host == standby)
                .context("a takeover")?;
            writers
                .first_acknowledged_after(started.first_line_at_ms)
                .map(drop)
                .context("an acknowledged row")
        })?;
        let gap = writers.longest_gap_ms(started_at);
        databases::repair_all(&mut lab, &writers)?;
        writers.check_no_rows_lost().map(|_| gap)
    };
    (0..times).map(measure_once).collect()
}

fn measure_stopped_unit(times: usize) -> Result<Vec<u64>> {
    let mut hardware = LabHardware {
        systemd: Some(SystemdSpec::default()),
        ..LabHardware::with_defaults(3, false, "default")
    };
    hardware.workload.iter_mut().for_each(|workload| workload.is_systemd_unit = true);
    let lab = start_ready_lab(&hardware)?;
    let measure_once = |_| {
        // Starting the workload resets its failure count. A third failure within ten minutes would move it.
        lab.run_shell("a", "palisade workload start db --reason test")?;
        client::query_until_answered(&lab, SERVICE_NAME, TIMEOUT)?;
        wait::pause(Duration::from_secs(1) + PHASE_STEP);
        let since_ms = clock_ms();
        lab.run_shell("a", "systemctl stop db")?;
        Ok(client::query_until_answered(&lab, SERVICE_NAME, TIMEOUT)?.at_ms.saturating_sub(since_ms))
    };
    (0..times).map(measure_once).collect()
}
