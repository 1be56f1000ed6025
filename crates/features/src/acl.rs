//! Stores ACL users in the catalog. The driver enforces them, before it passes a command to the node.

use std::collections::VecDeque;

use bytes::{Buf, Bytes};
use keypact_catalog::{Catalog, Feature, RecordChange, Table, Update};
use keypact_data::Command;
use keypact_data::acl::{DEFAULT_USER, Denial, User};
use keypact_protocol::NodeId;
use keypact_resp::{ErrorReply, Value};
use keypact_router::Services;
use keypact_shared::api::io::Traffic;
use keypact_shared::env::notices::Notice;
use keypact_shared::ids::SessionId;
use keypact_shared::peers::inquiry::Outstanding;
use keypact_support::sorted::SortedSet;

use crate::command::require_upgrade;

const USERS_MAX: usize = 4_096;
/// How often a change is planned again after another one came first.
const RETRIES_MAX: u32 = 100;
/// Denials that wait for the driver.
const DENIALS_MAX: usize = 128;

struct Request {
    session: SessionId,
    seq: u64,
    command: Command,
    retries: u32,
}

#[derive(Default)]
pub struct Acl {
    /// Each with its reply if it commits.
    saving: Outstanding<(Request, Value)>,
    denials: VecDeque<(SessionId, Denial)>,
}

impl Acl {
    pub fn command(&mut self, cx: &mut Services<'_>, session: SessionId, seq: u64, command: Command) {
        self.start(cx, Request { session, seq, command, retries: 0 });
    }

    fn start(&mut self, cx: &mut Services<'_>, request: Request) {
        let planned = require_upgrade(cx).and_then(|()| match request.command.spec().name {
            "acl|setuser" => set_user(cx.catalog(), &request.command),
            "acl|deluser" => delete_users(cx.catalog(), &request.command),
            name => Err(ErrorReply::new("UNSUPPORTED", format!("'{name}' is answered by the server"))),
        });
        match planned {
            Ok((changes, reply)) => {
                let tag = self.saving.begin((request, reply));
                cx.change_catalog(tag, Update::Records(changes).encode());
            }
            Err(error) => cx.reply(request.session, request.seq, error.into()),
        }
    }

    pub fn notice(&mut self, cx: &mut Services<'_>, notice: Notice) {
        match notice {
            Notice::Reply { tag, value } => self.saved(cx, tag, value),
            Notice::Message { bytes, .. } => self.route_denial(cx, bytes),
            Notice::Denied((node, session), denial) => {
                let bytes = [&node.to_le_bytes()[..], &session.to_le_bytes(), &denial.encode()].concat();
                self.route_denial(cx, bytes.into())
            }
            _ => {}
        }
    }

    fn saved(&mut self, cx: &mut Services<'_>, tag: u64, outcome: Value) {
        let Some((request, reply)) = self.saving.end(tag) else { return };
        match &outcome {
            Value::Error(error) if error.message.starts_with("CONFLICT") && request.retries < RETRIES_MAX => {
                self.start(cx, Request { retries: request.retries + 1, ..request });
            }
            Value::Error(_) => cx.reply(request.session, request.seq, outcome),
            _ => cx.reply(request.session, request.seq, reply),
        }
    }

    pub fn pop_denial(&mut self) -> Option<(SessionId, Denial)> {
        self.denials.pop_front()
    }

    fn route_denial(&mut self, cx: &mut Services<'_>, message: Bytes) {
        let Some((mut header, denial)) = message.split_at_checked(16) else { return };
        let node = NodeId(header.get_u64_le());
        let session = SessionId(header.get_u64_le());
        if node != cx.id() {
            cx.send(node, Traffic::Bulk, message);
        } else if self.denials.len() < DENIALS_MAX {
            self.denials.extend(Denial::decode(denial).map(|denial| (session, denial)));
        }
    }
}

/// The changes of a command, and its reply.
type Plan = Result<(Vec<RecordChange>, Value), ErrorReply>;

/// Fails the change if this node's copy of the user is out of date.
fn unchanged(catalog: &Catalog, name: &[u8]) -> RecordChange {
    let table = Table::Users;
    let key = Bytes::copy_from_slice(name);
    RecordChange::ExpectValue { table, key, value: catalog.tables().get(table, name).cloned() }
}

fn set_user(catalog: &Catalog, command: &Command) -> Plan {
    let name = command.argument(2).unwrap_or_default();
    let user = match catalog.tables().get(Table::Users, name) {
        Some(record) => {
            User::decode(record).ok_or(ErrorReply::err("this user was written by a newer version"))?
        }
        None if name == DEFAULT_USER => User::initial_default(),
        None if catalog.tables().rows(Table::Users).count() >= USERS_MAX => {
            return Err(ErrorReply::err(format!("a cluster has at most {USERS_MAX} users")));
        }
        None => User::new(name, catalog.tables().revision(Table::Users))?,
    };
    let rules = &mut command.arguments().iter().skip(3);
    let user = match catalog.supports(Feature::CategoryAdditions) {
        true => user.with_rules(rules)?,
        false => user.with_stored_rules(rules)?,
    };
    catalog.cluster_version().check_user(&user)?;
    Ok((vec![unchanged(catalog, name), RecordChange::put(Table::Users, name, &user.encode())], Value::ok()))
}

fn delete_users(catalog: &Catalog, command: &Command) -> Plan {
    let table = Table::Users;
    let names = || command.arguments().iter().skip(2);
    if names().any(|name| name == DEFAULT_USER) {
        return Err(ErrorReply::err("The 'default' user cannot be removed"));
    }
    let found: SortedSet<&[u8]> =
        names().filter(|name| catalog.tables().get(table, name).is_some()).collect();
    // Also without a match: this node may not have heard of the user yet.
    let mut changes = vec![RecordChange::Expect { table, revision: catalog.tables().revision(table) }];
    changes
        .extend(found.iter().map(|name| RecordChange::Delete { table, key: Bytes::copy_from_slice(name) }));
    Ok((changes, Value::Integer(found.len() as i64)))
}
