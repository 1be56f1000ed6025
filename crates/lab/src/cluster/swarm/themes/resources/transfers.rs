//! The clients of the theme. Each has its own keys, so it knows exactly what they must hold.

use keypact_data::Command;
use keypact_node::Node;
use keypact_resp::{ErrorReply, Value};
use keypact_simulator::{MILLISECOND_NS, Random, SECOND_NS, Violation};

use super::requests::{BLOB_BYTES, Form, Keys, Request, Size, command, load_library};
use crate::clients::{self, Answer, Workload, is_unavailable, require, unexpected};
use crate::cluster::feeds::change::parse;
use crate::cluster::history::items;
use crate::cluster::swarm::stage::{Shared, is_uncertain};

type Client<'a> = clients::Client<'a, ()>;

const CLIENTS: usize = 9;
const ROUNDS: u64 = 14;
/// The clients begin each round at a multiple of this time, so that their requests meet.
const ROUND_NS: u64 = 200 * MILLISECOND_NS;
const TIMEOUT_NS: u64 = 15 * SECOND_NS;
/// The last client keeps its counter in this keyspace, and fills it before some of its requests.
const LIMITED: &str = "limited";
/// The first client uses this keyspace, and always the same replica of it.
const GOSSIP: &str = "gossip";
const LIMIT_BYTES: usize = 4 * BLOB_BYTES;

pub(super) const COUNTERS: [&str; 7] = [
    "transfer-applied",
    "transfer-refused-by-account",
    "transfer-refused-by-disk",
    "transfer-refused-by-keyspace",
    "transfer-refused-across-partitions",
    "job-waited-for-memory",
    "job-retried-for-memory",
];

/// What a request's reply says about its effect.
#[derive(Clone, Debug)]
enum Outcome {
    Applied,
    Refused(ErrorReply),
    Uncertain,
}

#[derive(Clone, Debug)]
enum Phase {
    /// It creates its own keyspace. A key that came earlier would go to `default`, and prevent that.
    Creating,
    /// It loads the library, and writes its blob.
    SettingUp,
    /// It writes its ticket, and removes what the last request has left.
    Preparing,
    Requesting(Request),
    Auditing(Request, Outcome),
    Finished,
}

struct Owner {
    keys: Keys,
    is_limited: bool,
    phase: Phase,
    round: u64,
    /// The value of its counter.
    transfers: u64,
    has_ticket: bool,
}

pub(super) struct Transfers {
    stage: Shared,
    owners: Vec<Owner>,
}

/// The first error in a reply, at any depth.
fn first_error(reply: &Value) -> Option<&ErrorReply> {
    match reply {
        Value::Error(error) => Some(error),
        _ => items(reply)?.iter().find_map(first_error),
    }
}

fn has_cause(error: &ErrorReply, code: &str) -> bool {
    error.code == code || (error.code == "EXECABORT" && error.message.contains(code))
}

/// Whether the error refuses a script for the size of its heap or its writes.
fn is_script_limit(error: &ErrorReply) -> bool {
    error.message.starts_with("Script exceeded")
}

impl Owner {
    fn new(index: usize, random: &mut Random) -> Owner {
        let is_limited = index == CLIENTS - 1;
        // Most clients share a keyspace, and so some of its leaders.
        let keyspace = match index {
            0 => GOSSIP,
            _ if is_limited => LIMITED,
            _ => random.pick(&["default", "s1", "s1", "s2"]),
        };
        let is_gossip = keyspace == GOSSIP;
        let stem = format!("{keyspace}:k0{{c{index}}}");
        let is_local = is_gossip || random.chance(600_000);
        let elsewhere = if keyspace == "s2" { "s1" } else { "s2" };
        let keys = Keys {
            ticket: if is_local {
                format!("{stem}ticket")
            } else {
                format!("{elsewhere}:k3{{c{index}}}ticket")
            },
            counter: format!("{stem}counter"),
            blob: format!("{stem}blob"),
            scratch: format!("{stem}scratch"),
            is_local,
            is_gossip,
        };
        let phase = if is_limited || is_gossip { Phase::Creating } else { Phase::SettingUp };
        Owner { keys, is_limited, phase, round: 0, transfers: 0, has_ticket: false }
    }

    fn creation(&self, fills_disks: bool) -> Command {
        if self.is_limited {
            return command(&["KEYSPACE", "CREATE", LIMITED, "MAXMEMORY", &LIMIT_BYTES.to_string()]);
        }
        // A full node forwards to another replica for a while, and gossip allows either of them to be stale.
        let replicas = if fills_disks { "1" } else { "3" };
        command(&["KEYSPACE", "CREATE", GOSSIP, "REPLICATION", "gossip", "REPLICAS", replicas])
    }

