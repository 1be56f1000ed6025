use bytes::{Bytes, BytesMut};
use keypact_catalog::{Catalog, Refusals};
use keypact_coordination::two_phase_commit::{
    Attempt, Lock, Mode, ParticipantBody, ParticipantRecord, TransactionId, Work,
};
use keypact_data::transaction::{Record, Trial, placeholder_for, records_entry};
use keypact_data::{Command, Partition};
use keypact_log::{Entry, EntryHeader, Kind};
use keypact_protocol::{Draft, GroupId};
use keypact_support::sorted::SortedMap;

use super::{Log, transactions};

const WRITERS: [GroupId; 2] = [GroupId(2), GroupId(3)];

/// `p1`, `c1` and `a1` prepare, commit and abort transaction 1, which creates one key in each partition. `e1` commits it early.
fn record(word: &[u8]) -> ParticipantBody {
    let transaction = TransactionId { coordinator: GroupId(9), epoch: 1, number: word[1].into() };
    let attempt = Attempt { transaction, number: 1 };
    if b"ca".contains(&word[0]) {
        return ParticipantBody::Finish { attempt, commit: word[0] == b'c', by_hand: false };
    }
    let locks = vec![Lock { key: Bytes::copy_from_slice(word), mode: Mode::Exclusive }];
    let mut partition = Partition::new([0; 16]);
    let mut trial = Trial::new(&partition, 1, &locks);
    trial.evaluate(&mut partition, 0, &[Command::from_parts(&[b"INCR", word]).expect("a known command")]);
    let work = Work { locks, operations: trial.operations(&partition) };
    if word[0] == b'e' {
        return ParticipantBody::Once { attempt, work: placeholder_for(&work) };
    }
    ParticipantBody::Prepare { attempt, writers: WRITERS.to_vec(), work }
}

/// `wait` logs an entry a minute later, and `|` takes a checkpoint.
fn log(script: &str) -> Log {
    let mut log = Log { last: (1, 1), partition: Partition::new([0; 16]), entries: Vec::new(), discarded: 0 };
    let mut stamp_ms = 0;
    for (index, word) in (1..).zip(["wait"].into_iter().chain(script.split_whitespace())) {
        if word == "|" {
            log.apply(WRITERS[0], &Refusals::default()).expect("valid entries");
            continue;
        }
        stamp_ms += if word == "wait" { 60_000 } else { 1 };
        let body = if word == "wait" { ParticipantBody::Lead } else { record(word.as_bytes()) };
        let mut bytes = BytesMut::new();
        records_entry(&[Record::Participant(ParticipantRecord { epoch: 1, body })]).encode(&mut bytes);
        let header = EntryHeader { term: 1, index, stamp_ms, seed: 0, kind: Kind::Command };
        log.entries.push(Entry::seal(Draft::copy_of(&bytes), header));
    }
    log
}

#[test]
fn transactions_are_whole_or_reported() {
    let rows = [
        (["p1 c1", "p1 c1"], [1, 1], ""),
        (["p1 c1 |", "p1 c1"], [1, 1], ""),
        (["p1 c1", "p1"], [1, 1], "committed"),
        (["p1 c1 |", "p1 |"], [1, 1], "committed"),
        (["p1 e1", "p1"], [1, 1], "committed"),
        (["p1 e1 |", "p1"], [1, 1], "committed"),
        (["p1 e1 c1", ""], [0, 0], "aborted"),
        (["p1", "p1"], [0, 0], "aborted"),
        (["p1 a1", "p1"], [0, 0], "aborted"),
        (["p1 c1", ""], [0, 0], "aborted"),
        (["p1 c1 p2 c2", "p2 c2"], [0, 0], "aborted aborted"),
        (["p1 c1 wait", ""], [1, 0], "partial"),
    ];
    for (scripts, keys, outcomes) in rows {
        let mut logs: SortedMap<GroupId, Log> = WRITERS.into_iter().zip(scripts.map(log)).collect();
        let evidence = transactions::cut(&mut logs, &WRITERS.into(), &|_| false);
        logs.iter_mut()
            .try_for_each(|(group, log)| log.apply(*group, &Refusals::default()))
            .expect("valid entries");
        let reports = evidence.settle(&mut logs, &Catalog::default());
        assert_eq!(
            reports.iter().map(|report| report.outcome).collect::<Vec<_>>().join(" "),
            outcomes,
            "{scripts:?}"
        );
        assert_eq!(WRITERS.map(|group| logs[&group].partition.len()), keys, "{scripts:?}");
    }
}
