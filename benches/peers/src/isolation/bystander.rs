//! The latency of `GET` and `SET` in `default` while one client loops long commands in keyspace `slow`, beside the latency without it.

use std::cell::Cell;

use super::client::{Client, shuffled};
use super::{Timing, take_longest_turn_ms};
use crate::compare::Settings;
use crate::error::Failure;
use crate::generator::{self, Load, Op, Wire};
use crate::keypact::Cluster;

const LONG_MS: f64 = 1_000.0;
const CLIENTS: usize = 4;
const VALUE_BYTES: usize = 64;

/// Makes a command from an amount of work.
type Command = fn(u64) -> String;

/// Each with its name, and the amount from which calibration starts.
const LONG: [(&str, Command, u64); 2] = [
    (
        "ZUNIONSTORE",
        |inputs| format!("ZUNIONSTORE slow:union {inputs}{}", " slow:ranks".repeat(inputs as usize)),
        2,
    ),
    (
        "a script",
        |turns| format!("EVAL for\ti=1,{turns}\tdo\tend\treturn(redis.call('INCR',KEYS[1])) 1 slow:n"),
        1_000_000,
    ),
];

#[derive(Default)]
pub(super) struct Measured {
    pub(super) latencies: Vec<Timing>,
    pub(super) turns: Vec<Timing>,
    /// How long the looped commands took.
    pub(super) durations: Vec<Timing>,
}

/// A command that takes about [`LONG_MS`] on an idle cluster.
async fn calibrate(client: &mut Client, command: Command, mut amount: u64) -> Result<String, Failure> {
    for _ in 0..3 {
        let took_ms = client.call(&command(amount)).await?.took_ms;
        amount = ((amount as f64 * (LONG_MS / took_ms).min(50.0)) as u64).max(2);
    }
    Ok(command(amount))
}

/// Returns the p99 in milliseconds.
async fn p99_ms(cluster: &Cluster, settings: &Settings, op: Op) -> Result<f64, Failure> {
    let Settings { seed, warm_up, measured, .. } = *settings;
    let load =
        Load { op, clients: CLIENTS, pipelining: 1, value_bytes: VALUE_BYTES, seed, warm_up, measured };
    let leader = cluster.addresses()[cluster.leader().await?];
    Ok(generator::run(&load, Wire::Resp, &[leader], &cluster.pids()).await?.p99_us / 1e3)
}

/// The p99 of `GET` and of `SET`, while `client` loops its command if it has one.
async fn both_p99_ms(
    cluster: &Cluster,
    settings: &Settings,
    (client, line): (&mut Client, Option<&str>),
    durations_ms: &mut Vec<f64>,
) -> Result<[f64; 2], Failure> {
    let is_done = Cell::new(false);
    let short = async {
        // Longer than one of the long commands, so that the requests meet its start and its end.
        let settings = Settings { measured: 2 * settings.measured, ..settings.clone() };
        let figures =
            [p99_ms(cluster, &settings, Op::Get).await?, p99_ms(cluster, &settings, Op::Set).await?];
        is_done.set(true);
        Ok(figures)
    };
    let long = async {
        while let Some(line) = line.filter(|_| !is_done.get()) {
            durations_ms.push(client.call(line).await?.took_ms);
        }
        Ok::<(), Failure>(())
    };
    Ok(tokio::try_join!(short, long)?.0)
}

pub(super) async fn measure(cluster: &Cluster, settings: &Settings, size: u64) -> Result<Measured, Failure> {
    let leader = cluster.addresses()[cluster.leader().await?];
    generator::fill(Wire::Resp, leader, VALUE_BYTES).await?;
    let mut client = Client::connect(leader).await?;
    client.call("KEYSPACE CREATE slow").await?;
    client.add("ZADD slow:ranks", size / 4, |at| format!("{} m{at}", shuffled(at, size))).await?;
    let (mut measured, mut lines) = (Measured::default(), Vec::new());
    for (name, command, amount) in LONG {
        lines.push(calibrate(&mut client, command, amount).await?);
        measured
            .latencies
            .extend(["GET", "SET"].map(|op| Timing::new(format!("{op} p99 beside {name}, and alone"))));
        measured.turns.push(Timing::new(format!("longest turn: load beside {name}")));
        measured.durations.push(Timing::new(format!("looped: {name}")));
    }
    for round in 0..settings.rounds {
        let mut order = [None, Some(0), Some(1)];
        if round % 2 == 1 {
            order.reverse();
        }
        for at in order {
            take_longest_turn_ms(&cluster.addresses()).await?;
            let (line, mut durations_ms) = (at.map(|at: usize| lines[at].as_str()), Vec::new());
            let figures = both_p99_ms(cluster, settings, (&mut client, line), &mut durations_ms).await?;
            eprintln!(
                "round {} beside {}: p99 {figures:.2?} ms",
                round + 1,
                at.map_or("nothing", |at| LONG[at].0)
            );
            let Some(at) = at else {
                measured
                    .latencies
                    .iter_mut()
                    .zip(figures.iter().cycle())
                    .for_each(|(timing, ms)| timing.theirs_ms.push(*ms));
                continue;
            };
            measured.latencies[2 * at..]
                .iter_mut()
                .zip(figures)
                .for_each(|(timing, ms)| timing.ours_ms.push(ms));
            measured.turns[at].ours_ms.push(take_longest_turn_ms(&cluster.addresses()).await?);
            measured.durations[at].ours_ms.extend(durations_ms);
        }
    }
    Ok(measured)
}
