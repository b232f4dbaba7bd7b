//! Renders the output of `palisade status`: first the *verdict*, which is the cluster's overall condition
//! with its problems, and then the tables of hosts, workloads and fence devices.

pub(crate) mod replicas;
pub(crate) mod sites;

use std::path::Path;
use std::sync::mpsc::channel;
use std::time::{Duration, Instant, SystemTime};

use palisade_client::health::summary;
use palisade_client::status::{
    CheckState, FencePathStatus, HostState, HostStatus, Status, WorkloadStatus, join_with_or,
};
use palisade_client::verdict::{
    ClusterCondition, ClusterVerdict, Problem, REMEDY_LABEL, StatusWithVerdict, candidate_hosts,
    describe_coverage, describe_unhealthy_probe, no_watchdog_note,
};
use palisade_client::versions;
use palisade_config::ClusterProbe;
use palisade_core::health::ProbeVerdict;
use palisade_core::record::AlarmCode;

use crate::command::{CommandError, format_ago, format_duration, format_table, print};
use crate::{agent_socket, running_restores};

/// How long to wait for the other members. Their replies only add notes, which must not delay the status
/// during an incident.
const MEMBERS_TIMEOUT: Duration = Duration::from_secs(2);
/// For a problem older than this, the date is shown instead of the time of day.
const DAY_MS: u64 = 86_400_000;

/// Prints the status, as `palisade status` does.
pub(crate) fn show(socket: &Path, json: bool) -> Result<(), CommandError> {
    show_and_return_verdict(socket, json).map(drop)
}

/// Prints the status, and returns its verdict.
pub(crate) fn show_and_return_verdict(socket: &Path, json: bool) -> Result<ClusterVerdict, CommandError> {
    let (StatusWithVerdict { verdict, mut status }, text) = agent_socket::verdict(socket)?;
    if json {
        print(&text);
    } else {
        let members = ask_members(socket, &status);
        replicas::merge_peer_status(socket, &mut status);
        palisade_client::guests::add_remote_guest_states(socket, &mut status);
        print(&render(&status, &verdict, SystemTime::now()));
        print(&running_restores::describe_all(&running_restores::read_all(Some(&status), &status.host)));
        let members: Vec<Status> = members.collect();
        let statuses: Vec<&Status> = members.iter().chain([&status]).collect();
        let mut notes = summary::unchecked_notes(statuses.iter().copied());
        notes.extend(versions::mismatch_notes(versions::VERSION, &statuses));
        for note in notes {
            print(&format!("Note: {note}\n"));
        }
    }
    Ok(verdict)
}

/// Requests the status of all other members in parallel. The iterator yields the replies that arrive in time.
fn ask_members(socket: &Path, status: &Status) -> impl Iterator<Item = Status> + use<> {
    let deadline = Instant::now() + MEMBERS_TIMEOUT;
    let (sender, receiver) = channel();
    for host in status.view.iter().filter(|host| **host != status.host) {
        let socket = socket.to_owned();
        let host = host.clone();
        let sender = sender.clone();
        std::thread::spawn(move || {
            if let Ok(member_status) = agent_socket::status_of_host(&socket, &host) {
                drop(sender.send(member_status));
            }
        });
    }
    std::iter::from_fn(move || receiver.recv_timeout(deadline.saturating_duration_since(Instant::now())).ok())
}

fn render(status: &Status, verdict: &ClusterVerdict, now: SystemTime) -> String {
    let mut text = format!(
        "{}\n\ncluster `{}`, seen by host `{}`\n{}, {}; coordinator {}\n",
        verdict_lines(status, verdict, now, usize::MAX).join("\n"),
        status.cluster,
        status.host,
        if status.quorate { "quorate" } else { "NOT quorate" },
        if status.admitted { "member" } else { "NOT a member" },
        status.coordinator.as_deref().unwrap_or("none"),
    );
    text.push_str(&format!(
        "connected hosts: {} ({})\n\n",
        list_or_none(&status.view),
        describe_voters(status)
    ));
    text.push_str(&sites::format_sites(status));
    text.push_str(&format_hosts(status));
    text.push_str(&format_workloads(status));
    text.push_str(&replicas::format_replicas(status));
    text.push_str(&format_fence_devices(status));
    text.push_str(&format_witness(status));
    text.extend(status.outage_tolerance.as_ref().map(|tolerance| format!("{}\n", tolerance.description)));
    text.extend(no_watchdog_note(status).map(|note| format!("Note: {note}\n")));
    text.extend(
        status.unprotected_by_host().filter_map(|on| on.warning(None)).map(|note| format!("Note: {note}\n")),
    );
    text.extend(status.untested_notes().iter().map(|note| format!("Note: {note}\n")));
    text.push_str(&crate::backups::describe_running_jobs(status));
    // List the health probes that have started to fail but still count as healthy. Probes with a confirmed
    // failure are already part of the verdict, and so is the state that the cluster's own probes check.
    for probe in &status.unhealthy_probes {
        let is_cluster_probe = ClusterProbe::ALL.iter().any(|known| known.label() == probe.probe);
        if probe.verdict == ProbeVerdict::Healthy && !is_cluster_probe {
            text.push_str(&format!("{}\n", describe_unhealthy_probe(probe)));
        }
    }
    text
}

