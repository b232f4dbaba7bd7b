//! What is said to a SCSI logical unit and what it answers, as bytes. Pure.
//!
//! Commands and parameter data: SPC-4 (INCITS 513), 6.15 PERSISTENT RESERVE IN, 6.16 PERSISTENT RESERVE OUT, 6.6 INQUIRY, 7.8.6 Device
//! Identification VPD page, 4.5 sense data.

use std::time::Duration;

use palisade_ladder::DeviceError;

use super::key::ReservationKey;
use super::reservation::{
    CommandVerdict, Reservation, ReservationCapabilities, ReservationCommand, garbled_reply_error,
};

/// More registrations than 32 hosts with 8 paths each have. A list that is longer is not read in part: it proves nothing.
const KEYS_MAX: usize = 512;
/// Write Exclusive - Registrants Only (SPC-4 table 52), logical unit scope.
const WERO: u8 = 5;
const GOOD: u8 = 0x00;
const CHECK_CONDITION: u8 = 0x02;
pub(super) const RESERVATION_CONFLICT: u8 = 0x18;

/// One command for one path of a logical unit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScsiRequest {
    /// The command descriptor block.
    pub cdb: Vec<u8>,
    /// What goes out with it.
    pub data_out: Vec<u8>,
    /// The most bytes that come back.
    pub max_reply_len: usize,
    /// For the initiator's own timer: when to give up.
    pub timeout: Duration,
}

/// What came back.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ScsiReply {
    /// SAM-5 status code.
    pub status: u8,
    /// Sense data, with a check condition.
    pub sense: Vec<u8>,
    /// As much as came.
    pub data: Vec<u8>,
}

