//! A counter replicated by Raft: `cargo run -p keypact-driver --example raft`. Each run continues from the last.

use keypact_driver::{BoxError, Member, Replica, StateMachine};

struct Counter(u64);

impl StateMachine for Counter {
    type Output = u64;

    fn apply(&mut self, command: &[u8]) -> u64 {
        self.0 += command.len() as u64;
        self.0
    }

    fn snapshot(&self) -> Vec<u8> {
        self.0.to_le_bytes().to_vec()
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
        self.0 = u64::from_le_bytes(snapshot.try_into()?);
        Ok(())
    }
}

fn main() -> Result<(), BoxError> {
    // On separate hosts, each process starts one: `Member::new(id, &addresses, directory)`.
    let members = Member::local_group(3, std::env::temp_dir().join("keypact-raft"))?;
    let start = |index: usize| Replica::start(&members[index], Counter(0));
    let (first, second, _third) = (start(0)?, start(1)?, start(2)?);
    println!("member 1 counts {}", first.propose("hello")?);
    first.stop()?;
    println!("member 2 reads {}", second.read(|counter| counter.0)?);
    Ok(())
}