/// Says how many hosts have a vote.
pub(crate) fn describe_voters(status: &Status) -> String {
    match status.electorate.len() {
        1 => "1 host counts towards the quorum".to_owned(),
        count => format!("{count} hosts count towards the quorum"),
    }
}

/// Returns the verdict's title followed by the lines about each problem. If those would not fit into
/// `max_lines`, each problem gets only its first line.
pub(crate) fn verdict_lines(
    status: &Status,
    verdict: &ClusterVerdict,
    now: SystemTime,
    max_lines: usize,
) -> Vec<String> {
    let ClusterVerdict { condition, title, problems } = verdict;
    let descriptions: Vec<Vec<String>> =
        problems.iter().map(|problem| describe_problem(problem, now)).collect();
    let fits = descriptions.iter().map(Vec::len).sum::<usize>() < max_lines;
    let lines_per_problem = if fits { usize::MAX } else { 1 };

    let mut lines = vec![title.clone()];
    if *condition == ClusterCondition::Well {
        lines.push(describe_coverage(status));
    }
    for description in descriptions {
        lines.extend(description.into_iter().take(lines_per_problem));
    }
    lines
}

/// Returns the lines of one entry: the problem and its causes, then the remedy, then everything else.
fn describe_problem(problem: &Problem, now: SystemTime) -> Vec<String> {
    let Problem { description, reason, cluster_response, .. } = problem;
    let duration = problem.duration_ms.map(|ms| format_duration_and_start(ms, now));
    let code = format_code(problem);
    let is_outage = problem.condition == ClusterCondition::Down;

    let mut lines = Vec::new();
    if is_outage {
        // Only "is down" can be continued with "for 6 min".
        lines.push(match duration {
            Some(duration) if description.ends_with(" down") => format!("{description} {duration}{code}"),
            Some(duration) => format!("{description} ({duration}){code}"),
            None => format!("{description}{code}"),
        });
        lines.extend(reason.iter().map(|reason| format!("  {reason}")));
    } else {
        let label = if problem.planned { "PLANNED" } else { "ALARM" };
        let duration = duration.map(|duration| format!(" ({duration})")).unwrap_or_default();
        let mut line = format!("{label}: {description}{duration}");
        for sentence in reason.iter().chain(cluster_response) {
            line += &format!(". {sentence}");
        }
        lines.push(line + &code);
    }

    let (effects, other_causes): (Vec<&Problem>, Vec<&Problem>) =
        problem.shown_consequences().partition(|other| other.code == Some(AlarmCode::HostLossNotCovered));
    for cause in other_causes {
        lines.push(format!("  {}{}", cause.description, format_code(cause)));
    }
    if let Some(remedy) = &problem.remedy {
        lines.push(format!("  {REMEDY_LABEL}{remedy}"));
    }
    if is_outage && let Some(response) = cluster_response {
        lines.push(format!("  {response}"));
    }
    for effect in effects {
        lines.push(format!("  As a result: {}{}", effect.description, format_code(effect)));
    }
    lines
}

/// Returns the alarm's code, like ` [host_drained]`, under which the manual explains it. The code goes at the
/// end of the line, because scripts match on `ALARM: ` and the words that follow.
fn format_code(problem: &Problem) -> String {
    let name = problem.shown_code().and_then(|code| serde_json::to_string(&code).ok());
    name.map(|name| format!(" [{}]", name.trim_matches('"'))).unwrap_or_default()
}

