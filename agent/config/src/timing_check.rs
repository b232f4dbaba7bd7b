//! Checks the timeouts against one another (SAFE-10).
//!
//! A *contradiction* violates an inequality that the protocol relies on, and keeps the configuration from
//! loading. A *risk* violates an inequality that earlier releases did not check. A risk can stop the
//! workloads of a healthy host or get the host fenced, but never lets a workload run twice. An agent
//! therefore still starts with such a configuration.

use palisade_proto::Duration;
use palisade_proto::mutant::{self, Mutant};

use crate::cluster::OnQuorumLoss;
use crate::contradiction::{BoundComparison, TimingContradiction, TimingContradictions};
use crate::device::Device;
use crate::timing::Timing;
use crate::watchdog::WatchdogSettings;

/// How long it may take to kill all workloads of a host once `grace` has expired. They get no graceful
/// shutdown.
pub const KILL_TIMEOUT: Duration = Duration::secs(5);

/// Returns all contradictions between these settings (SAFE-10).
pub(crate) fn find_contradictions(
    timing: &Timing,
    watchdog: Option<&WatchdogSettings>,
    has_witness: bool,
    devices: &[Device],
) -> Vec<TimingContradiction> {
    use BoundComparison::{Above, AtLeast};
    let mut contradictions = TimingContradictions::default();
    // SAFE-10: a host must keep its quorum if three heartbeats in a row are lost.
    contradictions.require(
        ("timing.lease", timing.lease),
        AtLeast,
        ("4*timing.heartbeat", timing.heartbeat_interval.times(4)),
        &["timing.lease", "timing.heartbeat"],
    );
    // SAFE-10: the votes for a crashed host must have expired by the time the other hosts consider it lost.
    contradictions.require(
        ("timing.suspect", timing.suspect_after),
        AtLeast,
        ("timing.lease*(1+drift), rounded up", timing.voter_lease()),
        &["timing.suspect", "timing.lease", "timing.drift"],
    );
    // SAFE-10: a returning host must be reachable for longer than it takes to count as lost.
    contradictions.require(
        ("timing.rejoin_hold", timing.rejoin_hold),
        Above,
        ("timing.suspect", timing.suspect_after),
        &["timing.rejoin_hold", "timing.suspect"],
    );
    if has_witness {
        // SAFE-10: the witness's vote must arrive well before it expires.
        contradictions.require(
            ("timing.broker_round_trip", timing.broker_round_trip),
            BoundComparison::Below,
            ("timing.lease/2", Duration(timing.lease.0 / 2)),
            &["timing.broker_round_trip", "timing.lease"],
        );
    }
    if let Some(watchdog) = watchdog {
        check_watchdog_timing(timing, watchdog, &mut contradictions);
    }
    for device in devices {
        check_device_timing(timing, device, &mut contradictions);
    }
    contradictions.0
}

/// A violated inequality that an earlier release did not check.
pub(crate) struct TimingRisk {
    pub(crate) contradiction: TimingContradiction,
    /// What can happen to healthy hosts as a result.
    pub(crate) consequence: &'static str,
}

/// The properties of a cluster that decide which risks apply to it.
#[derive(Clone, Copy)]
pub(crate) struct RiskContext {
    pub(crate) host_count: usize,
    pub(crate) has_witness: bool,
    pub(crate) has_sites: bool,
    pub(crate) on_quorum_loss: OnQuorumLoss,
}

