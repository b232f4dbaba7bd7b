//! What a switch says of its ports: the objects of IF-MIB (RFC 2863), and what they mean for a fence. Pure.

use palisade_ladder::{DeviceError, DeviceReading};

use super::ber::Oid;
use super::message::{SnmpValue, VarBind, error_name, is_access_denied};

/// ifAdminStatus, ifOperStatus, ifName, ifAlias: columns; a port's index follows.
const ADMIN: [u32; 10] = [1, 3, 6, 1, 2, 1, 2, 2, 1, 7];
const OPER: [u32; 10] = [1, 3, 6, 1, 2, 1, 2, 2, 1, 8];
const NAME: [u32; 11] = [1, 3, 6, 1, 2, 1, 31, 1, 1, 1, 1];
const ALIAS: [u32; 11] = [1, 3, 6, 1, 2, 1, 31, 1, 1, 1, 18];

/// ifAdminStatus.
pub(super) const ADMIN_UP: i64 = 1;
pub(super) const ADMIN_DOWN: i64 = 2;
/// ifOperStatus beside up and down; the last of those that RFC 2863 knows.
const NOT_PRESENT: i64 = 6;
const LOWER_LAYER_DOWN: i64 = 7;

/// One port as it is now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct PortState {
    /// ifName, where the switch tells one.
    pub(super) name: Option<Vec<u8>>,
    /// ifAlias: what its operator calls it.
    pub(super) alias: Vec<u8>,
    /// What it is told to be.
    pub(super) admin_status: i64,
    /// What it is.
    pub(super) oper_status: i64,
}

impl PortState {
    /// SAFE-4: off is only a port that is told to be closed and is. Both notPresent (its module is pulled) and lowerLayerDown are
    /// kinds of down (RFC 2863 section 3.1.14): no frame passes. On is a port that is told to be open, with a link or without: it
    /// is not cut, and what is opened for a host that is still off has no link before that host is up.
    pub(super) fn reading(&self) -> DeviceReading {
        match (self.admin_status, self.oper_status) {
            (ADMIN_DOWN, ADMIN_DOWN | NOT_PRESENT | LOWER_LAYER_DOWN) => DeviceReading::Off,
            (ADMIN_UP, ADMIN_UP..=LOWER_LAYER_DOWN) => DeviceReading::On,
            // Told to be closed and not yet so; or a status that the standard does not know.
            (_, _) => DeviceReading::Unknown,
        }
    }

    /// What is asked about the port with this index.
    pub(super) fn query_bindings(index: u32) -> Vec<VarBind> {
        let at = |column: &[u32]| (instance(column, index), SnmpValue::Null);
        vec![at(&NAME), at(&ALIAS), at(&ADMIN), at(&OPER)]
    }

    /// Reads the answer. `None`: there is no such port.
    pub(super) fn parse(index: u32, answer: &[VarBind]) -> Result<Option<Self>, DeviceError> {
        let garbage = |detail: &str| DeviceError::MalformedResponse { detail: format!("SNMP: {detail}") };
        let told = |column: &[u32]| {
            let object = instance(column, index);
            let found = answer.iter().find(|(told, _)| *told == object);
            found
                .map(|(_, value)| value)
                .ok_or_else(|| garbage("the switch's answer does not contain a requested value"))
        };
        let status = |column: &[u32]| match told(column)? {
            SnmpValue::Integer(status) => Ok(Some(*status)),
            SnmpValue::Absent => Ok(None),
            SnmpValue::Text(_) | SnmpValue::Null | SnmpValue::Other => {
                Err(garbage("the switch reported the port's status in an unknown format"))
            }
        };
        let text = |column: &[u32]| match told(column)? {
            SnmpValue::Text(text) => Ok(Some(text.clone())),
            SnmpValue::Absent => Ok(None),
            SnmpValue::Integer(_) | SnmpValue::Null | SnmpValue::Other => {
                Err(garbage("the switch does not report the port's name or description as text"))
            }
        };
        let (Some(admin), Some(oper)) = (status(&ADMIN)?, status(&OPER)?) else { return Ok(None) };
        let Some(alias) = text(&ALIAS)? else {
            // SAFE-4: nothing else binds a port to its host.
            let code = format!(
                "the port with index {index} has no description (ifAlias). On the switch, set this description to the `alias` of the fence device (default: the host's name)"
            );
            return Err(DeviceError::Refused { code });
        };
        Ok(Some(Self { name: text(&NAME)?, alias, admin_status: admin, oper_status: oper }))
    }
}

/// What opens or closes a port.
pub(super) fn admin_status_bindings(index: u32, admin: i64) -> Vec<VarBind> {
    vec![(instance(&ADMIN, index), SnmpValue::Integer(admin))]
}

/// A write that no switch can carry out: a text where a number belongs. Whether the login may write there is found out before the
/// type is looked at (RFC 3416 section 4.2.5).
pub(super) fn write_test_bindings(index: u32) -> Vec<VarBind> {
    vec![(instance(&ADMIN, index), SnmpValue::Text(Vec::new()))]
}

/// notWritable: no login can close a port of this switch by SNMP. RFC 3416 section 4.2.5 has other words for a missing right.
const NOT_WRITABLE: i64 = 17;

/// What that means for a fence.
pub(super) fn not_writable_failure(status: i64) -> Option<DeviceError> {
    let code = "notWritable: this switch does not support disabling a port by SNMP (Junos and RouterOS never do). Use the vendor's fence agent \
                (`kind = \"agent\"`) or another device";
    (status == NOT_WRITABLE).then(|| DeviceError::Refused { code: code.to_owned() })
}

