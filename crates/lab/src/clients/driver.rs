//! Runs one workload's clients in the simulator.

use keypact_protocol::NodeId;
use keypact_resp::Value;
use keypact_simulator::{
    ClientEffects, ClientId, Clients, Counters, MILLISECOND_NS, Random, Tally, Violation,
};

use super::client::{Client, Common, Controls};
use super::connection::{Call, Connection};
use super::{WholeNode, Workload, has_error_code};
use crate::node::driver::{PUSH, RESET};
use crate::node::process::{NodeReply, NodeRequest};

/// The token of a wake-up that lets a client act, and is never outdated. Pauses and timeouts have tokens from 1 on.
pub(crate) const ACT: u64 = 0;
/// The shortest pause after a failed connection. A stopped node refuses at once, so a shorter one would be a busy loop.
const RECONNECT_NS: u64 = 10 * MILLISECOND_NS;
/// The first refused place of a connection on which no refusal is known, so that any of its commands may have run.
const NONE_REFUSED: u64 = u64::MAX;

#[derive(Debug)]
struct Slot<T> {
    connection: Connection<T>,
    /// The token of the wake-up that ends its latest pause.
    pause_token: u64,
    last_error: Option<Value>,
}

#[derive(Debug)]
pub(crate) struct Driver<W: Workload> {
    pub(crate) workload: W,
    slots: Vec<Slot<W::Purpose>>,
    pub(super) common: Common,
    /// Counts calls. One that is in flight is unknown.
    tally: Tally,
}

/// The circumstances of one callback from the simulator.
struct Event<'a> {
    index: usize,
    now_ns: u64,
    random: &'a mut Random,
    controls: &'a mut dyn Controls,
}

impl<W: Workload> Driver<W> {
    pub(crate) fn new(workload: W) -> Driver<W> {
        Driver { workload, slots: Vec::new(), common: Common::default(), tally: Tally::default() }
    }

    /// The same, but a node learns when a client leaves it.
    pub(crate) fn closing_connections(mut self) -> Driver<W> {
        self.common.closes_connections = true;
        self
    }

    /// The same, with the simulator's client ids from `first_id` on.
    pub(super) fn numbered_from(mut self, first_id: u32) -> Driver<W> {
        self.common.first_id = first_id;
        self
    }

    /// Finds a client's index. A workload may have gained clients since the last callback.
    fn index(&mut self, id: ClientId) -> usize {
        let fresh = || Slot { connection: Connection::new(None, 0), pause_token: ACT, last_error: None };
        self.slots.resize_with(self.workload.clients(), fresh);
        (id.0 - self.common.first_id) as usize
    }

    fn with_client<R>(
        &mut self,
        event: &mut Event<'_>,
        act: impl FnOnce(&mut W, &mut Client<'_, W::Purpose>) -> R,
    ) -> R {
        let mut client = Client {
            index: event.index,
            now_ns: event.now_ns,
            random: event.random,
            controls: event.controls,
            connection: &mut self.slots[event.index].connection,
            common: &mut self.common,
        };
        act(&mut self.workload, &mut client)
    }

    /// Replaces the client's pause. It gets none while it has calls in flight.
    fn pause(&mut self, event: &mut Event<'_>, shortest_ns: u64) {
        self.common.last_token += 1;
        let slot = &mut self.slots[event.index];
        let token = self.common.last_token;
        slot.pause_token = token;
        if slot.connection.calls.is_empty()
            && let Some(pause_ns) = self.with_client(event, |workload, client| workload.pause_ns(client))
        {
            let id = ClientId(self.common.first_id + event.index as u32);
            event.controls.wake_at(event.now_ns + pause_ns.max(shortest_ns), id, token);
        }
    }

    fn pause_all(&mut self, now_ns: u64, random: &mut Random, controls: &mut dyn Controls) {
        for id in 0..self.workload.clients() as u32 {
            let index = self.index(ClientId(self.common.first_id + id));
            self.pause(&mut Event { index, now_ns, random, controls }, 0);
        }
    }

    fn finish(&mut self, event: &mut Event<'_>, mut call: Call<W::Purpose>, refused_place: u64) {
        let prelude_check = call.check_prelude();
        let calm_names = call.calm_names.take();
        let (purpose, answer) = call.into_answer(refused_place, event.now_ns);
        let calm_check = match calm_names {
            Some(names) => self.common.conditions().check_calm_call(&names, &answer),
            None => Ok(()),
        };
        match answer.error() {
            None => self.tally.ok += 1,
            Some(error) if has_error_code(error, "UNCERTAIN") => self.tally.unknown += 1,
            Some(_) => self.tally.failed += 1,
        }
        if let Some(error) = answer.error() {
            self.slots[event.index].last_error = Some(error.clone());
        }
        self.with_client(event, |workload, client| {
            let result = match prelude_check.and(calm_check) {
                Ok(()) => workload.answered(client, purpose, answer),
                Err(violation) => Err(violation),
            };
            if let Err(violation) = result {
                client.report(violation);
            }
        });
    }

    /// Ends the connection and all its calls.
    fn fail(&mut self, event: &mut Event<'_>, refused_place: u64) {
        let calls = std::mem::take(&mut self.slots[event.index].connection.calls);
        self.with_client(event, |_, client| client.disconnect());
        for call in calls {
            self.finish(event, call, refused_place);
        }
        self.pause(event, RECONNECT_NS);
    }

    fn take_push(&mut self, event: &mut Event<'_>, number: u64, push: Value) {
        self.slots[event.index].connection.store_push(number, push);
        while let Some(push) = self.slots[event.index].connection.pop_push() {
            // A pushed error stands for the node closing the connection.
            let is_last = matches!(push, Value::Error(_));
            self.with_client(event, |workload, client| {
                if let Err(violation) = workload.pushed(client, push) {
                    client.report(violation);
                }
            });
            if is_last {
                self.fail(event, NONE_REFUSED);
            }
        }
    }
}

impl<W: Workload, P: WholeNode> Clients<P> for Driver<W> {
    fn len(&self) -> u32 {
        self.workload.clients() as u32
    }

