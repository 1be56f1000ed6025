//! Claims about message order, tested with topics on three nodes with 2 ms round trips.

use super::experiment::claim;
use super::{Claim, Effort, Finding};
use crate::testbed::history::{History, median};
use crate::testbed::{Client, Cluster, MS, Result, SECOND, Sample, Testbed, admin, ensure};

/// A cluster with a subscriber of channel `chat` at every node. Without an order it is a plain channel.
fn subscribed(order: Option<&str>, seed: u64) -> Result<Testbed> {
    let mut bed = Testbed::distant(3, "REPLICATION raft", seed)?;
    if let Some(order) = order {
        admin::run(&mut bed, 1, &format!("TOPIC CREATE chat ORDER {order}"))?;
    }
    for node in 1..=3 {
        admin::run(&mut bed, node, "SUBSCRIBE chat")?;
    }
    bed.run_for(SECOND)?;
    Ok(bed)
}

fn publisher(node: u64, period_ns: u64) -> Client {
    Client::new("publish", node, move |count| format!("PUBLISH chat {node}.{count}")).every(period_ns)
}

fn received(bed: &Testbed, node: u64) -> Vec<&str> {
    bed.messages(node).map(|(_, message)| message).collect()
}

/// Publishes at every node while the link between nodes 1 and 3 fails three times.
fn publish_through_link_failures(bed: &mut Testbed) -> Result<Vec<Sample>> {
    bed.start_clients((1..=3).map(|node| publisher(node, 20 * MS)).collect());
    for _ in 0..3 {
        bed.run_for(200 * MS)?;
        bed.cut(1, 3);
        bed.run_for(200 * MS)?;
        bed.heal();
    }
    let samples = bed.stop_clients()?;
    bed.run_for(3 * SECOND)?;
    ensure(History::of(&samples).ok().count() > 0.0, "messages are published")?;
    Ok(samples)
}

pub(super) const FIFO: Claim = claim!(
    49,
    "FIFO by sequence numbers holds across reconnects",
    "Three nodes publish to a FIFO topic while a link fails three times. Every subscriber must get each publisher's \
     acknowledged messages once and in order. Scenario fifo adds random faults.",
    fifo
);

fn fifo(effort: Effort) -> Result<Finding> {
    let broken = |order| {
        effort.total(&|seed| {
            let mut bed = subscribed(order, seed)?;
            let samples = publish_through_link_failures(&mut bed)?;
            let mut broken = 0.0;
            for from in 1..=3 {
                let sent: Vec<&str> = samples
                    .iter()
                    .filter(|sample| sample.node == from && sample.is_ok())
                    .map(|sample| sample.word(2))
                    .collect();
                for to in 1..=3 {
                    let mut delivered = received(&bed, to);
                    delivered.retain(|message| sent.contains(message));
                    if delivered != sent {
                        broken += 1.0;
                    }
                }
            }
            Ok([broken])
        })
    };
    let [topic] = broken(Some("fifo"))?;
    let [plain] = broken(None)?;
    let finding = Finding::new(
        topic == 0.0,
        format!("{topic} of {} streams have a gap, a duplicate or a swap.", 9 * effort.seeds),
    )
    .figure("broken streams", topic, "");
    Ok(effort
        .stress("fifo", 10, finding)?
        .control("a plain channel, which relies on the connection", plain > 0.0)
        .figure("broken streams", plain, ""))
}

pub(super) const CAUSAL: Claim = claim!(
    50,
    "Causal order has no inversions",
    "Five times, node 1 publishes a question while its link to node 3 is down, and node 2 answers once it has seen it. Node 3 \
     must deliver the question first. Scenario causal adds random faults.",
    causal
);

fn causal(effort: Effort) -> Result<Finding> {
    let inversions = |order| {
        effort.total(&|seed| {
            let mut bed = subscribed(Some(order), seed)?;
            let mut inversions = 0.0;
            for round in 1..=5 {
                bed.cut(1, 3);
                bed.start_clients(vec![Client::repeating("publish", 1, "PUBLISH chat question").times(1)]);
                bed.wait_until("node 2 gets the question", &|bed| received(bed, 2).len() == 2 * round - 1)?;
                bed.start_clients(vec![Client::repeating("publish", 2, "PUBLISH chat answer").times(1)]);
                bed.run_for(50 * MS)?;
                bed.heal();
                bed.wait_until("node 3 gets both messages", &|bed| received(bed, 3).len() == 2 * round)?;
                inversions += f64::from(!received(&bed, 3).ends_with(&["question", "answer"]));
            }
            Ok([inversions])
        })
    };
    let [causal] = inversions("causal")?;
    let [fifo] = inversions("fifo")?;
    let finding = Finding::new(
        causal == 0.0,
        format!("{causal} of {} answers arrive before their question.", 5 * effort.seeds),
    )
    .figure("inversions", causal, "");
    Ok(effort.stress("causal", 10, finding)?.control("a FIFO topic", fifo > 0.0).figure(
        "inversions",
        fifo,
        "",
    ))
}

