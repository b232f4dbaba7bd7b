//! Reads `[timing]`, which has all timeouts of the protocol, and derives further times from them.
//!
//! [`crate::timing_check`] checks the values against one another (SAFE-10; `witness/proto/PROTOCOL.md`,
//! "Limits on parameters").

use core::ops::Range;
use std::collections::BTreeMap;

use palisade_proto::mutant::{self, Mutant};
use palisade_proto::time::voter_lease;
use palisade_proto::{ClockDrift, Duration};
use serde::Deserialize;

use crate::canonical::CanonicalHasher;
use crate::config_reader::{ConfigReader, SpannedText};
use crate::error::ConfigError;
use crate::setting::{Setting, SettingsTable};

/// The byte range of each setting that the timing check may blame, by a name such as `timing.lease`.
pub(crate) type SettingSpans = BTreeMap<String, Range<usize>>;

pub(crate) const TABLE: SettingsTable = SettingsTable::new(
        "[timing]",
        "Timeouts. Contradictory values are rejected. The `fast` and `wan` profiles have their own defaults.",
        &[
            Setting::new("heartbeat", "time", "200ms (fast: 50ms, wan: 250ms)", "\"200ms\"")
                .with_description("the heartbeat interval"),
            Setting::new("lease", "time", "1s (fast: 250ms, wan: 2s)", "\"1s\"")
                .with_description("how long a vote counts towards quorum. Change only with all agents stopped"),
            Setting::new("suspect", "time", "1.02 times `lease`, or more with a large `drift` (fast, if neither is set: 260ms)", "\"1500ms\"")
                .with_description("how long until an unreachable host counts as lost"),
            Setting::new("fence_delay", "time", "0s (`palisade init` writes 10s)", "\"10s\"").with_description(
                "how long a lost host may take to return before it is powered off or isolated. Six times as long after a loss of quorum. A host that is off fails over immediately. Also changes the defaults of `grace` and `on_quorum_loss`",
            ),
            Setting::new("drift", "percentage", "1%", "\"0.5%\"").with_description(
                "the maximum difference between clock rates. Change only with all agents stopped",
            ),
            Setting::new("grace", "time", "3s, plus 6 times `fence_delay`", "\"5s\"")
                .with_description("how long a host keeps its workloads without quorum. Defaults to 3s with [watchdog] and two links per host, unless `independent_links` is false"),
            Setting::new("independent_links", "true or false", "true (`palisade init` writes false, unless you choose true)", "false").with_description(
                "whether the hosts stay connected when any one switch fails: false for VLANs or ports of one switch. Matters only with `fence_delay`, [watchdog], two links per host and no `grace`. true speeds up failover by watchdog by 6 times `fence_delay`, but losing all links then kills the workloads after 3s",
            ),
            Setting::new("rejoin_hold", "time", "10s", "\"10s\"")
                .with_description("how long a returning host must stay reachable before joining"),
            Setting::new("join_timeout", "time", "10s", "\"10s\"")
                .with_description("how long a host may take to join before it is fenced"),
            Setting::new("boot_wait", "time", "2s", "\"2s\"").with_description(
                "on a cold start: the wait before querying an unreachable host's BMC for its power state",
            ),
            Setting::new("restart_hold", "time", "5s", "\"5s\"")
                .with_description("how long an agent restart may take before its host is fenced"),
            Setting::new("cold_off_wait", "time", "10min", "\"10min\"").with_description(
                "on a cold start: the wait before an unreachable host may be powered off",
            ),
            Setting::new("order_deadline", "time", "20s", "\"30s\"")
                .with_description("the timeout for one fence, including retries"),
            Setting::new("broker_round_trip", "time", "200ms (fast: 50ms, wan: 500ms)", "\"200ms\"")
                .with_description("the witness's expected response time through its broker"),
        ],
    );

/// The default of `grace` without `fence_delay`.
const BASE_GRACE: Duration = Duration::secs(3);
/// After an outage, `fence_delay` is multiplied by this, because a switch takes about six times as long to
/// restart as a port takes to come up.
const OUTAGE_DELAY_FACTOR: u64 = 6;

/// Which set of defaults [`Timing`] starts from.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TimingProfile {
    /// Lease 1 s.
    #[default]
    Default,
    /// Lease 250 ms, for quiet networks with a fast broker.
    Fast,
    /// Lease 2 s, for round trips of up to 200 ms between hosts and to the broker.
    Wan,
}

