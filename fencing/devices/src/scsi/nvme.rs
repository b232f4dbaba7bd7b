//! Encodes the NVMe commands for reservations, and parses their replies. This module does no I/O.
//!
//! Unlike SCSI, NVMe registers hosts rather than paths. A host is known by its Host Identifier, and has the
//! same key on all of its controllers.
//!
//! All numbers are little-endian. Section numbers refer to the NVM Express Base Specification 2.0, which
//! describes reservations in section 8.19 and their commands in sections 7.2 to 7.5. The Identify Namespace
//! data structure is defined in section 4.1.5.1 of the NVM Command Set Specification 1.0.

use std::time::Duration;

use palisade_ladder::DeviceError;

use super::key::ReservationKey;
use super::reservation::{
    CommandVerdict, HostIdentifier, Registrant, Registrations, Reservation, ReservationCapabilities,
    ReservationCommand, format_uuid, malformed_reply_error,
};

/// The maximum number of entries that are read from a reservation report, which is enough for 32 hosts with 7
/// controllers each. A longer report is rejected, because a partial report cannot prove that a key is absent.
const MAX_CONTROLLERS: usize = 255;
// The sizes in the extended format of a reservation report (section 7.5).
const REPORT_HEADER_BYTES: usize = 64;
const REPORT_ENTRY_BYTES: usize = 64;
/// The size of each data structure that the Identify command returns (section 5.17).
const IDENTIFY_BYTES: usize = 4096;
/// The reservation type that fencing uses (section 7.2).
const WRITE_EXCLUSIVE_REGISTRANTS_ONLY: u8 = 3;
/// The feature identifier of the Host Identifier (section 5.27.1).
const FEATURE_HOST_IDENTIFIER: u32 = 0x81;
/// A flag in the Status Field (section 3.3.3.2).
const DO_NOT_RETRY: u16 = 0x4000;

// Opcodes of admin commands.
const IDENTIFY: u8 = 0x06;
const GET_FEATURES: u8 = 0x0a;

// Opcodes of I/O commands.
const RESERVATION_REGISTER: u8 = 0x0d;
const RESERVATION_REPORT: u8 = 0x0e;
const RESERVATION_ACQUIRE: u8 = 0x11;

// Values in Command Dword 10 of Reservation Register.
const ACTION_REGISTER: u32 = 0;
const ACTION_REPLACE: u32 = 2;
const PERSIST_THROUGH_POWER_LOSS: u32 = 0b11 << 30;

// Values in Command Dword 10 of Reservation Acquire.
const ACTION_ACQUIRE: u32 = 0;
const ACTION_PREEMPT_AND_ABORT: u32 = 2;
const RESERVATION_TYPE_SHIFT: u32 = 8;

// Values in Command Dword 10 of Identify, which select the data structure.
const IDENTIFY_NAMESPACE: u32 = 0x00;
const IDENTIFY_CONTROLLER: u32 = 0x01;
const IDENTIFY_DESCRIPTORS: u32 = 0x03;

/// The flag in Command Dword 11 of Get Features and Reservation Report that selects 128-bit Host Identifiers.
const EXTENDED_HOST_IDENTIFIER: u32 = 1;

// Status code types.
const GENERIC: u16 = 0x0;
const COMMAND_SPECIFIC: u16 = 0x1;
const PATH_RELATED: u16 = 0x3;

/// The queue to which a command is submitted. Each queue has its own set of opcodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NvmeQueue {
    /// The queue for commands that manage the controller.
    Admin,
    /// A queue for commands that access a namespace.
    Io,
}

/// An encoded NVMe command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NvmeRequest {
    /// The queue to which the command is submitted.
    pub queue: NvmeQueue,
    /// The command's opcode.
    pub opcode: u8,
    /// Whether the command carries the id of the namespace.
    pub targets_namespace: bool,
    /// Command Dwords 10 and 11.
    pub dwords: [u32; 2],
    /// The data that is sent to the disk.
    pub data_out: Vec<u8>,
    /// The size of the buffer for the reply, in bytes.
    pub reply_len: usize,
    /// How long the caller will wait for the reply.
    pub timeout: Duration,
}

