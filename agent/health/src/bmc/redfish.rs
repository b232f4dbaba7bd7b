//! Reads the state of a host's parts from a BMC through Redfish.
//!
//! Each part is judged by the `Status` that the service gives it (DSP0268, "Status"). Thresholds alone never
//! raise an alarm, because some vendors publish wrong ones.

use palisade_config::sample::is_plausible_temperature;
use serde_json::Value;

use super::sensor_interpretation::{
    CrossedLimit, MAY_CRASH_WARNING, with_broken_sensor, with_crossed_limit, with_value,
};
use super::{BmcPart, HostCheckError, PartGroup, PartHealth, PartReading, SensorRole};

/// Bounds the requests of one reading (SAFE-12). A service needs about a second for each.
const MAX_RESOURCES: usize = 48;

/// An alarm at or below this temperature, in °C, means that the part is too cold rather than too hot.
const COLD_MAX: f64 = 25.0;
/// A service may still rate a temperature as critical when it has fallen this many °C below the limit.
const HYSTERESIS_MAX: f64 = 10.0;

/// No server has a higher voltage, even at its input.
const VOLTS_MAX: f64 = 600.0;

/// Fetches the resource at a path. Returns `None` if the service does not have it.
pub(super) type GetResource<'a> = &'a mut dyn FnMut(&str) -> Result<Option<Value>, HostCheckError>;

#[derive(Clone, Copy, PartialEq)]
enum PartKind {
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

/// The `Health` values of Redfish, from best to worst.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Health {
    Ok,
    Warning,
    Critical,
}

struct ServiceReader<'a> {
    get: GetResource<'a>,
    requests_left: usize,
    parts: Vec<BmcPart>,
}

/// Reads all parts of the host whose `ComputerSystem` resource is at `system_path`.
pub(super) fn read(system_path: &str, get: GetResource<'_>) -> Result<Vec<BmcPart>, HostCheckError> {
    let system = get(system_path)?.unwrap_or_default();
    let mut service = ServiceReader { get, requests_left: MAX_RESOURCES, parts: Vec::new() };
    service.add(PartKind::Memory, "the memory", field(&system, "MemorySummary"));
    service.add(PartKind::Processors, "the processor", field(&system, "ProcessorSummary"));
    let chassis =
        service.follow(entries(field(field(&system, "Links"), "Chassis")).next().unwrap_or(&Value::Null))?;
    service.read_power(&chassis)?;
    service.read_cooling(&chassis)?;
    for storage in service.members(field(&system, "Storage"))? {
        service.add(PartKind::Storage, &format!("the storage {}", name(&storage)), &storage);
    }
    // On some servers, the system's own status is the only sign of a failed vendor-specific part.
    let has_other_finding = service.parts.iter().any(|known| known.reading.state.is_finding());
    if !has_other_finding {
        service.add(PartKind::System, "the server", &system);
    }
    Ok(service.parts)
}

