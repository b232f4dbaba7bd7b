//! The agent's counters, gauges and histograms, and their Prometheus text for `/metrics`. All of them are
//! atomics, so any thread can update them without blocking.
//!
//! The *witness* is a tie-breaker outside the cluster, which the agent reaches through an MQTT broker. The
//! *spool* stores telemetry events until their broker has acknowledged them. The *run loop* is the agent's
//! main loop.
//!
//! Tags such as SAFE-7 refer to the safety rules in `agent/ARCHITECTURE.md`.

use std::fmt::Write as _;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// The reason for rejecting a *remote order*, which is an operator's signed command that arrives over MQTT.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OrderRefusalKind {
    /// The message is not a complete order, or is meant for another cluster.
    Malformed,
    /// The order has no signature.
    Unsigned,
    /// A signature does not match the text, or was not made by a configured operator.
    Forged,
    /// The configuration requires the signatures of two operators, and the order has only one.
    TooFewOperators,
    /// The order has expired.
    Expired,
    /// The order's timestamp is in the future, according to this host's clock.
    DatedInFuture,
    /// The order has already been accepted once.
    Replayed,
    /// The order could not be recorded as used. Accepting it would have allowed it to be replayed later.
    NotRecorded,
    /// The order was a retained MQTT message, so its age is unknown.
    RetainedByBroker,
    /// Too many orders have arrived at once.
    Busy,
    /// The order is authentic, but the state of the cluster does not allow it.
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

/// The reason for dropping a received datagram. SAFE-7: such a datagram is only counted, and has no other
/// effect.
///
/// An *incarnation* is one membership of a host, which lasts until it reboots or leaves the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PacketDropReason {
    /// The datagram is too short or too long to be a valid packet.
    InvalidSize,
    /// The packet uses a protocol version that this agent does not support.
    UnsupportedVersion,
    /// The packet is encrypted with a key whose ID is not configured.
    UnknownKey,
    /// Authentication has failed, so the packet is forged, damaged, or from another cluster.
    Forged,
    /// The packet is not a valid heartbeat.
    Undecodable,
    /// The sender's host ID is not configured.
    UnknownHost,
    /// The packet was sent by this host's current incarnation.
    OwnEcho,
    /// The packet was sent by an earlier incarnation of this host, and has been replayed.
    OldIncarnation,
    /// A newer packet from the same incarnation has already arrived.
    Replayed,
    /// The packet has already arrived, usually over another network.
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

    /// Returns the value of the label `reason`.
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

/// All metrics that the agent collects itself. They are shared by all of its threads.
#[derive(Debug, Default)]
pub(crate) struct Counters {
    dropped: [AtomicU64; PacketDropReason::ALL.len()],
    /// The number of valid heartbeats that were received.
    pub(crate) heartbeats_received: Counter,
    /// The number of datagrams that were sent.
    pub(crate) datagrams_sent: Counter,
    /// The number of datagrams that could not be sent.
    pub(crate) send_failures: Counter,
    /// The number of requests to the witness that were passed to the MQTT client.
    pub(crate) witness_requests: Counter,
    /// The number of requests to the witness that were dropped because the broker was unreachable or slow.
    pub(crate) witness_requests_unsent: Counter,
    /// The number of authentic answers from the witness.
    pub(crate) witness_answers: Counter,
    /// The number of messages on the witness's MQTT topic that were not authentic answers.
    pub(crate) witness_answers_dropped: Counter,
    /// The number of telemetry messages that were dropped because their queue was full. SAFE-12: under load,
    /// telemetry is the first thing to be dropped.
    pub(crate) telemetry_dropped: Counter,
    /// The number of events that the telemetry broker acknowledged.
    pub(crate) telemetry_acknowledged: Counter,
    /// Whether the telemetry broker has accepted the session.
    pub(crate) telemetry_connected: Gauge,
    /// The number of events that the broker has not acknowledged.
    pub(crate) spool_events: Gauge,
    /// The size of the spool on disk, in bytes.
    pub(crate) spool_bytes: Gauge,
    /// The size in bytes of the events that are kept in memory because the disk cannot be written.
    pub(crate) spool_memory_bytes: Gauge,
    /// The number of events that the spool has lost. Each loss is reported to the broker.
    pub(crate) spool_lost_events: Gauge,
    /// Whether writes to the spool are failing.
    pub(crate) spool_failing: Gauge,
    /// The number of operations on a fence device or a workload that failed because their queue was full.
    pub(crate) work_refused_queue_full: Counter,
    /// The number of inputs that are missing from the recording for `palisade replay`, because the disk was
    /// full or slow.
    pub(crate) recording_lost_inputs: Counter,
    /// The number of bytes that were written to that recording.
    pub(crate) recording_bytes: Counter,
    /// The number of iterations of the run loop. If this stops rising, the loop is stuck.
    pub(crate) loop_turns: Counter,
    /// The number of remote orders that were accepted.
    pub(crate) remote_orders_accepted: Counter,
    /// The number of requests from other hosts that were answered.
    pub(crate) peer_requests: Counter,
    /// The number of incoming TCP connections that were closed without an answer, because no valid request
    /// from another host arrived.
    pub(crate) peer_requests_refused: Counter,
    orders_refused: [Counter; OrderRefusalKind::ALL.len()],
    /// The longest time that the run loop has taken for one input, in microseconds.
    pub(crate) longest_turn_us: MaxGauge,
    /// The longest delay of a timer, in microseconds.
    pub(crate) max_tick_delay_us: MaxGauge,
    /// How long each lost host had been silent when it was declared unreachable.
    pub(crate) detection_time: Histogram,
    /// The time from a lost host's last packet until one of its workloads runs on this host.
    pub(crate) recovery_time: Histogram,
}

