//! Nodes that come, go, and lose their folders, with real processes under load.

use std::collections::BTreeSet;
use std::fs;
use std::io::{BufRead, BufReader, Read};
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use crate::support::{
    Folder, LIMIT, TakenPort, Up, bulk, eventually, free_port, keypact, lives, signal, text,
};
use keypact_client::{Connection, Outcome, Timeouts, Value};
use keypact_node::Member;
use serde_json::Value as Json;

/// `keypact node WORDS` of this cluster, asked at node `index`.
fn node(up: &Up, dir: &Path, index: u16, words: &[&str]) -> Output {
    node_command(up, dir, index, words).output().expect("the binary runs")
}

fn node_command(up: &Up, dir: &Path, index: u16, words: &[&str]) -> Command {
    let port = (up.port + index).to_string();
    let mut command = keypact();
    command.arg("node").args(words).args(["--port", &port]);
    if words[0] == "add" {
        command.arg("--dir").arg(dir);
    }
    command
}

fn list(up: &Up, dir: &Path, index: u16) -> Option<Json> {
    serde_json::from_slice(&node(up, dir, index, &["list", "--json"]).stdout).ok()
}

/// Whether exactly these nodes, under these lives, vote in both groups and answer.
fn is_made_of(list: &Json, expected: &[(u64, u64)]) -> bool {
    let rows = list["nodes"].as_array().expect("a list");
    let seen: Vec<(u64, u64)> = rows
        .iter()
        .filter(|row| row["alive"] == true)
        .filter(|row| ["catalog", "default"].iter().all(|group| row["groups"][group]["seat"] == "voter"))
        .filter_map(|row| Some((row["id"].as_u64()?, row["incarnation"].as_u64()?)))
        .collect();
    seen == expected && rows.len() == expected.len()
}

fn leader_of(list: &Json, group: &str) -> Option<u64> {
    let rows = list["nodes"].as_array()?;
    rows.iter().find(|row| row["groups"][group]["leads"] == true)?["id"].as_u64()
}

/// Whether node `index` takes node `id` for alive.
fn hears(up: &Up, index: u16, id: u64) -> bool {
    let Ok(Value::Bulk(json)) = up.connect(index).call(&[b"KEYPACT", b"STATUS"]) else { return true };
    let status: Json = serde_json::from_slice(&json).expect("a status is JSON");
    let nodes = status["nodes"].as_array().expect("a list");
    nodes.iter().any(|node| node["id"] == id && node["alive"] == true)
}

/// Writes keys of its own through the nodes at these ports, moving on when one is gone; what was acknowledged.
fn write_until(ports: &[u16], writer: usize, stop: &AtomicBool) -> Vec<String> {
    let mut acknowledged = Vec::new();
    let (mut at, mut connection): (usize, Option<Connection>) = (writer, None);
    let deadline = Instant::now() + LIMIT;
    for number in 0.. {
        if stop.load(Ordering::Relaxed) || Instant::now() > deadline {
            break;
        }
        let Some(open) = connection.as_mut() else {
            at += 1;
            let address = format!("127.0.0.1:{}", ports[at % ports.len()]);
            connection = Connection::open(&address, Timeouts::default()).ok();
            continue;
        };
        let key = format!("k-{writer}-{number}");
        let result = open.call(&[b"SET", key.as_bytes(), key.as_bytes()]);
        match Outcome::of_call(&result) {
            Outcome::Applied => acknowledged.push(key),
            // Refused by a node that can't serve: another may.
            _ => connection = None,
        }
    }
    acknowledged
}

/// Runs `story` while clients write, and then looks for each acknowledged key at each of the nodes that shall be there.
fn under_load(ports: &[u16], readers: &[u16], story: impl FnOnce(&dyn Fn())) {
    let stop = AtomicBool::new(false);
    let written = |port: u16| match Connection::open(&format!("127.0.0.1:{port}"), Timeouts::default()) {
        Ok(mut connection) => match connection.call(&[b"DBSIZE"]) {
            Ok(Value::Integer(count)) => count,
            _ => -1,
        },
        Err(_) => -1,
    };
    let acknowledged: BTreeSet<String> = std::thread::scope(|scope| {
        let writers: Vec<_> = (0..3)
            .map(|writer| {
                let stop = &stop;
                scope.spawn(move || write_until(ports, writer, stop))
            })
            .collect();
        let writes_go_on = || {
            let before = readers.iter().map(|port| written(*port)).max().expect("some reader");
            eventually("writes go on", || readers.iter().any(|port| written(*port) > before + 50));
        };
        writes_go_on();
        story(&writes_go_on);
        writes_go_on();
        stop.store(true, Ordering::Relaxed);
        writers.into_iter().flat_map(|writer| writer.join().expect("writers don't panic")).collect()
    });
    assert!(acknowledged.len() > 100, "{}", acknowledged.len());
    for port in readers {
        let timeouts = Timeouts::default();
        let mut connection = Connection::open(&format!("127.0.0.1:{port}"), timeouts).expect("it serves");
        let lost: Vec<&String> = acknowledged
            .iter()
            .filter(|key| connection.call(&[b"GET", key.as_bytes()]).ok() != Some(bulk(key)))
            .collect();
        assert!(lost.is_empty(), "lost of {}, as {port} sees it: {lost:?}", acknowledged.len());
    }
}

