//! Sets a rival against a transaction across partitions, at a random moment of its commit.
//!
//! Each race has fresh keys, so few outcomes are possible, and its row lists them all. Any other violates `serial-outcome`.

use keypact_resp::Value;
use keypact_simulator::{MILLISECOND_NS, Violation};

use super::{KEYSPACES, expand, words};
use crate::clients::{self, Answer, Workload, require};
use crate::cluster::swarm::stage::{Shared, think_ns};
use crate::exemptions::Exemption;

type Client<'a> = clients::Client<'a, Step>;

/// The transaction came first, or its rival did.
pub(super) const COUNTERS: [&str; 2] = [WON, LOST];
const WON: &str = "race-won";
const LOST: &str = "race-lost";

/// The pairs of clients. One pair goes on while a fault holds up the other.
const PAIRS: usize = 2;
/// A transaction takes about this long without faults.
const COMMIT_MS: u64 = 12;
/// The `MAXMEMORY` of the keyspace `tight`.
const TIGHT_BYTES: usize = 2_000;

/// `$a` and `$b` are keys in different keyspaces, and `$ms` is a time to live that may end during the commit.
#[derive(Debug)]
struct Race {
    before: &'static str,
    /// The commands between `MULTI` and `EXEC`.
    transaction: &'static str,
    rival: &'static str,
    after: &'static str,
    /// The words of the answers to the last three. In the first outcome, the transaction precedes its rival.
    outcomes: &'static [[&'static str; 3]],
}

const INCREMENTS: Race = Race {
    before: "SET $a 10",
    transaction: "INCR $a; SET $b 1",
    rival: "INCR $a",
    after: "GET $a",
    outcomes: &[["11", "12", "12"], ["12", "11", "12"]],
};

/// The rival only adds an entry, which removes what has expired.
const EXPIRY: Race = Race {
    before: "SET $a 10 PX $ms",
    transaction: "INCR $a; PERSIST $a; SET $b 1",
    rival: "SET $a-other 1",
    after: "GET $a",
    outcomes: &[["11 1", "", "11"], ["1 0", "", "1"]],
};

const FIELD_EXPIRY: Race = Race {
    before: "HSET $a f 10 g 10; HPEXPIRE $a $ms FIELDS 1 f",
    transaction: "HINCRBY $a f 1; HPERSIST $a FIELDS 1 f; SET $b 1",
    after: "HGET $a f",
    outcomes: &[["11 1", "", "11"], ["1 -1", "", "1"]],
    ..EXPIRY
};

const EVICTION: Race = Race {
    before: "SET tight:$a 10 EX 100",
    transaction: "INCR tight:$a; PERSIST tight:$a; SET $b 1",
    rival: "SET tight:ballast $ballast EX 200",
    after: "GETDEL tight:$a",
    ..EXPIRY
};

/// The commit must wake the rival. A fault could excuse its silence, so this race must also succeed after the faults.
const WAKE_UP: Race = Race {
    before: "RPUSH $b old",
    transaction: "LMOVE $b $a LEFT LEFT",
    rival: "BLMOVE $a $a-other LEFT LEFT 0",
    after: "EXISTS $a $b",
    outcomes: &[["old", "old", "0"]],
};

