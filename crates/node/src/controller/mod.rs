//! Founds the cluster and manages its members.

use keypact_data::Command;
use keypact_resp::Value;

use crate::catalog::Update;
use crate::members::Members;
use crate::services::{Notice, Services};
use crate::{CATALOG, CatalogCommand, Keyspace, Member, NodeOptions, Order, OrderRefusal, SessionId};

const FOUNDING: u64 = 1;

#[derive(Default)]
pub(crate) struct Controller {
    members: Members,
    /// The term in which this node proposed the catalog's first entry.
    founded_in: Option<u64>,
}

impl Controller {
    pub(crate) fn new(_: &NodeOptions, _seed: u64) -> Controller {
        Controller::default()
    }

    pub(crate) fn asking(&self) -> &[Member] {
        self.members.asking()
    }

    pub(crate) fn execute_order(&mut self, cx: &mut Services<'_>, order: &Order) -> Result<(), OrderRefusal> {
        self.members.execute_order(order, cx)
    }

    pub(crate) fn command(&mut self, cx: &mut Services<'_>, session: SessionId, seq: u64, _: Command) {
        cx.reply(session, seq, Value::error("UNSUPPORTED", "this build has only keyspace default"));
    }

    pub(crate) fn ensure_database(&mut self, _: &mut Services<'_>, _database: u8) {}

    pub(crate) fn notice(&mut self, cx: &mut Services<'_>, notice: Notice) {
        match notice {
            Notice::Start => self.members.tend_members_later(cx),
            Notice::Timer(_) => self.members.tend_members(cx),
            Notice::Roster { from, roster, joins } => self.members.take_roster(from, &roster, joins, cx),
            Notice::Done { tag, .. } if tag != FOUNDING => self.members.end_order(),
            _ => {}
        }
    }

    pub(crate) fn flush(&mut self, cx: &mut Services<'_>) {
        let term = cx.view(CATALOG).filter(|view| view.leader == Some(cx.id())).map(|view| view.term);
        if cx.catalog().is_founded() || term.is_none() || self.founded_in == term {
            return;
        }
        self.founded_in = term;
        let config = &cx.options().config;
        let (cluster, nodes, reads) =
            (config.cluster.clone(), config.members.clone(), config.reads.name().to_owned());
        if cx.options().format >= 2 {
            return cx
                .propose_catalog(FOUNDING, &Update::Found { cluster, nodes, reads, default: None }.encode());
        }
        let default =
            Keyspace { name: "default".to_owned(), replication: "raft".to_owned(), partitions: 1, reads };
        cx.propose_catalog(
            FOUNDING,
            &CatalogCommand::Found { cluster, nodes, keyspaces: vec![default] }.encode(),
        );
    }
}
