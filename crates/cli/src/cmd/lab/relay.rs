//! TCP relays in front of the nodes' peer ports, which can partition the network without privileges.

use std::io;
use std::net::SocketAddr;

use tokio::io::{AsyncReadExt, AsyncWriteExt, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

/// Where the dialling node's id lies in the first frame of the peer handshake, whose layout is fixed.
const DIALLER_OFFSET: usize = 41;

/// The relays stop when this is dropped.
pub(super) struct Relays {
    isolated: watch::Sender<Option<u64>>,
}

impl Relays {
    /// Starts a relay for each of `targets`, the peer addresses of nodes 1, 2, ... Returns the relays' addresses.
    pub(super) fn start(targets: &[String]) -> io::Result<(Relays, Vec<SocketAddr>)> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
        let (isolated, mut changes) = watch::channel(None);
        let mut addresses = Vec::new();
        for (node, target) in (1..).zip(targets.iter().cloned()) {
            let listener = runtime.block_on(TcpListener::bind(SocketAddr::from(([127, 0, 0, 1], 0))))?;
            addresses.push(listener.local_addr()?);
            let changes = changes.clone();
            runtime.spawn(async move {
                while let Ok((stream, _)) = listener.accept().await {
                    tokio::spawn(relay(stream, node, target.clone(), changes.clone()));
                }
            });
        }
        let run = move || runtime.block_on(async { while changes.changed().await.is_ok() {} });
        std::thread::Builder::new().name("relay".to_owned()).spawn(run)?;
        Ok((Relays { isolated }, addresses))
    }

    /// Stalls all connections from and to this node, as dropped packets would. `None` lets them continue.
    pub(super) fn isolate(&self, node: Option<u64>) {
        self.isolated.send_replace(node);
    }
}

async fn relay(
    mut inbound: TcpStream,
    node: u64,
    target: String,
    mut isolated: watch::Receiver<Option<u64>>,
) -> io::Result<()> {
    let mut head = [0; DIALLER_OFFSET];
    inbound.read_exact(&mut head).await?;
    let dialler = inbound.read_u64_le().await?;
    let mut copying = std::pin::pin!(async {
        let mut outbound = TcpStream::connect(target).await?;
        inbound.set_nodelay(true)?;
        outbound.set_nodelay(true)?;
        outbound.write_all(&head).await?;
        outbound.write_u64_le(dialler).await?;
        copy_bidirectional(&mut inbound, &mut outbound).await.map(drop)
    });
    loop {
        let is_cut = isolated.borrow_and_update().is_some_and(|cut| cut == node || cut == dialler);
        tokio::select! {
            biased;
            changed = isolated.changed() => changed.map_err(io::Error::other)?,
            result = &mut copying, if !is_cut => return result,
        }
    }
}