/// The reply to an NVMe command.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NvmeReply {
    /// The Status Field without its phase tag.
    pub status: u16,
    /// The whole reply buffer. Bytes that the disk did not transfer are zero.
    pub data: Vec<u8>,
}

/// Encodes a command that changes the registrations or the reservation.
pub(super) fn reservation_request(command: ReservationCommand, timeout: Duration) -> NvmeRequest {
    const NO_KEY: [u8; 8] = [0; 8];
    let reservation_type = u32::from(WRITE_EXCLUSIVE_REGISTRANTS_ONLY) << RESERVATION_TYPE_SHIFT;
    let (opcode, dword10, keys) = match command {
        ReservationCommand::Register { key, old_key, persist } => {
            // Always let the controller check the current key, so that a host cannot overwrite the
            // registration of another host with the same Host Identifier.
            let (action, current_key) = match old_key {
                None => (ACTION_REGISTER, NO_KEY),
                Some(old_key) => (ACTION_REPLACE, old_key.to_le_bytes()),
            };
            let persistence = if persist { PERSIST_THROUGH_POWER_LOSS } else { 0 };
            (RESERVATION_REGISTER, action | persistence, [current_key, key.to_le_bytes()])
        }
        ReservationCommand::Reserve { key } => {
            (RESERVATION_ACQUIRE, ACTION_ACQUIRE | reservation_type, [key.to_le_bytes(), NO_KEY])
        }
        ReservationCommand::PreemptAndAbort { key, victim } => (
            RESERVATION_ACQUIRE,
            ACTION_PREEMPT_AND_ABORT | reservation_type,
            [key.to_le_bytes(), victim.to_le_bytes()],
        ),
    };
    NvmeRequest {
        queue: NvmeQueue::Io,
        opcode,
        targets_namespace: true,
        dwords: [dword10, 0],
        data_out: keys.concat(),
        reply_len: 0,
        timeout,
    }
}

pub(super) const fn command_name(command: ReservationCommand) -> &'static str {
    match command {
        ReservationCommand::Register { old_key: None, .. } => "Reservation Register",
        ReservationCommand::Register { old_key: Some(_), .. } => "Reservation Register (replace)",
        ReservationCommand::Reserve { .. } => "Reservation Acquire",
        ReservationCommand::PreemptAndAbort { .. } => "Reservation Acquire (preempt and abort)",
    }
}

/// A read-only NVMe command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NvmeQuery {
    Controller,
    Namespace,
    /// Reads the namespace's identifiers, including its UUID. Requires NVMe 1.3.
    Descriptors,
    HostIdentifier,
    ReservationReport,
}

impl NvmeQuery {
    pub(super) fn to_request(self, timeout: Duration) -> NvmeRequest {
        let identify = |data_structure| NvmeRequest {
            queue: NvmeQueue::Admin,
            opcode: IDENTIFY,
            targets_namespace: data_structure != IDENTIFY_CONTROLLER,
            dwords: [data_structure, 0],
            data_out: Vec::new(),
            reply_len: IDENTIFY_BYTES,
            timeout,
        };
        match self {
            Self::Controller => identify(IDENTIFY_CONTROLLER),
            Self::Namespace => identify(IDENTIFY_NAMESPACE),
            Self::Descriptors => identify(IDENTIFY_DESCRIPTORS),
            Self::HostIdentifier => NvmeRequest {
                queue: NvmeQueue::Admin,
                opcode: GET_FEATURES,
                targets_namespace: false,
                dwords: [FEATURE_HOST_IDENTIFIER, EXTENDED_HOST_IDENTIFIER],
                data_out: Vec::new(),
                reply_len: size_of::<HostIdentifier>(),
                timeout,
            },
            Self::ReservationReport => {
                let reply_len = REPORT_HEADER_BYTES + MAX_CONTROLLERS * REPORT_ENTRY_BYTES;
                // The length is encoded as the number of 32-bit words minus one.
                let encoded_len = reply_len as u32 / 4 - 1;
                NvmeRequest {
                    queue: NvmeQueue::Io,
                    opcode: RESERVATION_REPORT,
                    targets_namespace: true,
                    dwords: [encoded_len, EXTENDED_HOST_IDENTIFIER],
                    data_out: Vec::new(),
                    reply_len,
                    timeout,
                }
            }
        }
    }

    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Controller => "Identify Controller",
            Self::Namespace => "Identify Namespace",
            Self::Descriptors => "Identify (Namespace Identification Descriptors)",
            Self::HostIdentifier => "Get Features (Host Identifier)",
            Self::ReservationReport => "Reservation Report",
        }
    }
}

