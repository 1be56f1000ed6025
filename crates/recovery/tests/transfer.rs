//! Tests of the bank example and the file store. Without a token, retrying a transfer debits twice. With one
//! it debits once, even across a crash before the reply or a torn final record.

#[path = "../examples/transfer_funds.rs"]
mod transfer_funds;

use std::fs;
use std::path::PathBuf;

use keypact_recovery::idempotency::{
    Begun, Config, FileError, FileStore, Fingerprint, Once, OnceError, RECORD_BYTES_MAX, Record, Replayed,
    Store, Ticket, Token,
};
use transfer_funds::Bank;

struct File(PathBuf);

impl File {
    fn new(name: &str) -> File {
        let path = std::env::temp_dir().join(format!("keypact-recovery-{name}-{}", std::process::id()));
        let _ = fs::remove_file(&path);
        File(path)
    }

    fn bank(&self) -> Bank {
        Bank::open(&self.0).expect("the file is whole")
    }
}

impl Drop for File {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.0);
        let _ = fs::remove_file(self.0.with_added_extension("lock"));
    }
}

fn token(random: u128) -> Option<Token> {
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).expect("after 1970");
    Some(Token::new(now.as_millis() as u64, random))
}

#[test]
fn without_a_token_a_retry_debits_twice() {
    let file = File::new("without");
    let mut bank = file.bank();
    for _ in 0..2 {
        assert_eq!(bank.transfer_funds("ann", "ben", 30, None), Ok("moved 30".into()));
    }
    assert_eq!((bank.balance("ann"), bank.balance("ben")), (40, 160));
}

#[test]
fn with_a_token_it_debits_once_also_across_a_crash() {
    let file = File::new("with");
    let token = token(1);
    let first = file.bank().transfer_funds("ann", "ben", 30, token);
    // The process dies before replying, and its successor handles the retry.
    let mut bank = file.bank();
    assert_eq!(bank.transfer_funds("ann", "ben", 30, token), first);
    assert_eq!((bank.balance("ann"), bank.balance("ben")), (70, 130));
    let wrong = bank.transfer_funds("ann", "ben", 31, token).expect_err("another transfer");
    assert!(wrong.contains("belongs to another operation"), "{wrong}");
}

#[test]
fn a_refusal_is_an_answer_too() {
    let file = File::new("refusal");
    let token = token(2);
    let refused = file.bank().transfer_funds("ann", "ben", 101, token);
    let mut bank = file.bank();
    assert_eq!(bank.transfer_funds("carl", "ann", 50, None), Ok("moved 50".into()));
    assert_eq!(bank.transfer_funds("ann", "ben", 101, token), refused, "although ann now has enough");
}

/// A crash may leave any prefix of the last write.
#[test]
fn a_torn_tail_is_discarded() {
    let file = File::new("torn");
    file.bank().transfer_funds("ann", "ben", 1, token(3)).expect("it is stored");
    let before = fs::read(&file.0).expect("a file").len();
    file.bank().transfer_funds("ann", "ben", 10, token(4)).expect("it is stored");
    let whole = fs::read(&file.0).expect("a file");
    for len in before..=whole.len() {
        fs::write(&file.0, &whole[..len]).expect("written");
        let expected = if len == whole.len() { 89 } else { 99 };
        assert_eq!(file.bank().balance("ann"), expected, "{len} of {} bytes", whole.len());
    }
}

#[test]
fn damage_below_what_was_synced_is_refused_and_nothing_changes() {
    let file = File::new("damage");
    for random in 5..8 {
        file.bank().transfer_funds("ann", "ben", 1, token(random)).expect("it is stored");
    }
    let mut bytes = fs::read(&file.0).expect("a file");
    bytes[20] ^= 1;
    fs::write(&file.0, &bytes).expect("written");
    assert!(matches!(FileStore::open(&file.0), Err(FileError::Damaged { at: 0 })));
    assert_eq!(fs::read(&file.0).expect("a file"), bytes);
}

/// Guards against a very slow search for the next valid frame, when record contents look like large lengths.
#[test]
fn damage_in_a_long_file_is_found_at_once() {
    let file = File::new("long");
    let (mut store, _) = FileStore::open(&file.0).expect("a new file");
    let effect = [0, 0, 0x10, 0].repeat(256);
    for _ in 0..40 {
        for _ in 0..100 {
            store.append(&Record::Effect { ended: None, effect: effect.clone() }).expect("it fits");
        }
        store.sync().expect("it is stored");
    }
    assert!(matches!(FileStore::open(&file.0), Err(FileError::InUse)), "a second store is locked out");
    drop(store);
    let mut bytes = fs::read(&file.0).expect("a file");
    bytes[500] ^= 1;
    fs::write(&file.0, &bytes).expect("written");
    assert!(matches!(FileStore::open(&file.0), Err(FileError::Damaged { at: 0 })));
}

/// Guards against the same slow search after a crash tears a long effect made of integers.
#[test]
fn a_torn_effect_of_numbers_is_cut_off_at_once() {
    let file = File::new("numbers");
    let (mut store, _) = FileStore::open(&file.0).expect("a new file");
    let effect: Vec<u8> = (0..1u64 << 19).flat_map(u64::to_le_bytes).collect();
    store.append(&Record::Effect { ended: None, effect }).expect("it fits");
    store.sync().expect("it is stored");
    drop(store);
    let bytes = fs::read(&file.0).expect("a file");
    fs::write(&file.0, &bytes[..bytes.len() - 1]).expect("written");
    assert_eq!(FileStore::open(&file.0).expect("a torn tail is not corruption").1, []);
}

