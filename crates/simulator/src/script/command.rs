//! Parses and executes the commands of interaction scripts.

use keypact_protocol::{Input, NodeId, ReadLevel};

use super::cluster::Cluster;
use super::{Settings, Story};
use crate::Loss;

/// Runs one command line.
pub(super) fn run<S: Story>(cluster: &mut Cluster<S>, line: &str) -> Result<(), String> {
    let (word, rest) = line.split_once(' ').unwrap_or((line, ""));
    let rest = rest.trim();
    match word {
        "quiet" => {
            let from = cluster.lines_len();
            let result = run(cluster, rest);
            cluster.retain_results(from);
            result
        }
        "expect-panic" => expect_panic(cluster, rest),
        _ if cluster.nodes.is_empty() && word != "nodes" => Err("a script begins with `nodes`".into()),
        "nodes" => nodes(cluster, rest),
        "request" => request(cluster, rest),
        "deliver" => deliver(cluster, rest),
        "drop" => take_links(cluster, rest).map(|_| ()),
        "duplicate" => duplicate(cluster, rest),
        "delay" => take_links(cluster, rest).map(|taken| cluster.delayed.extend(taken)),
        "arrive" => {
            let delayed = std::mem::take(&mut cluster.delayed);
            delayed.into_iter().try_for_each(|message| cluster.deliver(message))
        }
        "hold" => links(rest).map(|links| cluster.held_links.extend(links)),
        "release" => links(rest).map(|links| cluster.held_links.retain(|held| !links.contains(held))),
        "say" => say(cluster, rest),
        "messages" => messages(cluster),
        "durable" => each_node(cluster, rest, |cluster, index| cluster.durable(index).map(|_| ())),
        "hang" => each_node(cluster, rest, |cluster, index| set_hung(cluster, index, true)),
        "unhang" => each_node(cluster, rest, |cluster, index| set_hung(cluster, index, false)),
        "timer" => {
            let (index, name) = node_and_rest(cluster, rest)?;
            cluster.fire(index, name)
        }
        "tick" => cluster.tick(duration_ns(rest)?, false),
        "run" => cluster.tick(duration_ns(rest)?, true),
        "crash" => crash(cluster, rest),
        "restart" => each_node(cluster, rest, Cluster::start),
        "partition" => partition(cluster, rest),
        "cut" => links(rest).map(|links| cluster.cuts.extend(links)),
        "heal" => {
            cluster.cuts.clear();
            Ok(())
        }
        "stabilize" => cluster.stabilize(),
        "state" => each_node(cluster, rest, |cluster, index| {
            cluster.show_state(index);
            Ok(())
        }),
        "log" => each_node(cluster, rest, |cluster, index| {
            cluster.show_log(index);
            Ok(())
        }),
        "unreachable" => {
            let (index, peer) = node_and_rest(cluster, rest)?;
            cluster.input(index, Input::Unreachable(node(peer)?))
        }
        "checkpoint" => each_node(cluster, rest, |cluster, index| cluster.input(index, Input::Compact)),
        "skew" => skew(cluster, rest),
        "drift" => {
            let (index, amount) = node_and_rest(cluster, rest)?;
            let ppm = amount.strip_suffix("ppm").and_then(|ppm| ppm.parse().ok());
            cluster.drift(index, ppm.ok_or("expected a drift such as `200ppm`")?);
            Ok(())
        }
        "pause" => pause(cluster, rest),
        "resume" => each_node(cluster, rest, Cluster::resume),
        _ => Err(format!("unknown command `{word}`")),
    }
}

fn expect_panic<S: Story>(cluster: &mut Cluster<S>, rest: &str) -> Result<(), String> {
    let from = cluster.lines_len();
    cluster.panics_expected = true;
    let result = run(cluster, rest);
    cluster.panics_expected = false;
    result?;
    if cluster.has_panicked_since(from) { Ok(()) } else { Err("no assertion failed".into()) }
}

fn nodes<S: Story>(cluster: &mut Cluster<S>, rest: &str) -> Result<(), String> {
    let mut words = rest.split_whitespace();
    let count = words.next().and_then(|count| count.parse().ok()).ok_or("expected a node count")?;
    let mut settings = Settings::default();
    for word in words {
        let (key, value) =
            word.split_once('=').ok_or_else(|| format!("expected key=value, found `{word}`"))?;
        settings.0.insert(key.into(), value.into());
    }
    cluster.begin(count, settings)
}

fn request<S: Story>(cluster: &mut Cluster<S>, rest: &str) -> Result<(), String> {
    let (index, what) = node_and_rest(cluster, rest)?;
    let (verb, argument) = what.split_once(' ').unwrap_or((what, ""));
    match (verb, argument) {
        ("propose", text) if !text.is_empty() => cluster.propose(index, text),
        ("read", argument) => {
            let (level, key) = match argument.split_once(" key=") {
                Some((level, key)) => {
                    (level, Some(key.parse().map_err(|_| format!("`{key}` is not a number"))?))
                }
                None => (argument, None),
            };
            cluster.read(index, read_level(level)?, key)
        }
        _ => Err("`propose TEXT`, or `read linearizable|lease|stale|INDEX@EPOCH [key=N]`".into()),
    }
}

