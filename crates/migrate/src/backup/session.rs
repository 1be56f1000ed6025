//! The connection that a backup or restore belongs to.

use std::time::Duration;
use std::{fmt, io};

use keypact_backup::Keyspace;
use keypact_client::Value;
use keypact_resp::ErrorReply;

use crate::failure::Failure;
use crate::link::{Connection, Pipeline};
use crate::server::Server;

/// Longer than a node takes to give up on any step, including the creation of a keyspace.
pub const REPLY_TIMEOUT: Duration = Duration::from_secs(150);

pub enum Error {
    Connection(io::Error),
    Refused(ErrorReply),
    Unexpected,
    Files(keypact_backup::Error),
    /// The files are intact, but their contents do not fit together.
    Invalid(String),
}

impl Error {
    pub fn has_code(&self, code: &str) -> bool {
        matches!(self, Error::Refused(reply) if reply.code == code)
    }

    /// Whether a leader changed under the command, which may or may not have been applied.
    pub fn is_failover(&self) -> bool {
        ["TRYAGAIN", "UNCERTAIN", "CLUSTERDOWN"].iter().any(|code| self.has_code(code))
    }

    /// Whether a drain has moved a replica that the backup was reading.
    pub fn is_displaced(&self) -> bool {
        matches!(self, Error::Refused(reply) if reply.message.ends_with(keypact_node::backup::DRAINED))
    }

    pub fn is_transient(&self) -> bool {
        matches!(self, Error::Connection(_)) || self.has_code("TRYAGAIN")
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Error::Connection(error) => error.fmt(f),
            Error::Refused(reply) if reply.message.starts_with("unknown command") => {
                f.write_str("the server has no BACKUP command: it is an older release, or not Keypact")
            }
            Error::Refused(reply) if reply.code == "ERR" => f.write_str(&reply.message),
            Error::Refused(reply) => reply.fmt(f),
            Error::Unexpected => f.write_str("unexpected reply; use the same release as the cluster"),
            Error::Files(error) => error.fmt(f),
            Error::Invalid(text) => f.write_str(text),
        }
    }
}

impl From<keypact_backup::Error> for Error {
    fn from(error: keypact_backup::Error) -> Error {
        Error::Files(error)
    }
}

impl From<keypact_backup::Error> for Failure {
    fn from(error: keypact_backup::Error) -> Failure {
        let is_damaged = matches!(error, keypact_backup::Error::Damaged { .. });
        if is_damaged { Failure::wrong(error) } else { Failure::cannot(error) }
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        match error {
            Error::Files(error) => error.into(),
            Error::Invalid(text) => Failure::wrong(text),
            error => Failure::cannot(error),
        }
    }
}

enum Transport {
    /// The caller has opened it.
    Client(keypact_client::Connection),
    Host(Connection),
}

pub struct Session(Transport);

/// The reply of `BACKUP INFO`.
pub struct Info {
    /// A keyspace is being created, dropped or split.
    pub is_changing: bool,
    /// Those that can hold replicas.
    pub nodes: usize,
    /// The edges among them. It is 0 if the node's release does not report them.
    pub(crate) edges: usize,
    pub value_limit: usize,
    pub keyspaces: Vec<Keyspace>,
}

impl Session {
    /// Uses an authenticated connection.
    pub fn new(mut connection: keypact_client::Connection) -> Result<Session, Failure> {
        connection.set_reply_timeout(REPLY_TIMEOUT).map_err(Failure::cannot)?;
        Ok(Session(Transport::Client(connection)))
    }

    /// Connects to the first of the nodes that answers, even if it now belongs to another cluster.
    pub fn open_any(server: &Server) -> Result<Session, Error> {
        Session::open(&Server { cluster_id: None, ..server.clone() })
    }

    /// Connects to the first of the cluster's nodes that answers.
    pub(crate) fn open(server: &Server) -> Result<Session, Error> {
        let connection = server.connect().and_then(|peer| Connection::new(peer, REPLY_TIMEOUT));
        Ok(Session(Transport::Host(connection.map_err(Error::Connection)?)))
    }

    pub fn call(&mut self, words: &[&[u8]]) -> Result<Value, Error> {
        let reply = match &mut self.0 {
            Transport::Client(connection) => connection.call(words).map_err(io::Error::other),
            Transport::Host(connection) => {
                let mut command = Pipeline::default();
                command.push(words);
                connection.exchange(&command).map(|mut replies| replies.remove(0))
            }
        };
        match reply.map_err(Error::Connection)? {
            Value::Error(reply) => Err(Error::Refused(reply)),
            value => Ok(value),
        }
    }

    pub fn info(&mut self) -> Result<Info, Error> {
        let Value::Array(pairs) = self.call(&[b"BACKUP", b"INFO"])? else { return Err(Error::Unexpected) };
        let field = |name: &[u8]| {
            pairs.as_chunks::<2>().0.iter().find(|pair| pair[0].as_bytes() == Some(name)).map(|pair| &pair[1])
        };
        match (field(b"nodes"), field(b"value_limit"), field(b"keyspaces")) {
            (Some(&Value::Integer(nodes @ 1..)), Some(&Value::Integer(limit @ 1..)), Some(list)) => {
                let is_changing = field(b"changing") == Some(&Value::Integer(1));
                let edges = match field(b"edges") {
                    Some(&Value::Integer(edges @ 0..)) => edges as usize,
                    _ => 0,
                };
                Ok(Info {
                    is_changing,
                    nodes: nodes as usize,
                    edges,
                    value_limit: limit as usize,
                    keyspaces: keyspaces(list)?,
                })
            }
            _ => Err(Error::Unexpected),
        }
    }
}

pub fn keyspaces(list: &Value) -> Result<Vec<Keyspace>, Error> {
    let Value::Array(rows) = list else { return Err(Error::Unexpected) };
    let text = |value: &Value| String::from_utf8(value.as_bytes()?.to_vec()).ok();
    let parsed = rows.iter().map(|row| {
        let Value::Array(fields) = row else { return None };
        let [name, Value::Integer(database), policy, Value::Integer(keys)] = &fields[..] else { return None };
        Some(Keyspace::new(text(name)?, u8::try_from(*database).ok()?, text(policy)?, keys.unsigned_abs()))
    });
    parsed.collect::<Option<_>>().ok_or(Error::Unexpected)
}
