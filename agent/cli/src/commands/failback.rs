//! `palisade failback`, which is `palisade workload home`.

pub(crate) use super::workload::home::{Options, run};
