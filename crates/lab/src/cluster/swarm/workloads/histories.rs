//! Reads and writes of unique elements: in pipelines, in scripts, and under `ONCE`. The checks are those of scenario `cluster`, and:
//!
//! | property | must hold |
//! |---|---|
//! | `write-order` | an uncertain write takes effect before the next acknowledged write of its connection, or never |
//! | `same-reply` | a repeat under `ONCE` gets the first reply |
//! | `linearizable` | a backup counts as a read of every key, during the call that began it |

use std::collections::BTreeMap;

use keypact_node::Node;
use keypact_resp::Value;
use keypact_simulator::{Random, Violation};

use crate::clients::{self, Answer, Workload, require, unexpected};
use crate::cluster::history::{Key, Kind, Operation, Outcome, SCRIPT, items};
use crate::cluster::judge::{check_integrity, check_linearizable, check_write_order};
use crate::cluster::swarm::features::Feature;
use crate::cluster::swarm::stage::{Class, Shared, Site, Stage, is_uncertain, think_ns};
use crate::exemptions::Exemption;

type Client<'a> = clients::Client<'a, Call>;
/// The indices of a key and of an operation on it.
type Slot = (usize, usize);

/// The most times that a command is sent under one token.
const TRIES_MAX: u32 = 4;

#[derive(Clone, Debug, Default)]
pub(in crate::cluster::swarm) struct Call {
    commands: Vec<String>,
    /// For each command, the operations that its reply ends. That of `EXEC` may end two.
    slots: Vec<Vec<Slot>>,
    /// How often it has been sent before, if it has a token.
    repeats: u32,
    first_reply: Option<Value>,
}

impl Call {
    fn push(&mut self, command: String, slots: &[Slot]) {
        self.commands.push(command);
        self.slots.push(slots.to_vec());
    }
}

struct Application {
    /// [`Feature::Pipelines`], [`Feature::Scripts`] or [`Feature::Once`].
    style: Feature,
    /// The index of the key that it uses most.
    key: Option<usize>,
    repeat: Option<Call>,
    /// Whether it has written since the faults ended.
    is_served: bool,
}

struct History {
    site: Site,
    key: Key,
    /// Whether it has been read after the last write.
    is_final: bool,
}

pub(in crate::cluster::swarm) struct Histories {
    stage: Shared,
    applications: Vec<Application>,
    histories: Vec<History>,
    /// The index of the first of each site's two keys.
    sites: BTreeMap<Site, usize>,
    elements: u64,
}

impl Histories {
    pub(in crate::cluster::swarm) const FEATURES: &[Feature] =
        &[Feature::Pipelines, Feature::Scripts, Feature::Once];

    pub(in crate::cluster::swarm) fn new(stage: Shared) -> Histories {
        let styles = [Feature::Pipelines; 3].into_iter().chain([Feature::Scripts, Feature::Once].repeat(2));
        let applications = styles
            .filter(|style| stage.borrow().has(*style))
            .map(|style| Application { style, key: None, repeat: None, is_served: false })
            .collect();
        Histories { stage, applications, histories: Vec::new(), sites: BTreeMap::new(), elements: 0 }
    }

    /// The index of one of a site's keys. The first key has an order, if the site allows that.
    fn pick_key(&mut self, stage: &Stage, site: Site, random: &mut Random) -> usize {
        let first = *self.sites.entry(site).or_insert(self.histories.len());
        if first == self.histories.len() {
            let kinds: [&[Kind]; 2] = match stage.keyspace(site).class {
                Class::Linearizable => [&[Kind::List, Kind::Text], &Kind::ALL],
                _ => [&Kind::CONVERGENT; 2],
            };
            for (position, kinds) in [0, 3].into_iter().zip(kinds) {
                let name = stage.stem(site, position, &format!("h{position}"));
                let key = Key { name, kind: random.pick(kinds), operations: Vec::new() };
                self.histories.push(History { site, key, is_final: false });
            }
        }
        first + usize::from(random.chance(300_000))
    }

    /// Records an operation, and returns its command.
    fn begin(&mut self, client: &Client<'_>, at: usize, is_write: bool) -> (String, Slot) {
        self.elements += 1;
        let key = &mut self.histories[at].key;
        let element = is_write.then_some(self.elements);
        key.operations.push(Operation::begin(client, element));
        let command = element.map_or_else(|| key.read_command(), |element| key.write_command(element));
        (command, (at, key.operations.len() - 1))
    }

    fn in_script(&self, at: usize, command: &str) -> String {
        format!("EVAL {SCRIPT} 1 {} {command}", self.histories[at].key.name)
    }

