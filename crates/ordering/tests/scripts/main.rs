//! Runs the interaction scripts of the clocks and message orders.

#[cfg(all(feature = "fifo", feature = "causal"))]
mod broadcast;
#[cfg(feature = "clock")]
mod clock;
#[cfg(feature = "total")]
mod total;
