//! Pipelines that add items to a set, read it in between, and announce the items to a subscriber. Their commands overlap or are merged.
//!
//! | property | must hold |
//! |---|---|
//! | `message-follows-write` | a subscriber finds an item that was announced, if its addition is acknowledged |
//! | `message-order` | no message of a connection overtakes an earlier one |
//! | `pipeline-order` | a read finds the acknowledged item before it in its pipeline, and not the one after it |
//! | `liveness` | finally a pipeline succeeds |

use std::collections::BTreeMap;

use keypact_protocol::NodeId;
use keypact_resp::Value;
use keypact_simulator::{Random, Violation};

use crate::clients::{self, Answer, Workload, require, unexpected};
use crate::cluster::feeds::change::parse;
use crate::cluster::history::SCRIPT;
use crate::cluster::swarm::features::Feature;
use crate::cluster::swarm::stage::{Shared, Site, Stage, think_ns};
use crate::cluster::transactions::workload::multi;
use crate::exemptions::Exemption;

type Client<'a> = clients::Client<'a, Call>;

const PUBLISHER: usize = 0;
const CHANNEL: &str = "announcements";

/// What a reply means. The number is the index of an item.
#[derive(Clone, Copy, Debug)]
enum Meaning {
    Nothing,
    Added(usize),
    /// Whether the set has the item, after its addition in the same pipeline.
    HasEarlier(usize),
    /// The same before its addition.
    HasLater(usize),
    /// The same after its message.
    HasAnnounced(usize),
}

/// How an item is added to its set.
#[derive(Clone, Copy)]
enum Addition {
    Plain,
    InScript,
    /// In a transaction that also adds it to a second set.
    WithCopy,
}

impl Addition {
    fn draw(random: &mut Random) -> Addition {
        random.pick(&[Addition::Plain, Addition::InScript, Addition::WithCopy])
    }
}

/// How the message about an item is published.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Announcement {
    Omitted,
    /// In one transaction with the addition.
    InTransaction,
    InScript,
    Plain,
}

impl Announcement {
    fn draw(announces_ppm: u32, random: &mut Random) -> Announcement {
        if !random.chance(announces_ppm) {
            return Announcement::Omitted;
        }
        match random.below(6) {
            0 | 1 => Announcement::InTransaction,
            2 => Announcement::InScript,
            _ => Announcement::Plain,
        }
    }
}

#[derive(Debug, Default)]
pub(in crate::cluster::swarm) struct Call {
    sites: Vec<Site>,
    commands: Vec<String>,
    meanings: Vec<Meaning>,
}

impl Call {
    /// Adds commands, of which the last has this meaning.
    fn push(&mut self, commands: impl IntoIterator<Item = String>, meaning: Meaning) {
        self.commands.extend(commands);
        self.meanings.resize(self.commands.len() - 1, Meaning::Nothing);
        self.meanings.push(meaning);
    }

    fn send(self, client: &mut Client<'_>, stage: &Stage) {
        let commands = self.commands.clone();
        stage.call(client, 0, self, &commands, 0);
    }
}

#[derive(Debug)]
struct Item {
    site: Site,
    /// The publisher's node and connection.
    node: Option<NodeId>,
    connection: u64,
    sent_ns: u64,
    is_from_script: bool,
    is_acknowledged: bool,
    was_missed: bool,
}

pub(in crate::cluster::swarm) struct Announcements {
    stage: Shared,
    items: Vec<Item>,
    /// The latest item that was received by each connection of the subscriber, from each of the publisher.
    latest: BTreeMap<(u64, u64), usize>,
    is_finished: bool,
}

fn set_of(stage: &Stage, site: Site) -> String {
    stage.stem(site, 0, "announced")
}

/// One of the linearizable keyspaces of database 0.
fn draw_site(stage: &Stage, random: &mut Random) -> Site {
    stage.site(random.index(3))
}

impl Announcements {
    pub(in crate::cluster::swarm) fn new(stage: Shared) -> Announcements {
        Announcements { stage, items: Vec::new(), latest: BTreeMap::new(), is_finished: false }
    }

    fn draw_pipeline(&mut self, client: &mut Client<'_>, stage: &Stage) -> Call {
        let site = draw_site(stage, client.random);
        let other = draw_site(stage, client.random);
        let set = set_of(stage, site);
        let copy = stage.stem(other, 3, "announced-copy");
        let in_script = |key: &str, command: &str| format!("EVAL {SCRIPT} 1 {key} {command}");
        let mut call = Call { sites: vec![site, other], ..Call::default() };
        // Only commands of one kind share a batch or a transaction, so most pipelines keep to one.
        let usual = Addition::draw(client.random);
        let announces_ppm = client.random.pick(&[0, 500_000, 900_000]);
        for _ in 0..client.random.between(2, 6) {
            let item = self.items.len();
            let add = format!("SADD {set} {item}");
            let publish = format!("PUBLISH {CHANNEL} {item}");
            let addition = if client.random.chance(800_000) { usual } else { Addition::draw(client.random) };
            let announcement = Announcement::draw(announces_ppm, client.random);
            let mut writes = match addition {
                Addition::Plain => vec![add],
                Addition::InScript => vec![in_script(&set, &add)],
                Addition::WithCopy => vec![add, format!("SADD {copy} {item}")],
            };
            if announcement == Announcement::InTransaction {
                writes.push(publish.clone());
            }
            if writes.len() > 1 {
                writes = multi(writes);
            }
            call.push(writes, Meaning::Added(item));
            match announcement {
                Announcement::InScript => {
                    // A script in another partition must not overtake the addition or earlier messages.
                    let is_elsewhere = !stage.has(Feature::Upgrade) && client.random.chance(500_000);
                    let key = if is_elsewhere { &copy } else { &set };
                    call.push([in_script(key, &publish)], Meaning::Nothing);
                }
                Announcement::Plain => call.push([publish], Meaning::Nothing),
                Announcement::Omitted | Announcement::InTransaction => {}
            }
            if client.random.chance(500_000) {
                call.push([format!("SISMEMBER {set} {item}")], Meaning::HasEarlier(item));
                call.push([format!("SISMEMBER {set} {}", item + 1)], Meaning::HasLater(item + 1));
            }
            self.items.push(Item {
                site,
                node: client.node(),
                connection: client.connection(),
                sent_ns: client.now_ns,
                is_from_script: announcement == Announcement::InScript,
                is_acknowledged: false,
                was_missed: false,
            });
        }
        call
    }

