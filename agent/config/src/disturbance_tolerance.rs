//! Derives two sets of bounds from a configuration: the longest network outages that stop no workload
//! (`witness/proto/PROTOCOL.md`, "Brief disturbances"), and the longest time to recover from a failed host.
//! The simulation checks that the engine stays within these bounds.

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
    /// How long one host may be cut off.
    pub one_host_cut_off: Duration,
    /// How long all hosts may be cut off. `None` means that there is no limit.
    pub all_hosts_cut_off: Option<Duration>,
    /// Whether each host has a second link.
    has_second_links: bool,
    /// See [`Cluster::assumes_independent_links`].
    assumes_independent_links: bool,
    /// How long a host without quorum keeps feeding its watchdog. A failover that waits for the watchdog to
    /// reset the host is delayed by this time.
    watchdog_proof_delay: Duration,
}

impl fmt::Display for ToleratedOutages {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.has_second_links {
            f.write_str("the loss of one link indefinitely, ")?;
        }
        write!(f, "an unreachable host for {}, and a total network outage ", self.one_host_cut_off)?;
        match self.all_hosts_cut_off {
            Some(time) => write!(f, "for {time}")?,
            None => f.write_str("of any length")?,
        }
        if self.watchdog_proof_delay.0 > 0 && !self.has_second_links {
            let delay = self.watchdog_proof_delay;
            write!(
                f,
                ". With a second link on each host, one link could fail indefinitely, and `independent_links = true` would make failover by watchdog {delay} faster"
            )?;
        }
        if self.assumes_independent_links {
            f.write_str(". If one switch carries all links, set `independent_links = false` in [timing]")?;
        }
        Ok(())
    }
}

/// The longest times from the failure of one host until its workloads begin to start on another one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecoveryTimes {
    /// The time with a working fence device, not counting the time that the device itself needs.
    pub with_power_fence: Duration,
    /// The time if the fence device fails together with the host. The other hosts then wait until its
    /// watchdog must have reset it. `None` if they cannot rely on a watchdog.
    pub with_watchdog_proof: Option<Duration>,
}

impl fmt::Display for RecoveryTimes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "within {}, plus the time that its fence device takes", self.with_power_fence)?;
        if let Some(time) = self.with_watchdog_proof {
            write!(f, ". If that device fails too, within {time} through its watchdog")?;
        }
        Ok(())
    }
}

impl Cluster {
    /// Returns the recovery times, or `None` if the remaining hosts would have no quorum.
    #[must_use]
    pub fn recovery_times(&self) -> Option<RecoveryTimes> {
        let timing = &self.timing;
        let has_sites = !self.sites.is_empty();
        let has_witness = self.witness.is_some();
        if self.hosts.len() + usize::from(has_witness) < 3 || self.hosts.len() < 2 {
            return None;
        }

        // If the witness was silent and has just begun to answer again, a fence waits another
        // `suspect_after`.
        let witness_delay =
            if has_witness { timing.witness_vote_delay(has_sites).0 + timing.suspect_after.0 } else { 0 };
        // The loss must be noticed, and the votes for the lost host must expire.
        let time_to_quorum =
            timing.suspect_after.0 + timing.voter_lease().0 + timing.heartbeat_interval.0 + witness_delay;
        // Another host can take over a workload only after the failed host has been removed from the voters.
        let time_to_place = timing.voter_lease().0 + timing.heartbeat_interval.0;
        let total_time = |time_to_proof: u64| {
            let time = Duration(time_to_proof.saturating_add(time_to_quorum + time_to_place));
            Duration::secs(timing.clock_drift.add_margin(time).0.div_ceil(1000))
        };

        let site_grace = if has_sites { self.losing_site_grace().0 + timing.lease.0 } else { 0 };
        let time_to_read_power = FIRST_READING_TIMEOUT.0 + MAX_FALSE_OFF_DURATION.0 + SECOND_READING_DELAY.0;
        let with_power_fence =
            total_time(timing.fence_delay.0.max(site_grace).saturating_add(time_to_read_power));

        let with_watchdog_proof = match &self.watchdog {
            Some(watchdog) if watchdog.runs_while_frozen && self.on_quorum_loss == OnQuorumLoss::Stop => {
                let reset_bound = watchdog.reset_bound(timing.clock_drift);
                let grace = timing.clock_drift.add_margin(timing.watchdog_grace());
                Some(total_time(reset_bound.0.saturating_add(grace.0)))
            }
            Some(_) | None => None,
        };
        Some(RecoveryTimes { with_power_fence, with_watchdog_proof })
    }

