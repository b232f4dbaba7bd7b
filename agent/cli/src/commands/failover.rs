//! `palisade failover`: an alias of `palisade workload move`.

pub(crate) use crate::failover::{Options, run};
