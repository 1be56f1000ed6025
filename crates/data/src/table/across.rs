//! How a command runs when its keys are in several partitions. `transaction/statement.rs` implements each rule.

/// The rule of one row. A partition command that can have several keys does not compile without one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Across {
    /// The command has at most one key, or cannot span partitions.
    Unstated,
    /// The command has no keys. Every partition runs it, and their replies are merged.
    Everywhere,
    /// Each partition runs the command with its own keys, and their replies are merged.
    ByPartition,
    /// The arguments are keys and values. Each partition sets its own.
    SetAll,
    /// Like `SetAll`, but only if none of the keys exists.
    SetIfAbsent,
    /// Like `SetAll`, with the options of `MSETEX`, which may include a condition.
    SetWithOptions,
    /// A whole value goes to another key or database.
    Transfer,
    /// An element goes from one list to another.
    MoveElement,
    /// A member goes from one set to another.
    MoveMember,
    /// The command pops from the first key that exists.
    PopFirst,
    /// Like `PopFirst`, but an argument counts the keys, and options follow them.
    PopFirstCounted,
    /// Each stream is read alone, and the replies are concatenated.
    ReadStreams,
    /// The values are copied to the client's node, which computes the result and stores it if the command writes.
    Gather,
    /// Like `Gather`, but the destination is an input too.
    GatherWithDestination,
    /// Several elements go from one list to another.
    MoveElements,
    /// Members go from one sorted set to another, with their scores.
    MoveScored,
    /// Like `SetAll`, but each partition first tries its share, because that can fail.
    SetIfValid,
}
