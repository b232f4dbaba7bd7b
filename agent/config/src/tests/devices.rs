//! Fence devices, one file a kind: what a sound one gives, and each mistake.

mod agent;
mod haproxy;
mod hypervisor;
mod isolation;
mod redfish;
mod scsi;
mod ssh;
mod storage_fencing;
mod switch;

use super::*;
