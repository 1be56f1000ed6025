//! Guards against: a node that is held up or ended by what its peers ask and send, a disk that checkpoints keep busy.

use keypact_storage::MemoryDisk;

use super::*;

const GROUP: GroupId = GroupId(2);
const PEER: NodeId = NodeId(3);

fn start(bytes_per_second: u64, waiting: usize) -> (CheckpointThread, mpsc::Receiver<Answer>) {
    start_on(&MemoryDisk::new(), bytes_per_second, waiting)
}

fn start_on(
    disk: &MemoryDisk,
    bytes_per_second: u64,
    waiting: usize,
) -> (CheckpointThread, mpsc::Receiver<Answer>) {
    let checkpoints = Checkpoints::open(disk.clone()).expect("an empty disk is good");
    let (answers, answered) = mpsc::channel(waiting);
    let folder = Folder::open(MemoryDisk::new()).expect("an empty disk is good");
    let thread = CheckpointThread::spawn(
        checkpoints,
        CheckpointLinks::default(),
        folder,
        None,
        bytes_per_second,
        answers,
    )
    .expect("it can be started");
    (thread, answered)
}

fn checkpoint_files(disk: &MemoryDisk) -> Vec<String> {
    disk.list().expect("a list").into_iter().filter(|name| name != "inventory").collect()
}

fn next(answers: &mut mpsc::Receiver<Answer>) -> Event {
    answers.blocking_recv().expect("the thread lives").expect("the disk is good")
}

/// Writes a checkpoint of so many chunks.
fn write(thread: &CheckpointThread, answers: &mut mpsc::Receiver<Answer>, chunks: usize, chunk_bytes: usize) {
    thread.ask(Job::Begin { group: GROUP, meta: Bytes::from_static(b"meta") });
    for _ in 0..chunks {
        assert!(matches!(next(answers), Event::CheckpointChunkWanted(GROUP)));
        thread.ask(Job::Chunk { group: GROUP, bytes: vec![7; chunk_bytes].into() });
    }
    assert!(matches!(next(answers), Event::CheckpointChunkWanted(GROUP)));
    thread.ask(Job::Finish { group: GROUP, files: None });
    assert!(matches!(next(answers), Event::Checkpointed(GROUP)));
}

/// Reads a chunk: its number, and whether it is the last; `None` if it is not there.
fn read(
    thread: &CheckpointThread,
    answers: &mut mpsc::Receiver<Answer>,
    group: GroupId,
    chunk: u32,
) -> Option<(u32, bool)> {
    assert!(thread.read(group, PEER, chunk));
    let Event::CheckpointRead { chunk, to: PEER, .. } = next(answers) else { panic!("a read") };
    chunk.map(|chunk| (chunk.chunk, chunk.last))
}

#[test]
fn what_is_not_there_is_told_and_ends_nothing() {
    let (thread, mut answers) = start(u64::MAX, ANSWERS);
    assert_eq!(read(&thread, &mut answers, GROUP, 0), None, "there is no checkpoint");
    write(&thread, &mut answers, 2, 10);
    assert_eq!(read(&thread, &mut answers, GROUP, 0), Some((0, false)));
    assert_eq!(read(&thread, &mut answers, GROUP, 1), Some((1, true)));
    assert_eq!(read(&thread, &mut answers, GROUP, 2), None, "it has two chunks");
    assert_eq!(read(&thread, &mut answers, GroupId(9), 0), None);
}

/// Guards writers: with gigabytes of data and its usual rate a checkpoint ends too late for a log that fills.
#[test]
fn who_hurries_is_held_back_by_no_rate() {
    let (thread, mut answers) = start(1, ANSWERS);
    thread.hurry(true);
    // At one byte per second that takes a month.
    write(&thread, &mut answers, 3, 256 << 10);
}

#[test]
fn reads_that_wait_are_few() {
    let (thread, mut answers) = start(u64::MAX, 1);
    // Nobody takes answers, so the thread stands still after two.
    let taken = (0..2 * READS).take_while(|_| thread.read(GROUP, PEER, 0)).count();
    assert!((READS..READS + 3).contains(&taken), "{taken}");
    (0..taken).for_each(|_| drop(next(&mut answers)));
    assert!(thread.read(GROUP, PEER, 0), "there is room again");
}

