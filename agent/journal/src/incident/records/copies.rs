//! Records of the copies of workloads' data.

use palisade_core::record::Copies;

use super::super::extent::{Finder, Role};
use super::{InStory, Moment};

impl InStory for Copies {
    const WEIGHT: u8 = 7;

    fn role(&self, _: &Moment, _: &mut Finder) -> Role {
        Role::Joins
    }
}
