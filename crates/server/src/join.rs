//! How a node with an empty data directory gets its identity from a member: `KEYPACT JOIN`.
//!
//! Requests and responses are encrypted and authenticated with a key derived from the join token, so neither the token nor the cluster's
//! secret is exposed without TLS. A response is bound to its request. See `docs/decisions/0039-joining-with-a-token.md`.

use std::fmt;
use std::str::FromStr;

use hmac::{Hmac, KeyInit, Mac};
use keypact_front::host::Host;
use keypact_node::{CLUSTER_VERSION, JoinProgress, Member, Node};
use keypact_resp::{ErrorReply, Value};
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize};
use sha2::Sha256;

use crate::platform::random;
use crate::{Identity, Options, Settings};

/// The code of the error reply to a request that was sealed with another token.
pub const WRONG_TOKEN: &str = "WRONGTOKEN";
const TOKEN_BYTES: std::ops::RangeInclusive<usize> = 16..=512;

pub use crate::options::Token;

/// What a joining node sends, repeatedly.
#[derive(Debug, Serialize, Deserialize)]
pub struct Request {
    /// Its addresses, with the id and incarnation that it was last offered.
    pub member: Member,
    ticket: u128,
    election_timeout_ms: u64,
    etcd_prefix: Option<String>,
    /// The highest cluster version that it supports. Earlier releases ignore the fields from here on as trailing bytes.
    #[serde(deserialize_with = "highest_version")]
    highest_version: u32,
    #[serde(deserialize_with = "trailing_flag")]
    is_gateway: bool,
}

fn trailing_flag<'de, D: Deserializer<'de>>(deserializer: D) -> Result<bool, D::Error> {
    Ok(bool::deserialize(deserializer).unwrap_or(false))
}

/// The request of a release that ends at cluster version 2 lacks the field.
fn highest_version<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u32, D::Error> {
    Ok(u32::deserialize(deserializer).unwrap_or(2))
}

/// What it gets back.
#[derive(Debug, Serialize, Deserialize)]
pub enum Response {
    /// It is a member, and is to store this identity.
    Admitted(Box<Identity>),
    /// It is to ask again as this member.
    Offered(Member),
    /// It is to ask again later, for this reason.
    Waiting(String),
    /// It cannot join, for this reason.
    Refused(String),
    /// The node that was asked has an empty data directory too. It advertises this address.
    Empty(String),
}

impl Request {
    /// The first request of a node with these addresses and settings.
    #[must_use]
    pub fn new(member: Member, settings: &Settings, options: &Options) -> Request {
        Request {
            member: Member { id: 0, ..member },
            ticket: u128::from_le_bytes(random::bytes()),
            election_timeout_ms: settings.node.election_timeout_ms,
            etcd_prefix: options.etcd.as_ref().map(|etcd| etcd.prefix().to_owned()),
            highest_version: CLUSTER_VERSION,
            is_gateway: options.gateway,
        }
    }
}

impl FromStr for Token {
    type Err = String;

    fn from_str(text: &str) -> Result<Token, String> {
        if !TOKEN_BYTES.contains(&text.trim().len()) {
            return Err(format!("a join token has {} to {} bytes", TOKEN_BYTES.start(), TOKEN_BYTES.end()));
        }
        Ok(Token(text.trim().to_owned()))
    }
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Token(..)")
    }
}

fn derive(secret: &[u8], purpose: &str) -> [u8; 32] {
    let mac = Hmac::<Sha256>::new_from_slice(secret).expect("HMAC takes keys of any length");
    mac.chain_update(purpose).finalize().into_bytes().into()
}

impl Token {
    /// The configured token, or else one that all members derive from the cluster's secret.
    #[doc(hidden)]
    pub fn of_member(identity: &Identity, options: &Options) -> Token {
        options.join_token.clone().unwrap_or_else(|| {
            Token(derive(&identity.secret, "keypact join token").map(|byte| format!("{byte:02x}")).concat())
        })
    }

    pub(crate) fn into_text(self) -> String {
        self.0
    }

    /// The argument of `KEYPACT JOIN`.
    #[must_use]
    pub fn seal_request(&self, request: &Request) -> Vec<u8> {
        self.seal(request, &[])
    }

    /// The reply to `KEYPACT JOIN`.
    ///
    /// # Errors
    /// The request was not sealed with this token.
    pub fn reply(
        &self,
        sealed_request: &[u8],
        respond: impl FnOnce(Request) -> Response,
    ) -> Result<Value, ErrorReply> {
        let request =
            self.open(sealed_request, &[]).ok_or(ErrorReply::new(WRONG_TOKEN, "the join token is wrong"))?;
        // The trailing byte shows a gateway that its flag was understood.
        Ok(Value::bulk(self.seal(&(respond(request), true), sealed_request)))
    }

    /// `None` unless `reply` comes from a holder of the token, and answers this request.
    #[must_use]
    pub fn open_response(&self, sealed_request: &[u8], reply: &[u8]) -> Option<Response> {
        let mut response = self.open(reply, sealed_request)?;
        let is_gateway = self.open::<Request>(sealed_request, &[]).is_some_and(|request| request.is_gateway);
        if is_gateway && self.open::<(Response, bool)>(reply, sealed_request).is_none() {
            // It would admit the gateway as a data node. Nothing has happened yet, because a first request names no id.
            return Some(Response::Refused(
                "that node's release has no gateways; upgrade all nodes first".to_owned(),
            ));
        }
        if let Response::Admitted(identity) = &mut response {
            // The field is not serialized.
            identity.joins = true;
        }
        Some(response)
    }

