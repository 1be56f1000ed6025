//! How two nodes find out that they belong to one cluster.
//!
//! ```text
//! dialler                                   acceptor
//!   hello  ──────────────────────────────▶
//!          ◀──────────────────────────────  hello, or refusal
//!   proof = HMAC(secret, "dialler" | both hellos) ─▶
//!          ◀── proof = HMAC(secret, "acceptor" | both hellos), or refusal
//!   greeting ───────────────────────────▶   (if both hellos offer probes)
//!          ◀──────────────────────────────  greeting
//! ```
//!
//! A greeting holds the log positions by which a rolled-back directory is recognized.
//!
//! A proof covers both nonces against replay, and the role against reflection. The dialler proves first, so connecting yields no proof.
//! With TLS, all of this runs inside the session and the proofs also cover its channel binding, so the holder of another
//! certificate from the same authority cannot relay them. Without TLS, later frames are not authenticated.
//!
//! ```text
//! frame: length u32, then content; all numbers little-endian. A hello's content:
//!  0 magic "KEYPACTP"        12 features  u64         45 incarnation u64
//!  8 lowest version   u16    20 cluster   16 bytes    53 kind u8: 0 control, 1 bulk
//! 10 highest version  u16    36 zero u8, node u64     54 zero, 3 bytes; nonce, 32 bytes
//! ```

use std::cell::{Cell, RefCell};
use std::io;

use hmac::{Hmac, KeyInit, Mac};
use keypact_node::{Roster, Traffic};
use keypact_protocol::{Incarnation, NodeId};
use sha2::Sha256;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use crate::wire::Cut;

const MAGIC: [u8; 8] = *b"KEYPACTP";
/// The highest peer protocol version that this program speaks.
const VERSION: u16 = lowest_version(keypact_node::CLUSTER_VERSION);
/// Feature bit: greetings follow the proofs, and the connection carries probes.
const FEATURE_PROBES: u64 = 1;
/// Feature bit: the node understands frames about a full disk.
const FEATURE_DISK_STATE: u64 = 2;
const HELLO_BYTES: usize = 89;
const PROOF_BYTES: usize = 32;
/// Length of a refusal: the reason's number.
const REFUSAL_BYTES: usize = 1;

/// The peer protocol version that a cluster requires. Releases that end at cluster version 1 or 2 speak only version 1. From 3 on the
/// two numbers are equal, so a release that is too old for a cluster cannot connect to it.
const fn lowest_version(cluster_version: u32) -> u16 {
    if cluster_version <= 2 { 1 } else { cluster_version as u16 }
}

/// What one side says first.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Hello {
    pub(crate) versions: (u16, u16),
    pub(crate) features: u64,
    pub(crate) cluster: [u8; 16],
    pub(crate) node: NodeId,
    pub(crate) incarnation: Incarnation,
    pub(crate) traffic: Traffic,
    pub(crate) nonce: [u8; 32],
}

impl Hello {
    pub(crate) fn has_probes(&self) -> bool {
        self.features & FEATURE_PROBES != 0
    }

    pub(crate) fn has_disk_state(&self) -> bool {
        self.features & FEATURE_DISK_STATE != 0
    }

    pub(crate) fn encode(&self) -> [u8; HELLO_BYTES] {
        let mut bytes = [0; HELLO_BYTES];
        bytes[..8].copy_from_slice(&MAGIC);
        bytes[8..10].copy_from_slice(&self.versions.0.to_le_bytes());
        bytes[10..12].copy_from_slice(&self.versions.1.to_le_bytes());
        bytes[12..20].copy_from_slice(&self.features.to_le_bytes());
        bytes[20..36].copy_from_slice(&self.cluster);
        bytes[37..45].copy_from_slice(&self.node.0.to_le_bytes());
        bytes[45..53].copy_from_slice(&self.incarnation.0.to_le_bytes());
        bytes[53] = match self.traffic {
            Traffic::Control => 0,
            Traffic::Bulk => 1,
        };
        bytes[57..].copy_from_slice(&self.nonce);
        bytes
    }

