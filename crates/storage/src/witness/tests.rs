use super::*;
use crate::MemoryDisk;

const OBSERVER: NodeId = NodeId(1);
const SUBJECT: NodeId = NodeId(2);

fn boot(disk: &MemoryDisk, id: u64, lsn: u64) -> Witness<MemoryDisk> {
    let witness = Witness::open(disk.clone()).unwrap();
    witness.begin_boot(Incarnation(1), id, Lsn(lsn)).unwrap();
    witness
}

/// Connects the two nodes, and checks that they reach the same verdict.
fn connect(observer: &Witness<MemoryDisk>, subject: &Witness<MemoryDisk>) -> Option<PeerPosition> {
    let (to_subject, to_observer) = (observer.greeting(SUBJECT), subject.greeting(OBSERVER));
    assert!(to_observer.len() <= GREETING_BYTES_MAX);
    match (observer.admit(SUBJECT, &to_observer), subject.admit(OBSERVER, &to_subject)) {
        (Ok(position), Ok(_)) => Some(position),
        (Err(Fence::Peer), Err(Fence::Own(_))) => None,
        verdicts => panic!("{verdicts:?}"),
    }
}

/// Returns a restarted observer that remembers the subject at LSN 100, and the subject's disk.
fn witnessed() -> (Witness<MemoryDisk>, MemoryDisk) {
    let (mut observer_disk, disk) = (MemoryDisk::new(), MemoryDisk::new());
    let observer = boot(&observer_disk, 1, 0);
    let saver = observer.spawn_saver().unwrap();
    connect(&observer, &boot(&disk, 2, 0)).unwrap().announce(Lsn(100));
    drop(saver);
    observer_disk.lose_unsynced();
    (boot(&observer_disk, 3, 0), disk)
}

#[test]
fn a_shorter_log_is_fenced_however_far_it_has_grown_since() {
    for (recovered, admitted) in [(99, false), (100, true), (101, true)] {
        let (observer, disk) = witnessed();
        boot(&disk, 4, recovered);
        assert_eq!(connect(&observer, &boot(&disk, 5, 1_000)).is_some(), admitted);
        assert_eq!(Witness::open(disk).is_ok(), admitted, "the verdict is durable");
    }
}

#[test]
fn a_second_deployment_is_fenced_and_the_original_is_not() {
    let (observer, disk) = witnessed();
    let twin = boot(&MemoryDisk::new(), 4, 0);
    twin.set_synced(Lsn(1_000));
    assert!(connect(&observer, &twin).is_none());
    assert!(connect(&observer, &boot(&disk, 5, 100)).is_some());
}

#[test]
fn a_new_incarnation_starts_from_nothing() {
    let (observer, _) = witnessed();
    let disk = MemoryDisk::new();
    for id in [4, 5] {
        let subject = Witness::open(disk.clone()).unwrap();
        subject.begin_boot(Incarnation(2), id, Lsn::ZERO).unwrap();
        assert!(connect(&observer, &subject).is_some());
    }
}

#[test]
fn more_restarts_than_the_history_holds_are_admitted() {
    let (observer, disk) = witnessed();
    for id in 10..200 {
        boot(&disk, id, 100 + id);
    }
    assert!(connect(&observer, &boot(&disk, 5, 1_000)).is_some());
}

#[test]
fn an_announcement_may_overtake_a_greeting() {
    let (observer, disk) = witnessed();
    let subject = boot(&disk, 4, 100);
    let slow = subject.greeting(OBSERVER);
    connect(&observer, &subject).unwrap().announce(Lsn(200));
    assert!(observer.admit(SUBJECT, &slow).is_ok());
    assert!(connect(&observer, &boot(&disk, 5, 199)).is_none(), "the position never decreases");
}

#[test]
fn a_truncated_greeting_is_malformed() {
    let (observer, disk) = witnessed();
    let greeting = boot(&disk, 4, 100).greeting(OBSERVER);
    for end in 0..greeting.len() {
        assert!(matches!(observer.admit(SUBJECT, &greeting[..end]), Err(Fence::Malformed)));
    }
}
