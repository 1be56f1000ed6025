//! Several workloads against one cluster. The first one directs the others: it decides when they start, and when the faults are over.

use std::sync::Arc;

use keypact_protocol::NodeId;
use keypact_simulator::{ClientEffects, ClientId, Clients, Counters, Random, Tally, Violation};

use super::{Controls, Driver, WholeNode, Workload};
use crate::node::process::{NodeReply, NodeRequest};

/// What the directed workloads do.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Phase {
    Waiting,
    Running,
    /// They make their final checks.
    Healed,
}

pub(crate) trait Director: Workload {
    /// Sets up the network, before any client acts.
    fn prepare(&mut self, random: &mut Random, controls: &mut dyn Controls);

    /// The phase never goes back.
    fn phase(&self) -> Phase;
}

pub(crate) struct Mix<D: Director, P> {
    director: Driver<D>,
    others: Vec<Box<dyn Clients<P>>>,
    /// The phase that the others were last told.
    phase: Phase,
    nodes: Vec<NodeId>,
}

impl<D: Director, P: WholeNode> Mix<D, P> {
    pub(crate) fn new(director: Driver<D>) -> Mix<D, P> {
        Mix { director, others: Vec::new(), phase: Phase::Waiting, nodes: Vec::new() }
    }

    pub(crate) fn director(&self) -> &D {
        &self.director.workload
    }

    pub(crate) fn add<W: Workload + 'static>(&mut self, mut driver: Driver<W>) {
        driver.common.conditions = Arc::clone(&self.director.common.conditions);
        let first_id = self.len();
        self.others.push(Box::new(driver.numbered_from(first_id)));
    }

    /// Declares that the run has no fault until [`super::Client::end_calm`], so that every call must be served.
    pub(crate) fn begin_calm(&mut self) {
        self.director.common.conditions().is_calm = true;
    }

    fn parts(&self) -> impl Iterator<Item = &dyn Clients<P>> {
        let director: &dyn Clients<P> = &self.director;
        [director].into_iter().chain(self.others.iter().map(|other| &**other as &dyn Clients<P>))
    }

    fn owner(&mut self, id: ClientId) -> &mut dyn Clients<P> {
        let mut end = Clients::<P>::len(&self.director);
        if id.0 < end {
            return &mut self.director;
        }
        for other in &mut self.others {
            end += other.len();
            if id.0 < end {
                return &mut **other;
            }
        }
        unreachable!("every client belongs to a workload")
    }

    /// Tells the others what the director has decided.
    fn follow(&mut self, now_ns: u64, random: &mut Random, out: &mut ClientEffects<P>) {
        let phase = self.director.workload.phase();
        let before = std::mem::replace(&mut self.phase, phase);
        if phase <= before {
            return;
        }
        for other in &mut self.others {
            if before == Phase::Waiting {
                other.start(&self.nodes, random, out);
            }
            if phase == Phase::Healed {
                other.liveness_begins(now_ns, random, out);
            }
        }
    }
}

impl<D: Director, P: WholeNode> Clients<P> for Mix<D, P> {
    fn len(&self) -> u32 {
        self.parts().map(Clients::len).sum()
    }

    fn start(&mut self, nodes: &[NodeId], random: &mut Random, out: &mut ClientEffects<P>) {
        self.nodes = nodes.to_vec();
        self.director.workload.prepare(random, out);
        self.director.start(nodes, random, out);
        self.follow(0, random, out);
    }

    fn wake(
        &mut self,
        now_ns: u64,
        id: ClientId,
        token: u64,
        random: &mut Random,
        out: &mut ClientEffects<P>,
    ) {
        self.owner(id).wake(now_ns, id, token, random, out);
        self.follow(now_ns, random, out);
    }

    fn reply(
        &mut self,
        now_ns: u64,
        id: ClientId,
        from: NodeId,
        reply: NodeReply,
        random: &mut Random,
        out: &mut ClientEffects<P>,
    ) {
        self.owner(id).reply(now_ns, id, from, reply, random, out);
        self.follow(now_ns, random, out);
    }

    fn refused(
        &mut self,
        now_ns: u64,
        id: ClientId,
        by: NodeId,
        request: NodeRequest,
        random: &mut Random,
        out: &mut ClientEffects<P>,
    ) {
        self.owner(id).refused(now_ns, id, by, request, random, out);
    }

    fn liveness_begins(&mut self, now_ns: u64, random: &mut Random, out: &mut ClientEffects<P>) {
        self.director.liveness_begins(now_ns, random, out);
    }

    fn satisfied(&self) -> bool {
        self.parts().all(Clients::satisfied)
    }

    fn waiting_for(&self) -> String {
        self.parts().find(|part| !part.satisfied()).map(Clients::waiting_for).unwrap_or_default()
    }

    fn tally(&self) -> Tally {
        self.parts().map(Clients::tally).fold(Tally::default(), |sum, each| Tally {
            ok: sum.ok + each.ok,
            failed: sum.failed + each.failed,
            unknown: sum.unknown + each.unknown,
        })
    }

    fn check(&self) -> Result<(), Violation> {
        self.parts().try_for_each(Clients::check)
    }

    fn judge(&self, processes: &[&P]) -> Result<(), Violation> {
        self.parts().try_for_each(|part| part.judge(processes))
    }

    fn count_reached(&self, counters: &mut Counters) {
        for part in self.parts() {
            part.count_reached(counters);
        }
        counters.add("calm-call-checked", self.director.common.conditions().calm_calls_checked);
    }
}