/// All timeouts of the protocol.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Timing {
    /// How often a host sends a heartbeat (`hb` in the protocol).
    pub heartbeat_interval: Duration,
    /// How long a host counts a vote that it has received (`Ls` in the protocol).
    pub lease: Duration,
    /// How long a host may be silent before it counts as lost.
    pub suspect_after: Duration,
    /// How long an unreachable host is given to return before it is fenced. A host that is found to be off
    /// fails over without this delay.
    pub fence_delay: Duration,
    /// The bound on the ratio of two clock rates.
    pub clock_drift: ClockDrift,
    /// How long a host may be without quorum before it kills its workloads.
    pub quorum_loss_grace: Duration,
    /// How long a restarted agent must be continuously reachable before it may join.
    pub rejoin_hold: Duration,
    /// How long a host may take to join before it is fenced.
    pub join_timeout: Duration,
    /// When the whole cluster starts (a cold start), how long a host must be silent before its BMC is asked
    /// for the power state.
    pub boot_wait: Duration,
    /// How long a host is exempt from fencing after it has announced a restart of its agent.
    pub restart_hold: Duration,
    /// How long a cold start waits for a silent host before it may power that host off.
    pub cold_off_wait: Duration,
    /// How long one fence may take, including all retries.
    pub order_deadline: Duration,
    /// The expected round-trip time to the witness. Used until the real time has been measured.
    pub broker_round_trip: Duration,
}

impl Timing {
    /// The defaults of a profile.
    #[must_use]
    pub fn for_profile(profile: TimingProfile) -> Self {
        let (heartbeat, lease, suspect, broker_round_trip) = match profile {
            TimingProfile::Default => (200, 1000, 1020, 200),
            TimingProfile::Fast => (50, 250, 260, 50),
            TimingProfile::Wan => (250, 2000, 2040, 500),
        };
        Self {
            heartbeat_interval: Duration::ms(heartbeat),
            lease: Duration::ms(lease),
            suspect_after: Duration::ms(suspect),
            clock_drift: ClockDrift { ppm: 10_000 },
            fence_delay: Duration(0),
            quorum_loss_grace: BASE_GRACE,
            rejoin_hold: Duration::secs(10),
            join_timeout: Duration::secs(10),
            boot_wait: Duration::secs(2),
            restart_hold: Duration::secs(5),
            cold_off_wait: Duration::secs(600),
            order_deadline: Duration::secs(20),
            broker_round_trip: Duration::ms(broker_round_trip),
        }
    }

    /// How long a voter stays bound by a vote, and how long it must not vote after it starts (`vls` in the
    /// protocol).
    #[must_use]
    pub fn voter_lease(&self) -> Duration {
        if mutant::is_active(Mutant::OmitClockDriftMargin) {
            self.lease
        } else {
            voter_lease(self.lease, self.clock_drift)
        }
    }

    /// Returns the longer `fence_delay` that applies after the cluster has been without quorum.
    #[must_use]
    pub fn fence_delay_after_outage(&self) -> Duration {
        self.fence_delay.times(OUTAGE_DELAY_FACTOR)
    }

    /// Returns the first part of `quorum_loss_grace`, during which a host without a quorum still feeds its
    /// watchdog.
    #[must_use]
    pub fn watchdog_grace(&self) -> Duration {
        Duration(if self.fence_delay.0 > 0 {
            self.quorum_loss_grace.0.saturating_sub(BASE_GRACE.0)
        } else {
            0
        })
    }

    /// Returns the rest of `quorum_loss_grace`, during which the watchdog is no longer fed. This is long
    /// enough to regain a quorum that was lost only because the votes had to be renewed.
    #[must_use]
    pub fn grace_after_last_feed(&self) -> Duration {
        Duration(self.quorum_loss_grace.0 - self.watchdog_grace().0)
    }

    /// Returns how long the less preferred half of a split cluster waits before it asks the witness for its
    /// vote, so that the preferred half gets the vote. With sites, the delay is longer, because their
    /// latencies to the broker may differ.
    #[must_use]
    pub fn witness_request_delay(&self, has_sites: bool) -> Duration {
        let site_allowance = if has_sites { self.broker_round_trip.0 } else { 0 };
        Duration(self.heartbeat_interval.times(2).0.saturating_add(site_allowance))
    }

    /// Returns how much longer than `suspect_after` the surviving hosts may have to wait for the witness's
    /// vote. This is the sum of one heartbeat interval, [`Self::witness_request_delay`] and the round trip to
    /// the witness. The heartbeat interval is included because a lost host's last vote may answer a request
    /// that was already one interval old.
    #[must_use]
    pub fn witness_vote_delay(&self, has_sites: bool) -> Duration {
        let delays = [self.heartbeat_interval, self.witness_request_delay(has_sites), self.broker_round_trip];
        Duration(delays.into_iter().fold(0, |sum, delay| sum.saturating_add(delay.0)))
    }

    /// The time after which the vote of a lost or restarted host has expired, and each host has sent two
    /// heartbeats.
    #[must_use]
    pub fn vote_renewal_time(&self) -> Duration {
        Duration(self.voter_lease().0.saturating_add(self.heartbeat_interval.times(2).0))
    }

