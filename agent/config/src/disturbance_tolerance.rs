//! Which disturbances a configuration bears without harm to a workload (PROTOCOL, "Brief disturbances"), and how soon it recovers from a
//! failure. The simulation holds the engine to these times.

use core::fmt;

use palisade_ladder::FenceEffect;
use palisade_ladder::attempt::{FIRST_READING_TIMEOUT, MAX_FALSE_OFF_DURATION, SECOND_READING_DELAY};
use palisade_proto::Duration;

use crate::cluster::{Cluster, OnQuorumLoss};
use crate::device::Device;
use crate::host::Host;
use crate::timing::Timing;

/// The longest disturbances that stop no workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ToleratedOutages {
    /// For how long one host may be cut off.
    pub one_host_cut_off: Duration,
    /// For how long all hosts may be cut off. `None`: for any time.
    pub all_hosts_cut_off: Option<Duration>,
    /// Whether each host has a second link.
    has_second_links: bool,
    /// See [`Cluster::assumes_independent_links`].
    assumes_independent_links: bool,
    /// By how much the proof of a watchdog comes later for it.
    costs: Duration,
}

impl fmt::Display for ToleratedOutages {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.has_second_links {
            f.write_str("the loss of one link for any time, ")?;
        }
        let cut_off = if self.has_second_links { "a host without links" } else { "a pulled cable" };
        write!(f, "{cut_off} for {}, and a silent network for ", self.one_host_cut_off)?;
        self.all_hosts_cut_off.map_or_else(|| "any time".to_owned(), |time| time.to_string()).fmt(f)?;
        if self.costs.0 > 0 && !self.has_second_links {
            let costs = self.costs;
            write!(
                f,
                ". A second link on each host would bear the loss of one for any time, and with `independent_links = true` make a failover by the watchdog {costs} faster"
            )?;
        }
        if self.assumes_independent_links {
            f.write_str(
                ". If one switch carries all links, write `independent_links = false` into [timing]",
            )?;
        }
        Ok(())
    }
}

/// The longest times from the failure of one host until its workloads begin to start on another one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecoveryTimes {
    /// Without the time that its fence device needs.
    pub with_power_fence: Duration,
    /// If its fence device fails with it. `None`: no watchdog proves anything.
    pub with_watchdog_proof: Option<Duration>,
}

impl fmt::Display for RecoveryTimes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "within {}, plus the time that its fence device needs", self.with_power_fence)?;
        self.with_watchdog_proof
            .map_or(Ok(()), |time| write!(f, ". If that device fails too, within {time} by its watchdog"))
    }
}

impl Cluster {
    /// `None`: the other hosts would have no quorum.
    #[must_use]
    pub fn recovery_times(&self) -> Option<RecoveryTimes> {
        let (timing, has_sites) = (&self.timing, !self.sites.is_empty());
        if self.hosts.len() + usize::from(self.witness.is_some()) < 3 || self.hosts.len() < 2 {
            return None;
        }
        // The loss is noticed, and the old votes end. A witness that answers after a silence holds a fence for `suspect`.
        let witness = self
            .witness
            .as_ref()
            .map_or(0, |_| timing.witness_vote_delay(has_sites).0 + timing.suspect_after.0);
        let quorate = timing.suspect_after.0 + timing.voter_lease().0 + timing.heartbeat_interval.0 + witness;
        // The workload is placed and claimed when the dead host has left the electorate.
        let placed = timing.voter_lease().0 + timing.heartbeat_interval.0;
        let spared = if has_sites { self.losing_site_grace().0 + timing.lease.0 } else { 0 };
        let read = FIRST_READING_TIMEOUT.0 + MAX_FALSE_OFF_DURATION.0 + SECOND_READING_DELAY.0;
        let in_all = |proof: u64| {
            let time = timing.clock_drift.add_margin(Duration(proof.saturating_add(quorate + placed)));
            Duration::secs(time.0.div_ceil(1000))
        };
        let proves = self
            .watchdog
            .as_ref()
            .filter(|it| it.runs_while_frozen && self.on_quorum_loss == OnQuorumLoss::Stop);
        Some(RecoveryTimes {
            with_power_fence: in_all(timing.fence_delay.0.max(spared).saturating_add(read)),
            with_watchdog_proof: proves.map(|it| {
                in_all(
                    it.reset_bound(timing.clock_drift)
                        .0
                        .saturating_add(timing.clock_drift.add_margin(timing.watchdog_grace()).0),
                )
            }),
        })
    }

