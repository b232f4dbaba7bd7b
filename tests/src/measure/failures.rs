//! How soon a service answers again after a failure, and for how long a cable may be out before the cluster harms the service.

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

/// Not a part of any heartbeat interval.
const PHASE: Duration = Duration::from_millis(37);
const SLOW_BMC: &str = "bmc a switches after 7s";
/// For so many seconds a cable is pulled, one after the other in the same cluster.
const PULLS_S: [u64; 3] = [5, 8, 9];
/// Within this time after the pull of a cable, both Palisade and Pacemaker have fenced the host or spared it.
const PULL_DECIDED: Duration = Duration::from_secs(20);
/// Each cluster takes a minute.
const PULLED_CLUSTERS_MAX: usize = 3;

/// The failures.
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

/// Measures each of these failures `times` times, or each one that exists. Whether all medians are within their budgets.
///
/// # Errors
/// A cluster did not come up, or the service never answered again.
pub fn run(times: usize, only: &[FailureKind]) -> Result<bool> {
    println!("\nfailure -> first answer to a client, ms");
    let all = if only.is_empty() { <FailureKind as clap::ValueEnum>::value_variants() } else { only };
    all.iter().try_fold(true, |within, failure| Ok(within & measure(*failure, times)?))
}

fn measure(failure: FailureKind, times: usize) -> Result<bool> {
    let row = |name: &str, budget_ms, once: &dyn Fn(Duration) -> Result<u64>| {
        let all = (0..).take(times).map(|turn| once(PHASE * turn)).collect::<Result<_>>();
        all.map(|all| bench::report_case(name, all, budget_ms))
    };
    let usual =
        LabHardware { watchdog: Some(toml::Table::new()), ..LabHardware::with_defaults(3, false, "default") };
    let at_once = clients::with_parts(&LabHardware::with_defaults(3, false, "default"));
    let as_init = at_once.clone().with_fence_delay();
    Ok(match failure {
        FailureKind::Unit => bench::report_case("unit stopped", stopped_unit(times)?, Some(500)),
        FailureKind::Disk => {
            bench::report_case("disk hangs", hung_disk(times, "10s")?, Some(15_000))
                & bench::report_case("disk hangs, shortest", hung_disk(times, "5s")?, Some(8000))
        }
        FailureKind::Cord => {
            let shortest = LabHardware {
                watchdog: Some(toml::toml! { timeout = "6s" device_timeout = "1s" margin = "1s" }),
                timing: toml::toml! { grace = "900ms" },
                ..LabHardware::with_defaults(3, false, "fast")
            };
            row("cord pulled", Some(17_000), &|phase| pulled_cord(&usual, &["a"], phase))?
                & row("cord pulled, shortest", Some(8000), &|phase| pulled_cord(&shortest, &["a"], phase))?
        }
        FailureKind::Site => {
            let mut sites = LabHardware::read(&databases::folder().join("two-sites.toml"))?;
            (sites.workload, sites.folders, sites.disk) = (usual.workload, usual.folders, usual.disk);
            sites.fencing.clear();
            // With the profile `fast`, one retransmission to the witness outlasts the lease, and the wait for the watchdogs begins anew.
            let shortest = LabHardware {
                watchdog: Some(toml::toml! { timeout = "7s" device_timeout = "1s" margin = "1s" }),
                timing: toml::toml! { grace = "1900ms" },
                ..sites.clone()
            };
            row("site lost", Some(18_000), &|phase| pulled_cord(&sites, &["a", "b"], phase))?
                & row("site lost, shortest", None, &|phase| pulled_cord(&shortest, &["a", "b"], phase))?
        }
        FailureKind::SlowBmc => {
            let steps = format!("{SLOW_BMC}\nfreeze a");
            // Ten seconds of `fence_delay`, the time of the BMC, and 2 s.
            row("BMC of 7 s", Some(19_000), &|phase| after(&mut start_ready_lab(&as_init)?, phase, &steps))?
                & row("BMC of 7 s, no fence_delay", Some(9000), &|phase| {
                    after(&mut start_ready_lab(&at_once)?, phase, &steps)
                })?
                & row("BMC of 7 s, Pacemaker", None, &|phase| after(&mut ready_pacemaker()?, phase, &steps))?
        }
        FailureKind::Power => {
            let once = |lab: Lab, phase: Duration| -> Result<u64> {
                client::query_until_answered(&lab, SERVICE_NAME, TIMEOUT)?;
                wait::pause(phase);
                clients::measure_host_crash(&lab, "a")
            };
            row("power lost", Some(1400), &|phase| once(start_ready_lab(&as_init)?, phase))?
                & row("power lost, no fence_delay", Some(1400), &|phase| {
                    once(start_ready_lab(&at_once)?, phase)
                })?
                & row("power lost, Pacemaker", None, &|phase| once(ready_pacemaker()?, phase))?
        }
        FailureKind::Cable => {
            let ours = borne_by_all_s("cable pull borne", times, || start_ready_lab(&as_init))?;
            let theirs = borne_by_all_s("cable pull borne, Pacemaker", times, ready_pacemaker)?;
            PULLS_S.last() == Some(&ours) && ours > theirs
        }
    })
}

