//! A RESP2 connection whose replies are read piece by piece, since one `DUMP` can be larger than memory.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::time::Duration;

use bytes::BytesMut;
use keypact_node::internal::sorted::SortedMap;
use keypact_resp::{Value, ValueParser, encode_command};

use super::link::{LIMITS, bytes, cluster_id_in, field, integer, is_permanent, items, number, permanent};
use crate::host::{self, Socket, Unreachable};
use crate::server::{LOGIN_PATIENCE, Server, trim_secret, until_judged};

const GREETING_TIMEOUT: Duration = Duration::from_secs(5);
const REPLY_TIMEOUT: Duration = Duration::from_secs(120);
const MAX_LINE_BYTES: u64 = 64 << 10;
/// Redis's limit for a key or value.
const MAX_BULK_BYTES: u64 = 512 << 20;
/// Makes a Keypact connection's reads linearizable, whatever a keyspace's `READS`.
const LATEST: &[&[u8]] = &[b"SESSION", b"SET", b"LATEST"];
const KEYPACT_DATABASES: u64 = 16;
const OTHER_CLUSTER: &str = "a node of another cluster answers at its address";

pub(super) struct Peer(BufReader<Box<dyn Socket>>);

/// The first line of a reply.
pub(super) enum Head {
    Status(String),
    Error(String),
    Integer(i64),
    Null,
    /// Followed by that many bytes and a line end.
    Bulk(u64),
    Array(u64),
}

/// A reply's strings and numbers in order, without its nesting; or its error.
pub(super) type Reply = Result<Vec<Vec<u8>>, String>;

pub(super) fn unexpected() -> io::Error {
    io::Error::other("unexpected reply; is this a Redis port, and does it need TLS?")
}

/// Whether no node of the cluster could be reached, and another cluster has the address of one.
pub(crate) fn has_met_other_cluster(error: &io::Error) -> bool {
    error.to_string().contains(OTHER_CLUSTER)
}

fn is_denial(cause: &str) -> bool {
    ["failed: WRONGPASS", "failed: NOAUTH"].iter().any(|text| cause.contains(text))
}

impl Server {
    /// Tries each address. The failure is permanent if one of them has refused the credentials or the registration.
    pub(super) fn connect(&self) -> io::Result<Peer> {
        until_judged(LOGIN_PATIENCE, || self.connect_to_any())
    }

    fn connect_to_any(&self) -> io::Result<Peer> {
        let mut causes = Vec::new();
        let mut avoided = Vec::new();
        for address in &self.addresses {
            if let Some(obstacle) = self.avoids(address) {
                avoided.push(format!("cannot connect to {address}: {obstacle}"));
                continue;
            }
            match self.connect_to(address) {
                Ok(peer) => return Ok(peer),
                Err(error) if self.registration.is_some() && is_permanent(&error) => return Err(error),
                // A port without TLS waits for the end of a command that the handshake never sends.
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    causes.push(format!("cannot connect to {address}: no answer; does that port use TLS?"))
                }
                Err(error) => {
                    causes.push(format!("cannot connect to {address}: {}", host::explain_tls(&error)))
                }
            }
        }
        let is_denied = causes.iter().any(|cause| is_denial(cause));
        let causes = [causes, avoided].concat().join("; ");
        Err(if is_denied { permanent(causes) } else { io::Error::other(causes) })
    }

    /// The name under which an address is judged. After a recovery, one that is foreign to the old cluster is right for the new one.
    pub(crate) fn destination(&self, address: &str) -> String {
        format!("{address} {}", self.cluster_id.as_deref().unwrap_or_default())
    }

    /// Why an advertised address is not worth an attempt now. It is then probed again.
    pub(crate) fn avoids(&self, address: &str) -> Option<String> {
        let obstacle = self.reachability.obstacle(&self.destination(address))?;
        self.probe(address);
        Some(obstacle)
    }

    /// Finds out in the background whether an advertised address leads to this cluster from here.
    pub(crate) fn probe(&self, address: &str) {
        // A probe must not count as a connection of the tool.
        let server = Server { client_name: None, registration: None, ..self.at(address) };
        self.reachability.probe(&self.destination(address), move || {
            server.connect_to(&server.addresses[0]).map(drop).map_err(|error| {
                let cause = match error.kind() {
                    io::ErrorKind::WouldBlock => "no answer".to_owned(),
                    _ => error.to_string(),
                };
                // The cluster has accepted these credentials at another address.
                let is_foreign = cause == OTHER_CLUSTER || is_denial(&cause);
                Unreachable { cause, is_foreign }
            })
        });
    }

    fn connect_to(&self, address: &str) -> io::Result<Peer> {
        let socket = host::connect(address, self.credentials.tls.clone())?;
        let mut peer = Peer(BufReader::with_capacity(1 << 16, socket));
        peer.set_timeout(GREETING_TIMEOUT)?;
        let user = self.credentials.user.as_deref().filter(|user| !user.is_empty());
        let password = self.credentials.password.as_deref().map(trim_secret).unwrap_or_default();
        if user.is_some() || !password.is_empty() {
            match peer.call(&[b"AUTH", user.unwrap_or("default").as_bytes(), password.as_bytes()])? {
                Ok(_) => {}
                // Redis has users since 6.0.
                Err(error) if user.is_none() && error.starts_with("ERR wrong number of arguments") => {
                    peer.require(&[b"AUTH", password.as_bytes()])?;
                }
                Err(error) => return Err(io::Error::other(format!("AUTH failed: {error}"))),
            }
        }
        if let Err(error) = peer.call(&[b"PING"])?
            && !error.starts_with("NOPERM")
        {
            return Err(io::Error::other(format!("PING failed: {error}")));
        }
        if let Some(expected) = &self.cluster_id {
            let info = peer.call(&[b"INFO", b"server"])?.unwrap_or_default().concat();
            if cluster_id_in(&String::from_utf8_lossy(&info)) != expected {
                return Err(io::Error::other(OTHER_CLUSTER));
            }
        }
        // Other servers refuse it, and their primaries have no stale reads.
        if let Err(error) = peer.call(LATEST)?
            && ["TRYAGAIN", "CLUSTERDOWN"].iter().any(|code| error.starts_with(code))
        {
            return Err(io::Error::other(format!("SESSION failed: {error}")));
        }
        if let Some(name) = &self.client_name {
            drop(peer.call(&[b"CLIENT", b"SETNAME", name.as_bytes()])?);
        }
        if let Some(registration) = &self.registration {
            registration.attach(&mut peer)?;
        }
        peer.set_timeout(REPLY_TIMEOUT).map(|()| peer)
    }
}