/// Formats how long a problem has lasted, like `for 6 min, since 13:57:01 UTC`.
fn format_duration_and_start(ms: u64, now: SystemTime) -> String {
    let began = now.checked_sub(Duration::from_millis(ms)).unwrap_or(now);
    let began = humantime::format_rfc3339_seconds(began).to_string();
    let shown = if ms < DAY_MS { began.get(11..19) } else { began.get(..10) };
    format!("for {}, since {} UTC", format_duration(ms), shown.unwrap_or_default())
}

/// Renders the table of hosts.
pub(crate) fn format_hosts(status: &Status) -> String {
    let mut rows = vec![["ID", "HOST", "STATE", "LAST SEEN", "HEALTH"].map(str::to_owned).to_vec()];
    rows.extend(status.hosts.iter().map(|host| {
        vec![
            host.id.to_string(),
            host.name.clone(),
            describe_host_state(host),
            if host.name == status.host { "this host".to_owned() } else { format_ago(host.heard_ago_ms) },
            host.health.as_ref().map_or_else(|| "-".to_owned(), ToString::to_string),
        ]
    }));
    format!("{}\n", format_table(&rows))
}

/// Describes a host's membership, and any maintenance or drain.
pub(crate) fn describe_host_state(host: &HostStatus) -> String {
    let state = host.describe_state();
    let is_in_maintenance = host.state == HostState::Maintenance;
    match host.maintenance_remaining_ms {
        Some(0) if is_in_maintenance => format!("{state}, overdue"),
        Some(remaining_ms) if is_in_maintenance => format!("{state}, {} left", format_duration(remaining_ms)),
        Some(_) => format!("{state}, entering maintenance"),
        None if host.drained => {
            let duration = host.drained_for_ms.map(|ms| format!(" for {}", format_duration(ms)));
            format!("{state}, drained{}", duration.unwrap_or_default())
        }
        None => state.to_owned(),
    }
}

/// Renders the table of workloads and their last failures on this host, or nothing if there are no workloads.
pub(crate) fn format_workloads(status: &Status) -> String {
    if status.workloads.is_empty() {
        return String::new();
    }
    let mut rows = vec![
        ["ID", "WORKLOAD", "DESIRED", "RUNS ON", "FAILOVER TARGET", "THIS HOST"].map(str::to_owned).to_vec(),
    ];
    rows.extend(status.workloads.iter().map(|workload| {
        vec![
            workload.id.to_string(),
            workload.name.clone(),
            describe_desired_state(workload),
            describe_placement(status, workload),
            describe_failover_targets(workload),
            describe_local_state(workload),
        ]
    }));
    let describe_failure = |workload: &WorkloadStatus| {
        let reason = workload.last_failure.as_ref()?;
        let retry_note = workload
            .retry_in_ms
            .map(|remaining_ms| format!(". This host tries again in {}", format_duration(remaining_ms)));
        Some(format!(
            "last failure of {} on this host: {reason}{}\n",
            workload.name,
            retry_note.unwrap_or_default()
        ))
    };
    let failures: String = status.workloads.iter().filter_map(describe_failure).collect();
    format!("{}{failures}\n", format_table(&rows))
}

/// Describes the state that the operator has requested for a workload.
pub(crate) fn describe_desired_state(workload: &WorkloadStatus) -> String {
    match workload.unmanaged_remaining_ms {
        Some(0) => "unmanaged, overdue".to_owned(),
        Some(remaining_ms) => format!("unmanaged, {} left", format_duration(remaining_ms)),
        None => workload.desired.to_string(),
    }
}

/// Describes the state of a workload on this host, including its health check.
pub(crate) fn describe_local_state(workload: &WorkloadStatus) -> String {
    let WorkloadStatus { local_state, starting_part: part, check, .. } = workload;
    match (part, check.as_ref().map(|check| &check.state)) {
        (Some(part), _) => format!("{local_state} {part}"),
        (None, Some(CheckState::Answers)) => format!("{local_state}, answers"),
        (None, Some(CheckState::Waiting)) => format!("{local_state}, no answer yet"),
        (None, Some(CheckState::Failing | CheckState::Hangs)) => format!("{local_state}, does not answer"),
        (None, Some(CheckState::Unknown | CheckState::Other(_)) | None) => local_state.to_string(),
    }
}

/// Lists the other hosts that could take the workload over now.
pub(crate) fn describe_failover_targets(workload: &WorkloadStatus) -> String {
    if workload.unmanaged_remaining_ms.is_some() {
        return list_or_none(&[]);
    }
    candidate_hosts(workload).map_or_else(|| "unknown".to_owned(), |hosts| list_or_none(&hosts))
}

