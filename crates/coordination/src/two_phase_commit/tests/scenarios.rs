//! Deterministic scenarios. Longer ones with several faults are in `tests/interaction/two-phase-commit`.

use bytes::Bytes;
use keypact_protocol::{GroupId, RequestId};

use super::harness::{COORDINATOR, Effects, Harness, config, part, participant};
use crate::two_phase_commit::*;

#[test]
fn all_or_nothing() {
    let mut harness = Harness::new(3);
    harness.begin(1, &[(2, &[1, 5]), (3, &[1, 7]), (4, &[9, 0])]);
    harness.settle();
    let answers = [[5].as_slice(), &[7], &[0]].map(|answer| Some(Bytes::copy_from_slice(answer)));
    assert_eq!(harness.outcome(1), Some(&Outcome::Committed { answers: answers.to_vec() }));
    assert_eq!((harness.sum(2, 1), harness.sum(3, 1)), (5, 7));
    assert!(harness.coordinator.table().is_empty(), "the end is logged once all have applied");
    harness.begin(2, &[(2, &[1, 5]), (3, &[1, 255])]);
    harness.settle();
    let why = Why::Refused { participant: GroupId(3), why: Refusal::Inadmissible };
    assert_eq!(harness.outcome(2), Some(&Outcome::NotApplied { why }));
    assert_eq!((harness.sum(2, 1), harness.sum(3, 1)), (5, 7));
    assert_eq!(harness.replicas[&GroupId(2)].participant.locked_keys(), 0);
}

#[test]
fn one_participant_takes_one_phase_and_a_reader_logs_nothing() {
    let mut harness = Harness::new(2);
    let logged = |harness: &Harness| (harness.coordinator_log.len(), harness.replicas[&GroupId(2)].log.len());
    let before = logged(&harness);
    harness.begin(1, &[(2, &[1, 5])]);
    harness.settle();
    assert!(harness.committed(1));
    assert_eq!(
        logged(&harness),
        (before.0, before.1 + 1),
        "one record at the participant, none at the coordinator"
    );
    harness.begin(2, &[(2, &[1, 0]), (3, &[1, 0])]);
    harness.settle();
    assert!(harness.committed(2));
    assert_eq!(logged(&harness), (before.0, before.1 + 1));
}

#[test]
fn a_conflict_is_retried_and_commits_once_the_lock_is_free() {
    let mut harness = Harness::new(2);
    harness.begin(1, &[(2, &[1, 5]), (3, &[1, 5])]);
    // Both participants are prepared, but the coordinator has only one vote, so the keys stay locked.
    harness.deliver_one();
    harness.deliver_one();
    let held: alloc::vec::Vec<_> = harness.flight.drain(..).collect();
    harness.begin(2, &[(2, &[1, 1])]);
    harness.settle();
    assert_eq!(harness.outcome(2), None, "it waits for its next attempt");
    harness.flight.extend(held);
    harness.settle();
    assert!(harness.committed(1));
    harness.run(100);
    assert!(harness.committed(2));
    assert_eq!(harness.sum(2, 1), 6);
}

#[test]
fn a_stale_copy_of_a_refused_attempt_is_never_run() {
    let mut harness = Harness::new(2);
    harness.dead.push(GroupId(3));
    harness.begin(1, &[(2, &[1, 5]), (3, &[1, 5])]);
    harness.settle();
    assert_eq!(harness.in_doubt(2).len(), 1, "g2 is prepared and waits for g3");
    harness.begin(2, &[(2, &[1, 1])]);
    let late = harness.flight[0].clone();
    harness.run(900);
    assert!(matches!(harness.outcome(2), Some(Outcome::NotApplied { .. })), "attempts are bounded");
    harness.run(10_000);
    assert!(matches!(harness.outcome(1), Some(Outcome::NotApplied { why: Why::TimedOut })));
    // The key is now free, and the duplicate reaches a later leader.
    assert!(harness.in_doubt(2).is_empty());
    harness.replace_participant(GroupId(2), 2);
    harness.send(late.0, late.1, late.2);
    harness.settle();
    assert_eq!(harness.sum(2, 1), 0);
}

