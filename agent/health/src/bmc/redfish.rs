//! One reading of a BMC by Redfish. The service judges each part in its `Status` (DSP0268, "Status"), and its limits never raise an alarm:
//! some makers publish wrong ones.

use palisade_config::sample::is_plausible_temperature;
use serde_json::Value;

use super::sensor_interpretation::{
    CrossedLimit, MAY_CRASH_WARNING, with_broken_sensor, with_crossed_limit, with_value,
};
use super::{BmcPart, HostCheckError, PartGroup, PartHealth, PartReading, SensorRole};

/// The most resources of one reading (SAFE-12). A service needs about a second for each.
const RESOURCES_MAX: usize = 48;

/// Up to this temperature in °C, an alarm is not about heat.
const COLD_MAX: f64 = 25.0;
/// A service may still rate a temperature as critical when it has fallen this many °C below the limit.
const HYSTERESIS_MAX: f64 = 10.0;

/// No server has a higher voltage, even at its input.
const VOLTS_MAX: f64 = 600.0;

/// Reads a resource. `None`: the service does not have it.
pub(super) type Get<'a> = &'a mut dyn FnMut(&str) -> Result<Option<Value>, HostCheckError>;

#[derive(Clone, Copy, PartialEq)]
enum Kind {
    Supply,
    Voltage,
    Fan,
    Temperature,
    Redundancy(PartGroup),
    Memory,
    Processors,
    Storage,
    System,
}

struct Service<'a> {
    get: Get<'a>,
    left: usize,
    found: Vec<BmcPart>,
}

/// `system` is the path of this host's ComputerSystem.
pub(super) fn read(system: &str, get: Get<'_>) -> Result<Vec<BmcPart>, HostCheckError> {
    let system = get(system)?.unwrap_or_default();
    let mut service = Service { get, left: RESOURCES_MAX, found: Vec::new() };
    service.add(Kind::Memory, "the memory", field(&system, "MemorySummary"));
    service.add(Kind::Processors, "the processor", field(&system, "ProcessorSummary"));
    let chassis =
        service.follow(entries(field(field(&system, "Links"), "Chassis")).next().unwrap_or(&Value::Null))?;
    service.power(&chassis)?;
    service.cooling(&chassis)?;
    for storage in service.members(field(&system, "Storage"))? {
        service.add(Kind::Storage, &format!("the storage {}", name(&storage)), &storage);
    }
    // On some servers, this is the only sign of a part that the standard does not know.
    let is_explained = service.found.iter().any(|one| one.reading.state.is_finding());
    if !is_explained {
        service.add(Kind::System, "the server", &system);
    }
    Ok(service.found)
}

