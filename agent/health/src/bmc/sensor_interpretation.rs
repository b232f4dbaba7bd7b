//! What the reading of a sensor means (IPMI 2.0, 35.14 and tables 42-2 and 42-3).
//!
//! Only states that are a fault on every make count. Sound servers report absent parts, an open case and unplugged ports, and their makers
//! use "asserted" for good and for bad.

use palisade_client::health::PartHealth::{Fault, HostFailing, Warning};
use palisade_config::sample::is_plausible_temperature;

use super::sdr::SensorRecord;
use super::{BmcPart, PartGroup, PartHealth, PartReading, SensorRole};
use crate::MeasureKind;

/// The types of readings.
const THRESHOLDS: u8 = 0x01;
const PREDICTIVE: u8 = 0x04;
const SEVERITY: u8 = 0x07;
const AVAILABILITY: u8 = 0x0a;
const REDUNDANCY: u8 = 0x0b;
pub(super) const READING_TYPE_SENSOR_SPECIFIC: u8 = 0x6f;

/// The types of sensors.
const TEMPERATURE: u8 = 0x01;
const VOLTAGE: u8 = 0x02;
const CURRENT: u8 = 0x03;
const FAN: u8 = 0x04;
const PROCESSOR: u8 = 0x07;
const SUPPLY: u8 = 0x08;
const POWER_UNIT: u8 = 0x09;
const COOLING: u8 = 0x0a;
const MEMORY: u8 = 0x0c;
const DRIVE: u8 = 0x0d;
const BATTERY: u8 = 0x29;

/// The offsets of a drive.
const IN_CRITICAL_ARRAY: u8 = 5;
const IN_FAILED_ARRAY: u8 = 6;
const REBUILDING: u8 = 7;
/// The offset of a redundancy that has too few working parts to do its job.
const TOO_FEW_PARTS: u8 = 5;

pub(super) const MAY_CRASH_WARNING: &str = "The host may crash at any moment";
pub(super) const TOO_HOT: &str = "The host may switch itself off";

/// The offset of a state, its meaning, and its words.
type Meanings = &'static [(u8, PartHealth, &'static str)];

fn meanings(kind: u8, reading_type: u8) -> Meanings {
    match (reading_type, kind) {
        (READING_TYPE_SENSOR_SPECIFIC, PROCESSOR) => &[
            (0, HostFailing, "has had an internal error"),
            (1, HostFailing, "has overheated"),
            (2, Fault, "has failed its self-test"),
            (3, Fault, "hung during the boot"),
            (4, Fault, "has not started"),
            (5, Fault, "is configured wrongly"),
            (6, HostFailing, "has had an uncorrectable error"),
            (11, HostFailing, "has had an uncorrectable machine check"),
        ],
        (READING_TYPE_SENSOR_SPECIFIC, SUPPLY) => &[
            (1, Fault, "has failed"),
            (2, Warning, "expects to fail"),
            (3, Fault, "has no input power"),
            (4, Fault, "has no usable input power"),
            (5, Warning, "has an input voltage out of range"),
            (6, Fault, "does not match the other supplies"),
        ],
        (READING_TYPE_SENSOR_SPECIFIC, POWER_UNIT) => {
            &[(6, Fault, "has failed"), (7, Warning, "expects to fail")]
        }
        (READING_TYPE_SENSOR_SPECIFIC, MEMORY) => &[
            (1, HostFailing, "has had an uncorrectable error"),
            (2, HostFailing, "has had a parity error"),
            (3, HostFailing, "has a stuck bit"),
            (4, Warning, "is disabled"),
            (5, Warning, "has had too many corrected errors"),
            (7, Fault, "is configured wrongly"),
            (10, HostFailing, "has overheated"),
        ],
        (READING_TYPE_SENSOR_SPECIFIC, DRIVE) => &[
            (1, Fault, "has failed"),
            (2, Warning, "expects to fail"),
            (IN_CRITICAL_ARRAY, Fault, "is in a degraded array"),
            (IN_FAILED_ARRAY, Fault, "is in a failed array"),
            (8, Fault, "could not be rebuilt"),
        ],
        (READING_TYPE_SENSOR_SPECIFIC, BATTERY) => &[(0, Warning, "is low"), (1, Fault, "has failed")],
        _ if group(kind).is_none() => &[],
        (PREDICTIVE, _) => &[(1, Warning, "expects to fail")],
        (SEVERITY, _) => &[
            (1, Warning, "reports a warning"),
            (2, Fault, "is critical"),
            (3, Fault, "is beyond recovery"),
            (4, Warning, "reports a warning"),
            (5, Fault, "is critical"),
            (6, Fault, "is beyond recovery"),
        ],
        (AVAILABILITY, _) => &[(6, Warning, "is degraded"), (8, Fault, "is installed wrongly")],
        // A server that was built with one supply is "non-redundant with sufficient resources".
        (REDUNDANCY, _) => &[
            (1, Fault, "has lost its redundancy"),
            (2, Warning, "has less redundancy"),
            (TOO_FEW_PARTS, Fault, "has too few working parts"),
            (6, Warning, "has less redundancy"),
            (7, Warning, "has less redundancy"),
        ],
        _ => &[],
    }
}