#[test]
fn a_dead_coordinator_blocks_until_it_is_replaced() {
    let mut harness = Harness::new(2);
    harness.begin(1, &[(2, &[1, 5]), (3, &[1, 5])]);
    harness.deliver_one();
    harness.deliver_one();
    harness.dead.push(COORDINATOR);
    harness.run(60_000);
    assert_eq!(harness.in_doubt(2).len(), 1, "both are prepared, so neither knows the outcome");
    assert_eq!(harness.in_doubt(3).len(), 1);
    assert!(harness.in_doubt(2)[0].waited_ns >= 59_000_000_000);
    harness.dead.clear();
    harness.replace_coordinator(2);
    harness.run(1_000);
    assert!(harness.in_doubt(2).is_empty() && harness.in_doubt(3).is_empty());
    assert_eq!((harness.sum(2, 1), harness.sum(3, 1)), (0, 0), "what was not logged is aborted");
}

#[test]
fn a_logged_commit_is_finished_by_the_next_leader() {
    let mut harness = Harness::new(2);
    harness.begin(1, &[(2, &[1, 5]), (3, &[1, 5])]);
    for _ in 0..4 {
        harness.deliver_one();
    }
    assert_eq!(harness.coordinator.table().len(), 1, "decided");
    harness.flight.clear();
    harness.replace_coordinator(2);
    harness.settle();
    assert_eq!((harness.sum(2, 1), harness.sum(3, 1)), (5, 5));
    assert!(harness.coordinator.table().is_empty());
}

#[test]
fn an_in_doubt_participant_learns_the_outcome_from_a_peer() {
    let mut harness = Harness::new(2);
    harness.begin(1, &[(2, &[1, 5]), (3, &[1, 5])]);
    for _ in 0..4 {
        harness.deliver_one();
    }
    // Only g2 receives the commit.
    harness.deliver_one();
    harness.flight.clear();
    harness.dead.push(COORDINATOR);
    harness.run(1_000);
    assert_eq!((harness.sum(2, 1), harness.sum(3, 1)), (5, 5));
    assert_eq!(harness.replicas[&GroupId(3)].participant.counters().told_by_peer, 1);
}

#[test]
fn an_unprepared_writer_refuses_permanently_on_inquiry() {
    let mut harness = Harness::new(2);
    harness.begin(1, &[(2, &[1, 5]), (3, &[1, 5])]);
    harness.deliver_one();
    let prepare = harness.flight.pop_front().unwrap();
    assert_eq!(prepare.1, GroupId(3));
    harness.flight.clear();
    harness.dead.push(COORDINATOR);
    harness.run(1_000);
    assert!(harness.in_doubt(2).is_empty(), "g3 has refused to prepare");
    harness.dead.clear();
    harness.send(prepare.0, prepare.1, prepare.2);
    assert_eq!(harness.in_doubt(3).len(), 0, "and the refusal is permanent");
    let refused =
        matches!(harness.flight[0].2.body, Body::Vote { vote: Vote::No { why: Refusal::Stale }, .. });
    assert!(refused, "{:?}", harness.flight);
}

#[test]
fn a_read_counts_only_if_its_lock_was_held_under_the_same_epoch() {
    let mut harness = Harness::new(2);
    harness.unproven = true;
    harness.begin(1, &[(2, &[1, 5]), (3, &[1, 0])]);
    harness.settle();
    assert_eq!(harness.outcome(1), None, "no proof, no commit");
    harness.replace_participant(GroupId(3), 2);
    harness.unproven = false;
    harness.run(200);
    assert_eq!(harness.coordinator.counters().not_held, 1);
    assert!(harness.committed(1), "the next attempt reads under the new epoch");
    assert_eq!(harness.sum(2, 1), 5);
}

