//! Tests of the fence devices. Each submodule checks valid and invalid settings for some kinds of device.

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