/// Interprets a Status Field, which contains a status code and its type (section 3.3.3.2).
pub(super) fn classify_status(status: u16) -> CommandVerdict {
    let code_type = (status >> 8) & 0x7;
    let code = status & 0xff;
    let describe = |name: &str| format!("{name} (status {code_type:x}h/{code:02x}h)");
    match (code_type, code) {
        (GENERIC, 0x00) => CommandVerdict::Done,
        (GENERIC, 0x83) => CommandVerdict::Conflict,
        // Command Interrupted and Namespace Not Ready are usually temporary.
        (GENERIC, 0x21 | 0x82) if status & DO_NOT_RETRY == 0 => CommandVerdict::Retry,
        (GENERIC, 0x07 | 0x08) => CommandVerdict::PathLost(describe("Command Aborted")),
        (GENERIC, 0x22) => CommandVerdict::PathLost(describe("Transient Transport Error")),
        (PATH_RELATED, 0x01..=0x03) => {
            CommandVerdict::PathLost(describe("the path is inaccessible (Asymmetric Access State)"))
        }
        (PATH_RELATED, 0x70) => CommandVerdict::PathLost(describe("Host Pathing Error")),
        (PATH_RELATED, 0x71) => CommandVerdict::PathLost(describe("Command Aborted By Host")),
        (PATH_RELATED, _) => CommandVerdict::PathLost(describe("the path failed")),
        (GENERIC, 0x01) => CommandVerdict::Refused(describe(
            "Invalid Command Opcode: the disk does not support reservations",
        )),
        (GENERIC, 0x02) => CommandVerdict::Refused(describe("Invalid Field in Command")),
        (GENERIC, 0x0b) => CommandVerdict::Refused(describe("Invalid Namespace or Format")),
        (GENERIC, 0x15) => CommandVerdict::Refused(describe("Operation Denied")),
        (GENERIC, 0x18) => CommandVerdict::Refused(describe(
            "Host Identifier Inconsistent Format: NVMe reservations need a Host Identifier of 128 bits. Write a unique UUID into /etc/nvme/hostid on this host, and reconnect the disk",
        )),
        (GENERIC, 0x20) => CommandVerdict::Refused(describe("Namespace is Write Protected")),
        (GENERIC, _) => CommandVerdict::Refused(describe("generic error")),
        (COMMAND_SPECIFIC, _) => CommandVerdict::Refused(describe("command-specific error")),
        (_, _) => CommandVerdict::Refused(describe("unknown error")),
    }
}

