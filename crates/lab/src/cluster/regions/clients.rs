//! The clients of the probes, which direct the main workload.
//!
//! The first client of each probe creates it. Once all exist, the outages are scheduled. The main workload's audit waits for their end.

use keypact_node::Node;
use keypact_resp::Value;
use keypact_simulator::{Counters, MILLISECOND_NS, Random, SECOND_NS, Violation};

use super::geography::{EDGE, Geography, LARGE, SMALL};
use super::outages::{Promise, Schedule};
use super::probes::{self, ASYNCHRONOUS, BOUNDED, GOSSIP, Probe};
use crate::clients::{self, Answer, Controls, Director, Phase, Workload};
use crate::cluster::admin::has_state;
use crate::cluster::history::{Operation, Outcome, field, items};

type Client<'a> = clients::Client<'a, Awaited>;

/// What one client does.
#[derive(Clone, Copy)]
struct Role {
    probe: usize,
    region: &'static str,
    write_percent: u64,
    pause_max_ms: u64,
}

/// Every probe has writers in two regions. The client with a probe's index creates it.
const ROLES: [Role; 8] = [
    Role { probe: BOUNDED, region: LARGE, write_percent: 50, pause_max_ms: 300 },
    Role { probe: ASYNCHRONOUS, region: LARGE, write_percent: 100, pause_max_ms: 250 },
    Role { probe: GOSSIP, region: LARGE, write_percent: 100, pause_max_ms: 1_500 },
    Role { probe: BOUNDED, region: SMALL, write_percent: 50, pause_max_ms: 400 },
    Role { probe: BOUNDED, region: EDGE, write_percent: 5, pause_max_ms: 300 },
    Role { probe: BOUNDED, region: "eu", write_percent: 0, pause_max_ms: 400 },
    Role { probe: ASYNCHRONOUS, region: SMALL, write_percent: 100, pause_max_ms: 600 },
    Role { probe: GOSSIP, region: EDGE, write_percent: 100, pause_max_ms: 600 },
];
/// The chance that the creator of the bounded probe alters it instead of using it.
const CHANGE_PPM: u32 = 20_000;

#[derive(Clone, Copy, Debug)]
pub(crate) enum Awaited {
    Creation,
    Change,
    /// With its index in the probe's history.
    Operation(usize),
}

#[derive(Clone, Copy, Debug, Default)]
struct Progress {
    /// Whether it has written since the faults ended.
    is_done: bool,
    /// Whether the node knew the keyspace when the connection began. Otherwise it may read the key from `default`, under that policy.
    is_known: bool,
}

pub(crate) struct ProbeWorkload {
    geography: Geography,
    /// One outage is the seed's only fault.
    is_calm: bool,
    probes: [Probe; 3],
    is_created: [bool; 3],
    clients: [Progress; ROLES.len()],
    promise: Option<Promise>,
    outages_end_ns: Option<u64>,
    has_random_faults: bool,
    is_healed: bool,
    counters: Counters,
}

impl ProbeWorkload {
    pub(super) fn new(geography: Geography, is_calm: bool, random: &mut Random) -> ProbeWorkload {
        ProbeWorkload {
            probes: probes::draw(&geography, is_calm, random),
            geography,
            is_calm,
            is_created: [false; 3],
            clients: Default::default(),
            promise: None,
            outages_end_ns: None,
            has_random_faults: true,
            is_healed: false,
            counters: Counters::default(),
        }
    }

    fn advance_phase(&mut self, client: &mut Client<'_>) {
        match self.outages_end_ns {
            None if self.is_created == [true; 3] => {
                let mut schedule = Schedule {
                    geography: &self.geography,
                    end_ns: client.now_ns,
                    counters: &mut self.counters,
                    out: client.controls,
                };
                if self.is_calm {
                    self.promise = Some(schedule.draw_single(client.random));
                } else {
                    schedule.draw_several(client.random);
                }
                self.outages_end_ns = Some(schedule.end_ns);
            }
            Some(end_ns) if client.now_ns > end_ns && !self.has_random_faults => self.is_healed = true,
            _ => {}
        }
    }

    fn send_next(&mut self, client: &mut Client<'_>) {
        let at = client.index;
        let mut commands = Vec::new();
        let Role { probe, region, write_percent, .. } = ROLES[at];
        let is_new = client.node().is_none() || client.random.chance(50_000);
        if is_new {
            let node = client.random.pick(&self.geography.nodes_in(&[region]));
            client.connect(node);
            commands.extend(["KEYSPACE LIST", "READONLY"].map(str::to_owned));
        }
        let Probe { name, options, key, .. } = &mut self.probes[probe];
        let mut timeout_ns = self.geography.stretch(SECOND_NS / 2, 5);
        let awaited = if !self.is_created[probe] {
            commands.extend([format!("KEYSPACE CREATE {name} {options}"), format!("KEYSPACE INFO {name}")]);
            timeout_ns = self.geography.stretch(2 * SECOND_NS, 16);
            Awaited::Creation
        } else if at == BOUNDED && !self.is_calm && !self.is_healed && client.random.chance(CHANGE_PPM) {
            commands.push(format!(
                "KEYSPACE ALTER {name} {}",
                probes::draw_change(&self.geography, client.random)
            ));
            Awaited::Change
        } else {
            let index = key.operations.len();
            // A client that has not got through tries to write, so that chance does not decide whether it is served.
            let is_retry = write_percent >= 50 && is_new;
            let writes = self.is_healed || is_retry || client.random.below(100) < write_percent;
            key.operations.push(Operation::begin(client, writes.then_some(index as u64)));
            commands.push(if writes { key.write_command(index as u64) } else { key.read_command() });
            Awaited::Operation(index)
        };
        client.call(awaited, &commands, timeout_ns);
    }

