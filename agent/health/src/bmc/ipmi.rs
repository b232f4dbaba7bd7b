//! One reading of a BMC by IPMI: its own state, its sensors, and the new entries of its event log. It is only asked, never told anything.

use ipmi_rs_core::app::GetDeviceId;
use ipmi_rs_core::connection::{IpmiCommand, Message, NetFn};
use ipmi_rs_core::storage::sel::GetSelInfo;

use super::{
    BmcCache, BmcPart, HostCheckError, PartGroup, PartReading, SensorRole, events, sensor_interpretation,
};

/// The name of the BMC itself among the parts.
pub(super) const BMC_PART_NAME: &str = "BMC";
/// IPMI 2.0, 35.14.
const GET_SENSOR_READING: u8 = 0x2d;

/// The completion code "requested sensor, data, or record not present".
pub(super) const NOT_PRESENT: u8 = 0xcb;

/// The BMC's answer to one question.
pub(super) enum IpmiResponse {
    Data(Vec<u8>),
    /// With this completion code (IPMI 2.0, table 5-2).
    Refused(u8),
}

/// Asks one of the BMC's logical units.
pub(super) type IpmiTransport<'a> = &'a mut dyn FnMut(&Message, u8) -> Result<IpmiResponse, HostCheckError>;

/// The data of an answer that the BMC must give.
pub(super) fn request_data(ask: IpmiTransport<'_>, question: &Message) -> Result<Vec<u8>, HostCheckError> {
    match ask(question, 0)? {
        IpmiResponse::Data(data) => Ok(data),
        IpmiResponse::Refused(code) => {
            Err(format!("the BMC rejects command {:#04x} with completion code {code:#04x}", question.cmd())
                .into())
        }
    }
}

pub(super) fn invalid_response() -> HostCheckError {
    "the BMC's answer is not valid".to_owned().into()
}

fn command<C: IpmiCommand>(ask: IpmiTransport<'_>, command: C) -> Result<C::Output, HostCheckError> {
    C::parse_success_response(&request_data(ask, &command.into())?).map_err(|_| invalid_response())
}

pub(super) fn read(ask: IpmiTransport<'_>, memory: &mut BmcCache) -> Result<Vec<BmcPart>, HostCheckError> {
    let device = command(ask, GetDeviceId)?;
    if !device.device_available {
        return Err("the BMC is starting or being updated".to_owned().into());
    }
    let mut all = vec![BmcPart {
        reading: PartReading::ok(PartGroup::Board, BMC_PART_NAME, "answers"),
        role: SensorRole::Plain,
    }];
    if device.sdr_repository_support {
        for sensor in memory.sdr_repository.sensors(ask)? {
            let question = Message::new_request(NetFn::SensorEvent, GET_SENSOR_READING, vec![sensor.number]);
            all.extend(match ask(&question, sensor.lun)? {
                IpmiResponse::Data(reading) => sensor_interpretation::interpret_reading(&sensor, &reading),
                IpmiResponse::Refused(NOT_PRESENT) => sensor_interpretation::interpret_reading(&sensor, &[]),
                // Such as that of a BMC that is busy.
                IpmiResponse::Refused(_) => Some(sensor_interpretation::part_without_reading(&sensor)),
            });
        }
    }
    if device.sel_device_support {
        let log = command(ask, GetSelInfo)?;
        let info = events::LogInfo {
            entries: log.entries,
            bytes_free: log.bytes_free,
            has_overflowed: log.overflow,
        };
        all.extend(memory.event_log.read(ask, info)?);
    }
    memory.is_log_read = !device.sel_device_support || memory.event_log.is_at_end();
    Ok(all)
}
