//! `palisade backup restore`: an alias of `palisade restore`.

pub(crate) use crate::restore::{Options, run};
