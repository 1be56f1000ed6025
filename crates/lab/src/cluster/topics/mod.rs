//! The clients of preset `topics`: four publishers and four subscribers per order. See [`history`] for what is checked.

mod clients;
mod history;

use keypact_checker::DeliveryOrder;
use keypact_simulator::{MILLISECOND_NS, Random};

pub(super) use self::clients::{Settings, TopicWorkload};
use super::swarm::plan::Plan;
use super::swarm::settings::Setting;
use crate::clients::Driver;

/// Counters of received messages and of disconnected subscribers, by order.
pub(super) const RECEIVED: [&str; 3] = ["fifo-received", "causal-received", "total-received"];
pub(super) const DISCONNECTED: [&str; 3] = ["fifo-gap", "causal-gap", "total-gap"];

pub(super) fn draw_clients(plan: &mut Plan, random: &mut Random) -> (Driver<TopicWorkload>, ()) {
    let loses_disks = plan.loses_disks();
    let retains_all = random.chance(500_000) && !loses_disks;
    if retains_all {
        plan.settings.push(Setting::SegmentBytes(4 << 20));
    } else {
        // Each order then retains 2 KiB.
        plan.settings.push(Setting::LogLimitBytes(&[32 << 10]));
    }
    let think_max_ns = random.pick(&[150, 400]) * MILLISECOND_NS;
    let settings = Settings { clients_per_topic: 8, think_max_ns, retains_all, loses_disks };
    let mut orders = DeliveryOrder::ALL.to_vec();
    random.shuffle(&mut orders);
    orders.truncate(random.pick(&[1, 2, 3]));
    (Driver::new(TopicWorkload::new(settings, &orders)), ())
}
