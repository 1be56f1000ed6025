//! A pair of clients: the *actor* sends commands, and the *observer* looks at their keys.
//!
//! They work in *rounds* of a few commands, each round with fresh keys and connections. A fault ends only the current round.

use std::cell::RefCell;
use std::rc::Rc;

use keypact_resp::Value;
use keypact_simulator::{Random, Violation};

use super::execution::Execution;
use super::forms::{Case, FORMS, Role};
use super::keys::{Key, read_states};
use super::link::{Conversation, Link, Stop, hex};
use super::reports::{Feed, Pushes};
use super::ways::{self, Way};
use super::{COUNTER_OF, Plan};
use crate::clients::{HISTORY_CHECKED, require};
use crate::cluster::swarm::stage::Shared;
use crate::cluster::transactions::workload::multi;
use crate::exemptions::Exemption;

const COMMANDS_PER_ROUND: usize = 5;
/// The pauses between the looks for a push. Together they outlast the 2 s after which a silent leader invalidates a whole cache.
const PUSH_PAUSES_MS: [u64; 8] = [1, 4, 20, 100, 400, 1_000, 1_500, 2_000];

/// The work that the testers of a seed share.
#[derive(Default)]
pub(super) struct Agenda {
    pub(super) is_set_up: bool,
    /// The commands that are still to be run.
    pub(super) names: Vec<&'static str>,
    pub(super) rounds: u32,
}

#[derive(Default)]
struct Round {
    /// It is in the names of all its keys.
    tag: String,
    executions: Vec<Execution>,
    observed: Pushes,
    /// The actor's pushes, if it tracks its reads too.
    acted: Option<Pushes>,
}

pub(super) struct Tester {
    stage: Shared,
    plan: Plan,
    agenda: Rc<RefCell<Agenda>>,
    random: Random,
    actor: Link,
    observer: Link,
    round: Round,
    /// The executions whose keys stay until the end.
    kept: Vec<Execution>,
}

impl Tester {
    /// The final checks of the other workloads wait until the agenda is done.
    pub(super) fn start(
        stage: &Shared,
        plan: Plan,
        agenda: Rc<RefCell<Agenda>>,
        sets_up: bool,
        random: Random,
    ) -> Conversation {
        stage.borrow_mut().running_operations += 1;
        let mut tester = Tester {
            stage: Shared::clone(stage),
            plan,
            agenda,
            random,
            actor: Link::default(),
            observer: Link::default(),
            round: Round::default(),
            kept: Vec::new(),
        };
        let links = vec![tester.actor.clone(), tester.observer.clone()];
        let task = async move {
            if sets_up {
                tester.retry(Tester::set_up).await?;
            }
            tester.retry(Tester::run_rounds).await?;
            tester.stage.borrow_mut().running_operations -= 1;
            tester.retry(Tester::audit).await
        };
        Conversation::new(Shared::clone(stage), links, Box::pin(task))
    }

    fn count(&self, counter: &'static str, has_occurred: bool) {
        self.stage.borrow_mut().counters.add(counter, has_occurred.into());
    }

    async fn retry(&mut self, step: impl AsyncFn(&mut Tester) -> Result<(), Stop>) -> Result<(), Violation> {
        loop {
            match step(self).await {
                Ok(()) => return Ok(()),
                Err(Stop::Violated(violation)) => return Err(violation),
                Err(Stop::Interrupted) => {
                    // A sleep cannot fail.
                    let _ = self.actor.sleep(30).await;
                }
            }
        }
    }

    fn keyspaces(&self) -> Vec<String> {
        self.stage.borrow().keyspaces.iter().map(|keyspace| keyspace.name.clone()).collect()
    }

    async fn set_up(&mut self) -> Result<(), Stop> {
        let mut commands = ways::definitions();
        if self.plan.has_events {
            commands.push("CONFIG SET notify-keyspace-events KEAn".to_owned());
        }
        self.actor.reconnect().await?;
        // Only `OBJECT FREQ` needs this, so it may be refused because another change is running.
        self.actor.call(vec!["KEYSPACE ALTER s5 EVICTION allkeys-lfu".to_owned()]).await?;
        self.actor.run(commands).await?;
        self.agenda.borrow_mut().is_set_up = true;
        Ok(())
    }

