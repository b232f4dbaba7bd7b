//! Reads a BMC through IPMI: its own state, its sensors, and the new entries of its event log. Nothing on the
//! BMC is changed.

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

/// The BMC's response to one request.
pub(super) enum IpmiResponse {
    Data(Vec<u8>),
    /// The request failed with this completion code (IPMI 2.0, table 5-2).
    Refused(u8),
}

/// Sends a request to the given logical unit (LUN) of the BMC.
pub(super) type IpmiTransport<'a> = &'a mut dyn FnMut(&Message, u8) -> Result<IpmiResponse, HostCheckError>;

/// Sends a request that must succeed, and returns the data of the response.
pub(super) fn request_data(send: IpmiTransport<'_>, request: &Message) -> Result<Vec<u8>, HostCheckError> {
    match send(request, 0)? {
        IpmiResponse::Data(data) => Ok(data),
        IpmiResponse::Refused(code) => {
            Err(format!("the BMC rejects command {:#04x} with completion code {code:#04x}", request.cmd())
                .into())
        }
    }
}

pub(super) fn invalid_response() -> HostCheckError {
    "the BMC's answer is not valid".to_owned().into()
}

fn run_command<C: IpmiCommand>(send: IpmiTransport<'_>, command: C) -> Result<C::Output, HostCheckError> {
    C::parse_success_response(&request_data(send, &command.into())?).map_err(|_| invalid_response())
}

pub(super) fn read(send: IpmiTransport<'_>, cache: &mut BmcCache) -> Result<Vec<BmcPart>, HostCheckError> {
    let device = run_command(send, GetDeviceId)?;
    if !device.device_available {
        return Err("the BMC is starting or being updated".to_owned().into());
    }
    let mut parts = vec![BmcPart {
        reading: PartReading::ok(PartGroup::Board, BMC_PART_NAME, "answers"),
        role: SensorRole::Plain,
    }];
    if device.sdr_repository_support {
        for sensor in cache.sdr_repository.sensors(send)? {
            let request = Message::new_request(NetFn::SensorEvent, GET_SENSOR_READING, vec![sensor.number]);
            parts.extend(match send(&request, sensor.lun)? {
                IpmiResponse::Data(reading) => sensor_interpretation::interpret_reading(&sensor, &reading),
                IpmiResponse::Refused(NOT_PRESENT) => sensor_interpretation::interpret_reading(&sensor, &[]),
                // For example, the BMC is busy.
                IpmiResponse::Refused(_) => Some(sensor_interpretation::part_without_reading(&sensor)),
            });
        }
    }
    if device.sel_device_support {
        let log = run_command(send, GetSelInfo)?;
        let info = events::LogInfo {
            entries: log.entries,
            bytes_free: log.bytes_free,
            has_overflowed: log.overflow,
        };
        parts.extend(cache.event_log.read(send, info)?);
    }
    cache.is_log_read = !device.sel_device_support || cache.event_log.is_at_end();
    Ok(parts)
}