    fn decode(bytes: &[u8; HELLO_BYTES]) -> Option<Hello> {
        if bytes[..8] != MAGIC {
            return None;
        }
        let u16_at = |at: usize| u16::from_le_bytes([bytes[at], bytes[at + 1]]);
        let u64_at = |at: usize| {
            let mut number = [0; 8];
            number.copy_from_slice(&bytes[at..at + 8]);
            u64::from_le_bytes(number)
        };
        let traffic = match bytes[53] {
            0 => Traffic::Control,
            1 => Traffic::Bulk,
            _ => return None,
        };
        let mut cluster = [0; 16];
        cluster.copy_from_slice(&bytes[20..36]);
        let mut nonce = [0; 32];
        nonce.copy_from_slice(&bytes[57..]);
        Some(Hello {
            versions: (u16_at(8), u16_at(10)),
            features: u64_at(12),
            cluster,
            node: NodeId(u64_at(37)),
            incarnation: Incarnation(u64_at(45)),
            traffic,
            nonce,
        })
    }
}

/// A handshake that came to nothing.
#[derive(Debug)]
pub(crate) enum Failed {
    /// The connection broke.
    Io(io::Error),
    /// Cut off, for this reason.
    Cut(Cut),
    /// A certificate was rejected, or only one side uses TLS.
    Tls(io::Error),
}

impl From<io::Error> for Failed {
    fn from(error: io::Error) -> Failed {
        match error.get_ref().is_some_and(|cause| cause.is::<rustls::Error>()) {
            true => Failed::Tls(error),
            false => Failed::Io(error),
        }
    }
}

/// What a node must know of its cluster to shake hands.
pub(crate) struct Credentials {
    pub(crate) cluster: [u8; 16],
    pub(crate) node: NodeId,
    pub(crate) incarnation: Incarnation,
    pub(crate) secret: [u8; 32],
    /// Who belongs to the cluster, as far as this node knows now.
    pub(crate) roster: RefCell<Roster>,
    /// Removed ones that are needed until their groups have let them go.
    pub(crate) needed: RefCell<Vec<(NodeId, Incarnation)>>,
    /// As far as this node knows now.
    pub(crate) cluster_version: Cell<u32>,
}

impl Credentials {
    pub(crate) fn hello(&self, traffic: Traffic, nonce: [u8; 32]) -> Hello {
        Hello {
            versions: (lowest_version(self.cluster_version.get()), VERSION),
            features: FEATURE_PROBES | FEATURE_DISK_STATE,
            cluster: self.cluster,
            node: self.node,
            incarnation: self.incarnation,
            traffic,
            nonce,
        }
    }

    /// Whether this hello is one of a member; `expected` if it was dialled.
    fn judge(&self, hello: &Hello, expected: Option<(NodeId, Traffic)>) -> Result<(), Cut> {
        if hello.versions.0 > VERSION || hello.versions.1 < lowest_version(self.cluster_version.get()) {
            return Err(Cut::Version);
        }
        if hello.cluster != self.cluster {
            return Err(Cut::Cluster);
        }
        let is_expected =
            expected.is_none_or(|(node, traffic)| node == hello.node && traffic == hello.traffic);
        if hello.node == self.node || !is_expected {
            return Err(Cut::Stranger);
        }
        if self.needed.borrow().contains(&(hello.node, hello.incarnation)) {
            return Ok(());
        }
        let roster = self.roster.borrow();
        if roster.is_gone(hello.node, hello.incarnation) {
            return Err(Cut::Incarnation);
        }
        let Some(member) = roster.node(hello.node) else { return Err(Cut::Stranger) };
        // A later life than is known comes to ask to be let in: a folder was lost. An earlier one is over. What each may say in its groups
        // they judge by themselves.
        if hello.incarnation.0 < member.incarnation {
            return Err(Cut::Incarnation);
        }
        Ok(())
    }

    /// Over the bytes as they were sent, so that both sides mean the same by all of them.
    fn mac(&self, role: &str, dialler: &[u8; HELLO_BYTES], acceptor: &[u8; HELLO_BYTES]) -> Hmac<Sha256> {
        let mut mac = Hmac::<Sha256>::new_from_slice(&self.secret).expect("HMAC takes keys of any length");
        mac.update(role.as_bytes());
        mac.update(dialler);
        mac.update(acceptor);
        mac
    }
}

const DIALLER: &str = "keypact peer 1 dialler";
const ACCEPTOR: &str = "keypact peer 1 acceptor";