    async fn run_rounds(&mut self) -> Result<(), Stop> {
        while !self.agenda.borrow().is_set_up {
            self.actor.sleep(10).await?;
        }
        while !self.agenda.borrow().names.is_empty() {
            let feed = self.begin_round().await?;
            for _ in 0..COMMANDS_PER_ROUND {
                let Some(name) = self.agenda.borrow_mut().names.pop() else { break };
                self.run_twins(name).await?;
            }
            self.check_reports(feed).await?;
            let has_executions = !self.round.executions.is_empty();
            self.end_round().await?;
            self.count(HISTORY_CHECKED, has_executions);
        }
        Ok(())
    }

    async fn begin_round(&mut self) -> Result<Option<Feed>, Stop> {
        self.agenda.borrow_mut().rounds += 1;
        self.round = Round { tag: format!("round{}-", self.agenda.borrow().rounds), ..Round::default() };
        let pattern = format!("*{}*", self.round.tag);
        self.actor.reconnect().await?;
        self.observer.reconnect().await?;
        if self.plan.has_tracking {
            self.observer.run(vec!["CLIENT TRACKING ON".to_owned()]).await?;
            if self.random.chance(500_000) {
                self.actor.run(vec!["CLIENT TRACKING ON".to_owned()]).await?;
                self.round.acted = Some(Pushes::default());
            }
        }
        if self.plan.has_events {
            let channels = if self.random.chance(200_000) {
                "__keyevent@*".to_owned()
            } else {
                format!("__keyspace@{pattern}")
            };
            self.observer.run(vec![format!("PSUBSCRIBE {channels}")]).await?;
        }
        if !self.plan.has_feeds {
            return Ok(None);
        }
        let mut feed = Feed::new(self.keyspaces().join(","), pattern);
        feed.catch_up(&self.observer).await?;
        Ok(Some(feed))
    }

    /// Runs one case twice: as it is in one partition, and in a random way.
    async fn run_twins(&mut self, name: &'static str) -> Result<(), Stop> {
        let mut case = FORMS.draw(name, &mut self.random);
        // `default` may have gained partitions.
        while case.has_pattern() && self.plan.has_changes {
            case = FORMS.draw(name, &mut self.random);
        }
        let case = Rc::new(case);
        let way = Way::draw(&case, &mut self.random);
        for (way, tries_refusals) in [(Way::default(), false), (way, !case.is_spoiled)] {
            let mut execution = self.create_keys(Rc::clone(&case), way).await?;
            self.observe(&mut execution, tries_refusals).await?;
            let has_succeeded = !execution.has_failed();
            if let Some(call) = execution.way.call {
                self.count(COUNTER_OF[call], has_succeeded);
            }
            self.count(COUNTER_OF[name], has_succeeded);
            self.round.executions.push(execution);
        }
        let [plain, other] = self.round.executions.last_chunk().expect("both have run");
        other.check_twin(plain)?;
        self.count("twins-compared", true);
        Ok(())
    }

    async fn create_keys(&mut self, case: Rc<Case>, way: Way) -> Result<Execution, Stop> {
        let tag = format!("{}{}", self.round.tag, self.round.executions.len());
        let keys = Key::draw_all(&case, way.is_spread, &tag, &self.stage.borrow(), &mut self.random);
        let mut creations = Vec::new();
        for key in &keys {
            if let Some(fixture) = &key.fixture {
                creations.extend(key.commands(&fixture.commands));
            }
        }
        self.actor.run(creations).await?;
        for key in keys.iter().filter(|key| key.has_expired) {
            while self.observer.run(key.commands(&["EXISTS @"])).await? != [Value::Integer(0)] {
                self.observer.sleep(2).await?;
            }
        }
        Ok(Execution { case, way, keys, before: Vec::new(), replies: Vec::new(), after: Vec::new() })
    }

