//! Reads and parses a BMC's sensor data records (SDRs), which describe its sensors.
//!
//! The parser of ipmi-rs is not used, because it reads past the end of a short record. Numbers refer to IPMI
//! 2.0: see 33 "SDR Repository", 43.1 "Full Sensor Record", 43.2 "Compact Sensor Record", and 36.3 "Sensor
//! Reading Conversion Formula".

use ipmi_rs_core::connection::{Message, NetFn};
use serde::{Deserialize, Serialize};

use super::HostCheckError;
use super::ipmi::{IpmiResponse, IpmiTransport, invalid_response, request_data};

/// The size of a record's header, which the record's length field does not count.
const HEADER_BYTES: u8 = 5;
// Record types.
const FULL: u8 = 0x01;
const COMPACT: u8 = 0x02;
/// The address of the BMC. Sensors with another owner, such as the BIOS, cannot be read, and their numbers
/// may collide with those of the BMC.
const BMC_ADDRESS: u8 = 0x20;
/// The bit for the upper critical threshold in the mask of readable thresholds.
const UPPER_CRITICAL: u8 = 1 << 4;
/// The maximum length of a sensor's name.
const MAX_NAME_BYTES: usize = 16;
/// Bounds the work of reading the repository (SAFE-12).
const MAX_RECORDS: usize = 1024;
/// The chunk size for a BMC that refuses to send a whole record at once.
const SMALL_CHUNK_BYTES: u8 = 16;
// Commands (table G-1).
const GET_SDR_INFO: u8 = 0x20;
const RESERVE_SDR: u8 = 0x22;
const GET_SDR: u8 = 0x23;
/// The completion code that results if another reader, such as ipmitool, has made its own reservation.
const RESERVATION_CANCELLED: u8 = 0xc5;
const MAX_RESERVATIONS: usize = 8;

/// A cache of the BMC's sensor records. They are read again when the repository changes.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct SdrRepository {
    /// The repository's record count and modification timestamps.
    version: Vec<u8>,
    records: Vec<Vec<u8>>,
}

/// A sensor of the BMC.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct SensorRecord {
    /// The name that the vendor has given the sensor.
    pub(super) name: String,
    /// Whether an earlier sensor has the same name.
    pub(super) has_name_of_earlier_sensor: bool,
    /// Whether any other sensor has the same name.
    pub(super) has_ambiguous_name: bool,
    pub(super) lun: u8,
    pub(super) number: u8,
    /// Tells apart parts of the same kind, such as two processors.
    pub(super) entity_instance: u8,
    /// Table 42-3.
    pub(super) sensor_type: u8,
    /// Table 42-1.
    pub(super) reading_type: u8,
    /// The states that a discrete sensor can have. Some sensors also set other bits, which must be ignored.
    pub(super) state_mask: u16,
    base_unit: u8,
    is_percentage: bool,
    upper_critical: Option<u8>,
    /// `None` if the readings are not numeric, or not linear.
    conversion: Option<LinearConversion>,
}

/// Converts a raw reading `x` to `(m * x + b * 10^b_exponent) * 10^exponent`.
#[derive(Clone, Copy, Debug, PartialEq)]
struct LinearConversion {
    format: RawFormat,
    m: i16,
    b: i16,
    b_exponent: i8,
    exponent: i8,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum RawFormat {
    Unsigned,
    OnesComplement,
    TwosComplement,
}

impl SdrRepository {
    /// Returns the supported sensors, and refreshes the cache first if the repository has changed.
    pub(super) fn sensors(&mut self, send: IpmiTransport<'_>) -> Result<Vec<SensorRecord>, HostCheckError> {
        let info = request_data(send, &Message::new_request(NetFn::Storage, GET_SDR_INFO, Vec::new()))?;
        // Leave out the free space and the supported operations, which do not affect the records (33.9).
        let version: Vec<u8> =
            [1..3, 5..13].into_iter().flat_map(|range| info.get(range)).flatten().copied().collect();
        if version != self.version {
            let is_empty = version.starts_with(&[0, 0]);
            let records = if is_empty { Vec::new() } else { read_records(send)? };
            *self = Self { version, records };
        }
        let mut sensors: Vec<SensorRecord> = self
            .records
            .iter()
            .flat_map(|record| SensorRecord::parse(record))
            .filter(super::sensor_interpretation::is_supported)
            .collect();
        let names: Vec<String> = sensors.iter().map(|sensor| sensor.name.clone()).collect();
        for (index, sensor) in sensors.iter_mut().enumerate() {
            sensor.has_name_of_earlier_sensor = names.iter().take(index).any(|name| *name == sensor.name);
            sensor.has_ambiguous_name = sensor.has_name_of_earlier_sensor
                || names.iter().skip(index + 1).any(|name| *name == sensor.name);
        }
        Ok(sensors)
    }
}

/// Reads records in chunks, which requires a reservation (33.11, 33.12).
struct RecordReader<'a> {
    send: IpmiTransport<'a>,
    reservation: [u8; 2],
    reservation_count: usize,
}

