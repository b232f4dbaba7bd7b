//! `[timing]`: every time-out of the protocol (SAFE-10; PROTOCOL, "Limits on parameters").

use core::ops::Range;
use std::collections::BTreeMap;

use palisade_proto::mutant::{self, Mutant};
use palisade_proto::time::voter_lease;
use palisade_proto::{ClockDrift, Duration};
use serde::Deserialize;

use crate::canonical::CanonicalHasher;
use crate::config_reader::{ConfigReader, SpannedText, parse_duration};
use crate::error::ConfigError;
use crate::setting::{Setting, SettingsTable};

/// Where each setting that takes part in the timing check stands, by its name in a contradiction.
pub(crate) type SettingSpans = BTreeMap<String, Range<usize>>;

pub(crate) const TABLE: SettingsTable = SettingsTable::new(
        "[timing]",
        "Time-outs. Values that contradict one another are rejected. The profiles `fast` and `wan` have their own defaults.",
        &[
            Setting::new("heartbeat", "time", "200ms (fast: 50ms, wan: 250ms)", "\"200ms\"")
                .with_description("how often a host sends a heartbeat"),
            Setting::new("lease", "time", "1s (fast: 250ms, wan: 2s)", "\"1s\"")
                .with_description("how long a vote counts towards a host's quorum. Change this setting only while all agents are stopped"),
            Setting::new("suspect", "time", "1.02 times `lease`, or more with a large `drift` (fast, if neither is set: 260ms)", "\"1500ms\"")
                .with_description("how long a host may be unreachable before it counts as lost"),
            Setting::new("fence_delay", "time", "0s (`palisade init` writes 10s)", "\"10s\"").with_description(
                "how long a lost host may take to return before it is powered off or isolated. A host that is off fails over at once. After a time without a quorum, the delay is six times as long. This setting also changes the defaults of `grace` and `on_quorum_loss`",
            ),
            Setting::new("drift", "percentage", "1%", "\"0.5%\"").with_description(
                "how much faster one host's clock may run than another's. Change this setting only while all agents are stopped",
            ),
            Setting::new("grace", "time", "3s, plus 6 times `fence_delay`", "\"5s\"")
                .with_description("how long a host keeps its workloads without quorum. With [watchdog] and two links on each host, the default is 3s, unless `independent_links` is false"),
            Setting::new("independent_links", "true or false", "true (`palisade init` writes false, unless you choose true)", "false").with_description(
                "whether the hosts stay connected when any one switch fails. Write false if their links are VLANs or ports of one switch. It matters only with `fence_delay`, [watchdog] and two links on each host, and without `grace`: true makes a failover by the watchdog faster by 6 times `fence_delay`, but an outage of all links then kills the workloads after 3s",
            ),
            Setting::new("rejoin_hold", "time", "10s", "\"10s\"")
                .with_description("how long a host that returns must be reachable without a gap before it may join"),
            Setting::new("join_timeout", "time", "10s", "\"10s\"")
                .with_description("how long a host may take to join the cluster before it is fenced"),
            Setting::new("boot_wait", "time", "2s", "\"2s\"").with_description(
                "when the whole cluster starts: how long a host may be unreachable before the other hosts ask its BMC for the power state",
            ),
            Setting::new("restart_hold", "time", "5s", "\"5s\"")
                .with_description("how long an agent may take to restart before its host is fenced"),
            Setting::new("cold_off_wait", "time", "10min", "\"10min\"").with_description(
                "when the whole cluster starts: how long a host must be unreachable before it may be powered off",
            ),
            Setting::new("order_deadline", "time", "20s", "\"30s\"")
                .with_description("how long one fence may take, with all retries"),
            Setting::new("broker_round_trip", "time", "200ms (fast: 50ms, wan: 500ms)", "\"200ms\"")
                .with_description("the expected time until the witness answers through its broker"),
        ],
    );

/// The default of `grace` without `fence_delay`.
const GRACE: Duration = Duration::secs(3);
/// A switch needs about six times as long to restart as a port to come up.
const DELAYS_IN_AN_OUTAGE: u64 = 6;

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