fn group(kind: u8) -> Option<PartGroup> {
    match kind {
        TEMPERATURE | FAN | COOLING => Some(PartGroup::Cooling),
        VOLTAGE | CURRENT | SUPPLY | POWER_UNIT => Some(PartGroup::Power),
        MEMORY => Some(PartGroup::Memory),
        DRIVE => Some(PartGroup::Drives),
        PROCESSOR | BATTERY => Some(PartGroup::Board),
        _ => None,
    }
}

/// Whether a reading of it can tell anything.
pub(super) fn is_supported(sensor: &SensorRecord) -> bool {
    sensor.reading_type == THRESHOLDS || !meanings(sensor.sensor_type, sensor.reading_type).is_empty()
}

/// `reading` is the answer to Get Sensor Reading. `None`: it is an empty bay for a drive.
pub(super) fn interpret_reading(sensor: &SensorRecord, reading: &[u8]) -> Option<BmcPart> {
    const SCANNING: u8 = 0x40;
    const UNAVAILABLE: u8 = 0x20;
    let is_supply = (sensor.sensor_type, sensor.reading_type) == (SUPPLY, READING_TYPE_SENSOR_SPECIFIC);
    match *reading {
        [raw, flags, ref states @ ..]
            if flags & (SCANNING | UNAVAILABLE) == SCANNING && !states.is_empty() =>
        {
            let states = states.iter().take(2).rev().fold(0, |all, byte| all << 8 | u16::from(*byte));
            if sensor.reading_type == THRESHOLDS {
                Some(of_thresholds(sensor, raw, states))
            } else {
                of_states(sensor, states)
            }
        }
        _ if is_supply => of_states(sensor, 0),
        _ => Some(part_without_reading(sensor)),
    }
}

pub(super) fn part_without_reading(sensor: &SensorRecord) -> BmcPart {
    BmcPart { reading: item(sensor, &label(sensor), ""), role: SensorRole::NoReading }
}

fn item(sensor: &SensorRecord, name: &str, value: &str) -> PartReading {
    let group = group(sensor.sensor_type).unwrap_or(if sensor.unit() == "W" {
        PartGroup::Power
    } else {
        PartGroup::Board
    });
    let id = if sensor.has_ambiguous_name {
        format!("{} {}.{}", sensor.name, sensor.lun, sensor.number)
    } else {
        sensor.name.clone()
    };
    PartReading::ok(group, name, value).with_id(&id)
}

fn of_thresholds(sensor: &SensorRecord, raw: u8, crossed: u16) -> BmcPart {
    let (value, unit) = (sensor.convert_raw(raw), sensor.unit());
    let name = if sensor.has_name_of_earlier_sensor {
        format!("{} ({})", sensor.name, sensor.number)
    } else {
        sensor.name.clone()
    };
    // From the lowest bit on: non-critical, critical and non-recoverable below, and the same above.
    let (below, above) = (crossed & 0b111, crossed >> 3 & 0b111);
    if is_threshold_sensor_broken(sensor, raw, below > 0, above > 0) {
        return BmcPart {
            reading: with_broken_sensor(item(sensor, &name, ""), value, unit),
            role: SensorRole::Plain,
        };
    }
    let item = with_value(item(sensor, &name, ""), value, unit, sensor.upper_critical());
    let item = PartReading { fails_bmc_probe: (below | above) > 1, ..item };
    let item = match () {
        () if below > 0 => {
            with_crossed_limit(item, sensor.sensor_type == FAN, CrossedLimit::Lower, below > 1)
        }
        // A fan at full speed is doing its work.
        () if above > 0 && sensor.sensor_type != FAN => with_crossed_limit(
            item,
            false,
            if sensor.sensor_type == TEMPERATURE {
                CrossedLimit::UpperTemperature
            } else {
                CrossedLimit::Upper
            },
            above > 1,
        ),
        () => item,
    };
    BmcPart { reading: item, role: SensorRole::Plain }
}