fn read_level(text: &str) -> Result<ReadLevel, String> {
    match text {
        "linearizable" => Ok(ReadLevel::Linearizable),
        "lease" => Ok(ReadLevel::Lease),
        "stale" => Ok(ReadLevel::Stale),
        _ => session_level(text).ok_or_else(|| {
            format!("`{text}`: `linearizable`, `lease`, `stale`, or `INDEX@EPOCH` of a write")
        }),
    }
}

/// Parses `INDEX@EPOCH`: `7@2` is a session read that must see entry 7 of epoch 2.
fn session_level(text: &str) -> Option<ReadLevel> {
    let (index, epoch) = text.split_once('@')?;
    Some(ReadLevel::Session { epoch: epoch.parse().ok()?, index: index.parse().ok()? })
}

/// Removes and returns the messages in flight on the named links, even if those links are held.
fn take_links<S: Story>(
    cluster: &mut Cluster<S>,
    rest: &str,
) -> Result<Vec<super::outlet::InFlight<S::Protocol>>, String> {
    let wanted = links(rest)?;
    let taken: Vec<_> =
        cluster.in_flight.extract_if(.., |message| wanted.contains(&(message.from, message.to))).collect();
    if taken.is_empty() { Err(format!("nothing is in flight on {rest}")) } else { Ok(taken) }
}

fn duplicate<S: Story>(cluster: &mut Cluster<S>, rest: &str) -> Result<(), String> {
    for message in take_links(cluster, rest)? {
        let again = super::outlet::InFlight { message: message.message.clone(), ..message };
        cluster.in_flight.push(message);
        cluster.in_flight.push(again);
    }
    Ok(())
}

fn say<S: Story>(cluster: &mut Cluster<S>, rest: &str) -> Result<(), String> {
    let (who, text) = rest.split_once(' ').ok_or("expected `say n0>n1 TEXT`")?;
    let (from, to) = link(who)?;
    if cluster.index_of(from).is_ok() {
        return Err(format!("{from} is a simulated node; `say` needs an external sender"));
    }
    cluster.say(from, to, text.trim())
}

fn messages<S: Story>(cluster: &mut Cluster<S>) -> Result<(), String> {
    let texts: Vec<String> = cluster
        .in_flight
        .iter()
        .map(|message| {
            let held = cluster.held_links.contains(&(message.from, message.to));
            format!("{}{}", cluster.message_text(message), if held { " (held back)" } else { "" })
        })
        .collect();
    texts.into_iter().for_each(|text| cluster.line(text));
    Ok(())
}

/// The arguments of `deliver`.
#[derive(Default)]
struct Choice {
    links: Vec<(NodeId, NodeId)>,
    from: Vec<NodeId>,
    drop_links: Vec<(NodeId, NodeId)>,
    drop_from: Vec<NodeId>,
    count: Option<usize>,
    all: bool,
}

impl Choice {
    fn parse(rest: &str) -> Result<Choice, String> {
        let mut choice = Choice::default();
        for word in rest.split_whitespace() {
            if word == "all" {
                choice.all = true;
            } else if let Some(count) = word.strip_prefix("count=") {
                choice.count = Some(count.parse().map_err(|_| format!("invalid count in `{word}`"))?);
            } else if let Some(dropped) = word.strip_prefix("drop=") {
                match link(dropped) {
                    Ok(link) => choice.drop_links.push(link),
                    Err(_) => choice.drop_from.push(node(dropped)?),
                }
            } else {
                match link(word) {
                    Ok(link) => choice.links.push(link),
                    Err(_) => choice.from.push(node(word)?),
                }
            }
        }
        Ok(choice)
    }

    fn drops(&self, (from, to): (NodeId, NodeId)) -> bool {
        self.drop_links.contains(&(from, to)) || self.drop_from.contains(&from)
    }

    fn takes(&self, (from, to): (NodeId, NodeId)) -> bool {
        let any = self.links.is_empty() && self.from.is_empty();
        any || self.links.contains(&(from, to)) || self.from.contains(&from)
    }
}

fn deliver<S: Story>(cluster: &mut Cluster<S>, rest: &str) -> Result<(), String> {
    let choice = Choice::parse(rest)?;
    let mut delivered = 0;
    for _ in 0..1_000 {
        let mut progressed = false;
        for message in std::mem::take(&mut cluster.in_flight) {
            let link = (message.from, message.to);
            let enough = choice.count.is_some_and(|count| delivered >= count);
            if choice.drops(link) {
                progressed = true;
            } else if choice.takes(link) && !cluster.held_links.contains(&link) && !enough {
                progressed = true;
                delivered += 1;
                cluster.deliver(message)?;
            } else {
                cluster.in_flight.push(message);
            }
        }
        if !progressed && delivered == 0 {
            return Err("nothing to deliver".into());
        }
        if !choice.all || !progressed {
            return Ok(());
        }
    }
    Err("messages keep causing further messages".into())
}

