//! `palisade failover`, which is also `palisade workload move`.

pub(crate) use crate::failover::{Options, run};