/// Guards a cluster that began with one node: the others find it, and each other, after a restart of one and of all.
#[test]
fn a_cluster_that_has_grown_comes_back() {
    let folder = Folder::new("grown");
    let dir = folder.path("data");
    let up = Up::start(&dir, free_port(), &["--nodes", "1"]);
    for _ in 0..2 {
        let added = node(&up, &dir, 0, &["add"]);
        assert!(added.status.success(), "{}", text(&added.stderr));
    }
    eventually("a write through node 2", || {
        up.connect(1).call(&[b"SET", b"k", b"v"]).is_ok_and(|reply| reply == Value::ok())
    });
    signal(up.pid(0), rustix::process::Signal::KILL);
    let address = format!("127.0.0.1:{}", up.port);
    eventually("a read through node 1, started again", || {
        let connection = Connection::open(&address, Timeouts::default()).ok();
        connection.is_some_and(|mut open| open.call(&[b"GET", b"k"]).is_ok_and(|reply| reply == bulk("v")))
    });
    let port = up.port;
    up.stop();
    let up = Up::start(&dir, port, &[]);
    eventually("all of it", || up.connect(2).call(&[b"GET", b"k"]).is_ok_and(|reply| reply == bulk("v")));
}

/// Guards against a folder that `node add` left when it could not tell whether its node was let in: it must not keep the others from
/// starting, and the same command must bring the node in.
#[test]
fn who_was_never_let_in_keeps_nobody_waiting() {
    let folder = Folder::new("never");
    let dir = folder.path("data");
    let port = free_port();
    Up::start(&dir, port, &["--nodes", "1"]).stop();
    let known = keypact_server::peek_identity(&dir.join("node-1/data"))
        .expect("it can be read")
        .expect("it is there");
    let address = |offset: u16| format!("127.0.0.1:{}", port + offset);
    let member = Member { id: 2, incarnation: 1, resp: address(1), peer: address(101), http: address(201) };
    fs::create_dir_all(dir.join("node-2/data")).expect("a folder");
    keypact_server::init(&dir.join("node-2/data"), &known.of_joining(&member, &known.members))
        .expect("it is empty");
    let mut config = fs::read_to_string(dir.join("node-1/keypact.toml"))
        .expect("a configuration")
        .replace("id = 1", "id = 2");
    for offset in [0, 100, 200] {
        config = config.replace(&address(offset), &address(offset + 1));
    }
    fs::write(dir.join("node-2/keypact.toml"), config).expect("it can be written");

    let up = Up::start(&dir, port, &[]);
    let nodes = up.json["nodes"].as_array().expect("a list");
    assert_eq!(nodes.len(), 2);
    assert_eq!(up.connect(0).call(&[b"SET", b"k", b"v"]).ok(), Some(Value::ok()));
    let added = node(&up, &dir, 0, &["add"]);
    assert!(added.status.success(), "{}", text(&added.stderr));
    assert!(list(&up, &dir, 1).is_some_and(|list| is_made_of(&list, &[(1, 1), (2, 1)])));
    let said = up.stop();
    assert!(said.contains("node 2 does not belong to the cluster yet: keypact node add --id 2"), "{said}");
}