/// A histogram of durations.
#[derive(Debug, Default)]
pub(crate) struct Histogram {
    /// The number of samples in each bucket, not cumulative. The last bucket counts the samples above the
    /// highest bound.
    buckets: [AtomicU64; BUCKET_BOUNDS_MS.len() + 1],
    sum_us: AtomicU64,
}

/// The upper bounds of the buckets. They range from a failover with the fastest settings to one that needs an
/// operator.
const BUCKET_BOUNDS_MS: [u64; 10] = [250, 500, 1000, 2000, 5000, 10_000, 30_000, 60_000, 120_000, 300_000];

impl Histogram {
    /// Adds a sample, in microseconds.
    pub(crate) fn observe(&self, micros: u64) {
        let index = BUCKET_BOUNDS_MS
            .iter()
            .position(|bound| micros <= bound * 1000)
            .unwrap_or(BUCKET_BOUNDS_MS.len());
        if let Some(bucket) = self.buckets.get(index) {
            bucket.fetch_add(1, Relaxed);
        }
        self.sum_us.fetch_add(micros, Relaxed);
    }

    /// Returns the number of samples and their sum.
    #[cfg(test)]
    pub(crate) fn count_and_sum_us(&self) -> (u64, u64) {
        (self.buckets.iter().map(|bucket| bucket.load(Relaxed)).sum(), self.sum_us.load(Relaxed))
    }

    fn write_prometheus(&self, text: &mut String, name: &str, help: &str) {
        write_header(text, name, "histogram", help);
        let mut count = 0;
        for (bucket, bound) in self.buckets.iter().zip(BUCKET_BOUNDS_MS.map(Some).into_iter().chain([None])) {
            count += bucket.load(Relaxed);
            let bound = bound.map_or("+Inf".to_owned(), |ms| format_seconds(ms * 1000, 2));
            let _ = writeln!(text, "{name}_bucket{{le=\"{bound}\"}} {count}");
        }
        let sum = format_seconds(self.sum_us.load(Relaxed), 6);
        let _ = writeln!(text, "{name}_sum {sum}\n{name}_count {count}");
    }
}

/// Formats microseconds as seconds, truncated to `digits` decimal places.
fn format_seconds(micros: u64, digits: usize) -> String {
    let text = format!("{}.{:06}", micros / 1_000_000, micros % 1_000_000);
    let length = text.len().saturating_sub(6 - digits);
    text.get(..length).unwrap_or(&text).to_owned()
}

/// A count that only rises.
#[derive(Debug, Default)]
pub(crate) struct Counter(AtomicU64);

impl Counter {
    pub(crate) fn increment(&self) {
        self.0.fetch_add(1, Relaxed);
    }

    pub(crate) fn add(&self, amount: u64) {
        self.0.fetch_add(amount, Relaxed);
    }

    pub(crate) fn value(&self) -> u64 {
        self.0.load(Relaxed)
    }
}

/// A number that can rise and fall.
#[derive(Debug, Default)]
pub(crate) struct Gauge(AtomicU64);

impl Gauge {
    pub(crate) fn set(&self, value: u64) {
        self.0.store(value, Relaxed);
    }

    pub(crate) fn value(&self) -> u64 {
        self.0.load(Relaxed)
    }
}

/// A gauge that keeps the highest value that it has observed.
#[derive(Debug, Default)]
pub(crate) struct MaxGauge(AtomicU64);

impl MaxGauge {
    pub(crate) fn observe(&self, value: u64) {
        self.0.fetch_max(value, Relaxed);
    }

    pub(crate) fn value(&self) -> u64 {
        self.0.load(Relaxed)
    }
}

impl Counters {
    pub(crate) fn count_dropped_packet(&self, reason: PacketDropReason) {
        // The discriminant is the index of the counter.
        if let Some(counter) = self.dropped.get(reason as usize) {
            counter.fetch_add(1, Relaxed);
        }
    }

    pub(crate) fn dropped_packets(&self, reason: PacketDropReason) -> u64 {
        self.dropped.get(reason as usize).map_or(0, |counter| counter.load(Relaxed))
    }

    pub(crate) fn count_refused_order(&self, reason: OrderRefusalKind) {
        if let Some(counter) = self.orders_refused.get(reason as usize) {
            counter.increment();
        }
    }