    fn commands(&self, fills_disks: bool, random: &mut Random) -> Vec<Command> {
        let Keys { ticket, counter, blob, scratch, .. } = &self.keys;
        match &self.phase {
            Phase::Creating => vec![self.creation(fills_disks)],
            Phase::SettingUp => vec![load_library(), command(&["SET", blob, &"b".repeat(BLOB_BYTES)])],
            Phase::Preparing => {
                let filler = format!("{blob}-filler");
                let mut commands = vec![command(&["DEL", scratch, &filler])];
                if !self.has_ticket {
                    commands.push(command(&["SET", ticket, "1"]));
                }
                if self.is_limited && random.chance(500_000) {
                    commands.push(command(&["SETRANGE", &filler, &LIMIT_BYTES.to_string(), "f"]));
                }
                commands
            }
            Phase::Requesting(request) => request.commands(&self.keys),
            Phase::Auditing(..) => vec![command(&["EXISTS", ticket]), command(&["GET", counter])],
            Phase::Finished => unreachable!("such a client is not woken"),
        }
    }

    fn judge_reply(&self, request: &Request, reply: &Value, fills_disks: bool) -> Result<Outcome, Violation> {
        let Some(error) = first_error(reply) else { return Ok(Outcome::Applied) };
        if has_cause(error, "OOM") || is_script_limit(error) {
            require(request.size != Size::Fitting || self.is_limited, "fitting-request-is-served", || {
                format!("{request:?} got {error:?}")
            })?;
        } else if is_unavailable(reply) {
            // A full node leaves its chains and gives up its leaderships.
            require(fills_disks, "request-is-answered", || format!("{request:?} got {error:?}"))?;
        } else if fills_disks && has_cause(error, "DISKFULL") {
            require(!self.frees_space(request), "removal-is-served", || {
                format!("{request:?} got {error:?}")
            })?;
        } else {
            return Err(unexpected(&error.clone().into()));
        }
        Ok(if is_uncertain(reply) { Outcome::Uncertain } else { Outcome::Refused(error.clone()) })
    }

    /// Whether the request is a script that runs to its end, and so deletes the ticket and only changes an existing counter.
    fn frees_space(&self, request: &Request) -> bool {
        let is_script = matches!(request.form, Form::Script | Form::Function);
        is_script && request.size == Size::Fitting && !self.is_limited && self.transfers > 0
    }

    fn audit(&mut self, request: &Request, outcome: &Outcome, replies: &[Value]) -> Result<(), Violation> {
        let has_ticket = replies[0] == Value::Integer(1);
        let transfers = parse::<u64>(&replies[1]).unwrap_or(0);
        let is_untouched = has_ticket && transfers == self.transfers;
        let is_applied = !has_ticket && transfers == self.transfers + 1;
        let (holds, property) = match outcome {
            Outcome::Refused(_) => (is_untouched, "refusal-applies-nothing"),
            Outcome::Applied if request.is_transfer() => (is_applied, "transfer-is-whole"),
            Outcome::Applied | Outcome::Uncertain => (is_untouched, "transfer-is-whole"),
        };
        require(holds, property, || {
            let before = self.transfers;
            format!(
                "{request:?} on {:?} was {outcome:?}; ticket: {has_ticket}, counter: {before} to {transfers}",
                self.keys
            )
        })?;
        self.transfers = transfers;
        self.has_ticket = has_ticket;
        Ok(())
    }

    /// The coverage counters for a transfer that was audited.
    fn counters(&self, outcome: &Outcome) -> Vec<&'static str> {
        let cause = match outcome {
            Outcome::Applied => return vec!["transfer-applied"],
            Outcome::Refused(error) if has_cause(error, "DISKFULL") => "transfer-refused-by-disk",
            Outcome::Refused(error) if error.message.contains("used memory") => {
                "transfer-refused-by-keyspace"
            }
            Outcome::Refused(error) if has_cause(error, "OOM") => "transfer-refused-by-account",
            Outcome::Refused(_) | Outcome::Uncertain => return Vec::new(),
        };
        if self.keys.is_local { vec![cause] } else { vec![cause, "transfer-refused-across-partitions"] }
    }

    fn end_round(&mut self) -> Phase {
        self.round += 1;
        if self.round < ROUNDS { Phase::Preparing } else { Phase::Finished }
    }
}

