//! `palisade fence HOST --dry-run`: how a host would be fenced now, and what would follow. Sends nothing.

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
    print(&report(
        &cluster,
        &status,
        host,
        request_forecast(socket, HostsToLose::Host(name), DepartureKind::Crash),
    ));
    Ok(ExitCode::SUCCESS)
}

fn report(cluster: &Cluster, status: &Status, host: &Host, prediction: Result<Forecast, String>) -> String {
    let state = status
        .hosts
        .iter()
        .find(|known| known.name == host.name)
        .map_or("unknown", |known| known.state.name());
    let mut out = format!("Host {} is `{state}`. A fence would use these devices:\n\n", host.name);
    if cluster.fencing.mode == FencingMode::Shadow {
        out = format!(
            "Host {} is `{state}`. Fencing is in shadow mode, so a fence would have no effect. In enforce mode, a fence would use these devices:\n\n",
            host.name
        );
    }
    let mut devices: Vec<&Device> = cluster.devices_of(host.id).collect();
    devices.sort_by_key(|device| device.level);
    if devices.is_empty() {
        out = format!("Host {} is `{state}`. No fence device is configured for it.\n", host.name);
    } else {
        let mut fences = prediction.iter().flat_map(|prediction| &prediction.fences);
        let is_out_of_reach = fences.any(|fence| fence.obstacle == Some(FenceObstacle::OutOfReach));
        out += &ladder(status, host, &devices, is_out_of_reach);
    }
    out += &format!("\n{}", outcome(cluster, prediction));
    out += "\nNothing was sent.\n";
    out
}

fn ladder(status: &Status, host: &Host, devices: &[&Device], is_out_of_reach: bool) -> String {
    let mut rows = vec![["LEVEL", "CUTS", "DEVICE", "STARTS", "LAST CHECK"].map(str::to_owned).to_vec()];
    for device in devices {
        let takes = match device.effect {
            FenceEffect::Power => "power".to_owned(),
            FenceEffect::Storage => format!("storage {}", device.blocked_storages.join(", ")),
            FenceEffect::Network => "network".to_owned(),
        };
        let begins = begins(devices, device);
        let path = status.fence_paths.iter().find(|path| path.device == device.name);
        let path = match path.map(|path| (path.verified_ago_ms, path.error.as_deref())) {
            _ if is_out_of_reach && device.effect == FenceEffect::Power => {
                "NOT working: no other member is at its site".to_owned()
            }
            None if status.site_of(&status.host) != status.site_of(&host.name) => {
                "checked at its own site".to_owned()
            }
            None | Some((None, None)) => "not checked yet".to_owned(),
            Some((proven, Some(error))) => {
                format!("NOT working: {error} (last worked {})", format_ago(proven))
            }
            Some((proven, None)) => format!("worked {}", format_ago(proven)),
        };
        rows.push(vec![device.level.to_string(), takes, device.name.clone(), begins.to_owned(), path]);
    }
    format_table(&rows)
}

fn begins(devices: &[&Device], device: &Device) -> &'static str {
    let same =
        |other: &&&Device| (other.effect == FenceEffect::Power) == (device.effect == FenceEffect::Power);
    let first = devices.iter().filter(same).map(|other| other.level).min() == Some(device.level);
    // Without a device for the power, that part of a fence has failed from the beginning.
    let power_failed = devices.iter().all(|other| other.effect != FenceEffect::Power).then_some(0);
    match (first, device.effect == FenceEffect::Power || Device::is_isolation_due(devices, power_failed)) {
        (true, true) => "at once",
        (true, false) => "if the power devices fail",
        (false, _) => "if the previous level fails",
    }
}

/// The forecast, or why there is none.
fn outcome(cluster: &Cluster, prediction: Result<Forecast, String>) -> String {
    let prediction = match prediction {
        Ok(prediction) => prediction,
        Err(why) => return format!("Where the workloads of the host would start is unknown: {why}\n"),
    };
    let findings = prediction
        .findings()
        .into_iter()
        .filter(|finding| !matches!(finding.topic, FindingTopic::Workload(_)));
    let rows = findings.map(|finding| {
        vec![finding.topic.to_string(), if finding.is_met { "yes" } else { "NO" }.to_owned(), finding.detail]
    });
    let conditions = format!("If the host were lost now:\n{}", format_table(&rows.collect::<Vec<_>>()));
    if matches!(prediction.quorum.votes, VoteSufficiency::AskedHostNotQuorate(_)) {
        return conditions;
    }
    format!("{conditions}\n{}", workloads(cluster, prediction.workloads))
}

fn workloads(cluster: &Cluster, there: Vec<WorkloadForecast>) -> String {
    if there.is_empty() {
        return "No workload is known to be running on the host.\n".to_owned();
    }
    let mut rows =
        vec![["WORKLOAD", "STARTS ON", "PROOF NEEDED FOR THE START ELSEWHERE"].map(str::to_owned).to_vec()];
    for WorkloadForecast { name, starts_on, problem: trouble, .. } in there {
        let on = starts_on.unwrap_or_else(|| "no host".to_owned())
            + &trouble.map(|why| format!(" ({why})")).unwrap_or_default();
        let isolation = cluster
            .workload_named(&name)
            .into_iter()
            .flat_map(|workload| &workload.accepted_isolation)
            .map(|effect| effect.proof_kind().name());
        let proofs = ["death"].into_iter().chain(isolation).collect::<Vec<_>>().join(", ");
        rows.push(vec![name, on, proofs]);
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
    fn it_tells_the_ladder_path_by_path_and_what_would_stop() {
        let cluster = Cluster::parse(CLUSTER, "test").unwrap();
        let host = |name: &str| cluster.host_named(name).unwrap();
        let prediction = |workloads| -> Forecast {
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
        let told = report(&cluster, &status(), host("b"), Ok(prediction(workloads)));
        for line in [
            "Host b is `suspect`. A fence would use these devices:",
            "1      power           bmc-b   at once                          NOT working: no answer within 4000 ms (last worked 5 min ago)",
            "2      storage images  san-b   if the power devices fail  worked 12.0 s ago",
            "db     a                             death, storage_revoked",
            "log    no host (a is drained)  death",
            "quorum  NO  1 of the 2 hosts that a quorum needs are connected",
            "Nothing was sent.",
        ] {
            let words = |text: &str| text.split_whitespace().collect::<Vec<_>>().join(" ");
            assert!(told.lines().any(|said| words(said) == words(line)), "{line}\n---\n{told}");
        }
        let told = report(&cluster, &status(), host("a"), Ok(prediction(serde_json::json!([]))));
        assert!(told.contains("No fence device") && told.contains("No workload is known"), "{told}");
    }
}
