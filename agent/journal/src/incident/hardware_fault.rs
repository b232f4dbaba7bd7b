//! Finds the hardware fault that preceded the crash of a host, in that host's own journal.
//!
//! The fault is either an alarm that stood when the host crashed, or an entry of the BMC's event log that the host has read after its boot.

use palisade_client::health::LOG_ENTRY_ID_PREFIX;
use palisade_core::record::{Alarm, AlarmCode};

use super::typed_record::TypedRecord;
use super::{IncidentCause, IncidentReport, TimedRecord, wording};

/// An entry of the event log that a host reports later after its boot has nothing to do with the crash.
const AFTER_BOOT_MS: i64 = 15 * 60_000;

impl IncidentReport {
    /// Whether the life of the host has ended without its own doing.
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

    /// Adds the fault to the headline of a crash, if the host's own records are among `records` and tell of one.
    pub fn name_hardware_fault(&mut self, records: &[TimedRecord]) {
        if self.is_about_crash()
            && let Some(life) = &self.incarnation
            && let Some(fault) = describe_fault(records, &self.host, life)
        {
            self.headline = format!("{}; {fault}", self.headline);
        }
    }
}

fn describe_fault(records: &[TimedRecord], host: &str, life: &str) -> Option<String> {
    let own: Vec<&TimedRecord> = records.iter().filter(|record| record.writer() == host).collect();
    let last_of_life = own.iter().rposition(|record| record.line.incarnation == life)?;
    let (before, after) = own.split_at(last_of_life + 1);

    let mut standing: Vec<TypedRecord<'_, Alarm>> = Vec::new();
    for record in before.iter().filter(|record| record.line.incarnation == life) {
        standing.retain(|alarm| !alarm.is_ended_by(record));
        standing.extend(part_alarm(record));
    }
    // The id of a file system is its path.
    standing.retain(|alarm| !part_of(alarm).starts_with('/'));

    let boot_ms = after.first().map_or(0, |record| record.time_ms);
    let logged = after
        .iter()
        .take_while(|record| record.time_ms - boot_ms <= AFTER_BOOT_MS)
        .filter_map(|record| part_alarm(record))
        .filter(|alarm| part_of(alarm).starts_with(LOG_ENTRY_ID_PREFIX))
        .filter(|alarm| standing.iter().all(|known| known.message != alarm.message));

    // Among equally serious faults, the last one wins.
    let earlier = standing.iter().map(|alarm| (*alarm, false));
    let (alarm, is_from_log) = earlier
        .chain(logged.map(|alarm| (alarm, true)))
        .max_by_key(|(alarm, _)| alarm.code == Some(AlarmCode::HostFailing))?;
    // The other sentences of an alarm give advice.
    let fault = alarm.record.message.split(". ").next()?;
    Some(if is_from_log {
        wording::fault_found_after_boot(host, fault)
    } else {
        wording::fault_before_crash(host, fault)
    })
}

fn part_alarm(record: &TimedRecord) -> Option<TypedRecord<'_, Alarm>> {
    TypedRecord::<Alarm>::from_record(record).filter(|alarm| alarm.subject.host_part.is_some())
}

fn part_of(alarm: &Alarm) -> &str {
    alarm.subject.host_part.as_deref().unwrap_or_default()
}
