//! The scripts for the machine with the target.

use palisade_config::{Lun, LunTarget, SshSettings};
use palisade_ladder::DeviceReading;

use super::{lio, tgt};
use crate::ssh::HostBlocker;

/// The rights of the initiator, as the target reports them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum View {
    /// Of tgt.
    Tgt(tgt::TgtInitiatorAccess),
    /// Of LIO.
    Lio(lio::LioInitiatorAccess),
}

impl HostBlocker for Lun {
    type State = View;

    fn ssh(&self) -> Option<&SshSettings> {
        Some(&self.ssh)
    }

    fn query_scripts(&self) -> Vec<String> {
        vec![match self.target {
            LunTarget::Tgt => tgt::query_script(),
            LunTarget::Lio => lio::query_script(self),
        }]
    }

    fn parse_state(&self, answers: &[String]) -> Result<View, String> {
        let [answer] = answers else { return Err("the answer of the storage host is incomplete".to_owned()) };
        match self.target {
            LunTarget::Tgt => tgt::parse_access(answer, self).map(View::Tgt),
            LunTarget::Lio => lio::parse_access(answer, self).map(View::Lio),
        }
    }

    fn reading(&self, view: &View) -> DeviceReading {
        match view {
            View::Tgt(rights) => rights.reading(),
            View::Lio(rights) => rights.reading(),
        }
    }

    fn obstacle(&self, view: &View) -> Option<String> {
        match view {
            View::Tgt(rights) => rights.blocking_obstacle(self),
            View::Lio(rights) => rights.blocking_obstacle(self),
        }
    }

    fn block_script(&self, view: &View) -> String {
        match view {
            View::Tgt(rights) => rights.block_script(self),
            View::Lio(rights) => rights.block_script(self),
        }
    }

    fn unblock_script(&self, view: &View) -> String {
        match view {
            View::Tgt(rights) => rights.unblock_script(self),
            View::Lio(rights) => rights.unblock_script(self),
        }
    }

    fn describe_target(&self) -> String {
        format!("for {} at {}", self.initiator, self.iqn)
    }
}
