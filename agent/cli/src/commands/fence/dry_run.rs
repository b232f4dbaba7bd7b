//! `palisade fence HOST --dry-run`: shows how a host would be fenced now, and what would happen to its
//! workloads.
//!
//! The devices come from the configuration, their health from the agent's status, and the consequences from
//! the agent's forecast for a crash of the host. No command is sent to any device.

use std::path::Path;
use std::process::ExitCode;

use palisade_client::Status;
use palisade_client::forecast::{HostsToLose, request_forecast};
use palisade_client::status::{
    DepartureKind, FenceObstacle, FindingTopic, Forecast, VoteSufficiency, WorkloadForecast,
};
use palisade_config::{Cluster, Device, FencingMode, Host};
use palisade_ladder::FenceEffect;

use crate::command::{CommandError, CommandResult, format_ago, format_table, print};
use crate::config_files::load_config;
use crate::{agent_socket, orders};

pub(super) fn run(socket: &Path, config: &Path, name: &str) -> CommandResult {
    let cluster = load_config(config)?;
    let status = agent_socket::status(socket)?;
    orders::require_known_host(&status, name)?;
    let host = cluster.host_named(name).ok_or_else(|| {
        CommandError::failed(format!(
            "{} has no host `{name}`, but the agent still uses an older configuration that has it. Run `systemctl reload palisade`",
            config.display()
        ))
    })?;
    let forecast = request_forecast(socket, HostsToLose::Host(name), DepartureKind::Crash);
    print(&format_report(&cluster, &status, host, forecast));
    Ok(ExitCode::SUCCESS)
}

fn format_report(
    cluster: &Cluster,
    status: &Status,
    host: &Host,
    forecast: Result<Forecast, String>,
) -> String {
    let state = status
        .hosts
        .iter()
        .find(|known| known.name == host.name)
        .map_or("unknown", |known| known.state.name());
    let mut devices: Vec<&Device> = cluster.devices_of(host.id).collect();
    devices.sort_by_key(|device| device.level);

    let mut text = if devices.is_empty() {
        format!("Host {} is `{state}`. No fence device is configured for it.\n", host.name)
    } else if cluster.fencing.mode == FencingMode::Shadow {
        format!(
            "Host {} is `{state}`. Fencing is in shadow mode, so a fence would have no effect. In enforce mode, a fence would use these devices:\n\n",
            host.name
        )
    } else {
        format!("Host {} is `{state}`. A fence would use these devices:\n\n", host.name)
    };
    if !devices.is_empty() {
        let is_power_out_of_reach = forecast.as_ref().is_ok_and(|forecast| {
            forecast.fences.iter().any(|fence| fence.obstacle == Some(FenceObstacle::OutOfReach))
        });
        text += &format_devices(status, host, &devices, is_power_out_of_reach);
    }
    text += &format!("\n{}", format_forecast(cluster, forecast));
    text += "\nNothing was sent.\n";
    text
}

/// Formats the host's fence devices. `is_power_out_of_reach` means that only hosts at the same site may use
/// the power devices, and that no such host is left.
fn format_devices(status: &Status, host: &Host, devices: &[&Device], is_power_out_of_reach: bool) -> String {
    let mut rows = vec![["LEVEL", "CUTS", "DEVICE", "STARTS", "LAST CHECK"].map(str::to_owned).to_vec()];
    for device in devices {
        let effect = match device.effect {
            FenceEffect::Power => "power".to_owned(),
            FenceEffect::Storage => format!("storage {}", device.blocked_storages.join(", ")),
            FenceEffect::Network => "network".to_owned(),
        };
        let trigger = describe_trigger(devices, device).to_owned();
        let last_check = if is_power_out_of_reach && device.effect == FenceEffect::Power {
            "NOT working: no other member at its site can reach it".to_owned()
        } else {
            describe_last_check(status, host, device)
        };
        rows.push(vec![device.level.to_string(), effect, device.name.clone(), trigger, last_check]);
    }
    format_table(&rows)
}