    /// Runs the command under a watch, and reads its keys before and after.
    async fn observe(&mut self, execution: &mut Execution, tries_refusals: bool) -> Result<(), Stop> {
        // One key at a time, since the change of any key would hide that another was missed.
        let is_watched = !execution.case.is_read_only || self.random.chance(100_000);
        let watched = is_watched.then(|| self.random.index(execution.keys.len()));
        let relocating_ns = self.stage.borrow().conditions.relocating_ns;
        if let Some(index) = watched {
            self.observer.run(execution.keys[index].commands(&["WATCH @"])).await?;
            self.count(COUNTER_OF["watch"], true);
        }
        // Earlier invalidations are taken first, so that they cannot remove the keys that are read now.
        self.round.observed.receive(&self.observer)?;
        self.round.observed.cached.extend(execution.keys.iter().map(|key| key.name.clone()));
        execution.before = read_states(&self.observer, &execution.keys).await?;
        if tries_refusals {
            self.try_refusals(execution).await?;
        }
        self.send(execution).await?;
        let mut has_aborted = false;
        if is_watched {
            let replies = self.observer.run(multi([])).await?;
            has_aborted = replies[1].is_null();
        }
        execution.after = read_states(&self.observer, &execution.keys).await?;
        execution.check_sources()?;
        if let Some(index) = watched {
            let overlaps_change = self.stage.borrow().conditions.relocating_ns > relocating_ns;
            let holds = if has_aborted {
                !execution.is_untouched(index)
                    || Exemption::WatchedKeyMoved.applies(self.plan.has_changes && overlaps_change)
            } else {
                !execution.has_changed(index)
            };
            let verb = if has_aborted { "aborted" } else { "committed" };
            execution.require(holds, "change-breaks-watch", || {
                format!("EXEC {verb} with a watch on key {index}")
            })?;
            self.count("watch-broken-by-command", has_aborted);
        }
        if execution.way.token.is_some() {
            self.check_again(execution).await?;
        }
        Ok(())
    }

    async fn try_refusals(&mut self, execution: &Execution) -> Result<(), Stop> {
        for (way, reasons) in execution.way.refusals(&execution.case, &execution.keys, &mut self.random) {
            let commands = way.commands(&execution.case, &execution.keys);
            let replies = self.actor.call(commands.clone()).await?;
            let is_refused = match way.reply(&replies) {
                Value::Error(error) => reasons.iter().any(|reason| error.to_string().contains(reason)),
                _ => false,
            };
            execution
                .require(is_refused, "command-is-refused", || format!("{commands:?} got {replies:?}"))?;
            self.count("refusal-checked", true);
        }
        if !execution.case.is_read_only {
            let states = read_states(&self.observer, &execution.keys).await?;
            execution.require(states == execution.before, "only-writes-change", || {
                format!("refusals left {states:?}")
            })?;
        }
        Ok(())
    }

    async fn send(&mut self, execution: &mut Execution) -> Result<(), Stop> {
        if let Some(pushes) = &mut self.round.acted {
            pushes.receive(&self.actor)?;
        }
        let commands = execution.way.commands(&execution.case, &execution.keys);
        execution.replies = if execution.way.waits {
            self.actor.run(execution.keys[0].commands(&["RENAME @ @-hidden"])).await?;
            let call = self.actor.call(commands);
            self.observer.sleep(15).await?;
            let renamed = self.observer.run(execution.keys[0].commands(&["RENAME @-hidden @"])).await;
            // The call is awaited even if the renaming has failed, since a link has one request at a time.
            let replies = call.await;
            renamed?;
            replies?
        } else {
            self.actor.call(commands).await?
        };
        let is_cached = execution.case.is_read_only && !execution.has_failed();
        if is_cached && let Some(pushes) = &mut self.round.acted {
            let named = execution.keys.iter().filter(|key| key.role != Role::Pattern);
            pushes.cached.extend(named.map(|key| key.name.clone()));
        }
        Ok(())
    }

    /// Repeats the command if it has a token, and checks that its keys are still as it left them.
    async fn check_again(&self, execution: &Execution) -> Result<(), Stop> {
        if execution.way.token.is_some() {
            let replies = self.actor.call(execution.way.commands(&execution.case, &execution.keys)).await?;
            execution.check_repeat(&replies)?;
            self.count("command-repeated", true);
        }
        let states = read_states(&self.observer, &execution.keys).await?;
        let has_lasted = states == execution.after;
        execution.require(has_lasted, "effect-lasts", || format!("the keys are now {states:?}"))?;
        Ok(())
    }

