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

/// The most times that a command is sent under one token.
const TRIES_MAX: u32 = 4;
/// This client makes the last read of each key.
const AUDITOR: usize = 0;

/// The indices of a key's history and of an operation in it.
#[derive(Clone, Copy, Debug)]
struct Slot {
    history: usize,
    operation: usize,
}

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
        use Feature::{Once, Pipelines, Scripts};
        let applications = [Pipelines, Pipelines, Pipelines, Scripts, Once, Scripts, Once]
            .into_iter()
            .filter(|style| stage.borrow().has(*style))
            .map(|style| Application { style, key: None, repeat: None, is_served: false })
            .collect();
        Histories { stage, applications, histories: Vec::new(), sites: BTreeMap::new(), elements: 0 }
    }

    /// The index of one of a site's keys. The first key has an order, if the site allows that.
    fn pick_key(&mut self, stage: &Stage, site: Site, random: &mut Random) -> usize {
        if !self.sites.contains_key(&site) {
            self.add_keys(stage, site, random);
        }
        let first = self.sites[&site];
        if random.chance(300_000) { first + 1 } else { first }
    }

    /// Adds a key on each side of a split.
    fn add_keys(&mut self, stage: &Stage, site: Site, random: &mut Random) {
        self.sites.insert(site, self.histories.len());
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

    /// Records an operation, and returns its command.
    fn begin(&mut self, client: &Client<'_>, at: usize, is_write: bool) -> (String, Slot) {
        self.elements += 1;
        let key = &mut self.histories[at].key;
        let element = is_write.then_some(self.elements);
        key.operations.push(Operation::begin(client, element));
        let command = match element {
            Some(element) => key.write_command(element),
            None => key.read_command(),
        };
        (command, Slot { history: at, operation: key.operations.len() - 1 })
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
        self.histories[at].key.operations[slot.operation].connection = u64::MAX - self.elements;
        let mut call = Call::default();
        call.push(format!("ONCE h{} {command}", self.elements), &[slot]);
        call
    }

    fn draw(&mut self, client: &mut Client<'_>, stage: &Stage) -> Call {
        let Application { style, key, .. } = self.applications[client.index];
        let is_current = |site: Site| stage.site(site.at) == site;
        let at = match key {
            Some(at) if is_current(self.histories[at].site) && client.random.chance(750_000) => at,
            _ => {
                let classes: &[Class] = match style {
                    Feature::Pipelines => &[Class::Linearizable, Class::Convergent],
                    _ => &[Class::Linearizable],
                };
                let site = stage.pick_site(classes, client.random);
                self.pick_key(stage, site, client.random)
            }
        };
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
        // The reply of a transaction with several operations has a part for each.
        let parts = if slots.len() > 1 { items(reply).unwrap_or_default() } else { &[] };
        for (position, slot) in slots.iter().enumerate() {
            let own = parts.get(position).unwrap_or(reply);
            let key = &mut self.histories[slot.history].key;
            key.finish(slot.operation, own, returned_ns).ok_or_else(|| unexpected(reply))?;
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
        if !is_error && let Some(first) = &call.first_reply {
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
        let is_repeated =
            if is_error { call.repeats > 0 || is_uncertain(reply) } else { random.chance(400_000) };
        if !is_error {
            call.first_reply = Some(reply.clone());
        }
        call.repeats += 1;
        Ok((is_repeated && call.repeats < TRIES_MAX).then_some(call))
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
        let move_ppm = if application.repeat.is_some() { 500_000 } else { 50_000 };
        client.connect_anywhere(move_ppm);
        let call = match application.repeat.take() {
            Some(call) => call,
            None if !application.is_served => self.draw(client, stage),
            None => {
                // A read is the last only if no client will write again.
                if client.index != AUDITOR || !self.are_all_served() {
                    return;
                }
                let Some(at) = self.unread(stage) else { return };
                let (command, slot) = self.begin(client, at, false);
                Call { commands: vec![command], slots: vec![vec![slot]], ..Call::default() }
            }
        };
        // All keys of a call are in one database.
        let first = call.slots.concat()[0];
        let database = stage.keyspace(self.histories[first.history].site).database;
        let commands = call.commands.clone();
        stage.call(client, database, call, &commands, 0);
    }

    fn answered(&mut self, client: &mut Client<'_>, call: Call, mut answer: Answer) -> Result<(), Violation> {
        let slots = call.slots.concat();
        let Application { style, is_served: was_served, .. } = self.applications[client.index];
        let sites: Vec<Site> = slots.iter().map(|slot| self.histories[slot.history].site).collect();
        let has_succeeded = self.stage.borrow().screen(&sites, &mut answer)?;
        if call.commands[0].starts_with("ONCE") {
            let repeat = self.take_once(call, &answer, client.random)?;
            self.applications[client.index].repeat = repeat.filter(|_| !client.is_healed());
        } else {
            for (at, slots) in call.slots.iter().enumerate() {
                self.take_reply(slots, &answer.replies[at], answer.returned_ns[at])?;
            }
            let counter =
                if style == Feature::Scripts { "script-acknowledged" } else { "pipeline-acknowledged" };
            self.stage.borrow_mut().counters.add(counter, u64::from(has_succeeded && !was_served));
        }
        self.applications[client.index].is_served |= has_succeeded && client.is_healed();
        if was_served {
            // A gossip replica may need more time.
            let History { site, key, is_final } = &mut self.histories[slots[0].history];
            let is_linearizable = self.stage.borrow().keyspace(*site).class == Class::Linearizable;
            let is_read = matches!(key.operations[slots[0].operation].outcome, Outcome::Read(..));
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
        let at = self.unread(&self.stage.borrow())?;
        let key = &self.histories[at].key;
        Some(format!("a read of {} that has the elements {:?}", key.name, key.missing()))
    }

    fn judge(&self, _: &[&Node]) -> Result<(), Violation> {
        let stage = &mut *self.stage.borrow_mut();
        for history in &self.histories {
            let mut key = Histories::with_backups(stage, history)?;
            check_integrity(&key)?;
            stage.counters.add(clients::HISTORY_CHECKED, u64::from(!history.key.operations.is_empty()));
            if stage.keyspace(history.site).class != Class::Linearizable {
                continue;
            }
            check_linearizable(&key)?;
            let backup_reads = key.operations.len() - history.key.operations.len();
            stage.counters.add("backup-read-checked", backup_reads as u64);
            if Exemption::OldWriteOrder.applies(check_write_order(&key).is_err()) {
                // The order must still hold without the writes from before cluster version 4.
                key.operations.retain(|each| each.element.is_none() || !stage.was_below(4, each.invoked_ns));
                check_write_order(&key)?;
            }
        }
        Ok(())
    }
}
