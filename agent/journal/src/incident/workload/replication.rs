//! The copies of a workload's data since its last change: which host took over with its copy, and which copies were left out.

use std::collections::BTreeMap;

use palisade_core::record::{DataLoss, ReplicaChange, Replicas};

use super::super::TimedRecord;
use super::super::typed_record::TypedRecord;

/// The records about the copies of this workload, from this place on.
pub(super) fn records_since<'a>(
    all: &'a [TimedRecord],
    name: &str,
    began: usize,
) -> Vec<(usize, TypedRecord<'a, Replicas>)> {
    let records = all
        .iter()
        .enumerate()
        .skip(began)
        .filter_map(|(at, moment)| Some((at, TypedRecord::from_record(moment)?)));
    records.filter(|(_, copies): &(usize, TypedRecord<'_, Replicas>)| copies.workload.name == name).collect()
}

/// The last loss of this workload's writes, from this place on.
pub(super) fn last_data_loss<'a>(
    all: &'a [TimedRecord],
    name: &str,
    began: usize,
) -> Option<(usize, TypedRecord<'a, DataLoss>)> {
    let mut records = all
        .iter()
        .enumerate()
        .skip(began)
        .filter_map(|(at, moment)| Some((at, TypedRecord::from_record(moment)?)));
    records.rfind(|(_, loss): &(usize, TypedRecord<'_, DataLoss>)| loss.record.workload.name == name)
}

/// The records that tell since when a copy has lacked writes that it lacks still. The host of the copy may have recorded the same a moment
/// later.
pub(super) fn out_of_sync_records<'a>(
    records: &[(usize, TypedRecord<'a, Replicas>)],
) -> Vec<TypedRecord<'a, Replicas>> {
    let mut left_out: BTreeMap<&str, TypedRecord<'a, Replicas>> = BTreeMap::new();
    for (_, copies) in records {
        match copies.record.change {
            ReplicaChange::RemovedFromSyncSet => drop(left_out.entry(&copies.record.host).or_insert(*copies)),
            ReplicaChange::Promoted | ReplicaChange::BackInSync => {
                left_out
                    .retain(|host, _| !copies.record.in_sync_hosts.iter().any(|complete| complete == host));
            }
            ReplicaChange::Rebuilding | ReplicaChange::NewGeneration | ReplicaChange::Other => {}
        }
    }
    left_out.into_values().collect()
}
