//! What a client learns about one request.

use keypact_simulator::{MachineOutcome, MachineReply, StateMachine, Tally};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum RequestOutcome {
    Done,
    /// It had no effect, and never will.
    Refused,
    /// It timed out, or the node does not know its outcome.
    Unknown,
}

impl RequestOutcome {
    pub(super) fn of<M: StateMachine>(reply: &MachineReply<M>) -> RequestOutcome {
        match reply.outcome {
            MachineOutcome::Done(_) => RequestOutcome::Done,
            MachineOutcome::Refused(_) => RequestOutcome::Refused,
            MachineOutcome::Uncertain => RequestOutcome::Unknown,
        }
    }

    pub(super) fn add_to(self, tally: &mut Tally) {
        match self {
            RequestOutcome::Done => tally.ok += 1,
            RequestOutcome::Refused => tally.failed += 1,
            RequestOutcome::Unknown => tally.unknown += 1,
        }
    }
}
