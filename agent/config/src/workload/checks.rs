//! The checks of a workload, and which of its parts restart when one fails.

use palisade_proto::Duration;

use super::Workload;
use crate::part::{Part, PartKind};
use crate::probe::Probe;

/// The time for a first answer where only the unit limits the start: systemd's own default.
const BY_ITS_UNIT: Duration = Duration::secs(90);
/// The time in which a service that hangs has to stop, unless it has a `stop_timeout`. Docker and Podman give a container as long.
const HUNG_STOP: Duration = Duration::secs(10);
/// The time in which a virtual machine that hangs has to stop. Only one of its services may hang, while the others need their time.
const HUNG_SHUTDOWN: Duration = Duration::secs(60);
/// These resource agents give a service its storage or its address, and answer no client themselves.
const PASSIVE_AGENTS: [&str; 3] = ["Filesystem", "LVM-activate", "IPaddr2"];

/// The check whether a workload, or one of its parts, answers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Check<'a> {
    /// The probe, which says what is tested and how often.
    pub probe: &'a Probe,
    /// The place of the first part that starts again if the check fails.
    pub from: usize,
    /// After a start there may be no answer for so long.
    pub within: Duration,
}

impl Workload {
    /// The checks whether it answers.
    pub fn checks(&self) -> impl Iterator<Item = Check<'_>> {
        let within = |part: &Part| part.start_timeout.unwrap_or(BY_ITS_UNIT);
        let longest = self.parts.iter().map(within).max().unwrap_or(BY_ITS_UNIT);
        let from = self.parts.iter().position(may_hang).unwrap_or(0);
        let of_all = self.check.iter().map(move |probe| Check { probe, from, within: longest });
        let of_parts = self.parts.iter().enumerate().filter_map(move |(from, part)| {
            Some(Check { probe: part.check.as_ref()?, from, within: within(part) })
        });
        of_all.chain(of_parts)
    }

    /// How long the part at this position may take to stop when a check has failed. `None`: as long as usual, because another part may be
    /// the one that hangs. The driver of the part may know a further reason to wait.
    #[must_use]
    pub fn stop_limit_of_hung(&self, from: usize) -> Option<Duration> {
        let part = self.parts.get(from).filter(|part| may_hang(part))?;
        if matches!(part.kind, PartKind::Libvirt(_)) && !part.is_stop_timeout_written {
            return Some(HUNG_SHUTDOWN);
        }
        if part.stop_timeout.is_some() {
            return None;
        }
        let is_only = self.parts.iter().filter(|part| may_hang(part)).count() == 1;
        (is_only || part.check.is_some() && self.check.is_none()).then_some(HUNG_STOP)
    }
}

/// Whether a part can be the one that does not answer a check of its workload.
fn may_hang(part: &Part) -> bool {
    match &part.kind {
        PartKind::Address(_) | PartKind::Drbd(_) => false,
        PartKind::Ocf(ocf) => ocf.provider != "heartbeat" || !PASSIVE_AGENTS.contains(&ocf.agent.as_str()),
        PartKind::Systemd(_)
        | PartKind::Command(_)
        | PartKind::Podman(_)
        | PartKind::Docker(_)
        | PartKind::Compose(_)
        | PartKind::Libvirt(_)
        | PartKind::Postgres(_)
        | PartKind::OwnCopy(_) => true,
    }
}