/// Guards a node from a peer whose snapshot makes no sense, or that has gone on to another.
#[test]
fn a_snapshot_out_of_order_is_given_up_and_another_taken() {
    let (thread, mut answers) = start(u64::MAX, ANSWERS);
    let chunk = |chunk, last| {
        let chunk =
            SnapshotChunk { meta: Bytes::from_static(b"meta"), chunk, bytes: vec![1; 9].into(), last };
        thread.ask(Job::Incoming { group: GROUP, chunk });
    };
    let mut taken = || match next(&mut answers) {
        Event::IncomingTaken { group: GROUP, chunk } => chunk,
        other => panic!("{other:?}"),
    };
    chunk(0, false);
    assert_eq!(taken(), 0);
    chunk(2, false);
    chunk(1, true);
    // Neither was taken.
    chunk(0, false);
    assert_eq!(taken(), 0);
    chunk(1, true);
    assert_eq!(taken(), 1);
}

#[test]
fn a_checkpoint_is_not_written_faster_than_it_may() {
    let rate = 8 << 20;
    let (thread, mut answers) = start(rate, ANSWERS);
    let began = Instant::now();
    // One chunk more may be written at once than the rate allows, and nobody waits after the last.
    write(&thread, &mut answers, 6, usize::try_from(BURST_BYTES).expect("it is little"));
    let least = Duration::from_nanos(4 * BURST_BYTES * 1_000_000_000 / rate);
    assert!(began.elapsed() >= least, "{:?}", began.elapsed());
}

/// Guards a leader whose memory is sound: a bad sector that a peer's wish finds must not end it, or two of three nodes are gone.
#[test]
fn a_checkpoint_that_cant_be_read_is_written_anew() {
    let mut disk = MemoryDisk::new();
    let (thread, mut answers) = start_on(&disk, u64::MAX, ANSWERS);
    write(&thread, &mut answers, 1, 1_000);
    let [name] = &checkpoint_files(&disk)[..] else { panic!("one file") };
    let content = disk.content(name).expect("it is there");
    let chunk_at = content.windows(9).position(|bytes| bytes == [7; 9]).expect("it has a chunk");
    assert!(disk.rot(name, chunk_at as u64 + 500, 1));
    assert!(thread.read(GROUP, PEER, 0));
    assert!(matches!(next(&mut answers), Event::LogLong(GROUP)));
    assert!(matches!(next(&mut answers), Event::CheckpointRead { chunk: None, .. }));
    write(&thread, &mut answers, 1, 1_000);
    assert_eq!(read(&thread, &mut answers, GROUP, 0), Some((0, true)));
}

fn give(thread: &CheckpointThread, chunk: u32, bytes: usize) {
    let bytes = vec![1; bytes].into();
    let chunk = SnapshotChunk { meta: Bytes::from_static(b"meta"), chunk, bytes, last: false };
    thread.ask(Job::Incoming { group: GROUP, chunk });
}

#[test]
fn a_snapshot_that_was_given_up_keeps_no_room() {
    let disk = MemoryDisk::new();
    let (thread, mut answers) = start_on(&disk, u64::MAX, ANSWERS);
    give(&thread, 0, 9);
    assert!(matches!(next(&mut answers), Event::IncomingTaken { chunk: 0, .. }));
    assert_eq!(checkpoint_files(&disk).len(), 1);
    write(&thread, &mut answers, 1, 10);
    assert_eq!(checkpoint_files(&disk).len(), 1, "that of the node itself");
}

/// Guards a snapshot from being installed before it is durable: an answer about another's chunk, held back by the rate, came after it had begun.
#[test]
fn who_hurries_gets_what_was_held_back_first() {
    let (thread, mut answers) = start(1, ANSWERS);
    let burst = usize::try_from(BURST_BYTES).expect("it is little");
    // One chunk more may be written at once than the rate allows.
    (0..3).for_each(|chunk| give(&thread, chunk, burst));
    for told in 0..2 {
        assert!(matches!(next(&mut answers), Event::IncomingTaken { chunk, .. } if chunk == told));
    }
    // The third answer has a month; a read tells that the chunk was written.
    assert_eq!(read(&thread, &mut answers, GROUP, 0), None);
    thread.hurry(true);
    give(&thread, 0, 9);
    assert!(matches!(next(&mut answers), Event::IncomingTaken { chunk: 2, .. }));
    assert!(matches!(next(&mut answers), Event::IncomingTaken { chunk: 0, .. }));
}

#[test]
fn a_deletion_is_answered_after_the_delayed_answers() {
    let (thread, mut answers) = start(1, ANSWERS);
    (0..3).for_each(|chunk| give(&thread, chunk, BURST_BYTES as usize));
    thread.ask(Job::Delete { group: GROUP });
    (0..3).for_each(|_| assert!(matches!(next(&mut answers), Event::IncomingTaken { .. })));
    assert!(matches!(next(&mut answers), Event::CheckpointDeleted(GROUP)));
    assert_eq!(read(&thread, &mut answers, GROUP, 0), None);
    assert_eq!(thread.open_files(), 0);
}
