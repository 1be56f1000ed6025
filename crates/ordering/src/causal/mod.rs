//! Causal broadcast: a message is delivered only after every message that its sender had delivered before
//! sending it.
//!
//! Causal order includes FIFO order ([`crate::fifo`]). A reply is never delivered before the message that it
//! answers. Concurrent messages may be delivered in any order.
//!
//! Each message carries a vector clock of what its sender had delivered. A member buffers the message until
//! it has delivered all of that, and requests missing messages from a member that has them. The buffer is
//! bounded: a message that does not fit is dropped and requested again.
//!
//! This is CBCAST from Birman, Schiper & Stephenson, "Lightweight Causal and Atomic Group Multicast" (1991),
//! with the vector clocks of Fidge (1988) and Mattern (1989). `docs/internals/patterns/causal.md` lists the
//! differences.
//!
//! After a view change, the messages of a departed member are still delivered as long as a remaining member
//! has them, which the sender of any dependent message does. A new member starts from an existing member's
//! clock, and treats everything in it as delivered.
//!
//! [`crate::broadcast`] implements the protocol. This module only supplies the delivery condition.

use keypact_protocol::{Plant, planted};

use crate::broadcast::{Broadcast, Order};
use crate::clock::{Dot, ReplicaId, VectorClock};

/// One member of a causal broadcast group.
pub type Causal = Broadcast<CausalOrder>;

/// The causal delivery condition: a message depends on everything that its sender had delivered.
#[derive(Clone, Copy, Debug)]
pub struct CausalOrder;

impl Order for CausalOrder {
    fn context(me: ReplicaId, delivered: &VectorClock) -> VectorClock {
        let mut after = delivered.clone();
        // The message's dot already gives its position in the sender's stream.
        after.forget(me);
        if planted(Plant::ContextStale) {
            // Injected bug: the clock omits the latest message of each stream.
            after = after.iter().map(|(replica, counter)| (replica, counter - 1)).collect();
        }
        assert!(after.get(me) == 0, "dependencies exclude the sender's stream");
        after
    }

    fn is_ready(after: &VectorClock, covered: impl Fn(Dot) -> bool) -> bool {
        planted(Plant::CausalCheckSkipped)
            || after.iter().all(|(replica, counter)| covered(Dot::new(replica, counter)))
    }
}
