//! Evaluates the conditions in a scenario's steps, using the agents' status and journals, the BMCs' command
//! logs and the workloads' logs.
//!
//! Conditions about events consider only what happened since the last [`LabMark`]. A *proof* is the evidence
//! that an agent records when it declares a host dead.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::time::Duration;

use serde_json::Value;

use super::states;
use super::step::{Condition, ExpectedAlarm};
use crate::lab::error::{LabError, Result};
use crate::lab::hardware::host_address;
use crate::lab::journal::ObservedJournalLine;
use crate::lab::workload::WorkloadRun;
use crate::lab::{Lab, api, clock_ms, shell, snmp};

/// The kind of proof that an agent records after a BMC has reported a host as off.
const POWER_OFF: &str = "power_off";

/// The point in time from which conditions consider events. The step `mark` sets it, and the default is the
/// start of the lab.
#[derive(Clone, Debug, Default)]
pub struct LabMark {
    /// The sequence number of the next journal line, by host.
    journal: BTreeMap<String, u64>,
    /// The number of power commands that each host's BMC had received.
    bmc_commands: BTreeMap<String, usize>,
    /// The latest run of each workload.
    running: BTreeMap<String, WorkloadRun>,
    /// Records written after this time are ignored.
    until_ms: Option<u64>,
}

impl LabMark {
    /// Marks the current moment.
    ///
    /// # Errors
    /// A host in the lab's hardware has no machine, which cannot happen once the lab is built.
    pub fn now(lab: &Lab) -> Result<Self> {
        let mut mark = Self::default();
        for host in &lab.hardware.hosts {
            let last = lab.journal(host)?.last().map(|line| line.sequence_number);
            mark.journal.insert(host.clone(), last.map_or(0, |number| number + 1));
            mark.bmc_commands.insert(host.clone(), read_bmc_commands(lab, host)?.len());
        }
        for workload in &lab.hardware.workload {
            if let Some(run) = lab.workload_runs(&workload.name).pop() {
                mark.running.insert(workload.name.clone(), run);
            }
        }
        Ok(mark)
    }

    /// Returns a copy of this mark that ignores records written more than `lag` from now.
    #[must_use]
    pub fn with_end_after(&self, lag: Duration) -> Self {
        let until_ms = clock_ms().saturating_add(u64::try_from(lag.as_millis()).unwrap_or(u64::MAX));
        Self { until_ms: Some(until_ms), ..self.clone() }
    }

    /// Returns one host's journal records since the mark.
    fn host_records_since(&self, lab: &Lab, host: &str) -> Result<Vec<ObservedJournalLine>> {
        let first = self.journal.get(host).copied().unwrap_or(0);
        let is_in_range = |line: &ObservedJournalLine| {
            line.sequence_number >= first && self.until_ms.is_none_or(|until| line.boot_ms <= until)
        };
        Ok(lab.journal(host)?.into_iter().filter(is_in_range).collect())
    }

    /// Returns the journal records of all hosts since the mark.
    ///
    /// # Errors
    /// A host in the lab's hardware has no machine, which cannot happen once the lab is built.
    pub fn records_since(&self, lab: &Lab) -> Result<Vec<ObservedJournalLine>> {
        let mut lines = Vec::new();
        for host in &lab.hardware.hosts {
            lines.extend(self.host_records_since(lab, host)?);
        }
        Ok(lines)
    }

    /// Counts the commands other than "power on" that a host's BMC has received since the mark.
    fn power_off_count(&self, lab: &Lab, host: &str) -> Result<usize> {
        let first = self.bmc_commands.get(host).copied().unwrap_or(0);
        let is_power_off = |command: &&String| !command.ends_with(" power 1");
        Ok(read_bmc_commands(lab, host)?.iter().skip(first).filter(is_power_off).count())
    }
}

fn read_bmc_commands(lab: &Lab, host: &str) -> Result<Vec<String>> {
    let log = fs::read_to_string(lab.machine(host)?.dir.join("bmc/orders.log")).unwrap_or_default();
    Ok(log.lines().map(str::to_owned).collect())
}

