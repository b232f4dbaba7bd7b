//! `palisade backup restore`, which is `palisade restore`.

pub(crate) use crate::commands::restore::{Options, run};
