//! Encodes the SCSI commands for persistent reservations, and parses their replies. This module does no I/O.
//!
//! The formats are defined in SPC-4 (INCITS 513):
//! - Section 4.5: sense data.
//! - Sections 6.6 and 7.8.6: INQUIRY, and the Device Identification page of the vital product data (VPD).
//! - Sections 6.15 and 6.16: PERSISTENT RESERVE IN and PERSISTENT RESERVE OUT.

use std::time::Duration;

use palisade_ladder::DeviceError;

use super::key::ReservationKey;
use super::reservation::{
    CommandVerdict, Reservation, ReservationCapabilities, ReservationCommand, malformed_reply_error,
};

/// The maximum number of keys that are read. A cluster of 32 hosts with 8 paths each registers 256 keys. A
/// longer list is rejected, because a partial list cannot prove that a key is absent.
const MAX_KEYS: usize = 512;
/// The reservation type Write Exclusive - Registrants Only, with logical unit scope (SPC-4 table 52).
const WRITE_EXCLUSIVE_REGISTRANTS_ONLY: u8 = 5;

// Operation codes.
const INQUIRY: u8 = 0x12;
const PERSISTENT_RESERVE_IN: u8 = 0x5e;
const PERSISTENT_RESERVE_OUT: u8 = 0x5f;

// Service actions of PERSISTENT RESERVE IN.
const READ_KEYS: u8 = 0x00;
const READ_RESERVATION: u8 = 0x01;
const REPORT_CAPABILITIES: u8 = 0x02;

// Service actions of PERSISTENT RESERVE OUT.
const REGISTER: u8 = 0x00;
const RESERVE: u8 = 0x01;
const PREEMPT_AND_ABORT: u8 = 0x05;
const REGISTER_AND_IGNORE_EXISTING_KEY: u8 = 0x06;
/// The length of the parameter list of PERSISTENT RESERVE OUT.
const PARAMETER_LIST_LEN: u8 = 24;

// Parameters of INQUIRY.
const ENABLE_VPD: u8 = 0x01;
const DEVICE_IDENTIFICATION_PAGE: u8 = 0x83;

// Status codes.
const GOOD: u8 = 0x00;
const CHECK_CONDITION: u8 = 0x02;
const BUSY: u8 = 0x08;
pub(super) const RESERVATION_CONFLICT: u8 = 0x18;
const TASK_SET_FULL: u8 = 0x28;

// Sense keys.
const NOT_READY: u8 = 0x2;
const ILLEGAL_REQUEST: u8 = 0x5;
const UNIT_ATTENTION: u8 = 0x6;

// Additional sense codes.
const LOGICAL_UNIT_NOT_READY: u8 = 0x04;
const INVALID_OPERATION_CODE: u8 = 0x20;
const INVALID_FIELD_IN_CDB: u8 = 0x24;

/// An encoded SCSI command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScsiRequest {
    /// The command descriptor block.
    pub cdb: Vec<u8>,
    /// The data that is sent to the disk.
    pub data_out: Vec<u8>,
    /// The maximum number of bytes that the disk may return.
    pub max_reply_len: usize,
    /// How long the caller will wait for the reply.
    pub timeout: Duration,
}

/// The reply to a SCSI command.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ScsiReply {
    /// The status code, as defined in SAM-5.
    pub status: u8,
    /// The sense data, which describes the error if the status is CHECK CONDITION.
    pub sense: Vec<u8>,
    /// The data that the disk has returned.
    pub data: Vec<u8>,
}

