//! Claims about idempotency tokens, tested with `ONCE`.

use keypact_resp::Value;

use super::experiment::{claim, replicated};
use super::{Claim, Effort, Finding};
use crate::testbed::history::History;
use crate::testbed::{Client, Cluster, MS, Result, Testbed, admin, ensure};

pub(super) const SAME_RESULT: Claim = claim!(
    39,
    "A retry with the same token gives the same result",
    "Four commands return 1, nil, 0 and an empty string, and would return something else a second time. They are repeated \
     under their tokens after the leader has lost power. Scenario idempotency adds random faults.",
    same_result
);

fn same_result(effort: Effort) -> Result<Finding> {
    const COMMANDS: [&str; 4] = ["INCR lab:a", "GETSET lab:b x", "SETBIT lab:c 0 1", "GETSET lab:empty x"];
    let changed = |retry_token| {
        effort.total(&|seed| {
            let mut bed = replicated(3, "raft", seed)?;
            let leader = bed.node_with_role("leader")?;
            admin::run(&mut bed, leader, "EVAL return(redis.call('SET',KEYS[1],'')) 1 lab:empty")?;
            let send = |bed: &mut Testbed, node, token: &str| -> Result<Vec<Value>> {
                COMMANDS
                    .iter()
                    .enumerate()
                    .map(|(at, command)| admin::run(bed, node, &format!("ONCE {token}{at} {command}")))
                    .collect()
            };
            let first = send(&mut bed, leader, "first")?;
            ensure(
                first == [Value::Integer(1), Value::Null, Value::Integer(0), Value::bulk("")],
                "the results are 1, nil, 0 and empty",
            )?;
            bed.power_off(leader)?;
            bed.wait_until("another node leads", &|bed| bed.node_with_role("leader").is_ok())?;
            let successor = bed.node_with_role("leader")?;
            let second = send(&mut bed, successor, retry_token)?;
            Ok([first.iter().zip(&second).filter(|(first, second)| first != second).count() as f64])
        })
    };
    let [same] = changed("first")?;
    let [fresh] = changed("second")?;
    let retries = 4.0 * effort.seeds as f64;
    let finding = Finding::new(same == 0.0, format!("{same} of {retries} retries return another result."))
        .figure("results that changed", same, "");
    Ok(effort
        .stress("idempotency", 20, finding)?
        .control("retries under new tokens", fresh == retries)
        .figure("results that changed", fresh, ""))
}

pub(super) const CLIENT_CHOOSES: Claim = claim!(
    40,
    "The token must be chosen by the client",
    "20 increments time out before their replies, and are retried. A token that the server assigned would be lost with the \
     reply, so each attempt gets a new one. It holds if increments are then applied twice.",
    client_chooses
);

fn client_chooses(effort: Effort) -> Result<Finding> {
    const CALLS: u64 = 20;
    let duplicates = |retry_token| {
        effort.total(&|seed| {
            let mut bed = Testbed::distant(3, "REPLICATION raft", seed)?;
            let leader = bed.node_with_role("leader")?;
            let client = |token: &'static str| {
                Client::new("write", leader, move |call| format!("ONCE {token}{call} INCR lab:counter"))
                    .times(CALLS)
            };
            let first = bed.complete(vec![client("first").timeout(MS)])?;
            ensure(History::of(&first).ok().count() == 0.0, "every first reply is lost")?;
            bed.complete(vec![client(retry_token)])?;
            let counter = admin::run(&mut bed, leader, "GET lab:counter")?;
            Ok([admin::number(&counter) as f64 - CALLS as f64])
        })
    };
    let [per_attempt] = duplicates("second")?;
    let [per_call] = duplicates("first")?;
    Ok(Finding::new(
        per_attempt > 0.0,
        format!(
            "With a token per attempt, {per_attempt} of {} increments are applied twice.",
            CALLS * effort.seeds
        ),
    )
    .figure("applied twice", per_attempt, "")
    .control("the client keeps one token for both attempts", per_call == 0.0)
    .figure("applied twice", per_call, ""))
}

pub(super) const IMMUTABLE: Claim = claim!(
    41,
    "The token must be immutable",
    "A used token is sent with another argument, another key and another command. Each must get ONCEMISMATCH and change \
     nothing. Scenario idempotency adds random faults.",
    immutable
);

/// Counts the retries that are refused without effect, after the token `used` has been used.
fn refused_retries(retries: [&str; 3], seed: u64) -> Result<[f64; 1]> {
    let mut bed = replicated(3, "raft", seed)?;
    admin::run(&mut bed, 1, "ONCE used INCRBY lab:a 5")?;
    let mut refused = 0.0;
    for (node, retry) in (1..).zip(retries) {
        let reply = bed.call(node, &format!("ONCE {retry}"))?;
        if !matches!(reply, Value::Error(error) if error.code == "ONCEMISMATCH") {
            continue;
        }
        let values = admin::run(&mut bed, node, "MGET lab:a lab:b")?;
        if admin::strings(&values) == ["5", ""] {
            refused += 1.0;
        }
    }
    Ok([refused])
}

fn immutable(effort: Effort) -> Result<Finding> {
    let refused = |retries: [&str; 3]| effort.total(&|seed| refused_retries(retries, seed));
    let [misused] = refused(["used INCRBY lab:a 6", "used INCRBY lab:b 5", "used DECRBY lab:a 5"])?;
    let [proper] = refused(["used INCRBY lab:a 5", "new INCRBY lab:a 0", "newer INCRBY lab:a 6"])?;
    let sent = 3.0 * effort.seeds as f64;
    let finding = Finding::new(
        misused == sent,
        format!("{misused} of {sent} changed commands are refused without effect."),
    )
    .figure("refused", misused, "")
    .figure("changed commands sent", sent, "");
    Ok(effort
        .stress("idempotency", 20, finding)?
        .control("an exact repeat, and changed commands under new tokens", proper == 0.0)
        .figure("refused", proper, ""))
}