/// Whether a limit is crossed by a reading that a working sensor cannot have.
fn is_threshold_sensor_broken(sensor: &SensorRecord, raw: u8, is_below: bool, is_above: bool) -> bool {
    if is_below && is_above {
        return true;
    }
    let value = sensor.convert_raw(raw);
    // A chip that does not answer reads as all ones. As a signed number, that is a valid margin just below a limit.
    let is_full_scale = raw == u8::MAX && value.is_none_or(|value| value > 0.0);
    if is_above && is_full_scale && sensor.sensor_type != FAN {
        return true;
    }
    match value {
        Some(degrees) if sensor.unit() == "°C" && (is_below || is_above) => {
            !is_plausible_temperature(degrees) || (is_below && degrees == 0.0)
        }
        Some(_) | None => false,
    }
}

/// Reports a sensor whose alarm cannot be true. Nothing is known about the part behind it, so no workload moves for it.
pub(super) fn with_broken_sensor(item: PartReading, value: Option<f64>, unit: &str) -> PartReading {
    let (value, symptom) = match value {
        Some(value) => {
            let value = format!("{value:.0} {unit}").trim_end().to_owned();
            (value.clone(), format!("is in alarm at an implausible {value}"))
        }
        None => ("no reading".to_owned(), "has no valid reading".to_owned()),
    };
    let what = format!("the sensor {} {symptom}. The sensor is probably broken", item.name);
    PartReading { value, is_ignored_by_placement: true, ..item }.with_finding(Warning, "broken sensor", &what)
}

/// Adds a number, under its name in the metrics.
pub(super) fn with_value(
    item: PartReading,
    value: Option<f64>,
    unit: &str,
    critical: Option<f64>,
) -> PartReading {
    let Some(value) = value else { return PartReading { value: "within its limits".to_owned(), ..item } };
    let (metric, kind) = match unit {
        "°C" => (
            format!("temperature {}", item.name),
            critical
                .filter(|limit| *limit > 0.0)
                .map_or(MeasureKind::Plain, MeasureKind::CriticalTemperature),
        ),
        unit => (format!("bmc {} {unit}", item.name), MeasureKind::Plain),
    };
    let shown = format!("{} {unit}", (value * 100.0).round() / 100.0).trim_end().to_owned();
    PartReading { value: shown, ..item }.with_measurement(&metric, value, kind)
}

/// The limit that a value has crossed.
#[derive(Clone, Copy)]
pub(super) enum CrossedLimit {
    Lower,
    Upper,
    UpperTemperature,
    /// The BMC does not say which.
    Unspecified,
}

pub(super) fn with_crossed_limit(
    item: PartReading,
    is_fan: bool,
    beyond: CrossedLimit,
    is_critical: bool,
) -> PartReading {
    let state = if is_critical { Fault } else { Warning };
    let (state, words, consequence) = match beyond {
        CrossedLimit::UpperTemperature if is_critical => (HostFailing, "is critically hot", TOO_HOT),
        CrossedLimit::UpperTemperature => (state, "is too warm", "Check the cooling"),
        _ if is_fan => (state, "is too slow, or has failed", "The host has less cooling"),
        CrossedLimit::Lower => (state, "is too low", "The part may be failing"),
        CrossedLimit::Upper => (state, "is too high", "The part may be failing"),
        CrossedLimit::Unspecified => (state, "is outside its limits", "The part may be failing"),
    };
    let value = if item.measurements.is_empty() { String::new() } else { format!(" ({})", item.value) };
    let what = format!("{}{} {words}{value}. {consequence}", if is_fan { "the fan " } else { "" }, item.name);
    item.with_finding(state, words, &what)
}

