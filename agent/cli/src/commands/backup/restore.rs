//! `palisade backup restore`, which is `palisade restore`.

pub(crate) use crate::restore::{Options, run};