#[test]
fn a_manual_resolution_is_applied_and_reported() {
    let mut harness = Harness::new(2);
    harness.begin(1, &[(2, &[1, 5]), (3, &[1, 5])]);
    for _ in 0..4 {
        harness.deliver_one();
    }
    let commits: alloc::vec::Vec<_> = harness.flight.drain(..).collect();
    harness.dead.push(COORDINATOR);
    let transaction = harness.in_doubt(3)[0].attempt.transaction;
    let replica = harness.replicas.get_mut(&GroupId(3)).unwrap();
    let mut out = Effects::new();
    assert_eq!(replica.participant.resolve(transaction, false, &mut out), Ok(()));
    for record in out.appends {
        harness.step_participant(GroupId(3), Input::Applied(record));
    }
    let replica = harness.replicas.get_mut(&GroupId(3)).unwrap();
    let again = replica.participant.resolve(transaction, false, &mut Effects::new());
    assert_eq!(again, Err(ResolveError::NotInDoubt));
    harness.dead.clear();
    harness.flight.extend(commits);
    harness.settle();
    assert_eq!((harness.sum(2, 1), harness.sum(3, 1)), (5, 0), "a manual resolution can break atomicity");
    let torn = Outcome::ByHand { participants: [GroupId(3)].into() };
    assert_eq!(harness.outcome(1), Some(&torn), "and the client is told so");
    assert_eq!(harness.replicas[&GroupId(3)].participant.counters().contradicted, 1);
}

#[test]
fn an_earlier_lead_record_does_not_cancel_a_nomination() {
    let mut coordinator =
        Coordinator::new(CoordinatorConfig::new(COORDINATOR), CoordinatorTable::default(), 1);
    let mut out = Effects::new();
    let lead = |epoch| CoordinatorRecord { epoch, body: CoordinatorBody::Lead };
    let _: Decision = coordinator.handle(Input::Lead { epoch: 2 }, 0, &mut out);
    let _: Decision = coordinator.handle(Input::Applied(lead(1)), 0, &mut out);
    assert!(!coordinator.leads());
    let _: Decision = coordinator.handle(Input::Applied(lead(2)), 0, &mut out);
    assert!(coordinator.leads());
    let _: Decision = coordinator.handle(Input::Applied(lead(3)), 0, &mut out);
    assert!(!coordinator.leads(), "a later one does");
}

#[test]
fn records_of_a_deposed_leader_are_ignored() {
    let attempt = |epoch| Attempt {
        transaction: TransactionId { coordinator: COORDINATOR, epoch, number: 1 },
        number: 1,
    };
    let commit = |epoch| CoordinatorBody::Commit { attempt: attempt(epoch), writers: [GroupId(2)].into() };
    let mut table = CoordinatorTable::default();
    let mut apply = |epoch, body| table.apply(CoordinatorRecord { epoch, body });
    assert_eq!(apply(1, CoordinatorBody::Lead), Decision::Led { epoch: 1 });
    assert_eq!(apply(2, CoordinatorBody::Lead), Decision::Led { epoch: 2 });
    assert_eq!(apply(1, commit(1)), Decision::Void, "so the next leader may presume it aborted");
    assert_eq!(apply(2, commit(2)), Decision::Committed { attempt: attempt(2) });
    assert_eq!(apply(2, CoordinatorBody::Lead), Decision::Void);
}

#[test]
fn invalid_requests_are_refused() {
    let mut harness = Harness::new(2);
    harness.begin(1, &[]);
    harness.begin(2, &[(2, &[1, 1]), (2, &[2, 1])]);
    for request in [1, 2] {
        assert_eq!(harness.outcome(request), Some(&Outcome::NotApplied { why: Why::Malformed }));
    }
    let mut small = CoordinatorConfig::new(COORDINATOR);
    small.max_transactions = 1;
    let mut coordinator = Coordinator::new(small, CoordinatorTable::default(), 1);
    let mut out = Effects::new();
    coordinator.begin(RequestId(1), [part(2, &[1, 1])].into(), 0, &mut out);
    let lead = CoordinatorRecord { epoch: 1, body: CoordinatorBody::Lead };
    let _: Decision = coordinator.handle(Input::Lead { epoch: 1 }, 0, &mut out);
    let _: Decision = coordinator.handle(Input::Applied(lead), 0, &mut out);
    coordinator.begin(RequestId(2), [part(2, &[1, 1])].into(), 0, &mut out);
    coordinator.begin(RequestId(3), [part(2, &[1, 1])].into(), 0, &mut out);
    let whys: alloc::vec::Vec<_> = out.answers.iter().map(|(id, outcome)| (id.0, outcome.clone())).collect();
    let refused = |why| Outcome::NotApplied { why };
    assert_eq!(whys, [(1, refused(Why::NotLeader)), (3, refused(Why::Overloaded))]);
    let mut none = CoordinatorConfig::new(COORDINATOR);
    none.vote_ms = 0;
    assert_eq!(none.validate(), Err(ConfigError { field: "vote_ms" }));
}

