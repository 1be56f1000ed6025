//! `KEYPACT`: what the command line asks of a node.

use keypact_coordination::raft::ChangeRefusal;
use keypact_data::Command;
use keypact_node::{CATALOG, DEFAULT, Member, Order, OrderRefusal};
use keypact_protocol::{GroupId, NodeId};
use keypact_resp::{ErrorReply, Value};

use crate::host::Host;
use crate::setup::Setup;
use crate::text::{Reply, argument, keyword, unsupported};

const NODE_USAGE: &str =
    "try KEYPACT NODE ADD id incarnation resp peer http, REMOVE id, TRANSFER group id, or TOKEN";

/// The command table has one row for `KEYPACT`, so it cannot supply this as it does for other commands.
const HELP: [&str; 21] = [
    "KEYPACT <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
    "STATUS [OBSERVED|REDACTED]",
    "    Returns this node's view of the cluster as JSON.",
    "HISTORY",
    "    Returns the nodes' recent events and samples as JSON, for `keypact debug bundle`.",
    "RELAY node command [argument ...]",
    "    Has another member run one of the commands that describe or configure a node.",
    "VERIFY",
    "    Makes the replicas hash their state, for `keypact verify`.",
    "JOIN request",
    "    Answers the encrypted request of a node that is joining.",
    "NODE ADD id incarnation resp peer http",
    "    Adds a node to the cluster.",
    "NODE REMOVE id",
    "    Removes a node from the cluster.",
    "NODE TRANSFER group id",
    "    Makes a node the leader of a group.",
    "NODE TOKEN",
    "    Returns the token with which nodes join.",
    "HELP",
    "    Lists the subcommands of KEYPACT.",
];

/// Answers the subcommands other than `STATUS`, `HISTORY` and `RELAY`.
pub(crate) fn execute(host: &mut Host, setup: &Setup, command: &Command) -> Reply {
    let joining = || setup.options.joining.as_ref().ok_or_else(|| unsupported(command));
    match keyword(command, 1).as_str() {
        "verify" => {
            let result = host.node.begin_verify(host.context, &mut host.world);
            result.map(|()| Value::ok()).map_err(|why| ErrorReply::new("REFUSED", why))
        }
        "join" => joining()?.answer(host, argument(command, 2)),
        "node" if keyword(command, 2) == "token" => Ok(Value::bulk(joining()?.token())),
        "node" => {
            let order = order(command)?;
            let result = host.node.execute_order(&order, host.context, &mut host.world);
            tracing::info!(?order, ?result, "operator command");
            result.map(|()| Value::ok()).map_err(|why| refusal(&order, &why))
        }
        "help" => Ok(Value::Array(HELP.map(Value::Simple).into())),
        _ => Err(ErrorReply::err("unknown subcommand. Try KEYPACT STATUS, VERIFY, NODE or HELP.")),
    }
}

/// `KEYPACT NODE ADD id incarnation resp peer http | REMOVE id | TRANSFER group id`
fn order(command: &Command) -> Result<Order, ErrorReply> {
    let text = |at: usize| std::str::from_utf8(command.argument(at).unwrap_or_default()).ok();
    let usage = || ErrorReply::err(NODE_USAGE);
    let number = |at: usize| text(at).and_then(|text| text.parse::<u64>().ok()).ok_or_else(usage);
    let verb = text(2).unwrap_or_default().to_ascii_uppercase();
    match (verb.as_str(), command.arguments().len()) {
        ("ADD", 8) => {
            let address = |at: usize| text(at).map(str::to_owned).ok_or_else(usage);
            Ok(Order::Add(Member {
                id: number(3)?,
                incarnation: number(4)?,
                resp: address(5)?,
                peer: address(6)?,
                http: address(7)?,
            }))
        }
        ("REMOVE", 4) => Ok(Order::Remove(NodeId(number(3)?))),
        ("TRANSFER", 5) => {
            let group = match text(3) {
                Some("catalog") => CATALOG,
                Some("default") => DEFAULT,
                _ => GroupId(number(3)?),
            };
            Ok(Order::Transfer { group, to: NodeId(number(4)?) })
        }
        _ => Err(usage()),
    }
}

/// A refusal as a reply: `NOTLEADER` names the leader first, `TRYAGAIN` will pass, `REFUSED` will not by itself.
fn refusal(order: &Order, refusal: &OrderRefusal) -> ErrorReply {
    let text = refusal.to_string();
    match refusal {
        OrderRefusal::Group(ChangeRefusal::NotLeader { leader }) => {
            ErrorReply::new("NOTLEADER", format!("{leader} {text}"))
        }
        OrderRefusal::Group(ChangeRefusal::WrongSeat { node }) if matches!(order, Order::Remove(_)) => {
            let advice = "drain it first, or see its removal_obstacle in KEYSPACE NODES";
            ErrorReply::new("REFUSED", format!("node {node} may have the only copy of some data; {advice}"))
        }
        // A node that is unreachable is reported with no missing entries.
        OrderRefusal::Group(
            ChangeRefusal::NotReady
            | ChangeRefusal::UnderWay
            | ChangeRefusal::NotCaughtUp { missing: 1.., .. },
        )
        | OrderRefusal::UnderWay
        | OrderRefusal::NotFounded => ErrorReply::new("TRYAGAIN", text),
        _ => ErrorReply::new("REFUSED", text),
    }
}