/// The disk may persist the end of a batch before its start. No watermark covers the batch, and none of it
/// was answered.
#[test]
fn a_batch_without_its_beginning_is_cut_off() {
    let file = File::new("hole");
    let (mut store, _) = FileStore::open(&file.0).expect("a new file");
    let record = |effect| Record::Effect { ended: None, effect: vec![effect; 9] };
    store.append(&record(1)).expect("it fits");
    store.sync().expect("it is stored");
    let before = fs::read(&file.0).expect("a file").len();
    for effect in [2, 3, 4] {
        store.append(&record(effect)).expect("it fits");
    }
    store.sync().expect("it is stored");
    drop(store);
    let mut bytes = fs::read(&file.0).expect("a file");
    bytes[before + 20] = 0xff;
    fs::write(&file.0, &bytes).expect("written");
    assert_eq!(FileStore::open(&file.0).expect("a torn tail is not corruption").1, [record(1)]);
    assert_eq!(fs::read(&file.0).expect("a file").len(), before);
}

fn open_once(file: &File) -> (Once<FileStore, ()>, Vec<u8>) {
    let (store, records) = FileStore::open(&file.0).expect("the file is whole");
    let mut state = Vec::new();
    let once = Once::recover(Config::default(), store, records, |replayed| {
        let (Replayed::State(bytes) | Replayed::Effect(bytes)) = replayed;
        state.extend_from_slice(bytes);
    });
    (once, state)
}

fn run(once: &mut Once<FileStore, ()>, random: u128) {
    let ticket = Ticket::Free(Token::new(1_000, random));
    once.begin(ticket, Fingerprint(random), (), 1_000).expect("the ledger has capacity");
    once.commit(Some(ticket), None, vec![b'e']).expect("it is stored");
}

/// A compacted file is synced before its rename, so it cannot be torn. Treating its corruption as a torn tail
/// would discard answers.
#[test]
fn any_corrupt_byte_of_a_compacted_file_is_detected() {
    for answers in [0, 2] {
        let file = File::new(&format!("rot-{answers}"));
        let (mut once, _) = open_once(&file);
        (0..answers).for_each(|random| run(&mut once, random));
        once.compact(b"state".to_vec()).expect("it is stored");
        drop(once);
        let bytes = fs::read(&file.0).expect("a file");
        let whole = FileStore::open(&file.0).expect("the file is whole").1;
        assert_eq!(whole.len() as u128, 1 + answers);
        for at in 0..bytes.len() {
            let mut corrupt = bytes.clone();
            corrupt[at] ^= 1 << (at % 8);
            fs::write(&file.0, &corrupt).expect("written");
            assert!(matches!(FileStore::open(&file.0), Err(FileError::Damaged { .. })), "byte {at}");
            assert_eq!(fs::read(&file.0).expect("a file"), corrupt, "nothing is changed");
            if at > 20 && at % 5 != 0 {
                continue;
            }
            fs::write(&file.0, &bytes[..at]).expect("written");
            let cut = FileStore::open(&file.0);
            // A file shorter than the seal counts as empty.
            assert_eq!(matches!(cut, Err(FileError::Damaged { .. })), at >= 16, "{at} bytes are left");
        }
    }
}

/// A torn batch after a compaction loses only that batch. Corruption before it is still detected.
#[test]
fn a_batch_after_a_compaction_may_be_torn() {
    let file = File::new("torn-after");
    let (mut once, _) = open_once(&file);
    run(&mut once, 1);
    once.compact(b"e".to_vec()).expect("it is stored");
    let before = fs::read(&file.0).expect("a file").len();
    run(&mut once, 2);
    drop(once);
    let bytes = fs::read(&file.0).expect("a file");
    for len in (before..=bytes.len()).rev().step_by(5) {
        fs::write(&file.0, &bytes[..len]).expect("written");
        let expected: &[u8] = if len == bytes.len() { b"ee" } else { b"e" };
        assert_eq!(open_once(&file).1, expected, "{len} of {} bytes", bytes.len());
    }
    for at in 0..before {
        let mut corrupt = bytes.clone();
        corrupt[at] ^= 0x80;
        fs::write(&file.0, &corrupt).expect("written");
        assert!(matches!(FileStore::open(&file.0), Err(FileError::Damaged { .. })), "byte {at}");
    }
}

/// An oversized answer or state must not stop the store.
#[test]
fn a_record_that_is_too_long_leaves_the_file_and_the_store_as_they_were() {
    let file = File::new("too-long");
    let (mut once, _) = open_once(&file);
    run(&mut once, 1);
    let before = fs::read(&file.0).expect("a file");
    let ticket = Ticket::Free(Token::new(1_000, 2));
    assert_eq!(once.begin(ticket, Fingerprint(2), (), 1_000), Ok(Begun::New));
    let long = vec![b'e'; RECORD_BYTES_MAX];
    let appended = once.append(Some(ticket), Some(long.clone()), vec![]);
    assert!(matches!(appended, Err(OnceError::Rejected(FileError::TooLong))));
    assert!(matches!(once.compact(long), Err(OnceError::Rejected(FileError::TooLong))));
    assert_eq!(once.sync().expect("there is nothing to sync"), []);
    assert_eq!(fs::read(&file.0).expect("a file"), before);
    once.commit(Some(ticket), None, vec![b'e']).expect("it is stored");
    once.compact(b"ee".to_vec()).expect("it is stored");
    drop(once);
    assert_eq!(open_once(&file).1, b"ee");
}