impl ReservationCommand {
    pub(super) fn to_request(self, within: Duration) -> ScsiRequest {
        let (action, reservation, for_action, persist) = match self {
            Self::Register { key, old_key: None, persist } => (0x06, [0; 8], key.0, persist),
            Self::Register { key, old_key: Some(before), persist } => (0x00, before.0, key.0, persist),
            Self::Reserve { key } => (0x01, key.0, [0; 8], false),
            Self::PreemptAndAbort { key, victim } => (0x05, key.0, victim.0, false),
        };
        let mut out = Vec::with_capacity(24);
        out.extend(reservation);
        out.extend(for_action);
        out.extend([0, 0, 0, 0, u8::from(persist), 0, 0, 0]);
        ScsiRequest {
            cdb: vec![0x5f, action, WERO, 0, 0, 0, 0, 0, 24, 0],
            data_out: out,
            max_reply_len: 0,
            timeout: within,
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

/// What is asked without changing anything.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ScsiQuery {
    Keys,
    Reservation,
    Capabilities,
    Identification,
}

impl ScsiQuery {
    pub(super) fn to_request(self, within: Duration) -> ScsiRequest {
        let expect: u16 = match self {
            Self::Keys => 8 + 8 * KEYS_MAX as u16,
            Self::Reservation => 24,
            Self::Capabilities => 8,
            Self::Identification => 1024,
        };
        let [high, low] = expect.to_be_bytes();
        let cdb = match self {
            Self::Keys => vec![0x5e, 0x00, 0, 0, 0, 0, 0, high, low, 0],
            Self::Reservation => vec![0x5e, 0x01, 0, 0, 0, 0, 0, high, low, 0],
            Self::Capabilities => vec![0x5e, 0x02, 0, 0, 0, 0, 0, high, low, 0],
            Self::Identification => vec![0x12, 0x01, 0x83, high, low, 0],
        };
        ScsiRequest { cdb, data_out: Vec::new(), max_reply_len: usize::from(expect), timeout: within }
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
        // BUSY, TASK SET FULL
        0x08 | 0x28 => CommandVerdict::Retry,
        CHECK_CONDITION => match sense(&reply.sense) {
            Some(Sense { key: 0x6, .. }) => CommandVerdict::Retry,
            // NOT READY, LOGICAL UNIT NOT READY: a controller that hands over to the other one, or stands by. The other path is ready.
            Some(Sense { key: 0x2, code: (0x04, qualifier) }) => CommandVerdict::PathLost(format!(
                "the controller is not ready (04h/{qualifier:02x}h), for example during a failover"
            )),
            Some(Sense { key: 0x5, code: (0x20, 0x00) }) => {
                CommandVerdict::Refused("the disk does not support this command".into())
            }
            Some(Sense { key: 0x5, code: (0x24, 0x00) }) => {
                CommandVerdict::Refused("the disk does not support this service action".into())
            }
            Some(Sense { key, code: (code, qualifier) }) => CommandVerdict::Refused(format!(
                "the disk reported an error: sense key {key:x}h, ASC/ASCQ {code:02x}h/{qualifier:02x}h"
            )),
            None => CommandVerdict::Refused("the disk reported an error without details".into()),
        },
        status => CommandVerdict::Refused(format!("the disk returned status {status:02x}h")),
    }
}

struct Sense {
    key: u8,
    /// Additional sense code and qualifier.
    code: (u8, u8),
}

fn sense(bytes: &[u8]) -> Option<Sense> {
    let at = |index: usize| bytes.get(index).copied();
    match at(0)? & 0x7f {
        0x70 | 0x71 => {
            Some(Sense { key: at(2)? & 0x0f, code: (at(12).unwrap_or_default(), at(13).unwrap_or_default()) })
        }
        0x72 | 0x73 => Some(Sense { key: at(1)? & 0x0f, code: (at(2)?, at(3)?) }),
        _ => None,
    }
}

/// READ KEYS: one entry for each registered path; a host with two paths has its key there twice.
pub(super) fn parse_keys(data: &[u8]) -> Result<Vec<ReservationKey>, DeviceError> {
    let list = after_header(data, "READ KEYS")?;
    let keys = list.chunks_exact(8);
    if !keys.remainder().is_empty() {
        return Err(garbled_reply_error("READ KEYS: the disk's answer is incomplete".into()));
    }
    Ok(keys.filter_map(|key| key.try_into().ok().map(ReservationKey)).collect())
}

pub(super) fn parse_reservation(data: &[u8]) -> Result<Reservation, DeviceError> {
    let rest = after_header(data, "READ RESERVATION")?;
    if rest.is_empty() {
        return Ok(Reservation::None);
    }
    let (Some(holder), Some(kind)) = (rest.first_chunk::<8>(), rest.get(13)) else {
        return Err(garbled_reply_error(format!(
            "READ RESERVATION: the disk's answer is incomplete: it has only {} bytes",
            rest.len()
        )));
    };
    Ok(if *kind == WERO {
        Reservation::Ours { holder: ReservationKey(*holder) }
    } else {
        Reservation::Other { kind: *kind }
    })
}

/// Generation and length, then the list; whole, or nothing.
fn after_header<'a>(data: &'a [u8], what: &str) -> Result<&'a [u8], DeviceError> {
    let Some((header, rest)) = data.split_first_chunk::<8>() else {
        return Err(garbled_reply_error(format!(
            "{what}: the disk's answer is incomplete: it has only {} bytes",
            data.len()
        )));
    };
    let [_, _, _, _, a, b, c, d] = *header;
    let length = u32::from_be_bytes([a, b, c, d]);
    usize::try_from(length).ok().and_then(|length| rest.get(..length)).ok_or_else(|| {
        garbled_reply_error(format!(
            "{what}: the disk's answer is incomplete: it has {} of {length} bytes",
            rest.len()
        ))
    })
}

pub(super) fn parse_capabilities(data: &[u8]) -> Result<ReservationCapabilities, DeviceError> {
    let Some([_, _, flags, more, kinds, ..]) = data.first_chunk::<8>() else {
        return Err(garbled_reply_error(format!(
            "REPORT CAPABILITIES: the disk's answer is incomplete: it has only {} bytes",
            data.len()
        )));
    };
    let tells_kinds = more & 0x80 != 0;
    Ok(ReservationCapabilities {
        survives_power_loss: flags & 0x01 != 0,
        supports_registrants_only: tells_kinds.then_some(kinds & 0x20 != 0),
    })
}