impl ReservationCommand {
    pub(super) fn to_request(self, timeout: Duration) -> ScsiRequest {
        const NO_KEY: [u8; 8] = [0; 8];
        let (action, reservation_key, service_action_key, persist) = match self {
            Self::Register { key, old_key: None, persist } => {
                (REGISTER_AND_IGNORE_EXISTING_KEY, NO_KEY, key.0, persist)
            }
            Self::Register { key, old_key: Some(old_key), persist } => (REGISTER, old_key.0, key.0, persist),
            Self::Reserve { key } => (RESERVE, key.0, NO_KEY, false),
            Self::PreemptAndAbort { key, victim } => (PREEMPT_AND_ABORT, key.0, victim.0, false),
        };
        let mut parameters = Vec::with_capacity(usize::from(PARAMETER_LIST_LEN));
        parameters.extend(reservation_key);
        parameters.extend(service_action_key);
        parameters.extend([0, 0, 0, 0, u8::from(persist), 0, 0, 0]);
        ScsiRequest {
            cdb: vec![
                PERSISTENT_RESERVE_OUT,
                action,
                WRITE_EXCLUSIVE_REGISTRANTS_ONLY,
                0,
                0,
                0,
                0,
                0,
                PARAMETER_LIST_LEN,
                0,
            ],
            data_out: parameters,
            max_reply_len: 0,
            timeout,
        }
    }

    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Register { old_key: None, .. } => "REGISTER AND IGNORE EXISTING KEY",
            Self::Register { old_key: Some(_), .. } => "REGISTER",
            Self::Reserve { .. } => "RESERVE",
            Self::PreemptAndAbort { .. } => "PREEMPT AND ABORT",
        }
    }
}

/// A read-only SCSI command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ScsiQuery {
    Keys,
    Reservation,
    Capabilities,
    Identification,
}

impl ScsiQuery {
    pub(super) fn to_request(self, timeout: Duration) -> ScsiRequest {
        let reply_len: u16 = match self {
            Self::Keys => 8 + 8 * MAX_KEYS as u16,
            Self::Reservation => 24,
            Self::Capabilities => 8,
            Self::Identification => 1024,
        };
        let [high, low] = reply_len.to_be_bytes();
        let reserve_in = |action| vec![PERSISTENT_RESERVE_IN, action, 0, 0, 0, 0, 0, high, low, 0];
        let cdb = match self {
            Self::Keys => reserve_in(READ_KEYS),
            Self::Reservation => reserve_in(READ_RESERVATION),
            Self::Capabilities => reserve_in(REPORT_CAPABILITIES),
            Self::Identification => vec![INQUIRY, ENABLE_VPD, DEVICE_IDENTIFICATION_PAGE, high, low, 0],
        };
        ScsiRequest { cdb, data_out: Vec::new(), max_reply_len: usize::from(reply_len), timeout }
    }

    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Keys => "READ KEYS",
            Self::Reservation => "READ RESERVATION",
            Self::Capabilities => "REPORT CAPABILITIES",
            Self::Identification => "INQUIRY of VPD page 83h",
        }
    }
}

pub(super) fn classify_reply(reply: &ScsiReply) -> CommandVerdict {
    match reply.status {
        GOOD => CommandVerdict::Done,
        RESERVATION_CONFLICT => CommandVerdict::Conflict,
        BUSY | TASK_SET_FULL => CommandVerdict::Retry,
        CHECK_CONDITION => match parse_sense(&reply.sense) {
            Some(Sense { key: UNIT_ATTENTION, .. }) => CommandVerdict::Retry,
            // This path's storage controller is failing over or on standby, so another path may work.
            Some(Sense { key: NOT_READY, code: LOGICAL_UNIT_NOT_READY, qualifier }) => {
                CommandVerdict::PathLost(format!(
                    "the controller is not ready (04h/{qualifier:02x}h), for example during a failover"
                ))
            }
            Some(Sense { key: ILLEGAL_REQUEST, code: INVALID_OPERATION_CODE, qualifier: 0 }) => {
                CommandVerdict::Refused("the disk does not support this command".into())
            }
            Some(Sense { key: ILLEGAL_REQUEST, code: INVALID_FIELD_IN_CDB, qualifier: 0 }) => {
                CommandVerdict::Refused("the disk does not support this service action".into())
            }
            Some(Sense { key, code, qualifier }) => CommandVerdict::Refused(format!(
                "the disk reported an error: sense key {key:x}h, ASC/ASCQ {code:02x}h/{qualifier:02x}h"
            )),
            None => CommandVerdict::Refused("the disk reported an error without details".into()),
        },
        status => CommandVerdict::Refused(format!("the disk returned status {status:02x}h")),
    }
}

