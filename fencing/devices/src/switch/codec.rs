//! Builds the SNMP requests for a switch port, and interprets the responses (IF-MIB, RFC 2863).
//!
//! A port has an administrative status, which is what it is configured to be, and an operational status,
//! which is what it actually is. A port counts as off only if both are down. This module does no I/O.

use palisade_ladder::{DeviceError, DeviceReading};

use super::ber::Oid;
use super::message::{SnmpValue, VarBind, error_name, is_access_denied, status};

// Columns of the interface tables. Appending a port's index gives the identifier of that port's value.
const IF_ADMIN_STATUS: [u32; 10] = [1, 3, 6, 1, 2, 1, 2, 2, 1, 7];
const IF_OPER_STATUS: [u32; 10] = [1, 3, 6, 1, 2, 1, 2, 2, 1, 8];
const IF_NAME: [u32; 11] = [1, 3, 6, 1, 2, 1, 31, 1, 1, 1, 1];
const IF_ALIAS: [u32; 11] = [1, 3, 6, 1, 2, 1, 31, 1, 1, 1, 18];

// Values of `ifAdminStatus`.
pub(super) const ADMIN_UP: i64 = 1;
pub(super) const ADMIN_DOWN: i64 = 2;

// Values of `ifOperStatus`. RFC 2863 defines the values from 1 to 7.
const OPER_UP: i64 = 1;
const OPER_DOWN: i64 = 2;
const OPER_NOT_PRESENT: i64 = 6;
const OPER_LOWER_LAYER_DOWN: i64 = 7;

/// The current state of one port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct PortState {
    /// The port's `ifName`, if the switch reports one.
    pub(super) name: Option<Vec<u8>>,
    /// The port's `ifAlias`, which is the description that the switch's administrator has set.
    pub(super) alias: Vec<u8>,
    pub(super) admin_status: i64,
    pub(super) oper_status: i64,
}

impl PortState {
    /// Returns `On` if the port is enabled, and `Off` if it is disabled and down.
    ///
    /// SAFE-4: a port counts as off only if it is disabled and has actually gone down. `notPresent` and
    /// `lowerLayerDown` count as down, because no frames pass in these states (RFC 2863 section 3.1.14).
    ///
    /// An enabled port reads as on even without a link, because the link is missing whenever the host is
    /// powered off.
    pub(super) fn reading(&self) -> DeviceReading {
        match (self.admin_status, self.oper_status) {
            (ADMIN_DOWN, OPER_DOWN | OPER_NOT_PRESENT | OPER_LOWER_LAYER_DOWN) => DeviceReading::Off,
            (ADMIN_UP, OPER_UP..=OPER_LOWER_LAYER_DOWN) => DeviceReading::On,
            // The port is disabled but not down yet, or has an unexpected status.
            (_, _) => DeviceReading::Unknown,
        }
    }

    /// Returns the bindings of the request for the state of the port at `index`.
    pub(super) fn query_bindings(index: u32) -> Vec<VarBind> {
        let request = |column: &[u32]| (instance(column, index), SnmpValue::Null);
        vec![request(&IF_NAME), request(&IF_ALIAS), request(&IF_ADMIN_STATUS), request(&IF_OPER_STATUS)]
    }

    /// Parses the response to [`Self::query_bindings`]. Returns `None` if the switch has no port at `index`.
    pub(super) fn parse(index: u32, response: &[VarBind]) -> Result<Option<Self>, DeviceError> {
        let admin_status = find_integer(response, &instance(&IF_ADMIN_STATUS, index))?;
        let oper_status = find_integer(response, &instance(&IF_OPER_STATUS, index))?;
        let (Some(admin_status), Some(oper_status)) = (admin_status, oper_status) else { return Ok(None) };
        let Some(alias) = find_text(response, &instance(&IF_ALIAS, index))? else {
            // SAFE-4: the alias is the only evidence that the port belongs to the configured host.
            let code = format!(
                "the port with index {index} has no description (ifAlias). On the switch, set this description to the `alias` of the fence device (default: the host's name)"
            );
            return Err(DeviceError::Refused { code });
        };
        let name = find_text(response, &instance(&IF_NAME, index))?;
        Ok(Some(Self { name, alias, admin_status, oper_status }))
    }
}

/// Returns the bindings of the request that enables or disables a port.
pub(super) fn admin_status_bindings(index: u32, admin_status: i64) -> Vec<VarBind> {
    vec![(instance(&IF_ADMIN_STATUS, index), SnmpValue::Integer(admin_status))]
}

