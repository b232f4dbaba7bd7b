//! The copies of a workload's data since its last change: which host took over with its copy, and which copies were left out.

use std::collections::BTreeMap;

use palisade_core::record::{Copies, CopyChange, DataLoss};

use super::super::Moment;
use super::super::fact::Fact;

/// The records about the copies of this workload, from this place on.
pub(super) fn since<'a>(all: &'a [Moment], name: &str, began: usize) -> Vec<(usize, Fact<'a, Copies>)> {
    let records = all.iter().enumerate().skip(began).filter_map(|(at, moment)| Some((at, Fact::of(moment)?)));
    records.filter(|(_, copies): &(usize, Fact<'_, Copies>)| copies.workload.name == name).collect()
}

/// The last loss of this workload's writes, from this place on.
pub(super) fn loss<'a>(all: &'a [Moment], name: &str, began: usize) -> Option<(usize, Fact<'a, DataLoss>)> {
    let mut records =
        all.iter().enumerate().skip(began).filter_map(|(at, moment)| Some((at, Fact::of(moment)?)));
    records.rfind(|(_, loss): &(usize, Fact<'_, DataLoss>)| loss.record.workload.name == name)
}

/// The records that tell since when a copy has lacked writes that it lacks still. The host of the copy may have recorded the same a moment
/// later.
pub(super) fn left_out<'a>(records: &[(usize, Fact<'a, Copies>)]) -> Vec<Fact<'a, Copies>> {
    let mut left_out: BTreeMap<&str, Fact<'a, Copies>> = BTreeMap::new();
    for (_, copies) in records {
        match copies.record.change {
            CopyChange::LeftOut => drop(left_out.entry(&copies.record.host).or_insert(*copies)),
            CopyChange::TakenOver | CopyChange::Complete => {
                left_out.retain(|host, _| !copies.record.complete.iter().any(|complete| complete == host));
            }
            CopyChange::MadeAnew | CopyChange::NewGeneration | CopyChange::Other => {}
        }
    }
    left_out.into_values().collect()
}
