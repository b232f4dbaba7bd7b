//! Records of the copies of workloads' data.

use palisade_core::record::{DataLoss, Replicas};

use super::super::extent::{Finder, Role};
use super::{InStory, Moment};

impl InStory for Replicas {
    const WEIGHT: u8 = 7;

    fn role(&self, _: &Moment, _: &mut Finder) -> Role {
        Role::Joins
    }
}

impl InStory for DataLoss {
    const WEIGHT: u8 = 10;

    fn role(&self, _: &Moment, _: &mut Finder) -> Role {
        Role::Joins
    }
}
