//! `palisade failback`: an alias of `palisade workload home`.

pub(crate) use crate::failback::{Options, run};
