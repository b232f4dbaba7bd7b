//! The counters of this process, for `status` and `/metrics`. Counting never decides anything and never waits.

use std::fmt::Write as _;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// Why a remote order was not taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OrderRefusalKind {
    /// No order, or not a complete one, or another cluster's.
    Malformed,
    /// Nobody signed.
    Unsigned,
    /// A signature under it is no operator's over this text.
    Forged,
    /// The policy asks for two people.
    TooFewOperators,
    /// Its time is over.
    Expired,
    /// It was made in the future, as this host's clock has it.
    DatedInFuture,
    /// It was taken before.
    Replayed,
    /// That it was taken could not be written down.
    NotRecorded,
    /// The broker had kept it: nobody knows since when.
    RetainedByBroker,
    /// Too many at once.
    Busy,
    /// The engine refuses the order, as it would refuse it on the host itself.
    RefusedByEngine,
}

impl OrderRefusalKind {
    /// All reasons, in the order of the counters, with their names in metrics.
    const ALL: [(Self, &str); 11] = [
        (Self::Malformed, "malformed"),
        (Self::Unsigned, "unsigned"),
        (Self::Forged, "forged"),
        (Self::TooFewOperators, "too_few_operators"),
        (Self::Expired, "expired"),
        (Self::DatedInFuture, "early"),
        (Self::Replayed, "replayed"),
        (Self::NotRecorded, "not_noted"),
        (Self::RetainedByBroker, "retained"),
        (Self::Busy, "busy"),
        (Self::RefusedByEngine, "impossible"),
    ];
}

/// Why a datagram went no further (SAFE-7: it changes nothing and is counted).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PacketDropReason {
    /// Shorter than any sealed packet, or longer than the largest one.
    InvalidSize,
    /// Of a wire version that this agent does not read.
    UnsupportedVersion,
    /// Sealed under a key id that is not configured.
    UnknownKey,
    /// The seal does not match: forged, damaged, or of another cluster.
    Forged,
    /// Authentic, but not a heartbeat.
    Undecodable,
    /// From a host id that is not configured.
    UnknownHost,
    /// This host's own packet, come back.
    OwnEcho,
    /// An earlier life of this very machine, replayed.
    OldIncarnation,
    /// An older packet than the last one of the same life.
    Replayed,
    /// A packet that has come before, on another link: tells that the link works.
    Duplicate,
}

impl PacketDropReason {
    /// All reasons, in the order of the counters.
    pub(crate) const ALL: [Self; 10] = [
        Self::InvalidSize,
        Self::UnsupportedVersion,
        Self::UnknownKey,
        Self::Forged,
        Self::Undecodable,
        Self::UnknownHost,
        Self::OwnEcho,
        Self::OldIncarnation,
        Self::Replayed,
        Self::Duplicate,
    ];

    /// Its name in metrics.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::InvalidSize => "size",
            Self::UnsupportedVersion => "version",
            Self::UnknownKey => "unknown_key",
            Self::Forged => "forged",
            Self::Undecodable => "undecodable",
            Self::UnknownHost => "unknown_host",
            Self::OwnEcho => "own_echo",
            Self::OldIncarnation => "old_life",
            Self::Replayed => "replayed",
            Self::Duplicate => "duplicate",
        }
    }
}