impl ServiceReader<'_> {
    /// Reads the power supplies and voltages. Since 2020, a service may offer `PowerSubsystem` instead of
    /// `Power`.
    fn read_power(&mut self, chassis: &Value) -> Result<(), HostCheckError> {
        let power = self.follow(field(chassis, "Power"))?;
        if power.is_null() {
            let subsystem = self.follow(field(chassis, "PowerSubsystem"))?;
            let supplies = self.members(field(&subsystem, "PowerSupplies"))?;
            self.add_all(PartKind::Supply, &supplies.into());
            self.add_all(PartKind::Redundancy(PartGroup::Power), field(&subsystem, "PowerSupplyRedundancy"));
        }
        self.add_all(PartKind::Supply, field(&power, "PowerSupplies"));
        self.add_all(PartKind::Redundancy(PartGroup::Power), field(&power, "Redundancy"));
        self.add_all(PartKind::Voltage, field(&power, "Voltages"));
        Ok(())
    }

    /// Reads the fans and temperatures. Since 2020, a service may offer `ThermalSubsystem` instead of
    /// `Thermal`.
    fn read_cooling(&mut self, chassis: &Value) -> Result<(), HostCheckError> {
        let thermal = self.follow(field(chassis, "Thermal"))?;
        if thermal.is_null() {
            let subsystem = self.follow(field(chassis, "ThermalSubsystem"))?;
            let fans = self.members(field(&subsystem, "Fans"))?;
            self.add_all(PartKind::Fan, &fans.into());
            let metrics = self.follow(field(&subsystem, "ThermalMetrics"))?;
            for reading in entries(field(&metrics, "TemperatureReadingsCelsius")) {
                let sensor = self.fetch(field(reading, "DataSourceUri"))?;
                self.add(PartKind::Temperature, name(&sensor), &sensor);
            }
        }
        self.add_all(PartKind::Temperature, field(&thermal, "Temperatures"));
        self.add_all(PartKind::Fan, field(&thermal, "Fans"));
        self.add_all(PartKind::Redundancy(PartGroup::Cooling), field(&thermal, "Redundancy"));
        Ok(())
    }

    fn follow(&mut self, link: &Value) -> Result<Value, HostCheckError> {
        self.fetch(field(link, "@odata.id"))
    }

    fn fetch(&mut self, path: &Value) -> Result<Value, HostCheckError> {
        let Some(path) = path.as_str() else { return Ok(Value::Null) };
        if self.requests_left == 0 {
            let reading = PartReading::ok(PartGroup::Board, "further parts", "")
                .not_checked("the BMC has too many parts to read in one pass");
            self.parts.retain(|known| known.reading.id != reading.id);
            self.parts.push(BmcPart { reading, role: SensorRole::Plain });
            return Ok(Value::Null);
        }
        self.requests_left -= 1;
        Ok((self.get)(path)?.unwrap_or_default())
    }

    fn members(&mut self, link: &Value) -> Result<Vec<Value>, HostCheckError> {
        let collection = self.follow(link)?;
        entries(field(&collection, "Members")).map(|member| self.follow(member)).collect()
    }

    fn add_all(&mut self, kind: PartKind, parts: &Value) {
        let default_name = if kind == PartKind::Voltage { "" } else { "redundancy" };
        for (number, part) in (1..).zip(entries(parts)) {
            let name = if name(part).is_empty() { default_name } else { name(part) };
            if kind == PartKind::Supply {
                self.add(kind, &supply_name(name, number), part);
            } else {
                self.add(kind, name, part);
            }
        }
    }

    /// Judges a part and records it, unless it has no name.
    fn add(&mut self, kind: PartKind, name: &str, part: &Value) {
        if !name.is_empty() {
            self.parts.extend(judge_part(kind, name, part));
        }
    }
}

/// Makes the name of a power supply unique and recognisable. HPE gives all supplies the same name.
fn supply_name(name: &str, number: usize) -> String {
    if !name.contains(|c: char| c.is_ascii_digit()) {
        format!("power supply {number}")
    } else if !name.to_lowercase().contains("supply") {
        format!("power supply {name}")
    } else {
        name.to_owned()
    }
}

impl PartKind {
    fn group_and_role(self) -> (PartGroup, SensorRole) {
        match self {
            Self::Supply => (PartGroup::Power, SensorRole::PowerSupply),
            Self::Voltage => (PartGroup::Power, SensorRole::Plain),
            Self::Fan | Self::Temperature => (PartGroup::Cooling, SensorRole::Plain),
            Self::Redundancy(group) => (group, SensorRole::Summary),
            Self::Memory => (PartGroup::Memory, SensorRole::Plain),
            Self::Storage => (PartGroup::Drives, SensorRole::Plain),
            Self::Processors | Self::System => (PartGroup::Board, SensorRole::Plain),
        }
    }
}

/// Returns the worst health in a `Status`. Some services use a plain string instead of an object.
fn parse_health(status: &Value) -> Option<Health> {
    let parse = |value: &Value| match value.as_str()?.to_lowercase().as_str() {
        "ok" => Some(Health::Ok),
        "warning" => Some(Health::Warning),
        "critical" => Some(Health::Critical),
        _ => None,
    };
    [field(status, "Health"), field(status, "HealthRollup"), status].into_iter().filter_map(parse).max()
}

/// Returns the numeric reading of a part, if it has one, and its unit.
fn measured_value(kind: PartKind, part: &Value) -> (Option<f64>, &'static str) {
    let number = |names: &[&str]| names.iter().find_map(|name| field(part, name).as_f64());
    match kind {
        PartKind::Temperature => (number(&["ReadingCelsius", "Reading"]), "°C"),
        PartKind::Voltage => (number(&["ReadingVolts"]), "V"),
        PartKind::Fan if field(part, "ReadingUnits") == "Percent" => (number(&["Reading"]), "%"),
        PartKind::Fan => (number(&["Reading", "ReadingRPM"]), "rpm"),
        PartKind::Supply
        | PartKind::Redundancy(_)
        | PartKind::Memory
        | PartKind::Processors
        | PartKind::Storage
        | PartKind::System => (None, ""),
    }
}

