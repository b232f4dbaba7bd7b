//! One reading of a BMC by IPMI: its own state, its sensors, and the new entries of its event log. It is only asked, never told anything.

use ipmi_rs_core::app::GetDeviceId;
use ipmi_rs_core::connection::{IpmiCommand, Message, NetFn};
use ipmi_rs_core::storage::sel::GetSelInfo;

use super::{Memory, PartGroup, PartHealth, PartReading, Role, Sensed, Unread, meaning};
use crate::MeasureKind;

/// The name of the BMC itself among the parts.
pub(super) const NAME: &str = "BMC";
/// IPMI 2.0, 35.14.
const GET_SENSOR_READING: u8 = 0x2d;
/// The bytes of an entry of the event log (IPMI 2.0, 32.1).
const LOG_ENTRY: u64 = 16;
/// A log that is so full, in percent, soon loses events.
const LOG_FULL: u64 = 90;

/// The completion code "requested sensor, data, or record not present".
pub(super) const NOT_PRESENT: u8 = 0xcb;

/// The BMC's answer to one question.
pub(super) enum Answer {
    Data(Vec<u8>),
    /// With this completion code (IPMI 2.0, table 5-2).
    Refused(u8),
}

/// Asks one of the BMC's logical units.
pub(super) type Ask<'a> = &'a mut dyn FnMut(&Message, u8) -> Result<Answer, Unread>;

/// The data of an answer that the BMC must give.
pub(super) fn data(ask: Ask<'_>, question: &Message) -> Result<Vec<u8>, Unread> {
    match ask(question, 0)? {
        Answer::Data(data) => Ok(data),
        Answer::Refused(code) => {
            Err(format!("the BMC rejects command {:#04x} with completion code {code:#04x}", question.cmd())
                .into())
        }
    }
}

pub(super) fn not_valid() -> Unread {
    "the BMC's answer is not valid".to_owned().into()
}

fn command<C: IpmiCommand>(ask: Ask<'_>, command: C) -> Result<C::Output, Unread> {
    C::parse_success_response(&data(ask, &command.into())?).map_err(|_| not_valid())
}

pub(super) fn read(ask: Ask<'_>, memory: &mut Memory) -> Result<Vec<Sensed>, Unread> {
    let device = command(ask, GetDeviceId)?;
    if !device.device_available {
        return Err("the BMC is starting or being updated".to_owned().into());
    }
    let mut all =
        vec![Sensed { item: PartReading::ok(PartGroup::Board, NAME, "answers"), role: Role::Plain }];
    if device.sdr_repository_support {
        for sensor in memory.repository.sensors(ask)? {
            let question = Message::new_request(NetFn::SensorEvent, GET_SENSOR_READING, vec![sensor.number]);
            all.extend(match ask(&question, sensor.lun)? {
                Answer::Data(reading) => meaning::of_reading(&sensor, &reading),
                Answer::Refused(NOT_PRESENT) => meaning::of_reading(&sensor, &[]),
                // Such as that of a BMC that is busy.
                Answer::Refused(_) => Some(meaning::silent(&sensor)),
            });
        }
    }
    if device.sel_device_support {
        let log = command(ask, GetSelInfo)?;
        all.push(Sensed { item: event_log(log.entries, log.bytes_free, log.overflow), role: Role::Plain });
        all.extend(memory.log.findings(ask, log.entries)?);
    }
    Ok(all)
}

fn event_log(entries: u16, free: u16, has_overflowed: bool) -> PartReading {
    let taken = u64::from(entries) * LOG_ENTRY;
    let item = PartReading::ok(PartGroup::Board, "event log", &format!("{entries} entries"));
    let item = item.with_measurement("bmc event log entries", entries.into(), MeasureKind::Plain);
    if !has_overflowed && taken * 100 / (taken + u64::from(free)).max(1) < LOG_FULL {
        return item;
    }
    item.with_finding(
        PartHealth::Warning,
        "full",
        "the BMC's event log is full, or nearly so. Later events may be lost: run `ipmitool sel clear`",
    )
}