/// Checks whether `condition` holds.
///
/// # Errors
/// The condition does not hold. The message describes the actual state.
pub fn check(lab: &Lab, mark: &LabMark, condition: &Condition) -> Result<()> {
    match condition {
        Condition::Quorate(hosts) => hosts.iter().try_for_each(|host| check_quorate(lab, host, true)),
        Condition::NotQuorate(hosts) => hosts.iter().try_for_each(|host| check_quorate(lab, host, false)),
        Condition::OneQuorate(hosts) => {
            let quorate: Vec<_> =
                hosts.iter().filter(|host| check_quorate(lab, host, true).is_ok()).collect();
            ensure(quorate.len() == 1, || format!("quorate: {quorate:?}"))
        }
        Condition::AtMostOneQuorate(hosts) => {
            let quorate: Vec<_> =
                hosts.iter().filter(|host| check_quorate(lab, host, true).is_ok()).collect();
            ensure(quorate.len() <= 1, || format!("quorate: {quorate:?}"))
        }
        Condition::Armed(hosts) => hosts.iter().try_for_each(|victim| {
            // The first host in the list is the coordinator, which fences all others. The second host fences
            // the coordinator.
            let fencer = hosts.iter().find(|host| *host != victim);
            fencer.map_or(Ok(()), |fencer| check_armed(lab, fencer, victim))
        }),
        Condition::HasView(hosts, observer) => {
            let status = api::status(lab.machine(observer)?)?;
            let mut view = json_strings(status.get("view"));
            view.sort();
            let mut hosts = hosts.clone();
            hosts.sort();
            ensure(view == hosts, || format!("{observer} stands with {view:?}"))
        }
        Condition::RunsOn(workload, hosts) => {
            let running_hosts = lab.hosts_running(workload);
            ensure(
                running_hosts.len() == 1 && running_hosts.iter().all(|host| hosts.contains(host)),
                || format!("{workload} runs on {running_hosts:?}"),
            )?;
            running_hosts.iter().try_for_each(|host| lab.check_reachable_on(workload, host))
        }
        Condition::RunsNowhere(workload) => {
            let running_hosts = lab.hosts_running(workload);
            ensure(running_hosts.is_empty(), || format!("{workload} runs on {running_hosts:?}"))
        }
        Condition::WorkloadUndisturbed(workload) => check_undisturbed(lab, mark, workload),
        Condition::Fenced(host) => {
            ensure(was_fenced(lab, mark, host)?, || format!("{host}: no journal holds a power-off proof"))
        }
        Condition::NotFenced(hosts) => hosts.iter().try_for_each(|host| {
            let power_off_count = mark.power_off_count(lab, host)?;
            ensure(power_off_count == 0 && !was_fenced(lab, mark, host)?, || {
                format!("{host} was fenced ({power_off_count} orders to its BMC)")
            })
        }),
        Condition::Reaches(source_host, other, expected) => {
            let address = host_address(1, lab.hardware.host_id(other)?);
            // Retry when success is expected. On a busy machine, starting the probe can use up its whole
            // timeout.
            let mut reached = false;
            for _ in 0..if *expected { 5 } else { 1 } {
                reached = reached || lab.network.can_reach(source_host, &address)?;
            }
            ensure(reached == *expected, || {
                format!("{source_host} {} {other}", if reached { "reaches" } else { "does not reach" })
            })
        }
        Condition::SwitchPortOpen(port, expected) => {
            let open = snmp::is_port_open(&lab.network, port)?;
            ensure(open == *expected, || format!("port {port} is {}", if open { "open" } else { "closed" }))
        }
        Condition::OneFenced(hosts) => only_fenced_host(lab, mark, hosts).map(drop),
        Condition::ProvenDead(host, proof) => {
            let recorded_proofs = proofs(&mark.records_since(lab)?, host);
            ensure(recorded_proofs.contains(proof), || format!("proofs about {host}: {recorded_proofs:?}"))
        }
        Condition::NotProvenDead(host) => {
            let recorded_proofs = proofs(&mark.records_since(lab)?, host);
            ensure(recorded_proofs.is_empty(), || format!("proofs about {host}: {recorded_proofs:?}"))
        }
        Condition::JournalContains(hosts, kind, expected_text) => {
            let mut lines = Vec::new();
            for host in hosts {
                lines.extend(mark.host_records_since(lab, host)?);
            }
            let found = lines
                .iter()
                .any(|line| line.kind == *kind && unquoted(line).contains(expected_text.as_str()));
            ensure(found, || format!("{} wrote {:?}", hosts.join(" and "), kinds(&lines)))
        }
        Condition::RaisesAlarm(host, alarm) => {
            check_alarm_record(&mark.host_records_since(lab, host)?, "alarm", alarm)
        }
        Condition::ClearsAlarm(host, alarm) => {
            check_alarm_record(&mark.host_records_since(lab, host)?, "alarm_cleared", alarm)
        }
        Condition::ReportsState(observer, state) => states::check(lab, observer, state),
        Condition::CommandSucceeds(host, command) => lab.run_shell(host, command),
        Condition::ConsoleShows(host, expected_text) => {
            let console = shell::read(&lab.machine(host)?.dir.join("kmsg"))?;
            ensure(console.contains(expected_text.as_str()), || format!("{host}'s console: {console:?}"))
        }
        Condition::ProbeIs(host, probe, verdict) => {
            let status = api::status(lab.machine(host)?)?;
            let unhealthy_probes = status.get("ills").and_then(Value::as_array).cloned().unwrap_or_default();
            let unhealthy = unhealthy_probes
                .iter()
                .find(|unhealthy| unhealthy.get("probe").and_then(Value::as_str) == Some(probe));
            let found = unhealthy
                .map_or(Some("healthy"), |unhealthy| unhealthy.get("verdict").and_then(Value::as_str));
            ensure(found == Some(verdict), || format!("{host} finds {probe} {found:?}: {unhealthy:?}"))
        }
        Condition::Reboots(host) => {
            ensure(has_requested_reboot(lab, host)?, || format!("{host} has not told its kernel to reboot"))
        }
        Condition::NeverReboots(host) => {
            ensure(!has_requested_reboot(lab, host)?, || format!("{host} has told its kernel to reboot"))
        }
        Condition::JournalLacks(host, kind) => {
            let record = mark.host_records_since(lab, host)?.into_iter().find(|line| line.kind == *kind);
            ensure(record.is_none(), || {
                format!("{host} wrote {}", record.map(|line| line.text()).unwrap_or_default())
            })
        }
        Condition::MonitoringHasAllRecords(hosts) => {
            hosts.iter().try_for_each(|host| check_monitoring_has_all_records(lab, host))
        }
        Condition::CountsDroppedPackets(host, reason) => {
            let name = format!("palisade_packets_dropped_total{{reason=\"{reason}\"}}");
            let count = api::metric(lab.machine(host)?, &name)?;
            ensure(count > 0, || format!("{host} has dropped no {reason} packets"))
        }
        Condition::WhyOutputContains(victim, host, expected_text) => {
            let output = lab.run_cli(host, &["why", victim, "--all"])?;
            ensure(output.text.contains(expected_text.as_str()), || {
                format!("palisade why {victim} --all:\n{}", output.text)
            })
        }
        Condition::WhyOutputBegins(victim, host, expected_text) => {
            check_why_begins(lab, victim, host, expected_text)
        }
        Condition::WhyOutputForLoser(hosts, expected_text) => {
            let loser = only_fenced_host(lab, mark, hosts).or_else(|_| {
                let loser = hosts.iter().find(|host| check_quorate(lab, host, true).is_err());
                loser.ok_or_else(|| LabError::new("nobody was fenced, and nobody is without a quorum"))
            })?;
            let observer = hosts.iter().find(|host| *host != loser).unwrap_or(loser);
            check_why_begins(lab, loser, observer, expected_text)
        }
        Condition::CliResult(host, arguments, code, expected_text) => {
            let output = lab.run_cli(host, &arguments.iter().map(String::as_str).collect::<Vec<_>>())?;
            ensure(output.exit_code == Some(*code) && output.text.contains(expected_text.as_str()), || {
                format!("exit {:?}: {}", output.exit_code, output.text)
            })
        }
        Condition::SecretsHidden => check_secrets(lab, None),
        Condition::SecretsLeakedOnlyBy(program) => check_secrets(lab, Some(program)),
        Condition::PoweredOn(hosts) => hosts.iter().try_for_each(|host| {
            let is_on = lab.machine(host)?.is_on();
            ensure(is_on, || format!("{host} is off"))
        }),
        Condition::PoweredOff(hosts) => hosts.iter().try_for_each(|host| {
            let is_on = lab.machine(host)?.is_on();
            ensure(!is_on, || format!("{host} is on"))
        }),
    }
}