/// Guards against a safety bug: a delayed duplicate `Prepare` reacquired expired locks, and they were
/// confirmed in place of the first acquisition, although others had written in between.
#[test]
fn an_expired_and_reacquired_lock_is_not_confirmed() {
    let mut harness = Harness::new(2);
    harness.begin(1, &[(2, &[1, 0]), (3, &[1, 5])]);
    let copy = harness.flight[0].clone();
    assert!(harness.deliver_one());
    let late = harness.flight.pop_front().expect("the writer is asked, too");
    harness.settle();
    // The coordinator gets no ticks, as if its process were paused.
    harness.now_ns += 3_000_000_001;
    harness.step_participant(GroupId(2), Input::Tick);
    harness.begin(2, &[(2, &[1, 9]), (3, &[1, 0])]);
    harness.settle();
    assert!(harness.committed(2), "the lock had expired");
    harness.send(copy.0, copy.1, copy.2);
    harness.settle();
    harness.send(late.0, late.1, late.2);
    harness.settle();
    assert_eq!(harness.replicas[&GroupId(2)].participant.counters().revived, 1);
    assert_eq!(harness.coordinator.counters().not_held, 1);
    harness.run(1_000);
    let answers = [Some(Bytes::from_static(&[9])), Some(Bytes::from_static(&[5]))];
    assert_eq!(harness.outcome(1), Some(&Outcome::Committed { answers: answers.to_vec() }), "read anew");
}

/// Guards against leaking lost proofs, which eventually blocked all reads.
#[test]
fn lost_proofs_are_requested_again_and_do_not_leak() {
    let few = ParticipantConfig { max_transactions: 4, ..config(GroupId(2)) };
    let mut harness = Harness::new(2);
    harness.replicas.get_mut(&GroupId(2)).unwrap().participant = participant(few);
    harness.lead_participant(GroupId(2), 2);
    harness.unproven = true;
    for request in 1..=6 {
        harness.begin(request, &[(2, &[1, 0])]);
        harness.begin(10 + request, &[(2, &[1, 0]), (3, &[2, 0])]);
    }
    harness.settle();
    assert!(harness.answers.is_empty());
    harness.unproven = false;
    harness.run(200);
    assert!(harness.committed(1) && harness.committed(11), "a retransmission requests the proof again");
    harness.run(4_000);
    for request in (1..=6).flat_map(|request| [request, 10 + request]) {
        assert!(harness.committed(request), "{request}: capacity is available again");
    }
    // The coordinator is gone and never retransmits, so the reads expire.
    harness.unproven = true;
    for request in 20..24 {
        harness.begin(request, &[(2, &[1, 0])]);
    }
    while let Some((from, to, message)) = harness.flight.pop_front() {
        harness.send(from, to, message);
    }
    harness.now_ns += 3_000_000_001;
    harness.step_participant(GroupId(2), Input::Tick);
    assert_eq!(harness.replicas[&GroupId(2)].participant.next_tick_ns(), None, "nothing is kept");
}