/// Everything that is counted. Shared by the threads of the process; each counter only rises.
#[derive(Debug, Default)]
pub(crate) struct Counters {
    dropped: [AtomicU64; PacketDropReason::ALL.len()],
    /// Heartbeats handed to the engine.
    pub(crate) heartbeats_received: Counter,
    /// Datagrams that left.
    pub(crate) datagrams_sent: Counter,
    /// Datagrams that the kernel did not take.
    pub(crate) send_failures: Counter,
    /// Asks handed to the witness session.
    pub(crate) witness_requests: Counter,
    /// Asks dropped because the broker was away or slow.
    pub(crate) witness_requests_unsent: Counter,
    /// Authentic answers of the witness.
    pub(crate) witness_answers: Counter,
    /// Messages on the answer topic that were not authentic answers.
    pub(crate) witness_answers_dropped: Counter,
    /// Telemetry shed because its queue was full (SAFE-12: telemetry first).
    pub(crate) telemetry_dropped: Counter,
    /// Events that the telemetry broker acknowledged.
    pub(crate) telemetry_acknowledged: Counter,
    /// Whether the telemetry broker has accepted the session.
    pub(crate) telemetry_connected: Gauge,
    /// Events that the broker has not acknowledged.
    pub(crate) spool_events: Gauge,
    /// Bytes of the spool on the disk.
    pub(crate) spool_bytes: Gauge,
    /// Bytes of events in memory because the disk does not take them.
    pub(crate) spool_memory_bytes: Gauge,
    /// Events that the spool shed: a gap was told for each.
    pub(crate) spool_lost_events: Gauge,
    /// Whether the disk refuses the spool.
    pub(crate) spool_failing: Gauge,
    /// Work for a device or workload that found its queue full; answered as a failure.
    pub(crate) work_refused_queue_full: Counter,
    /// Inputs that are not in the recording: the disk did not keep up, or did not take them.
    pub(crate) recording_lost_inputs: Counter,
    /// Bytes that were recorded.
    pub(crate) recording_bytes: Counter,
    /// Turns of the run loop: it lives as long as these rise.
    pub(crate) loop_turns: Counter,
    /// Remote orders that were taken.
    pub(crate) remote_orders_accepted: Counter,
    /// Requests of other hosts that were answered.
    pub(crate) peer_requests: Counter,
    /// Connections to the port for requests of other hosts that brought none.
    pub(crate) peer_requests_refused: Counter,
    orders_refused: [Counter; OrderRefusalKind::ALL.len()],
    /// The longest the run loop took for one input, in us.
    pub(crate) longest_turn_us: Highest,
    /// The latest that a timer was served, in us.
    pub(crate) max_tick_delay_us: Highest,
    /// For how long each lost host had not been heard when it fell out of the view.
    pub(crate) detection_time: Histogram,
    /// From a lost host's last sign of life until a workload of its runs here.
    pub(crate) recovery_time: Histogram,
}

/// How often something took how long.
#[derive(Debug, Default)]
pub(crate) struct Histogram {
    /// Not cumulative; the last one is for all that is longer.
    buckets: [AtomicU64; BOUNDS_MS.len() + 1],
    sum_us: AtomicU64,
}

/// The bounds of an incident's times: the fast profile's, the default profile's, and what takes people's help.
const BOUNDS_MS: [u64; 10] = [250, 500, 1000, 2000, 5000, 10_000, 30_000, 60_000, 120_000, 300_000];

impl Histogram {
    /// Takes one in.
    pub(crate) fn observe(&self, us: u64) {
        let at = BOUNDS_MS.iter().position(|bound| us <= bound * 1000).unwrap_or(BOUNDS_MS.len());
        if let Some(bucket) = self.buckets.get(at) {
            bucket.fetch_add(1, Relaxed);
        }
        self.sum_us.fetch_add(us, Relaxed);
    }

    /// How many, and how long together.
    #[cfg(test)]
    pub(crate) fn count_and_sum_us(&self) -> (u64, u64) {
        (self.buckets.iter().map(|bucket| bucket.load(Relaxed)).sum(), self.sum_us.load(Relaxed))
    }

    fn prometheus(&self, text: &mut String, name: &str, help: &str) {
        head(text, name, "histogram", help);
        let mut count = 0;
        for (bucket, bound) in self.buckets.iter().zip(BOUNDS_MS.map(Some).into_iter().chain([None])) {
            count += bucket.load(Relaxed);
            let bound = bound.map_or("+Inf".to_owned(), |ms| seconds(ms * 1000, 2));
            let _ = writeln!(text, "{name}_bucket{{le=\"{bound}\"}} {count}");
        }
        let sum = seconds(self.sum_us.load(Relaxed), 6);
        let _ = writeln!(text, "{name}_sum {sum}\n{name}_count {count}");
    }
}

/// So many digits after the point.
fn seconds(us: u64, digits: usize) -> String {
    let text = format!("{}.{:06}", us / 1_000_000, us % 1_000_000);
    let length = text.len().saturating_sub(6 - digits);
    text.get(..length).unwrap_or(&text).to_owned()
}

/// A count that only rises.
#[derive(Debug, Default)]
pub(crate) struct Counter(AtomicU64);

impl Counter {
    /// One more.
    pub(crate) fn increment(&self) {
        self.0.fetch_add(1, Relaxed);
    }

    /// So many more.
    pub(crate) fn add(&self, more: u64) {
        self.0.fetch_add(more, Relaxed);
    }