/// The names of the logical unit itself (not of its ports) that the world agrees on, such as `naa.60014051234...`.
pub(super) fn parse_lun_names(data: &[u8]) -> Result<Vec<String>, DeviceError> {
    let wrong = || garbled_reply_error("the disk's identifiers (VPD page 83h) are not valid".into());
    let (header, rest) = data.split_first_chunk::<4>().ok_or_else(wrong)?;
    let [_, page, high, low] = *header;
    if page != 0x83 {
        return Err(wrong());
    }
    let length = usize::from(u16::from_be_bytes([high, low]));
    // A page that was longer than what was asked for is read as far as it goes.
    let mut rest = rest.get(..length).unwrap_or(rest);
    let mut names = Vec::new();
    while let Some((head, tail)) = rest.split_first_chunk::<4>() {
        let [set, kind, _, length] = *head;
        let Some((name, next)) = tail.split_at_checked(usize::from(length)) else { break };
        let (binary, of_unit) = (set & 0x0f == 1, kind & 0x30 == 0);
        let prefix = match kind & 0x0f {
            0x2 => Some("eui."),
            0x3 => Some("naa."),
            _ => None,
        };
        if let Some(prefix) = prefix.filter(|_| binary && of_unit) {
            names.push(format!("{prefix}{}", hex::encode(name)));
        }
        rest = next;
    }
    Ok(names)
}

#[cfg(test)]
mod tests {
    use super::*;

    const WITHIN: Duration = Duration::from_secs(1);

    /// SPC-4 tables 206 and 211; never to be edited.
    #[test]
    fn golden_commands() {
        let (mine, theirs) = (ReservationKey([1, 2, 3, 4, 5, 6, 7, 8]), ReservationKey([9; 8]));
        let out = |out: ReservationCommand| out.to_request(WITHIN);
        let register = out(ReservationCommand::Register { key: mine, old_key: None, persist: true });
        assert_eq!(register.cdb, [0x5f, 0x06, 0x05, 0, 0, 0, 0, 0, 24, 0]);
        assert_eq!(
            register.data_out,
            [0, 0, 0, 0, 0, 0, 0, 0, 1, 2, 3, 4, 5, 6, 7, 8, 0, 0, 0, 0, 1, 0, 0, 0]
        );
        let replace = out(ReservationCommand::Register { key: mine, old_key: Some(theirs), persist: true });
        assert_eq!(replace.cdb, [0x5f, 0x00, 0x05, 0, 0, 0, 0, 0, 24, 0]);
        assert_eq!(
            replace.data_out,
            [9, 9, 9, 9, 9, 9, 9, 9, 1, 2, 3, 4, 5, 6, 7, 8, 0, 0, 0, 0, 1, 0, 0, 0]
        );
        let reserve = out(ReservationCommand::Reserve { key: mine });
        assert_eq!(reserve.cdb, [0x5f, 0x01, 0x05, 0, 0, 0, 0, 0, 24, 0]);
        assert_eq!(
            reserve.data_out,
            [1, 2, 3, 4, 5, 6, 7, 8, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]
        );
        let preempt = out(ReservationCommand::PreemptAndAbort { key: mine, victim: theirs });
        assert_eq!(preempt.cdb, [0x5f, 0x05, 0x05, 0, 0, 0, 0, 0, 24, 0]);
        assert_eq!(
            preempt.data_out,
            [1, 2, 3, 4, 5, 6, 7, 8, 9, 9, 9, 9, 9, 9, 9, 9, 0, 0, 0, 0, 0, 0, 0, 0]
        );
        let read = |question: ScsiQuery| question.to_request(WITHIN).cdb;
        assert_eq!(read(ScsiQuery::Keys), [0x5e, 0, 0, 0, 0, 0, 0, 0x10, 0x08, 0]);
        assert_eq!(read(ScsiQuery::Reservation), [0x5e, 1, 0, 0, 0, 0, 0, 0, 24, 0]);
        assert_eq!(read(ScsiQuery::Capabilities), [0x5e, 2, 0, 0, 0, 0, 0, 0, 8, 0]);
        assert_eq!(read(ScsiQuery::Identification), [0x12, 1, 0x83, 4, 0, 0]);
    }

    /// SAFE-4: a list of keys that did not come whole must not look like one without the victim's.
    #[test]
    fn keys_come_whole_or_not_at_all() {
        let list = |announced: u8, keys: &[u8]| [&[0, 0, 0, 7, 0, 0, 0, announced], keys].concat();
        assert_eq!(parse_keys(&list(0, &[])).unwrap(), []);
        assert_eq!(
            parse_keys(&list(16, &[[1; 8], [2; 8]].concat())).unwrap(),
            [ReservationKey([1; 8]), ReservationKey([2; 8])]
        );
        assert_eq!(
            parse_keys(&list(8, &[[1; 8], [0; 8]].concat())).unwrap(),
            [ReservationKey([1; 8])],
            "padding is none"
        );
        for short in [list(16, &[1; 8]), list(12, &[1; 12]), list(8, &[]), vec![0; 7], Vec::new()] {
            assert!(matches!(parse_keys(&short), Err(DeviceError::MalformedResponse { .. })), "{short:?}");
        }
    }

