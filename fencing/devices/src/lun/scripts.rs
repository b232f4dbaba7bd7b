//! Implements [`HostBlocker`] for iSCSI targets by delegating to the module for the configured target, tgt or
//! LIO.

use palisade_config::{Lun, LunTarget, SshSettings};
use palisade_ladder::DeviceReading;

use super::{lio, tgt};
use crate::ssh::HostBlocker;

/// The access of the host's initiator, as the target reports it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum InitiatorAccess {
    /// The access to a tgt target.
    Tgt(tgt::TgtInitiatorAccess),
    /// The access to a LIO target.
    Lio(lio::LioInitiatorAccess),
}

impl HostBlocker for Lun {
    type State = InitiatorAccess;

    fn ssh(&self) -> Option<&SshSettings> {
        Some(&self.ssh)
    }

    fn query_scripts(&self) -> Vec<String> {
        vec![match self.target {
            LunTarget::Tgt => tgt::query_script(),
            LunTarget::Lio => lio::query_script(self),
        }]
    }

    fn parse_state(&self, outputs: &[String]) -> Result<InitiatorAccess, String> {
        let [output] = outputs else { return Err("the storage host's response is incomplete".to_owned()) };
        match self.target {
            LunTarget::Tgt => tgt::parse_access(output, self).map(InitiatorAccess::Tgt),
            LunTarget::Lio => lio::parse_access(output, self).map(InitiatorAccess::Lio),
        }
    }

    fn reading(&self, state: &InitiatorAccess) -> DeviceReading {
        match state {
            InitiatorAccess::Tgt(access) => access.reading(),
            InitiatorAccess::Lio(access) => access.reading(),
        }
    }

    fn obstacle(&self, state: &InitiatorAccess) -> Option<String> {
        match state {
            InitiatorAccess::Tgt(access) => access.blocking_obstacle(self),
            InitiatorAccess::Lio(access) => access.blocking_obstacle(self),
        }
    }

    fn block_script(&self, state: &InitiatorAccess) -> String {
        match state {
            InitiatorAccess::Tgt(access) => access.block_script(self),
            InitiatorAccess::Lio(access) => access.block_script(self),
        }
    }

    fn unblock_script(&self, state: &InitiatorAccess) -> String {
        match state {
            InitiatorAccess::Tgt(access) => access.unblock_script(self),
            InitiatorAccess::Lio(access) => access.unblock_script(self),
        }
    }

    fn describe_target(&self) -> String {
        format!("for {} at {}", self.initiator, self.iqn)
    }
}
