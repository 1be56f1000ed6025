//! Runs [`Client`]s in the simulator, as a workload without checks.

use keypact_data::Command;
use keypact_protocol::NodeId;
use keypact_resp::Value;
use keypact_simulator::Violation;

use super::{Client, Sample};
use crate::clients::{self, Answer, Workload};

pub(super) struct Connection {
    client: Client,
    is_waiting: bool,
    pub(super) is_stopped: bool,
    pub(super) samples: Vec<Sample>,
}

impl Connection {
    pub(super) fn new(client: Client) -> Connection {
        Connection { client, is_waiting: false, is_stopped: false, samples: Vec::new() }
    }

    pub(super) fn is_done(&self) -> bool {
        self.is_stopped && !self.is_waiting
    }
}

/// What a subscriber has received.
pub(super) struct Push {
    pub(super) node: u64,
    pub(super) at_ns: u64,
    pub(super) value: Value,
}

/// All connections, indexed by the clients' ids.
#[derive(Default)]
pub(super) struct Connections {
    pub(super) all: Vec<Connection>,
    pub(super) pushes: Vec<Push>,
}

impl Workload for Connections {
    type Purpose = Sample;

    fn clients(&self) -> usize {
        self.all.len()
    }

    fn act(&mut self, client: &mut clients::Client<'_, Sample>) {
        let connection = &mut self.all[client.index];
        let is_new = client.node().is_none();
        let sample =
            if connection.is_stopped { None } else { connection.client.begin(client.now_ns, is_new) };
        let Some(sample) = sample else {
            connection.is_stopped = true;
            return;
        };
        if is_new {
            client.connect(NodeId(connection.client.node));
        }
        let parse = |words: Vec<&[u8]>| Command::from_parts(&words).expect("experiments send valid commands");
        let commands = sample.commands().map(parse).collect();
        connection.is_waiting = true;
        client.call_in(0, sample, commands, connection.client.timeout_ns);
    }

    fn answered(
        &mut self,
        client: &mut clients::Client<'_, Sample>,
        mut sample: Sample,
        answer: Answer,
    ) -> Result<(), Violation> {
        let connection = &mut self.all[client.index];
        sample.finish(answer.now_ns, (!answer.is_broken).then_some(answer.replies));
        client.wake(client.index, sample.began_ns + connection.client.period_ns);
        connection.is_waiting = false;
        connection.samples.push(sample);
        Ok(())
    }

    fn pushed(&mut self, client: &mut clients::Client<'_, Sample>, push: Value) -> Result<(), Violation> {
        let node = self.all[client.index].client.node;
        self.pushes.push(Push { node, at_ns: client.now_ns, value: push });
        Ok(())
    }

    /// Each answer schedules the next request, by the client's period.
    fn pause_ns(&mut self, _: &mut clients::Client<'_, Sample>) -> Option<u64> {
        None
    }

    fn unfinished(&self) -> Option<String> {
        self.all.iter().position(|connection| !connection.is_done()).map(|index| format!("client {index}"))
    }
}