fn check_alarm_record(lines: &[ObservedJournalLine], kind: &str, alarm: &ExpectedAlarm) -> Result<()> {
    let records: Vec<&ObservedJournalLine> = lines.iter().filter(|line| line.kind == kind).collect();
    let found = records
        .iter()
        .any(|line| states::matches_alarm(alarm, &line.event, &json_string(line.event.get("what"))));
    ensure(found, || {
        let records: Vec<String> = records.iter().map(|line| line.text()).collect();
        format!("the records of kind {kind}: [{}]", records.join(", "))
    })
}

/// Looks for the message that an agent logs just before it reboots its host. The reboot itself cannot be
/// observed, because a lab host's sysrq has no effect.
fn has_requested_reboot(lab: &Lab, host: &str) -> Result<bool> {
    Ok(shell::read(&lab.machine(host)?.dir.join("kmsg"))?.contains("palisade: reboots this host: "))
}

/// Checks the invariants that every scenario must satisfy, whatever its steps are.
///
/// # Errors
/// A workload ran twice at once, two hosts held its address at once, or an agent recorded a power-off proof
/// without an answer from a fence device.
pub fn check_invariants(lab: &Lab) -> Result<()> {
    let forbids_double_run = !lab.hardware.expects_double_run;
    lab.address_watcher
        .iter()
        .filter(|_| forbids_double_run)
        .try_for_each(|watcher| watcher.check_all(&lab.hardware))?;
    for workload in lab.hardware.workload.iter().filter(|_| forbids_double_run) {
        let runs = lab.workload_runs(&workload.name);
        if let Some((earlier, later)) = crate::lab::workload::find_overlap(&runs) {
            return Err(LabError::new(format!(
                "{} ran twice at once: {earlier:?} and {later:?}",
                workload.name
            )));
        }
        lab.address_watcher.iter().try_for_each(|watcher| watcher.check(&lab.hardware, workload, &runs))?;
    }
    for host in &lab.hardware.hosts {
        let lines = lab.journal(host)?;
        for (position, line) in lines.iter().enumerate() {
            if line.kind == "dead" && json_string(line.event.get("proof")) == POWER_OFF {
                let victim = host_name(line.event.get("victim"));
                // SAFE-4: a power-off proof must be based on a reading from the fence device, so the device's
                // answer must come earlier in the same journal.
                let has_reading = lines.iter().take(position).any(|earlier| {
                    earlier.kind == "order_answered" && host_name(earlier.event.get("victim")) == victim
                });
                if !has_reading {
                    return Err(LabError::new(format!(
                        "{host} holds a power-off proof of {victim} without a reading"
                    )));
                }
            }
        }
    }
    Ok(())
}