impl RecordReader<'_> {
    fn reserve(&mut self) -> Result<(), HostCheckError> {
        self.reservation_count += 1;
        let reservation =
            request_data(self.send, &Message::new_request(NetFn::Storage, RESERVE_SDR, Vec::new()))?;
        self.reservation = *reservation.first_chunk().ok_or_else(invalid_response)?;
        Ok(())
    }

    /// Returns the ID of the next record and the requested bytes, or `None` if the BMC refuses or sends a
    /// different length.
    fn read_chunk(
        &mut self,
        record: u16,
        offset: u8,
        length: u8,
    ) -> Result<Option<(u16, Vec<u8>)>, HostCheckError> {
        loop {
            let request = [self.reservation, record.to_le_bytes(), [offset, length]].concat();
            match (self.send)(&Message::new_request(NetFn::Storage, GET_SDR, request), 0)? {
                IpmiResponse::Refused(RESERVATION_CANCELLED) if self.reservation_count < MAX_RESERVATIONS => {
                    self.reserve()?
                }
                IpmiResponse::Refused(_) => return Ok(None),
                IpmiResponse::Data(answer) => {
                    let whole = answer
                        .split_first_chunk::<2>()
                        .filter(|(_, bytes)| bytes.len() == usize::from(length));
                    return Ok(whole.map(|(next, bytes)| (u16::from_le_bytes(*next), bytes.to_vec())));
                }
            }
        }
    }
}

fn read_records(send: IpmiTransport<'_>) -> Result<Vec<Vec<u8>>, HostCheckError> {
    const LAST_RECORD_ID: u16 = 0xffff;
    let mut reader = RecordReader { send, reservation: [0; 2], reservation_count: 0 };
    reader.reserve()?;

    let mut records = Vec::new();
    let mut record = 0;
    let mut chunk_bytes = u8::MAX;
    for _ in 0..MAX_RECORDS {
        let (next, mut bytes) = reader.read_chunk(record, 0, HEADER_BYTES)?.ok_or_else(invalid_response)?;
        if let [.., FULL | COMPACT, length] = *bytes {
            let mut offset = HEADER_BYTES;
            let end = HEADER_BYTES.saturating_add(length);
            while offset < end {
                let length = chunk_bytes.min(end - offset);
                match reader.read_chunk(record, offset, length)? {
                    Some((_, more)) => {
                        bytes.extend(more);
                        offset += length;
                    }
                    None if chunk_bytes != SMALL_CHUNK_BYTES => chunk_bytes = SMALL_CHUNK_BYTES,
                    None => return Err(invalid_response()),
                }
            }
            records.push(bytes);
        }
        if next == LAST_RECORD_ID {
            break;
        }
        record = next;
    }
    Ok(records)
}

impl SensorRecord {
    /// Parses a record into its sensors. A compact record may describe several. The result is empty if the
    /// sensors are not the BMC's own, or the record is too short.
    pub(super) fn parse(record: &[u8]) -> Vec<Self> {
        let Some(first) = Self::parse_first(record) else { return Vec::new() };
        let (Some(&COMPACT), Some(&[sharing, numbering])) = (record.get(3), record.get(23..25)) else {
            return vec![first];
        };
        let sensor_count = sharing & 0x0f;
        if sensor_count < 2 {
            return vec![first];
        }
        // If the name ends in a number, as `Drive 15` does, that is the number of the first sensor.
        let stem = first.name.trim_end_matches(|c: char| c.is_ascii_digit());
        let first_suffix = first
            .name
            .get(stem.len()..)
            .and_then(|digits| digits.parse().ok())
            .unwrap_or(u32::from(numbering & 0x7f));
        let nth_sensor = |step: u8| Self {
            name: format!("{stem}{}", first_suffix.saturating_add(step.into())),
            number: first.number.wrapping_add(step),
            entity_instance: first.entity_instance.wrapping_add(step * (numbering >> 7)),
            ..first.clone()
        };
        (0..sensor_count).map(nth_sensor).collect()
    }