/// Returns the bindings of a request that tests write access without changing anything.
///
/// The request writes a string to an integer, so it always fails. A switch checks access before it checks the
/// type (RFC 3416 section 4.2.5), so the error shows whether the login may write.
pub(super) fn write_test_bindings(index: u32) -> Vec<VarBind> {
    vec![(instance(&IF_ADMIN_STATUS, index), SnmpValue::Text(Vec::new()))]
}

/// Returns an error if the status is `notWritable`, which means that no login can disable a port through SNMP
/// on this switch. A missing permission has other codes (RFC 3416 section 4.2.5).
pub(super) fn not_writable_failure(error_status: i64) -> Option<DeviceError> {
    if error_status != status::NOT_WRITABLE {
        return None;
    }
    let code = "notWritable: this switch does not support disabling a port by SNMP (Junos and RouterOS never do). Use the vendor's fence agent \
                (`kind = \"agent\"`) or another device";
    Some(DeviceError::Refused { code: code.to_owned() })
}

/// Returns whether the error from [`write_test_bindings`] shows that the login may write, or `None` if the
/// error is inconclusive.
pub(super) fn may_write(error_status: i64) -> Option<bool> {
    if is_access_denied(error_status) {
        return Some(false);
    }
    match error_status {
        status::BAD_VALUE
        | status::WRONG_TYPE
        | status::WRONG_LENGTH
        | status::WRONG_ENCODING
        | status::WRONG_VALUE => Some(true),
        _ => None,
    }
}

/// Returns the identifier at which the SNMP walk over the names of all ports begins.
pub(super) fn port_names_oid() -> Oid {
    IF_NAME.to_vec()
}

/// The contents of one response during a walk over the port names.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct WalkStep {
    /// The index and name of each port in the response.
    pub(super) ports: Vec<(u32, Vec<u8>)>,
    /// The identifier for the next request, or `None` if the walk is complete.
    pub(super) continue_after: Option<Oid>,
}

/// Parses the response to a request for the port names that follow `from`.
pub(super) fn parse_walk_step(from: &Oid, response: &[VarBind]) -> Result<WalkStep, DeviceError> {
    let mut ports = Vec::new();
    let mut last = from.clone();
    for (oid, value) in response {
        let Some([index]) = oid.strip_prefix(&IF_NAME) else {
            return Ok(WalkStep { ports, continue_after: None });
        };
        match value {
            SnmpValue::Absent => return Ok(WalkStep { ports, continue_after: None }),
            SnmpValue::Text(name) => ports.push((*index, name.clone())),
            SnmpValue::Integer(_) | SnmpValue::Null | SnmpValue::Other => {}
        }
        if *oid <= last {
            // If the identifiers do not increase, the walk might never end.
            return Err(DeviceError::MalformedResponse {
                detail: "SNMP: the switch lists its ports in the wrong order".to_owned(),
            });
        }
        last.clone_from(oid);
    }
    let continue_after = if last == *from { None } else { Some(last) };
    Ok(WalkStep { ports, continue_after })
}

/// Returns the error for a failed request to enable or disable a port.
///
/// `Refused` and `PrivilegeTooLow` tell the caller that nothing has changed. These two errors are not used if
/// the request was transmitted more than once, because another transmission may have succeeded, or if the
/// switch failed while applying the change.
pub(super) fn set_failure(error_status: i64, transmissions: u32) -> DeviceError {
    let name = error_name(error_status);
    let failed_while_applying =
        matches!(error_status, status::GEN_ERR | status::COMMIT_FAILED | status::UNDO_FAILED);
    if transmissions > 1 || failed_while_applying {
        return DeviceError::MalformedResponse {
            detail: format!("SNMP: the switch reported the error {name}. The command may have taken effect"),
        };
    }
    if let Some(error) = not_writable_failure(error_status) {
        return error;
    }
    if is_access_denied(error_status) {
        return DeviceError::PrivilegeTooLow {
            detail: format!(
                "this SNMP login lacks permission to open or close the port (ifAdminStatus): {name}. Give the login write access on the switch"
            ),
        };
    }
    DeviceError::Refused { code: name.to_owned() }
}

/// Returns the identifier of the value in `column` for the port at `index`.
fn instance(column: &[u32], index: u32) -> Oid {
    column.iter().copied().chain([index]).collect()
}

fn find_integer(response: &[VarBind], oid: &Oid) -> Result<Option<i64>, DeviceError> {
    match find_value(response, oid)? {
        SnmpValue::Integer(number) => Ok(Some(*number)),
        SnmpValue::Absent => Ok(None),
        SnmpValue::Text(_) | SnmpValue::Null | SnmpValue::Other => {
            Err(malformed_response("the switch reported the port's status in an unknown format"))
        }
    }
}