/// Parses the reply to Reservation Report in the extended format.
pub(super) fn parse_report(data: &[u8]) -> Result<Registrations, DeviceError> {
    const ENTRY_STATUS_OFFSET: usize = 2;
    const ENTRY_KEY_OFFSET: usize = 8;
    const ENTRY_HOST_OFFSET: usize = 16;
    const HOLDS_RESERVATION: u8 = 0x01;
    const NOT_RESERVED: u8 = 0;

    let report_error = |problem: String| {
        malformed_reply_error(format!("{}: {problem}", NvmeQuery::ReservationReport.name()))
    };
    let Some((header, rest)) = data.split_first_chunk::<REPORT_HEADER_BYTES>() else {
        return Err(report_error(format!(
            "the disk's answer is incomplete: it has only {} bytes",
            data.len()
        )));
    };
    let [_, _, _, _, kind, low, high, ..] = *header;
    let count = usize::from(u16::from_le_bytes([low, high]));
    let Some(list) = rest.get(..count * REPORT_ENTRY_BYTES) else {
        return Err(report_error(format!(
            "the disk's answer is incomplete: it should describe {count} controllers, but has only {} bytes",
            rest.len()
        )));
    };

    let mut registrants = Vec::with_capacity(count);
    let mut holder = None;
    for entry in list.as_chunks::<REPORT_ENTRY_BYTES>().0 {
        let byte_at = |index: usize| entry.get(index).copied().unwrap_or_default();
        let key =
            ReservationKey::from_le_bytes(core::array::from_fn(|index| byte_at(ENTRY_KEY_OFFSET + index)));
        let host = HostIdentifier(core::array::from_fn(|index| byte_at(ENTRY_HOST_OFFSET + index)));
        // SAFE-4: NVMe does not report how many bytes were transferred, so a truncated entry shows up only as
        // zeros. That entry could be the fenced host's.
        if host.is_unset() {
            return Err(report_error(format!(
                "the disk's answer is incomplete: one of {count} controllers has no Host Identifier"
            )));
        }
        if byte_at(ENTRY_STATUS_OFFSET) & HOLDS_RESERVATION != 0 {
            holder = Some(key);
        }
        registrants.push(Registrant { key, host: Some(host) });
    }

    let reservation = match (kind, holder) {
        (NOT_RESERVED, _) => Reservation::None,
        (WRITE_EXCLUSIVE_REGISTRANTS_ONLY, Some(holder)) => Reservation::RegistrantsOnly { holder },
        (WRITE_EXCLUSIVE_REGISTRANTS_ONLY, None) => {
            return Err(report_error(
                "the disk has a reservation, but does not report which host holds it".into(),
            ));
        }
        (kind, _) => Reservation::Other { kind },
    };
    Ok(Registrations { registrants, reservation })
}

/// Returns whether the Identify Controller data lists reservations under Optional NVM Command Support (ONCS).
pub(super) fn supports_reservations(controller: &[u8]) -> Result<bool, DeviceError> {
    const ONCS_OFFSET: usize = 520;
    const ONCS_RESERVATIONS: u8 = 0x20;

    match controller.get(ONCS_OFFSET) {
        Some(oncs) => Ok(oncs & ONCS_RESERVATIONS != 0),
        None => Err(short_reply_error(NvmeQuery::Controller, controller)),
    }
}

/// Parses the Reservation Capabilities (RESCAP) in the Identify Namespace data. Returns `None` if the
/// namespace supports no type of reservation.
pub(super) fn parse_capabilities(namespace: &[u8]) -> Result<Option<ReservationCapabilities>, DeviceError> {
    const RESCAP_OFFSET: usize = 31;
    const RESCAP_PERSISTENCE: u8 = 0x01;
    const RESCAP_REGISTRANTS_ONLY: u8 = 0x08;
    const RESCAP_ALL_TYPES: u8 = 0x7e;

    let Some(rescap) = namespace.get(RESCAP_OFFSET) else {
        return Err(short_reply_error(NvmeQuery::Namespace, namespace));
    };
    if rescap & RESCAP_ALL_TYPES == 0 {
        return Ok(None);
    }
    Ok(Some(ReservationCapabilities {
        survives_power_loss: rescap & RESCAP_PERSISTENCE != 0,
        supports_registrants_only: Some(rescap & RESCAP_REGISTRANTS_ONLY != 0),
    }))
}

/// Returns the globally unique identifiers (NGUID and EUI-64) that are set in the Identify Namespace data.
pub(super) fn parse_namespace_names(namespace: &[u8]) -> Result<Vec<String>, DeviceError> {
    let (Some(nguid), Some(eui64)) = (namespace.get(104..120), namespace.get(120..128)) else {
        return Err(short_reply_error(NvmeQuery::Namespace, namespace));
    };
    let is_set = |name: &&[u8]| name.iter().any(|byte| *byte != 0);
    Ok([nguid, eui64].into_iter().filter(is_set).map(|name| format!("eui.{}", hex::encode(name))).collect())
}