/// Describes the result of the agent's most recent test of `device`.
fn describe_last_check(status: &Status, host: &Host, device: &Device) -> String {
    let path = status.fence_paths.iter().find(|path| path.device == device.name);
    match path.map(|path| (path.verified_ago_ms, path.error.as_deref())) {
        None if status.site_of(&status.host) != status.site_of(&host.name) => {
            "checked at its own site".to_owned()
        }
        None | Some((None, None)) => "not checked yet".to_owned(),
        Some((verified_ago_ms, Some(error))) => {
            format!("NOT working: {error} (last worked {})", format_ago(verified_ago_ms))
        }
        Some((verified_ago_ms, None)) => format!("worked {}", format_ago(verified_ago_ms)),
    }
}

/// Describes when a fence would use `device`. Power devices and isolation devices (storage and network) form
/// two separate sequences of levels.
fn describe_trigger(devices: &[&Device], device: &Device) -> &'static str {
    let is_power_device = |device: &Device| device.effect == FenceEffect::Power;
    let first_level = devices
        .iter()
        .filter(|other| is_power_device(other) == is_power_device(device))
        .map(|other| other.level)
        .min();
    if first_level != Some(device.level) {
        return "if the previous level fails";
    }
    // If the host has no power device, treat the power-off as already failed, so that isolation begins at
    // once.
    let has_power_device = devices.iter().any(|other| is_power_device(other));
    let failed_power_level = if has_power_device { None } else { Some(0) };
    if is_power_device(device) || Device::is_isolation_due(devices, failed_power_level) {
        "at once"
    } else {
        "if the power devices fail"
    }
}

/// Formats the consequences of losing the host, or the reason why the agent cannot predict them.
fn format_forecast(cluster: &Cluster, forecast: Result<Forecast, String>) -> String {
    let forecast = match forecast {
        Ok(forecast) => forecast,
        Err(reason) => return format!("Cannot predict where the host's workloads would start: {reason}\n"),
    };
    let findings =
        forecast.findings().into_iter().filter(|finding| !matches!(finding.topic, FindingTopic::Workload(_)));
    let rows = findings.map(|finding| {
        vec![finding.topic.to_string(), if finding.is_met { "yes" } else { "NO" }.to_owned(), finding.detail]
    });
    let conditions = format!("If the host failed now:\n{}", format_table(&rows.collect::<Vec<_>>()));
    if matches!(forecast.quorum.votes, VoteSufficiency::AskedHostNotQuorate(_)) {
        return conditions;
    }
    format!("{conditions}\n{}", format_workloads(cluster, forecast.workloads))
}

