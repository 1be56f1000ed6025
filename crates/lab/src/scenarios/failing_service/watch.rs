//! The observers of the service and of its clients.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use keypact_protocol::NodeId;
use keypact_simulator::{Counters, Observer, Violation};

use super::{RecordLog, Service};

/// Sees that no operation has its effect twice, whatever was lost.
#[derive(Debug, Default)]
pub struct EffectWatch {
    seen: BTreeMap<NodeId, SeenEffects>,
}

/// The effects of one node that have been checked.
#[derive(Debug, Default)]
struct SeenEffects {
    count: usize,
    /// How often each operation is among them.
    times: BTreeMap<u64, u32>,
}

impl EffectWatch {
    fn observe(&mut self, node: NodeId, service: &Service) -> Result<(), Violation> {
        let seen = self.seen.entry(node).or_default();
        for operation in &service.effects()[seen.count..] {
            let times = seen.times.entry(*operation).or_default();
            *times += 1;
            if *times > 1 {
                let detail = format!("operation {operation} took effect {times} times on {node}");
                return Err(Violation::new("effect-at-most-once", detail));
            }
        }
        seen.count = service.effects().len();
        Ok(())
    }
}

impl Observer<Service> for EffectWatch {
    fn started(
        &mut self,
        _now_ns: u64,
        node: NodeId,
        process: &Service,
        _disk: &RecordLog,
    ) -> Result<(), Violation> {
        // What this incarnation has recovered is the truth now.
        self.seen.remove(&node);
        self.observe(node, process)
    }

    fn stepped(
        &mut self,
        _now_ns: u64,
        node: NodeId,
        process: &Service,
        _disk: &RecordLog,
    ) -> Result<(), Violation> {
        self.observe(node, process)
    }
}

/// What clients have reached, for the report: clients hold one end, the observer the other.
#[derive(Clone, Debug, Default)]
pub struct Reached(Rc<RefCell<Counters>>);

impl Reached {
    /// One more of these.
    pub fn add(&self, name: &'static str) {
        self.0.borrow_mut().add(name, 1);
    }
}

impl Observer<Service> for Reached {
    fn count(&self, counters: &mut Counters) {
        counters.merge(&self.0.borrow());
    }
}