/// Returns the globally unique identifiers in a list of Namespace Identification Descriptors.
pub(super) fn parse_descriptor_names(list: &[u8]) -> Result<Vec<String>, DeviceError> {
    const END_OF_LIST: u8 = 0;
    const TYPE_EUI_64: u8 = 1;
    const TYPE_NGUID: u8 = 2;
    const TYPE_UUID: u8 = 3;

    if list.is_empty() {
        return Err(short_reply_error(NvmeQuery::Descriptors, list));
    }
    let mut rest = list;
    let mut names = Vec::new();
    while let Some(([kind, length, _, _], tail)) = rest.split_first_chunk::<4>() {
        let Some((name, next)) = tail.split_at_checked(usize::from(*length)) else { break };
        match (*kind, <&[u8; 16]>::try_from(name)) {
            (END_OF_LIST, _) => break,
            (TYPE_EUI_64 | TYPE_NGUID, _) => names.push(format!("eui.{}", hex::encode(name))),
            (TYPE_UUID, Ok(uuid)) => names.push(format!("uuid.{}", format_uuid(uuid))),
            (_, _) => {}
        }
        rest = next;
    }
    Ok(names)
}

/// Parses the Host Identifier feature. Returns `None` if this host has not set an identifier.
pub(super) fn parse_host_identifier(data: &[u8]) -> Result<Option<HostIdentifier>, DeviceError> {
    let Some(bytes) = data.first_chunk::<16>() else {
        return Err(short_reply_error(NvmeQuery::HostIdentifier, data));
    };
    let identifier = HostIdentifier(*bytes);
    if identifier.is_unset() { Ok(None) } else { Ok(Some(identifier)) }
}