/// A replica that becomes leader again must not accept a proof requested in its earlier epoch.
#[test]
fn a_proof_of_an_earlier_leadership_proves_nothing() {
    let mut harness = Harness::new(1);
    harness.unproven = true;
    let ask = |harness: &mut Harness, number| {
        let attempt =
            Attempt { transaction: TransactionId { coordinator: COORDINATOR, epoch: 1, number }, number: 1 };
        let body = Body::Once { work: part(2, &[1, 0]).work };
        let replica = harness.replicas.get_mut(&GroupId(2)).unwrap();
        let mut out = Effects::new();
        let input = Input::Message { from: COORDINATOR, message: Message { attempt, body } };
        let _: Effect = replica.participant.handle(input, 0, &mut replica.store, &mut out);
        out.proofs[0]
    };
    let (epoch, token) = ask(&mut harness, 1);
    harness.lead_participant(GroupId(2), 2);
    assert_eq!(ask(&mut harness, 2), (epoch + 1, token), "tokens begin from 1 again, in another epoch");
    harness.step_participant(GroupId(2), Input::Proven { epoch, token });
    assert!(harness.flight.is_empty());
    harness.step_participant(GroupId(2), Input::Proven { epoch: epoch + 1, token });
    assert!(matches!(harness.flight[0].2.body, Body::Applied { .. }));
}

/// A delayed confirmation of an earlier attempt must not count for the current one, whose locks may have
/// expired.
#[test]
fn a_late_confirmation_of_an_earlier_attempt_confirms_nothing() {
    let mut harness = Harness::new(2);
    let transaction = TransactionId { coordinator: COORDINATOR, epoch: 1, number: 1 };
    let confirm = |harness: &mut Harness, reader, number, held| {
        let message =
            Message { attempt: Attempt { transaction, number }, body: Body::Confirmed { epoch: 1, held } };
        harness.send(GroupId(reader), COORDINATOR, message);
    };
    // Deliver everything except the confirmation requests, which the test answers itself.
    let vote = |harness: &mut Harness| {
        while let Some((from, to, message)) = harness.flight.pop_front() {
            if !matches!(message.body, Body::Confirm { .. }) {
                harness.send(from, to, message);
            }
        }
    };
    harness.begin(1, &[(2, &[1, 0]), (3, &[1, 0])]);
    vote(&mut harness);
    confirm(&mut harness, 3, 1, false);
    harness.now_ns += 100_000_000;
    harness.step_coordinator(Input::Tick);
    vote(&mut harness);
    confirm(&mut harness, 2, 1, true);
    confirm(&mut harness, 3, 2, true);
    assert!(harness.answers.is_empty(), "g2 has not confirmed this attempt");
    confirm(&mut harness, 2, 2, true);
    assert!(harness.committed(1));
}

/// Guards against confirmed reads filling the read table.
#[test]
fn confirmed_reads_do_not_count_against_the_limit() {
    let few = ParticipantConfig { max_transactions: 2, ..config(GroupId(2)) };
    let mut harness = Harness::new(2);
    harness.replicas.get_mut(&GroupId(2)).unwrap().participant = participant(few);
    harness.lead_participant(GroupId(2), 2);
    for request in 1..=50 {
        harness.begin(request, &[(2, &[1, 0]), (3, &[1, 0])]);
        harness.settle();
        assert!(harness.committed(request), "{request}, without a pause");
    }
    assert_eq!(harness.replicas[&GroupId(2)].participant.counters().refused, 0);
}

/// A manual resolution is rejected if an outcome has already been proposed.
#[test]
fn a_manual_resolution_after_the_outcome_is_rejected() {
    let mut harness = Harness::new(2);
    harness.begin(1, &[(2, &[1, 5]), (3, &[1, 5])]);
    for _ in 0..4 {
        harness.deliver_one();
    }
    let transaction = harness.in_doubt(2)[0].attempt.transaction;
    let (from, to, commit) = harness.flight.pop_front().expect("the commit is sent to g2");
    let replica = harness.replicas.get_mut(&to).unwrap();
    let mut out = Effects::new();
    let input = Input::Message { from, message: commit };
    let _: Effect = replica.participant.handle(input, 0, &mut replica.store, &mut out);
    assert_eq!(out.appends.len(), 1, "the outcome has been proposed");
    let late = replica.participant.resolve(transaction, false, &mut Effects::new());
    assert_eq!(late, Err(ResolveError::OutcomeOnItsWay));
    harness.step_participant(to, Input::Applied(out.appends.remove(0)));
    harness.settle();
    assert!(harness.committed(1));
}