fn find_text(response: &[VarBind], oid: &Oid) -> Result<Option<Vec<u8>>, DeviceError> {
    match find_value(response, oid)? {
        SnmpValue::Text(text) => Ok(Some(text.clone())),
        SnmpValue::Absent => Ok(None),
        SnmpValue::Integer(_) | SnmpValue::Null | SnmpValue::Other => {
            Err(malformed_response("the switch does not report the port's name or description as text"))
        }
    }
}

fn find_value<'a>(response: &'a [VarBind], oid: &Oid) -> Result<&'a SnmpValue, DeviceError> {
    match response.iter().find(|(candidate, _)| candidate == oid) {
        Some((_, value)) => Ok(value),
        None => Err(malformed_response("the switch's answer does not contain a requested value")),
    }
}

fn malformed_response(detail: &str) -> DeviceError {
    DeviceError::MalformedResponse { detail: format!("SNMP: {detail}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn port(admin: i64, oper: i64) -> PortState {
        PortState { name: None, alias: b"b".to_vec(), admin_status: admin, oper_status: oper }
    }

    /// SAFE-4: covers all defined status values, and some undefined ones.
    #[test]
    fn a_port_reads_as_off_only_if_disabled_and_down() {
        for oper in 0..=9 {
            let off = matches!(oper, 2 | 6 | 7);
            assert_eq!(port(2, oper).reading() == DeviceReading::Off, off, "admin down, oper {oper}");
            let on = if (1..=7).contains(&oper) { DeviceReading::On } else { DeviceReading::Unknown };
            assert_eq!(port(1, oper).reading(), on, "admin up, oper {oper}");
            for admin in [0, 3, 4, -1] {
                assert_eq!(port(admin, oper).reading(), DeviceReading::Unknown, "admin {admin}, oper {oper}");
            }
        }
    }

    #[test]
    fn parses_only_a_complete_and_well_formed_port_state() {
        let mut response = PortState::query_bindings(7);
        response[0].1 = SnmpValue::Text(b"Gi1/0/7".to_vec());
        response[1].1 = SnmpValue::Text(b"b".to_vec());
        response[2].1 = SnmpValue::Integer(2);
        response[3].1 = SnmpValue::Integer(1);
        let parsed = PortState::parse(7, &response).unwrap().unwrap();
        assert_eq!(parsed, PortState { name: Some(b"Gi1/0/7".to_vec()), ..port(2, 1) });
        assert!(matches!(PortState::parse(8, &response), Err(DeviceError::MalformedResponse { .. })));
        response[3].1 = SnmpValue::Absent;
        assert_eq!(PortState::parse(7, &response), Ok(None));
        response[3].1 = SnmpValue::Text(Vec::new());
        assert!(matches!(PortState::parse(7, &response), Err(DeviceError::MalformedResponse { .. })));
        response[3].1 = SnmpValue::Integer(1);
        response[1].1 = SnmpValue::Absent;
        assert!(matches!(PortState::parse(7, &response), Err(DeviceError::Refused { .. })));
    }

    #[test]
    fn a_walk_stops_at_the_end_of_the_column_and_rejects_unordered_ports() {
        let name =
            |index: u32| (instance(&IF_NAME, index), SnmpValue::Text(vec![u8::try_from(index).unwrap()]));
        let step = parse_walk_step(&port_names_oid(), &[name(1), name(5)]).unwrap();
        assert_eq!((step.ports.len(), step.continue_after), (2, Some(instance(&IF_NAME, 5))));
        let other = (instance(&IF_ALIAS, 1), SnmpValue::Text(Vec::new()));
        assert_eq!(
            parse_walk_step(&port_names_oid(), &[name(1), other]).unwrap(),
            WalkStep { ports: vec![(1, vec![1])], continue_after: None }
        );
        assert_eq!(
            parse_walk_step(&port_names_oid(), &[]).unwrap(),
            WalkStep { ports: Vec::new(), continue_after: None }
        );
        assert!(parse_walk_step(&port_names_oid(), &[name(5), name(1)]).is_err());
        assert!(parse_walk_step(&instance(&IF_NAME, 5), &[name(5)]).is_err());
    }

    #[test]
    fn a_failed_set_counts_as_refused_only_if_it_cannot_have_taken_effect() {
        assert!(matches!(set_failure(16, 1), DeviceError::PrivilegeTooLow { .. }));
        assert!(matches!(set_failure(10, 1), DeviceError::Refused { .. }));
        assert!(
            matches!(set_failure(17, 1), DeviceError::Refused { code } if code.contains("Junos")),
            "this error must not be reported as a missing permission"
        );
        for (status, transmissions) in [(5, 1), (14, 1), (15, 1), (16, 2), (10, 2)] {
            assert!(
                matches!(set_failure(status, transmissions), DeviceError::MalformedResponse { .. }),
                "status {status} after {transmissions} transmissions"
            );
        }
    }
}
