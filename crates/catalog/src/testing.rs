//! Builds catalogs for the tests of this crate and those above it.

use keypact_protocol::{GroupId, NodeId};
use keypact_resp::Value;

use crate::catalog::Catalog;
use crate::keyspaces::descriptor::KeyspaceDescriptor;
use crate::log::update::{Change, Layout, Update};
use crate::nodes::roster::Member;

pub fn member(id: u64, incarnation: u64) -> Member {
    let address = |port| format!("host{id}:{port}");
    Member { id, incarnation, resp: address(1), peer: address(2), http: address(3) }
}

impl Catalog {
    #[doc(hidden)]
    pub fn of_nodes(count: u64) -> Catalog {
        let mut catalog = Catalog::default();
        let nodes = (1..=count).map(|id| member(id, 1)).collect();
        catalog.commit(
            &Update::Found { cluster: "test".to_owned(), nodes, reads: "lease".to_owned(), default: None }
                .encode(),
        );
        catalog
    }

    #[doc(hidden)]
    pub fn commit(&mut self, entry: &[u8]) -> Value {
        self.apply_entry(self.applied_index() + 1, entry).expect("a valid entry")
    }

    #[doc(hidden)]
    pub fn change(&mut self, change: Change) {
        assert_eq!(self.commit(&Update::Topology(change).encode()), Value::ok());
    }

    #[doc(hidden)]
    pub fn add_keyspace(&mut self, name: &str, database: u8, layout: Layout) -> KeyspaceDescriptor {
        self.change(Change::Create { name: name.to_owned(), database, layout });
        let keyspace = self.topology().keyspace_named(name).expect("just created").clone();
        self.change(Change::Activate(keyspace.id));
        keyspace
    }

    #[doc(hidden)]
    pub fn complete_move(&mut self, group: GroupId, nodes: Vec<NodeId>) {
        self.change(Change::Plan(vec![(group, nodes)]));
        self.change(Change::StartMoves(vec![group]));
        self.change(Change::FinishMove(group, self.group(group).expect("it exists").version));
    }
}
