//! The allowance for background work, and the measurement that it follows.

use keypact_shared::resources::budgets::{BackgroundAllowance, ClientLatency, Work};

use super::Services;

impl Services<'_> {
    /// Charges a step of background work that has been made. Returns when its task may make the next.
    pub fn charge_background(&mut self, work: Work) -> u64 {
        self.env.charge_background(work)
    }

    pub fn background(&mut self) -> &mut BackgroundAllowance {
        &mut self.env.shared.budgets.background
    }

    pub fn client_latency(&mut self) -> &mut ClientLatency {
        &mut self.env.shared.budgets.client_latency
    }
}
