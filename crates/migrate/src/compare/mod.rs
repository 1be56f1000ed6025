//! `keypact import --compare`: checks a running source and the target key by key, and changes neither.

pub(super) mod digest;

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use keypact_node::internal::sorted::{SortedMap, SortedSet};
use keypact_resp::Value;
use serde::Serialize;

use super::export::state::STATE_KEY;
use super::libraries;
use super::link::{Link, Pipeline};
use super::target::quoted;
use super::topology::{Topology, scan_all};
use crate::host::{Instant, thread};
use crate::import::state::{is_state_key, state_key};
use crate::output::{counted, note};
use crate::server::Server;
use digest::{Digester, KEYS_PER_PIPELINE, Summary};

/// A key counts as different once both sides have stayed as they are for this long.
const SETTLE_TIME: Duration = Duration::from_secs(2);
/// A key that has neither matched nor settled by then counts as changing.
const RECHECK_TIME: Duration = Duration::from_secs(6);
const RECHECK_PAUSE: Duration = Duration::from_millis(100);
const MAX_SUSPECTS: usize = 100_000;
const MAX_LISTED: usize = 1_000;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
const CHANGING: &str = "kept changing";

#[derive(Default, Serialize)]
pub struct Comparison {
    /// On either side.
    pub keys: u64,
    pub libraries: u64,
    pub different: u64,
    /// Keys that were written during every check, and never matched.
    pub changing: u64,
    pub seconds: f64,
    /// The first of both kinds. Standard error has them all.
    problems: Vec<Problem>,
}

#[derive(Serialize)]
struct Problem {
    what: String,
    reason: &'static str,
}

impl Comparison {
    fn report(&mut self, what: String, reason: &'static str) {
        let (count, label) = match reason {
            CHANGING => (&mut self.changing, "not compared"),
            _ => (&mut self.different, "different"),
        };
        *count += 1;
        note(format!("{label}: {what}: {reason}"));
        if self.problems.len() < MAX_LISTED {
            self.problems.push(Problem { what, reason });
        }
    }
}

/// A key whose sides have differed so far.
struct Suspect {
    source: Summary,
    target: Summary,
    unchanged_since: Instant,
}

struct Comparer {
    topology: Topology,
    /// One for each shard.
    sources: Vec<Link>,
    target: Link,
    source_digester: Digester,
    target_digester: Digester,
    suspects: BTreeMap<(u64, Vec<u8>), Suspect>,
    noted_at: Instant,
    result: Comparison,
}

/// Compares all databases, or `only` one, and the function libraries.
pub fn compare(source: &Server, target: &Server, only: Option<u64>) -> io::Result<Comparison> {
    let (started, topology, mut link) =
        (Instant::now(), Topology::discover(source)?, Link::new(target, None));
    link.select(only.unwrap_or(0))?;
    let is_import_following = link.require(&[b"EXISTS", &state_key(0)])? == Value::Integer(1);
    let is_following = is_import_following || is_standby(&mut link, only);
    let mut source_link = Link::new(source, None);
    let source_digester = Digester {
        has_absolute_deadlines: source_link.has_absolute_deadlines()?,
        is_following: is_standby(&mut source_link, only),
    };
    let mut comparer = Comparer {
        sources: topology.links(source),
        topology,
        target: link,
        target_digester: Digester { is_following, ..source_digester.clone() },
        source_digester,
        suspects: BTreeMap::new(),
        noted_at: started,
        result: Comparison::default(),
    };
    scan_all(source, only, |_, database, mut keys| {
        keys.retain(|key| key != STATE_KEY.as_bytes());
        comparer.check(database, &keys)
    })?;
    scan_all(target, only, |_, database, mut keys| {
        keys.retain(|key| !is_state_key(key) && key != STATE_KEY.as_bytes());
        keys.retain(|key| !comparer.suspects.contains_key(&(database, key.clone())));
        let extra = comparer.missing_in_source(database, &keys)?;
        comparer.check(database, &extra)
    })?;
    comparer.recheck()?;
    comparer.check_libraries()?;
    Ok(Comparison { seconds: started.elapsed().as_secs_f64(), ..comparer.result })
}

/// Whether an export has followed into the server. A Redis Cluster redirects the question, and is never one.
fn is_standby(link: &mut Link, only: Option<u64>) -> bool {
    [only.unwrap_or(0), 0].into_iter().any(|database| {
        let exists = link.select(database).and_then(|()| link.call(&[b"EXISTS", STATE_KEY.as_bytes()]));
        exists.is_ok_and(|reply| reply == Value::Integer(1))
    })
}