/// Derives the state of a part from its resource. Returns `None` if the part is absent, and its absence does
/// not matter.
fn judge_part(kind: PartKind, name: &str, part: &Value) -> Option<BmcPart> {
    let status = field(part, "Status");
    let state = field(status, "State").as_str().unwrap_or_default().to_lowercase();
    let (group, role) = kind.group_and_role();
    let mut reading = PartReading::ok(group, name, "no fault").with_id(name.trim_start_matches("the "));
    match state.as_str() {
        "absent" if kind == PartKind::Supply => {
            return Some(BmcPart { reading, role: SensorRole::EmptySupplyBay });
        }
        // Pulling a failed fan out must not end its alarm.
        "absent" | "disabled" if kind == PartKind::Fan => {
            return Some(BmcPart { reading, role: SensorRole::NoReading });
        }
        // A disabled supply is still judged, because it may have lost its input power.
        "absent" | "disabled" if kind != PartKind::Supply => return None,
        _ => {}
    }

    let health = parse_health(status);
    let (value, unit) = measured_value(kind, part);
    let is_offline = state == "unavailableoffline";
    let is_critical = health == Some(Health::Critical);
    let is_in_alarm = is_critical || health == Some(Health::Warning);
    if is_in_alarm && is_sensor_broken(kind, part, value, is_offline, is_critical) {
        let value = if is_offline { None } else { value };
        return Some(BmcPart { reading: with_broken_sensor(reading, value, unit), role });
    }
    if is_offline && matches!(kind, PartKind::Temperature | PartKind::Voltage) {
        return Some(BmcPart { reading, role: SensorRole::NoReading });
    }

    if value.is_some() {
        reading = with_value(reading, value, unit, field(part, "UpperThresholdCritical").as_f64());
    }
    Some(match health {
        None => BmcPart { reading, role: SensorRole::NoReading },
        Some(Health::Ok) => BmcPart { reading, role },
        Some(Health::Warning | Health::Critical) => {
            BmcPart { reading: with_alarm(reading, kind, value, is_critical), role }
        }
    })
}

/// Adds the finding for a part that the service rates as warning or critical.
fn with_alarm(reading: PartReading, kind: PartKind, value: Option<f64>, is_critical: bool) -> PartReading {
    let state = if is_critical { PartHealth::Fault } else { PartHealth::Warning };
    let (state, description) = match kind {
        PartKind::Temperature | PartKind::Fan | PartKind::Voltage => {
            // A temperature is also rated critical if the room is too cold.
            let is_hot = kind == PartKind::Temperature && value.is_some_and(|degrees| degrees > COLD_MAX);
            let limit = if is_hot { CrossedLimit::UpperTemperature } else { CrossedLimit::Unspecified };
            let reading = with_crossed_limit(reading, kind == PartKind::Fan, limit, is_critical);
            // A failure of the `bmc` probe may move all workloads off this host. A sensor that has no reading
            // must not cause that.
            return PartReading { fails_bmc_probe: is_critical && value.is_some(), ..reading };
        }
        PartKind::Memory if is_critical => {
            (PartHealth::HostFailing, format!("is critical. {MAY_CRASH_WARNING}"))
        }
        PartKind::Supply if is_critical => (state, "has failed, or has no input power".to_owned()),
        PartKind::Redundancy(_) => (state, "is lost or reduced".to_owned()),
        PartKind::Supply | PartKind::Memory | PartKind::Processors | PartKind::Storage | PartKind::System => {
            let rating = if is_critical { "critical" } else { "as degraded" };
            (state, format!("is rated {rating} by the BMC. See the BMC's web page for details"))
        }
    };
    let message = format!("{} {description}", reading.name);
    reading.with_lost_redundancy(matches!(kind, PartKind::Redundancy(_))).with_finding(state, "", &message)
}

/// Whether the alarm of a sensor is about the sensor itself. OpenBMC rates a sensor as critical if it cannot
/// read it.
fn is_sensor_broken(
    kind: PartKind,
    part: &Value,
    value: Option<f64>,
    is_offline: bool,
    is_critical: bool,
) -> bool {
    if kind == PartKind::Voltage {
        return is_offline || value.is_some_and(|volts| volts.abs() > VOLTS_MAX);
    }
    if kind != PartKind::Temperature {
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

/// Looks up a property regardless of case, because services differ in names such as `HealthRollUp`.
pub(super) fn field<'a>(resource: &'a Value, name: &str) -> &'a Value {
    let mut fields = resource.as_object().into_iter().flatten();
    fields.find(|(known, _)| known.eq_ignore_ascii_case(name)).map_or(&Value::Null, |(_, value)| value)
}

/// Iterates over the objects in a list. Some services send a single object instead of a list.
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