    fn start(&mut self, nodes: &[NodeId], random: &mut Random, out: &mut ClientEffects<P>) {
        self.common.nodes = nodes.len() as u64;
        // In a mix that starts later, these pauses count from time 0 and may be over already.
        self.pause_all(0, random, out);
    }

    fn wake(
        &mut self,
        now_ns: u64,
        id: ClientId,
        token: u64,
        random: &mut Random,
        out: &mut ClientEffects<P>,
    ) {
        let event = &mut Event { index: self.index(id), now_ns, random, controls: out };
        let Slot { connection, pause_token, .. } = &self.slots[event.index];
        let is_timeout = connection.calls.iter().any(|call| call.token == token);
        let is_current = token == ACT || token == *pause_token;
        if is_timeout {
            self.fail(event, NONE_REFUSED);
        } else if is_current && connection.calls.len() < self.workload.window() {
            let is_held =
                self.common.conditions().holder.is_some_and(|holder| holder != self.common.first_id);
            if is_held {
                self.common.conditions().held.push((id, token));
                return;
            }
            self.with_client(event, |workload, client| workload.act(client));
            self.pause(event, 0);
        }
    }

    fn reply(
        &mut self,
        now_ns: u64,
        id: ClientId,
        _: NodeId,
        reply: NodeReply,
        random: &mut Random,
        out: &mut ClientEffects<P>,
    ) {
        let event = &mut Event { index: self.index(id), now_ns, random, controls: out };
        let connection = &mut self.slots[event.index].connection;
        if !connection.is_current(reply.connection) {
            return;
        }
        if reply.place == RESET {
            let refused_place = match reply.value {
                Value::Integer(place) => place.cast_unsigned(),
                _ => NONE_REFUSED,
            };
            self.fail(event, refused_place);
        } else if let Some(number) = reply.place.checked_sub(PUSH) {
            self.take_push(event, number, reply.value);
        } else if let Err(value) = connection.store_reply(reply.place, reply.value, now_ns) {
            let detail = format!("no command awaits the reply {value:?} at place {}", reply.place);
            self.with_client(event, |_, client| client.report(Violation::new("answered-once", detail)));
        } else if let Some(call) = connection.pop_complete() {
            self.finish(event, call, NONE_REFUSED);
            self.pause(event, 0);
        }
    }

    fn refused(
        &mut self,
        now_ns: u64,
        id: ClientId,
        _: NodeId,
        request: NodeRequest,
        random: &mut Random,
        out: &mut ClientEffects<P>,
    ) {
        let event = &mut Event { index: self.index(id), now_ns, random, controls: out };
        if self.slots[event.index].connection.is_current(request.connection) {
            self.fail(event, request.place);
        }
    }

    fn liveness_begins(&mut self, now_ns: u64, random: &mut Random, out: &mut ClientEffects<P>) {
        self.common.is_healed = true;
        self.workload.heal(now_ns);
        self.pause_all(now_ns, random, out);
    }

    fn satisfied(&self) -> bool {
        self.common.is_healed && self.workload.unfinished().is_none()
    }

    fn waiting_for(&self) -> String {
        let mut text = self.workload.unfinished().unwrap_or_default();
        for (slot, id) in self.slots.iter().zip(self.common.first_id..) {
            if let Some(error) = &slot.last_error {
                text += &format!("; the last error of {} was {error:?}", ClientId(id));
            }
        }
        text
    }

    fn tally(&self) -> Tally {
        let in_flight: usize = self.slots.iter().map(|slot| slot.connection.calls.len()).sum();
        Tally { unknown: self.tally.unknown + in_flight as u64, ..self.tally }
    }

    fn check(&self) -> Result<(), Violation> {
        self.common.violation.clone().map_or(Ok(()), Err)
    }

    fn judge(&self, processes: &[&P]) -> Result<(), Violation> {
        self.workload.judge(&processes.iter().map(|process| process.node()).collect::<Vec<_>>())
    }

    fn judge_answers(&self) -> Result<(), Violation> {
        self.workload.judge(&[])
    }

    fn count_reached(&self, counters: &mut Counters) {
        self.workload.count(counters);
    }
}