fn short_reply_error(query: NvmeQuery, data: &[u8]) -> DeviceError {
    malformed_reply_error(format!("{}: {} bytes", query.name(), data.len()))
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(1);
    const OWN_KEY: ReservationKey = ReservationKey([1, 2, 3, 4, 5, 6, 7, 8]);
    const OWN_KEY_LE: [u8; 8] = [8, 7, 6, 5, 4, 3, 2, 1];

    /// The expected values come from sections 7.2 and 7.3, and must not be changed.
    #[test]
    fn reservation_commands_have_the_expected_encoding() {
        let encode = |command: ReservationCommand| {
            let request = reservation_request(command, TIMEOUT);
            assert!(request.queue == NvmeQueue::Io && request.targets_namespace && request.dwords[1] == 0);
            (request.opcode, request.dwords[0], request.data_out)
        };
        let other_key = ReservationKey([9, 9, 9, 9, 9, 9, 9, 1]);
        let other_key_le = [1, 9, 9, 9, 9, 9, 9, 9];
        let no_key = [0; 8];
        let register =
            |old_key, persist| encode(ReservationCommand::Register { key: OWN_KEY, old_key, persist });
        assert_eq!(register(None, false), (0x0d, 0x0000_0000, [no_key, OWN_KEY_LE].concat()));
        assert_eq!(register(None, true), (0x0d, 0xc000_0000, [no_key, OWN_KEY_LE].concat()));
        assert_eq!(register(Some(other_key), true), (0x0d, 0xc000_0002, [other_key_le, OWN_KEY_LE].concat()));
        assert_eq!(
            encode(ReservationCommand::Reserve { key: OWN_KEY }),
            (0x11, 0x0300, [OWN_KEY_LE, no_key].concat())
        );
        assert_eq!(
            encode(ReservationCommand::PreemptAndAbort { key: OWN_KEY, victim: other_key }),
            (0x11, 0x0302, [OWN_KEY_LE, other_key_le].concat())
        );
    }

    /// The expected values come from sections 5.15, 5.17 and 7.5, and must not be changed.
    #[test]
    fn queries_have_the_expected_encoding() {
        let encode = |query: NvmeQuery| {
            let request = query.to_request(TIMEOUT);
            assert!(request.data_out.is_empty());
            (request.queue, request.opcode, request.targets_namespace, request.dwords, request.reply_len)
        };
        assert_eq!(encode(NvmeQuery::Controller), (NvmeQueue::Admin, 0x06, false, [1, 0], 4096));
        assert_eq!(encode(NvmeQuery::Namespace), (NvmeQueue::Admin, 0x06, true, [0, 0], 4096));
        assert_eq!(encode(NvmeQuery::Descriptors), (NvmeQueue::Admin, 0x06, true, [3, 0], 4096));
        assert_eq!(encode(NvmeQuery::HostIdentifier), (NvmeQueue::Admin, 0x0a, false, [0x81, 1], 16));
        assert_eq!(encode(NvmeQuery::ReservationReport), (NvmeQueue::Io, 0x0e, true, [4095, 1], 16384));
    }

    /// Returns a report as sent by the NVMe target of Linux 7.3. Two hosts are registered, and the second one
    /// holds the reservation.
    fn report_with_two_hosts() -> Vec<u8> {
        let mut data = vec![0; 16384];
        data[..7].copy_from_slice(&[6, 0, 0, 0, 3, 2, 0]);
        for (offset, is_holder, key, host) in [(64, 0, 0xa2, 0x01), (128, 1, 0xb1, 0x02)] {
            data[offset..offset + 3].copy_from_slice(&[0xff, 0xff, is_holder]);
            data[offset + 8] = key;
            data[offset + 16..offset + 32].copy_from_slice(&[
                0x11, 0x11, 0x11, 0x11, 0x22, 0x22, 0x43, 0x33, 0x84, 0x44, 0x55, 0x55, 0x55, 0x55, 0x55,
                host,
            ]);
        }
        data
    }

    #[test]
    fn parses_the_registrants_and_the_reservation_in_a_report() {
        let report = parse_report(&report_with_two_hosts()).unwrap();
        let [first, second] = report.registrants[..] else { panic!("{report:?}") };
        assert_eq!(
            (first.key, second.key),
            (ReservationKey([0, 0, 0, 0, 0, 0, 0, 0xa2]), ReservationKey([0, 0, 0, 0, 0, 0, 0, 0xb1]))
        );
        assert_eq!(first.host.unwrap().to_string(), "11111111-2222-4333-8444-555555555501");
        assert_eq!(report.reservation, Reservation::RegistrantsOnly { holder: second.key });
        let parse_with_type = |kind: u8| {
            let mut data = report_with_two_hosts();
            data[4] = kind;
            parse_report(&data).unwrap().reservation
        };
        assert_eq!(parse_with_type(0), Reservation::None);
        for kind in [1, 2, 4, 5, 6, 7, 255] {
            assert_eq!(parse_with_type(kind), Reservation::Other { kind });
        }
        assert_eq!(
            parse_report(&[0; 64]).unwrap(),
            Registrations { registrants: vec![], reservation: Reservation::None }
        );
    }

    /// SAFE-4: a truncated report could make it appear that the fenced host's key has been removed.
    #[test]
    fn an_incomplete_report_is_rejected() {
        let complete = report_with_two_hosts();
        for length in [0, 7, 63, 64, 191] {
            assert!(
                matches!(parse_report(&complete[..length]), Err(DeviceError::MalformedResponse { .. })),
                "{length} bytes"
            );
        }
        // After a short transfer, the buffer has its full length and ends in zeros.
        for length in [65, 100, 128, 129, 140, 144] {
            let mut truncated = complete.clone();
            truncated[length..].fill(0);
            let result = parse_report(&truncated);
            assert!(
                matches!(result, Err(DeviceError::MalformedResponse { .. })),
                "{length} bytes transferred: {result:?}"
            );
        }
        let mut without_holder = complete;
        without_holder[130] = 0;
        assert!(
            matches!(parse_report(&without_holder), Err(DeviceError::MalformedResponse { .. })),
            "a reservation without a holder must be rejected"
        );
    }

    #[test]
    fn classifies_and_describes_status_codes() {
        assert_eq!(classify_status(0), CommandVerdict::Done);
        assert_eq!(
            classify_status(0x4083),
            CommandVerdict::Conflict,
            "the Do Not Retry flag, which Linux's target sets, must be ignored"
        );
        assert_eq!(classify_status(0x2083), CommandVerdict::Conflict, "the More flag must be ignored");
        assert_eq!(
            (classify_status(0x82), classify_status(0x21)),
            (CommandVerdict::Retry, CommandVerdict::Retry)
        );
        let describe = |status| match classify_status(status) {
            CommandVerdict::Refused(reason) => format!("refused: {reason}"),
            CommandVerdict::PathLost(reason) => format!("lost: {reason}"),
            other @ (CommandVerdict::Done | CommandVerdict::Retry | CommandVerdict::Conflict) => {
                format!("{other:?}")
            }
        };
        for (status, expected) in [
            (
                0x4001,
                "refused: Invalid Command Opcode: the disk does not support reservations (status 0h/01h)",
            ),
            (0x4018, "refused: Host Identifier Inconsistent Format"),
            (0x4015, "refused: Operation Denied"),
            (0x4082, "refused: generic error (status 0h/82h)"),
            (0x4183, "refused: command-specific error (status 1h/83h)"),
            (0x0783, "refused: unknown error (status 7h/83h)"),
            (0x0370, "lost: Host Pathing Error"),
            (0x0371, "lost: Command Aborted By Host"),
            (0x0302, "lost: the path is inaccessible (Asymmetric Access State)"),
            (0x0007, "lost: Command Aborted"),
        ] {
            assert!(describe(status).starts_with(expected), "{status:x}h: {}", describe(status));
        }
    }

    #[test]
    fn parses_the_identifiers_of_a_namespace() {
        let mut namespace = vec![0; 4096];
        assert_eq!(parse_namespace_names(&namespace).unwrap(), Vec::<String>::new());
        namespace[104..120].copy_from_slice(&[0x6e; 16]);
        namespace[120..128].copy_from_slice(&[0, 0x25, 0x38, 0x5b, 0x71, 0xb0, 0x0f, 0]);
        assert_eq!(
            parse_namespace_names(&namespace).unwrap(),
            [format!("eui.{}", "6e".repeat(16)), "eui.0025385b71b00f00".into()]
        );
        let uuid =
            [0xe6, 0x3a, 0xd6, 0x39, 0xd3, 0x98, 0x4b, 0xb1, 0x9c, 0xb4, 0x8f, 0x7a, 0xbb, 0x3e, 0x69, 0x10];
        let list = [&[3, 16, 0, 0][..], &uuid, &[4, 1, 0, 0, 0], &[1, 8, 0, 0], &[7; 8], &[0; 4000]].concat();
        assert_eq!(
            parse_descriptor_names(&list).unwrap(),
            ["uuid.e63ad639-d398-4bb1-9cb4-8f7abb3e6910", "eui.0707070707070707"]
        );
        assert_eq!(
            parse_descriptor_names(&[3, 200, 0, 0, 1]).unwrap(),
            Vec::<String>::new(),
            "a truncated descriptor must be ignored"
        );
        assert!(parse_descriptor_names(&[]).is_err() && parse_namespace_names(&[0; 127]).is_err());
    }

    #[test]
    fn detects_missing_reservation_support_and_a_missing_host_identifier() {
        let mut controller = vec![0; 4096];
        let mut namespace = vec![0; 4096];
        // Linux's NVMe target reports support for Write Zeroes, Dataset Management and reservations.
        controller[520] = 0x2c;
        assert!(supports_reservations(&controller).unwrap());
        controller[520] = 0x0c;
        assert!(
            !supports_reservations(&controller).unwrap()
                && supports_reservations(&controller[..520]).is_err()
        );
        for (rescap, expected) in [
            (0x00, None),
            (0x81, None),
            (
                0xfe,
                Some(ReservationCapabilities {
                    survives_power_loss: false,
                    supports_registrants_only: Some(true),
                }),
            ),
            (
                0x09,
                Some(ReservationCapabilities {
                    survives_power_loss: true,
                    supports_registrants_only: Some(true),
                }),
            ),
            (
                0x77,
                Some(ReservationCapabilities {
                    survives_power_loss: true,
                    supports_registrants_only: Some(false),
                }),
            ),
        ] {
            namespace[31] = rescap;
            assert_eq!(parse_capabilities(&namespace).unwrap(), expected, "{rescap:02x}h");
        }
        assert!(parse_capabilities(&namespace[..31]).is_err());
        assert_eq!(
            parse_host_identifier(&[0; 16]).unwrap(),
            None,
            "an identifier of zeros means that none is set"
        );
        assert_eq!(parse_host_identifier(&[7; 16]).unwrap(), Some(HostIdentifier([7; 16])));
        assert!(parse_host_identifier(&[7; 8]).is_err(), "a 64-bit identifier must be rejected");
    }
}
