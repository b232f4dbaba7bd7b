//! Turns the reading of an IPMI sensor into the state of a part (IPMI 2.0, 35.14 and tables 42-2 and 42-3).
//!
//! Only states that are a fault on every vendor's servers count. Healthy servers report absent parts, an open
//! case and unplugged ports, and vendors use "asserted" for both good and bad states.

use palisade_client::health::PartHealth::{Fault, HostFailing, Warning};
use palisade_config::sample::is_plausible_temperature;

use super::sdr::SensorRecord;
use super::{BmcPart, PartGroup, PartHealth, PartReading, SensorRole};
use crate::MeasureKind;

// Reading types.
const THRESHOLDS: u8 = 0x01;
const PREDICTIVE: u8 = 0x04;
const SEVERITY: u8 = 0x07;
const AVAILABILITY: u8 = 0x0a;
const REDUNDANCY: u8 = 0x0b;
pub(super) const READING_TYPE_SENSOR_SPECIFIC: u8 = 0x6f;

// Sensor types.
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

// State offsets of a drive sensor.
const IN_CRITICAL_ARRAY: u8 = 5;
const IN_FAILED_ARRAY: u8 = 6;
const REBUILDING: u8 = 7;
/// The state offset by which a redundancy sensor reports that too few parts are working.
const TOO_FEW_PARTS: u8 = 5;

pub(super) const MAY_CRASH_WARNING: &str = "The host may crash at any moment";
pub(super) const TOO_HOT: &str = "The host may switch itself off";

/// For each sensor state that indicates a problem: its offset, its severity and its description.
type Meanings = &'static [(u8, PartHealth, &'static str)];

