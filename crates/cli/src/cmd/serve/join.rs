//! Asks the nodes named by `--join` for an identity, and meanwhile tells other new nodes that this one has none.
//!
//! Invariant: silence never leads to a new cluster. A node that does not answer may hold the old one.

use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use bytes::BytesMut;
use keypact_client::{Timeouts, Value};
use keypact_node::Member;
use keypact_node::internal::sorted::SortedMap;
use keypact_resp::{Limits, ValueParser, Version};
use keypact_server::Identity;
use keypact_server::join::{Request, Response, Token, WRONG_TOKEN};

use crate::config::{Config, FirstStart};
use crate::connect::Credentials;
use crate::failure::Failure;
use crate::probe::Asking;
use crate::tls::node_tls_config;

const TIMEOUTS: Timeouts = Timeouts { connect: Duration::from_secs(2), answer: Duration::from_secs(3) };
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Limits on a request to this node, which answers one at a time.
const READ_TIMEOUT: Duration = Duration::from_millis(500);
const READS_MAX: usize = 4;

pub(super) enum Outcome {
    Admitted(Box<Identity>),
    /// No listed node belongs to a cluster, and this one is to create it.
    AllEmpty,
    Stopped,
}

struct Joiner<'a> {
    config: &'a Config,
    token: &'a Token,
    credentials: Credentials,
    request: Request,
}

pub(super) fn run(
    config: &Config,
    member: Member,
    listener: &TcpListener,
    is_stopped: &AtomicBool,
) -> Result<Outcome, Failure> {
    let token = config.options.join_token.as_ref().ok_or_else(|| {
        Failure::cannot("--join needs --join-token, --join-token-file or KEYPACT_JOIN_TOKEN; `keypact node token` prints the token")
    })?;
    check_certificate(config, &member)?;
    let (own, is_done) = (member.resp.clone(), AtomicBool::new(false));
    let request = Request::new(member, &config.settings, &config.options);
    let mut joiner = Joiner { config, token, credentials: credentials(config)?, request };
    listener.set_nonblocking(true).map_err(Failure::cannot)?;
    thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                match listener.accept() {
                    // A node whose request fails asks again.
                    Ok((stream, _)) => _ = answer(stream, token, &own),
                    Err(_) => thread::sleep(POLL_INTERVAL / 5),
                }
            }
        });
        let outcome = joiner.poll(&own, is_stopped);
        is_done.store(true, Ordering::Relaxed);
        outcome
    })
}

/// A node with a certificate that its peers reject would become a member that can never start.
fn check_certificate(config: &Config, member: &Member) -> Result<(), Failure> {
    let Some(files) = &config.options.tls else { return Ok(()) };
    keypact_server::internal::check_certificate(files, &member.peer).map_err(|problem| {
        Failure::cannot(format!(
            "{problem}\nThe node has not joined. It would advertise {}; see --advertise and `keypact cert`.",
            member.resp
        ))
    })
}

/// The cluster recognizes a replacement by its address, so another id than the configured one usually means a wrong address.
fn check_offer(configured_id: Option<u64>, offer: &Member) -> Result<(), Failure> {
    match configured_id {
        Some(id) if id != offer.id => Err(Failure::cannot(format!(
            "the configuration is for node {id}, but at {} this node would join as node {}. To replace node {id}, set \
             --advertise to its address in `keypact node list`. Change the `id` setting only if this is meant to be another node",
            offer.resp, offer.id
        ))),
        _ => Ok(()),
    }
}

/// With these, this node reaches the client ports of the others.
fn credentials(config: &Config) -> Result<Credentials, Failure> {
    let tls = config.options.tls.as_ref().map(node_tls_config).transpose()?;
    Ok(Credentials { tls, ..Credentials::default() })
}

/// Asks the nodes of the identity's cluster for their status, as the built-in user.
pub(super) fn asking_as_operator(config: &Config, identity: &Identity) -> Result<Asking, Failure> {
    let user = Some(Identity::OPERATOR.to_owned());
    let credentials = Credentials { user, password: identity.operator_password(), ..credentials(config)? };
    Ok(Asking::new(credentials, STATUS_TIMEOUT))
}