/// And neither gets a life of which a folder was made before: that one may be somewhere.
#[test]
fn two_nodes_may_be_added_at_once() {
    let folder = Folder::new("two-at-once");
    let dir = folder.path("data");
    let up = Up::start(&dir, free_port(), &["--nodes", "1"]);
    fs::write(dir.join("lives"), "1 1\n3 4\n").expect("it can be written");
    // Both wait for this test, which so makes sure that they come at once.
    let lock = fs::File::open(&dir).expect("it is there");
    lock.lock().expect("nobody else has it");
    let mut adding = [0, 1].map(|_| {
        let mut command = node_command(&up, &dir, 0, &["add"]);
        command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().expect("the binary runs")
    });
    let mut said = adding.each_mut().map(|one| BufReader::new(one.stderr.take().expect("piped")));
    for said in &mut said {
        let mut line = String::new();
        said.read_line(&mut line).expect("it is text");
        assert!(line.contains("waiting for another command that adds a node"), "{line}");
    }
    drop(lock);
    for (mut one, mut said) in adding.into_iter().zip(said) {
        let mut rest = String::new();
        said.read_to_string(&mut rest).expect("it is text");
        assert!(one.wait().expect("it ends").success(), "{rest}");
    }
    assert!(list(&up, &dir, 0).is_some_and(|list| is_made_of(&list, &[(1, 1), (2, 1), (3, 5)])));
}

/// A leader's folder is deleted with its process, then a follower's under its running process: three healthy nodes again, each time by
/// themselves, and nothing that was acknowledged is lost.
#[test]
fn a_lost_folder_ends_in_three_healthy_nodes() {
    let folder = Folder::new("lost-folder");
    let dir = folder.path("data");
    let up = Up::start(&dir, free_port(), &[]);
    let ports: Vec<u16> = (0..3).map(|index| up.port + index).collect();
    let leader = up.leader();
    let follower = (leader + 1) % 3;
    let mut life = [1, 1, 1];
    under_load(&ports, &ports, |writes_go_on| {
        for (index, killed) in [(leader, true), (follower, false)] {
            let pid = up.pid(index);
            if killed {
                signal(pid, rustix::process::Signal::KILL);
            }
            // Moved first, because the node or `up` may create a file at that path during a recursive removal.
            let removed = folder.path("removed");
            fs::rename(dir.join(format!("node-{}", index + 1)), &removed).expect("the folder is there");
            fs::remove_dir_all(removed).expect("nothing writes to the new path");
            life[index] += 1;
            let expected: Vec<(u64, u64)> = (1..).zip(life).collect();
            let other = u16::try_from((index + 1) % 3).expect("three");
            eventually("three healthy nodes", || {
                list(&up, &dir, other).is_some_and(|list| is_made_of(&list, &expected))
            });
            assert!(!lives(pid), "nothing runs on a folder that is gone");
            writes_go_on();
        }
    });
    let status = up.status(0).expect("status prints JSON");
    let seats: Vec<&Json> = status["nodes"].as_array().expect("a list").iter().map(|n| &n["seat"]).collect();
    assert_eq!(seats, ["voter", "voter", "voter"]);
    let said = up.stop();
    assert!(
        said.contains("its data directory is gone")
            && said.contains("with an empty directory, as incarnation 2"),
        "{said}"
    );

    // What came back is a member like any other after a start of all.
    let up = Up::start(&dir, up_port(&dir), &[]);
    eventually("all serve again", || {
        let expected: Vec<(u64, u64)> = (1..).zip(life).collect();
        list(&up, &dir, 0).is_some_and(|list| is_made_of(&list, &expected))
    });
    up.stop();
}