fn meanings(sensor_type: u8, reading_type: u8) -> Meanings {
    match (reading_type, sensor_type) {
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
        _ if group(sensor_type).is_none() => &[],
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

fn group(sensor_type: u8) -> Option<PartGroup> {
    match sensor_type {
        TEMPERATURE | FAN | COOLING => Some(PartGroup::Cooling),
        VOLTAGE | CURRENT | SUPPLY | POWER_UNIT => Some(PartGroup::Power),
        MEMORY => Some(PartGroup::Memory),
        DRIVE => Some(PartGroup::Drives),
        PROCESSOR | BATTERY => Some(PartGroup::Board),
        _ => None,
    }
}

/// Whether any reading of this sensor can be interpreted.
pub(super) fn is_supported(sensor: &SensorRecord) -> bool {
    sensor.reading_type == THRESHOLDS || !meanings(sensor.sensor_type, sensor.reading_type).is_empty()
}

/// Interprets a response to Get Sensor Reading. Returns `None` for an empty drive bay.
pub(super) fn interpret_reading(sensor: &SensorRecord, reading: &[u8]) -> Option<BmcPart> {
    const SCANNING: u8 = 0x40;
    const UNAVAILABLE: u8 = 0x20;
    let is_supply = is_power_supply(sensor);
    match *reading {
        [raw, flags, ref states @ ..]
            if flags & (SCANNING | UNAVAILABLE) == SCANNING && !states.is_empty() =>
        {
            let states = states.iter().take(2).rev().fold(0, |all, byte| all << 8 | u16::from(*byte));
            if sensor.reading_type == THRESHOLDS {
                Some(judge_threshold_sensor(sensor, raw, states))
            } else {
                judge_discrete_sensor(sensor, states)
            }
        }
        _ if is_supply => judge_discrete_sensor(sensor, 0),
        _ => Some(part_without_reading(sensor)),
    }
}

fn is_power_supply(sensor: &SensorRecord) -> bool {
    sensor.sensor_type == SUPPLY && sensor.reading_type == READING_TYPE_SENSOR_SPECIFIC
}

pub(super) fn part_without_reading(sensor: &SensorRecord) -> BmcPart {
    BmcPart { reading: healthy_part(sensor, &label(sensor), ""), role: SensorRole::NoReading }
}

fn healthy_part(sensor: &SensorRecord, name: &str, value: &str) -> PartReading {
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

fn judge_threshold_sensor(sensor: &SensorRecord, raw: u8, crossed: u16) -> BmcPart {
    let value = sensor.convert_raw(raw);
    let unit = sensor.unit();
    let name = if sensor.has_name_of_earlier_sensor {
        format!("{} ({})", sensor.name, sensor.number)
    } else {
        sensor.name.clone()
    };
    // Each direction has three bits: non-critical, critical and non-recoverable, from the lowest bit on.
    let below = crossed & 0b111;
    let above = crossed >> 3 & 0b111;
    let mut part = healthy_part(sensor, &name, "");
    if is_threshold_sensor_broken(sensor, raw, below > 0, above > 0) {
        return BmcPart { reading: with_broken_sensor(part, value, unit), role: SensorRole::Plain };
    }

    part = with_value(part, value, unit, sensor.upper_critical());
    part.fails_bmc_probe = (below | above) > 1;
    let is_fan = sensor.sensor_type == FAN;
    if below > 0 {
        part = with_crossed_limit(part, is_fan, CrossedLimit::Lower, below > 1);
    } else if above > 0 && !is_fan {
        // Fans are excluded because one at full speed is only doing its job.
        let limit = if sensor.sensor_type == TEMPERATURE {
            CrossedLimit::UpperTemperature
        } else {
            CrossedLimit::Upper
        };
        part = with_crossed_limit(part, is_fan, limit, above > 1);
    }
    BmcPart { reading: part, role: SensorRole::Plain }
}

/// Whether the sensor reports a crossed threshold with a reading that no working sensor could produce.
fn is_threshold_sensor_broken(sensor: &SensorRecord, raw: u8, is_below: bool, is_above: bool) -> bool {
    if is_below && is_above {
        return true;
    }
    let value = sensor.convert_raw(raw);
    // A chip that does not answer reads as all ones. But for a signed sensor, all ones is a small negative
    // number, which is a valid reading.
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

/// Reports a sensor whose alarm cannot be true. Nothing is known about the part behind it, so the warning
/// does not make workloads move to another host.
pub(super) fn with_broken_sensor(part: PartReading, value: Option<f64>, unit: &str) -> PartReading {
    let (value, symptom) = match value {
        Some(value) => {
            let value = format!("{value:.0} {unit}").trim_end().to_owned();
            (value.clone(), format!("reports an alarm with an implausible reading of {value}"))
        }
        None => ("no reading".to_owned(), "has no valid reading".to_owned()),
    };
    let message = format!("the sensor {} {symptom}. The sensor is probably broken", part.name);
    PartReading { value, is_ignored_by_placement: true, ..part }.with_finding(
        Warning,
        "broken sensor",
        &message,
    )
}

/// Sets the displayed value of a part, and records it as a metric. `critical` is the upper critical
/// threshold.
pub(super) fn with_value(
    part: PartReading,
    value: Option<f64>,
    unit: &str,
    critical: Option<f64>,
) -> PartReading {
    let Some(value) = value else { return PartReading { value: "within its limits".to_owned(), ..part } };
    let (metric, kind) = match unit {
        "°C" => (
            format!("temperature {}", part.name),
            critical
                .filter(|limit| *limit > 0.0)
                .map_or(MeasureKind::Plain, MeasureKind::CriticalTemperature),
        ),
        unit => (format!("bmc {} {unit}", part.name), MeasureKind::Plain),
    };
    let formatted = format!("{} {unit}", (value * 100.0).round() / 100.0).trim_end().to_owned();
    PartReading { value: formatted, ..part }.with_measurement(&metric, value, kind)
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
    part: PartReading,
    is_fan: bool,
    limit: CrossedLimit,
    is_critical: bool,
) -> PartReading {
    let state = if is_critical { Fault } else { Warning };
    let (state, description, consequence) = match limit {
        CrossedLimit::UpperTemperature if is_critical => (HostFailing, "is critically hot", TOO_HOT),
        CrossedLimit::UpperTemperature => (state, "is too warm", "Check the cooling"),
        _ if is_fan => (state, "is too slow, or has failed", "The host has reduced cooling"),
        CrossedLimit::Lower => (state, "is too low", "The part may be failing"),
        CrossedLimit::Upper => (state, "is too high", "The part may be failing"),
        CrossedLimit::Unspecified => (state, "is outside its limits", "The part may be failing"),
    };
    let value = if part.measurements.is_empty() { String::new() } else { format!(" ({})", part.value) };
    let message =
        format!("{}{} {description}{value}. {consequence}", if is_fan { "the fan " } else { "" }, part.name);
    part.with_finding(state, description, &message)
}

fn judge_discrete_sensor(sensor: &SensorRecord, states: u16) -> Option<BmcPart> {
    // A chip that does not answer reads as all ones. No real part has all of the first eight states at once.
    if states & 0xff == 0xff {
        let reading = with_broken_sensor(healthy_part(sensor, &label(sensor), ""), None, "");
        let role = if is_power_supply(sensor) { SensorRole::PowerSupply } else { SensorRole::Plain };
        return Some(BmcPart { reading, role });
    }

    let states = states & 0x7fff & if sensor.state_mask == 0 { u16::MAX } else { sensor.state_mask };
    let is_asserted = |offset: u8| states >> offset & 1 == 1;
    let mut asserted: Vec<_> = meanings(sensor.sensor_type, sensor.reading_type)
        .iter()
        .filter(|(offset, ..)| is_asserted(*offset))
        .collect();
    let (role, value) = match (sensor.reading_type, sensor.sensor_type) {
        (READING_TYPE_SENSOR_SPECIFIC, SUPPLY) if states & 0x7f == 0 => {
            (SensorRole::EmptySupplyBay, "absent")
        }
        (READING_TYPE_SENSOR_SPECIFIC, SUPPLY) => (SensorRole::PowerSupply, "present"),
        // An empty bay.
        (READING_TYPE_SENSOR_SPECIFIC, DRIVE) if states == 0 => return None,
        (READING_TYPE_SENSOR_SPECIFIC, DRIVE) if is_asserted(REBUILDING) => {
            (SensorRole::RebuildingDrive, "being rebuilt")
        }
        (READING_TYPE_SENSOR_SPECIFIC, DRIVE) if matches!(asserted[..], [(IN_CRITICAL_ARRAY, ..)]) => {
            (SensorRole::Summary, "present")
        }
        (REDUNDANCY, _) => (SensorRole::Summary, if is_asserted(0) { "redundant" } else { "not redundant" }),
        (SEVERITY, SUPPLY | POWER_UNIT) => (SensorRole::Summary, "no fault"),
        _ => (SensorRole::Plain, "no fault"),
    };
    if role == SensorRole::RebuildingDrive {
        // The array is expected to be degraded during a rebuild.
        asserted.retain(|(offset, ..)| *offset != IN_CRITICAL_ARRAY);
    }

    let mut part = healthy_part(sensor, &label(sensor), value);
    let Some(worst) = asserted.iter().map(|(_, state, _)| *state).max_by_key(|state| state.severity()) else {
        return Some(BmcPart { reading: part, role });
    };
    let endangers_host = sensor.reading_type == SEVERITY
        && worst == Fault
        && [MEMORY, TEMPERATURE].contains(&sensor.sensor_type);
    let state = if endangers_host { HostFailing } else { worst };
    part.has_lost_redundancy = match (sensor.reading_type, sensor.sensor_type) {
        (REDUNDANCY, _) => !is_asserted(TOO_FEW_PARTS),
        (READING_TYPE_SENSOR_SPECIFIC, DRIVE) => {
            is_asserted(IN_CRITICAL_ARRAY) && state == Fault && !is_asserted(IN_FAILED_ARRAY)
        }
        _ => false,
    };

    let description = asserted.iter().map(|(.., description)| *description).collect::<Vec<_>>().join(" and ");
    let consequence = describe_consequence(sensor, state);
    let message = format!("{} {description}{consequence}", part.name);
    // The description is also the stored key of an accepted finding, so rewording it raises the alarm again.
    Some(BmcPart { reading: part.with_finding(state, &description, &message), role })
}

/// The sentence to append to the finding of a discrete sensor, with a leading full stop. May be empty.
fn describe_consequence(sensor: &SensorRecord, state: PartHealth) -> String {
    match (state, sensor.sensor_type) {
        (HostFailing, TEMPERATURE) => format!(". {TOO_HOT}"),
        (HostFailing, _) => format!(". {MAY_CRASH_WARNING}"),
        (Fault, DRIVE) => ". Its array has lost redundancy, or data".to_owned(),
        (Fault, FAN | COOLING) => ". The host has reduced cooling".to_owned(),
        (Fault, SUPPLY | POWER_UNIT) if sensor.reading_type == REDUNDANCY => {
            ". The host has no redundant power supply".to_owned()
        }
        _ => String::new(),
    }
}

/// Builds a recognisable name, such as "power supply 2 (PS2 Status)". Some vendors call every sensor
/// "Status".
fn label(sensor: &SensorRecord) -> String {
    let name = &sensor.name;
    let digits = name.split(|c: char| !c.is_ascii_digit()).find(|digits| !digits.is_empty());
    let number = digits.map_or_else(|| sensor.entity_instance.to_string(), str::to_owned);
    let lowercase_name = name.to_lowercase();
    match (sensor.reading_type, sensor.sensor_type) {
        (READING_TYPE_SENSOR_SPECIFIC, SUPPLY) if !lowercase_name.contains("supply") => {
            format!("power supply {number} ({name})")
        }
        (READING_TYPE_SENSOR_SPECIFIC, PROCESSOR) if !lowercase_name.contains("cpu") => {
            format!("processor {number} ({name})")
        }
        (READING_TYPE_SENSOR_SPECIFIC, MEMORY) if !lowercase_name.contains("mem") => format!("memory {name}"),
        _ => name.clone(),
    }
}
