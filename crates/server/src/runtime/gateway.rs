//! Ends a gateway's run once it must join again. The cluster removes an absent gateway, and then refuses its connections without
//! giving a reason, so a gateway cannot tell a removal from an outage.

use std::rc::Rc;
use std::time::Duration;

use super::Engine;
use crate::ServeError;

const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Ten seconds. Counting checks keeps a pause of this process from counting as isolation.
const ISOLATED_CHECKS_MAX: u32 = 40;

impl Engine {
    pub(super) async fn watch_attachment(self: Rc<Self>) {
        let mut isolated_checks = 0;
        let reason = loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let core = self.core.borrow();
            isolated_checks =
                if core.front.host.node.members().reaches_data_node() { 0 } else { isolated_checks + 1 };
            if core.front.stopping.has_begun {
                return;
            } else if core.front.host.node.is_gone() {
                break "this gateway was removed".to_owned();
            } else if isolated_checks >= ISOLATED_CHECKS_MAX {
                let address = &core.setup.identity.me().peer;
                break format!("no node is connected to this gateway; they must be able to reach {address}");
            }
        };
        self.fail(ServeError::detached(&reason));
    }
}