/// Returns the fenced host, or an error unless exactly one of `hosts` was fenced.
fn only_fenced_host<'a>(lab: &Lab, mark: &LabMark, hosts: &'a [String]) -> Result<&'a String> {
    let mut fenced_hosts = Vec::new();
    for host in hosts {
        if was_fenced(lab, mark, host)? {
            fenced_hosts.push(host);
        }
    }
    match fenced_hosts.as_slice() {
        [host] => Ok(host),
        _ => Err(LabError::new(format!("fenced: {fenced_hosts:?}"))),
    }
}

fn check_why_begins(lab: &Lab, victim: &str, host: &str, expected_text: &str) -> Result<()> {
    let output = lab.run_cli(host, &["why", victim])?;
    let summary = output.text.split("\n\n").next().unwrap_or_default();
    ensure(matches_summary(summary, expected_text), || {
        format!("palisade why {victim} on {host} begins:\n{summary}")
    })
}

/// Whether `summary` starts with the first of the `patterns`, and contains the others in any order. The
/// patterns are separated by ` | `.
fn matches_summary(summary: &str, patterns: &str) -> bool {
    let mut patterns = patterns.split(" | ");
    patterns.next().is_some_and(|first| starts_with_pattern(summary, first))
        && patterns.all(|pattern| starts_with_pattern(summary, &format!("...{pattern}")))
}

