//! The interpreter of the partitioners' interaction scripts.

mod general;
mod hash;
mod range;
mod ring;

use keypact_partitioning::Member;
use keypact_protocol::NodeId;

use general::Stage;

/// A script's state.
#[derive(Default)]
pub(crate) struct Interpreter {
    members: Vec<Member>,
    range: Option<range::RangeScript>,
    hash: Option<Stage<keypact_partitioning::hash::Slot>>,
    ring: Option<ring::RingScript>,
}

impl Interpreter {
    /// Runs one command.
    pub(crate) fn execute(&mut self, words: &[&str], out: &mut Vec<String>) -> Result<(), String> {
        match words {
            ["member", rest @ ..] => {
                for word in rest {
                    self.members.push(member(word)?);
                }
                Ok(())
            }
            ["weight", name, weight] => {
                let (node, weight) = (node(name)?, number(weight)? as u32);
                let found = self.members.iter_mut().find(|member| member.node == node);
                let found = found.ok_or("no such member")?;
                *found = found.with_weight(weight);
                Ok(())
            }
            ["range", rest @ ..] => {
                self.range = Some(range::RangeScript::begin(rest)?);
                Ok(())
            }
            ["slots", rest @ ..] => {
                self.hash = Some(hash::begin(rest)?);
                Ok(())
            }
            ["ring", rest @ ..] => {
                self.ring = Some(ring::RingScript::begin(rest, &self.members)?);
                Ok(())
            }
            _ => {
                if let Some(range) = &mut self.range {
                    return range.execute(words, &self.members, out);
                }
                if let Some(ring) = &mut self.ring {
                    return ring.execute(words, &self.members, out);
                }
                hash::execute(self.hash.as_mut(), words, &self.members, out)
            }
        }
    }
}

/// Parses a member: `n3`, `n3@2/7` (zone 2, host 7), `n3*4` (weight 4) or `n3@2/7*4`.
fn member(word: &str) -> Result<Member, String> {
    let (word, weight) = match word.split_once('*') {
        Some((word, weight)) => (word, number(weight)? as u32),
        None => (word, 1),
    };
    let (name, place) = match word.split_once('@') {
        Some((name, place)) => (name, Some(place)),
        None => (word, None),
    };
    let member = Member::alone(node(name)?).with_weight(weight);
    match place.map(|place| place.split_once('/').ok_or("a place is zone/host")) {
        None => Ok(member),
        Some(place) => {
            let (zone, host) = place?;
            Ok(member.at(number(zone)? as u32, number(host)? as u32))
        }
    }
}

pub(crate) fn node(word: &str) -> Result<NodeId, String> {
    let digits = word.strip_prefix('n').ok_or_else(|| format!("`{word}` is not a node name such as n1"))?;
    Ok(NodeId(number(digits)?))
}

pub(crate) fn nodes(word: &str) -> Result<Vec<NodeId>, String> {
    word.split(',').map(node).collect()
}

pub(crate) fn number(word: &str) -> Result<u64, String> {
    word.parse().map_err(|_| format!("`{word}` is not a number"))
}

pub(crate) fn names(nodes: &[NodeId]) -> String {
    nodes.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
}