impl Comparer {
    /// The keys of each shard, by its index.
    fn by_shard<'k>(&self, keys: &'k [Vec<u8>]) -> SortedMap<usize, Vec<&'k [u8]>> {
        let mut groups = SortedMap::<_, Vec<_>>::new();
        for key in keys {
            let index = self.topology.shards.iter().position(|shard| shard.has_key(key));
            groups.entry(index.unwrap_or(0)).or_default().push(&key[..]);
        }
        groups
    }

    /// A cluster has only database 0, and a server may be configured with few.
    fn source_has(&mut self, shard: usize, database: u64) -> io::Result<bool> {
        match self.sources[shard].select(database) {
            Err(error) if database > 0 && super::link::is_permanent(&error) => Ok(false),
            result => result.map(|()| true),
        }
    }

    fn missing_in_source(&mut self, database: u64, keys: &[Vec<u8>]) -> io::Result<Vec<Vec<u8>>> {
        let mut missing = Vec::new();
        for (shard, keys) in self.by_shard(keys) {
            let mut commands = Pipeline::default();
            keys.iter().for_each(|key| commands.push(&[b"EXISTS", key]));
            let replies = match self.source_has(shard, database)? {
                true => self.sources[shard].require_all(database, &commands)?,
                false => vec![Value::Integer(0); keys.len()],
            };
            let absent = keys.iter().zip(replies).filter(|(_, reply)| *reply == Value::Integer(0));
            missing.extend(absent.map(|(key, _)| key.to_vec()));
        }
        Ok(missing)
    }

    /// Reads each key from the source and then from the target, which may be following it.
    fn read<'k>(
        &mut self,
        database: u64,
        keys: &'k [Vec<u8>],
    ) -> io::Result<Vec<(&'k [u8], Summary, Summary)>> {
        const TARGET_DATABASES: u64 = 16;
        let mut pairs = Vec::new();
        for (shard, keys) in self.by_shard(keys) {
            for keys in keys.chunks(KEYS_PER_PIPELINE) {
                let sources = match self.source_has(shard, database)? {
                    true => self.source_digester.summarize(&mut self.sources[shard], database, keys)?,
                    false => vec![Summary::missing(); keys.len()],
                };
                let targets = match database < TARGET_DATABASES {
                    true => self.target_digester.summarize(&mut self.target, database, keys)?,
                    false => vec![Summary::missing(); keys.len()],
                };
                pairs.extend(
                    keys.iter()
                        .zip(sources)
                        .zip(targets)
                        .map(|((key, source), target)| (*key, source, target)),
                );
            }
        }
        Ok(pairs)
    }

    fn check(&mut self, database: u64, keys: &[Vec<u8>]) -> io::Result<()> {
        for (key, source, target) in self.read(database, keys)? {
            self.result.keys += 1;
            if source != target {
                self.suspects.insert(
                    (database, key.to_vec()),
                    Suspect { source, target, unchanged_since: Instant::now() },
                );
            }
        }
        if self.noted_at.elapsed() >= PROGRESS_INTERVAL {
            note(format!("{} compared", counted(self.result.keys, "key")));
            self.noted_at = Instant::now();
        }
        if self.suspects.len() >= MAX_SUSPECTS { self.recheck() } else { Ok(()) }
    }

    /// Reads the suspects until each has matched, settled or run out of time.
    fn recheck(&mut self) -> io::Result<()> {
        const MIN_ROUNDS: usize = 3;
        let (started, mut rounds) = (Instant::now(), 0);
        while !self.suspects.is_empty() {
            thread::sleep(RECHECK_PAUSE);
            rounds += 1;
            let is_last = rounds >= MIN_ROUNDS && started.elapsed() >= RECHECK_TIME;
            let mut by_database = SortedMap::<u64, Vec<Vec<u8>>>::new();
            self.suspects
                .keys()
                .for_each(|(database, key)| by_database.entry(*database).or_default().push(key.clone()));
            for (database, keys) in by_database {
                for (key, source, target) in self.read(database, &keys)? {
                    let name = (database, key.to_vec());
                    let before = self.suspects.remove(&name).expect("only suspects are read");
                    // A target that follows may only now have the source's previous state.
                    let Some(difference) = source.difference(&target).filter(|_| {
                        !(self.target_digester.is_following
                            && target != before.target
                            && target == before.source)
                    }) else {
                        continue;
                    };
                    let is_unchanged = source == before.source && target == before.target;
                    let unchanged_since = if is_unchanged { before.unchanged_since } else { Instant::now() };
                    let has_settled = unchanged_since.elapsed() >= SETTLE_TIME;
                    if has_settled || is_last {
                        let what = format!("key {} of database {database}", quoted(key));
                        self.result.report(what, if has_settled { difference } else { CHANGING });
                    } else {
                        self.suspects.insert(name, Suspect { source, target, unchanged_since });
                    }
                }
            }
        }
        Ok(())
    }

    fn check_libraries(&mut self) -> io::Result<()> {
        let (mut sources, targets) = (SortedMap::new(), libraries::list(&mut self.target)?);
        for link in &mut self.sources {
            match libraries::list(link)?.and_then(|found| targets.clone().map(|_| found)) {
                Ok(found) => sources.extend(found),
                Err(error) => {
                    note(format!("warning: function libraries are not compared: {error}"));
                    return Ok(());
                }
            }
        }
        let targets = targets.unwrap_or_default();
        for name in sources.keys().chain(targets.keys()).collect::<SortedSet<_>>() {
            self.result.libraries += 1;
            let reason = match (sources.get(name), targets.get(name)) {
                (None, _) => "only in Keypact",
                (_, None) => "only in the source",
                (source, target) if source != target => "code",
                _ => continue,
            };
            self.result.report(format!("function library {}", quoted(name.as_bytes())), reason);
        }
        Ok(())
    }
}
