//! The driver alone, with replies that the tests make up.

use keypact_protocol::NodeId;
use keypact_simulator::{ClientEffects, ClientId, Clients, Random};

use super::*;
use crate::node::driver::{PUSH, RESET};
use crate::{NodeClients, NodeProcess};

/// Sends three commands to database 1, and records what it gets.
#[derive(Default)]
struct Recorder {
    seen: Vec<String>,
}

impl Recorder {
    fn record(&mut self, value: &Value) {
        self.seen.push(match value {
            Value::Error(error) => error.code.to_string(),
            Value::Integer(number) => number.to_string(),
            other => format!("{other:?}"),
        });
    }
}

impl Workload for Recorder {
    type Purpose = ();

    fn clients(&self) -> usize {
        1
    }

    fn act(&mut self, client: &mut Client<'_, ()>) {
        client.connect(NodeId(1));
        client.call_in(1, (), vec![parse_command("INCR k"); 3], 1_000);
    }

    fn answered(&mut self, _: &mut Client<'_, ()>, (): (), answer: Answer) -> Result<(), Violation> {
        answer.replies.iter().for_each(|reply| self.record(reply));
        Ok(())
    }

    fn pushed(&mut self, _: &mut Client<'_, ()>, push: Value) -> Result<(), Violation> {
        self.record(&push);
        Ok(())
    }

    fn pause_ns(&mut self, _: &mut Client<'_, ()>) -> Option<u64> {
        None
    }

    fn unfinished(&self) -> Option<String> {
        None
    }
}

/// Place 0 is that of the `SELECT`.
#[derive(Clone, Copy, Debug)]
enum Input {
    Reply(u64),
    Refusal(u64),
    /// With the place from which no command has run, if that is known.
    Reset(Option<i64>),
    Timeout,
}

/// Returns what the workload saw, and the violated property.
fn run(inputs: &[Input]) -> (String, Option<&'static str>) {
    let mut driver = Driver::new(Recorder::default());
    let random = &mut Random::new(1);
    let id = ClientId(0);
    let node = NodeId(1);
    let out = &mut ClientEffects::<NodeProcess>::default();
    driver.wake(0, id, ACT, random, out);
    for input in inputs {
        match *input {
            Input::Reply(place) => {
                let value = if place == 0 { Value::ok() } else { Value::Integer((place % PUSH) as i64) };
                driver.reply(1, id, node, NodeReply { connection: 1, place, value }, random, out);
            }
            Input::Reset(unexecuted) => {
                let value = unexecuted.map_or(Value::Null, Value::Integer);
                driver.reply(1, id, node, NodeReply { connection: 1, place: RESET, value }, random, out);
            }
            Input::Refusal(place) => {
                let request = NodeRequest { place, connection: 1, command: parse_command("INCR k") };
                driver.refused(1, id, node, request, random, out);
            }
            // The call has the first token.
            Input::Timeout => driver.wake(1_000, id, 1, random, out),
        }
    }
    let verdict = Clients::<NodeProcess>::check(&driver);
    (driver.workload.seen.join(" "), verdict.err().map(|violation| violation.property))
}

#[test]
fn a_call_ends_once_with_one_reply_for_each_command() {
    use Input::{Refusal, Reply, Reset, Timeout};
    let rows: [(&[Input], &str, Option<&str>); 8] = [
        (&[Reply(3), Reply(0), Reply(2), Reply(1), Timeout], "1 2 3", None),
        (&[Reply(0), Reply(1), Reply(3)], "", None),
        (&[Reply(0), Reply(1), Timeout, Reply(2), Reply(3)], "1 UNCERTAIN UNCERTAIN", None),
        (&[Refusal(2), Refusal(3), Timeout], "UNCERTAIN CLUSTERDOWN CLUSTERDOWN", None),
        (&[Reply(1), Reset(None), Reply(2)], "1 UNCERTAIN UNCERTAIN", None),
        (&[Reply(1), Reset(Some(3))], "1 UNCERTAIN CLUSTERDOWN", None),
        (&[Reply(1), Reply(1)], "", Some("answered-once")),
        (&[Reply(PUSH + 2), Reply(PUSH + 1), Reply(PUSH)], "0 1 2", None),
    ];
    for (inputs, seen, property) in rows {
        assert_eq!(run(inputs), (seen.to_owned(), property), "{inputs:?}");
    }
}

/// The released type had these traits.
const _: fn() = || {
    fn has_auto_traits<T: Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe>() {}
    has_auto_traits::<NodeClients>();
};