/// A deadline or an eviction is harder to time than a command, so those races are drawn more often.
const RACES: &[Race] = &[
    EXPIRY,
    EXPIRY,
    EXPIRY,
    FIELD_EXPIRY,
    FIELD_EXPIRY,
    EVICTION,
    EVICTION,
    INCREMENTS,
    Race { rival: "MULTI; INCR $a; EXEC", ..INCREMENTS },
    Race { rival: "EVAL return(redis.call('incr',ARGV[1])) 1 $a-other $a", ..INCREMENTS },
    Race { transaction: "EVAL return(redis.call('incr',ARGV[1])) 1 $a-other $a; SET $b 1", ..INCREMENTS },
    Race { rival: "DEL $a-other $a", outcomes: &[["11", "1", "nil"], ["1", "1", "1"]], ..INCREMENTS },
    Race {
        before: "SET $a 10; WATCH $a",
        outcomes: &[["11", "12", "12"], ["nil", "11", "11"]],
        ..INCREMENTS
    },
    // The transaction only watches the key.
    Race {
        before: "WATCH $a",
        transaction: "INCR $b",
        rival: "MULTI; SET $a 1; GET $b; EXEC",
        after: "GET $b",
        outcomes: &[["1", "1", "1"], ["nil", "nil", "nil"]],
    },
    Race {
        rival: "WATCH $a; GET $a; MULTI; INCR $a; EXEC",
        outcomes: &[
            ["11", "11 12", "12"],
            ["12", "10 11", "12"],
            ["11", "10 nil", "11"],
            ["11", "11 nil", "11"],
        ],
        ..INCREMENTS
    },
    // Write skew.
    Race {
        transaction: "GET $a; SET $b 1",
        rival: "MULTI; GET $b; SET $a 1; EXEC",
        outcomes: &[["10", "1", "1"], ["1", "nil", "1"]],
        ..INCREMENTS
    },
    Race {
        transaction: "RENAME $a $b",
        after: "MGET $a $b",
        outcomes: &[["", "1", "1 10"], ["", "11", "nil 11"]],
        ..INCREMENTS
    },
    Race {
        transaction: "ONCE $a; INCR $a; SET $b 1",
        rival: "MULTI; ONCE $a; INCR $a; SET $b 1; EXEC",
        outcomes: &[["11", "11", "11"]],
        ..INCREMENTS
    },
    Race {
        before: "RPUSH $a old",
        transaction: "LPOP $a; RPUSH $a new; SET $b 1",
        rival: "BLMOVE $a $a-other LEFT LEFT 0",
        after: "LRANGE $a 0 -1",
        outcomes: &[["old 1", "new", ""], ["nil 1", "old", "new"]],
    },
    WAKE_UP,
];

#[derive(Clone, Copy, Debug)]
pub(super) enum Step {
    Create,
    Before,
    Transaction,
    Rival,
    After,
}

/// A race that a pair of clients has begun.
#[derive(Debug)]
struct ActiveRace {
    race: &'static Race,
    keys: [String; 2],
    outcome: [String; 3],
    /// The answers to the transaction and its rival that have yet to come.
    awaited: usize,
    has_failed: bool,
}

/// The even client of each pair sends the transaction, and the odd one the rival.
pub(super) struct Races {
    stage: Shared,
    active: [Option<ActiveRace>; PAIRS],
    started: u64,
    has_tight_keyspace: bool,
    is_finished: bool,
}

/// The index of the client's pair.
fn pair_of(client: &Client<'_>) -> usize {
    client.index / 2
}

fn is_rival(client: &Client<'_>) -> bool {
    client.index % 2 == 1
}

/// Wakes the rival of this client, which is about to send its transaction.
fn schedule_rival(client: &mut Client<'_>) {
    // The locks are taken early in the commit, so short delays matter most.
    let longest_ns = client.random.pick(&[1, COMMIT_MS / 2, COMMIT_MS]) * MILLISECOND_NS;
    let delay_ns = if client.is_healed() { 0 } else { client.random.below(longest_ns) };
    client.wake(client.index + 1, client.now_ns + delay_ns);
}

impl Races {
    pub(super) fn new(stage: Shared) -> Races {
        Races { stage, active: Default::default(), started: 0, has_tight_keyspace: false, is_finished: false }
    }

    fn begin(&mut self, client: &mut Client<'_>) {
        self.started += 1;
        let stage = self.stage.borrow();
        let first = client.random.index(KEYSPACES);
        let keys = [first, (first + 1) % KEYSPACES].map(|at| {
            let position = client.random.pick(&[0, 3]);
            stage.stem(stage.site(at), position, &format!("race{}", self.started))
        });
        let race = if client.is_healed() { &WAKE_UP } else { &RACES[client.random.index(RACES.len())] };
        self.active[pair_of(client)] =
            Some(ActiveRace { race, keys, outcome: Default::default(), awaited: 2, has_failed: false });
        let step = if self.has_tight_keyspace { Step::Before } else { Step::Create };
        self.send(client, step);
    }

