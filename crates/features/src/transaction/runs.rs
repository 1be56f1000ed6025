//! Runs a round on the main thread if it is short, and otherwise in a job that borrows the partition.

use keypact_coordination::two_phase_commit::TransactionId;
use keypact_data::script::Evaluation;
use keypact_data::{Command, Partition};
use keypact_protocol::GroupId;
use keypact_router::Services;
use keypact_router::replica::{Culprit, Sender};
use keypact_shared::interpreters::{RunId, Runner};
use keypact_shared::jobs::Output;
use keypact_support::units::MS;

use super::message::{AttemptId, Response};
use super::round::{Evaluated, Ran, Round};
use super::tag;

/// The result of a round.
pub(super) struct Finished {
    pub(super) group: GroupId,
    pub(super) owner: TransactionId,
    pub(super) result: Result<Evaluated, Response>,
    /// The memory that a replica needs to apply its writes, if it was metered.
    pub(super) added_bytes: usize,
}

pub(super) enum Started {
    Ended(Result<Evaluated, Response>),
    /// With the id of its scripts, if it has any.
    InJob(Option<RunId>),
}

type JobResult = (Finished, Option<(Runner, Evaluation)>);

fn partition<'a>(cx: &'a mut Services<'_>, group: GroupId) -> &'a mut Partition {
    cx.replica_mut(group)
        .and_then(|replica| replica.core.partition_mut())
        .expect("a round starts while the partition is here")
}

/// `long_ns` is the round's estimated cost if that rules out the main thread. Any other round is tried there first.
pub(super) fn start(
    cx: &mut Services<'_>,
    group: GroupId,
    id: AttemptId,
    mut round: Round,
    long_ns: Option<u64>,
) -> Started {
    let call = round.has_scripts().then(|| round.script_call());
    if long_ns.is_none() && (call.is_none() || cx.jobs().has_time_left()) {
        match run_briefly(cx, group, round, call.as_ref()) {
            Ran::Ended(result) => return Started::Ended(result),
            Ran::Undone(unchanged) => round = unchanged,
        }
    }
    let owner = id.owner();
    let shown = call.as_ref().or(round.commands.first()).cloned();
    let mut scripts = None;
    let mut run = None;
    if let Some(call) = call {
        let Some(mut runner) = cx.script_runner(group) else { return Started::Ended(Err(Response::Failed)) };
        let now_ns = cx.now_ns();
        run = Some(cx.interpreters_mut().prepare_for_worker(&mut runner, &call, now_ns));
        scripts = Some((call, runner));
    }
    let known_bytes = round.repeated_bytes();
    let mut next = Some(round);
    cx.lend(group, tag::ROUND, long_ns.unwrap_or(MS), known_bytes, move |partition| -> Option<JobResult> {
        let round = next.take().expect("a round is repeated only after it was undone");
        let (ran, evaluation) = match &mut scripts {
            Some((call, runner)) => {
                let (ran, evaluation) = round.run_scripts(call, runner, partition);
                (ran, Some(evaluation))
            }
            None => (round.run(partition, true), None),
        };
        match ran {
            Ran::Ended(result) => {
                let runner = scripts.take().map(|(_, runner)| runner);
                let added_bytes = partition.evaluated_bytes();
                Some((Finished { group, owner, result, added_bytes }, runner.zip(evaluation)))
            }
            Ran::Undone(unchanged) => {
                next = Some(unchanged);
                None
            }
        }
    });
    if let Some(command) = shown {
        cx.attribute_loan(group, Culprit { command, sender: Some(Sender::Driver(id.node, id.driver)) });
    }
    if run.is_some() {
        cx.allow_for_script(group);
    }
    Started::InJob(run)
}

fn run_briefly(cx: &mut Services<'_>, group: GroupId, round: Round, call: Option<&Command>) -> Ran {
    let Some(call) = call else { return round.run(partition(cx, group), false) };
    let Some(mut runner) = cx.script_runner(group) else { return Ran::Ended(Err(Response::Failed)) };
    let (ran, mut evaluation) = round.run_scripts(call, &mut runner, partition(cx, group));
    cx.return_runner(runner, &mut evaluation);
    ran
}

/// Takes the output of a job from [`start`].
pub(super) fn finish(cx: &mut Services<'_>, output: Output) -> Finished {
    let (finished, scripts): JobResult = output.take();
    if let Some((runner, mut evaluation)) = scripts {
        cx.return_runner(runner, &mut evaluation);
    }
    finished
}