    /// How many so far.
    pub(crate) fn value(&self) -> u64 {
        self.0.load(Relaxed)
    }
}

/// A number that can rise and fall.
#[derive(Debug, Default)]
pub(crate) struct Gauge(AtomicU64);

impl Gauge {
    /// It stands at so much.
    pub(crate) fn set(&self, value: u64) {
        self.0.store(value, Relaxed);
    }

    /// How it stands.
    pub(crate) fn value(&self) -> u64 {
        self.0.load(Relaxed)
    }
}

/// The highest value seen.
#[derive(Debug, Default)]
pub(crate) struct Highest(AtomicU64);

impl Highest {
    /// Takes a value in.
    pub(crate) fn observe(&self, value: u64) {
        self.0.fetch_max(value, Relaxed);
    }

    /// The highest so far.
    pub(crate) fn value(&self) -> u64 {
        self.0.load(Relaxed)
    }
}

impl Counters {
    /// Counts a datagram that goes no further.
    pub(crate) fn count_dropped_packet(&self, why: PacketDropReason) {
        // The enum numbers its variants in the order of the counters.
        if let Some(counter) = self.dropped.get(why as usize) {
            counter.fetch_add(1, Relaxed);
        }
    }

    /// How many datagrams went no further for this reason.
    pub(crate) fn dropped_packets(&self, why: PacketDropReason) -> u64 {
        self.dropped.get(why as usize).map_or(0, |counter| counter.load(Relaxed))
    }

    /// Counts one remote order that was not taken.
    pub(crate) fn count_refused_order(&self, why: OrderRefusalKind) {
        if let Some(counter) = self.orders_refused.get(why as usize) {
            counter.increment();
        }
    }

    /// How many remote orders were not taken for this.
    pub(crate) fn refused_orders(&self, why: OrderRefusalKind) -> u64 {
        self.orders_refused.get(why as usize).map_or(0, Counter::value)
    }

