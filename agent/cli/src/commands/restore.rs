//! `palisade restore`, which is also `palisade backup restore`.

pub(crate) use crate::restore::{Options, run};