/// Lists the hosts that run the workload, and marks those on which it is starting or stopping.
pub(crate) fn describe_placement(status: &Status, workload: &WorkloadStatus) -> String {
    if !workload.awaits_fencing_of.is_empty() {
        // The workload cannot start until these hosts are confirmed off, so a host that has claimed it is not
        // shown.
        let lost_hosts = status.hosts.iter().filter(|host| workload.awaits_fencing_of.contains(&host.name));
        let previous_hosts = lost_hosts.filter(|host| host.last_workloads.contains(&workload.name));
        let previous_hosts: Vec<String> = previous_hosts.map(|host| host.name.clone()).collect();
        return if previous_hosts.is_empty() {
            list_or_none(&previous_hosts)
        } else {
            format!("may still be running on {}", join_with_or(&previous_hosts))
        };
    }
    let with_state_suffix = |host: &String| {
        if workload.claimed_on.contains(host) {
            format!("{host} (starting)")
        } else if workload.transitioning_hosts.contains(host) {
            format!("{host} (not running)")
        } else {
            host.clone()
        }
    };
    let mut locations: Vec<String> = workload.busy_hosts.iter().map(with_state_suffix).collect();
    if !workload.possibly_running_on.is_empty() {
        locations.push(format!("may still be running on {}", join_with_or(&workload.possibly_running_on)));
    }
    list_or_none(&locations)
}

fn format_fence_devices(status: &Status) -> String {
    if status.fence_paths.is_empty() {
        return String::new();
    }
    let mut rows = vec![["DEVICE", "FENCES", "LAST WORKED", "ERROR"].map(str::to_owned).to_vec()];
    rows.extend(status.fence_paths.iter().map(fence_path_row));
    format!("{}\n", format_table(&rows))
}

/// Returns one row of the table of fence devices.
pub(crate) fn fence_path_row(path: &FencePathStatus) -> Vec<String> {
    let tested = path.tested_ago_ms.map(|ms| format!(" ({} ago)", format_duration(ms))).unwrap_or_default();
    let error = path.error.as_ref().map_or_else(|| "-".to_owned(), |error| format!("{error}{tested}"));
    vec![path.device.clone(), path.fenced_host.clone(), format_ago(path.verified_ago_ms), error]
}

fn format_witness(status: &Status) -> String {
    let witness = &status.witness;
    if !witness.configured {
        return "witness: none\n".to_owned();
    }
    let granting = if witness.granting { ", votes for this host now" } else { "" };
    match (witness.answered_ago_ms, witness.unanswered_for_ms) {
        (Some(age), _) => format!("witness: answered {} ago{granting}\n", format_duration(age)),
        (None, Some(waited)) if witness.is_silent() => {
            format!("witness: NO ANSWER for {}\n", format_duration(waited))
        }
        (None, Some(_)) => "witness: no answer yet\n".to_owned(),
        // A host contacts the witness (the external tie-breaker) only if it has quorum, or needs the
        // witness's vote to get it.
        (None, None) => "witness: not asked yet\n".to_owned(),
    }
}

fn list_or_none(names: &[String]) -> String {
    if names.is_empty() { "none".to_owned() } else { names.join(", ") }
}

#[cfg(test)]
mod tests {
    use palisade_client::status::UnhealthyProbeStatus;
    use palisade_config::{FailurePolicy, ProbeLevel};
    use serde_json::{Value, json};

    use super::*;

    fn read(status: Value) -> Status {
        serde_json::from_value(status).unwrap()
    }