/// Whether `text` starts with `pattern`, in which `...` matches any text.
fn starts_with_pattern(text: &str, pattern: &str) -> bool {
    let mut rest = text;
    pattern.split("...").map(str::trim).enumerate().all(|(index, part)| {
        let found =
            if index == 0 { rest.strip_prefix(part) } else { rest.split_once(part).map(|(_, after)| after) };
        found.map(|after| rest = after).is_some()
    })
}

fn ensure(holds: bool, describe_failure: impl FnOnce() -> String) -> Result<()> {
    if holds { Ok(()) } else { Err(LabError::new(describe_failure())) }
}

fn check_quorate(lab: &Lab, host: &str, expected: bool) -> Result<()> {
    let status = api::status(lab.machine(host)?)?;
    let quorate = status.get("quorate").and_then(Value::as_bool);
    ensure(quorate == Some(expected), || {
        format!("{host}: quorate {quorate:?}, stands with {:?}", json_strings(status.get("view")))
    })
}

/// Checks that the agent on `fencer` is ready to fence, and has successfully tested every fence device of
/// `victim`.
fn check_armed(lab: &Lab, fencer: &str, victim: &str) -> Result<()> {
    let status = api::status(lab.machine(fencer)?)?;
    // Without CAP_SYS_RESOURCE, the agent cannot protect itself from the out-of-memory killer. That is a
    // limitation of the lab's container, so ignore it.
    let not_armed_reasons = json_strings(status.get("not_armed"));
    let not_armed_reasons: Vec<_> =
        not_armed_reasons.iter().filter(|reason| !reason.contains("out-of-memory")).collect();
    ensure(not_armed_reasons.is_empty(), || format!("{fencer} is not armed: {not_armed_reasons:?}"))?;
    let paths = status.get("fence_paths").and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default();
    let paths: Vec<_> = paths.iter().filter(|path| json_string(path.get("fences")) == victim).collect();
    let proven = |path: &&Value| path.get("proven_ms").is_some_and(Value::is_number);
    ensure(!paths.is_empty() && paths.iter().all(proven), || {
        format!("{fencer} has not proven how to fence {victim}: {paths:?}")
    })
}

/// Checks that monitoring received exactly the records in the journal of `host`, with the same times and
/// order. Duplicate deliveries are ignored.
fn check_monitoring_has_all_records(lab: &Lab, host: &str) -> Result<()> {
    let log = shell::read(&lab.dir.join("central/central.log"))?;
    let (mut ids, mut received) = (BTreeSet::new(), Vec::new());
    for line in log.lines() {
        let Some((topic, payload)) = line.split_once(' ') else { continue };
        let Ok(message) = serde_json::from_str::<Value>(payload) else { continue };
        if topic.ends_with("/event")
            && json_string(message.get("host")) == host
            && ids.insert(json_string(message.get("id")))
        {
            let boot_ms = message.get("boot_us").and_then(Value::as_u64).unwrap_or_default() / 1000;
            received.push((boot_ms, message.get("event").cloned().unwrap_or_default()));
        }
    }
    let local_only_kinds = ["journal_torn", "journal_gap"];
    let lines = lab.journal(host)?.into_iter().filter(|line| !local_only_kinds.contains(&line.kind.as_str()));
    let written: Vec<_> = lines.map(|line| (line.boot_ms, line.event)).collect();
    let common_prefix_length =
        written.iter().zip(&received).take_while(|(written, received)| written == received).count();
    ensure(
        !written.is_empty()
            && common_prefix_length == written.len()
            && common_prefix_length == received.len(),
        || {
            format!(
                "{host}: {} records and {} heard; they part at {common_prefix_length}: {:?} and {:?}",
                written.len(),
                received.len(),
                written.get(common_prefix_length),
                received.get(common_prefix_length)
            )
        },
    )
}