/// If an operator commits at one participant and the coordinator aborts, the outcome must not be
/// `NotApplied`.
#[test]
fn a_manual_commit_is_not_reported_as_not_applied() {
    let mut harness = Harness::new(2);
    harness.begin(1, &[(2, &[1, 5]), (3, &[1, 5])]);
    harness.deliver_one();
    // The vote of g2 and the request to g3 are lost.
    harness.flight.clear();
    let transaction = harness.in_doubt(2)[0].attempt.transaction;
    let replica = harness.replicas.get_mut(&GroupId(2)).unwrap();
    let mut out = Effects::new();
    assert_eq!(replica.participant.resolve(transaction, true, &mut out), Ok(()));
    harness.step_participant(GroupId(2), Input::Applied(out.appends.remove(0)));
    harness.run(2_000);
    assert_eq!(harness.outcome(1), Some(&Outcome::ByHand { participants: [GroupId(2)].into() }));
    assert_eq!((harness.sum(2, 1), harness.sum(3, 1)), (5, 0));
    assert!(harness.replicas[&GroupId(2)].participant.counters().contradicted > 0);
}

/// A follower has no lock table, so it must not allow a write.
#[test]
fn a_follower_grants_no_holds() {
    let mut harness = Harness::new(1);
    let held = hold(&mut harness, Mode::Exclusive).unwrap();
    harness.step_participant(GroupId(2), Input::Follow);
    assert_eq!(hold(&mut harness, Mode::Shared), Err(Blocker::NotLeading));
    harness.lead_participant(GroupId(2), 2);
    let again = hold(&mut harness, Mode::Exclusive).unwrap();
    harness.replicas.get_mut(&GroupId(2)).unwrap().participant.release(held);
    harness.begin(1, &[(2, &[1, 5])]);
    harness.settle();
    assert_eq!(harness.sum(2, 1), 0, "releasing an old epoch's hold does not affect this epoch");
    harness.replicas.get_mut(&GroupId(2)).unwrap().participant.release(again);
    let mut harness = Harness::new(2);
    harness.begin(1, &[(2, &[1, 5]), (3, &[1, 5])]);
    harness.deliver_one();
    let transaction = harness.in_doubt(2)[0].attempt.transaction;
    assert_eq!(hold(&mut harness, Mode::Shared), Err(Blocker::Transaction(transaction)));
}

/// Requests a hold on key 1 at the first participant.
fn hold(harness: &mut Harness, mode: Mode) -> Result<Hold, Blocker> {
    let lock = Lock { key: Bytes::from_static(&[1]), mode };
    harness.replicas.get_mut(&GroupId(2)).unwrap().participant.hold(&[lock])
}

/// While a non-transactional command is proposed but not applied, a vote would be based on outdated state. No
/// transaction may prepare or read its keys.
#[test]
fn a_pending_command_blocks_transactions() {
    for amount in [5, 0] {
        let mut harness = Harness::new(2);
        let (first, second) =
            (hold(&mut harness, Mode::Exclusive).unwrap(), hold(&mut harness, Mode::Exclusive).unwrap());
        harness.begin(1, &[(2, &[1, amount]), (3, &[1, 5])]);
        harness.settle();
        let replica = harness.replicas.get_mut(&GroupId(2)).unwrap();
        assert_eq!((replica.participant.locked_keys(), replica.participant.counters().locked), (0, 1));
        replica.store.apply(&Bytes::from_static(&[1, 7]));
        replica.participant.release(first);
        harness.run(50);
        assert!(!harness.committed(1), "another command is still pending");
        harness.replicas.get_mut(&GroupId(2)).unwrap().participant.release(second);
        harness.run(1_000);
        let answers = [Some(Bytes::copy_from_slice(&[7 + amount])), Some(Bytes::from_static(&[5]))].into();
        assert_eq!(harness.outcome(1), Some(&Outcome::Committed { answers }));
    }
}