    /// Parses the first sensor of a record. The indexes are the byte numbers of tables 43-1 and 43-2, minus
    /// one.
    fn parse_first(record: &[u8]) -> Option<Self> {
        let byte = |index: usize| record.get(index).copied();
        let is_full = byte(3)? == FULL;
        let lun = byte(6)? & 0x03;
        let number = byte(7)?;
        // Logical unit 2 is the queue of messages for the host.
        if byte(5)? != BMC_ADDRESS || lun == 2 || !(is_full || byte(3)? == COMPACT) {
            return None;
        }

        let name = parse_name(record.get(if is_full { 47 } else { 31 }..)?, number)?;
        let has_upper_critical = is_full && byte(18)? & UPPER_CRITICAL != 0;
        Some(Self {
            name,
            has_name_of_earlier_sensor: false,
            has_ambiguous_name: false,
            lun,
            number,
            entity_instance: byte(9)? & 0x7f,
            sensor_type: byte(12)?,
            reading_type: byte(13)?,
            state_mask: u16::from_le_bytes([byte(18)?, byte(19)?]),
            base_unit: byte(21)?,
            is_percentage: byte(20)? & 1 == 1,
            upper_critical: if has_upper_critical { byte(37) } else { None },
            conversion: if is_full { LinearConversion::parse(record) } else { None },
        })
    }

    /// Converts a raw reading to the sensor's unit.
    pub(super) fn convert_raw(&self, raw: u8) -> Option<f64> {
        let conversion = self.conversion?;
        let x = match conversion.format {
            RawFormat::Unsigned => i16::from(raw),
            RawFormat::TwosComplement => i16::from(raw.cast_signed()),
            RawFormat::OnesComplement if raw & 0x80 != 0 => -i16::from(!raw),
            RawFormat::OnesComplement => i16::from(raw),
        };
        let b = f64::from(conversion.b) * 10f64.powi(conversion.b_exponent.into());
        Some((f64::from(conversion.m) * f64::from(x) + b) * 10f64.powi(conversion.exponent.into()))
    }

    /// The symbol of the sensor's unit, which is empty for rare units (43.17).
    pub(super) fn unit(&self) -> &'static str {
        match self.base_unit {
            _ if self.is_percentage => "%",
            1 => "°C",
            4 => "V",
            5 => "A",
            6 => "W",
            18 => "rpm",
            _ => "",
        }
    }

    /// The upper critical threshold, in the sensor's unit.
    pub(super) fn upper_critical(&self) -> Option<f64> {
        self.upper_critical.and_then(|raw| self.convert_raw(raw))
    }
}

impl LinearConversion {
    /// Parses the conversion in a full record. Returns `None` if the readings are not numeric, or not linear.
    fn parse(record: &[u8]) -> Option<Self> {
        let byte = |index: usize| record.get(index).copied();
        let format = match byte(20)? >> 6 {
            0 => RawFormat::Unsigned,
            1 => RawFormat::OnesComplement,
            2 => RawFormat::TwosComplement,
            _ => return None,
        };
        let is_linear = byte(23)? & 0x7f == 0;
        if !is_linear {
            return None;
        }
        let exponents = byte(29)?;
        Some(Self {
            format,
            m: signed_ten_bits(byte(24)?, byte(25)?),
            b: signed_ten_bits(byte(26)?, byte(27)?),
            b_exponent: signed_nibble(exponents),
            exponent: signed_nibble(exponents >> 4),
        })
    }
}