fn set_hung<S: Story>(cluster: &mut Cluster<S>, index: usize, hung: bool) -> Result<(), String> {
    cluster.nodes[index].hung = hung;
    Ok(())
}

fn crash<S: Story>(cluster: &mut Cluster<S>, rest: &str) -> Result<(), String> {
    let mut loss = Loss::Unsynced;
    let mut disk = false;
    let mut ids = Vec::new();
    for word in rest.split_whitespace() {
        match word {
            "lose=unsynced" => loss = Loss::Unsynced,
            "lose=none" => loss = Loss::Nothing,
            "lose=disk" => disk = true,
            _ => ids.push(cluster.index_of(node(word)?)?),
        }
    }
    ids.into_iter().try_for_each(|index| {
        cluster.crash(index, loss)?;
        if disk {
            cluster.lose_disk(index);
        }
        Ok(())
    })
}

fn partition<S: Story>(cluster: &mut Cluster<S>, rest: &str) -> Result<(), String> {
    let sides: Vec<Vec<NodeId>> = rest
        .split('|')
        .map(|side| side.split_whitespace().map(node).collect())
        .collect::<Result<_, String>>()?;
    if sides.len() < 2 {
        return Err("`partition n1 | n2 n3`".into());
    }
    for (i, side) in sides.iter().enumerate() {
        for (j, other) in sides.iter().enumerate() {
            if i != j {
                for from in side {
                    cluster.cuts.extend(other.iter().map(|to| (*from, *to)));
                }
            }
        }
    }
    Ok(())
}

fn skew<S: Story>(cluster: &mut Cluster<S>, rest: &str) -> Result<(), String> {
    let (index, amount) = node_and_rest(cluster, rest)?;
    let (sign, amount) = match amount.strip_prefix('-') {
        Some(amount) => (-1, amount),
        None => (1, amount),
    };
    let ms = i64::try_from(duration_ns(amount)? / 1_000_000).map_err(|_| "the skew is too large")?;
    cluster.nodes[index].clock.skew_wall(sign * ms);
    let wall_ms = cluster.context(index).wall_ms;
    cluster.line(format!("n{} wall clock shows {wall_ms} ms", index + 1));
    Ok(())
}

fn pause<S: Story>(cluster: &mut Cluster<S>, rest: &str) -> Result<(), String> {
    let (id, length) = rest.split_once(' ').unwrap_or((rest, ""));
    let index = cluster.index_of(node(id)?)?;
    cluster.pause(index);
    if !length.is_empty() {
        cluster.tick(duration_ns(length)?, false)?;
        cluster.resume(index)?;
    }
    Ok(())
}

/// Runs `act` for each listed node, or for every node if the list is empty or `all`.
fn each_node<S: Story>(
    cluster: &mut Cluster<S>,
    rest: &str,
    mut act: impl FnMut(&mut Cluster<S>, usize) -> Result<(), String>,
) -> Result<(), String> {
    if rest.is_empty() || rest == "all" {
        return (0..cluster.nodes.len()).try_for_each(|index| act(cluster, index));
    }
    for word in rest.split_whitespace() {
        let index = cluster.index_of(node(word)?)?;
        act(cluster, index)?;
    }
    Ok(())
}

fn node_and_rest<'a, S: Story>(cluster: &Cluster<S>, rest: &'a str) -> Result<(usize, &'a str), String> {
    let (id, rest) = rest.split_once(' ').ok_or("expected a node and an argument")?;
    Ok((cluster.index_of(node(id)?)?, rest.trim()))
}

fn node(word: &str) -> Result<NodeId, String> {
    let number = word.strip_prefix('n').and_then(|number| number.parse().ok());
    number.map(NodeId).ok_or_else(|| format!("`{word}` is not a node name such as `n1`"))
}

fn link(word: &str) -> Result<(NodeId, NodeId), String> {
    let (from, to) = word.split_once('>').ok_or_else(|| format!("`{word}` is not a link such as `n1>n2`"))?;
    Ok((node(from)?, node(to)?))
}

fn links(rest: &str) -> Result<Vec<(NodeId, NodeId)>, String> {
    let links: Vec<_> = rest.split_whitespace().map(link).collect::<Result<_, _>>()?;
    if links.is_empty() { Err("expected links such as `n1>n2`".into()) } else { Ok(links) }
}

/// Parses a duration such as `150ms`, `2s` or `500us`.
fn duration_ns(text: &str) -> Result<u64, String> {
    for (unit, factor) in [("ms", 1_000_000), ("us", 1_000), ("ns", 1), ("s", 1_000_000_000)] {
        if let Some(number) = text.strip_suffix(unit).and_then(|number| number.parse::<u64>().ok()) {
            return number.checked_mul(factor).ok_or_else(|| "the duration is too long".into());
        }
    }
    Err(format!("`{text}` is not a duration such as `150ms`"))
}