    /// Waits until the pushes satisfy `check`.
    async fn await_pushes(
        &mut self,
        check: impl Fn(&Round, &Execution) -> Result<(), Violation>,
    ) -> Result<(), Stop> {
        let mut pauses_ms = PUSH_PAUSES_MS.into_iter();
        loop {
            let round = &mut self.round;
            round.observed.receive(&self.observer)?;
            if let Some(pushes) = &mut round.acted {
                pushes.receive(&self.actor)?;
            }
            let verdict = round.executions.iter().try_for_each(|execution| check(round, execution));
            let Err(violation) = verdict else { return Ok(()) };
            let Some(pause_ms) = pauses_ms.next() else { return Err(violation.into()) };
            self.observer.sleep(pause_ms).await?;
            // Only a call shows that a connection has broken.
            for link in [&self.actor, &self.observer] {
                link.run(vec!["PING".to_owned()]).await?;
            }
        }
    }

    async fn check_reports(&mut self, feed: Option<Feed>) -> Result<(), Stop> {
        if let Some(mut feed) = feed {
            feed.catch_up(&self.observer).await?;
            for execution in &self.round.executions {
                feed.check(execution)?;
            }
            self.count("round-found-in-feed", true);
        }
        if self.plan.has_tracking {
            self.await_pushes(|round, execution| round.observed.check_invalidations(execution)).await?;
            self.count("round-invalidated", true);
        }
        if self.plan.has_events {
            self.await_pushes(|round, execution| round.observed.check_events(execution)).await?;
            self.count("round-notified", true);
        }
        Ok(())
    }

    /// Checks that `DUMP` and `RESTORE` make an equal copy of the execution's first key.
    async fn check_dump(&self, execution: &Execution) -> Result<(), Stop> {
        let Some((_, deadline_ms)) = &execution.after[0] else { return Ok(()) };
        let payload = self.actor.run(execution.keys[0].commands(&["DUMP @"])).await?;
        let payload = hex(payload[0].as_bytes().unwrap_or_default());
        let restore = format!("RESTORE @ {} {payload} REPLACE ABSTTL", deadline_ms.unwrap_or(0));
        self.actor.run(execution.keys[0].commands(&[restore])).await?;
        let states = read_states(&self.observer, &execution.keys).await?;
        let is_equal = states == execution.after;
        execution.require(is_equal, "dump-is-complete", || format!("RESTORE gave {states:?}"))?;
        Ok(())
    }

    /// Keeps some of the keys and deletes the others, which must invalidate those that the actor has read.
    async fn end_round(&mut self) -> Result<(), Stop> {
        let is_kept = |execution: &mut Execution| {
            execution.before != execution.after && self.random.chance(self.plan.kept_ppm)
        };
        let kept = self.round.executions.extract_if(.., is_kept);
        self.kept.extend(kept);
        if let Some(execution) = self.round.executions.iter().find(|execution| !execution.case.is_read_only) {
            self.check_dump(execution).await?;
        }
        let keys = self.round.executions.iter().flat_map(|execution| &execution.keys);
        self.observer.run(keys.flat_map(|key| key.commands(&["DEL @"])).collect()).await?;
        self.await_pushes(|round, execution| {
            let is_cached =
                |key: &Key| round.acted.as_ref().is_some_and(|pushes| pushes.cached.contains(&key.name));
            let mut states = execution.keys.iter().zip(&execution.after);
            let is_stale = states.any(|(key, state)| state.is_some() && is_cached(key));
            require(!is_stale, "read-is-tracked", || format!("a deleted key stays cached: {execution}"))
        })
        .await
    }

    async fn audit(&mut self) -> Result<(), Stop> {
        while !self.stage.borrow().have_faults_ended {
            self.actor.sleep(100).await?;
        }
        self.actor.reconnect().await?;
        self.observer.reconnect().await?;
        while let Some(execution) = self.kept.last() {
            self.check_again(execution).await?;
            self.count("effect-audited", true);
            self.kept.pop();
        }
        Ok(())
    }
}