/// A founder's folder is deleted while nothing runs, twice, the second time with what was put aside of the first in the way; then an added
/// node's. The others start, and each founder comes back under a life that was never there; of the added node it is said that it is missing.
#[test]
fn a_folder_that_is_missing_at_the_start_comes_back_under_its_next_life() {
    let folder = Folder::new("missing");
    let dir = folder.path("data");
    let up = Up::start(&dir, free_port(), &[]);
    let port = up.port;
    let mut client = up.connect(0);
    eventually("it is written", || client.call(&[b"SET", b"k", b"v"]).ok() == Some(Value::ok()));
    up.stop();
    for (life, left) in [(2, false), (3, true)] {
        let gone = dir.join("node-2");
        if left {
            // Its data is all that is lost, but for a log without an identity.
            for name in ["identity", "format"] {
                fs::remove_file(gone.join("data").join(name)).expect("it is there");
            }
            fs::create_dir_all(dir.join("lost-node-2-life-2/x")).expect("it can be made");
        } else {
            fs::remove_dir_all(&gone).expect("the folder is there");
        }
        let mut up = Up::start(&dir, port, &[]);
        up.port = port;
        let expected = [(1, 1), (2, life), (3, 1)];
        eventually("three healthy nodes", || {
            list(&up, &dir, 0).is_some_and(|list| is_made_of(&list, &expected))
        });
        let mut client = up.connect(1);
        eventually("it has the data", || client.call(&[b"GET", b"k"]).ok() == Some(bulk("v")));
        let said = up.stop();
        assert!(said.contains(&format!("with an empty directory, as incarnation {life}")), "{said}");
        assert_eq!(dir.join("lost-node-2-life-2-2").is_dir(), left, "{said}");
    }

    let mut up = Up::start(&dir, port, &[]);
    up.port = port;
    // At another address of this machine, with node 1's port.
    let at = format!("127.0.0.2:{}", up.port);
    let taken = TakenPort::bind(&at).expect("nobody is there yet");
    let refused = node(&up, &dir, 0, &["add", "--at", &at]);
    assert!(refused.status.code() == Some(2) && text(&refused.stderr).contains(&at), "{refused:?}");
    drop(taken);
    let added = node(&up, &dir, 0, &["add", "--at", &at]);
    assert!(added.status.success(), "{}", text(&added.stderr));
    let mut client = Connection::open(&at, Timeouts::default()).expect("it serves there");
    assert_eq!(client.call(&[b"GET", b"k"]).ok(), Some(bulk("v")));
    up.stop();
    fs::remove_dir_all(dir.join("node-4")).expect("the folder is there");
    let mut up = Up::start(&dir, port, &[]);
    up.port = port;
    // It is said a while later: a folder may come.
    eventually("the missing directory is reported", || up.stderr().contains("has no directory in"));
    let removed = node(&up, &dir, 0, &["remove", "4"]);
    assert!(removed.status.success(), "{}", text(&removed.stderr));
    let said = up.stop();
    assert!(said.contains("node 4") && said.contains("has no directory in"), "{said}");
}

/// The clients' port of node 1 in a cluster's folder.
fn up_port(dir: &Path) -> u16 {
    let text = fs::read_to_string(dir.join("node-1/keypact.toml")).expect("node 1 has its file");
    let line = text.lines().find(|line| line.starts_with("resp = ")).expect("it says where");
    line.trim_end_matches('"').rsplit(':').next().and_then(|port| port.parse().ok()).expect("a port")
}

/// A fourth comes and is handed leadership, a founder goes; after a start of all it is still so.
#[test]
fn a_fourth_node_comes_leads_and_a_founder_goes() {
    let folder = Folder::new("fourth");
    let dir = folder.path("data");
    let up = Up::start(&dir, free_port(), &[]);
    let ports: Vec<u16> = (0..4).map(|index| up.port + index).collect();
    under_load(&ports[1..], &ports[1..], |writes_go_on| {
        let added = node(&up, &dir, 0, &["add"]);
        assert!(added.status.success(), "{}", text(&added.stderr));
        assert!(text(&added.stdout).contains("node 4 votes in all groups"), "{}", text(&added.stdout));
        let four = [(1, 1), (2, 1), (3, 1), (4, 1)];
        eventually("four nodes", || list(&up, &dir, 1).is_some_and(|list| is_made_of(&list, &four)));

        let handed = node(&up, &dir, 1, &["transfer", "4", "--json"]);
        assert!(handed.status.success(), "{}", text(&handed.stderr));
        let view: Json = serde_json::from_slice(&handed.stdout).expect("it prints JSON");
        assert_eq!((leader_of(&view, "catalog"), leader_of(&view, "default")), (Some(4), Some(4)));
        writes_go_on();

        let pid = up.pid(0);
        let removed = node(&up, &dir, 2, &["remove", "1"]);
        assert!(removed.status.success(), "{}", text(&removed.stderr));
        let three = [(2, 1), (3, 1), (4, 1)];
        eventually("three nodes", || list(&up, &dir, 1).is_some_and(|list| is_made_of(&list, &three)));
        eventually("the removed node is stopped", || !lives(pid));
        eventually("its folder is put aside", || dir.join("removed-node-1-life-1").is_dir());

        let again = node(&up, &dir, 1, &["add", "--id", "1"]);
        assert!(again.status.success(), "{}", text(&again.stderr));
        let all = [(1, 2), (2, 1), (3, 1), (4, 1)];
        eventually("four again", || list(&up, &dir, 1).is_some_and(|list| is_made_of(&list, &all)));
        let removed = node(&up, &dir, 2, &["remove", "1"]);
        assert!(removed.status.success(), "{}", text(&removed.stderr));
        eventually("three again", || list(&up, &dir, 1).is_some_and(|list| is_made_of(&list, &three)));
        // `up` looks once a second; stopped before that it would start the removed node once more, and put it aside then.
        eventually("it is put aside again", || dir.join("removed-node-1-life-2").is_dir());
    });
    let table = text(&node(&up, &dir, 1, &["list"]).stdout);
    assert!(table.contains("removed: 1 (incarnation 2)"), "{table}");
    up.stop();
    let mut up = Up::start(&dir, free_port(), &[]);
    let first = up.node(0)["resp"].as_str().expect("an address").to_owned();
    assert_eq!(up.node(0)["id"], 2, "{}", up.json);
    up.port = first.rsplit(':').next().and_then(|port| port.parse().ok()).expect("a port");
    eventually("the three serve", || {
        list(&up, &dir, 0).is_some_and(|list| is_made_of(&list, &[(2, 1), (3, 1), (4, 1)]))
    });
}

