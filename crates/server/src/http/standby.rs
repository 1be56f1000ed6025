//! Answers probes at a host's admin port while its first core does not. This runs in the supervisor.

use std::io;
use std::net::TcpListener;
use std::sync::Arc;

use keypact_console::probes::standby_router;
use keypact_console::serve::serve;
use tokio::sync::watch;

use super::listener::Bounded;
use super::{CONNECTIONS, SILENCE_MAX};
use crate::tls::Tls;

/// Its thread ends when this is dropped.
pub(crate) struct Standby {
    is_active: watch::Sender<bool>,
}

impl Standby {
    pub(crate) fn spawn(listener: &TcpListener, tls: Option<Arc<Tls>>) -> io::Result<Standby> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let listener = {
            let _guard = runtime.enter();
            tokio::net::TcpListener::from_std(listener.try_clone()?)?
        };
        let (is_active, mut changes) = watch::channel(false);
        let listener = Bounded::new(listener, tls, CONNECTIONS, SILENCE_MAX).only_while(changes.clone());
        let run = async move {
            tokio::select! {
                result = serve(Box::new(listener), standby_router()) => {
                    tracing::error!(?result, "the admin HTTP ended");
                }
                _ = changes.wait_for(|_| false) => {}
            }
        };
        std::thread::Builder::new().name("http".to_owned()).spawn(move || runtime.block_on(run))?;
        Ok(Standby { is_active })
    }

    pub(crate) fn set_active(&self, is_active: bool) {
        self.is_active.send_if_modified(|current| std::mem::replace(current, is_active) != is_active);
    }
}