/// Checks that no secret has leaked, except through `expected_leaker`, which must have leaked one.
fn check_secrets(lab: &Lab, expected_leaker: Option<&str>) -> Result<()> {
    let Some(scanner) = &lab.secret_scanner else {
        return Err(LabError::new("nobody looks: `watch secrets` comes first"));
    };
    let (leaks, programs) = (scanner.leaks(), scanner.scanned_programs());
    ensure(programs.contains("palisade-agent"), || format!("looked at no agent, only at {programs:?}"))?;
    ensure(
        expected_leaker
            .is_none_or(|expected_leaker| leaks.iter().any(|(program, _)| program == expected_leaker)),
        || format!("{expected_leaker:?} showed none; looked at {programs:?}"),
    )?;
    ensure(leaks.iter().all(|(program, _)| Some(program.as_str()) == expected_leaker), || {
        format!("shown by {leaks:?}")
    })?;
    for machine in lab.machines.values() {
        let mut written = scanner.files_with_secrets(&machine.dir.join("var"));
        written.extend(scanner.files_with_secrets(&machine.dir.join("agent.log")));
        ensure(written.is_empty(), || format!("written down: {written:?}"))?;
    }
    Ok(())
}

fn check_undisturbed(lab: &Lab, mark: &LabMark, workload: &str) -> Result<()> {
    let runs = lab.workload_runs(workload);
    let (Some(before), Some(now)) = (mark.running.get(workload), runs.last()) else {
        return Err(LabError::new(format!("{workload} did not run at the mark")));
    };
    let is_same_process = (&before.host, &before.boot_id, before.pid) == (&now.host, &now.boot_id, now.pid);
    ensure(is_same_process && lab.hosts_running(workload).len() == 1, || {
        format!("{workload}: {before:?} then, {now:?} now")
    })
}

fn was_fenced(lab: &Lab, mark: &LabMark, host: &str) -> Result<bool> {
    Ok(proofs(&mark.records_since(lab)?, host).iter().any(|proof| proof == POWER_OFF))
}

fn proofs(lines: &[ObservedJournalLine], host: &str) -> Vec<String> {
    let deaths =
        lines.iter().filter(|line| line.kind == "dead" && host_name(line.event.get("victim")) == host);
    deaths.map(|line| json_string(line.event.get("proof"))).collect()
}

/// Returns a record's JSON without quotation marks, so that a step can match `key:value`.
fn unquoted(line: &ObservedJournalLine) -> String {
    line.text().replace('"', "")
}

fn kinds(lines: &[ObservedJournalLine]) -> Vec<&str> {
    lines.iter().map(|line| line.kind.as_str()).collect()
}

/// Returns the host name from a journal value of the form `{"host": ..., "life": ...}`.
#[must_use]
pub fn host_name(value: Option<&Value>) -> String {
    json_string(value.and_then(|value| value.get("host")))
}

fn json_string(value: Option<&Value>) -> String {
    value.and_then(Value::as_str).unwrap_or_default().to_owned()
}

fn json_strings(value: Option<&Value>) -> Vec<String> {
    let items = value.and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default();
    items.iter().filter_map(Value::as_str).map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::{matches_summary, starts_with_pattern};

    #[test]
    fn further_patterns_match_anywhere_in_the_summary() {
        let summary = "a was fenced\n  14:03:22  a was isolated by port-a\n  14:03:23  db was running on b";
        assert!(matches_summary(summary, "a was fenced ... port-a"));
        assert!(matches_summary(summary, "a was fenced | db ... on b | isolated"));
        assert!(!matches_summary(summary, "a was fenced | db ... on c"));
        assert!(!matches_summary(summary, "a was isolated | a was fenced"));
    }

    #[test]
    fn pattern_fragments_must_match_in_order_from_the_start() {
        let line =
            "a was fenced at 14:03:22: not heard for 1.02 s by b (quorate 2 of 3); confirmed off by bmc-a";
        for matching in
            ["a was fenced", "a was fenced at ... by b ... confirmed off by bmc-a", "... confirmed off", ""]
        {
            assert!(starts_with_pattern(line, matching), "{matching}");
        }
        for mismatching in
            ["was fenced", "a was NOT fenced", "a was fenced ... confirmed off ... by b (", "... bmc-b"]
        {
            assert!(!starts_with_pattern(line, mismatching), "{mismatching}");
        }
    }
}
