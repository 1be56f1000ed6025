//! What connections have done off the main thread: parsing large commands, encoding RDB files and freeing large replies.

use std::sync::Arc;

use keypact_data::acl::Denial;
use keypact_node::SessionId;
use keypact_resp::{Arguments, ProtocolError};

use super::input::Input;
use super::rdb_transfer::Encoded;
use super::registry::Clients;
use crate::users::Account;

/// The driver calls it on any thread, and gives the result to `Front::finish_work`.
pub type Work = Box<dyn FnOnce() -> WorkResult + Send>;

pub enum WorkResult {
    Parsed(Box<Parsed>),
    Encoded(Box<Encoded>),
    Freed,
}

pub trait Workers {
    fn run(&mut self, work: Work);

    /// Frees something that would take the main thread long.
    fn discard(&mut self, garbage: Box<dyn Send>) {
        self.run(Box::new(move || {
            drop(garbage);
            WorkResult::Freed
        }));
    }
}

/// Whether this account may run a command in this database.
pub(crate) struct Verdict {
    pub(crate) account: Arc<Account>,
    pub(crate) database: u8,
    pub(crate) result: Result<(), Denial>,
}

/// What a worker has made of the chunks so far.
pub struct Parsed {
    pub(crate) id: SessionId,
    pub(crate) input: Input,
    /// `None` while the command is incomplete.
    pub(crate) result: Option<Result<Arguments, ProtocolError>>,
    pub(crate) verdict: Option<Verdict>,
}

impl Parsed {
    /// Returns the input to its connection, unless that has been closed.
    pub(crate) fn deliver(self, clients: &mut Clients) {
        let Parsed { id, input, result, verdict } = self;
        if let Some(connection) = clients.get_mut(id) {
            connection.input.take_back(input, result, verdict);
            clients.schedule(id);
        }
    }
}
