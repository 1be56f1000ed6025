//! A leader and two followers: `cargo run -p keypact-driver --example leader_follower`. The leader restarts, and the
//! controller seals its epoch and assigns a leader for the next.

use std::time::Duration;

use keypact_driver::protocol::{Input, NodeId};
use keypact_driver::{BoxError, Driver, Event, Member};
use keypact_replication::leader_follower::{
    Body, CATALOG, Choice, Config, LeaderFollower, Leadership, Message, Succession, SuccessionConfig,
};

/// Grants leases and chooses leaders. A real controller replicates its succession.
struct Controller {
    succession: Succession,
    /// Repeated to every member.
    announcement: Option<Message>,
}

impl Controller {
    fn handle(
        &mut self,
        from: NodeId,
        Message { epoch, body }: Message,
        driver: &mut Driver<LeaderFollower>,
    ) {
        if let Body::Renew { sent_ns, last } = body
            && let Some((allowed, _)) = self.succession.renewed(from, epoch, last)
        {
            let body = Body::Grant { sent_ns, lease_ns: 1_000_000_000, allowed };
            driver.input(Input::Message { from: CATALOG, message: Message { epoch, body } });
        } else if let Body::Sealed { last, visible } = body {
            self.succession.sealed(from, epoch, last, visible);
            if let Ok(Leadership { leader, after, .. }) = self.succession.choose(Choice::Safe) {
                self.announcement = Some(Message { epoch, body: Body::Assign { leader, after } });
            }
        }
    }
}

fn start(member: &Member) -> Result<(NodeId, Driver<LeaderFollower>), BoxError> {
    Ok((member.id(), Driver::open(member, Config::new(member.id(), member.ids(), 1), ())?))
}

fn main() -> Result<(), BoxError> {
    let directory = std::env::temp_dir().join(format!("keypact-leader-{}", std::process::id()));
    let members = Member::local_group(3, &directory)?;
    let succession = Succession::new(SuccessionConfig::new(members[0].ids(), 1));
    let mut controller = Controller { succession, announcement: None };
    let mut group = vec![start(&members[1])?, start(&members[2])?];
    for goal in [4, 8] {
        println!("n1 starts");
        group.push(start(&members[0])?);
        while group.iter().any(|(_, driver)| driver.applied() < goal) {
            std::thread::sleep(Duration::from_millis(1));
            for (id, driver) in &mut group {
                // Followers refuse the proposal.
                if driver.protocol().last().index < goal {
                    driver.propose(format!("hello from {id}").as_bytes());
                }
                if let Some(message) = controller.announcement.clone() {
                    driver.input(Input::Message { from: CATALOG, message });
                }
                for event in driver.poll(Duration::ZERO)? {
                    match event {
                        Event::Unrouted { message, .. } => controller.handle(*id, message, driver),
                        Event::Applied { index, output: Some(command), .. } => {
                            println!("{id} applies entry {index}: {}", command.escape_ascii());
                        }
                        _ => {}
                    }
                }
            }
        }
        group.pop();
        controller.announcement =
            Some(Message { epoch: controller.succession.begin_sealing(), body: Body::Seal });
    }
    drop(group);
    Ok(std::fs::remove_dir_all(directory)?)
}
