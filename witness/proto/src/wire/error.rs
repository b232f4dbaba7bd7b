//! The errors of encoding and decoding a message.
//!
//! A heartbeat must use the lowest version that has all its fields. A heartbeat is therefore rejected if the
//! fields that its version introduced are empty.
//!
//! An *incarnation* is one membership of a host, which ends when the host reboots or leaves. An *echo*
//! acknowledges another host's packet, and a *grant* is a vote for that packet's sender. A *notice* describes
//! one replica of a workload's data.

use core::fmt;

use crate::HostId;

/// The reason why a message could not be encoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EncodeError {
    /// The message does not fit into the buffer.
    TooLarge,
    /// The heartbeat needs more than [`crate::message::MAX_INCARNATIONS`] distinct incarnations, even without
    /// the dead ones that it may omit.
    TooManyIncarnations,
    /// The heartbeat acknowledges two packets of the same host.
    DuplicateEcho {
        /// The host that appears twice.
        host: HostId,
    },
}

impl fmt::Display for EncodeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::TooLarge => f.write_str("the message is too large for its buffer"),
            Self::TooManyIncarnations => {
                f.write_str("the message names too many hosts. Each boot of a host counts as one more host")
            }
            Self::DuplicateEcho { host } => {
                write!(f, "the heartbeat can confirm only one packet of host {host}, not two")
            }
        }
    }
}

impl core::error::Error for EncodeError {}

/// The field of a message that caused a [`DecodeError`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "each variant has the name of the message part that it stands for")]
pub enum MessageField {
    RequestKind,
    AwaitedClaimEchoes,
    BusyWorkloads,
    ReplicaNotices,
    Isolated,
    Dead,
    Echo,
    Electorate,
    Fenced,
    Flags,
    Lineage,
    Health,
    RecentlyHeard,
    ConflictingAddresses,
    KnownWorkloads,
    ColdStartLock,
    Placements,
    Presence,
    RefusedWorkloads,
    StoppedWorkloads,
    To,
    Verdict,
    View,
    VerifiedFirewallBlocks,
    FirewallBlocks,
}

impl fmt::Display for MessageField {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::RequestKind => "ask kind",
            Self::AwaitedClaimEchoes => "awaits",
            Self::BusyWorkloads => "busy",
            Self::ReplicaNotices => "copies",
            Self::Isolated => "cut",
            Self::Dead => "dead",
            Self::Echo => "echo",
            Self::Electorate => "electorate",
            Self::Fenced => "fenced",
            Self::Flags => "flags",
            Self::Lineage => "found",
            Self::Health => "health",
            Self::KnownWorkloads => "knows",
            Self::RecentlyHeard => "heard",
            Self::ConflictingAddresses => "holds",
            Self::ColdStartLock => "lock",
            Self::Placements => "place",
            Self::Presence => "presence",
            Self::RefusedWorkloads => "refused",
            Self::StoppedWorkloads => "stopped",
            Self::To => "to",
            Self::Verdict => "verdict",
            Self::View => "view",
            Self::VerifiedFirewallBlocks => "walled",
            Self::FirewallBlocks => "walls",
        })
    }
}

/// The reason why bytes could not be decoded as a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DecodeError {
    /// The message ends too early.
    Truncated,
    /// The first byte is not a supported version. See [`super::BASE_VERSION`] and
    /// [`super::HEARTBEAT_VERSION`].
    UnsupportedVersion {
        /// The version in the message.
        got: u8,
    },
    /// The message contains an invalid length or number.
    Malformed,
    /// There are extra bytes after the message.
    TrailingBytes {
        /// The number of extra bytes.
        count: usize,
    },
    /// A host id is above 31.
    NoSuchHost {
        /// The invalid id.
        id: u8,
    },
    /// A list of incarnations is not in strictly ascending order.
    IncarnationsNotSorted,
    /// A field refers to an entry past the end of the heartbeat's table of incarnations.
    IndexOutOfRange {
        /// The field with the invalid reference.
        field: MessageField,
    },
    /// A field has a value that is not defined in this version.
    UnknownCode {
        /// The field with the undefined value.
        field: MessageField,
        /// The undefined value.
        code: u8,
    },
    /// A bitmap of workloads has more bits than there are workload ids.
    SetTooLong {
        /// The field with the bitmap.
        field: MessageField,
    },
    /// The number of echoes differs from the number of incarnations that are marked as echoed.
    EchoCountMismatch,
    /// The heartbeat acknowledges two packets of the same host.
    DuplicateEcho {
        /// The host that appears twice.
        host: HostId,
    },
    /// The offset of a grant would give it a sequence number below zero.
    NegativeGrantSeq,
    /// An incarnation is listed as fenced, but not as dead.
    FencedNotDead,
    /// A firewall block is marked as verified, but is not in the list of blocks.
    VerifiedBlockNotListed,
    /// A heartbeat of version 2 has no firewall blocks.
    MissingFirewallBlocks,
    /// A heartbeat of version 3 has neither failed probes nor operator orders.
    MissingProbesAndOrders,
    /// A heartbeat of version 4 has no host in maintenance.
    MissingMaintenance,
    /// The number of remaining times differs from the number of hosts in maintenance.
    MaintenanceCountMismatch,
    /// A heartbeat of version 5 has no known workloads.
    MissingKnownWorkloads,
    /// The number of fence ages differs from the number of fenced hosts, or a heartbeat of version 6 has
    /// none.
    FenceAgeCountMismatch,
    /// The failed probes are not in strictly ascending order.
    FailedProbesNotSorted,
    /// A MAC address is empty or out of order, or a heartbeat of version 7 has none.
    MacsNotSorted,
    /// The replica notices or their generations are not in strictly ascending order, or a heartbeat of
    /// version 8 has no notice.
    ReplicaNoticesNotSorted,
    /// The number of successor sets differs from the number of notices, or a heartbeat of version 9 has no
    /// successor.
    SuccessorCountMismatch,
    /// The number of notice ages differs from the number of replicas, or a heartbeat of version 10 has
    /// neither ages nor a migration.
    NoticeAgeCountMismatch,
    /// A heartbeat of version 11 has no power-off order, or the fields that version 13 adds are all zero.
    MissingPowerOffs,
    /// A heartbeat of version 15 has an empty notice about lost storage.
    MissingStorageLoss,
    /// The unmanaged workloads are not in strictly ascending order, or the fields that version 12 adds are
    /// empty.
    UnmanagedNotSorted,
    /// The number of standby entries differs from the number of notices, or the entries in a heartbeat of
    /// version 14 are all empty.
    StandbyCountMismatch,
}