impl Service<'_> {
    /// Since 2020, a service may have a resource for each part in the place of `Power` and `Thermal`.
    fn power(&mut self, chassis: &Value) -> Result<(), HostCheckError> {
        let power = self.follow(field(chassis, "Power"))?;
        if power.is_null() {
            let subsystem = self.follow(field(chassis, "PowerSubsystem"))?;
            let supplies = self.members(field(&subsystem, "PowerSupplies"))?;
            self.add_all(Kind::Supply, &supplies.into());
            self.add_all(Kind::Redundancy(PartGroup::Power), field(&subsystem, "PowerSupplyRedundancy"));
        }
        self.add_all(Kind::Supply, field(&power, "PowerSupplies"));
        self.add_all(Kind::Redundancy(PartGroup::Power), field(&power, "Redundancy"));
        self.add_all(Kind::Voltage, field(&power, "Voltages"));
        Ok(())
    }

    fn cooling(&mut self, chassis: &Value) -> Result<(), HostCheckError> {
        let thermal = self.follow(field(chassis, "Thermal"))?;
        if thermal.is_null() {
            let subsystem = self.follow(field(chassis, "ThermalSubsystem"))?;
            let fans = self.members(field(&subsystem, "Fans"))?;
            self.add_all(Kind::Fan, &fans.into());
            let metrics = self.follow(field(&subsystem, "ThermalMetrics"))?;
            for reading in entries(field(&metrics, "TemperatureReadingsCelsius")) {
                let sensor = self.at(field(reading, "DataSourceUri"))?;
                self.add(Kind::Temperature, name(&sensor), &sensor);
            }
        }
        self.add_all(Kind::Temperature, field(&thermal, "Temperatures"));
        self.add_all(Kind::Fan, field(&thermal, "Fans"));
        self.add_all(Kind::Redundancy(PartGroup::Cooling), field(&thermal, "Redundancy"));
        Ok(())
    }

    fn follow(&mut self, link: &Value) -> Result<Value, HostCheckError> {
        self.at(field(link, "@odata.id"))
    }

    fn at(&mut self, path: &Value) -> Result<Value, HostCheckError> {
        let Some(path) = path.as_str() else { return Ok(Value::Null) };
        if self.left == 0 {
            let item = PartReading::ok(PartGroup::Board, "further parts", "")
                .not_checked("the BMC has more parts than one reading covers");
            self.found.retain(|one| one.reading.id != item.id);
            self.found.push(BmcPart { reading: item, role: SensorRole::Plain });
            return Ok(Value::Null);
        }
        self.left -= 1;
        Ok((self.get)(path)?.unwrap_or_default())
    }

    fn members(&mut self, link: &Value) -> Result<Vec<Value>, HostCheckError> {
        let collection = self.follow(link)?;
        entries(field(&collection, "Members")).map(|member| self.follow(member)).collect()
    }

    fn add_all(&mut self, kind: Kind, parts: &Value) {
        let unnamed = if kind == Kind::Voltage { "" } else { "redundancy" };
        for (number, part) in (1..).zip(entries(parts)) {
            let name = Some(name(part)).filter(|name| !name.is_empty()).unwrap_or(unnamed);
            // HPE gives all supplies one name.
            let has_number = name.contains(|letter: char| letter.is_ascii_digit());
            let name = match kind == Kind::Supply {
                true if !has_number => format!("power supply {number}"),
                true if !name.to_lowercase().contains("supply") => format!("power supply {name}"),
                true | false => name.to_owned(),
            };
            self.add(kind, &name, part);
        }
    }

    fn add(&mut self, kind: Kind, name: &str, part: &Value) {
        self.found.extend(sensed(kind, name, part).filter(|_| !name.is_empty()));
    }
}

