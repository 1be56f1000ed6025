//! The checker on files.

mod deliveries;
mod histories;
