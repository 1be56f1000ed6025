//! Simulated tests and experiments.
//!
//! | item | command | job |
//! |---|---|---|
//! | [`run`] | `sim` | runs a scenario under random faults and checks its properties |
//! | [`testbed`] | | whole nodes under scripted load and faults, used by all of the following |
//! | [`comparison`] | `lab compare` | one workload over each policy |
//! | [`advice`] | `advise` | ranks the policies that meet given requirements |
//! | [`claims`] | `lab claims`, `lab cap` | tests common claims about the patterns |
//! | [`calibration`] | `lab calibrate` | the simulator's error against real processes |

pub mod advice;
pub mod calibration;
pub mod claims;
mod clients;
mod cluster;
pub mod comparison;
mod exemptions;
mod node;
mod plants;
pub mod report;
mod scenarios;
mod sim;
mod stamps;
pub mod testbed;
mod watch;

pub use node::clients::{NodeClients, NodeWorkload};
pub use node::process::{NodeDisk, NodeProcess, NodeReply, NodeRequest, NodeSetup};
pub use node::watch::NodeWatch;
pub use plants::{PLANTS_BUILT_IN, PlantInfo, plants};
pub use scenarios::{
    Assigner, BeyondScenario, BoardClients, BoardWatch, BoardWork, BreakerClients, BroadcastClients,
    BroadcastWork, Catalog, CausalScenario, CausalWatch, ChainCatalog, ChainScenario, ChainSeat, ChainWatch,
    CircuitBreakerScenario, CrdtScenario, Directed, DirectedConfig, DirectedRecovering, DirectedTimer,
    EffectWatch, Enveloped, FifoScenario, FifoWatch, IdempotencyScenario, Inbox, LeaderFollowerClients,
    LeaderFollowerScenario, LeaderFollowerSeat, LeaderFollowerWatch, Member, MemberConfig, MemberMessage,
    MemberRecord, MemberRecovering, MemberTimer, MemberWatch, NodeScenario, Note, Opened, Opens,
    RaftScenario, Reached, Replica, ReplicaConfig, ReplicaDisk, RetryClients, RetryScenario, ScenarioInfo,
    Seat, SeatConfig, SeatRecord, SeatRecovering, SeatTimer, Service, TokenClients, Views, Way, Wishes,
    scenarios,
};
pub use sim::{Operations, Options, Progress, SimError, SimReport, SimViolation, run, with_plant};
pub use watch::{RAFT_SOMETIMES, RaftWatch};

/// Plumbing for Keypact's own crates, outside the compatibility promise.
#[doc(hidden)]
pub mod internal {
    pub use crate::advice::live::Proposal;
    pub use crate::advice::regions::{Geography, Region, RegionalAdvice};
    pub use crate::advice::subject::Subject;
    pub use crate::cluster::swarm::PAIR_PREFIX;
    pub use crate::exemptions::{ExemptionInfo, exemptions};
    pub use crate::report::rate_caveat;
}
