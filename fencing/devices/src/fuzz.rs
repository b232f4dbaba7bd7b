//! Entry points for the fuzz targets in `tests/fuzz`. Each function feeds arbitrary bytes to a driver as if a
//! device had sent them, and panics if the driver violates one of its invariants.

pub use crate::agent::fuzz::agent_reply;
pub use crate::haproxy::fuzz::haproxy_reply;
pub use crate::hypervisor::fuzz::hypervisor_reply;
pub use crate::ipmi::fuzz::dialogue::ipmi_dialogue;
pub use crate::ipmi::fuzz::ipmi_reply;
pub use crate::lun::fuzz::lun_reply;
pub use crate::nft::fuzz::nft_reply;
pub use crate::redfish::fuzz::redfish_reply;
pub use crate::route::fuzz::route_reply;
pub use crate::scsi::fuzz::{nvme_reply, scsi_reply};
pub use crate::ssh::fuzz::ssh_reply;
pub use crate::switch::fuzz::switch_reply;
