//! Finds what has happened to a workload's replicas since a change began: lost writes, and replicas that have
//! fallen out of sync.

use std::collections::BTreeMap;

use palisade_core::record::{DataLoss, ReplicaChange, Replicas};

use super::super::TimedRecord;
use super::super::typed_record::TypedRecord;

/// Returns the records about this workload's replicas from `start_index` on, with their indices.
pub(super) fn records_since<'a>(
    all: &'a [TimedRecord],
    name: &str,
    start_index: usize,
) -> Vec<(usize, TypedRecord<'a, Replicas>)> {
    let records = all
        .iter()
        .enumerate()
        .skip(start_index)
        .filter_map(|(index, record)| Some((index, TypedRecord::from_record(record)?)));
    records
        .filter(|(_, replicas): &(usize, TypedRecord<'_, Replicas>)| replicas.workload.name == name)
        .collect()
}

/// Returns the last record of lost writes of this workload from `start_index` on, with its index.
pub(super) fn last_data_loss<'a>(
    all: &'a [TimedRecord],
    name: &str,
    start_index: usize,
) -> Option<(usize, TypedRecord<'a, DataLoss>)> {
    let mut records = all
        .iter()
        .enumerate()
        .skip(start_index)
        .filter_map(|(index, record)| Some((index, TypedRecord::from_record(record)?)));
    records.rfind(|(_, loss): &(usize, TypedRecord<'_, DataLoss>)| loss.record.workload.name == name)
}

/// For each replica that is still out of sync, returns the record in which it fell behind. Several hosts may
/// have recorded that, and the first record is used.
pub(super) fn out_of_sync_records<'a>(
    records: &[(usize, TypedRecord<'a, Replicas>)],
) -> Vec<TypedRecord<'a, Replicas>> {
    let mut out_of_sync: BTreeMap<&str, TypedRecord<'a, Replicas>> = BTreeMap::new();
    for (_, replicas) in records {
        match replicas.record.change {
            ReplicaChange::RemovedFromSyncSet => {
                out_of_sync.entry(&replicas.record.host).or_insert(*replicas);
            }
            ReplicaChange::Promoted | ReplicaChange::BackInSync => {
                out_of_sync.retain(|host, _| {
                    !replicas.record.in_sync_hosts.iter().any(|in_sync_host| in_sync_host == host)
                });
            }
            ReplicaChange::Rebuilding | ReplicaChange::NewGeneration | ReplicaChange::Other => {}
        }
    }
    out_of_sync.into_values().collect()
}
