//! The timing check (SAFE-10): which time-outs contradict one another. A configuration with one refuses to load.

use palisade_proto::Duration;
use palisade_proto::mutant::{self, Mutant};

use crate::contradiction::{BoundComparison, TimingContradiction, TimingContradictions};
use crate::device::Device;
use crate::timing::Timing;
use crate::watchdog::WatchdogSettings;

/// How long killing every workload of a host may take once `grace` has run out: a kill, never a graceful shutdown.
pub const KILL_TIMEOUT: Duration = Duration::secs(5);

/// Every inequality that does not hold among these (SAFE-10).
pub(crate) fn find_contradictions(
    timing: &Timing,
    watchdog: Option<&WatchdogSettings>,
    with_witness: bool,
    devices: &[Device],
) -> Vec<TimingContradiction> {
    use BoundComparison::{Above, AtLeast};
    let mut found = TimingContradictions::default();
    // SAFE-10: Ls >= 4*hb, so that three lost heartbeats cost no quorum.
    found.require(
        ("timing.lease", timing.lease),
        AtLeast,
        ("4*timing.heartbeat", timing.heartbeat_interval.times(4)),
        &["timing.lease", "timing.heartbeat"],
    );
    // SAFE-10: suspect >= vls, so that leases given to a crashed host have run out when it leaves the view.
    found.require(
        ("timing.suspect", timing.suspect_after),
        AtLeast,
        ("timing.lease*(1+drift), rounded up", timing.voter_lease()),
        &["timing.suspect", "timing.lease", "timing.drift"],
    );
    // SAFE-10: rejoin_hold > suspect.
    found.require(
        ("timing.rejoin_hold", timing.rejoin_hold),
        Above,
        ("timing.suspect", timing.suspect_after),
        &["timing.rejoin_hold", "timing.suspect"],
    );
    if with_witness {
        // SAFE-10: broker round trip < Ls/2, else the witness's support expires before it arrives.
        found.require(
            ("timing.broker_round_trip", timing.broker_round_trip),
            BoundComparison::Below,
            ("timing.lease/2", Duration(timing.lease.0 / 2)),
            &["timing.broker_round_trip", "timing.lease"],
        );
    }
    if let Some(watchdog) = watchdog {
        watchdog_contradictions(timing, watchdog, &mut found);
    }
    for device in devices {
        device_contradictions(timing, device, &mut found);
    }
    found.0
}