/// All time-outs of the protocol.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Timing {
    /// hb: how often a heartbeat goes out.
    pub heartbeat_interval: Duration,
    /// Ls: how long a holder counts a grant.
    pub lease: Duration,
    /// After how much silence a host is no longer heard.
    pub suspect_after: Duration,
    /// How long a lost host that does not read off may take to return.
    pub fence_delay: Duration,
    /// The bound on the ratio of two clock rates.
    pub clock_drift: ClockDrift,
    /// How long a host may be without quorum before it kills its workloads.
    pub quorum_loss_grace: Duration,
    /// How long a new incarnation is heard steadily before it may join.
    pub rejoin_hold: Duration,
    /// How long a joining host has until it is admitted.
    pub join_timeout: Duration,
    /// How long a host must be silent in a cold start before its BMC is read.
    pub boot_wait: Duration,
    /// How long a host that said `AgentRestarting` is not fenced.
    pub restart_hold: Duration,
    /// How long a cold start waits for a silent host before it may be sent off.
    pub cold_off_wait: Duration,
    /// The end of one fence of one victim, all retries included.
    pub order_deadline: Duration,
    /// The time from a question to the witness until its answer, as assumed until it is measured.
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
            quorum_loss_grace: GRACE,
            rejoin_hold: Duration::secs(10),
            join_timeout: Duration::secs(10),
            boot_wait: Duration::secs(2),
            restart_hold: Duration::secs(5),
            cold_off_wait: Duration::secs(600),
            order_deadline: Duration::secs(20),
            broker_round_trip: Duration::ms(broker_round_trip),
        }
    }

    /// vls: how long a voter keeps one; also its silent period after a start.
    #[must_use]
    pub fn voter_lease(&self) -> Duration {
        if mutant::is_active(Mutant::NoDrift) {
            self.lease
        } else {
            voter_lease(self.lease, self.clock_drift)
        }
    }

    /// `fence_delay` after a time without a quorum.
    #[must_use]
    pub fn fence_delay_after_outage(&self) -> Duration {
        self.fence_delay.times(DELAYS_IN_AN_OUTAGE)
    }

    /// The first part of `grace`, in which a host without a quorum still feeds its watchdog.
    #[must_use]
    pub fn watchdog_grace(&self) -> Duration {
        Duration(if self.fence_delay.0 > 0 { self.quorum_loss_grace.0.saturating_sub(GRACE.0) } else { 0 })
    }

    /// The rest of `grace`. A quorum that is only being counted anew is back within this time.
    #[must_use]
    pub fn grace_after_last_feed(&self) -> Duration {
        Duration(self.quorum_loss_grace.0 - self.watchdog_grace().0)
    }

    /// How long a group of hosts that ranks lower than the other hosts waits before it asks the witness. Two sites may be differently far
    /// from the broker.
    #[must_use]
    pub fn witness_request_delay(&self, has_sites: bool) -> Duration {
        Duration(self.heartbeat_interval.times(2).0.saturating_add(if has_sites {
            self.broker_round_trip.0
        } else {
            0
        }))
    }

    /// How much longer than `suspect` it may take until the witness votes for the hosts that are left. A lost host's vote may answer a
    /// request that is one heartbeat old, and the half that ranks lower asks the witness late.
    #[must_use]
    pub fn witness_vote_delay(&self, has_sites: bool) -> Duration {
        let delays = [self.heartbeat_interval, self.witness_request_delay(has_sites), self.broker_round_trip];
        Duration(delays.into_iter().fold(0, |sum, delay| sum.saturating_add(delay.0)))
    }

    /// After this time, a vote that a lost or restarted host gave has run out, and each host has spoken twice.
    #[must_use]
    pub fn vote_renewal_time(&self) -> Duration {
        Duration(self.voter_lease().0.saturating_add(self.heartbeat_interval.times(2).0))
    }

    pub(crate) fn write_digest(&self, canonical: &mut CanonicalHasher) {
        // Destructured in full: a new time-out cannot be forgotten here.
        let Self {
            heartbeat_interval: heartbeat,
            lease,
            suspect_after: suspect,
            fence_delay,
            clock_drift: drift,
            quorum_loss_grace: grace,
            rejoin_hold,
            join_timeout,
            boot_wait,
            restart_hold,
            cold_off_wait,
            order_deadline,
            broker_round_trip,
        } = self;
        canonical.write_number(u64::from(drift.ppm));
        for length in [
            heartbeat,
            lease,
            suspect,
            grace,
            rejoin_hold,
            join_timeout,
            boot_wait,
            restart_hold,
            cold_off_wait,
            order_deadline,
            broker_round_trip,
        ] {
            canonical.write_number(length.0);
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
    /// Whether the links count as independent. They do by default, because files of 0.5.0 must keep their timing and their digest.
    pub(crate) fn has_independent_links(&self) -> bool {
        self.independent_links.unwrap_or(true)
    }

    /// Whether the owner has chosen between the short and the long `grace`.
    pub(crate) fn has_explicit_grace_choice(&self) -> bool {
        self.independent_links.is_some() || self.grace.is_some()
    }
}

impl ConfigReader<'_> {
    /// `is_hurried`: a long `grace` would delay the proof by a watchdog, and independent links make it needless.
    pub(crate) fn read_timing(
        &self,
        raw: &RawTiming,
        profile: TimingProfile,
        is_hurried: bool,
        settings: &mut SettingSpans,
    ) -> Result<Timing, ConfigError> {
        let mut timing = Timing::for_profile(profile);
        if let Some(text) = &raw.drift {
            timing.clock_drift = self.read_clock_drift(text)?;
            settings.insert("timing.drift".to_owned(), text.span());
        }
        let lengths = [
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
        for (name, text, field) in lengths {
            if let Some(text) = text {
                *field = self.read_duration(text)?;
                settings.insert(format!("timing.{name}"), text.span());
            }
        }
        if raw.suspect.is_none() && (raw.lease.is_some() || raw.drift.is_some()) {
            // PROTOCOL, Views: 1.02*Ls by default, never below vls.
            let usual = Duration(timing.lease.0.saturating_mul(102).div_ceil(100));
            timing.suspect_after = usual.max(voter_lease(timing.lease, timing.clock_drift));
        }
        let delay =
            raw.fence_delay.as_ref().filter(|text| parse_duration(text.get_ref()) != Some(Duration(0)));
        timing.fence_delay = self.read_duration_or(delay, Duration(0))?;
        if raw.grace.is_none() && !is_hurried {
            timing.quorum_loss_grace = Duration(GRACE.0.saturating_add(timing.fence_delay_after_outage().0));
        }
        Ok(timing)
    }
}
