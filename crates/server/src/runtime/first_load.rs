//! Tells the process when its node first has enough work to be worth more memory.

use std::rc::Rc;
use std::time::Duration;

use super::Engine;

const INTERVAL: Duration = Duration::from_millis(250);
/// More commands in one interval than monitoring sends.
const BUSY_COMMANDS: u64 = 250;
/// A follower may have no clients, but its log shows the work.
const BUSY_LOG_BYTES: u64 = 4 << 20;

impl Engine {
    pub(super) async fn await_first_load(self: Rc<Self>) {
        let Some(on_first_load) = self.core.borrow().setup.options.on_first_load else { return };
        let mut commands_before = 0;
        loop {
            tokio::time::sleep(INTERVAL).await;
            let core = self.core.borrow();
            let commands = core.front.host.world.clients.statistics.lifetime_commands;
            if commands >= commands_before + BUSY_COMMANDS
                || core.io().log.thread.len_bytes() >= BUSY_LOG_BYTES
            {
                return on_first_load();
            }
            commands_before = commands;
        }
    }
}
