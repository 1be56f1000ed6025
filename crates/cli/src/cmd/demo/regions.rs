//! `keypact demo --regions`: the placement that lets `default` survive the loss of its home.

use std::sync::mpsc::Receiver;
use std::time::{Duration, Instant};

use keypact_client::{Timeouts, Value};
use keypact_node::Replication;
use keypact_node::internal::sorted::SortedSet;

use super::{Demo, pass};
use crate::connect::Credentials;
use crate::failure::Failure;
use crate::fleet::{Event, Fleet};
use crate::probe::DEFAULT_GROUP;

const REGIONS_MAX: usize = 7;
const PLACEMENT_LIMIT: Duration = Duration::from_secs(60);
const TIMEOUTS: Timeouts = Timeouts { connect: Duration::from_secs(2), answer: Duration::from_secs(15) };

impl Demo {
    pub(super) fn check_regions(&self) -> Result<(), Failure> {
        let distinct = self.regions.iter().collect::<SortedSet<_>>().len();
        if distinct == self.regions.len() && matches!(distinct, 0 | 3..=REGIONS_MAX) {
            return Ok(());
        }
        Err(Failure::cannot(format!(
            "--regions needs 3 to {REGIONS_MAX} different names: a majority must remain when one region is lost"
        )))
    }

    /// Makes the first region the home, and waits until its node leads.
    pub(super) fn place(&self, fleet: &Fleet, events: &Receiver<Event>) -> Result<(), Failure> {
        let Some(home) = self.regions.first() else { return Ok(()) };
        let has_leader = self.replication != Replication::Gossip;
        let home = if has_leader { format!("HOME {home} ") } else { String::new() };
        let command = format!("KEYSPACE ALTER default {home}SURVIVE region");
        self.tell(format!("regions {} are {} ms apart; {command}", self.regions.join(", "), self.rtt_ms));
        let (member, credentials): (_, &Credentials) = (&fleet.place(0).member, &fleet.asking);
        let call = |command: &str| {
            let words: Vec<&[u8]> = command.split(' ').map(str::as_bytes).collect();
            match credentials.open(&member.resp, TIMEOUTS).and_then(|mut connection| connection.call(&words))
            {
                Ok(Value::Error(error)) => Err(error.to_string()),
                result => result.map_err(|error| error.to_string()),
            }
        };
        // Refused until every node has reported its region.
        retry(events, &|| call(&command).map(drop))?;
        retry(events, &|| {
            let leader = fleet.asking.ask(&member.resp)?.group(DEFAULT_GROUP).and_then(|group| group.leader);
            let is_settled = (!has_leader || leader == Some(member.id))
                && call("KEYSPACE MOVES")? == Value::Array(Vec::new());
            is_settled.then_some(()).ok_or_else(|| "its leader or replicas are still moving".to_owned())
        })
    }
}

fn retry(events: &Receiver<Event>, attempt: &dyn Fn() -> Result<(), String>) -> Result<(), Failure> {
    let deadline = Instant::now() + PLACEMENT_LIMIT;
    while let Err(reason) = attempt() {
        if Instant::now() > deadline {
            return Err(Failure::wrong(format!("cannot place keyspace default: {reason}")));
        }
        pass(events, Duration::from_millis(100))?;
    }
    Ok(())
}