    pub(crate) fn write_digest(&self, canonical: &mut CanonicalHasher) {
        // Destructuring all fields makes the compiler point here when a timeout is added.
        let Self {
            heartbeat_interval,
            lease,
            suspect_after,
            fence_delay,
            clock_drift,
            quorum_loss_grace,
            rejoin_hold,
            join_timeout,
            boot_wait,
            restart_hold,
            cold_off_wait,
            order_deadline,
            broker_round_trip,
        } = self;
        canonical.write_number(u64::from(clock_drift.ppm));
        for duration in [
            heartbeat_interval,
            lease,
            suspect_after,
            quorum_loss_grace,
            rejoin_hold,
            join_timeout,
            boot_wait,
            restart_hold,
            cold_off_wait,
            order_deadline,
            broker_round_trip,
        ] {
            canonical.write_number(duration.0);
        }
        if fence_delay.0 > 0 {
            canonical.write_text("fence_delay");
            canonical.write_number(fence_delay.0);
        }
    }
}

#[derive(Deserialize, Default)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct RawTiming {
    heartbeat: Option<SpannedText>,
    lease: Option<SpannedText>,
    suspect: Option<SpannedText>,
    fence_delay: Option<SpannedText>,
    drift: Option<SpannedText>,
    grace: Option<SpannedText>,
    independent_links: Option<bool>,
    rejoin_hold: Option<SpannedText>,
    join_timeout: Option<SpannedText>,
    boot_wait: Option<SpannedText>,
    restart_hold: Option<SpannedText>,
    cold_off_wait: Option<SpannedText>,
    order_deadline: Option<SpannedText>,
    broker_round_trip: Option<SpannedText>,
}

impl RawTiming {
    /// Whether the links count as independent. The default is true, so that files written for version 0.5.0
    /// keep their timing and their digest.
    pub(crate) fn has_independent_links(&self) -> bool {
        self.independent_links.unwrap_or(true)
    }

    /// Whether the file sets `grace`, or selects its default with `independent_links`.
    pub(crate) fn has_explicit_grace_choice(&self) -> bool {
        self.independent_links.is_some() || self.grace.is_some()
    }
}

impl ConfigReader<'_> {
    /// Reads `[timing]`, and records the location of each setting in `setting_spans`.
    ///
    /// With `prefers_short_grace`, the default of `grace` does not grow with `fence_delay`. A long `grace`
    /// would delay failovers that wait for a watchdog reset. Hosts with independent links do not need it,
    /// because they stay connected while one switch restarts.
    pub(crate) fn read_timing(
        &self,
        raw: &RawTiming,
        profile: TimingProfile,
        prefers_short_grace: bool,
        setting_spans: &mut SettingSpans,
    ) -> Result<Timing, ConfigError> {
        let mut timing = Timing::for_profile(profile);
        if let Some(text) = &raw.drift {
            timing.clock_drift = self.read_clock_drift(text)?;
            setting_spans.insert("timing.drift".to_owned(), text.span());
        }
        let durations = [
            ("heartbeat", &raw.heartbeat, &mut timing.heartbeat_interval),
            ("lease", &raw.lease, &mut timing.lease),
            ("suspect", &raw.suspect, &mut timing.suspect_after),
            ("grace", &raw.grace, &mut timing.quorum_loss_grace),
            ("rejoin_hold", &raw.rejoin_hold, &mut timing.rejoin_hold),
            ("join_timeout", &raw.join_timeout, &mut timing.join_timeout),
            ("boot_wait", &raw.boot_wait, &mut timing.boot_wait),
            ("restart_hold", &raw.restart_hold, &mut timing.restart_hold),
            ("cold_off_wait", &raw.cold_off_wait, &mut timing.cold_off_wait),
            ("order_deadline", &raw.order_deadline, &mut timing.order_deadline),
            ("broker_round_trip", &raw.broker_round_trip, &mut timing.broker_round_trip),
        ];
        for (name, text, field) in durations {
            if let Some(text) = text {
                *field = self.read_duration(text)?;
                setting_spans.insert(format!("timing.{name}"), text.span());
            }
        }
        if raw.suspect.is_none() && (raw.lease.is_some() || raw.drift.is_some()) {
            // By default, `suspect` is 1.02 times the lease, but at least the voter's lease
            // (`witness/proto/PROTOCOL.md`, "Views").
            let default = Duration(timing.lease.0.saturating_mul(102).div_ceil(100));
            timing.suspect_after = default.max(voter_lease(timing.lease, timing.clock_drift));
        }
        if let Some(text) = &raw.fence_delay {
            timing.fence_delay = self.read_duration_allowing_zero(text)?;
        }
        if raw.grace.is_none() && !prefers_short_grace {
            timing.quorum_loss_grace =
                Duration(BASE_GRACE.0.saturating_add(timing.fence_delay_after_outage().0));
        }
        Ok(timing)
    }
}