    fn key(&self) -> LessSafeKey {
        let key = derive(self.0.as_bytes(), "keypact join 1");
        LessSafeKey::new(UnboundKey::new(&CHACHA20_POLY1305, &key).expect("the key has 32 bytes"))
    }

    fn seal(&self, message: &impl Serialize, context: &[u8]) -> Vec<u8> {
        let nonce = random::bytes();
        let mut bytes = postcard::to_vec(message).expect("a vector takes any length");
        let sealed = self.key().seal_in_place_append_tag(
            Nonce::assume_unique_for_key(nonce),
            Aad::from(context),
            &mut bytes,
        );
        sealed.expect("the message is short");
        [&nonce[..], &bytes].concat()
    }

    fn open<T: DeserializeOwned>(&self, sealed: &[u8], context: &[u8]) -> Option<T> {
        let (nonce, bytes) = sealed.split_first_chunk::<NONCE_LEN>()?;
        let mut bytes = bytes.to_vec();
        let plain = self
            .key()
            .open_in_place(Nonce::assume_unique_for_key(*nonce), Aad::from(context), &mut bytes)
            .ok()?;
        postcard::from_bytes(plain).ok()
    }
}

/// A member's side of the exchange.
pub(crate) fn respond(
    host: &mut Host,
    identity: &Identity,
    options: &Options,
    request: &Request,
) -> Response {
    if let Some(reason) = mismatch(&host.node, identity, options, request) {
        return Response::Refused(reason);
    }
    let join = if request.is_gateway { Node::join_gateway } else { Node::join };
    match join(&mut host.node, &request.member, request.ticket, host.context, &mut host.world) {
        JoinProgress::Admitted(member) => {
            Response::Admitted(Box::new(identity.of_joining(&member, host.node.catalog().nodes())))
        }
        JoinProgress::Offered(member) => Response::Offered(member),
        JoinProgress::Waiting(reason) => Response::Waiting(reason),
        JoinProgress::Refused(reason) => Response::Refused(reason),
    }
}

/// A setting with which the node could not work in this cluster.
fn mismatch(node: &Node, identity: &Identity, options: &Options, request: &Request) -> Option<String> {
    let (etcd, timeout_ms) = (options.etcd.as_ref(), node.config().election_timeout_ms);
    let (own, theirs) = (&identity.me().resp, &request.member.resp);
    let is_loopback = |address: &str| {
        address.starts_with("localhost:")
            || address.parse::<std::net::SocketAddr>().is_ok_and(|address| address.ip().is_loopback())
    };
    let version = node.cluster_version();
    if request.highest_version < version {
        Some(format!(
            "the cluster is at version {version}, and this node's release supports only up to {}; upgrade it",
            request.highest_version
        ))
    } else if request.etcd_prefix.as_deref() != etcd.map(|etcd| etcd.prefix()) {
        Some(etcd.map_or_else(
            || "the cluster has an embedded catalog; leave out --catalog".to_owned(),
            |etcd| format!("the cluster's catalog is in etcd; pass --catalog {etcd}"),
        ))
    } else if request.election_timeout_ms != timeout_ms {
        Some(format!("election_timeout_ms must be {timeout_ms}, as on the other nodes"))
    } else if is_loopback(own) != is_loopback(theirs) {
        Some(format!(
            "{theirs} cannot join {own}: either all nodes advertise loopback addresses or none does; see --advertise"
        ))
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_token_opens_a_request_and_only_its_request_a_response() {
        let [token, other]: [Token; 2] =
            ["0123456789abcdef", "0123456789abcdeg"].map(|text| text.parse().unwrap());
        let member = Member { id: 1, incarnation: 1, resp: "r".into(), peer: "p".into(), http: "h".into() };
        let identity = Identity::of_new_cluster("test", std::slice::from_ref(&member)).remove(0);
        let request = Request::new(member, &Settings::new("data"), &Options::default());
        let sealed = token.seal_request(&request);
        let admit = |_| Response::Admitted(Box::new(identity.clone()));
        assert!(other.reply(&sealed, admit).is_err());
        assert!((0..sealed.len()).all(|length| token.reply(&sealed[..length], admit).is_err()));
        let Ok(Value::Bulk(reply)) = token.reply(&sealed, admit) else { panic!("the token is right") };
        assert!(!reply.windows(32).any(|window| window == identity.secret));
        assert!(token.open_response(&token.seal_request(&request), &reply).is_none(), "a replay");
        assert!(
            matches!(token.open_response(&sealed, &reply), Some(Response::Admitted(got)) if got.joins && got.secret == identity.secret)
        );
    }

    #[test]
    fn a_gateway_takes_no_offer_from_a_release_that_ignores_its_flag() {
        let token: Token = "0123456789abcdef".parse().unwrap();
        let member = Member { id: 1, incarnation: 1, resp: "r".into(), peer: "p".into(), http: "h".into() };
        for gateway in [false, true] {
            let options = Options { gateway, ..Options::default() };
            let sealed = token.seal_request(&Request::new(member.clone(), &Settings::new("data"), &options));
            let old_reply = token.seal(&Response::Offered(member.clone()), &sealed);
            let is_refused = matches!(token.open_response(&sealed, &old_reply), Some(Response::Refused(_)));
            assert_eq!(is_refused, gateway);
        }
    }
}