/// Three hosts with Pacemaker's defaults, of which `a` serves.
fn ready_pacemaker() -> Result<Lab> {
    let lab = clients::start_pacemaker_cluster(&[])?;
    lab.run_shell("a", &clients::pacemaker_config(&format!("systemd:{SERVICE_NAME}")))?;
    while client::query_until_answered(&lab, SERVICE_NAME, TIMEOUT)?.host != "a" {
        wait::pause(PHASE);
    }
    Ok(lab)
}

/// Prints and returns the longest pull that each of several clusters bears.
fn borne_by_all_s(name: &str, times: usize, start: impl Fn() -> Result<Lab>) -> Result<u64> {
    let mut all = Vec::new();
    for _ in 0..times.min(PULLED_CLUSTERS_MAX) {
        all.push(borne_s(&mut start()?)?);
    }
    let shortest = all.iter().copied().min().unwrap_or(0);
    println!("{name:<28} {shortest:>6} s, of pulls of {PULLS_S:?} s. Each cluster: {all:?}");
    print_measurement(name, format_args!("{shortest} s"));
    Ok(shortest)
}

/// The longest pull after which no host was fenced, and the service runs in the same process. 0 if the shortest one does harm.
fn borne_s(lab: &mut Lab) -> Result<u64> {
    client::query_until_answered(lab, SERVICE_NAME, TIMEOUT)?;
    let mark = LabMark::now(lab)?;
    let unharmed = [
        Condition::NotFenced(lab.hardware.hosts.clone()),
        Condition::WorkloadUndisturbed(SERVICE_NAME.into()),
    ];
    let mut borne = 0;
    for pull_s in PULLS_S {
        play_text(lab, &format!("unplug a\npass {pull_s}s\nheal"))?;
        wait::pause(PULL_DECIDED.saturating_sub(Duration::from_secs(pull_s)));
        if let Err(harm) = unharmed.iter().try_for_each(|condition| check(lab, &mark, condition)) {
            println!("    after a pull of {pull_s} s: {harm}");
            break;
        }
        borne = pull_s;
    }
    Ok(borne)
}

fn pulled_cord(hardware: &LabHardware, hosts: &[&str], phase: Duration) -> Result<u64> {
    let mut lab = start_ready_lab(hardware)?;
    hosts.iter().try_for_each(|host| test_watchdog(&mut lab, host))?;
    if client::query_until_answered(&lab, SERVICE_NAME, TIMEOUT)?.host != "a" {
        lab.run_shell("a", "palisade workload move db --to a")?;
    }
    hosts.iter().try_for_each(|host| play_text(&mut lab, &format!("bmc {host} unplug")))?;
    after(&mut lab, phase, &format!("kill {}", hosts.join(" ")))
}

/// From the last of these steps to the next answer.
fn after(lab: &mut Lab, phase: Duration, steps: &str) -> Result<u64> {
    client::query_until_answered(lab, SERVICE_NAME, TIMEOUT)?;
    wait::pause(phase);
    play_text(lab, steps)?;
    let since = clock_ms();
    Ok(client::query_until_answered(lab, SERVICE_NAME, TIMEOUT)?.at_ms.saturating_sub(since))
}

/// How long the clients of a copied database get no acknowledged write.
fn hung_disk(times: usize, hang_timeout: &str) -> Result<Vec<u64>> {
    let mut hardware = LabHardware::read(&databases::folder().join("hardware.toml"))?;
    let part = hardware.workload.first_mut().and_then(|database| database.parts_before.first_mut());
    let part = part.and_then(|part| part.get_mut("postgres")).context("the database")?;
    let cluster = part.clone();
    *part = toml::toml! { cluster = cluster hang_timeout = hang_timeout }.into();
    let (mut lab, writers) = databases::start_lab_on(hardware, Some(MAX_FENCE_BUDGET))?;
    let once = |_| {
        let ((primary, other), begun) = (databases::primary_and_standby(&lab)?, clock_ms());
        databases::inject(&mut lab, DatabaseFault::DiskHangs, &primary, &other)?;
        lab.wait_until(RECOVERY_TIMEOUT, "a write on the other host", |lab| {
            let started = lab
                .workload_runs(SERVICE_NAME)
                .pop()
                .filter(|run| run.host == other)
                .context("a takeover")?;
            writers
                .first_acknowledged_after(started.first_line_at_ms)
                .map(drop)
                .context("an acknowledged row")
        })?;
        let gap = writers.longest_gap_ms(begun);
        databases::repair_all(&mut lab, &writers)?;
        writers.check_no_rows_lost().map(|_| gap)
    };
    (0..times).map(once).collect()
}

fn stopped_unit(times: usize) -> Result<Vec<u64>> {
    let mut hardware = LabHardware {
        systemd: Some(SystemdSpec::default()),
        ..LabHardware::with_defaults(3, false, "default")
    };
    hardware.workload.iter_mut().for_each(|workload| workload.is_systemd_unit = true);
    let lab = start_ready_lab(&hardware)?;
    let once = |_| {
        // A third failure within ten minutes would move it.
        lab.run_shell("a", "palisade workload start db --reason test")?;
        client::query_until_answered(&lab, SERVICE_NAME, TIMEOUT)?;
        wait::pause(Duration::from_secs(1) + PHASE);
        let since = clock_ms();
        lab.run_shell("a", "systemctl stop db")?;
        Ok(client::query_until_answered(&lab, SERVICE_NAME, TIMEOUT)?.at_ms.saturating_sub(since))
    };
    (0..times).map(once).collect()
}