struct Sense {
    key: u8,
    /// The additional sense code (ASC).
    code: u8,
    /// The additional sense code qualifier (ASCQ).
    qualifier: u8,
}

fn parse_sense(bytes: &[u8]) -> Option<Sense> {
    let byte = |index: usize| bytes.get(index).copied();
    let response_code = byte(0)? & 0x7f;
    match response_code {
        // Fixed format, which may end before the additional sense code.
        0x70 | 0x71 => Some(Sense {
            key: byte(2)? & 0x0f,
            code: byte(12).unwrap_or_default(),
            qualifier: byte(13).unwrap_or_default(),
        }),
        // Descriptor format.
        0x72 | 0x73 => Some(Sense { key: byte(1)? & 0x0f, code: byte(2)?, qualifier: byte(3)? }),
        _ => None,
    }
}

/// Parses the reply to READ KEYS. A key appears once for each path that is registered with it.
pub(super) fn parse_keys(data: &[u8]) -> Result<Vec<ReservationKey>, DeviceError> {
    let list = reply_payload(data, "READ KEYS")?;
    let (keys, remainder) = list.as_chunks();
    if !remainder.is_empty() {
        return Err(malformed_reply_error("READ KEYS: the disk's answer is incomplete".into()));
    }
    Ok(keys.iter().copied().map(ReservationKey).collect())
}

/// Parses the reply to READ RESERVATION.
pub(super) fn parse_reservation(data: &[u8]) -> Result<Reservation, DeviceError> {
    let rest = reply_payload(data, "READ RESERVATION")?;
    if rest.is_empty() {
        return Ok(Reservation::None);
    }
    let (Some(holder), Some(kind)) = (rest.first_chunk::<8>(), rest.get(13)) else {
        return Err(malformed_reply_error(format!(
            "READ RESERVATION: the disk's answer is incomplete: it has only {} bytes",
            rest.len()
        )));
    };
    Ok(if *kind == WRITE_EXCLUSIVE_REGISTRANTS_ONLY {
        Reservation::RegistrantsOnly { holder: ReservationKey(*holder) }
    } else {
        Reservation::Other { kind: *kind }
    })
}

/// Returns the payload of a reply to PERSISTENT RESERVE IN, whose header consists of a generation counter and
/// the length of the payload. Fails if the payload is truncated.
fn reply_payload<'a>(data: &'a [u8], command: &str) -> Result<&'a [u8], DeviceError> {
    let Some((header, rest)) = data.split_first_chunk::<8>() else {
        return Err(malformed_reply_error(format!(
            "{command}: the disk's answer is incomplete: it has only {} bytes",
            data.len()
        )));
    };
    let [_, _, _, _, length_bytes @ ..] = *header;
    let length = u32::from_be_bytes(length_bytes);
    usize::try_from(length).ok().and_then(|length| rest.get(..length)).ok_or_else(|| {
        malformed_reply_error(format!(
            "{command}: the disk's answer is incomplete: it has {} of {length} bytes",
            rest.len()
        ))
    })
}

/// Parses the reply to REPORT CAPABILITIES.
pub(super) fn parse_capabilities(data: &[u8]) -> Result<ReservationCapabilities, DeviceError> {
    const CAN_PERSIST_THROUGH_POWER_LOSS: u8 = 0x01;
    const TYPE_MASK_VALID: u8 = 0x80;
    const TYPE_MASK_REGISTRANTS_ONLY: u8 = 0x20;

    let Some([_, _, features, flags, type_mask, ..]) = data.first_chunk::<8>() else {
        return Err(malformed_reply_error(format!(
            "REPORT CAPABILITIES: the disk's answer is incomplete: it has only {} bytes",
            data.len()
        )));
    };
    let supports_registrants_only =
        if flags & TYPE_MASK_VALID != 0 { Some(type_mask & TYPE_MASK_REGISTRANTS_ONLY != 0) } else { None };
    Ok(ReservationCapabilities {
        survives_power_loss: features & CAN_PERSIST_THROUGH_POWER_LOSS != 0,
        supports_registrants_only,
    })
}