    #[test]
    fn a_reservation_is_of_our_kind_of_another_or_none() {
        let of = |kind: u8| {
            let mut data = vec![0, 0, 0, 7, 0, 0, 0, 16, 1, 1, 1, 1, 1, 1, 1, 1, 0, 0, 0, 0, 0, 0, 0, 0];
            if let Some(byte) = data.get_mut(21) {
                *byte = kind;
            }
            parse_reservation(&data).unwrap()
        };
        assert_eq!(of(5), Reservation::Ours { holder: ReservationKey([1; 8]) });
        for kind in [0x01, 0x03, 0x06, 0x07, 0x08, 0x15] {
            assert_eq!(of(kind), Reservation::Other { kind });
        }
        assert_eq!(parse_reservation(&[0, 0, 0, 7, 0, 0, 0, 0]).unwrap(), Reservation::None);
        assert!(parse_reservation(&[0, 0, 0, 7, 0, 0, 0, 8, 1, 1, 1, 1, 1, 1, 1, 1]).is_err());
    }

    #[test]
    fn what_a_unit_answers_is_told_apart() {
        let checked =
            |sense: &[u8]| classify_reply(&ScsiReply { status: 2, sense: sense.to_vec(), data: vec![] });
        let fixed = |key: u8, code: u8, qualifier: u8| {
            checked(&[0x70, 0, key, 0, 0, 0, 0, 10, 0, 0, 0, 0, code, qualifier])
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
        // REGISTRATIONS PREEMPTED, in both formats.
        assert_eq!(fixed(6, 0x2a, 0x05), CommandVerdict::Retry);
        assert_eq!(checked(&[0x72, 6, 0x2a, 0x05]), CommandVerdict::Retry);
        let words = |verdict| match verdict {
            CommandVerdict::Refused(words) => words,
            other @ (CommandVerdict::Done
            | CommandVerdict::Retry
            | CommandVerdict::Conflict
            | CommandVerdict::PathLost(_)) => {
                format!("{other:?}")
            }
        };
        // ASYMMETRIC ACCESS STATE TRANSITION, and TARGET PORT IN STANDBY STATE: another path is taken.
        for qualifier in [0x0a, 0x0b] {
            assert!(matches!(fixed(2, 0x04, qualifier), CommandVerdict::PathLost(_)));
        }
        assert!(
            matches!(fixed(2, 0x3a, 0), CommandVerdict::Refused(_)),
            "another path has the same missing medium"
        );
        assert!(words(fixed(5, 0x20, 0)).contains("does not support this command"));
        assert!(words(fixed(5, 0x24, 0)).contains("does not support this service action"));
        assert_eq!(words(fixed(5, 0x55, 0x04)), "the disk reported an error: sense key 5h, ASC/ASCQ 55h/04h");
        assert!(words(checked(&[])).contains("without details"));
        assert_eq!(
            words(classify_reply(&ScsiReply { status: 0x40, ..ScsiReply::default() })),
            "the disk returned status 40h"
        );
    }

    #[test]
    fn names_are_the_logical_units_own() {
        let naa = [&[0x01, 0x03, 0, 8][..], &[0x60, 1, 0x40, 5, 0xaa, 0xbb, 0xcc, 0xdd]].concat();
        // Of its target port, and in text.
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
            "cut short"
        );
    }

    #[test]
    fn capabilities_tell_whether_our_kind_can_be_done() {
        let of = |flags, more, kinds| parse_capabilities(&[0, 8, flags, more, kinds, 1, 0, 0]).unwrap();
        assert_eq!(
            of(1, 0x80, 0x20),
            ReservationCapabilities { survives_power_loss: true, supports_registrants_only: Some(true) }
        );
        assert_eq!(
            of(0, 0x80, 0xca),
            ReservationCapabilities { survives_power_loss: false, supports_registrants_only: Some(false) }
        );
        assert_eq!(
            of(0x1c, 0, 0),
            ReservationCapabilities { survives_power_loss: false, supports_registrants_only: None }
        );
        assert!(parse_capabilities(&[0, 8, 1]).is_err());
    }
}