/// Everything within the limits can be encoded, and everything else is refused on admission.
#[test]
fn work_that_cannot_be_encoded_is_refused() {
    let base = ParticipantConfig::new(GroupId(2));
    assert_eq!(base.validate(), Ok(()));
    let too_many = ParticipantConfig { max_finished: 1 << 15, max_coordinators: 1 << 6, ..base.clone() };
    assert_eq!(too_many.validate(), Err(ConfigError { field: "max_coordinators" }));
    assert_eq!(ParticipantConfig { max_coordinators: 1 << 5, ..too_many }.validate(), Ok(()));
    let coordinator = CoordinatorConfig::new(COORDINATOR);
    for (wrong, field) in [
        (CoordinatorConfig { max_locks: (1 << 20) + 1, ..coordinator.clone() }, "max_locks"),
        (CoordinatorConfig { max_transactions: 1 << 20, ..coordinator.clone() }, "max_transactions"),
        (CoordinatorConfig { backoff_ms: 60_001, ..coordinator.clone() }, "backoff_ms"),
    ] {
        assert_eq!(wrong.validate(), Err(ConfigError { field }));
    }
    let mut harness = Harness::new(2);
    // Empty keys are not caught by the byte limit.
    let operations = [[1, 5]; 4_097].concat();
    harness.begin(1, &[(2, &operations), (3, &[1, 5])]);
    assert_eq!(harness.outcome(1), Some(&Outcome::NotApplied { why: Why::Malformed }));
}

/// Every coordinator leaves permanent state, so their number is limited. The leader and the table both refuse
/// further ones.
#[test]
fn coordinators_are_limited() {
    let limits = TableLimits { finished: 2, coordinators: 2 };
    let mut table = ParticipantTable::new(limits);
    let mut sums = super::harness::Sums::default();
    let mut apply = |body| table.apply(ParticipantRecord { epoch: 1, body }, &mut sums);
    let attempt = |coordinator, number| Attempt {
        transaction: TransactionId { coordinator: GroupId(coordinator), epoch: 1, number },
        number: 1,
    };
    let _: Effect = apply(ParticipantBody::Lead);
    let once = |coordinator, number| ParticipantBody::Once {
        attempt: attempt(coordinator, number),
        work: part(2, &[1, 1]).work,
    };
    let prepare = |coordinator| ParticipantBody::Prepare {
        attempt: attempt(coordinator, 1),
        writers: [GroupId(2)].into(),
        work: part(2, &[1, 1]).work,
    };
    assert!(matches!(apply(once(7, 1)), Effect::Ran { .. }));
    assert_eq!(apply(prepare(8)), Effect::Prepared { attempt: attempt(8, 1) });
    assert_eq!(apply(once(9, 1)), Effect::Void);
    assert_eq!(apply(prepare(9)), Effect::Void);
    assert_eq!(apply(ParticipantBody::Refuse { attempt: attempt(9, 1) }), Effect::Void);
    assert!(matches!(apply(once(7, 2)), Effect::Ran { .. }));
    assert!(table.has_room_for(GroupId(8)) && !table.has_room_for(GroupId(9)));
    let mut bytes = alloc::vec::Vec::new();
    table.encode(&mut bytes);
    assert_eq!(
        ParticipantTable::decode(Bytes::from(bytes), limits),
        Ok(table),
        "a prepared transaction registers its coordinator"
    );

    let few = ParticipantConfig { max_coordinators: 1, ..config(GroupId(2)) };
    let mut harness = Harness::new(2);
    harness.replicas.get_mut(&GroupId(2)).unwrap().participant = participant(few);
    harness.lead_participant(GroupId(2), 2);
    harness.begin(1, &[(2, &[1, 5]), (3, &[1, 5])]);
    harness.settle();
    assert!(harness.committed(1));
    let stranger = GroupId(77);
    for body in [
        Body::Once { work: part(2, &[1, 5]).work },
        Body::Prepare { writers: [GroupId(2), GroupId(3)].into(), work: part(2, &[1, 5]).work },
    ] {
        let transaction = TransactionId { coordinator: stranger, epoch: 1, number: 1 };
        harness.send(stranger, GroupId(2), Message { attempt: Attempt { transaction, number: 1 }, body });
        let why = Refusal::TooManyCoordinators;
        let answer = harness.flight.pop_front().expect("it answers");
        assert_eq!((answer.1, answer.2.body), (stranger, Body::Vote { epoch: 2, vote: Vote::No { why } }));
    }
    assert_eq!(harness.replicas[&GroupId(2)].participant.locked_keys(), 0);
}