impl Transfers {
    pub(super) fn new(stage: Shared, random: &mut Random) -> Transfers {
        Transfers { stage, owners: (0..CLIENTS).map(|index| Owner::new(index, random)).collect() }
    }

    /// Returns the client's next phase. One that the cluster could not serve is repeated.
    fn advance(&mut self, client: &mut Client<'_>, answer: &Answer) -> Result<Phase, Violation> {
        let stage = &mut *self.stage.borrow_mut();
        let owner = &mut self.owners[client.index];
        let phase = owner.phase.clone();
        if let Phase::Requesting(request) = phase {
            return Ok(match owner.judge_reply(&request, answer.last(), stage.fills_disks)? {
                // It may still take effect, so these keys can no longer be judged.
                Outcome::Uncertain => Phase::Finished,
                outcome => Phase::Auditing(request, outcome),
            });
        }
        if matches!(phase, Phase::Preparing) {
            let refusal = first_error(&answer.replies[0]).filter(|error| error.code == "DISKFULL");
            require(refusal.is_none(), "removal-is-served", || format!("DEL got {refusal:?}"))?;
        }
        let is_repeated_creation = |error: &&ErrorReply| error.message.contains("exists");
        let mut errors = answer.replies.iter().filter_map(first_error);
        if let Some(error) = errors.find(|error| !is_repeated_creation(error)) {
            let reply = Value::from(error.clone());
            let is_explained = (stage.fills_disks && (is_unavailable(&reply) || error.code == "DISKFULL"))
                || (owner.is_limited && error.code == "OOM")
                || matches!(phase, Phase::Creating | Phase::SettingUp);
            require(is_explained, "request-is-answered", || format!("{phase:?} got {error:?}"))?;
            // An uncertain write may still take effect, so these keys can no longer be judged.
            let may_change_later = is_uncertain(&reply) && matches!(phase, Phase::Preparing);
            return Ok(if may_change_later { Phase::Finished } else { phase });
        }
        Ok(match phase {
            Phase::Creating => Phase::SettingUp,
            Phase::Preparing => {
                owner.has_ticket = true;
                Phase::Requesting(Request::draw(&owner.keys, client.random))
            }
            Phase::Auditing(request, outcome) => {
                owner.audit(&request, &outcome, &answer.replies)?;
                if request.is_transfer() {
                    for counter in owner.counters(&outcome) {
                        stage.counters.add(counter, 1);
                    }
                }
                owner.end_round()
            }
            _ => Phase::Preparing,
        })
    }

    fn running_owners(&self) -> impl Iterator<Item = &Owner> {
        self.owners.iter().filter(|owner| !matches!(owner.phase, Phase::Finished))
    }
}

impl Workload for Transfers {
    type Purpose = ();

    fn clients(&self) -> usize {
        CLIENTS
    }

    fn act(&mut self, client: &mut Client<'_>) {
        let owner = &self.owners[client.index];
        if !matches!(owner.phase, Phase::Finished) {
            let commands = owner.commands(self.stage.borrow().fills_disks, client.random);
            let move_ppm = if owner.keys.is_gossip { 0 } else { 200_000 };
            client.connect_anywhere(move_ppm);
            client.call_in(0, (), commands, TIMEOUT_NS);
        }
    }

    fn answered(&mut self, client: &mut Client<'_>, (): (), answer: Answer) -> Result<(), Violation> {
        self.owners[client.index].phase = self.advance(client, &answer)?;
        if self.running_owners().next().is_none() {
            self.stage.borrow_mut().running_operations -= 1;
        }
        Ok(())
    }

    fn pause_ns(&mut self, client: &mut Client<'_>) -> Option<u64> {
        match self.owners[client.index].phase {
            Phase::Finished => None,
            Phase::Requesting(_) => {
                let until_round_ns = ROUND_NS - client.now_ns % ROUND_NS;
                Some(until_round_ns + client.random.below(MILLISECOND_NS))
            }
            _ => Some(20 * MILLISECOND_NS),
        }
    }

    fn unfinished(&self) -> Option<String> {
        self.running_owners()
            .next()
            .map(|owner| format!("round {}, in the phase {:?}", owner.round, owner.phase))
    }

    fn judge(&self, nodes: &[&Node]) -> Result<(), Violation> {
        for node in nodes {
            let reserved_bytes = node.replicas().reserved_bytes();
            require(reserved_bytes == 0, "account-is-returned", || {
                format!("node {} still has reservations of {reserved_bytes} bytes", node.id().0)
            })?;
        }
        Ok(())
    }
}