impl Peer {
    pub(super) fn set_timeout(&self, timeout: Duration) -> io::Result<()> {
        self.0.get_ref().set_read_timeout(timeout)
    }

    /// Appends whatever has arrived. Returns `false` if nothing did before the timeout.
    pub(super) fn read_into(&mut self, input: &mut BytesMut) -> io::Result<bool> {
        let length = match self.0.fill_buf() {
            Ok([]) => return Err(io::Error::other("the server closed the connection")),
            Ok(bytes) => {
                input.extend_from_slice(bytes);
                bytes.len()
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => return self.read_into(input),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => 0,
            Err(error) => return Err(error),
        };
        self.0.consume(length);
        Ok(length > 0)
    }

    pub(super) fn send_encoded(&mut self, commands: &[u8]) -> io::Result<()> {
        self.0.get_mut().write_all(commands)?;
        self.0.get_mut().flush()
    }

    pub(super) fn send(&mut self, command: &[&[u8]]) -> io::Result<()> {
        let mut bytes = BytesMut::new();
        encode_command(command, &mut bytes);
        self.send_encoded(&bytes)
    }

    pub(super) fn head(&mut self) -> io::Result<Head> {
        let mut line = Vec::new();
        match self.body(MAX_LINE_BYTES).read_until(b'\n', &mut line) {
            Ok(0) => return Err(io::Error::other("the server closed the connection")),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                return Err(io::ErrorKind::TimedOut.into());
            }
            result => result?,
        };
        let [kind, text @ .., b'\r', b'\n'] = &line[..] else { return Err(unexpected()) };
        let text = String::from_utf8_lossy(text);
        Ok(match (kind, text.parse::<i64>()) {
            (b'+', _) => Head::Status(text.into_owned()),
            (b'-', _) => Head::Error(text.replace(char::is_control, " ")),
            (b':', Ok(number)) => Head::Integer(number),
            (b'$' | b'*', Ok(-1)) => Head::Null,
            (b'$', Ok(length @ 0..)) => Head::Bulk(length as u64),
            (b'*', Ok(count @ 0..)) => Head::Array(count as u64),
            _ => return Err(unexpected()),
        })
    }

    pub(super) fn body(&mut self, length: u64) -> io::Take<&mut dyn BufRead> {
        (&mut self.0 as &mut dyn BufRead).take(length)
    }

    /// Discards the `unread` bytes of a bulk string, and its line end.
    pub(super) fn end_bulk(&mut self, unread: u64) -> io::Result<()> {
        if unread > 0 {
            io::copy(&mut self.body(unread), &mut io::sink())?;
        }
        self.0.read_exact(&mut [0; 2])
    }

    pub(super) fn reply(&mut self) -> io::Result<Reply> {
        let (mut items, mut error, mut remaining) = (Vec::new(), None, 1_u64);
        while remaining > 0 {
            remaining -= 1;
            match self.head()? {
                Head::Status(text) => items.push(text.into_bytes()),
                Head::Integer(number) => items.push(number.to_string().into_bytes()),
                Head::Error(text) => error = Some(text),
                Head::Null => {}
                Head::Array(count) => remaining = remaining.saturating_add(count),
                Head::Bulk(length @ ..=MAX_BULK_BYTES) => {
                    let mut bytes = vec![0; length as usize];
                    self.0.read_exact(&mut bytes)?;
                    self.end_bulk(0)?;
                    items.push(bytes);
                }
                Head::Bulk(_) => return Err(unexpected()),
            }
        }
        Ok(error.map_or(Ok(items), Err))
    }