    /// Returns the longest network outages that stop no workload.
    #[must_use]
    pub fn outage_tolerance(&self) -> ToleratedOutages {
        let timing = &self.timing;
        // The last heartbeat may be one interval old when the outage begins, and after the outage it takes
        // two more intervals until all hosts hear each other.
        let heartbeat_overhead = timing.heartbeat_interval.times(3).0;

        let mut grace_after_last_feed = timing.grace_after_last_feed();
        if let Some(watchdog) = &self.watchdog {
            grace_after_last_feed = grace_after_last_feed.min(watchdog.tolerated_quorum_loss());
        }
        let grace = timing.watchdog_grace().0.saturating_add(grace_after_last_feed.0);
        let unnoticed_outage = timing.lease.0.saturating_sub(heartbeat_overhead);
        let all_hosts_cut_off = match self.on_quorum_loss {
            OnQuorumLoss::Stop => Some(Duration(grace.saturating_sub(timing.lease.0).max(unnoticed_outage))),
            OnQuorumLoss::Keep => None,
        };

        let time_to_fence =
            Duration(timing.fence_delay.0.max(timing.suspect_after.0.saturating_sub(heartbeat_overhead)));
        ToleratedOutages {
            one_host_cut_off: all_hosts_cut_off.map_or(time_to_fence, |limit| time_to_fence.min(limit)),
            all_hosts_cut_off,
            has_second_links: all_have_redundant_links(&self.hosts),
            assumes_independent_links: self.assumes_independent_links,
            watchdog_proof_delay: self.watchdog_grace(),
        }
    }

    /// Suggests settings with which the cluster would tolerate longer outages.
    #[must_use]
    pub fn tolerance_advice(&self) -> Option<String> {
        if self.assumes_independent_links {
            return Some(format!(
                "The timing assumes that no single switch carries all links of a host. If one does, as with two VLANs, a reboot of that switch kills the workloads after {}. \
                 With `independent_links = false` in [timing], they keep running for {} longer, and failover by watchdog takes that much longer. \
                 With `independent_links = true`, the timing stays as it is. Once all hosts run 0.6.0 or later, set one of the two, then run `palisade push`",
                self.timing.quorum_loss_grace,
                self.timing.fence_delay_after_outage()
            ));
        }
        if self.timing.fence_delay.0 == 0 && self.hosts.len() > 1 {
            let advice = "To tolerate a loose cable or a switch reboot, set fence_delay = \"10s\" and independent_links = false in [timing], remove `grace` and `on_quorum_loss` if the file has them, and run `palisade push`";
            return Some(advice.to_owned());
        }
        None
    }

    /// Returns how long a host without quorum keeps feeding its watchdog.
    #[must_use]
    pub fn watchdog_grace(&self) -> Duration {
        if self.watchdog.is_some() { self.timing.watchdog_grace() } else { Duration(0) }
    }

    /// Returns how long the site without quorum keeps its workloads running after the link between the two
    /// sites has failed.
    #[must_use]
    pub fn losing_site_grace(&self) -> Duration {
        let Timing { fence_delay, suspect_after, quorum_loss_grace, .. } = self.timing;
        if fence_delay.0 == 0 {
            return quorum_loss_grace;
        }
        let time_to_fence = Duration(fence_delay.0.saturating_add(suspect_after.0));
        match self.on_quorum_loss {
            OnQuorumLoss::Stop => time_to_fence.min(quorum_loss_grace),
            OnQuorumLoss::Keep => time_to_fence,
        }
    }
}

impl OnQuorumLoss {
    /// Returns the default of `on_quorum_loss`. Workloads must stop if there is a watchdog, which would reset
    /// the host anyway, or an isolating device, whose effect can be undone, for example by the restart of a
    /// switch.
    pub(crate) fn default_for(timing: &Timing, has_watchdog: bool, devices: &[Device]) -> Self {
        let must_stop = has_watchdog || devices.iter().any(|device| device.effect != FenceEffect::Power);
        if timing.fence_delay.0 > 0 && !must_stop { Self::Keep } else { Self::Stop }
    }
}

pub(crate) fn all_have_redundant_links(hosts: &[Host]) -> bool {
    hosts.iter().all(|host| host.link_addresses.len() > 1)
}
