//! Real members on loopback ports and temporary directories.

use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use crate::{BoxError, Error, Member, Replica, RequestError, StateMachine};

/// Appends a command only if its first byte is the next in sequence, so an uncertain one can be repeated.
#[derive(Default)]
struct Blocks(Vec<u8>);

const BLOCK_BYTES: usize = 32 << 10;

impl StateMachine for Blocks {
    type Output = usize;

    fn apply(&mut self, command: &[u8]) -> usize {
        if usize::from(command[0]) == self.0.len() / BLOCK_BYTES {
            self.0.extend_from_slice(command);
        }
        self.0.len() / BLOCK_BYTES
    }

    fn snapshot(&self) -> Vec<u8> {
        self.0.clone()
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
        self.0 = snapshot.to_vec();
        Ok(())
    }
}

struct Directory {
    path: PathBuf,
    _ports: MutexGuard<'static, ()>,
}

impl Drop for Directory {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.path);
    }
}

fn group() -> (Directory, Vec<Member>) {
    // One group at a time, so that none takes the port of another's stopped member.
    static PORTS: Mutex<()> = Mutex::new(());
    let _ports = PORTS.lock().unwrap_or_else(PoisonError::into_inner);
    let path = std::env::temp_dir().join(format!("keypact-driver-{:x}", crate::random()));
    (Directory { path: path.clone(), _ports }, Member::local_group(3, path).unwrap())
}

fn start(member: &Member) -> Replica<Blocks> {
    let replica = Replica::start_with(member, Blocks::default(), |config| {
        (config.max_command_bytes, config.checkpoint_after_bytes) = (2 * BLOCK_BYTES, 2 * BLOCK_BYTES);
        config.tail_limit_bytes = 8 * BLOCK_BYTES;
    });
    let mut replica = replica.unwrap();
    replica.set_timeout(Duration::from_secs(60));
    replica
}

fn append(replica: &Replica<Blocks>, block: u8) {
    let mut results = (0..10).map(|_| replica.propose([block; BLOCK_BYTES]));
    assert_eq!(
        results.find(|result| *result != Err(RequestError::Uncertain)),
        Some(Ok(usize::from(block) + 1))
    );
}

/// Writes five times the log's limit, so the stopped member can only catch up from a snapshot of several chunks.
#[test]
fn a_group_outlives_its_log_limit_its_leader_and_a_full_restart() {
    let (_directory, members) = group();
    let mut replicas: Vec<_> = members.iter().map(start).collect();
    append(&replicas[0], 0);
    let leader = replicas[0].leader().unwrap_or(1) as usize - 1;
    replicas.remove(leader).stop().unwrap();
    (1..40).for_each(|block| append(&replicas[usize::from(block % 2)], block));
    replicas.push(start(&members[leader]));
    let expected = (0..40).map(|block| vec![block; BLOCK_BYTES]).collect::<Vec<_>>().concat();
    let is_complete = |replica: &Replica<Blocks>| replica.read(Blocks::snapshot).unwrap() == expected;
    assert!(replicas.iter().all(is_complete));
    drop(replicas);
    let replicas: Vec<_> = members.iter().map(start).collect();
    assert!(replicas.iter().all(is_complete));
}

#[test]
fn a_minority_and_a_wrong_directory_are_refused() {
    let (_directory, members) = group();
    let mut replica = start(&members[0]);
    replica.set_timeout(Duration::from_millis(50));
    assert_eq!(replica.propose([0]), Err(RequestError::Unavailable));
    assert_eq!(replica.propose([0; 2 * BLOCK_BYTES]), Err(RequestError::TooLarge));
    assert_eq!(replica.read(|_| ()), Err(RequestError::Unavailable));
    drop(replica);
    let misplaced = Member { directory: members[0].directory.clone(), ..members[1].clone() };
    assert!(matches!(Replica::start(&misplaced, ()), Err(Error::Config(_))));
}

#[test]
fn proposals_in_flight_when_the_leader_stops_apply_once() {
    struct Counter(u8);

    impl StateMachine for Counter {
        type Output = u8;

        fn apply(&mut self, _: &[u8]) -> u8 {
            self.0 += 1;
            self.0
        }

        fn snapshot(&self) -> Vec<u8> {
            vec![self.0]
        }

        fn restore(&mut self, _: &[u8]) -> Result<(), BoxError> {
            unreachable!("the log stays short")
        }
    }

    let (_directory, members) = group();
    let mut replicas: Vec<_> =
        members.iter().map(|member| Replica::start(member, Counter(0)).unwrap()).collect();
    replicas.iter_mut().for_each(|replica| replica.set_timeout(Duration::from_secs(60)));
    assert_eq!(replicas[0].propose([]), Ok(1));
    let leader = replicas.remove(replicas[0].leader().unwrap_or(1) as usize - 1);
    std::thread::scope(|scope| {
        for replica in replicas.iter().cycle().take(4) {
            scope.spawn(|| (0..50).for_each(|_| _ = replica.propose([]).unwrap()));
        }
        while leader.read(|counter| counter.0).unwrap() < 20 {}
        drop(leader);
    });
    assert_eq!(replicas[1].read(|counter| counter.0), Ok(201));
}
