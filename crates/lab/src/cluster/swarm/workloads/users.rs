//! A user that may touch only the keys that end in `ok`. Its rules travel with its scripts and feed requests to other nodes.
//! Client 0 creates the user, and finally looks for the forbidden keys.
//!
//! | property | must hold |
//! |---|---|
//! | `acl-is-enforced` | no script writes a forbidden key, whether alone, under `ONCE` or in a transaction, and no feed shows one |
//! | `liveness` | finally a script that keeps to the rules succeeds |

use keypact_resp::Value;
use keypact_simulator::Violation;

use crate::clients::{self, Answer, Workload, require};
use crate::cluster::feeds::change::{Change, each, received};
use crate::cluster::history::{SCRIPT, items};
use crate::cluster::swarm::features::Feature;
use crate::cluster::swarm::stage::{Class, Shared, think_ns};
use crate::cluster::transactions::workload::multi;

type Client<'a> = clients::Client<'a, Step>;

const ADMIN: usize = 0;

#[derive(Clone, Copy, Debug)]
pub(in crate::cluster::swarm) enum Step {
    Create,
    LogIn,
    Allowed,
    Forbidden,
    Scan,
    Audit,
}

pub(in crate::cluster::swarm) struct Users {
    stage: Shared,
    is_created: bool,
    is_served: bool,
    is_audited: bool,
    tokens: u64,
}

/// The first error in a reply, which may be that of a transaction.
fn first_error(reply: &Value) -> Option<String> {
    match reply {
        Value::Error(error) => Some(error.to_string()),
        _ => items(reply)?.iter().find_map(first_error),
    }
}

impl Users {
    pub(in crate::cluster::swarm) fn new(stage: Shared) -> Users {
        Users { stage, is_created: false, is_served: false, is_audited: false, tokens: 0 }
    }

    /// Returns the step, its database and its commands.
    fn draw(&mut self, client: &mut Client<'_>) -> (Step, u8, Vec<String>) {
        let stage = self.stage.borrow();
        let site = stage.pick_site(&[Class::Linearizable], client.random);
        let position = client.random.below(4);
        let stem = stage.stem(site, position, "user");
        let keyspace = stage.keyspace(site);
        let script = |suffix| format!("EVAL {SCRIPT} 1 {stem}ok INCR {stem}{suffix}");
        self.tokens += 1;
        let (step, commands) = match client.random.below(6) {
            _ if client.is_healed() => (Step::Allowed, vec![script("ok")]),
            0 => (Step::Allowed, vec![script("ok")]),
            1 if stage.has(Feature::Feeds) => (Step::Scan, vec![format!("FEED SCAN {} 0", keyspace.name)]),
            2 => (Step::Forbidden, vec![format!("ONCE u{} {}", self.tokens, script("secret"))]),
            // The first key is mostly in another partition.
            3 => (Step::Forbidden, multi(["INCR default:k0ok".to_owned(), script("secret")])),
            _ => (Step::Forbidden, vec![script("secret")]),
        };
        (step, keyspace.database, commands)
    }
}

impl Workload for Users {
    type Purpose = Step;

    fn clients(&self) -> usize {
        2
    }

    fn act(&mut self, client: &mut Client<'_>) {
        let is_new_connection = client.connect_anywhere(100_000);
        let (step, database, commands) = match client.index {
            ADMIN if !self.is_created => {
                (Step::Create, 0, vec!["ACL SETUSER app on nopass ~*ok +@all".to_owned()])
            }
            ADMIN if self.is_served => (Step::Audit, 0, vec!["KEYS *secret".to_owned()]),
            ADMIN => return,
            _ if is_new_connection => (Step::LogIn, 0, vec!["AUTH app any".to_owned()]),
            _ => self.draw(client),
        };
        self.stage.borrow().call(client, database, step, &commands, 0);
    }

    fn answered(&mut self, client: &mut Client<'_>, step: Step, answer: Answer) -> Result<(), Violation> {
        let stage = &mut *self.stage.borrow_mut();
        let reply = received(answer.last());
        if let (Step::Allowed | Step::Audit, Value::Error(error)) = (step, &reply) {
            let sites: Vec<_> = (0..stage.keyspaces.len()).map(|at| stage.site(at)).collect();
            require(stage.explains(error, &sites, answer.span()), "expected-reply", || {
                format!("{step:?} got {error}")
            })?;
        }
        let counters = &mut stage.counters;
        let error = first_error(&reply);
        let describe = || format!("{step:?} got {reply:?}");
        match (step, error) {
            (Step::Forbidden, error) => {
                require(error.is_some(), "acl-is-enforced", describe)?;
                let is_denied = error.is_some_and(|error| error.contains("access at least one"));
                counters.add("script-denied", is_denied.into());
            }
            // The node may not know the user yet.
            (Step::LogIn, Some(_)) => client.disconnect(),
            (Step::LogIn, None) | (_, Some(_)) => {}
            (Step::Create, None) => self.is_created = true,
            (Step::Allowed, None) => self.is_served = client.is_healed(),
            (Step::Scan, None) => {
                let changes: Option<Vec<Change>> =
                    items(&reply).and_then(|parts| each(parts.get(1)?, Change::decode));
                let is_allowed = |change: &Change| change.key.as_ref().is_none_or(|key| key.ends_with("ok"));
                let is_filtered = changes.is_some_and(|changes| changes.iter().all(is_allowed));
                require(is_filtered, "acl-is-enforced", describe)?;
                counters.add("feed-filtered", 1);
            }
            (Step::Audit, None) => {
                require(items(&reply).is_some_and(<[Value]>::is_empty), "acl-is-enforced", describe)?;
                self.is_audited = true;
            }
        }
        Ok(())
    }

    fn pause_ns(&mut self, client: &mut Client<'_>) -> Option<u64> {
        let is_finished = if client.index == ADMIN { self.is_audited } else { self.is_served };
        think_ns(client, 200).filter(|_| !is_finished)
    }

    fn unfinished(&self) -> Option<String> {
        (!self.is_audited)
            .then(|| "a script of the restricted user, and the search for forbidden keys".to_owned())
    }
}
