//! The descriptions of a BMC's sensors: IPMI 2.0, 33 "SDR Repository", 43.1 and 43.2 "Full" and "Compact Sensor Record", and 36.3 "Sensor
//! Reading Conversion Formula". They are parsed here, because ipmi-rs reads past the end of a short one.

use ipmi_rs_core::connection::{Message, NetFn};
use serde::{Deserialize, Serialize};

use super::HostCheckError;
use super::ipmi::{IpmiResponse, IpmiTransport, invalid_response, request_data};

/// The bytes before what a record's length counts.
const HEADER: u8 = 5;
/// The types of records.
const FULL: u8 = 0x01;
const COMPACT: u8 = 0x02;
/// The address of the BMC. The sensors of the BIOS reuse its numbers, and cannot be read.
const BMC: u8 = 0x20;
/// Its readable thresholds: the upper critical one.
const UPPER_CRITICAL: u8 = 1 << 4;
/// The longest name.
const NAME_MAX: usize = 16;
/// The most records that are looked through (SAFE-12).
const RECORDS_MAX: usize = 1024;
/// So much of a record is asked for at once: all of it; and of a BMC that refuses that.
const PARTS: [u8; 2] = [u8::MAX, 16];
/// Table G-1.
const GET_SDR_INFO: u8 = 0x20;
const RESERVE_SDR: u8 = 0x22;
const GET_SDR: u8 = 0x23;
/// Another reader, such as ipmitool, has made a reservation of its own.
const RESERVATION_CANCELLED: u8 = 0xc5;
const RESERVATIONS_MAX: usize = 8;

/// The records that were read, for as long as they do not change.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct SdrRepository {
    /// When it was last changed, by its own word, and how many records it has.
    version: Vec<u8>,
    records: Vec<Vec<u8>>,
}

/// A sensor of the BMC.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct SensorRecord {
    /// As its maker calls it.
    pub(super) name: String,
    /// Whether an earlier sensor has the same name, and whether any other has.
    pub(super) has_name_of_earlier_sensor: bool,
    pub(super) has_ambiguous_name: bool,
    pub(super) lun: u8,
    pub(super) number: u8,
    /// Which of the parts of its kind it belongs to.
    pub(super) entity_instance: u8,
    /// Table 42-3.
    pub(super) sensor_type: u8,
    /// Table 42-1.
    pub(super) reading_type: u8,
    /// The states that a discrete sensor can have. Some also set other bits.
    pub(super) state_mask: u16,
    base_unit: u8,
    percentage: bool,
    upper_critical: Option<u8>,
    /// `None`: its readings are on no straight line, or no numbers.
    line: Option<Line>,
}

/// y = (m x + b 10^b_exponent) 10^exponent.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Line {
    format: Format,
    m: i16,
    b: i16,
    b_exponent: i8,
    exponent: i8,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Format {
    Unsigned,
    OnesComplement,
    TwosComplement,
}

impl SdrRepository {
    /// The sensors whose meaning is known.
    pub(super) fn sensors(&mut self, ask: IpmiTransport<'_>) -> Result<Vec<SensorRecord>, HostCheckError> {
        let info = request_data(ask, &Message::new_request(NetFn::Storage, GET_SDR_INFO, Vec::new()))?;
        // Free room and operations change nothing that is read here (33.9).
        let version: Vec<u8> =
            [1..3, 5..13].into_iter().flat_map(|range| info.get(range)).flatten().copied().collect();
        if version != self.version {
            *self = Self {
                records: if version.starts_with(&[0, 0]) { Vec::new() } else { records(ask)? },
                version,
            };
        }
        let mut all: Vec<SensorRecord> = self
            .records
            .iter()
            .flat_map(|record| SensorRecord::parse(record))
            .filter(super::sensor_interpretation::is_supported)
            .collect();
        let names: Vec<String> = all.iter().map(|sensor| sensor.name.clone()).collect();
        for (at, sensor) in all.iter_mut().enumerate() {
            sensor.has_name_of_earlier_sensor = names.iter().take(at).any(|name| *name == sensor.name);
            sensor.has_ambiguous_name = sensor.has_name_of_earlier_sensor
                || names.iter().skip(at + 1).any(|name| *name == sensor.name);
        }
        Ok(all)
    }
}

/// Parts of a record are read under a reservation (33.11, 33.12).
struct Reader<'a> {
    ask: IpmiTransport<'a>,
    reservation: [u8; 2],
    reservations: usize,
}

