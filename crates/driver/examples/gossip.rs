//! Three replicas of an add-wins set: `cargo run -p keypact-driver --example gossip`. Each writes without coordination,
//! and all converge. Each run continues from the last.

use std::time::Duration;

use keypact_driver::protocol::{GroupId, bytes::Bytes};
use keypact_driver::{BoxError, Driver, Member};
use keypact_replication::crdt::OrSet;
use keypact_replication::gossip::{Config, Gossip, View};

fn main() -> Result<(), BoxError> {
    let members = Member::local_group(3, std::env::temp_dir().join("keypact-gossip"))?;
    let mut group = Vec::new();
    for (member, change) in members.iter().zip(["+milk", "+bread", "-milk"]) {
        let config = Config::new(member.id(), GroupId(1), View::of_founders(&member.ids()));
        // The members are fixed, so there is no controller to report to.
        let config = Config { report_ms: 0, interval_ms: 20, ..config };
        let mut driver = Driver::<Gossip<OrSet<Bytes>>>::open(member, config, ())?;
        driver.propose(change.as_bytes());
        driver.poll(Duration::ZERO)?;
        group.push(driver);
    }
    while group.iter().any(|driver| driver.protocol().version() != group[0].protocol().version()) {
        for driver in &mut group {
            driver.poll(Duration::from_millis(1))?;
        }
    }
    for replica in group.iter().map(Driver::protocol) {
        println!("{} holds {:?}", replica.config().id, replica.state().keys().collect::<Vec<_>>());
    }
    Ok(())
}