/// The dialling side.
pub(crate) async fn dial<S: AsyncRead + AsyncWrite + Unpin>(
    stream: &mut S,
    me: &Credentials,
    expected: (NodeId, Traffic),
    nonce: [u8; 32],
    binding: &[u8],
) -> Result<Hello, Failed> {
    let mine = me.hello(expected.1, nonce).encode();
    write_frame(stream, &mine).await?;
    let (hello, theirs) = read_hello(stream).await?;
    me.judge(&hello, Some(expected)).map_err(Failed::Cut)?;
    let proof = me.mac(DIALLER, &mine, &theirs).chain_update(binding).finalize().into_bytes();
    write_frame(stream, &proof).await?;
    let proof = read_proof(stream).await?;
    me.mac(ACCEPTOR, &mine, &theirs)
        .chain_update(binding)
        .verify_slice(&proof)
        .map_err(|_| Failed::Cut(Cut::Secret))?;
    Ok(hello)
}

/// The accepting side; returns who it is and which connection.
pub(crate) async fn accept<S: AsyncRead + AsyncWrite + Unpin>(
    stream: &mut S,
    me: &Credentials,
    nonce: [u8; 32],
    binding: &[u8],
) -> Result<Hello, Failed> {
    let (hello, theirs) = read_hello(stream).await?;
    if let Err(cut) = me.judge(&hello, None) {
        return refuse(stream, cut).await;
    }
    let mine = me.hello(hello.traffic, nonce).encode();
    write_frame(stream, &mine).await?;
    let proof = read_proof(stream).await?;
    if me.mac(DIALLER, &theirs, &mine).chain_update(binding).verify_slice(&proof).is_err() {
        return refuse(stream, Cut::Secret).await;
    }
    let proof = me.mac(ACCEPTOR, &theirs, &mine).chain_update(binding).finalize().into_bytes();
    write_frame(stream, &proof).await?;
    Ok(hello)
}

/// Says no, without saying more than that there is a reason.
async fn refuse<S: AsyncWrite + Unpin, T>(stream: &mut S, cut: Cut) -> Result<T, Failed> {
    // It is cut off in any case; whether it hears so is its own affair.
    let _ = write_frame(stream, &[0; REFUSAL_BYTES]).await;
    Err(Failed::Cut(cut))
}

pub(crate) async fn read_greeting<S: AsyncRead + Unpin>(stream: &mut S) -> Result<Vec<u8>, Failed> {
    let length = stream.read_u32_le().await? as usize;
    if length > keypact_storage::GREETING_BYTES_MAX {
        return Err(Failed::Cut(Cut::FrameTooLong));
    }
    let mut greeting = vec![0; length];
    stream.read_exact(&mut greeting).await?;
    Ok(greeting)
}

pub(crate) async fn write_frame<S: AsyncWrite + Unpin>(stream: &mut S, content: &[u8]) -> io::Result<()> {
    let length = u32::try_from(content.len()).expect("handshake frames are short");
    let mut frame = Vec::with_capacity(4 + content.len());
    frame.extend_from_slice(&length.to_le_bytes());
    frame.extend_from_slice(content);
    stream.write_all(&frame).await?;
    stream.flush().await
}

async fn read_hello<S: AsyncRead + Unpin>(stream: &mut S) -> Result<(Hello, [u8; HELLO_BYTES]), Failed> {
    let bytes: [u8; HELLO_BYTES] = read_frame(stream).await?;
    let hello = Hello::decode(&bytes).ok_or(Failed::Cut(Cut::NotAPeer))?;
    Ok((hello, bytes))
}

async fn read_proof<S: AsyncRead + Unpin>(stream: &mut S) -> Result<[u8; PROOF_BYTES], Failed> {
    read_frame(stream).await
}

/// Reads a frame of exactly `N` bytes: nothing is allocated by what a stranger announces.
async fn read_frame<S: AsyncRead + Unpin, const N: usize>(stream: &mut S) -> Result<[u8; N], Failed> {
    let length = stream.read_u32_le().await? as usize;
    if length == REFUSAL_BYTES {
        return Err(Failed::Cut(Cut::Refused));
    }
    if length != N {
        return Err(Failed::Cut(Cut::NotAPeer));
    }
    let mut content = [0; N];
    stream.read_exact(&mut content).await?;
    Ok(content)
}

#[cfg(test)]
mod tests;