/// A second process for it would fail, and its own removal would later move the directory of the node that has taken the id.
#[test]
fn a_removed_node_that_is_slow_to_stop_is_not_started_again() {
    let folder = Folder::new("slow-to-stop");
    let dir = folder.path("data");
    let mut up = Up::start(&dir, free_port(), &[]);
    let order = |up: &Up, words: &[&str]| {
        let output = node(up, &dir, 1, words);
        assert!(output.status.success(), "{}", text(&output.stderr));
    };
    order(&up, &["add"]);
    signal(up.pid(0), rustix::process::Signal::STOP);
    order(&up, &["remove", "1"]);
    eventually("it is asked to stop", || up.stderr().contains("node 1 was removed from the cluster"));
    // Starting this one takes a look at all directories.
    order(&up, &["add", "--id", "5"]);
    signal(up.pid(0), rustix::process::Signal::CONT);
    eventually("its directory is put aside", || dir.join("removed-node-1-life-1").is_dir());
    let said = up.stop();
    assert!(!said.contains("node 1 was added"), "{said}");
}

/// Each refusal says why, ends with exit code 1, and changes nothing.
#[test]
fn orders_that_can_not_be_are_refused() {
    let folder = Folder::new("refusals");
    let dir = folder.path("data");
    let up = Up::start(&dir, free_port(), &["--no-restart"]);
    let three = [(1, 1), (2, 1), (3, 1)];
    let refused = |words: &[&str], why: &str| {
        let output = node(&up, &dir, 0, words);
        let said = text(&output.stderr);
        assert!(
            output.status.code() == Some(1) && said.contains(why),
            "{words:?}: {:?} {said}",
            output.status
        );
    };
    refused(&["add", "--id", "2"], "node 2 is a member already");
    refused(&["remove", "9"], "node 9 is not a member");
    refused(&["transfer", "9"], "node 9 is not a member");
    let taken = format!("127.0.0.1:{}", up.port + 1);
    let output = node(&up, &dir, 0, &["add", "--at", &taken]);
    assert!(output.status.code() == Some(2), "{}", text(&output.stderr));
    let empty = folder.path("elsewhere");
    let output = node(&up, &empty, 0, &["add"]);
    assert!(
        output.status.code() == Some(2) && text(&output.stderr).contains("--dir"),
        "{}",
        text(&output.stderr)
    );
    assert!(list(&up, &dir, 0).is_some_and(|list| is_made_of(&list, &three)));

    let third = up.pid(2);
    signal(third, rustix::process::Signal::KILL);
    eventually("the others lead both groups", || {
        list(&up, &dir, 0).is_some_and(|list| {
            let leaders = [leader_of(&list, "catalog"), leader_of(&list, "default")];
            leaders.iter().all(|leader| matches!(leader, Some(1 | 2)))
        })
    });
    // Who leads must have noticed; before that it takes node 3 for alive.
    eventually("the others miss node 3", || (0..2).all(|index| !hears(&up, index, 3)));
    refused(&["remove", "2"], "would lose quorum: 1 voters alive, 2 needed");
    refused(&["transfer", "3", "--patience", "5"], "has not caught up");
    let removed = node(&up, &dir, 0, &["remove", "3"]);
    assert!(removed.status.success(), "{}", text(&removed.stderr));
    eventually("two nodes", || list(&up, &dir, 0).is_some_and(|list| is_made_of(&list, &[(1, 1), (2, 1)])));
    up.stop();
}
