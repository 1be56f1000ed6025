//! The bounds on one connection's commands and replies.

/// A connection that reaches one of these runs no further command until replies have left.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Unanswered commands of one connection.
    pub in_flight: usize,
    /// Their bytes.
    pub in_flight_bytes: usize,
    /// The bytes of the unanswered commands of all connections.
    pub all_in_flight_bytes: usize,
    /// Unsent replies of one connection.
    pub output_bytes: usize,
    /// A connection with more unsent replies is closed sooner if it does not read them.
    pub output_bytes_max: usize,
}