impl fmt::Display for DecodeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Truncated => f.write_str("the message is incomplete"),
            Self::UnsupportedVersion { got } => {
                write!(
                    f,
                    "the message has version {got}, but this program reads only versions 1 to {}",
                    super::HEARTBEAT_VERSION
                )
            }
            Self::Malformed => f.write_str("the message contains a length or a number that is not valid"),
            Self::TrailingBytes { count } => {
                write!(f, "there are {count} unexpected bytes after the message")
            }
            Self::NoSuchHost { id } => write!(f, "host id {id} is not valid: the highest is 31"),
            Self::IncarnationsNotSorted => {
                f.write_str("the list of hosts in the message is not sorted, or contains an entry twice")
            }
            Self::IndexOutOfRange { field } => write!(
                f,
                "the field `{field}` refers to a host that is not in the list of hosts in the message"
            ),
            Self::UnknownCode { field, code } => {
                write!(f, "the value {code} is not valid in the field `{field}`")
            }
            Self::SetTooLong { field } => write!(
                f,
                "the field `{field}` has more entries than the highest possible number of workloads"
            ),
            Self::EchoCountMismatch => {
                f.write_str("the heartbeat must confirm exactly one packet of each host that it names as a sender, but it confirms more or fewer")
            }
            Self::DuplicateEcho { host } => {
                write!(f, "the heartbeat confirms more than one packet of host {host}, which is not allowed")
            }
            Self::NegativeGrantSeq => {
                f.write_str("the heartbeat grants a request with a sequence number below zero")
            }
            Self::FencedNotDead => f.write_str("the heartbeat reports a host as fenced, but not as dead"),
            Self::VerifiedBlockNotListed => f.write_str(
                "the heartbeat reports a host as blocked, but no firewall was told to block that host",
            ),
            Self::MissingFirewallBlocks => f.write_str("a heartbeat of version 2 must report the firewall rules against other hosts, but this one reports none"),
            Self::MissingProbesAndOrders => f.write_str(
                "a heartbeat of version 3 must report failing probes or operator orders, but this one reports neither",
            ),
            Self::MissingMaintenance => {
                f.write_str("a heartbeat of version 4 must report a host in maintenance, but this one reports none")
            }
            Self::MissingKnownWorkloads => f.write_str("a heartbeat of version 5 must list the known workloads, but this one lists none"),
            Self::FenceAgeCountMismatch => f.write_str(
                "a heartbeat of version 6 must have exactly one fence time for each fenced host, but this one has more or fewer",
            ),
            Self::MaintenanceCountMismatch => {
                f.write_str("the heartbeat must have exactly one remaining time for each host in maintenance, but it has more or fewer")
            }
            Self::MacsNotSorted => {
                f.write_str("the list of MAC addresses in the message is empty, not sorted, or contains an entry twice")
            }
            Self::ReplicaNoticesNotSorted => f.write_str(
                "the list of copied workloads in the message, or a list of accepted losses, is empty, not sorted, or contains an entry twice",
            ),
            Self::SuccessorCountMismatch => {
                f.write_str("the list of successors in the message is empty, or does not match its list of copied workloads")
            }
            Self::NoticeAgeCountMismatch => f.write_str("the ages of the notices in the message do not match its list of copied workloads"),
            Self::UnmanagedNotSorted => f.write_str("the unmanaged workloads in a heartbeat of version 12 are missing or not sorted"),
            Self::StandbyCountMismatch => f.write_str("the standby entries in a heartbeat of version 14 are missing, or do not match its notices"),
            Self::MissingPowerOffs => f.write_str("a heartbeat of version 11 or 13 must report on orders to power off, but this one does not"),
            Self::MissingStorageLoss => f.write_str("a heartbeat of version 15 must report on lost storage, but this one does not"),
            Self::FailedProbesNotSorted => {
                f.write_str("the failing probes in the heartbeat are not sorted, or contain a probe twice")
            }
        }
    }
}

impl core::error::Error for DecodeError {}
