//! `SWAPDB` at every node. The catalog's leader runs the swap (`leader/swaps.rs`).

use keypact_catalog::{DATABASES, Swap};
use keypact_data::Command;
use keypact_resp::Value;
use keypact_router::Services;

use crate::controller::{MILLISECOND_NS, RESUME_TIMER};
use crate::message::Message;
use crate::uplink::CatalogLeader;

/// The command's databases, or its error.
pub(crate) fn databases(cx: &Services<'_>, command: &Command) -> Result<[u8; 2], Value> {
    let index = |at: usize, which: &str| {
        let text = str::from_utf8(command.argument(at).unwrap_or_default()).unwrap_or_default();
        let index = text.parse::<i32>().ok().filter(|index| index.to_string() == text);
        index.ok_or_else(|| Value::error("ERR", format!("invalid {which} DB index")))
    };
    if cx.options().local_scans {
        return Err(Value::error("ERR", "SWAPDB is not allowed in cluster mode"));
    }
    let indices = [index(1, "first")?, index(2, "second")?];
    if !indices.iter().all(|index| (0..DATABASES as i32).contains(index)) {
        return Err(Value::error("ERR", "DB index is out of range"));
    }
    Ok(indices.map(|index| index as u8))
}

/// Tells the catalog's leader when this node's commands no longer delay a swap.
#[derive(Debug, Default)]
pub(crate) struct Drain {
    /// What was reported since the last tick. Messages can be lost, and the leader can change.
    reported: Option<Swap>,
}

impl Drain {
    pub(crate) fn tick(&mut self) {
        self.reported = None;
    }

    pub(crate) fn flush(&mut self, cx: &mut Services<'_>, leader: Option<CatalogLeader>) {
        let swap = cx.catalog().databases().pending_swap().filter(|swap| self.reported != Some(*swap));
        let Some((swap, leader)) = swap.zip(leader) else { return };
        if cx.connections().is_drained_for(swap, cx.catalog()) {
            self.reported = Some(swap);
            Message::Drained(swap).send(cx, leader.node);
        } else {
            cx.set_timer(RESUME_TIMER, cx.now_ns() + MILLISECOND_NS);
        }
    }
}
