//! Reads a keyspace with `READS stale` as a tool's connection does, directly after a write. A whole copy is too slow to meet a lag often.

use keypact_resp::Value;
use keypact_simulator::Violation;

use crate::clients::{Answer, Client, require};
use crate::cluster::feeds::change::parse;
use crate::cluster::swarm::stage::{Site, Stage};

const CREATE: &str = "KEYSPACE CREATE lagging REPLICATION raft READS stale";

#[derive(Default)]
pub(super) struct LatestReads {
    has_keyspace: bool,
    /// While a call is in flight, the site of `default`. Every reset of the keyspace ends that too.
    site: Option<Site>,
}

impl LatestReads {
    pub(super) fn call(&mut self, client: &mut Client<'_, ()>, stage: &Stage) {
        let commands = if self.has_keyspace {
            ["SESSION SET LATEST", "INCR lagging:count", "GET lagging:count"].map(str::to_owned).to_vec()
        } else {
            vec![CREATE.to_owned()]
        };
        self.site = Some(stage.site(0));
        client.connect_anywhere(500_000);
        stage.call(client, 0, (), &commands, 0);
    }

    pub(super) fn answered(&mut self, answer: &Answer, stage: &Stage) -> Result<(), Violation> {
        let Some(site) = self.site.take() else { return Ok(()) };
        if answer.error().is_some() {
            return Ok(());
        }
        self.has_keyspace = true;
        let [_, Value::Integer(written), read] = &answer.replies[..] else { return Ok(()) };
        require(!stage.is_intact(site) || parse::<i64>(read) >= Some(*written), "tool-reads-latest", || {
            format!("a read got {read:?} after the count had reached {written}")
        })
    }
}
