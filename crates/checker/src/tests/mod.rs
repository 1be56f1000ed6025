//! Compares the checker with brute force on random histories.

mod brute_force;
mod generate;
mod oracle;
mod pruning;
mod scale;