/// Whether the answer to [`write_test_bindings`] says that the login may write. `None`: it does not say.
pub(super) fn may_write(status: i64) -> Option<bool> {
    match status {
        status if is_access_denied(status) => Some(false),
        // badValue, wrongType, wrongLength, wrongEncoding, wrongValue
        3 | 7..=10 => Some(true),
        _ => None,
    }
}

/// Where a walk through the ports' names begins.
pub(super) fn port_names_oid() -> Oid {
    NAME.to_vec()
}

/// Ports by index and name, and where a walk through them goes on; `None` at its end.
pub(super) type Step = (Vec<(u32, Vec<u8>)>, Option<Oid>);

/// One step of that walk.
pub(super) fn parse_walk_step(from: &Oid, answer: &[VarBind]) -> Result<Step, DeviceError> {
    let mut ports = Vec::new();
    let mut last = from.clone();
    for (object, value) in answer {
        let Some([index]) = object.strip_prefix(&NAME) else { return Ok((ports, None)) };
        match value {
            SnmpValue::Absent => return Ok((ports, None)),
            SnmpValue::Text(name) => ports.push((*index, name.clone())),
            SnmpValue::Integer(_) | SnmpValue::Null | SnmpValue::Other => {}
        }
        if *object <= last {
            // Walked on, it would never end.
            return Err(DeviceError::MalformedResponse {
                detail: "SNMP: the switch lists its ports in the wrong order".to_owned(),
            });
        }
        last.clone_from(object);
    }
    let next = (last != *from).then_some(last);
    Ok((ports, next))
}

/// What an error says of an order. With more than one copy of it on its way nothing says that none was carried out.
pub(super) fn order_failure(status: i64, copies: u32) -> DeviceError {
    let name = error_name(status);
    if copies > 1 || matches!(status, 5 | 14 | 15) {
        // genErr, commitFailed, undoFailed
        return DeviceError::MalformedResponse {
            detail: format!("SNMP: the switch reported the error {name}. The command may have taken effect"),
        };
    }
    if let Some(failure) = not_writable_failure(status) {
        return failure;
    }
    match is_access_denied(status) {
        true => DeviceError::PrivilegeTooLow {
            detail: format!(
                "this SNMP login lacks permission to open or close the port (ifAdminStatus): {name}. Give the login write access on the switch"
            ),
        },
        false => DeviceError::Refused { code: name.to_owned() },
    }
}

fn instance(column: &[u32], index: u32) -> Oid {
    column.iter().copied().chain([index]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn port(admin: i64, oper: i64) -> PortState {
        PortState { name: None, alias: b"b".to_vec(), admin_status: admin, oper_status: oper }
    }

    /// SAFE-4
    #[test]
    fn a_port_is_off_only_if_it_is_told_so_and_is_so_and_on_whenever_it_is_told_to_be_open() {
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
    fn an_answer_about_another_port_is_none_and_a_port_without_alias_is_no_device() {
        let mut answer = PortState::query_bindings(7);
        answer[0].1 = SnmpValue::Text(b"Gi1/0/7".to_vec());
        answer[1].1 = SnmpValue::Text(b"b".to_vec());
        answer[2].1 = SnmpValue::Integer(2);
        answer[3].1 = SnmpValue::Integer(1);
        let read = PortState::parse(7, &answer).unwrap().unwrap();
        assert_eq!(read, PortState { name: Some(b"Gi1/0/7".to_vec()), ..port(2, 1) });
        assert!(matches!(PortState::parse(8, &answer), Err(DeviceError::MalformedResponse { .. })));
        answer[3].1 = SnmpValue::Absent;
        assert_eq!(PortState::parse(7, &answer), Ok(None));
        answer[3].1 = SnmpValue::Text(Vec::new());
        assert!(matches!(PortState::parse(7, &answer), Err(DeviceError::MalformedResponse { .. })));
        answer[3].1 = SnmpValue::Integer(1);
        answer[1].1 = SnmpValue::Absent;
        assert!(matches!(PortState::parse(7, &answer), Err(DeviceError::Refused { .. })));
    }

    #[test]
    fn a_walk_ends_with_the_column_and_never_goes_in_circles() {
        let name = |index: u32| (instance(&NAME, index), SnmpValue::Text(vec![u8::try_from(index).unwrap()]));
        let (ports, next) = parse_walk_step(&port_names_oid(), &[name(1), name(5)]).unwrap();
        assert_eq!((ports.len(), next), (2, Some(instance(&NAME, 5))));
        let other = (instance(&ALIAS, 1), SnmpValue::Text(Vec::new()));
        assert_eq!(
            parse_walk_step(&port_names_oid(), &[name(1), other]).unwrap(),
            (vec![(1, vec![1])], None)
        );
        assert_eq!(parse_walk_step(&port_names_oid(), &[]).unwrap(), (Vec::new(), None));
        assert!(parse_walk_step(&port_names_oid(), &[name(5), name(1)]).is_err());
        assert!(parse_walk_step(&instance(&NAME, 5), &[name(5)]).is_err());
    }

    #[test]
    fn an_error_says_that_nothing_was_done_only_where_the_standard_says_so() {
        assert!(matches!(order_failure(16, 1), DeviceError::PrivilegeTooLow { .. }));
        assert!(matches!(order_failure(10, 1), DeviceError::Refused { .. }));
        assert!(
            matches!(order_failure(17, 1), DeviceError::Refused { code } if code.contains("Junos")),
            "not a missing right"
        );
        for (status, copies) in [(5, 1), (14, 1), (15, 1), (16, 2), (10, 2)] {
            assert!(
                matches!(order_failure(status, copies), DeviceError::MalformedResponse { .. }),
                "{status}, {copies} copies"
            );
        }
    }
}