/// `None`: the part is not there.
fn sensed(kind: Kind, name: &str, part: &Value) -> Option<BmcPart> {
    let status = field(part, "Status");
    let word = |name| field(status, name).as_str().unwrap_or_default().to_lowercase();
    let severity = |health: String| ["ok", "warning", "critical"].iter().position(|known| *known == health);
    let health = [word("Health"), word("HealthRollup"), status.as_str().unwrap_or_default().to_lowercase()]
        .into_iter()
        .filter_map(severity)
        .max();
    let (group, role) = match kind {
        Kind::Supply => (PartGroup::Power, SensorRole::PowerSupply),
        Kind::Voltage => (PartGroup::Power, SensorRole::Plain),
        Kind::Fan | Kind::Temperature => (PartGroup::Cooling, SensorRole::Plain),
        Kind::Redundancy(group) => (group, SensorRole::Summary),
        Kind::Memory => (PartGroup::Memory, SensorRole::Plain),
        Kind::Storage => (PartGroup::Drives, SensorRole::Plain),
        Kind::Processors | Kind::System => (PartGroup::Board, SensorRole::Plain),
    };
    let item = PartReading::ok(group, name, "no fault").with_id(name.trim_start_matches("the "));
    match word("State").as_str() {
        "absent" if kind == Kind::Supply => {
            return Some(BmcPart { reading: item, role: SensorRole::EmptySupplyBay });
        }
        // Pulling a failed fan out must not end its alarm.
        "absent" | "disabled" if kind == Kind::Fan => {
            return Some(BmcPart { reading: item, role: SensorRole::NoReading });
        }
        // A supply without input power may be disabled too.
        "absent" | "disabled" if kind != Kind::Supply => return None,
        _ => {}
    }
    let number = |names: &[&str]| names.iter().find_map(|name| field(part, name).as_f64());
    let (value, unit) = match kind {
        Kind::Temperature => (number(&["ReadingCelsius", "Reading"]), "°C"),
        Kind::Voltage => (number(&["ReadingVolts"]), "V"),
        Kind::Fan if field(part, "ReadingUnits") == "Percent" => (number(&["Reading"]), "%"),
        Kind::Fan => (number(&["Reading", "ReadingRPM"]), "rpm"),
        Kind::Supply
        | Kind::Redundancy(_)
        | Kind::Memory
        | Kind::Processors
        | Kind::Storage
        | Kind::System => (None, ""),
    };
    let is_offline = word("State") == "unavailableoffline";
    let is_in_alarm = health.is_some_and(|health| health > 0);
    if is_in_alarm && is_sensor_broken(kind, part, value, is_offline, health == Some(2)) {
        let value = if is_offline { None } else { value };
        return Some(BmcPart { reading: with_broken_sensor(item, value, unit), role });
    }
    if is_offline && matches!(kind, Kind::Temperature | Kind::Voltage) {
        return Some(BmcPart { reading: item, role: SensorRole::NoReading });
    }
    let item = if value.is_some() {
        with_value(item, value, unit, number(&["UpperThresholdCritical"]))
    } else {
        item
    };
    let is_critical = match health {
        None => return Some(BmcPart { reading: item, role: SensorRole::NoReading }),
        Some(0) => return Some(BmcPart { reading: item, role }),
        Some(health) => health == 2,
    };
    let state = if is_critical { PartHealth::Fault } else { PartHealth::Warning };
    let (state, words) = match kind {
        Kind::Temperature | Kind::Fan | Kind::Voltage => {
            // A temperature is also critical if the room is too cold.
            let is_hot = kind == Kind::Temperature && value.is_some_and(|degrees| degrees > COLD_MAX);
            let item = with_crossed_limit(
                item,
                kind == Kind::Fan,
                if is_hot { CrossedLimit::UpperTemperature } else { CrossedLimit::Unspecified },
                is_critical,
            );
            // The probe may drain the host, which a sensor without a reading must not cause.
            let fails_bmc_probe = is_critical && value.is_some();
            return Some(BmcPart { reading: PartReading { fails_bmc_probe, ..item }, role });
        }
        Kind::Memory if is_critical => (PartHealth::HostFailing, format!("is critical. {MAY_CRASH_WARNING}")),
        Kind::Supply if is_critical => (state, "has failed, or has no input power".to_owned()),
        Kind::Redundancy(_) => (state, "is lost or reduced".to_owned()),
        Kind::Supply | Kind::Memory | Kind::Processors | Kind::Storage | Kind::System => (
            state,
            format!(
                "is rated {} by the BMC, whose web page tells more",
                if is_critical { "critical" } else { "with a warning" }
            ),
        ),
    };
    let what = format!("{} {words}", item.name);
    let item = item.with_lost_redundancy(matches!(kind, Kind::Redundancy(_)));
    Some(BmcPart { reading: item.with_finding(state, "", &what), role })
}

/// Whether the alarm of a sensor is about the sensor itself. OpenBMC rates a sensor as critical if it cannot read it.
fn is_sensor_broken(
    kind: Kind,
    part: &Value,
    value: Option<f64>,
    is_offline: bool,
    is_critical: bool,
) -> bool {
    if kind == Kind::Voltage {
        return is_offline || value.is_some_and(|volts| volts.abs() > VOLTS_MAX);
    }
    if kind != Kind::Temperature {
        return false;
    }
    let Some(degrees) = value else { return true };
    if is_offline || !is_plausible_temperature(degrees) || degrees == 0.0 {
        return true;
    }
    let limit = field(part, "UpperThresholdCritical")
        .as_f64()
        .or_else(|| field(field(field(part, "Thresholds"), "UpperCritical"), "Reading").as_f64());
    is_critical && degrees > COLD_MAX && limit.is_some_and(|limit| degrees + HYSTERESIS_MAX < limit)
}

/// Services differ in the case of some names, such as `HealthRollUp`.
pub(super) fn field<'a>(resource: &'a Value, name: &str) -> &'a Value {
    let mut fields = resource.as_object().into_iter().flatten();
    fields.find(|(known, _)| known.eq_ignore_ascii_case(name)).map_or(&Value::Null, |(_, value)| value)
}

/// Some services write a single object in the place of a list.
pub(super) fn entries(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().map_or(std::slice::from_ref(list), Vec::as_slice).iter().filter(|entry| entry.is_object())
}

fn name(part: &Value) -> &str {
    ["Name", "FanName"]
        .into_iter()
        .filter_map(|name| field(part, name).as_str())
        .map(str::trim)
        .find(|name| !name.is_empty())
        .unwrap_or_default()
}