    fn send(&self, client: &mut Client<'_>, step: Step) {
        let ActiveRace { race, keys: [a, b], .. } =
            self.active[pair_of(client)].as_ref().expect("the race has begun");
        let template = match step {
            Step::Create => &format!("KEYSPACE CREATE tight MAXMEMORY {TIGHT_BYTES} EVICTION volatile-ttl"),
            Step::Before => race.before,
            Step::Transaction => &format!("MULTI; {}; EXEC", race.transaction),
            Step::Rival => race.rival,
            Step::After => race.after,
        };
        // A transaction needs the connection that has its watch.
        let move_ppm = if matches!(step, Step::Transaction) { 0 } else { 1_000_000 };
        client.connect_anywhere(move_ppm);
        let ttl_ms = client.random.between(3, COMMIT_MS).to_string();
        let commands = expand(
            template,
            &[("$ballast", &"x".repeat(TIGHT_BYTES)), ("$a", a), ("$b", b), ("$ms", &ttl_ms)],
        );
        self.stage.borrow().call(client, 0, step, &commands, 0);
    }

    /// Checks that the outcome of a race without a failure is one of those that it lists.
    fn judge_outcome(&self, active: &ActiveRace) -> Result<(), Violation> {
        let found = active.race.outcomes.iter().position(|outcome| active.outcome == *outcome);
        let counter = if found == Some(0) { WON } else { LOST };
        self.stage.borrow_mut().counters.add(counter, 1);
        require(found.is_some(), "serial-outcome", || format!("{active:?}"))
    }
}

impl Workload for Races {
    type Purpose = Step;

    fn clients(&self) -> usize {
        2 * PAIRS
    }

    fn act(&mut self, client: &mut Client<'_>) {
        if is_rival(client) {
            self.send(client, Step::Rival);
        } else if self.active[pair_of(client)].is_none() && !self.is_finished {
            self.begin(client);
        }
    }

    fn answered(&mut self, client: &mut Client<'_>, step: Step, mut answer: Answer) -> Result<(), Violation> {
        // Each early return ends the race, since only the end of this function puts it back.
        let mut active = self.active[pair_of(client)].take().expect("the race has begun");
        if matches!(step, Step::Create) {
            let exists =
                matches!(answer.last(), Value::Error(error) if error.message.contains("already exists"));
            self.has_tight_keyspace |= answer.last().is_ok() || exists;
            return Ok(());
        }
        let is_full = active.race.rival == EVICTION.rival
            && matches!(answer.last(), Value::Error(error) if error.code == "OOM");
        if Exemption::FullCache.applies(is_full) {
            active.has_failed = true;
        } else {
            let has_succeeded = self.stage.borrow().screen(&[], &mut answer)?;
            active.has_failed |= !has_succeeded;
        }
        let result = words(&answer.replies).join(" ");
        let [of_transaction, of_rival, of_after] = &mut active.outcome;
        let next = match step {
            Step::Transaction | Step::Rival => {
                let own = if is_rival(client) { of_rival } else { of_transaction };
                *own = result;
                active.awaited -= 1;
                (active.awaited == 0).then_some(Step::After)
            }
            _ if active.has_failed => return Ok(()),
            Step::After => {
                *of_after = result;
                self.is_finished |= client.is_healed() && active.race.transaction == WAKE_UP.transaction;
                return self.judge_outcome(&active);
            }
            Step::Create | Step::Before => {
                schedule_rival(client);
                Some(Step::Transaction)
            }
        };
        self.active[pair_of(client)] = Some(active);
        if let Some(step) = next {
            self.send(client, step);
        }
        Ok(())
    }

    fn pause_ns(&mut self, client: &mut Client<'_>) -> Option<u64> {
        // The pause is drawn even if it is not used, since the recorded seeds depend on that draw.
        let pause_ns = think_ns(client, 120);
        if is_rival(client) || self.is_finished { None } else { pause_ns }
    }

    fn unfinished(&self) -> Option<String> {
        let is_unfinished = !self.is_finished || self.active.iter().any(Option::is_some);
        is_unfinished.then(|| format!("the races {:?}", self.active))
    }
}