    pub(super) fn call(&mut self, command: &[&[u8]]) -> io::Result<Reply> {
        self.send(command)?;
        self.reply()
    }

    /// Treats an error reply as fatal.
    pub(super) fn require(&mut self, command: &[&[u8]]) -> io::Result<Vec<Vec<u8>>> {
        self.call(command)?
            .map_err(|error| io::Error::other(format!("{} failed: {error}", command[0].escape_ascii())))
    }

    pub(super) fn info(&mut self, section: &str) -> io::Result<String> {
        Ok(String::from_utf8_lossy(&self.require(&[b"INFO", section.as_bytes()])?.concat()).into_owned())
    }

    fn is_keypact(&mut self) -> io::Result<bool> {
        Ok(self.info("server")?.contains("\nkeypact_version:"))
    }

    /// Whether the server knows the command. Without its arguments, that does nothing.
    pub(super) fn knows(&mut self, name: &str) -> io::Result<bool> {
        Ok(!self.call(&[name.as_bytes()])?.is_err_and(|error| error.starts_with("ERR unknown command")))
    }

    /// Does at a node of an earlier release what [`LATEST`] does at a current one. If the user may not, the error is a warning to show.
    pub(super) fn rule_out_stale_reads(&mut self) -> io::Result<Result<(), String>> {
        if self.call(LATEST)?.is_ok() || !self.knows("KEYSPACE")? {
            return Ok(Ok(()));
        }
        match self.set_token_beyond_logs() {
            Err(error)
                if ["failed: NOPERM", "failed: UNSUPPORTED"]
                    .iter()
                    .any(|text| error.to_string().contains(text)) =>
            {
                Ok(Err(format!(
                    "warning: if a keyspace has READS stale, its copy may lack the latest writes. At a source of an earlier release, \
                 ruling that out needs +keyspace|list +keyspace|info +session ({error})"
                )))
            }
            result => result.map(Ok),
        }
    }

    /// Only a leader answers a read with such a token, and only after it has confirmed that it leads.
    fn set_token_beyond_logs(&mut self) -> io::Result<()> {
        let mut token = String::from("s1");
        let keyspaces = self.require_value(&[b"KEYSPACE", b"LIST"])?;
        for keyspace in
            items(&keyspaces).iter().filter(|keyspace| bytes(field(keyspace, "reads")) == b"stale")
        {
            let info = self.require_value(&[b"KEYSPACE", b"INFO", bytes(field(keyspace, "name"))])?;
            let groups = items(field(&info, "layout")).iter().filter_map(|row| integer(field(row, "group")));
            token.extend(groups.map(|group| format!("-{group}.{0}.{0}", i64::MAX)));
        }
        if token.contains('-') {
            self.require(&[b"SESSION", b"SET", token.as_bytes()])?;
        }
        Ok(())
    }

    /// As [`Peer::require`], but the reply keeps its nesting.
    fn require_value(&mut self, command: &[&[u8]]) -> io::Result<Value> {
        self.send(command)?;
        let mut input = BytesMut::new();
        let mut parser = ValueParser::new(LIMITS);
        loop {
            match parser.next(&mut input).map_err(io::Error::other)? {
                Some(Value::Error(error)) => {
                    return Err(io::Error::other(format!("{} failed: {error}", command[0].escape_ascii())));
                }
                Some(value) => return Ok(value),
                None if self.read_into(&mut input)? => {}
                None => return Err(io::ErrorKind::TimedOut.into()),
            }
        }
    }

    /// The number of keys in each database that holds some. Changes the selected one.
    ///
    /// With `only`, the others may be missing, since counting their keys would need their partitions.
    pub(super) fn key_counts(&mut self, only: Option<u64>) -> io::Result<SortedMap<u64, u64>> {
        let is_keypact = self.is_keypact()?;
        let mut databases = SortedMap::new();
        if !is_keypact || only.is_some() {
            let row = |line: &str| {
                let (database, fields) = line.strip_prefix("db")?.split_once(':')?;
                let keys = fields.split(',').find_map(|field| field.strip_prefix("keys=")?.parse().ok());
                Some((database.parse().ok()?, keys.unwrap_or(0)))
            };
            databases = self.info("keyspace")?.lines().filter_map(row).collect();
        }
        // The `INFO` of an earlier release counts only the node's own replicas.
        let is_counted = |database: &u64| is_keypact && only.is_none_or(|only| only == *database);
        for database in (0..KEYPACT_DATABASES).filter(is_counted) {
            databases.remove(&database);
            self.require(&[b"SELECT", database.to_string().as_bytes()])?;
            let keys = self.require(&[b"DBSIZE"])?.concat();
            if keys != b"0" {
                databases.insert(database, number(&keys).unwrap_or(0));
            }
        }
        Ok(databases)
    }
}