    fn draw_pipeline(&mut self, client: &mut Client<'_>, stage: &Stage, at: usize) -> Call {
        let mut call = Call::default();
        let site = self.histories[at].site;
        let is_scripted = self.applications[client.index].style == Feature::Scripts;
        for _ in 0..client.random.between(1, 4) {
            let is_write = client.is_healed() || client.random.chance(700_000);
            let (command, slot) = self.begin(client, at, is_write);
            if is_scripted && client.random.chance(700_000) {
                call.push(self.in_script(at, &command), &[slot]);
            } else if is_write && client.random.chance(150_000) {
                // The second write is mostly in another partition.
                let other = stage.site(client.random.index(3));
                let mut slots = vec![slot];
                call.push("MULTI".to_owned(), &[]);
                call.push(command, &[]);
                if stage.keyspace(site).class == Class::Linearizable && stage.keyspace(site).database == 0 {
                    let other = self.pick_key(stage, other, client.random);
                    let (command, slot) = self.begin(client, other, true);
                    call.push(command, &[]);
                    slots.push(slot);
                }
                call.push("EXEC".to_owned(), &slots);
            } else {
                call.push(command, &[slot]);
            }
        }
        call
    }

    fn draw_once(&mut self, client: &mut Client<'_>, stage: &Stage, at: usize) -> Call {
        let (mut command, slot) = self.begin(client, at, true);
        if stage.has(Feature::Scripts) && client.random.chance(300_000) {
            command = self.in_script(at, &command);
        }
        // A repeat may come on any connection, so the operation has one of its own.
        self.histories[at].key.operations[slot.1].connection = u64::MAX - self.elements;
        let mut call = Call::default();
        call.push(format!("ONCE h{} {command}", self.elements), &[slot]);
        call
    }

    fn draw(&mut self, client: &mut Client<'_>, stage: &Stage) -> Call {
        let Application { style, key, .. } = self.applications[client.index];
        let is_current = |at: &usize| stage.site(self.histories[*at].site.at) == self.histories[*at].site;
        let at = key.filter(is_current).filter(|_| client.random.chance(750_000)).unwrap_or_else(|| {
            let classes = [Class::Linearizable, Class::Convergent];
            let site =
                stage.pick_site(&classes[..if style == Feature::Pipelines { 2 } else { 1 }], client.random);
            self.pick_key(stage, site, client.random)
        });
        self.applications[client.index].key = Some(at);
        if style == Feature::Once {
            self.draw_once(client, stage, at)
        } else {
            self.draw_pipeline(client, stage, at)
        }
    }

    fn are_all_served(&self) -> bool {
        self.applications.iter().all(|application| application.is_served)
    }

    /// The index of a key that still needs its last read.
    fn unread(&self, stage: &Stage) -> Option<usize> {
        self.histories.iter().position(|history| !history.is_final && stage.is_intact(history.site))
    }

    fn take_reply(&mut self, slots: &[Slot], reply: &Value, returned_ns: u64) -> Result<(), Violation> {
        for (position, &(at, index)) in slots.iter().enumerate() {
            let own =
                items(reply).filter(|_| slots.len() > 1).and_then(|all| all.get(position)).unwrap_or(reply);
            self.histories[at].key.finish(index, own, returned_ns).ok_or_else(|| unexpected(reply))?;
        }
        Ok(())
    }

    /// Takes the reply to a command with a token. Returns the call, if it is to be repeated.
    fn take_once(
        &mut self,
        mut call: Call,
        answer: &Answer,
        random: &mut Random,
    ) -> Result<Option<Call>, Violation> {
        let reply = answer.last();
        let is_error = answer.error().is_some();
        if let Some(first) = call.first_reply.as_ref().filter(|_| !is_error) {
            require(first == reply, "same-reply", || {
                format!("{:?} got {first:?}, then {reply:?}", call.commands)
            })?;
            self.stage.borrow_mut().counters.add("once-repeated", 1);
            return Ok(None);
        }
        // The refusal of a repeat says nothing about the earlier tries.
        if !is_error || call.repeats == 0 {
            self.take_reply(&call.slots[0], reply, answer.now_ns)?;
        }
        let repeats = if is_error { call.repeats > 0 || is_uncertain(reply) } else { random.chance(400_000) };
        call.first_reply = call.first_reply.or((!is_error).then(|| reply.clone()));
        call.repeats += 1;
        Ok((repeats && call.repeats < TRIES_MAX).then_some(call))
    }