    pub(crate) fn refused_orders(&self, reason: OrderRefusalKind) -> u64 {
        self.orders_refused.get(reason as usize).map_or(0, Counter::value)
    }

    /// Formats all metrics in the Prometheus text format.
    pub(crate) fn format_prometheus(&self) -> String {
        let mut text = String::with_capacity(2048);
        write_header(
            &mut text,
            "palisade_packets_dropped_total",
            "counter",
            "Incoming packets ignored, by reason",
        );
        for reason in PacketDropReason::ALL {
            let name = reason.name();
            let _ = writeln!(
                text,
                "palisade_packets_dropped_total{{reason=\"{name}\"}} {}",
                self.dropped_packets(reason)
            );
        }
        write_header(
            &mut text,
            "palisade_orders_refused_total",
            "counter",
            "Signed commands rejected, by reason",
        );
        for (reason, name) in OrderRefusalKind::ALL {
            let count = self.refused_orders(reason);
            let _ = writeln!(text, "palisade_orders_refused_total{{reason=\"{name}\"}} {count}");
        }
        let counters: [(&str, &str, &Counter); 16] = [
            ("palisade_orders_taken_total", "Signed commands accepted", &self.remote_orders_accepted),
            (
                "palisade_host_requests_total",
                "TCP requests from other hosts that were answered",
                &self.peer_requests,
            ),
            (
                "palisade_host_requests_refused_total",
                "TCP connections closed unanswered because no valid host request arrived in time",
                &self.peer_requests_refused,
            ),
            ("palisade_packets_received_total", "Valid heartbeats received", &self.heartbeats_received),
            ("palisade_packets_sent_total", "Packets sent", &self.datagrams_sent),
            ("palisade_packets_unsent_total", "Packets that the kernel did not send", &self.send_failures),
            ("palisade_witness_asks_total", "Witness requests sent to the broker", &self.witness_requests),
            (
                "palisade_witness_asks_unsent_total",
                "Witness requests dropped because the broker was unreachable or slow",
                &self.witness_requests_unsent,
            ),
            ("palisade_witness_answers_total", "Valid answers from the witness", &self.witness_answers),
            (
                "palisade_witness_dropped_total",
                "Messages that were not valid witness answers",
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
                "Fence commands and workload operations refused because too many were queued",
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
        for (name, help, counter) in counters {
            write_header(&mut text, name, "counter", help);
            let _ = writeln!(text, "{name} {}", counter.value());
        }
        let max_gauges: [(&str, &str, &MaxGauge); 2] = [
            (
                "palisade_loop_longest_turn_seconds",
                "Longest time the agent's main loop spent on one input",
                &self.longest_turn_us,
            ),
            (
                "palisade_loop_latest_tick_seconds",
                "Longest delay of a timer in the agent's main loop",
                &self.max_tick_delay_us,
            ),
        ];
        for (name, help, gauge) in max_gauges {
            write_header(&mut text, name, "gauge", help);
            let _ = writeln!(text, "{name} {}", format_seconds(gauge.value(), 6));
        }
        self.detection_time.write_prometheus(
            &mut text,
            "palisade_detection_seconds",
            "Time from a host's last packet until this host considered it unreachable",
        );
        self.recovery_time.write_prometheus(
            &mut text,
            "palisade_recovery_seconds",
            "Time from an unreachable host's last packet until its workload was running on this host",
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
                "Size of the events queued on disk for the telemetry broker",
                &self.spool_bytes,
            ),
            (
                "palisade_spool_memory_bytes",
                "Size of the events queued in memory because the disk cannot be written",
                &self.spool_memory_bytes,
            ),
            (
                "palisade_spool_failing",
                "Whether queued telemetry events cannot be written to disk",
                &self.spool_failing,
            ),
        ];
        for (name, help, gauge) in gauges {
            write_header(&mut text, name, "gauge", help);
            let _ = writeln!(text, "{name} {}", gauge.value());
        }
        write_header(
            &mut text,
            "palisade_spool_lost_total",
            "counter",
            "Events lost before reaching the telemetry broker. A gap event reports the loss",
        );
        let _ = writeln!(text, "palisade_spool_lost_total {}", self.spool_lost_events.value());
        text
    }
}

fn write_header(text: &mut String, name: &str, kind: &str, help: &str) {
    let _ = writeln!(text, "# HELP {name} {help}\n# TYPE {name} {kind}");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_are_counted_and_formatted() {
        let counters = Counters::default();
        for (index, reason) in PacketDropReason::ALL.into_iter().enumerate() {
            for _ in 0..=index {
                counters.count_dropped_packet(reason);
            }
        }
        for (index, reason) in PacketDropReason::ALL.into_iter().enumerate() {
            assert_eq!(counters.dropped_packets(reason), index as u64 + 1, "{}", reason.name());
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
            assert!(text.lines().any(|actual| actual == line), "no {line:?} in {text}");
        }
        assert!(text.contains("palisade_packets_dropped_total{reason=\"size\"} 1\n"), "{text}");
        assert!(text.contains("# TYPE palisade_loop_longest_turn_seconds gauge\n"), "{text}");
    }
}
