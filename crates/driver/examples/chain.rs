//! A chain of three: `cargo run -p keypact-driver --example chain`. After three commands the middle node restarts,
//! catches up and becomes the tail.

use std::time::Duration;

use keypact_driver::protocol::{GroupId, Input, NodeId};
use keypact_driver::{BoxError, Driver, Event, Member};
use keypact_replication::chain::{Body, CATALOG, Chain, Config, Layout, Message};

/// The controller assigns positions and grants leases. A real one replicates its layout.
fn control(layout: &mut Layout, from: NodeId, message: Message, driver: &mut Driver<Chain>) {
    if let Body::Synced { node, life } = message.body {
        layout.synced(from, message.epoch, node, life);
    } else if let Body::Renew { life, sent_ns } = message.body {
        layout.heard(from, life);
        let grant = Body::Grant { life, sent_ns, lease_ns: 1_000_000_000 };
        for body in [Body::Assign { members: layout.members.clone() }, grant] {
            let message = Message { group: GroupId(1), epoch: layout.epoch, body };
            driver.input(Input::Message { from: CATALOG, message });
        }
    }
}

fn start(member: &Member) -> Result<(NodeId, Driver<Chain>), BoxError> {
    Ok((member.id(), Driver::open(member, Config::new(member.id(), GroupId(1), member.ids()), ())?))
}

fn main() -> Result<(), BoxError> {
    let directory = std::env::temp_dir().join(format!("keypact-chain-{}", std::process::id()));
    let members = Member::local_group(3, &directory)?;
    let mut layout = Layout::new(&members[0].ids());
    let mut chain = vec![start(&members[0])?, start(&members[2])?];
    for goal in [3, 6] {
        println!("n2 starts");
        chain.push(start(&members[1])?);
        while chain.iter().any(|(_, driver)| driver.applied() < goal) {
            for (id, driver) in &mut chain {
                if driver.protocol().orders() && driver.protocol().last().index < goal {
                    driver.propose(format!("hello from {id}").as_bytes());
                }
                for event in driver.poll(Duration::from_millis(1))? {
                    match event {
                        Event::Unrouted { message, .. } => control(&mut layout, *id, message, driver),
                        Event::Applied { index, output: Some(command), .. } => {
                            println!("{id} applies entry {index}: {}", command.escape_ascii());
                        }
                        _ => {}
                    }
                }
            }
        }
        chain.pop();
    }
    drop(chain);
    Ok(std::fs::remove_dir_all(directory)?)
}