    /// A key's history, with a read for each backup that holds it.
    fn with_backups(stage: &Stage, History { site, key, .. }: &History) -> Result<Key, Violation> {
        let mut key = key.clone();
        for (connection, backup) in (0..).zip(&stage.backups).filter(|(_, backup)| backup.covers(*site)) {
            let reply = backup.snapshot.read(stage.keyspace(*site).database, &key.read_command());
            let outcome = key.outcome(false, &reply).ok_or_else(|| unexpected(&reply))?;
            let invoked_ns = backup.period_ns.start;
            let returned_ns = backup.period_ns.end;
            key.operations.push(Operation {
                client: u32::MAX,
                connection,
                element: None,
                invoked_ns,
                returned_ns,
                outcome,
            });
        }
        Ok(key)
    }
}

impl Workload for Histories {
    type Purpose = Call;

    fn clients(&self) -> usize {
        self.applications.len()
    }

    fn act(&mut self, client: &mut Client<'_>) {
        let shared = Shared::clone(&self.stage);
        let stage = &*shared.borrow();
        let application = &mut self.applications[client.index];
        client.connect_anywhere(if application.repeat.is_some() { 500_000 } else { 50_000 });
        let call = match application.repeat.take() {
            Some(call) => call,
            None if !application.is_served => self.draw(client, stage),
            None => {
                let Some(at) = self.unread(stage).filter(|_| client.index == 0 && self.are_all_served())
                else {
                    return;
                };
                let (command, slot) = self.begin(client, at, false);
                Call { commands: vec![command], slots: vec![vec![slot]], ..Call::default() }
            }
        };
        let (at, _) = call.slots.concat()[0];
        let database = stage.keyspace(self.histories[at].site).database;
        let commands = call.commands.clone();
        stage.call(client, database, call, &commands, 0);
    }

    fn answered(&mut self, client: &mut Client<'_>, call: Call, mut answer: Answer) -> Result<(), Violation> {
        let slots = call.slots.concat();
        let Application { style, is_served, .. } = &self.applications[client.index];
        let style = *style;
        let was_served = *is_served;
        let sites: Vec<Site> = slots.iter().map(|(at, _)| self.histories[*at].site).collect();
        let has_succeeded = self.stage.borrow().screen(&sites, &mut answer)?;
        if call.commands[0].starts_with("ONCE") {
            let repeat = self.take_once(call, &answer, client.random)?;
            self.applications[client.index].repeat = repeat.filter(|_| !client.is_healed());
        } else {
            for ((slots, reply), returned_ns) in
                call.slots.iter().zip(&answer.replies).zip(&answer.returned_ns)
            {
                self.take_reply(slots, reply, *returned_ns)?;
            }
            let counter =
                if style == Feature::Scripts { "script-acknowledged" } else { "pipeline-acknowledged" };
            self.stage.borrow_mut().counters.add(counter, u64::from(has_succeeded && !was_served));
        }
        self.applications[client.index].is_served |= has_succeeded && client.is_healed();
        if was_served {
            // A gossip replica may need more time.
            let History { site, key, is_final } = &mut self.histories[slots[0].0];
            let is_linearizable = self.stage.borrow().keyspace(*site).class == Class::Linearizable;
            let is_read = matches!(key.operations[slots[0].1].outcome, Outcome::Read(..));
            *is_final = is_read && (is_linearizable || key.missing().is_empty());
        }
        Ok(())
    }

    fn pause_ns(&mut self, client: &mut Client<'_>) -> Option<u64> {
        think_ns(client, 200)
    }

    fn unfinished(&self) -> Option<String> {
        if !self.are_all_served() {
            return Some("a write of each client with a history".to_owned());
        }
        let key = &self.histories[self.unread(&self.stage.borrow())?].key;
        Some(format!("a read of {} that has the elements {:?}", key.name, key.missing()))
    }

    fn judge(&self, _: &[&Node]) -> Result<(), Violation> {
        let stage = &mut *self.stage.borrow_mut();
        for history in &self.histories {
            let mut key = Histories::with_backups(stage, history)?;
            check_integrity(&key)?;
            stage.counters.add(clients::HISTORY_CHECKED, u64::from(!history.key.operations.is_empty()));
            if stage.keyspace(history.site).class == Class::Linearizable {
                check_linearizable(&key)?;
                stage
                    .counters
                    .add("backup-read-checked", (key.operations.len() - history.key.operations.len()) as u64);
                if Exemption::OldWriteOrder.applies(check_write_order(&key).is_err()) {
                    key.operations
                        .retain(|each| each.element.is_none() || !stage.was_below(4, each.invoked_ns));
                    check_write_order(&key)?;
                }
            }
        }
        Ok(())
    }
}