/// Each invariant detects a violation of its property.
#[test]
fn invariants_detect_violations() {
    use crate::two_phase_commit::invariants::TwoPhaseCommitInvariants;

    let attempt = |number| Attempt {
        transaction: TransactionId { coordinator: COORDINATOR, epoch: 1, number: 1 },
        number,
    };
    let mut decided = CoordinatorTable::default();
    let mut decide = |body| decided.apply(CoordinatorRecord { epoch: 1, body });
    let _: Decision = decide(CoordinatorBody::Lead);
    let writers: alloc::vec::Vec<GroupId> = [GroupId(2), GroupId(3)].into();
    let decision = decide(CoordinatorBody::Commit { attempt: attempt(1), writers });
    let mut promised = ParticipantTable::new(TableLimits { finished: 2, coordinators: 2 });
    let mut apply =
        |body| promised.apply(ParticipantRecord { epoch: 1, body }, &mut super::harness::Sums::default());
    let _: Effect = apply(ParticipantBody::Lead);
    let prepare =
        ParticipantBody::Prepare { attempt: attempt(1), writers: [].into(), work: part(2, &[1, 1]).work };
    let prepared = apply(prepare);
    let empty = ParticipantTable::new(TableLimits { finished: 2, coordinators: 2 });
    let end = |number, commit: bool| Effect::Finished {
        attempt: attempt(number),
        answer: commit.then(Bytes::new),
        by_hand: false,
    };
    let property =
        |result: Result<(), invariants::Violation>| result.expect_err("the property is violated").property;
    let promise = |watch: &mut TwoPhaseCommitInvariants, group| {
        assert_eq!(watch.applied(GroupId(group), &prepared, &promised), Ok(()));
    };
    let both = || {
        let mut watch = TwoPhaseCommitInvariants::default();
        promise(&mut watch, 2);
        promise(&mut watch, 3);
        watch
    };

    let mut watch = TwoPhaseCommitInvariants::default();
    promise(&mut watch, 2);
    assert_eq!(property(watch.decided(COORDINATOR, &decision, &decided)), "promised-first");
    assert_eq!(property(both().applied(GroupId(2), &end(1, true), &empty)), "decided-first");
    assert_eq!(property(both().applied(GroupId(4), &end(1, false), &empty)), "promised-first");
    let mut watch = both();
    assert_eq!(watch.applied(GroupId(2), &end(1, false), &empty), Ok(()));
    assert_eq!(property(watch.decided(COORDINATOR, &decision, &decided)), "promised-first");
    let mut watch = both();
    assert_eq!(watch.decided(COORDINATOR, &decision, &decided), Ok(()));
    assert_eq!(property(watch.decided(COORDINATOR, &decision, &decided)), "decided-once");
    assert_eq!(property(watch.applied(GroupId(3), &end(1, false), &empty)), "atomic-commit");
    let mut watch = both();
    assert_eq!(watch.decided(COORDINATOR, &decision, &decided), Ok(()));
    assert_eq!(watch.applied(GroupId(2), &end(1, true), &empty), Ok(()));
    promise(&mut watch, 2);
    assert_eq!(property(watch.applied(GroupId(2), &end(1, true), &empty)), "ends-once");
    let refused = Effect::Refused { attempt: attempt(1) };
    assert_eq!(property(watch.applied(GroupId(3), &refused, &empty)), "atomic-commit");
    let ran =
        |number| Effect::Ran { attempt: attempt(number), work: part(2, &[1, 1]).work, answer: Bytes::new() };
    assert_eq!(property(watch.applied(GroupId(3), &ran(2), &empty)), "one-attempt-commits");
    let other = Attempt { transaction: TransactionId { number: 9, ..attempt(1).transaction }, number: 1 };
    let ran = Effect::Ran { attempt: other, work: part(2, &[1, 1]).work, answer: Bytes::new() };
    assert_eq!(property(watch.applied(GroupId(3), &ran, &promised)), "exclusive-promises");
}