/// Parses a sensor's name, which starts with a byte for its encoding and length (43.15). Only 8-bit ASCII and
/// Latin 1 is decoded. Other encodings are rare, and such a sensor is named by its number.
fn parse_name(field: &[u8], number: u8) -> Option<String> {
    let (type_and_length, text) = field.split_first()?;
    let is_latin_1 = type_and_length >> 6 == 3;
    let length = usize::from(type_and_length & 0x1f).min(MAX_NAME_BYTES);
    let bytes = text.iter().take(length).take_while(|byte| **byte != 0);
    let name: String = bytes.map(|byte| char::from(*byte)).filter(|c| !c.is_control()).collect();
    Some(if is_latin_1 && !name.trim().is_empty() {
        name.trim().to_owned()
    } else {
        format!("sensor {number}")
    })
}

/// Sign-extends a 10-bit number, whose upper two bits are the top bits of `high`.
fn signed_ten_bits(low: u8, high: u8) -> i16 {
    let unsigned = i16::from(high & 0xc0) << 2 | i16::from(low);
    unsigned << 6 >> 6
}

fn signed_nibble(nibble: u8) -> i8 {
    (nibble << 4).cast_signed() >> 4
}

#[cfg(test)]
pub(super) mod tests {
    use proptest::prelude::*;

    use super::*;

    /// The record of a processor temperature sensor. A raw reading `x` means `x / 2 - 10` °C, and 95 °C is
    /// critical.
    pub(in super::super) const RECORD: [u8; 56] = [
        1, 0, 0x51, 1, 51, 0x20, 0, 7, 3, 1, 0x7f, 0x68, 1, 1, 0, 0, 0, 0, 0x3f, 0x3f, 0, 1, 0, 0, 5, 0,
        0x9c, 0xc0, 0, 0xf0, 0, 0, 0, 0, 255, 0, 230, 210, 190, 0, 0, 0, 2, 2, 0, 0, 0, 0xc8, b'C', b'P',
        b'U', b' ', b'T', b'e', b'm', b'p',
    ];

    #[test]
    fn a_record_gives_the_name_unit_and_conversion() {
        let parse_modified = |changes: &[(usize, u8)]| {
            let mut record = RECORD;
            for (index, byte) in changes {
                record[*index] = *byte;
            }
            SensorRecord::parse(&record).pop()
        };
        let sensor = parse_modified(&[]).unwrap();
        assert_eq!((sensor.name.as_str(), sensor.number, sensor.unit()), ("CPU Temp", 7, "°C"));
        assert_eq!((sensor.convert_raw(0), sensor.convert_raw(100)), (Some(-10.0), Some(40.0)));
        assert_eq!(sensor.upper_critical(), Some(95.0));
        // The cases are two's complement, ones' complement, a non-linear sensor, a percentage, and no
        // readable threshold.
        assert_eq!(parse_modified(&[(20, 0x80)]).unwrap().convert_raw(0xfe), Some(-11.0));
        assert_eq!(parse_modified(&[(20, 0x40)]).unwrap().convert_raw(0xfe), Some(-10.5));
        assert_eq!(parse_modified(&[(23, 1)]).unwrap().convert_raw(9), None);
        assert_eq!(parse_modified(&[(20, 0x01)]).unwrap().unit(), "%");
        assert_eq!(parse_modified(&[(18, 0)]).unwrap().upper_critical(), None);
        // The tenth bit of M is a sign.
        assert_eq!(parse_modified(&[(24, 0xff), (25, 0xc0)]).unwrap().convert_raw(100), Some(-20.0));
        // A sensor of another controller, a sensor of the BIOS, and another type of record.
        for other in [(5, 0x2c), (5, 0xb1), (3, 3)] {
            assert_eq!(parse_modified(&[other]), None, "{other:?}");
        }
        assert_eq!(parse_modified(&[(47, 0x08)]).unwrap().name, "sensor 7", "packed in another way");
    }

    proptest! {
        #[test]
        fn arbitrary_records_are_parsed_without_panicking(mut record in proptest::collection::vec(any::<u8>(), 0..80), kind in FULL..=COMPACT, reading: [u8; 4]) {
            for (index, byte) in [(3, kind), (5, BMC_ADDRESS)] {
                if let Some(place) = record.get_mut(index) {
                    *place = byte;
                }
            }
            for sensor in SensorRecord::parse(&record) {
                assert!(!sensor.name.is_empty() && sensor.convert_raw(reading[0]).is_none_or(f64::is_finite));
                drop(super::super::sensor_interpretation::interpret_reading(&sensor, &reading));
            }
        }
    }
}