    /// Returns the counter of a promise that was kept.
    fn check_promise(&self, promise: &Promise) -> Result<&'static str, Violation> {
        let (probes, period, property, counter) = match promise {
            Promise::Survival(_, period) => {
                (&self.probes[..], period, "survives-region", "region-loss-survived")
            }
            Promise::OfflineService(period) => {
                (&self.probes[GOSSIP..], period, "edge-serves-alone", "edge-served-alone")
            }
        };
        let is_proof = |write: &Operation| {
            let region = ROLES[write.client as usize].region;
            let is_covered =
                if let Promise::Survival(lost, _) = promise { region != *lost } else { region == EDGE };
            is_covered
                && write.is_acknowledged()
                && period.contains(&write.invoked_ns)
                && period.contains(&write.returned_ns)
        };
        let stalled = probes.iter().find(|probe| !probe.key.operations.iter().any(is_proof));
        stalled.map_or(Ok(counter), |probe| {
            Err(probe.violation(property, &format!("no write succeeded in {promise:?}")))
        })
    }
}

impl Workload for ProbeWorkload {
    type Purpose = Awaited;

    fn clients(&self) -> usize {
        ROLES.len()
    }

    fn act(&mut self, client: &mut Client<'_>) {
        self.advance_phase(client);
        if client.index < self.probes.len() || self.is_created[ROLES[client.index].probe] {
            self.send_next(client);
        }
    }

    fn answered(
        &mut self,
        client: &mut Client<'_>,
        awaited: Awaited,
        answer: Answer,
    ) -> Result<(), Violation> {
        let progress = &mut self.clients[client.index];
        let probe = &mut self.probes[ROLES[client.index].probe];
        if answer.first_place == 0 {
            let name = Value::bulk(probe.name);
            let mut rows = items(&answer.replies[0]).unwrap_or_default().iter();
            progress.is_known = rows.any(|row| field(row, "name") == Some(&name) && has_state(row, "active"));
        }
        match (awaited, answer.last()) {
            (Awaited::Creation, reply) => {
                progress.is_known = has_state(reply, "active");
                self.is_created[client.index] = progress.is_known;
            }
            // The next connection asks again.
            (Awaited::Operation(index), _)
                if probe.key.operations[index].element.is_none() && !progress.is_known =>
            {
                client.disconnect();
            }
            (Awaited::Operation(index), reply) => {
                let returned_ns = answer.returned_ns[answer.replies.len() - 1];
                let Some(outcome) = probe.key.finish(index, reply, returned_ns) else {
                    return Err(probe.violation("expected-reply", &format!("{reply:?}")));
                };
                progress.is_done = self.is_healed && matches!(outcome, Outcome::Written(_));
            }
            (Awaited::Change, _) => {}
        }
        Ok(())
    }

    fn pause_ns(&mut self, client: &mut Client<'_>) -> Option<u64> {
        let pause_max_ns = self.geography.stretch(ROLES[client.index].pause_max_ms * MILLISECOND_NS, 1);
        (!self.clients[client.index].is_done).then(|| client.random.between(1, pause_max_ns))
    }

    fn heal(&mut self, _: u64) {
        self.has_random_faults = false;
    }

    fn unfinished(&self) -> Option<String> {
        let uncreated = self.is_created.iter().position(|is_created| !is_created);
        let at = uncreated.or_else(|| self.clients.iter().position(|client| !client.is_done))?;
        let Probe { name, options, .. } = &self.probes[ROLES[at].probe];
        Some(format!("client {at} of {name} ({options})"))
    }

    fn judge(&self, _: &[&Node]) -> Result<(), Violation> {
        self.probes.iter().try_for_each(Probe::judge)?;
        self.promise.iter().try_for_each(|promise| self.check_promise(promise).map(drop))
    }

    fn count(&self, counters: &mut Counters) {
        counters.merge(&self.counters);
        counters.add("bounded-read-was-stale", self.probes[BOUNDED].reads_older_than(0).count() as u64);
        if let Some(Ok(counter)) = self.promise.as_ref().map(|promise| self.check_promise(promise)) {
            counters.add(counter, 1);
        }
    }
}

impl Director for ProbeWorkload {
    fn prepare(&mut self, random: &mut Random, controls: &mut dyn Controls) {
        self.geography.delay_links(random, controls);
    }

    fn phase(&self) -> Phase {
        if self.is_healed { Phase::Healed } else { Phase::Running }
    }
}