impl Joiner<'_> {
    fn poll(&mut self, own: &str, is_stopped: &AtomicBool) -> Result<Outcome, Failure> {
        let FirstStart { join, bootstrap, join_timeout_ms, .. } = &self.config.first_start;
        let others: Vec<&String> = join.iter().filter(|address| *address != own).collect();
        if others.is_empty() {
            return Err(Failure::cannot("--join names only this node: list the other nodes too"));
        }
        let (began, mut reasons) = (Instant::now(), SortedMap::new());
        while !is_stopped.load(Ordering::Relaxed) {
            let mut empty = 0;
            for address in &others {
                let reason = match self.ask(address) {
                    Response::Admitted(identity) => return Ok(Outcome::Admitted(identity)),
                    Response::Refused(reason) => {
                        return Err(Failure::cannot(format!("cannot join through {address}: {reason}")));
                    }
                    Response::Offered(member) => {
                        check_offer(self.config.id, &member)?;
                        self.request.member = member;
                        continue;
                    }
                    Response::Empty(advertised) => {
                        empty += usize::from(advertised != own);
                        format!(
                            "it has no cluster either; the node with --bootstrap and --advertise {} creates one",
                            join[0]
                        )
                    }
                    Response::Waiting(reason) => reason,
                };
                if reasons.insert(address, reason.clone()).as_ref() != Some(&reason) {
                    tracing::info!(address, reason, "waiting to join");
                }
            }
            if *bootstrap && join[0] == own && empty == others.len() {
                return Ok(Outcome::AllEmpty);
            }
            if began.elapsed() >= Duration::from_millis(*join_timeout_ms) {
                let lines: String =
                    reasons.iter().map(|(address, reason)| format!("\n  {address}: {reason}")).collect();
                return Err(Failure::cannot(format!("could not join within {join_timeout_ms} ms{lines}")));
            }
            thread::sleep(POLL_INTERVAL);
        }
        Ok(Outcome::Stopped)
    }

    fn ask(&self, address: &str) -> Response {
        self.call(address, &self.credentials, &self.request).unwrap_or_else(|reason| {
            if self.credentials.tls.is_none() {
                return Response::Waiting(reason);
            }
            // A waiting node answers without TLS. The fresh request names no id, so a member cannot admit it.
            let probe =
                Request::new(self.request.member.clone(), &self.config.settings, &self.config.options);
            match self.call(address, &Credentials::default(), &probe) {
                Ok(response @ (Response::Empty(_) | Response::Refused(_))) => response,
                Ok(_) => Response::Refused("the cluster does not use TLS, but this node does".to_owned()),
                Err(_) => Response::Waiting(reason),
            }
        })
    }

    fn call(&self, address: &str, credentials: &Credentials, request: &Request) -> Result<Response, String> {
        let sealed = self.token.seal_request(request);
        let reply = credentials
            .open(address, TIMEOUTS)
            .and_then(|mut connection| connection.call(&[b"KEYPACT", b"JOIN", &sealed]));
        match reply.map_err(|error| error.to_string())? {
            Value::Error(error) if error.code == WRONG_TOKEN => {
                Ok(Response::Refused(
                    "the join token is wrong; `keypact node token` prints the right one, which a recovery can change".to_owned(),
                ))
            }
            Value::Error(error)
                if error.message.contains("requires TLS") && self.credentials.tls.is_none() =>
            {
                Ok(Response::Refused(
                    "the cluster uses TLS: set tls_cert, tls_key and tls_ca; see `keypact cert`".to_owned(),
                ))
            }
            Value::Error(error) => Err(error.to_string()),
            reply => reply
                .as_bytes()
                .and_then(|reply| self.token.open_response(&sealed, reply))
                .ok_or("the reply is not authentic".to_owned()),
        }
    }
}

/// Answers one command on the client port.
fn answer(mut stream: TcpStream, token: &Token, own: &str) -> io::Result<()> {
    stream.set_nonblocking(false)?;
    stream.set_read_timeout(Some(READ_TIMEOUT))?;
    let (mut parser, mut input, mut chunk) =
        (ValueParser::new(Limits::default()), BytesMut::new(), [0; 4_096]);
    let mut reply = Value::error("LOADING", "this node is waiting to join a cluster");
    for _ in 0..READS_MAX {
        let length = stream.read(&mut chunk)?;
        input.extend_from_slice(&chunk[..length]);
        let Some(parsed) = parser.next(&mut input).transpose() else { continue };
        if let Ok(Value::Array(words)) = parsed
            && let [_, Value::Bulk(verb), Value::Bulk(sealed)] = words.as_slice()
            && verb == "JOIN"
        {
            reply = token.reply(sealed, |_| Response::Empty(own.to_owned())).unwrap_or_else(Value::from);
        }
        break;
    }
    let mut output = BytesMut::new();
    reply.encode(Version::Resp2, &mut output);
    stream.write_all(&output)
}