/// A relation that an earlier release did not check, and what happens to healthy hosts without it.
pub(crate) type TimingRisk = (TimingContradiction, &'static str);

/// Every such relation that does not hold among these (SAFE-10). They cost healthy hosts their workloads or their power, and never let
/// anything run twice. `kills`: a host without a quorum kills its workloads.
pub(crate) fn find_risks(
    timing: &Timing,
    watchdog: Option<&WatchdogSettings>,
    with_witness: bool,
    kills: bool,
    hosts: usize,
    has_sites: bool,
) -> Vec<TimingRisk> {
    use BoundComparison::{Above, AtLeast, Below};
    let mut harms = Vec::new();
    let mut require = |left, relation, right, settings: &[&str], harm| {
        let mut found = TimingContradictions::default();
        found.require(left, relation, right, settings);
        harms.extend(found.0.pop().map(|contradiction| (contradiction, harm)));
    };
    let suspect = ("timing.suspect", timing.suspect_after);
    let join = ("timing.lease*(1+drift) + 2*timing.heartbeat", timing.vote_renewal_time());
    if kills && with_witness && hosts > 1 {
        let late = timing.witness_vote_delay(has_sites && !mutant::is_active(Mutant::SiteSuspectTooLong)).0;
        let (by_grace, by_watchdog) = match has_sites {
            true => (
                "timing.lease + timing.grace - 3*timing.heartbeat - 2*timing.broker_round_trip",
                "timing.lease + 3/4*watchdog.timeout - 3*timing.heartbeat - 2*timing.broker_round_trip",
            ),
            false => (
                "timing.lease + timing.grace - 3*timing.heartbeat - timing.broker_round_trip",
                "timing.lease + 3/4*watchdog.timeout - 3*timing.heartbeat - timing.broker_round_trip",
            ),
        };
        let end = |length: Duration| Duration(timing.lease.0.saturating_add(length.0).saturating_sub(late));
        require(
            suspect,
            Below,
            (by_grace, end(timing.quorum_loss_grace)),
            &["timing.suspect", "timing.grace", "timing.broker_round_trip"],
            "if half of the hosts are lost, the other half kills its own workloads before the witness votes for it",
        );
        if let Some(watchdog) = watchdog {
            // It was fed up to a quarter of its time-out before the quorum was lost.
            require(
                suspect,
                Below,
                (
                    by_watchdog,
                    end(Duration(
                        watchdog.tolerated_quorum_loss().0.saturating_add(timing.watchdog_grace().0),
                    )),
                ),
                &["timing.suspect", "watchdog.timeout", "timing.broker_round_trip"],
                "if half of the hosts are lost, the watchdogs reset the other half before the witness votes for it",
            );
        }
    }
    if kills && !with_witness && hosts == 2 {
        require(
            ("timing.grace", timing.quorum_loss_grace),
            Above,
            join,
            &["timing.grace", "timing.lease", "timing.heartbeat"],
            "both hosts kill their workloads whenever the agent of one host restarts",
        );
    }
    if hosts > 1 {
        require(
            ("timing.join_timeout", timing.join_timeout),
            Above,
            join,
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
    harms
}

fn watchdog_contradictions(timing: &Timing, watchdog: &WatchdogSettings, found: &mut TimingContradictions) {
    use BoundComparison::{AtLeast, AtMost, Below};
    let period = ("watchdog.timeout", watchdog.timeout);
    // SAFE-10: T >= 5*Ls.
    found.require(
        period,
        AtLeast,
        ("5*timing.lease", timing.lease.times(5)),
        &["watchdog.timeout", "timing.lease"],
    );
    // SAFE-10: grace < T and grace + kill < T: the second says both, since a kill takes time.
    found.require(
        (
            "the sum of timing.grace and the 5 s for killing the workloads",
            Duration(timing.grace_after_last_feed().0.saturating_add(KILL_TIMEOUT.0)),
        ),
        Below,
        period,
        &["timing.grace", "watchdog.timeout"],
    );
    // SAFE-10: feed at most every T/4; the check that feeds runs once a heartbeat.
    found.require(
        ("timing.heartbeat", timing.heartbeat_interval),
        AtMost,
        ("watchdog.timeout/4", Duration(watchdog.timeout.0 / 4)),
        &["timing.heartbeat", "watchdog.timeout"],
    );
    // SAFE-10: restart_hold < T: an agent that does not come back is reset by its own watchdog, not shot first.
    found.require(
        ("timing.restart_hold", timing.restart_hold),
        Below,
        period,
        &["timing.restart_hold", "watchdog.timeout"],
    );
}

fn device_contradictions(timing: &Timing, device: &Device, found: &mut TimingContradictions) {
    let Device { name, answer_timeout: deadline, max_tries: retries, .. } = device;
    let settings = [format!("device.{name}.deadline"), format!("device.{name}.retries")];
    // SAFE-10: device deadline x retries < order deadline.
    found.require(
        (&format!("device `{name}`: deadline*retries"), deadline.times(u64::from(*retries))),
        BoundComparison::Below,
        ("timing.order_deadline", timing.order_deadline),
        &[&settings[0], &settings[1], "timing.order_deadline"],
    );
    // SAFE-10: rejoin_hold >= the longest BMC read that a cold start accepts.
    found.require(
        ("timing.rejoin_hold", timing.rejoin_hold),
        BoundComparison::AtLeast,
        (&format!("the deadline of device `{name}`"), *deadline),
        &["timing.rejoin_hold", &settings[0]],
    );
}
