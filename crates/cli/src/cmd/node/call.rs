//! Sends `KEYSPACE` commands to any node of the cluster.

use std::time::Duration;

use keypact_client::{Connection, Timeouts, Value};
use serde_json::Value as Json;

use super::{PORT, Target};
use crate::cmd::keyspace::render::to_json;
use crate::failure::Failure;

/// A node answers within its command timeout, 10 s by default, unless it hangs.
const TIMEOUTS: Timeouts = Timeouts { connect: Duration::from_secs(2), answer: Duration::from_secs(60) };

impl Target {
    /// Sends `KEYSPACE` with these arguments, at most once.
    pub(crate) fn keyspace(&self, arguments: &[&str]) -> Result<Json, Failure> {
        let words: Vec<&[u8]> = ["KEYSPACE"].iter().chain(arguments).map(|word| word.as_bytes()).collect();
        match self.connect()?.call(&words) {
            Ok(Value::Error(error)) if error.code == "ERR" || error.code == "UNSUPPORTED" => {
                Err(Failure::wrong(format!("refused: {}", error.message)))
            }
            Ok(Value::Error(error)) => Err(Failure::cannot(error)),
            Ok(reply) => Ok(to_json(&reply)),
            Err(error) => Err(Failure::cannot(format!("{error}; the outcome is not known"))),
        }
    }

    /// A RESP3 connection to the node that was named, or once that is gone, to another member of its cluster.
    fn connect(&self) -> Result<Connection, Failure> {
        // A node that is too busy to report its status in time may still take the command.
        let is_first = self.known.borrow().is_empty();
        let is_alone = is_first && self.first_answer().is_err();
        let named = self.port.or(is_alone.then_some(PORT)).map(|port| format!("{}:{port}", self.host));
        let mut cause = String::new();
        for address in named.iter().chain(self.known.borrow().iter()) {
            let connection = Connection::open(address, TIMEOUTS).and_then(|mut connection| {
                self.password.iter().try_for_each(|password| connection.auth(password))?;
                connection.call(&[b"HELLO", b"3"]).map(|_| connection)
            });
            match connection {
                Ok(connection) => return Ok(connection),
                Err(error) => cause = format!("{address}: {error}"),
            }
        }
        Err(Failure::cannot(format!(
            "no node of the cluster answers ({cause}); name one with --host and --port"
        )))
    }
}
