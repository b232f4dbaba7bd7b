//! Builds the errors for a shared disk that cannot be used for fencing, with advice for the operator.

use palisade_ladder::DeviceError;

use crate::scsi::io_path::IoPath;
use crate::scsi::key::ReservationKey;
use crate::scsi::reservation::HostIdentifier;

/// Reports two hosts with the same NVMe Host Identifier. The disk cannot tell them apart, so neither can be
/// isolated.
pub(super) fn shared_host_identifier(lun: &str, host: HostIdentifier, key: ReservationKey) -> DeviceError {
    let code = format!(
        "{lun}: the Host Identifier {host} is also used by another host (key {key}). Give each host its own Host Identifier in /etc/nvme/hostid, reconnect the disk, and restart the agents. If no host uses the key any more, remove the key with `nvme resv-register --rrega=1 --iekey` on the host that registered it"
    );
    DeviceError::Refused { code }
}

pub(super) fn registration_denied(lun: &str, path: &IoPath) -> DeviceError {
    let reason = match path {
        IoPath::Scsi(_) => {
            "another system has reserved this disk, so this host cannot register. The other system must release the disk first"
        }
        IoPath::Nvme(_) => {
            "another host has just registered with this host's Host Identifier. Give each host its own Host Identifier in /etc/nvme/hostid"
        }
    };
    DeviceError::Refused { code: format!("{lun}: {reason}") }
}

pub(super) fn wrong_reservation_kind(lun: &str, kind: u8) -> DeviceError {
    let code = format!("{lun} is reserved by another system (type {kind:x}h), which must release it first");
    DeviceError::Refused { code }
}

/// Reports a disk without a reservation. `unregistered` lists the hosts that use the disk but have no key on
/// it.
pub(super) fn not_reserved(lun: &str, unregistered: &[&str]) -> DeviceError {
    let unregistered_note = match unregistered {
        [] => String::new(),
        hosts => format!(". Not registered: {}", hosts.join(", ")),
    };
    let detail = format!(
        "{lun} is not reserved, so even a fenced host could write to it. The agents reserve it once each member has registered{unregistered_note}. \
         If this persists, run `systemctl stop palisade`, then `systemctl start palisade` on one host at a time"
    );
    DeviceError::NotReserved { detail }
}

/// Reports a host that was interrupted while it was registering again on a disk that had lost its keys.
pub(super) fn registration_incomplete(lun: &str) -> DeviceError {
    DeviceError::NotReserved {
        detail: format!("{lun}: this host has not finished registering its paths again"),
    }
}

/// Reports an attempt to register on behalf of another host.
pub(super) fn not_the_fenced_host() -> DeviceError {
    let code = "only the agent of the fenced host can register the paths from that host to the disks. On that host, run `systemctl stop palisade`, then `systemctl start palisade`";
    DeviceError::Refused { code: code.to_owned() }
}

/// Reports a manual command that needs a reservation key, which only Palisade's running agent has.
pub(super) fn agent_required() -> DeviceError {
    DeviceError::Refused { code: "only a running agent can carry out this command".into() }
}
