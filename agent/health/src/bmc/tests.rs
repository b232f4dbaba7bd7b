//! Tests the BMC check against a fake BMC. The sensors have the names and states that owners of these servers
//! have published. Their types and offsets are inferred from IPMI 2.0, table 42-3, because no report included
//! the raw records.

use serde_json::{Value, json};

use super::sdr::tests::RECORD;
use super::*;

/// A sensor's name, sensor type, reading type and state bits.
type Sensor = (&'static str, u8, u8, u16);
/// A value of the states which means that the sensor has no reading.
const NO_READING: u16 = u16::MAX;

#[derive(Default)]
struct FakeBmc {
    /// The record of each sensor, and the BMC's response when that sensor is read.
    sensors: Vec<(Vec<u8>, Vec<u8>)>,
    log: Vec<[u8; 16]>,
    cache: BmcCache,
}

impl FakeBmc {
    fn with(sensors: &[Sensor]) -> Self {
        let mut bmc = Self::default();
        bmc.set(sensors);
        bmc
    }

    fn set(&mut self, sensors: &[Sensor]) {
        let sensor = |(number, (name, kind, reading, states)): (u8, &Sensor)| {
            let mut record = if *reading == 1 {
                RECORD[..47].to_vec()
            } else {
                [&RECORD[..18], &[0xff, 0x7f, 0xc0], &[0; 10][..]].concat()
            };
            record.extend([0xc0 + u8::try_from(name.len()).unwrap()].into_iter().chain(name.bytes()));
            record[3] = if *reading == 1 { 1 } else { 2 };
            record[4] = u8::try_from(record.len() - 5).unwrap();
            record[7] = number;
            record[9] = number + 1;
            record[12] = *kind;
            record[13] = *reading;
            (
                record,
                [&[100, if *states == NO_READING { 0xe0 } else { 0xc0 }][..], &states.to_le_bytes()].concat(),
            )
        };
        self.sensors = (0..).zip(sensors).map(sensor).collect();
    }

    fn log(&mut self, kind: u8, reading_type: u8, offset: u8, time: u8) {
        let id = u8::try_from(self.log.len() + 1).unwrap();
        self.log.push([id, 0, 2, time, 0, 0, 0, 0xb1, 0, 4, kind, 2, reading_type, 0xa0 | offset, 0, 0]);
    }

    fn read(&mut self) -> Vec<PartReading> {
        let Self { sensors, log, cache } = self;
        let next = |index: usize, all: usize, first: usize| {
            if index + 1 < all { u16::try_from(index + 1 + first).unwrap() } else { u16::MAX }.to_le_bytes()
        };
        let mut send = |request: &Message, _| {
            Ok(IpmiResponse::Data(match (request.cmd(), request.data()) {
                (0x01, []) => vec![0x20, 1, 1, 0, 2, 0x07, 0, 0, 0, 0, 0],
                (0x20, []) => [&[0x51, u8::try_from(sensors.len()).unwrap()][..], &[0; 12]].concat(),
                (0x22, []) => vec![1, 0],
                // Like many real BMCs, this one only sends small chunks of a record.
                (0x23, [.., length]) if *length > 20 => return Ok(IpmiResponse::Refused(0xca)),
                (0x23, &[_, _, id, _, from, length]) => {
                    let id = usize::from(id);
                    let from = usize::from(from);
                    [&next(id, sensors.len(), 0), &sensors[id].0[from..from + usize::from(length)]].concat()
                }
                (0x2d, [number]) => sensors[usize::from(*number)].1.clone(),
                (0x40, []) => {
                    [&[0x51, u8::try_from(log.len()).unwrap(), 0, 0xff, 0xff][..], &[0; 9]].concat()
                }
                (0x43, &[_, _, id, ..]) => {
                    let index = if id == 0xff { log.len() - 1 } else { usize::from(id).saturating_sub(1) };
                    let Some(entry) = log.get(index) else { return Ok(IpmiResponse::Refused(0xcb)) };
                    [&next(index, log.len(), 1)[..], entry].concat()
                }
                other => panic!("{other:?}"),
            }))
        };
        let parts = ipmi::read(&mut send, cache).unwrap();
        combine_part_readings(parts, &mut cache.seen_part_ids)
    }
}

fn alarms(readings: &[PartReading]) -> Vec<String> {
    let alarming =
        readings.iter().filter(|reading| reading.state.is_finding() && !reading.is_alarm_redundant);
    alarming.map(|reading| format!("{}: {}", reading.state.name(), reading.finding)).collect()
}

#[test]
fn healthy_servers_of_eight_vendors_raise_no_alarm() {
    let servers: [(&str, &[Sensor]); 10] = [
        (
            "Dell R740",
            &[
                ("VCORE PG", 2, 3, 0x8001),
                ("Presence", 0x25, 0x6f, 0x8001),
                ("TPM Presence", 0x25, 0x6f, 0x8002),
                ("Intrusion Cable", 0x1b, 0x6f, 0x8001),
                ("Status", 7, 0x6f, 0x8080),
                ("Status", 8, 0x6f, 0x8001),
                ("Status", 8, 0x6f, 0x8001),
                ("PS Redundancy", 8, 0x0b, 0x8001),
                ("Fan Redundancy", 4, 0x0b, 0x8001),
                ("CMOS Battery", 0x29, 0x6f, 0x8004),
                ("ROMB Battery", 0x29, 0x6f, NO_READING),
                ("Drive 0", 0x0d, 0x6f, 0x8001),
                ("Drive 15", 0x0d, 0x6f, 0x8000),
                ("A", 0x0c, 0x6f, 0x8040),
            ],
        ),
        (
            "Dell R620 with one supply",
            &[
                ("Status", 8, 0x6f, 1),
                ("Status", 8, 0x6f, NO_READING),
                ("PS Redundancy", 8, 0x0b, NO_READING),
            ],
        ),
        (
            "HPE DL360 Gen10",
            &[
                ("Fan 1", 4, 7, 0x8001),
                ("Fan 1 Presence", 4, 8, 0x8002),
                ("Fans", 4, 0x0b, 0x8001),
                ("Power Supply 1", 8, 0x6f, 0x8001),
                ("Memory Status", 0x0c, 0x6f, 0x8040),
                ("Megacell Status", 0x29, 0x6f, 0x8004),
                ("CPU_Stat_C1", 7, 0x6f, 0x8080),
                ("ALOM_Link_P1", 0x27, 0x6f, 0x8002),
            ],
        ),
        (
            "HP with one supply",
            &[
                ("Power Supply 1", 8, 0x6f, 1),
                ("Power Supply 2", 8, 0x6f, NO_READING),
                ("Power Supplies", 8, 0x0b, 0x8008),
            ],
        ),
        (
            "Supermicro H8DGU, X10 and X12",
            &[
                ("PS Status", 8, 0x6f, 0x7f01),
                ("CPU2 Temp", 0xc0, 0x70, 7),
                ("Chassis Intru", 5, 0x6f, 1),
                ("FAN2", 4, 1, NO_READING),
                ("BPN-FAN2", 4, 1, 0xc8),
                ("VBAT", 0x29, 0x6f, 4),
            ],
        ),
        (
            "Lenovo ThinkSystem",
            &[
                ("CPU 1 Status", 7, 0x6f, 0x80),
                ("All DIMMs", 0x0c, 0x6f, 0),
                ("PSU 1", 8, 0x6f, 1),
                ("PSU 1 Failure", 8, 7, 1),
                ("PSU Mismatch", 9, 7, 1),
                ("PS Heavy Load", 9, 3, 1),
                ("Drive 7", 0x0d, 0x6f, 0),
                ("Low Security Jmp", 0x28, 8, 1),
            ],
        ),
        (
            "Fujitsu",
            &[
                ("Power Limit", 9, 5, 1),
                ("Power Unit", 9, 0x0b, 1),
                ("PSU Config", 0x2b, 0x6f, 1),
                ("PSU1", 0xe8, 0x6f, 2),
            ],
        ),
        (
            "Intel S2600WT",
            &[
                ("Pwr Unit Status", 9, 0x6f, 0),
                ("Pwr Unit Redund", 9, 0x0b, 1),
                ("System Event Log", 0x10, 0x6f, 0x20),
                ("SAS Mod Presence", 0x15, 8, 1),
            ],
        ),
        ("Cisco UCS", &[("PSU1_STATUS", 8, 0x6f, 1), ("PSU1_AC_OK", 8, 3, 2), ("PSU1_PWRGD", 8, 3, 2)]),
        (
            "Huawei",
            &[
                ("DISK0", 0x0d, 0x6f, 1),
                ("DISK9", 0x0d, 0x6f, 0),
                ("RAID Card BBU", 0x29, 0x6f, 4),
                ("NIC1-1 Link Down", 0x21, 0x6f, 0x100),
            ],
        ),
    ];
    for (server, sensors) in servers {
        let readings = FakeBmc::with(sensors).read();
        assert!(
            readings.len() > 2 && readings.iter().all(|reading| reading.state == PartHealth::Ok),
            "{server}: {readings:?}"
        );
    }
}

#[test]
fn each_fault_has_one_alarm_with_its_consequence() {
    let first = ("PS1 Status", 8, 0x6f, 1);
    let lost_redundancy = ("PS Redundancy", 8, 0x0b, 2);
    let faults: [(&[Sensor], &str); 10] = [
        (
            &[first, ("PS2 Status", 8, 0x6f, 3), lost_redundancy],
            "fault: power supply 2 (PS2 Status) has failed. The host has no redundant power supply",
        ),
        (
            &[first, ("Status", 8, 0x6f, 9), ("Status", 8, 0x6f, 1)],
            "fault: power supply 2 (Status) has no input power",
        ),
        (
            &[first, lost_redundancy],
            "fault: PS Redundancy has lost its redundancy. The host has no redundant power supply",
        ),
        (
            &[("DIMM A1", 0x0c, 0x6f, 0x42)],
            "failing: memory DIMM A1 has had an uncorrectable error. The host may crash at any moment",
        ),
        (
            &[("Drive 0", 0x0d, 0x6f, 0x21), ("Drive 1", 0x0d, 0x6f, 3)],
            "fault: Drive 1 has failed. Its array has lost redundancy, or data",
        ),
        (&[("Drive 0", 0x0d, 0x6f, 0x21), ("Drive 1", 0x0d, 0x6f, 0xa1)], ""),
        (
            &[("CPU Temp", 1, 1, 0xd8)],
            "failing: CPU Temp is critically hot (40 °C). The host may switch itself off",
        ),
        (&[("CPU Temp", 1, 1, 0xc8)], "warning: CPU Temp is too warm (40 °C). Check the cooling"),
        (&[("Inlet Temp", 1, 1, 0xc3)], "fault: Inlet Temp is too low (40 °C). The part may be failing"),
        (
            &[("Fan 2", 4, 7, 4), ("Fans", 4, 0x0b, 2)],
            "fault: Fan 2 is critical. The host has reduced cooling",
        ),
    ];
    for (sensors, expected) in faults {
        assert_eq!(alarms(&FakeBmc::with(sensors).read()).join("|"), expected);
    }
}

#[test]
fn a_supply_that_is_pulled_out_raises_an_alarm() {
    let mut bmc = FakeBmc::with(&[("PS1 Status", 8, 0x6f, 1), ("PS2 Status", 8, 0x6f, 1)]);
    bmc.read();
    bmc.set(&[("PS1 Status", 8, 0x6f, 1), ("PS2 Status", 8, 0x6f, NO_READING)]);
    assert_eq!(
        alarms(&bmc.read()),
        ["fault: power supply 2 (PS2 Status) has been removed. The host has no redundant power supply"]
    );
}

#[test]
fn sensor_that_loses_its_reading_is_reported_as_not_checked() {
    let mut bmc = FakeBmc::with(&[("PS1", 8, 0x6f, 1), ("FAN1", 4, 1, 0xc3), ("FAN2", 4, 1, NO_READING)]);
    bmc.read();
    bmc.set(&[("PS1", 8, 0x6f, NO_READING), ("FAN1", 4, 1, NO_READING), ("FAN2", 4, 1, NO_READING)]);
    assert_eq!(crate::format_states(&bmc.read()), "BMC ok, PS1 not checked, FAN1 not checked, event-log ok");
}

#[test]
fn one_record_can_describe_many_drives() {
    let mut bmc = FakeBmc::with(&[("Drive 15", 0x0d, 0x6f, 1), ("", 0, 0, 1), ("", 0, 0, 3)]);
    bmc.sensors[0].0[23] = 3;
    assert_eq!(alarms(&bmc.read()), ["fault: Drive 17 has failed. Its array has lost redundancy, or data"]);
}

#[test]
fn events_from_before_the_first_reading_are_ignored() {
    let mut bmc = FakeBmc::default();
    let failing = |bmc: &mut FakeBmc| {
        bmc.read().iter().filter(|reading| reading.state == PartHealth::HostFailing).count()
    };
    bmc.log(0x0c, 0x6f, 1, 1);
    assert_eq!([failing(&mut bmc), failing(&mut bmc)], [0, 0]);
    // None of these endangers the host: a corrected error, a deassertion, and a power supply failure.
    for (kind, reading_type, offset) in [(0x0c, 0x6f, 0), (0x0c, 0xef, 1), (8, 0x6f, 1)] {
        bmc.log(kind, reading_type, offset, 2);
    }
    assert_eq!(failing(&mut bmc), 0);
    bmc.log.pop();
    assert_eq!(failing(&mut bmc), 0, "an operator has deleted the newest entry");
    bmc.log.clear();
    bmc.log(0x0c, 0x6f, 1, 3);
    assert_eq!(failing(&mut bmc), 1);
    bmc.log.clear();
    assert_eq!(failing(&mut bmc), 1);
}

#[test]
fn last_free_sessions_are_reserved_for_fencing() {
    for (possible, active, is_read) in [(4, 2, true), (4, 3, false), (1, 1, false), (0, 1, true)] {
        assert_eq!(
            require_spare_sessions(&mut |_, _| Ok(IpmiResponse::Data(vec![1, possible, active]))).is_ok(),
            is_read,
            "{active} of {possible}"
        );
    }
}

fn read_redfish(system: &Value, power: &Value, thermal: &Value) -> Vec<PartReading> {
    combine_part_readings(read_redfish_parts(system, power, thermal), &mut BTreeSet::new())
}

fn read_redfish_parts(system: &Value, power: &Value, thermal: &Value) -> Vec<BmcPart> {
    let mut system = system.clone();
    system["Links"] = json!({ "Chassis": [{ "@odata.id": "/c" }] });
    let mut get = |path: &str| {
        Ok(match path {
            "/s" => Some(system.clone()),
            "/c" => Some(json!({ "Power": { "@odata.id": "/p" }, "Thermal": { "@odata.id": "/t" } })),
            "/p" => Some(power.clone()),
            "/t" => Some(thermal.clone()),
            _ => None,
        })
    };
    redfish::read("/s", &mut get).unwrap()
}

fn part(name: &str, state: &str, health: &str) -> Value {
    json!({ "Name": name, "Status": { "State": state, "Health": health } })
}

fn thermometer(reading: Value, state: &str, health: &str) -> Value {
    let mut thermometer = part("CPU1 Temp", state, health);
    thermometer["ReadingCelsius"] = reading;
    thermometer["UpperThresholdCritical"] = 95.into();
    thermometer
}

/// Returns the state of a sensor, and whether it can move workloads, either by failing the `bmc` probe or by
/// affecting their placement.
fn state_and_may_move_workloads(reading: &PartReading) -> (PartHealth, bool) {
    (reading.state, reading.fails_bmc_probe || !reading.is_ignored_by_placement)
}

#[test]
fn broken_redfish_sensor_does_not_move_workloads() {
    let broken = (PartHealth::Warning, false);
    let hot = (PartHealth::HostFailing, true);
    for (reading, state, expected) in [
        (Value::Null, "UnavailableOffline", broken),
        (Value::Null, "Enabled", broken),
        (json!(97), "UnavailableOffline", broken),
        (json!(255), "Enabled", broken),
        (json!(127), "Enabled", broken),
        (json!(-128), "Enabled", broken),
        (json!(0), "Enabled", broken),
        (json!(41), "Enabled", broken),
        (json!(93), "Enabled", hot),
        (json!(104), "Enabled", hot),
        (json!(2), "Enabled", (PartHealth::Fault, true)),
    ] {
        let thermal = json!({ "Temperatures": [thermometer(reading, state, "Critical")] });
        assert_eq!(
            state_and_may_move_workloads(&read_redfish(&json!({}), &Value::Null, &thermal)[0]),
            expected,
            "{thermal}"
        );
    }
    let power = json!({ "Voltages": [part("12V", "UnavailableOffline", "Critical")] });
    assert_eq!(state_and_may_move_workloads(&read_redfish(&json!({}), &power, &Value::Null)[0]), broken);
    let thermal = json!({ "Fans": [part("Fan 1", "UnavailableOffline", "Critical")] });
    let fan = &read_redfish(&json!({}), &Value::Null, &thermal)[0];
    assert_eq!((fan.state, fan.fails_bmc_probe), (PartHealth::Fault, false));
}

#[test]
fn broken_ipmi_sensor_does_not_move_workloads() {
    let broken = (PartHealth::Warning, false);
    // The thermometer reads half of the raw value, minus 10 °C.
    for (sensor, raw, expected) in [
        (("CPU Temp", 1, 1, 0xd8), 0xff, broken),
        (("CPU Temp", 1, 1, 0xff), 100, broken),
        (("CPU Temp", 1, 1, 0xc3), 20, broken),
        (("DIMM A1", 0x0c, 0x6f, 0x7fff), 0, broken),
        (("CPU Temp", 1, 1, 0xd8), 220, (PartHealth::HostFailing, true)),
    ] {
        let mut bmc = FakeBmc::with(&[sensor]);
        bmc.sensors[0].1[0] = raw;
        assert_eq!(state_and_may_move_workloads(&bmc.read()[1]), expected, "{sensor:?} {raw}");
    }
}

#[test]
fn the_part_that_causes_a_loss_of_redundancy_is_marked() {
    let cases: [(&[Sensor], bool); 6] = [
        (&[("PS2", 8, 0x6f, 3), ("PS1", 8, 0x6f, 1)], true),
        (&[("PS2", 8, 0x6f, 5), ("PS1", 8, 0x6f, 1)], false),
        (&[("Fan 2", 4, 7, 4), ("Fans", 4, 0x0b, 2)], true),
        (&[("Fan 2", 4, 7, 4), ("Fans", 4, 0x0b, 0x20)], false),
        (&[("Drive 1", 0x0d, 0x6f, 3), ("Drive 0", 0x0d, 0x6f, 0x21)], true),
        (&[("Drive 1", 0x0d, 0x6f, 0x43)], false),
    ];
    for (sensors, expected) in cases {
        assert_eq!(FakeBmc::with(sensors).read()[1].has_lost_redundancy, expected, "{sensors:?}");
    }
}

#[test]
fn the_quirks_of_healthy_redfish_services_raise_no_alarm() {
    let system = json!({ "Status": { "Health": "OK" }, "MemorySummary": { "Status": { "HealthRollUp": "OK" } }, "ProcessorSummary": { "Status": { "Health": null } } });
    let power = json!({
        "PowerControl": [part("", "Disabled", "Critical")],
        "PowerSupplies": [part("HpeServerPowerSupply", "Enabled", "OK"), part("HpeServerPowerSupply", "Absent", "Warning"), { "Name": "PSU3" }],
        "Redundancy": part("PS Redundancy", "Disabled", "Critical"),
        "Voltages": [part("", "Enabled", "Warning"), { "Name": "VBAT", "Status": { "State": "Enabled" } }],
    });
    let thermal = json!({
        "Temperatures": [{ "Name": "01-Inlet", "ReadingCelsius": 21, "UpperThresholdCritical": 0, "Status": { "Health": "ok" } }, { "Name": "03-CPU 2", "Status": { "State": "Absent" } }],
        "Fans": [{ "FanName": "Fan 1", "Reading": 23, "ReadingUnits": "Percent", "Status": "OK" }],
    });
    let readings = read_redfish(&system, &power, &thermal);
    let shown: Vec<String> = readings
        .iter()
        .map(|reading| format!("{}: {} {}", reading.name, reading.value, reading.state.name()))
        .collect();
    assert_eq!(
        shown,
        [
            "the memory: no fault ok",
            "power supply 1: no fault ok",
            "01-Inlet: 21 °C ok",
            "Fan 1: 23 % ok",
            "the server: no fault ok"
        ]
    );
}

#[test]
fn removed_redfish_fan_is_reported_as_not_checked() {
    let mut seen_part_ids = BTreeSet::new();
    for (state, expected) in [("Absent", ""), ("Enabled", "fan0 ok"), ("Absent", "fan0 not checked")] {
        let parts =
            read_redfish_parts(&json!({}), &Value::Null, &json!({ "Fans": [part("fan0", state, "OK")] }));
        assert_eq!(crate::format_states(&combine_part_readings(parts, &mut seen_part_ids)), expected);
    }
}

#[test]
fn redfish_reports_each_fault_once() {
    let system =
        json!({ "Status": { "Health": "Critical" }, "MemorySummary": part("", "Enabled", "Critical") });
    let power = json!({
        "PowerSupplies": [part("PS1 Status", "Enabled", "OK"), part("PS2 Status", "UnavailableOffline", "Critical")],
        "Redundancy": [part("PS Redundancy", "Enabled", "Critical")],
    });
    assert_eq!(
        alarms(&read_redfish(
            &system,
            &power,
            &json!({ "Temperatures": [thermometer(json!(98), "Enabled", "Critical")] })
        )),
        [
            "failing: the memory is critical. The host may crash at any moment",
            "fault: power supply PS2 Status has failed, or has no input power. The host has no redundant power supply",
            "failing: CPU1 Temp is critically hot (98 °C). The host may switch itself off",
        ]
    );
    let hidden = read_redfish(&json!({ "Status": { "Health": "Warning" } }), &Value::Null, &Value::Null);
    assert_eq!(
        alarms(&hidden),
        ["warning: the server is rated as degraded by the BMC. See the BMC's web page for details"]
    );
}
