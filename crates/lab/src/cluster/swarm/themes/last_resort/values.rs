//! Keys that are written once and then left alone, so that their values are on disk when those are [damaged](super::damage).
//!
//! | property | must hold |
//! |---|---|
//! | `damage-is-an-error` | a read of an acknowledged key returns its value or an error, and never another value or none |

use keypact_resp::Value;
use keypact_simulator::Violation;

use crate::clients::{Answer, Client, require};
use crate::cluster::swarm::stage::{Class, Site, Stage};

/// They have different tags, and so lie in several partitions.
const KEYS_PER_SITE: usize = 8;

/// A call with one command for each of these keys.
pub(super) enum Call {
    Write(Site, Vec<String>),
    Read(Site, Vec<String>),
}

/// The acknowledged keys of each call.
#[derive(Default)]
pub(super) struct ColdValues {
    written: Vec<(Site, Vec<String>)>,
    writes: usize,
    /// The number of those calls whose keys have been read in this round.
    read: usize,
}

fn value_of(key: &str) -> String {
    key.repeat(8)
}

impl ColdValues {
    pub(super) fn write(&mut self, stage: &Stage, client: &mut Client<'_, Call>) {
        let site = stage.pick_site(&[Class::Linearizable], client.random);
        self.writes += 1;
        let key =
            |number: usize| stage.stem(site, number as u64 % 4, &format!("cold{}-{number}", self.writes));
        let keys: Vec<String> = (0..KEYS_PER_SITE).map(key).collect();
        let commands: Vec<String> = keys.iter().map(|key| format!("SET {key} {}", value_of(key))).collect();
        stage.call(client, stage.keyspace(site).database, Call::Write(site, keys), &commands, 0);
    }

    /// Reads the next keys. Returns whether a round through all of them has ended instead.
    pub(super) fn read_next(&mut self, stage: &Stage, client: &mut Client<'_, Call>) -> bool {
        let Some((site, keys)) = self.written.get(self.read).cloned() else {
            self.read = 0;
            return true;
        };
        self.read += 1;
        let commands: Vec<String> = keys.iter().map(|key| format!("GET {key}")).collect();
        stage.call(client, stage.keyspace(site).database, Call::Read(site, keys), &commands, 0);
        false
    }

    pub(super) fn answered(
        &mut self,
        stage: &Stage,
        call: Call,
        mut answer: Answer,
    ) -> Result<(), Violation> {
        let (Call::Write(site, keys) | Call::Read(site, keys)) = &call;
        stage.screen(&[*site], &mut answer)?;
        let served = keys.iter().zip(&answer.replies).filter(|(_, reply)| !matches!(reply, Value::Error(_)));
        if matches!(call, Call::Write(..)) {
            let acknowledged: Vec<String> = served.map(|(key, _)| key.clone()).collect();
            if !acknowledged.is_empty() {
                self.written.push((*site, acknowledged));
            }
            return Ok(());
        }
        for (key, reply) in served {
            require(*reply == Value::bulk(value_of(key)), "damage-is-an-error", || {
                format!("the read of {key} has returned {reply:?}")
            })?;
        }
        Ok(())
    }
}