fn of_states(sensor: &SensorRecord, states: u16) -> Option<BmcPart> {
    // No part is in its first eight states at once. A chip that does not answer reads as all ones.
    if states & 0xff == 0xff {
        let reading = with_broken_sensor(item(sensor, &label(sensor), ""), None, "");
        let is_supply = (sensor.sensor_type, sensor.reading_type) == (SUPPLY, READING_TYPE_SENSOR_SPECIFIC);
        return Some(BmcPart {
            reading,
            role: if is_supply { SensorRole::PowerSupply } else { SensorRole::Plain },
        });
    }
    let states = states & 0x7fff & if sensor.state_mask == 0 { u16::MAX } else { sensor.state_mask };
    let is = |offset: u8| states >> offset & 1 == 1;
    let asserted: Vec<_> =
        meanings(sensor.sensor_type, sensor.reading_type).iter().filter(|(offset, ..)| is(*offset)).collect();
    let (role, value) = match (sensor.reading_type, sensor.sensor_type) {
        (READING_TYPE_SENSOR_SPECIFIC, SUPPLY) if states & 0x7f == 0 => {
            (SensorRole::EmptySupplyBay, "absent")
        }
        (READING_TYPE_SENSOR_SPECIFIC, SUPPLY) => (SensorRole::PowerSupply, "present"),
        // An empty bay.
        (READING_TYPE_SENSOR_SPECIFIC, DRIVE) if states == 0 => return None,
        (READING_TYPE_SENSOR_SPECIFIC, DRIVE) if is(REBUILDING) => {
            (SensorRole::RebuildingDrive, "being rebuilt")
        }
        (READING_TYPE_SENSOR_SPECIFIC, DRIVE) if matches!(asserted[..], [(IN_CRITICAL_ARRAY, ..)]) => {
            (SensorRole::Summary, "present")
        }
        (REDUNDANCY, _) => (SensorRole::Summary, if is(0) { "redundant" } else { "not redundant" }),
        (SEVERITY, SUPPLY | POWER_UNIT) => (SensorRole::Summary, "no fault"),
        _ => (SensorRole::Plain, "no fault"),
    };
    let mut item = item(sensor, &label(sensor), value);
    let asserted: Vec<_> = asserted
        .into_iter()
        .filter(|(offset, ..)| role != SensorRole::RebuildingDrive || *offset != IN_CRITICAL_ARRAY)
        .collect();
    if let Some((_, state, _)) = asserted.iter().max_by_key(|(_, state, _)| state.severity()) {
        let state = if (sensor.reading_type, *state) == (SEVERITY, Fault)
            && [MEMORY, TEMPERATURE].contains(&sensor.sensor_type)
        {
            HostFailing
        } else {
            *state
        };
        let words = asserted.iter().map(|(.., words)| *words).collect::<Vec<_>>().join(" and ");
        let consequence = match (state, sensor.sensor_type) {
            (HostFailing, TEMPERATURE) => format!(". {TOO_HOT}"),
            (HostFailing, _) => format!(". {MAY_CRASH_WARNING}"),
            (Fault, DRIVE) => ". Its array has lost redundancy, or data".to_owned(),
            (Fault, FAN | COOLING) => ". The host has less cooling".to_owned(),
            (Fault, SUPPLY | POWER_UNIT) if sensor.reading_type == REDUNDANCY => {
                ". The host has no spare supply".to_owned()
            }
            _ => String::new(),
        };
        let what = format!("{} {words}{consequence}", item.name);
        item.has_lost_redundancy = match (sensor.reading_type, sensor.sensor_type) {
            (REDUNDANCY, _) => !is(TOO_FEW_PARTS),
            (READING_TYPE_SENSOR_SPECIFIC, DRIVE) => {
                is(IN_CRITICAL_ARRAY) && state == Fault && !is(IN_FAILED_ARRAY)
            }
            _ => false,
        };
        item = item.with_finding(state, &words, &what);
    }
    Some(BmcPart { reading: item, role })
}

/// Such as "power supply 2 (PS2 Status)". Some makers call each sensor "Status".
fn label(sensor: &SensorRecord) -> String {
    let name = &sensor.name;
    let digits = name.split(|letter: char| !letter.is_ascii_digit()).find(|digits| !digits.is_empty());
    let number = digits.map_or_else(|| sensor.entity_instance.to_string(), str::to_owned);
    let lower = name.to_lowercase();
    match (sensor.reading_type, sensor.sensor_type) {
        (READING_TYPE_SENSOR_SPECIFIC, SUPPLY) if !lower.contains("supply") => {
            format!("power supply {number} ({name})")
        }
        (READING_TYPE_SENSOR_SPECIFIC, PROCESSOR) if !lower.contains("cpu") => {
            format!("processor {number} ({name})")
        }
        (READING_TYPE_SENSOR_SPECIFIC, MEMORY) if !lower.contains("mem") => format!("memory {name}"),
        _ => name.clone(),
    }
}