    /// What this cluster bears.
    #[must_use]
    pub fn outage_tolerance(&self) -> ToleratedOutages {
        let timing = &self.timing;
        // A host may have spoken an interval before the disturbance, and needs two after it until all hear each other.
        let unnoticed = timing.lease.0.saturating_sub(timing.heartbeat_interval.times(3).0);
        let unfed = self.watchdog.as_ref().map_or(u64::MAX, |watchdog| watchdog.tolerated_quorum_loss().0);
        let grace = timing.watchdog_grace().0.saturating_add(timing.grace_after_last_feed().0.min(unfed));
        let network = (self.on_quorum_loss == OnQuorumLoss::Stop)
            .then(|| Duration(grace.saturating_sub(timing.lease.0).max(unnoticed)));
        let cable = timing
            .fence_delay
            .0
            .max(timing.suspect_after.0.saturating_sub(timing.heartbeat_interval.times(3).0));
        ToleratedOutages {
            one_host_cut_off: Duration(network.map_or(cable, |network| cable.min(network.0))),
            all_hosts_cut_off: network,
            has_second_links: all_have_redundant_links(&self.hosts),
            assumes_independent_links: self.assumes_independent_links,
            costs: self.watchdog_grace(),
        }
    }

    /// The lines with which this cluster would bear more.
    #[must_use]
    pub fn tolerance_advice(&self) -> Option<String> {
        if self.assumes_independent_links {
            return Some(format!(
                "The timing assumes that no switch carries all links of a host. If one does, as with two VLANs, its restart kills the workloads after {}. \
                 With `independent_links = false` in [timing], they keep running for {} longer, and a failover by the watchdog takes that much longer. \
                 With `independent_links = true`, the timing stays as it is. Write one of the two when all hosts run 0.6.0 or later, and run `palisade push`",
                self.timing.quorum_loss_grace,
                self.timing.fence_delay_after_outage()
            ));
        }
        let advice = "To bear a loose cable and the restart of a switch, write fence_delay = \"10s\" and independent_links = false into [timing], remove `grace` and `on_quorum_loss` if the file has them, and run `palisade push`";
        (self.timing.fence_delay.0 == 0 && self.hosts.len() > 1).then(|| advice.to_owned())
    }

    /// For how long a host without a quorum still feeds its watchdog.
    #[must_use]
    pub fn watchdog_grace(&self) -> Duration {
        self.watchdog.as_ref().map_or(Duration(0), |_| self.timing.watchdog_grace())
    }

    /// How long the site that has lost a split keeps its workloads.
    #[must_use]
    pub fn losing_site_grace(&self) -> Duration {
        let Timing { fence_delay, suspect_after: suspect, quorum_loss_grace: grace, .. } = self.timing;
        let refused = Duration(fence_delay.0.saturating_add(suspect.0));
        match self.on_quorum_loss {
            _ if fence_delay.0 == 0 => grace,
            OnQuorumLoss::Stop => refused.min(grace),
            OnQuorumLoss::Keep => refused,
        }
    }
}

impl OnQuorumLoss {
    /// The default. A watchdog ends the workloads anyway, and an isolation can be undone, for example by the restart of a switch.
    pub(crate) fn default_for(timing: &Timing, has_watchdog: bool, devices: &[Device]) -> Self {
        let depends_on_end = has_watchdog || devices.iter().any(|device| device.effect != FenceEffect::Power);
        if timing.fence_delay.0 > 0 && !depends_on_end { Self::Keep } else { Self::Stop }
    }
}

pub(crate) fn all_have_redundant_links(hosts: &[Host]) -> bool {
    hosts.iter().all(|host| host.link_addresses.len() > 1)
}
