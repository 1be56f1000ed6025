//! Fills the cache with keys that are written once, far beyond its `MAXMEMORY`. The other workloads check that nothing else is evicted.
//!
//! | property | must hold |
//! |---|---|
//! | `expected-reply` | a key has its own value, or none |
//! | `liveness` | finally the cache takes a write, and holds at most twice its limit |

use keypact_resp::Value;
use keypact_simulator::{MILLISECOND_NS, Violation};

use crate::clients::{self, Answer, Workload, unexpected};
use crate::cluster::feeds::change::received;
use crate::cluster::history::items;
use crate::cluster::swarm::stage::{CACHE_BYTES, Class, Shared, Site};
use crate::exemptions::Exemption;

type Client<'a> = clients::Client<'a, (Site, Read)>;

const VALUE_BYTES: usize = 400;

/// What follows the write of a call.
#[derive(Clone, Copy)]
pub(in crate::cluster::swarm) enum Read {
    /// Reads the key with this number.
    Key(u64),
    /// Lists all keys, once the faults have ended.
    Listing,
}

pub(in crate::cluster::swarm) struct Evictions {
    stage: Shared,
    keys: u64,
    /// The number of keys at the last listing, unless that was few enough.
    excess: Option<usize>,
}

fn value(number: u64) -> String {
    format!("{number:0VALUE_BYTES$}")
}

impl Evictions {
    pub(in crate::cluster::swarm) fn new(stage: Shared) -> Evictions {
        Evictions { stage, keys: 0, excess: Some(0) }
    }
}

impl Workload for Evictions {
    type Purpose = (Site, Read);

    fn clients(&self) -> usize {
        1
    }

    fn act(&mut self, client: &mut Client<'_>) {
        let stage = self.stage.borrow();
        let at = stage.pick(|keyspace| keyspace.class == Class::Cache, client.random);
        let site = stage.site(at.expect("a seed with eviction has a cache"));
        let prefix = &stage.keyspace(site).prefix;
        let key = |number| format!("{prefix}:k{}-filler-{number}", number % 4);
        self.keys += 1;
        let read = if client.is_healed() {
            Read::Listing
        } else {
            let age = client.random.below(12);
            Read::Key(self.keys.saturating_sub(age))
        };
        let write_command = format!("SET {} {}", key(self.keys), value(self.keys));
        let read_command = match read {
            Read::Key(number) => format!("GET {}", key(number)),
            Read::Listing => format!("KEYS {prefix}:*-filler-*"),
        };
        client.connect_anywhere(100_000);
        stage.call(client, 0, (site, read), &[write_command, read_command], 0);
    }

    fn answered(
        &mut self,
        _: &mut Client<'_>,
        (site, read): (Site, Read),
        mut answer: Answer,
    ) -> Result<(), Violation> {
        let stage = &mut *self.stage.borrow_mut();
        // These checks also hold during a reset, so they take the reply before `screen` can hide it.
        let reply = received(answer.last());
        let has_succeeded = stage.screen(&[site], &mut answer)?;
        match (read, &reply) {
            (_, Value::Error(_) | Value::Null) => {}
            (Read::Key(number), _) if reply.as_bytes() == Some(value(number).as_bytes()) => {}
            (Read::Listing, _) if let Some(keys) = items(&reply) => {
                // `default` has no limit.
                let is_limited = !stage.keyspace(site).may_have_left;
                let bytes = keys.len() * VALUE_BYTES;
                let fits = !is_limited
                    || bytes <= CACHE_BYTES
                    || Exemption::CacheSurplus.applies(bytes <= 2 * CACHE_BYTES);
                self.excess = (!fits || !has_succeeded).then_some(keys.len());
                stage.counters.add("cache-size-checked", is_limited.into());
            }
            _ => return Err(unexpected(&reply)),
        }
        Ok(())
    }

    fn pause_ns(&mut self, client: &mut Client<'_>) -> Option<u64> {
        let pause_ns = client.random.between(1, 150 * MILLISECOND_NS);
        self.excess.is_some().then_some(pause_ns)
    }

    fn unfinished(&self) -> Option<String> {
        self.excess.map(|keys| format!("a write to the cache, and evictions from its {keys} keys"))
    }
}
