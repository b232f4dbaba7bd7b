//! `palisade failback`, which is `palisade workload home`.

pub(crate) use crate::failback::{Options, run};