/// Parses the Device Identification page, and returns the World Wide Identifiers of the logical unit, such as
/// `naa.60014005aabbccdd`. Identifiers of its ports are ignored.
pub(super) fn parse_lun_names(data: &[u8]) -> Result<Vec<String>, DeviceError> {
    const CODE_SET_MASK: u8 = 0x0f;
    const CODE_SET_BINARY: u8 = 0x1;
    const ASSOCIATION_MASK: u8 = 0x30;
    const ASSOCIATION_LOGICAL_UNIT: u8 = 0x00;
    const TYPE_MASK: u8 = 0x0f;
    const TYPE_EUI_64: u8 = 0x2;
    const TYPE_NAA: u8 = 0x3;

    let invalid_page = || malformed_reply_error("the disk's identifiers (VPD page 83h) are not valid".into());
    let (header, rest) = data.split_first_chunk::<4>().ok_or_else(invalid_page)?;
    let [_, page, high, low] = *header;
    if page != DEVICE_IDENTIFICATION_PAGE {
        return Err(invalid_page());
    }
    let page_len = usize::from(u16::from_be_bytes([high, low]));

    // The page is truncated if it is longer than requested. Its complete descriptors are still usable.
    let mut descriptors = rest.get(..page_len).unwrap_or(rest);
    let mut names = Vec::new();
    while let Some((descriptor_header, tail)) = descriptors.split_first_chunk::<4>() {
        let [code_set, flags, _, length] = *descriptor_header;
        let Some((name, next)) = tail.split_at_checked(usize::from(length)) else { break };
        let is_binary = code_set & CODE_SET_MASK == CODE_SET_BINARY;
        let identifies_logical_unit = flags & ASSOCIATION_MASK == ASSOCIATION_LOGICAL_UNIT;
        let prefix = match flags & TYPE_MASK {
            TYPE_EUI_64 => Some("eui."),
            TYPE_NAA => Some("naa."),
            _ => None,
        };
        if is_binary
            && identifies_logical_unit
            && let Some(prefix) = prefix
        {
            names.push(format!("{prefix}{}", hex::encode(name)));
        }
        descriptors = next;
    }
    Ok(names)
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(1);

    /// The expected bytes come from SPC-4 tables 206 and 211, and must not be changed.
    #[test]
    fn commands_encode_to_the_expected_bytes() {
        let own_key = ReservationKey([1, 2, 3, 4, 5, 6, 7, 8]);
        let other_key = ReservationKey([9; 8]);
        let encode = |command: ReservationCommand| command.to_request(TIMEOUT);
        let register = encode(ReservationCommand::Register { key: own_key, old_key: None, persist: true });
        assert_eq!(register.cdb, [0x5f, 0x06, 0x05, 0, 0, 0, 0, 0, 24, 0]);
        assert_eq!(
            register.data_out,
            [0, 0, 0, 0, 0, 0, 0, 0, 1, 2, 3, 4, 5, 6, 7, 8, 0, 0, 0, 0, 1, 0, 0, 0]
        );
        let replace =
            encode(ReservationCommand::Register { key: own_key, old_key: Some(other_key), persist: true });
        assert_eq!(replace.cdb, [0x5f, 0x00, 0x05, 0, 0, 0, 0, 0, 24, 0]);
        assert_eq!(
            replace.data_out,
            [9, 9, 9, 9, 9, 9, 9, 9, 1, 2, 3, 4, 5, 6, 7, 8, 0, 0, 0, 0, 1, 0, 0, 0]
        );
        let reserve = encode(ReservationCommand::Reserve { key: own_key });
        assert_eq!(reserve.cdb, [0x5f, 0x01, 0x05, 0, 0, 0, 0, 0, 24, 0]);
        assert_eq!(
            reserve.data_out,
            [1, 2, 3, 4, 5, 6, 7, 8, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]
        );
        let preempt = encode(ReservationCommand::PreemptAndAbort { key: own_key, victim: other_key });
        assert_eq!(preempt.cdb, [0x5f, 0x05, 0x05, 0, 0, 0, 0, 0, 24, 0]);
        assert_eq!(
            preempt.data_out,
            [1, 2, 3, 4, 5, 6, 7, 8, 9, 9, 9, 9, 9, 9, 9, 9, 0, 0, 0, 0, 0, 0, 0, 0]
        );
        let query_cdb = |query: ScsiQuery| query.to_request(TIMEOUT).cdb;
        assert_eq!(query_cdb(ScsiQuery::Keys), [0x5e, 0, 0, 0, 0, 0, 0, 0x10, 0x08, 0]);
        assert_eq!(query_cdb(ScsiQuery::Reservation), [0x5e, 1, 0, 0, 0, 0, 0, 0, 24, 0]);
        assert_eq!(query_cdb(ScsiQuery::Capabilities), [0x5e, 2, 0, 0, 0, 0, 0, 0, 8, 0]);
        assert_eq!(query_cdb(ScsiQuery::Identification), [0x12, 1, 0x83, 4, 0, 0]);
    }

    /// SAFE-4: a truncated list could make it appear that the fenced host's key has been removed.
    #[test]
    fn a_truncated_list_of_keys_is_rejected() {
        let list = |announced: u8, keys: &[u8]| [&[0, 0, 0, 7, 0, 0, 0, announced], keys].concat();
        assert_eq!(parse_keys(&list(0, &[])).unwrap(), []);
        assert_eq!(
            parse_keys(&list(16, &[[1; 8], [2; 8]].concat())).unwrap(),
            [ReservationKey([1; 8]), ReservationKey([2; 8])]
        );
        assert_eq!(
            parse_keys(&list(8, &[[1; 8], [0; 8]].concat())).unwrap(),
            [ReservationKey([1; 8])],
            "padding must not be parsed as a key"
        );
        for truncated in [list(16, &[1; 8]), list(12, &[1; 12]), list(8, &[]), vec![0; 7], Vec::new()] {
            assert!(
                matches!(parse_keys(&truncated), Err(DeviceError::MalformedResponse { .. })),
                "{truncated:?}"
            );
        }
    }

    #[test]
    fn parses_each_type_of_reservation() {
        let parse_type = |kind: u8| {
            let mut data = vec![0, 0, 0, 7, 0, 0, 0, 16, 1, 1, 1, 1, 1, 1, 1, 1, 0, 0, 0, 0, 0, 0, 0, 0];
            if let Some(byte) = data.get_mut(21) {
                *byte = kind;
            }
            parse_reservation(&data).unwrap()
        };
        assert_eq!(parse_type(5), Reservation::RegistrantsOnly { holder: ReservationKey([1; 8]) });
        for kind in [0x01, 0x03, 0x06, 0x07, 0x08, 0x15] {
            assert_eq!(parse_type(kind), Reservation::Other { kind });
        }
        assert_eq!(parse_reservation(&[0, 0, 0, 7, 0, 0, 0, 0]).unwrap(), Reservation::None);
        assert!(parse_reservation(&[0, 0, 0, 7, 0, 0, 0, 8, 1, 1, 1, 1, 1, 1, 1, 1]).is_err());
    }

    #[test]
    fn classifies_replies_by_status_and_sense_data() {
        let classify_sense =
            |sense: &[u8]| classify_reply(&ScsiReply { status: 2, sense: sense.to_vec(), data: vec![] });
        let classify_fixed_sense = |key: u8, code: u8, qualifier: u8| {
            classify_sense(&[0x70, 0, key, 0, 0, 0, 0, 10, 0, 0, 0, 0, code, qualifier])
        };
        assert_eq!(classify_reply(&ScsiReply::default()), CommandVerdict::Done);
        assert_eq!(
            classify_reply(&ScsiReply { status: 0x18, ..ScsiReply::default() }),
            CommandVerdict::Conflict
        );
        assert_eq!(
            classify_reply(&ScsiReply { status: 0x08, ..ScsiReply::default() }),
            CommandVerdict::Retry
        );
        // The unit attention REGISTRATIONS PREEMPTED, in fixed and in descriptor format.
        assert_eq!(classify_fixed_sense(6, 0x2a, 0x05), CommandVerdict::Retry);
        assert_eq!(classify_sense(&[0x72, 6, 0x2a, 0x05]), CommandVerdict::Retry);
        let describe = |verdict| match verdict {
            CommandVerdict::Refused(reason) => reason,
            other @ (CommandVerdict::Done
            | CommandVerdict::Retry
            | CommandVerdict::Conflict
            | CommandVerdict::PathLost(_)) => {
                format!("{other:?}")
            }
        };
        // After ASYMMETRIC ACCESS STATE TRANSITION or TARGET PORT IN STANDBY STATE, another path may work.
        for qualifier in [0x0a, 0x0b] {
            assert!(matches!(classify_fixed_sense(2, 0x04, qualifier), CommandVerdict::PathLost(_)));
        }
        assert!(
            matches!(classify_fixed_sense(2, 0x3a, 0), CommandVerdict::Refused(_)),
            "a missing medium affects all paths, so it is not a path failure"
        );
        assert!(describe(classify_fixed_sense(5, 0x20, 0)).contains("does not support this command"));
        assert!(describe(classify_fixed_sense(5, 0x24, 0)).contains("does not support this service action"));
        assert_eq!(
            describe(classify_fixed_sense(5, 0x55, 0x04)),
            "the disk reported an error: sense key 5h, ASC/ASCQ 55h/04h"
        );
        assert!(describe(classify_sense(&[])).contains("without details"));
        assert_eq!(
            describe(classify_reply(&ScsiReply { status: 0x40, ..ScsiReply::default() })),
            "the disk returned status 40h"
        );
    }

    #[test]
    fn only_binary_identifiers_of_the_logical_unit_are_returned() {
        let naa = [&[0x01, 0x03, 0, 8][..], &[0x60, 1, 0x40, 5, 0xaa, 0xbb, 0xcc, 0xdd]].concat();
        // The identifier of a target port and the textual identifier must be ignored.
        let port = [&[0x61, 0x93, 0, 8][..], &[0x50, 1, 1, 1, 1, 1, 1, 1]].concat();
        let text = [&[0x02, 0x01, 0, 3][..], b"LIO"].concat();
        let body = [port, text, naa].concat();
        let page = [&[0, 0x83, 0, body.len() as u8][..], &body].concat();
        assert_eq!(parse_lun_names(&page).unwrap(), ["naa.60014005aabbccdd"]);
        assert_eq!(parse_lun_names(&[0, 0x83, 0, 0]).unwrap(), Vec::<String>::new());
        assert!(parse_lun_names(&[0, 0x80, 0, 0]).is_err() && parse_lun_names(&[0]).is_err());
        assert_eq!(
            parse_lun_names(&[0, 0x83, 0, 9, 1, 3, 0, 200, 1]).unwrap(),
            Vec::<String>::new(),
            "a truncated descriptor must be ignored"
        );
    }

    #[test]
    fn parses_support_for_persistence_and_registrants_only_reservations() {
        let parse = |features, flags, type_mask| {
            parse_capabilities(&[0, 8, features, flags, type_mask, 1, 0, 0]).unwrap()
        };
        assert_eq!(
            parse(1, 0x80, 0x20),
            ReservationCapabilities { survives_power_loss: true, supports_registrants_only: Some(true) }
        );
        assert_eq!(
            parse(0, 0x80, 0xca),
            ReservationCapabilities { survives_power_loss: false, supports_registrants_only: Some(false) }
        );
        assert_eq!(
            parse(0x1c, 0, 0),
            ReservationCapabilities { survives_power_loss: false, supports_registrants_only: None }
        );
        assert!(parse_capabilities(&[0, 8, 1]).is_err());
    }
}
