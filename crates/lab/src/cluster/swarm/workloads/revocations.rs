//! A user queues a write in a transaction. Before its `EXEC`, an administrator at the same node takes the permission for it away.
//!
//! | property | must hold |
//! |---|---|
//! | `acl-is-enforced` | that `EXEC` fails |

use keypact_protocol::NodeId;
use keypact_simulator::Violation;

use crate::clients::{self, Answer, Workload, has_error_code, require};
use crate::cluster::swarm::stage::{Shared, think_ns};

type Client<'a> = clients::Client<'a, ()>;

const USER: usize = 0;
const ADMIN: usize = 1;

#[derive(Clone, Copy)]
enum Step {
    Queue,
    Revoke(NodeId),
    Execute,
}

pub(in crate::cluster::swarm) struct Revocations {
    stage: Shared,
    next: Step,
    /// Each round has a user of its own, because a change with an uncertain outcome may take effect later.
    round: u64,
}

impl Revocations {
    pub(in crate::cluster::swarm) fn new(stage: Shared) -> Revocations {
        Revocations { stage, next: Step::Queue, round: 0 }
    }
}

impl Workload for Revocations {
    type Purpose = ();

    fn clients(&self) -> usize {
        2
    }

    fn act(&mut self, client: &mut Client<'_>) {
        let user = format!("clerk{}", self.round);
        let commands = match (self.next, client.index) {
            (Step::Queue, USER) => {
                client.connect_anywhere(1_000_000);
                vec![
                    format!("ACL SETUSER {user} on nopass ~* +@all"),
                    format!("AUTH {user} any"),
                    "MULTI".to_owned(),
                    "SET default:revoked 1".to_owned(),
                ]
            }
            (Step::Revoke(node), ADMIN) => {
                client.connect(node);
                let rule = client.random.pick(&["-set", "resetkeys"]);
                vec![format!("ACL SETUSER {user} {rule}")]
            }
            (Step::Execute, USER) => vec!["EXEC".to_owned()],
            _ => return,
        };
        self.stage.borrow().call(client, 0, (), &commands, 0);
    }

    fn answered(&mut self, client: &mut Client<'_>, (): (), answer: Answer) -> Result<(), Violation> {
        if matches!(self.next, Step::Execute) {
            let reply = answer.last();
            require(answer.error().is_some(), "acl-is-enforced", || {
                format!("a revoked write got {reply:?}")
            })?;
            let is_denied = has_error_code(reply, "NOPERM");
            self.stage.borrow_mut().counters.add("transaction-denied", is_denied.into());
        }
        self.next = match (self.next, answer.error(), client.node()) {
            (Step::Queue, None, Some(node)) => {
                client.wake(ADMIN, client.now_ns);
                Step::Revoke(node)
            }
            (Step::Revoke(_), None, _) => {
                client.wake(USER, client.now_ns);
                Step::Execute
            }
            _ => {
                self.round += 1;
                Step::Queue
            }
        };
        Ok(())
    }

    fn pause_ns(&mut self, client: &mut Client<'_>) -> Option<u64> {
        think_ns(client, 2_000).filter(|_| client.index == USER && !client.is_healed())
    }

    fn unfinished(&self) -> Option<String> {
        None
    }
}
