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
        let in_script = |command: &str| format!("EVAL {SCRIPT} 1 {set} {command}");
        let mut call = Call { sites: vec![site, other], ..Call::default() };
        // Only commands of one kind share a batch or a transaction, so most pipelines keep to one.
        let usual = client.random.below(3);
        let announces_ppm = client.random.pick(&[0, 500_000, 900_000]);
        for _ in 0..client.random.between(2, 6) {
            let item = self.items.len();
            let add = format!("SADD {set} {item}");
            let publish = format!("PUBLISH {CHANNEL} {item}");
            let mut writes = match if client.random.chance(800_000) { usual } else { client.random.below(3) }
            {
                0 => vec![add],
                1 => vec![in_script(&add)],
                _ => vec![add, format!("SADD {copy} {item}")],
            };
            let place = client.random.chance(announces_ppm).then(|| client.random.below(6));
            writes.extend(matches!(place, Some(0 | 1)).then(|| publish.clone()));
            call.push(if writes.len() > 1 { multi(writes) } else { writes }, Meaning::Added(item));
            match place {
                Some(2) => {
                    // A script in another partition must not overtake the addition or earlier messages.
                    let is_elsewhere = !stage.has(Feature::Upgrade) && client.random.chance(500_000);
                    let key = if is_elsewhere { &copy } else { &set };
                    call.push([format!("EVAL {SCRIPT} 1 {key} {publish}")], Meaning::Nothing);
                }
                Some(3..) => call.push([publish], Meaning::Nothing),
                _ => {}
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
                is_from_script: place == Some(2),
                is_acknowledged: false,
                was_missed: false,
            });
        }
        call
    }

    fn take_reply(&mut self, meaning: Meaning, reply: &Value) -> Result<(), Violation> {
        let is_missing = *reply == Value::Integer(0);
        let at = match meaning {
            _ if matches!(reply, Value::Error(_)) => return Ok(()),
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
        let mut call = Call::default();
        client.connect_anywhere(150_000);
        match client.index {
            PUBLISHER => call = self.draw_pipeline(client, stage),
            _ => call.push([format!("SUBSCRIBE {CHANNEL}")], Meaning::Nothing),
        }
        let commands = call.commands.clone();
        stage.call(client, 0, call, &commands, 0);
    }

    fn answered(&mut self, client: &mut Client<'_>, call: Call, mut answer: Answer) -> Result<(), Violation> {
        let has_succeeded = self.stage.borrow().screen(&call.sites, &mut answer)?;
        self.is_finished |= client.index == PUBLISHER && client.is_healed() && has_succeeded;
        let mut replies = call.meanings.into_iter().zip(&answer.replies);
        replies.try_for_each(|(meaning, reply)| self.take_reply(meaning, reply))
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
        require(
            *latest <= at || !is_ordered || Exemption::OldMessageOrder.applies(has_other_path),
            "message-order",
            || format!("item {at} was announced after item {latest}"),
        )?;
        *latest = at.max(*latest);
        let stage = &*self.stage.borrow();
        let mut call = Call { sites: vec![site], ..Call::default() };
        call.push([format!("SISMEMBER {} {at}", set_of(stage, site))], Meaning::HasAnnounced(at));
        let commands = call.commands.clone();
        stage.call(client, 0, call, &commands, 0);
        Ok(())
    }

    fn pause_ns(&mut self, client: &mut Client<'_>) -> Option<u64> {
        think_ns(client, if client.index == PUBLISHER { 150 } else { 400 }).filter(|_| !self.is_finished)
    }

    fn unfinished(&self) -> Option<String> {
        (!self.is_finished).then(|| "a pipeline with announcements".to_owned())
    }
}