fn format_workloads(cluster: &Cluster, workloads: Vec<WorkloadForecast>) -> String {
    if workloads.is_empty() {
        return "No workload is known to be running on the host.\n".to_owned();
    }
    let mut rows = vec![["WORKLOAD", "STARTS ON", "PROOF REQUIRED"].map(str::to_owned).to_vec()];
    for WorkloadForecast { name, starts_on, problem, .. } in workloads {
        let mut destination = starts_on.unwrap_or_else(|| "no host".to_owned());
        if let Some(problem) = problem {
            destination += &format!(" ({problem})");
        }
        // Proof that the host is off always suffices. A workload may also accept proof that the host is
        // isolated.
        let mut accepted_proofs = vec!["death"];
        if let Some(workload) = cluster.workload_named(&name) {
            accepted_proofs
                .extend(workload.accepted_isolation.iter().map(|effect| effect.proof_kind().name()));
        }
        rows.push(vec![name, destination, accepted_proofs.join(", ")]);
    }
    format_table(&rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLUSTER: &str = r#"
[cluster]
name = "edge"
keys = [ { id = 1, file = "/k" } ]
[[host]]
id = 0
name = "a"
machine = "4c4c4544-0051-3510-8052-b4c04f4d3130"
links = ["10.77.1.1:7411"]
[[host]]
id = 1
name = "b"
machine = "4c4c4544-0051-3510-8052-b4c04f4d3131"
links = ["10.77.1.2:7411"]
[[device]]
name = "bmc-b"
kind = "ipmi"
fences = "b"
address = "10.77.1.102:623"
user = "admin"
password = { file = "/p" }
guid = "a123456789abcdefa123456789abcde2"
[[device]]
name = "san-b"
kind = "agent"
fences = "b"
level = 2
agent = "fence_san"
proof = "storage_revoked"
storage = ["images"]
[[storage]]
name = "images"
path = "/srv/images"
[[workload]]
id = 1
name = "db"
hosts = ["b", "a"]
storage = ["images"]
[workload.systemd]
unit = "db.service"
[[workload]]
id = 2
name = "log"
hosts = ["b"]
[workload.systemd]
unit = "log.service"
"#;

    fn status() -> Status {
        serde_json::from_value(serde_json::json!({
            "cluster": "edge", "host": "a", "incarnation": "", "admitted": true, "quorate": true, "found": null,
            "coordinator": null, "view": [], "electorate": [], "dead": [],
            "hosts": [
                { "name": "a", "id": 0, "state": "member", "incarnation": null, "heard_ms": 1, "health": null },
                { "name": "b", "id": 1, "state": "suspect", "incarnation": null, "heard_ms": 1, "health": null },
            ],
            "workloads": [],
            "witness": { "configured": false, "proven_ms": null, "granting": false },
            "fence_paths": [
                { "device": "bmc-b", "fences": "b", "proven_ms": 300_000, "error": "no answer within 4000 ms" },
                { "device": "san-b", "fences": "b", "proven_ms": 12_000, "error": null },
            ],
            "not_armed": [], "journal": { "ok": true, "error": null }, "alarms": [],
        }))
        .unwrap()
    }

    #[test]
    fn the_report_lists_the_devices_and_the_affected_workloads() {
        let cluster = Cluster::parse(CLUSTER, "test").unwrap();
        let host = |name: &str| cluster.host_named(name).unwrap();
        let forecast = |workloads| -> Forecast {
            serde_json::from_value(serde_json::json!({
                "hosts": ["b"], "departure": "crash", "fences": [], "workloads": workloads, "concerns": [],
                "quorum": { "survivors": ["a"], "votes": { "too_few": 2 }, "margin": -1, "margin_before": 0 },
            }))
            .unwrap()
        };
        let workloads = serde_json::json!([
            { "name": "db", "starts_on": "a", "trouble": null, "fate": "starts" },
            { "name": "log", "starts_on": null, "trouble": "a is drained", "fate": { "stranded": [["a", "drained"]] } },
        ]);
        let report = format_report(&cluster, &status(), host("b"), Ok(forecast(workloads)));
        for expected in [
            "Host b is `suspect`. A fence would use these devices:",
            "1      power           bmc-b   at once                          NOT working: no answer within 4000 ms (last worked 5 min ago)",
            "2      storage images  san-b   if the power devices fail  worked 12.0 s ago",
            "db     a                             death, storage_revoked",
            "log    no host (a is drained)  death",
            "quorum  NO  only 1 of the 2 required hosts would be left",
            "Nothing was sent.",
        ] {
            let collapse_spaces = |text: &str| text.split_whitespace().collect::<Vec<_>>().join(" ");
            assert!(
                report.lines().any(|actual| collapse_spaces(actual) == collapse_spaces(expected)),
                "{expected}\n---\n{report}"
            );
        }
        let report = format_report(&cluster, &status(), host("a"), Ok(forecast(serde_json::json!([]))));
        assert!(report.contains("No fence device") && report.contains("No workload is known"), "{report}");
    }
}