    #[test]
    fn status_with_many_problems_renders_as_expected() {
        let status = read(json!({
            "cluster": "edge-a", "host": "a", "incarnation": "0123456789abcdef", "admitted": true, "quorate": true,
            "found": null, "coordinator": "a", "view": ["a", "c", "d"], "electorate": ["a", "b", "c", "d"], "dead": [],
            "hosts": [
                { "name": "a", "id": 0, "state": "member", "incarnation": null, "heard_ms": 0, "health": "healthy" },
                { "name": "b", "id": 1, "state": "suspect", "incarnation": null, "heard_ms": 360_000, "health": null,
                  "last_ran": ["db"], "next_fence_ms": 21_000,
                  "unproven": "bmc-b does not answer. Make sure that b has no power, then run `palisade confirm b --checked TEXT`" },
                { "name": "c", "id": 2, "state": "member", "incarnation": null, "heard_ms": 90, "health": "degraded" },
                { "name": "d", "id": 3, "state": "member", "incarnation": null, "heard_ms": 90, "health": "healthy",
                  "needs_attention": true, "drained": true, "drained_for_ms": 180_000_000 },
            ],
            "workloads": [
                { "name": "db", "id": 1, "desired": "running", "on": ["c"], "not_yet_on": ["c"], "claimed_on": ["c"],
                  "waits_for": ["b"], "can_run_on": ["a", "c"], "down_for_ms": 360_000, "here": "stopped" },
                { "name": "web", "id": 2, "desired": "running", "on": ["c"], "not_yet_on": ["c"], "claimed_on": ["c"],
                  "here": "stopped" },
                { "name": "log", "id": 3, "desired": "stopped", "on": ["c"], "not_yet_on": ["c"], "can_run_on": [], "here": "stopped" },
                { "name": "vm", "id": 4, "desired": "running", "on": [], "here": "starting", "part": "part 2 (address)",
                  "last_failure": "part 2 (address) has stopped (failure 1)" },
                { "name": "shop", "id": 5, "desired": "running", "on": ["a"], "here": "running", "check": { "state": "answers" } },
                { "name": "wiki", "id": 6, "desired": "running", "on": ["a"], "here": "running",
                  "check": { "state": "failing", "why": "the tcp check failed: no answer" } },
            ],
            "witness": { "configured": true, "proven_ms": null, "granting": false, "awaited_ms": 61000 },
            "fence_paths": [{ "device": "bmc-b", "fences": "b", "proven_ms": 12345, "tested_ms": 9_000, "error": "no answer" }],
            "not_armed": ["watchdog: /dev/watchdog0 is missing"],
            "bears": { "cable_ms": 10_000, "network_ms": null, "words": "A host may be unreachable for 10s without harm" },
            "journal": { "ok": false, "error": "no space" },
            "alarms": ["workload vm runs nowhere: no host that may run it can", "d is drained"],
            "alarm_codes": [{ "code": "runs_nowhere", "about": { "workload": "vm" } },
                { "code": "host_drained", "about": { "host": "d" }, "for_ms": 180_000_000 }],
        }));
        let now = palisade_os::time::from_unix_seconds(1_796_000_000);
        assert_eq!(
            render(&status, &ClusterVerdict::from_status(&status), now),
            "\
DOWN: db, web, vm
db is down for 6 min, since 00:47:20 UTC
  b is unreachable, and db may still be running there. The failover has to wait until b is confirmed off. bmc-b does not answer
  What to do: Make sure that b has no power, then run `palisade confirm b --checked TEXT`
  The next attempt to fence b is in 21.0 s. When b is off, these workloads can start: db on a or c
web is down
  What to do: No action is needed yet. If this lasts, run `palisade why web`
  web is starting on c
vm is down
  workload vm runs nowhere: no host that may run it can
  What to do: Run `palisade why vm` to see what happened
ALARM: the audit log cannot be written, so this host cannot fence others: no space
ALARM: this host takes over no workloads: watchdog: /dev/watchdog0 is missing
ALARM: the witness does not answer
  What to do: Check the witness, its broker and the network
ALARM: wiki did not answer its last check: the tcp check failed: no answer
ALARM: c and d report problems
  What to do: Run `palisade status` on these hosts
PLANNED: d is drained (for 2 days, since 2026-11-27 UTC) [host_drained]
PLANNED: log is stopped
  What to do: To start it, run `palisade workload start log`

cluster `edge-a`, seen by host `a`
quorate, member; coordinator a
connected hosts: a, c, d (4 hosts count towards the quorum)

ID  HOST  STATE                       LAST SEEN  HEALTH
0   a     member                      this host  healthy
1   b     suspect                     6 min ago  -
2   c     member                      90 ms ago  degraded
3   d     member, drained for 2 days  90 ms ago  healthy

ID  WORKLOAD  DESIRED  RUNS ON                    FAILOVER TARGET  THIS HOST
1   db        running  may still be running on b  a, c             stopped
2   web       running  c (starting)               unknown          stopped
3   log       stopped  c (not running)            none             stopped
4   vm        running  none                       unknown          starting part 2 (address)
5   shop      running  a                          unknown          running, answers
6   wiki      running  a                          unknown          running, does not answer
last failure of vm on this host: part 2 (address) has stopped (failure 1)

DEVICE  FENCES  LAST WORKED  ERROR
bmc-b   b       12.3 s ago   no answer (9.0 s ago)

witness: NO ANSWER for 1 min
A host may be unreachable for 10s without harm
Note: No hardware watchdog is active on a, c and d. If such a host and its fence devices lose power together, its workloads wait until an operator runs `palisade confirm`
"
        );
    }