/// Returns all risks of these settings (SAFE-10).
pub(crate) fn find_risks(
    timing: &Timing,
    watchdog: Option<&WatchdogSettings>,
    context: RiskContext,
) -> Vec<TimingRisk> {
    use BoundComparison::{Above, AtLeast, Below};
    let RiskContext { host_count, has_witness, has_sites, on_quorum_loss } = context;
    let stops_on_quorum_loss = on_quorum_loss == OnQuorumLoss::Stop;

    let mut risks = Vec::new();
    let mut require = |left, relation, right, settings: &[&str], consequence| {
        let mut contradictions = TimingContradictions::default();
        contradictions.require(left, relation, right, settings);
        if let Some(contradiction) = contradictions.0.pop() {
            risks.push(TimingRisk { contradiction, consequence });
        }
    };
    let suspect = ("timing.suspect", timing.suspect_after);
    let vote_renewal = ("timing.lease*(1+drift) + 2*timing.heartbeat", timing.vote_renewal_time());
    if stops_on_quorum_loss && has_witness && host_count > 1 {
        let witness_delay = timing
            .witness_vote_delay(has_sites && !mutant::is_active(Mutant::AcceptExcessiveSuspectTimeout))
            .0;
        let (grace_formula, watchdog_formula) = if has_sites {
            (
                "timing.lease + timing.grace - 3*timing.heartbeat - 2*timing.broker_round_trip",
                "timing.lease + 3/4*watchdog.timeout - 3*timing.heartbeat - 2*timing.broker_round_trip",
            )
        } else {
            (
                "timing.lease + timing.grace - 3*timing.heartbeat - timing.broker_round_trip",
                "timing.lease + 3/4*watchdog.timeout - 3*timing.heartbeat - timing.broker_round_trip",
            )
        };
        let suspect_limit = |survival_time: Duration| {
            Duration(timing.lease.0.saturating_add(survival_time.0).saturating_sub(witness_delay))
        };
        require(
            suspect,
            Below,
            (grace_formula, suspect_limit(timing.quorum_loss_grace)),
            &["timing.suspect", "timing.grace", "timing.broker_round_trip"],
            "if half of the hosts are lost, the other half kills its own workloads before the witness votes for it",
        );
        if let Some(watchdog) = watchdog {
            // The last feed may have been up to a quarter of the timeout before the quorum was lost.
            let time_to_reset =
                Duration(watchdog.tolerated_quorum_loss().0.saturating_add(timing.watchdog_grace().0));
            require(
                suspect,
                Below,
                (watchdog_formula, suspect_limit(time_to_reset)),
                &["timing.suspect", "watchdog.timeout", "timing.broker_round_trip"],
                "if half of the hosts are lost, the watchdogs reset the other half before the witness votes for it",
            );
        }
    }
    if stops_on_quorum_loss && !has_witness && host_count == 2 {
        require(
            ("timing.grace", timing.quorum_loss_grace),
            Above,
            vote_renewal,
            &["timing.grace", "timing.lease", "timing.heartbeat"],
            "both hosts kill their workloads whenever the agent of one host restarts",
        );
    }
    if host_count > 1 {
        require(
            ("timing.join_timeout", timing.join_timeout),
            Above,
            vote_renewal,
            &["timing.join_timeout", "timing.lease", "timing.heartbeat"],
            "a host that joins the cluster is powered off before it can become a member",
        );
        require(
            ("timing.restart_hold", timing.restart_hold),
            AtLeast,
            suspect,
            &["timing.restart_hold", "timing.suspect"],
            "a host is powered off because its agent restarts",
        );
    }
    risks
}

fn check_watchdog_timing(
    timing: &Timing,
    watchdog: &WatchdogSettings,
    contradictions: &mut TimingContradictions,
) {
    use BoundComparison::{AtLeast, AtMost, Below};
    let timeout = ("watchdog.timeout", watchdog.timeout);
    // SAFE-10: the watchdog's timeout must span at least five leases.
    contradictions.require(
        timeout,
        AtLeast,
        ("5*timing.lease", timing.lease.times(5)),
        &["watchdog.timeout", "timing.lease"],
    );
    // SAFE-10: after the last feed, `grace` must expire and the workloads must be killed before the watchdog
    // resets the host.
    contradictions.require(
        (
            "the sum of timing.grace and the 5 s for killing the workloads",
            Duration(timing.grace_after_last_feed().0.saturating_add(KILL_TIMEOUT.0)),
        ),
        Below,
        timeout,
        &["timing.grace", "watchdog.timeout"],
    );
    // SAFE-10: the watchdog must be fed four times per timeout, and the check that feeds it runs once per
    // heartbeat.
    contradictions.require(
        ("timing.heartbeat", timing.heartbeat_interval),
        AtMost,
        ("watchdog.timeout/4", Duration(watchdog.timeout.0 / 4)),
        &["timing.heartbeat", "watchdog.timeout"],
    );
    // SAFE-10: the wait for a restarting agent must end before the watchdog's timeout.
    contradictions.require(
        ("timing.restart_hold", timing.restart_hold),
        Below,
        timeout,
        &["timing.restart_hold", "watchdog.timeout"],
    );
}

fn check_device_timing(timing: &Timing, device: &Device, contradictions: &mut TimingContradictions) {
    let Device { name, answer_timeout, max_tries, .. } = device;
    let settings = [format!("device.{name}.deadline"), format!("device.{name}.retries")];
    // SAFE-10: all tries of a device must fit into the time for one fence.
    contradictions.require(
        (&format!("device `{name}`: deadline*retries"), answer_timeout.times(u64::from(*max_tries))),
        BoundComparison::Below,
        ("timing.order_deadline", timing.order_deadline),
        &[&settings[0], &settings[1], "timing.order_deadline"],
    );
    // SAFE-10: `rejoin_hold` must be at least as long as a BMC may take to answer. When the whole cluster
    // starts, a reported power state is trusted for at most `rejoin_hold`.
    contradictions.require(
        ("timing.rejoin_hold", timing.rejoin_hold),
        BoundComparison::AtLeast,
        (&format!("the deadline of device `{name}`"), *answer_timeout),
        &["timing.rejoin_hold", &settings[0]],
    );
}
