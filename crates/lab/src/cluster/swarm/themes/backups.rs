//! A continuous backup of a gossip keyspace must keep every moment of `--keep`. [`kept_moments`] has the script and its properties.
//! It must also resume after a restore, which [`succession`] checks.

use keypact_node::Node;
use keypact_simulator::{Random, SECOND_NS, Swarm, Violation};

use super::Theme;
use crate::clients::{Answer, Client, Workload};
use crate::cluster::swarm::followers::kept_moments::{self, succession};
use crate::cluster::swarm::stage::{Shared, Stage};
use crate::cluster::swarm::{SwarmClients, add};

pub(super) struct KeptMoments;

impl Theme for KeptMoments {
    fn prepare(&self, swarm: &mut Swarm, _: &mut Stage, _: &mut Random) {
        swarm.safety_ns = SECOND_NS;
    }

    fn add_clients(&self, clients: &mut SwarmClients, stage: &Shared, random: &mut Random) {
        let rehearser = Rehearser { stage: Shared::clone(stage), random: random.fork() };
        add(clients, Some(rehearser));
    }

    fn counters(&self) -> Vec<&'static str> {
        [&kept_moments::COUNTERS[..], &[succession::COUNTER]].concat()
    }
}

/// Makes no calls. The script has a cluster of its own, and runs when the seed is judged.
struct Rehearser {
    stage: Shared,
    random: Random,
}

impl Workload for Rehearser {
    type Purpose = ();

    fn clients(&self) -> usize {
        1
    }

    fn act(&mut self, _: &mut Client<'_, ()>) {}

    fn answered(&mut self, _: &mut Client<'_, ()>, (): (), _: Answer) -> Result<(), Violation> {
        Ok(())
    }

    fn pause_ns(&mut self, _: &mut Client<'_, ()>) -> Option<u64> {
        None
    }

    fn unfinished(&self) -> Option<String> {
        None
    }

    fn judge(&self, _: &[&Node]) -> Result<(), Violation> {
        let counters = &mut self.stage.borrow_mut().counters;
        kept_moments::run(self.random.clone(), counters)?;
        succession::run(self.random.clone(), counters)
    }
}