    /// All counters in the Prometheus text format, each with its help line.
    pub(crate) fn format_prometheus(&self) -> String {
        let mut text = String::with_capacity(2048);
        head(
            &mut text,
            "palisade_packets_dropped_total",
            "counter",
            "Received packets that were ignored, by reason",
        );
        for why in PacketDropReason::ALL {
            let name = why.name();
            let _ = writeln!(
                text,
                "palisade_packets_dropped_total{{reason=\"{name}\"}} {}",
                self.dropped_packets(why)
            );
        }
        head(
            &mut text,
            "palisade_orders_refused_total",
            "counter",
            "Signed commands that were rejected, by reason",
        );
        for (why, name) in OrderRefusalKind::ALL {
            let count = self.refused_orders(why);
            let _ = writeln!(text, "palisade_orders_refused_total{{reason=\"{name}\"}} {count}");
        }
        let rising: [(&str, &str, &Counter); 16] = [
            (
                "palisade_orders_taken_total",
                "Signed commands that were accepted",
                &self.remote_orders_accepted,
            ),
            (
                "palisade_host_requests_total",
                "Requests of other hosts over TCP that were answered",
                &self.peer_requests,
            ),
            (
                "palisade_host_requests_refused_total",
                "Connections over TCP that were closed without an answer, because no valid request of a host arrived in time",
                &self.peer_requests_refused,
            ),
            ("palisade_packets_received_total", "Valid heartbeats received", &self.heartbeats_received),
            ("palisade_packets_sent_total", "Packets sent", &self.datagrams_sent),
            ("palisade_packets_unsent_total", "Packets that the kernel did not send", &self.send_failures),
            (
                "palisade_witness_asks_total",
                "Requests to the witness that were sent to the broker",
                &self.witness_requests,
            ),
            (
                "palisade_witness_asks_unsent_total",
                "Requests to the witness that were dropped because the broker was unreachable or slow",
                &self.witness_requests_unsent,
            ),
            ("palisade_witness_answers_total", "Valid answers of the witness", &self.witness_answers),
            (
                "palisade_witness_dropped_total",
                "Messages that were not a valid answer of the witness",
                &self.witness_answers_dropped,
            ),
            (
                "palisade_telemetry_shed_total",
                "Telemetry messages dropped under load",
                &self.telemetry_dropped,
            ),
            (
                "palisade_telemetry_acknowledged_total",
                "Events that the telemetry broker acknowledged",
                &self.telemetry_acknowledged,
            ),
            (
                "palisade_work_refused_total",
                "Fence commands and workload operations that the agent did not begin, because too many were waiting",
                &self.work_refused_queue_full,
            ),
            (
                "palisade_recording_lost_total",
                "Inputs missing from the recording for `palisade replay`, because the disk was full or slow",
                &self.recording_lost_inputs,
            ),
            ("palisade_recording_bytes_total", "Bytes recorded for `palisade replay`", &self.recording_bytes),
            ("palisade_loop_turns_total", "Inputs processed by the agent's main loop", &self.loop_turns),
        ];
        for (name, help, counter) in rising {
            head(&mut text, name, "counter", help);
            let _ = writeln!(text, "{name} {}", counter.value());
        }
        let highest: [(&str, &str, &Highest); 2] = [
            (
                "palisade_loop_longest_turn_seconds",
                "Longest time that the agent's main loop took for one input",
                &self.longest_turn_us,
            ),
            (
                "palisade_loop_latest_tick_seconds",
                "Longest delay of a timer in the agent's main loop",
                &self.max_tick_delay_us,
            ),
        ];
        for (name, help, gauge) in highest {
            head(&mut text, name, "gauge", help);
            let _ = writeln!(text, "{name} {}", seconds(gauge.value(), 6));
        }
        self.detection_time.prometheus(
            &mut text,
            "palisade_detection_seconds",
            "How long a lost host was silent before it was considered unreachable",
        );
        self.recovery_time.prometheus(
            &mut text,
            "palisade_recovery_seconds",
            "Time from the last packet of a lost host until this host runs its workload",
        );
        let gauges: [(&str, &str, &Gauge); 5] = [
            (
                "palisade_telemetry_connected",
                "Whether this host is connected to the telemetry broker",
                &self.telemetry_connected,
            ),
            (
                "palisade_spool_events",
                "Events that the telemetry broker has not acknowledged yet",
                &self.spool_events,
            ),
            (
                "palisade_spool_bytes",
                "Size of the events that wait on the disk for the telemetry broker",
                &self.spool_bytes,
            ),
            (
                "palisade_spool_memory_bytes",
                "Size of the events that wait in memory because the disk cannot be written",
                &self.spool_memory_bytes,
            ),
            (
                "palisade_spool_failing",
                "Whether events that wait for the telemetry broker cannot be written to the disk",
                &self.spool_failing,
            ),
        ];
        for (name, help, gauge) in gauges {
            head(&mut text, name, "gauge", help);
            let _ = writeln!(text, "{name} {}", gauge.value());
        }
        head(
            &mut text,
            "palisade_spool_lost_total",
            "counter",
            "Events that were lost before they reached the telemetry broker. A gap event reports the loss",
        );
        let _ = writeln!(text, "palisade_spool_lost_total {}", self.spool_lost_events.value());
        text
    }
}

fn head(text: &mut String, name: &str, kind: &str, help: &str) {
    let _ = writeln!(text, "# HELP {name} {help}\n# TYPE {name} {kind}");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_reason_has_a_counter_of_its_own() {
        let counters = Counters::default();
        for (times, why) in PacketDropReason::ALL.into_iter().enumerate() {
            (0..=times).for_each(|_| counters.count_dropped_packet(why));
        }
        for (times, why) in PacketDropReason::ALL.into_iter().enumerate() {
            assert_eq!(counters.dropped_packets(why), times as u64 + 1, "{}", why.name());
        }
        counters.recovery_time.observe(1_500_000);
        counters.recovery_time.observe(900_000_000);
        let text = counters.format_prometheus();
        for line in [
            "palisade_recovery_seconds_bucket{le=\"1.00\"} 0",
            "palisade_recovery_seconds_bucket{le=\"2.00\"} 1",
            "palisade_recovery_seconds_bucket{le=\"+Inf\"} 2",
            "palisade_recovery_seconds_sum 901.500000",
            "palisade_recovery_seconds_count 2",
        ] {
            assert!(text.lines().any(|said| said == line), "no {line:?} in {text}");
        }
        assert!(text.contains("palisade_packets_dropped_total{reason=\"size\"} 1\n"), "{text}");
        assert!(text.contains("# TYPE palisade_loop_longest_turn_seconds gauge\n"), "{text}");
    }
}
