//! What can be wrong with bytes, named so that it can be counted and told.

use core::fmt;

use crate::HostId;

/// Why a message could not be written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EncodeError {
    /// It does not fit the buffer.
    TooLarge,
    /// It names more distinct incarnations than [`crate::message::MAX_INCARNATIONS`], not counting the dead outside the electorate.
    TooManyIncarnations,
    /// It echoes two packets of one host.
    DuplicateEcho {
        /// The host.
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

/// The part of a message in which something is wrong.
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

/// Why bytes are no message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DecodeError {
    /// They end too early.
    Truncated,
    /// Their first byte is a version that is not read here: see [`super::BASE_VERSION`] and [`super::HEARTBEAT_VERSION`].
    UnsupportedVersion {
        /// That byte.
        got: u8,
    },
    /// A length or a number in them is impossible.
    Malformed,
    /// Bytes follow the message.
    TrailingBytes {
        /// How many.
        count: usize,
    },
    /// A host id above 31.
    NoSuchHost {
        /// The id.
        id: u8,
    },
    /// A list of incarnations is not in strictly rising order: a name may stand twice.
    IncarnationsNotSorted,
    /// A set has a member past the end of the message's table of names.
    IndexOutOfRange {
        /// The set.
        field: MessageField,
    },
    /// A number stands for nothing in this version.
    UnknownCode {
        /// Where.
        field: MessageField,
        /// The number.
        code: u8,
    },
    /// A workload set is longer than all workloads.
    SetTooLong {
        /// Which set.
        field: MessageField,
    },
    /// The number of echoes differs from the number of echoed names.
    EchoCountMismatch,
    /// Two echoes of one host.
    DuplicateEcho {
        /// The host.
        host: HostId,
    },
    /// A grant of a seq below zero.
    NegativeGrantSeq,
    /// Something is fenced but not dead.
    FencedNotDead,
    /// A wall is read back that is not there.
    VerifiedBlockNotListed,
    /// A version that tells of walls, and tells of none.
    MissingFirewallBlocks,
    /// A version that tells of failing probes and operators' lasting orders, and tells of none.
    MissingProbesAndOrders,
    /// Version 4 without a host in maintenance: that is another version's.
    MissingMaintenance,
    /// There are not as many times as hosts in maintenance.
    MaintenanceCountMismatch,
    /// Version 5 without a known workload: that is another version's.
    MissingKnownWorkloads,
    /// Version 6 without a time for each fenced host, or without one at all.
    FenceAgeCountMismatch,
    /// The failing probes are not in strictly rising order.
    FailedProbesNotSorted,
    /// Version 7 without a MAC address, or with such that are not in strictly rising order.
    MacsNotSorted,
    /// Version 8 without a copy, or with copies or losses that are not in strictly rising order.
    ReplicaNoticesNotSorted,
    /// Version 9 without any successor, or not with one set of successors for each copy.
    SuccessorCountMismatch,
    /// Version 10 with nothing that needs it, or not with one age for each copy.
    NoticeAgeCountMismatch,
    /// Version 11 without an order to power off, or version 13 with nothing new.
    MissingPowerOffs,
    /// Version 15 with an empty notice about lost storage.
    MissingStorageLoss,
    /// Version 12 with nothing new, or with unmanaged workloads that are not in strictly rising order.
    UnmanagedNotSorted,
    /// Version 14 with nothing new, or without one entry for each notice.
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
