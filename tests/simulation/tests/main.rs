//! The tests of the simulation and the model checker. They share one binary, because building a test binary
//! takes longer than running it.

mod explore;
mod manual;
mod sim;
