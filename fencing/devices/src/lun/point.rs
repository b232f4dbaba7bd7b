//! The scripts for the machine with the target.

use palisade_config::{Lun, LunTarget, SshSettings};
use palisade_ladder::DeviceReading;

use super::{lio, tgt};
use crate::ssh::Point;

/// The rights of the initiator, as the target reports them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum View {
    /// Of tgt.
    Tgt(tgt::Rights),
    /// Of LIO.
    Lio(lio::Rights),
}

impl Point for Lun {
    type View = View;

    fn ssh(&self) -> Option<&SshSettings> {
        Some(&self.ssh)
    }

    fn questions(&self) -> Vec<String> {
        vec![match self.target {
            LunTarget::Tgt => tgt::question(),
            LunTarget::Lio => lio::question(self),
        }]
    }

    fn view(&self, answers: &[String]) -> Result<View, String> {
        let [answer] = answers else { return Err("the answer of the storage host is incomplete".to_owned()) };
        match self.target {
            LunTarget::Tgt => tgt::read(answer, self).map(View::Tgt),
            LunTarget::Lio => lio::read(answer, self).map(View::Lio),
        }
    }

    fn reading(&self, view: &View) -> DeviceReading {
        match view {
            View::Tgt(rights) => rights.reading(),
            View::Lio(rights) => rights.reading(),
        }
    }

    fn hindrance(&self, view: &View) -> Option<String> {
        match view {
            View::Tgt(rights) => rights.hindrance(self),
            View::Lio(rights) => rights.hindrance(self),
        }
    }

    fn cut(&self, view: &View) -> String {
        match view {
            View::Tgt(rights) => rights.cut(self),
            View::Lio(rights) => rights.cut(self),
        }
    }

    fn open(&self, view: &View) -> String {
        match view {
            View::Tgt(rights) => rights.open(self),
            View::Lio(rights) => rights.open(self),
        }
    }

    fn subject(&self) -> String {
        format!("for {} at {}", self.initiator, self.iqn)
    }
}