impl Reader<'_> {
    fn reserve(&mut self) -> Result<(), HostCheckError> {
        self.reservations += 1;
        let reservation =
            request_data(self.ask, &Message::new_request(NetFn::Storage, RESERVE_SDR, Vec::new()))?;
        self.reservation = *reservation.first_chunk().ok_or_else(invalid_response)?;
        Ok(())
    }

    /// The id of the next record, and the bytes. `None`: the BMC refuses.
    fn part(
        &mut self,
        record: u16,
        offset: u8,
        length: u8,
    ) -> Result<Option<(u16, Vec<u8>)>, HostCheckError> {
        loop {
            let question = [self.reservation, record.to_le_bytes(), [offset, length]].concat();
            match (self.ask)(&Message::new_request(NetFn::Storage, GET_SDR, question), 0)? {
                IpmiResponse::Refused(RESERVATION_CANCELLED) if self.reservations < RESERVATIONS_MAX => {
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

fn records(ask: IpmiTransport<'_>) -> Result<Vec<Vec<u8>>, HostCheckError> {
    const LAST: u16 = 0xffff;
    let mut reader = Reader { ask, reservation: [0; 2], reservations: 0 };
    reader.reserve()?;
    let (mut records, mut record) = (Vec::new(), 0);
    let [mut most, little] = PARTS;
    for _ in 0..RECORDS_MAX {
        let (next, mut bytes) = reader.part(record, 0, HEADER)?.ok_or_else(invalid_response)?;
        if let [.., FULL | COMPACT, length] = *bytes {
            let (mut offset, end) = (HEADER, HEADER.saturating_add(length));
            while offset < end {
                let length = most.min(end - offset);
                match reader.part(record, offset, length)? {
                    Some((_, more)) => {
                        bytes.extend(more);
                        offset += length;
                    }
                    None if most != little => most = little,
                    None => return Err(invalid_response()),
                }
            }
            records.push(bytes);
        }
        if next == LAST {
            break;
        }
        record = next;
    }
    Ok(records)
}

impl SensorRecord {
    /// The sensors of a record. A compact one may stand for several. None: they are not the BMC's own, or the record is too short.
    pub(super) fn parse(record: &[u8]) -> Vec<Self> {
        let Some(first) = Self::first(record) else { return Vec::new() };
        let (Some(&COMPACT), Some(&[sharing, numbering])) = (record.get(3), record.get(23..25)) else {
            return vec![first];
        };
        if sharing & 0x0f < 2 {
            return vec![first];
        }
        // A name such as `Drive 15` is that of the first one already.
        let stem = first.name.trim_end_matches(|letter: char| letter.is_ascii_digit());
        let from = first
            .name
            .get(stem.len()..)
            .and_then(|digits| digits.parse().ok())
            .unwrap_or(u32::from(numbering & 0x7f));
        let shared = |step: u8| Self {
            name: format!("{stem}{}", from.saturating_add(step.into())),
            number: first.number.wrapping_add(step),
            entity_instance: first.entity_instance.wrapping_add(step * (numbering >> 7)),
            ..first.clone()
        };
        (0..sharing & 0x0f).map(shared).collect()
    }

    fn first(record: &[u8]) -> Option<Self> {
        let byte = |at: usize| record.get(at).copied();
        let (is_full, lun, number) = (byte(3)? == FULL, byte(6)? & 0x03, byte(7)?);
        // Logical unit 2 is the queue of messages for the host.
        if byte(5)? != BMC || lun == 2 || !(is_full || byte(3)? == COMPACT) {
            return None;
        }
        let format = match byte(20)? >> 6 {
            0 => Some(Format::Unsigned),
            1 => Some(Format::OnesComplement),
            2 => Some(Format::TwosComplement),
            _ => None,
        };
        let (linear, m, m_high, b, b_high, exponents) =
            (byte(23)? & 0x7f == 0, byte(24)?, byte(25)?, byte(26)?, byte(27)?, byte(29)?);
        let line = format.filter(|_| linear && is_full).map(|format| Line {
            format,
            m: ten_bits(m, m_high),
            b: ten_bits(b, b_high),
            b_exponent: four_bits(exponents),
            exponent: four_bits(exponents >> 4),
        });
        let name_at = if is_full { 47 } else { 31 };
        let packing = byte(name_at)?;
        let text = record
            .get(name_at + 1..)?
            .iter()
            .take(usize::from(packing & 0x1f).min(NAME_MAX))
            .take_while(|byte| **byte != 0);
        let name: String = text.map(|byte| char::from(*byte)).filter(|char| !char.is_control()).collect();
        // 8-bit ASCII and Latin 1 (43.15); other packings are rare, and named by their number.
        let name = if packing >> 6 == 3 && !name.trim().is_empty() {
            name.trim().to_owned()
        } else {
            format!("sensor {number}")
        };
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
            percentage: byte(20)? & 1 == 1,
            upper_critical: byte(37)
                .filter(|_| is_full && byte(18).is_some_and(|readable| readable & UPPER_CRITICAL != 0)),
            line,
        })
    }

    /// A raw reading in the sensor's unit.
    pub(super) fn convert_raw(&self, raw: u8) -> Option<f64> {
        let line = self.line?;
        let x = match line.format {
            Format::Unsigned => i16::from(raw),
            Format::TwosComplement => i16::from(raw.cast_signed()),
            Format::OnesComplement if raw & 0x80 != 0 => -i16::from(!raw),
            Format::OnesComplement => i16::from(raw),
        };
        let b = f64::from(line.b) * 10f64.powi(line.b_exponent.into());
        Some((f64::from(line.m) * f64::from(x) + b) * 10f64.powi(line.exponent.into()))
    }

    /// In which it is told; empty for the rare ones (43.17).
    pub(super) fn unit(&self) -> &'static str {
        match self.base_unit {
            _ if self.percentage => "%",
            1 => "°C",
            4 => "V",
            5 => "A",
            6 => "W",
            18 => "rpm",
            _ => "",
        }
    }

    /// From where on its maker calls it critical.
    pub(super) fn upper_critical(&self) -> Option<f64> {
        self.upper_critical.and_then(|raw| self.convert_raw(raw))
    }
}

/// Signed; the upper two bits are those of the second byte.
fn ten_bits(low: u8, high: u8) -> i16 {
    let all = i16::from(high & 0xc0) << 2 | i16::from(low);
    all << 6 >> 6
}

fn four_bits(nibble: u8) -> i8 {
    (nibble << 4).cast_signed() >> 4
}

#[cfg(test)]
pub(super) mod tests {
    use proptest::prelude::*;

    use super::*;

    /// A temperature of a processor: y = x / 2 - 10, critical from 95 °C on.
    pub(in super::super) const RECORD: [u8; 56] = [
        1, 0, 0x51, 1, 51, 0x20, 0, 7, 3, 1, 0x7f, 0x68, 1, 1, 0, 0, 0, 0, 0x3f, 0x3f, 0, 1, 0, 0, 5, 0,
        0x9c, 0xc0, 0, 0xf0, 0, 0, 0, 0, 255, 0, 230, 210, 190, 0, 0, 0, 2, 2, 0, 0, 0, 0xc8, b'C', b'P',
        b'U', b' ', b'T', b'e', b'm', b'p',
    ];

    #[test]
    fn a_description_says_what_a_reading_is() {
        let with = |changes: &[(usize, u8)]| {
            let mut record = RECORD;
            changes.iter().for_each(|(at, byte)| record[*at] = *byte);
            SensorRecord::parse(&record).pop()
        };
        let sensor = with(&[]).unwrap();
        assert_eq!((sensor.name.as_str(), sensor.number, sensor.unit()), ("CPU Temp", 7, "°C"));
        assert_eq!((sensor.convert_raw(0), sensor.convert_raw(100)), (Some(-10.0), Some(40.0)));
        assert_eq!(sensor.upper_critical(), Some(95.0));
        // Two's and ones' complement; a curve; a percentage; no readable threshold.
        assert_eq!(with(&[(20, 0x80)]).unwrap().convert_raw(0xfe), Some(-11.0));
        assert_eq!(with(&[(20, 0x40)]).unwrap().convert_raw(0xfe), Some(-10.5));
        assert_eq!(with(&[(23, 1)]).unwrap().convert_raw(9), None);
        assert_eq!(with(&[(20, 0x01)]).unwrap().unit(), "%");
        assert_eq!(with(&[(18, 0)]).unwrap().upper_critical(), None);
        // The tenth bit of M is a sign.
        assert_eq!(with(&[(24, 0xff), (25, 0xc0)]).unwrap().convert_raw(100), Some(-20.0));
        // Another controller's, that of the BIOS, another kind of record.
        for other in [(5, 0x2c), (5, 0xb1), (3, 3)] {
            assert_eq!(with(&[other]), None, "{other:?}");
        }
        assert_eq!(with(&[(47, 0x08)]).unwrap().name, "sensor 7", "packed in another way");
    }

    proptest! {
        #[test]
        fn any_bytes_are_descriptions_or_none(mut record in proptest::collection::vec(any::<u8>(), 0..80), kind in FULL..=COMPACT, reading: [u8; 4]) {
            for (at, byte) in [(3, kind), (5, BMC)] {
                if let Some(place) = record.get_mut(at) {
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