pub(super) const TOTAL: Claim = claim!(
    51,
    "Total order is one order for all",
    "Three nodes publish concurrently while a link fails three times. All subscribers must get one sequence that has every \
     acknowledged message. Scenario total adds random faults.",
    total
);

fn total(effort: Effort) -> Result<Finding> {
    let deviating = |order| {
        effort.total(&|seed| {
            let mut bed = subscribed(Some(order), seed)?;
            let samples = publish_through_link_failures(&mut bed)?;
            let first = received(&bed, 1);
            let is_complete = samples.iter().all(|sample| !sample.is_ok() || first.contains(&sample.word(2)));
            let deviating = (1..=3).filter(|node| !is_complete || received(&bed, *node) != first).count();
            Ok([deviating as f64, first.len() as f64])
        })
    };
    let [total, messages] = deviating("total")?;
    let [causal, _] = deviating("causal")?;
    let finding = Finding::new(
        total == 0.0,
        format!("Over {messages} messages, {total} subscribers deviate."),
    )
    .figure("deviating subscribers", total, "");
    Ok(effort.stress("total", 10, finding)?.control("a causal topic", causal > 0.0).figure(
        "deviating subscribers",
        causal,
        "",
    ))
}

pub(super) const LATENCY: Claim = claim!(
    52,
    "Stronger order costs latency",
    "The median time from PUBLISH until all three nodes have delivered, with 2 ms round trips and no faults. Each stronger \
     order must take 10 % longer.",
    latency
);

/// The median latency, and network messages per broadcast.
fn broadcast(order: &str, seed: u64) -> Result<[f64; 2]> {
    let mut bed = subscribed(Some(order), seed)?;
    let [_, before] = bed.traffic();
    let samples = bed.complete((1..=3).map(|node| publisher(node, (10 + node) * MS).times(30)).collect())?;
    bed.wait_until("all messages arrive", &|bed| {
        (1..=3).all(|node| received(bed, node).len() == samples.len())
    })?;
    let latency_ms = |sample: &Sample| {
        let deliveries =
            (1..=3).flat_map(|node| bed.messages(node)).filter(|(_, message)| *message == sample.word(2));
        deliveries.map(|(at_ns, _)| (at_ns - sample.began_ns) as f64 / MS as f64).fold(0.0, f64::max)
    };
    let latencies_ms: Vec<f64> = samples.iter().map(latency_ms).collect();
    let [_, after] = bed.traffic();
    Ok([median(&latencies_ms), (after - before) / samples.len() as f64])
}

fn latency(effort: Effort) -> Result<Finding> {
    let of = |order| effort.median(&|seed| broadcast(order, seed));
    let fifo = of("fifo")?;
    let causal = of("causal")?;
    let total = of("total")?;
    let again = effort.median(&|seed| broadcast("total", !seed))?;
    let is_slower = |one: [f64; 2], other: [f64; 2]| one[0] > 1.1 * other[0];
    let because =
        format!("FIFO takes {:.1} ms, causal {:.1} ms and total {:.1} ms.", fifo[0], causal[0], total[0]);
    let mut finding = Finding::new(is_slower(causal, fifo) && is_slower(total, causal), because)
        .or_only_if(is_slower(total, causal), "the stronger order is total");
    for (name, [latency, messages]) in [("FIFO", fifo), ("causal", causal), ("total", total)] {
        finding = finding.figure(format!("{name}: p50"), latency, "ms").figure(
            format!("{name}: messages per broadcast"),
            messages,
            "",
        );
    }
    Ok(finding
        .control(
            "total order against itself on other seeds shows no cost",
            !is_slower(again, total) && !is_slower(total, again),
        )
        .figure("total: p50", again[0], "ms"))
}
