//! Samples of the simulation and the exploration. One program: most of what a test costs is to build it.

mod explore;
mod manual;
mod sim;