    #[test]
    fn the_age_of_an_alarm_follows_its_first_sentence() {
        let problem = Problem {
            duration_ms: Some(7_000),
            cluster_response: Some("If a is not back in 3.0 s, it is fenced".to_owned()),
            ..Problem::alarm("a is unreachable")
        };
        assert_eq!(
            describe_problem(&problem, palisade_os::time::from_unix_seconds(7)),
            [
                "ALARM: a is unreachable (for 7.0 s, since 00:00:00 UTC). If a is not back in 3.0 s, it is fenced"
            ]
        );
    }

    #[test]
    fn an_unconfirmed_failure_is_listed_only_for_a_probe_of_the_host() {
        let unconfirmed = |name: &str| UnhealthyProbeStatus {
            probe: name.to_owned(),
            level: ProbeLevel::Readiness,
            verdict: ProbeVerdict::Healthy,
            policy: FailurePolicy::Report,
            reason: "no answer".to_owned(),
            last_sample_verdict: Some(ProbeVerdict::Failed),
        };
        let unhealthy_probes = vec![unconfirmed("gateway"), unconfirmed(ClusterProbe::Witness.label())];
        let status = Status { unhealthy_probes, ..Status::default() };
        let text = render(&status, &ClusterVerdict::from_status(&status), SystemTime::now());
        assert!(text.contains("probe gateway: ") && !text.contains("probe witness: "), "{text}");
    }

    #[test]
    fn placement_lists_hosts_that_may_still_run_the_workload() {
        let may_run_on = vec!["a".to_owned(), "c".to_owned()];
        let workload = WorkloadStatus { possibly_running_on: may_run_on, ..WorkloadStatus::default() };
        assert_eq!(describe_placement(&Status::default(), &workload), "may still be running on a or c");
    }

    /// The verdict is the first line of `palisade status`, so each kind of problem must change it.
    #[test]
    fn all_is_well_only_if_nothing_is_wrong() {
        let host = |name: &str, id: u8| json!({ "name": name, "id": id, "state": "member", "incarnation": null, "heard_ms": 9, "health": "healthy" });
        let healthy = json!({
            "cluster": "edge-a", "host": "a", "incarnation": "0123456789abcdef", "admitted": true, "quorate": true,
            "found": null, "coordinator": "b", "view": ["a", "b"], "electorate": ["a", "b"], "dead": [],
            "hosts": [host("a", 0), host("b", 1)],
            "workloads": [{ "name": "db", "id": 1, "desired": "running", "on": ["b"], "here": "stopped" }],
            "witness": { "configured": true, "proven_ms": null, "granting": false, "awaited_ms": 200 },
            "fence_paths": [{ "device": "bmc-b", "fences": "b", "proven_ms": 12345, "error": null }],
            "not_armed": [], "journal": { "ok": true, "error": null }, "ills": [], "alarms": [],
        });
        let condition = |status: &Value| ClusterVerdict::from_status(&read(status.clone())).condition;
        assert_eq!(condition(&healthy), ClusterCondition::Well);
        let unhealthy = json!({ "probe": "gateway", "level": "l2", "verdict": "degraded", "policy": "drain", "why": "no echo" });
        for (pointer, value, expected) in [
            ("/quorate", json!(false), ClusterCondition::Down),
            ("/journal/ok", json!(false), ClusterCondition::Alarm),
            ("/not_armed", json!(["an enabled unit"]), ClusterCondition::Alarm),
            ("/alarms", json!(["look at this"]), ClusterCondition::Alarm),
            ("/fence_paths", json!([]), ClusterCondition::Alarm),
            ("/ills", json!([unhealthy]), ClusterCondition::Alarm),
            ("/hosts/0/health", json!("degraded"), ClusterCondition::Alarm),
            ("/hosts/1/health", json!("failed"), ClusterCondition::Alarm),
            ("/hosts/1/state", json!("dead"), ClusterCondition::Alarm),
            ("/workloads/0/on", json!([]), ClusterCondition::Down),
            ("/witness/awaited_ms", json!(31_000), ClusterCondition::Alarm),
        ] {
            let mut modified = healthy.clone();
            *modified.pointer_mut(pointer).unwrap() = value;
            assert_eq!(condition(&modified), expected, "{pointer}");
        }
    }
}
