//! Scenario and property tests of the coordinator and participant, with vectors as logs.

mod harness;
mod laws;
mod scenarios;
