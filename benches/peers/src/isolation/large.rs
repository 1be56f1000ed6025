//! Commands on large values, on one node of Keypact and on Valkey. A time includes receiving the reply.

use std::time::Duration;

use super::client::{Client, shuffled};
use super::{Timing, take_longest_turn_ms};
use crate::compare::Settings;
use crate::error::Failure;
use crate::keypact::Cluster;
use crate::{process, redis};

/// None changes the values that it reads, apart from the owner of pending entries. `N` is their size.
const COMMANDS: [&str; 12] = [
    "ZUNIONSTORE new 2 zset zset2",
    "ZINTERSTORE new 2 zset zset2",
    "ZDIFFSTORE new 2 zset zset2",
    "ZRANGESTORE new zset 1 -1",
    "SORT list STORE new",
    "SINTERSTORE new set set2",
    "SUNIONSTORE new set set2",
    "SDIFFSTORE new set set2",
    "XAUTOCLAIM stream group owner 0 0 COUNT N",
    "SMEMBERS set",
    "ZRANGE zset 0 -1",
    "LRANGE list 0 -1",
];

pub(super) struct Measured {
    pub(super) version: String,
    pub(super) times: Vec<Timing>,
    pub(super) turns: Vec<Timing>,
}

/// Half of `set2` and `zset2` is shared with `set` and `zset`.
async fn load(client: &mut Client, size: u64) -> Result<(), Failure> {
    client.add("ZADD zset", size, |at| format!("{} m{at}", shuffled(at, size))).await?;
    client.add("ZADD zset2", size, |at| format!("{at} m{}", at + size / 2)).await?;
    client.add("SADD set", size, |at| format!("m{at}")).await?;
    client.add("SADD set2", size, |at| format!("m{}", at + size / 2)).await?;
    client.add("RPUSH list", size, |at| shuffled(at, size).to_string()).await?;
    client.repeat(size, |at| format!("XADD stream {}-0 field {at}", at + 1)).await?;
    client.call("XGROUP CREATE stream group 0").await?;
    client.call("XREADGROUP GROUP group first STREAMS stream >").await.map(drop)
}

/// Waits, for up to ten seconds, until the servers have freed what was deleted and finished their checkpoints.
async fn until_idle(pids: &[u32]) {
    let used = || pids.iter().filter_map(|pid| process::cpu_time(*pid)).sum::<Duration>();
    for _ in 0..200 {
        let before = used();
        tokio::time::sleep(Duration::from_millis(50)).await;
        if used() == before {
            return;
        }
    }
}

pub(super) async fn measure(node: &Cluster, settings: &Settings, size: u64) -> Result<Measured, Failure> {
    let valkey = redis::Servers::valkey(settings.folder("valkey")?).await?;
    let pids = [node.pids(), valkey.pids()].concat();
    let mut clients = [Client::connect(node.addresses()[0]).await?, Client::connect(valkey.address()).await?];
    for client in &mut clients {
        load(client, size).await?;
    }
    let timings = |prefix: &str| COMMANDS.map(|command| Timing::new(format!("{prefix}{command}"))).to_vec();
    let (mut times, mut turns) = (timings(""), timings("longest turn: "));
    for round in 0..settings.rounds {
        for (at, command) in COMMANDS.into_iter().enumerate() {
            let line = command.replace(" N", &format!(" {size}")).replace("owner", &format!("owner{round}"));
            let mut replies = [(0, String::new()), (0, String::new())];
            take_longest_turn_ms(&node.addresses()).await?;
            for side in [round % 2, 1 - round % 2] {
                until_idle(&pids).await;
                let reply = clients[side].call(&line).await?;
                clients[side].call("DEL new").await?;
                let Timing { ours_ms, theirs_ms, .. } = &mut times[at];
                if side == 0 { ours_ms } else { theirs_ms }.push(reply.took_ms);
                replies[side] = (reply.scalars, if reply.scalars == 1 { reply.last } else { String::new() });
            }
            if replies[0] != replies[1] {
                return Err(Failure::Wrong(format!("{line}: the replies differ: {replies:?}")));
            }
            turns[at].ours_ms.push(take_longest_turn_ms(&node.addresses()).await?);
            eprintln!(
                "round {} {line}: {:.0} ms, Valkey {:.0} ms",
                round + 1,
                times[at].ours_ms[round],
                times[at].theirs_ms[round]
            );
        }
    }
    Ok(Measured { version: valkey.version().await?, times, turns })
}
