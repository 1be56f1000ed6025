//! The `FOLLOWER` commands at the client's node. The catalog's leader runs a fence (`leader/fencing.rs`).

use keypact_catalog::{Attachment, DATABASES, Destination, FollowerRun, NewEpoch, number};
use keypact_data::{Command, describe};
use keypact_router::Services;
use keypact_shared::ids::SessionId;

use super::reply::{integer, map, refusal};
use crate::message::Request;
use crate::uplink::requests::{Origin, Requests};

/// The largest integer in a reply.
const NUMBER_MAX: u64 = i64::MAX.unsigned_abs();

pub(crate) fn command(
    cx: &mut Services<'_>,
    requests: &mut Requests,
    (session, seq): (SessionId, u64),
    command: &Command,
) {
    let reply = match (command.spec().name, parse(command)) {
        ("follower|help", _) => describe::help("follower"),
        (_, Err(reason)) => refusal(reason),
        ("follower|attach", Ok(NewEpoch { destination, .. })) => {
            let epoch = cx.catalog().followers().epoch(destination);
            cx.client(session).attach(Attachment { destination, epoch });
            map(vec![
                ("epoch", integer(epoch)),
                ("run", integer(cx.catalog().followers().last_run(destination))),
            ])
        }
        (_, Ok(epoch)) => {
            return requests.push(cx, Origin::Client(session, seq), Request::Fence(epoch), true);
        }
    };
    cx.reply(session, seq, reply);
}

fn parse(command: &Command) -> Result<NewEpoch, String> {
    let destination = match command.argument(2).unwrap_or_default() {
        b"*" => Destination::All,
        word => Destination::Database(number("the database", word, 0, DATABASES as u64 - 1)? as u8),
    };
    let run = match [3, 4, 5].map(|index| command.argument(index)) {
        [None, ..] => None,
        [Some(run), Some(ticket), None] => Some(FollowerRun {
            number: number("the run", run, 1, NUMBER_MAX)?,
            ticket: number("the ticket", ticket, 0, NUMBER_MAX)?,
        }),
        _ => return Err("syntax error: only a run and its ticket may follow the database".to_owned()),
    };
    Ok(NewEpoch { destination, run })
}
