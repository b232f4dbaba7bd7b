//! Whether a host can be taken away now, for a reboot or for work on it.

use palisade_core::record::AlarmCode;
use serde::{Deserialize, Serialize};

use crate::status::{HostState, HostStatus, Status, Takeover, WorkloadStatus};
use crate::words::{all_of, span};

/// Alarms of a host that would not come back by itself.
const KEEP_OUT: [AlarmCode; 3] =
    [AlarmCode::ConfigurationRefused, AlarmCode::HostNotArmed, AlarmCode::OtherConfiguration];

/// The answer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reboot {
    /// Which host.
    pub host: String,
    /// What speaks against it, a sentence each. Empty: it is safe.
    pub against: Vec<String>,
    /// What an operator should know all the same.
    pub notes: Vec<String>,
}

/// Whether `host` can be taken away now. `None`: there is no such host.
#[must_use]
pub fn before_reboot(status: &Status, host: &str) -> Option<Reboot> {
    let known = status.hosts.iter().find(|known| known.name == host)?;
    let (mut against, mut notes) = (Vec::new(), Vec::new());
    if known.is_out() {
        notes.push(format!(
            "{host} runs no workloads, and the others do not count on it: its state is `{}`",
            known.state
        ));
    } else if !status.quorate {
        against.push(format!(
            "{} has no quorum, so it does not know what the other hosts can take over. Ask on a host that has one",
            status.host
        ));
    } else if known.state != HostState::Member {
        against.push(format!(
            "the state of {host} is `{}`. Wait until `palisade status` shows it as a member",
            known.state
        ));
    } else {
        against.extend(under_way(status, host));
        quorum(status, host, &mut against, &mut notes);
        against.extend(status.workloads.iter().filter_map(|workload| stranded(workload, host)));
        against.extend(status.workloads.iter().filter_map(|workload| writes_wait(workload, host)));
        against.extend(returns(status, known));
        notes.extend(unfenced(status, host));
    }
    Some(Reboot { host: host.to_owned(), against, notes })
}

/// Incidents that the cluster deals with, and may need every host for.
fn under_way(status: &Status, host: &str) -> Vec<String> {
    let lost = |other: &&HostStatus| other.state.is_lost();
    let mut told: Vec<String> = status
        .hosts
        .iter()
        .filter(lost)
        .map(|other| {
            format!(
                "{0} is lost and not confirmed off. `palisade why {0}` shows what happens to it",
                other.name
            )
        })
        .collect();
    let down = status.workloads.iter().filter(|workload| workload.is_down());
    let down = down.filter(|workload| !workload.on.iter().any(|on| on == host));
    let down: Vec<&str> = down.map(|workload| workload.name.as_str()).collect();
    match down.as_slice() {
        [] => {}
        [one] => told.push(format!("{one} is down. `palisade status` shows why")),
        several => told.push(format!("{} are down. `palisade status` shows why", all_of(several))),
    }
    told
}

/// The host says goodbye, so the others count without it.
fn quorum(status: &Status, host: &str, against: &mut Vec<String>, notes: &mut Vec<String>) {
    let margin = status.quorum_margin_without(host);
    let rest: Vec<&String> = status.view.iter().filter(|other| *other != host).collect();
    let missing =
        status.hosts.iter().filter(|other| other.name != host && !status.view.contains(&other.name));
    let missing: Vec<&str> = missing.map(|other| other.name.as_str()).collect();
    let no_more = match rest.as_slice() {
        [] => format!("no other host is connected, so every workload stops until {host} is back"),
        _ if margin < 0 => {
            format!("without {host}, the other hosts have no quorum, and every workload stops")
        }
        [last] => {
            format!("until {host} is back, {last} is the only host. If it fails too, every workload stops")
        }
        _ if margin == 0 => {
            format!("until {host} is back, no other host may fail, because the rest would have no quorum")
        }
        _ => return,
    };
    if missing.is_empty() && margin >= 0 && !rest.is_empty() {
        notes.push(no_more);
    } else if missing.is_empty() {
        against.push(no_more);
    } else {
        against.push(format!("{no_more}. First bring back {}", all_of(&missing)));
    }
}

fn stranded(workload: &WorkloadStatus, host: &str) -> Option<String> {
    let is_there = workload.on.iter().any(|on| on == host) && workload.is_wanted();
    if !is_there || workload.on.len() > 1 {
        return None;
    }
    let name = &workload.name;
    match &workload.can_run_on {
        None => Some(format!(
            "the agent on this host is of an earlier release, and does not tell which hosts can run {name}. Run `systemctl restart palisade`"
        )),
        Some(others) if others.iter().all(|other| other == host) => {
            Some(format!("{name} stops until {host} is back, because no other host can run it now"))
        }
        Some(others) => {
            let copies = workload.copies.as_ref()?;
            let obstacle = |other: &String| match copies.of(other)?.takeover() {
                Takeover::Fails(why) => Some(format!("{other} cannot take over: {why}")),
                Takeover::Unknown => Some(format!("{other} has not reported whether it can take over")),
                // A copy that lacks writes is among these hosts only within `max_loss`.
                Takeover::Prompt | Takeover::Slow(_) | Takeover::Incomplete => None,
            };
            let obstacles = others.iter().filter(|other| *other != host).map(obstacle);
            let obstacles = obstacles.collect::<Option<Vec<String>>>()?;
            Some(format!("{name} may stop until {host} is back, because {}", obstacles.join(". ")))
        }
    }
}

/// With `synchronous_strict`, a workload needs two copies.
fn writes_wait(workload: &WorkloadStatus, host: &str) -> Option<String> {
    let copies =
        workload.copies.as_ref().filter(|copies| copies.synchronous_strict && copies.of(host).is_some())?;
    let others = copies.hosts.iter().filter(|copy| copy.complete && copy.host != host);
    (others.count() < 2 && workload.is_wanted()).then(|| {
        format!("writes to {} wait until {host} is back, because of `synchronous_strict`", workload.name)
    })
}

/// Reasons why the host would not become a member again.
fn returns(status: &Status, host: &HostStatus) -> Vec<String> {
    let about = status.active_alarms().filter(|alarm| {
        KEEP_OUT.contains(&alarm.code) && alarm.about.host.as_ref().is_none_or(|about| *about == host.name)
    });
    let mut told: Vec<String> = about.map(|alarm| alarm.what.to_owned()).collect();
    if told.is_empty() && host.same_configuration == Some(false) {
        told.push(format!(
            "{} has another configuration than {}, and cannot join with it. Run `palisade push` on the host that has the right one",
            host.name, status.host
        ));
    }
    told
}

/// A host that hangs while it shuts down is fenced like any other, if that is possible.
fn unfenced(status: &Status, host: &str) -> Vec<String> {
    let mut told = Vec::new();
    let paths = || status.fence_paths.iter().filter(|path| path.fences == host);
    if host != status.host && paths().next().is_some() && paths().all(|path| path.error.is_some()) {
        told.push(format!(
            "if {host} hangs while it shuts down, no fence device can power it off: run `palisade check fences`"
        ));
    }
    if let Some(left) = status.disarmed_ms {
        told.push(format!(
            "fencing is disarmed for another {}: if a host is lost, its workloads stay down",
            span(left)
        ));
    }
    told
}