    fn take_reply(&mut self, meaning: Meaning, reply: &Value) -> Result<(), Violation> {
        if matches!(reply, Value::Error(_)) {
            return Ok(());
        }
        let is_missing = *reply == Value::Integer(0);
        let at = match meaning {
            Meaning::Nothing => return Ok(()),
            Meaning::HasLater(at) => {
                return require(is_missing, "pipeline-order", || format!("a read found the later item {at}"));
            }
            Meaning::HasEarlier(at) => {
                let is_lost = is_missing && self.items[at].is_acknowledged;
                return require(!is_lost, "pipeline-order", || {
                    format!("a read missed the earlier item {at}")
                });
            }
            Meaning::Added(at) => {
                self.items[at].is_acknowledged = true;
                at
            }
            Meaning::HasAnnounced(at) => {
                self.stage.borrow_mut().counters.add("announced-item-found", (!is_missing).into());
                self.items[at].was_missed |= is_missing;
                at
            }
        };
        // The publisher's reply and the subscriber's may come in either order, so the check follows both.
        let item = &self.items[at];
        require(!(item.is_acknowledged && item.was_missed), "message-follows-write", || {
            format!("item {at} was announced before it was added: {item:?}")
        })
    }
}

impl Workload for Announcements {
    type Purpose = Call;

    fn clients(&self) -> usize {
        2
    }

    /// The subscriber repeats its subscription, which shows whether its connection still exists.
    fn act(&mut self, client: &mut Client<'_>) {
        let shared = Shared::clone(&self.stage);
        let stage = &*shared.borrow();
        // An item records the connection that adds it, so the client must connect first.
        client.connect_anywhere(150_000);
        if client.index == PUBLISHER {
            self.draw_pipeline(client, stage).send(client, stage);
        } else {
            let mut call = Call::default();
            call.push([format!("SUBSCRIBE {CHANNEL}")], Meaning::Nothing);
            call.send(client, stage);
        }
    }

    fn answered(&mut self, client: &mut Client<'_>, call: Call, mut answer: Answer) -> Result<(), Violation> {
        let has_succeeded = self.stage.borrow().screen(&call.sites, &mut answer)?;
        self.is_finished |= client.index == PUBLISHER && client.is_healed() && has_succeeded;
        for (meaning, reply) in call.meanings.into_iter().zip(&answer.replies) {
            self.take_reply(meaning, reply)?;
        }
        Ok(())
    }

    fn pushed(&mut self, client: &mut Client<'_>, push: Value) -> Result<(), Violation> {
        let Value::Push(parts) = &push else { return Err(unexpected(&push)) };
        let at = parts.last().and_then(parse::<usize>).filter(|at| *at < self.items.len());
        let at = at.ok_or_else(|| unexpected(&push))?;
        let Item { site, node, connection, sent_ns, is_from_script, .. } = self.items[at];
        let latest = self.latest.entry((client.connection(), connection)).or_insert(at);
        // Such a message comes from the partition's leader.
        let has_other_path = (is_from_script || self.items[*latest].is_from_script)
            && self.stage.borrow().was_below(5, sent_ns);
        // Between nodes, the order of plain messages is that of TCP, which only some seeds simulate.
        let is_ordered = node == client.node() || self.stage.borrow().are_links_ordered;
        let is_allowed = *latest <= at || !is_ordered || Exemption::OldMessageOrder.applies(has_other_path);
        require(is_allowed, "message-order", || format!("item {at} was announced after item {latest}"))?;
        *latest = at.max(*latest);
        let stage = &*self.stage.borrow();
        let mut call = Call { sites: vec![site], ..Call::default() };
        call.push([format!("SISMEMBER {} {at}", set_of(stage, site))], Meaning::HasAnnounced(at));
        call.send(client, stage);
        Ok(())
    }

    fn pause_ns(&mut self, client: &mut Client<'_>) -> Option<u64> {
        let longest_ms = if client.index == PUBLISHER { 150 } else { 400 };
        think_ns(client, longest_ms).filter(|_| !self.is_finished)
    }

    fn unfinished(&self) -> Option<String> {
        (!self.is_finished).then(|| "a pipeline with announcements".to_owned())
    }
}
