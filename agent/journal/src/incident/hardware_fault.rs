//! Finds the hardware fault that preceded a host's crash, in that host's own journal.
//!
//! The fault is either an alarm that was active when the host crashed, or an entry in the BMC's event log
//! that the host read after its next boot.

use palisade_client::health::LOG_ENTRY_ID_PREFIX;
use palisade_core::record::{Alarm, AlarmCode};

use super::typed_record::TypedRecord;
use super::{IncidentCause, IncidentReport, SummaryStep, TimedRecord, wording};

/// An event log entry that the host reports more than this long after its boot is unrelated to the crash.
const EVENT_LOG_WINDOW_MS: i64 = 15 * 60_000;

impl IncidentReport {
    /// Whether the host went down involuntarily.
    #[must_use]
    pub fn is_about_crash(&self) -> bool {
        use IncidentCause::{
            ConfirmedByOperator, EndedWithoutRecord, Fenced, FoundOff, NewIncarnation, ProvenDeadByPeer,
            WatchdogReset,
        };
        self.workload.is_none()
            && self.site.is_none()
            && matches!(
                self.cause,
                Fenced
                    | FoundOff
                    | NewIncarnation
                    | ConfirmedByOperator
                    | WatchdogReset
                    | ProvenDeadByPeer
                    | EndedWithoutRecord
            )
    }

    /// If this report is about a crash, and the host's own records in `records` show a hardware fault,
    /// adds that fault to the summary.
    pub fn name_hardware_fault(&mut self, records: &[TimedRecord]) {
        if self.is_about_crash()
            && let Some(incarnation) = &self.incarnation
            && let Some(fault) = describe_fault(records, &self.host, incarnation)
        {
            self.summary = self.summary.clone().with_steps([fault]);
            self.headline = self.summary.to_headline();
        }
    }
}

fn describe_fault(records: &[TimedRecord], host: &str, incarnation: &str) -> Option<SummaryStep> {
    let own_records: Vec<&TimedRecord> = records.iter().filter(|record| record.writer() == host).collect();
    let last_index = own_records.iter().rposition(|record| record.line.incarnation == incarnation)?;
    let (before_crash, after_boot) = own_records.split_at(last_index + 1);

    let mut active_alarms: Vec<TypedRecord<'_, Alarm>> = Vec::new();
    for record in before_crash.iter().filter(|record| record.line.incarnation == incarnation) {
        active_alarms.retain(|alarm| !alarm.is_ended_by(record));
        active_alarms.extend(as_host_part_alarm(record));
    }
    // Ignore alarms about file systems, whose IDs are paths.
    active_alarms.retain(|alarm| !host_part_id(alarm).starts_with('/'));

    let boot_ms = after_boot.first().map_or(0, |record| record.time_ms);
    let logged_alarms = after_boot
        .iter()
        .take_while(|record| record.time_ms - boot_ms <= EVENT_LOG_WINDOW_MS)
        .filter_map(|record| as_host_part_alarm(record))
        .filter(|alarm| host_part_id(alarm).starts_with(LOG_ENTRY_ID_PREFIX))
        .filter(|alarm| active_alarms.iter().all(|known| known.message != alarm.message));

    // Among equally serious faults, the last one wins.
    let earlier_alarms = active_alarms.iter().map(|alarm| (*alarm, false));
    let (alarm, is_from_log) = earlier_alarms
        .chain(logged_alarms.map(|alarm| (alarm, true)))
        .max_by_key(|(alarm, _)| alarm.code == Some(AlarmCode::HostFailing))?;
    // The first sentence of an alarm names the fault, and the rest is advice.
    let fault = alarm.record.message.split(". ").next()?;
    let text = if is_from_log {
        wording::fault_found_after_boot(host, fault)
    } else {
        wording::fault_before_crash(host, fault)
    };
    Some(SummaryStep::at(alarm.timed, text))
}

fn as_host_part_alarm(record: &TimedRecord) -> Option<TypedRecord<'_, Alarm>> {
    TypedRecord::<Alarm>::from_record(record).filter(|alarm| alarm.subject.host_part.is_some())
}

fn host_part_id(alarm: &Alarm) -> &str {
    alarm.subject.host_part.as_deref().unwrap_or_default()
}
